//! Values there and back.

use proptest::prelude::*;

use super::*;

#[test]
fn a_plain_value_is_stored_as_it_is() {
    assert_eq!(
        Entry {
            value: b"hello",
            ..Entry::default()
        }
        .encode(),
        b"hello"
    );
    assert_eq!(Entry::decode(b"hello").value, b"hello");
}

#[test]
fn flags_and_locks_are_a_line_before_the_value() {
    let entry = Entry {
        flags: 42,
        lock_index: 1,
        session: "s-1",
        value: b"v\nw",
    };
    let stored = entry.encode();
    assert_eq!(stored, b"consul/1 flags=42 lock=1 session=s-1\nv\nw");
    assert_eq!(Entry::decode(&stored), entry);
    assert_eq!(Entry::session_of(&stored), Some("s-1"));
}

#[test]
fn malformed_header_is_part_of_the_value() {
    for odd in [
        &b"consul/1 "[..],
        b"consul/1 flags=x lock=1 session=\n",
        b"consul/1 flags=1\n",
    ] {
        assert_eq!(Entry::decode(odd).value, odd);
    }
}

proptest! {
    #[test]
    fn entries_round_trip(
        flags: u64, lock_index: u64, session in "([0-9a-f-]{36})?",
        marked: bool, tail in proptest::collection::vec(any::<u8>(), 0..64),
    ) {
        let value = if marked { [HEADER_PREFIX, &tail].concat() } else { tail };
        let entry = Entry { flags, lock_index, session: &session, value: &value };
        let stored = entry.encode();
        prop_assert_eq!(Entry::decode(&stored), entry);
        let plain = Entry { value: &value, ..Entry::default() };
        let stored = plain.encode();
        prop_assert_eq!(Entry::decode(&stored), plain);
    }
}

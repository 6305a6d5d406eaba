//! Which deletes form a run.

use super::*;

fn delete(key: &str) -> WriteOp {
    WriteOp::Delete {
        key: Bytes::copy_from_slice(key.as_bytes()),
    }
}

#[test]
fn a_run_ends_where_keys_stop_rising_or_something_is_put() {
    let put = WriteOp::Put {
        key: Bytes::from_static(b"d"),
        value: Bytes::new(),
        lease: meridian_keyspace::LeaseId::NONE,
    };
    assert_eq!(run(&[delete("a"), delete("b"), delete("c"), put]), 3);
    assert_eq!(run(&[delete("b"), delete("a")]), 1);
    assert_eq!(run(&[]), 0);
}

#[test]
fn a_run_ends_before_the_guard_and_begins_behind_it() {
    assert_eq!(run(&[delete("a"), delete("z")]), 1);
    assert_eq!(run(&[delete("y"), delete("z")]), 2);
}

#[test]
fn a_range_ends_just_behind_its_last_key() {
    let (key, end) = bounds(&[delete("a"), delete("b")]);
    assert_eq!(
        (key.as_ref(), end.as_ref()),
        (b"a".as_ref(), b"b\0".as_ref())
    );
}

#[test]
fn a_put_between_the_deletes_is_known() {
    let put = WriteOp::Put {
        key: Bytes::from_static(b"b"),
        value: Bytes::new(),
        lease: meridian_keyspace::LeaseId::NONE,
    };
    let ops = [put, delete("a"), delete("c"), delete("d")];
    let puts = puts(&ops);
    assert!(covers(&puts, &bounds(&ops[1..])));
    assert!(!covers(&puts, &bounds(&ops[2..])));
}

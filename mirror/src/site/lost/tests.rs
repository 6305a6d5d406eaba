//! What a promotion does to a key is nobody's write.

use meridian_keyspace::LeaseId;

use super::*;

fn record(value: &[u8], (create, version): (i64, i64), lease: i64) -> Record {
    Record::new(Fields {
        key: b"leased",
        value,
        create_revision: Revision::new(create),
        mod_revision: Revision::new(create + version),
        version,
        lease: LeaseId::new(lease),
    })
}

#[test]
fn a_leased_key_that_was_only_promoted_is_not_overwritten() {
    let then = record(b"v", (5, 3), 7);
    for (now, expected) in [
        (record(b"v", (5, 3), 7), true),
        (record(b"v", (5, 5), 7), true),
        // The home has moved on since.
        (record(b"v", (5, 7), 7), true),
        (record(b"w", (5, 5), 7), false),
        (record(b"v", (5, 6), 7), false),
        (record(b"v", (9, 5), 7), false),
        (record(b"v", (5, 5), 8), false),
    ] {
        assert_eq!(is_promoted(&then, &now), expected, "{now:?}");
    }
}

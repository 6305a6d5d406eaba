//! What tells a revision from another of its number, and the epoch that a record begins.

use std::collections::BTreeMap;

use meridian_keyspace::record::Fields;

use super::*;

fn put(key: &[u8], value: &[u8]) -> Record {
    Record::new(Fields {
        key,
        value,
        create_revision: Revision::new(7),
        mod_revision: Revision::new(7),
        version: 1,
        ..Fields::default()
    })
}

fn commit(records: &[Record]) -> Commit {
    Commit {
        revision: Revision::new(7),
        records: records.to_vec(),
    }
}

#[test]
fn what_a_mirror_adds_to_a_revision_does_not_make_it_another() {
    let written = [put(b"a", b"1"), put(b"b", b"2")];
    let copied = digest(&commit(&written));
    let guarded = [&written[..], &[put(reserved::GUARD, b"")]].concat();
    assert_eq!(digest(&commit(&guarded)), copied);
    let others = [
        vec![put(b"a", b"1")],
        vec![put(b"a", b"1"), put(b"b", b"3")],
        vec![put(b"a", b"1"), Record::tombstone(b"b", Revision::new(7))],
    ];
    for other in others {
        assert_ne!(digest(&commit(&other)), copied, "{other:?}");
    }
    assert_eq!(copied.len(), 2 * DIGEST_BYTES);
}

#[test]
fn an_epoch_begins_with_its_record() {
    let epoch_in = |records: &[Record]| epoch_in(records, &Trust::insecure());
    let record =
        meridian_revlog::topology::Topology::first("us", Revision::new(7), 1, BTreeMap::new());
    let later = record.successor("eu", Revision::new(9), true);
    assert_eq!(epoch_in(&[put(b"a", b"1")]), None);
    assert_eq!(
        epoch_in(&[put(b"a", b"1"), put(KEY, &record.to_bytes())]),
        Some(1)
    );
    assert_eq!(epoch_in(&[put(KEY, &later.to_bytes())]), Some(later.epoch));
    assert_eq!(epoch_in(&[put(KEY, b"none")]), None);
    assert_eq!(epoch_in(&[Record::tombstone(KEY, Revision::new(7))]), None);
}

/// Of a home that was restored with `--bump-revision --mark-compacted` the log does not tell what was copied.
#[test]
fn a_home_that_fell_back_or_was_moved_on_is_not_gone_on_from() {
    let differs = |copied, now| not_counted_on(Revision::new(copied), Revision::new(now)).is_some();
    assert!(differs(1000, 900));
    assert!(differs(1000, 1_000_000_900));
    assert!(!differs(1000, 1000));
    assert!(!differs(1000, 9_000_000));
    // Nothing was copied yet.
    assert!(!differs(0, 1_000_000_900));
}

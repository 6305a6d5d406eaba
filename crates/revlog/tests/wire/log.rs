//! A short log that never changes: what the golden files hold, and what the corpus grew from.

use meridian_keyspace::{Change, Commit, Event, LeaseId, Record, Revision, record::Fields};

pub(crate) fn record(key: &str, value: &str, revision: i64) -> Record {
    Record::new(Fields {
        key: key.as_bytes(),
        value: value.as_bytes(),
        create_revision: Revision::new(7),
        mod_revision: Revision::new(revision),
        version: revision - 6,
        lease: LeaseId::new(0x1234_5678),
    })
}

/// Five revisions: puts, one of two events, one delete.
pub(crate) fn commits() -> Vec<Commit> {
    let commit = |revision, records| Commit {
        revision: Revision::new(revision),
        records,
    };
    let value = |n: i64| format!("{{\"name\":\"a golden value\",\"generation\":{n}}}");
    let put = |key, revision| record(key, &value(revision), revision);
    vec![
        commit(1000, vec![put("/registry/pods/a", 1000)]),
        commit(1001, vec![put("/registry/pods/b", 1001)]),
        commit(
            1002,
            vec![put("/registry/pods/a", 1002), put("/registry/pods/b", 1002)],
        ),
        commit(
            1003,
            vec![Record::tombstone(b"/registry/pods/a", Revision::new(1003))],
        ),
        commit(1004, vec![put("/registry/pods/b", 1004)]),
    ]
}

/// Some of them as a range sees them, with and without what they replaced.
pub(crate) fn changes() -> Vec<Change> {
    let change = |commit: &Commit, previous: Option<Record>| Change {
        revision: commit.revision,
        events: commit
            .records
            .iter()
            .map(|record| Event {
                record: record.clone(),
                previous: previous.clone(),
            })
            .collect(),
    };
    let commits = commits();
    let previous = commits[1].records[0].clone();
    vec![
        change(&commits[0], None),
        change(&commits[4], Some(previous)),
    ]
}

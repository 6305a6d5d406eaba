//! Builds records and commits for unit tests.

use meridian_keyspace::{Commit, LeaseId, Record, Revision, record::Fields};

pub(crate) fn rev(number: i64) -> Revision {
    Revision::new(number)
}

pub(crate) fn put_record(key: impl AsRef<[u8]>, value: &[u8], revision: i64) -> Record {
    Record::new(Fields {
        key: key.as_ref(),
        value,
        create_revision: rev(revision),
        mod_revision: rev(revision),
        version: 1,
        lease: LeaseId::NONE,
    })
}

pub(crate) fn commit(revision: i64, records: Vec<Record>) -> Commit {
    let revision = rev(revision);
    Commit { revision, records }
}

/// Parses a commit written like `+a -b`, which puts `a` and deletes `b`.
pub(crate) fn parse_commit(revision: i64, ops: &str) -> Commit {
    let records = ops.split_whitespace().map(|op| match op.split_at(1) {
        ("+", key) => put_record(key, b"v", revision),
        (_, key) => Record::tombstone(key.as_bytes(), rev(revision)),
    });
    commit(revision, records.collect())
}

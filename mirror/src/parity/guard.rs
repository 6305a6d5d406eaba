//! The guard: a key of the mirror's own whose state tells which revision the standby is at.
//!
//! Invariant: what [`Guard::conditions`] asks for is so at one revision of a mirrored standby and at no
//! other. Every mirrored revision puts the guard, so its mod_revision is the revision, and its
//! version counts the mirrored ones: after a foreign write, which moves the revision and not the
//! version, no step fits any more. Two revisions of the home's delete the guard, and put a key that
//! stands in for it: the mark (made by `verify --hashkv`), and the record of where the home is, after
//! which any cluster may be the one that is mirrored to, and counts from nothing. Without a guard the
//! record is compared whenever it was written: a revision that writes it leaves no guard either; and its value
//! with it, since after a failover the lost home may have written another at the same revision. Pure.

use bytes::Bytes;
use meridian_home::cluster::ExpectedKey;
use meridian_keyspace::{Commit, Record, Revision};
use meridian_revlog::topology::KEY as RECORD;

use super::again;
use crate::reserved::{GUARD, MARK};

/// What the guard is after a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Guard {
    /// Its mod_revision; zero when it is not there.
    pub(crate) mod_revision: Revision,
    /// Its version; zero when it is not there.
    pub(crate) version: i64,
    /// Whether it came with a restore, so that its version does not count the standby's revisions.
    pub(crate) is_inherited: bool,
    /// The mark's mod_revision; zero when there is none.
    pub(crate) mark: Revision,
    /// The mod_revision of the record of where the home is; zero when there is none.
    pub(crate) topology: Revision,
    /// Its value.
    pub(crate) topology_value: Bytes,
}

impl Guard {
    /// As read from the standby at revision `at`: the guard, the mark and the record.
    pub(crate) fn read(
        guard: Option<&Record>,
        (mark, record): (Option<&Record>, Option<&Record>),
        at: Revision,
    ) -> Self {
        Self {
            mod_revision: guard.map_or(Revision::ZERO, Record::mod_revision),
            version: guard.map_or(0, |guard| guard.fields().version),
            is_inherited: guard
                .is_some_and(|guard| guard.mod_revision() != at || miscounted(guard).is_some()),
            mark: mark.map_or(Revision::ZERO, Record::mod_revision),
            topology: record.map_or(Revision::ZERO, Record::mod_revision),
            topology_value: record.map(value).unwrap_or_default(),
        }
    }

    /// The same of the record, and no guard.
    fn absent(self) -> Self {
        Self {
            mod_revision: Revision::ZERO,
            version: 0,
            is_inherited: false,
            ..self
        }
    }

    /// Whether this is the key itself.
    pub(crate) fn is(&self, guard: Option<&Record>) -> bool {
        let found = guard.map_or((Revision::ZERO, 0), |guard| {
            (guard.mod_revision(), guard.fields().version)
        });
        found == (self.mod_revision, self.version)
    }

    /// What the step that follows asks for.
    pub(crate) fn conditions(&self) -> Vec<ExpectedKey> {
        let expect = |key: &'static [u8], mod_revision, version| ExpectedKey {
            key: Bytes::from_static(key),
            mod_revision,
            version,
            value: None,
        };
        let mut expects = vec![expect(GUARD, self.mod_revision, Some(self.version))];
        if self.mod_revision == Revision::ZERO {
            let is_there = self.topology > Revision::ZERO;
            expects.push(ExpectedKey {
                value: is_there.then(|| self.topology_value.clone()),
                ..expect(RECORD, self.topology, None)
            });
            expects.push(expect(MARK, self.mark, None));
        }
        expects
    }

    /// What it is after `commit` was mirrored.
    pub(crate) fn after(&self, commit: &Commit) -> Self {
        let at = commit.revision;
        let (record, told) = match last_write(commit, RECORD) {
            Some(gone) if gone.is_tombstone() => (Revision::ZERO, Bytes::new()),
            Some(put) => (at, value(put)),
            None => (self.topology, self.topology_value.clone()),
        };
        // A delete without an upper bound removes the guard too, and it is created again.
        let is_recreated = again::emptied_from(&commit.records).is_some_and(|from| from <= GUARD);
        let next = Self {
            mod_revision: at,
            version: if is_recreated { 1 } else { self.version + 1 },
            is_inherited: self.is_inherited && !is_recreated,
            mark: match last_write(commit, MARK) {
                Some(gone) if gone.is_tombstone() => Revision::ZERO,
                Some(_) => at,
                None => self.mark,
            },
            topology: record,
            topology_value: told,
        };
        // The standby may only be without a guard in a state that it has never had before: with a
        // new record, with a new mark, or for the first time. Otherwise an earlier step would match.
        let is_deleted = last_write(commit, GUARD).is_some_and(Record::is_tombstone);
        match next.topology == at || (is_deleted && (next.mark == at || self.is_inherited)) {
            true => next.absent(),
            false => next,
        }
    }
}

/// The value of a record.
fn value(record: &Record) -> Bytes {
    Bytes::copy_from_slice(record.fields().value)
}

/// The last write of `key` in a commit.
fn last_write<'a>(commit: &'a Commit, key: &[u8]) -> Option<&'a Record> {
    commit.records.iter().rfind(|record| record.key() == key)
}

/// Since when a guard is there, if not each revision since then has put it: someone else wrote, or
/// it came with a restore. Its version counts the puts.
pub(crate) fn miscounted(guard: &Record) -> Option<Revision> {
    let fields = guard.fields();
    let since = fields.create_revision;
    (guard.mod_revision().get() - since.get() + 1 != fields.version).then_some(since)
}

#[cfg(test)]
mod tests;

//! The readable versions of one key.

use std::collections::VecDeque;

use super::block::Keyed;
use crate::{Record, Revision};

/// The latest version is stored inline, because nearly all reads need it. It may be a tombstone.
#[derive(Debug)]
pub(super) struct Entry {
    latest: Record,
    older: Option<Box<OlderVersions>>,
}

/// Replaced versions in order. The oldest is inline, so the common case needs one allocation.
#[derive(Debug)]
struct OlderVersions {
    oldest: Record,
    rest: VecDeque<Record>,
}

impl OlderVersions {
    fn newest(&self) -> &Record {
        self.rest.back().unwrap_or(&self.oldest)
    }

    /// Returns the newest version at or below `revision`.
    fn at(&self, revision: Revision) -> Option<&Record> {
        let newer_from = self
            .rest
            .partition_point(|record| record.mod_revision() <= revision);
        match newer_from.checked_sub(1) {
            Some(at) => self.rest.get(at),
            None => Some(&self.oldest).filter(|record| record.mod_revision() <= revision),
        }
    }
}

/// What [`Entry::reclaim`] freed.
#[derive(Default)]
pub(super) struct ReclaimResult {
    pub(super) bytes: usize,
    pub(super) versions: usize,
    /// Only an obsolete tombstone is left, so the caller must remove the entry.
    pub(super) empty: bool,
}

/// The result of [`Entry::undo`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UndoResult {
    Unchanged,
    Removed(Record),
    /// The caller must remove the entry.
    LastVersion,
}

impl Keyed for Entry {
    fn key(&self) -> &[u8] {
        self.latest.key()
    }
}

impl Entry {
    pub(super) fn new(record: Record) -> Self {
        Self {
            latest: record,
            older: None,
        }
    }

    pub(super) fn latest(&self) -> &Record {
        &self.latest
    }

    /// Returns the latest version, unless the key is deleted.
    pub(super) fn live(&self) -> Option<&Record> {
        (!self.latest.is_tombstone()).then_some(&self.latest)
    }

    /// Returns the version visible at `revision`.
    pub(super) fn at(&self, revision: Revision) -> Option<&Record> {
        if self.latest.mod_revision() <= revision {
            return self.live();
        }
        self.older
            .as_ref()?
            .at(revision)
            .filter(|record| !record.is_tombstone())
    }

    /// Returns the revision of each version, newest first.
    pub(super) fn revisions(&self) -> impl Iterator<Item = Revision> {
        let older = self.older.iter();
        let older = older.flat_map(|older| older.rest.iter().rev().chain([&older.oldest]));
        let versions = std::iter::once(&self.latest).chain(older);
        versions.map(Record::mod_revision)
    }

    /// Adds a version, replacing any other of the same revision. Returns the live version from
    /// before that revision, unless `record` creates the key.
    pub(super) fn put(&mut self, record: Record, revision: Revision) -> Option<Record> {
        if self.latest.mod_revision() < revision {
            let replaced = std::mem::replace(&mut self.latest, record);
            let previous = (!replaced.is_tombstone()).then(|| replaced.clone());
            match &mut self.older {
                Some(older) => older.rest.push_back(replaced),
                None => {
                    self.older = Some(Box::new(OlderVersions {
                        oldest: replaced,
                        rest: VecDeque::new(),
                    }))
                }
            }
            return previous;
        }
        self.latest = record;
        let creates = self.latest.fields().create_revision == revision;
        let original = self.older.as_ref().map(|older| older.newest());
        original
            .filter(|record| !creates && !record.is_tombstone())
            .cloned()
    }

    /// Removes the latest version if `revision` wrote it.
    pub(super) fn undo(&mut self, revision: Revision) -> UndoResult {
        if self.latest.mod_revision() != revision {
            return UndoResult::Unchanged;
        }
        let newest = self.older.as_mut().and_then(|older| older.rest.pop_back());
        match newest.or_else(|| self.older.take().map(|older| older.oldest)) {
            Some(before) => UndoResult::Removed(std::mem::replace(&mut self.latest, before)),
            None => UndoResult::LastVersion,
        }
    }

    /// Frees the versions that are not visible at `floor` or later.
    pub(super) fn reclaim(&mut self, floor: Revision) -> ReclaimResult {
        let mut reclaimed = ReclaimResult::default();
        while self.is_oldest_obsolete(floor) {
            let dropped = self.drop_oldest();
            reclaimed.bytes += dropped.map_or(0, |record| record.encoded().len());
            reclaimed.versions += 1;
        }
        reclaimed.empty = self.older.is_none()
            && self.latest.is_tombstone()
            && self.latest.mod_revision() <= floor;
        reclaimed
    }

    fn is_oldest_obsolete(&self, floor: Revision) -> bool {
        let Some(older) = &self.older else {
            return false;
        };
        let next = older.rest.front().unwrap_or(&self.latest);
        next.mod_revision() <= floor
            || (older.oldest.is_tombstone() && older.oldest.mod_revision() <= floor)
    }

    fn drop_oldest(&mut self) -> Option<Record> {
        let older = self.older.as_mut()?;
        match older.rest.pop_front() {
            Some(next) => Some(std::mem::replace(&mut older.oldest, next)),
            None => self.older.take().map(|older| older.oldest),
        }
    }
}

//! The multi-version keyspace.
//!
//! Every revision from [`Keyspace::floor`] to [`Keyspace::revision`] is readable. The history
//! drives garbage collection: once no read below revision `r` is possible, the versions that `r`
//! replaced are freed. This needs no scan of the index.

mod block;
mod entry;
mod history;
mod index;
pub(crate) mod scan;

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use self::{
    history::History,
    index::Index,
    scan::{Budget, RangeScan},
};
use crate::{
    Change, Commit, Event, KeySpan, LeaseId, RangeQuery, RangeSummary, ReadError, Record, Revision,
};

pub use history::HistoryLimits;

/// Each commit frees more old events than it adds, so that a backlog shrinks.
const RECLAIM_EVENTS_MIN: usize = 64;
const RECLAIM_EVENTS_PER_EVENT: usize = 2;

/// A multi-version copy of an etcd keyspace.
#[derive(Debug)]
pub struct Keyspace {
    index: Index,
    history: History,
    limits: HistoryLimits,
    revision: Revision,
    /// The highest revision that a client has compacted.
    compacted: Revision,
    /// The versions replaced at or before this revision have been freed.
    reclaimed: Revision,
    /// The number of scans at each revision. It has its own lock so that readers can update it.
    pins: Mutex<BTreeMap<Revision, usize>>,
}

/// A commit that does not follow the current revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected revision {expected}, but received {received}")]
pub struct ApplyError {
    /// The revision that follows the current one.
    pub expected: Revision,
    /// The revision of the commit.
    pub received: Revision,
}

/// The keyspace cannot be rolled back to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RewindError {
    #[error("the current revision is only {current}")]
    Future { current: Revision },
    #[error("the history starts at revision {floor}")]
    Evicted { floor: Revision },
    #[error("revision {pinned} is being read")]
    Pinned { pinned: Revision },
}

impl Keyspace {
    /// Creates an empty keyspace at revision 1, like a new etcd cluster.
    pub fn new(limits: HistoryLimits) -> Self {
        Self::restore(limits, Revision::new(1), [])
    }

    /// Creates a keyspace from a snapshot, without history. Sorted records load fastest. If a key
    /// occurs twice, the later record wins.
    pub fn restore(
        limits: HistoryLimits,
        revision: Revision,
        records: impl IntoIterator<Item = Record>,
    ) -> Self {
        Self {
            index: Index::load(records),
            history: History::default(),
            limits,
            revision,
            compacted: Revision::ZERO,
            reclaimed: revision,
            pins: Mutex::default(),
        }
    }

    /// Returns the current revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the highest revision that a client has compacted, or zero.
    pub fn compacted(&self) -> Revision {
        self.compacted
    }

    /// Returns the lowest readable revision.
    pub fn floor(&self) -> Revision {
        self.reclaimed.max(self.compacted)
    }

    /// Returns the revision of the oldest available change, or the next revision if there is none.
    pub fn first_change(&self) -> Revision {
        self.history.front().map_or(self.revision.next(), |front| {
            front.revision.max(self.compacted)
        })
    }

    /// Returns the number of live keys.
    pub fn len(&self) -> usize {
        self.index.live()
    }

    /// Returns the number of live keys that are attached to `lease`, or zero for [`LeaseId::NONE`].
    pub fn lease_len(&self, lease: LeaseId) -> usize {
        self.index.leased(lease)
    }

    /// Returns whether there are no live keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Estimates the memory used by all records and the index, including records that the history also holds.
    pub fn bytes(&self) -> usize {
        self.index.bytes()
    }

    /// Estimates the memory used by the history, counting a record once per change that holds it.
    pub fn history_bytes(&self) -> usize {
        self.history.bytes()
    }

    /// Applies the next revision. Any other revision fails and changes nothing.
    pub fn apply(&mut self, commit: Commit) -> Result<Arc<Change>, ApplyError> {
        let Commit { revision, records } = commit;
        let expected = self.revision.next();
        if revision != expected {
            return Err(ApplyError {
                expected,
                received: revision,
            });
        }
        let events = records.into_iter().map(|record| {
            let previous = self.index.put(record.clone(), revision);
            Event { record, previous }
        });
        let change = Arc::new(Change {
            revision,
            events: events.collect(),
        });
        self.revision = revision;
        self.history.push(Arc::clone(&change));
        self.reclaim(
            RECLAIM_EVENTS_MIN.max(change.events.len().saturating_mul(RECLAIM_EVENTS_PER_EVENT)),
        );
        Ok(change)
    }

    /// Discards the revisions below `at`. A future revision is treated as the current one.
    pub fn compact(&mut self, at: Revision) {
        self.mark_compacted(at);
        self.reclaim(usize::MAX);
    }

    /// Makes the revisions below `at` unreadable. [`Self::reclaim`] frees them later.
    pub(crate) fn mark_compacted(&mut self, at: Revision) {
        let at = at.min(self.revision);
        if at > self.compacted {
            self.compacted = at;
            self.history.compact_change(at);
        }
    }

    /// Frees about `budget` unreadable events. Returns whether more can be freed now.
    pub(crate) fn reclaim(&mut self, budget: usize) -> bool {
        let mut left = budget;
        let pinned = self
            .pins
            .get_mut()
            .keys()
            .next()
            .copied()
            .unwrap_or(self.revision);
        while let Some(front) = self.history.front() {
            let over_limit = self.history.exceeds(&self.limits);
            if front.revision <= self.reclaimed {
                if !over_limit && front.revision >= self.compacted {
                    return false;
                }
                self.history.pop_front();
                continue;
            }
            if (!over_limit && front.revision > self.compacted) || front.revision > pinned {
                return false;
            }
            if left == 0 {
                return true;
            }
            let front = Arc::clone(front);
            for event in &front.events {
                self.index.reclaim(event.record.key(), front.revision);
            }
            self.reclaimed = front.revision;
            left = left.saturating_sub(front.events.len().max(1));
        }
        false
    }

    /// Rolls back about `budget` events after revision `to`. Returns whether more remain.
    pub(crate) fn rewind(&mut self, to: Revision, mut budget: usize) -> Result<bool, RewindError> {
        let current = self.revision;
        let floor = self.floor();
        match self.pins.get_mut().keys().next_back() {
            _ if to > current => return Err(RewindError::Future { current }),
            _ if to < floor => return Err(RewindError::Evicted { floor }),
            Some(&pinned) if pinned > to => return Err(RewindError::Pinned { pinned }),
            _ => {}
        }
        while self.revision > to && budget > 0 {
            let change = self.history.pop_back().expect("`to` is within the history");
            for event in &change.events {
                self.index.undo(event.record.key(), change.revision);
            }
            self.revision = change.revision.previous();
            budget = budget.saturating_sub(change.events.len().max(1));
        }
        Ok(self.revision > to)
    }

    /// Reads a range and passes its records to `sink` in response order.
    pub fn range(
        &self,
        query: &RangeQuery<'_>,
        sink: &mut dyn FnMut(&Record),
    ) -> Result<RangeSummary, ReadError> {
        let mut scan = self.scan(*query)?;
        let mut budget = Budget::UNLIMITED;
        self.advance(&mut scan, &mut budget, sink);
        let (summary, sorted) = scan.finish();
        sorted.iter().for_each(sink);
        Ok(summary)
    }

    /// Returns the current record of a key, unless it is deleted.
    pub fn get(&self, key: &[u8]) -> Option<&Record> {
        self.index.get(key)?.live()
    }

    /// Returns whether all records in `span` satisfy `condition`, or `None` if there are none.
    pub(crate) fn all_match(
        &self,
        span: &KeySpan<'_>,
        condition: impl Fn(&Record) -> bool,
    ) -> Option<bool> {
        let mut scan = self.scan(RangeQuery::of(*span)).ok()?;
        let mut any = false;
        let mut holds = true;
        loop {
            let mut budget = Budget {
                visits: 512,
                bytes: usize::MAX,
            };
            let done = self.advance(&mut scan, &mut budget, &mut |record| {
                any = true;
                holds = holds && condition(record);
            });
            if done || !holds {
                return any.then_some(holds);
            }
        }
    }

    /// Returns the available changes from revision `from` on.
    pub fn changes(&self, from: Revision) -> impl Iterator<Item = &Arc<Change>> {
        self.history.iter_from(from.max(self.first_change()))
    }

    /// Returns the revisions from `from` on that have changed a key in `span`, in order. The work does not depend on
    /// the changes to other keys.
    ///
    /// Returns `None` if that takes more than `visits_max` keys and versions, or if `from` is not above [`Self::floor`].
    pub fn revisions_in(
        &self,
        span: KeySpan<'_>,
        from: Revision,
        visits_max: usize,
    ) -> Option<Vec<Revision>> {
        if from <= self.floor() {
            return None;
        }
        let mut visits_left = visits_max;
        let mut revisions = Vec::new();
        for entry in self.index.entries(span) {
            visits_left = visits_left.checked_sub(1)?;
            for revision in entry.revisions().take_while(|revision| *revision >= from) {
                visits_left = visits_left.checked_sub(1)?;
                revisions.push(revision);
            }
        }
        revisions.sort_unstable();
        revisions.dedup();
        Some(revisions)
    }

    /// Returns the change at `revision`, if it is still available.
    pub fn change(&self, revision: Revision) -> Option<&Arc<Change>> {
        if revision < self.compacted {
            return None;
        }
        self.history.get(revision)
    }

    /// Prevents `revision` from being freed. A compaction still hides it from new readers.
    pub(crate) fn pin(&self, revision: Revision) {
        *self.pins.lock().entry(revision).or_insert(0) += 1;
    }

    pub(crate) fn unpin(&self, revision: Revision) {
        let mut pins = self.pins.lock();
        if let Some(count) = pins.get_mut(&revision) {
            *count -= 1;
            if *count == 0 {
                pins.remove(&revision);
            }
        }
    }

    /// Starts a scan. Checks its revision in the same order as etcd.
    pub(crate) fn scan<'q>(&self, query: RangeQuery<'q>) -> Result<RangeScan<'q>, ReadError> {
        let current = self.revision;
        let compacted = self.compacted;
        let floor = self.floor();
        match query.revision.unwrap_or(current) {
            at if at > current => Err(ReadError::Future { current }),
            at if at < compacted => Err(ReadError::Compacted { compacted }),
            at if at < floor => Err(ReadError::Evicted { floor }),
            _ => Ok(RangeScan::new(query, current)),
        }
    }

    /// Continues a scan until the budget is spent. Returns whether the scan is complete.
    pub(crate) fn advance(
        &self,
        scan: &mut RangeScan<'_>,
        budget: &mut Budget,
        sink: &mut dyn FnMut(&Record),
    ) -> bool {
        scan.advance(&self.index, budget, sink)
    }
}

#[cfg(test)]
mod tests;

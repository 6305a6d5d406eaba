//! A keyspace with one writer and many readers.
//!
//! Long operations work in chunks and release the lock in between. A closure that runs under the
//! lock must not access the keyspace again: that deadlocks if a writer is waiting.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use parking_lot::{RwLock, RwLockWriteGuard};

use crate::{
    Change, Commit, KeySpan, Keyspace, RangeQuery, RangeSummary, ReadError, Record, Revision,
    store::{
        ApplyError, RewindError,
        scan::{Budget, RangeScan},
    },
};

/// Keys visited per chunk of a scan: about 50 µs if each is a cache miss.
const CHUNK_KEYS: usize = if cfg!(test) { 3 } else { 512 };

/// Bytes returned per chunk of a scan: about 100 µs of copying.
const CHUNK_BYTES: usize = 1 << 20;

/// Events compacted or rolled back per chunk: about 250 µs.
const CHUNK_EVENTS: usize = if cfg!(test) { 3 } else { 512 };

/// A [`Keyspace`] shared by its writer and its readers.
#[derive(Debug)]
pub struct SharedKeyspace {
    keyspace: RwLock<Keyspace>,
    /// Updated before the write lock is released.
    revision: AtomicI64,
}

impl SharedKeyspace {
    /// Wraps a keyspace.
    pub fn new(keyspace: Keyspace) -> Self {
        let revision = AtomicI64::new(keyspace.revision().get());
        Self {
            keyspace: RwLock::new(keyspace),
            revision,
        }
    }

    /// Runs `f` under the read lock. It must be quick, because it blocks the writer.
    pub fn read<R>(&self, f: impl FnOnce(&Keyspace) -> R) -> R {
        f(&self.keyspace.read())
    }

    /// Runs `f` under the write lock. It must be quick, because it blocks all readers.
    pub fn write<R>(&self, f: impl FnOnce(&mut Keyspace) -> R) -> R {
        let mut keyspace = self.keyspace.write();
        let result = f(&mut keyspace);
        self.publish(&keyspace);
        result
    }

    /// See [`Keyspace::apply`].
    pub fn apply(&self, commit: Commit) -> Result<Arc<Change>, ApplyError> {
        self.write(|keyspace| keyspace.apply(commit))
    }

    /// Makes revisions below `at` unreadable immediately, then frees them in chunks.
    pub fn compact(&self, at: Revision) {
        self.write(|keyspace| keyspace.mark_compacted(at));
        loop {
            let mut keyspace = self.keyspace.write();
            let more = keyspace.reclaim(CHUNK_EVENTS);
            RwLockWriteGuard::unlock_fair(keyspace);
            if !more {
                return;
            }
        }
    }

    /// Rolls back all revisions after `to`, newest first. Readers never see part of a revision.
    ///
    /// The caller must prevent new scans of those revisions, or this can fail halfway.
    pub fn rewind(&self, to: Revision) -> Result<(), RewindError> {
        loop {
            let mut keyspace = self.keyspace.write();
            let more = keyspace.rewind(to, CHUNK_EVENTS)?;
            self.publish(&keyspace);
            RwLockWriteGuard::unlock_fair(keyspace);
            if !more {
                return Ok(());
            }
        }
    }

    /// Returns the current revision without locking. A later read sees at least this revision.
    pub fn revision(&self) -> Revision {
        Revision::new(self.revision.load(Ordering::Acquire))
    }

    /// Passes the key's current record to `sink`, under the read lock. Returns the current
    /// revision.
    pub fn get_into(&self, key: &[u8], sink: impl FnOnce(Option<&Record>)) -> Revision {
        let keyspace = self.keyspace.read();
        sink(keyspace.get(key));
        keyspace.revision()
    }

    /// Starts a range read. Its revision stays readable until the scan is dropped.
    pub fn scan<'q>(self: &Arc<Self>, query: RangeQuery<'q>) -> Result<Scan<'q>, ReadError> {
        let keyspace = self.keyspace.read();
        let scan = keyspace.scan(query)?;
        let pinned = scan.at;
        keyspace.pin(pinned);
        Ok(Scan {
            shared: Arc::clone(self),
            pinned,
            stage: Stage::Scanning(scan),
        })
    }

    fn publish(&self, keyspace: &Keyspace) {
        self.revision
            .store(keyspace.revision().get(), Ordering::Release);
    }
}

/// A range read in progress. See [`SharedKeyspace::scan`].
#[derive(Debug)]
pub struct Scan<'q> {
    shared: Arc<SharedKeyspace>,
    pinned: Revision,
    stage: Stage<'q>,
}

#[derive(Debug)]
enum Stage<'q> {
    Scanning(RangeScan<'q>),
    /// Returns the sorted records, without holding the lock.
    Emitting(RangeSummary, std::vec::IntoIter<Record>),
}

/// The result of [`Scan::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// There is more to do.
    More,
    /// All records have reached the sink.
    Done(RangeSummary),
}

impl<'q> Scan<'q> {
    /// Makes the scan neither return nor count the keys in `excluded`. Call it before the first step. It
    /// has no effect on a read of a single key.
    pub fn exclude(&mut self, excluded: Option<KeySpan<'q>>) {
        if let Stage::Scanning(scan) = &mut self.stage {
            scan.excluded = excluded;
        }
    }

    /// Returns the revision being read.
    pub fn revision(&self) -> Revision {
        self.pinned
    }

    /// Passes the next chunk of records to `sink`, which may run under the read lock.
    pub fn step(&mut self, sink: &mut dyn FnMut(&Record)) -> Step {
        let mut budget = Budget {
            visits: CHUNK_KEYS,
            bytes: CHUNK_BYTES,
        };
        if let Stage::Scanning(scan) = &mut self.stage {
            let done = self.shared.keyspace.read().advance(scan, &mut budget, sink);
            if !done {
                return Step::More;
            }
            let (summary, sorted) = scan.finish();
            self.stage = Stage::Emitting(summary, sorted.into_iter());
        }
        match &mut self.stage {
            Stage::Scanning(_) => Step::More,
            Stage::Emitting(summary, records) => emit(*summary, records, budget, sink),
        }
    }
}

fn emit(
    summary: RangeSummary,
    records: &mut std::vec::IntoIter<Record>,
    mut budget: Budget,
    sink: &mut dyn FnMut(&Record),
) -> Step {
    while !budget.is_spent() {
        let Some(record) = records.next() else {
            return Step::Done(summary);
        };
        budget.visits -= 1;
        budget.bytes = budget.bytes.saturating_sub(record.encoded().len());
        sink(&record);
    }
    if records.len() == 0 {
        Step::Done(summary)
    } else {
        Step::More
    }
}

impl Drop for Scan<'_> {
    fn drop(&mut self) {
        self.shared.keyspace.read().unpin(self.pinned);
    }
}

#[cfg(test)]
mod tests;

//! The process's own replica, as joiners are served from it: a snapshot in chunks, and what happened
//! before the window begins.
//!
//! Invariant: a snapshot is of one revision, each key once; history is whole revisions without a
//! gap, or nothing. No lock is held for longer than a bounded chunk. It does not know who keeps the
//! replica up to date.

use std::sync::{Arc, OnceLock, Weak};

use meridian_keyspace::{
    Commit, Fingerprint, KeySpan, RangeQuery, ReadError, Record, Revision, SharedKeyspace, SpanEnd,
    shared::{Scan, Step},
};
use meridian_revlog::Epoch;
use parking_lot::Mutex;

/// Changes copied under one hold of the read lock: about 50 microseconds.
const HISTORY_CHANGES: usize = 256;

/// Bytes of records copied under one hold. Records are shared, so this bounds a batch, not memory.
const HISTORY_BYTES: usize = 1 << 20;

/// Who keeps a replica.
pub trait ReplicaSource: Send + Sync + 'static {
    /// The replica, none while it is not complete.
    fn replica(&self) -> Option<Arc<SharedKeyspace>>;

    /// Of which epoch's log the replica is; none if its keeper cannot tell.
    fn epoch(&self) -> Option<Epoch>;

    /// The replica's latest write. A source of the log must have it, or it serves another history.
    fn last_write(&self) -> Option<Fingerprint>;

    /// Discards the replica because it belongs to another history than the home's.
    fn discard(&self);
}

/// Where the replica will be found, once whoever keeps it has been started.
#[derive(Default)]
pub(crate) struct ReplicaSlot {
    source: OnceLock<Arc<dyn ReplicaSource>>,
    invalidated: Mutex<Invalidated>,
}

/// A replica that is not of the log here.
#[derive(Default)]
struct Invalidated {
    replica: Weak<SharedKeyspace>,
    /// It is of it again once its keeper says that it has gone back and is of this epoch.
    until: Option<Epoch>,
}

impl ReplicaSlot {
    /// Names who keeps it; the first one counts.
    pub(crate) fn set(&self, source: Arc<dyn ReplicaSource>) {
        // A process has one replica, so a second call names the same.
        let _ = self.source.set(source);
    }

    /// The replica, none while it is not complete or not of this home.
    pub(crate) fn replica(&self) -> Option<Arc<SharedKeyspace>> {
        let source = self.source.get()?;
        // Asked before the replica is: what it says then holds of what it shows.
        let epoch = source.epoch();
        let replica = source.replica()?;
        let invalidated = self.invalidated.lock();
        let is_invalid = std::ptr::eq(invalidated.replica.as_ptr(), Arc::as_ptr(&replica));
        let is_rolled_back = invalidated.until.is_some() && epoch >= invalidated.until;
        (!is_invalid || is_rolled_back).then_some(replica)
    }

    /// The replica's latest write, if the replica is valid and belongs to `epoch`.
    pub(crate) fn last_write(&self, epoch: Epoch) -> Option<Fingerprint> {
        self.of_epoch(epoch)?;
        self.source.get()?.last_write()
    }

    /// The replica, if it is valid and belongs to `epoch`.
    pub(crate) fn of_epoch(&self, epoch: Epoch) -> Option<Arc<SharedKeyspace>> {
        (self.source.get()?.epoch()? == epoch).then(|| self.replica())?
    }

    /// See [`ReplicaSource::discard`].
    pub(crate) fn discard(&self) {
        if let Some(source) = self.source.get() {
            source.discard();
        }
    }

    /// The replica as it is now is of another home than the log from now on: who keeps it may not know
    /// yet, and shows it until the next is complete.
    pub(crate) fn invalidate(&self) {
        self.set_invalid(None);
    }

    /// The same until its keeper says that it is of this epoch: it has what the epoch's log has not.
    pub(crate) fn invalidate_until(&self, epoch: Epoch) {
        self.set_invalid(Some(epoch));
    }

    fn set_invalid(&self, until: Option<Epoch>) {
        if let Some(replica) = self.source.get().and_then(|source| source.replica()) {
            let replica = Arc::downgrade(&replica);
            *self.invalidated.lock() = Invalidated { replica, until };
        }
    }
}

/// The next commits from `from` on, from the replica's history: none if it does not reach back to
/// `from` whole, an empty list if there is nothing after `from` yet.
pub(crate) fn history(keyspace: &SharedKeyspace, from: Revision) -> Option<Vec<Commit>> {
    keyspace.read(|keyspace| {
        // Of a compacted revision only the last event of each key is left.
        if from < keyspace.first_change() || from <= keyspace.compacted() {
            return None;
        }
        let mut bytes = 0;
        let changes = keyspace
            .changes(from)
            .take(HISTORY_CHANGES)
            .take_while(|change| {
                let fits = bytes < HISTORY_BYTES;
                bytes += change.bytes();
                fits
            });
        let commit = |change: &Arc<meridian_keyspace::Change>| Commit {
            revision: change.revision,
            records: change
                .events
                .iter()
                .map(|event| event.record.clone())
                .collect(),
        };
        Some(changes.map(commit).collect())
    })
}

/// How many keys there are at a revision, and which; that stays readable while this lives.
pub(crate) struct KeyCount {
    pub(crate) revision: Revision,
    pub(crate) keys: u64,
    _pin: Scan<'static>,
}

/// Counts the keys at the current revision, or at `revision`.
pub(crate) async fn count(
    keyspace: &Arc<SharedKeyspace>,
    revision: Option<Revision>,
) -> Result<KeyCount, ReadError> {
    let (keys, scan) = count_span(keyspace, revision, KeySpan::ALL).await?;
    Ok(KeyCount {
        revision: scan.revision(),
        keys,
        _pin: scan,
    })
}

/// Counts the keys in `span`. The returned scan keeps the revision readable.
pub(crate) async fn count_span<'k>(
    keyspace: &Arc<SharedKeyspace>,
    revision: Option<Revision>,
    span: KeySpan<'k>,
) -> Result<(u64, Scan<'k>), ReadError> {
    let mut scan = keyspace.scan(RangeQuery {
        revision,
        count_only: true,
        ..RangeQuery::of(span)
    })?;
    let result = loop {
        match scan.step(&mut |_| {}) {
            Step::Done(result) => break result,
            Step::More => tokio::task::yield_now().await,
        }
    };
    Ok((result.count as u64, scan))
}

/// The live records at `revision` behind `after`, all of them for none, in key order, chunk by
/// chunk of about `chunk_bytes`.
pub(crate) struct Chunks<'k> {
    scan: Scan<'k>,
    chunk_bytes: usize,
    ended: bool,
}

impl<'k> Chunks<'k> {
    /// Begins to read; `first` is where, see [`first_key`].
    pub(crate) fn begin(
        keyspace: &Arc<SharedKeyspace>,
        revision: Revision,
        first: &'k [u8],
        chunk_bytes: usize,
    ) -> Result<Self, ReadError> {
        let span = KeySpan {
            start: first,
            end: SpanEnd::Unbounded,
        };
        let scan = keyspace.scan(RangeQuery {
            revision: Some(revision),
            ..RangeQuery::of(span)
        })?;
        Ok(Self {
            scan,
            chunk_bytes,
            ended: false,
        })
    }

    /// The next chunk; none after the last.
    pub(crate) async fn next(&mut self) -> Option<Vec<Record>> {
        let (mut records, mut bytes) = (Vec::new(), 0);
        while !self.ended && bytes < self.chunk_bytes {
            let step = self.scan.step(&mut |record| {
                bytes += record.encoded().len();
                records.push(record.clone());
            });
            self.ended = matches!(step, Step::Done(_));
            tokio::task::yield_now().await;
        }
        (!records.is_empty()).then_some(records)
    }
}

/// The first key that can come after `after`; for an empty one, the first of all.
pub(crate) fn first_key(after: &[u8]) -> Vec<u8> {
    match after {
        [] => Vec::new(),
        after => [after, &[0]].concat(),
    }
}

#[cfg(test)]
mod tests;

//! Reads committed changes in order, for the log, watches and election observers.

use std::sync::Arc;

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use meridian_home::{RangeChanges, RangeProgress, WatchError};
use meridian_keyspace::{
    Change, Commit, Event, KeyRange, KeySpan, RangeQuery, Revision, shared::Step,
};
use meridian_revlog::{Commits, LogError, LogSnapshot};

use super::{disk::FIRST_REVISION, state::CommittedState};

/// Limits of one batch, which holds the read lock for about 100 microseconds.
const BATCH_CHANGES: usize = 256;
const BATCH_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CompactedError {
    pub(super) compacted: Revision,
}

impl From<CompactedError> for WatchError {
    fn from(error: CompactedError) -> Self {
        Self::Compacted {
            compacted: error.compacted,
        }
    }
}

/// Returns the next batch of changes starting at `from`, which may be empty.
pub(super) fn try_next_batch(
    committed: &CommittedState,
    from: Revision,
) -> Result<Vec<Arc<Change>>, CompactedError> {
    committed.keyspace.read(|keyspace| {
        let compacted = keyspace.compacted();
        let from_change = from.max(Revision::new(FIRST_REVISION).next());
        if from < compacted || from_change < keyspace.first_change() {
            return Err(CompactedError { compacted });
        }
        let mut bytes = 0;
        let batch = keyspace
            .changes(from_change)
            .take(BATCH_CHANGES)
            .take_while(|change| {
                let fits = bytes == 0 || bytes + change.bytes() <= BATCH_BYTES;
                bytes += change.bytes();
                fits
            });
        Ok(batch.cloned().collect())
    })
}

/// Like [`try_next_batch`], but waits for a change.
pub(super) async fn next_batch(
    committed: &CommittedState,
    from: Revision,
) -> Result<Vec<Arc<Change>>, CompactedError> {
    loop {
        let changes = try_next_batch(committed, from)?;
        if !changes.is_empty() {
            return Ok(changes);
        }
        committed
            .wait_for(from.max(committed.keyspace.revision().next()))
            .await;
    }
}

pub(super) fn follow(committed: &Arc<CommittedState>, from: Revision) -> Result<Commits, LogError> {
    let commits = batches(committed, from)?
        .map_ok(|batch| batch.iter().map(|change| Commit::from(&**change)).collect());
    Ok(commits.err_into().boxed())
}

pub(super) fn watch_range(
    committed: &Arc<CommittedState>,
    range: KeyRange,
    from: Revision,
) -> Result<RangeChanges, WatchError> {
    let changes = batches(committed, from)?.map_ok(move |batch| RangeProgress {
        complete_to: last_revision(&batch),
        changes: batch
            .iter()
            .filter_map(|change| filter_change(change, &range))
            .collect(),
    });
    Ok(changes.boxed())
}

fn batches(
    committed: &Arc<CommittedState>,
    from: Revision,
) -> Result<impl Stream<Item = Result<Vec<Arc<Change>>, WatchError>> + use<>, WatchError> {
    try_next_batch(committed, from)?;
    Ok(stream::try_unfold(
        (Arc::clone(committed), from),
        |(committed, from)| async move {
            let batch = next_batch(&committed, from).await?;
            let from = last_revision(&batch).next();
            Ok(Some((batch, (committed, from))))
        },
    ))
}

pub(super) fn last_revision(batch: &[Arc<Change>]) -> Revision {
    batch.last().expect("batches are not empty").revision
}

fn filter_change(change: &Change, range: &KeyRange) -> Option<Change> {
    let events: Box<[Event]> = change
        .events
        .iter()
        .filter(|event| range.contains(event.record.key()))
        .cloned()
        .collect();
    (!events.is_empty()).then_some(Change {
        revision: change.revision,
        events,
    })
}

pub(super) fn snapshot(committed: &CommittedState) -> Result<LogSnapshot, LogError> {
    let (revision, keys) = committed
        .keyspace
        .read(|keyspace| (keyspace.revision(), keyspace.len()));
    let scan = committed.keyspace.scan(RangeQuery {
        revision: Some(revision),
        ..RangeQuery::of(KeySpan::ALL)
    });
    let scan = scan.map_err(|error| LogError::Unavailable(error.to_string()))?;
    let pages = stream::unfold(Some(scan), |scan| async move {
        let mut scan = scan?;
        let mut records = Vec::new();
        let step = scan.step(&mut |record| records.push(record.clone()));
        tokio::task::yield_now().await;
        Some((records, (step == Step::More).then_some(scan)))
    });
    let pages = pages.filter(|records| std::future::ready(!records.is_empty()));
    Ok(LogSnapshot {
        provenance: None,
        revision,
        keys_total: keys as u64,
        pages: pages.map(Ok).boxed(),
    })
}

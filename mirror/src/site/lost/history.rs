//! The lost tail as the cluster's own history has it.
//!
//! Invariant: each revision once, in order, and no more than a page and what came with it is held.

use std::collections::VecDeque;

use futures_util::StreamExt;
use meridian_home::{WatchError, RangeChanges, cluster::Cluster};
use meridian_keyspace::{Change, Event, KeyRange, Record, Revision};
use tokio::time::timeout;

use super::{READ_TIMEOUT, LostKey, LostRevision, LostTailError, PAGE_REVISIONS};

/// It, from where it is read.
pub(super) struct History {
    changes: RangeChanges,
    buffer: VecDeque<Change>,
    /// Up to where it is read.
    complete_to: Revision,
    base: Revision,
    last: Revision,
}

impl History {
    /// All from `base` to `last`; the first of it is read, since a cluster tells only then that it has
    /// forgotten it.
    pub(super) async fn open(
        cluster: &Cluster,
        (base, last): (Revision, Revision),
    ) -> Result<Self, LostTailError> {
        let everything = KeyRange::from_wire(&[0], &[0]);
        let opened = timeout(READ_TIMEOUT, cluster.home().watch_range(everything, base)).await;
        let changes = opened
            .map_err(|_| LostTailError::Cluster("no answer in time".to_owned()))?
            .map_err(|error| follow_error(error, base))?;
        let mut history = Self {
            changes,
            buffer: VecDeque::new(),
            complete_to: base.previous(),
            base,
            last,
        };
        history.fill().await?;
        Ok(history)
    }

    /// Like [`History::open`], but skips revisions that have been compacted.
    pub(super) async fn open_remaining(
        cluster: &Cluster,
        (base, last): (Revision, Revision),
    ) -> Result<Self, LostTailError> {
        match Self::open(cluster, (base, last)).await {
            Err(LostTailError::Compacted { compacted, .. }) => {
                Self::open(cluster, (compacted.next(), last)).await
            }
            opened => opened,
        }
    }

    /// The next page; none after the last. Whether the home has written the keys since is not told.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<LostRevision>>, LostTailError> {
        self.fill().await?;
        if self.buffer.is_empty() {
            return Ok(None);
        }
        let page = self.buffer.len().min(PAGE_REVISIONS);
        Ok(Some(self.buffer.drain(..page).map(revision).collect()))
    }

    /// Reads on, if nothing is left of what was read and there is more.
    async fn fill(&mut self) -> Result<(), LostTailError> {
        let ended = || LostTailError::Cluster("its history ended early".to_owned());
        while self.buffer.is_empty() && self.complete_to < self.last {
            let next = timeout(READ_TIMEOUT, self.changes.next()).await;
            let next = next.map_err(|_| ended())?.ok_or_else(ended)?;
            let progress = next.map_err(|error| follow_error(error, self.base))?;
            self.complete_to = progress.complete_to;
            let changes = progress.changes.into_iter();
            self.buffer
                .extend(changes.filter(|change| change.revision <= self.last));
        }
        Ok(())
    }
}

fn follow_error(error: WatchError, base: Revision) -> LostTailError {
    match error {
        WatchError::Compacted { compacted } => LostTailError::Compacted { compacted, base },
        WatchError::Call(error) => LostTailError::Cluster(error.to_string()),
    }
}

fn revision(change: Change) -> LostRevision {
    LostRevision {
        revision: change.revision.get(),
        time_unix: None,
        keys: change.events.iter().map(key).collect(),
    }
}

fn key(event: &Event) -> LostKey {
    let value = |record: &Record| record.fields().value.to_vec();
    let is_delete = event.record.is_tombstone();
    LostKey {
        key: event.record.key().to_vec(),
        old_value: event.previous.as_ref().map(value),
        new_value: (!is_delete).then(|| value(&event.record)),
        overwritten: None,
    }
}

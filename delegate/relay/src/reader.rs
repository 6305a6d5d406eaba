//! [`RelayLog`]: the `Log` from which this process's replica and mirror read decoded commits.
//!
//! The relay keeps a *window* of recent compressed batches. A reader gets each revision from one of two places:
//!
//! - If the window has the revision, the reader decodes the batch, or takes the commits from the relay's cache.
//! - If the revision is older, the reader streams history from the [`LogOrigin`] until it reaches the window.
//!
//! A reader must never continue in a different history. When the cluster has changed, the log was discarded, or a new epoch
//! has diverged, the reader returns an error instead. It also holds back unreleased revisions (those that clients may not
//! see yet), unless it was created for a site's mirror or hub with `with_unreleased`.

use std::{ops::RangeInclusive, sync::Arc};

use futures_util::{StreamExt, stream};
use meridian_macros::async_trait;

use meridian_keyspace::{Commit, KeyRange, Revision};
use meridian_revlog::{
    Commits, DecodeError, Decoder, Epoch, Log, LogError, LogSnapshot, NearbyHistory, Position,
    SeekError,
};
use tokio::sync::watch;

use crate::relay::{ClusterId, Generation, NEEDS_SNAPSHOT, ReadCursor, Relay, unavailable};

/// Compressed bytes per read. They decode to about 5 to 20 times as much.
const STEP_BYTES: usize = 64 << 10;

/// Where the window's contents come from: the home for a hub, a link for other nodes.
#[async_trait]
pub(crate) trait LogOrigin: Send + Sync + 'static {
    /// Streams commits that are older than the window.
    async fn history(&self, from: Revision) -> Result<Commits, LogError>;

    async fn snapshot(&self) -> Result<LogSnapshot, LogError>;

    /// Called when a reader needs revision `from` and the window has no position yet.
    fn start_at(&self, from: Revision, epoch: Option<Epoch>) -> Result<(), LogError>;

    /// Copies past changes from the replica of another node in this region. See [`Log::nearby_history`].
    async fn nearby_history(
        &self,
        _range: &KeyRange,
        _revisions: RangeInclusive<Revision>,
        _epoch: Epoch,
    ) -> Option<NearbyHistory> {
        None
    }
}

#[async_trait]
impl LogOrigin for Arc<dyn Log> {
    async fn history(&self, from: Revision) -> Result<Commits, LogError> {
        self.follow(from, None).await
    }

    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        Log::snapshot(&**self).await
    }

    /// Does nothing: at a hub, the pump sets the window's position.
    fn start_at(&self, _: Revision, _: Option<Epoch>) -> Result<(), LogError> {
        Ok(())
    }
}

/// A [`Log`] that reads from this process's relay.
pub(crate) struct RelayLog {
    relay: Arc<Relay>,
    origin: Arc<dyn LogOrigin>,
    reads_unreleased: bool,
}

impl RelayLog {
    pub(crate) fn new(relay: Arc<Relay>, origin: Arc<dyn LogOrigin>) -> Self {
        Self {
            relay,
            origin,
            reads_unreleased: false,
        }
    }

    /// Returns a log that also delivers the revisions that clients may not see yet.
    pub(crate) fn with_unreleased(&self) -> Self {
        Self {
            reads_unreleased: true,
            ..Self::new(self.relay.clone(), self.origin.clone())
        }
    }
}

#[async_trait]
impl Log for RelayLog {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let snapshot = self.origin.snapshot().await?;
        let mut changes = self.relay.changes();
        // A hub's snapshot comes from etcd, so wait until its revision is released. Other nodes need not wait:
        // their snapshot comes from a replica, which has only released revisions.
        while self.relay.hub_identity().is_some() && self.relay.withholds(snapshot.revision) {
            changes.changed().await.map_err(unavailable)?;
        }
        Ok(snapshot)
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let relay = self.relay.clone();
        let reader = Reader {
            changes: relay.changes(),
            cluster_id: relay.cluster_id(),
            discards: relay.discards(),
            retractions: relay.retractions(),
            epoch: epoch.or_else(|| relay.at().map(|at| at.epoch)),
            relay,
            origin: self.origin.clone(),
            next_revision: from,
            bypass_cache: false,
            reads_unreleased: self.reads_unreleased,
            pending: Vec::new(),
            pending_generation: Generation::default(),
            source: ReadSource::Unpositioned,
        };
        let commits = stream::try_unfold(reader, |mut reader| async {
            Ok(Some((reader.next().await?, reader)))
        });
        Ok(commits.boxed())
    }

    async fn nearby_history(
        &self,
        range: &KeyRange,
        revisions: RangeInclusive<Revision>,
        epoch: Epoch,
    ) -> Option<NearbyHistory> {
        self.origin.nearby_history(range, revisions, epoch).await
    }
}

struct Reader {
    relay: Arc<Relay>,
    origin: Arc<dyn LogOrigin>,
    changes: watch::Receiver<u64>,
    next_revision: Revision,
    cluster_id: ClusterId,
    /// [`Relay::discards`] when this reader started.
    discards: u64,
    /// [`Relay::retractions`] when this reader started.
    retractions: u64,
    /// The epoch of the revisions delivered so far, if known.
    epoch: Option<Epoch>,
    /// Set after a cache miss, until the reader has caught up.
    bypass_cache: bool,
    reads_unreleased: bool,
    /// Commits that were read from the source but not delivered yet.
    pending: Vec<Commit>,
    pending_generation: Generation,
    source: ReadSource,
}

enum ReadSource {
    Unpositioned,
    Window {
        cursor: ReadCursor,
        decoder: Decoder,
    },
    History(Commits),
}

impl Reader {
    async fn next(&mut self) -> Result<Vec<Commit>, LogError> {
        loop {
            self.changes.mark_unchanged();
            if !self.pending.is_empty() {
                match self.take_released() {
                    Some(commits) => return Ok(commits),
                    None if self.pending.is_empty() => {}
                    None => self.changed().await?,
                }
                continue;
            }
            self.pending_generation = self.relay.generation();
            let commits = match &mut self.source {
                ReadSource::Unpositioned => {
                    self.seek().await?;
                    continue;
                }
                ReadSource::History(commits) => match commits.next().await {
                    Some(commits) => commits?,
                    None => {
                        self.source = ReadSource::Unpositioned;
                        continue;
                    }
                },
                ReadSource::Window { .. } => match self.read_window()? {
                    Some(commits) => commits,
                    None => {
                        self.changed().await?;
                        continue;
                    }
                },
            };
            self.pending = commits;
            let delivered = self
                .pending
                .partition_point(|commit| commit.revision < self.next_revision);
            self.pending.drain(..delivered);
        }
    }

    async fn seek(&mut self) -> Result<(), LogError> {
        let cluster_id = self.relay.cluster_id();
        if !self.relay.is_same_cluster(self.cluster_id) || self.relay.discards() != self.discards {
            // The same revision numbers now belong to another history.
            return Err(NEEDS_SNAPSHOT);
        }
        self.cluster_id = cluster_id;
        self.check_divergence()?;
        if self.reads_unreleased && self.relay.retractions() != self.retractions {
            return Err(unavailable("its unreleased revisions must be read again"));
        }
        match self.relay.seek(self.next_revision, None) {
            Ok(cursor) => {
                let decoder = Decoder::new();
                self.source = ReadSource::Window { cursor, decoder };
            }
            Err(SeekError::Unpositioned) => {
                self.origin.start_at(self.next_revision, self.epoch)?;
                if self.relay.at().is_none() {
                    self.changed().await?;
                }
            }
            Err(SeekError::Ahead { .. }) => self.changed().await?,
            Err(SeekError::Before { .. }) => {
                self.source = ReadSource::History(self.origin.history(self.next_revision).await?);
            }
        }
        Ok(())
    }

    fn check_divergence(&mut self) -> Result<(), LogError> {
        let Some(now) = self.relay.at().map(|at| at.epoch) else {
            return Ok(());
        };
        let position = Position {
            epoch: self.epoch.unwrap_or(now),
            revision: self.next_revision.previous(),
        };
        match self.relay.divergence(position, now) {
            None => {
                // A hub always reads its own cluster's log, which cannot diverge from itself.
                let is_hub = self.relay.hub_identity().is_some();
                self.epoch = if is_hub {
                    None
                } else {
                    Some(now.max(position.epoch))
                };
                Ok(())
            }
            Some(Revision::ZERO) => Err(NEEDS_SNAPSHOT),
            Some(base) => Err(LogError::Diverged { epoch: now, base }),
        }
    }

    fn switch_to_window(&mut self) {
        if let ReadSource::History(_) = self.source
            && let Ok(cursor) = self.relay.seek(self.next_revision, None)
        {
            let decoder = Decoder::new();
            self.source = ReadSource::Window { cursor, decoder };
        }
    }

    /// Decodes the next batches of the window. Returns `None` at the end of the window.
    fn read_window(&mut self) -> Result<Option<Vec<Commit>>, LogError> {
        let ReadSource::Window { cursor, decoder } = &mut self.source else {
            return Ok(None);
        };
        let mut batches = Vec::new();
        if self.relay.read(cursor, STEP_BYTES, &mut batches).is_err() {
            self.source = ReadSource::Unpositioned;
            return Ok(Some(Vec::new()));
        }
        if batches.is_empty() {
            self.bypass_cache = false;
            return Ok(None);
        }
        let mut commits = Vec::new();
        for batch in &batches {
            let cached = if self.bypass_cache {
                None
            } else {
                self.relay.cached(cursor.generation, batch.first())
            };
            let decoded = match cached {
                Some(commits) => Ok(commits.to_vec()),
                None => decoder.decode(batch),
            };
            match decoded {
                Ok(decoded) => {
                    commits.extend(decoded);
                    self.epoch = self.epoch.map(|epoch| epoch.max(batch.epoch()));
                }
                // Earlier batches came from the cache, so the decoder must restart at the group's beginning.
                Err(DecodeError::MissingContext) if !self.bypass_cache => {
                    self.bypass_cache = true;
                    self.source = ReadSource::Unpositioned;
                    break;
                }
                Err(error) => return Err(unavailable(format!("cannot decode the log: {error}"))),
            }
        }
        Ok(Some(commits))
    }

    /// Takes the pending commits that may be delivered, if there are any.
    fn take_released(&mut self) -> Option<Vec<Commit>> {
        let mut count = self.pending.len();
        if !self.reads_unreleased
            && let Some(released) = self.relay.released()
        {
            // If the relay was reset, the released revision numbers may now refer to different commits.
            // Discard the pending commits and read them again.
            if self.relay.generation() != self.pending_generation {
                self.pending.clear();
                self.source = ReadSource::Unpositioned;
            }
            count = self
                .pending
                .partition_point(|commit| commit.revision <= released);
        }
        // There is no check for gaps here, because the consumer of the log checks for them.
        self.next_revision = self.pending[..count].last()?.revision.next();
        self.switch_to_window();
        let rest = self.pending.split_off(count);
        Some(std::mem::replace(&mut self.pending, rest))
    }

    async fn changed(&mut self) -> Result<(), LogError> {
        self.changes.changed().await.map_err(unavailable)
    }
}

#[cfg(test)]
mod tests;

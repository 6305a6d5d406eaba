//! One reader of the log: its position, its decoder, and where it reads from just now.

use std::sync::Arc;

use futures_util::StreamExt;
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{BatchError, Decoder, Epoch, LogError, Position, SeekError};
use tokio::sync::watch;

use super::{Commits, LogOrigin};
use crate::relay::{ClusterId, ReadCursor, Relay};

/// Coded bytes taken from the window at a time. Decoded they are some 5 to 20 times that, which is
/// what one step holds in memory.
const STEP_BYTES: usize = 64 << 10;

/// Reads the log from one revision on.
pub(super) struct Reader {
    relay: Arc<Relay>,
    origin: Arc<dyn LogOrigin>,
    changes: watch::Receiver<u64>,
    next_revision: Revision,
    /// The home whose log it reads.
    cluster_id: ClusterId,
    /// [`Relay::discards`] when this reader started.
    discards: u64,
    /// Of which epoch the log is that it has, as far as it knows.
    epoch: Option<Epoch>,
    /// What was at hand ran out before the end: decodes all until it has caught up.
    bypass_cache: bool,
    source: Source,
}

/// Where it reads from just now.
enum Source {
    /// It has to find its place.
    Unpositioned,
    /// The window.
    Window { cursor: ReadCursor, decoder: Decoder },
    /// What the window is filled from, until the window reaches back far enough.
    History(Commits),
}

impl Reader {
    pub(super) fn new(
        relay: Arc<Relay>,
        origin: Arc<dyn LogOrigin>,
        from: Revision,
        epoch: Option<Epoch>,
    ) -> Self {
        Self {
            changes: relay.changes(),
            cluster_id: relay.cluster_id(),
            discards: relay.discards(),
            // Who names none is of the log that is here, if there is one.
            epoch: epoch.or_else(|| relay.at().map(|at| at.epoch)),
            relay,
            origin,
            next_revision: from,
            bypass_cache: false,
            source: Source::Unpositioned,
        }
    }

    /// The commits from where it stands on, as soon as there are any.
    pub(super) async fn next(&mut self) -> Result<Vec<Commit>, LogError> {
        loop {
            // What changes from here on wakes the wait below.
            self.changes.mark_unchanged();
            let commits = match &mut self.source {
                Source::Unpositioned => {
                    self.seek().await?;
                    continue;
                }
                Source::History(commits) => match commits.next().await {
                    Some(commits) => commits?,
                    None => {
                        self.source = Source::Unpositioned;
                        continue;
                    }
                },
                Source::Window { .. } => match self.read_window()? {
                    Some(commits) => commits,
                    None => {
                        self.changed().await?;
                        continue;
                    }
                },
            };
            if let Some(fresh) = self.skip_delivered(commits) {
                self.switch_to_window();
                return Ok(fresh);
            }
        }
    }

    async fn seek(&mut self) -> Result<(), LogError> {
        let cluster_id = self.relay.cluster_id();
        if !self.relay.is_same_cluster(self.cluster_id) || self.relay.discards() != self.discards {
            // The same numbers are other revisions now.
            return Err(LogError::Compacted {
                compacted: Revision::ZERO,
            });
        }
        self.cluster_id = cluster_id;
        self.check_divergence()?;
        match self.relay.seek(self.next_revision, None) {
            Ok(cursor) => {
                let decoder = Decoder::new();
                self.source = Source::Window { cursor, decoder };
            }
            Err(SeekError::Unpositioned) => {
                self.origin.start_at(self.next_revision, self.epoch)?;
                if self.relay.at().is_none() {
                    self.changed().await?;
                }
            }
            // The window has yet to come to where this reader is.
            Err(SeekError::Ahead { .. }) => self.changed().await?,
            Err(SeekError::Before { .. }) => {
                self.source = Source::History(self.origin.history(self.next_revision).await?);
            }
        }
        Ok(())
    }

    /// The log may be of a later epoch than it was when this reader last looked.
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
                // Beside a home, what is here is of its log, whatever happens to that.
                let is_hub = self.relay.leading().is_some();
                self.epoch = (!is_hub).then_some(now.max(position.epoch));
                Ok(())
            }
            // Nothing is known to be common.
            Some(Revision::ZERO) => Err(LogError::Compacted {
                compacted: Revision::ZERO,
            }),
            Some(base) => Err(LogError::Diverged { epoch: now, base }),
        }
    }

    /// Goes over to the window as soon as that holds what is due.
    fn switch_to_window(&mut self) {
        if let Source::History(_) = self.source
            && let Ok(cursor) = self.relay.seek(self.next_revision, None)
        {
            let decoder = Decoder::new();
            self.source = Source::Window { cursor, decoder };
        }
    }

    /// What the window has next; none if there is nothing new, or the place has to be found again.
    fn read_window(&mut self) -> Result<Option<Vec<Commit>>, LogError> {
        let Source::Window { cursor, decoder } = &mut self.source else {
            return Ok(None);
        };
        let mut batches = Vec::new();
        if self.relay.read(cursor, STEP_BYTES, &mut batches).is_err() {
            self.source = Source::Unpositioned;
            return Ok(Some(Vec::new()));
        }
        if batches.is_empty() {
            self.bypass_cache = false;
            return Ok(None);
        }
        let mut commits = Vec::new();
        for batch in &batches {
            let cached = match self.bypass_cache {
                false => self.relay.cached(cursor.generation(), batch.first()),
                true => None,
            };
            // As it came from the home if that is still at hand, else decoded.
            let decoded = match cached {
                Some(commits) => Ok(commits.to_vec()),
                None => decoder.decode(batch),
            };
            match decoded {
                Ok(decoded) => {
                    commits.extend(decoded);
                    // Batches of a later epoch follow only what is of its log.
                    self.epoch = self.epoch.map(|epoch| epoch.max(batch.epoch()));
                }
                // The last ones came undecoded: go through the group from its start.
                Err(BatchError::NotAligned) if !self.bypass_cache => {
                    self.bypass_cache = true;
                    self.source = Source::Unpositioned;
                    break;
                }
                Err(error) => {
                    let text = format!("a batch of the log cannot be read: {error}");
                    return Err(LogError::Unavailable(text));
                }
            }
        }
        Ok(Some(commits))
    }

    /// Drops what was delivered before, and moves on. None if nothing is left.
    fn skip_delivered(&mut self, mut commits: Vec<Commit>) -> Option<Vec<Commit>> {
        let delivered = commits.partition_point(|commit| commit.revision < self.next_revision);
        commits.drain(..delivered);
        // A gap is for the replica to find: it judges each revision.
        self.next_revision = commits.last()?.revision.next();
        Some(commits)
    }

    async fn changed(&mut self) -> Result<(), LogError> {
        let stopped = |_| LogError::Unavailable("the relay is stopping".to_owned());
        self.changes.changed().await.map_err(stopped)
    }
}

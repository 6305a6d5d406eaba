//! Supplies one log subscriber with revisions that it cannot get from the relay's window of recent compressed batches.
//!
//! [`History`] reads commits from the replica, from a hub's saved log, or from etcd, and compresses them for that
//! subscriber alone. `log.rs` uses it until the subscriber has caught up and can switch to the shared window.

use std::time::Duration;

use ::metrics::counter;
use futures_util::StreamExt;
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{Batch, Commits, Encoder, LogError, next_batch_len};
use tokio::time::{Instant, timeout};

use super::{LogServer, REPLICA_POLL_INTERVAL, saved_log::SavedLogReader};
use crate::{
    metrics,
    relay::{READABLE_BYTES_MAX, new_encoder, unavailable},
};

/// If the replica delivers nothing for this long, the subscriber reads the window instead.
const STALL_TIMEOUT: Duration = Duration::from_millis(200);

/// Once the window has a subscriber's next revision, the subscriber makes at most this many more history reads
/// (up to 1 MiB each). Without this limit, it might never catch up with a busy log and switch to the window.
pub(super) const ROUNDS_MAX: u32 = 64;

/// Reads from the replica's history. A hub falls back to its saved log, and then to etcd's history.
pub(super) struct History<'s> {
    server: &'s LogServer,
    encoder: Encoder,
    next: Revision,
    from_file: Option<SavedLogReader>,
    from_home: Option<Commits>,
    /// The first batches, which [`Self::prefetch`] has read ahead.
    prefetched: Vec<Batch>,
    stalled_since: Option<Instant>,
    rounds: u32,
}

impl<'s> History<'s> {
    pub(super) fn new(server: &'s LogServer, from: Revision) -> Self {
        Self {
            server,
            encoder: new_encoder(server.relay.epoch()),
            next: from,
            from_file: None,
            from_home: None,
            prefetched: Vec::new(),
            stalled_since: None,
            rounds: 0,
        }
    }

    /// Reads the first batches, and keeps them for [`Self::next`]. Cancel-safe.
    pub(super) async fn prefetch(&mut self) -> Result<(), LogError> {
        self.prefetched = self.next().await?;
        Ok(())
    }

    /// Returns the next batches. If there are none yet, waits briefly and returns an empty list.
    pub(super) async fn next(&mut self) -> Result<Vec<Batch>, LogError> {
        if !self.prefetched.is_empty() {
            return Ok(std::mem::take(&mut self.prefetched));
        }
        let mut changes = self.server.relay.changes();
        let commits = self.read().await?;
        let batches = self.encode(&commits)?;
        if batches.is_empty() {
            let _ = timeout(REPLICA_POLL_INTERVAL, changes.changed()).await;
            self.stalled_since.get_or_insert_with(Instant::now);
        } else {
            self.stalled_since = None;
        }
        Ok(batches)
    }

    /// Whether the subscriber should stop reading history, and read the window from the start of a compression group. Call
    /// this once after each [`Self::next`], because it counts the reads.
    pub(super) fn should_give_up(&mut self, next: Revision) -> bool {
        if self.server.relay.seek(next, None).is_err() {
            return false;
        }
        match self.stalled_since {
            _ if self.server.relay.withholds(next) => true,
            Some(since) => since.elapsed() >= STALL_TIMEOUT,
            None => {
                self.rounds += 1;
                self.rounds >= ROUNDS_MAX
            }
        }
    }

    async fn read(&mut self) -> Result<Vec<Commit>, LogError> {
        if self.from_home.is_none()
            && let Some(commits) = replica_history(self.server, self.next)
        {
            counter!(metrics::HISTORY_READS, "from" => "replica").increment(1);
            self.from_file = None;
            return Ok(commits);
        }
        if self.from_home.is_none()
            && let Some(commits) = self.read_saved_log().await?
        {
            return Ok(commits);
        }
        let commits = match (&mut self.from_home, &self.server.home) {
            (Some(commits), _) => commits,
            (none, Some(home)) => {
                counter!(metrics::HISTORY_READS, "from" => "home").increment(1);
                none.insert(home.follow(self.next, None).await?)
            }
            // Do not report `Compacted`, because etcd may still have the revision.
            (None, None) => return Err(unavailable("only a hub can serve this revision")),
        };
        commits
            .next()
            .await
            .ok_or_else(|| unavailable("the home's log ended"))?
    }

    /// Returns `None` if there is no saved log with the next revision.
    async fn read_saved_log(&mut self) -> Result<Option<Vec<Commit>>, LogError> {
        if self.from_file.is_none() {
            let log = self.server.saved_log.lock().upgrade();
            self.from_file = log.and_then(|log| log.open(self.next, &self.server.relay));
        }
        while let Some(reader) = &mut self.from_file {
            match reader.next().await? {
                // Skip the batches before the next revision, because the reader starts at the beginning of a compression group.
                Some(commits)
                    if commits
                        .last()
                        .is_none_or(|commit| commit.revision < self.next) => {}
                Some(commits) => return Ok(Some(commits)),
                None => self.from_file = None,
            }
        }
        Ok(None)
    }

    /// Compresses `commits` into batches. A revision that is too large for a batch is reported as compacted, but only after
    /// all earlier revisions have been returned.
    fn encode(&mut self, commits: &[Commit]) -> Result<Vec<Batch>, LogError> {
        let mut commits = &commits[commits.partition_point(|commit| commit.revision < self.next)..];
        let mut batches = Vec::new();
        while !commits.is_empty() {
            let (next, rest) = commits.split_at(next_batch_len(commits));
            let batch = self.encoder.encode(next);
            if batch.raw_len() > READABLE_BYTES_MAX {
                if batches.is_empty() {
                    let compacted = batch.last();
                    return Err(LogError::Compacted { compacted });
                }
                // The next round must read this revision again.
                self.encoder.restart();
                (self.from_file, self.from_home) = (None, None);
                break;
            }
            self.next = batch.last().next();
            batches.push(batch);
            commits = rest;
        }
        Ok(batches)
    }
}

pub(super) fn replica_history(server: &LogServer, from: Revision) -> Option<Vec<Commit>> {
    // Do not read an unreleased revision (one that clients may not see yet) from the replica, because that could deadlock. The
    // replica gets a revision only after its release, and the release waits for the standby, which may be this subscriber.
    if server.relay.at().is_none() || server.relay.withholds(from) {
        return None;
    }
    crate::replica::history(&*server.replica.replica()?, from)
}

//! What came before the window, coded for one reader: from the replica's history, and at a hub from
//! the home's.
//!
//! Invariant: batches are contiguous from the revision asked for; the end, or an error, comes only
//! between batches.

use futures_util::StreamExt;
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{Batch, Commits, Encoder, GroupId, LogError, batch_commits};

use super::LogServer;
use crate::{metrics, relay::READABLE_BYTES_MAX, replica};

/// Reads on from one revision, which the window does not reach back to.
pub(super) struct History<'s> {
    server: &'s LogServer,
    encoder: Encoder,
    from: Revision,
    home: Option<Commits>,
}

impl<'s> History<'s> {
    pub(super) fn new(server: &'s LogServer, from: Revision) -> Self {
        // Groups that are made for one reader have a number of their own.
        let group = GroupId::new(fastrand::u64(..));
        Self {
            server,
            encoder: Encoder::new(server.encoder(), group),
            from,
            home: None,
        }
    }

    /// The next batches; none when there is nothing after them here yet.
    pub(super) async fn next(&mut self) -> Result<Vec<Batch>, LogError> {
        if self.home.is_none()
            && let Some(replica) = self.server.replica.replica()
            && self.server.relay.at().is_some()
            && let Some(commits) = replica::history(&replica, self.from)
        {
            metrics::history_from("replica");
            return self.encode(&commits);
        }
        let Some(home) = &self.server.home else {
            // The home may have it still, which only a hub can tell.
            return Err(LogError::Unavailable(format!(
                "revision {} is not here any more; ask a hub",
                self.from
            )));
        };
        let commits = match &mut self.home {
            Some(commits) => commits,
            none => {
                metrics::history_from("home");
                none.insert(home.follow(self.from, None).await?)
            }
        };
        match commits.next().await {
            Some(commits) => {
                let commits = commits?;
                self.encode(&commits)
            }
            None => Err(LogError::Unavailable("the home's log ended".to_owned())),
        }
    }

    /// Codes what is due of these commits as batches of a bounded size. What no reader would take
    /// counts as gone, once it is next.
    fn encode(&mut self, commits: &[Commit]) -> Result<Vec<Batch>, LogError> {
        let mut fresh = &commits[commits.partition_point(|commit| commit.revision < self.from)..];
        let mut batches = Vec::new();
        while !fresh.is_empty() {
            let (next, rest) = fresh.split_at(batch_commits(fresh));
            let batch = self.encoder.encode(next);
            if batch.raw_len() > READABLE_BYTES_MAX {
                self.encoder.restart();
                if batches.is_empty() {
                    let compacted = batch.last();
                    return Err(LogError::Compacted { compacted });
                }
                break;
            }
            self.from = batch.last().next();
            batches.push(batch);
            fresh = rest;
        }
        if !fresh.is_empty() {
            // The home's stream has brought what was left out; it would not bring it again.
            self.home = None;
        }
        Ok(batches)
    }
}

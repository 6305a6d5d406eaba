//! The log as a replica drinks it: decoded from the process's own window, and where the window does
//! not reach back far enough, from wherever the window itself is filled from.
//!
//! Invariant: commits come out contiguous from the revision asked for, whatever groups and overlaps
//! the window holds. It does not know whether its process is a hub, a delegate or a member.

mod reader;

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, Log, LogError, LogSnapshot};

use self::reader::Reader;
use crate::relay::Relay;

pub(crate) use meridian_revlog::Commits;

/// Where a window is filled from.
#[async_trait]
pub(crate) trait LogOrigin: Send + Sync + 'static {
    /// Commits from `from` on, from further back than the window reaches.
    ///
    /// # Errors
    /// [`LogError::Compacted`] if nobody has them any more.
    async fn history(&self, from: Revision) -> Result<Commits, LogError>;

    /// The keyspace at one revision. The window is made to reach back to it before this returns.
    ///
    /// # Errors
    /// As [`Log::snapshot`].
    async fn snapshot(&self) -> Result<LogSnapshot, LogError>;

    /// Somebody wants the log from `from` on, and the window stands nowhere yet; `epoch`, if it is
    /// known of which the log before it is.
    ///
    /// # Errors
    /// [`LogError::Compacted`] if that is known to be gone.
    fn start_at(&self, from: Revision, epoch: Option<Epoch>) -> Result<(), LogError>;
}

/// The [`Log`] of a process with a relay.
pub struct RelayLog {
    relay: Arc<Relay>,
    origin: Arc<dyn LogOrigin>,
}

impl RelayLog {
    pub(crate) fn new(relay: Arc<Relay>, origin: Arc<dyn LogOrigin>) -> Self {
        Self { relay, origin }
    }
}

#[async_trait]
impl Log for RelayLog {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.origin.snapshot().await
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let (relay, origin) = (Arc::clone(&self.relay), Arc::clone(&self.origin));
        let reader = Reader::new(relay, origin, from, epoch);
        let commits = stream::unfold(Some(reader), |reader| async {
            let mut reader = reader?;
            match reader.next().await {
                Ok(commits) => Some((Ok(commits), Some(reader))),
                Err(error) => Some((Err(error), None)),
            }
        });
        Ok(commits.boxed())
    }
}

#[cfg(test)]
mod tests;

//! What a hub's window is filled from, for readers that need more than it holds: the home itself.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::StreamExt;
use meridian_home::{CallError, WatchError, Home};
use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, LogError, LogSnapshot};

use crate::feed::{Commits, LogOrigin};

pub(super) struct HubOrigin(pub(super) Arc<dyn Home>);

#[async_trait]
impl LogOrigin for HubOrigin {
    async fn history(&self, from: Revision) -> Result<Commits, LogError> {
        let commits = self.0.follow(from).await.map_err(follow_failed)?;
        Ok(commits.map(|batch| batch.map_err(follow_failed)).boxed())
    }

    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let snapshot = self.0.snapshot().await.map_err(call_failed)?;
        Ok(LogSnapshot {
            revision: snapshot.header.revision,
            keys_total: snapshot.keys_total,
            pages: snapshot.pages.map(|page| page.map_err(call_failed)).boxed(),
        })
    }

    fn start_at(&self, _from: Revision, _epoch: Option<Epoch>) -> Result<(), LogError> {
        // The pump positions the window where the home is.
        Ok(())
    }
}

pub(crate) fn follow_failed(error: WatchError) -> LogError {
    match error {
        WatchError::Compacted { compacted } => LogError::Compacted { compacted },
        WatchError::Call(call) => call_failed(call),
    }
}

fn call_failed(error: CallError) -> LogError {
    if error.is_auth_required() {
        LogError::Denied(error.message)
    } else {
        LogError::Unavailable(error.message)
    }
}

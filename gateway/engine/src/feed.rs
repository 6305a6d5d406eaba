//! The log taken straight from a home: what a gateway beside it does, and a hub will do.

use std::sync::Arc;

use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use meridian_home::{CallError, WatchError, Home};
use meridian_keyspace::{Commit, Fingerprint, Revision};
use meridian_revlog::{Log, LogError, LogSnapshot};

/// A [`Log`] over a [`Home`].
pub struct HomeFeed(pub Arc<dyn Home>);

#[async_trait]
impl Log for HomeFeed {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let snapshot = self.0.snapshot().await.map_err(call_failed)?;
        Ok(LogSnapshot {
            revision: snapshot.header.revision,
            keys_total: snapshot.keys_total,
            pages: snapshot.pages.map(|page| page.map_err(call_failed)).boxed(),
        })
    }

    async fn has_lost(&self, write: &Fingerprint) -> Result<bool, LogError> {
        self.0.has_lost(write).await.map_err(call_failed)
    }

    async fn follow(
        &self,
        from: Revision,
    ) -> Result<BoxStream<'static, Result<Vec<Commit>, LogError>>, LogError> {
        let commits = self.0.follow(from).await.map_err(follow_failed)?;
        Ok(commits.map(|batch| batch.map_err(follow_failed)).boxed())
    }
}

fn follow_failed(error: WatchError) -> LogError {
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

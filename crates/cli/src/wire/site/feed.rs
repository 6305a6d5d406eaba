//! A site's log: that of its own cluster while it is the home, otherwise that of the home's hub.
//!
//! A standby's own log is never read, because it also contains the mirror's writes. Streams end with an error
//! when the home moves.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::StreamExt;
use meridian_keyspace::Revision;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use tokio::sync::watch;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HomeLocation {
    Unknown,
    Here,
    Elsewhere,
}

pub(super) struct SiteLog {
    own: Arc<dyn Log>,
    elsewhere: Arc<dyn Log>,
    location: watch::Receiver<HomeLocation>,
}

impl SiteLog {
    pub(super) fn new(
        own: Arc<dyn Log>,
        elsewhere: Arc<dyn Log>,
        location: watch::Receiver<HomeLocation>,
    ) -> Self {
        Self {
            own,
            elsewhere,
            location,
        }
    }

    /// Returns the current log, and a receiver that signals when it is no longer current.
    async fn current(&self) -> Result<(Arc<dyn Log>, watch::Receiver<HomeLocation>), LogError> {
        let mut location = self.location.clone();
        let known = location.wait_for(|location| *location != HomeLocation::Unknown).await;
        let is_here = known.map_err(|_| moved())?.eq(&HomeLocation::Here);
        location.mark_unchanged();
        let log = match is_here {
            true => &self.own,
            false => &self.elsewhere,
        };
        Ok((Arc::clone(log), location))
    }
}

fn moved() -> LogError {
    LogError::Unavailable("the home is moving".to_owned())
}

/// Cancels `opening` if the home moves.
async fn opened<T>(
    location: &mut watch::Receiver<HomeLocation>,
    opening: impl Future<Output = Result<T, LogError>>,
) -> Result<T, LogError> {
    tokio::select! {
        opened = opening => opened,
        _ = location.changed() => Err(moved()),
    }
}

fn until_moved(commits: Commits, mut location: watch::Receiver<HomeLocation>) -> Commits {
    let changed = async move {
        let _ = location.changed().await;
    };
    let end = futures_util::stream::iter([Err(moved())]);
    commits.take_until(Box::pin(changed)).chain(end).boxed()
}

#[async_trait]
impl Log for SiteLog {
    /// A snapshot continues after a move. The reader determines its epoch from the topology record in it.
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let (log, mut location) = self.current().await?;
        opened(&mut location, log.snapshot()).await
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let (log, mut location) = self.current().await?;
        let commits = opened(&mut location, log.follow(from, epoch)).await?;
        Ok(until_moved(commits, location))
    }
}

#[cfg(test)]
mod tests;

//! The log of a home that moves: this site's own while it leads, another's while it does not.
//!
//! Invariant: nothing of a site's own log is read while another site is home: what a standby has beside
//! the home's log is the mirror's. Who reads is told to follow anew when the place changes.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::StreamExt;
use meridian_keyspace::Revision;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use tokio::sync::watch;

/// Where the home is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HomeLocation {
    /// Nobody knows yet.
    Unknown,
    /// Here.
    Here,
    /// At another site.
    Elsewhere,
}

/// The log, wherever the home is.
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

    /// Whose log it is now, and as long as what is returned resolves to nothing.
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
    LogError::Unavailable("the home moves; the log goes on where it is next".to_owned())
}

/// Gives up what is being opened when the place changes.
async fn opened<T>(
    location: &mut watch::Receiver<HomeLocation>,
    opening: impl Future<Output = Result<T, LogError>>,
) -> Result<T, LogError> {
    tokio::select! {
        opened = opening => opened,
        _ = location.changed() => Err(moved()),
    }
}

/// The commits, and that it is over when the place changes.
fn until_moved(commits: Commits, mut location: watch::Receiver<HomeLocation>) -> Commits {
    let changed = async move {
        let _ = location.changed().await;
    };
    let end = futures_util::stream::iter([Err(moved())]);
    commits.take_until(Box::pin(changed)).chain(end).boxed()
}

#[async_trait]
impl Log for SiteLog {
    /// One that is under way when the place changes is still of one revision: the reader judges it by
    /// the record that it holds.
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

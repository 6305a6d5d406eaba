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
        let known = location
            .wait_for(|location| *location != HomeLocation::Unknown)
            .await;
        let is_here = known.map_err(|_| moved())?.eq(&HomeLocation::Here);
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
async fn cancel_on_move<T>(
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
    /// A move cancels a snapshot only while it is being opened. Once open, it is read to the end: the reader
    /// determines its epoch from the topology record in it.
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let (log, mut location) = self.current().await?;
        cancel_on_move(&mut location, log.snapshot()).await
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let (log, mut location) = self.current().await?;
        let commits = cancel_on_move(&mut location, log.follow(from, epoch)).await?;
        Ok(until_moved(commits, location))
    }
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::Commit;

    use super::*;

    /// A log whose only revision identifies it.
    struct Fixed(i64);

    #[async_trait]
    impl Log for Fixed {
        async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
            Ok(LogSnapshot {
                revision: Revision::new(self.0),
                keys_total: 0,
                pages: futures_util::stream::empty().boxed(),
            })
        }

        async fn follow(&self, _: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
            let commit = Commit {
                revision: Revision::new(self.0),
                records: Vec::new(),
            };
            let first = futures_util::stream::iter([Ok(vec![commit])]);
            Ok(first.chain(futures_util::stream::pending()).boxed())
        }
    }

    const OWN: i64 = 100;
    const OTHER: i64 = 200;

    async fn next(commits: &mut Commits) -> Result<i64, LogError> {
        let batch = commits.next().await.expect("it ends with an error");
        batch.map(|commits| commits[0].revision.get())
    }

    #[tokio::test]
    async fn log_ends_and_switches_source_when_the_home_moves() {
        let (location, view) = watch::channel(HomeLocation::Elsewhere);
        let log = SiteLog::new(Arc::new(Fixed(OWN)), Arc::new(Fixed(OTHER)), view);
        let from = Revision::new(1);
        let mut commits = log.follow(from, None).await.unwrap();
        assert_eq!(next(&mut commits).await, Ok(OTHER));
        location.send_replace(HomeLocation::Here);
        assert_eq!(next(&mut commits).await, Err(moved()));
        let mut commits = log.follow(from, Some(Epoch::new(2))).await.unwrap();
        assert_eq!(next(&mut commits).await, Ok(OWN));
        assert_eq!(log.snapshot().await.unwrap().revision.get(), OWN);
    }

    #[tokio::test]
    async fn log_waits_until_the_home_is_known() {
        let (location, view) = watch::channel(HomeLocation::Unknown);
        let log = SiteLog::new(Arc::new(Fixed(OWN)), Arc::new(Fixed(OTHER)), view);
        let mut opening = log.snapshot();
        assert!(futures_util::poll!(&mut opening).is_pending());
        location.send_replace(HomeLocation::Here);
        assert_eq!(opening.await.unwrap().revision.get(), OWN);
    }
}

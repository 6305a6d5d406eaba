//! Goal: a reader gets the log of wherever the home is, and is told to follow anew when that changes.

use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use futures_util::StreamExt;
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

//! Logs that end: the home has compacted what the standby lacks, or is lost with it.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicI64, Ordering},
};

use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use meridian_home::cluster::Cluster;
use meridian_keyspace::{Commit, Revision};
use meridian_mirror::status::State;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use tokio::time::timeout;

use super::{
    operations::Operation,
    pair::{LIMIT, LOOK, Pair, revision},
    stores::records,
};

/// A log that a hub has kept; it goes no further.
struct Kept(Vec<Commit>);

#[async_trait]
impl Log for Kept {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        Err(LogError::Unavailable("parity takes none".to_owned()))
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        let rest = self.0.iter().filter(|commit| commit.revision >= from);
        let rest = Ok(rest.cloned().collect());
        Ok(stream::iter([rest]).chain(stream::pending()).boxed())
    }
}

/// All that the home still knows, from its second revision on.
async fn kept(home: &Cluster) -> Kept {
    let last = revision(home).await;
    let mut stream = home.follow(Revision::new(2), None).await.unwrap();
    let mut commits: Vec<Commit> = Vec::new();
    while commits.last().is_none_or(|commit| commit.revision < last) {
        let batch = timeout(LIMIT, stream.next()).await.unwrap();
        commits.extend(batch.unwrap().unwrap());
    }
    Kept(commits)
}

async fn write(pair: &Pair, count: usize) {
    for key in 0..count {
        let value = b"v".to_vec();
        let (key, lease) = (key % 5, None);
        Operation::Put { key, value, lease }.make(&pair.home).await;
    }
}

#[tokio::test]
async fn a_gap_that_the_log_covers_needs_no_bootstrap_though_the_home_has_compacted_it() {
    let pair = Pair::embedded(3);
    let first = pair.mirror("first");
    write(&pair, 10).await;
    pair.level(&first).await;
    first.stop().await;
    write(&pair, 20).await;
    let log = kept(&pair.home).await;
    let head = revision(&pair.home).await;
    pair.home.compact(head, true).await.unwrap();
    // The home alone cannot bring it further.
    let lost = pair.mirror("lost");
    let told = lost.comes_to(State::NeedsBootstrap).await;
    assert!(
        told.reason.contains("--auto-compaction-retention"),
        "{told:?}"
    );
    lost.stop().await;
    let second = pair.mirror_by("second", Arc::new(log));
    let at = pair.level(&second).await;
    assert_eq!(
        records(&pair.home, at).await,
        records(&pair.standby, at).await
    );
    second.stop().await;
    pair.stop().await;
}

/// A home's log until the home is lost.
struct Ending {
    home: meridian_home::cluster::Cluster,
    told: Arc<AtomicI64>,
    is_lost: AtomicBool,
}

#[async_trait]
impl Log for Ending {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        Err(LogError::Unavailable("parity takes none".to_owned()))
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        let lost = |_| LogError::Unavailable("the home is lost".to_owned());
        if self.is_lost.load(Ordering::Relaxed) {
            return Err(lost(()));
        }
        let commits = self.home.follow(from, None).await.map_err(|_| lost(()))?;
        let told = self.told.clone();
        let seen = commits.map(move |batch| {
            let batch = batch.map_err(|_| lost(()))?;
            let last = batch.last().map_or(0, |commit| commit.revision.get());
            told.fetch_max(last, Ordering::Relaxed);
            Ok(batch)
        });
        Ok(seen.boxed())
    }
}

#[tokio::test]
async fn what_was_told_before_the_home_was_lost_outlasts_a_standby_that_is_away() {
    let pair = Pair::embedded(4);
    write(&pair, 5).await;
    let feed = Arc::new(Ending {
        home: pair.home.clone(),
        told: Arc::default(),
        is_lost: false.into(),
    });
    let mirror = pair.mirror_by("m", feed.clone());
    pair.level(&mirror).await;
    pair.way.away(true);
    write(&pair, 20).await;
    let last = revision(&pair.home).await.get();
    let told = async {
        while feed.told.load(Ordering::Relaxed) < last {
            tokio::time::sleep(LOOK).await;
        }
    };
    timeout(LIMIT, told).await.unwrap();
    feed.is_lost.store(true, Ordering::Relaxed);
    mirror.comes_to(State::Waiting).await;
    pair.way.away(false);
    pair.level(&mirror).await;
    mirror.stop().await;
    pair.stop().await;
}

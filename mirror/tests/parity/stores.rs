//! Two stores compared in full: every key with every field at a revision, and every commit up to it.

use meridian_revlog::Log;
use futures_util::StreamExt;
use meridian_home::cluster::{Cluster, RangeRead};
use meridian_keyspace::{Commit, KeyRange, Record, Revision};
use meridian_mirror::reserved::GUARD;
use tokio::time::timeout;

use super::pair::LIMIT;

/// Everything but the guard, at one revision.
pub(super) async fn records(cluster: &Cluster, at: Revision) -> Vec<Record> {
    let read = RangeRead {
        at: Some(at),
        ..RangeRead::of(KeyRange::from_wire(b"\0", b"\0"))
    };
    let mut records = cluster.range(read).await.unwrap().records;
    records.retain(|record| record.key() != GUARD);
    records
}

/// Every commit from the first to `until`, without the guard.
pub(super) async fn commits(cluster: &Cluster, until: Revision) -> Vec<(Revision, Vec<Record>)> {
    let mut seen: Vec<Commit> = Vec::new();
    if until <= Revision::new(1) {
        return Vec::new();
    }
    let mut stream = cluster.follow(Revision::new(2), None).await.unwrap();
    while seen.last().is_none_or(|last| last.revision < until) {
        let batch = timeout(LIMIT, stream.next()).await.unwrap();
        seen.extend(batch.unwrap().unwrap());
    }
    seen.retain(|commit| commit.revision <= until);
    let of_users = |commit: Commit| {
        let records = commit.records.iter().filter(|record| record.key() != GUARD);
        (commit.revision, records.cloned().collect())
    };
    seen.into_iter().map(of_users).collect()
}

/// The standby is the home, and at the same revision.
pub(super) async fn are_equal(home: &Cluster, standby: &Cluster, at: Revision) {
    assert_eq!(
        super::pair::revision(standby).await,
        at,
        "the standby's revision"
    );
    assert_eq!(records(home, at).await, records(standby, at).await);
    let (ours, theirs) = (commits(home, at).await, commits(standby, at).await);
    for (home, standby) in ours.iter().zip(&theirs) {
        assert_eq!(home, standby);
    }
    assert_eq!(ours.len(), theirs.len());
}

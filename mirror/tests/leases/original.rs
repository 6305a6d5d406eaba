//! The time that leases have after a promotion is the home's: whatever became of them before, and however long
//! it takes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use meridian_keyspace::{KeyRange, LeaseId};
use meridian_mirror::{
    leases::{Hold, LeaseKeeper, MARKER, marker_ttl},
    promote::{self, LogicalScope, PromoteOptions},
};
use meridian_runtime::TaskGroup;
use tokio::sync::watch;

use super::{
    clusters::{LIMIT, Served, binaries, eventually},
    cut,
    promoting::{HOLD, run, standbys},
};

/// Of many leases the first would run out before the last has its own time again.
#[tokio::test]
async fn leases_that_have_their_own_time_are_kept_until_the_last_has() {
    let all = KeyRange::from_wire(b"a", b"b");
    // Each waits for a lease to end, of which nobody promotes anything.
    let each = standbys().await.into_iter().map(async |standby| {
        for part in [
            None,
            Some(LogicalScope {
                mirror: "one".to_owned(),
                within: vec![all.clone()],
            }),
        ] {
            let is_part = part.is_some();
            standby
                .grant(MARKER.get(), marker_ttl(Hold::of_seconds(HOLD)))
                .await;
            standby.grant(1, 3 + HOLD).await;
            standby.grant(2, 3).await;
            standby.put("a", "v", 1).await;
            let clock = Served::embedded().await;
            clock.grant(9, 8).await;
            let (open, until) = watch::channel(false);
            let slow = cut::held(&standby.home, r#""stage":"done""#, until);
            let options = PromoteOptions {
                logical: part,
                ..PromoteOptions::default()
            };
            let waiting = async {
                eventually("the promotion takes its time", async || {
                    clock.lease(9).await.is_none()
                })
                .await;
                assert_eq!(standby.granted(1).await, Some(3));
                assert!(standby.has("a").await);
                assert!(
                    !is_part || standby.lease(2).await.is_none(),
                    "another's is kept"
                );
                open.send(true).unwrap();
            };
            let (promoted, ()) = tokio::join!(promote::run(&slow, &options, &|_| {}), waiting);
            assert_eq!(promoted.unwrap().leases, 1);
            for lease in [1, 2] {
                standby
                    .cluster
                    .lease_revoke(LeaseId::new(lease))
                    .await
                    .unwrap();
            }
        }
    });
    join_all(each).await;
}

/// A client gives a lease up and grants its id anew while no mirror runs: the standby has the first one's time.
#[tokio::test]
async fn a_lease_that_was_granted_anew_meanwhile_gets_its_new_time() {
    let mut homes = vec![Served::embedded().await];
    for binary in binaries() {
        homes.push(Served::etcd(&binary).await);
    }
    for (home, standby) in homes.into_iter().zip(standbys().await) {
        let keep = |tasks: &TaskGroup| {
            let clusters = (home.cluster.clone(), standby.cluster.clone());
            LeaseKeeper::start(clusters.0, clusters.1, Duration::from_secs(600), tasks)
        };
        let ids = [1, 2].map(LeaseId::new);
        for id in ids {
            home.grant(id.get(), 100).await;
        }
        let tasks = TaskGroup::root("mirror");
        keep(&tasks).ensure(&ids).await.unwrap();
        for (key, lease) in [("a", 1), ("b", 2)] {
            standby.put(key, "v", lease).await;
        }
        assert!(tasks.stop(LIMIT).await.is_clean());
        home.cluster.lease_revoke(ids[0]).await.unwrap();
        home.grant(1, 900).await;
        let before = standby.revision().await;
        let tasks = TaskGroup::root("mirror");
        let keeper = keep(&tasks);
        keeper.admit();
        eventually("it is noted", async || {
            standby.cluster.leases().await.unwrap().1.len() == 4
        })
        .await;
        assert_eq!(keeper.held(), 2);
        assert_eq!(
            standby.revision().await,
            before,
            "no lease makes a revision"
        );
        assert!(tasks.stop(LIMIT).await.is_clean());
        let promoted = run(&standby.cluster).await.unwrap();
        assert_eq!(
            (promoted.leases, promoted.keys, promoted.leases_skipped),
            (2, 2, 0)
        );
        assert_eq!(
            (standby.granted(1).await, standby.granted(2).await),
            (Some(900), Some(100))
        );
        assert_eq!(
            standby.cluster.leases().await.unwrap().1.len(),
            2,
            "notes are gone"
        );
    }
}

/// The same while the mirror runs, which does not see it: the home's list has the id before and after.
#[tokio::test]
async fn a_lease_that_is_granted_anew_under_a_mirror_gets_its_new_time() {
    let (home, standby) = (Served::embedded().await, Served::embedded().await);
    let tasks = TaskGroup::root("mirror");
    let clusters = (home.cluster.clone(), standby.cluster.clone());
    let keeper = LeaseKeeper::start(clusters.0, clusters.1, Duration::from_secs(600), &tasks);
    let lease = LeaseId::new(1);
    home.grant(1, 100).await;
    keeper.ensure(&[lease]).await.unwrap();
    standby.put("a", "v", 1).await;
    // The marker, the lease, and a note as long as the time differs.
    for (ttl, count) in [(900, 3), (100, 2)] {
        home.cluster.lease_revoke(lease).await.unwrap();
        home.grant(1, ttl).await;
        eventually("the note tells it", async || {
            standby.cluster.leases().await.unwrap().1.len() == count
        })
        .await;
    }
    assert!(tasks.stop(LIMIT).await.is_clean());
    run(&standby.cluster).await.unwrap();
    assert_eq!(standby.granted(1).await, Some(100));
}

/// The home is silent for so long that the rest of its log is applied without it, and comes back.
#[tokio::test]
async fn a_time_that_was_a_guess_is_put_right_once_the_home_answers() {
    let (home, standby) = (Served::embedded().await, Served::embedded().await);
    home.grant(1, 900).await;
    let left = Arc::new(AtomicU32::new(0));
    let away = cut::away(&home.home, left.clone());
    let tasks = TaskGroup::root("mirror");
    let hold = Duration::from_secs(HOLD as u64);
    let keeper = LeaseKeeper::start(away, standby.cluster.clone(), hold, &tasks);
    eventually("the home is taken as lost", async || {
        keeper.ensure(&[LeaseId::new(1)]).await.is_ok()
    })
    .await;
    assert_eq!(standby.granted(1).await, Some(60 + HOLD));
    standby.put("a", "v", 1).await;
    left.store(u32::MAX, Ordering::SeqCst);
    eventually("the right time is noted", async || {
        standby.cluster.leases().await.unwrap().1.len() == 3
    })
    .await;
    assert!(tasks.stop(LIMIT).await.is_clean());
    run(&standby.cluster).await.unwrap();
    assert_eq!(standby.granted(1).await, Some(900));
    assert!(standby.has("a").await);
}

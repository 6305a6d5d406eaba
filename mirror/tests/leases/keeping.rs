//! Leases of a standby outlive their time: while the mirror runs, and while it does not.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use meridian_keyspace::LeaseId;
use meridian_mirror::leases::{LOGICAL_MARKER, LeaseKeeper, MARKER, hold_of_marker};
use meridian_runtime::TaskGroup;

use super::clusters::{LIMIT, Served, binaries, eventually, put};

const fn seconds(s: u64) -> Duration {
    Duration::from_secs(s)
}

fn id(n: i64) -> LeaseId {
    LeaseId::new(n)
}

#[tokio::test]
async fn a_lease_is_granted_under_its_id_for_its_time_and_the_hold() {
    for binary in binaries() {
        let (home, standby) = (Served::etcd(&binary).await, Served::etcd(&binary).await);
        home.grant(7, 45).await;
        let tasks = TaskGroup::root("mirror");
        let calls = || (home.cluster.clone(), standby.cluster.clone());
        let (from, to) = calls();
        let keeper = LeaseKeeper::start(from, to, seconds(3600), &tasks);
        let before = standby.revision().await;
        keeper
            .ensure(&[id(7), id(8), id(7), LeaseId::NONE])
            .await
            .unwrap();
        assert_eq!(standby.granted(7).await, Some(3645));
        assert_eq!(standby.granted(8).await, Some(3660), "gone from the home");
        let marker = standby.granted(MARKER.get()).await.unwrap();
        assert_eq!(hold_of_marker(marker).seconds(), 3600);
        // One that no key needs yet comes by itself.
        home.grant(9, 30).await;
        eventually("lease 9 is granted", async || {
            standby.granted(9).await == Some(3630)
        })
        .await;
        eventually("all are held", async || keeper.held() == 3).await;
        assert!(tasks.stop(LIMIT).await.is_clean());
        // Another hold is not taken while the marker tells one.
        let tasks = TaskGroup::root("mirror");
        let (from, to) = calls();
        let keeper = LeaseKeeper::start(from, to, seconds(60), &tasks);
        home.grant(10, 20).await;
        keeper.ensure(&[id(10), id(7)]).await.unwrap();
        assert_eq!(standby.granted(10).await, Some(3620));
        assert_eq!(keeper.hold(), Some(seconds(3600)));
        eventually("those of before are held", async || keeper.held() == 4).await;
        assert_eq!(
            standby.revision().await,
            before,
            "no lease makes a revision"
        );
        assert!(tasks.stop(LIMIT).await.is_clean());
    }
}

#[tokio::test]
async fn a_lease_that_another_has_revoked_is_granted_again_long_before_its_renewal() {
    for binary in binaries() {
        let (home, standby) = (Served::etcd(&binary).await, Served::etcd(&binary).await);
        let tasks = TaskGroup::root("mirror");
        let keeper = LeaseKeeper::start(
            home.cluster.clone(),
            standby.cluster.clone(),
            seconds(3600),
            &tasks,
        );
        home.grant(7, 600).await;
        keeper.ensure(&[id(7)]).await.unwrap();
        assert!(standby.cluster.lease_revoke(id(7)).await.unwrap());
        eventually("lease 7 is granted again", async || {
            standby.granted(7).await == Some(4200)
        })
        .await;
        assert!(tasks.stop(LIMIT).await.is_clean());
    }
}

#[tokio::test]
async fn nothing_expires_while_the_mirror_is_down_for_longer_than_a_lease_lives() {
    for binary in binaries() {
        let (home, standby) = (Served::etcd(&binary).await, Served::etcd(&binary).await);
        let tasks = TaskGroup::root("mirror");
        let keeper = LeaseKeeper::start(
            home.cluster.clone(),
            standby.cluster.clone(),
            seconds(100),
            &tasks,
        );
        home.grant(7, 2).await;
        keeper.ensure(&[id(7)]).await.unwrap();
        standby.put("a", "1", 7).await;
        let before = standby.revision().await;
        assert!(tasks.stop(LIMIT).await.is_clean());
        // The home's twin, and another of twice the time, are renewed by nobody.
        home.grant(8, 4).await;
        eventually("the home's leases expire", async || {
            home.lease(7).await.is_none() && home.lease(8).await.is_none()
        })
        .await;
        assert!(standby.has("a").await);
        let left = standby.lease(7).await.unwrap();
        assert_eq!(left.granted_ttl, 102);
        assert!((50..100).contains(&left.remaining_ttl), "{left:?}");
        assert_eq!(standby.revision().await, before);
    }
}

#[tokio::test]
async fn nothing_expires_while_the_mirror_runs() {
    // Each waits for a lease to end.
    let each = binaries().into_iter().map(|binary| async move {
        let (home, standby) = (Served::etcd(&binary).await, Served::etcd(&binary).await);
        // As one that came with a snapshot: this keeper has not granted it.
        standby.grant(6, 20).await;
        standby.put("from the snapshot", "1", 6).await;
        let tasks = TaskGroup::root("mirror");
        let keeper = LeaseKeeper::start(
            home.cluster.clone(),
            standby.cluster.clone(),
            seconds(18),
            &tasks,
        );
        home.grant(7, 2).await;
        keeper.ensure(&[id(7)]).await.unwrap();
        standby.put("a", "1", 7).await;
        // Longer than the longest of them, which has twenty seconds.
        home.grant(8, 25).await;
        eventually("the home's leases expire", async || {
            home.lease(8).await.is_none()
        })
        .await;
        assert!(standby.has("a").await && standby.has("from the snapshot").await);
        // They are candidates, and have keys.
        keeper.sweep(home.revision().await).await.unwrap();
        assert!(standby.has("a").await && standby.has("from the snapshot").await);
        assert!(tasks.stop(LIMIT).await.is_clean());
    });
    join_all(each).await;
}

#[tokio::test]
async fn a_cluster_that_is_not_known_as_a_standby_is_left_alone() {
    for binary in binaries() {
        let (home, other) = (Served::etcd(&binary).await, Served::etcd(&binary).await);
        home.grant(7, 60).await;
        other.grant(50, 3).await;
        let tasks = TaskGroup::root("mirror");
        let calls = (home.cluster.clone(), other.cluster.clone());
        let keeper = LeaseKeeper::start(calls.0, calls.1, seconds(100), &tasks);
        eventually("its lease expires", async || {
            other.lease(50).await.is_none()
        })
        .await;
        assert_eq!(other.lease(7).await, None);
        assert_eq!(other.lease(MARKER.get()).await, None);
        keeper.admit();
        eventually("leases are granted", async || {
            other.granted(7).await == Some(160)
        })
        .await;
        assert!(other.lease(MARKER.get()).await.is_some());
        assert!(tasks.stop(LIMIT).await.is_clean());
    }
}

#[tokio::test]
async fn leases_of_those_who_write_to_a_standby_themselves_are_theirs_again() {
    let Some(binary) = binaries().pop() else {
        return;
    };
    let (home, standby) = (Served::etcd(&binary).await, Served::etcd(&binary).await);
    let tasks = TaskGroup::root("mirror");
    let calls = (home.cluster.clone(), standby.cluster.clone());
    let keeper = LeaseKeeper::start(calls.0, calls.1, seconds(100), &tasks);
    home.grant(7, 60).await;
    keeper.ensure(&[id(7)]).await.unwrap();
    eventually("a lock is taken for the mirror's", async || {
        // Its client is there until then.
        drop(standby.cluster.lease_grant(id(50), 4).await);
        drop(put(&standby.home, "lock", "theirs", 50).await);
        drop(standby.cluster.lease_keep_alive(&[id(50)]).await);
        keeper.held() == 2
    })
    .await;
    keeper.mark_diverged();
    eventually("the lock of a client that is gone is free", async || {
        !standby.has("lock").await
    })
    .await;
    assert_eq!(standby.granted(7).await, Some(160));
    keeper.admit();
    home.grant(8, 60).await;
    eventually("the mirror goes on", async || {
        standby.granted(8).await == Some(160)
    })
    .await;
    assert!(tasks.stop(LIMIT).await.is_clean());
}

#[tokio::test]
async fn a_logical_mirror_leaves_the_leases_of_others_alone() {
    for binary in binaries() {
        let (home, standby) = (Served::etcd(&binary).await, Served::etcd(&binary).await);
        standby.grant(50, 4).await;
        standby.grant(51, 600).await;
        home.grant(7, 20).await;
        let tasks = TaskGroup::root("mirror");
        let clusters = (home.cluster.clone(), standby.cluster.clone());
        let keeper = LeaseKeeper::start_logical("one", clusters, seconds(100), &tasks);
        keeper.ensure(&[id(7)]).await.unwrap();
        home.grant(8, 20).await;
        eventually("another's lease expires", async || {
            standby.lease(50).await.is_none()
        })
        .await;
        assert_eq!(standby.granted(51).await, Some(600));
        assert_eq!(standby.granted(8).await, None, "no key of it is mirrored");
        assert_eq!(keeper.held(), 1);
        assert_eq!(keeper.sweep_candidates(), None);
        assert_eq!(
            standby.lease(MARKER.get()).await,
            None,
            "it is no standby by it"
        );
        let marker = standby.granted(LOGICAL_MARKER.get()).await.unwrap();
        assert_eq!(hold_of_marker(marker).seconds(), 100);
        assert!(tasks.stop(LIMIT).await.is_clean());
    }
}

#[tokio::test]
async fn a_logical_mirror_that_starts_again_keeps_its_own_leases_alone() {
    let (home, standby) = (Served::embedded().await, Served::embedded().await);
    let tasks = TaskGroup::root("mirror");
    // Another mirror's, promoted; its own; one that a client took for a lock under its targets.
    for (lease, ttl, key) in [(1, 60, "a/1"), (2, 160, "b/1"), (3, 60, "b/lock")] {
        standby.grant(lease, ttl).await;
        standby.put(key, "v", lease).await;
    }
    for lease in [1, 2] {
        home.grant(lease, 60).await;
    }
    let clusters = (home.cluster.clone(), standby.cluster.clone());
    let keeper = LeaseKeeper::start_logical("one", clusters, seconds(100), &tasks);
    keeper.admit_under(&["b/".to_owned()]);
    eventually("its own is kept", async || keeper.held() > 0).await;
    assert_eq!(keeper.held(), 1);
    assert!(tasks.stop(LIMIT).await.is_clean());
}

/// How fast leases are granted, and whether renewals keep the hold on all of them.
#[tokio::test]
#[ignore = "a measurement of half a minute; run with --ignored --nocapture"]
async fn five_thousand_leases_are_kept() {
    for binary in binaries() {
        let (home, standby) = (Served::etcd(&binary).await, Served::etcd(&binary).await);
        let ids: Vec<LeaseId> = (1..=5000).map(LeaseId::new).collect();
        for id in &ids {
            home.cluster.lease_grant(*id, 10).await.unwrap();
        }
        let tasks = TaskGroup::root("mirror");
        let calls = (home.cluster.clone(), standby.cluster.clone());
        let keeper = LeaseKeeper::start(calls.0, calls.1, seconds(60), &tasks);
        let begun = Instant::now();
        keeper.ensure(&ids).await.unwrap();
        println!(
            "{}: 5,000 granted in {:?}",
            binary.display(),
            begun.elapsed()
        );
        let mut least = i64::MAX;
        home.cluster
            .lease_grant(LeaseId::new(9999), 15)
            .await
            .unwrap();
        eventually("the home's leases expire", async || {
            let one = *fastrand::choice(&ids).unwrap();
            let lease = standby.lease(one.get()).await.unwrap();
            least = least.min(lease.remaining_ttl);
            home.lease(9999).await.is_none()
        })
        .await;
        println!("{}: at least {least} s were left", binary.display());
        assert!(least >= 60);
        assert!(tasks.stop(LIMIT).await.is_clean());
    }
}

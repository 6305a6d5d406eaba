//! Tests the lease keeper, which grants, renews and revokes a standby's copies of the home's leases.
//!
//! A copy has the original TTL plus the *hold*, so that it outlasts an outage of the mirror. A reserved lease, the *marker*,
//! records the hold. No lease may expire or be revoked on the standby while it has keys.

use std::time::Duration;

use meridian_keyspace::LeaseId;
use meridian_runtime::TaskGroup;
use meridian_standby::leases::{LOGICAL_MARKER, LeaseKeeper, MARKER, hold_of_marker};
use tokio::{sync::watch, time::timeout};

use crate::{
    faults::delaying,
    support::{TestCluster, eventually, leased_put, newest, releases, stop_tasks},
};

const fn seconds(s: u64) -> Duration {
    Duration::from_secs(s)
}

fn id(n: i64) -> LeaseId {
    LeaseId::new(n)
}

#[tokio::test]
async fn lease_keeps_its_id_and_gets_an_extended_ttl() {
    for release in releases() {
        let home = TestCluster::etcd(release).await;
        let standby = TestCluster::etcd(release).await;
        home.grant(7, 45).await;
        let tasks = TaskGroup::root("mirror");
        let keeper = LeaseKeeper::start(None, &home, &standby, seconds(3600), &tasks);
        let before = standby.revision().await;
        keeper
            .ensure(&[id(7), id(8), id(7), LeaseId::NONE])
            .await
            .unwrap();
        assert_eq!(standby.granted(7).await, Some(3645));
        assert_eq!(standby.granted(8).await, Some(3660), "gone from the home");
        let marker = standby.granted(MARKER.get()).await.unwrap();
        assert_eq!(hold_of_marker(marker).seconds(), 3600);
        // A lease without keys is copied in the background.
        home.grant(9, 30).await;
        eventually("lease 9 is granted", async || {
            standby.granted(9).await == Some(3630)
        })
        .await;
        eventually("all are renewed", async || keeper.lease_count() == 3).await;
        stop_tasks(tasks).await;
        // The `lease_hold` stored in the marker lease overrides the configured value.
        let tasks = TaskGroup::root("mirror");
        let keeper = LeaseKeeper::start(None, &home, &standby, seconds(60), &tasks);
        home.grant(10, 20).await;
        keeper.ensure(&[id(10), id(7)]).await.unwrap();
        assert_eq!(standby.granted(10).await, Some(3620));
        assert_eq!(keeper.hold(), Some(seconds(3600)));
        eventually("existing leases are adopted", async || {
            keeper.lease_count() == 4
        })
        .await;
        assert_eq!(
            standby.revision().await,
            before,
            "granting leases must not create revisions"
        );
        stop_tasks(tasks).await;
    }
}

#[tokio::test]
async fn lease_revoked_on_the_standby_is_granted_again() {
    let home = TestCluster::etcd(newest()).await;
    let standby = TestCluster::etcd(newest()).await;
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(None, &home, &standby, seconds(3600), &tasks);
    home.grant(7, 600).await;
    keeper.ensure(&[id(7)]).await.unwrap();
    assert!(standby.lease_revoke(id(7)).await.unwrap());
    eventually("lease 7 is granted again", async || {
        standby.granted(7).await == Some(4200)
    })
    .await;
    stop_tasks(tasks).await;
}

#[tokio::test]
async fn leases_survive_a_mirror_outage_longer_than_their_ttl() {
    let home = TestCluster::etcd(newest()).await;
    let standby = TestCluster::etcd(newest()).await;
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(None, &home, &standby, seconds(100), &tasks);
    home.grant(7, 2).await;
    keeper.ensure(&[id(7)]).await.unwrap();
    standby.put_leased("a", "1", 7).await;
    let before = standby.revision().await;
    stop_tasks(tasks).await;
    // Lease 8 serves as a timer.
    home.grant(8, 4).await;
    eventually("the home's leases expire", async || {
        home.lease(7).await.is_none() && home.lease(8).await.is_none()
    })
    .await;
    assert!(standby.has("a").await);
    let lease = standby.lease(7).await.unwrap();
    assert_eq!(lease.granted_ttl, 102);
    assert!((50..100).contains(&lease.remaining_ttl), "{lease:?}");
    assert_eq!(standby.revision().await, before);
}

#[tokio::test]
async fn leases_are_renewed_while_the_mirror_runs() {
    let home = TestCluster::embedded();
    let standby = TestCluster::etcd(newest()).await;
    // Simulates a lease from the snapshot.
    standby.grant(6, 8).await;
    standby.put_leased("from the snapshot", "1", 6).await;
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(None, &home, &standby, seconds(6), &tasks);
    home.grant(7, 2).await;
    keeper.ensure(&[id(7)]).await.unwrap();
    standby.put_leased("a", "1", 7).await;
    // Lease 8 is a timer that outlasts both leases on the standby.
    home.grant(8, 10).await;
    eventually("the home's leases expire", async || {
        home.lease(8).await.is_none()
    })
    .await;
    assert!(standby.has("a").await && standby.has("from the snapshot").await);
    // The home no longer has these leases, but they still have keys.
    keeper.sweep(home.revision().await).await.unwrap();
    assert!(standby.has("a").await && standby.has("from the snapshot").await);
    stop_tasks(tasks).await;
}

#[tokio::test]
async fn unchecked_cluster_is_not_touched() {
    let home = TestCluster::etcd(newest()).await;
    let standby = TestCluster::etcd(newest()).await;
    home.grant(7, 60).await;
    standby.grant(50, 3).await;
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(None, &home, &standby, seconds(100), &tasks);
    eventually("its lease expires", async || {
        standby.lease(50).await.is_none()
    })
    .await;
    assert_eq!(standby.lease(7).await, None);
    assert_eq!(standby.lease(MARKER.get()).await, None);
    keeper.mark_checked();
    eventually("leases are granted", async || {
        standby.granted(7).await == Some(160)
    })
    .await;
    assert!(standby.lease(MARKER.get()).await.is_some());
    stop_tasks(tasks).await;
}

#[tokio::test]
async fn client_leases_are_released_after_divergence() {
    let home = TestCluster::etcd(newest()).await;
    let standby = TestCluster::etcd(newest()).await;
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(None, &home, &standby, seconds(100), &tasks);
    home.grant(7, 60).await;
    keeper.ensure(&[id(7)]).await.unwrap();
    eventually("a client's lease is adopted", async || {
        drop(standby.lease_grant(id(50), 4).await);
        drop(
            standby
                .transact(&[], &[leased_put("lock", b"theirs", 50)])
                .await,
        );
        drop(standby.lease_keep_alive(&[id(50)]).await);
        keeper.lease_count() == 2
    })
    .await;
    keeper.mark_diverged();
    eventually("the client's lock expires", async || {
        !standby.has("lock").await
    })
    .await;
    assert_eq!(standby.granted(7).await, Some(160));
    keeper.mark_checked();
    home.grant(8, 60).await;
    eventually("new leases are copied again", async || {
        standby.granted(8).await == Some(160)
    })
    .await;
    stop_tasks(tasks).await;
}

#[tokio::test]
async fn logical_mirror_ignores_foreign_leases() {
    let home = TestCluster::etcd(newest()).await;
    let standby = TestCluster::etcd(newest()).await;
    standby.grant(50, 4).await;
    standby.grant(51, 600).await;
    home.grant(7, 20).await;
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(Some("one"), &home, &standby, seconds(100), &tasks);
    keeper.ensure(&[id(7)]).await.unwrap();
    home.grant(8, 20).await;
    eventually("the foreign lease expires", async || {
        standby.lease(50).await.is_none()
    })
    .await;
    assert_eq!(standby.granted(51).await, Some(600));
    assert_eq!(standby.granted(8).await, None, "no key of it is mirrored");
    assert_eq!(keeper.lease_count(), 1);
    assert_eq!(standby.lease(MARKER.get()).await, None,);
    let marker = standby.granted(LOGICAL_MARKER.get()).await.unwrap();
    assert_eq!(hold_of_marker(marker).seconds(), 100);
    stop_tasks(tasks).await;
}

#[tokio::test]
async fn restarted_logical_mirror_adopts_only_its_own_leases() {
    let home = TestCluster::embedded();
    let standby = TestCluster::embedded();
    let tasks = TaskGroup::root("mirror");
    // A promoted mirror's lease, this mirror's lease, and a client's lease under its target.
    for (lease, ttl, key) in [(1, 60, "a/1"), (2, 160, "b/1"), (3, 60, "b/lock")] {
        standby.grant(lease, ttl).await;
        standby.put_leased(key, "v", lease).await;
    }
    for lease in [1, 2] {
        home.grant(lease, 60).await;
    }
    let keeper = LeaseKeeper::start(Some("one"), &home, &standby, seconds(100), &tasks);
    keeper.mark_checked_with_targets(&["b/".to_owned()]);
    eventually("a lease is adopted", async || keeper.lease_count() > 0).await;
    assert_eq!(keeper.lease_count(), 1);
    stop_tasks(tasks).await;
}

#[tokio::test]
async fn ended_lease_is_revoked_only_once_it_has_no_keys() {
    let home = TestCluster::etcd(newest()).await;
    let standby = TestCluster::etcd(newest()).await;
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(None, &home, &standby, Duration::from_secs(600), &tasks);
    let ids = [7, 8, 9].map(LeaseId::new);
    for id in ids {
        home.grant(id.get(), 100).await;
    }
    keeper.ensure(&ids).await.unwrap();
    standby.put_leased("a", "1", 7).await;
    assert_eq!(keeper.sweep(home.revision().await).await.unwrap(), 0);
    // Leases 7 and 8 end at the home. The deletion of "a" has not been replayed yet.
    for id in &ids[..2] {
        assert!(home.lease_revoke(*id).await.unwrap());
    }
    let before = standby.revision().await;
    eventually("the empty lease is swept", async || {
        keeper.sweep(home.revision().await).await.unwrap();
        standby.lease(8).await.is_none()
    })
    .await;
    assert!(standby.has("a").await && standby.lease(7).await.is_some());
    assert_eq!(standby.revision().await, before);
    standby.delete("a").await;
    let before = standby.revision().await;
    eventually("the other is swept", async || {
        keeper.sweep(home.revision().await).await.unwrap();
        standby.lease(7).await.is_none()
    })
    .await;
    assert_eq!(standby.revision().await, before);
    assert!(standby.lease(9).await.is_some());
    assert_eq!(keeper.lease_count(), 1);
    // A swept lease is granted again if a revision needs it.
    keeper.ensure(&ids[..1]).await.unwrap();
    assert!(standby.lease(7).await.is_some());
    // A lease is also granted again if the replay finds it missing.
    assert!(standby.lease_revoke(ids[2]).await.unwrap());
    keeper.ensure(&ids[2..]).await.unwrap();
    keeper.invalidate(ids[2]);
    keeper.ensure(&ids[2..]).await.unwrap();
    assert_eq!(standby.granted(9).await, Some(700));
    stop_tasks(tasks).await;
}

#[tokio::test]
async fn leases_of_a_large_batch_need_one_round_trip_to_the_home() {
    /// The protobuf tag of the ID in a `LeaseTimeToLiveRequest`.
    const ID_TAG: &str = "\x08";
    let home = TestCluster::embedded();
    let standby = TestCluster::embedded();
    let (release, released) = watch::channel(false);
    let far_home = delaying(home.home(), ID_TAG, released);
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(None, &far_home, &standby, seconds(100), &tasks);
    let ids: Vec<_> = (1..=500).map(id).collect();
    let respond = async {
        // Each delayed call has a receiver, and so does `far_home`.
        eventually("all TTLs are requested", async || {
            release.receiver_count() > ids.len()
        })
        .await;
        release.send_replace(true);
    };
    let (granted, ()) = tokio::join!(keeper.ensure(&ids), respond);
    granted.unwrap();
    stop_tasks(tasks).await;
}

#[tokio::test]
async fn sweep_does_not_wait_for_a_copy_of_other_leases() {
    /// The `LeaseTimeToLiveRequest` for lease 9.
    const SLOW_LOOKUP: &str = "\x08\x09";
    let home = TestCluster::embedded();
    let standby = TestCluster::embedded();
    let (release, released) = watch::channel(false);
    let far_home = delaying(home.home(), SLOW_LOOKUP, released);
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(None, &far_home, &standby, seconds(100), &tasks);
    // The home does not have lease 7, so it counts as ended.
    keeper.ensure(&[id(7)]).await.unwrap();
    home.grant(9, 600).await;
    let is_copying = async || release.receiver_count() > 1;
    eventually("lease 9 is looked up", is_copying).await;
    let swept = timeout(seconds(30), keeper.sweep(home.revision().await)).await;
    assert_eq!(swept.unwrap().unwrap(), 1);
    assert!(is_copying().await);
    stop_tasks(tasks).await;
}

//! After a promotion the original TTLs hold, wherever it was cut off and run again.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use meridian_home::cluster::{Cluster, ExpectedKey, WriteOp, RangeRead, Step as Guarded};
use meridian_keyspace::{KeyRange, LeaseId, Revision};
use meridian_mirror::{
    leases::{LOGICAL_MARKER, Hold, LeaseKeeper, MARKER, marker_ttl},
    promote::{self, LogicalScope, Progress, PromoteError, PromoteOptions, Promoted, Step},
    reserved,
};
use meridian_revlog::topology::{KEY, Topology};
use meridian_runtime::TaskGroup;

use super::{
    clusters::{LIMIT, Served, binaries, eventually},
    cut,
};

pub(super) const HOLD: i64 = 3600;

/// A standby as a mirror leaves it: leases 1 to 4 of the home's 100 s, lease 4 without keys, and
/// some keys without a lease.
async fn mirrored(standby: &Served) {
    standby
        .grant(MARKER.get(), marker_ttl(Hold::of_seconds(HOLD)))
        .await;
    for lease in 1..=4 {
        standby.grant(lease, 100 + HOLD).await;
    }
    standby.put("plain", "p", 0).await;
    standby.put("guard", "g", 0).await;
    for (key, lease) in [("a", 1), ("b", 2), ("c", 2), ("d", 3)] {
        standby.put(key, &format!("value of {key}"), lease).await;
    }
}

pub(super) async fn run(standby: &Cluster) -> Result<Promoted, PromoteError> {
    promote::run(standby, &PromoteOptions::default(), &|_| {}).await
}

/// The same of what the logical mirror of this name copied.
async fn run_part(
    standby: &Cluster,
    mirror: &str,
    within: &[KeyRange],
) -> Result<Promoted, PromoteError> {
    let options = PromoteOptions {
        logical: Some(LogicalScope {
            mirror: mirror.to_owned(),
            within: within.to_vec(),
        }),
        ..PromoteOptions::default()
    };
    promote::run(standby, &options, &|_| {}).await
}

/// Every key with value and lease, but the mirror's own.
async fn all(standby: &Served) -> Vec<(String, String, i64)> {
    let everything = KeyRange::from_wire(&[], &[0]);
    let page = standby.cluster.range(RangeRead::of(everything)).await;
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let records = page.unwrap().records;
    let users = records
        .iter()
        .filter(|record| !record.key().starts_with(reserved::PREFIX));
    let told = users.map(|record| {
        let fields = record.fields();
        (text(fields.key), text(fields.value), fields.lease.get())
    });
    told.collect()
}

fn expected() -> Vec<(String, String, i64)> {
    let of = |(key, value, lease): (&str, &str, i64)| (key.into(), value.into(), lease);
    [
        ("a", "value of a", 1),
        ("b", "value of b", 2),
        ("c", "value of c", 2),
        ("d", "value of d", 3),
        ("guard", "g", 0),
        ("plain", "p", 0),
    ]
    .map(of)
    .to_vec()
}

async fn assert_promoted(standby: &Served) {
    assert_eq!(all(standby).await, expected());
    for lease in 1..=4 {
        assert_eq!(standby.granted(lease).await, Some(100), "lease {lease}");
    }
    assert_eq!(standby.lease(MARKER.get()).await, None);
}

pub(super) async fn standbys() -> Vec<Served> {
    let mut standbys = vec![Served::embedded().await];
    for binary in binaries() {
        standbys.push(Served::etcd(&binary).await);
    }
    standbys
}

#[tokio::test]
async fn leases_get_their_original_time_and_keys_keep_them() {
    for standby in standbys().await {
        mirrored(&standby).await;
        // One without a hold is somebody else's.
        standby.grant(9, 60).await;
        let seen = Mutex::new(Vec::new());
        let note = |told: Progress| seen.lock().unwrap().push(told);
        let options = PromoteOptions::default();
        let promoted = promote::run(&standby.cluster, &options, &note)
            .await
            .unwrap();
        let told = Promoted {
            leases: 4,
            keys: 4,
            keys_skipped: 0,
            leases_skipped: 1,
            topology_removed: false,
        };
        assert_eq!(promoted, told);
        assert_promoted(&standby).await;
        assert_eq!(standby.granted(9).await, Some(60));
        let seen = seen.into_inner().unwrap();
        let steps = [Step::Detaching, Step::Granting, Step::Finishing];
        assert!(
            steps
                .iter()
                .all(|step| seen.iter().any(|told| told.step == *step))
        );
        // Once more: there is nothing to promote.
        let again = run(&standby.cluster).await;
        assert!(matches!(again, Err(PromoteError::AlreadyPromoted)), "{again:?}");
        assert_promoted(&standby).await;
        // Nor is it mirrored to.
        let tasks = TaskGroup::root("mirror");
        let (home, to) = (Served::embedded().await, standby.cluster.clone());
        let keeper = LeaseKeeper::start(home.cluster.clone(), to, LIMIT, &tasks);
        keeper.ensure(&[LeaseId::new(77)]).await.unwrap_err();
        assert!(keeper.was_promoted());
        assert_promoted(&standby).await;
        assert!(tasks.stop(LIMIT).await.is_clean());
    }
}

#[tokio::test]
async fn a_promotion_that_is_cut_off_anywhere_goes_on_when_run_again() {
    for standby in standbys().await {
        let mut calls = 1;
        loop {
            mirrored(&standby).await;
            let first = run(&cut::after(&standby.home, calls)).await;
            if first.is_ok() {
                break;
            }
            match run(&standby.cluster).await {
                Ok(_) | Err(PromoteError::AlreadyPromoted) => assert_promoted(&standby).await,
                Err(error) => panic!("cut after {calls} calls: {error}"),
            }
            for lease in 1..=4 {
                standby
                    .cluster
                    .lease_revoke(LeaseId::new(lease))
                    .await
                    .unwrap();
            }
            standby
                .delete(std::str::from_utf8(reserved::PROMOTION).unwrap())
                .await;
            calls += 1;
        }
        assert!(calls > 15, "{calls}");
    }
}

#[tokio::test]
async fn a_key_that_someone_writes_meanwhile_stays_as_it_was_written() {
    for standby in standbys().await {
        mirrored(&standby).await;
        // Cut as soon as the keys are off their leases.
        let mut calls = 1;
        while all(&standby).await.contains(&expected()[0]) {
            run(&cut::after(&standby.home, calls)).await.unwrap_err();
            calls += 1;
        }
        standby.grant(30, 500).await;
        standby.put("a", "a client's", 30).await;
        standby.delete("c").await;
        let promoted = run(&standby.cluster).await.unwrap();
        assert_eq!((promoted.keys, promoted.keys_skipped), (2, 2));
        assert_eq!(standby.granted(30).await, Some(500));
        let mut left = expected();
        left[0] = ("a".into(), "a client's".into(), 30);
        left.remove(2);
        assert_eq!(all(&standby).await, left);
    }
}

#[tokio::test]
async fn after_it_a_lease_ends_in_its_time_unless_it_is_renewed() {
    // Each waits for a lease to end.
    let each = standbys().await.into_iter().map(|standby| async move {
        standby
            .grant(MARKER.get(), marker_ttl(Hold::of_seconds(HOLD)))
            .await;
        for lease in [1, 2] {
            standby.grant(lease, 10 + HOLD).await;
        }
        standby.put("left", "1", 1).await;
        standby.put("renewed", "2", 2).await;
        run(&standby.cluster).await.unwrap();
        let begun = Instant::now();
        eventually("the one that nobody renews ends", async || {
            let renewed = standby.cluster.lease_keep_alive(&[LeaseId::new(2)]).await;
            assert_eq!(renewed.unwrap()[0].ttl, 10);
            !standby.has("left").await
        })
        .await;
        assert!(
            begun.elapsed() < Duration::from_secs(30),
            "{:?}",
            begun.elapsed()
        );
        assert!(standby.has("renewed").await);
        assert_eq!(standby.lease(1).await, None);
    });
    join_all(each).await;
}

#[tokio::test]
async fn thousands_of_keys_and_leases_are_promoted() {
    for standby in standbys().await {
        standby
            .grant(MARKER.get(), marker_ttl(Hold::of_seconds(HOLD)))
            .await;
        for lease in 1..=400 {
            standby.grant(lease, 100 + HOLD).await;
        }
        for n in 0..5000 {
            // Lease 1 has more keys than one record takes.
            let lease = if n < 4500 { 1 } else { n % 400 + 1 };
            standby.put(&format!("k{n:05}"), "v", lease).await;
        }
        let before = standby.revision().await;
        let begun = Instant::now();
        let promoted = run(&standby.cluster).await.unwrap();
        println!("400 leases, 5,000 keys: {:?}", begun.elapsed());
        assert_eq!((promoted.leases, promoted.keys), (400, 5000));
        assert_eq!(standby.lease(1).await.unwrap().keys.len(), 4501);
        // Two for each of two records; the intent is written, and replaced twice; the guard is written.
        let made = standby.revision().await.get() - before.get();
        assert_eq!(made, 8);
        let left = KeyRange::from_wire(reserved::PROMOTION, b"meridian/v1/mirror/promotion1");
        assert_eq!(standby.cluster.count(&left, None).await.unwrap(), 1);
    }
}

/// A member that was cut off may hand over, hours later, what the mirror had passed on to it.
#[tokio::test]
async fn what_the_mirror_had_sent_is_refused_after_it() {
    for standby in standbys().await {
        mirrored(&standby).await;
        // What a restore is sent first, and what comes after a revision with a guard.
        let unguarded = sent(Revision::ZERO);
        run(&standby.cluster).await.unwrap();
        let late = standby.cluster.step(&[&unguarded]).await.unwrap();
        assert_eq!(late.taken, None);
        assert!(standby.has("plain").await);
    }
    for standby in standbys().await {
        mirrored(&standby).await;
        let guard = String::from_utf8(reserved::GUARD.to_vec()).unwrap();
        standby.put(&guard, "", 0).await;
        let guarded = sent(standby.revision().await);
        run(&standby.cluster).await.unwrap();
        let late = standby.cluster.step(&[&guarded]).await.unwrap();
        assert_eq!(late.taken, None);
        assert!(standby.has("plain").await);
    }
}

/// A mirror's transaction that deletes a key, behind the guard as written then.
fn sent(guard: Revision) -> Guarded {
    Guarded {
        expect: vec![ExpectedKey {
            key: reserved::GUARD.into(),
            mod_revision: guard,
            version: None,
            value: None,
        }],
        ops: vec![WriteOp::Delete {
            key: b"plain".as_slice().into(),
        }],
    }
}

#[tokio::test]
async fn another_clusters_promotion_means_nothing_here() {
    for standby in standbys().await {
        mirrored(&standby).await;
        let theirs = r#"{"cluster_id":1,"hold_s":9,"stage":"done"}"#;
        let key = std::str::from_utf8(reserved::PROMOTION).unwrap();
        standby.put(key, theirs, 0).await;
        let tasks = TaskGroup::root("mirror");
        let (home, to) = (Served::embedded().await, standby.cluster.clone());
        let keeper = LeaseKeeper::start(home.cluster.clone(), to, LIMIT, &tasks);
        eventually("leases are held", async || keeper.held() == 4).await;
        assert!(tasks.stop(LIMIT).await.is_clean());
        assert_eq!(run(&standby.cluster).await.unwrap().leases, 4);
        assert_promoted(&standby).await;
    }
}

#[tokio::test]
async fn a_logical_mirrors_leases_are_told_from_others_by_their_keys() {
    for standby in standbys().await {
        mirrored(&standby).await;
        let within = [
            KeyRange::from_wire(b"b", b"d"),
            KeyRange::from_wire(b"d", &[]),
        ];
        let promoted = run_part(&standby.cluster, "one", &within).await.unwrap();
        assert_eq!((promoted.leases, promoted.leases_skipped), (2, 2));
        for (lease, ttl) in [(1, 100 + HOLD), (2, 100), (3, 100), (4, 100 + HOLD)] {
            assert_eq!(standby.granted(lease).await, Some(ttl), "lease {lease}");
        }
        assert_eq!(all(&standby).await, expected());
    }
}

#[tokio::test]
async fn a_mirror_that_still_runs_stops_keeping_leases() {
    for standby in standbys().await {
        let home = Served::embedded().await;
        let tasks = TaskGroup::root("mirror");
        let calls = (home.cluster.clone(), standby.cluster.clone());
        let hold = Duration::from_secs(600);
        let keeper = LeaseKeeper::start(calls.0, calls.1, hold, &tasks);
        home.grant(1, 100).await;
        keeper.ensure(&[LeaseId::new(1)]).await.unwrap();
        // As an operator would who was told that it is contested: run again.
        eventually("it is promoted", async || {
            match run(&standby.cluster).await {
                Ok(_) => true,
                Err(PromoteError::Contested(_)) => false,
                Err(error) => panic!("{error}"),
            }
        })
        .await;
        eventually("the keeper stops", async || keeper.was_promoted()).await;
        let refused = keeper.ensure(&[LeaseId::new(2)]).await.unwrap_err();
        assert!(refused.message.contains("promoted"), "{refused}");
        assert_eq!(keeper.sweep(Revision::new(i64::MAX)).await.unwrap(), 0);
        assert_eq!(standby.granted(1).await, Some(100));
        assert!(tasks.stop(LIMIT).await.is_clean());
    }
}

#[tokio::test]
async fn a_lease_without_a_hold_keeps_its_time_and_a_cluster_may_be_promoted_again() {
    for binary in binaries() {
        let standby = Served::etcd(&binary).await;
        mirrored(&standby).await;
        // Granted by clients while the cluster was the home, for longer than the hold.
        standby.grant(9, 2 * HOLD).await;
        standby.put("own", "o", 9).await;
        let options = PromoteOptions {
            without_hold: [(LeaseId::new(9), 2 * HOLD)].into(),
            ..PromoteOptions::default()
        };
        let promoted = promote::run(&standby.cluster, &options, &|_| {}).await;
        assert_eq!(promoted.unwrap().leases_skipped, 1);
        assert_eq!(standby.granted(9).await, Some(2 * HOLD));
        let again = run(&standby.cluster).await;
        assert!(matches!(again, Err(PromoteError::AlreadyPromoted)), "{again:?}");
        promote::clear_completed(&standby.cluster).await.unwrap();
        let (_, note) = standby.cluster.get(reserved::PROMOTION).await.unwrap();
        assert_eq!(note, None);
        let again = run(&standby.cluster).await;
        assert!(matches!(again, Err(PromoteError::NoMarker)), "{again:?}");
        standby
            .grant(MARKER.get(), marker_ttl(Hold::of_seconds(HOLD)))
            .await;
        let again = run(&standby.cluster).await.unwrap();
        // The first promotion gave the others 100 s, which no hold is on.
        assert_eq!((again.leases, again.leases_skipped), (1, 4));
        assert_eq!(standby.granted(9).await, Some(HOLD));
    }
}

#[tokio::test]
async fn a_logical_mirror_is_promoted_beside_others_that_go_on() {
    let (home, standby) = (Served::embedded().await, Served::embedded().await);
    let tasks = TaskGroup::root("mirrors");
    let keeper = |name: &str| {
        let clusters = (home.cluster.clone(), standby.cluster.clone());
        LeaseKeeper::start_logical(name, clusters, Duration::from_secs(600), &tasks)
    };
    let keepers = [keeper("one"), keeper("two")];
    for (lease, name) in [(1, "one"), (2, "two"), (3, "two")] {
        home.grant(lease, 100).await;
        let checkpoint = String::from_utf8(reserved::checkpoint(name)).unwrap();
        standby.put(&checkpoint, "", 0).await;
    }
    for (keeper, (lease, key)) in keepers.iter().zip([(1, "a/1"), (2, "b/1")]) {
        keeper.ensure(&[LeaseId::new(lease)]).await.unwrap();
        standby.put(key, "v", lease).await;
    }
    let [one, two] = &keepers;
    let within = |from: &str, to: &str| [KeyRange::from_wire(from.as_bytes(), to.as_bytes())];
    let promoted = run_part(&standby.cluster, "one", &within("a/", "a0")).await;
    assert_eq!(promoted.unwrap().leases, 1);
    eventually("the one stops", async || one.was_promoted()).await;
    one.ensure(&[LeaseId::new(3)]).await.unwrap_err();
    // The other keeps its leases, and is granted new ones.
    two.ensure(&[LeaseId::new(3)]).await.unwrap();
    assert_eq!(standby.granted(3).await, Some(700));
    assert!(standby.lease(LOGICAL_MARKER.get()).await.is_some() && !two.was_promoted());
    let promoted = run_part(&standby.cluster, "two", &within("b/", "b0")).await;
    assert_eq!(promoted.unwrap().leases, 1);
    assert_eq!(
        (standby.granted(1).await, standby.granted(2).await),
        (Some(100), Some(100))
    );
    assert_eq!(
        standby.lease(LOGICAL_MARKER.get()).await,
        None,
        "nobody needs it"
    );
    assert!(tasks.stop(LIMIT).await.is_clean());
}

#[tokio::test]
async fn the_record_of_where_the_home_was_goes_with_a_standbys_promotion_alone() {
    let home = Topology::first("us", Revision::new(2), 1, BTreeMap::new());
    let record = String::from_utf8(home.to_bytes()).unwrap();
    let key = std::str::from_utf8(KEY).unwrap();
    let site = PromoteOptions {
        is_fenced: true,
        ..PromoteOptions::default()
    };
    for (options, goes) in [(PromoteOptions::default(), true), (site, false)] {
        let standby = Served::embedded().await;
        mirrored(&standby).await;
        standby.put(key, &record, 0).await;
        let promoted = promote::run(&standby.cluster, &options, &|_| {}).await;
        assert_eq!(promoted.unwrap().topology_removed, goes);
        assert_eq!(standby.has(key).await, !goes);
    }
    let standby = Served::embedded().await;
    mirrored(&standby).await;
    standby.put(key, &record, 0).await;
    let all = [KeyRange::from_wire(b"b", b"e")];
    run_part(&standby.cluster, "one", &all).await.unwrap();
    assert!(standby.has(key).await, "a running cluster's own");
}

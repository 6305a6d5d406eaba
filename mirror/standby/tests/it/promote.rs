//! Tests the promotion, which turns a standby into an ordinary cluster.
//!
//! On a standby, each lease has extra TTL (the *hold*), which a reserved lease (the *marker*) records. A promotion must restore the
//! original TTLs and keep all keys attached, even if it is interrupted or clients write meanwhile.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use meridian_home::cluster::{Cluster, ExpectedKey, Step, WriteOp};
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision};
use meridian_revlog::topology::{KEY, Topology};
use meridian_runtime::TaskGroup;
use meridian_standby::{
    leases::{Hold, LOGICAL_MARKER, LeaseKeeper, MARKER, extension, marker_ttl},
    promote::{self, LogicalScope, PromoteError, PromoteOptions, PromoteProgress, PromotionReport},
    reserved,
};
use tokio::sync::watch;

use crate::{
    faults::{delaying, failing_after, with_budget},
    support::{TIMEOUT, TestCluster, eventually, leased_put, newest, releases, stop_tasks},
};

const HOLD: i64 = 3600;

/// Creates leases 1 to 4 with an original TTL of 100 s. Lease 4 has no keys.
async fn fill_standby(standby: &TestCluster) {
    standby
        .grant(MARKER.get(), marker_ttl(Hold::of_seconds(HOLD)))
        .await;
    for lease in 1..=4 {
        standby.grant(lease, 100 + HOLD).await;
    }
    standby.put("plain", "p").await;
    standby.put("guard", "g").await;
    for (key, lease) in [("a", 1), ("b", 2), ("c", 2), ("d", 3)] {
        standby
            .put_leased(key, format!("value of {key}"), lease)
            .await;
    }
}

/// Replaces the marker of a parity mirror with the marker of logical mirrors.
async fn mark_logical(standby: &TestCluster) {
    standby.lease_revoke(MARKER).await.unwrap();
    standby
        .grant(LOGICAL_MARKER.get(), marker_ttl(Hold::of_seconds(HOLD)))
        .await;
}

async fn run(standby: &Cluster) -> Result<PromotionReport, PromoteError> {
    promote::run(standby, &PromoteOptions::default(), &|_| {}).await
}

async fn run_logical(
    standby: &Cluster,
    mirror: &str,
    within: &[KeyRange],
) -> Result<PromotionReport, PromoteError> {
    let options = PromoteOptions {
        logical: Some(LogicalScope {
            mirror: mirror.to_owned(),
            ranges: within.to_vec(),
        }),
        ..PromoteOptions::default()
    };
    promote::run(standby, &options, &|_| {}).await
}

/// Returns each key with its value and lease.
async fn all(standby: &TestCluster) -> Vec<(String, String, i64)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let records = standby.all().await;
    let fields = records.iter().map(Record::fields);
    fields
        .map(|f| (text(f.key), text(f.value), f.lease.get()))
        .collect()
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

async fn assert_promoted(standby: &TestCluster) {
    assert_eq!(all(standby).await, expected());
    for lease in 1..=4 {
        assert_eq!(standby.granted(lease).await, Some(100), "lease {lease}");
    }
    assert_eq!(standby.lease(MARKER.get()).await, None);
}

async fn standbys() -> Vec<TestCluster> {
    vec![
        TestCluster::embedded(),
        TestCluster::etcd(releases().last().unwrap()).await,
    ]
}

#[tokio::test]
async fn promotion_restores_ttls_and_keeps_keys_attached() {
    for standby in standbys().await {
        fill_standby(&standby).await;
        // A lease without the hold belongs to a client.
        standby.grant(9, 60).await;
        let events = Mutex::new(Vec::new());
        let record = |event: PromoteProgress| events.lock().unwrap().push(event);
        let options = PromoteOptions::default();
        let promoted = promote::run(&standby, &options, &record).await.unwrap();
        let expected = PromotionReport {
            leases: 4,
            keys: 4,
            keys_skipped: 0,
            leases_skipped: 1,
            topology_removed: false,
        };
        assert_eq!(promoted, expected);
        assert_promoted(&standby).await;
        assert_eq!(standby.granted(9).await, Some(60));
        let events = events.into_inner().unwrap();
        let steps = [
            promote::Step::Detaching,
            promote::Step::Granting,
            promote::Step::Finishing,
        ];
        assert!(
            steps
                .iter()
                .all(|step| events.iter().any(|event| event.step == *step))
        );
        let again = run(&standby).await;
        std::assert_matches!(again, Err(PromoteError::AlreadyPromoted));
        assert_promoted(&standby).await;
        // A mirror refuses the promoted cluster.
        let tasks = TaskGroup::root("mirror");
        let home = TestCluster::embedded();
        let keeper = LeaseKeeper::start(None, &home, &standby, TIMEOUT, &tasks);
        keeper.ensure(&[LeaseId::new(77)]).await.unwrap_err();
        assert!(keeper.was_promoted());
        assert_promoted(&standby).await;
        stop_tasks(tasks).await;
    }
}

#[tokio::test]
async fn promotion_resumes_after_a_failure_at_any_call() {
    for standby in standbys().await {
        let mut calls = 1;
        loop {
            fill_standby(&standby).await;
            let first = run(&failing_after(standby.home(), calls)).await;
            if first.is_ok() {
                break;
            }
            match run(&standby).await {
                Ok(_) | Err(PromoteError::AlreadyPromoted) => assert_promoted(&standby).await,
                Err(error) => panic!("interrupted after {calls} calls: {error}"),
            }
            for lease in 1..=4 {
                standby.lease_revoke(LeaseId::new(lease)).await.unwrap();
            }
            standby.delete(reserved::PROMOTION).await;
            calls += 1;
        }
        assert!(calls > 15, "{calls}");
    }
}

#[tokio::test]
async fn concurrent_client_writes_are_preserved() {
    for standby in standbys().await {
        fill_standby(&standby).await;
        // Interrupt the promotion as soon as the keys are detached.
        let mut calls = 1;
        while all(&standby).await.contains(&expected()[0]) {
            run(&failing_after(standby.home(), calls))
                .await
                .unwrap_err();
            calls += 1;
        }
        standby.grant(30, 500).await;
        standby.put_leased("a", "a client's", 30).await;
        standby.delete("c").await;
        let promoted = run(&standby).await.unwrap();
        assert_eq!((promoted.keys, promoted.keys_skipped), (2, 2));
        assert_eq!(standby.granted(30).await, Some(500));
        let mut left = expected();
        left[0] = ("a".into(), "a client's".into(), 30);
        left.remove(2);
        assert_eq!(all(&standby).await, left);
    }
}

#[tokio::test]
async fn key_attached_to_a_detached_lease_does_not_block_the_promotion() {
    let standby = TestCluster::embedded();
    fill_standby(&standby).await;
    // Interrupt the promotion once it has finished detaching.
    let is_granting = |record: Record| {
        String::from_utf8_lossy(record.fields().value).contains(r#""stage":"granting""#)
    };
    for calls in 1.. {
        run(&failing_after(standby.home(), calls))
            .await
            .unwrap_err();
        let (_, state) = standby.get(reserved::PROMOTION).await.unwrap();
        if state.is_some_and(is_granting) {
            break;
        }
    }
    assert_eq!(standby.granted(2).await, Some(100 + HOLD));
    standby.put_leased("b", "value of b", 2).await;
    run(&standby).await.unwrap();
    assert_promoted(&standby).await;
}

#[tokio::test]
async fn promoted_lease_expires_unless_a_client_renews_it() {
    const TTL: i64 = 5;
    let runs = standbys().await.into_iter().map(|standby| async move {
        standby
            .grant(MARKER.get(), marker_ttl(Hold::of_seconds(HOLD)))
            .await;
        for (key, lease) in [("abandoned", 1), ("renewed", 2)] {
            standby.grant(lease, TTL + HOLD).await;
            standby.put_leased(key, "v", lease).await;
        }
        run(&standby).await.unwrap();
        eventually("the abandoned lease expires", async || {
            let renewals = standby.lease_keep_alive(&[LeaseId::new(2)]).await;
            assert_eq!(renewals.unwrap()[0].ttl, TTL);
            !standby.has("abandoned").await
        })
        .await;
        assert!(standby.has("renewed").await);
        assert_eq!(standby.lease(1).await, None);
    });
    join_all(runs).await;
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
        // Lease 1 has more keys than fit into one journal entry.
        let lease = |n: i64| if n < 4500 { 1 } else { n % 400 + 1 };
        let puts = (0..5000).map(|n| leased_put(&format!("k{n:05}"), b"v", lease(n)));
        standby.write(puts.collect()).await;
        let before = standby.revision().await;
        let promoted = run(&standby).await.unwrap();
        assert_eq!((promoted.leases, promoted.keys), (400, 5000));
        assert_eq!(standby.lease(1).await.unwrap().keys.len(), 4501);
        // Two writes for each of two entries, three for the state, and one for the guard.
        let made = standby.revision().await.get() - before.get();
        assert_eq!(made, 8);
        let left = KeyRange::from_wire(reserved::PROMOTION, b"meridian/v1/mirror/promotion1");
        assert_eq!(standby.count(&left, None).await.unwrap(), 1);
    }
}

#[tokio::test]
async fn late_mirror_transaction_is_refused_after_promotion() {
    for standby in standbys().await {
        fill_standby(&standby).await;
        // The first transaction after a restore expects no guard.
        let unguarded = mirror_txn(Revision::ZERO);
        run(&standby).await.unwrap();
        let late = standby.commit_step(&[&unguarded]).await.unwrap();
        assert_eq!(late.committed_step, None);
        assert!(standby.has("plain").await);
    }
    for standby in standbys().await {
        fill_standby(&standby).await;
        let guard = reserved::GUARD.to_vec();
        standby.put(&guard, "").await;
        let guarded = mirror_txn(standby.revision().await);
        run(&standby).await.unwrap();
        let late = standby.commit_step(&[&guarded]).await.unwrap();
        assert_eq!(late.committed_step, None);
        assert!(standby.has("plain").await);
    }
}

fn mirror_txn(guard: Revision) -> Step {
    Step {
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
async fn promotion_key_of_another_cluster_is_ignored() {
    for standby in standbys().await {
        fill_standby(&standby).await;
        let theirs = r#"{"cluster_id":1,"hold_s":9,"stage":"done"}"#;
        let key = reserved::PROMOTION;
        standby.put(key, theirs).await;
        let tasks = TaskGroup::root("mirror");
        let home = TestCluster::embedded();
        let keeper = LeaseKeeper::start(None, &home, &standby, TIMEOUT, &tasks);
        eventually("leases are held", async || keeper.lease_count() == 4).await;
        stop_tasks(tasks).await;
        assert_eq!(run(&standby).await.unwrap().leases, 4);
        assert_promoted(&standby).await;
    }
}

#[tokio::test]
async fn logical_promotion_selects_leases_by_their_keys() {
    for standby in standbys().await {
        fill_standby(&standby).await;
        mark_logical(&standby).await;
        let within = [
            KeyRange::from_wire(b"b", b"d"),
            KeyRange::from_wire(b"d", &[]),
        ];
        let promoted = run_logical(&standby, "one", &within).await.unwrap();
        assert_eq!((promoted.leases, promoted.leases_skipped), (2, 2));
        for (lease, ttl) in [(1, 100 + HOLD), (2, 100), (3, 100), (4, 100 + HOLD)] {
            assert_eq!(standby.granted(lease).await, Some(ttl), "lease {lease}");
        }
        assert_eq!(all(&standby).await, expected());
    }
}

#[tokio::test]
async fn running_mirror_stops_renewing_after_promotion() {
    for standby in standbys().await {
        let home = TestCluster::embedded();
        let tasks = TaskGroup::root("mirror");
        let hold = Duration::from_secs(600);
        let keeper = LeaseKeeper::start(None, &home, &standby, hold, &tasks);
        home.grant(1, 100).await;
        keeper.ensure(&[LeaseId::new(1)]).await.unwrap();
        eventually("it is promoted", async || match run(&standby).await {
            Ok(_) => true,
            Err(PromoteError::Contested(_)) => false,
            Err(error) => panic!("{error}"),
        })
        .await;
        eventually("the keeper stops", async || keeper.was_promoted()).await;
        let refused = keeper.ensure(&[LeaseId::new(2)]).await.unwrap_err();
        assert!(refused.message.contains("promoted"), "{refused}");
        assert_eq!(keeper.sweep(Revision::new(i64::MAX)).await.unwrap(), 0);
        assert_eq!(standby.granted(1).await, Some(100));
        stop_tasks(tasks).await;
    }
}

#[tokio::test]
async fn former_home_of_a_site_gets_its_original_ttls() {
    let standby = TestCluster::etcd(newest()).await;
    for (id, ttl) in [(8, extension::extend(600)), (9, 900)] {
        standby.grant(id, ttl).await;
        standby.put_leased(&id.to_string(), "v", id).await;
    }
    let options = PromoteOptions {
        hold: Some(Hold::EXTENDED.duration()),
        logical: None,
    };
    let promoted = promote::run(&standby, &options, &|_| {}).await.unwrap();
    assert_eq!((promoted.leases, promoted.leases_skipped), (1, 1));
    assert_eq!(
        (standby.granted(8).await, standby.granted(9).await),
        (Some(600), Some(900))
    );
}

#[tokio::test]
async fn promoting_one_logical_mirror_leaves_the_others_running() {
    let home = TestCluster::embedded();
    let standby = TestCluster::embedded();
    let tasks = TaskGroup::root("mirrors");
    let keeper = |name: &str| {
        LeaseKeeper::start(
            Some(name),
            &home,
            &standby,
            Duration::from_secs(600),
            &tasks,
        )
    };
    let keepers = [keeper("one"), keeper("two")];
    for (lease, name) in [(1, "one"), (2, "two"), (3, "two")] {
        home.grant(lease, 100).await;
        let checkpoint = reserved::checkpoint(name);
        standby.put(&checkpoint, "").await;
    }
    for (keeper, (lease, key)) in keepers.iter().zip([(1, "a/1"), (2, "b/1")]) {
        keeper.ensure(&[LeaseId::new(lease)]).await.unwrap();
        standby.put_leased(key, "v", lease).await;
    }
    let [first, second] = &keepers;
    let within = |from: &str, to: &str| [KeyRange::from_wire(from.as_bytes(), to.as_bytes())];
    let promoted = run_logical(&standby, "one", &within("a/", "a0")).await;
    assert_eq!(promoted.unwrap().leases, 1);
    eventually("the first mirror stops", async || first.was_promoted()).await;
    first.ensure(&[LeaseId::new(3)]).await.unwrap_err();
    second.ensure(&[LeaseId::new(3)]).await.unwrap();
    assert_eq!(standby.granted(3).await, Some(700));
    assert!(standby.lease(LOGICAL_MARKER.get()).await.is_some() && !second.was_promoted());
    let promoted = run_logical(&standby, "two", &within("b/", "b0")).await;
    assert_eq!(promoted.unwrap().leases, 1);
    assert_eq!(
        (standby.granted(1).await, standby.granted(2).await),
        (Some(100), Some(100))
    );
    assert_eq!(
        standby.lease(LOGICAL_MARKER.get()).await,
        None,
        "the last promotion revokes the marker"
    );
    stop_tasks(tasks).await;
}

#[tokio::test]
async fn only_a_parity_promotion_deletes_the_topology_record() {
    let home = Topology::first("us", Revision::new(2), 1, BTreeMap::new());
    let record = String::from_utf8(home.to_bytes()).unwrap();
    let key = KEY;
    let standby = TestCluster::embedded();
    fill_standby(&standby).await;
    standby.put(key, &record).await;
    assert!(run(&standby).await.unwrap().topology_removed && !standby.has(key).await);
    let standby = TestCluster::embedded();
    fill_standby(&standby).await;
    standby.put(key, &record).await;
    mark_logical(&standby).await;
    let all = [KeyRange::from_wire(b"b", b"e")];
    run_logical(&standby, "one", &all).await.unwrap();
    assert!(standby.has(key).await);
}

#[tokio::test]
async fn restored_leases_are_renewed_until_the_promotion_ends() {
    let all = KeyRange::from_wire(b"a", b"b");
    let scope = LogicalScope {
        mirror: "one".to_owned(),
        ranges: vec![all],
    };
    let runs = [None, Some(scope)].map(async |scope| {
        let standby = TestCluster::etcd(newest()).await;
        let is_logical = scope.is_some();
        let marker = if is_logical { LOGICAL_MARKER } else { MARKER };
        standby
            .grant(marker.get(), marker_ttl(Hold::of_seconds(HOLD)))
            .await;
        standby.grant(1, 3 + HOLD).await;
        standby.grant(2, 3).await;
        standby.put_leased("a", "v", 1).await;
        let clock = TestCluster::embedded();
        clock.grant(9, 6).await;
        let (open, until) = watch::channel(false);
        let slow = delaying(standby.home(), r#""stage":"done""#, until);
        let options = PromoteOptions {
            logical: scope,
            ..PromoteOptions::default()
        };
        let waiting = async {
            eventually("twice the TTL has passed", async || {
                clock.lease(9).await.is_none()
            })
            .await;
            assert_eq!(standby.granted(1).await, Some(3));
            assert!(standby.has("a").await);
            assert!(
                !is_logical || standby.lease(2).await.is_none(),
                "a foreign lease was renewed"
            );
            open.send(true).unwrap();
        };
        let (promoted, ()) = tokio::join!(promote::run(&slow, &options, &|_| {}), waiting);
        assert_eq!(promoted.unwrap().leases, 1);
    });
    join_all(runs).await;
}

#[tokio::test]
async fn lease_id_reused_while_the_mirror_is_down_gets_the_new_ttl() {
    for (home, standby) in standbys().await.into_iter().zip(standbys().await) {
        let start_keeper = |tasks: &TaskGroup| {
            LeaseKeeper::start(None, &home, &standby, Duration::from_secs(600), tasks)
        };
        let ids = [1, 2].map(LeaseId::new);
        for id in ids {
            home.grant(id.get(), 100).await;
        }
        let tasks = TaskGroup::root("mirror");
        start_keeper(&tasks).ensure(&ids).await.unwrap();
        for (key, lease) in [("a", 1), ("b", 2)] {
            standby.put_leased(key, "v", lease).await;
        }
        stop_tasks(tasks).await;
        home.lease_revoke(ids[0]).await.unwrap();
        home.grant(1, 900).await;
        let before = standby.revision().await;
        let tasks = TaskGroup::root("mirror");
        let keeper = start_keeper(&tasks);
        keeper.mark_checked();
        eventually("the override exists", async || {
            standby.leases().await.unwrap().1.len() == 4
        })
        .await;
        assert_eq!(keeper.lease_count(), 2);
        assert_eq!(
            standby.revision().await,
            before,
            "lease changes must not create revisions"
        );
        stop_tasks(tasks).await;
        let promoted = run(&standby).await.unwrap();
        assert_eq!(
            (promoted.leases, promoted.keys, promoted.leases_skipped),
            (2, 2, 0)
        );
        assert_eq!(
            (standby.granted(1).await, standby.granted(2).await),
            (Some(900), Some(100))
        );
        assert_eq!(
            standby.leases().await.unwrap().1.len(),
            2,
            "the override is revoked"
        );
    }
}

#[tokio::test]
async fn lease_id_reused_while_the_mirror_runs_gets_the_new_ttl() {
    let home = TestCluster::embedded();
    let standby = TestCluster::embedded();
    let tasks = TaskGroup::root("mirror");
    let keeper = LeaseKeeper::start(None, &home, &standby, Duration::from_secs(600), &tasks);
    let lease = LeaseId::new(1);
    home.grant(1, 100).await;
    keeper.ensure(&[lease]).await.unwrap();
    standby.put_leased("a", "v", 1).await;
    // The standby's leases are the marker, the lease itself, and an override with the correct TTL for as long as the TTL differs.
    for (ttl, count) in [(900, 3), (100, 2)] {
        home.lease_revoke(lease).await.unwrap();
        home.grant(1, ttl).await;
        eventually("the override is updated", async || {
            standby.leases().await.unwrap().1.len() == count
        })
        .await;
    }
    stop_tasks(tasks).await;
    run(&standby).await.unwrap();
    assert_eq!(standby.granted(1).await, Some(100));
}

#[tokio::test]
async fn fallback_ttl_is_corrected_when_the_home_returns() {
    let home = TestCluster::embedded();
    let standby = TestCluster::embedded();
    home.grant(1, 900).await;
    let budget = Arc::new(AtomicU32::new(0));
    let unreachable = with_budget(home.home(), budget.clone());
    let tasks = TaskGroup::root("mirror");
    let hold = Duration::from_secs(HOLD as u64);
    let keeper = LeaseKeeper::start(None, &unreachable, &standby, hold, &tasks);
    keeper.ensure(&[LeaseId::new(1)]).await.unwrap_err();
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(31)).await;
    tokio::time::resume();
    eventually("the home counts as lost", async || {
        keeper.ensure(&[LeaseId::new(1)]).await.is_ok()
    })
    .await;
    assert_eq!(standby.granted(1).await, Some(60 + HOLD));
    standby.put_leased("a", "v", 1).await;
    budget.store(u32::MAX, Ordering::SeqCst);
    eventually("the override exists", async || {
        standby.leases().await.unwrap().1.len() == 3
    })
    .await;
    stop_tasks(tasks).await;
    run(&standby).await.unwrap();
    assert_eq!(standby.granted(1).await, Some(900));
    assert!(standby.has("a").await);
}

#[tokio::test]
async fn lease_with_a_key_too_long_for_the_journal_is_skipped() {
    let standby = TestCluster::etcd(newest()).await;
    fill_standby(&standby).await;
    standby.put_leased("k".repeat(300 << 10), "v", 1).await;
    standby.put_leased("l".repeat(1_500_000), "v", 2).await;
    let promoted = run(&standby).await.unwrap();
    assert_eq!((promoted.leases, promoted.leases_skipped), (3, 1));
    assert_eq!(standby.granted(1).await, Some(100));
    assert_eq!(standby.lease(2).await.unwrap().keys.len(), 3);
    standby.stop().await;
}

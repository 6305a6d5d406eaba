//! Tests that a parity mirror gives the standby exactly the home's history, with the same revision numbers.
//!
//! That must hold although transactions are lost, repeated or reordered, a second mirror runs, or the home's log fails.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_home::cluster::{Cluster, WriteOp};
use meridian_keyspace::{Commit, Revision};
use meridian_macros::async_trait;
use meridian_revlog::{
    Commits, Epoch, Log, LogError, LogSnapshot,
    topology::{KEY, Phase, Topology},
};
use meridian_standby::{reserved::GUARD, status::State};
use proptest::{
    prelude::any,
    strategy::{Strategy, ValueTree},
    test_runner::{Config, TestRunner},
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::operations::{Operation, operations};
use crate::{
    parity::{Pair, assert_identical, commits, records},
    support::{TIMEOUT, delete, newest, releases},
};

/// Each case takes about a second. `PROPTEST_CASES` overrides this.
const CASES: u32 = 16;

const OPERATIONS: usize = 80;

fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().unwrap()
}

/// Replays over an unreliable connection, with a second mirror that replaces the first halfway.
async fn check_replay(pair: Pair, before: &[Operation], after: &[Operation]) {
    for operation in before {
        operation.apply(&pair.home).await;
    }
    pair.chaos.reliable(false);
    let first = pair.mirror("first");
    let (first_half, second_half) = after.split_at(after.len() / 2);
    for operation in first_half {
        operation.apply(&pair.home).await;
    }
    let second = pair.mirror("second");
    for operation in second_half {
        operation.apply(&pair.home).await;
    }
    first.stop().await;
    if pair.use_peer_port {
        // After a lost response, the mirror sends no Raft proposals to the peer port for a while. Stop losing responses, and wait until
        // it sends them again.
        pair.chaos.reliable(true);
        let deadline = Instant::now() + TIMEOUT;
        while second.status().proposals == 0 {
            assert!(Instant::now() < deadline, "{:?}", second.status());
            for operation in before {
                operation.apply(&pair.home).await;
            }
            pair.catch_up(&second).await;
        }
    }
    let at = pair.catch_up(&second).await;
    assert_identical(&pair.home, &pair.standby, at).await;
    pair.chaos.wait_for_deliveries().await;
    assert_identical(&pair.home, &pair.standby, at).await;
    assert_eq!(second.status().proposals > 0, pair.use_peer_port);
    second.stop().await;
    pair.stop().await;
}

#[test]
fn random_operations_replay_exactly() {
    let runtime = runtime();
    let cases = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|text| text.parse().ok());
    let mut runner = TestRunner::new(Config {
        cases: cases.unwrap_or(CASES),
        max_shrink_iters: 60,
        failure_persistence: None,
        ..Config::default()
    });
    let cases = (operations(OPERATIONS), operations(OPERATIONS), any::<u64>());
    let result = runner.run(&cases, |(before, after, seed)| {
        runtime.block_on(async { check_replay(Pair::embedded(seed), &before, &after).await });
        Ok(())
    });
    result.unwrap();
}

#[test]
fn random_operations_replay_exactly_on_etcd() {
    for_etcd(false);
}

#[test]
fn random_operations_replay_exactly_through_the_peer_port() {
    for_etcd(true);
}

fn for_etcd(use_peer_port: bool) {
    let runtime = runtime();
    let mut runner = TestRunner::new(Config {
        cases: 1,
        max_shrink_iters: 4,
        failure_persistence: None,
        ..Config::default()
    });
    let cases = (
        operations(OPERATIONS),
        operations(OPERATIONS * 3),
        any::<u64>(),
    );
    let result = runner.run(&cases, |(before, after, seed)| {
        runtime.block_on(async {
            for release in releases() {
                let pair = Pair {
                    use_peer_port,
                    ..Pair::etcd(release, seed).await
                };
                check_replay(pair, &before, &after).await;
            }
        });
        Ok(())
    });
    result.unwrap();
}

const SEQUENCE_LENGTH: usize = 200;

/// Returns a fixed sequence of operations without leases.
fn sequence() -> Vec<Operation> {
    let mut runner = TestRunner::deterministic();
    let mut sequence = Vec::new();
    while sequence.len() < SEQUENCE_LENGTH {
        let tree = operations(SEQUENCE_LENGTH).new_tree(&mut runner).unwrap();
        sequence.extend(tree.current());
    }
    sequence.retain(|operation| {
        !matches!(
            operation,
            Operation::Grant(_) | Operation::Put { lease: Some(_), .. }
        )
    });
    sequence
}

#[tokio::test(flavor = "multi_thread")]
async fn resent_transactions_change_nothing() {
    let pair = Pair::embedded(7);
    let mirror = pair.mirror("m");
    let mut rng = fastrand::Rng::with_seed(7);
    for operation in sequence() {
        operation.apply(&pair.home).await;
    }
    let at = pair.catch_up(&mirror).await;
    for _ in 0..2 {
        let mut calls = pair.chaos.recorded();
        rng.shuffle(&mut calls);
        for call in calls {
            pair.standby.home().unary(call).await.unwrap();
        }
        assert_identical(&pair.home, &pair.standby, at).await;
    }
    // Send the recorded transactions again, this time concurrently with new revisions.
    let calls = pair.chaos.recorded();
    let home = &pair.home;
    let standby = pair.standby.home();
    let resending = async {
        for call in calls {
            standby.unary(call).await.unwrap();
        }
    };
    let writing = async {
        for operation in sequence() {
            operation.apply(home).await;
        }
    };
    tokio::join!(resending, writing);
    let at = pair.catch_up(&mirror).await;
    assert_identical(&pair.home, &pair.standby, at).await;
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_in_any_order_make_a_prefix_of_the_history() {
    let pair = Pair::embedded(8);
    let mirror = pair.mirror("m");
    for operation in sequence() {
        operation.apply(&pair.home).await;
    }
    let last = pair.catch_up(&mirror).await;
    mirror.stop().await;
    let expected = commits(&pair.home, last).await;
    let mut calls = pair.chaos.recorded();
    let fresh_pair = Pair::embedded(9);
    let mut rng = fastrand::Rng::with_seed(9);
    let mut rounds = 0;
    while fresh_pair.standby.revision().await < last {
        rng.shuffle(&mut calls);
        for call in calls.clone() {
            fresh_pair.standby.home().unary(call).await.unwrap();
        }
        let at = fresh_pair.standby.revision().await;
        let actual = commits(&fresh_pair.standby, at).await;
        assert_eq!(actual, expected[..actual.len()], "a prefix, at {at}");
        rounds += 1;
        assert!(rounds < 2_000, "stuck at revision {at}");
    }
    assert!(rounds > 1, "the order was not shuffled");
    assert_eq!(fresh_pair.standby.revision().await, last);
    assert!(last > Revision::new(50));
    fresh_pair.stop().await;
    pair.stop().await;
}

fn delete_from(key: &'static str) -> WriteOp {
    WriteOp::DeleteRange {
        key: key.into(),
        end: Bytes::from_static(b"\0"),
    }
}

async fn check_repeated_keys(pair: Pair) {
    let mirror = pair.mirror("m");
    let put = |key: &str| crate::support::put(key, b"v");
    for ops in [
        vec![put("a"), put("b"), put("z")],
        vec![put("a"), delete("a")],
        vec![put("new"), put("b"), delete("new"), put("c")],
        // The mirror's guard key, which makes each replayed transaction apply exactly once, lies between "b" and "z".
        vec![delete_from("b"), put("z"), put("b")],
        vec![delete_from("z"), put("z"), delete("z")],
        vec![put("after")],
    ] {
        pair.home.write(ops).await;
    }
    let at = pair.catch_up(&mirror).await;
    assert_identical(&pair.home, &pair.standby, at).await;
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test]
async fn revisions_that_write_a_key_twice_are_mirrored() {
    check_repeated_keys(Pair::embedded(1)).await;
    check_repeated_keys(Pair::etcd(newest(), 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_after_a_handover_are_not_mirrored() {
    let pair = Pair::embedded(7);
    let mirror = pair.mirror("m");
    let first = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
    pair.home.put(b"a", b"1".to_vec()).await;
    pair.home.put(KEY, first.to_bytes()).await;
    pair.home.put(b"a", b"2".to_vec()).await;
    pair.catch_up(&mirror).await;
    // The guard key's version counts the revisions that were replayed since the last topology record.
    let (_, guard) = pair.standby.get(GUARD).await.unwrap();
    assert_eq!(
        guard.map(|guard| guard.fields().version),
        Some(1),
        "the topology record restarts the count"
    );
    let to = "eu".to_owned();
    let id = "m1".to_owned();
    let handed = first.with_phase(Phase::HandedOver { to, id });
    let last = pair.home.put(KEY, handed.to_bytes()).await;
    pair.home.put(b"a", b"expired".to_vec()).await;
    pair.home.put(b"b", b"foreign".to_vec()).await;
    let status = mirror.wait_for_state(State::Waiting).await;
    assert!(status.reason.contains("handed over to eu"), "{status:?}");
    assert_eq!(status.mirrored_revision, last.get());
    assert_identical(&pair.home, &pair.standby, last).await;
    mirror.stop().await;
    let restarted = pair.mirror("m");
    let status = restarted.wait_for_state(State::Waiting).await;
    assert!(status.reason.contains("handed over to eu"), "{status:?}");
    assert_eq!(pair.standby.revision().await, last);
    restarted.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consecutive_topology_records_are_applied_once_each() {
    for seed in 0..8 {
        let pair = Pair::embedded(seed);
        pair.chaos.reliable(false);
        let mut record = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
        for turn in 0..6u8 {
            pair.home.put(KEY, record.to_bytes()).await;
            if turn % 2 == 1 {
                pair.home.put(b"a", vec![turn]).await;
            }
            let to = "eu".to_owned();
            let id = "m1".to_owned();
            record = match record.phase {
                Phase::Open => record.with_phase(Phase::Fenced { to, id }),
                Phase::Fenced { .. } | Phase::HandedOver { .. } => record.with_phase(Phase::Open),
            };
        }
        let mirror = pair.mirror("m");
        let at = pair.catch_up(&mirror).await;
        pair.chaos.wait_for_deliveries().await;
        assert_identical(&pair.home, &pair.standby, at).await;
        mirror.stop().await;
        pair.stop().await;
    }
}

/// A log for tests. `Buffered` serves fixed commits, like a hub's buffer. `Live` serves the home's log, and refuses new streams once its
/// token is cancelled.
enum TestLog {
    Buffered(Vec<Commit>),
    Live(Cluster, CancellationToken),
}

#[async_trait]
impl Log for TestLog {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        panic!("parity mirrors take no snapshots")
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        match self {
            Self::Buffered(commits) => {
                let rest = commits.iter().filter(|commit| commit.revision >= from);
                Ok(stream::iter([Ok(rest.cloned().collect())])
                    .chain(stream::pending())
                    .boxed())
            }
            Self::Live(_, lost) if lost.is_cancelled() => Err(LogError::Unavailable("lost".into())),
            Self::Live(home, _) => home.follow(from, epoch).await,
        }
    }
}

async fn write(pair: &Pair, count: usize) {
    for key in 0..count {
        let value = b"v".to_vec();
        let key = key % 5;
        let lease = None;
        Operation::Put { key, value, lease }.apply(&pair.home).await;
    }
}

#[tokio::test]
async fn mirror_continues_from_the_hubs_buffer_after_a_compaction() {
    let pair = Pair::embedded(3);
    let first = pair.mirror("first");
    write(&pair, 10).await;
    pair.catch_up(&first).await;
    first.stop().await;
    write(&pair, 20).await;
    let log = TestLog::Buffered(commits(&pair.home, pair.home.revision().await).await);
    let head = pair.home.revision().await;
    pair.home.compact(head, true).await.unwrap();
    let lost = pair.mirror("lost");
    let status = lost.wait_for_state(State::NeedsBootstrap).await;
    assert!(
        status.reason.contains("--auto-compaction-retention"),
        "{status:?}"
    );
    lost.stop().await;
    let second = pair.mirror_with_log("second", Arc::new(log));
    let at = pair.catch_up(&second).await;
    assert_eq!(
        records(&pair.home, at).await,
        records(&pair.standby, at).await
    );
    second.stop().await;
    pair.stop().await;
}

#[tokio::test]
async fn received_revisions_survive_a_standby_outage_and_the_loss_of_the_home() {
    let pair = Pair::embedded(4);
    write(&pair, 5).await;
    let lost = CancellationToken::new();
    let log = TestLog::Live(pair.home.cluster.clone(), lost.clone());
    let mirror = pair.mirror_with_log("m", Arc::new(log));
    pair.catch_up(&mirror).await;
    pair.chaos.unavailable(true);
    write(&pair, 20).await;
    // The open stream keeps working, but it cannot be opened again.
    lost.cancel();
    mirror.wait_for_state(State::Waiting).await;
    pair.chaos.unavailable(false);
    pair.catch_up(&mirror).await;
    mirror.stop().await;
    pair.stop().await;
}

//! Tests that a parity mirror detects a *foreign* write: a write to the standby by any other client.
//!
//! After such a write, the standby's revision numbers no longer match the home's. The mirror must report that and stop.

use bytes::Bytes;
use meridian_home::cluster::{Step, WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use meridian_standby::{
    leases::{Hold, MARKER, marker_ttl},
    reserved::{GUARD, MARKER_CHECK},
    status::{MirrorStatus, State},
};
use tokio::time::Instant;

use crate::{
    faults::ChaosHome,
    parity::{Pair, RunningMirror},
    support::{TestCluster, eventually, newest},
};

/// Asserts `condition` repeatedly for the given time.
async fn assert_stays(seconds: f64, condition: impl AsyncFn()) {
    let started = Instant::now();
    eventually("the time has passed", async || {
        condition().await;
        started.elapsed().as_secs_f64() > seconds
    })
    .await;
}

async fn start_caught_up(seed: u64) -> (Pair, RunningMirror) {
    let pair = Pair::embedded(seed);
    let mirror = pair.mirror("m");
    for n in 0..20 {
        pair.home.put(format!("k{n}"), "v").await;
    }
    pair.catch_up(&mirror).await;
    (pair, mirror)
}

fn assert_reports(status: &MirrorStatus, foreign: Revision) {
    let reason = &status.reason;
    assert_eq!(status.state, State::Diverged, "{status:?}");
    let foreign = format!("the first foreign revision is {foreign} (1 put, 0 deleted;");
    assert!(reason.contains(&foreign), "no {foreign:?} in: {reason}");
    assert!(!reason.contains("\"foreign\""), "{reason}");
}

async fn assert_stopped(pair: &Pair, mirror: &RunningMirror, foreign: Revision) {
    let at = pair.standby.revision().await;
    assert!(at.get() <= foreign.get() + 1, "{at} after {foreign}");
    pair.home.put("later", "v").await;
    assert_stays(0.3, async || {
        assert_reports(&mirror.status(), foreign);
        assert_eq!(pair.standby.revision().await, at);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_write_is_detected_while_idle() {
    let (pair, mirror) = start_caught_up(1).await;
    let foreign = pair.standby.put("foreign", "v").await;
    assert_reports(&mirror.wait_for_state(State::Diverged).await, foreign);
    assert_stopped(&pair, &mirror, foreign).await;
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_write_is_detected_at_the_next_revision() {
    let (pair, mirror) = start_caught_up(2).await;
    let foreign = pair.standby.put("foreign", "v").await;
    for n in 0..200 {
        pair.home.put(format!("l{n}"), "v").await;
    }
    assert_reports(&mirror.wait_for_state(State::Diverged).await, foreign);
    // The state must survive the mirror's next check of the standby.
    assert_stays(6.0, async || assert_reports(&mirror.status(), foreign)).await;
    assert_stopped(&pair, &mirror, foreign).await;
    mirror.stop().await;
    let restarted = pair.mirror("again");
    assert_reports(&restarted.wait_for_state(State::Diverged).await, foreign);
    assert_stopped(&pair, &restarted, foreign).await;
    restarted.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_write_is_detected_after_a_restart() {
    let (pair, mirror) = start_caught_up(3).await;
    mirror.stop().await;
    let foreign = pair.standby.put("foreign", "v").await;
    for n in 0..20 {
        pair.home.put(format!("l{n}"), "v").await;
    }
    let restarted = pair.mirror("again");
    assert_reports(&restarted.wait_for_state(State::Diverged).await, foreign);
    assert_stopped(&pair, &restarted, foreign).await;
    restarted.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_write_is_detected_within_a_batch() {
    let pair = Pair::embedded(4);
    let mirror = pair.mirror("m");
    pair.home.put("k", "v").await;
    pair.catch_up(&mirror).await;
    mirror.stop().await;
    for n in 0..200 {
        pair.home.put(format!("l{n}"), "v").await;
    }
    let sent = pair.chaos.recorded().len();
    pair.chaos.open(false);
    let restarted = pair.mirror("again");
    // If the mirror did not compare the version of its guard key, one of these transactions would match after the foreign write.
    pair.chaos.wait_for_sent(sent + 16).await;
    let foreign = pair.standby.put("foreign", "v").await;
    pair.chaos.open(true);
    assert_reports(&restarted.wait_for_state(State::Diverged).await, foreign);
    assert_stopped(&pair, &restarted, foreign).await;
    restarted.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_write_is_detected_while_all_transactions_are_lost() {
    let pair = Pair::embedded(5);
    let mirror = pair.mirror("m");
    pair.home.put("k", "v").await;
    pair.catch_up(&mirror).await;
    pair.chaos.drop_all(true);
    let foreign = pair.standby.put("foreign", "v").await;
    for n in 0..20 {
        pair.home.put(format!("l{n}"), "v").await;
    }
    assert_reports(&mirror.wait_for_state(State::Diverged).await, foreign);
    pair.chaos.drop_all(false);
    assert_stopped(&pair, &mirror, foreign).await;
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_reserved_keys_at_the_home_is_not_a_divergence() {
    let pair = Pair::embedded(6);
    let mirror = pair.mirror("m");
    let guard = Bytes::from_static(GUARD);
    let mark = Bytes::from_static(MARKER_CHECK);
    for keys in [vec![guard.clone()], vec![guard, mark]] {
        for key in [MARKER_CHECK, GUARD] {
            pair.home.put(key, "v").await;
        }
        pair.catch_up(&mirror).await;
        let step = Step {
            expect: Vec::new(),
            ops: keys
                .into_iter()
                .map(|key| WriteOp::Delete { key })
                .collect(),
        };
        pair.home.commit_step(&[&step]).await.unwrap();
        pair.catch_up(&mirror).await;
        // Long enough for the idle check of the standby.
        assert_stays(3.0, async || {
            assert!(!mirror.status().state.needs_operator())
        })
        .await;
        pair.home.put("after", "v").await;
        pair.catch_up(&mirror).await;
    }
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn home_configured_as_its_own_standby_is_not_touched() {
    let mut pair = Pair::new(
        TestCluster::etcd(newest()).await,
        TestCluster::embedded(),
        3,
    );
    pair.chaos = ChaosHome::new(pair.home.home().clone(), 3);
    // An earlier mirror may have left a marker, the lease that identifies a standby.
    let hold = Hold::of_seconds(1);
    let client = LeaseId::new(7);
    let marker = pair.home.lease_grant(MARKER, marker_ttl(hold)).await;
    marker.unwrap();
    pair.home.lease_grant(client, 4).await.unwrap();
    let before = pair.home.put("k", "v").await;
    let mirror = pair.mirror("m");
    let status = mirror.wait_for_state(State::NeedsBootstrap).await;
    assert!(status.reason.contains("the home itself"), "{status:?}");
    eventually("the client's lease expires", async || {
        pair.home.lease(7).await.is_none()
    })
    .await;
    assert_eq!(pair.home.revision().await, before);
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_rebuilt_under_a_running_mirror_is_not_a_divergence() {
    let mut pair = Pair::etcd(newest(), 1).await;
    let mirror = pair.mirror("m");
    pair.home.put("before", "v").await;
    pair.catch_up(&mirror).await;

    let standby = pair.standby.process();
    standby.kill(0);
    pair.home.put("during", "v").await;
    std::fs::remove_dir_all(standby.data_dir(0)).unwrap();
    let mut restore = std::process::Command::new(newest().restore_tool());
    restore
        .args([
            "snapshot",
            "restore",
            "--initial-cluster-token=rebuilt",
            "--name=m0",
        ])
        .arg(pair.home.process().snapshot().unwrap())
        .arg(format!("--data-dir={}", standby.data_dir(0).display()))
        .arg(format!("--initial-cluster=m0={}", standby.peer_url(0)))
        .arg(format!(
            "--initial-advertise-peer-urls={}",
            standby.peer_url(0)
        ));
    meridian_testkit::process::stdout_of(&mut restore).unwrap();
    standby.start_all().await.unwrap();

    let last = pair.home.put("after", "v").await;
    eventually("the mirror continues", async || {
        let status = mirror.status();
        assert!(!status.state.needs_operator(), "{status:?}");
        status.mirrored_revision >= last.get()
    })
    .await;
    mirror.stop().await;
    pair.stop().await;
}

//! Tests the cases in which a logical mirror, which copies selected prefixes into another cluster, must stop instead of writing.
//!
//! These are conflicts with other mirrors, changed rules, a copy that was promoted for use by clients, and a home that was replaced
//! or restored from a backup.

use std::{collections::BTreeMap, time::Duration};

use meridian_keyspace::{KeyRange, LeaseId, Revision};
use meridian_revlog::topology::{KEY, Topology};
use meridian_runtime::TaskGroup;
use meridian_standby::{
    Mirror, MirrorConfig, MirrorMode, Source,
    leases::LOGICAL_MARKER,
    logical::{self, LogicalConfig, LogicalError, Rules},
    promote::{self, LogicalScope, PromoteOptions},
    reserved,
    status::State,
};

use crate::{
    logical::{Clusters, HOLD},
    support::{TestCluster, delete, eventually, leased_put, newest, put, rules, stop_tasks},
};

#[tokio::test(flavor = "multi_thread")]
async fn newer_mirror_with_the_same_name_takes_over() {
    let clusters = Clusters::start(newest(), 1).await;
    let rules = rules(&[("app/", "copy/")], &[]);
    let first = clusters.mirror("one", rules.clone());
    clusters.home.put("app/1", "v").await;
    clusters.assert_mirrored(&first, &rules, &[]).await;
    let second = clusters.mirror("one", rules.clone());
    clusters.home.put("app/2", "v").await;
    clusters.assert_mirrored(&second, &rules, &[]).await;
    clusters.home.put("app/3", "v").await;
    let tracker = first.tracker.clone();
    let error = first.wait_for_error().await;
    assert!(matches!(error, LogicalError::TakenOver { .. }), "{error}");
    assert_eq!(tracker.status().state, State::Blocked);
    for n in 4..200 {
        clusters.home.put(format!("app/{n}"), "v").await;
    }
    clusters.assert_mirrored(&second, &rules, &[]).await;
    second.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mirrors_share_a_standby_unless_their_targets_overlap() {
    let clusters = Clusters::start(newest(), 1).await;
    for n in 0..20 {
        clusters.home.put(format!("a/{n}"), "v").await;
        clusters.home.put(format!("b/{n}"), "v").await;
    }
    let left = rules(&[("a/", "x/a/")], &[]);
    let right = rules(&[("b/", "x/b/")], &[]);
    let left_mirror = clusters.mirror("left", left.clone());
    left_mirror
        .wait_for_revision(clusters.home.revision().await)
        .await;
    let right_mirror = clusters.mirror("right", right.clone());
    clusters
        .home
        .write(vec![delete("a/1"), delete("b/2")])
        .await;
    let now = clusters.home.put("a/new", "v").await;
    left_mirror.wait_for_revision(now).await;
    right_mirror.wait_for_revision(now).await;
    let count = |prefix: &'static [u8]| {
        let all = clusters.standby.all();
        async move {
            all.await
                .iter()
                .filter(|r| r.key().starts_with(prefix))
                .count()
        }
    };
    assert_eq!((count(b"x/a/").await, count(b"x/b/").await), (20, 19));
    let over = clusters.mirror("over", rules(&[("a/", "x/")], &[]));
    let error = over.wait_for_error().await;
    assert!(matches!(error, LogicalError::Overlap { .. }), "{error}");
    assert_eq!(count(b"x/").await, 39);
    left_mirror.kill().await;
    right_mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_rules_are_refused_until_the_checkpoint_is_deleted() {
    let clusters = Clusters::start(newest(), 1).await;
    clusters.home.put("a/1", "v").await;
    clusters.home.put("b/1", "v").await;
    let was = rules(&[("a/", "x/")], &[]);
    let now = rules(&[("b/", "x/")], &[]);
    let mirror = clusters.mirror("one", was.clone());
    clusters.assert_mirrored(&mirror, &was, &[]).await;
    mirror.kill().await;
    let config = clusters.config("one", now.clone());
    let dry = logical::dry_run(config, clusters.source(), clusters.target())
        .await
        .unwrap();
    let error = clusters.mirror("one", now.clone()).wait_for_error().await;
    assert!(
        matches!(error, LogicalError::RulesChanged { .. }),
        "{error}"
    );
    assert_eq!(dry.refused, Some(error.to_string()));
    let key = reserved::checkpoint("one");
    clusters.standby.delete(&key).await;
    let mirror = clusters.mirror("one", now.clone());
    clusters.assert_mirrored(&mirror, &now, &[]).await;
    // Deleting the checkpoint of a running mirror starts a new copy.
    clusters
        .standby
        .write(vec![delete(&key), delete("x/1")])
        .await;
    clusters.home.put("b/2", "v").await;
    clusters.assert_mirrored(&mirror, &now, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_mirror_resumes_after_the_fix() {
    let clusters = Clusters::embedded();
    let at = clusters.home.put("b/1", "v").await;
    let first = clusters.mirror("one", rules(&[("a/", "x/")], &[]));
    first.wait_for_revision(at).await;
    first.kill().await;
    let tasks = TaskGroup::root("mirror");
    let config = MirrorConfig {
        name: "one".to_owned(),
        mode: MirrorMode::Logical(clusters.config("one", rules(&[("b/", "x/")], &[]))),
        lease_hold: Duration::from_secs(600),
    };
    let mirror = Mirror::start(config, clusters.source(), clusters.target(), &tasks);
    eventually("changed rules are refused", async || {
        mirror.status().state == State::Blocked
    })
    .await;
    let key = reserved::checkpoint("one");
    clusters.standby.delete(&key).await;
    eventually("the key is copied", async || {
        clusters.standby.value("x/1").await.is_some()
    })
    .await;
    stop_tasks(tasks).await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_not_mirrored_into_itself() {
    let mut clusters = Clusters::start(newest(), 1).await;
    clusters.standby.cluster = clusters.home.cluster.clone();
    let lease = LeaseId::new(7);
    let marker = LOGICAL_MARKER;
    clusters.home.lease_grant(lease, 3).await.unwrap();
    clusters.home.write(vec![leased_put("a/1", b"v", 7)]).await;
    let tasks = TaskGroup::root("mirror");
    let config = MirrorConfig {
        name: "one".to_owned(),
        mode: MirrorMode::Logical(clusters.config("one", rules(&[("a/", "b/")], &[]))),
        lease_hold: Duration::from_secs(600),
    };
    let mirror = Mirror::start(config, clusters.source(), clusters.target(), &tasks);
    eventually("it is refused", async || {
        mirror.status().state == State::Blocked
    })
    .await;
    let message = mirror.status().reason;
    assert!(message.contains("the home itself"), "{message}");
    eventually("the home's leases end as they should", async || {
        clusters.home.value("a/1").await.is_none()
    })
    .await;
    let marked = clusters.home.lease_time_to_live(marker, false).await;
    assert_eq!(marked.unwrap(), None);
    stop_tasks(tasks).await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_home_deletes_nothing_from_the_standby() {
    let mut clusters = Clusters::embedded();
    let rules = rules(&[("a/", "b/")], &[]);
    for n in 0..3 {
        clusters.home.put(format!("a/{n}"), "v").await;
    }
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.home = TestCluster::embedded();
    let config = clusters.config("one", rules.clone());
    let dry = logical::dry_run(config, clusters.source(), clusters.target()).await;
    let dry = dry.unwrap();
    let error = clusters.mirror("one", rules.clone()).wait_for_error().await;
    assert!(matches!(error, LogicalError::HomeChanged { .. }), "{error}");
    assert_eq!(dry.refused, Some(error.to_string()));
    assert_eq!(dry.deleted.count, 3);
    assert_eq!(clusters.standby.value("b/2").await.as_deref(), Some("v"));
    // The operator accepts the loss.
    let key = reserved::checkpoint("one");
    clusters.standby.delete(&key).await;
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_reserved_keys_on_the_target_do_not_stop_the_mirror() {
    let clusters = Clusters::start(newest(), 1).await;
    let damage = async || {
        for key in ["logical/one", "logical/two", "promoted/one", "promotion"] {
            clusters
                .standby
                .put(format!("meridian/v1/mirror/{key}"), "{")
                .await;
        }
    };
    let rules = rules(&[("a/", "x/")], &[]);
    damage().await;
    clusters.home.put("a/1", "v").await;
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    damage().await;
    clusters.home.put("a/2", "v").await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

/// Promotes what mirror `one` copied to `b/`.
async fn promote_copy(clusters: &Clusters) {
    let options = PromoteOptions {
        logical: Some(LogicalScope {
            mirror: "one".to_owned(),
            ranges: vec![KeyRange::from_wire(b"b/", b"b0")],
        }),
        hold: Some(HOLD),
    };
    let promoted = promote::run(&clusters.standby, &options, &|_| {}).await;
    promoted.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn running_mirror_stops_when_its_copy_is_promoted() {
    let clusters = Clusters::embedded();
    let rules = rules(&[("a/", "b/")], &[]);
    clusters.home.put("a/1", "v").await;
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    promote_copy(&clusters).await;
    let error = mirror.wait_for_error().await;
    assert!(matches!(error, LogicalError::Promoted { .. }), "{error}");
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_mirror_does_not_overwrite_a_promoted_copy() {
    let clusters = Clusters::embedded();
    let rules = rules(&[("a/", "b/")], &[]);
    clusters.home.put("a/1", "v").await;
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    promote_copy(&clusters).await;
    clusters.standby.put("b/1", "theirs").await;
    clusters.home.put("a/1", "late").await;
    let before = clusters.standby.revision().await;
    let config = clusters.config("one", rules.clone());
    let dry = logical::dry_run(config, clusters.source(), clusters.target()).await;
    let error = clusters.mirror("one", rules.clone()).wait_for_error().await;
    assert!(matches!(error, LogicalError::Promoted { .. }), "{error}");
    assert_eq!(dry.unwrap().refused, Some(error.to_string()));
    assert_eq!(clusters.standby.revision().await, before);
    // The operator follows the advice in the error.
    for key in [
        reserved::checkpoint("one"),
        reserved::logical_promotion(b"one"),
    ] {
        let key = String::from_utf8(key).unwrap();
        assert!(error.to_string().contains(&key), "{error}");
        clusters.standby.delete(&key).await;
    }
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

async fn assert_lease_is_held(to: &TestCluster, source: Source, rules: Rules, state: State) {
    let tasks = TaskGroup::root("mirror");
    let config = MirrorConfig {
        name: "one".to_owned(),
        mode: MirrorMode::Logical(LogicalConfig::new("one", rules, HOLD)),
        lease_hold: HOLD,
    };
    let mirror = Mirror::start(config, source, to.as_standby(), &tasks);
    eventually("the lease is kept", async || {
        let status = mirror.status();
        status.state == state && status.leases_held == 1
    })
    .await;
    stop_tasks(tasks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_or_waiting_mirror_keeps_renewing_its_leases() {
    let mut clusters = Clusters::embedded();
    let was = rules(&[("a/", "x/")], &[]);
    let lease = LeaseId::new(7);
    clusters.home.lease_grant(lease, 600).await.unwrap();
    clusters.home.write(vec![leased_put("a/1", b"v", 7)]).await;
    let mirror = clusters.mirror("one", was.clone());
    clusters.assert_mirrored(&mirror, &was, &[]).await;
    mirror.kill().await;
    let others = rules(&[("b/", "y/")], &[]);
    assert_lease_is_held(&clusters.standby, clusters.source(), others, State::Blocked).await;
    clusters.home = TestCluster::embedded();
    assert_lease_is_held(
        &clusters.standby,
        clusters.source(),
        was.clone(),
        State::Blocked,
    )
    .await;
    let away = clusters.source();
    clusters.home.stop().await;
    assert_lease_is_held(&clusters.standby, away, was, State::Waiting).await;
    clusters.standby.stop().await;
}

/// Mirrors a home, restores it from an older backup, and writes past the mirrored revision.
async fn with_restored_home(rules: &Rules, first: Option<&Topology>) -> Clusters {
    let mut clusters = Clusters::embedded();
    let write = async |side: &TestCluster, from: usize, to: usize| {
        for n in from..to {
            side.put(format!("a/{n}"), "v").await;
        }
    };
    if let Some(record) = first {
        write_topology(&clusters.home, record).await;
    }
    write(&clusters.home, 0, 5).await;
    let backup = clusters.home.backup();
    write(&clusters.home, 5, 10).await;
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, rules, &[]).await;
    mirror.kill().await;
    let lost = std::mem::replace(&mut clusters.home, TestCluster::embedded_on(backup));
    lost.stop().await;
    write(&clusters.home, 20, 40).await;
    clusters
}

async fn write_topology(home: &TestCluster, record: &Topology) {
    let key = KEY;
    home.write(vec![put(key, &record.to_bytes())]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_home_is_refused_even_at_a_higher_revision() {
    let rules = rules(&[("a/", "b/")], &[]);
    let clusters = with_restored_home(&rules, None).await;
    let config = clusters.config("one", rules.clone());
    let dry = logical::dry_run(config, clusters.source(), clusters.target()).await;
    let error = clusters.mirror("one", rules.clone()).wait_for_error().await;
    assert!(matches!(error, LogicalError::HomeChanged { .. }), "{error}");
    assert_eq!(dry.unwrap().refused, Some(error.to_string()));
    assert_eq!(clusters.standby.value("b/7").await.as_deref(), Some("v"));
    // The mirror still refuses after the home has compacted the differing revision.
    let now = clusters.home.revision().await;
    clusters.home.compact(now, true).await.unwrap();
    let again = clusters.mirror("one", rules.clone()).wait_for_error().await;
    assert_eq!(again.to_string(), error.to_string());
    // The operator accepts the loss.
    let key = reserved::checkpoint("one");
    clusters.standby.delete(&key).await;
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    assert_eq!(clusters.standby.value("b/7").await, None);
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_with_lost_writes_triggers_a_copy() {
    let rules = rules(&[("a/", "b/")], &[]);
    let first = Topology::first("us", Revision::new(2), 1, BTreeMap::new());
    let clusters = with_restored_home(&rules, Some(&first)).await;
    // The new home's epoch starts right after the backup's last revision.
    let next = first.successor("eu", Revision::new(8), true);
    write_topology(&clusters.home, &next).await;
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    assert_eq!(clusters.standby.value("b/7").await, None);
    eventually("the checkpoint has the new epoch", async || {
        clusters.standby.checkpoint("one").await.unwrap().epoch == Some(next.epoch)
    })
    .await;
    mirror.kill().await;
    clusters.stop().await;
}

//! Tests that a logical mirror copies the selected prefixes of the home, and then follows the log.
//!
//! The mirror is also killed at random points, and must continue from its checkpoint, the position that it stores on the standby.

use std::time::Duration;

use meridian_home::cluster::WriteOp;
use meridian_keyspace::LeaseId;
use meridian_standby::logical::{self, Limits};

use crate::{
    logical::Clusters,
    support::{TestCluster, delete, eventually, leased_put, newest, put, releases, rules},
};

async fn fill(side: &TestCluster, prefix: &str, keys: usize) {
    let op = |n: usize| put(&format!("{prefix}{n:06}"), format!("value {n}").as_bytes());
    let all: Vec<_> = (0..keys).map(op).collect();
    for some in all.chunks(4000) {
        side.write(some.to_vec()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_writes_only_differences_under_its_targets() {
    for release in releases() {
        let clusters = Clusters::start(release, 1).await;
        fill(&clusters.home, "app/", 20_000).await;
        fill(&clusters.home, "other/", 100).await;
        clusters.home.put("app/x/secret", "not copied").await;
        clusters.standby.put("own", "stays").await;
        clusters.standby.put("copy/x/own", "stays too").await;
        clusters.standby.put("copy/000007", "another value").await;
        clusters.standby.put("copy/000008", "value 8").await;
        clusters.standby.put("copy/zzz", "left over").await;
        let before = clusters.standby.revision().await;
        let rules = rules(&[("app/", "copy/")], &["app/x/"]);
        let mirror = clusters.mirror("one", rules.clone());
        clusters
            .assert_mirrored(&mirror, &rules, &["own", "copy/x/own"])
            .await;
        let now = clusters.standby.all().await;
        let kept = now.iter().find(|r| r.key() == b"copy/000008").unwrap();
        assert!(
            kept.mod_revision() <= before,
            "an equal key was written again"
        );
        mirror.kill().await;
        clusters.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeatedly_killed_copy_completes() {
    let clusters = Clusters::start(newest(), 1).await;
    fill(&clusters.home, "app/", 20_000).await;
    fill(&clusters.standby, "copy/app/x", 5_000).await;
    let rules = rules(&[("", "copy/")], &[]);
    let mut config = clusters.config("one", rules.clone());
    config.limits = Limits {
        ops: 100,
        ..Limits::default()
    };
    let mut last = 0;
    for round in 0..10u64 {
        let mirror = clusters.mirror_with(config.clone());
        // Kill the mirror at a random point after its first writes.
        eventually("it writes", async || {
            let now = clusters.standby.revision().await.get();
            now > last + 2 + round as i64 * 3 || mirror.tracker.status().mirrored_revision > 0
        })
        .await;
        tokio::time::sleep(Duration::from_micros(fastrand::u64(0..5000))).await;
        mirror.kill().await;
        clusters.home.delete(format!("app/{round:06}")).await;
        clusters.home.put(format!("app/new{round}"), "new").await;
        last = clusters.standby.revision().await.get();
    }
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deletes_during_an_outage_are_mirrored_even_after_compaction() {
    let clusters = Clusters::start(newest(), 1).await;
    fill(&clusters.home, "app/", 3_000).await;
    let rules = rules(&[("app/", "app/")], &[]);
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    for is_compacted in [false, true] {
        let mirror = clusters.mirror("one", rules.clone());
        clusters.assert_mirrored(&mirror, &rules, &[]).await;
        mirror.kill().await;
        let at = clusters
            .standby
            .checkpoint("one")
            .await
            .unwrap()
            .home_revision;
        let deletes = (0..500).map(|n| {
            let n = 2 * n + i32::from(is_compacted);
            delete(&format!("app/{n:06}"))
        });
        clusters.home.write(deletes.collect()).await;
        clusters.home.put("app/new", "new").await;
        let now = clusters.home.put("app/changed", "changed").await;
        if is_compacted {
            clusters.home.compact(now, true).await.unwrap();
        }
        let mirror = clusters.mirror("one", rules.clone());
        clusters.assert_mirrored(&mirror, &rules, &[]).await;
        let then = clusters.standby.checkpoint("one").await.unwrap();
        assert!(then.home_revision > at);
        mirror.kill().await;
    }
    drop(mirror);
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_reports_changes_without_writing() {
    let clusters = Clusters::start(newest(), 1).await;
    fill(&clusters.home, "app/", 30).await;
    clusters.standby.put("copy/000001", "value 1").await;
    clusters.standby.put("copy/000002", "another").await;
    clusters.standby.put("copy/zzz", "left over").await;
    let before = clusters.standby.revision().await;
    let rules = rules(&[("app/", "copy/")], &[]);
    let config = clusters.config("one", rules.clone());
    let source = clusters.source();
    let target = clusters.target();
    let report = logical::dry_run(config, source, target).await.unwrap();
    assert_eq!((report.equal, report.created.count), (1, 28));
    assert_eq!(report.changed.first, ["copy/000002"]);
    assert_eq!(report.deleted.first, ["copy/zzz"]);
    assert_eq!((report.follows_from, report.refused), (None, None));
    assert_eq!(clusters.standby.revision().await, before);
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    let config = clusters.config("one", rules);
    let source = clusters.source();
    let target = clusters.target();
    let report = logical::dry_run(config, source, target).await.unwrap();
    assert_eq!(
        report.follows_from,
        Some(clusters.home.revision().await.get() + 1)
    );
    assert_eq!((report.equal, report.bytes), (30, 0));
    clusters.stop().await;
}

async fn random_write(home: &TestCluster, step: usize) {
    let key = |n: usize| format!("{}/{}", ["app", "other"][n % 2], n % 23);
    let value = vec![b'v'; fastrand::usize(0..200)];
    let mut ops: Vec<WriteOp> = vec![];
    for n in 0..fastrand::usize(1..12) {
        let key = key(step + 7 * n);
        if ops.iter().any(|op| op.key() == key.as_bytes()) {
            continue;
        }
        ops.push(match fastrand::u8(0..4) {
            0 => delete(&key),
            1 => leased_put(&key, &value, 77),
            _ => put(&key, &value),
        });
    }
    home.write(ops).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_mirror_resumes_from_its_checkpoint() {
    let clusters = Clusters::start(newest(), 1).await;
    clusters
        .home
        .lease_grant(LeaseId::new(77), 600)
        .await
        .unwrap();
    let rules = rules(&[("app/", "copy/")], &[]);
    let mut config = clusters.config("one", rules.clone());
    config.limits.ops = 20;
    let mut mirror = clusters.mirror_with(config.clone());
    for step in 0..1500 {
        random_write(&clusters.home, step).await;
        if fastrand::u8(..) < 4 {
            mirror.kill().await;
            mirror = clusters.mirror_with(config.clone());
        }
        if step % 300 == 299 {
            clusters.assert_mirrored(&mirror, &rules, &[]).await;
        }
    }
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_keep_their_leases_and_end_with_them() {
    let clusters = Clusters::start(newest(), 1).await;
    let home = &clusters.home;
    let standby = &clusters.standby;
    home.lease_grant(LeaseId::new(1234), 60).await.unwrap();
    clusters
        .home
        .write(vec![leased_put("app/leased", b"v", 1234)])
        .await;
    let rules = rules(&[("app/", "copy/")], &[]);
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    home.lease_grant(LeaseId::new(5678), 60).await.unwrap();
    clusters
        .home
        .write(vec![leased_put("app/later", b"v", 5678)])
        .await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    let lease = standby
        .lease_time_to_live(LeaseId::new(5678), true)
        .await
        .unwrap();
    let lease = lease.unwrap();
    assert_eq!(lease.keys, [b"copy/later".to_vec()]);
    assert!(lease.granted_ttl > 3600);
    for id in [1234, 5678] {
        home.lease_revoke(LeaseId::new(id)).await.unwrap();
    }
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    assert_eq!(clusters.standby.value("copy/later").await, None);
    eventually("the lease is swept", async || {
        let left = standby.lease_time_to_live(LeaseId::new(5678), false).await;
        left.unwrap().is_none()
    })
    .await;
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revision_larger_than_a_request_is_split() {
    let clusters = Clusters::start(newest(), 1).await;
    let rules = rules(
        &[("", "a/rather/long/prefix/that/makes/requests/larger/")],
        &[],
    );
    let mirror = clusters.mirror("one", rules.clone());
    // These operations fit into one request at the home, but not with the longer prefix on the standby.
    let op = |n: usize| put(&format!("k{n:05}"), &[b'v'; 30]);
    for from in [0, 14_000] {
        clusters
            .home
            .write((from..from + 14_000).map(op).collect())
            .await;
    }
    clusters.home.put("largest", "v".repeat(1_400_000)).await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    // This is one request at the home, but 28,000 deletes for the mirror.
    let all = WriteOp::DeleteRange {
        key: "k".into(),
        end: "l".into(),
    };
    clusters.home.write(vec![all]).await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    assert_eq!(clusters.standby.all().await.len(), 1);
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_advances_periodically_past_unmirrored_revisions() {
    let clusters = Clusters::start(newest(), 1).await;
    let rules = rules(&[("app/", "app/")], &[]);
    let mirror = clusters.mirror("one", rules.clone());
    clusters.home.put("app/1", "v").await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    let before = clusters.standby.revision().await;
    for n in 0..50 {
        clusters.home.put(format!("other/{n}"), "v").await;
    }
    let now = clusters.home.revision().await;
    mirror.wait_for_revision(now).await;
    assert_eq!(clusters.standby.revision().await, before);
    eventually("the checkpoint follows", async || {
        clusters
            .standby
            .checkpoint("one")
            .await
            .unwrap()
            .home_revision
            == now.get()
    })
    .await;
    assert_eq!(clusters.standby.revision().await, before.next());
    mirror.kill().await;
    clusters.stop().await;
}

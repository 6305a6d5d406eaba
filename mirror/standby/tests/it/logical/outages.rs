//! Tests a logical mirror, which copies selected prefixes into another cluster, under outages and request limits of either cluster.
//!
//! The mirror must apply each write exactly once. After an outage in which leases may have expired, it must copy the keys again.

use std::time::Duration;

use meridian_standby::{
    leases::{Hold, LOGICAL_MARKER, marker_ttl},
    logical::LogicalConfig,
    status::State,
};
use meridian_testkit::Etcd;
use tokio::time::Instant;

use crate::{
    faults::MutingProxy,
    logical::Clusters,
    support::{delete, eventually, newest, put, rules},
};

#[tokio::test(flavor = "multi_thread")]
async fn mirror_survives_the_loss_of_the_standbys_leader() {
    let mut clusters = Clusters::start(newest(), 3).await;
    clusters
        .standby
        .reconnect(clusters.standby.endpoints())
        .await;
    let rules = rules(&[("app/", "copy/")], &[]);
    let mirror = clusters.mirror("one", rules.clone());
    clusters.home.put("app/0", "v").await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    for round in 0..2 {
        let leader = leader(&clusters).await;
        for n in 0..200 {
            clusters
                .home
                .put(format!("app/{n}"), format!("{round}"))
                .await;
            if n == 50 {
                clusters.standby.process().kill(leader);
            }
        }
        clusters.assert_mirrored(&mirror, &rules, &[]).await;
        clusters.standby.process().restart(leader).unwrap();
    }
    mirror.kill().await;
    clusters.stop().await;
}

async fn leader(clusters: &Clusters) -> usize {
    let mut found = None;
    eventually("there is a leader", async || {
        let Ok(members) = clusters.standby.members().await else {
            return false;
        };
        let Ok(status) = clusters.standby.status().await else {
            return false;
        };
        let leader = members.iter().find(|m| Some(m.id) == status.leader);
        let urls = leader.map(|m| m.client_urls.clone()).unwrap_or_default();
        found = clusters
            .standby
            .endpoints()
            .iter()
            .position(|url| urls.contains(url));
        found.is_some()
    })
    .await;
    found.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn write_with_a_lost_response_is_applied_once() {
    let mut clusters = Clusters::start(newest(), 1).await;
    let direct = clusters.standby.cluster.clone();
    let proxy = MutingProxy::to(&clusters.standby.endpoints()[0]).await;
    clusters.standby.reconnect(vec![proxy.url.clone()]).await;
    let rules = rules(&[("app/", "copy/")], &[]);
    let mirror = clusters.mirror("one", rules.clone());
    clusters.home.put("app/0", "v").await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    for round in 0..2 {
        let before = direct.read_index().await.unwrap().revision;
        proxy.mute();
        clusters.home.put("app/1", format!("{round}")).await;
        mirror.wait_for_state(State::Waiting).await;
        // The write was committed, but the mirror has no response.
        let now = direct.read_index().await.unwrap().revision;
        assert_eq!(now, before.next());
        proxy.unmute();
        clusters.assert_mirrored(&mirror, &rules, &[]).await;
        assert_eq!(clusters.standby.revision().await, now);
    }
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_waits_for_a_frozen_standby() {
    let mut clusters = Clusters::start(newest(), 1).await;
    clusters
        .standby
        .reconnect(clusters.standby.endpoints())
        .await;
    let rules = rules(&[("app/", "copy/")], &[]);
    let mirror = clusters.mirror("one", rules.clone());
    clusters.home.put("app/0", "v").await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    for round in 0..2 {
        clusters.standby.process().pause(0).unwrap();
        for n in 0..100 {
            let value = vec![b'v'; 100 * round];
            clusters
                .home
                .write(vec![put(&format!("app/{n}"), &value)])
                .await;
        }
        mirror.wait_for_state(State::Waiting).await;
        clusters.standby.process().resume(0).unwrap();
        clusters.assert_mirrored(&mirror, &rules, &[]).await;
    }
    assert_eq!(mirror.tracker.status().state, State::Following);
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn low_request_limit_shrinks_batches_and_blocks_only_on_a_large_value() {
    let mut clusters = Clusters::start(newest(), 1).await;
    let restart_with = |etcd: &mut Etcd, flag: &str| {
        etcd.kill(0);
        etcd.add_flag(flag);
        etcd.restart(0).unwrap();
    };
    restart_with(clusters.standby.process(), "--max-request-bytes=200000");
    let rules = rules(&[("app/", "copy/")], &[]);
    let many = |n| put(&format!("app/{n}"), &[b'v'; 10_000]);
    clusters.home.write((0..100).map(many).collect()).await;
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    let many = |n| put(&format!("app/{n}"), &[b'w'; 10_000]);
    clusters.home.write((0..100).map(many).collect()).await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    clusters.home.put("app/large", "v".repeat(1_000_000)).await;
    mirror.wait_for_state(State::Blocked).await;
    let message = mirror.tracker.status().reason;
    assert!(message.contains("--max-request-bytes="), "{message}");
    restart_with(clusters.standby.process(), "--max-request-bytes=1500000");
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_waits_for_a_stopped_home() {
    let mut clusters = Clusters::start(newest(), 1).await;
    let rules = rules(&[("app/", "copy/")], &[]);
    let mirror = clusters.mirror("one", rules.clone());
    clusters.home.put("app/0", "v").await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    clusters.home.process().kill(0);
    mirror.wait_for_state(State::Waiting).await;
    clusters.home.process().restart(0).unwrap();
    eventually("the home is back", async || {
        clusters.home.read_index().await.is_ok()
    })
    .await;
    clusters.home.put("app/1", "v").await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

/// The *hold* is the extra TTL of the standby's leases. After a longer outage, leases may have expired there and deleted their keys.
#[tokio::test(flavor = "multi_thread")]
async fn standby_outage_longer_than_the_hold_triggers_a_copy() {
    let mut clusters = Clusters::start(newest(), 1).await;
    let direct = clusters.standby.cluster.clone();
    let proxy = MutingProxy::to(&clusters.standby.endpoints()[0]).await;
    clusters.standby.reconnect(vec![proxy.url.clone()]).await;
    let rules = rules(&[("app/", "copy/")], &[]);
    let hold = Duration::from_secs(3);
    let config = LogicalConfig {
        stale_after: hold,
        ..clusters.config("one", rules.clone())
    };
    let mirror = clusters.mirror_with(config);
    clusters.home.put("app/0", "v").await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    proxy.mute();
    let since = Instant::now();
    clusters.home.put("app/1", "v").await;
    mirror.wait_for_state(State::Waiting).await;
    // Simulates an expired lease.
    direct.transact(&[], &[delete("copy/0")]).await.unwrap();
    eventually("the hold is over", async || since.elapsed() > 2 * hold).await;
    proxy.unmute();
    eventually("the key is back", async || {
        clusters.standby.value("copy/0").await.is_some()
    })
    .await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

/// The standby records its hold in the TTL of a reserved lease, `LOGICAL_MARKER`.
#[tokio::test(flavor = "multi_thread")]
async fn standbys_shorter_hold_overrides_the_configured_one() {
    let clusters = Clusters::embedded();
    let hold = Hold::of_seconds(2);
    let marked = clusters
        .standby
        .lease_grant(LOGICAL_MARKER, marker_ttl(hold));
    marked.await.unwrap();
    let rules = rules(&[("app/", "copy/")], &[]);
    let mirror = clusters.mirror("one", rules.clone());
    clusters.home.put("app/0", "v").await;
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    // Simulates an expired lease.
    clusters.standby.delete("copy/0").await;
    let since = Instant::now();
    eventually("the hold is over", async || {
        since.elapsed() > 2 * hold.duration()
    })
    .await;
    let mirror = clusters.mirror("one", rules.clone());
    clusters.assert_mirrored(&mirror, &rules, &[]).await;
    mirror.kill().await;
    clusters.stop().await;
}

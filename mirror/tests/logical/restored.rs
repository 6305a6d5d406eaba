//! A home that falls back in place: restored from a backup, or failed over with a loss. Its cluster id
//! stays, and its revisions are soon beyond those that the standby has.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;
use meridian_mirror::{
    logical::{self, LogicalError, Rules},
    reserved,
};
use meridian_revlog::topology::{KEY, Topology};

use super::world::{Side, World, eventually, put, rules};

/// A home that was copied, fell back to a backup of before and was written to until it was beyond what
/// was copied; the standby has keys that it lost, and lacks some that it has.
async fn fallen_back(rules: &Rules, first: Option<&Topology>) -> World {
    let mut world = World::embedded().await;
    let write = async |side: &Side, from: usize, to: usize| {
        for n in from..to {
            side.put(&format!("a/{n}"), "v").await;
        }
    };
    if let Some(record) = first {
        tell(&world.home, record).await;
    }
    write(&world.home, 0, 5).await;
    let (home, backup) = world.home.backed_up().await;
    world.home = home;
    write(&world.home, 5, 10).await;
    let mirror = world.mirror("one", rules.clone());
    world.equal(&mirror, rules, &[]).await;
    mirror.kill().await;
    let lost = std::mem::replace(&mut world.home, Side::embedded_in(backup));
    lost.stop().await;
    write(&world.home, 20, 40).await;
    world
}

async fn tell(home: &Side, record: &Topology) {
    let key = std::str::from_utf8(KEY).unwrap();
    home.write(vec![put(key, &record.to_bytes())]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_home_is_not_followed_though_it_is_beyond_what_was_copied() {
    let rules = rules(&[("a/", "b/")], &[]);
    let world = fallen_back(&rules, None).await;
    let config = world.config("one", rules.clone());
    let dry = logical::dry_run(config, world.source(), world.target()).await;
    let error = world.mirror("one", rules.clone()).ends().await;
    assert!(matches!(error, LogicalError::HomeChanged { .. }), "{error}");
    assert_eq!(dry.unwrap().refused, Some(error.to_string()));
    assert_eq!(world.standby.value("b/7").await.as_deref(), Some("v"));
    // Nor once nobody can tell any more.
    let now = world.home.revision().await;
    world.home.cluster.compact(now, true).await.unwrap();
    let again = world.mirror("one", rules.clone()).ends().await;
    assert_eq!(again.to_string(), error.to_string());
    // Somebody decides that the keys may go.
    let key = String::from_utf8(reserved::checkpoint("one")).unwrap();
    world.standby.delete(&key).await;
    let mirror = world.mirror("one", rules.clone());
    world.equal(&mirror, &rules, &[]).await;
    assert_eq!(world.standby.value("b/7").await, None);
    mirror.kill().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_failover_with_a_loss_the_standby_is_compared() {
    let rules = rules(&[("a/", "b/")], &[]);
    let first = Topology::first("us", Revision::new(2), 1, BTreeMap::new());
    let world = fallen_back(&rules, Some(&first)).await;
    // The next home took over at the revision after the backup's last.
    let next = first.successor("eu", Revision::new(8), true);
    tell(&world.home, &next).await;
    let mirror = world.mirror("one", rules.clone());
    world.equal(&mirror, &rules, &[]).await;
    assert_eq!(world.standby.value("b/7").await, None);
    eventually("the checkpoint tells the epoch", async || {
        world.standby.checkpoint("one").await.unwrap().epoch == Some(next.epoch)
    })
    .await;
    mirror.kill().await;
    world.stop().await;
}

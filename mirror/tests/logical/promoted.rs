//! What was copied, promoted, or held while the mirror is refused: it is not written over, nor does it expire.

use meridian_keyspace::{KeyRange, LeaseId};
use meridian_mirror::{
    Mirror, MirrorConfig, MirrorMode, Source, Standby,
    logical::{self, LogicalConfig, LogicalError, Rules},
    promote::{self, LogicalScope, PromoteOptions},
    reserved,
    status::State,
};
use meridian_runtime::TaskGroup;

use super::world::{HOLD, LIMIT, Side, World, eventually, put_with, rules};

/// Promotes what mirror `one` copied to `b/`.
async fn promote_copy(world: &World) {
    let options = PromoteOptions {
        logical: Some(LogicalScope {
            mirror: "one".to_owned(),
            within: vec![KeyRange::from_wire(b"b/", b"b0")],
        }),
        hold: Some(HOLD),
        ..PromoteOptions::default()
    };
    let promoted = promote::run(&world.standby.cluster, &options, &|_| {}).await;
    promoted.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_that_was_not_stopped_ends_when_its_copy_is_promoted() {
    let world = World::embedded().await;
    let rules = rules(&[("a/", "b/")], &[]);
    world.home.put("a/1", "v").await;
    let mirror = world.mirror("one", rules.clone());
    world.equal(&mirror, &rules, &[]).await;
    promote_copy(&world).await;
    let error = mirror.ends().await;
    assert!(matches!(error, LogicalError::Promoted { .. }), "{error}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_that_is_started_again_leaves_what_was_promoted_alone() {
    let world = World::embedded().await;
    let rules = rules(&[("a/", "b/")], &[]);
    world.home.put("a/1", "v").await;
    let mirror = world.mirror("one", rules.clone());
    world.equal(&mirror, &rules, &[]).await;
    mirror.kill().await;
    promote_copy(&world).await;
    world.standby.put("b/1", "theirs").await;
    // The old home comes back, and the unit with it.
    world.home.put("a/1", "late").await;
    let before = world.standby.revision().await;
    let config = world.config("one", rules.clone());
    let dry = logical::dry_run(config, world.source(), world.target()).await;
    let error = world.mirror("one", rules.clone()).ends().await;
    assert!(matches!(error, LogicalError::Promoted { .. }), "{error}");
    assert_eq!(dry.unwrap().refused, Some(error.to_string()));
    assert_eq!(world.standby.revision().await, before);
    // Somebody decides that it is a copy again.
    for key in [reserved::checkpoint("one"), reserved::promotion_of(b"one")] {
        let key = String::from_utf8(key).unwrap();
        assert!(error.to_string().contains(&key), "{error}");
        world.standby.delete(&key).await;
    }
    let mirror = world.mirror("one", rules.clone());
    world.equal(&mirror, &rules, &[]).await;
    mirror.kill().await;
    world.stop().await;
}

/// Starts a mirror that cannot go on, and waits until it keeps the copy's one lease all the same.
async fn is_kept(to: &Side, source: Source, rules: Rules, stands: State) {
    let tasks = TaskGroup::root("mirror");
    let config = MirrorConfig {
        name: "one".to_owned(),
        mode: MirrorMode::Logical(LogicalConfig::new("one", rules, HOLD)),
        lease_hold: HOLD,
    };
    let standby = Standby {
        cluster: to.cluster.clone(),
        members: vec![],
    };
    let mirror = Mirror::start(config, source, standby, &tasks);
    eventually("the lease is kept", async || {
        let status = mirror.status();
        status.state == stands && status.leases_held == 1
    })
    .await;
    assert!(tasks.stop(LIMIT).await.is_clean());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_that_cannot_go_on_keeps_the_leases_of_what_it_copied() {
    let mut world = World::embedded().await;
    let was = rules(&[("a/", "x/")], &[]);
    let lease = LeaseId::new(7);
    world.home.cluster.lease_grant(lease, 600).await.unwrap();
    world.home.write(vec![put_with("a/1", b"v", 7)]).await;
    let mirror = world.mirror("one", was.clone());
    world.equal(&mirror, &was, &[]).await;
    mirror.kill().await;
    let others = rules(&[("b/", "y/")], &[]);
    is_kept(&world.standby, world.source(), others, State::Blocked).await;
    // A home that was begun anew does not have it.
    let World { home, standby } = World::embedded().await;
    let lost = std::mem::replace(&mut world.home, home);
    is_kept(&world.standby, world.source(), was.clone(), State::Blocked).await;
    // Nor does one that is away tell anything.
    let away = world.source();
    world.home.stop().await;
    is_kept(&world.standby, away, was, State::Waiting).await;
    lost.stop().await;
    standby.stop().await;
    world.standby.stop().await;
}

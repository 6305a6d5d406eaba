//! Several mirrors into one standby, wanted and by mistake, and changed rules.

use std::time::Duration;

use meridian_keyspace::LeaseId;
use meridian_mirror::{
    Mirror, MirrorConfig, MirrorMode,
    leases::LOGICAL_MARKER,
    logical::{self, LogicalError},
    reserved,
    status::State,
};
use meridian_runtime::TaskGroup;

use super::{
    etcd::binaries,
    world::{LIMIT, World, delete, eventually, put_with, rules},
};

#[tokio::test(flavor = "multi_thread")]
async fn of_two_mirrors_of_one_name_the_one_started_later_goes_on() {
    for binary in binaries() {
        let world = World::start(&binary, 1).await;
        let rules = rules(&[("app/", "copy/")], &[]);
        let first = world.mirror("one", rules.clone());
        world.home.put("app/1", "v").await;
        world.equal(&first, &rules, &[]).await;
        let second = world.mirror("one", rules.clone());
        world.home.put("app/2", "v").await;
        world.equal(&second, &rules, &[]).await;
        world.home.put("app/3", "v").await;
        let board = first.board.clone();
        let error = first.ends().await;
        assert!(matches!(error, LogicalError::TakenOver { .. }), "{error}");
        assert_eq!(board.status().state, State::Blocked);
        for n in 4..200 {
            world.home.put(&format!("app/{n}"), "v").await;
        }
        world.equal(&second, &rules, &[]).await;
        second.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_names_write_beside_each_other_but_not_over_each_other() {
    for binary in binaries() {
        let world = World::start(&binary, 1).await;
        for n in 0..20 {
            world.home.put(&format!("a/{n}"), "v").await;
            world.home.put(&format!("b/{n}"), "v").await;
        }
        let (left, right) = (rules(&[("a/", "x/a/")], &[]), rules(&[("b/", "x/b/")], &[]));
        let one = world.mirror("left", left.clone());
        one.reaches(world.home.revision().await).await;
        let two = world.mirror("right", right.clone());
        world.home.write(vec![delete("a/1"), delete("b/2")]).await;
        let now = world.home.put("a/new", "v").await;
        one.reaches(now).await;
        two.reaches(now).await;
        let count = |prefix: &'static [u8]| {
            let all = world.standby.all();
            async move {
                all.await
                    .iter()
                    .filter(|r| r.key().starts_with(prefix))
                    .count()
            }
        };
        assert_eq!((count(b"x/a/").await, count(b"x/b/").await), (20, 19));
        let over = world.mirror("over", rules(&[("a/", "x/")], &[]));
        let error = over.ends().await;
        assert!(matches!(error, LogicalError::Overlap { .. }), "{error}");
        assert_eq!(count(b"x/").await, 39);
        one.kill().await;
        two.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_rules_are_refused_until_the_checkpoint_is_deleted() {
    for binary in binaries() {
        let world = World::start(&binary, 1).await;
        world.home.put("a/1", "v").await;
        world.home.put("b/1", "v").await;
        let (was, now) = (rules(&[("a/", "x/")], &[]), rules(&[("b/", "x/")], &[]));
        let mirror = world.mirror("one", was.clone());
        world.equal(&mirror, &was, &[]).await;
        mirror.kill().await;
        let config = world.config("one", now.clone());
        let dry = logical::dry_run(config, world.source(), world.target())
            .await
            .unwrap();
        let error = world.mirror("one", now.clone()).ends().await;
        assert!(
            matches!(error, LogicalError::RulesChanged { .. }),
            "{error}"
        );
        assert_eq!(dry.refused, Some(error.to_string()));
        let key = String::from_utf8(reserved::checkpoint("one")).unwrap();
        world.standby.delete(&key).await;
        let mirror = world.mirror("one", now.clone());
        world.equal(&mirror, &now, &[]).await;
        // And under a running mirror: it begins by comparing.
        world.standby.write(vec![delete(&key), delete("x/1")]).await;
        world.home.put("b/2", "v").await;
        world.equal(&mirror, &now, &[]).await;
        mirror.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_that_was_refused_goes_on_once_that_is_mended() {
    let world = World::embedded().await;
    let at = world.home.put("b/1", "v").await;
    let first = world.mirror("one", rules(&[("a/", "x/")], &[]));
    first.reaches(at).await;
    first.kill().await;
    let tasks = TaskGroup::root("mirror");
    let config = MirrorConfig {
        name: "one".to_owned(),
        mode: MirrorMode::Logical(world.config("one", rules(&[("b/", "x/")], &[]))),
        lease_hold: Duration::from_secs(600),
    };
    let mirror = Mirror::start(config, world.source(), world.target(), &tasks);
    eventually("changed rules are refused", async || {
        mirror.status().state == State::Blocked
    })
    .await;
    let key = String::from_utf8(reserved::checkpoint("one")).unwrap();
    world.standby.delete(&key).await;
    eventually("it begins by comparing", async || {
        world.standby.value("x/1").await.is_some()
    })
    .await;
    assert!(tasks.stop(LIMIT).await.is_clean());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_not_mirrored_into_itself() {
    for binary in binaries() {
        let mut world = World::start(&binary, 1).await;
        world.standby.cluster = world.home.cluster.clone();
        let (lease, marker) = (LeaseId::new(7), LOGICAL_MARKER);
        world.home.cluster.lease_grant(lease, 3).await.unwrap();
        world.home.write(vec![put_with("a/1", b"v", 7)]).await;
        let tasks = TaskGroup::root("mirror");
        let config = MirrorConfig {
            name: "one".to_owned(),
            mode: MirrorMode::Logical(world.config("one", rules(&[("a/", "b/")], &[]))),
            lease_hold: Duration::from_secs(600),
        };
        let mirror = Mirror::start(config, world.source(), world.target(), &tasks);
        eventually("it is refused", async || {
            mirror.status().state == State::Blocked
        })
        .await;
        let told = mirror.status().reason;
        assert!(told.contains("the home itself"), "{told}");
        eventually("the home's leases end as they should", async || {
            world.home.value("a/1").await.is_none()
        })
        .await;
        let marked = world.home.cluster.lease_time_to_live(marker, false).await;
        assert_eq!(marked.unwrap(), None);
        assert!(tasks.stop(LIMIT).await.is_clean());
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_home_that_was_begun_anew_takes_nothing_from_the_standby() {
    let mut world = World::embedded().await;
    let rules = rules(&[("a/", "b/")], &[]);
    for n in 0..3 {
        world.home.put(&format!("a/{n}"), "v").await;
    }
    let mirror = world.mirror("one", rules.clone());
    world.equal(&mirror, &rules, &[]).await;
    mirror.kill().await;
    let World { home, standby } = World::embedded().await;
    let lost = std::mem::replace(&mut world.home, home);
    let config = world.config("one", rules.clone());
    let dry = logical::dry_run(config, world.source(), world.target()).await;
    let dry = dry.unwrap();
    let error = world.mirror("one", rules.clone()).ends().await;
    assert!(matches!(error, LogicalError::HomeChanged { .. }), "{error}");
    assert_eq!(dry.refused, Some(error.to_string()));
    assert_eq!(dry.deleted.count, 3, "it is told what would go");
    assert_eq!(world.standby.value("b/2").await.as_deref(), Some("v"));
    // Somebody decides that it may.
    let key = String::from_utf8(reserved::checkpoint("one")).unwrap();
    world.standby.delete(&key).await;
    let mirror = world.mirror("one", rules.clone());
    world.equal(&mirror, &rules, &[]).await;
    mirror.kill().await;
    let unused = World {
        home: lost,
        standby,
    };
    unused.stop().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_reserved_keys_on_the_target_do_not_stop_the_mirror() {
    for binary in binaries().into_iter().take(1) {
        let world = World::start(&binary, 1).await;
        let damage = async || {
            for key in ["logical/one", "logical/two", "promoted/one", "promotion"] {
                world
                    .standby
                    .put(&format!("meridian/v1/mirror/{key}"), "{")
                    .await;
            }
        };
        let rules = rules(&[("a/", "x/")], &[]);
        damage().await;
        world.home.put("a/1", "v").await;
        let mirror = world.mirror("one", rules.clone());
        world.equal(&mirror, &rules, &[]).await;
        damage().await;
        world.home.put("a/2", "v").await;
        world.equal(&mirror, &rules, &[]).await;
        mirror.kill().await;
        world.stop().await;
    }
}

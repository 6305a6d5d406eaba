//! A standby that loses its leader, or does not answer while it does the work all the same.

use std::time::{Duration, Instant};

use meridian_home::cluster::{WriteOp, Step};
use meridian_mirror::{
    leases::{LOGICAL_MARKER, Hold, marker_ttl},
    logical::LogicalConfig,
    status::State,
};

use super::{
    etcd::binaries,
    mute::Way,
    world::{World, eventually, put, rules},
};

#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_the_standbys_leader_is_passed_over() {
    for binary in binaries() {
        let mut world = World::start(&binary, 3).await;
        let rules = rules(&[("app/", "copy/")], &[]);
        let mirror = world.mirror("one", rules.clone());
        world.home.put("app/0", "v").await;
        world.equal(&mirror, &rules, &[]).await;
        for round in 0..3 {
            let leader = leader(&world).await;
            for n in 0..200 {
                world
                    .home
                    .put(&format!("app/{n}"), &format!("{round}"))
                    .await;
                if n == 50 {
                    world.standby.members[leader].kill();
                }
            }
            world.equal(&mirror, &rules, &[]).await;
            world.standby.members[leader].start_again();
        }
        mirror.kill().await;
        world.stop().await;
    }
}

/// Which member leads, by asking each for itself.
async fn leader(world: &World) -> usize {
    let mut found = None;
    eventually("there is a leader", async || {
        let Ok(members) = world.standby.cluster.members().await else {
            return false;
        };
        let Ok(status) = world.standby.cluster.status().await else {
            return false;
        };
        let leads = members.iter().find(|m| Some(m.id) == status.leader);
        let urls = leads.map(|m| m.client_urls.clone()).unwrap_or_default();
        let all = &world.standby.members;
        found = all.iter().position(|m| urls.contains(&m.url));
        found.is_some()
    })
    .await;
    found.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fold_that_is_done_and_whose_answer_is_lost_is_not_done_again() {
    for binary in binaries() {
        let mut world = World::start(&binary, 1).await;
        let direct = world.standby.cluster.clone();
        let way = Way::to(&world.standby.members[0].url).await;
        world.standby.go_by(&way).await;
        let rules = rules(&[("app/", "copy/")], &[]);
        let mirror = world.mirror("one", rules.clone());
        world.home.put("app/0", "v").await;
        world.equal(&mirror, &rules, &[]).await;
        for round in 0..2 {
            let before = direct.home().read_index(meridian_home::ReadIndex::Anonymous).await.unwrap().revision;
            way.mute();
            world.home.put("app/1", &format!("{round}")).await;
            mirror.shows(State::Waiting).await;
            // It is there, which the mirror does not know.
            let now = direct.home().read_index(meridian_home::ReadIndex::Anonymous).await.unwrap().revision;
            assert_eq!(now, before.next());
            way.unmute();
            world.equal(&mirror, &rules, &[]).await;
            assert_eq!(world.standby.revision().await, now);
        }
        mirror.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_stands_still_is_waited_for() {
    for binary in binaries() {
        let world = World::start(&binary, 1).await;
        let rules = rules(&[("app/", "copy/")], &[]);
        let mirror = world.mirror("one", rules.clone());
        world.home.put("app/0", "v").await;
        world.equal(&mirror, &rules, &[]).await;
        for round in 0..3 {
            world.standby.members[0].signal("-STOP");
            for n in 0..100 {
                let value = vec![b'v'; 100 * round];
                world
                    .home
                    .write(vec![put(&format!("app/{n}"), &value)])
                    .await;
            }
            mirror.shows(State::Waiting).await;
            tokio::time::sleep(Duration::from_millis(fastrand::u64(0..300))).await;
            world.standby.members[0].signal("-CONT");
            world.equal(&mirror, &rules, &[]).await;
        }
        assert_eq!(mirror.board.status().state, State::Following);
        mirror.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_takes_less_gets_smaller_folds_and_names_the_flag_for_one_value() {
    for binary in binaries() {
        let mut world = World::start(&binary, 1).await;
        let standby = &mut world.standby.members[0];
        standby.kill();
        standby.set_flag("--max-request-bytes=200000");
        standby.start_again();
        let rules = rules(&[("app/", "copy/")], &[]);
        let many = |n| put(&format!("app/{n}"), &[b'v'; 10_000]);
        world.home.write((0..100).map(many).collect()).await;
        let mirror = world.mirror("one", rules.clone());
        world.equal(&mirror, &rules, &[]).await;
        let many = |n| put(&format!("app/{n}"), &[b'w'; 10_000]);
        world.home.write((0..100).map(many).collect()).await;
        world.equal(&mirror, &rules, &[]).await;
        world.home.put("app/large", &"v".repeat(1_000_000)).await;
        mirror.shows(State::Blocked).await;
        let told = mirror.board.status().reason;
        assert!(told.contains("--max-request-bytes="), "{told}");
        let standby = &mut world.standby.members[0];
        standby.kill();
        standby.set_flag("--max-request-bytes=1500000");
        standby.start_again();
        world.equal(&mirror, &rules, &[]).await;
        mirror.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_home_that_is_away_is_waited_for() {
    for binary in binaries() {
        let mut world = World::start(&binary, 1).await;
        let rules = rules(&[("app/", "copy/")], &[]);
        let mirror = world.mirror("one", rules.clone());
        world.home.put("app/0", "v").await;
        world.equal(&mirror, &rules, &[]).await;
        world.home.members[0].kill();
        mirror.shows(State::Waiting).await;
        world.home.members[0].start_again();
        eventually("the home is back", async || {
            world.home.cluster.home().read_index(meridian_home::ReadIndex::Anonymous).await.is_ok()
        })
        .await;
        world.home.put("app/1", "v").await;
        world.equal(&mirror, &rules, &[]).await;
        mirror.kill().await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_was_away_for_longer_than_leases_are_held_is_compared() {
    let Some(binary) = binaries().pop() else {
        return;
    };
    let mut world = World::start(&binary, 1).await;
    let direct = world.standby.cluster.clone();
    let way = Way::to(&world.standby.members[0].url).await;
    world.standby.go_by(&way).await;
    let rules = rules(&[("app/", "copy/")], &[]);
    let hold = Duration::from_secs(3);
    let config = LogicalConfig {
        stale_after: hold,
        ..world.config("one", rules.clone())
    };
    let mirror = world.mirror_with(config);
    world.home.put("app/0", "v").await;
    world.equal(&mirror, &rules, &[]).await;
    way.mute();
    let since = Instant::now();
    world.home.put("app/1", "v").await;
    mirror.shows(State::Waiting).await;
    // As when its lease ends there.
    let gone = WriteOp::Delete {
        key: "copy/0".into(),
    };
    let step = Step {
        expect: vec![],
        ops: vec![gone],
    };
    direct.step(&[&step]).await.unwrap();
    eventually("the hold is over", async || since.elapsed() > 2 * hold).await;
    way.unmute();
    eventually("the key is back", async || {
        world.standby.value("copy/0").await.is_some()
    })
    .await;
    world.equal(&mirror, &rules, &[]).await;
    mirror.kill().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hold_that_leases_were_granted_with_counts_not_a_longer_one_that_is_configured() {
    let world = World::embedded().await;
    let hold = Hold::of_seconds(3);
    let marked = world
        .standby
        .cluster
        .lease_grant(LOGICAL_MARKER, marker_ttl(hold));
    marked.await.unwrap();
    let rules = rules(&[("app/", "copy/")], &[]);
    let mirror = world.mirror("one", rules.clone());
    world.home.put("app/0", "v").await;
    world.equal(&mirror, &rules, &[]).await;
    mirror.kill().await;
    // As when its lease ends there.
    world.standby.delete("copy/0").await;
    let since = Instant::now();
    eventually("the hold is over", async || {
        since.elapsed() > 2 * hold.duration()
    })
    .await;
    let mirror = world.mirror("one", rules.clone());
    world.equal(&mirror, &rules, &[]).await;
    mirror.kill().await;
    world.stop().await;
}

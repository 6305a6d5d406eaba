//! Switchovers that succeed, are rolled back or are refused.

use std::{sync::Arc, time::Duration};

use meridian_home::cluster::WriteOp;
use meridian_keyspace::LeaseId;
use meridian_mirror::site::Stage;
use meridian_mirror::{
    promote,
    site::{MoveStep, Progress},
};
use meridian_revlog::topology::{KEY, Phase, Role};

use super::world::{EU, Moves, TIMEOUT, US, World, Writers, finish, is_at, put, record};

#[tokio::test(flavor = "multi_thread")]
async fn the_first_home_writes_the_first_record_and_the_other_follows() {
    let world = World::new().await;
    world.start(EU);
    world.start(US);
    let first = world.leads(US).await;
    assert_eq!((first.epoch, first.home.as_str()), (1, "us"));
    assert_ne!(first.cluster_id, 0);
    world.write("a", "1").await;
    let at = world.assert_parity(US).await;
    let (there, _) = record(&world.sides[EU].cluster).await;
    assert_eq!(there, first);
    let is_standby =
        || matches!(&*world.sides[EU].hub.role.borrow(), Role::Standby(r) if *r == first);
    world.eventually("eu is a standby", is_standby).await;
    let status = world.status(EU);
    assert_eq!(
        (status.stage, status.position),
        (Stage::Following, at.get())
    );
    assert_eq!(status.home.as_deref(), Some("us"));
    world
        .eventually("the lag is known", || world.status(EU).lag == Some(0))
        .await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_home_moves_there_and_back_under_writes_and_nothing_is_lost() {
    let world = World::running().await;
    let world = Arc::new(world);
    let lease = LeaseId::new(4711);
    let us = &world.sides[US].cluster;
    us.lease_grant(lease, 900).await.unwrap();
    put(us, "leased", "x", lease).await;
    let writers = Writers::start(&world, 4);
    world
        .eventually("writes are made", || writers.acked() > 200)
        .await;
    let mut epoch = 1;
    for (from, to) in [(US, EU), (EU, US), (US, EU)] {
        let before = writers.acked();
        // A busy machine may need a long pause.
        let region = ["us", "eu"][to];
        let (_, outcome) = finish(world.site(from).switchover(region, false, Some(TIMEOUT))).await;
        let Progress::Done {
            epoch: began, base, ..
        } = &outcome
        else {
            panic!("{outcome:?}");
        };
        let steps = world.status(from).moving.unwrap().steps;
        let renewed = steps
            .iter()
            .any(|made| made.text.contains(" 1 leases renewed"));
        assert!(renewed, "{steps:?}");
        epoch += 1;
        assert_eq!(*began, Some(epoch));
        eprintln!("switchover in {outcome:?}");
        let now = world.leads(to).await;
        assert_eq!((now.epoch, Some(now.base)), (epoch, *base));
        let (there, at) = record(&world.sides[to].cluster).await;
        assert_eq!((there, at.get()), (now.clone(), now.base));
        world
            .eventually("writes continue", || writers.acked() > before + 200)
            .await;
        world.wait_caught_up(to).await;
    }
    let acked = writers.end(&world.sides[EU].cluster).await;
    world.assert_parity(EU).await;
    assert!(acked > 600, "{acked}");
    // The lease has its original TTL again.
    let leases = [US, EU].map(|at| world.sides[at].cluster.clone());
    let home = leases[EU].lease_time_to_live(lease, false).await.unwrap();
    assert_eq!(home.unwrap().granted_ttl, 900);
    assert!(
        leases[US]
            .lease_time_to_live(lease, false)
            .await
            .unwrap()
            .is_some()
    );
    assert!(promote::clear_completed(&leases[EU]).await.is_ok());
    Arc::into_inner(world).unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_rolls_back_if_the_standby_does_not_catch_up() {
    let world = World::running().await;
    world.sides[EU].hub.hides_position.send_replace(true);
    let pause = Some(Duration::from_millis(700));
    let lines = world.site(US).switchover("eu", false, pause);
    let (steps, outcome) = finish(lines).await;
    let Progress::Failed {
        why, what_to_do, ..
    } = &outcome
    else {
        panic!("{outcome:?}");
    };
    assert!(why.contains("eu reached only"), "{why}");
    assert!(what_to_do.contains("has not moved"), "{what_to_do}");
    assert!(
        steps.iter().any(|step| step.contains("writes paused")),
        "{steps:?}"
    );
    let again = world.leads(US).await;
    assert_eq!(
        (again.epoch, again.turn, &again.phase),
        (1, 2, &Phase::Open)
    );
    world.write("after", "1").await;
    world.assert_parity(US).await;
    let has_record =
        || matches!(&*world.sides[EU].hub.role.borrow(), Role::Standby(r) if *r == again);
    world.eventually("eu sees the rollback", has_record).await;
    let moving = world.status(US).moving.unwrap();
    assert!(
        moving.steps.iter().any(|made| made.step == MoveStep::Undo),
        "{moving:?}"
    );
    // And the next one goes well.
    world.sides[EU].hub.hides_position.send_replace(false);
    world.write("after", "2").await;
    let outcome = world.switchover(US, EU).await;
    assert!(matches!(outcome, Progress::Done { .. }), "{outcome:?}");
    world.leads(EU).await;
    world.assert_parity(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_moves_and_dry_runs_change_nothing() {
    let world = World::running().await;
    let at = world.revision(US).await;
    for (from, to, because) in [
        (US, "us", "already the home"),
        (US, "ap", "not a configured site"),
        (EU, "us", "eu is not the home"),
    ] {
        let (_, outcome) = finish(world.site(from).switchover(to, false, None)).await;
        let Progress::Failed { why, .. } = &outcome else {
            panic!("{outcome:?}");
        };
        assert!(why.contains(because), "{why}");
    }
    let (steps, outcome) = finish(world.site(US).switchover("eu", true, None)).await;
    assert!(
        matches!(outcome, Progress::Done { epoch: None, .. }),
        "{outcome:?}"
    );
    assert!(steps.len() >= 4, "{steps:?}");
    let (_, outcome) = finish(world.site(EU).failover(None, true)).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("has a quorum")),
        "{outcome:?}"
    );
    world.kill(EU).await;
    let (_, outcome) = finish(world.site(US).switchover("eu", false, None)).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("eu has not reported")),
        "{outcome:?}"
    );
    assert_eq!(world.revision(US).await, at);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_record_is_rewritten() {
    let world = World::running().await;
    let us = &world.sides[US].cluster;
    let (first, at) = record(us).await;
    let delete = WriteOp::Delete { key: KEY.into() };
    us.transact(&[], std::slice::from_ref(&delete))
        .await
        .unwrap();
    let is_back = || {
        world
            .status(US)
            .record
            .is_some_and(|now| now.turn > first.turn)
    };
    world.eventually("it is written again", is_back).await;
    let (again, written) = record(us).await;
    assert_eq!((again.epoch, again.base), (first.epoch, first.base));
    assert!(written > at);
    world.write("a", "1").await;
    world.assert_parity(US).await;
    // Deleted while its hub is down.
    world.kill(US).await;
    us.transact(&[], &[delete]).await.unwrap();
    world.start(US);
    world.leads(US).await;
    world.write("a", "2").await;
    world.assert_parity(US).await;
    let outcome = world.switchover(US, EU).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    world.leads(EU).await;
    world.assert_parity(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_homes_leases_are_renewed_until_the_next_home_answers() {
    let world = World::running().await;
    let (us, lease) = (&world.sides[US].cluster, LeaseId::new(4711));
    let granted = us.lease_grant(lease, 9).await.unwrap();
    put(us, "leased", "x", lease).await;
    world.wait_caught_up(US).await;
    // The target crashes before it can take over.
    world.sides[EU].hub.hides_position.send_replace(true);
    let _lines = world.site(US).switchover("eu", false, Some(TIMEOUT));
    world
        .eventually("the pause", || is_at(&world, US, Stage::Draining))
        .await;
    world.wait_caught_up(US).await;
    let at = world.site(EU).position();
    world.kill(EU).await;
    world.sides[US].hub.set_standby_position(at);
    world
        .eventually("it is handed over", || is_at(&world, US, Stage::Following))
        .await;
    // Its first renewal belongs to the hand-over itself.
    let (mut least, mut renewed) = (granted, 0);
    while renewed < 2 {
        let lease = us.lease_time_to_live(lease, false).await.unwrap().unwrap();
        renewed += u32::from(lease.remaining_ttl > least);
        least = lease.remaining_ttl;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    world.sides[EU].hub.hides_position.send_replace(false);
    world.start(EU);
    world.leads(EU).await;
    world.assert_parity(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn added_site_is_recorded_when_the_home_restarts() {
    let world = World::running().await;
    let (first, _) = record(&world.sides[US].cluster).await;
    world.sites.lock().push("ap");
    world.kill(US).await;
    world.start(US);
    let now = world.leads(US).await;
    assert_eq!((now.epoch, now.base), (first.epoch, first.base));
    assert!(now.sites.contains_key("ap"), "{now:?}");
    let has_record =
        || matches!(&*world.sides[EU].hub.role.borrow(), Role::Standby(r) if *r == now);
    world.eventually("eu has the record", has_record).await;
    let (_, refused) = finish(world.site(US).switchover("ap", true, None)).await;
    let Progress::Failed { why, .. } = &refused else {
        panic!("{refused:?}");
    };
    assert!(why.contains("ap has not reported"), "{why}");
    world.write("a", "1").await;
    world.assert_parity(US).await;
    // A new home writes the site list of its own configuration.
    let outcome = world.switchover(US, EU).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    assert_eq!(world.leads(EU).await.sites, first.sites);
    world.assert_parity(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hub_starts_as_a_standby_while_its_etcd_is_down() {
    let mut world = World::running().await;
    world.write("a", "1").await;
    world.assert_parity(US).await;
    world.kill(EU).await;
    world.sides[EU].etcd.kill(0);
    world.start(EU);
    let is_standby =
        || matches!(&*world.sides[EU].hub.role.borrow(), Role::Standby(r) if r.home == "us");
    world.eventually("eu is a standby", is_standby).await;
    assert!(is_at(&world, EU, Stage::Reading), "{}", world.describe());
    world.stop().await;
}

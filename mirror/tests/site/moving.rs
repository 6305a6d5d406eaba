//! Switchovers: made, undone, refused.

use std::{sync::Arc, time::Duration};

use meridian_home::cluster::FoldOp;
use meridian_keyspace::LeaseId;
use meridian_mirror::site::machine::Stage;
use meridian_mirror::{
    promote,
    site::{MoveStep, Progress},
};
use meridian_revlog::topology::{KEY, Phase, Posture};

use super::world::{EU, LIMIT, US, World, Writers, is_at, last, put, record};

#[tokio::test(flavor = "multi_thread")]
async fn the_first_home_writes_the_first_record_and_the_other_follows() {
    let Some(world) = World::new().await else {
        return;
    };
    world.start(EU);
    world.start(US);
    let first = world.leads(US).await;
    assert_eq!((first.epoch, first.home.as_str()), (1, "us"));
    assert_ne!(first.cluster_id, 0);
    world.write("a", "1").await;
    let at = world.level(US).await;
    let (there, _) = record(&world.sides[EU].cluster).await;
    assert_eq!(there, first);
    let stands =
        || matches!(&*world.sides[EU].hub.posture.borrow(), Posture::StandingBy(r) if *r == first);
    world.eventually("eu stands by", stands).await;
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
    let Some(world) = World::running().await else {
        return;
    };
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
        // A machine that is shared may take its time with what was written before the fence.
        let region = ["us", "eu"][to];
        let (_, ended) = last(world.site(from).switchover(region, false, Some(LIMIT))).await;
        let Progress::Done {
            epoch: began, base, ..
        } = &ended
        else {
            panic!("{ended:?}");
        };
        let steps = world.status(from).moving.unwrap().steps;
        let renewed = steps
            .iter()
            .any(|made| made.text.contains(" 1 leases were renewed"));
        assert!(renewed, "{steps:?}");
        epoch += 1;
        assert_eq!(*began, Some(epoch));
        eprintln!("switchover in {ended:?}");
        let now = world.leads(to).await;
        assert_eq!((now.epoch, Some(now.base)), (epoch, *base));
        let (there, at) = record(&world.sides[to].cluster).await;
        assert_eq!((there, at.get()), (now.clone(), now.base));
        world
            .eventually("writes go on", || writers.acked() > before + 200)
            .await;
        world.level_soon(to).await;
    }
    let acked = writers.end(&world.sides[EU].cluster).await;
    world.level(EU).await;
    assert!(acked > 600, "{acked}");
    // What a mirror granted has its own time again, and is what the first home granted.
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
    assert!(promote::forget(&leases[EU]).await.is_ok());
    Arc::into_inner(world).unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_whose_mirror_does_not_come_along_is_undone_and_heard_so() {
    let Some(world) = World::running().await else {
        return;
    };
    world.sides[EU].hub.is_deaf.send_replace(true);
    let pause = Some(Duration::from_millis(700));
    let lines = world.site(US).switchover("eu", false, pause);
    let (steps, ended) = last(lines).await;
    let Progress::Failed {
        why, what_to_do, ..
    } = &ended
    else {
        panic!("{ended:?}");
    };
    assert!(why.contains("the mirror of eu was at revision"), "{why}");
    assert!(what_to_do.contains("us is home as before"), "{what_to_do}");
    assert!(
        steps.iter().any(|step| step.contains("writes wait")),
        "{steps:?}"
    );
    let again = world.leads(US).await;
    assert_eq!(
        (again.epoch, again.turn, &again.phase),
        (1, 2, &Phase::Open)
    );
    world.write("after", "1").await;
    world.level(US).await;
    let hears =
        || matches!(&*world.sides[EU].hub.posture.borrow(), Posture::StandingBy(r) if *r == again);
    world.eventually("eu hears that it was undone", hears).await;
    let moving = world.status(US).moving.unwrap();
    assert!(
        moving.steps.iter().any(|made| made.step == MoveStep::Undo),
        "{moving:?}"
    );
    // And the next one goes well.
    world.sides[EU].hub.is_deaf.send_replace(false);
    world.write("after", "2").await;
    let ended = world.switchover(US, EU).await;
    assert!(matches!(ended, Progress::Done { .. }), "{ended:?}");
    world.leads(EU).await;
    world.level(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_moved_is_refused_and_a_dry_run_changes_nothing() {
    let Some(world) = World::running().await else {
        return;
    };
    let at = world.revision(US).await;
    for (from, to, because) in [
        (US, "us", "is home already"),
        (US, "ap", "none of the sites"),
        (EU, "us", "eu is not home; us is"),
    ] {
        let (_, ended) = last(world.site(from).switchover(to, false, None)).await;
        let Progress::Failed { why, .. } = &ended else {
            panic!("{ended:?}");
        };
        assert!(why.contains(because), "{why}");
    }
    let (steps, ended) = last(world.site(US).switchover("eu", true, None)).await;
    assert!(
        matches!(ended, Progress::Done { epoch: None, .. }),
        "{ended:?}"
    );
    assert!(steps.len() >= 4, "{steps:?}");
    let (_, ended) = last(world.site(EU).failover(None, true)).await;
    assert!(
        matches!(&ended, Progress::Failed { why, .. } if why.contains("has a quorum")),
        "{ended:?}"
    );
    world.kill(EU).await;
    let (_, ended) = last(world.site(US).switchover("eu", false, None)).await;
    assert!(
        matches!(&ended, Progress::Failed { why, .. } if why.contains("no mirror of eu")),
        "{ended:?}"
    );
    assert_eq!(world.revision(US).await, at);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_deletes_every_key_moves_nothing() {
    let Some(world) = World::running().await else {
        return;
    };
    let us = &world.sides[US].cluster;
    let (first, at) = record(us).await;
    let delete = FoldOp::Delete { key: KEY.into() };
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
    world.level(US).await;
    // Deleted while its hub is down.
    world.kill(US).await;
    us.transact(&[], &[delete]).await.unwrap();
    world.start(US);
    world.leads(US).await;
    world.write("a", "2").await;
    world.level(US).await;
    let ended = world.switchover(US, EU).await;
    assert!(matches!(&ended, Progress::Done { .. }), "{ended:?}");
    world.leads(EU).await;
    world.level(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_homes_leases_are_renewed_until_the_next_home_answers() {
    let Some(world) = World::running().await else {
        return;
    };
    let (us, lease) = (&world.sides[US].cluster, LeaseId::new(4711));
    let granted = us.lease_grant(lease, 9).await.unwrap();
    put(us, "leased", "x", lease).await;
    world.level_soon(US).await;
    // The other takes its time with the home: nobody there does, for now.
    world.sides[EU].hub.is_deaf.send_replace(true);
    let _lines = world.site(US).switchover("eu", false, Some(LIMIT));
    world
        .eventually("the pause", || is_at(&world, US, Stage::Draining))
        .await;
    world.level_soon(US).await;
    let at = world.site(EU).position();
    world.kill(EU).await;
    world.sides[US].hub.hears_of_mirror(at);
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
    world.sides[EU].hub.is_deaf.send_replace(false);
    world.start(EU);
    world.leads(EU).await;
    world.level(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_that_is_added_later_is_in_the_record_once_the_homes_hub_has_started_again() {
    let Some(world) = World::running().await else {
        return;
    };
    let (first, _) = record(&world.sides[US].cluster).await;
    world.sites.lock().push("ap");
    world.kill(US).await;
    world.start(US);
    let now = world.leads(US).await;
    assert_eq!((now.epoch, now.base), (first.epoch, first.base));
    assert!(now.sites.contains_key("ap"), "{now:?}");
    let hears =
        || matches!(&*world.sides[EU].hub.posture.borrow(), Posture::StandingBy(r) if *r == now);
    world.eventually("eu hears of it", hears).await;
    let (_, refused) = last(world.site(US).switchover("ap", true, None)).await;
    let Progress::Failed { why, .. } = &refused else {
        panic!("{refused:?}");
    };
    assert!(why.contains("no mirror of ap"), "{why}");
    world.write("a", "1").await;
    world.level(US).await;
    // What eu was told of sites when it started is what it writes as it takes the home.
    let ended = world.switchover(US, EU).await;
    assert!(matches!(&ended, Progress::Done { .. }), "{ended:?}");
    assert_eq!(world.leads(EU).await.sites, first.sites);
    world.level(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hub_that_starts_while_its_own_cluster_is_down_stands_by_the_home() {
    let Some(mut world) = World::running().await else {
        return;
    };
    world.write("a", "1").await;
    world.level(US).await;
    world.kill(EU).await;
    world.sides[EU].etcd.end();
    world.start(EU);
    let stands = || matches!(&*world.sides[EU].hub.posture.borrow(), Posture::StandingBy(r) if r.home == "us");
    world.eventually("eu stands by", stands).await;
    assert!(is_at(&world, EU, Stage::Reading), "{}", world.told());
    world.stop().await;
}

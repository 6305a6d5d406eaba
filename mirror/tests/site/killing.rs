//! Drivers that are ended anywhere in a move, and started again.

use std::{sync::Arc, time::Duration};

use meridian_mirror::site::Progress;
use meridian_mirror::site::machine::Stage;
use meridian_revlog::topology::{Phase, Posture};

use super::world::{EU, LIMIT, US, World, Writers, is_at, last};

/// How many moves are disturbed; `SITE_ROUNDS` makes it longer.
fn rounds() -> u32 {
    let wanted = std::env::var("SITE_ROUNDS").ok();
    wanted.map_or(12, |rounds| rounds.parse().unwrap())
}

/// Who leads, once one does and no move is under way.
async fn home(world: &World) -> usize {
    let leading = |at: usize| world.sides[at].hub.leads().is_some();
    world
        .eventually("one leads", || leading(US) != leading(EU))
        .await;
    usize::from(leading(EU))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_driver_that_is_ended_in_the_pause_undoes_the_move_when_it_starts_again() {
    let Some(world) = World::running().await else {
        return;
    };
    world.sides[EU].hub.is_deaf.send_replace(true);
    let _lines = world.site(US).switchover("eu", false, Some(LIMIT));
    world
        .eventually("the pause", || is_at(&world, US, Stage::Draining))
        .await;
    world.kill(US).await;
    world.sides[EU].hub.is_deaf.send_replace(false);
    world.start(US);
    let again = world.leads(US).await;
    assert_eq!((again.epoch, again.turn), (1, 2));
    world.write("a", "1").await;
    world.level(US).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_that_begins_anew_while_a_home_is_handed_over_to_it_takes_it() {
    let Some(world) = World::running().await else {
        return;
    };
    for write in ["before", "the fence"] {
        world.write("a", write).await;
    }
    world.sides[EU].hub.is_deaf.send_replace(true);
    let lines = world.site(US).switchover("eu", false, Some(LIMIT));
    world
        .eventually("the pause", || is_at(&world, US, Stage::Draining))
        .await;
    world.level_soon(US).await;
    let at = world.site(EU).position();
    world.kill(EU).await;
    world.sides[US].hub.hears_of_mirror(at);
    let us = &world.sides[US].hub;
    let is_handed = || match &*us.posture.borrow() {
        Posture::Holding(record) => matches!(record.phase, Phase::Handed { .. }),
        Posture::Leading(_) | Posture::StandingBy(_) | Posture::Unknown => false,
    };
    world.eventually("it is handed over", is_handed).await;
    world.sides[EU].hub.is_deaf.send_replace(false);
    world.start(EU);
    let now = world.leads(EU).await;
    assert_eq!((now.epoch, now.is_lossy()), (2, false));
    let (_, ended) = last(lines).await;
    assert!(matches!(ended, Progress::Done { .. }), "{ended:?}");
    world.write("b", "1").await;
    world.level(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wherever_drivers_are_ended_a_move_is_made_or_undone_and_nothing_is_lost() {
    let Some(world) = World::running().await else {
        return;
    };
    let world = Arc::new(world);
    let writers = Writers::start(&world, 3);
    let seed = fastrand::u64(..);
    eprintln!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    for _ in 0..rounds() {
        let from = home(&world).await;
        world.level_soon(from).await;
        let before = writers.acked();
        let _lines = world
            .site(from)
            .switchover(["us", "eu"][1 - from], false, None);
        tokio::time::sleep(Duration::from_micros(random.u64(..150_000))).await;
        let victim = random.usize(..2);
        world.kill(victim).await;
        if random.bool() {
            world.kill(1 - victim).await;
            world.start(1 - victim);
        }
        world.start(victim);
        home(&world).await;
        world
            .eventually("writes go on", || writers.acked() > before + 20)
            .await;
    }
    let at = home(&world).await;
    let acked = writers.end(&world.sides[at].cluster).await;
    eprintln!("{acked} writes, epoch {}", world.status(at).epoch);
    world.level(at).await;
    Arc::into_inner(world).unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_whose_state_cannot_be_read_does_not_start() {
    let Some(world) = World::running().await else {
        return;
    };
    world.kill(US).await;
    let path = world.sides[US].state.path().join("site.json");
    assert!(path.exists());
    std::fs::write(&path, b"{\"v\":1").unwrap();
    let refused = world.try_start(US);
    let told = refused.err().unwrap().to_string();
    assert!(told.contains("site.json"), "{told}");
    world.stop().await;
}

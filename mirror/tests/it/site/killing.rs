//! Sites that crash and restart during a move.

use std::{sync::Arc, time::Duration};

use meridian_mirror::site::Progress;
use meridian_mirror::site::Stage;
use meridian_revlog::topology::{Phase, Role};

use super::world::{EU, Moves, TIMEOUT, US, World, Writers, finish, is_at};

/// `SITE_ROUNDS` overrides the number of interrupted moves.
fn rounds() -> u32 {
    let wanted = std::env::var("SITE_ROUNDS").ok();
    wanted.map_or(12, |rounds| rounds.parse().unwrap())
}

/// Waits until exactly one site leads, and returns it.
async fn home(world: &World) -> usize {
    let leading = |at: usize| world.sides[at].hub.leads().is_some();
    world
        .eventually("one leads", || leading(US) != leading(EU))
        .await;
    usize::from(leading(EU))
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_during_the_pause_rolls_back() {
    let world = World::running().await;
    world.sides[EU].hub.hides_position.send_replace(true);
    let _lines = world.site(US).switchover("eu", false, Some(TIMEOUT));
    world
        .eventually("the pause", || is_at(&world, US, Stage::Draining))
        .await;
    world.kill(US).await;
    world.sides[EU].hub.hides_position.send_replace(false);
    world.start(US);
    let again = world.leads(US).await;
    assert_eq!((again.epoch, again.turn), (1, 2));
    world.write("a", "1").await;
    world.assert_parity(US).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_takes_over_after_a_restart() {
    let world = World::running().await;
    for write in ["before", "the fence"] {
        world.write("a", write).await;
    }
    world.sides[EU].hub.hides_position.send_replace(true);
    let lines = world.site(US).switchover("eu", false, Some(TIMEOUT));
    world
        .eventually("the pause", || is_at(&world, US, Stage::Draining))
        .await;
    world.wait_caught_up(US).await;
    let at = world.site(EU).position();
    world.kill(EU).await;
    world.sides[US].hub.set_standby_position(at);
    let us = &world.sides[US].hub;
    let is_handed = || match &*us.role.borrow() {
        Role::Paused(record) => matches!(record.phase, Phase::Handed { .. }),
        Role::Leading(_) | Role::Standby(_) | Role::Unknown => false,
    };
    world.eventually("it is handed over", is_handed).await;
    world.sides[EU].hub.hides_position.send_replace(false);
    world.start(EU);
    let now = world.leads(EU).await;
    assert_eq!((now.epoch, now.is_lossy()), (2, false));
    let (_, outcome) = finish(lines).await;
    assert!(matches!(outcome, Progress::Done { .. }), "{outcome:?}");
    world.write("b", "1").await;
    world.assert_parity(EU).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_crashes_during_switchovers_lose_nothing() {
    let world = World::running().await;
    let world = Arc::new(world);
    let writers = Writers::start(&world, 3);
    let seed = fastrand::u64(..);
    eprintln!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    for _ in 0..rounds() {
        let from = home(&world).await;
        world.wait_caught_up(from).await;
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
            .eventually("writes continue", || writers.acked() > before + 20)
            .await;
    }
    let at = home(&world).await;
    let acked = writers.end(&world.sides[at].cluster).await;
    eprintln!("{acked} writes, epoch {}", world.status(at).epoch);
    world.assert_parity(at).await;
    Arc::into_inner(world).unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_whose_state_cannot_be_read_does_not_start() {
    let world = World::running().await;
    world.kill(US).await;
    let path = world.sides[US].state.path().join("site.json");
    assert!(path.exists());
    std::fs::write(&path, b"{\"v\":1").unwrap();
    let refused = world.try_start(US);
    let reported = refused.err().unwrap().to_string();
    assert!(reported.contains("site.json"), "{reported}");
    world.stop().await;
}

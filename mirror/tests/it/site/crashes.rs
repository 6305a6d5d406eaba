//! Sites that crash and restart during a move.

use std::{sync::Arc, time::Duration};

use meridian_mirror::site::Progress;
use meridian_mirror::site::Stage;
use meridian_revlog::topology::{Phase, Role};

use super::fixture::{EU, Fixture, Moves, TIMEOUT, US, Writers, finish, is_at};

/// `SITE_ROUNDS` overrides the number of interrupted moves.
fn rounds() -> u32 {
    let configured = std::env::var("SITE_ROUNDS").ok();
    configured.map_or(12, |rounds| rounds.parse().unwrap())
}

/// Waits until exactly one site leads, and returns it.
async fn home(fixture: &Fixture) -> usize {
    let leading = |at: usize| fixture.sides[at].hub.leads().is_some();
    fixture
        .eventually("one leads", || leading(US) != leading(EU))
        .await;
    usize::from(leading(EU))
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_during_the_pause_rolls_back() {
    let fixture = Fixture::running().await;
    fixture.sides[EU].hub.hides_position.send_replace(true);
    let _lines = fixture.site(US).switchover("eu", false, Some(TIMEOUT));
    fixture
        .eventually("the pause", || is_at(&fixture, US, Stage::Draining))
        .await;
    fixture.kill(US).await;
    fixture.sides[EU].hub.hides_position.send_replace(false);
    fixture.start(US);
    let again = fixture.leads(US).await;
    assert_eq!((again.epoch, again.turn), (1, 2));
    fixture.write("a", "1").await;
    fixture.assert_parity(US).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_takes_over_after_a_restart() {
    let fixture = Fixture::running().await;
    for write in ["before", "the fence"] {
        fixture.write("a", write).await;
    }
    fixture.sides[EU].hub.hides_position.send_replace(true);
    let lines = fixture.site(US).switchover("eu", false, Some(TIMEOUT));
    fixture
        .eventually("the pause", || is_at(&fixture, US, Stage::Draining))
        .await;
    fixture.wait_caught_up(US).await;
    let at = fixture.site(EU).position();
    fixture.kill(EU).await;
    fixture.sides[US].hub.set_standby_position(at);
    let us = &fixture.sides[US].hub;
    let is_handed = || match &*us.role.borrow() {
        Role::Paused(record) => matches!(record.phase, Phase::HandedOver { .. }),
        Role::Leading(_) | Role::Standby(_) | Role::Unknown => false,
    };
    fixture.eventually("it is handed over", is_handed).await;
    fixture.sides[EU].hub.hides_position.send_replace(false);
    fixture.start(EU);
    let now = fixture.leads(EU).await;
    assert_eq!((now.epoch, now.is_lossy()), (2, false));
    let (_, outcome) = finish(lines).await;
    assert!(matches!(outcome, Progress::Done { .. }), "{outcome:?}");
    fixture.write("b", "1").await;
    fixture.assert_parity(EU).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_crashes_during_switchovers_lose_nothing() {
    let fixture = Fixture::running().await;
    let fixture = Arc::new(fixture);
    let writers = Writers::start(&fixture, 3);
    let seed = fastrand::u64(..);
    eprintln!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    for _ in 0..rounds() {
        let from = home(&fixture).await;
        fixture.wait_caught_up(from).await;
        let before = writers.acked();
        let _lines = fixture
            .site(from)
            .switchover(["us", "eu"][1 - from], false, None);
        tokio::time::sleep(Duration::from_micros(random.u64(..150_000))).await;
        let victim = random.usize(..2);
        fixture.kill(victim).await;
        if random.bool() {
            fixture.kill(1 - victim).await;
            fixture.start(1 - victim);
        }
        fixture.start(victim);
        home(&fixture).await;
        fixture
            .eventually("writes continue", || writers.acked() > before + 20)
            .await;
    }
    let at = home(&fixture).await;
    let acked = writers.end(&fixture.sides[at].cluster).await;
    eprintln!("{acked} writes, epoch {}", fixture.status(at).epoch);
    fixture.assert_parity(at).await;
    Arc::into_inner(fixture).unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_whose_state_cannot_be_read_does_not_start() {
    let fixture = Fixture::running().await;
    fixture.kill(US).await;
    let path = fixture.sides[US].state.path().join("site.json");
    assert!(path.exists());
    std::fs::write(&path, b"{\"v\":1").unwrap();
    let refused = fixture.try_start(US);
    let reported = refused.err().unwrap().to_string();
    assert!(reported.contains("site.json"), "{reported}");
    fixture.stop().await;
}

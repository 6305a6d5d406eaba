//! Machines that stop in order, or crash, while a client writes.

use std::{cell::Cell, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::{
    SMALL, ms,
    network::Heal,
    node::Node,
    scenario,
    world::{EU, Mode, SA, Setup, US, World},
};

const AUTOMATIC: Setup = Setup {
    mode: Mode::Continue,
    has_arbiter: true,
    round_trip: ms(40),
    ..SMALL
};

/// Well below the 2 s after which a home notices a silent standby, or a standby a silent home.
const PAUSE_MAX: Duration = ms(900);

/// What a client in another region has seen.
#[derive(Debug, Default)]
struct Writes {
    failed: usize,
    longest: Duration,
}

/// Writes during `event` and for 5 s afterwards.
async fn write_during<T>(world: &World, event: impl Future<Output = T>) -> (T, Writes) {
    let client = world.client(world.gateway(SA));
    let is_over = Cell::new(false);
    let event = async {
        sleep(ms(300)).await;
        let result = event.await;
        sleep(ms(5_000)).await;
        is_over.set(true);
        result
    };
    let writing = async {
        let mut writes = Writes::default();
        let mut last = Instant::now();
        while !is_over.get() {
            let result = client.put("key").await;
            writes.longest = writes.longest.max(last.elapsed());
            match result {
                Ok(_) => last = Instant::now(),
                Err(_) => writes.failed += 1,
            }
            sleep(ms(10)).await;
        }
        writes
    };
    tokio::join!(event, writing)
}

/// Stops `hubs`, each `gap` after the one before. Their etcd fails with the last one if the site has no majority left.
async fn stop(world: &World, hubs: &[&Arc<Node>], gap: Duration) -> Heal {
    let stops = (0..).zip(hubs).map(async |(index, hub)| {
        sleep(gap * index).await;
        hub.hand_over().await
    });
    let mut stopped = join_all(stops).await;
    if hubs.len() * 2 >= world.setup.hubs.into() {
        stopped.push(world.etcd[hubs[0].region].crash());
    }
    Heal::from_iter(stopped)
}

/// Returns the hubs of `site`, the elected one first.
fn hubs_of(world: &World, site: usize) -> Vec<&Arc<Node>> {
    let mut hubs: Vec<_> = world.hubs_of(site).collect();
    hubs.sort_by_key(|hub| hub.driver().is_none());
    hubs
}

#[test]
fn stop_of_any_hubs_of_a_site_fails_no_write_and_moves_the_home_only_if_needed() {
    let cases: [(u8, &[usize], u64); 8] = [
        (1, &[0], 0),
        (3, &[0], 0),
        (3, &[1], 0),
        (3, &[0, 1], 0),
        (3, &[1, 2], 0),
        (3, &[0, 1, 2], 0),
        (3, &[0, 1, 2], 20),
        (3, &[2, 1, 0], 400),
    ];
    for (hubs, stopping, gap_ms) in cases {
        for site in [US, EU] {
            scenario(Setup { hubs, ..AUTOMATIC }, async |world| {
                let all = hubs_of(world, site);
                let chosen: Vec<_> = stopping.iter().map(|index| all[*index]).collect();
                let (_stopped, writes) =
                    write_during(world, stop(world, &chosen, ms(gap_ms))).await;
                let has_majority = stopping.len() * 2 < hubs.into();
                let home = if site == US && !has_majority { EU } else { US };
                if writes.failed == 0 && writes.longest < PAUSE_MAX && world.home() == Some(home) {
                    Ok(())
                } else {
                    Err(format!(
                        "{stopping:?} of {hubs} in site {site}, {gap_ms} ms apart: {writes:?}, and the home is {:?}",
                        world.home()
                    ))
                }
            });
        }
    }
}

#[test]
fn stop_of_a_site_fails_no_write_in_any_mode() {
    let setups = [
        (2, Mode::Asynchronous, false),
        (2, Mode::Asynchronous, true),
        (2, Mode::Continue, false),
        (3, Mode::Continue, true),
        (3, Mode::Wait, true),
    ];
    for (sites, mode, has_arbiter) in setups {
        for site in 0..sites {
            let setup = Setup {
                sites,
                mode,
                has_arbiter,
                ..AUTOMATIC
            };
            scenario(setup, async |world| {
                let hubs = hubs_of(world, site);
                let (_stopped, writes) = write_during(world, stop(world, &hubs, ms(0))).await;
                if writes.failed == 0 && writes.longest < PAUSE_MAX {
                    Ok(())
                } else {
                    Err(format!("site {site} of {setup:?}: {writes:?}"))
                }
            });
        }
    }
}

#[test]
fn home_stays_if_all_sites_stop_at_once() {
    scenario(AUTOMATIC, async |world| {
        let stopped = join_all([US, EU].map(|site| world.hub(site).hand_over())).await;
        drop(stopped);
        world.settle().await?;
        assert_eq!(world.home(), Some(US));
        Ok(())
    });
}

#[test]
fn home_that_cannot_hand_over_stops_promptly() {
    for is_paused in [false, true] {
        scenario(AUTOMATIC, async |world| {
            let _standby_down = (!is_paused).then(|| world.hub(EU).crash());
            let site = world.hub(US).site().unwrap();
            site.set_paused(is_paused).await;
            drop(site);
            sleep(ms(10_000)).await;
            let started = Instant::now();
            let stopped = world.hub(US).hand_over().await;
            assert!(started.elapsed() < ms(1_000), "{:?}", started.elapsed());
            drop(stopped);
            world.until("us leads", || world.home() == Some(US)).await?;
            world.hub(US).site().unwrap().set_paused(false).await;
            Ok(())
        });
    }
}

/// The crash also stalls etcd for as long as an election of its leader takes. A hub that is only slow gets more time then.
#[test]
fn crashed_hub_is_replaced_soon_after_etcd_has_a_leader_again() {
    const ELECTION: Duration = ms(1_200);
    for site in [US, EU] {
        let setup = Setup {
            hubs: 3,
            ..AUTOMATIC
        };
        scenario(setup, async |world| {
            let crash = async {
                let crashed = world.hub(site).crash();
                let _stalled = world.etcd[site].stall();
                sleep(ELECTION).await;
                crashed
            };
            let (_crashed, writes) = write_during(world, crash).await;
            if writes.longest < ELECTION + ms(1_000) && world.home() == Some(US) {
                Ok(())
            } else {
                Err(format!("site {site}: {writes:?}"))
            }
        });
    }
}

/// The elected hub's member has the most work, above all just after a hand-over.
#[test]
fn hub_whose_member_lags_fails_no_write_and_is_replaced_only_if_that_lasts() {
    let setup = Setup {
        hubs: 3,
        ..AUTOMATIC
    };
    scenario(setup, async |world| {
        let hub = world.hub(US);
        let lag = async |time| {
            let _lagging = world.etcd[US].lagging_members.add(Arc::new(hub.ip));
            sleep(time).await;
            world.hub(US).ip == hub.ip
        };
        let (has_stayed, writes) = write_during(world, lag(ms(2_500))).await;
        assert!(has_stayed && writes.failed == 0, "{writes:?}");
        let (has_stayed, _) = write_during(world, lag(ms(6_000))).await;
        assert!(!has_stayed);
        assert_eq!(world.home(), Some(US));
        Ok(())
    });
}

//! Simulated scenarios in which machines of a site stop, restart or crash while a client writes.
//!
//! A machine that is stopped on purpose must first hand its roles over, so that no write fails and the pause is short.

use std::{cell::Cell, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{join, join_all};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};

use super::{
    SMALL, ms,
    network::{Heal, address},
    node::Node,
    scenario,
    world::{EU, Mode, REGIONS, SA, Setup, US, World},
};
use crate::StopPurpose;

const AUTOMATIC: Setup = Setup {
    mode: Mode::Continue,
    has_arbiter: true,
    round_trip: ms(40),
    ..SMALL
};

/// The longest pause of writes that a planned stop may cause. Well below the 2 s after which a home notices a silent standby, or a
/// standby a silent home.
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

/// Stops `hubs`, with `gap` between them. If the site then has no majority left, its etcd fails together with the last hub.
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

/// Returns the hubs of `site`, starting with the elected hub.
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
            let _standby_down = if is_paused {
                None
            } else {
                Some(world.hub(EU).crash())
            };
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

/// The crash also stalls etcd while it elects a leader. A hub that is only slow gets extra time in that case, but a crashed hub
/// must not.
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

/// The elected hub's etcd member has the most work, above all just after a hand-over, so it is the most likely to lag.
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

const THREE_HUBS: Setup = Setup {
    hubs: 3,
    ..AUTOMATIC
};

/// Returns when `hub` has its turn to stop.
async fn wait_for_turn(hub: &Node, purpose: StopPurpose) {
    let site = hub.site().unwrap();
    let (done, waited) = oneshot::channel::<()>();
    let wait = async move {
        while !site.try_turn_to_stop(purpose).await {}
        drop(done);
    };
    hub.enter(|tasks| tasks.spawn("turn", wait));
    let _ = waited.await;
}

#[test]
fn hub_does_not_get_its_turn_while_a_sibling_is_down() {
    let purposes = [
        StopPurpose::Restart,
        StopPurpose::Replacement,
        StopPurpose::Departure,
    ];
    for purpose in purposes {
        scenario(THREE_HUBS, async |world| {
            let hubs = hubs_of(world, US);
            let crashed = hubs[2].crash();
            let mut turn = pin!(wait_for_turn(hubs[0], purpose));
            let (waited, writes) = write_during(world, timeout(ms(20_000), &mut turn)).await;
            assert!(waited.is_err(), "{purpose:?}");
            assert_eq!(writes.failed, 0);
            drop(crashed);
            timeout(ms(10_000), turn).await.unwrap();
            Ok(())
        });
    }
}

#[test]
fn hubs_that_want_to_stop_at_once_take_turns() {
    for purpose in [StopPurpose::Restart, StopPurpose::Replacement] {
        scenario(THREE_HUBS, async |world| {
            let hubs = hubs_of(world, US);
            let is_one_down = Cell::new(false);
            let restart = async |hub: &Arc<Node>, purpose| {
                wait_for_turn(hub, purpose).await;
                assert!(!is_one_down.replace(true));
                let _stopped = hub.hand_over().await;
                sleep(ms(4_000)).await;
                is_one_down.set(false);
            };
            let both = join(
                restart(hubs[0], purpose),
                restart(hubs[1], StopPurpose::Replacement),
            );
            let (finished, writes) = write_during(world, timeout(ms(40_000), both)).await;
            assert!(finished.is_ok() && writes.failed == 0, "{writes:?}");
            assert_eq!(world.home(), Some(US));
            Ok(())
        });
    }
}

#[test]
fn hubs_stop_waiting_if_the_whole_site_stops_or_has_no_quorum() {
    scenario(THREE_HUBS, async |world| {
        let hubs = hubs_of(world, EU);
        let turns = hubs
            .iter()
            .map(|hub| wait_for_turn(hub, StopPurpose::Replacement));
        timeout(ms(5_000), join_all(turns)).await.unwrap();
        Ok(())
    });
    scenario(THREE_HUBS, async |world| {
        let _down = world.etcd[EU].crash();
        let turn = wait_for_turn(world.hub(EU), StopPurpose::Replacement);
        timeout(ms(15_000), turn).await.unwrap();
        Ok(())
    });
}

#[test]
fn new_hub_in_one_site_interrupts_no_other_hub() {
    scenario(AUTOMATIC, async |world| {
        let drivers = || [US, EU].map(|site| Arc::as_ptr(&world.hub(site).driver().unwrap().cx));
        let _kept = [US, EU].map(|site| world.hub(site).driver());
        let before = drivers();
        let mut sites = world.hub(US).site().unwrap().config().sites.clone();
        let added = format!("{}:7700", address(EU, 2));
        sites.get_mut(REGIONS[EU]).unwrap().push(added);
        let add = async {
            for hub in [US, EU].map(|site| world.hub(site)) {
                let site = hub.site().unwrap();
                hub.enter(|_| site.set_hubs(sites.clone()));
            }
        };
        let ((), writes) = write_during(world, add).await;
        assert!(writes.failed == 0 && writes.longest < ms(300), "{writes:?}");
        assert_eq!(drivers(), before);
        let site = world.hub(EU).site().unwrap();
        assert_eq!(site.host().topology().as_ref().unwrap().sites, sites);
        Ok(())
    });
}

#[test]
fn restart_of_the_homes_only_member_fails_no_write() {
    scenario(AUTOMATIC, async |world| {
        let site = world.hub(US).site().unwrap();
        let restarts = async {
            for round in 0..5 {
                sleep(ms(3_000 + round * 17)).await;
                let _restarting = site.prepare_member_restart().await;
                let _down = world.etcd[US].crash();
                sleep(ms(1_000)).await;
            }
        };
        let ((), writes) = write_during(world, restarts).await;
        assert!(writes.failed == 0 && world.home() == Some(US), "{writes:?}");
        Ok(())
    });
}

#[test]
fn site_that_departs_or_is_added_does_not_hold_writes_back() {
    let setup = Setup {
        sites: 2,
        has_arbiter: false,
        ..AUTOMATIC
    };
    scenario(setup, async |world| {
        let home = world.hub(US);
        let standby = world.hub(EU);
        let site = home.site().unwrap();
        let with_standby = site.config().clone();
        let mut alone = with_standby.clone();
        alone.sites.remove(REGIONS[EU]);

        let depart = async {
            let _stepped_aside = standby.site().unwrap().prepare_departure().await;
            Heal::from_iter([standby.crash(), world.etcd[EU].crash()])
        };
        let (_down, writes) = write_during(world, depart).await;
        assert!(
            writes.failed == 0 && writes.longest < PAUSE_MAX,
            "{writes:?}"
        );

        // The site that is added has not started yet.
        for config in [alone, with_standby] {
            let change = async { site.reconfigure(config, crate::Arbiter::default()) };
            let ((), writes) = write_during(world, change).await;
            assert!(
                writes.failed == 0 && writes.longest < PAUSE_MAX,
                "{writes:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn standby_that_does_not_depart_after_all_is_in_sync_again() {
    scenario(
        Setup {
            sites: 2,
            ..AUTOMATIC
        },
        async |world| {
            let in_sync = || world.status(US).and_then(|site| site.failover.in_sync);
            let standby = world.hub(EU).site().unwrap();
            let stepped_aside = standby.prepare_departure().await;
            world
                .until("it is out of sync", || in_sync().is_none())
                .await?;
            drop(stepped_aside);
            world.until("it is in sync", || in_sync().is_some()).await
        },
    );
}

#[test]
fn hub_whose_member_has_not_started_forwards_writes() {
    scenario(THREE_HUBS, async |world| {
        let joining = hubs_of(world, US)[2];
        let crashed = joining.crash();
        let (hub, etcd) = (joining.ip, world.etcd[US].address);
        let _no_member = world
            .network
            .cut(move |from, to| from.ip() == hub && to == etcd);
        sleep(ms(5_000)).await;
        drop(crashed);
        world
            .until("it accepts clients", || joining.engine().is_some())
            .await?;
        let started = Instant::now();
        let result = world.client(joining).put("key").await;
        let waited = started.elapsed();
        assert!(result.is_ok() && waited < PAUSE_MAX, "{waited:?}");
        Ok(())
    });
}

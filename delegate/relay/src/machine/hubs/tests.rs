//! Tests a node's choice of hub: the order of dials, the change to another hub after a failure or a move, and the return to
//! a preferred hub.

use std::time::Duration;

use super::{Command, Event, HubChooser, HubIndex};
use crate::machine::TICK;

struct Harness {
    chooser: HubChooser,
    now: Duration,
}

fn describe(command: Command) -> String {
    match command {
        Command::Dial(hub) => format!("dial {}", hub.0),
        Command::Use(hub) => format!("use {}", hub.0),
        Command::Close(hub) => format!("close {}", hub.0),
    }
}

const NONE: [&str; 0] = [];

impl Harness {
    fn new(hubs: usize) -> Self {
        Self {
            chooser: HubChooser::new(hubs),
            now: Duration::ZERO,
        }
    }

    fn on(&mut self, event: Event) -> Vec<String> {
        let commands = self.chooser.handle(self.now, event);
        commands.into_iter().map(describe).collect()
    }

    fn up(&mut self, hub: usize) -> Vec<String> {
        self.on(Event::Up(HubIndex(hub)))
    }

    fn down(&mut self, hub: usize) -> Vec<String> {
        self.on(Event::Down(HubIndex(hub)))
    }

    fn advance(&mut self, ms: u64) -> Vec<String> {
        let started = self.now;
        let mut actions = Vec::new();
        while self.now < started + Duration::from_millis(ms) {
            self.now += TICK;
            let at = (self.now - started).as_millis();
            actions.extend(
                self.on(Event::Tick)
                    .iter()
                    .map(|what| format!("{at}: {what}")),
            );
        }
        actions
    }
}

#[test]
fn the_first_hub_that_answers_is_used_and_later_ones_are_not_dialled() {
    let mut harness = Harness::new(3);
    assert_eq!(harness.on(Event::Tick), ["dial 0"]);
    assert_eq!(harness.up(0), ["use 0"]);
    assert_eq!(harness.advance(60_000), NONE);
}

#[test]
fn hub_that_has_completed_the_handshake_gets_time_to_reply() {
    let mut harness = Harness::new(1);
    assert_eq!(harness.on(Event::Tick), ["dial 0"]);
    assert_eq!(harness.advance(3_000), NONE);
    assert_eq!(harness.on(Event::Reached(HubIndex(0))), NONE);
    assert_eq!(harness.advance(2_000), NONE);
    assert_eq!(harness.up(0), ["use 0"]);
}

#[test]
fn unresponsive_hub_is_redialled_in_parallel_with_the_next() {
    let mut harness = Harness::new(2);
    assert_eq!(harness.on(Event::Tick), ["dial 0"]);
    assert_eq!(
        harness.advance(3_300),
        ["250: dial 1", "3200: close 0", "3200: dial 0"]
    );
    assert_eq!(harness.up(1), ["use 1"]);
    // A pending dial to a preferred hub can still win.
    assert_eq!(harness.up(0), ["use 0", "close 1"]);
    assert_eq!(harness.chooser.in_use(), Some(HubIndex(0)));
}

#[test]
fn failed_hub_is_dialled_last() {
    let mut harness = Harness::new(2);
    harness.on(Event::Tick);
    harness.up(0);
    assert_eq!(harness.down(0), ["dial 1"]);
    assert_eq!(harness.advance(300), ["250: dial 0"]);
    assert_eq!(harness.up(1), ["use 1"]);
}

#[test]
fn failed_dial_is_retried_after_a_delay() {
    let mut harness = Harness::new(1);
    harness.on(Event::Tick);
    assert_eq!(harness.down(0), NONE);
    assert_eq!(harness.advance(300), ["200: dial 0"]);
}

#[test]
fn rejected_node_backs_off_until_it_is_accepted() {
    let mut harness = Harness::new(1);
    harness.on(Event::Tick);
    for delay in [1000, 2000, 4000, 8000, 16_000, 16_000] {
        assert_eq!(harness.on(Event::Rejected(HubIndex(0))), NONE);
        assert_eq!(harness.advance(delay), [format!("{delay}: dial 0")]);
    }
    harness.up(0);
    assert_eq!(harness.down(0), ["dial 0"]);
    harness.on(Event::Rejected(HubIndex(0)));
    assert_eq!(harness.advance(1000), ["1000: dial 0"]);
}

#[test]
fn node_fails_back_to_the_preferred_hub() {
    let mut harness = Harness::new(2);
    harness.on(Event::Tick);
    harness.down(0);
    assert_eq!(harness.advance(250), ["200: dial 0", "250: dial 1"]);
    harness.up(1);
    harness.down(0);
    assert_eq!(harness.advance(10_000), ["10000: dial 0"]);
    assert_eq!(harness.up(0), ["use 0", "close 1"]);
}

#[test]
fn failback_delay_doubles_for_a_flapping_hub() {
    let mut harness = Harness::new(2);
    harness.on(Event::Tick);
    harness.up(0);
    for seconds in [20, 40, 80, 160, 160] {
        assert_eq!(harness.down(0), ["dial 1"]);
        harness.up(1);
        let actions = harness.advance(seconds * 1000);
        assert_eq!(actions, [format!("{}: dial 0", seconds * 1000)]);
        harness.up(0);
    }
}

fn leaders(hubs: &[usize]) -> Event {
    Event::Leaders(hubs.iter().copied().map(HubIndex).collect())
}

#[test]
fn former_leader_is_used_until_the_new_one_connects() {
    let mut harness = Harness::new(2);
    harness.on(Event::Tick);
    harness.up(0);
    // The topology record introduces a new hub.
    assert_eq!(harness.on(leaders(&[2])), NONE);
    assert_eq!(harness.on(Event::Moved(HubIndex(0))), ["dial 2"]);
    assert_eq!(harness.chooser.in_use(), Some(HubIndex(0)));
    assert_eq!(harness.advance(250), ["250: dial 1"]);
    assert_eq!(harness.on(Event::NotHome(HubIndex(1))), NONE);
    assert_eq!(harness.up(2), ["use 2", "close 0"]);
    assert_eq!(
        harness.advance(60_000),
        NONE,
        "standby hubs are not dialled"
    );
}

#[test]
fn next_leaders_are_dialled_in_advance() {
    let mut harness = Harness::new(2);
    harness.on(Event::Tick);
    harness.up(0);
    assert_eq!(
        harness.on(Event::NextLeaders(vec![HubIndex(2)])),
        ["dial 2"]
    );
    // The hub does not lead yet. It is redialled after the move.
    assert_eq!(harness.on(Event::NotHome(HubIndex(2))), NONE);
    assert_eq!(harness.advance(500), NONE);
    assert_eq!(harness.chooser.in_use(), Some(HubIndex(0)));
    assert_eq!(harness.on(leaders(&[2])), NONE);
    assert_eq!(harness.on(Event::Moved(HubIndex(0))), ["dial 2"]);
    assert_eq!(harness.up(2), ["use 2", "close 0"]);
}

#[test]
fn topology_may_arrive_after_the_move_notice() {
    let mut harness = Harness::new(3);
    harness.on(Event::Tick);
    harness.up(0);
    assert_eq!(harness.on(Event::Moved(HubIndex(0))), ["dial 1"]);
    assert_eq!(harness.on(Event::NotHome(HubIndex(1))), NONE);
    assert_eq!(harness.on(leaders(&[2])), ["dial 2"]);
    assert_eq!(harness.up(2), ["use 2", "close 0"]);
}

#[test]
fn standby_hub_is_redialled_until_it_leads() {
    let mut harness = Harness::new(2);
    harness.on(Event::Tick);
    assert_eq!(harness.on(Event::NotHome(HubIndex(0))), NONE);
    assert_eq!(harness.advance(250), ["250: dial 1"]);
    assert_eq!(harness.on(Event::NotHome(HubIndex(1))), NONE);
    assert_eq!(harness.advance(400), ["150: dial 0", "400: dial 1"]);
    assert_eq!(harness.up(1), ["use 1"]);
}

#[test]
fn leaders_are_dialled_first() {
    let mut harness = Harness::new(3);
    assert_eq!(harness.on(leaders(&[2])), ["dial 2"]);
    assert_eq!(harness.advance(250), ["250: dial 0"]);
    assert_eq!(harness.up(2), ["use 2", "close 0"]);
    assert_eq!(harness.down(2), ["dial 0"]);
    assert_eq!(harness.advance(500), ["250: dial 1", "500: dial 2"]);
    harness.up(1);
    // Only the leader is a failback target.
    harness.down(0);
    harness.down(2);
    assert_eq!(harness.advance(20_000), ["20000: dial 2"]);
    assert_eq!(harness.up(2), ["use 2", "close 1"]);
}

#[test]
fn hub_that_leads_again_is_dialled_first() {
    let mut harness = Harness::new(3);
    harness.on(Event::Tick);
    harness.up(0);
    harness.on(Event::Moved(HubIndex(0)));
    harness.on(leaders(&[0]));
    harness.advance(600);
    for standby in [1, 2] {
        harness.on(Event::NotHome(HubIndex(standby)));
    }
    assert_eq!(harness.down(0), ["dial 0"]);
}

#[test]
fn moves_do_not_count_as_flapping() {
    let mut harness = Harness::new(2);
    harness.on(Event::Tick);
    for (former, next) in [(0, 1), (1, 0), (0, 1)] {
        harness.up(former);
        harness.on(Event::Moved(HubIndex(former)));
        harness.on(leaders(&[next]));
        assert_eq!(harness.down(former), NONE, "the next is being dialled");
        harness.up(next);
    }
    assert_eq!(harness.chooser.in_use(), Some(HubIndex(1)));
    assert_eq!(harness.chooser.failback_delay, super::FAILBACK_DELAY);
}

#[test]
fn leader_is_found_after_random_events() {
    for seed in 0..300 {
        let mut draws: u64 = seed;
        // A linear congruential generator with Knuth's constants.
        let mut draw = |below: u64| {
            draws = draws
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (draws >> 33) % below
        };
        let hubs = draw(4) as usize + 1;
        let mut harness = Harness::new(hubs);
        let mut in_flight = std::collections::BTreeSet::new();
        let apply = |commands: Vec<String>, in_flight: &mut std::collections::BTreeSet<usize>| {
            for command in commands {
                let (what, hub) = command.rsplit_once(' ').unwrap();
                let hub: usize = hub.parse().unwrap();
                match what.rsplit(' ').next().unwrap() {
                    "dial" => assert!(in_flight.insert(hub), "seed {seed}: one dial per hub"),
                    "use" | "close" => {
                        in_flight.remove(&hub);
                    }
                    unknown => panic!("{unknown}"),
                }
            }
        };
        for _ in 0..200 {
            let hub = draw(hubs as u64) as usize;
            let actions = match draw(6) {
                0 if in_flight.remove(&hub) => harness.up(hub),
                1 if in_flight.remove(&hub) => harness.down(hub),
                2 if in_flight.remove(&hub) => harness.on(Event::NotHome(HubIndex(hub))),
                3 => harness.on(Event::Moved(HubIndex(hub))),
                4 => harness.on(leaders(&[hub])),
                _ => harness.advance(draw(400)),
            };
            apply(actions, &mut in_flight);
        }
        // From now on the leader is stable and known.
        let leader = draw(hubs as u64) as usize;
        if let Some(hub) = harness.chooser.in_use().filter(|hub| hub.0 != leader) {
            let actions = harness.on(Event::Moved(hub));
            apply(actions, &mut in_flight);
        }
        let actions = harness.on(leaders(&[leader]));
        apply(actions, &mut in_flight);
        for _ in 0..30 {
            for hub in in_flight.clone() {
                if harness.chooser.in_use() == Some(HubIndex(leader)) {
                    break;
                }
                in_flight.remove(&hub);
                let actions = if hub == leader {
                    harness.up(hub)
                } else {
                    harness.on(Event::NotHome(HubIndex(hub)))
                };
                apply(actions, &mut in_flight);
            }
            let actions = harness.advance(100);
            apply(actions, &mut in_flight);
        }
        let in_use = harness.chooser.in_use();
        assert_eq!(in_use, Some(HubIndex(leader)), "seed {seed}");
    }
}

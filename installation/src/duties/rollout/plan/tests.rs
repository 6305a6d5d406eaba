//! Tests the rollout of shared settings. It runs the planners of eight machines, and the hubs' turns to restart, in random
//! order and with crashes.

use super::*;
use crate::{
    duties::rollout::turn::{Reports, Situation},
    record::tests::machine,
    settings::{Edit, progress::MachineReport},
};

const KEY: &str = "log.level";

struct Node {
    applied: Applied,
    planner: Planner,
    reports: Reports,
    /// When the node's process runs again.
    starts: Instant,
    restarts: u32,
}

struct World {
    record: Record,
    settings: SharedSettings,
    nodes: Vec<Node>,
    now: Instant,
    rng: fastrand::Rng,
    /// The health of a node whose setting has the value `off`.
    if_off: Health,
    /// If set, only sites get new values, and the home has the health `if_off` for as long as the first standby has it.
    needs_standby: bool,
    /// The most nodes that have been restarting at once.
    most_restarting: usize,
}

/// A hub that has to restart for a new value.
fn healthy_hub() -> Facts {
    Facts {
        role: Role::Site,
        applied: Applied::default(),
        wanted: Values::from([(KEY.to_owned(), "warn".into())]),
        digest: 2,
        is_tried_elsewhere: false,
        objection: None,
        health: Health::Good,
        stand_ins: Vec::new(),
        is_paused: false,
        stands_in_for_bucket: false,
        shared_problem: None,
    }
}

impl World {
    fn new(seed: u64, if_off: Health) -> Self {
        let mut record = Record::default();
        for region in ["us", "eu"] {
            record
                .machines
                .extend(["a", "b", "c"].map(|name| machine(region, name, Role::Site)));
        }
        record.machines.extend([
            machine("ap", "w", Role::Witness),
            machine("ap", "g", Role::Gateway),
        ]);
        record
            .machines
            .clone()
            .iter()
            .for_each(|machine| record.start(&machine.key));
        let now = Instant::now();
        let node = |_| Node {
            applied: Applied::default(),
            planner: Planner::new(now),
            reports: Reports::default(),
            starts: now,
            restarts: 0,
        };
        Self {
            nodes: record.machines.iter().map(node).collect(),
            record,
            settings: SharedSettings::default(),
            now,
            rng: fastrand::Rng::with_seed(seed),
            if_off,
            needs_standby: false,
            most_restarting: 0,
        }
    }

    fn set(&mut self, value: &str) {
        let mut edit = Edit::default();
        edit.set.insert(KEY.to_owned(), value.into());
        if self.needs_standby {
            edit.set.insert(format!("ap/{KEY}"), "info".into());
        }
        self.settings.edit(&edit, &self.record, false, 1).unwrap();
    }

    fn count(&self, value: &str) -> usize {
        self.nodes
            .iter()
            .filter(|node| node.applied.values.get(KEY) == Some(&value.into()))
            .count()
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            let mut running: Vec<_> = (0..self.nodes.len())
                .filter(|index| self.nodes[*index].starts <= self.now)
                .collect();
            self.rng.shuffle(&mut running);
            running.into_iter().for_each(|index| self.step(index));
            let restarting = self
                .nodes
                .iter()
                .filter(|node| node.applied.restart.is_some());
            self.most_restarting = self.most_restarting.max(restarting.count());
        }
    }

    fn step(&mut self, index: usize) {
        let me = self.record.machines[index].clone();
        let now = self.now;
        let applied = self.nodes[index].applied.clone();
        let is_off = applied.values.get(KEY) == Some(&"off".into());
        let suffers = self.needs_standby
            && me.region == "us"
            && self.nodes[3].applied.values.get(KEY) == Some(&"off".into());
        let at = Situation {
            record: &self.record,
            settings: &self.settings,
            home: Some("us"),
            now,
        };
        let facts = Facts {
            is_tried_elsewhere: self.nodes[index].reports.is_tried_elsewhere(&me, at),
            role: me.role,
            applied,
            wanted: self.settings.values_for(&me),
            digest: self.settings.digest_for(&me),
            health: if is_off || suffers {
                self.if_off.clone()
            } else {
                Health::Good
            },
            ..healthy_hub()
        };
        let (mut progress, mut next) = self.nodes[index].planner.next(&facts, now);
        if matches!(next, Next::Do(Step::AskForTurn)) {
            let hubs = self.nodes[..6].iter_mut().filter(|hub| hub.starts <= now);
            let answers = hubs.map(|hub| hub.reports.grant(&me, at)).collect();
            let planner = &mut self.nodes[index].planner;
            planner.handle(Outcome::Turn(answers));
            (progress, next) = planner.next(&facts, now);
        }
        let restarts = match next {
            Next::Do(Step::BeginRestart(_)) => true,
            Next::Do(Step::Revert(reason)) => self.nodes[index].applied.revert(reason),
            Next::Do(Step::Confirm) => {
                self.nodes[index].applied.trial = None;
                self.nodes[index].applied.restart = None;
                false
            }
            Next::Do(unexpected) => panic!("{unexpected:?}"),
            // A crash in the first trial.
            Next::Wait(_) | Next::Idle => {
                facts.applied.trial.is_some()
                    && self.nodes[index].restarts == 1
                    && self.rng.u8(..8) == 0
            }
        };
        let report = MachineReport {
            digest: facts.digest,
            progress: if restarts {
                RolloutProgress::Restarting
            } else {
                progress
            },
            is_healthy: facts.health == Health::Good,
            ..MachineReport::default()
        };
        for hub in self.nodes[..6].iter_mut().filter(|hub| hub.starts <= now) {
            hub.reports.open(&me.id().to_string(), report.clone(), now);
            hub.reports.close(&me.id().to_string(), now);
        }
        if restarts {
            let node = &mut self.nodes[index];
            node.applied.restart.get_or_insert(Restart {
                was_serving: report.is_healthy,
                returns_home: false,
            });
            node.applied.start(facts.wanted, facts.digest);
            node.starts = now + Duration::from_secs(self.rng.u64(1..15));
            node.planner = Planner::new(node.starts);
            node.reports = Reports::default();
            node.restarts += 1;
        }
    }
}

#[test]
fn machines_restart_one_at_a_time_although_the_settings_change_meanwhile() {
    for seed in 0..6 {
        let mut world = World::new(seed, Health::Good);
        world.set("warn");
        world.run(seed * 15);
        world.set("debug");
        world.run(300);
        assert_eq!(
            (world.count("debug"), world.most_restarting),
            (8, 1),
            "seed {seed}"
        );
    }
}

#[test]
fn failure_stops_the_rollout_at_the_first_machine_until_the_next_change() {
    for health in [Health::Broken, Health::Down] {
        let mut world = World::new(1, health(String::new()));
        world.set("off");
        world.run(400);
        assert_eq!(world.count("off"), 0);
        assert_eq!(
            world.nodes.iter().filter(|node| node.restarts > 0).count(),
            1
        );
        world.set("warn");
        world.run(300);
        assert_eq!((world.count("warn"), world.most_restarting), (8, 1));
    }
}

#[test]
fn only_gateways_restart_while_a_hub_is_down() {
    let mut world = World::new(1, Health::Good);
    world.nodes[4].starts += Duration::from_secs(100);
    world.set("warn");
    world.run(99);
    assert_eq!(
        (world.count("warn"), world.nodes[7].restarts > 0),
        (1, true)
    );
    world.run(300);
    assert_eq!(world.count("warn"), 8);
}

#[test]
fn setting_that_stops_writes_later_is_taken_back_while_a_hub_is_down() {
    let mut world = World::new(1, Health::Good);
    world.set("off");
    world.run(300);
    world.if_off = Health::Down(String::new());
    world.nodes[4].starts = world.now + Duration::from_secs(1_000);
    world.run(60);
    world.set("warn");
    world.run(30);
    assert_eq!(
        world.count("warn"),
        6,
        "all but that hub and the gateway, which keeps its replica"
    );
}

#[test]
fn node_that_keeps_crashing_goes_back() {
    let mut applied = Applied::default();
    for is_tried in [true, true, true, false, false] {
        applied.start(Values::from([(KEY.to_owned(), "off".into())]), 1);
        assert_eq!(applied.values.contains_key(KEY), is_tried);
    }
}

#[test]
fn setting_that_breaks_the_standby_stays_away_from_the_home_and_can_be_taken_back() {
    for health in [Health::Degraded, Health::Down].map(|health| health(String::new())) {
        let mut world = World::new(1, health);
        world.needs_standby = true;
        world.set("info");
        world.run(200);
        world.set("off");
        world.run(100);
        assert_eq!(world.count("off"), 1);
        world.set("info");
        world.run(100);
        assert_eq!(world.count("info"), 8);
    }
}

#[test]
fn gateway_that_never_ends_its_turn_delays_the_others_only_for_a_while() {
    let waiting = RolloutProgress::Waiting(String::new());
    for (progress, asks) in [
        (RolloutProgress::Restarting, false),
        (waiting, false),
        (RolloutProgress::Applied, true),
    ] {
        let mut world = World::new(1, Health::Good);
        world
            .record
            .machines
            .retain(|machine| ["us/a", "ap/g"].contains(&&*machine.id().to_string()));
        let [hub, gateway] = [0, 1].map(|index| &world.record.machines[index]);
        let mut reports = Reports::default();
        let report = MachineReport {
            digest: world.settings.digest_for(gateway),
            progress,
            is_healthy: true,
            ..MachineReport::default()
        };
        reports.open("ap/g", report, world.now);
        let waited = (0..1_000).find(|seconds| {
            let at = Situation {
                record: &world.record,
                settings: &world.settings,
                home: Some("us"),
                now: world.now + Duration::from_secs(*seconds),
            };
            if asks {
                reports.grant(gateway, at).unwrap();
            }
            reports.grant(hub, at).is_ok()
        });
        std::assert_matches!(waited, Some(600..610));
    }
}

#[test]
fn restarted_hub_calls_no_machine_unreachable_before_it_could_report() {
    let world = World::new(1, Health::Good);
    for (seconds, expected) in [
        (0, RolloutProgress::Checking),
        (60, RolloutProgress::Unreachable),
    ] {
        let at = Situation {
            record: &world.record,
            settings: &world.settings,
            home: Some("us"),
            now: world.now + Duration::from_secs(seconds),
        };
        assert_eq!(
            Reports::default().summary(at, world.now)[0].progress,
            expected
        );
    }
}

#[test]
fn home_does_not_return_to_settings_that_were_taken_back() {
    let mut applied = Applied::default();
    applied.start(Values::from([(KEY.to_owned(), "off".into())]), 1);
    applied.restart = Some(Restart {
        was_serving: true,
        returns_home: true,
    });
    let facts = Facts {
        applied,
        wanted: Values::new(),
        ..healthy_hub()
    };
    let now = Instant::now();
    let (_, next) = Planner::new(now).next(&facts, now);
    std::assert_matches!(next, Next::Do(Step::BeginRestart(_)));
}

#[test]
fn home_tries_each_stand_in_for_a_while_before_it_restarts() {
    let error = || "refused".to_owned();
    for (accepting, keeps_home, expected) in [
        ("eu", false, Step::Restart(None)),
        ("", true, Step::Restart(Some(error()))),
        ("", false, Step::CancelRestart(error())),
    ] {
        let mut facts = Facts {
            stand_ins: vec!["ap".to_owned(), "eu".to_owned()],
            ..healthy_hub()
        };
        let start = Instant::now();
        let mut planner = Planner::new(start);
        let mut tried = BTreeSet::new();
        let last = (0..60).find_map(|seconds| {
            match planner.next(&facts, start + Duration::from_secs(seconds)).1 {
                Next::Do(Step::AskForTurn) => planner.handle(Outcome::Turn(vec![Ok(())])),
                Next::Do(Step::BeginRestart(restart)) => facts.applied.restart = Some(restart),
                Next::Do(Step::MoveHome(region)) => {
                    planner.handle(Outcome::Moved(if region == accepting {
                        Ok(())
                    } else {
                        Err(error())
                    }));
                    facts.stand_ins.retain(|_| keeps_home);
                    tried.insert(region);
                }
                Next::Do(Step::CancelRestart(_)) => return Some(Step::CancelRestart(error())),
                Next::Do(last) => return Some(last),
                Next::Wait(_) | Next::Idle => {}
            }
            None
        });
        assert_eq!((last, tried.len()), (Some(expected), 2));
        assert!(
            facts
                .applied
                .restart
                .is_some_and(|restart| restart.returns_home)
        );
    }
}

#[test]
fn hub_asks_for_no_turn_during_a_pause_or_without_the_bucket_or_with_a_password_that_etcd_lacks() {
    let now = Instant::now();
    let password = Values::from([(PASSWORD.to_owned(), "new".into())]);
    for (is_paused, reloaded, expected) in [
        (true, Values::new(), TurnRefusal::Paused),
        (false, Values::new(), TurnRefusal::NoBucket),
        (false, password, TurnRefusal::UnconfirmedPassword),
    ] {
        let mut planner = Planner::new(now);
        planner.handle(Outcome::Reloaded(&Values::new(), &reloaded));
        let facts = Facts {
            is_paused,
            stands_in_for_bucket: expected == TurnRefusal::NoBucket,
            ..healthy_hub()
        };
        assert!(planner.may_ask_for_turn(&facts));
        let (progress, next) = planner.next(&facts, now);
        assert_eq!(progress, RolloutProgress::Waiting(expected.to_string()));
        std::assert_matches!(next, Next::Wait(_));
    }
}

#[test]
fn file_is_reloaded_unless_its_own_table_needs_a_restart() {
    const CA: &str = "gateway.etcd.tls.client_ca";
    let all = |value: &str| {
        Values::from(
            [KEY, CA, "home.user", "home.password_file"].map(|key| (key.to_owned(), value.into())),
        )
    };
    let mut expected = all("old");
    expected.insert(CA.to_owned(), "new".into());
    assert_eq!(Applied::new(all("old")).reloadable(&all("new")), expected);
}

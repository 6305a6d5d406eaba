//! The fault scenarios of the log simulation, and their checks.
//!
//! `single` injects one fault at a time. Within 2 s of the start and of the end of the fault, every node that can reach a
//! hub must apply a new revision. `chaos` overlaps faults and adds packet loss, and checks the same after all faults have
//! ended. `moves` changes the leading hub, with or without a fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fastrand::Rng;
use meridian_keyspace::Revision;

use super::{
    net::Pid,
    simulator::{Bug, Layout, Role, Simulator},
};
use crate::machine::source::Source;

pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Failback to a flapping hub takes up to 160 s, and retrying a delegate up to 16 s.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill(Pid),
    /// A graceful shutdown.
    Leave(Pid),
    Pause(Pid),
    Cut(Pid, Pid),
    CutFromRegion(Pid),
    CutFromHubs(Pid),
    SlowFollow(Pid, Duration),
    /// The node receives the log and sends heartbeats, but relays nothing.
    StuckRelay(Pid),
}

pub(crate) struct Outcome {
    pub(crate) violations: Vec<String>,
    pub(crate) hash: u64,
    pub(crate) trace: Vec<String>,
    pub(crate) slowest: Duration,
    pub(crate) steps: Vec<String>,
}

struct Scenario {
    simulator: Simulator,
    steps: Vec<String>,
    slowest: Duration,
}

pub(crate) fn run_faults(seed: u64, change: impl FnOnce(&mut Layout)) -> Outcome {
    let mut rng = Rng::with_seed(seed);
    let mut layout = Layout::random(&mut rng);
    let is_chaos = rng.u8(0..4) == 0;
    if is_chaos {
        layout.loss_per_mille = [0, 10, 50][rng.usize(0..3)];
    }
    change(&mut layout);
    let bug = layout.bug;
    let steps = vec![format!("{layout:?}")];
    let simulator = Simulator::new(rng.u64(..), layout);
    let mut scenario = Scenario {
        simulator,
        steps,
        slowest: Duration::ZERO,
    };
    scenario.warm_up();
    if bug == Bug::OlderEpoch {
        scenario.restart_hub();
    }
    if is_chaos {
        scenario.chaos(&mut rng);
    } else {
        scenario.single(&mut rng);
    }
    scenario.finish()
}

pub(crate) fn run_moves(seed: u64, change: impl FnOnce(&mut Layout)) -> Outcome {
    let mut rng = Rng::with_seed(seed);
    let mut layout = Layout::random(&mut rng);
    layout.hubs = rng.usize(2..4);
    change(&mut layout);
    let steps = vec![format!("{layout:?}")];
    let simulator = Simulator::new(rng.u64(..), layout);
    let mut scenario = Scenario {
        simulator,
        steps,
        slowest: Duration::ZERO,
    };
    scenario.simulator.move_home(Pid(0));
    scenario.warm_up();
    scenario.moves(&mut rng);
    scenario.finish()
}

impl Scenario {
    fn moves(&mut self, rng: &mut Rng) {
        for _ in 0..rng.usize(3..7) {
            let fault = if rng.bool() {
                Some(self.random_fault(rng))
            } else {
                None
            };
            if let Some(fault) = fault {
                self.begin(fault);
                self.expect_recovery(&format!("{fault:?}"), Some(fault));
                self.run(Duration::from_millis(rng.u64(0..2000)));
            }
            let hubs: Vec<Pid> = self
                .simulator
                .pids()
                .take(self.simulator.layout.hubs)
                .collect();
            let candidates = hubs
                .into_iter()
                .filter(|hub| Some(*hub) != self.simulator.leader && self.is_running(*hub));
            let candidates: Vec<Pid> = candidates.collect();
            if !self.simulator.violations.is_empty() || candidates.is_empty() {
                return;
            }
            let leader = candidates[rng.usize(0..candidates.len())];
            self.record(&format!("the home moves to {leader:?}"));
            self.simulator.move_home(leader);
            // Nodes that are cut off from the new leader need not recover yet.
            self.expect_recovery_in("the move", fault, BTreeSet::new());
            self.run(Duration::from_millis(rng.u64(0..4000)));
            if let Some(fault) = fault {
                self.end(fault);
                self.expect_recovery(&format!("the end of {fault:?}"), None);
            }
            self.run(Duration::from_millis(rng.u64(0..6000)));
        }
        self.expect_steady_state();
    }

    fn warm_up(&mut self) {
        self.run(Duration::from_secs(3));
        self.check_all_nodes("the start", |_, _| true);
    }

    fn restart_hub(&mut self) {
        let fault = Fault::Kill(Pid(0));
        self.begin(fault);
        self.run(Duration::from_millis(500));
        self.end(fault);
        self.expect_recovery("the hub is back", None);
    }

    fn run(&mut self, length: Duration) {
        let end = self.simulator.now + length;
        self.simulator.run_until(end);
    }

    fn single(&mut self, rng: &mut Rng) {
        for _ in 0..rng.usize(2..5) {
            if !self.simulator.violations.is_empty() {
                return;
            }
            let fault = self.random_fault(rng);
            self.begin(fault);
            self.expect_recovery(&format!("{fault:?}"), Some(fault));
            self.run(Duration::from_millis(rng.u64(0..4000)));
            if !self.simulator.violations.is_empty() {
                return;
            }
            self.end(fault);
            self.expect_recovery(&format!("the end of {fault:?}"), None);
            self.run(Duration::from_millis(rng.u64(500..6000)));
        }
        self.expect_steady_state();
    }

    fn chaos(&mut self, rng: &mut Rng) {
        let mut active: Vec<Fault> = Vec::new();
        for _ in 0..rng.usize(5..20) {
            if !active.is_empty() && rng.bool() {
                let fault = active.swap_remove(rng.usize(0..active.len()));
                self.end(fault);
            } else {
                let fault = self.random_fault(rng);
                // Allow at most one fault per process, so that ending one fault does not end another fault too.
                let pids = |fault: Fault| fault.pids(&self.simulator);
                if !active
                    .iter()
                    .any(|earlier| pids(*earlier).iter().any(|pid| pids(fault).contains(pid)))
                {
                    self.begin(fault);
                    active.push(fault);
                }
            }
            self.run(Duration::from_millis(rng.u64(0..2500)));
        }
        for fault in active {
            self.end(fault);
        }
        self.simulator.net.loss_per_mille = 0;
        self.expect_recovery("the end of all faults", None);
        self.expect_steady_state();
    }

    fn random_fault(&self, rng: &mut Rng) -> Fault {
        let hubs = self.simulator.layout.hubs;
        let nodes: Vec<Pid> = self.simulator.pids().skip(hubs).collect();
        let delegates: Vec<Pid> = nodes
            .iter()
            .copied()
            .filter(|pid| self.is_delegate(*pid))
            .collect();
        // Faults at delegates are the most interesting, so they are more likely.
        let node = if delegates.is_empty() || rng.bool() {
            nodes[rng.usize(0..nodes.len())]
        } else {
            delegates[rng.usize(0..delegates.len())]
        };
        let any = match rng.u8(0..4) {
            0 => Pid(rng.usize(0..hubs)),
            _ => node,
        };
        let peers = self
            .simulator
            .pids()
            .filter(|pid| *pid != node && self.may_talk(node, *pid));
        let peers: Vec<Pid> = peers.collect();
        match rng.u8(0..11) {
            0 | 1 => Fault::Kill(any),
            2 => Fault::Leave(any),
            3 | 4 => Fault::Pause(any),
            5 | 6 => Fault::Cut(node, peers[rng.usize(0..peers.len())]),
            7 => Fault::CutFromRegion(node),
            8 => Fault::CutFromHubs(node),
            9 => Fault::StuckRelay(node),
            _ => Fault::SlowFollow(node, Duration::from_millis(rng.u64(200..1500))),
        }
    }

    fn may_talk(&self, a: Pid, b: Pid) -> bool {
        let region = |pid: Pid| &self.simulator.processes[pid.0].name.region;
        self.simulator.is_hub(b) || region(a) == region(b)
    }

    fn is_delegate(&self, pid: Pid) -> bool {
        self.simulator
            .node(pid)
            .is_some_and(|node| node.chooser.delegate_term().is_some())
    }

    fn begin(&mut self, fault: Fault) {
        self.record(&format!("begins {fault:?}"));
        match fault {
            Fault::Kill(pid) => self.simulator.kill(pid),
            Fault::Leave(pid) => self.simulator.leave(pid),
            Fault::Pause(pid) => self.simulator.pause(pid),
            Fault::Cut(..) | Fault::CutFromHubs(_) | Fault::CutFromRegion(_) => {
                for (a, b) in fault.cuts(&self.simulator) {
                    self.simulator.cut(a, b);
                }
            }
            Fault::SlowFollow(pid, pace) => self.simulator.processes[pid.0].slow = Some(pace),
            Fault::StuckRelay(pid) => self.set_stuck(pid, true),
        }
    }

    fn end(&mut self, fault: Fault) {
        self.record(&format!("ends {fault:?}"));
        match fault {
            Fault::Kill(pid) | Fault::Leave(pid) => self.simulator.start(pid),
            Fault::Pause(pid) => self.simulator.resume(pid),
            Fault::Cut(..) | Fault::CutFromHubs(_) | Fault::CutFromRegion(_) => {
                for (a, b) in fault.cuts(&self.simulator) {
                    self.simulator.heal(a, b);
                }
            }
            Fault::SlowFollow(pid, _) => self.simulator.processes[pid.0].slow = None,
            Fault::StuckRelay(pid) => self.set_stuck(pid, false),
        }
    }

    fn set_stuck(&mut self, pid: Pid, is_stuck: bool) {
        if let Role::Node(node) = &mut self.simulator.processes[pid.0].role {
            node.relay.is_stuck = is_stuck;
        }
    }

    fn expect_recovery(&mut self, what: &str, fault: Option<Fault>) {
        // Gossip only reaches nodes whose region has a single hub and delegate.
        let single_hub_regions = self.single_hub_regions();
        self.expect_recovery_in(what, fault, single_hub_regions);
    }

    /// Expects every node that can reach a hub to recover. In `single_hub_regions`, that includes the nodes that reach a
    /// hub only through a neighbour.
    fn expect_recovery_in(
        &mut self,
        what: &str,
        fault: Option<Fault>,
        single_hub_regions: BTreeSet<String>,
    ) {
        let target = self.simulator.head.next();
        let started = self.simulator.now;
        let waiting = |scenario: &Self| scenario.waiting(target, fault, &single_hub_regions);
        let step = Duration::from_millis(50);
        if !self.simulator.violations.is_empty() {
            return;
        }
        while self.simulator.now < started + RECOVERY_TIMEOUT
            && self.simulator.violations.is_empty()
        {
            self.run(step);
            if waiting(self).is_empty() {
                self.slowest = self.slowest.max(self.simulator.now - started);
                return;
            }
        }
        for pid in waiting(self) {
            let name = self.simulator.processes[pid.0].name.clone();
            self.simulator.violations.push(format!(
                "{name} has nothing new {RECOVERY_TIMEOUT:?} after {what}"
            ));
        }
    }

    fn single_hub_regions(&self) -> BTreeSet<String> {
        let mut regions: BTreeMap<String, (BTreeSet<_>, usize)> = BTreeMap::new();
        for node in self
            .simulator
            .pids()
            .filter_map(|pid| self.simulator.node(pid))
        {
            let (hubs, copies) = regions.entry(node.name.region.clone()).or_default();
            hubs.insert(node.hubs.in_use());
            *copies += usize::from(node.reads_from_hub());
        }
        let has_single_hub =
            |(hubs, copies): &(BTreeSet<_>, usize)| hubs.len() == 1 && *copies == 1;
        regions
            .into_iter()
            .filter(|(_, of)| has_single_hub(of))
            .map(|(region, _)| region)
            .collect()
    }

    fn waiting(
        &self,
        target: Revision,
        fault: Option<Fault>,
        single_hub_regions: &BTreeSet<String>,
    ) -> Vec<Pid> {
        let is_faulty = |pid| matches!(fault, Some(Fault::SlowFollow(slow, _)) if slow == pid);
        let nodes = self
            .simulator
            .pids()
            .filter(|pid| self.can_receive_log(*pid, single_hub_regions) && !is_faulty(*pid));
        nodes
            .filter(|pid| {
                self.simulator
                    .node(*pid)
                    .is_some_and(|node| node.position() < target)
            })
            .collect()
    }

    fn can_receive_log(&self, pid: Pid, single_hub_regions: &BTreeSet<String>) -> bool {
        let region = |pid: Pid| &self.simulator.processes[pid.0].name.region;
        let through = |neighbour: Pid| {
            neighbour != pid
                && region(neighbour) == region(pid)
                && self.is_running(neighbour)
                && !self.simulator.net.is_cut(pid, neighbour)
                && self.reaches_hub(neighbour)
        };
        let is_node = self.simulator.node(pid).is_some() && self.is_running(pid);
        let has_single_hub = single_hub_regions.contains(region(pid));
        is_node && (self.reaches_hub(pid) || (has_single_hub && self.simulator.pids().any(through)))
    }

    fn is_running(&self, pid: Pid) -> bool {
        let process = &self.simulator.processes[pid.0];
        !process.is_paused && !matches!(process.role, Role::Down)
    }

    fn reaches_hub(&self, pid: Pid) -> bool {
        let hubs = self.simulator.pids().take(self.simulator.layout.hubs);
        let leads = |hub: Pid| self.simulator.leader.is_none_or(|leader| leader == hub);
        hubs.into_iter()
            .any(|hub| leads(hub) && self.is_running(hub) && !self.simulator.net.is_cut(pid, hub))
    }

    /// Expects one WAN copy per region, and every node at the head revision.
    fn expect_steady_state(&mut self) {
        if !self.simulator.violations.is_empty() {
            return;
        }
        let started = self.simulator.now;
        while self.simulator.now < started + SETTLE_TIMEOUT && self.simulator.violations.is_empty()
        {
            self.run(Duration::from_secs(1));
            if self.extra_copies().is_empty() {
                break;
            }
        }
        let extra = self.extra_copies();
        self.simulator.violations.extend(extra);
        self.simulator.is_writing = false;
        self.run(RECOVERY_TIMEOUT);
        let head = self.simulator.head;
        self.check_all_nodes("the end", |_, revision| revision == head);
    }

    fn extra_copies(&self) -> Vec<String> {
        let mut extra = Vec::new();
        for index in 0..self.simulator.layout.regions.len() {
            let region = format!("region{index}");
            let nodes = self
                .simulator
                .pids()
                .filter_map(|pid| self.simulator.node(pid));
            let of: Vec<_> = nodes.filter(|node| node.name.region == region).collect();
            let copies = of.iter().filter(|node| node.reads_from_hub()).count();
            if copies != 1 || of.iter().any(|node| !node.is_settled()) {
                let sources: Vec<&Source> = of.iter().map(|node| node.chooser.source()).collect();
                extra.push(format!("{region} does not settle: {sources:?}"));
            }
        }
        extra
    }

    fn check_all_nodes(&mut self, when: &str, condition: impl Fn(Pid, Revision) -> bool) {
        for pid in self.simulator.pids() {
            let Some(node) = self.simulator.node(pid) else {
                continue;
            };
            let at = node.position();
            if node.continuity.is_none() || !condition(pid, at) {
                let fault = format!(
                    "{} is at {at} of {} at {when}",
                    node.name, self.simulator.head
                );
                self.simulator.violations.push(fault);
            }
        }
    }

    fn record(&mut self, what: &str) {
        let line = format!(
            "{} ms, revision {}: {what}",
            self.simulator.now.as_millis(),
            self.simulator.head
        );
        self.simulator.trace.note(|| line.clone());
        self.steps.push(line);
    }

    fn finish(mut self) -> Outcome {
        for pid in self.simulator.pids() {
            let position = self
                .simulator
                .node(pid)
                .map(|node| (node.position(), node.applied));
            self.simulator.trace.hash_in((pid, position));
        }
        Outcome {
            hash: self.simulator.trace.hash(),
            trace: self.simulator.trace.lines().to_vec(),
            violations: self.simulator.violations,
            slowest: self.slowest,
            steps: self.steps,
        }
    }
}

impl Fault {
    fn cuts(self, simulator: &Simulator) -> Vec<(Pid, Pid)> {
        let region = |pid: Pid| &simulator.processes[pid.0].name.region;
        match self {
            Self::Cut(a, b) => vec![(a, b)],
            Self::CutFromHubs(node) => simulator
                .pids()
                .take(simulator.layout.hubs)
                .map(|hub| (node, hub))
                .collect(),
            Self::CutFromRegion(node) => simulator
                .pids()
                .filter(|pid| *pid != node && region(*pid) == region(node))
                .map(|pid| (node, pid))
                .collect(),
            Self::Kill(_)
            | Self::Leave(_)
            | Self::Pause(_)
            | Self::SlowFollow(..)
            | Self::StuckRelay(_) => Vec::new(),
        }
    }

    fn pids(self, simulator: &Simulator) -> Vec<Pid> {
        match self {
            Self::Kill(pid)
            | Self::Leave(pid)
            | Self::Pause(pid)
            | Self::SlowFollow(pid, _)
            | Self::StuckRelay(pid) => vec![pid],
            Self::Cut(..) | Self::CutFromHubs(_) | Self::CutFromRegion(_) => self
                .cuts(simulator)
                .into_iter()
                .flat_map(|(a, b)| [a, b])
                .collect(),
        }
    }
}

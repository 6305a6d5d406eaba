//! A seeded simulation of three sites with clusters, mirrors and clients. It injects crashes, unknown
//! outcomes, and late, lost and duplicated messages. Planted bugs prove that each check can fail.

use super::*;
use meridian_revlog::Epoch;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    NoPause,
    IgnoresPeers,
    NoStateFile,
    NoGuard,
    NoRollback,
    WrongBase,
    ReusesSwitchoverEpoch,
    SharedFailoverEpoch,
    NoRewrite,
}

#[derive(Clone, Copy, PartialEq)]
enum Operator {
    /// Fails over only while no move is in progress.
    Sequential,
    /// Fails over during a single switchover.
    Overlapping,
    /// Fails over at any site and any time, repeatedly.
    Unrestricted,
}

#[derive(Clone, Debug, PartialEq)]
enum Entry {
    Write(u64),
    Record(Topology),
    /// A client has deleted every key, the record among them.
    Delete,
}

#[derive(Clone)]
enum Message {
    /// The node's index, its `run`, and the event.
    Event(usize, u64, Event),
    /// The node's index and its `run`.
    Read(usize, u64),
    /// The node's index, its `run`, the record, and the expected mod revisions of the record and the guard.
    Write(usize, u64, Topology, usize, Option<usize>),
    /// The node's index, the revision, its entry, and the expected mod revisions of the guard and the record.
    Mirror(usize, usize, Entry, (usize, usize)),
}

struct Node {
    site: Machine,
    up: bool,
    /// Counts the process's starts. Responses to an earlier run, or to run 0, are dropped.
    run: u64,
    log: Vec<Entry>,
    /// The guard's mod revision.
    guard: usize,
    /// `guard` as of the last read.
    guard_read: usize,
    /// The record in the state file.
    state: Option<Topology>,
    /// The highest epoch received from a peer.
    reported_epoch: Epoch,
    role: Role,
    /// Whether the mirror is running.
    mirrors: bool,
    /// Whether a drain has started.
    drains: bool,
    in_flight: Vec<Entry>,
    /// The first revision of the lost tail, once the cluster has diverged.
    lost: Option<usize>,
}

impl Node {
    fn record(&self) -> Option<(Topology, usize)> {
        let found = self.log.iter().enumerate().rev();
        let found = found.into_iter().find_map(|(at, entry)| match entry {
            Entry::Record(record) => Some(Some((record.clone(), at + 1))),
            Entry::Delete => Some(None),
            Entry::Write(_) => None,
        });
        found.flatten()
    }
}

struct Simulator {
    nodes: Vec<Node>,
    net: Vec<Message>,
    random: fastrand::Rng,
    bug: Bug,
    acked: Vec<u64>,
    writes: u64,
    failed_over: bool,
    failovers: u64,
    moves: u64,
    /// A restarted site may get a new site list.
    config_version: u64,
    faults_off: bool,
    operator: Operator,
    /// The epoch that the last failover ended.
    failed_epoch: Epoch,
}

const NAMES: [&str; 3] = ["a", "b", "c"];

fn to_revision(n: usize) -> Revision {
    Revision::new(i64::try_from(n).unwrap())
}

impl Simulator {
    fn new(seed: u64, bug: Bug, operator: Operator) -> Self {
        let node = |name: &str| Node {
            site: Machine::new(versioned_config(name, 0)),
            up: false,
            run: 0,
            log: Vec::new(),
            guard: 0,
            guard_read: 0,
            state: None,
            reported_epoch: Epoch::ZERO,
            role: Role::Unknown,
            mirrors: false,
            drains: false,
            in_flight: Vec::new(),
            lost: None,
        };
        let mut simulator = Self {
            nodes: NAMES.iter().map(|name| node(name)).collect(),
            net: Vec::new(),
            random: fastrand::Rng::with_seed(seed),
            bug,
            acked: Vec::new(),
            writes: 0,
            failed_over: false,
            failovers: 0,
            moves: 0,
            config_version: 0,
            faults_off: false,
            operator,
            failed_epoch: Epoch::ZERO,
        };
        (0..3).for_each(|at| simulator.start(at));
        simulator
    }

    fn start(&mut self, at: usize) {
        if self.nodes[at].up {
            return;
        }
        self.config_version += u64::from(!self.faults_off && self.random.u8(..4) == 0);
        let node = &mut self.nodes[at];
        node.up = true;
        node.run += 1;
        node.site = Machine::new(versioned_config(NAMES[at], self.config_version));
        let (run, state) = (node.run, node.state.clone());
        let seen = state.as_ref().map_or(Epoch::ZERO, |state| state.epoch);
        self.event(at, Event::Started(seen, state));
        self.net.push(Message::Event(at, run, Event::PeersQueried));
    }

    fn crash(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.up = false;
        node.role = Role::Unknown;
        (node.mirrors, node.drains) = (false, false);
        node.in_flight.clear();
    }

    fn event(&mut self, at: usize, event: Event) {
        if let Event::PeerRecord(record) = &event {
            self.nodes[at].reported_epoch = self.nodes[at].reported_epoch.max(record.epoch);
            if self.bug == Bug::IgnoresPeers {
                return;
            }
        }
        for command in self.nodes[at].site.apply(event) {
            self.perform(at, command);
        }
    }

    fn perform(&mut self, at: usize, command: Command) {
        let bug = self.bug;
        let node = &mut self.nodes[at];
        let run = node.run;
        let notify = |event| Message::Event(at, run, event);
        match command {
            Command::Read => self.net.push(Message::Read(at, run)),
            Command::Write {
                mut record,
                expect,
                takes_over,
            } => {
                if !self.faults_off && self.random.u8(..10) == 0 {
                    return self.event(at, Event::WriteFinished(WriteOutcome::Rejected));
                }
                let undoes = record.phase == Phase::Open && !takes_over && expect > Revision::ZERO;
                let rewrites = !takes_over && expect == Revision::ZERO && record.turn > 0;
                if undoes && bug == Bug::NoRollback || rewrites && bug == Bug::NoRewrite {
                    return;
                }
                if takes_over && bug == Bug::WrongBase {
                    record.base += 1;
                    record.succession.last_mut().unwrap().base += 1;
                }
                if takes_over && record.is_lossy() {
                    let former = record.succession.iter().rev().nth(1).unwrap().epoch;
                    record.epoch = match bug {
                        Bug::ReusesSwitchoverEpoch => former.next(),
                        Bug::SharedFailoverEpoch => {
                            Epoch::new(record.epoch.get() / 10_000 * 10_000)
                        }
                        _ => record.epoch,
                    };
                    record.succession.last_mut().unwrap().epoch = record.epoch;
                }
                let guard = (takes_over && bug != Bug::NoGuard).then_some(node.guard_read);
                let expect = usize::try_from(expect.get()).unwrap();
                self.net
                    .push(Message::Write(at, run, record, expect, guard));
            }
            Command::Persist(record) => {
                let epoch = record.epoch;
                let is_newer = node.state.as_ref().is_none_or(|kept| kept.epoch < epoch);
                if is_newer && bug != Bug::NoStateFile {
                    node.state = Some(record);
                }
                self.net.push(notify(Event::Persisted(epoch)));
            }
            Command::SetRole(Role::Paused(Topology {
                phase: Phase::Fenced { .. },
                ..
            })) if bug == Bug::NoPause => {}
            Command::SetRole(role) => node.role = role,
            Command::Drain => node.drains = true,
            Command::StartMirror => node.mirrors = true,
            Command::StopMirror => {
                node.mirrors = false;
                self.net.push(notify(Event::MirrorStopped));
            }
            Command::Promote => {
                node.mirrors = false;
                self.net.push(notify(Event::Promoted));
            }
        }
    }

    fn deliver(&mut self) {
        if self.net.is_empty() {
            return;
        }
        let pick = if self.faults_off {
            0
        } else {
            self.random.usize(..self.net.len())
        };
        let message = self.net.remove(pick);
        if !self.faults_off && self.random.u8(..10) == 0 {
            // Nobody receives the response to a duplicated write.
            self.net.push(match message.clone() {
                Message::Write(at, _, record, expect, guard) => {
                    Message::Write(at, 0, record, expect, guard)
                }
                other => other,
            });
        }
        match message {
            Message::Event(at, run, event) if self.is_live(at, run) => self.event(at, event),
            Message::Read(at, run) if self.is_live(at, run) => {
                let node = &mut self.nodes[at];
                node.guard_read = node.guard;
                let local = node.record().map(|(record, n)| (record, to_revision(n)));
                let event = Event::Read(local, to_revision(node.log.len()));
                self.event(at, event);
            }
            Message::Event(..) | Message::Read(..) => {}
            Message::Write(at, run, record, expect, guard) => {
                self.write(at, run, (record, expect, guard));
            }
            Message::Mirror(at, n, entry, expect) => self.apply_mirrored(at, n, entry, expect),
        }
    }

    fn is_live(&self, at: usize, run: u64) -> bool {
        self.nodes[at].up && self.nodes[at].run == run
    }

    fn write(&mut self, at: usize, run: u64, write: (Topology, usize, Option<usize>)) {
        let is_unknown = !self.faults_off && self.random.u8(..4) == 0;
        if is_unknown && self.random.bool() {
            // It may be applied later, when nobody is waiting for it.
            let (record, expect, guard) = write;
            self.net.push(Message::Write(at, 0, record, expect, guard));
        } else {
            let (record, expect, guard) = write;
            let node = &mut self.nodes[at];
            let matches = node.record().map_or(0, |(_, at)| at) == expect
                && guard.is_none_or(|guard| guard == node.guard);
            if matches {
                let takes_over = record.epoch > Epoch::FIRST && record.phase == Phase::Open && {
                    node.record()
                        .is_some_and(|(old, _)| old.epoch < record.epoch)
                };
                let base = record.base;
                node.log.push(Entry::Record(record));
                if takes_over {
                    node.guard = node.log.len();
                    let is_base = base == to_revision(node.log.len()).get();
                    assert!(
                        is_base || self.bug == Bug::WrongBase,
                        "an epoch started at the wrong revision"
                    );
                }
            }
            if matches && self.nodes[at].up {
                // The driver watches the key.
                let now = self.nodes[at].run;
                self.net.push(Message::Read(at, now));
            }
            if !is_unknown && self.is_live(at, run) {
                let revision = to_revision(self.nodes[at].log.len());
                let outcome = if matches {
                    WriteOutcome::Applied(revision)
                } else {
                    WriteOutcome::Conflict
                };
                return self.event(at, Event::WriteFinished(outcome));
            }
        }
        if self.is_live(at, run) {
            self.event(at, Event::WriteFinished(WriteOutcome::Unknown));
        }
    }

    fn source(&self, at: usize) -> Option<usize> {
        let (Role::Standby(record) | Role::Paused(record)) = &self.nodes[at].role else {
            return None;
        };
        let home = match &record.phase {
            Phase::HandedOver { to, .. } if to != NAMES[at] => to,
            Phase::HandedOver { .. } | Phase::Open | Phase::Fenced { .. } => &record.home,
        };
        NAMES
            .iter()
            .position(|name| name == home)
            .filter(|home| *home != at)
    }

    fn mirror_next(&mut self, at: usize) {
        let from = match self.source(at) {
            Some(from) => from,
            None if self.nodes[at].record().is_none() => 0,
            None => return,
        };
        let (node, source) = (&self.nodes[at], &self.nodes[from]);
        let n = node.log.len();
        // A hub serves its log while it is leading or paused.
        let serves = matches!(source.role, Role::Leading(_) | Role::Paused(_));
        if !node.up || !node.mirrors || !source.up || !serves || node.lost.is_some() || at == from {
            return;
        }
        if source.log.len() >= n && source.log[..n] == node.log[..] {
            let written = node.record().map_or(0, |(_, at)| at);
            let guard_matches = node.guard == n || written == n;
            if let (Some(entry), true) = (source.log.get(n).cloned(), guard_matches) {
                let expect = (node.guard, written);
                self.net.push(Message::Mirror(at, n + 1, entry, expect));
            }
            return;
        }
        // The cluster has diverged. Its revisions from the new base on are the lost tail.
        let newer = source.record().filter(|(record, _)| {
            node.record()
                .is_none_or(|(local, _)| local.epoch < record.epoch)
        });
        if let Some((record, _)) = newer {
            let local = node
                .record()
                .and_then(|(local, _)| record.divergence(&local));
            let base = usize::try_from(local.map_or(1, Revision::get)).unwrap();
            // The tail is read at the end, because writes in flight may still be added to it.
            self.nodes[at].lost = Some(base);
        }
    }

    fn apply_mirrored(&mut self, at: usize, n: usize, entry: Entry, expect: (usize, usize)) {
        let node = &mut self.nodes[at];
        let written = node.record().map_or(0, |(_, at)| at);
        if (node.guard, written) != expect {
            return;
        }
        node.log.push(entry.clone());
        node.guard = node.log.len();
        assert_eq!(node.log.len(), n, "a mirrored write got the wrong revision");
        if !matches!(entry, Entry::Write(_)) && node.up {
            let run = node.run;
            self.net.push(Message::Read(at, run));
        }
    }

    fn client(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if node.up && matches!(node.role, Role::Leading(_)) {
            self.writes += 1;
            node.in_flight.push(match self.random.u8(..30) {
                0 => Entry::Delete,
                _ => Entry::Write(self.writes),
            });
        }
    }

    fn commit_write(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let Some(write) = node.in_flight.pop() else {
            return;
        };
        match write {
            Entry::Write(number) => self.acked.push(number),
            Entry::Delete | Entry::Record(_) => {
                let run = node.run;
                self.net.push(Message::Read(at, run));
            }
        }
        node.log.push(write);
    }

    fn drain(&mut self, at: usize) {
        let node = &self.nodes[at];
        if !node.drains || !node.up || !node.in_flight.is_empty() {
            return;
        }
        let run = node.run;
        let here = to_revision(node.log.len());
        if node.site.stage() == Stage::SteppingDown {
            return self.net.push(Message::Event(at, run, Event::Drained(here)));
        }
        let record = node.record().map(|(record, _)| record.phase);
        let Some(Phase::Fenced { to, .. }) = record else {
            return;
        };
        let to = NAMES.iter().position(|name| *name == to).unwrap();
        // A mirror reports a position only while its cluster is a prefix of the home's.
        let copy = &self.nodes[to];
        let is_parity = copy.up && copy.mirrors && node.log.starts_with(&copy.log);
        let there = to_revision(if is_parity { copy.log.len() } else { 0 });
        self.net.push(Message::Event(at, run, Event::Drained(here)));
        self.net
            .push(Message::Event(at, run, Event::Mirrored(there)));
    }

    fn gossip(&mut self, from: usize, to: usize) {
        let known = self.nodes[from].site.newest_known.clone();
        let local = self.nodes[from].record().map(|(record, _)| record);
        let Some(record) = local.or(known) else {
            return;
        };
        if self.nodes[from].up && self.nodes[to].up {
            let run = self.nodes[to].run;
            self.net
                .push(Message::Event(to, run, Event::PeerRecord(record)));
        }
    }

    fn operator(&mut self, at: usize, may_fail_over: bool) {
        if !self.nodes[at].up {
            return;
        }
        // A sequential operator does not fail over during a move, and does not switch over from an outdated
        // home.
        let record_at = |site: usize| self.nodes[site].record().map(|(record, _)| record);
        let epoch = |site: usize| record_at(site).map_or(Epoch::ZERO, |record| record.epoch);
        let is_newest = (0..3).all(|other| epoch(other) <= epoch(at));
        let is_open = |other| record_at(other).is_none_or(|record| record.phase == Phase::Open);
        let is_idle = (0..3).all(is_open)
            && !self
                .net
                .iter()
                .any(|message| matches!(message, Message::Write(..)));
        let is_outdated = self.failed_over && epoch(at) <= self.failed_epoch;
        let is_sequential = self.operator == Operator::Sequential;
        if (!is_newest || is_outdated) && is_sequential {
            return;
        }
        let is_newest = is_newest || !is_sequential;
        let may_fail_over = may_fail_over && is_newest && (is_idle || !is_sequential);
        let failovers_max = match self.operator {
            Operator::Sequential | Operator::Overlapping => 1,
            Operator::Unrestricted => 3,
        };
        // The checks refuse a failover at a diverged site, or at one that never had a record.
        let node = &self.nodes[at];
        let is_known = node.record().is_some() || node.site.deleted.is_some();
        let is_copy = node.mirrors
            && node.lost.is_none()
            && (is_known || self.operator != Operator::Unrestricted);
        if may_fail_over && self.failovers < failovers_max && self.moves > 0 && is_copy {
            self.failed_over = true;
            self.failovers += 1;
            self.failed_epoch = self.nodes[at]
                .record()
                .map_or(Epoch::ZERO, |(record, _)| record.epoch);
            return self.event(at, Event::Failover);
        }
        if self.operator == Operator::Overlapping && self.moves > 0 {
            return;
        }
        self.moves += 1;
        let to = NAMES[self.random.usize(..3)].to_owned();
        let id = self.moves.to_string();
        self.event(at, Event::Switchover { to, id });
    }

    fn check(&self) {
        for node in &self.nodes {
            if let Role::Leading(record) = &node.role {
                assert!(
                    record.epoch >= node.reported_epoch,
                    "served an epoch below one it has seen"
                );
            }
        }
        let leads = |node: &&Node| node.up && matches!(node.role, Role::Leading(_));
        let leading = self.nodes.iter().filter(leads).count();
        assert!(
            leading <= 1 || self.failed_over,
            "two homes: {}",
            self.describe()
        );
    }

    fn run(&mut self, steps: usize, fails_over: bool) {
        for _ in 0..steps {
            let at = self.random.usize(..3);
            match self.random.u8(..40) {
                0..=15 => self.deliver(),
                16..=19 => self.client(at),
                20..=23 => self.commit_write(at),
                24..=31 => self.mirror_next(at),
                32..=34 => self.drain(at),
                35 => self.gossip(at, self.random.clone().usize(..3)),
                36 if self.random.u8(..4) == 0 => self.crash(at),
                37 => self.start(at),
                38 => self.operator(at, fails_over),
                39 if self.random.u8(..3) == 0 => self.event_if_up(at, Event::SwitchoverAborted),
                _ => {}
            }
            self.check();
        }
        self.settle();
    }

    fn event_if_up(&mut self, at: usize, event: Event) {
        if self.nodes[at].up {
            self.event(at, event);
        }
    }

    fn describe(&self) -> String {
        let lines = self.nodes.iter().map(|node| {
            let record = node
                .record()
                .map(|(r, at)| (r.epoch, r.home, r.phase, r.base, at));
            format!(
                "{:?} seen {} own {:?} guard {} len {} lost {:?} mirrors {} {:?}\n",
                node.site.stage(),
                node.site.epoch,
                record,
                node.guard,
                node.log.len(),
                node.lost,
                node.mirrors,
                std::mem::discriminant(&node.role)
            )
        });
        lines.collect()
    }

    fn settle(&mut self) {
        self.faults_off = true;
        for round in 0..400 {
            for at in 0..3 {
                self.start(at);
                self.commit_write(at);
                self.mirror_next(at);
                self.drain(at);
                if round % 50 == 49 {
                    self.event(at, Event::SwitchoverAborted);
                }
                self.gossip(at, (at + 1 + round % 2) % 3);
            }
            while self.net.len() > 3 {
                self.deliver();
            }
            self.check();
        }
        let leads = |node: &&Node| matches!(node.role, Role::Leading(_));
        let leading: Vec<_> = self.nodes.iter().filter(leads).collect();
        assert_eq!(leading.len(), 1, "a move is half done: {}", self.describe());
        let home = leading[0];
        let sites = home.record().map(|(record, _)| record.sites);
        assert!(sites.is_some(), "half done: the home has no record");
        assert_eq!(sites.as_ref(), Some(&home.site.config.sites));
        let tail = |node: &Node| node.lost.map(|base| node.log[base - 1..].to_vec());
        let reported: Vec<Entry> = self.nodes.iter().filter_map(tail).flatten().collect();
        for write in &self.acked {
            let is_there = home.log.contains(&Entry::Write(*write));
            let is_known = self.failed_over && reported.contains(&Entry::Write(*write));
            assert!(
                is_there || is_known,
                "an acknowledged write is lost: {write}: {}",
                self.describe()
            );
        }
    }
}

pub(super) fn config(name: &str) -> MachineConfig {
    versioned_config(name, 0)
}

fn versioned_config(name: &str, config_version: u64) -> MachineConfig {
    let hubs = |name: &str| (name.to_owned(), vec![format!("{name}:{config_version}")]);
    MachineConfig {
        region: name.to_owned(),
        configured_home: NAMES[0].to_owned(),
        cluster_id: 7,
        sites: NAMES.map(hubs).into_iter().collect(),
    }
}

fn explore(seeds: u64, bug: Bug, fails_over: bool) -> (u64, u64) {
    explore_with(seeds, bug, fails_over, Operator::Sequential)
}

fn explore_with(seeds: u64, bug: Bug, fails_over: bool, operator: Operator) -> (u64, u64) {
    let (mut epochs, mut acked) = (0, 0);
    for seed in 0..seeds {
        let run = std::panic::AssertUnwindSafe(|| {
            let mut simulator = Simulator::new(seed, bug, operator);
            simulator.run(1500, fails_over);
            let seen = simulator.nodes.iter().map(|node| node.site.epoch()).max();
            (seen.unwrap(), simulator.acked.len() as u64)
        });
        match std::panic::catch_unwind(run) {
            Ok((seen, writes)) => {
                epochs += seen.get();
                acked += writes;
            }
            Err(reason) => {
                eprintln!("seed {seed}");
                std::panic::resume_unwind(reason)
            }
        }
    }
    (epochs, acked)
}

#[test]
fn switchovers_finish_and_lose_nothing() {
    let (epochs, acked) = explore(1500, Bug::None, false);
    assert!(
        epochs > 3_000 && acked > 25_000,
        "{epochs} epochs, {acked} writes"
    );
}

#[test]
fn failovers_report_every_lost_write() {
    explore(1500, Bug::None, true);
}

#[test]
#[should_panic(expected = "acknowledged write is lost")]
fn detects_a_missing_write_pause() {
    explore(300, Bug::NoPause, false);
}

#[test]
#[should_panic(expected = "below one it has seen")]
fn detects_ignored_peer_records() {
    explore(300, Bug::IgnoresPeers, true);
}

#[test]
#[should_panic(expected = "below one it has seen")]
fn detects_a_missing_state_file() {
    explore(2000, Bug::NoStateFile, true);
}

#[test]
#[should_panic(expected = "wrong revision")]
fn detects_a_takeover_without_the_guard() {
    explore(2000, Bug::NoGuard, true);
}

#[test]
#[should_panic(expected = "half done")]
fn detects_a_missing_rollback() {
    explore(300, Bug::NoRollback, false);
}

#[test]
#[should_panic(expected = "half done")]
fn detects_a_record_that_is_not_rewritten() {
    explore(300, Bug::NoRewrite, false);
}

#[test]
#[should_panic(expected = "acknowledged write is lost")]
fn detects_a_wrong_base_revision() {
    explore(2000, Bug::WrongBase, true);
}

#[test]
fn failover_during_a_switchover_leaves_one_home() {
    explore_with(1500, Bug::None, true, Operator::Overlapping);
}

#[test]
#[should_panic(expected = "half done")]
fn detects_a_failover_that_reuses_a_switchover_epoch() {
    explore_with(
        1500,
        Bug::ReusesSwitchoverEpoch,
        true,
        Operator::Overlapping,
    );
}

#[test]
fn concurrent_failovers_leave_one_home() {
    explore_with(1500, Bug::None, true, Operator::Unrestricted);
}

#[test]
#[should_panic(expected = "half done")]
fn detects_failovers_that_share_an_epoch() {
    explore_with(1500, Bug::SharedFailoverEpoch, true, Operator::Unrestricted);
}

//! The core of the log simulation: its processes, its virtual clock and its queue of events.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use fastrand::Rng;
use meridian_keyspace::Revision;
use meridian_link::NodeName;
use meridian_revlog::{Codec, Epoch, Position};

use super::{
    hub::Hub,
    net::{Arrival, ConnId, Delivered, Io, LOG, Msg, Net, Out, Pid, pair},
    node::Node,
};
use crate::machine::{HEARTBEAT_INTERVAL, TICK, assign, source::Source};

const MS: Duration = Duration::from_millis(1);

pub(crate) struct Process {
    pub(crate) name: NodeName,
    pub(crate) role: Role,
    pub(crate) is_paused: bool,
    /// If set, the time that the process needs for each log message.
    pub(crate) slow: Option<Duration>,
    log_free: Duration,
    /// Counts restarts, so that the timers of an earlier run are ignored.
    start: u32,
    deferred: VecDeque<Event>,
}

pub(crate) enum Role {
    Down,
    Hub(Box<Hub>),
    Node(Box<Node>),
}

#[derive(Clone, Debug)]
pub(crate) enum Event {
    Arrive(Arrival),
    Tick(Pid, u32),
    Beat(Pid, u32),
    Write,
    Committed(Pid, u32),
}

pub(crate) struct Simulator {
    pub(crate) now: Duration,
    pub(crate) rng: Rng,
    pub(crate) layout: Layout,
    pub(crate) processes: Vec<Process>,
    pub(crate) net: Net,
    pub(crate) head: Revision,
    pub(crate) violations: Vec<String>,
    pub(crate) trace: Trace,
    pub(crate) is_writing: bool,
    /// The leading hub. If `None`, all hubs lead.
    pub(crate) leader: Option<Pid>,
    queue: BTreeMap<(Duration, u64), Event>,
    serial: u64,
    next_id: u64,
}

impl Simulator {
    pub(crate) fn new(seed: u64, layout: Layout) -> Self {
        let mut simulator = Self {
            now: Duration::ZERO,
            rng: Rng::with_seed(seed),
            processes: Vec::new(),
            net: Net::new(),
            head: Revision::new(100),
            violations: Vec::new(),
            trace: Trace::new(layout.is_traced),
            is_writing: true,
            leader: None,
            queue: BTreeMap::new(),
            serial: 0,
            next_id: 0,
            layout,
        };
        simulator.net.loss_per_mille = simulator.layout.loss_per_mille;
        simulator.populate();
        simulator.after(MS, Event::Write);
        simulator
    }

    fn populate(&mut self) {
        let mut names: Vec<NodeName> = Vec::new();
        for index in 0..self.layout.hubs {
            names.push(NodeName {
                region: "home".to_owned(),
                name: format!("hub{index}"),
            });
        }
        for (region, nodes) in self.layout.regions.iter().enumerate() {
            for index in 0..nodes.count {
                names.push(NodeName {
                    region: format!("region{region}"),
                    name: format!("node{index}"),
                });
            }
        }
        for name in names {
            self.processes.push(Process {
                name,
                role: Role::Down,
                is_paused: false,
                slow: None,
                log_free: Duration::ZERO,
                start: 0,
                deferred: VecDeque::new(),
            });
        }
        for a in 0..self.processes.len() {
            for b in a + 1..self.processes.len() {
                let delay = self
                    .layout
                    .one_way(&self.processes[a].name, &self.processes[b].name);
                self.net.delay.insert((Pid(a), Pid(b)), delay);
            }
        }
        for pid in self.pids() {
            self.start(pid);
        }
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = Pid> + use<> {
        (0..self.processes.len()).map(Pid)
    }

    pub(crate) fn is_hub(&self, pid: Pid) -> bool {
        pid.0 < self.layout.hubs
    }

    pub(crate) fn node(&self, pid: Pid) -> Option<&Node> {
        match &self.processes[pid.0].role {
            Role::Node(node) => Some(node),
            Role::Hub(_) | Role::Down => None,
        }
    }

    fn after(&mut self, delay: Duration, event: Event) {
        self.at(self.now + delay, event);
    }

    fn at(&mut self, at: Duration, event: Event) {
        self.serial += 1;
        self.queue.insert((at, self.serial), event);
    }

    pub(crate) fn start(&mut self, pid: Pid) {
        let name = self.processes[pid.0].name.clone();
        self.next_id += 1;
        let role = if self.is_hub(pid) {
            let back = if self.layout.hub_starts_at_head {
                0
            } else {
                50
            };
            let revision = Revision::new(self.head.get() - back);
            let is_old =
                matches!(self.layout.bug, Bug::OlderEpoch) && self.processes[pid.0].start > 0;
            let position = Position {
                epoch: Epoch::new(u64::from(!is_old)),
                revision,
            };
            let mut hub = Hub::start(
                self.now,
                position,
                self.layout.codec,
                self.layout.window_bytes,
                self.next_id,
            );
            if let Bug::DropBatch(number) = self.layout.bug {
                hub.relay.drop_every = Some(number);
            }
            Role::Hub(Box::new(hub))
        } else {
            let hubs = (0..self.layout.hubs).map(Pid).collect();
            let peers: BTreeMap<_, _> = self
                .pids()
                .map(|pid| (self.processes[pid.0].name.to_string(), pid))
                .collect();
            Role::Node(Box::new(Node::start(
                name,
                hubs,
                peers,
                self.layout.window_bytes,
            )))
        };
        let process = &mut self.processes[pid.0];
        process.role = role;
        process.start += 1;
        let start = process.start;
        let phase = TICK.mul_f64(self.rng.f64());
        self.after(phase, Event::Tick(pid, start));
        let phase = HEARTBEAT_INTERVAL.mul_f64(self.rng.f64());
        self.after(phase, Event::Beat(pid, start));
        self.after(MS, Event::Committed(pid, start));
        self.announce_leader(pid);
    }

    pub(crate) fn move_home(&mut self, leader: Pid) {
        self.leader = Some(leader);
        for pid in (0..self.layout.hubs).map(Pid) {
            if !self.processes[pid.0].is_paused {
                self.announce_leader(pid);
            }
        }
    }

    fn announce_leader(&mut self, pid: Pid) {
        let other_leader = self.leader.filter(|leader| *leader != pid);
        if self.is_hub(pid) && self.leader.is_some() {
            self.with(pid, |role, io| {
                if let Role::Hub(hub) = role {
                    hub.set_leader(io, other_leader.map(|leader| leader.0));
                }
            });
        }
    }

    pub(crate) fn kill(&mut self, pid: Pid) {
        for conn in self.net.conns_of(pid) {
            self.net.abort(conn, pid);
        }
        let process = &mut self.processes[pid.0];
        process.role = Role::Down;
        process.is_paused = false;
        process.slow = None;
        process.deferred.clear();
    }

    /// Stops a process gracefully, closing its links.
    pub(crate) fn leave(&mut self, pid: Pid) {
        for conn in self.net.conns_of(pid) {
            self.send(pid, conn, Msg::Closed);
        }
        self.kill(pid);
    }

    pub(crate) fn pause(&mut self, pid: Pid) {
        self.processes[pid.0].is_paused = true;
    }

    pub(crate) fn resume(&mut self, pid: Pid) {
        self.announce_leader(pid);
        let process = &mut self.processes[pid.0];
        process.is_paused = false;
        let deferred = std::mem::take(&mut process.deferred);
        for event in deferred {
            // Messages keep their order. Timers fire at random points between them.
            let delay = match event {
                Event::Arrive(_) | Event::Committed(..) | Event::Write => MS * 5,
                Event::Tick(..) | Event::Beat(..) => (MS * 10).mul_f64(self.rng.f64()),
            };
            self.after(delay, event);
        }
    }

    pub(crate) fn cut(&mut self, a: Pid, b: Pid) {
        self.net.cuts.entry(pair(a, b)).or_insert(self.now);
    }

    pub(crate) fn heal(&mut self, a: Pid, b: Pid) {
        for (at, arrival) in self.net.heal(self.now, &mut self.rng, a, b) {
            self.at(at, Event::Arrive(arrival));
        }
    }

    pub(crate) fn run_until(&mut self, end: Duration) {
        while self.violations.is_empty()
            && let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end)
        {
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            self.handle(event);
        }
        self.now = end;
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Write => self.write(),
            Event::Arrive(arrival) => self.arrive(arrival),
            Event::Tick(pid, start) if self.runs(pid, start, &event) => {
                self.after(TICK, event);
                self.with(pid, |role, io| match role {
                    Role::Hub(hub) => hub.step(io, assign::Event::Tick),
                    Role::Node(node) => node.tick(io),
                    Role::Down => {}
                });
            }
            Event::Beat(pid, start) if self.runs(pid, start, &event) => {
                self.after(HEARTBEAT_INTERVAL, event);
                for conn in self.net.idle(self.now, pid) {
                    self.net.abort(conn, pid);
                    self.receive(pid, conn, Msg::Closed);
                }
                self.with(pid, |role, io| match role {
                    Role::Hub(hub) => hub.beat(io),
                    Role::Node(node) => node.beat(io),
                    Role::Down => {}
                });
            }
            Event::Committed(pid, start) if self.runs(pid, start, &event) => self.committed(pid),
            Event::Tick(..) | Event::Beat(..) | Event::Committed(..) => {}
        }
    }

    /// Whether the process is running. Defers the event if it is paused.
    fn runs(&mut self, pid: Pid, start: u32, event: &Event) -> bool {
        let process = &mut self.processes[pid.0];
        if process.start != start || matches!(process.role, Role::Down) {
            return false;
        }
        if process.is_paused {
            process.deferred.push_back(event.clone());
        }
        !process.is_paused
    }

    fn write(&mut self) {
        if self.is_writing {
            self.head = Revision::new(self.head.get() + self.rng.i64(1..3));
            for pid in (0..self.layout.hubs).map(Pid) {
                let start = self.processes[pid.0].start;
                self.after(MS, Event::Committed(pid, start));
            }
        }
        let pause = self.layout.write_every.mul_f64(0.5 + self.rng.f64());
        self.after(pause, Event::Write);
    }

    fn committed(&mut self, pid: Pid) {
        let head = self.head;
        self.with(pid, |role, io| {
            if let Role::Hub(hub) = role
                && hub.next_revision() <= head
            {
                for commits in
                    crate::testing::log::commits(hub.next_revision().get()..=head.get()).chunks(8)
                {
                    hub.committed(io, commits);
                }
            }
        });
    }

    fn arrive(&mut self, arrival: Arrival) {
        let Some(pid) = self.net.receiver(arrival) else {
            return;
        };
        let process = &mut self.processes[pid.0];
        if process.is_paused {
            process.deferred.push_back(Event::Arrive(arrival));
            return;
        }
        if let (Some(pace), LOG) = (process.slow, arrival.channel) {
            if self.now < process.log_free {
                let at = process.log_free;
                self.at(at, Event::Arrive(arrival));
                return;
            }
            process.log_free = self.now + pace;
        }
        let is_down = matches!(self.processes[pid.0].role, Role::Down);
        let delivered = self.net.deliver(self.now, arrival);
        match delivered {
            Delivered::Nothing => {}
            Delivered::To(..) if is_down => self.net.abort(arrival.conn, pid),
            Delivered::To(pid, Msg::Closed) if !self.net.is_open(arrival.conn, pid) => {
                self.reset_or_closed(pid, arrival.conn);
            }
            Delivered::To(pid, msg) => self.receive(pid, arrival.conn, msg),
        }
    }

    /// Handles a closed connection, and resets the peer's end if that is still open.
    fn reset_or_closed(&mut self, pid: Pid, conn: ConnId) {
        let Some(peer) = self.net.peer(conn, pid) else {
            return;
        };
        self.receive(pid, conn, Msg::Closed);
        if self.net.is_open(conn, peer) && !self.net.is_cut(pid, peer) {
            self.net.abort(conn, peer);
            if !self.processes[peer.0].is_paused {
                self.receive(peer, conn, Msg::Closed);
            }
        }
    }

    fn receive(&mut self, pid: Pid, conn: ConnId, msg: Msg) {
        self.trace.note(|| {
            format!(
                "{} {} {conn:?} {msg:?}",
                self.now.as_micros(),
                self.processes[pid.0].name
            )
        });
        let from = self.net.peer(conn, pid).unwrap_or(pid);
        self.with(pid, |role, io| match role {
            Role::Hub(hub) => hub.receive(io, conn, msg),
            Role::Node(node) => node.receive(io, conn, from, msg),
            Role::Down => {}
        });
    }

    fn with(&mut self, pid: Pid, act: impl FnOnce(&mut Role, &mut Io<'_>)) {
        let source = self.source(pid);
        let served = self.served_count(pid);
        let mut io = Io {
            now: self.now,
            out: Vec::new(),
            violations: Vec::new(),
            next_id: &mut self.next_id,
        };
        act(&mut self.processes[pid.0].role, &mut io);
        let Io {
            out, violations, ..
        } = io;
        self.violations.extend(violations);
        for out in out {
            match out {
                Out::Dial { conn, to } => {
                    let sent = self.net.dial(self.now, &mut self.rng, conn, (pid, to));
                    self.sent(sent);
                }
                Out::Send { conn, msg } => self.send(pid, conn, msg),
                Out::Close { conn } => {
                    self.send(pid, conn, Msg::Closed);
                    self.net.abort(conn, pid);
                }
            }
        }
        let after = self.source(pid);
        if source != after {
            let name = &self.processes[pid.0].name;
            self.trace
                .note(|| format!("{} {name} takes from {after:?}", self.now.as_micros()));
        }
        if self.served_count(pid) > served {
            self.check_no_loop(pid);
        }
    }

    fn served_count(&self, pid: Pid) -> usize {
        self.node(pid).map_or(0, |node| node.relay.readers.len())
    }

    fn source(&self, pid: Pid) -> Option<Source> {
        if !self.layout.is_traced {
            return None;
        }
        self.node(pid).map(|node| node.chooser.source().clone())
    }

    fn send(&mut self, pid: Pid, conn: ConnId, msg: Msg) {
        self.trace.note(|| {
            format!(
                "{} {} sends {conn:?} {msg:?}",
                self.now.as_micros(),
                self.processes[pid.0].name
            )
        });
        let sent = self.net.send(self.now, &mut self.rng, conn, pid, msg);
        self.sent(sent);
    }

    fn sent(&mut self, sent: Option<(Duration, Arrival)>) {
        if let Some((at, arrival)) = sent {
            self.at(at, Event::Arrive(arrival));
        }
    }

    fn check_no_loop(&mut self, from: Pid) {
        let mut at = vec![from];
        for _ in 0..self.processes.len() {
            at = at.iter().flat_map(|pid| self.served_by(*pid)).collect();
            if at.contains(&from) {
                self.violations.push(format!(
                    "{} is part of a subscription cycle",
                    self.processes[from.0].name
                ));
                return;
            }
            if at.is_empty() {
                return;
            }
        }
    }

    fn served_by(&self, pid: Pid) -> Vec<Pid> {
        let conns = self.node(pid).into_iter().flat_map(Node::serves);
        conns.filter_map(|conn| self.net.peer(conn, pid)).collect()
    }
}

/// A bug that is injected to check that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    None,
    /// Hubs skip every n-th batch.
    DropBatch(u32),
    /// A restarted hub serves the previous epoch.
    OlderEpoch,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Region {
    pub(crate) count: usize,
    pub(crate) round_trip: Duration,
}

#[derive(Clone, Debug)]
pub(crate) struct Layout {
    pub(crate) hubs: usize,
    pub(crate) regions: Vec<Region>,
    pub(crate) codec: Codec,
    pub(crate) window_bytes: usize,
    pub(crate) write_every: Duration,
    /// A restarted hub has no history, so lagging nodes need a snapshot.
    pub(crate) hub_starts_at_head: bool,
    pub(crate) loss_per_mille: u32,
    pub(crate) bug: Bug,
    pub(crate) is_traced: bool,
}

impl Layout {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        let round_trips = [2, 20, 80, 220];
        let regions: Vec<Region> = (0..rng.usize(1..3))
            .map(|_| Region {
                count: rng.usize(1..5),
                round_trip: Duration::from_millis(round_trips[rng.usize(0..4)]),
            })
            .collect();
        Self {
            hubs: rng.usize(1..3),
            regions,
            codec: if rng.u8(0..8) == 0 {
                Codec::Continuous
            } else {
                Codec::None
            },
            window_bytes: if rng.u8(0..4) == 0 { 20_000 } else { 1 << 20 },
            write_every: Duration::from_millis(rng.u64(10..60)),
            hub_starts_at_head: rng.u8(0..4) == 0,
            loss_per_mille: 0,
            bug: Bug::None,
            is_traced: false,
        }
    }

    pub(crate) fn one_way(&self, a: &NodeName, b: &NodeName) -> Duration {
        let region = |name: &NodeName| {
            let number = name.region.strip_prefix("region")?;
            number.parse::<usize>().ok()
        };
        match (region(a), region(b)) {
            (Some(a), Some(b)) if a == b => Duration::from_micros(300),
            (Some(a), Some(b)) => (self.regions[a].round_trip + self.regions[b].round_trip) / 2,
            (Some(of), None) | (None, Some(of)) => self.regions[of].round_trip / 2,
            (None, None) => Duration::from_micros(300),
        }
    }
}

/// A hash of the run and, on request, its events as text.
pub(crate) struct Trace {
    hasher: DefaultHasher,
    lines: Option<Vec<String>>,
}

impl Trace {
    pub(crate) fn new(is_kept: bool) -> Self {
        Self {
            hasher: DefaultHasher::new(),
            lines: is_kept.then(Vec::new),
        }
    }

    pub(crate) fn hash_in(&mut self, what: impl Hash) {
        what.hash(&mut self.hasher);
    }

    pub(crate) fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            let line = line();
            line.hash(&mut self.hasher);
            lines.push(line);
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hasher.finish()
    }

    pub(crate) fn lines(&self) -> &[String] {
        self.lines.as_deref().unwrap_or_default()
    }
}

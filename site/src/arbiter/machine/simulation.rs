//! A seeded simulation of automatic failover. The site machine, the arbiter machine and the release policy
//! are the real ones. etcd, the mirror, the hub election and the network are models.
//!
//! Each run injects faults, checks that the service recovers, and finally kills the home. Planted bugs prove
//! that each check can fail. `cargo xtask failover-sim` runs more seeds.

use std::rc::Rc;

use meridian_home::Durability;
use meridian_revlog::{Epoch, topology::Phase};

use super::*;
use crate::machine::{
    Command, Event, MachineConfig, Role, WriteOutcome, {self as site},
};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// The arbiter's index in the network.
const ARBITER: usize = 3;

const TWO_HOMES: &str = "two homes at a time";
const LOST_WRITE: &str = "an acknowledged write is lost";
const STALE_READ: &str = "a read is not linearizable";
const WATCH_GAP: &str = "a watch cannot continue";
const NO_RECOVERY: &str = "writes did not resume after the faults";
const NO_FAILOVER: &str = "no standby took over in time";

type Millis = u64;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    LeaseCountedFromResponse,
    PromiseCountedFromAnswer,
    LeaseCheckedOnlyOnArrival,
    NoDriftMargin,
    WallClock,
    PromisesIgnored,
    PromiseBeforeFirstRead,
    RenewalsIgnored,
    WriteWithoutCompare,
    ReplacedHubContinues,
    AnyStandbyTakesOver,
    StandbyDroppedBeforeRecorded,
    InSyncWithoutBarrier,
    PositionReportedBeforeStored,
    WriteReleasedEarly,
    ReadIndexReleasedEarly,
    LogReleasedEarly,
    RenewsWithoutEtcd,
}

/// One revision. Its id is unique, so it also identifies the history before it.
#[derive(Clone)]
struct Entry {
    id: u64,
    record: Option<Rc<Topology>>,
}

/// A revision number and the id of its entry.
type Point = (usize, u64);

#[derive(Default)]
struct Site {
    log: Vec<Entry>,
    /// The revision of the last topology record, or zero.
    record_at: usize,
    down_until: Millis,
    state_file: Option<Topology>,
    /// The elected hub.
    hub: usize,
}

impl Site {
    fn point(&self, at: usize) -> Point {
        (at, at.checked_sub(1).map_or(0, |index| self.log[index].id))
    }

    fn last(&self) -> Point {
        self.point(self.log.len())
    }

    fn contains(&self, point: Point) -> bool {
        point.0 <= self.log.len() && self.point(point.0) == point
    }

    fn record(&self) -> Option<&Rc<Topology>> {
        self.log[self.record_at.checked_sub(1)?].record.as_ref()
    }

    fn append(&mut self, entry: Entry) {
        if entry.record.is_some() {
            self.record_at = self.log.len() + 1;
        }
        self.log.push(entry);
    }
}

#[derive(Clone, Copy)]
struct Call {
    epoch: Epoch,
    is_write: bool,
    is_synchronous: bool,
    /// The newest revision that a client had seen when this call started.
    floor: Point,
    result: Point,
}

struct Hub {
    site: usize,
    machine: site::Machine,
    arbiter: Machine,
    policy: Policy,
    role: Role,
    /// Microseconds of its clock per real millisecond.
    rate: u64,
    clock_jump: Duration,
    frozen_until: Millis,
    exits_at: Millis,
    is_mirroring: bool,
    /// The cluster's last revision at the last read. It models the mirror's guard.
    guard: Point,
    positions: [Revision; 3],
    writes_in_flight: usize,
    unreleased: Vec<Call>,
}

/// An event at a hub.
enum Message {
    Tick,
    Site(Box<Event>),
    Poll,
    Response(Instant, Response),
    Probed(Revision),
    Heartbeat(usize, Instant, Heartbeat),
    /// The promising site, the heartbeat's epoch and send time, and the promise's length.
    Promise(usize, u64, Instant, Duration),
    Log(Batch),
    /// The standby site, the epoch, and the revision that it has stored.
    Position(usize, u64, usize),
    Executed(Call),
}

struct Batch {
    from: usize,
    epoch: Epoch,
    after: Point,
    entries: Vec<Entry>,
}

/// A request of a hub to its site's etcd. It is executed even if the hub has crashed since.
enum Operation {
    ReadRecord,
    WriteRecord(Rc<Topology>, Revision, Option<Point>),
    Mirror(Batch),
    Probe,
    Call(Call),
}

enum Task {
    Hub(Message),
    Etcd(Operation),
    /// Includes the delay of the response, or `None` if the hub will have timed out by then.
    Arbiter(Instant, Request, Option<Millis>),
    Replace,
}

#[derive(Debug, Default)]
struct Totals {
    writes: u64,
    reads: u64,
    faults: u64,
    failovers: u64,
    switchovers: u64,
}

/// What clients have seen.
#[derive(Default)]
struct History {
    epoch: Epoch,
    written: Point,
    read: Point,
    watched: Point,
    last_write: Millis,
}

struct Simulator<'a> {
    random: fastrand::Rng,
    bug: Option<Bug>,
    config: FailoverConfig,
    timeouts: Timeouts,
    lease: Millis,
    origin: Instant,
    now: Millis,
    faults_end: Millis,
    latency: Millis,
    /// How many of 1,000 messages are lost. The same share arrives very late.
    loss: u32,
    cut_until: [[Millis; 4]; 4],
    next_id: u64,
    queue: BTreeMap<(Millis, u64), (usize, Box<Task>)>,
    sites: Vec<Site>,
    hubs: Vec<Hub>,
    record: (Option<Record>, Revision),
    /// Epochs claimed by an operator's failover, which may lose acknowledged writes.
    accepted: Vec<Epoch>,
    history: History,
    totals: &'a mut Totals,
    violation: Option<&'static str>,
}

fn revision(at: usize) -> Revision {
    Revision::new(i64::try_from(at).unwrap())
}

fn index(region: &str) -> usize {
    NAMES.iter().position(|name| *name == region).unwrap()
}

fn topology(role: &Role) -> Option<&Topology> {
    match role {
        Role::Leading(record) | Role::Paused(record) | Role::Standby(record) => Some(record),
        Role::Unknown | Role::Alone => None,
    }
}

impl<'a> Simulator<'a> {
    fn new(seed: u64, bug: Option<Bug>, totals: &'a mut Totals) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let lease = [2_000, 2_000, 5_000][random.usize(..3)];
        Self {
            config: FailoverConfig {
                has_arbiter: true,
                durability: if random.u8(..4) == 0 {
                    Durability::Home
                } else {
                    Durability::Standby
                },
                continue_without_standby: random.u8(..3) > 0,
            },
            timeouts: Timeouts {
                home_lease: Duration::from_millis(lease),
                standby_timeout: Duration::from_secs(random.u64(1..=2)),
                ..Timeouts::default()
            },
            sites: (0..random.usize(2..=3)).map(|_| Site::default()).collect(),
            latency: [4, 40, 150][random.usize(..3)],
            loss: [0, 10, 100][random.usize(..3)],
            faults_end: 16 * lease,
            origin: Instant::now(),
            now: 0,
            cut_until: Default::default(),
            next_id: 1,
            queue: BTreeMap::new(),
            hubs: Vec::new(),
            record: (None, Revision::ZERO),
            accepted: Vec::new(),
            history: History::default(),
            violation: None,
            random,
            bug,
            lease,
            totals,
        }
    }

    fn run(mut self) -> Option<&'static str> {
        (0..self.sites.len()).for_each(|site| self.start_hub(site));
        while self.now < self.faults_end {
            let pause = self.random.u64(..self.lease * 3 / 2);
            self.advance(pause);
            self.inject_fault();
        }
        self.advance(3 * self.lease);
        // If an operator's failover went to a site that turned out to have diverged, the operator tries the others.
        for site in 0..self.sites.len() {
            if let Some(Record {
                claimed: true,
                epoch,
                ..
            }) = self.record.0
                && self.accepted.contains(&epoch)
            {
                self.advance(20_000);
                self.claim(self.sites[site].hub, Claim::Operator(epoch));
                self.advance(3 * self.lease);
            }
        }
        let healed = self.now;
        self.expect_within(20 * self.lease, NO_RECOVERY, |this| {
            let Some(Record {
                home,
                epoch,
                in_sync: Some(standby),
                ..
            }) = &this.record.0
            else {
                return false;
            };
            let (home, standby) = (&this.sites[index(home)], &this.sites[index(standby)]);
            this.history.last_write > healed
                && this.history.epoch == *epoch
                && this.hubs[home.hub].machine.stage() == Stage::Leading
                && standby.record() == home.record()
        });
        let (home, epoch) = (self.home(), self.history.epoch);
        self.sites[home].down_until = Millis::MAX;
        if self.random.bool() {
            self.hubs[self.sites[home].hub].exits_at = 0;
        }
        self.expect_within(self.lease + 5_000, NO_FAILOVER, |this| {
            this.history.epoch > epoch
        });
        self.advance(1_000);
        self.violation
    }

    fn expect_within(
        &mut self,
        time: Millis,
        violation: &'static str,
        is_done: impl Fn(&Self) -> bool,
    ) {
        let deadline = self.now + time;
        while self.now < deadline && !is_done(self) {
            self.advance(250);
        }
        self.require(is_done(self), violation);
    }

    fn require(&mut self, holds: bool, violation: &'static str) {
        self.violation = self.violation.or((!holds).then_some(violation));
    }

    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn home(&self) -> usize {
        self.record
            .0
            .as_ref()
            .map_or(0, |record| index(&record.home))
    }

    fn clock(&self, id: usize) -> Instant {
        self.origin
            + Duration::from_micros(self.now * self.hubs[id].rate)
            + self.hubs[id].clock_jump
    }

    fn is_elected(&self, id: usize) -> bool {
        self.sites[self.hubs[id].site].hub == id || self.has(Bug::ReplacedHubContinues)
    }

    fn inject_fault(&mut self) {
        let other = self.random.usize(..self.sites.len());
        let site = if self.random.bool() {
            self.home()
        } else {
            self.random.usize(..self.sites.len())
        };
        let (id, length) = (self.sites[site].hub, self.random.u64(..3 * self.lease));
        let (end, short) = (self.now + length, self.random.u64(..=length / 8));
        self.totals.faults += 1;
        match self.random.u8(..16) {
            kind @ 0..=2 => {
                self.hubs[id].exits_at = 0;
                self.schedule(if kind == 0 { length } else { short }, id, Task::Replace);
            }
            3 => self.hubs[id].frozen_until = end,
            4 => {
                self.hubs[id].frozen_until = end;
                self.schedule(short, id, Task::Replace);
            }
            5 => self.sites[site].down_until = end,
            6..=7 => (0..4).for_each(|peer| {
                (self.cut_until[site][peer], self.cut_until[peer][site]) = (end, end)
            }),
            8..=9 => self.cut_until[site][other] = end,
            10 => self.cut_until[site][ARBITER] = end,
            11 => self.cut_until[ARBITER][site] = end,
            12 => (0..3).for_each(|site| self.cut_until[site][ARBITER] = end),
            13..=14 => {
                let event = Event::Switchover {
                    to: NAMES[other].to_owned(),
                    id: self.now.to_string(),
                };
                self.notify(0, id, event);
                self.notify(self.lease, id, Event::SwitchoverAborted);
            }
            _ if self.has(Bug::WallClock) => {
                self.hubs[id].clock_jump += Duration::from_millis(length)
            }
            _ => self.claim(id, Claim::Operator(self.hubs[id].arbiter.highest_epoch())),
        }
    }

    fn schedule(&mut self, delay: Millis, hub: usize, task: Task) {
        self.next_id += 1;
        self.queue
            .insert((self.now + delay, self.next_id), (hub, Box::new(task)));
    }

    fn notify(&mut self, delay: Millis, id: usize, event: Event) {
        self.schedule(delay, id, Task::Hub(Message::Site(Box::new(event))));
    }

    fn is_unlucky(&mut self) -> bool {
        self.now < self.faults_end && self.random.u32(..1000) < self.loss
    }

    /// Returns the delay of a message, or `None` if it is lost.
    fn transit(&mut self, from: usize, to: usize) -> Option<Millis> {
        let limit = if self.is_unlucky() {
            2 * self.lease
        } else {
            self.latency
        };
        (self.now >= self.cut_until[from][to] && !self.is_unlucky())
            .then(|| self.random.u64(1..=limit))
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        if let Some(delay) = self.transit(self.hubs[from].site, self.hubs[to].site) {
            self.schedule(delay, to, Task::Hub(message));
        }
    }

    fn call_etcd(&mut self, after: Millis, id: usize, operation: Operation) {
        let limit = if self.is_unlucky() { self.lease / 2 } else { 5 };
        let delay = after + self.random.u64(1..=limit);
        self.schedule(delay, id, Task::Etcd(operation));
    }

    fn start_hub(&mut self, site: usize) {
        let (id, region, rate) = (
            self.hubs.len(),
            NAMES[site].to_owned(),
            [955, 1_000, 1_045][self.random.usize(..3)],
        );
        let regions = NAMES[..self.sites.len()]
            .iter()
            .map(|name| (*name).to_owned());
        let others = regions.clone().filter(|other| *other != region).collect();
        let now = self.origin + Duration::from_micros(self.now * rate);
        let arbiter = Machine::new(
            (self.config, self.timeouts),
            region.clone(),
            others,
            id as u64,
            now,
        );
        let sites = regions.map(|region| (region, Vec::new())).collect();
        self.hubs.push(Hub {
            site,
            machine: site::Machine::new(MachineConfig {
                region,
                configured_home: NAMES[0].to_owned(),
                cluster_id: 7,
                sites,
            }),
            policy: arbiter.policy(),
            arbiter,
            role: Role::Unknown,
            rate,
            clock_jump: Duration::ZERO,
            frozen_until: 0,
            exits_at: Millis::MAX,
            is_mirroring: false,
            guard: (0, 0),
            positions: Default::default(),
            writes_in_flight: 0,
            unreleased: Vec::new(),
        });
        self.sites[site].hub = id;
        // Another hub of the site may have an empty state file.
        let saved = self.sites[site]
            .state_file
            .clone()
            .filter(|_| self.random.bool());
        self.apply(
            id,
            Event::Started(
                saved.as_ref().map_or(Epoch::ZERO, |saved| saved.epoch),
                saved,
            ),
        );
        self.notify(100, id, Event::PeersQueried);
        self.schedule(1, id, Task::Hub(Message::Tick));
        self.schedule(1, id, Task::Hub(Message::Poll));
        self.call_etcd(0, id, Operation::Probe);
    }

    fn advance(&mut self, time: Millis) {
        let end = self.now + time;
        while self.violation.is_none()
            && let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end)
        {
            let ((now, _), (id, task)) = next.remove_entry();
            self.now = now;
            let Hub {
                site,
                frozen_until,
                exits_at,
                ..
            } = self.hubs[id];
            let down_until = self.sites[site].down_until;
            match *task {
                Task::Hub(_) if now >= exits_at => {}
                Task::Hub(_) if now < frozen_until => self.schedule(frozen_until - now, id, *task),
                Task::Hub(message) => self.handle(id, message),
                Task::Etcd(Operation::Probe) if self.has(Bug::RenewsWithoutEtcd) => {
                    self.execute(id, Operation::Probe)
                }
                Task::Etcd(_) if now < down_until => self.schedule(down_until - now, id, *task),
                Task::Etcd(operation) => self.execute(id, operation),
                Task::Arbiter(sent, request, reply) => self.arbitrate(id, sent, request, reply),
                Task::Replace if self.sites[site].hub == id => {
                    // A replaced hub runs for a while after it wakes.
                    self.hubs[id].exits_at = exits_at.min(frozen_until + 2 * self.lease);
                    self.start_hub(site);
                }
                Task::Replace => {}
            }
        }
        self.now = end;
    }

    fn arbitrate(&mut self, id: usize, sent: Instant, request: Request, reply: Option<Millis>) {
        let response = match request {
            Request::Read => Response::Read(self.record.0.clone(), self.record.1),
            Request::Write(record, expect)
                if expect == self.record.1 || self.has(Bug::WriteWithoutCompare) =>
            {
                self.record = (Some(record.clone()), self.record.1.next());
                Response::Written(record, self.record.1)
            }
            Request::Write(..) => Response::Failed,
        };
        if let Some(delay) = reply {
            self.schedule(delay, id, Task::Hub(Message::Response(sent, response)));
        }
    }

    fn execute(&mut self, id: usize, operation: Operation) {
        self.next_id += 1;
        let (at, is_unknown) = (self.hubs[id].site, self.is_unlucky());
        let site = &mut self.sites[at];
        let record_at = site.record_at;
        match operation {
            Operation::ReadRecord => {
                self.hubs[id].guard = site.last();
                let record = site
                    .record()
                    .map(|record| (Topology::clone(record), revision(record_at)));
                let event = Event::Read(record, revision(site.log.len()));
                self.notify(0, id, event);
            }
            Operation::WriteRecord(record, expect, guard) => {
                let mut outcome = WriteOutcome::Conflict;
                if revision(record_at) == expect && guard.is_none_or(|guard| guard == site.last()) {
                    site.append(Entry {
                        id: self.next_id,
                        record: Some(record),
                    });
                    outcome = WriteOutcome::Applied(revision(site.log.len()));
                }
                self.notify(
                    0,
                    id,
                    Event::WriteFinished(if is_unknown {
                        WriteOutcome::Unknown
                    } else {
                        outcome
                    }),
                );
            }
            Operation::Mirror(Batch {
                from,
                epoch,
                mut after,
                entries,
            }) => {
                for entry in entries {
                    let next = (after.0 + 1, entry.id);
                    if site.last() == after {
                        site.append(entry);
                    }
                    after = next;
                }
                if site.contains(after) {
                    self.send(id, from, Message::Position(at, epoch.get(), after.0));
                }
            }
            Operation::Probe => {
                let probed = Message::Probed(revision(site.log.len()));
                self.schedule(1, id, Task::Hub(probed));
            }
            Operation::Call(call) => {
                if call.is_write {
                    site.append(Entry {
                        id: self.next_id,
                        record: None,
                    });
                }
                let executed = Message::Executed(Call {
                    result: site.last(),
                    ..call
                });
                self.schedule(1, id, Task::Hub(executed));
            }
        }
        // The driver watches the record.
        if self.sites[at].record_at != record_at {
            self.call_etcd(0, self.sites[at].hub, Operation::ReadRecord);
        }
    }

    fn apply(&mut self, id: usize, event: Event) {
        let now = self.clock(id);
        let hub = &mut self.hubs[id];
        let (commands, before) = (hub.machine.apply(event), hub.arbiter.home_epoch());
        hub.arbiter.set_role(now, &hub.machine);
        hub.policy = hub.arbiter.policy();
        if hub.arbiter.home_epoch() != before {
            hub.positions = Default::default();
        }
        for command in commands {
            let hub = &mut self.hubs[id];
            match command {
                Command::Read => self.call_etcd(0, id, Operation::ReadRecord),
                Command::Write {
                    record,
                    expect,
                    takes_over,
                } => {
                    let guard = takes_over.then_some(hub.guard);
                    self.call_etcd(
                        0,
                        id,
                        Operation::WriteRecord(Rc::new(record), expect, guard),
                    );
                }
                Command::Persist(record) => {
                    let epoch = self.sites[hub.site].state_file.insert(record).epoch;
                    self.notify(1, id, Event::Persisted(epoch));
                }
                Command::SetRole(role) => hub.role = role,
                Command::Drain => {}
                Command::StartMirror => hub.is_mirroring = true,
                Command::StopMirror | Command::Promote => {
                    hub.is_mirroring = false;
                    self.notify(
                        1,
                        id,
                        if command == Command::Promote {
                            Event::Promoted
                        } else {
                            Event::MirrorStopped
                        },
                    );
                }
            }
        }
    }

    fn handle(&mut self, id: usize, message: Message) {
        let (now, bug, is_elected) = (self.clock(id), self.bug, self.is_elected(id));
        let hub = &mut self.hubs[id];
        let site = hub.site;
        match message {
            Message::Tick => self.tick(id),
            Message::Site(event) => self.apply(id, *event),
            Message::Poll => self.poll(id),
            Message::Response(sent, response) => {
                let (was_read, expiry) = (
                    matches!(response, Response::Read(..)),
                    hub.arbiter.renewals_expire,
                );
                let sent = if bug == Some(Bug::LeaseCountedFromResponse) {
                    now
                } else {
                    sent
                };
                hub.arbiter.handle_response(now, sent, response);
                match (bug, &mut hub.arbiter.record) {
                    (Some(Bug::PromisesIgnored), _) => hub.arbiter.promises_expire = now,
                    (Some(Bug::RenewalsIgnored), _) => hub.arbiter.renewals_expire = expiry,
                    (Some(Bug::AnyStandbyTakesOver), Some(record))
                        if hub.is_mirroring && now > expiry =>
                    {
                        record.in_sync = Some(NAMES[site].to_owned());
                        hub.arbiter.renewals_expire = expiry;
                    }
                    _ => {}
                }
                hub.policy = hub.arbiter.policy();
                self.take_over_if_due(id);
                let writes = was_read
                    && matches!(
                        self.hubs[id].arbiter.request(self.takeover_clock(id)),
                        Request::Write(..)
                    );
                self.schedule(if writes { 0 } else { 250 }, id, Task::Hub(Message::Poll));
            }
            Message::Probed(at) => {
                hub.arbiter
                    .handle_probe(now, at, |region| hub.positions[index(region)]);
                match (bug, &mut hub.arbiter.leadership) {
                    (
                        Some(Bug::InSyncWithoutBarrier),
                        Some(Leadership {
                            candidate: Some(candidate),
                            ..
                        }),
                    ) => candidate.barrier = Some(Revision::ZERO),
                    (Some(Bug::StandbyDroppedBeforeRecorded), Some(leadership)) => {
                        leadership.required.retain(|region| {
                            leadership.standbys[region].lag < self.timeouts.standby_timeout
                        })
                    }
                    _ => {}
                }
                hub.policy = hub.arbiter.policy();
                self.call_etcd(250, id, Operation::Probe);
            }
            Message::Heartbeat(from, sent, heartbeat) => {
                hub.arbiter.is_standby |=
                    bug == Some(Bug::PromiseBeforeFirstRead) && hub.arbiter.leadership.is_none();
                if let Some(length) = hub.arbiter.promise(now, heartbeat).filter(|_| is_elected) {
                    self.send(
                        id,
                        from,
                        Message::Promise(site, heartbeat.epoch.get(), sent, length),
                    );
                }
            }
            Message::Promise(from, epoch, sent, length) => {
                let sent = if bug == Some(Bug::PromiseCountedFromAnswer) {
                    now
                } else {
                    sent
                };
                hub.arbiter
                    .handle_promise(NAMES[from], Epoch::new(epoch), sent, length);
                hub.policy = hub.arbiter.policy();
            }
            Message::Log(batch) if hub.is_mirroring && batch.epoch >= hub.machine.epoch() => {
                if bug == Some(Bug::PositionReportedBeforeStored)
                    && self.sites[site].last() == batch.after
                {
                    self.send(
                        id,
                        batch.from,
                        Message::Position(
                            site,
                            batch.epoch.get(),
                            batch.after.0 + batch.entries.len(),
                        ),
                    );
                }
                // A request to a cluster that is down may fail.
                if self.now >= self.sites[site].down_until || self.is_unlucky() {
                    self.call_etcd(0, id, Operation::Mirror(batch));
                }
            }
            Message::Position(from, epoch, at)
                if hub.arbiter.home_epoch() == Some(Epoch::new(epoch)) =>
            {
                hub.positions[from] = hub.positions[from].max(revision(at));
            }
            Message::Log(_) | Message::Position(..) => {}
            Message::Executed(call) => {
                hub.writes_in_flight -= usize::from(call.is_write);
                hub.unreleased.push(call);
            }
        }
        self.release(id);
    }

    fn takeover_clock(&self, id: usize) -> Instant {
        let skipped = if self.has(Bug::NoDriftMargin) {
            self.lease / 10
        } else {
            0
        };
        self.clock(id) + Duration::from_millis(skipped)
    }

    fn poll(&mut self, id: usize) {
        if !self.is_elected(id) {
            return;
        }
        let (hub, sent) = (&self.hubs[id], self.clock(id));
        let (site, request) = (hub.site, hub.arbiter.request(self.takeover_clock(id)));
        if let (Request::Write(record, _), Some((Claim::Operator(_), _))) =
            (&request, &hub.arbiter.claim)
        {
            self.accepted.push(record.epoch);
        }
        let (there, timeout) = (self.transit(site, ARBITER), self.lease / 4);
        let back = self
            .transit(ARBITER, site)
            .filter(|back| there.is_some_and(|there| there + back < timeout));
        if let Some(delay) = there {
            self.schedule(delay, id, Task::Arbiter(sent, request, back));
        }
        if back.is_none() {
            self.schedule(
                timeout,
                id,
                Task::Hub(Message::Response(sent, Response::Failed)),
            );
        }
    }

    /// Starts a takeover if the site passes the checks.
    fn claim(&mut self, id: usize, claim: Claim) {
        let hub = &mut self.hubs[id];
        let site = &self.sites[hub.site];
        if let (Stage::Following, Some(newest), Some(own)) =
            (hub.machine.stage(), topology(&hub.role), site.record())
            && self.now >= site.down_until
            && newest
                .divergence(own)
                .is_none_or(|base| revision(site.log.len()) < base)
        {
            hub.arbiter.set_claim(Some((claim, newest.clone())));
        }
    }

    fn take_over_if_due(&mut self, id: usize) {
        let now = self.takeover_clock(id);
        let Hub { arbiter, site, .. } = &mut self.hubs[id];
        let (is_due, at) = (
            arbiter.should_take_over(now),
            revision(self.sites[*site].log.len()),
        );
        match (&arbiter.claim, arbiter.granted_epoch(now)) {
            (Some(_), Some(epoch)) => {
                arbiter.set_claim(None);
                self.notify(1, id, Event::Claimed(epoch));
            }
            (Some((Claim::Operator(epoch), _)), None) if *epoch >= arbiter.highest_epoch() => {}
            _ if is_due => self.claim(id, Claim::Automatic(at)),
            _ => arbiter.set_claim(None),
        }
    }

    fn tick(&mut self, id: usize) {
        let delay = self.random.u64(100..400);
        self.schedule(delay, id, Task::Hub(Message::Tick));
        if !self.is_elected(id) {
            return;
        }
        let (now, site) = (self.clock(id), self.hubs[id].site);
        for other in (0..self.sites.len()).filter(|other| *other != site) {
            let peer = self.sites[other].hub;
            if let Some(heartbeat) = self.hubs[id].arbiter.heartbeat(now) {
                self.send(id, peer, Message::Heartbeat(id, now, heartbeat));
            }
            if let Some(record) = topology(&self.hubs[id].role)
                && topology(&self.hubs[peer].role).is_none_or(|known| record.supersedes(known))
            {
                self.send(
                    id,
                    peer,
                    Message::Site(Box::new(Event::PeerRecord(record.clone()))),
                );
            }
            self.send_log(id, other);
        }
        if let (Some(epoch), Role::Leading(_)) = (self.serving_epoch(id), &self.hubs[id].role) {
            let is_write = self.random.u8(..3) > 0;
            let is_synchronous =
                self.config.durability == Durability::Standby || (is_write && self.random.bool());
            let floor = self.history.written.max(self.history.read);
            self.hubs[id].writes_in_flight += usize::from(is_write);
            self.call_etcd(
                0,
                id,
                Operation::Call(Call {
                    epoch,
                    is_write,
                    is_synchronous,
                    floor,
                    result: (0, 0),
                }),
            );
        }
        let hub = &self.hubs[id];
        if matches!(hub.machine.stage(), Stage::Draining | Stage::SteppingDown)
            && hub.writes_in_flight == 0
        {
            if let Some(Topology {
                phase: Phase::Fenced { to, .. },
                ..
            }) = hub.machine.record()
            {
                self.apply(id, Event::Mirrored(hub.positions[index(to)]));
            }
            self.apply(id, Event::Drained(revision(self.sites[site].log.len())));
        } else if let Some(epoch) = hub
            .arbiter
            .superseded_by()
            .filter(|_| self.random.u8(..16) == 0)
        {
            self.apply(id, Event::Superseded(epoch));
        } else if self.now > self.faults_end && hub.machine.stage() == Stage::Draining {
            self.apply(id, Event::SwitchoverAborted);
        }
    }

    /// Returns the highest revision that the hub may release, because its standbys have stored it.
    fn stored(&self, id: usize) -> usize {
        let hub = &self.hubs[id];
        let stored = hub
            .policy
            .standbys
            .releasable_revision(NAMES.into_iter().zip(hub.positions));
        usize::try_from(stored.get())
            .unwrap()
            .min(self.sites[hub.site].log.len())
    }

    fn send_log(&mut self, id: usize, to: usize) {
        let hub = &self.hubs[id];
        let (Role::Leading(record) | Role::Paused(record)) = &hub.role else {
            return;
        };
        let (home, standby, epoch) = (&self.sites[hub.site], &self.sites[to], record.epoch);
        let (after, peer) = (standby.last(), standby.hub);
        if home.contains(after) {
            let end = match record.phase {
                Phase::HandedOver { .. } => home.record_at,
                _ if hub.policy.standbys.includes(NAMES[to]) => home.log.len(),
                _ => self.stored(id),
            };
            let entries = home.log[after.0..end.max(after.0)].to_vec();
            self.send(
                id,
                peer,
                Message::Log(Batch {
                    from: id,
                    epoch,
                    after,
                    entries,
                }),
            );
        } else if self.serving_epoch(id) == Some(self.hubs[peer].machine.epoch())
            && self.hubs[peer].is_mirroring
            && self.random.u8(..4) == 0
        {
            // An operator rebuilds the diverged standby.
            (self.sites[to].log, self.sites[to].record_at) = (home.log.clone(), home.record_at);
            self.call_etcd(0, peer, Operation::ReadRecord);
        }
    }

    /// Returns the epoch in which the hub would release a response now, even if it is frozen.
    fn serving_epoch(&self, id: usize) -> Option<Epoch> {
        let hub = &self.hubs[id];
        let epoch = match (&hub.role, hub.machine.stage()) {
            (Role::Leading(record), _) | (Role::Paused(record), Stage::Draining) => record.epoch,
            _ => return None,
        };
        (hub.policy.lease.covers(self.clock(id)) && self.is_elected(id) && self.now < hub.exits_at)
            .then_some(epoch)
    }

    /// Releases what the hub's policy allows, and checks it against what clients have seen.
    fn release(&mut self, id: usize) {
        let hub = &self.hubs[id];
        let skips_lease = self.has(Bug::LeaseCheckedOnlyOnArrival)
            && hub
                .unreleased
                .iter()
                .any(|call| call.result.0 <= self.stored(id));
        let Some(epoch) = self
            .serving_epoch(id)
            .or(hub.arbiter.home_epoch().filter(|_| skips_lease))
        else {
            return;
        };
        let (site, stored) = (hub.site, self.stored(id));
        if epoch > self.history.epoch {
            let succession = &topology(&hub.role).unwrap().succession;
            for entry in succession
                .iter()
                .filter(|entry| entry.epoch > self.history.epoch.max(Epoch::FIRST))
                .collect::<Vec<_>>()
            {
                self.totals.failovers += u64::from(entry.lossy);
                self.totals.switchovers += u64::from(!entry.lossy);
                if self.accepted.contains(&entry.epoch) {
                    self.history = History::default();
                }
            }
            self.history.epoch = epoch;
        }
        let has_rival = (0..self.sites.len())
            .any(|other| other != site && self.serving_epoch(self.sites[other].hub).is_some());
        self.require(epoch == self.history.epoch && !has_rival, TWO_HOMES);
        self.require(self.sites[site].contains(self.history.written), LOST_WRITE);
        if self.config.durability == Durability::Standby {
            self.require(self.sites[site].contains(self.history.watched), WATCH_GAP);
            let end = if self.has(Bug::LogReleasedEarly) {
                self.sites[site].log.len()
            } else {
                stored
            };
            self.history.watched = self.history.watched.max(self.sites[site].point(end));
        }
        for call in std::mem::take(&mut self.hubs[id].unreleased)
            .into_iter()
            .filter(|call| call.epoch == epoch)
        {
            let is_early = self.has(if call.is_write {
                Bug::WriteReleasedEarly
            } else {
                Bug::ReadIndexReleasedEarly
            });
            let seen = if call.is_synchronous {
                call.result
            } else {
                (0, 0)
            };
            if seen.0 > stored && !is_early {
                self.hubs[id].unreleased.push(call);
            } else if call.is_write {
                self.totals.writes += 1;
                (self.history.written, self.history.last_write) =
                    (self.history.written.max(seen), self.now);
            } else {
                self.totals.reads += 1;
                self.require(
                    call.result >= call.floor && self.sites[site].contains(call.floor),
                    STALE_READ,
                );
                self.history.read = self.history.read.max(seen);
            }
        }
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[test]
fn automatic_failover_keeps_its_guarantees() {
    let (first, seeds) = (setting("MERIDIAN_SEED", 1), setting("MERIDIAN_SEEDS", 500));
    let mut totals = Totals::default();
    let run = |seed| Some((seed, Simulator::new(seed, None, &mut totals).run()?));
    let violations: Vec<_> = (first..first + seeds).filter_map(run).take(20).collect();
    println!("{seeds} seeds: {totals:?}");
    assert_eq!(violations, []);
    assert!(totals.failovers >= seeds && totals.switchovers >= seeds / 10);
}

#[test]
fn every_planted_bug_is_found() {
    let mut missed = Vec::new();
    // The search starts at the seed that found the bug last time.
    for (bug, violation, first) in [
        (Bug::LeaseCountedFromResponse, TWO_HOMES, 178),
        (Bug::PromiseCountedFromAnswer, TWO_HOMES, 31),
        (Bug::LeaseCheckedOnlyOnArrival, TWO_HOMES, 54),
        (Bug::NoDriftMargin, TWO_HOMES, 167),
        (Bug::WallClock, TWO_HOMES, 813),
        (Bug::RenewalsIgnored, TWO_HOMES, 142),
        (Bug::WriteWithoutCompare, TWO_HOMES, 71),
        (Bug::ReplacedHubContinues, TWO_HOMES, 10),
        (Bug::AnyStandbyTakesOver, LOST_WRITE, 2),
        (Bug::StandbyDroppedBeforeRecorded, LOST_WRITE, 13),
        (Bug::InSyncWithoutBarrier, LOST_WRITE, 284),
        (Bug::PositionReportedBeforeStored, LOST_WRITE, 118),
        (Bug::WriteReleasedEarly, LOST_WRITE, 1),
        (Bug::ReadIndexReleasedEarly, STALE_READ, 18),
        (Bug::LogReleasedEarly, WATCH_GAP, 1),
        (Bug::RenewsWithoutEtcd, NO_FAILOVER, 1),
        (Bug::PromisesIgnored, TWO_HOMES, 3),
        (Bug::PromiseBeforeFirstRead, TWO_HOMES, 22972),
    ] {
        let finds = |seed: &u64| {
            Simulator::new(*seed, Some(bug), &mut Totals::default()).run() == Some(violation)
        };
        match (first..first + 100_000).find(finds) {
            Some(seed) => println!("{bug:?}: {violation} (seed {seed})"),
            None => missed.push(bug),
        }
    }
    assert_eq!(missed, []);
}

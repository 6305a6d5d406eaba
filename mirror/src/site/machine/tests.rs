//! The machine, model-checked: three sites with clusters, mirrors and clients, seeded, with crashes,
//! unknown outcomes, and late, lost and doubled messages at every step. A bug planted in each
//! invariant must be found, so that the checks can fail.

mod own;

use super::*;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    NoHold,
    Deaf,
    Forgetful,
    NoGuard,
    NoUndo,
    WrongBase,
    OneNumber,
    OnePlace,
    NotAgain,
}

/// How careful the operator is.
#[derive(Clone, Copy, PartialEq)]
enum Care {
    /// Fails over while no move is under way alone.
    Careful,
    /// Fails over beside a switchover, the only one.
    Hasty,
    /// Fails over wherever, whatever the site has missed, and elsewhere too before that is heard of.
    Careless,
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
    Tell(usize, u64, Event),
    Read(usize, u64),
    Write(usize, u64, Topology, usize, Option<usize>),
    Mirror(usize, usize, Entry, (usize, usize)),
}

struct Node {
    site: Site,
    up: bool,
    run: u64,
    log: Vec<Entry>,
    guard: usize,
    guard_read: usize,
    state: Option<Topology>,
    told: u64,
    posture: Posture,
    mirrors: bool,
    drains: bool,
    in_flight: Vec<Entry>,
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

struct World {
    nodes: Vec<Node>,
    net: Vec<Message>,
    random: fastrand::Rng,
    bug: Bug,
    acked: Vec<u64>,
    writes: u64,
    failed_over: bool,
    failovers: u64,
    moves: u64,
    /// Of the configuration: a site that starts may be given another one.
    edition: u64,
    calm: bool,
    care: Care,
    left: u64,
}

const NAMES: [&str; 3] = ["a", "b", "c"];

fn number(at: usize) -> Revision {
    Revision::new(i64::try_from(at).unwrap())
}

impl World {
    fn new(seed: u64, bug: Bug, care: Care) -> Self {
        let node = |name: &str| Node {
            site: Site::new(facts_of(name, 0)),
            up: false,
            run: 0,
            log: Vec::new(),
            guard: 0,
            guard_read: 0,
            state: None,
            told: 0,
            posture: Posture::Unknown,
            mirrors: false,
            drains: false,
            in_flight: Vec::new(),
            lost: None,
        };
        let mut world = Self {
            nodes: NAMES.iter().map(|name| node(name)).collect(),
            net: Vec::new(),
            random: fastrand::Rng::with_seed(seed),
            bug,
            acked: Vec::new(),
            writes: 0,
            failed_over: false,
            failovers: 0,
            moves: 0,
            edition: 0,
            calm: false,
            care,
            left: 0,
        };
        (0..3).for_each(|at| world.start(at));
        world
    }

    fn start(&mut self, at: usize) {
        if self.nodes[at].up {
            return;
        }
        self.edition += u64::from(!self.calm && self.random.u8(..4) == 0);
        let node = &mut self.nodes[at];
        node.up = true;
        node.run += 1;
        node.site = Site::new(facts_of(NAMES[at], self.edition));
        let (run, state) = (node.run, node.state.clone());
        let seen = state.as_ref().map_or(0, |state| state.epoch);
        self.event(at, Event::Started(seen, state));
        self.net.push(Message::Tell(at, run, Event::PeersAsked));
    }

    fn crash(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.up = false;
        node.posture = Posture::Unknown;
        (node.mirrors, node.drains) = (false, false);
        node.in_flight.clear();
    }

    fn event(&mut self, at: usize, event: Event) {
        if let Event::Heard(record) = &event {
            self.nodes[at].told = self.nodes[at].told.max(record.epoch);
            if self.bug == Bug::Deaf {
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
        let tell = |event| Message::Tell(at, run, event);
        match command {
            Command::Read => self.net.push(Message::Read(at, run)),
            Command::Write {
                mut record,
                expect,
                takes,
            } => {
                if !self.calm && self.random.u8(..10) == 0 {
                    return self.event(at, Event::Wrote(Wrote::Rejected));
                }
                let undoes = record.phase == Phase::Open && !takes && expect > Revision::ZERO;
                let is_again = !takes && expect == Revision::ZERO && record.turn > 0;
                if undoes && bug == Bug::NoUndo || is_again && bug == Bug::NotAgain {
                    return;
                }
                if takes && bug == Bug::WrongBase {
                    record.base += 1;
                    record.succession.last_mut().unwrap().base += 1;
                }
                if takes && record.is_lossy() {
                    let former = record.succession.iter().rev().nth(1).unwrap().epoch;
                    record.epoch = match bug {
                        Bug::OneNumber => former + 1,
                        Bug::OnePlace => record.epoch / 10_000 * 10_000,
                        _ => record.epoch,
                    };
                    record.succession.last_mut().unwrap().epoch = record.epoch;
                }
                let guard = (takes && bug != Bug::NoGuard).then_some(node.guard_read);
                let expect = usize::try_from(expect.get()).unwrap();
                self.net
                    .push(Message::Write(at, run, record, expect, guard));
            }
            Command::Persist(record) => {
                let epoch = record.epoch;
                let is_newer = node.state.as_ref().is_none_or(|kept| kept.epoch < epoch);
                if is_newer && bug != Bug::Forgetful {
                    node.state = Some(record);
                }
                self.net.push(tell(Event::Persisted(epoch)));
            }
            Command::Stand(Posture::Holding(Topology {
                phase: Phase::Fenced { .. },
                ..
            })) if bug == Bug::NoHold => {}
            Command::Stand(posture) => node.posture = posture,
            Command::Drain => node.drains = true,
            Command::StartMirror => node.mirrors = true,
            Command::StopMirror => {
                node.mirrors = false;
                self.net.push(tell(Event::MirrorStopped));
            }
            Command::Promote => {
                node.mirrors = false;
                self.net.push(tell(Event::Promoted));
            }
        }
    }

    fn deliver(&mut self) {
        if self.net.is_empty() {
            return;
        }
        let pick = if self.calm {
            0
        } else {
            self.random.usize(..self.net.len())
        };
        let message = self.net.remove(pick);
        if !self.calm && self.random.u8(..10) == 0 {
            // An answer belongs to its call: what a doubled write is answered reaches nobody.
            self.net.push(match message.clone() {
                Message::Write(at, _, record, expect, guard) => {
                    Message::Write(at, 0, record, expect, guard)
                }
                other => other,
            });
        }
        match message {
            Message::Tell(at, run, event) if self.is_live(at, run) => self.event(at, event),
            Message::Read(at, run) if self.is_live(at, run) => {
                let node = &mut self.nodes[at];
                node.guard_read = node.guard;
                let own = node.record().map(|(record, at)| (record, number(at)));
                let event = Event::Read(own, number(node.log.len()));
                self.event(at, event);
            }
            Message::Tell(..) | Message::Read(..) => {}
            Message::Write(at, run, record, expect, guard) => {
                self.write(at, run, (record, expect, guard));
            }
            Message::Mirror(at, n, entry, expect) => self.mirrored(at, n, entry, expect),
        }
    }

    fn is_live(&self, at: usize, run: u64) -> bool {
        self.nodes[at].up && self.nodes[at].run == run
    }

    fn write(&mut self, at: usize, run: u64, write: (Topology, usize, Option<usize>)) {
        let is_unknown = !self.calm && self.random.u8(..4) == 0;
        if is_unknown && self.random.bool() {
            // Not taken yet: it may be taken later, when nobody waits for it.
            let (record, expect, guard) = write;
            self.net.push(Message::Write(at, 0, record, expect, guard));
        } else {
            let (record, expect, guard) = write;
            let node = &mut self.nodes[at];
            let is_so = node.record().map_or(0, |(_, at)| at) == expect
                && guard.is_none_or(|guard| guard == node.guard);
            if is_so {
                let takes = record.epoch > 1 && record.phase == Phase::Open && {
                    node.record()
                        .is_some_and(|(old, _)| old.epoch < record.epoch)
                };
                let base = record.base;
                node.log.push(Entry::Record(record));
                if takes {
                    node.guard = node.log.len();
                    let is_base = base == number(node.log.len()).get();
                    assert!(
                        is_base || self.bug == Bug::WrongBase,
                        "an epoch begins elsewhere"
                    );
                }
            }
            if is_so && self.nodes[at].up {
                // The driver watches the key.
                let now = self.nodes[at].run;
                self.net.push(Message::Read(at, now));
            }
            if !is_unknown && self.is_live(at, run) {
                let place = number(self.nodes[at].log.len());
                let outcome = if is_so {
                    Wrote::Taken(place)
                } else {
                    Wrote::Refused
                };
                return self.event(at, Event::Wrote(outcome));
            }
        }
        if self.is_live(at, run) {
            self.event(at, Event::Wrote(Wrote::Unknown));
        }
    }

    fn source(&self, at: usize) -> Option<usize> {
        let (Posture::StandingBy(record) | Posture::Holding(record)) = &self.nodes[at].posture
        else {
            return None;
        };
        let of = match &record.phase {
            Phase::Handed { to, .. } if to != NAMES[at] => to,
            Phase::Handed { .. } | Phase::Open | Phase::Fenced { .. } => &record.home,
        };
        NAMES
            .iter()
            .position(|name| name == of)
            .filter(|of| *of != at)
    }

    fn pump(&mut self, at: usize) {
        let from = match self.source(at) {
            Some(from) => from,
            None if self.nodes[at].record().is_none() => 0,
            None => return,
        };
        let (node, source) = (&self.nodes[at], &self.nodes[from]);
        let n = node.log.len();
        // A hub serves its home's log while it leads or holds.
        let serves = matches!(source.posture, Posture::Leading(_) | Posture::Holding(_));
        if !node.up || !node.mirrors || !source.up || !serves || node.lost.is_some() || at == from {
            return;
        }
        if source.log.len() >= n && source.log[..n] == node.log[..] {
            let written = node.record().map_or(0, |(_, at)| at);
            let is_told = node.guard == n || written == n;
            if let (Some(entry), true) = (source.log.get(n).cloned(), is_told) {
                let expect = (node.guard, written);
                self.net.push(Message::Mirror(at, n + 1, entry, expect));
            }
            return;
        }
        // It parted from the new home: what it has from the new base on is the lost tail.
        let newer = source.record().filter(|(record, _)| {
            node.record()
                .is_none_or(|(own, _)| own.epoch < record.epoch)
        });
        if let Some((record, _)) = newer {
            let own = node.record().and_then(|(own, _)| record.parted_at(&own));
            let base = usize::try_from(own.map_or(1, Revision::get)).unwrap();
            // Read at the end: what was in flight when it stood down may land later.
            self.nodes[at].lost = Some(base);
        }
    }

    fn mirrored(&mut self, at: usize, n: usize, entry: Entry, expect: (usize, usize)) {
        let node = &mut self.nodes[at];
        let written = node.record().map_or(0, |(_, at)| at);
        if (node.guard, written) != expect {
            return;
        }
        node.log.push(entry.clone());
        node.guard = node.log.len();
        assert_eq!(node.log.len(), n, "a mirror's revision landed elsewhere");
        if !matches!(entry, Entry::Write(_)) && node.up {
            let run = node.run;
            self.net.push(Message::Read(at, run));
        }
    }

    fn client(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if node.up && matches!(node.posture, Posture::Leading(_)) {
            self.writes += 1;
            node.in_flight.push(match self.random.u8(..30) {
                0 => Entry::Delete,
                _ => Entry::Write(self.writes),
            });
        }
    }

    fn answer(&mut self, at: usize) {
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
        let here = number(node.log.len());
        if node.site.stage == Stage::Leaving {
            return self.net.push(Message::Tell(at, run, Event::Drained(here)));
        }
        let record = node.record().map(|(record, _)| record.phase);
        let Some(Phase::Fenced { to, .. }) = record else {
            return;
        };
        let to = NAMES.iter().position(|name| *name == to).unwrap();
        // A mirror tells a revision only while its cluster is a prefix of this one.
        let copy = &self.nodes[to];
        let is_parity = copy.up && copy.mirrors && node.log.starts_with(&copy.log);
        let there = number(if is_parity { copy.log.len() } else { 0 });
        self.net.push(Message::Tell(at, run, Event::Drained(here)));
        self.net
            .push(Message::Tell(at, run, Event::Mirrored(there)));
    }

    fn gossip(&mut self, from: usize, to: usize) {
        let known = self.nodes[from].site.heard.clone();
        let own = self.nodes[from].record().map(|(record, _)| record);
        let Some(record) = own.or(known) else {
            return;
        };
        if self.nodes[from].up && self.nodes[to].up {
            let run = self.nodes[to].run;
            self.net.push(Message::Tell(to, run, Event::Heard(record)));
        }
    }

    fn operator(&mut self, at: usize, may_fail_over: bool) {
        if !self.nodes[at].up {
            return;
        }
        // What is checked here: no move is under way when the operator fails over, and a home left
        // behind is not told to move before it has heard. `two_moves_at_once...` is the rest.
        let of = |world: &Self, of: usize| world.nodes[of].record().map(|(record, _)| record);
        let epoch = |of_it: usize| of(self, of_it).map_or(0, |record| record.epoch);
        let is_newest = (0..3).all(|other| epoch(other) <= epoch(at));
        let is_open = |other| of(self, other).is_none_or(|record| record.phase == Phase::Open);
        let is_idle = (0..3).all(is_open)
            && !self
                .net
                .iter()
                .any(|message| matches!(message, Message::Write(..)));
        let is_left = self.failed_over && epoch(at) <= self.left;
        let is_careful = self.care == Care::Careful;
        if (!is_newest || is_left) && is_careful {
            return;
        }
        let is_newest = is_newest || !is_careful;
        let may_fail_over = may_fail_over && is_newest && (is_idle || !is_careful);
        let failovers_max = match self.care {
            Care::Careful | Care::Hasty => 1,
            Care::Careless => 3,
        };
        // Nobody may at a site that is known to have parted, nor where no record has told of which log it is.
        let node = &self.nodes[at];
        let is_told = node.record().is_some() || node.site.gone.is_some();
        let is_copy =
            node.mirrors && node.lost.is_none() && (is_told || self.care != Care::Careless);
        if may_fail_over && self.failovers < failovers_max && self.moves > 0 && is_copy {
            self.failed_over = true;
            self.failovers += 1;
            self.left = self.nodes[at]
                .record()
                .map_or(0, |(record, _)| record.epoch);
            return self.event(at, Event::Failover);
        }
        if self.care == Care::Hasty && self.moves > 0 {
            return;
        }
        self.moves += 1;
        let to = NAMES[self.random.usize(..3)].to_owned();
        let id = self.moves.to_string();
        self.event(at, Event::Switchover { to, id });
    }

    fn check(&self) {
        for node in &self.nodes {
            if let Posture::Leading(record) = &node.posture {
                assert!(
                    record.epoch >= node.told,
                    "served an epoch below one it has seen"
                );
            }
        }
        let leads = |node: &&Node| node.up && matches!(node.posture, Posture::Leading(_));
        let leading = self.nodes.iter().filter(leads).count();
        assert!(
            leading <= 1 || self.failed_over,
            "two homes: {}",
            self.told()
        );
    }

    fn run(&mut self, steps: usize, fails_over: bool) {
        for _ in 0..steps {
            let at = self.random.usize(..3);
            match self.random.u8(..40) {
                0..=15 => self.deliver(),
                16..=19 => self.client(at),
                20..=23 => self.answer(at),
                24..=31 => self.pump(at),
                32..=34 => self.drain(at),
                35 => self.gossip(at, self.random.clone().usize(..3)),
                36 if self.random.u8(..4) == 0 => self.crash(at),
                37 => self.start(at),
                38 => self.operator(at, fails_over),
                39 if self.random.u8(..3) == 0 => self.event_if_up(at, Event::PauseOver),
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

    fn told(&self) -> String {
        let told = self.nodes.iter().map(|node| {
            let record = node
                .record()
                .map(|(r, at)| (r.epoch, r.home, r.phase, r.base, at));
            format!(
                "{:?} seen {} own {:?} guard {} len {} lost {:?} mirrors {} {:?}\n",
                node.site.stage,
                node.site.seen,
                record,
                node.guard,
                node.log.len(),
                node.lost,
                node.mirrors,
                std::mem::discriminant(&node.posture)
            )
        });
        told.collect()
    }

    fn settle(&mut self) {
        self.calm = true;
        for round in 0..400 {
            for at in 0..3 {
                self.start(at);
                self.answer(at);
                self.pump(at);
                self.drain(at);
                if round % 50 == 49 {
                    self.event(at, Event::PauseOver);
                }
                self.gossip(at, (at + 1 + round % 2) % 3);
            }
            while self.net.len() > 3 {
                self.deliver();
            }
            self.check();
        }
        let leads = |node: &&Node| matches!(node.posture, Posture::Leading(_));
        let leading: Vec<_> = self.nodes.iter().filter(leads).collect();
        assert_eq!(leading.len(), 1, "a move is half done: {}", self.told());
        let home = leading[0];
        let told = home.record().map(|(record, _)| record.sites);
        assert!(told.is_some(), "half done: the home has no record");
        assert_eq!(told.as_ref(), Some(&home.site.facts.sites));
        let tail = |node: &Node| node.lost.map(|base| node.log[base - 1..].to_vec());
        let reported: Vec<Entry> = self.nodes.iter().filter_map(tail).flatten().collect();
        for write in &self.acked {
            let is_there = home.log.contains(&Entry::Write(*write));
            let is_told = self.failed_over && reported.contains(&Entry::Write(*write));
            assert!(
                is_there || is_told,
                "an acknowledged write is lost: {write}: {}",
                self.told()
            );
        }
    }
}

fn facts(name: &str) -> SiteFacts {
    facts_of(name, 0)
}

fn facts_of(name: &str, edition: u64) -> SiteFacts {
    let hubs = |name: &str| (name.to_owned(), vec![format!("{name}:{edition}")]);
    SiteFacts {
        region: name.to_owned(),
        configured_home: NAMES[0].to_owned(),
        cluster_id: 7,
        sites: NAMES.map(hubs).into_iter().collect(),
    }
}

fn explore(seeds: u64, bug: Bug, fails_over: bool) -> (u64, u64) {
    explore_with(seeds, bug, fails_over, Care::Careful)
}

fn explore_with(seeds: u64, bug: Bug, fails_over: bool, care: Care) -> (u64, u64) {
    let (mut epochs, mut acked) = (0, 0);
    for seed in 0..seeds {
        let told = std::panic::AssertUnwindSafe(|| {
            let mut world = World::new(seed, bug, care);
            world.run(1500, fails_over);
            let seen = world.nodes.iter().map(|node| node.site.seen()).max();
            (seen.unwrap(), world.acked.len() as u64)
        });
        match std::panic::catch_unwind(told) {
            Ok((seen, writes)) => {
                epochs += seen;
                acked += writes;
            }
            Err(why) => {
                eprintln!("seed {seed}");
                std::panic::resume_unwind(why)
            }
        }
    }
    (epochs, acked)
}

#[test]
fn switchovers_lose_nothing_and_end() {
    let (epochs, acked) = explore(1500, Bug::None, false);
    assert!(
        epochs > 3_000 && acked > 25_000,
        "{epochs} epochs, {acked} writes"
    );
}

#[test]
fn failovers_tell_each_lost_write() {
    explore(1500, Bug::None, true);
}

#[test]
#[should_panic(expected = "acknowledged write is lost")]
fn a_hub_that_does_not_hold_is_found() {
    explore(300, Bug::NoHold, false);
}

#[test]
#[should_panic(expected = "below one it has seen")]
fn a_site_that_does_not_hear_is_found() {
    explore(300, Bug::Deaf, true);
}

#[test]
#[should_panic(expected = "below one it has seen")]
fn a_site_that_forgets_is_found() {
    explore(2000, Bug::Forgetful, true);
}

#[test]
#[should_panic(expected = "elsewhere")]
fn a_home_taken_without_the_guard_is_found() {
    explore(2000, Bug::NoGuard, true);
}

#[test]
#[should_panic(expected = "half done")]
fn a_move_that_is_not_undone_is_found() {
    explore(300, Bug::NoUndo, false);
}

#[test]
#[should_panic(expected = "half done")]
fn a_record_that_is_not_written_again_is_found() {
    explore(300, Bug::NotAgain, false);
}

#[test]
#[should_panic(expected = "acknowledged write is lost")]
fn a_lost_tail_that_begins_too_late_is_found() {
    explore(2000, Bug::WrongBase, true);
}

#[test]
fn a_failover_beside_a_switchover_leaves_one_home_and_tells_each_lost_write() {
    explore_with(1500, Bug::None, true, Care::Hasty);
}

#[test]
#[should_panic(expected = "half done")]
fn a_failover_that_takes_the_number_of_the_switchover_is_found() {
    explore_with(1500, Bug::OneNumber, true, Care::Hasty);
}

#[test]
fn failovers_at_once_wherever_leave_one_home_and_tell_each_lost_write() {
    explore_with(1500, Bug::None, true, Care::Careless);
}

#[test]
#[should_panic(expected = "half done")]
fn failovers_that_take_one_number_are_found() {
    explore_with(1500, Bug::OnePlace, true, Care::Careless);
}

//! Tests the election's state machine with three hubs and a model of etcd's leases.
//!
//! The faults are crashes, freezes, clock drift, lost and late messages, and a client that revokes the election lease. Two hubs
//! must never be elected at once, and a hub must be elected soon after the faults end.

use std::{collections::BTreeSet, time::Duration};

use fastrand::Rng;

use super::machine::{Candidacy, Command, ElectionRole, Lease, Machine, Ticket};

const SEEDS: u64 = 500;
// These times are in milliseconds of true time.
const FAULTS_END: u64 = 30_000;
const RECOVERY: u64 = 8_000;
const TIMEOUT: u64 = 1_500;

/// A deliberate mistake in the code around the machine. The simulation must detect each of them.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    /// Counts a read's validity from its response, not from when it was sent.
    CountsFromResponse,
    ReadsStaleLease,
    InheritsWithoutToken,
}

#[derive(Clone, Copy)]
enum EtcdRequest {
    Read { sent: Duration, renews: bool },
    Command(Command),
    Release(Ticket),
}

#[derive(Clone, Copy)]
enum Response {
    Read(Duration, Option<Lease>),
    Revoked {
        then_grant: Ticket,
    },
    TokenTaken,
    /// Any other response, or a wake-up without one: after a timeout, or for the next read.
    Other,
}

#[derive(Default)]
struct Hub {
    machine: Machine,
    /// The speed of this hub's clock, in microseconds per true millisecond. 1,000 means no drift.
    rate: u64,
    /// Identifies the request that the hub waits for.
    request: u32,
    response: Option<Response>,
    wakes_at: u64,
    frozen_until: u64,
}

#[derive(Default)]
struct Simulator {
    rng: Rng,
    bug: Option<Bug>,
    now: u64,
    hubs: [Hub; 3],
    /// Requests with their arrival times and numbers.
    network: Vec<(u64, u32, EtcdRequest)>,
    /// The election lease: its ticket, and when it was last renewed.
    lease: Option<(Ticket, u64)>,
    revoked: Option<(Ticket, u64)>,
    tokens: BTreeSet<Ticket>,
    counter: u32,
}

impl Simulator {
    fn is_unlucky(&mut self, one_in: u32) -> bool {
        self.now < FAULTS_END && self.rng.u32(..one_in) == 0
    }

    fn arrival(&mut self) -> u64 {
        let max = if self.is_unlucky(15) { 2_500 } else { 20 };
        self.now + self.rng.u64(1..max)
    }

    fn send(&mut self, hub: usize, request: EtcdRequest) {
        self.counter += 1;
        (self.hubs[hub].request, self.hubs[hub].wakes_at) = (self.counter, self.now + TIMEOUT);
        let arrival = self.arrival();
        if !self.is_unlucky(50) {
            self.network.push((arrival, self.counter, request));
        }
    }

    fn execute(&mut self, request: EtcdRequest) -> Response {
        match request {
            EtcdRequest::Read { sent, renews } => {
                if renews && let Some((_, renewed)) = &mut self.lease {
                    *renewed = self.now;
                }
                let is_stale = self.bug == Some(Bug::ReadsStaleLease) && self.is_unlucky(3);
                let lease = if is_stale { self.revoked } else { self.lease };
                let lease = lease.map(|(ticket, renewed)| Lease {
                    ticket,
                    is_idle: self.now > renewed + 1_000,
                    is_released: self.tokens.contains(&ticket),
                });
                return Response::Read(sent, lease);
            }
            EtcdRequest::Command(Command::Replace(then_grant)) => {
                self.revoked = self.lease.take();
                return Response::Revoked { then_grant };
            }
            EtcdRequest::Command(Command::TakeToken(ticket)) => {
                if self.tokens.remove(&ticket) || self.bug == Some(Bug::InheritsWithoutToken) {
                    return Response::TokenTaken;
                }
            }
            EtcdRequest::Command(Command::Grant(ticket)) => {
                _ = self.lease.get_or_insert((ticket, self.now))
            }
            EtcdRequest::Release(ticket) => _ = self.tokens.insert(ticket),
        }
        Response::Other
    }

    fn wake(&mut self, index: usize) {
        let crashes = self.is_unlucky(150);
        let resigns = self.is_unlucky(30);
        let freezes = self.is_unlucky(60);
        let hub = &mut self.hubs[index];
        let fresh_ticket = self.counter;
        let now = Duration::from_micros(self.now * hub.rate);
        if freezes {
            hub.frozen_until = self.now + self.rng.u64(..3_000);
            return;
        }
        let mut response = hub.response.take();
        hub.request = 0;
        if crashes || resigns {
            response = None;
            if let Some(ticket) = std::mem::take(&mut hub.machine).resign()
                && resigns
            {
                return self.send(index, EtcdRequest::Release(ticket));
            }
        }
        let command = match response.unwrap_or(Response::Other) {
            Response::Read(sent, lease) => {
                let sent = if self.bug == Some(Bug::CountsFromResponse) {
                    now
                } else {
                    sent
                };
                hub.machine
                    .observe((sent, now), lease, Candidacy::default(), fresh_ticket)
            }
            Response::Revoked { then_grant } => Some(Command::Grant(then_grant)),
            Response::TokenTaken => Some(hub.machine.inherit(fresh_ticket)),
            Response::Other => {
                let renews = hub.machine.has_ticket();
                return self.send(index, EtcdRequest::Read { sent: now, renews });
            }
        };
        match command {
            Some(command) => self.send(index, EtcdRequest::Command(command)),
            None => {
                hub.wakes_at = self
                    .now
                    .max(hub.machine.next_read().as_micros() as u64 / hub.rate + 1)
            }
        }
    }

    fn step(&mut self) {
        let wakeups = self
            .hubs
            .iter()
            .map(|hub| hub.wakes_at.max(hub.frozen_until));
        let arrivals = self.network.iter().map(|(arrival, ..)| *arrival);
        let index;
        (self.now, index) = wakeups.chain(arrivals).zip(0_usize..).min().unwrap();
        if self.is_unlucky(500) {
            self.lease = None;
        }
        let Some(index) = index.checked_sub(self.hubs.len()) else {
            return self.wake(index);
        };
        let (_, number, request) = self.network.swap_remove(index);
        let response = self.execute(request);
        let arrival = self.arrival();
        if let Some(hub) = self
            .hubs
            .iter_mut()
            .find(|hub| hub.request == number && arrival < hub.wakes_at)
        {
            (hub.response, hub.wakes_at) = (Some(response), arrival);
        }
    }
}

const TWO_ELECTED: &str = "two hubs are elected at once";

fn run(seed: u64, bug: Option<Bug>) -> Result<(), &'static str> {
    let mut world = Simulator {
        rng: Rng::with_seed(seed),
        bug,
        ..Simulator::default()
    };
    for hub in &mut world.hubs {
        hub.rate = world.rng.u64(955..1_045);
    }
    while world.now < FAULTS_END + RECOVERY + 2_000 {
        world.step();
        let is_elected = |hub: &&Hub| {
            hub.machine.valid_until() > Some(Duration::from_micros(world.now * hub.rate))
        };
        match world.hubs.iter().filter(is_elected).count() {
            0 if world.now > FAULTS_END + RECOVERY => {
                return Err("no hub is elected after the faults");
            }
            0 | 1 => {}
            _ => return Err(TWO_ELECTED),
        }
    }
    Ok(())
}

#[test]
fn at_most_one_hub_is_elected_and_the_election_recovers_after_faults() {
    for seed in 0..SEEDS {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn planted_bugs_are_found() {
    for bug in [
        Bug::CountsFromResponse,
        Bug::ReadsStaleLease,
        Bug::InheritsWithoutToken,
    ] {
        assert!(
            (0..SEEDS).any(|seed| run(seed, Some(bug)) == Err(TWO_ELECTED)),
            "{bug:?}"
        );
    }
}

#[test]
fn only_the_successor_of_a_resigned_hub_is_elected_without_waiting() {
    for (is_released, expected) in [
        (true, ElectionRole::Elected),
        (false, ElectionRole::Candidate),
    ] {
        let mut machine = Machine::default();
        let candidacy = Candidacy::default();
        let at = |millis| {
            (
                Duration::from_millis(millis),
                Duration::from_millis(millis + 1),
            )
        };
        let lease = Lease {
            ticket: 1,
            is_idle: true,
            is_released,
        };
        if machine.observe(at(0), Some(lease), candidacy, 2) == Some(Command::TakeToken(1)) {
            machine.inherit(2);
        }
        machine.observe(at(10), Some(Lease { ticket: 2, ..lease }), candidacy, 3);
        assert_eq!(machine.role(), expected);
    }
}

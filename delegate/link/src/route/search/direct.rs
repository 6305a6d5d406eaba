//! The part of a path search that gets one TCP connection to a machine without a detour through another region. It does no I/O.
//!
//! Without a load balancer, the attempt opens one connection. A load balancer gives each connection to any machine of the
//! site, even to a dead machine. A machine that is not the destination (a *sibling*) passes the connection on. So the
//! attempt works in rounds:
//!
//! 1. The first round opens several connections at once.
//! 2. A connection that has reached the destination itself wins, because it survives the loss of any other machine.
//! 3. A connection through a sibling is used if no better connection arrives shortly afterwards.
//! 4. While no connection has succeeded, each further round adds one connection.
//!
//! A destination that has not replied recently gets only one connection. More connections would keep an overloaded site
//! from recovering.

use tokio::time::Instant;

use super::{Destination, Found};
use crate::{
    error::RouteFailure,
    route::{header::Service, history::History},
    socket::Path,
    timeouts::TIMEOUTS,
};

/// The number of rounds through a load balancer. Several are needed if the balancer keeps picking a dead machine.
const ROUNDS: u32 = 4;

#[derive(Debug)]
pub(super) struct DirectAttempt<C> {
    deadline: Instant,
    /// The number of connections in the first round.
    width: usize,
    /// The connections that have no result yet.
    running: usize,
    phase: Phase,
    /// The first connection of the rounds that leads through a sibling. It is kept while the other connections may still
    /// reach the destination itself.
    sibling: Option<Candidate<C>>,
    /// The single connection to a previously silent machine, if it leads through a sibling. It is kept while the rounds
    /// look for a better connection.
    fallback: Option<Candidate<C>>,
}

/// What the search has to do for a [`DirectAttempt`].
pub(super) enum Progress<C> {
    Wait,
    /// Open this many more connections.
    Connect(usize),
    /// The attempt is over, and its other connections are no longer needed.
    Done(Result<Found<C>, RouteFailure>),
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// One connection decides, unless it leads through a sibling and `replaces_sibling` is set.
    Single { replaces_sibling: bool },
    /// Several connections compete. `next_at` is `None` if no further round follows.
    Round {
        number: u32,
        next_at: Option<Instant>,
    },
}

/// A connection through a sibling, which is used at `until` if no better connection has arrived by then.
#[derive(Debug)]
struct Candidate<C> {
    found: Found<C>,
    until: Instant,
}

impl<C> DirectAttempt<C> {
    pub(super) fn start(
        destination: &Destination,
        now: Instant,
        history: &mut History,
    ) -> (Self, Progress<C>) {
        let service = destination.service;
        let has_balancer = destination.backends.is_some();
        let mut attempt = Self {
            deadline: now + TIMEOUTS.hop,
            width: first_round_width(service, destination.backends.unwrap_or(1)),
            running: 0,
            phase: Phase::Single {
                replaces_sibling: has_balancer && service.is_arbiter(),
            },
            sibling: None,
            fallback: None,
        };
        let progress =
            if has_balancer && history.note_dial(&destination.name, now) < TIMEOUTS.silence {
                attempt.start_round(1, now)
            } else {
                attempt.connect(1)
            };
        (attempt, progress)
    }

    pub(super) fn wake_at(&self) -> Instant {
        let round = match self.phase {
            Phase::Single { .. } => None,
            Phase::Round { next_at, .. } => next_at,
        };
        let sibling = self.sibling.as_ref().map(|sibling| sibling.until);
        let fallback = self.fallback.as_ref().map(|fallback| fallback.until);
        let times = [round, sibling, fallback].into_iter().flatten();
        times.fold(self.deadline, Instant::min)
    }

    pub(super) fn on_result(
        &mut self,
        result: Result<Found<C>, RouteFailure>,
        now: Instant,
    ) -> Progress<C> {
        self.running -= 1;
        match (self.phase, result) {
            (_, Ok(found)) if found.path == Path::Tcp => return Progress::Done(Ok(found)),
            (Phase::Single { replaces_sibling }, Ok(found)) if replaces_sibling => {
                let until = now + TIMEOUTS.sibling_replacement;
                self.fallback = Some(Candidate { found, until });
                return self.start_round(1, now);
            }
            (Phase::Single { .. }, result) => return Progress::Done(result),
            (Phase::Round { .. }, _) if self.sibling.is_some() => {}
            (Phase::Round { number, .. }, Ok(found)) => {
                let until = now + TIMEOUTS.sibling_wait;
                self.sibling = Some(Candidate { found, until });
                self.phase = Phase::Round {
                    number,
                    next_at: None,
                };
            }
            (Phase::Round { number, .. }, Err(failure)) => {
                // Only the last failure or `NotRunning` ends the attempt. After any other failure, the next round still
                // waits for its timer, because the load balancer may be restarting.
                let is_last = number == ROUNDS && self.running == 0;
                if is_last || matches!(failure, RouteFailure::NotRunning) {
                    let fallback = self.fallback.take().map(|fallback| fallback.found);
                    return Progress::Done(fallback.ok_or(failure));
                }
            }
        }
        if self.running == 0
            && let Some(sibling) = self.sibling.take()
        {
            return Progress::Done(Ok(sibling.found));
        }
        Progress::Wait
    }

    pub(super) fn on_timer(&mut self, now: Instant) -> Progress<C> {
        for candidate in [&mut self.sibling, &mut self.fallback] {
            if let Some(due) = candidate.take_if(|candidate| candidate.until <= now) {
                return Progress::Done(Ok(due.found));
            }
        }
        if self.deadline <= now {
            return Progress::Done(Err(RouteFailure::Timeout));
        }
        if let Phase::Round { number, next_at } = self.phase
            && next_at.is_some_and(|at| at <= now)
        {
            return self.start_round(number + 1, now);
        }
        Progress::Wait
    }

    fn start_round(&mut self, number: u32, now: Instant) -> Progress<C> {
        let next_at = if number < ROUNDS {
            Some(now + TIMEOUTS.head_start)
        } else {
            None
        };
        self.phase = Phase::Round { number, next_at };
        self.connect(if number == 1 { self.width } else { 1 })
    }

    fn connect(&mut self, count: usize) -> Progress<C> {
        self.running += count;
        Progress::Connect(count)
    }
}

fn first_round_width(service: Service, backends: usize) -> usize {
    match service {
        _ if backends == 1 => 1,
        Service::Ping | Service::Installation => 1,
        Service::Hub | Service::Relay => backends,
        // Unlike a link, the arbiter's connections cannot move to a better path later, so they get more chances to reach
        // the destination itself.
        Service::ArbiterClient | Service::ArbiterPeer => backends * 2,
    }
}

//! The state machine that chooses the network path to another machine. It does no I/O.
//!
//! A machine may be reachable over UDP, over direct TCP, or only by a *detour* through a third machine. A [`Search`] starts
//! several [`Attempt`]s, the better paths first, and takes the first attempt that succeeds. An attempt does not wait for
//! the earlier attempts to fail, because a firewall that drops packets reports nothing. The delays between the attempts are
//! in [`crate::timeouts`]. The [`Goal`] decides which attempts there are:
//!
//! | goal | attempts | an attempt has succeeded when |
//! |---|---|---|
//! | `Direct` | direct TCP | the machine's port has replied |
//! | `Stream` | direct TCP, a tunnel in the link to the hub, detours | the machine's port has replied |
//! | `Link` | UDP, direct TCP, detours | the QUIC handshake is complete |
//! | `Link` with a current path | UDP, direct TCP | the QUIC handshake is complete on another path |
//!
//! Behind a load balancer, the direct attempt consists of several connections. [`direct`] chooses between them.
//!
//! The driver in `dial.rs` repeats these steps until it gets [`Action::Finish`]:
//!
//! 1. It performs each [`Action`] that [`Search::next_action`] returns.
//! 2. It waits for the result of an attempt, or until [`Search::wake_at`].
//! 3. It passes that [`Event`] to [`Search::handle`].
//!
//! The state machine only stores and returns the connections (`C`) and links (`L`), so tests use plain values for them.

mod direct;

use std::collections::{BTreeSet, VecDeque};

use tokio::time::Instant;

use self::direct::{DirectAttempt, Progress};
use super::{header::Service, history::History};
use crate::{
    error::{LinkError, RouteError, RouteFailure},
    flows::UdpStatus,
    name::NodeName,
    socket::Path,
    timeouts::TIMEOUTS,
};

/// What a search is for.
#[derive(Clone, Debug)]
pub(crate) enum Goal {
    /// A TCP connection without a detour.
    Direct,
    /// A TCP connection on any path.
    Stream,
    /// A QUIC link to the machine.
    Link {
        /// The working path of an existing link, if the search is for a better path.
        current: Option<Path>,
        udp: UdpStatus,
    },
}

/// The facts that a search needs about the machine and the service to reach.
#[derive(Clone, Debug)]
pub(super) struct Destination {
    pub(super) name: NodeName,
    pub(super) service: Service,
    /// The `HOST:PORT` of the direct path, for errors.
    pub(super) address: String,
    /// How many machines are behind that address, if it is a load balancer's.
    pub(super) backends: Option<usize>,
    /// How many machines the routing table has picked as candidates for a detour.
    pub(super) detours: usize,
    /// Whether the service can also be reached inside the node's link to its hub.
    pub(super) has_tunnel: bool,
}

/// One way to reach the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Attempt {
    /// A handshake over UDP.
    Udp,
    /// TCP, or a tunnel that behaves like it.
    Tcp(Via),
}

/// What carries a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Via {
    /// The machine's port, or its site's load balancer.
    Direct,
    /// The node's link to its hub.
    Tunnel,
    /// The detour candidate with this index.
    Detour(usize),
    /// A random detour candidate.
    AnyDetour,
}

/// A connection or a link, with the path that it takes.
#[derive(Debug)]
pub(crate) struct Found<T> {
    pub(crate) path: Path,
    pub(crate) value: T,
}

/// Input to a [`Search`].
#[derive(Debug)]
pub(super) enum Event<C, L> {
    /// The result of an [`Action::Connect`].
    Connection(Via, Result<Found<C>, RouteFailure>),
    /// The result of an [`Action::Handshake`].
    Handshake(Attempt, Result<Found<L>, LinkError>),
    /// The time of [`Search::wake_at`] has passed. The driver reports all results that are ready before it reports this event.
    Timer,
}

/// Output of a [`Search`].
#[derive(Debug)]
pub(super) enum Action<C, L> {
    /// Open a connection, and wait for the reply of the destination's port.
    Connect(Via),
    /// Run a QUIC handshake.
    Handshake(Handshake<C>),
    /// Drop everything that is running for this attempt, and report no result for the attempt.
    Cancel(Attempt),
    /// Drop everything that is running, and return this outcome.
    Finish(Outcome<C, L>),
}

/// What carries a QUIC handshake.
#[derive(Debug)]
pub(crate) enum Handshake<C> {
    Udp,
    Tcp(Via, C),
}

/// The result of a [`Search`].
#[derive(Debug)]
pub(crate) enum Outcome<C, L> {
    /// Ends [`Goal::Direct`] and [`Goal::Stream`]. The error is that of the direct path.
    Connection(Result<C, RouteError>),
    /// Ends [`Goal::Link`].
    Link(Result<L, LinkError>),
    /// The link should stay on its current path.
    NoBetterPath,
}

/// One search for a path.
#[derive(Debug)]
pub(super) struct Search<C, L> {
    goal: Goal,
    destination: Destination,
    /// The attempts that are scheduled or running.
    open: BTreeSet<Attempt>,
    /// The steps that wait for their time, the earliest first.
    scheduled: VecDeque<(Instant, Step<C>)>,
    /// The direct attempt, until it has a connection or has failed.
    direct: Option<DirectAttempt<C>>,
    /// How many connections the direct attempts have yielded for a handshake.
    direct_connections: u32,
    /// Why the direct attempt of a search for a connection has failed.
    direct_failure: Option<RouteFailure>,
    /// In a search for a link, the last error that is more informative than a timeout.
    link_error: Option<LinkError>,
    deadline: Option<Instant>,
    actions: VecDeque<Action<C, L>>,
}

#[derive(Debug)]
enum Step<C> {
    Start(Attempt),
    Handshake(Via, C),
}

const DIRECT: Attempt = Attempt::Tcp(Via::Direct);

impl Goal {
    /// Whether the search may use detours, so that the driver has to pick candidates for them.
    pub(super) fn takes_detours(&self, service: Service) -> bool {
        match self {
            Self::Direct => false,
            Self::Link {
                current: Some(_), ..
            } => false,
            // A link to a relay in another region exists only to measure the round-trip time, so it takes no detour.
            Self::Stream | Self::Link { current: None, .. } => service != Service::Relay,
        }
    }
}

impl<C> Handshake<C> {
    pub(super) fn attempt(&self) -> Attempt {
        match self {
            Self::Udp => Attempt::Udp,
            Self::Tcp(via, _) => Attempt::Tcp(*via),
        }
    }
}

impl<C, L> Search<C, L> {
    /// Starts a search. Its first actions are ready at once.
    pub(super) fn new(
        goal: Goal,
        destination: Destination,
        now: Instant,
        history: &mut History,
    ) -> Self {
        let mut search = Self {
            goal: goal.clone(),
            destination,
            open: BTreeSet::new(),
            scheduled: VecDeque::new(),
            direct: None,
            direct_connections: 0,
            direct_failure: None,
            link_error: None,
            deadline: None,
            actions: VecDeque::new(),
        };
        match goal {
            Goal::Direct => search.plan(DIRECT, now),
            Goal::Stream => search.plan_stream(now, history),
            Goal::Link { current, udp } => search.plan_link(current, udp, now, history),
        }
        search.advance(now, history);
        search
    }

    /// Applies an event. Must not be called after [`Action::Finish`].
    pub(super) fn handle(&mut self, event: Event<C, L>, now: Instant, history: &mut History) {
        match event {
            Event::Connection(Via::Direct, result) => self.on_direct_result(result, now, history),
            Event::Connection(via, Ok(found)) => self.on_connection(via, found, now, history),
            Event::Connection(via, Err(_)) => self.on_indirect_failure(via, now, history),
            Event::Handshake(_, Ok(link)) => {
                history.note_path(&self.destination.name, &link.path);
                self.finish(Outcome::Link(Ok(link.value)));
            }
            Event::Handshake(attempt, Err(error)) => self.on_handshake_failure(attempt, error, now),
            Event::Timer => self.on_timer(now, history),
        }
        self.advance(now, history);
    }

    /// Takes the next action that the driver has to perform.
    pub(super) fn next_action(&mut self) -> Option<Action<C, L>> {
        self.actions.pop_front()
    }

    /// When the next [`Event::Timer`] is due.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        let step = self.scheduled.front().map(|(at, _)| *at);
        let direct = self.direct.as_ref().map(DirectAttempt::wake_at);
        [step, direct, self.deadline].into_iter().flatten().min()
    }

    fn plan_stream(&mut self, now: Instant, history: &History) {
        self.plan(DIRECT, now);
        if self.destination.has_tunnel {
            // The tunnel comes before the detours. A machine on a detour could forward the node's link but stall its
            // requests for revocations. That machine cannot single out the requests that travel inside the link.
            let delay = history.detour_delay(&self.destination.name);
            self.plan(Attempt::Tcp(Via::Tunnel), now + delay);
        } else {
            self.plan_detours(now, history);
        }
    }

    fn plan_link(
        &mut self,
        current: Option<Path>,
        udp: UdpStatus,
        now: Instant,
        history: &History,
    ) {
        self.deadline = Some(now + TIMEOUTS.handshake);
        if !udp.is_avoided {
            self.plan(Attempt::Udp, now);
        } else if current.is_none() {
            // UDP is avoided because its flows keep falling silent. Try it last, because such a flow is still better than no path.
            self.plan(Attempt::Udp, now + TIMEOUTS.last_resort_delay);
        }
        if current != Some(Path::Tcp) {
            // TCP starts at once if UDP is unlikely to work: load balancers seldom pass UDP. If UDP does work, its
            // handshake is still two round trips ahead.
            if self.has_balancer() || udp.has_needed_tcp {
                self.plan(DIRECT, now);
            } else {
                self.plan(DIRECT, now + TIMEOUTS.head_start);
            }
        }
        if current.is_none() {
            self.plan_detours(now, history);
        }
    }

    fn plan_detours(&mut self, now: Instant, history: &History) {
        let mut at = now + history.detour_delay(&self.destination.name);
        for index in 0..self.destination.detours {
            self.plan(Attempt::Tcp(Via::Detour(index)), at);
            at += TIMEOUTS.head_start;
        }
    }

    fn plan(&mut self, attempt: Attempt, at: Instant) {
        self.open.insert(attempt);
        self.schedule(Step::Start(attempt), at);
    }

    fn schedule(&mut self, step: Step<C>, at: Instant) {
        let index = self.scheduled.partition_point(|(due, _)| *due <= at);
        self.scheduled.insert(index, (at, step));
    }

    /// Takes the steps that are due, and gives up if no attempt is left.
    fn advance(&mut self, now: Instant, history: &mut History) {
        while self.scheduled.front().is_some_and(|(at, _)| *at <= now)
            && let Some((_, step)) = self.scheduled.pop_front()
        {
            match step {
                Step::Start(Attempt::Udp) => self.act(Action::Handshake(Handshake::Udp)),
                Step::Start(Attempt::Tcp(Via::Direct)) => {
                    let (direct, progress) = DirectAttempt::start(&self.destination, now, history);
                    self.direct = Some(direct);
                    self.on_direct_progress(progress, now, history);
                }
                Step::Start(Attempt::Tcp(via)) => self.act(Action::Connect(via)),
                Step::Handshake(via, connection) => {
                    self.act(Action::Handshake(Handshake::Tcp(via, connection)));
                }
            }
        }
        if self.open.is_empty() && !matches!(self.actions.back(), Some(Action::Finish(_))) {
            self.give_up();
        }
    }

    fn on_timer(&mut self, now: Instant, history: &mut History) {
        if let Some(direct) = &mut self.direct {
            let progress = direct.on_timer(now);
            self.on_direct_progress(progress, now, history);
        }
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            self.give_up();
        }
    }

    fn on_direct_result(
        &mut self,
        result: Result<Found<C>, RouteFailure>,
        now: Instant,
        history: &mut History,
    ) {
        if matches!(result, Ok(_) | Err(RouteFailure::NotRunning)) {
            history.note_reply(&self.destination.name);
        }
        if let Some(direct) = &mut self.direct {
            let progress = direct.on_result(result, now);
            self.on_direct_progress(progress, now, history);
        }
    }

    fn on_direct_progress(&mut self, progress: Progress<C>, now: Instant, history: &mut History) {
        match progress {
            Progress::Wait => {}
            Progress::Connect(count) => {
                for _ in 0..count {
                    self.act(Action::Connect(Via::Direct));
                }
            }
            Progress::Done(result) => {
                self.direct = None;
                self.act(Action::Cancel(DIRECT));
                match result {
                    Ok(found) => self.on_connection(Via::Direct, found, now, history),
                    Err(failure) => self.on_direct_failure(failure, now),
                }
            }
        }
    }

    fn on_connection(&mut self, via: Via, found: Found<C>, now: Instant, history: &mut History) {
        match &self.goal {
            Goal::Direct | Goal::Stream => {
                // Do not record a direct connection that had no competing attempt: its success does not show that detours
                // are unnecessary.
                if via != Via::Direct || self.open.len() > 1 {
                    history.note_path(&self.destination.name, &found.path);
                }
                self.finish(Outcome::Connection(Ok(found.value)));
            }
            Goal::Link { current, .. } if current.as_ref() == Some(&found.path) => {
                self.open.remove(&Attempt::Tcp(via));
            }
            Goal::Link { .. } => {
                let mut at = now;
                if via == Via::Direct {
                    self.direct_connections += 1;
                } else if self.direct_connections > 0 {
                    // Delay the handshake on this detour. The peer has accepted a direct connection, so it is probably
                    // just busy, and more handshakes would add to its load.
                    at += TIMEOUTS.last_resort_delay;
                }
                self.schedule(Step::Handshake(via, found.value), at);
            }
        }
    }

    fn on_direct_failure(&mut self, failure: RouteFailure, now: Instant) {
        self.open.remove(&DIRECT);
        if let Goal::Link { .. } = self.goal {
            self.link_error = Some(self.route_error(failure).into());
            return;
        }
        let is_final = matches!(failure, RouteFailure::NotRunning);
        self.direct_failure = Some(failure);
        if is_final {
            self.give_up();
        } else if self.seems_stopped() && !self.open.is_empty() {
            self.plan_last_attempt(now);
        }
    }

    /// Replaces all remaining attempts with one short indirect attempt, after the machine has refused the direct connection.
    ///
    /// The node is probably stopped, so the caller should not wait for every detour. But a firewall may refuse connections
    /// too, so the search cannot simply give up.
    fn plan_last_attempt(&mut self, now: Instant) {
        self.scheduled.clear();
        for attempt in std::mem::take(&mut self.open) {
            self.act(Action::Cancel(attempt));
        }
        let via = if self.destination.has_tunnel {
            Via::Tunnel
        } else {
            Via::AnyDetour
        };
        self.plan(Attempt::Tcp(via), now);
        self.deadline = Some(now + TIMEOUTS.after_refusal);
    }

    fn on_indirect_failure(&mut self, via: Via, now: Instant, history: &History) {
        self.open.remove(&Attempt::Tcp(via));
        if via == Via::Tunnel && !self.seems_stopped() {
            self.plan_detours(now, history);
        }
    }

    fn on_handshake_failure(&mut self, attempt: Attempt, error: LinkError, now: Instant) {
        self.open.remove(&attempt);
        match error {
            // Keep the most informative error: ignore the failure of a detour, and prefer any other failure to a timeout.
            _ if attempt != Attempt::Udp && attempt != DIRECT => {}
            LinkError::Timeout => {}
            // Try again. The site's machine that passed the connection on may have crashed, and the load balancer may pick
            // another machine next time.
            LinkError::Interrupted if attempt == DIRECT && self.may_repeat_handshake() => {
                self.plan(DIRECT, now);
            }
            // Without a balancer, the peer itself has refused the handshake. It would do the same on every path.
            LinkError::Handshake(_) if !self.has_balancer() => {
                self.link_error = Some(error);
                self.give_up();
            }
            _ => self.link_error = Some(error),
        }
    }

    fn may_repeat_handshake(&self) -> bool {
        let needs_path = matches!(self.goal, Goal::Link { current: None, .. });
        needs_path && self.has_balancer() && self.direct_connections == 1
    }

    fn has_balancer(&self) -> bool {
        self.destination.backends.is_some()
    }

    fn seems_stopped(&self) -> bool {
        let failure = self.direct_failure.as_ref();
        failure.is_some_and(|failure| failure.shows_stopped_node(self.has_balancer()))
    }

    fn route_error(&self, failure: RouteFailure) -> RouteError {
        RouteError {
            address: self.destination.address.clone(),
            failure,
        }
    }

    fn give_up(&mut self) {
        let outcome = match self.goal {
            Goal::Direct | Goal::Stream => {
                let failure = self.direct_failure.take().unwrap_or(RouteFailure::Timeout);
                Outcome::Connection(Err(self.route_error(failure)))
            }
            Goal::Link { current: None, .. } => {
                Outcome::Link(Err(self.link_error.take().unwrap_or(LinkError::Timeout)))
            }
            Goal::Link { .. } => Outcome::NoBetterPath,
        };
        self.finish(outcome);
    }

    fn finish(&mut self, outcome: Outcome<C, L>) {
        self.open.clear();
        self.scheduled.clear();
        self.direct = None;
        self.deadline = None;
        self.act(Action::Finish(outcome));
    }

    fn act(&mut self, action: Action<C, L>) {
        self.actions.push_back(action);
    }
}

#[cfg(test)]
mod tests;

//! A node's state machine that chooses the hub to connect to. It does no I/O.
//!
//! A node has the addresses of all hubs, but only the elected hub of the home region *leads*, which means that it accepts
//! nodes. The [`HubChooser`] keeps the hubs in order of preference, with the home's hubs first, and works as follows:
//!
//! 1. Without a hub, the node dials the home's hubs at once, and the other hubs one after another.
//! 2. The node uses the first hub that accepts it. Dials to more preferred hubs continue.
//! 3. When the current hub stops leading, the node dials the others again, but keeps the link until another hub accepts it.
//! 4. While the node uses a less preferred hub, it periodically tries to return to a preferred hub (*failback*).
//!
//! There is never more than one dial or link per hub. The node leaves its hub only when the link ends or a better hub has
//! accepted the node.

use std::{collections::BTreeMap, time::Duration};

use crate::timeouts::WELCOME_TIMEOUT;

/// How long a dial waits before it starts another handshake: a round trip of 220 ms, plus time for a lost packet. That is
/// faster than QUIC's retransmission. Earlier handshakes continue, in case the hub is only slow.
pub(crate) const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(800);

const DIAL_TIMEOUT: Duration = HANDSHAKE_INTERVAL.saturating_mul(4);

/// Delay between dials to successive hubs. Longer than a round trip, so the first reachable hub wins.
pub(crate) const STAGGER_DELAY: Duration = Duration::from_millis(250);

pub(crate) const REDIAL_DELAY: Duration = Duration::from_millis(200);

/// Backoff after a rejected certificate or protocol version. Only an operator can fix either.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(16);

/// Interval at which a node tries to return to a preferred hub. Returning saves WAN traffic: each hub assigns its
/// own delegate, so a region whose nodes are split between two hubs receives the log twice.
pub(crate) const FAILBACK_DELAY: Duration = Duration::from_secs(10);

/// The failback delay doubles if the current hub fails within this time of being chosen.
pub(crate) const STABLE_UPTIME: Duration = Duration::from_secs(60);

pub(crate) const FAILBACK_DELAY_MAX: Duration = Duration::from_secs(160);

/// The delay before redialling a standby's hub. Such a hub is polled because it may be promoted.
pub(crate) const STANDBY_REDIAL_DELAY: Duration = Duration::from_millis(400);

/// The delay before redialling a hub of the home that is not elected. Such a hub holds each hello for a while before it
/// declines the node. With a short delay, a hello is almost always waiting there when the hub wins an election.
const ELECTION_REDIAL_DELAY: Duration = Duration::from_millis(10);

/// A hub's position in the list of known hubs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct HubIndex(pub(crate) usize);

/// Input to the [`HubChooser`].
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A dialled hub has completed the handshake. The node now waits for the reply to its hello.
    Reached(HubIndex),
    /// A dialled hub has accepted this node.
    Up(HubIndex),
    /// A dial failed or a link ended.
    Down(HubIndex),
    /// A dial failed because of a certificate or the protocol version.
    Rejected(HubIndex),
    /// A dialled hub does not lead.
    NotHome(HubIndex),
    /// The current hub has stopped leading or has lost the home's lease. The hub stays in use until another hub accepts this node.
    Moved(HubIndex),
    /// Reverts [`Event::Moved`]: the current hub has its lease again.
    Recovered(HubIndex),
    /// The home's hubs, in order of preference. May include new hubs.
    Leaders(Vec<HubIndex>),
    /// This many hubs are now known.
    Known(usize),
    /// The hubs that are about to lead. They are dialled at once.
    NextLeaders(Vec<HubIndex>),
    Tick,
}

/// Output of the [`HubChooser`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    Dial(HubIndex),
    /// Make this the current hub.
    Use(HubIndex),
    /// Cancel the dial or close the link.
    Close(HubIndex),
}

#[derive(Debug)]
pub(crate) struct HubChooser {
    dials: Vec<Dial>,
    /// All hubs, in order of preference.
    order: Vec<HubIndex>,
    /// How many entries at the start of `order` are the home's hubs, or zero if unknown.
    leaders: usize,
    state: State,
    failback_delay: Duration,
    /// The last backoff delay for each hub that keeps rejecting this node.
    backoffs: BTreeMap<HubIndex, Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dial {
    Idle { until: Duration },
    Pending { until: Duration },
}

#[derive(Clone, Copy, Debug)]
enum State {
    Searching,
    Using {
        hub: HubIndex,
        since: Duration,
        failback_at: Duration,
        /// Set by [`Event::Moved`]: any hub that accepts this node replaces the current hub.
        has_moved: bool,
    },
}

impl HubChooser {
    pub(crate) fn new(hubs: usize) -> Self {
        let mut chooser = Self {
            dials: vec![
                Dial::Idle {
                    until: Duration::ZERO
                };
                hubs
            ],
            backoffs: BTreeMap::new(),
            order: (0..hubs).map(HubIndex).collect(),
            leaders: 0,
            state: State::Searching,
            failback_delay: FAILBACK_DELAY,
        };
        chooser.search(Duration::ZERO, None);
        chooser
    }

    pub(crate) fn in_use(&self) -> Option<HubIndex> {
        match self.state {
            State::Searching => None,
            State::Using { hub, .. } => Some(hub),
        }
    }

    pub(crate) fn handle(&mut self, now: Duration, event: Event) -> Vec<Command> {
        let mut commands = Vec::new();
        match event {
            Event::Reached(hub) => {
                if let Some(Dial::Pending { until }) = self.dials.get_mut(hub.0) {
                    *until = now.saturating_add(WELCOME_TIMEOUT);
                }
            }
            Event::Up(hub) => self.on_up(now, hub, &mut commands),
            Event::Down(hub) => self.on_down(now, hub, REDIAL_DELAY),
            Event::Rejected(hub) => {
                let backoff = self.backoffs.entry(hub).or_default();
                let delay = (*backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
                *backoff = delay;
                self.on_down(now, hub, delay);
            }
            Event::NotHome(hub)
                if self.leaders > 1 && self.order[..self.leaders].contains(&hub) =>
            {
                self.on_down(now, hub, ELECTION_REDIAL_DELAY)
            }
            Event::NotHome(hub) => self.on_down(now, hub, STANDBY_REDIAL_DELAY),
            Event::Moved(hub) => self.on_moved(now, hub),
            Event::Recovered(recovered) => {
                if let State::Using { hub, has_moved, .. } = &mut self.state {
                    *has_moved &= *hub != recovered;
                }
            }
            Event::Known(count) => self.extend(now, count),
            Event::Leaders(leaders) => self.set_leaders(now, leaders),
            Event::NextLeaders(leaders) => {
                self.set_leaders(now, leaders);
                self.dial_leaders_now(now);
            }
            Event::Tick => self.expire_dials(now, &mut commands),
        }
        self.dial(now, &mut commands);
        commands
    }

    fn on_up(&mut self, now: Duration, hub: HubIndex, commands: &mut Vec<Command>) {
        self.backoffs.remove(&hub);
        let former = self.in_use();
        let is_pending = self.dials.get_mut(hub.0).is_some_and(|dial| {
            let before = std::mem::replace(dial, Dial::Idle { until: now });
            matches!(before, Dial::Pending { .. })
        });
        if former == Some(hub) {
            return;
        }
        if !is_pending || former.is_some_and(|former| !self.is_better(hub, former)) {
            commands.push(Command::Close(hub));
            return;
        }
        commands.push(Command::Use(hub));
        self.state = State::Using {
            hub,
            since: now,
            failback_at: now.saturating_add(self.failback_delay),
            has_moved: false,
        };
        if let Some(former) = former {
            commands.push(Command::Close(former));
        }
        // Cancel the dials to less preferred hubs. Dials to more preferred hubs continue, and may still win.
        let rank = self.rank(hub);
        for worse in &self.order[rank..] {
            let dial = &mut self.dials[worse.0];
            if matches!(dial, Dial::Pending { .. }) {
                *dial = Dial::Idle { until: now };
                commands.push(Command::Close(*worse));
            }
        }
    }

    fn is_better(&self, hub: HubIndex, in_use: HubIndex) -> bool {
        match self.state {
            State::Using { has_moved, .. } => has_moved || self.rank(hub) < self.rank(in_use),
            State::Searching => true,
        }
    }

    fn rank(&self, hub: HubIndex) -> usize {
        let rank = self.order.iter().position(|known| *known == hub);
        rank.expect("every hub is in the order")
    }

    fn on_down(&mut self, now: Duration, hub: HubIndex, delay: Duration) {
        match self.state {
            State::Using {
                hub: in_use,
                since,
                has_moved,
                ..
            } if in_use == hub => {
                self.failback_delay = if has_moved || now.saturating_sub(since) >= STABLE_UPTIME {
                    FAILBACK_DELAY
                } else {
                    (self.failback_delay * 2).min(FAILBACK_DELAY_MAX)
                };
                // A hub closes its old sessions when it starts to lead again. Do not treat that as a failure, which
                // would make it the last hub to be dialled.
                let leads = has_moved && self.rank(hub) < self.leaders;
                let failed = if leads { None } else { Some(hub) };
                self.search(now, failed);
            }
            State::Using { .. } | State::Searching => {
                if let Some(dial @ Dial::Pending { .. }) = self.dials.get_mut(hub.0) {
                    let until = now.saturating_add(delay);
                    *dial = Dial::Idle { until };
                }
            }
        }
    }

    fn on_moved(&mut self, now: Duration, hub: HubIndex) {
        let State::Using {
            hub: in_use,
            has_moved,
            ..
        } = &mut self.state
        else {
            return;
        };
        if *in_use == hub && !std::mem::replace(has_moved, true) {
            self.stagger_dials(now, Some(hub));
        }
    }

    fn extend(&mut self, now: Duration, count: usize) {
        for index in self.dials.len()..count {
            self.dials.push(Dial::Idle { until: now });
            self.order.push(HubIndex(index));
        }
    }

    fn set_leaders(&mut self, now: Duration, leaders: Vec<HubIndex>) {
        self.extend(now, leaders.iter().map(|hub| hub.0 + 1).max().unwrap_or(0));
        let mut order = leaders;
        self.leaders = order.len();
        let mut rest: Vec<HubIndex> = (0..self.dials.len()).map(HubIndex).collect();
        rest.retain(|hub| !order.contains(hub));
        order.append(&mut rest);
        self.order = order;
        match self.state {
            State::Searching => self.stagger_dials(now, None),
            State::Using { hub, has_moved, .. } if has_moved => self.stagger_dials(now, Some(hub)),
            State::Using { .. } => {}
        }
    }

    fn dial_leaders_now(&mut self, now: Duration) {
        if let State::Using {
            hub, failback_at, ..
        } = &mut self.state
        {
            *failback_at = now;
            let hub = *hub;
            self.stagger_dials(now, Some(hub));
        }
    }

    fn expire_dials(&mut self, now: Duration, commands: &mut Vec<Command>) {
        for (index, dial) in self.dials.iter_mut().enumerate() {
            if let Dial::Pending { until } = *dial
                && now >= until
            {
                *dial = Dial::Idle { until: now };
                commands.push(Command::Close(HubIndex(index)));
            }
        }
    }

    /// Starts to dial all hubs in turn. The `failed` hub is dialled last.
    fn search(&mut self, now: Duration, failed: Option<HubIndex>) {
        self.state = State::Searching;
        self.stagger_dials(now, failed);
    }

    fn stagger_dials(&mut self, now: Duration, last: Option<HubIndex>) {
        let mut delay = Duration::ZERO;
        let others = self.order.iter().copied().filter(|hub| Some(*hub) != last);
        for hub in others.chain(last) {
            // Dial all of the home's hubs at once, because only the elected hub accepts nodes.
            if Some(hub) != last && self.rank(hub) < self.leaders {
                delay = Duration::ZERO;
            }
            if let Dial::Idle { until } = &mut self.dials[hub.0] {
                *until = now.saturating_add(delay);
            }
            delay += STAGGER_DELAY;
        }
    }

    fn dial(&mut self, now: Duration, commands: &mut Vec<Command>) {
        let candidates = match self.state {
            State::Searching
            | State::Using {
                has_moved: true, ..
            } => self.order.len(),
            State::Using {
                hub, failback_at, ..
            } if now >= failback_at => self.start_failback(now, hub),
            State::Using { .. } => 0,
        };
        let in_use = self.in_use();
        for hub in self.order[..candidates]
            .iter()
            .filter(|hub| Some(**hub) != in_use)
        {
            let dial = &mut self.dials[hub.0];
            if matches!(dial, Dial::Idle { until } if now >= *until) {
                *dial = Dial::Pending {
                    until: now.saturating_add(DIAL_TIMEOUT),
                };
                commands.push(Command::Dial(*hub));
            }
        }
    }

    /// Schedules the next failback. Returns how many hubs at the start of `order` to dial now.
    fn start_failback(&mut self, now: Duration, hub: HubIndex) -> usize {
        let rank = self.rank(hub);
        if rank > 0
            && let State::Using { failback_at, .. } = &mut self.state
        {
            *failback_at = now.saturating_add(self.failback_delay);
        }
        match self.leaders {
            0 => rank,
            leaders => rank.min(leaders),
        }
    }
}

#[cfg(test)]
mod tests;

//! Which hub a node uses: the first reachable in their order, those that are said to lead before all others.
//!
//! Owns the dials under way. Invariants: at most one dial or link per hub; the hub in use is left only when its
//! link ends or a better one has welcomed us, which any that leads is once the one in use does not. It does not judge a hub: who finds it silent closes its link.

mod event;

use std::time::Duration;

pub use event::{Command, Commands, Event, HubIndex};

/// A dial without a welcome after so long is given up and begun anew: two round trips of 220 ms (handshake,
/// hello) and as much for a lost packet. A dial begun in a cut delays the way back by no more than that.
pub const DIAL_TIMEOUT: Duration = Duration::from_millis(800);

/// A later hub is dialled beside the earlier ones after so long each: more than a round trip, so that with all
/// reachable the first wins.
pub const STAGGER_DELAY: Duration = Duration::from_millis(250);

/// Between a failed dial and the next of the same hub.
pub const REDIAL_DELAY: Duration = Duration::from_millis(200);

/// How long a hub that is not the first is used before the earlier ones are tried again, and how often then. A
/// region whose nodes are on two hubs has a delegate at each, so all are to come together again.
pub const FAILBACK_DELAY: Duration = Duration::from_secs(10);

/// A hub that was used for less long before it failed doubles that time.
pub const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// The longest such time.
pub const FAILBACK_DELAY_MAX: Duration = Duration::from_secs(160);

/// Between the refusal of a hub that does not lead and the next dial of it: it may begin to.
pub const STANDBY_REDIAL_DELAY: Duration = Duration::from_millis(400);

/// Chooses among the hubs that are known.
#[derive(Debug)]
pub struct HubChooser {
    dials: Vec<Dial>,
    /// Every hub once, the best first.
    order: Vec<HubIndex>,
    /// How many of the first are said to lead; none: that is not known.
    leaders: usize,
    state: State,
    failback_delay: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dial {
    /// Not before.
    Idle { until: Duration },
    /// Since then.
    Pending { since: Duration },
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// None is in use.
    Searching,
    Using {
        hub: HubIndex,
        since: Duration,
        failback_at: Duration,
        /// It does not lead any more: any other that does is better.
        has_moved: bool,
    },
}

impl HubChooser {
    /// A node that knows this many hubs, the best first.
    pub fn new(hubs: usize) -> Self {
        let mut chooser = Self {
            dials: vec![
                Dial::Idle {
                    until: Duration::ZERO
                };
                hubs
            ],
            order: (0..hubs).map(HubIndex).collect(),
            leaders: 0,
            state: State::Searching,
            failback_delay: FAILBACK_DELAY,
        };
        chooser.search(Duration::ZERO, None);
        chooser
    }

    /// The hub in use.
    pub fn in_use(&self) -> Option<HubIndex> {
        match self.state {
            State::Searching => None,
            State::Using { hub, .. } => Some(hub),
        }
    }

    /// Takes one event.
    pub fn handle(&mut self, now: Duration, event: Event) -> Commands {
        let mut commands = Commands::new();
        match event {
            Event::Up(hub) => self.up(now, hub, &mut commands),
            Event::Down(hub) => self.down(now, hub, REDIAL_DELAY),
            Event::NotHome(hub) => self.down(now, hub, STANDBY_REDIAL_DELAY),
            Event::Moved(hub) => self.moved(now, hub),
            Event::Leaders(leaders) => self.set_leaders(now, leaders),
            Event::NextLeaders(leaders) => {
                self.set_leaders(now, leaders);
                self.dial_leaders_now(now);
            }
            Event::Tick => self.expire(now, &mut commands),
        }
        self.dial(now, &mut commands);
        commands
    }

    fn up(&mut self, now: Duration, hub: HubIndex, commands: &mut Commands) {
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
        // Better ones under way may still win; later ones have no use any more.
        let rank = self.rank(hub);
        for other in &self.order[rank..] {
            let dial = &mut self.dials[other.0];
            if matches!(dial, Dial::Pending { .. }) {
                *dial = Dial::Idle { until: now };
                commands.push(Command::Close(*other));
            }
        }
    }

    /// Whether `hub`, which leads, is to be used in the place of the one in use.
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

    fn down(&mut self, now: Duration, hub: HubIndex, delay: Duration) {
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
                // One that gave the home away and is told to have it again has not failed.
                let leads = has_moved && self.rank(hub) < self.leaders;
                self.search(now, (!leads).then_some(hub));
            }
            State::Using { .. } | State::Searching => {
                if let Some(dial @ Dial::Pending { .. }) = self.dials.get_mut(hub.0) {
                    let until = now.saturating_add(delay);
                    *dial = Dial::Idle { until };
                }
            }
        }
    }

    fn moved(&mut self, now: Duration, hub: HubIndex) {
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

    fn set_leaders(&mut self, now: Duration, leaders: Vec<HubIndex>) {
        let known = leaders.iter().map(|hub| hub.0 + 1).max().unwrap_or(0);
        for index in self.dials.len()..known {
            self.dials.push(Dial::Idle { until: now });
            self.order.push(HubIndex(index));
        }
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

    /// Tries those that are to lead at once, while the one in use is used.
    fn dial_leaders_now(&mut self, now: Duration) {
        if let State::Using { hub, failback_at, .. } = &mut self.state {
            *failback_at = now;
            let hub = *hub;
            self.stagger_dials(now, Some(hub));
        }
    }

    fn expire(&mut self, now: Duration, commands: &mut Commands) {
        for (index, dial) in self.dials.iter_mut().enumerate() {
            if let Dial::Pending { since } = *dial
                && now.saturating_sub(since) >= DIAL_TIMEOUT
            {
                *dial = Dial::Idle { until: now };
                commands.push(Command::Close(HubIndex(index)));
            }
        }
    }

    /// Begins to look for a hub: each in its turn, the one that just failed last.
    fn search(&mut self, now: Duration, failed: Option<HubIndex>) {
        self.state = State::Searching;
        self.stagger_dials(now, failed);
    }

    fn stagger_dials(&mut self, now: Duration, last: Option<HubIndex>) {
        let mut delay = Duration::ZERO;
        let others = self.order.iter().copied().filter(|hub| Some(*hub) != last);
        for hub in others.chain(last) {
            if let Dial::Idle { until } = &mut self.dials[hub.0] {
                *until = now.saturating_add(delay);
            }
            delay += STAGGER_DELAY;
        }
    }

    fn dial(&mut self, now: Duration, commands: &mut Commands) {
        let candidates = match self.state {
            State::Searching
            | State::Using {
                has_moved: true, ..
            } => self.order.len(),
            State::Using { hub, failback_at, .. } if now >= failback_at => self.start_failback(now, hub),
            State::Using { .. } => 0,
        };
        let in_use = self.in_use();
        for hub in self.order[..candidates]
            .iter()
            .filter(|hub| Some(**hub) != in_use)
        {
            let dial = &mut self.dials[hub.0];
            if matches!(dial, Dial::Idle { until } if now >= *until) {
                *dial = Dial::Pending { since: now };
                commands.push(Command::Dial(*hub));
            }
        }
    }

    /// How many are tried again, as better than the one in use.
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

//! Decides which revisions clients may see, from the site's [`ReleasePolicy`] and the standbys' positions
//! (decision 0016).
//!
//! Every decision reads the clock and the policy under one lock, after etcd has responded.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_home::durability::LeaseChange;
use meridian_home::release::{Durability, ReleasePolicy, RequiredStandbys};
use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, Position};
use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};

use crate::{link::Link, relay::Relay, site, task};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a standby's reported position stays valid without a new report.
const POSITION_TIMEOUT: Duration = Duration::from_secs(3);

/// When nothing was released for this long, all standbys get the whole log, so that one can replace the
/// required standby.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Every standby has this revision, so waiting for it means waiting until a standby is connected.
const FIRST_REVISION: Revision = Revision::new(1);

/// What a call waits for, in addition to the home's lease.
#[derive(Clone, Copy, Debug)]
pub(super) enum Condition {
    /// Clients may see this revision.
    Released(Revision),
    /// A standby has this revision, even if the policy requires none.
    Durable(Revision),
    /// In synchronous mode, the required standbys are connected.
    Writable,
}

impl Condition {
    /// Only the home's lease.
    pub(super) const LEASE: Self = Self::Released(Revision::ZERO);
    /// A standby that can satisfy [`Condition::Durable`] is connected.
    pub(super) const STANDBY: Self = Self::Durable(FIRST_REVISION);
}

pub(super) struct ReleaseGate {
    relay: Arc<Relay>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The other sites.
    standbys: BTreeSet<String>,
    is_synchronous: bool,
    policy: ReleasePolicy,
    /// The epoch in which this hub's cluster is the home.
    epoch: Option<Epoch>,
    /// A switchover is in progress.
    is_moving: bool,
    reports: BTreeMap<String, StandbyReport>,
    watermarks: Watermarks,
    stalled_since: Option<Instant>,
    /// Dropping a sender wakes the calls that wait for its revision.
    waiters: BTreeMap<Revision, watch::Sender<()>>,
}

struct StandbyReport {
    revision: Revision,
    link: Link,
    received: Instant,
}

#[derive(Clone, Copy, Default, PartialEq)]
struct Watermarks {
    /// The highest revision that the required standbys have stored.
    stored: Revision,
    /// Like `stored`, but requires one standby even if the policy requires none.
    durable: Revision,
    /// The end of the released log.
    log: Revision,
}

impl State {
    /// The standbys that a call waits for. With `needs_standby`, there is always at least one.
    fn required(&self, needs_standby: bool) -> &RequiredStandbys {
        match &self.policy.standbys {
            RequiredStandbys::All(regions) if needs_standby && regions.is_empty() => {
                &RequiredStandbys::Any
            }
            standbys => standbys,
        }
    }

    fn allows(&self, condition: Condition) -> bool {
        let Watermarks {
            stored,
            durable,
            log,
        } = self.watermarks;
        let is_met = match condition {
            Condition::Released(revision) => !self.is_synchronous || revision <= stored.max(log),
            Condition::Durable(revision) => revision <= durable,
            Condition::Writable => !self.is_synchronous || FIRST_REVISION <= stored,
        };
        is_met && self.policy.lease.is_valid(Instant::now())
    }
}

impl ReleaseGate {
    /// Creates an instance that releases everything until it is configured.
    pub(super) fn new(relay: Arc<Relay>) -> Arc<Self> {
        Arc::new(Self {
            relay,
            state: Mutex::default(),
        })
    }

    pub(super) fn configure(&self, standbys: BTreeSet<String>, durability: Durability) {
        self.update(|state| {
            (state.standbys, state.is_synchronous) = (standbys, durability == Durability::Standby);
            self.relay.set_gated(state.is_synchronous);
        });
    }

    pub(super) fn is_synchronous(&self) -> bool {
        self.state.lock().is_synchronous
    }

    pub(super) fn has_standbys(&self) -> bool {
        !self.state.lock().standbys.is_empty()
    }

    pub(super) fn released(&self) -> Revision {
        self.state.lock().watermarks.log
    }

    pub(super) fn set_policy(&self, policy: ReleasePolicy) {
        self.update(|state| {
            // Wake the waiting calls only if the old lease had expired.
            if !state.allows(Condition::LEASE) {
                state.waiters.clear();
            }
            state.policy = policy;
        });
    }

    /// Sets the hub's role. `epoch` is `None` unless this hub's cluster is the home.
    pub(super) fn set_role(&self, epoch: Option<Epoch>, is_moving: bool) {
        self.update(|state| {
            state.is_moving = is_moving;
            if std::mem::replace(&mut state.epoch, epoch) != epoch {
                state.reports.clear();
                state.watermarks.log = Revision::ZERO;
                self.relay.withhold_all();
            }
        });
    }

    /// Records the position of the peer's site. Ignores other epochs, which may have a different history.
    pub(super) fn report(&self, link: &Link, position: Position) {
        let region = &link.peer().region;
        self.update(|state| {
            if link.peer_is_hub()
                && state.standbys.contains(region)
                && state.epoch == Some(position.epoch)
            {
                let report = StandbyReport {
                    revision: position.revision,
                    link: link.clone(),
                    received: Instant::now(),
                };
                state.reports.insert(region.clone(), report);
            }
        });
    }

    /// Updates the watermarks when the log grows, and drops outdated positions. Never returns.
    pub(super) async fn run(self: Arc<Self>) {
        let (mut ticks, mut log) = (task::ticker(CHECK_INTERVAL), self.relay.changes());
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                _ = log.changed(), if self.is_synchronous() => {}
            }
            self.update(|state| {
                state
                    .reports
                    .retain(|_, report| report.received.elapsed() < POSITION_TIMEOUT)
            });
        }
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let state = &mut *self.state.lock();
        change(state);
        let (before, head, now) = (state.watermarks, self.relay.revision(), Instant::now());
        let positions = state
            .reports
            .iter()
            .map(|(region, report)| (region.as_str(), report.revision));
        // A standby that is ahead of the home has another history, as after a restore of the home.
        let positions = positions.filter(|(_, revision)| *revision <= head);
        let [stored, durable] = [false, true].map(|needs_standby| {
            state
                .required(needs_standby)
                .releasable_revision(positions.clone())
        });
        let advances =
            state.is_synchronous && state.epoch.is_some() && state.policy.lease.is_valid(now);
        let log = head.min(if advances {
            stored.max(before.log)
        } else {
            before.log
        });
        state.watermarks = Watermarks {
            stored,
            durable,
            log,
        };
        if state.is_synchronous {
            let is_waiting = log < head && log == before.log;
            state.stalled_since = is_waiting.then(|| state.stalled_since.unwrap_or(now));
            let is_stalled = state
                .stalled_since
                .is_some_and(|since| now - since > STALL_TIMEOUT);
            // Normally only the required standbys get unreleased revisions. The others then cannot diverge
            // if a required standby takes over.
            let is_needed = |region: &&String| {
                state.is_moving || is_stalled || state.required(true).includes(region)
            };
            self.relay
                .send_unreleased_to(state.standbys.iter().filter(is_needed));
            self.relay.release(Position {
                epoch: state.epoch.unwrap_or_default(),
                revision: log,
            });
        }
        if state.watermarks != before {
            while let Some(first) = state.waiters.first_entry()
                && *first.key() <= stored.max(log)
            {
                first.remove();
            }
        }
    }

    pub(super) fn allows(&self, condition: Condition) -> bool {
        self.state.lock().allows(condition)
    }

    /// Waits until the home has a lease and `condition` is met. The caller sets the timeout.
    pub(super) async fn wait(&self, condition: Condition) {
        while let Some(mut waiter) = self.enqueue(condition) {
            let _ = waiter.changed().await;
        }
    }

    fn enqueue(&self, condition: Condition) -> Option<watch::Receiver<()>> {
        let mut state = self.state.lock();
        if state.allows(condition) {
            return None;
        }
        // Remove the entries of calls that have timed out. Those are usually the lowest revisions.
        while let Some((&oldest, waiters)) = state.waiters.range(FIRST_REVISION.next()..).next()
            && waiters.is_closed()
        {
            state.waiters.remove(&oldest);
        }
        let revision = match condition {
            Condition::Released(revision) | Condition::Durable(revision) => revision,
            Condition::Writable => FIRST_REVISION,
        };
        Some(state.waiters.entry(revision).or_default().subscribe())
    }

    /// Sends the grant or revocation of an etcd lease to all standbys, and waits for the required ones. The caller
    /// sets the timeout.
    pub(super) async fn store_lease(
        &self,
        change: LeaseChange,
        revision: Revision,
        needs_standby: bool,
    ) {
        let standbys = self.state.lock().standbys.clone();
        let (mut requests, mut stored) = (FuturesUnordered::new(), Vec::new());
        for region in standbys {
            requests.push(self.store_lease_at(region, change, revision));
        }
        while !self.satisfies_policy(&stored, needs_standby) {
            tokio::select! {
                Some(region) = requests.next() => stored.push(region),
                // The policy may have changed.
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Whether `regions` include the required standbys. `FIRST_REVISION` serves only as a placeholder position.
    fn satisfies_policy(&self, regions: &[String], needs_standby: bool) -> bool {
        let positions = regions
            .iter()
            .map(|region| (region.as_str(), FIRST_REVISION));
        self.state
            .lock()
            .required(needs_standby)
            .releasable_revision(positions)
            >= FIRST_REVISION
    }

    async fn store_lease_at(
        &self,
        region: String,
        change: LeaseChange,
        revision: Revision,
    ) -> String {
        loop {
            let target = {
                let state = self.state.lock();
                state
                    .reports
                    .get(&region)
                    .map(|report| report.link.clone())
                    .zip(state.epoch)
            };
            if let Some((link, epoch)) = target
                && site::store_lease(&link, change, Position { epoch, revision }).await
            {
                return region;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

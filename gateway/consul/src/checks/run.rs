//! One check's run: when it is due, and what its results come to.
//!
//! A machine: time and results in, acts out. Invariant: the first result counts at once; then as
//! many in a row are needed as the definition says.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::limits::WriteBudget;
use crate::{
    model::{Check, CheckDefinition, CheckRecord, Status},
    nodes::SERF_HEALTH,
    peers::Gateways,
};

/// The least time a service stays critical before it is deregistered, as in Consul.
const DEREGISTER_DELAY_MIN: Duration = Duration::from_secs(60);

/// How often a service that is to be deregistered is tried again.
const DEREGISTER_BACKOFF: Duration = Duration::from_secs(10);

/// How often an alias is looked at.
const ALIAS_INTERVAL: Duration = Duration::from_secs(1);

/// The time that a heartbeat sent to another gateway may take to reach the home.
const HEARTBEAT_GRACE: Duration = Duration::from_secs(1);

/// How long a check without a runner is left to the preferred gateway.
const TAKEOVER_DELAY: Duration = Duration::from_secs(2);

/// The shortest interval, whatever the stored record says.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// In a region that is cut off, about this many gateways probe a target per interval.
const PROBERS: usize = 4;

/// The most that the number of gateways stretches an interval or a TTL.
const STRETCH_MAX: usize = 16;

/// A run that takes longer has a target that does not answer, as a rule.
const SLOW_THRESHOLD: Duration = Duration::from_secs(1);

/// The time between the writes of a check that changes too often. The client of a TTL check waits
/// for each write, so its time is shorter.
const PROBE_WRITE_COST: Duration = Duration::from_secs(10);
const TTL_WRITE_COST: Duration = Duration::from_secs(1);

/// What is to be done for a check.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    /// Run it.
    Probe(Arc<CheckRecord>),
    /// Look at what it stands for.
    Alias(Arc<CheckRecord>),
    /// Become its runner, in place of the named gateway.
    TakeOver(String),
    /// Its client has been silent for too long.
    Expire,
    /// This service of its node has been critical for too long.
    Deregister(String),
}

/// One check.
#[derive(Debug)]
pub(super) struct CheckState {
    record: Arc<CheckRecord>,
    due: Instant,
    busy: bool,
    renewed: Instant,
    expired: bool,
    /// Whether this gateway received a heartbeat that the record does not reflect yet.
    heartbeat: bool,
    /// Since when its runner has been gone.
    orphaned: Option<Instant>,
    /// How many gateways its client can use, as of the last time the home was reachable.
    gateways: usize,
    /// Multiplies the interval while many gateways run the check.
    stretch: u32,
    /// How long past its TTL the check stays alive.
    grace: Duration,
    /// For `serfHealth`: whether the machine has ever answered this gateway.
    pub(super) reached: bool,
    /// Whether its node belongs to no machine, like the region-wide node of earlier releases.
    pub(super) unowned: bool,
    writes: WriteBudget,
    critical_since: Option<Instant>,
    deregister_after: Option<Instant>,
    streak: Streak,
    /// Whether this gateway is running it.
    runs_here: bool,
    /// When this gateway learnt of it.
    created_at: Instant,
    /// When its last run began, and whether that took long.
    started_at: Instant,
    slow: bool,
}

/// Results in a row.
#[derive(Debug)]
struct Streak {
    successes: u32,
    failures: u32,
}

impl Streak {
    /// As it stands before the first result, which is to count at once.
    fn new() -> Self {
        Self {
            successes: u32::MAX,
            failures: u32::MAX,
        }
    }

    /// As it stands when others have come to this status: thresholds go on from there.
    fn after(status: Status, definition: &CheckDefinition) -> Self {
        let (successes, failures) = match status {
            Status::Passing => (u32::MAX, 0),
            Status::Warning => (0, definition.failures_before_warning),
            Status::Critical => (0, u32::MAX),
        };
        Self {
            successes,
            failures,
        }
    }

    /// What the check's status is to be after a result; none if it stays.
    fn result(&mut self, status: Status, definition: &CheckDefinition) -> Option<Status> {
        if status == Status::Critical {
            self.successes = 0;
            self.failures = self.failures.saturating_add(1);
            let critical = definition.failures_before_critical;
            let warning = match definition.failures_before_warning {
                0 => critical,
                threshold => threshold,
            };
            if self.failures > critical.saturating_sub(1) {
                return Some(Status::Critical);
            }
            return (self.failures > warning.saturating_sub(1)).then_some(Status::Warning);
        }
        self.failures = 0;
        self.successes = self.successes.saturating_add(1);
        (self.successes > definition.success_before_passing.saturating_sub(1)).then_some(status)
    }
}

fn nanos(duration: i64) -> Duration {
    Duration::from_nanos(duration.max(0) as u64)
}

impl CheckState {
    pub(super) fn new(check: &Check, now: Instant) -> Self {
        let record = Arc::new(effective(check));
        let critical = record.status == Status::Critical;
        Self {
            due: now + initial_delay(&record.definition),
            record,
            busy: false,
            renewed: now,
            expired: false,
            heartbeat: false,
            orphaned: None,
            gateways: 1,
            stretch: 1,
            grace: Duration::ZERO,
            reached: false,
            unowned: false,
            writes: WriteBudget::default(),
            critical_since: critical.then_some(now),
            deregister_after: None,
            streak: Streak::new(),
            runs_here: false,
            created_at: now,
            started_at: now,
            slow: false,
        }
    }

    /// The check as the catalog has it now.
    pub(super) fn update(&mut self, check: &Check, now: Instant) {
        let record = effective(check);
        if self.record.definition != record.definition {
            *self = Self::new(check, now);
            return;
        }
        if check.record.status == Status::Critical {
            self.critical_since.get_or_insert(now);
        } else {
            self.critical_since = None;
        }
        if *self.record != record {
            // Someone else has revived it, so its TTL starts again.
            if self.expired && record.status != Status::Critical {
                self.renewed(now);
            }
            self.record = Arc::new(record);
        }
    }

    /// Records a heartbeat. The TTL starts at `from`.
    pub(super) fn heartbeat(&mut self, from: Instant) {
        self.heartbeat = true;
        self.renewed(from);
    }

    /// Counts a write of its record.
    pub(super) fn written(&mut self, now: Instant) {
        let cost = if self.record.definition.ttl > 0 {
            TTL_WRITE_COST
        } else {
            PROBE_WRITE_COST
        };
        self.writes.charge(cost, now);
    }

    /// How long its next write must wait.
    pub(super) fn write_delay(&self, now: Instant) -> Duration {
        self.writes.delay(now)
    }

    /// Whether more than one gateway may receive its heartbeats.
    pub(super) fn is_shared(&self) -> bool {
        self.gateways > 1
    }

    /// The client of a TTL check has told a gateway of it; its time runs from `from` on.
    pub(super) fn renewed(&mut self, from: Instant) {
        (self.renewed, self.expired) = (from, false);
    }

    /// Whether its client was found silent, and has told nothing since.
    pub(super) fn is_expired(&self) -> bool {
        self.expired
    }

    /// Whether its client has told of it since.
    pub(super) fn is_renewed_since(&self, then: Instant) -> bool {
        self.renewed >= then
    }

    /// The gateway was frozen for so long: what clients told meanwhile, it is yet to hear.
    pub(super) fn extend_after_freeze(&mut self, frozen_for: Duration) {
        self.renewed += frozen_for + HEARTBEAT_GRACE;
        self.critical_since = self.critical_since.map(|since| since + frozen_for);
    }

    /// When it is run next.
    pub(super) fn due_at(&self) -> Instant {
        self.due
    }

    /// Whether its last run took long.
    pub(super) fn is_slow(&self) -> bool {
        self.slow
    }

    /// Decides whether this gateway runs the check, and returns what is due.
    pub(super) fn poll(&mut self, gateways: &Gateways, now: Instant) -> Option<Action> {
        let record = &self.record;
        let is_runner = record.runner == gateways.me;
        let ttl = nanos(record.definition.ttl);
        let runs_here = is_runner
            || match ttl.is_zero() {
                true => gateways.cut_off || (self.runs_here && !gateways.settled),
                false => self.heartbeat && !gateways.settled,
            };
        if !ttl.is_zero() && gateways.settled {
            self.heartbeat &= now < self.renewed + ttl;
            self.gateways = match record.machine {
                Some(_) => gateways.live.len(),
                None => gateways.on_node(&record.node),
            };
        }
        self.grace = match self.gateways {
            0 | 1 => Duration::ZERO,
            _ if gateways.settled => HEARTBEAT_GRACE + gateways.staleness,
            // Behind a load balancer, this gateway now sees only its share of the heartbeats.
            count => HEARTBEAT_GRACE + ttl * count.min(STRETCH_MAX) as u32,
        };
        self.stretch = match is_runner {
            true => 1,
            false => gateways.live.len().div_ceil(PROBERS).clamp(1, STRETCH_MAX) as u32,
        };
        if runs_here && !self.runs_here {
            self.start(now);
        }
        self.runs_here = runs_here;
        if !runs_here {
            return self.take_over(gateways, now);
        }
        self.orphaned = None;
        // Deleting a service needs the current state of the log.
        if !gateways.settled {
            self.deregister_after = Some(now + DEREGISTER_BACKOFF);
        }
        self.due(now)
    }

    /// Starts to run the check, continuing from its stored status.
    fn start(&mut self, now: Instant) {
        let definition = &self.record.definition;
        let has_run = !self.record.output.is_empty()
            || now.duration_since(self.created_at) > nanos(definition.interval);
        self.streak = match has_run {
            true => Streak::after(self.record.status, definition),
            false => Streak::new(),
        };
        self.due = self
            .due
            .min(now + initial_delay(definition).min(Duration::from_millis(300)));
        self.renewed(self.renewed.max(now));
    }

    /// Asks for the check if its runner is gone. The checks of a gateway's machine stay on that machine.
    fn take_over(&mut self, gateways: &Gateways, now: Instant) -> Option<Action> {
        let record = &self.record;
        let is_local = record.node.eq_ignore_ascii_case(&gateways.node);
        // A gateway takes back its machine's probes, because only it can reach `localhost` there.
        let runners = match is_local && record.machine.is_none() && record.definition.ttl == 0 {
            true => &gateways.local,
            false => &gateways.live,
        };
        let may_run = is_local || record.machine.is_some() || self.unowned;
        if !gateways.settled || runners.contains(&record.runner) || !may_run {
            self.orphaned = None;
            return None;
        }
        let due = match self.orphaned {
            None => is_local || gateways.is_preferred(&record.node),
            Some(since) => now >= since + TAKEOVER_DELAY,
        };
        if due || self.orphaned.is_none() {
            self.orphaned = Some(now);
        }
        due.then(|| Action::TakeOver(record.runner.clone()))
    }

    /// When the TTL ends; none if it has ended, or this gateway does not time it.
    pub(super) fn expires(&self) -> Option<Instant> {
        let ttl = self.record.definition.ttl;
        (self.runs_here && ttl > 0 && !self.expired).then(|| self.renewed + nanos(ttl) + self.grace)
    }

    /// What is to be done now; what is run must be told as [`CheckState::finished`].
    fn due(&mut self, now: Instant) -> Option<Action> {
        let definition = &self.record.definition;
        let after = definition.deregister_critical_service_after;
        if let (Some(since), 1..) = (self.critical_since, after) {
            let is_overdue = now.duration_since(since) > nanos(after).max(DEREGISTER_DELAY_MIN);
            let may_retry = self.deregister_after.is_none_or(|at| now >= at);
            if is_overdue && may_retry && !self.record.service_id.is_empty() {
                self.deregister_after = Some(now + DEREGISTER_BACKOFF);
                return Some(Action::Deregister(self.record.service_id.clone()));
            }
        }
        if definition.ttl > 0 {
            let has_expired = self.expires().is_some_and(|at| now >= at);
            self.expired |= has_expired;
            return has_expired.then_some(Action::Expire);
        }
        if self.busy || now < self.due {
            return None;
        }
        (self.busy, self.started_at) = (true, now);
        if self.record.kind == "alias" {
            self.due = now + ALIAS_INTERVAL;
            return Some(Action::Alias(Arc::clone(&self.record)));
        }
        (definition.interval > 0).then(|| Action::Probe(Arc::clone(&self.record)))
    }

    /// Ends a run without a result. The next one is due after the interval.
    pub(super) fn skip(&mut self, now: Instant) {
        self.busy = false;
        self.slow = now.duration_since(self.started_at) > SLOW_THRESHOLD;
        self.due = now + nanos(self.record.definition.interval).max(INTERVAL_MIN) * self.stretch;
    }

    /// A run has ended, with a result or without; what the status is to be.
    pub(super) fn finished(&mut self, result: Option<Status>, now: Instant) -> Option<Status> {
        self.busy = false;
        let result = result?;
        self.skip(now);
        self.streak.result(result, &self.record.definition)
    }
}

/// The record to run. `serfHealth` has no stored definition.
fn effective(check: &Check) -> CheckRecord {
    let mut record = check.record.clone();
    if record.check_id == SERF_HEALTH {
        record.definition = CheckDefinition {
            interval: 3_000_000_000,
            failures_before_critical: 3,
            ..CheckDefinition::default()
        };
    }
    record
}

/// The first run is somewhere within the interval, so that not all checks run at once.
fn initial_delay(definition: &CheckDefinition) -> Duration {
    nanos(definition.interval).mul_f64(fastrand::f64())
}

#[cfg(test)]
mod tests;

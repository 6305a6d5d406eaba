//! The state machine of one health check: which gateway runs it, when it is due, and how results change its
//! status.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::limits::WriteBudget;
use crate::{
    duration::to_duration,
    model::{Check, CheckDefinition, CheckRecord, Status},
    nodes::SERF_HEALTH,
    presence::Gateways,
};

/// Minimum time that a service stays critical before it is deregistered, as in Consul.
const DEREGISTER_DELAY_MIN: Duration = Duration::from_secs(60);

const DEREGISTER_BACKOFF: Duration = Duration::from_secs(10);

const ALIAS_INTERVAL: Duration = Duration::from_secs(1);

/// The time that a heartbeat sent to another gateway may take to reach the home.
const HEARTBEAT_GRACE: Duration = Duration::from_secs(1);

/// How long the other gateways wait for the preferred one to take over a check without a runner.
const TAKEOVER_DELAY: Duration = Duration::from_secs(2);

/// The minimum interval, even if the stored record has a shorter one.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The largest multiplier of a TTL, for a gateway that sees only its own share of the heartbeats.
const FACTOR_MAX: usize = 16;

/// A probe that takes longer probably has an unresponsive target.
const SLOW_THRESHOLD: Duration = Duration::from_secs(1);

/// Minimum time between the writes of a flapping check. The client of a TTL check waits
/// for each write, so TTL checks have a shorter minimum.
const PROBE_WRITE_COST: Duration = Duration::from_secs(10);
const TTL_WRITE_COST: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    Probe(Arc<CheckRecord>),
    Alias(Arc<CheckRecord>),
    /// Make this gateway the check's runner, in place of the named gateway.
    TakeOver(String),
    /// Set a TTL check to critical.
    Expire,
    /// Remove this service, which has been critical for too long.
    Deregister(String),
}

#[derive(Debug)]
pub(super) struct CheckState {
    record: Arc<CheckRecord>,
    pub(super) due: Instant,
    /// When the run in progress started.
    running_since: Option<Instant>,
    /// When the TTL started.
    pub(super) ttl_started_at: Instant,
    pub(super) expired: bool,

    /// When its runner was first found missing.
    orphaned_since: Option<Instant>,
    /// How many gateways may receive the check's heartbeats. Updated only while they can report them.
    gateway_count: usize,

    /// How long past its TTL the check stays alive.
    grace: Duration,
    /// For `serfHealth`: whether the machine has ever answered this gateway.
    pub(super) has_answered: bool,
    write_budget: WriteBudget,
    critical_since: Option<Instant>,
    deregister_not_before: Option<Instant>,
    streak: Streak,
    /// Whether this gateway is running it.
    runs_here: bool,
    created_at: Instant,
    /// Whether the last probe was slow.
    pub(super) slow: bool,
}

/// Counts consecutive results, for the thresholds of the definition.
#[derive(Debug)]
struct Streak {
    successes: u32,
    failures: u32,
}

impl Streak {
    /// The first result of a new check takes effect immediately.
    fn new() -> Self {
        Self {
            successes: u32::MAX,
            failures: u32::MAX,
        }
    }

    /// Continues from a status that another gateway determined.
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

    /// Counts a result. Returns the new status if a threshold is reached.
    fn record_result(&mut self, status: Status, definition: &CheckDefinition) -> Option<Status> {
        if status == Status::Critical {
            self.successes = 0;
            self.failures = self.failures.saturating_add(1);
            let critical = definition.failures_before_critical;
            let warning = match definition.failures_before_warning {
                0 => critical,
                threshold => threshold,
            };
            if self.failures >= critical {
                return Some(Status::Critical);
            }
            return (self.failures >= warning).then_some(Status::Warning);
        }
        self.failures = 0;
        self.successes = self.successes.saturating_add(1);
        (self.successes >= definition.success_before_passing).then_some(status)
    }
}

impl CheckState {
    pub(super) fn new(check: &Check, now: Instant) -> Self {
        let record = Arc::new(effective_record(check));
        let critical = record.status == Status::Critical;
        Self {
            due: now + initial_delay(&record.definition),
            record,
            running_since: None,
            ttl_started_at: now,
            expired: false,

            orphaned_since: None,
            gateway_count: 1,

            grace: Duration::ZERO,
            has_answered: false,
            write_budget: WriteBudget::default(),
            critical_since: critical.then_some(now),
            deregister_not_before: None,
            streak: Streak::new(),
            runs_here: false,
            created_at: now,
            slow: false,
        }
    }

    /// Applies the check's current record. A changed definition resets the state.
    pub(super) fn update(&mut self, check: &Check, now: Instant) {
        let record = effective_record(check);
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
            // Another gateway received a heartbeat, so the TTL restarts.
            if self.expired && record.status != Status::Critical {
                self.restart_ttl(now);
            }
            self.record = Arc::new(record);
        }
    }

    /// Counts one write of the check's record against the write budget.
    pub(super) fn record_write(&mut self, now: Instant) {
        let cost = if self.record.definition.ttl > 0 {
            TTL_WRITE_COST
        } else {
            PROBE_WRITE_COST
        };
        self.write_budget.charge(cost, now);
    }

    /// How long its next write must wait.
    pub(super) fn write_delay(&self, now: Instant) -> Duration {
        self.write_budget.delay(now)
    }

    /// Whether more than one gateway may receive its heartbeats.
    pub(super) fn has_several_gateways(&self) -> bool {
        self.gateway_count > 1
    }

    /// Restarts the TTL at `from`.
    pub(super) fn restart_ttl(&mut self, from: Instant) {
        (self.ttl_started_at, self.expired) = (from, false);
    }

    /// Extends the timers after the process was frozen, because heartbeats may still be queued.
    pub(super) fn extend_after_freeze(&mut self, frozen_for: Duration) {
        self.ttl_started_at += frozen_for + HEARTBEAT_GRACE;
        self.critical_since = self.critical_since.map(|since| since + frozen_for);
    }

    /// Decides whether this gateway runs the check, and returns what is due.
    pub(super) fn poll(&mut self, gateways: &Gateways, now: Instant) -> Option<Action> {
        let record = &self.record;
        let runs_here = record.runner == gateways.own_name;
        let ttl = to_duration(record.definition.ttl);
        if !ttl.is_zero() && gateways.delay.is_some() {
            self.gateway_count = match record.machine {
                Some(_) => gateways.live.len(),
                None => gateways.count_on_node(&record.node),
            };
        }
        self.grace = match (self.gateway_count, gateways.delay) {
            (0 | 1, _) => Duration::ZERO,
            (_, Some(delay)) => HEARTBEAT_GRACE + delay,
            // Behind a load balancer, this gateway now sees only its share of the heartbeats.
            (count, None) => HEARTBEAT_GRACE + ttl * count.min(FACTOR_MAX) as u32,
        };
        if runs_here && !self.runs_here {
            self.start(now);
        }
        self.runs_here = runs_here;
        if !runs_here {
            return self.poll_takeover(gateways, now);
        }
        self.orphaned_since = None;
        // Do not deregister a service on the basis of a replica that may be stale.
        if !gateways.settled {
            self.deregister_not_before = Some(now + DEREGISTER_BACKOFF);
        }
        self.next_action(now)
    }

    /// Starts to run the check, continuing from its stored status.
    fn start(&mut self, now: Instant) {
        let definition = &self.record.definition;
        let has_run = !self.record.output.is_empty()
            || now.duration_since(self.created_at) > to_duration(definition.interval);
        self.streak = if has_run {
            Streak::after(self.record.status, definition)
        } else {
            Streak::new()
        };
        self.due = self
            .due
            .min(now + initial_delay(definition).min(Duration::from_millis(300)));
        self.restart_ttl(self.ttl_started_at.max(now));
    }

    /// Takes the check over if its runner is gone. If the check belongs to a machine that runs gateways, only a
    /// gateway on that machine may take it over.
    fn poll_takeover(&mut self, gateways: &Gateways, now: Instant) -> Option<Action> {
        let record = &self.record;
        let is_local = record.node.eq_ignore_ascii_case(&gateways.own_node);
        // Only a gateway on this machine can probe its services: others cannot reach its `localhost`.
        let runners = if is_local && record.machine.is_none() && record.definition.ttl == 0 {
            &gateways.local
        } else {
            &gateways.live
        };
        let may_run = is_local || record.machine.is_some();
        if !gateways.settled || runners.contains(&record.runner) || !may_run {
            self.orphaned_since = None;
            return None;
        }
        let due = match self.orphaned_since {
            None => is_local || gateways.is_preferred(&record.node),
            Some(since) => now >= since + TAKEOVER_DELAY,
        };
        if due || self.orphaned_since.is_none() {
            self.orphaned_since = Some(now);
        }
        due.then(|| Action::TakeOver(record.runner.clone()))
    }

    /// When the TTL expires. `None` if the check has no TTL, has already expired, or does not run on this gateway.
    pub(super) fn expires_at(&self) -> Option<Instant> {
        let ttl = self.record.definition.ttl;
        if self.runs_here && ttl > 0 && !self.expired {
            Some(self.ttl_started_at + to_duration(ttl) + self.grace)
        } else {
            None
        }
    }

    /// Returns the action that is due. The caller must end a probe or alias with [`Self::finish_run`] or
    /// [`Self::schedule_next_run`].
    fn next_action(&mut self, now: Instant) -> Option<Action> {
        let definition = &self.record.definition;
        let after = definition.deregister_critical_service_after;
        if let (Some(since), 1..) = (self.critical_since, after) {
            let is_overdue =
                now.duration_since(since) > to_duration(after).max(DEREGISTER_DELAY_MIN);
            let may_retry = self.deregister_not_before.is_none_or(|at| now >= at);
            if is_overdue && may_retry && !self.record.service_id.is_empty() {
                self.deregister_not_before = Some(now + DEREGISTER_BACKOFF);
                return Some(Action::Deregister(self.record.service_id.clone()));
            }
        }
        if definition.ttl > 0 {
            let has_expired = self.expires_at().is_some_and(|at| now >= at);
            self.expired |= has_expired;
            return has_expired.then_some(Action::Expire);
        }
        if self.running_since.is_some() || now < self.due {
            return None;
        }
        self.running_since = Some(now);
        if self.record.kind == "alias" {
            self.due = now + ALIAS_INTERVAL;
            return Some(Action::Alias(Arc::clone(&self.record)));
        }
        (definition.interval > 0).then(|| Action::Probe(Arc::clone(&self.record)))
    }

    /// Ends a run without changing the status. The next run is due after the interval.
    pub(super) fn schedule_next_run(&mut self, now: Instant) {
        self.slow = self
            .running_since
            .take()
            .is_some_and(|since| now - since > SLOW_THRESHOLD);
        self.due = now + to_duration(self.record.definition.interval).max(INTERVAL_MIN);
    }

    /// Ends a run and returns the new status, if any. Schedules the next run only if `result` is `Some`.
    pub(super) fn finish_run(&mut self, result: Option<Status>, now: Instant) -> Option<Status> {
        let Some(result) = result else {
            self.running_since = None;
            return None;
        };
        self.schedule_next_run(now);
        self.streak.record_result(result, &self.record.definition)
    }
}

/// The record to run. `serfHealth` has no stored definition.
fn effective_record(check: &Check) -> CheckRecord {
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

/// Spreads the first runs over the interval.
fn initial_delay(definition: &CheckDefinition) -> Duration {
    to_duration(definition.interval).mul_f64(fastrand::f64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Indexes;

    fn check(definition: CheckDefinition) -> Check {
        let record = CheckRecord {
            node: "n".into(),
            check_id: "c".into(),
            service_id: "web".into(),
            definition,
            runner: "me".into(),
            machine: "10.0.0.5".parse().ok(),
            ..CheckRecord::default()
        };
        Check {
            region: "us".into(),
            record,
            indexes: Indexes::default(),
            stamp: Default::default(),
        }
    }

    const SECOND: Duration = Duration::from_secs(1);

    fn live_gateways(live: &[&str]) -> Gateways {
        Gateways {
            own_name: "me".into(),
            live: live.iter().map(ToString::to_string).collect(),
            settled: true,
            delay: Some(Duration::ZERO),
            ..Gateways::default()
        }
    }

    fn running(check: &Check, now: Instant) -> CheckState {
        CheckState {
            runs_here: true,
            ..CheckState::new(check, now)
        }
    }

    #[test]
    fn thresholds_apply_after_the_first_result() {
        let definition = CheckDefinition {
            success_before_passing: 2,
            failures_before_warning: 2,
            failures_before_critical: 3,
            ..CheckDefinition::default()
        };
        let mut streak = Streak::new();
        let mut apply = |status| streak.record_result(status, &definition);
        use Status::{Critical, Passing, Warning};
        assert_eq!(apply(Passing), Some(Passing));
        assert_eq!(
            [apply(Critical), apply(Critical), apply(Critical)],
            [None, Some(Warning), Some(Critical)]
        );
        assert_eq!([apply(Passing), apply(Passing)], [None, Some(Passing)]);
        let mut first = Streak::new();
        assert_eq!(first.record_result(Critical, &definition), Some(Critical));
    }

    #[test]
    fn ttl_expires_once_per_heartbeat() {
        let now = Instant::now();
        let ttl = CheckDefinition {
            ttl: 10_000_000_000,
            ..CheckDefinition::default()
        };
        let mut state = running(&check(ttl), now);
        assert_eq!(state.next_action(now + 9 * SECOND), None);
        assert_eq!(state.expires_at(), Some(now + 10 * SECOND));
        assert_eq!(state.next_action(now + 10 * SECOND), Some(Action::Expire));
        assert_eq!(state.next_action(now + 12 * SECOND), None);
        assert_eq!(state.expires_at(), None);
        assert!(state.expired);
        state.restart_ttl(now + 13 * SECOND);
        assert!(!state.expired);
        assert_eq!(state.next_action(now + 22 * SECOND), None);
        assert_eq!(state.next_action(now + 23 * SECOND), Some(Action::Expire));
    }

    #[test]
    fn ttl_allows_for_heartbeats_sent_to_other_gateways() {
        let now = Instant::now();
        let ttl = CheckDefinition {
            ttl: 10_000_000_000,
            ..CheckDefinition::default()
        };
        let mut state = running(&check(ttl), now);
        let mut gateways = live_gateways(&["me", "other"]);
        assert_eq!(state.poll(&gateways, now + 10 * SECOND), None);
        assert_eq!(
            state.poll(&gateways, now + 11 * SECOND),
            Some(Action::Expire)
        );
        // Without the home and its neighbour, this gateway gets only every second heartbeat.
        (gateways.delay, gateways.settled) = (None, false);
        state.restart_ttl(now + 20 * SECOND);
        assert_eq!(state.poll(&gateways, now + 40 * SECOND), None);
        assert_eq!(
            state.poll(&gateways, now + 51 * SECOND),
            Some(Action::Expire)
        );
    }

    #[test]
    fn critical_service_is_deregistered_after_at_least_a_minute() {
        let now = Instant::now();
        let definition = CheckDefinition {
            ttl: 1_000_000_000_000,
            deregister_critical_service_after: 10_000_000_000,
            ..CheckDefinition::default()
        };
        let mut state = running(&check(definition), now);
        assert_eq!(state.next_action(now + 59 * SECOND), None);
        assert_eq!(
            state.next_action(now + 61 * SECOND),
            Some(Action::Deregister("web".into()))
        );
        assert_eq!(
            state.next_action(now + 62 * SECOND),
            None,
            "it is tried again later"
        );
    }

    #[test]
    fn interval_starts_when_the_previous_probe_ends() {
        let now = Instant::now();
        let definition = CheckDefinition {
            interval: 5_000_000_000,
            ..CheckDefinition::default()
        };
        let mut state = running(&check(definition), now);
        let due = now + 5 * SECOND;
        std::assert_matches!(state.next_action(due), Some(Action::Probe(_)));
        assert_eq!(state.next_action(due + 9 * SECOND), None);
        state.finish_run(Some(Status::Passing), due + 10 * SECOND);
        assert_eq!(state.next_action(due + 14 * SECOND), None);
        std::assert_matches!(state.next_action(due + 15 * SECOND), Some(Action::Probe(_)));
    }

    #[test]
    fn check_of_a_dead_gateway_is_taken_over_promptly() {
        let now = Instant::now();
        let definition = CheckDefinition {
            interval: 600_000_000_000,
            ..CheckDefinition::default()
        };
        let mut check = check(definition);
        check.record.runner = "other".into();
        let mut state = CheckState::new(&check, now);
        assert_eq!(state.poll(&live_gateways(&["me", "other"]), now), None);
        // Forged gateway records only delay the takeover.
        let mut gateways = live_gateways(&["me"]);
        gateways.live.extend((0..100).map(|n| n.to_string()));
        assert_eq!(state.poll(&gateways, now), None);
        let now = now + TAKEOVER_DELAY;
        assert_eq!(
            state.poll(&gateways, now),
            Some(Action::TakeOver("other".into()))
        );
        check.record.runner = "me".into();
        state.update(&check, now);
        let action = state
            .poll(&gateways, now)
            .or_else(|| state.poll(&gateways, now + SECOND));
        std::assert_matches!(action, Some(Action::Probe(_)));
    }

    #[test]
    fn gateway_takes_its_machines_probe_from_another_machine() {
        let now = Instant::now();
        let mut check = check(CheckDefinition::default());
        check.record.runner = "other".into();
        check.record.machine = None;
        let mut gateways = live_gateways(&["me", "other"]);
        gateways.own_node = "n".into();
        let action = CheckState::new(&check, now).poll(&gateways, now);
        assert_eq!(action, Some(Action::TakeOver("other".into())));
    }

    /// The target may be reachable only from the runner's machine.
    #[test]
    fn check_of_another_gateway_is_neither_probed_nor_taken_over_in_a_cut() {
        let now = Instant::now();
        let mut check = check(CheckDefinition {
            interval: 1_000_000_000,
            ..CheckDefinition::default()
        });
        check.record.runner = "other".into();
        for (live, settled) in [(&["me", "other"][..], true), (&["me"][..], false)] {
            let gateways = Gateways {
                settled,
                delay: None,
                ..live_gateways(live)
            };
            let mut state = CheckState::new(&check, now);
            for seconds in 0..60 {
                assert_eq!(state.poll(&gateways, now + SECOND * seconds), None);
            }
        }
    }

    #[test]
    fn thresholds_continue_after_a_takeover() {
        let now = Instant::now();
        let definition = CheckDefinition {
            interval: 5_000_000_000,
            failures_before_critical: 3,
            success_before_passing: 2,
            ..CheckDefinition::default()
        };
        let taken_over = |status, output: &str| {
            let mut check = check(definition.clone());
            check.record.status = status;
            output.clone_into(&mut check.record.output);
            let mut state = running(&check, now);
            state.start(now);
            state
        };
        use Status::{Critical, Passing};
        let mut passing = taken_over(Passing, "up");
        let results = [(); 3].map(|()| passing.finish_run(Some(Critical), now));
        assert_eq!(results, [None, None, Some(Critical)]);
        let mut failing = taken_over(Critical, "refused");
        let results = [(); 2].map(|()| failing.finish_run(Some(Passing), now));
        assert_eq!(results, [None, Some(Passing)]);
        let mut new = taken_over(Critical, "");
        assert_eq!(new.finish_run(Some(Passing), now), Some(Passing));
    }

    #[test]
    fn ttl_revived_by_another_gateway_expires_again() {
        let now = Instant::now();
        let ttl = CheckDefinition {
            ttl: 10_000_000_000,
            ..CheckDefinition::default()
        };
        let mut stored = check(ttl);
        let mut state = running(&stored, now);
        assert_eq!(state.next_action(now + 11 * SECOND), Some(Action::Expire));
        stored.record.status = Status::Passing;
        state.update(&stored, now + 12 * SECOND);
        assert_eq!(state.next_action(now + 20 * SECOND), None);
        assert_eq!(state.next_action(now + 23 * SECOND), Some(Action::Expire));
    }

    #[test]
    fn slow_flag_follows_the_duration_of_the_last_probe() {
        let now = Instant::now();
        let definition = CheckDefinition {
            interval: 5_000_000_000,
            ..CheckDefinition::default()
        };
        let mut state = running(&check(definition), now);
        assert!(state.next_action(now + 5 * SECOND).is_some());
        state.finish_run(Some(Status::Critical), now + 15 * SECOND);
        assert!(state.slow);
        assert!(state.next_action(now + 20 * SECOND).is_some());
        state.finish_run(Some(Status::Passing), now + 20 * SECOND);
        assert!(!state.slow);
    }
}

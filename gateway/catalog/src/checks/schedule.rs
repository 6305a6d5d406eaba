//! The shared state of all health checks: when they are due, and which results still have to be written.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_engine::Level;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::{
    limits::{Slot, SlotPool},
    policy::Policy,
    probe,
    state::{Action, CheckState},
};
use crate::{
    metrics,
    model::{Check, CheckRecord, Origin, Status},
    nodes::SERF_HEALTH,
    presence::Gateways,
    store::Store,
};

/// A longer gap between two polls means that the process was frozen and may have missed heartbeats.
const FREEZE_THRESHOLD: Duration = Duration::from_secs(1);

/// How long a heartbeat waits for its status to appear in the catalog.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before writing a result that changes only the output, as in Consul.
pub(super) const OUTPUT_DELAY: Duration = Duration::from_secs(300);

/// Where a result comes from.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ResultSource {
    /// The client of a TTL check. The gateway that receives it becomes the runner.
    Heartbeat,
    /// A probe, an alias or an expired TTL.
    Gateway,
}

/// A change to a check's record.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CheckUpdate {
    /// When the check was registered. The update does not apply to a later registration.
    pub(super) registered: u64,
    /// The update applies only if this is still the check's runner. `None` for a heartbeat that is due at once.
    pub(super) expected_runner: Option<String>,
    /// The new status and output; none if the check is only taken over.
    pub(super) result: Option<(Status, String)>,
    /// The earliest time to write it.
    pub(super) due: Instant,
}

impl CheckUpdate {
    /// Applies the update and makes `own_name` the runner. Returns false if the update is obsolete.
    pub(super) fn apply(&self, record: &mut CheckRecord, registered: u64, own_name: &str) -> bool {
        if registered != self.registered
            || self
                .expected_runner
                .as_ref()
                .is_some_and(|runner| *runner != record.runner)
        {
            return false;
        }
        own_name.clone_into(&mut record.runner);
        if let Some(result) = &self.result {
            (record.status, record.output) = result.clone();
        }
        true
    }
}

pub(super) type PendingUpdates = HashMap<CheckKey, CheckUpdate>;

/// A check's node and id, as registered.
pub(crate) type CheckKey = (String, String);

/// The checks that this gateway tracks, and their unwritten results.
pub struct Checks {
    pub(super) store: Arc<Store>,
    /// What checks may connect to.
    pub policy: Policy,
    pub(super) schedule: Mutex<Schedule>,
    /// Notified when a check is registered.
    pub(super) wake: Notify,
    pub(super) write_due: Notify,
    /// Signals each batch that is in the catalog.
    pub(super) written: watch::Sender<()>,
    /// Separate pools, so that checks whose last probe was slow cannot delay the others.
    quick_slots: SlotPool,
    slow_slots: SlotPool,
}

#[derive(Default)]
pub(super) struct Schedule {
    pub(super) states: HashMap<CheckKey, CheckState>,
    pub(super) pending: PendingUpdates,
    polled_at: Option<Instant>,
    /// The earliest end of a TTL, as of the last poll.
    next_expiry: Option<Instant>,
}

impl Checks {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self {
            policy: Policy::new(store.config.checks.clone()),
            store,
            schedule: Mutex::default(),
            wake: Notify::new(),
            write_due: Notify::new(),
            written: watch::Sender::new(()),
            quick_slots: SlotPool::default(),
            slow_slots: SlotPool::default(),
        }
    }

    /// Returns how many checks the region's gateways run.
    pub fn tracked_count(&self) -> usize {
        self.schedule.lock().states.len()
    }

    /// Handles the heartbeat of a TTL check. On return, this gateway's responses show the status.
    pub async fn heartbeat(&self, check: &Check, status: Status, output: &str) {
        let key = key_of(check);
        let now = Instant::now();
        let delay = self
            .with_state(&key, |state| state.write_delay(now))
            .unwrap_or_default();
        let deadline = now + delay + WRITE_TIMEOUT;
        let has_several_gateways = {
            let mut schedule = self.schedule.lock();
            let state = schedule.track(check, now);
            // The TTL must not expire while the client waits for the response.
            state.restart_ttl(deadline);
            state.has_several_gateways()
        };
        if !delay.is_zero() {
            metrics::count(metrics::CHECK_DEFERRED);
            tokio::time::sleep(delay).await;
        }
        if has_several_gateways {
            // Another gateway may have just written a different status.
            self.store.try_catch_up(Level::Linearizable).await;
        }
        self.report(&key, status, output, ResultSource::Heartbeat);
        let is_due = || {
            self.schedule
                .lock()
                .pending
                .get(&key)
                .is_some_and(|update| update.due <= Instant::now())
        };
        let mut written = self.written.subscribe();
        let _ = tokio::time::timeout_at(deadline.into(), written.wait_for(|_| !is_due())).await;
        self.with_state(&key, |state| state.restart_ttl(Instant::now()));
    }

    /// Starts a check that was just registered, or restarts its TTL.
    pub fn handle_registration(&self, record: &CheckRecord) {
        let key = (record.node.clone(), record.check_id.clone());
        let Some(check) = self.current_check(&key) else {
            return;
        };
        let now = Instant::now();
        let mut schedule = self.schedule.lock();
        let state = schedule.track(&check, now);
        state.update(&check, now);
        state.restart_ttl(now);
        self.wake.notify_one();
    }

    /// The checks with their latest output, which is written to the home with a delay.
    pub fn with_latest_output(&self, mut checks: Vec<Arc<Check>>) -> Vec<Arc<Check>> {
        let schedule = self.schedule.lock();
        for check in &mut checks {
            if let Some(update) = schedule.pending.get(&key_of(check))
                && let Some((status, output)) = &update.result
                && (update.registered, *status) == (check.stamp.registered, check.record.status)
            {
                Arc::make_mut(check).record.output.clone_from(output);
            }
        }
        checks
    }

    /// Queues a result, unless it changes nothing.
    pub(super) fn report(
        &self,
        key: &CheckKey,
        status: Status,
        output: &str,
        source: ResultSource,
    ) {
        let heartbeat = source == ResultSource::Heartbeat;
        let output = probe::truncate_output(output).into_owned();
        // Lock before reading the catalog, so that an update is always seen in the queue or in the catalog.
        let mut schedule = self.schedule.lock();
        let Some(check) = self.current_check(key) else {
            return;
        };
        let record = &check.record;
        let own_name = self.store.name.as_str();
        let now = Instant::now();
        let is_flapping = |state: &CheckState| !state.write_delay(now).is_zero();
        if !heartbeat && status < record.status && schedule.states.get(key).is_some_and(is_flapping)
        {
            // Drop the recovery of a flapping check; a later run reports it again. Failures are never dropped.
            metrics::count(metrics::CHECK_DEFERRED);
            return;
        }
        let is_runner = record.runner == own_name;
        if !is_runner && !heartbeat {
            return;
        }
        // The first output of a failing check explains the failure.
        let is_first_output =
            status != Status::Passing && record.output.is_empty() && !output.is_empty();
        let urgent = record.status != status || is_first_output || (heartbeat && !is_runner);
        let queued = schedule.pending.get(key);
        if !urgent && queued.is_none() && record.output == output {
            return;
        }
        let last = queued.and_then(|update| update.result.as_ref());
        if last.map_or(record.status, |(status, _)| *status) != status {
            metrics::count(metrics::CHECK_CHANGES);
        }
        let due = if urgent { now } else { now + OUTPUT_DELAY };
        let due = queued.map_or(due, |update| update.due.min(due));
        let update = CheckUpdate {
            registered: check.stamp.registered,
            // A delayed write must not apply if a later heartbeat has made another gateway the runner.
            expected_runner: if !heartbeat || due > now {
                Some(own_name.to_owned())
            } else {
                None
            },
            result: Some((status, output)),
            due,
        };
        schedule.pending.insert(key.clone(), update);
        if urgent {
            self.write_due.notify_one();
        }
    }

    /// Queues the write that makes this gateway the runner in place of another.
    pub(super) fn take_over(&self, key: CheckKey, runner: String) {
        let Some(check) = self.current_check(&key) else {
            return;
        };
        let now = Instant::now();
        let mut schedule = self.schedule.lock();
        if schedule
            .pending
            .get(&key)
            .is_none_or(|update| update.due > now)
        {
            let update = CheckUpdate {
                registered: check.stamp.registered,
                expected_runner: Some(runner),
                result: None,
                due: now,
            };
            schedule.pending.insert(key, update);
            self.write_due.notify_one();
        }
    }

    /// Removes updates from the queue, unless a newer one has replaced them.
    pub(super) fn discard(&self, updates: &[(CheckKey, CheckUpdate)]) {
        let mut schedule = self.schedule.lock();
        for (key, update) in updates {
            if schedule.pending.get(key) == Some(update) {
                schedule.pending.remove(key);
            }
        }
    }

    pub(super) fn with_state<R>(
        &self,
        key: &CheckKey,
        f: impl FnOnce(&mut CheckState) -> R,
    ) -> Option<R> {
        self.schedule.lock().states.get_mut(key).map(f)
    }

    /// Returns `None` while too many probes are running.
    pub(super) fn acquire_slot(&self, key: &CheckKey) -> Option<Slot> {
        let is_slow = self
            .schedule
            .lock()
            .states
            .get(key)
            .is_some_and(|state| state.slow);
        if is_slow {
            &self.slow_slots
        } else {
            &self.quick_slots
        }
        .acquire(&key.0)
    }

    /// Returns the time until the next TTL ends.
    pub(super) fn next_expiry(&self) -> Duration {
        let left = |at: Instant| at.saturating_duration_since(Instant::now());
        self.schedule.lock().next_expiry.map_or(Duration::MAX, left)
    }

    pub(super) fn finish_run(&self, key: &CheckKey, result: Option<Status>) -> Option<Status> {
        let mut schedule = self.schedule.lock();
        schedule
            .states
            .get_mut(key)?
            .finish_run(result, Instant::now())
    }

    /// Reloads the list of checks from the catalog.
    pub(super) fn sync(&self) {
        let started = Instant::now();
        let mut found = HashMap::new();
        self.store.read_local_region(|region| {
            for entry in region.nodes.values() {
                for check in entry.checks() {
                    let record = &check.record;
                    // A gateway's machine is not probed: the gateway's lease determines its `serfHealth`.
                    if record.origin == Origin::Agent
                        && (record.check_id != SERF_HEALTH || record.machine.is_some())
                    {
                        found.insert(key_of(check), Arc::clone(check));
                    }
                }
            }
        });
        let now = Instant::now();
        let mut schedule = self.schedule.lock();
        let Schedule {
            states, pending, ..
        } = &mut *schedule;
        // Keep checks that were registered since `started`, because `found` may lack them.
        for (key, _) in states
            .extract_if(|key, state| !found.contains_key(key) && state.ttl_started_at < started)
        {
            pending.remove(&key);
        }
        for check in found.into_values() {
            let state = schedule.track(&check, now);
            state.update(&check, now);
        }
    }

    fn current_check(&self, (node, id): &CheckKey) -> Option<Arc<Check>> {
        self.store
            .read_local_region(|region| region.node(node).check(id).cloned())
    }
}

impl Schedule {
    fn track(&mut self, check: &Check, now: Instant) -> &mut CheckState {
        self.states
            .entry(key_of(check))
            .or_insert_with(|| CheckState::new(check, now))
    }

    /// Returns the actions that are due on this gateway, the most overdue first.
    pub(super) fn poll(&mut self, gateways: &Gateways, now: Instant) -> Vec<(CheckKey, Action)> {
        let polled_at = self.polled_at.replace(now).unwrap_or(now);
        let gap = now.duration_since(polled_at);
        let mut due = Vec::new();
        let mut next = None;
        for (key, state) in &mut self.states {
            if gap >= FREEZE_THRESHOLD {
                state.extend_after_freeze(gap);
            }
            let since = state.due;
            if let Some(action) = state.poll(gateways, now) {
                due.push((since, key.clone(), action));
            }
            next = [next, state.expires_at()].into_iter().flatten().min();
        }
        self.next_expiry = next;
        due.sort_by_key(|(since, _, _)| *since);
        due.into_iter()
            .map(|(_, key, action)| (key, action))
            .collect()
    }
}

fn key_of(check: &Check) -> CheckKey {
    (check.record.node.clone(), check.record.check_id.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{CheckDefinition, Indexes};

    const SECOND: Duration = Duration::from_secs(1);

    fn gateway(own_name: &str) -> Gateways {
        Gateways {
            own_name: own_name.into(),
            settled: true,
            ..Gateways::default()
        }
    }

    fn schedule_of(checks: &[(&str, CheckDefinition)], now: Instant) -> Schedule {
        let states = checks.iter().map(|(id, definition)| {
            let record = CheckRecord {
                node: "n".into(),
                check_id: (*id).into(),
                status: Status::Passing,
                runner: "me".into(),
                definition: definition.clone(),
                ..CheckRecord::default()
            };
            let check = Check {
                region: "us".into(),
                record,
                indexes: Indexes::default(),
                stamp: Default::default(),
            };
            (("n".into(), (*id).into()), CheckState::new(&check, now))
        });
        Schedule {
            states: states.collect(),
            ..Schedule::default()
        }
    }

    #[test]
    fn frozen_gateway_does_not_expire_ttls_on_resume() {
        let start = Instant::now();
        let ttl = CheckDefinition {
            ttl: 10_000_000_000,
            ..CheckDefinition::default()
        };
        let mut schedule = schedule_of(&[("c", ttl)], start);
        let gateways = gateway("me");
        let mut due = |seconds: u32| schedule.poll(&gateways, start + seconds * SECOND);
        assert!(due(0).is_empty());
        assert!(due(60).is_empty(), "it slept for a minute");
        let mut expired = Vec::new();
        for tenth in 600..800 {
            let now = start + Duration::from_millis(100) * tenth;
            expired.extend(schedule.poll(&gateways, now));
        }
        assert!(matches!(expired[..], [(_, Action::Expire)]), "{expired:?}");
    }

    #[test]
    fn most_overdue_check_runs_first() {
        let start = Instant::now();
        let every = |seconds: i64| CheckDefinition {
            interval: seconds * 1_000_000_000,
            ..CheckDefinition::default()
        };
        let checks: Vec<_> = ["a", "b", "c", "d"].map(|id| (id, every(60))).into();
        let mut schedule = schedule_of(&checks, start);
        let mut order: Vec<_> = schedule
            .states
            .iter()
            .map(|(key, state)| (state.due, key.clone()))
            .collect();
        order.sort();
        // Advance past all due times, in steps too short to count as a freeze.
        let other = gateway("other");
        for half in 0..240 {
            schedule.poll(&other, start + SECOND / 2 * half);
        }
        let due = schedule.poll(&gateway("me"), start + 120 * SECOND);
        let keys: Vec<_> = due.into_iter().map(|(key, _)| key).collect();
        let expected: Vec<_> = order.into_iter().map(|(_, key)| key).collect();
        assert_eq!(keys, expected);
    }
}

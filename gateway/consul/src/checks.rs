//! Runs health checks and times TTL checks.
//!
//! A check's record names its runner: the gateway that took its registration or its last heartbeat,
//! or that took it over from a dead gateway. The runner writes each new status to the home, and all
//! gateways, including the runner, read it from the log. So they all report the same index.
//!
//! Only a result that cannot be written is shown locally first ([`crate::catalog::Overlay`]). A gateway
//! that is cut off from the home also runs the other gateways' checks, for its own answers.

mod act;
mod carry;
mod client;
mod limits;
mod pending;
mod policy;
mod probe;
mod run;

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_engine::Level;
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::{
    catalog::{LocalResult, Topic},
    door::Store,
    http::admitted,
    keys::Lowercase,
    metrics,
    model::{Check, CheckRecord, Origin, Status},
    nodes::{self, SERF_HEALTH},
    peers::Gateways,
};

use limits::{Slot, Slots};
use pending::{OUTPUT_DELAY, Pending, Update};
use policy::Policy;
use run::{Action, CheckState};

pub(crate) use carry::write_results;
pub use policy::CheckRules;

/// Who has not looked for so long was frozen, and has missed what clients told the others.
const FREEZE_THRESHOLD: Duration = Duration::from_secs(1);

/// How often what is due is looked at, and at most, where a client's time is up sooner.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// How often, at most, the list of checks is taken from the index.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);

/// Check states that go home in one Txn.
const BATCH_MAX: usize = 48;

/// How long a new status may take to reach the home before this gateway shows it locally.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the addresses of etcd are looked up, and how soon after a failure.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const REFRESH_BACKOFF: Duration = Duration::from_secs(3);

/// A check's node and id, as registered.
pub(crate) type CheckKey = (String, String);

/// The checks of this gateway.
pub(crate) struct Checks {
    pub(crate) policy: Policy,
    schedule: Mutex<Schedule>,
    wake: Notify,
    /// Something is to go home.
    write_due: Notify,
    /// Counts what has gone home.
    written: watch::Sender<u64>,
    /// Probe slots for checks whose last run was quick, and for the others.
    quick: Slots,
    slow: Slots,
}

#[derive(Default)]
struct Schedule {
    runs: HashMap<CheckKey, CheckState>,
    pending: Pending,
    /// When the checks were last polled.
    polled_at: Option<Instant>,
    /// When, as of then, the first client has been silent for too long.
    next_expiry: Option<Instant>,
}

impl Checks {
    pub(crate) fn new(rules: CheckRules) -> Self {
        Self {
            policy: Policy::new(rules),
            schedule: Mutex::default(),
            wake: Notify::new(),
            write_due: Notify::new(),
            written: watch::Sender::new(0),
            quick: Slots::default(),
            slow: Slots::default(),
        }
    }

    /// Has what is due looked at soon.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Checks that this gateway keeps an eye on.
    pub(crate) fn running(&self) -> usize {
        self.schedule.lock().runs.len()
    }

    /// Handles the heartbeat of a TTL check. On return, this gateway's answers show the status.
    pub(crate) async fn heartbeat(&self, store: &Store, check: &Check, status: Status, output: &str) {
        let (key, now) = (key_of(check), Instant::now());
        let delay = self
            .with_run(&key, |run| run.write_delay(now))
            .unwrap_or_default();
        let deadline = now + delay + WRITE_TIMEOUT;
        let is_shared = {
            let mut schedule = self.schedule.lock();
            let run = schedule
                .runs
                .entry(key.clone())
                .or_insert_with(|| CheckState::new(check, now));
            // The TTL does not run while the client waits for the answer.
            run.heartbeat(deadline);
            run.is_shared()
        };
        if !delay.is_zero() {
            metrics::check_deferred();
            tokio::time::sleep(delay).await;
        }
        let connected = !store.peers.is_cut_off(store);
        if connected && is_shared {
            // Another gateway may have just written a different status.
            let _ =
                tokio::time::timeout(WRITE_TIMEOUT / 2, admitted(store, Level::Linearizable)).await;
        }
        self.report(store, &key, status, output, true);
        if connected {
            let is_due = || {
                self.schedule
                    .lock()
                    .pending
                    .get(&key)
                    .is_some_and(|update| update.due <= Instant::now())
            };
            let mut written = self.written.subscribe();
            let _ = tokio::time::timeout_at(deadline.into(), written.wait_for(|_| !is_due())).await;
        }
        if let Some(update) = self.schedule.lock().pending.get(&key) {
            apply_locally(store, &key, update);
        }
        self.with_run(&key, |run| run.renewed(Instant::now()));
    }

    /// Starts a check that was just registered, or restarts its TTL.
    pub(crate) fn registered(&self, store: &Store, record: &CheckRecord) {
        let key = (record.node.clone(), record.check_id.clone());
        let Some(check) = stored(store, &key) else {
            return;
        };
        let now = Instant::now();
        let mut schedule = self.schedule.lock();
        let run = schedule
            .runs
            .entry(key)
            .or_insert_with(|| CheckState::new(&check, now));
        run.update(&check, now);
        run.renewed(now);
    }

    /// The checks with their latest output, which is written to the home with a delay.
    pub(crate) fn with_latest_output(&self, mut checks: Vec<Arc<Check>>) -> Vec<Arc<Check>> {
        let schedule = self.schedule.lock();
        for check in &mut checks {
            if let Some(update) = schedule.pending.get(&key_of(check))
                && let Some((status, output)) = &update.result
                && (update.created, *status) == (check.indexes.create, check.record.status)
            {
                Arc::make_mut(check).record.output.clone_from(output);
            }
        }
        checks
    }

    /// Queues a result for the home, unless it changes nothing.
    fn report(&self, store: &Store, key: &CheckKey, status: Status, output: &str, heartbeat: bool) {
        let output = probe::truncate_output(output).into_owned();
        // Locked first: an update leaves the queue only after the catalog has it.
        let mut schedule = self.schedule.lock();
        let Some(check) = stored(store, key) else {
            return;
        };
        let (record, me, now) = (&check.record, store.peers.me(), Instant::now());
        let is_flapping = |run: &CheckState| !run.write_delay(now).is_zero();
        if !heartbeat && status < record.status && schedule.runs.get(key).is_some_and(is_flapping) {
            // Only a recovery is held back, never a failure. A later run reports it again.
            metrics::check_deferred();
            return;
        }
        let is_runner = record.runner == me;
        // The first output of a failing check explains the failure.
        let is_first = status != Status::Passing && record.output.is_empty() && !output.is_empty();
        let urgent = record.status != status || is_first || (heartbeat && !is_runner);
        let queued = schedule.pending.get(key);
        if !urgent && queued.is_none() && record.output == output {
            return;
        }
        let last = queued.and_then(|update| update.result.as_ref());
        if last.map_or(record.status, |(status, _)| *status) != status {
            metrics::check_changed();
        }
        let due = if urgent { now } else { now + OUTPUT_DELAY };
        let due = queued.map_or(due, |update| update.due.min(due));
        let update = Update {
            created: check.indexes.create,
            // A delayed output must not take the check back from a later heartbeat's gateway.
            if_runner: (!heartbeat || due > now).then(|| me.to_owned()),
            result: Some((status, output)),
            due,
            write: is_runner || heartbeat,
        };
        schedule.pending.insert(key.clone(), update);
        if urgent {
            self.write_due.notify_one();
        }
    }

    /// Queues the write that makes this gateway the runner in place of another.
    fn take_over(&self, store: &Store, key: CheckKey, runner: String) {
        let Some(check) = stored(store, &key) else {
            return;
        };
        let now = Instant::now();
        let mut schedule = self.schedule.lock();
        if schedule
            .pending
            .get(&key)
            .is_none_or(|update| update.due > now)
        {
            let update = Update {
                created: check.indexes.create,
                if_runner: Some(runner),
                result: None,
                due: now,
                write: true,
            };
            schedule.pending.insert(key, update);
            self.write_due.notify_one();
        }
    }

    /// Removes updates from the queue and the overlay, except those that newer ones have replaced.
    fn discard(&self, store: &Store, updates: &[(CheckKey, Update)]) {
        let mut schedule = self.schedule.lock();
        for (key, update) in updates {
            match schedule.pending.get_mut(key) {
                Some(newer) if newer != update => newer.due = newer.due.max(Instant::now()),
                _ => {
                    schedule.pending.remove(key);
                    store.catalog
                        .update(|index| index.seen(store.region(), &key.0, &key.1, None));
                }
            }
        }
    }

    /// Shows the results that cannot be written, and drops local results once the home is back.
    fn update_overlay(&self, store: &Store, gateways: &Gateways) {
        let mut obsolete = Vec::new();
        let now = Instant::now();
        for (key, update) in &self.schedule.lock().pending {
            let overdue = update.write && now >= update.due + WRITE_TIMEOUT;
            if !update.write && gateways.settled {
                obsolete.push((key.clone(), update.clone()));
            } else if overdue
                || (!gateways.settled && update.due <= now && (gateways.cut_off || !update.write))
            {
                apply_locally(store, key, update);
            }
        }
        self.discard(store, &obsolete);
    }

    fn with_run<R>(&self, key: &CheckKey, f: impl FnOnce(&mut CheckState) -> R) -> Option<R> {
        self.schedule.lock().runs.get_mut(key).map(f)
    }

    /// A place to run a check in; none while too many runs are under way.
    fn place(&self, key: &CheckKey) -> Option<Slot> {
        let is_slow = self.schedule.lock().runs.get(key).is_some_and(CheckState::is_slow);
        let places = if is_slow { &self.slow } else { &self.quick };
        places.acquire(&key.0)
    }

    /// How long it is until the first client has been silent for too long; none of them is a long time.
    fn next_expiry(&self) -> Duration {
        let left = |at: Instant| at.saturating_duration_since(Instant::now());
        self.schedule.lock().next_expiry.map_or(Duration::MAX, left)
    }

    /// Whether a check's client is silent still.
    fn is_expired(&self, key: &CheckKey) -> bool {
        let schedule = self.schedule.lock();
        schedule.runs.get(key).is_some_and(CheckState::is_expired)
    }

    fn finished(&self, key: &CheckKey, result: Option<Status>) -> Option<Status> {
        let mut schedule = self.schedule.lock();
        schedule.runs.get_mut(key)?.finished(result, Instant::now())
    }
}

impl Schedule {
    /// What is due now of what is this gateway's, first what has waited longest.
    fn due(&mut self, gateways: &Gateways, now: Instant) -> Vec<(CheckKey, Action)> {
        let polled_at = self.polled_at.replace(now).unwrap_or(now);
        let gap = now.duration_since(polled_at);
        let mut due = Vec::new();
        let mut next = None;
        for (key, run) in &mut self.runs {
            if gap >= FREEZE_THRESHOLD {
                run.extend_after_freeze(gap);
            }
            let since = run.due_at();
            if let Some(action) = run.poll(gateways, now) {
                due.push((since, key.clone(), action));
            }
            next = [next, run.expires()].into_iter().flatten().min();
        }
        self.next_expiry = next;
        due.sort_by_key(|(since, _, _)| *since);
        due.into_iter().map(|(_, key, action)| (key, action)).collect()
    }
}

/// Runs checks until shutdown.
pub(crate) async fn run(store: Arc<Store>, tasks: TaskGroup) {
    let work = async {
        store.wait_until_active().await;
        let policy = &store.checks.policy;
        let mut refreshed = policy.refresh(&store.cluster).await;
        let refresh = async {
            loop {
                tokio::time::sleep(if refreshed {
                    REFRESH_INTERVAL
                } else {
                    REFRESH_BACKOFF
                })
                .await;
                refreshed = policy.refresh(&store.cluster).await;
            }
        };
        tokio::select! {
            () = refresh => {}
            () = run_due_checks(&store, &tasks) => {}
        }
    };
    store.draining.run_until_cancelled(work).await;
}

async fn run_due_checks(store: &Arc<Store>, tasks: &TaskGroup) {
    let waiter = store.catalog.waiter(Topic::Checks(Lowercase::new(store.region())));
    let mut synced: Option<Instant> = None;
    let mut changed = true;
    loop {
        if changed && synced.is_none_or(|at| at.elapsed() >= SYNC_INTERVAL) {
            sync(store);
            (synced, changed) = (Some(Instant::now()), false);
        }
        let gateways = store.peers.view(store);
        let due = store.checks.schedule.lock().due(&gateways, Instant::now());
        for (key, action) in due {
            act::perform(store, tasks, key, action);
        }
        store.checks.update_overlay(store, &gateways);
        let tick = store.checks.next_expiry().clamp(POLL_INTERVAL_MIN, POLL_INTERVAL);
        tokio::select! {
            () = waiter.changed() => changed = true,
            () = store.checks.wake.notified() => changed = true,
            () = tokio::time::sleep(tick) => continue,
        }
        // Handle a burst of changes in one pass.
        tokio::time::sleep(POLL_INTERVAL / 4).await;
    }
}

/// A check as the log has it.
fn stored(store: &Store, (node, id): &CheckKey) -> Option<Arc<Check>> {
    store.catalog
        .read(|index| index.region(store.region())?.node(node)?.stored(id).cloned())
}

/// Makes an unwritten status visible on this gateway.
fn apply_locally(store: &Store, (node, id): &CheckKey, update: &Update) {
    let current = store
        .catalog
        .read(|index| index.region(store.region())?.node(node)?.check(id).cloned());
    if let (Some(current), Some((status, output))) = (current, &update.result)
        && current.indexes.create == update.created
        && current.record.status != *status
    {
        let result = LocalResult {
            status: *status,
            output: output.clone(),
            revision: current.indexes.modify,
        };
        store.catalog
            .update(|index| index.seen(store.region(), node, id, Some(result)));
    }
}

fn key_of(check: &Check) -> CheckKey {
    (check.record.node.clone(), check.record.check_id.clone())
}

/// Takes the list of checks from the index.
fn sync(store: &Store) {
    let started = Instant::now();
    let mut found: HashMap<CheckKey, (Arc<Check>, bool)> = HashMap::new();
    store.catalog.read(|index| {
        for entry in index
            .region(store.region())
            .into_iter()
            .flat_map(|of| of.nodes())
        {
            let unowned = nodes::serf_health(entry).is_none();
            for check in entry.checks() {
                let record = &check.record;
                // The health of a gateway's machine follows its lease.
                if record.origin == Origin::Agent
                    && (record.check_id != SERF_HEALTH || record.machine.is_some())
                {
                    found.insert(key_of(check), (Arc::clone(check), unowned));
                }
            }
        }
    });
    let now = Instant::now();
    let mut schedule = store.checks.schedule.lock();
    // One that was registered since the list was taken is not in it.
    let removed = schedule
        .runs
        .iter()
        .filter(|(key, run)| !found.contains_key(*key) && !run.is_renewed_since(started));
    let removed: Vec<_> = removed.map(|(key, _)| key.clone()).collect();
    for key in removed {
        schedule.runs.remove(&key);
        schedule.pending.remove(&key);
    }
    for (key, (check, unowned)) in found {
        let run = schedule
            .runs
            .entry(key)
            .or_insert_with(|| CheckState::new(&check, now));
        run.update(&check, now);
        run.unowned = unowned;
    }
}

#[cfg(test)]
mod tests;

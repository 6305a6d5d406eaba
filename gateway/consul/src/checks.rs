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
    catalog::{Seen, Topic},
    door::Door,
    http::admitted,
    keys::Folded,
    metrics,
    model::{Check, CheckRecord, Origin, Status},
    nodes::{self, SERF_HEALTH},
    peers::Gateways,
};

use limits::{Slot, Slots};
use pending::{OUTPUT_DELAY, Pending, Update};
use policy::Policy;
use run::{Act, Run};

pub(crate) use carry::carry;
pub use policy::CheckRules;

/// Who has not looked for so long was frozen, and has missed what clients told the others.
const AWAY: Duration = Duration::from_secs(1);

/// How often what is due is looked at, and at most, where a client's time is up sooner.
const TICK: Duration = Duration::from_millis(100);
const TICK_MIN: Duration = Duration::from_millis(5);

/// How often, at most, the list of checks is taken from the index.
const SYNC_EVERY: Duration = Duration::from_millis(500);

/// Check states that go home in one Txn.
const WRITES_AT_ONCE: usize = 48;

/// How long a new status may take to reach the home before this gateway shows it locally.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the addresses of etcd are looked up, and how soon after a failure.
const REFRESH_EVERY: Duration = Duration::from_secs(30);
const REFRESH_RETRY: Duration = Duration::from_secs(3);

/// A check's node and id, as registered.
pub(crate) type CheckKey = (String, String);

/// The checks of this gateway.
pub(crate) struct Checks {
    pub(crate) policy: Policy,
    board: Mutex<Board>,
    wake: Notify,
    /// Something is to go home.
    owed: Notify,
    /// Counts what has gone home.
    carried: watch::Sender<u64>,
    /// Probe slots for checks whose last run was quick, and for the others.
    quick: Slots,
    slow: Slots,
}

#[derive(Default)]
struct Board {
    runs: HashMap<CheckKey, Run>,
    pending: Pending,
    /// When the checks were last polled.
    looked: Option<Instant>,
    /// When, as of then, the first client has been silent for too long.
    next_expiry: Option<Instant>,
}

impl Checks {
    pub(crate) fn new(rules: CheckRules) -> Self {
        Self {
            policy: Policy::new(rules),
            board: Mutex::default(),
            wake: Notify::new(),
            owed: Notify::new(),
            carried: watch::Sender::new(0),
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
        self.board.lock().runs.len()
    }

    /// Handles the heartbeat of a TTL check. On return, this gateway's answers show the status.
    pub(crate) async fn heartbeat(&self, door: &Door, check: &Check, status: Status, output: &str) {
        let (key, now) = (key_of(check), Instant::now());
        let delay = self
            .with_run(&key, |run| run.write_delay(now))
            .unwrap_or_default();
        let deadline = now + delay + WRITE_TIMEOUT;
        let is_shared = {
            let mut board = self.board.lock();
            let run = board
                .runs
                .entry(key.clone())
                .or_insert_with(|| Run::new(check, now));
            // The TTL does not run while the client waits for the answer.
            run.heartbeat(deadline);
            run.is_shared()
        };
        if !delay.is_zero() {
            metrics::check_deferred();
            tokio::time::sleep(delay).await;
        }
        let connected = !door.peers.is_cut_off(door);
        if connected && is_shared {
            // Another gateway may have just written a different status.
            let _ =
                tokio::time::timeout(WRITE_TIMEOUT / 2, admitted(door, Level::Linearizable)).await;
        }
        self.report(door, &key, status, output, true);
        if connected {
            let is_due = || {
                self.board
                    .lock()
                    .pending
                    .get(&key)
                    .is_some_and(|update| update.due <= Instant::now())
            };
            let mut carried = self.carried.subscribe();
            let _ = tokio::time::timeout_at(deadline.into(), carried.wait_for(|_| !is_due())).await;
        }
        if let Some(update) = self.board.lock().pending.get(&key) {
            show(door, &key, update);
        }
        self.with_run(&key, |run| run.renewed(Instant::now()));
    }

    /// Starts a check that was just registered, or restarts its TTL.
    pub(crate) fn registered(&self, door: &Door, record: &CheckRecord) {
        let key = (record.node.clone(), record.check_id.clone());
        let Some(check) = stored(door, &key) else {
            return;
        };
        let now = Instant::now();
        let mut board = self.board.lock();
        let run = board
            .runs
            .entry(key)
            .or_insert_with(|| Run::new(&check, now));
        run.is_now(&check, now);
        run.renewed(now);
    }

    /// The checks with their latest output, which is written to the home with a delay.
    pub(crate) fn newest(&self, mut checks: Vec<Arc<Check>>) -> Vec<Arc<Check>> {
        let board = self.board.lock();
        for check in &mut checks {
            if let Some(update) = board.pending.get(&key_of(check))
                && let Some((status, output)) = &update.result
                && (update.created, *status) == (check.indexes.create, check.record.status)
            {
                Arc::make_mut(check).record.output.clone_from(output);
            }
        }
        checks
    }

    /// Queues a result for the home, unless it changes nothing.
    fn report(&self, door: &Door, key: &CheckKey, status: Status, output: &str, heartbeat: bool) {
        let output = probe::captured(output).into_owned();
        // Locked first: an update leaves the queue only after the catalog has it.
        let mut board = self.board.lock();
        let Some(check) = stored(door, key) else {
            return;
        };
        let (record, me, now) = (&check.record, door.peers.me(), Instant::now());
        let is_flapping = |run: &Run| !run.write_delay(now).is_zero();
        if !heartbeat && status < record.status && board.runs.get(key).is_some_and(is_flapping) {
            // Only a recovery is held back, never a failure. A later run reports it again.
            metrics::check_deferred();
            return;
        }
        let is_runner = record.runner == me;
        // The first output of a failing check explains the failure.
        let is_first = status != Status::Passing && record.output.is_empty() && !output.is_empty();
        let urgent = record.status != status || is_first || (heartbeat && !is_runner);
        let queued = board.pending.get(key);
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
        board.pending.insert(key.clone(), update);
        if urgent {
            self.owed.notify_one();
        }
    }

    /// Queues the write that makes this gateway the runner in place of another.
    fn take_over(&self, door: &Door, key: CheckKey, runner: String) {
        let Some(check) = stored(door, &key) else {
            return;
        };
        let now = Instant::now();
        let mut board = self.board.lock();
        if board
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
            board.pending.insert(key, update);
            self.owed.notify_one();
        }
    }

    /// Removes updates from the queue and the overlay, except those that newer ones have replaced.
    fn discard(&self, door: &Door, updates: &[(CheckKey, Update)]) {
        let mut board = self.board.lock();
        for (key, update) in updates {
            match board.pending.get_mut(key) {
                Some(newer) if newer != update => newer.due = newer.due.max(Instant::now()),
                _ => {
                    board.pending.remove(key);
                    door.catalog
                        .overlay(|index| index.seen(door.here(), &key.0, &key.1, None));
                }
            }
        }
    }

    /// Shows the results that cannot be written, and drops local results once the home is back.
    fn update_overlay(&self, door: &Door, gateways: &Gateways) {
        let mut obsolete = Vec::new();
        let now = Instant::now();
        for (key, update) in &self.board.lock().pending {
            let overdue = update.write && now >= update.due + WRITE_TIMEOUT;
            if !update.write && gateways.settled {
                obsolete.push((key.clone(), update.clone()));
            } else if overdue
                || (!gateways.settled && update.due <= now && (gateways.cut_off || !update.write))
            {
                show(door, key, update);
            }
        }
        self.discard(door, &obsolete);
    }

    fn with_run<R>(&self, key: &CheckKey, f: impl FnOnce(&mut Run) -> R) -> Option<R> {
        self.board.lock().runs.get_mut(key).map(f)
    }

    /// A place to run a check in; none while too many runs are under way.
    fn place(&self, key: &CheckKey) -> Option<Slot> {
        let is_slow = self.board.lock().runs.get(key).is_some_and(Run::is_slow);
        let places = if is_slow { &self.slow } else { &self.quick };
        places.acquire(&key.0)
    }

    /// How long it is until the first client has been silent for too long; none of them is a long time.
    fn next_expiry(&self) -> Duration {
        let left = |at: Instant| at.saturating_duration_since(Instant::now());
        self.board.lock().next_expiry.map_or(Duration::MAX, left)
    }

    /// Whether a check's client is silent still.
    fn is_expired(&self, key: &CheckKey) -> bool {
        let board = self.board.lock();
        board.runs.get(key).is_some_and(Run::is_expired)
    }

    fn finished(&self, key: &CheckKey, result: Option<Status>) -> Option<Status> {
        let mut board = self.board.lock();
        board.runs.get_mut(key)?.finished(result, Instant::now())
    }
}

impl Board {
    /// What is due now of what is this gateway's, first what has waited longest.
    fn due(&mut self, gateways: &Gateways, now: Instant) -> Vec<(CheckKey, Act)> {
        let looked = self.looked.replace(now).unwrap_or(now);
        let away = now.duration_since(looked);
        let mut due = Vec::new();
        let mut next = None;
        for (key, run) in &mut self.runs {
            if away >= AWAY {
                run.missed(away);
            }
            let since = run.due_at();
            if let Some(act) = run.poll(gateways, now) {
                due.push((since, key.clone(), act));
            }
            next = [next, run.expires()].into_iter().flatten().min();
        }
        self.next_expiry = next;
        due.sort_by_key(|(since, _, _)| *since);
        due.into_iter().map(|(_, key, act)| (key, act)).collect()
    }
}

/// Runs checks until shutdown.
pub(crate) async fn run(door: Arc<Door>, tasks: TaskGroup) {
    let work = async {
        door.active().await;
        let policy = &door.checks.policy;
        let mut refreshed = policy.refresh(&door.cluster).await;
        let refresh = async {
            loop {
                tokio::time::sleep(if refreshed {
                    REFRESH_EVERY
                } else {
                    REFRESH_RETRY
                })
                .await;
                refreshed = policy.refresh(&door.cluster).await;
            }
        };
        tokio::select! {
            () = refresh => {}
            () = schedule(&door, &tasks) => {}
        }
    };
    door.draining.run_until_cancelled(work).await;
}

async fn schedule(door: &Arc<Door>, tasks: &TaskGroup) {
    let waiter = door.catalog.waiter(Topic::Checks(Folded::new(door.here())));
    let mut synced: Option<Instant> = None;
    let mut changed = true;
    loop {
        if changed && synced.is_none_or(|at| at.elapsed() >= SYNC_EVERY) {
            sync(door);
            (synced, changed) = (Some(Instant::now()), false);
        }
        let gateways = door.peers.view(door);
        let due = door.checks.board.lock().due(&gateways, Instant::now());
        for (key, act) in due {
            act::on(door, tasks, key, act);
        }
        door.checks.update_overlay(door, &gateways);
        let tick = door.checks.next_expiry().clamp(TICK_MIN, TICK);
        tokio::select! {
            () = waiter.changed() => changed = true,
            () = door.checks.wake.notified() => changed = true,
            () = tokio::time::sleep(tick) => continue,
        }
        // Handle a burst of changes in one pass.
        tokio::time::sleep(TICK / 4).await;
    }
}

/// A check as the log has it.
fn stored(door: &Door, (node, id): &CheckKey) -> Option<Arc<Check>> {
    door.catalog
        .read(|index| index.region(door.here())?.node(node)?.logged(id).cloned())
}

/// Makes an unwritten status visible on this gateway.
fn show(door: &Door, (node, id): &CheckKey, update: &Update) {
    let shown = door
        .catalog
        .read(|index| index.region(door.here())?.node(node)?.check(id).cloned());
    if let (Some(shown), Some((status, output))) = (shown, &update.result)
        && shown.indexes.create == update.created
        && shown.record.status != *status
    {
        let seen = Seen {
            status: *status,
            output: output.clone(),
            on: shown.indexes.modify,
        };
        door.catalog
            .overlay(|index| index.seen(door.here(), node, id, Some(seen)));
    }
}

fn key_of(check: &Check) -> CheckKey {
    (check.record.node.clone(), check.record.check_id.clone())
}

/// Takes the list of checks from the index.
fn sync(door: &Door) {
    let began = Instant::now();
    let mut found: HashMap<CheckKey, (Arc<Check>, bool)> = HashMap::new();
    door.catalog.read(|index| {
        for entry in index
            .region(door.here())
            .into_iter()
            .flat_map(|of| of.nodes())
        {
            let unowned = nodes::health(entry).is_none();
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
    let mut board = door.checks.board.lock();
    // One that was registered since the list was taken is not in it.
    let gone = board
        .runs
        .iter()
        .filter(|(key, run)| !found.contains_key(*key) && !run.is_renewed_since(began));
    let gone: Vec<_> = gone.map(|(key, _)| key.clone()).collect();
    for key in gone {
        board.runs.remove(&key);
        board.pending.remove(&key);
    }
    for (key, (check, unowned)) in found {
        let run = board
            .runs
            .entry(key)
            .or_insert_with(|| Run::new(&check, now));
        run.is_now(&check, now);
        run.unowned = unowned;
    }
}

#[cfg(test)]
mod tests;

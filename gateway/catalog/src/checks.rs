//! Runs health checks and expires TTL checks.
//!
//! A check's record names its runner: the gateway that received its registration or its last heartbeat,
//! or that took it over from a dead gateway. Only the runner probes the check, because others may not reach its target. Each
//! new status is a pending change of the catalog, so it reaches the region's gateways with or without the home.

mod client;
mod limits;
mod policy;
mod probe;
mod schedule;
mod state;
mod writer;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_runtime::TaskGroup;

use crate::{
    catalog::{RegionIndex, Topic},
    keys::Lowercase,
    metrics,
    model::{CheckRecord, Status, or_default},
    nodes::{ALIVE, SERF_HEALTH, UNREACHABLE},
    store::{Internal, Store},
};
use limits::Slot;
use probe::ProbeResult;
pub use schedule::Checks;
use schedule::{CheckKey, ResultSource};
use state::Action;
pub(crate) use writer::write_results;

/// The normal and the minimum time between two polls. A poll comes early when a TTL is about to expire.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// Minimum time between two reloads of the check list.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);

/// Time between two lookups of etcd's addresses, which checks must not connect to. A failed lookup is retried sooner.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const REFRESH_BACKOFF: Duration = Duration::from_secs(3);

const TTL_EXPIRED: &str = "TTL expired";

/// Runs checks until shutdown.
pub async fn run(checks: Arc<Checks>, tasks: TaskGroup) {
    let refresh_policy = || checks.policy.refresh(checks.store.engine.cluster());
    let work = async {
        let mut refreshed = refresh_policy().await;
        let refresh = async {
            loop {
                tokio::time::sleep(if refreshed {
                    REFRESH_INTERVAL
                } else {
                    REFRESH_BACKOFF
                })
                .await;
                refreshed = refresh_policy().await;
            }
        };
        tokio::select! {
            () = refresh => {}
            () = run_due_checks(&checks, &tasks) => {}
        }
    };
    checks.store.run_while_active(work).await;
}

async fn run_due_checks(checks: &Arc<Checks>, tasks: &TaskGroup) {
    let store = &checks.store;
    let waiter = store
        .catalog
        .waiter([Topic::Checks(Lowercase::new(&store.region))]);
    let mut synced: Option<Instant> = None;
    let mut changed = true;
    loop {
        if changed && synced.is_none_or(|at| at.elapsed() >= SYNC_INTERVAL) {
            checks.sync();
            (synced, changed) = (Some(Instant::now()), false);
        }
        let gateways = store.gateways();
        let due = checks.schedule.lock().poll(&gateways, Instant::now());
        for (key, action) in due {
            perform(checks, tasks, key, action);
        }

        let tick = checks.next_expiry().clamp(POLL_INTERVAL_MIN, POLL_INTERVAL);
        tokio::select! {
            () = waiter.changed() => changed = true,
            () = checks.wake.notified() => changed = true,
            () = tokio::time::sleep(tick) => continue,
        }
        // Handle a burst of changes in one pass.
        tokio::time::sleep(POLL_INTERVAL / 4).await;
    }
}

fn perform(checks: &Arc<Checks>, tasks: &TaskGroup, key: CheckKey, action: Action) {
    match action {
        // A heartbeat may have arrived since the poll.
        Action::Expire if checks.with_state(&key, |state| state.expired) != Some(true) => {}
        Action::Expire => checks.report(&key, Status::Critical, TTL_EXPIRED, ResultSource::Gateway),
        Action::TakeOver(runner) => checks.take_over(key, runner),
        Action::Deregister(service) => tasks.spawn(
            "deregister",
            deregister(Arc::clone(&checks.store), key.0, service),
        ),
        Action::Alias(record) => {
            let (status, output) = checks
                .store
                .read_local_region(|region| evaluate_alias(region, &record));
            checks.finish_run(&key, None);
            checks.report(&key, status, &output, ResultSource::Gateway);
        }
        Action::Probe(record) => {
            let Some(slot) = checks.acquire_slot(&key).map(Arc::new) else {
                // The check is due again at the next poll.
                checks.finish_run(&key, None);
                return;
            };
            let checks = Arc::clone(checks);
            tasks.spawn("probe", async move {
                let result = tokio::select! {
                    result = probe_once(&checks, &key, &record, &slot) => result,
                    () = checks.store.draining.cancelled() => return,
                };
                drop(slot);
                let Some(result) = result else {
                    checks.with_state(&key, |state| state.schedule_next_run(Instant::now()));
                    return;
                };
                let kind = ["http", "tcp", "udp", "grpc", "h2ping"]
                    .into_iter()
                    .find(|kind| *kind == record.kind);
                metrics::count_by(metrics::CHECK_RUNS, "type", kind.unwrap_or("other"));
                if let Some(status) = checks.finish_run(&key, Some(result.status)) {
                    checks.report(&key, status, &result.output, ResultSource::Gateway);
                }
            });
        }
    }
}

/// Runs a check once. Returns `None` if this gateway cannot determine its status.
async fn probe_once(
    checks: &Checks,
    key: &CheckKey,
    record: &CheckRecord,
    slot: &Arc<Slot>,
) -> Option<ProbeResult> {
    let is_local = record.node.eq_ignore_ascii_case(&checks.store.config.agent);
    let access = checks
        .policy
        .access(record.machine, is_local)
        .with_slot(slot);
    if record.check_id == SERF_HEALTH {
        let reachable = probe::is_reachable(access, record.machine?).await;
        return machine_health(checks, key, reachable);
    }

    Some(probe::probe(access, record).await)
}

/// Determines whether a client machine is alive. A firewall may drop probes, so an unanswered probe
/// is a failure only if the machine has answered before, or one of its TTL checks has expired.
fn machine_health(checks: &Checks, key: &CheckKey, reachable: bool) -> Option<ProbeResult> {
    let has_answered = checks.with_state(key, |state| {
        state.has_answered |= reachable;
        state.has_answered
    })?;
    let mut alive = reachable;
    let mut expired = false;
    checks.store.read_local_region(|region| {
        for check in region.node(&key.0).checks() {
            let record = &check.record;
            // Only some checks prove that the machine is alive. A UDP check, for example, passes without an answer.
            let is_evidence =
                record.machine.is_some() && !matches!(record.kind.as_str(), "" | "udp" | "alias");
            alive |= is_evidence && record.status != Status::Critical;
            expired |= record.output == TTL_EXPIRED;
        }
    });
    if alive {
        return Some(ProbeResult::new(Status::Passing, ALIVE));
    }
    if has_answered || expired {
        Some(ProbeResult::new(Status::Critical, UNREACHABLE))
    } else {
        None
    }
}

/// Returns the worst result among the checks that an alias refers to.
fn evaluate_alias(region: &RegionIndex, alias: &CheckRecord) -> (Status, String) {
    let service = &alias.definition.alias_service;
    let node = or_default(&alias.definition.alias_node, &alias.node);
    let entry = region.node(node);
    let is_other_node = Lowercase::new(node) != Lowercase::new(&alias.node);
    if entry.node.is_none() || (!service.is_empty() && entry.service(service).is_none()) {
        return (Status::Critical, "No such node or service.".to_owned());
    }
    let checks = entry
        .checks_for(service)
        .filter(|check| is_other_node || check.record.check_id != alias.check_id);
    match checks
        .map(|check| &check.record)
        .max_by_key(|record| record.status)
    {
        Some(worst) if worst.status != Status::Passing => {
            // Only with `AliasNode` does a service's alias need the right to read the node.
            let is_hidden = worst.service_id.is_empty()
                && !alias.service_id.is_empty()
                && alias.definition.alias_node.is_empty();
            let output = if is_hidden {
                "A check of the node is failing.".to_owned()
            } else {
                format!("Aliased check {:?} failing: {}", worst.name, worst.output)
            };
            (worst.status, output)
        }
        _ => (Status::Passing, "All checks passing.".to_owned()),
    }
}

async fn deregister(store: Arc<Store>, node: String, service: String) {
    let deletion = store.write_catalog(&Internal, &store.region, |draft| {
        Ok(store
            .node(&node)
            .delete_agent_service(draft, &store.catalog, &service))
    });
    match deletion.await {
        Ok(true) => {
            metrics::count(metrics::DEREGISTERED);
            tracing::info!(node, service, "service deregistered: critical for too long");
        }
        Ok(false) => {}
        Err(error) => {
            tracing::debug!(node, service, %error, "deregistration of a critical service failed")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CheckRecord, Status, evaluate_alias};
    use crate::testing::{Fixture, TestInstance, web};

    #[test]
    fn alias_ignores_a_check_with_its_id_only_on_its_own_node() {
        let fixture = Fixture::new();
        fixture.register(TestInstance {
            status: "critical",
            ..web("us", "a", "10.0.0.1")
        });
        for (node, expected) in [("A", Status::Passing), ("b", Status::Critical)] {
            let mut alias = CheckRecord {
                node: node.to_owned(),
                check_id: "check-web-a".to_owned(),
                ..CheckRecord::default()
            };
            alias.definition.alias_node = "a".to_owned();
            alias.definition.alias_service = "web-a".to_owned();
            let (status, _) = fixture
                .catalog
                .read(|index| evaluate_alias(index.region("us"), &alias));
            assert_eq!(status, expected);
        }
    }
}

//! What is due of a check, done: it expires, is probed, follows others, takes its service with it.

use std::{sync::Arc, time::Instant};

use meridian_runtime::TaskGroup;

use super::{
    CheckKey,
    limits::Slot,
    probe::{self, ProbeResult},
    run::Action,
};
use crate::{
    api::agent::delete_own,
    door::Store,
    metrics,
    model::{Check, CheckRecord, Status},
    nodes::{ALIVE, SERF_HEALTH, UNREACHABLE},
    write::write,
};

const TTL_EXPIRED: &str = "TTL expired";

/// Does what is due of a check.
pub(super) fn perform(store: &Arc<Store>, tasks: &TaskGroup, key: CheckKey, action: Action) {
    match action {
        // Its client may have told of it since it was found silent.
        Action::Expire if !store.checks.is_expired(&key) => {}
        Action::Expire => store
            .checks
            .report(store, &key, Status::Critical, TTL_EXPIRED, false),
        Action::TakeOver(runner) => store.checks.take_over(store, key, runner),
        Action::Deregister(service) => {
            let store = Arc::clone(store);
            tasks.spawn("deregister", async move {
                deregister(&store, &key.0, &service).await
            });
        }
        Action::Alias(record) => {
            let (status, output) = alias(store, &record);
            store.checks.finished(&key, None);
            store.checks.report(store, &key, status, &output, false);
        }
        Action::Probe(record) => {
            let Some(slot) = store.checks.place(&key).map(Arc::new) else {
                // Too many under way: it is due again at the next tick.
                store.checks.finished(&key, None);
                return;
            };
            let store = Arc::clone(store);
            tasks.spawn("probe", async move {
                let result = tokio::select! {
                    result = probe_once(&store, &key, &record, &slot) => result,
                    () = store.draining.cancelled() => return,
                };
                drop(slot);
                let Some(result) = result else {
                    store.checks.with_run(&key, |run| run.skip(Instant::now()));
                    return;
                };
                metrics::check_run(probe::kind(&record));
                if let Some(status) = store.checks.finished(&key, Some(result.status)) {
                    store.checks
                        .report(&store, &key, status, &result.output, false);
                }
            });
        }
    }
}

/// Runs a check once; none if this gateway cannot judge it.
async fn probe_once(store: &Store, key: &CheckKey, record: &CheckRecord, slot: &Arc<Slot>) -> Option<ProbeResult> {
    let is_local = record.node.eq_ignore_ascii_case(&store.config.agent);
    let access = store
        .checks
        .policy
        .access(record.machine, is_local)
        .holding(slot);
    if record.check_id == SERF_HEALTH {
        let reachable = probe::is_reachable(access, record.machine?).await;
        return machine_health(store, key, reachable);
    }
    if record.runner != store.peers.me() && access.validate(record).is_err() {
        return None;
    }
    Some(probe::probe(access, record).await)
}

/// Judges a client machine. Silence alone proves nothing, because a firewall may drop the probe: the
/// machine must have answered before, or its heartbeats must have stopped.
fn machine_health(store: &Store, key: &CheckKey, reachable: bool) -> Option<ProbeResult> {
    let reached = store.checks.with_run(key, |run| {
        run.reached |= reachable;
        run.reached
    })?;
    let (mut alive, mut expired) = (reachable, false);
    store.catalog.read(|index| {
        for check in index.region(store.region())?.node(&key.0)?.checks() {
            let record = &check.record;
            // A UDP check also passes without an answer.
            let is_evidence =
                record.machine.is_some() && !matches!(record.kind.as_str(), "" | "udp" | "alias");
            alive |= is_evidence && record.status != Status::Critical;
            expired |= record.output == TTL_EXPIRED;
        }
        Some(())
    })?;
    if alive {
        return Some(ProbeResult::new(Status::Passing, ALIVE));
    }
    (reached || expired).then(|| ProbeResult::new(Status::Critical, UNREACHABLE))
}

/// The worst of what an alias check stands for.
fn alias(store: &Store, record: &CheckRecord) -> (Status, String) {
    let definition = &record.definition;
    let node = match definition.alias_node.as_str() {
        "" => record.node.as_str(),
        node => node,
    };
    let worst = store.catalog.read(|index| {
        let entry = index.region(store.region())?.node(node)?;
        let service = &definition.alias_service;
        let counts = |check: &&Arc<Check>| {
            let own = check.record.check_id == record.check_id;
            let matches_target = match service.as_str() {
                "" => check.is_node_check(),
                service => check.applies_to(service),
            };
            !own && matches_target
        };
        if !service.is_empty() {
            entry.service(service)?;
        }
        let checks = entry.checks().filter(counts);
        Some(checks.max_by_key(|check| check.record.status).cloned())
    });
    match worst {
        None => (Status::Critical, "No such node or service.".to_owned()),
        Some(Some(worst)) if worst.record.status != Status::Passing => {
            let output = format!(
                "Aliased check {:?} failing: {}",
                worst.record.name, worst.record.output
            );
            (worst.record.status, output)
        }
        Some(_) => (Status::Passing, "All checks passing.".to_owned()),
    }
}

async fn deregister(store: &Store, node: &str, service: &str) {
    let done = write(store, |draft| {
        delete_own(store, draft, node, service);
        Ok(())
    });
    match done.await {
        Ok(_) => {
            metrics::deregistered();
            tracing::info!(
                service,
                "deregistered a service that was critical for too long"
            );
        }
        Err(error) => tracing::debug!(text = error.text, "cannot deregister a service yet"),
    }
}

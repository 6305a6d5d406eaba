//! What is due of a check, done: it expires, is probed, follows others, takes its service with it.

use std::{sync::Arc, time::Instant};

use meridian_runtime::TaskGroup;

use super::{
    CheckKey,
    limits::Slot,
    probe::{self, Found},
    run::Act,
};
use crate::{
    api::agent::delete_own,
    door::Door,
    metrics,
    model::{Check, CheckRecord, Status},
    nodes::{ALIVE, SERF_HEALTH, UNREACHABLE},
    write::write,
};

const TTL_EXPIRED: &str = "TTL expired";

/// Does what is due of a check.
pub(super) fn on(door: &Arc<Door>, tasks: &TaskGroup, key: CheckKey, act: Act) {
    match act {
        // Its client may have told of it since it was found silent.
        Act::Expire if !door.checks.is_expired(&key) => {}
        Act::Expire => door
            .checks
            .report(door, &key, Status::Critical, TTL_EXPIRED, false),
        Act::TakeOver(runner) => door.checks.take_over(door, key, runner),
        Act::Deregister(service) => {
            let door = Arc::clone(door);
            tasks.spawn("deregister", async move {
                deregister(&door, &key.0, &service).await
            });
        }
        Act::Alias(record) => {
            let (status, output) = alias(door, &record);
            door.checks.finished(&key, None);
            door.checks.report(door, &key, status, &output, false);
        }
        Act::Probe(record) => {
            let Some(place) = door.checks.place(&key).map(Arc::new) else {
                // Too many under way: it is due again at the next tick.
                door.checks.finished(&key, None);
                return;
            };
            let door = Arc::clone(door);
            tasks.spawn("probe", async move {
                let found = tokio::select! {
                    found = run(&door, &key, &record, &place) => found,
                    () = door.draining.cancelled() => return,
                };
                drop(place);
                let Some(found) = found else {
                    door.checks.with_run(&key, |run| run.skip(Instant::now()));
                    return;
                };
                metrics::check_run(probe::kind(&record));
                if let Some(status) = door.checks.finished(&key, Some(found.status)) {
                    door.checks
                        .report(&door, &key, status, &found.output, false);
                }
            });
        }
    }
}

/// Runs a check once; none if this gateway cannot judge it.
async fn run(door: &Door, key: &CheckKey, record: &CheckRecord, slot: &Arc<Slot>) -> Option<Found> {
    let is_local = record.node.eq_ignore_ascii_case(&door.config.agent);
    let access = door
        .checks
        .policy
        .access(record.machine, is_local)
        .holding(slot);
    if record.check_id == SERF_HEALTH {
        let answers = probe::is_reachable(access, record.machine?).await;
        return machine_health(door, key, answers);
    }
    if record.runner != door.peers.me() && access.validate(record).is_err() {
        return None;
    }
    Some(probe::probe(access, record).await)
}

/// Judges a client machine. Silence alone proves nothing, because a firewall may drop the probe: the
/// machine must have answered before, or its heartbeats must have stopped.
fn machine_health(door: &Door, key: &CheckKey, answers: bool) -> Option<Found> {
    let reached = door.checks.with_run(key, |run| {
        run.reached |= answers;
        run.reached
    })?;
    let (mut alive, mut expired) = (answers, false);
    door.catalog.read(|index| {
        for check in index.region(door.here())?.node(&key.0)?.checks() {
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
        return Some(Found::new(Status::Passing, ALIVE));
    }
    (reached || expired).then(|| Found::new(Status::Critical, UNREACHABLE))
}

/// The worst of what an alias check stands for.
fn alias(door: &Door, record: &CheckRecord) -> (Status, String) {
    let definition = &record.definition;
    let node = match definition.alias_node.as_str() {
        "" => record.node.as_str(),
        node => node,
    };
    let worst = door.catalog.read(|index| {
        let entry = index.region(door.here())?.node(node)?;
        let service = &definition.alias_service;
        let counts = |check: &&Arc<Check>| {
            let own = check.record.check_id == record.check_id;
            let of = match service.as_str() {
                "" => check.is_of_node(),
                service => check.counts_for(service),
            };
            !own && of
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

async fn deregister(door: &Door, node: &str, service: &str) {
    let done = write(door, |draft| {
        delete_own(door, draft, node, service);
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
        Err(refusal) => tracing::debug!(text = refusal.text, "cannot deregister a service yet"),
    }
}

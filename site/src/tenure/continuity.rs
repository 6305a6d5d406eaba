//! Keeps a home whose etcd has lost revisions from serving (decision 0018).
//!
//! A cluster can come back without its last writes: from a restored disk, or after a power failure with a write cache. It then uses
//! their revision numbers again, and would serve without writes that it has acknowledged. The elected hub detects this in two ways:
//!
//! - Before it serves, the hub compares the cluster with the positions of the standbys that may have confirmed a write.
//! - After each new connection to etcd, the hub compares the cluster with the log that it has read itself. A cluster can lose
//!   revisions only while it is down, so no other check is needed in between.
//!
//! The result is one of the facts from which the hub's authority is derived, so responses wait during a comparison. A home that
//! fails the comparison stops renewing the home's lease (its time-limited right to serve), so that the standby in sync (eligible
//! for an automatic failover) takes over.
//!
//! There is one exception. If the home has already continued without the lost revisions, it does not stop when the standby that has
//! them returns. Its clients have seen later writes by then, and a failover would lose those. `absences` keeps that fact for the
//! next hub.
//!
//! This file also has the standby's side: [`position`] reports the standby's revision with the checksums of its last commits.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, TryStreamExt, future::select_ok};
use meridian_home::{
    CallError,
    authority::{Authority, History, RequiredStandbys},
};
use meridian_keyspace::Revision;
use meridian_relay::StandbyPosition;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot, Position};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    role::{machine::Role, record},
    serve::{
        standbys::Comparison,
        trail::{TAIL_COMMITS, Tail, checksum},
    },
    tenure::{
        absences::Absences,
        context::{Context, Findings, Stored},
        local_reads,
    },
};

/// How often a comparison that has not passed is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How often the hub checks for a new connection to etcd, while no waiting call wakes it earlier.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// How often a standby reads its position while no mirror provides it.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// Compares the cluster with the standbys in every epoch that this hub serves. Never returns.
pub(crate) async fn run(cx: Arc<Context>) {
    let mut states = cx.parts.authority.subscribe();
    loop {
        let epoch = states.borrow_and_update().authority.epoch();
        cx.parts.standbys.restart(epoch);
        *cx.continuity.lock() = Findings::default();
        let work = async {
            match epoch {
                Some(epoch) => {
                    local_reads::load(&cx, true).await;
                    tokio::select! {
                        () = check_home(&cx, epoch) => {}
                        () = local_reads::run(&cx) => {}
                    }
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = work => {}
            _ = states.wait_for(|state| state.authority.epoch() != epoch).map(drop) => {}
        }
        cx.tenure.update(|tenure| tenure.history = None);
    }
}

/// Keeps the result of the comparison current. Returns only if the cluster has lost revisions that this hub had read, so that the
/// caller discards all state that refers to them.
async fn check_home(cx: &Context, epoch: Epoch) {
    let standbys = &cx.parts.standbys;
    let failover = cx.parts.config.failover;
    // An asynchronous home without an arbiter serves in any case, because it makes no guarantee about its standbys.
    let is_enforced = standbys.exist() && (failover.is_synchronous() || failover.has_arbiter());
    // No standby can be ahead in an epoch that this hub has only just started.
    let is_new = *cx.started_epoch.lock() == Some(epoch);
    // Reuse the result of this hub's previous driver, if that was restarted for a change of the sites. The change may have removed
    // the only standby that could confirm the history again.
    let checked = History::CheckedAt(cx.parts.authority.connections());
    let is_checked = cx.parts.kept_history.lock().take() == Some((epoch, checked));
    // While `doubt` is set, the hub does not serve. It holds the time when the doubt began.
    let mut doubt = if is_enforced && !is_new && !is_checked {
        Some(Instant::now())
    } else {
        None
    };
    // The cluster's revision when the hub began to serve, if some standby had not confirmed the history by then.
    let mut continued_at = None;
    let mut absences = loop {
        match Absences::load(cx, epoch).await {
            Ok(absences) => break absences,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };

    loop {
        let connections = cx.parts.authority.connections();
        match check_own_log(cx, connections).await {
            Ok(true) => {}
            Ok(false) => {
                tracing::error!(
                    "this site's etcd has lost revisions that this hub had read from it"
                );
                cx.tenure.update(|tenure| tenure.history = None);
                *cx.started_epoch.lock() = None;
                return cx.parts.hub.reset_log();
            }
            Err(_) => {
                sleep(RETRY_DELAY).await;
                continue;
            }
        }
        let has_continued = continued_at.is_some_and(|revision| standbys.released() > revision);
        // A standby whose mirror has found a mismatch has seen the new history, which also proves that the home has continued.
        let has_seen_other_history =
            |region: &str| !failover.has_arbiter() && standbys.mismatched().contains(region);
        let blocks = |region: &str| {
            is_enforced
                && !has_continued
                && !has_seen_other_history(region)
                && cx.arbiter.may_have_confirmed(region)
        };
        let mut findings = Findings::default();
        let mut consistent = Vec::new();
        let mut is_pending = false;
        for (region, comparison, tail) in standbys.comparisons() {
            match comparison {
                Comparison::Unknown => {}
                Comparison::Pending => {
                    is_pending = true;
                    if let Ok(is_consistent) = is_in_cluster(cx, &tail).await {
                        standbys.settle(&region, tail, is_consistent);
                    }
                }
                Comparison::Ahead => {
                    if blocks(&region) && !absences.has_continued(cx, &region).await {
                        findings.blocking = Some(region.clone());
                    }
                    findings.ahead.push(region);
                }
                Comparison::Consistent => consistent.push(region),
            }
        }
        absences.end(cx, &consistent).await;
        if let Some(since) = doubt
            && findings.blocking.is_none()
            && !is_pending
        {
            match recorded_standby_is_ahead(cx, epoch, &consistent).await {
                Ok(Some(region)) => {
                    findings.blocking = Some(region.clone());
                    findings.ahead.push(region);
                }
                Ok(None) if has_compared_enough(cx, since, &consistent, findings.ahead.len()) => {
                    if consistent.len() == cx.parts.config.others().count() {
                        doubt = None;
                    } else if let Ok(revision) = record::revision(&cx.local.cluster).await
                        && absences.begin(cx, &consistent, revision).await.is_ok()
                    {
                        (doubt, continued_at) = (None, Some(revision));
                    }
                }
                Ok(None) | Err(_) => {}
            }
        }
        if findings.blocking.is_some() {
            doubt.get_or_insert_with(Instant::now);
        }
        let history = match doubt {
            None => Some((epoch, History::CheckedAt(connections))),
            Some(_) => None,
        };
        if cx.tenure.read(|tenure| tenure.history) != history {
            cx.tenure.update(|tenure| tenure.history = history);
        }
        if std::mem::replace(&mut *cx.continuity.lock(), findings.clone()) != findings {
            findings
                .problems()
                .for_each(|problem| tracing::error!("{problem}"));
        }
        match (doubt, is_pending) {
            (None, false) => drop(
                timeout(
                    IDLE_INTERVAL,
                    cx.parts.authority.history_in_doubt.notified(),
                )
                .await,
            ),
            // Sleep instead of waiting for a notification, because every waiting call would send one.
            (Some(_), false) => sleep(RETRY_DELAY).await,
            (_, true) => sleep(RETRY_DELAY / 10).await,
        }
    }
}

/// Whether etcd still has the last commits that this hub has read from it. It asks etcd only if `connections` has changed since the
/// last check.
async fn check_own_log(cx: &Context, connections: u64) -> Result<bool, CallError> {
    planted!(TrustsNewConnection, return Ok(true));
    let (tail, checked) = cx.parts.standbys.own_tail();
    let is_intact = checked == connections
        || tail.revision == Revision::ZERO
        || is_in_cluster(cx, &tail).await?;
    if is_intact {
        cx.parts.standbys.confirm_own_tail(connections);
    }
    Ok(is_intact)
}

/// Whether the site's cluster has `tail`. It asks all members at once, so that a frozen member causes no delay.
async fn is_in_cluster(cx: &Context, tail: &Tail) -> Result<bool, CallError> {
    let checks = cx
        .copy
        .members
        .iter()
        .map(|member| tail.is_in(member).boxed());
    Ok(select_ok(checks).await?.0)
}

/// Returns the standby in sync if it has not reported yet, and the arbiter's record shows that it has a higher revision than this
/// cluster.
async fn recorded_standby_is_ahead(
    cx: &Context,
    epoch: Epoch,
    consistent: &[String],
) -> Result<Option<String>, CallError> {
    let Some((region, stored)) = cx
        .arbiter
        .recorded_standby(epoch)
        .filter(|(region, _)| !consistent.contains(region))
    else {
        return Ok(None);
    };
    let is_ahead = record::revision(&cx.local.cluster).await? < stored;
    Ok(is_ahead.then_some(region))
}

/// Whether every standby that can have confirmed a write is known to be `consistent`, or is no longer required.
fn has_compared_enough(cx: &Context, since: Instant, consistent: &[String], ahead: usize) -> bool {
    let config = &cx.parts.config;
    let accepts_any = matches!(
        cx.parts.authority.state().authority,
        Authority::Serve {
            required: RequiredStandbys::Any,
            ..
        }
    );
    // No standby is in sync, and an asynchronous home does not wait for one.
    if accepts_any && !config.failover.is_synchronous() {
        return true;
    }
    // If any standby can confirm a write, the first standby to report may not have the latest confirmed write. So wait a while for
    // the others.
    let is_early = consistent.len() + ahead < config.others().count()
        && since.elapsed() < config.timeouts.standby_timeout;
    cx.parts.standbys.include_required(consistent, false) && !(accepts_any && is_early)
}

/// Wraps the home's log for a standby's mirror, and records the checksum of each commit that the standby has not stored yet.
pub(crate) struct ChecksumLog {
    pub(crate) log: Arc<dyn Log>,
    pub(crate) cx: Weak<Context>,
}

#[meridian_macros::async_trait]
impl Log for ChecksumLog {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.log.snapshot().await
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let commits = self.log.follow(from, epoch).await?;
        let cx = self.cx.clone();
        let noted = commits.inspect_ok(move |commits| {
            let Some(cx) = cx.upgrade() else { return };
            // Skip the revisions that the standby already has. The mirror reads them only to compare them, and the home's may
            // differ.
            let mirrored = cx.position();
            let new = commits.iter().filter(|commit| commit.revision > mirrored);
            let checksums: Vec<_> = new
                .map(|commit| (commit.revision, checksum(commit)))
                .collect();
            let stored = &mut *cx.stored.lock();
            stored.trail.trim(mirrored, TAIL_COMMITS);
            stored.trail.extend(checksums);
        });
        Ok(noted.boxed())
    }
}

/// Returns the position that this standby reports to the home: its epoch, its revision and the checksums of its last commits.
pub(crate) fn position(cx: &Context) -> StandbyPosition {
    let mirrored = cx.mirror_position();
    let cannot_take_over = cx.observed.lock().cannot_take_over;
    let has_mismatch = cx.mismatch().is_some();
    let stored = &mut *cx.stored.lock();

    let is_mirrored = mirrored.revision > Revision::ZERO && has_tail(stored, mirrored.revision);
    if !is_mirrored && mirrored.revision > Revision::ZERO {
        cx.position_requests.notify_one();
    }
    let (epoch, tail) = if is_mirrored {
        (mirrored.epoch, stored.trail.tail(mirrored.revision))
    } else {
        stored.read.clone()
    };
    StandbyPosition {
        at: Position {
            epoch,
            revision: tail.revision,
        }
        .into(),
        checksums: tail.checksums,
        // A standby that cannot commit must not count as in sync. A home that only grants leases would see no lag,
        // because grants create no revision, and in synchronous mode they would wait for this standby forever.
        is_usable: is_mirrored && !cx.health.lock().cannot_commit(),
        cannot_take_over,
        has_mismatch,
        ..StandbyPosition::default()
    }
}

fn has_tail(stored: &Stored, revision: Revision) -> bool {
    stored.trail.contains(revision) || stored.read.1.revision == revision
}

/// Reads a standby's position from its cluster whenever the mirror's log does not provide it. Never returns.
pub(crate) async fn track_position(cx: Arc<Context>) {
    loop {
        let mirrored = cx.mirror_position();
        let is_known =
            mirrored.revision > Revision::ZERO && has_tail(&cx.stored.lock(), mirrored.revision);
        if !is_known
            && cx
                .tenure
                .read(|tenure| matches!(tenure.role, Role::Standby(_) | Role::Unknown))
        {
            let read = read_position(&cx, mirrored).await.unwrap_or_default();
            cx.stored
                .lock()
                .set_read(read, mirrored.revision == Revision::ZERO);
            cx.parts.node.mirror_advanced();
            sleep(RETRY_DELAY).await;
        }
        let _ = timeout(READ_INTERVAL, cx.position_requests.notified()).await;
    }
}

async fn read_position(cx: &Context, mut at: Position) -> Result<(Epoch, Tail), CallError> {
    if at.revision == Revision::ZERO {
        let local = cx.read_local().await?;
        // If anyone but a mirror wrote the last revisions, they say nothing about the home. Report an empty cluster then.
        at = match &local.record {
            Some((record, _)) if local.is_mirrored => Position {
                epoch: record.epoch(),
                revision: local.revision,
            },
            Some(_) | None => Position {
                epoch: Epoch::ZERO,
                revision: Revision::new(1),
            },
        };
    }
    let known = cx.stored.lock().read.clone();
    if (known.0, known.1.revision) == (at.epoch, at.revision) {
        Ok(known)
    } else {
        Ok((at.epoch, Tail::read(&cx.copy.cluster, at.revision).await?))
    }
}

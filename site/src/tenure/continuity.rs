//! Keeps a home that has lost revisions from serving (decision 0018).
//!
//! A cluster can come back without its last writes: from a restored disk, or after a power failure with a write
//! cache. A hub therefore serves only after it has compared the cluster with its standbys' positions. After each
//! new connection to etcd, it also compares the cluster with its own log. A home that fails the comparison stops
//! renewing its lease, so that the standby in sync takes over.
//!
//! A home that has continued without the lost revisions does not stop when their standby returns. Its clients have
//! seen later writes by then, and a failover would lose those.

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
        context::{Context, Findings, Stored},
        local_reads,
    },
};

/// How often a comparison that has not passed is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How soon a new connection to etcd is noticed if no call is waiting for that.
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

/// Returns if the cluster has lost revisions, so that all state which refers to them starts again.
async fn check_home(cx: &Context, epoch: Epoch) {
    let standbys = &cx.parts.standbys;
    let failover = cx.parts.config.failover;
    // An asynchronous home without an arbiter promises nothing about its standbys.
    let is_enforced = standbys.exist() && (failover.is_synchronous() || failover.has_arbiter());
    // No standby can be ahead in an epoch that this hub has only just started.
    let is_new = *cx.started_epoch.lock() == Some(epoch);
    // A change of the sites may have replaced the only standby that could confirm the history once more.
    let checked = History::CheckedAt(cx.parts.authority.connections());
    let is_checked = cx.parts.kept_history.lock().take() == Some((epoch, checked));
    let mut doubt = (is_enforced && !is_new && !is_checked).then(Instant::now);
    // The cluster's revision when the doubt ended although some standby had not confirmed its history.
    let mut continued_at = None;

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
        // Without an arbiter, no record says that an earlier hub has continued. A mirror that has seen the other
        // history shows it.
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
                Comparison::Ahead if blocks(&region) => {
                    findings.blocking = Some(region.clone());
                    findings.ahead.push(region);
                }
                Comparison::Ahead => findings.ahead.push(region),
                Comparison::Consistent => consistent.push(region),
            }
        }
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
                    } else if let Ok(revision) = record::revision(&cx.local.cluster).await {
                        (doubt, continued_at) = (None, Some(revision));
                    }
                }
                Ok(None) | Err(_) => {}
            }
        }
        if findings.blocking.is_some() {
            doubt.get_or_insert_with(Instant::now);
        }
        let history = doubt
            .is_none()
            .then_some((epoch, History::CheckedAt(connections)));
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
            // Every waiting call would wake this task.
            (Some(_), false) => sleep(RETRY_DELAY).await,
            (_, true) => sleep(RETRY_DELAY / 10).await,
        }
    }
}

/// Whether etcd still has the end of this hub's log after `connections` connections.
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

/// Asks all members, so that a frozen one delays nothing.
async fn is_in_cluster(cx: &Context, tail: &Tail) -> Result<bool, CallError> {
    let checks = cx
        .copy
        .members
        .iter()
        .map(|member| tail.is_in(member).boxed());
    Ok(select_ok(checks).await?.0)
}

/// Returns the standby in sync if it has not reported, and the arbiter's record shows that it has more.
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
    Ok((record::revision(&cx.local.cluster).await? < stored).then_some(region))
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
    // If any standby can confirm a write, the first to report may not be the one that did.
    let is_early = consistent.len() + ahead < config.others().count()
        && since.elapsed() < config.timeouts.standby_timeout;
    cx.parts.standbys.include_required(consistent, false) && !(accepts_any && is_early)
}

/// The home's log, for the mirror. It notes the checksum of each commit that the standby has not stored yet.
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
            // The mirror also reads revisions that the standby has, to compare them. Those may differ.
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

/// Returns what this site's cluster has stored.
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
        // What anyone but a mirror has written says nothing about the home.
        at = match local.record.filter(|_| local.is_mirrored) {
            Some((record, _)) => Position {
                epoch: record.epoch(),
                revision: local.revision,
            },
            None => Position {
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

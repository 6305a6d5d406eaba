//! Logical mode: copies selected prefixes of the home into any running etcd cluster, optionally under new names.
//!
//! The target cluster, here called the standby, can have its own clients, so revision numbers are not preserved. The mirror stores
//! its position in that cluster as a [`Checkpoint`]. It works in four steps:
//!
//! 1. Claim the checkpoint, which stops any older mirror with the same name.
//! 2. Check that the home still has the checkpoint's revision, and that no other mirror copies the keys back.
//! 3. If there is no usable position, compare a snapshot of the home with the standby, and write the differences.
//! 4. Follow the log. Each transaction combines several revisions, and updates the checkpoint too.
//!
//! The mirror must never touch a client's key outside its target prefixes, and never apply a batch twice. If the home has lost
//! revisions without a failover, the mirror stops instead of deleting keys that only the standby still has.

mod batch;
mod checkpoint;
mod context;
mod copy;
mod flow;
mod loops;
mod rules;
mod writer;

use std::{convert::Infallible, sync::Arc, time::Duration};

use meridian_home::Follower;
use meridian_revlog::LogError;
use meridian_runtime::Backoff;
use tokio::time::MissedTickBehavior;

use self::{
    batch::Batcher,
    context::{Context, History, Stop},
    copy::copy_snapshot,
    writer::Writer,
};
use crate::{
    clusters::{LOG_OPEN_TIMEOUT, Source, Standby},
    leases::keeper::LeaseKeeper,
    retry::Retry,
    status::tracker::{State, StatusTracker},
};

pub use batch::Limits;
pub use checkpoint::{Checkpoint, Phase};
pub use context::{LogicalConfig, LogicalError};
pub use copy::{AffectedKeys, DryRun, dry_run};
pub use flow::Flow;
pub use rules::{Rule, Rules, RulesError};

/// How often to advance the checkpoint past revisions that have no mirrored keys.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// An idle mirror rewrites the checkpoint too, so that its age shows the length of an outage.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(600);
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a logical mirror until an operator has to act. `leases` must have been started with
/// `config.name` as its `logical_name`.
///
/// Cancel safe: the next run continues from the checkpoint.
pub async fn run(
    config: LogicalConfig,
    source: Source,
    standby: Standby,
    leases: Arc<LeaseKeeper>,
    tracker: StatusTracker,
) -> LogicalError {
    let context = Context::new(config, source, standby, tracker);
    let mut writer = None;
    let mut backoff = Retry::with_delays(100, 5000).backoff();
    loop {
        let Err(mut stop) = session(&context, &leases, &mut writer, &mut backoff).await;
        // The outcome of a write in flight must be known before anything else is written.
        if let (Stop::Unavailable(_), Some(writer)) = (&stop, &mut writer) {
            stop = writer.flush().await.err().unwrap_or(stop);
        }
        let reason = match stop {
            Stop::Fatal(error) => {
                context.tracker.set_state(State::Blocked, error.to_string());
                return error;
            }
            Stop::TooLarge(reason) => {
                context.shrink_batches(&reason);
                continue;
            }
            Stop::CheckpointDeleted => {
                writer = None;
                stop.to_string()
            }
            Stop::Unavailable(reason) => reason,
        };
        context.tracker.set_state(State::Waiting, reason);
        backoff.pause().await;
    }
}

async fn session<'a>(
    context: &'a Context,
    leases: &'a LeaseKeeper,
    writer: &mut Option<Writer<'a>>,
    backoff: &mut Backoff,
) -> Result<Infallible, Stop> {
    let writer = match writer {
        Some(writer) => writer,
        None => writer.insert(Writer::claim(context, leases).await?),
    };
    let mut interruption = None;
    loop {
        let home = context.home_header().await?;
        context.check_same_home(&writer.checkpoint, &home)?;
        context.check_not_promoted().await?;
        writer.check_no_loop().await?;
        let max_age = context.max_checkpoint_age().await;
        let copy_reason = match context.check_history(&writer.checkpoint, &home).await? {
            History::Intact => writer.checkpoint.copy_reason(max_age),
            History::NeedsCopy(reason) => Some(reason),
            History::Lost(change) => {
                // Record the loss in the checkpoint, because a compaction can make it undetectable.
                let mut next = writer.checkpoint.clone();
                next.lost = Some(change.clone());
                writer.start(Vec::new(), next);
                writer.flush().await?;
                return Err(context.home_changed(change).into());
            }
        };
        if let Some(reason) = interruption.as_deref().or(copy_reason) {
            tracing::info!(mirror = %context.config.name, reason, "copy started");
            copy_snapshot(context, writer, &home).await?;
            // If an interruption of the log caused this copy, check the home again. It may have been
            // restored during the copy.
            if interruption.take().is_some() {
                continue;
            }
        }
        backoff.reset();
        interruption = Some(follow(context, leases, writer, max_age).await?);
    }
}

/// Follows the log until a new copy is needed, and returns the reason.
///
/// One batch is in flight while the next batch is collected. So an idle mirror sends immediately, and a busy mirror sends large
/// batches.
async fn follow(
    context: &Context,
    leases: &LeaseKeeper,
    writer: &mut Writer<'_>,
    max_age: Duration,
) -> Result<String, Stop> {
    let source = &context.source;
    let tracker = &context.tracker;
    let position = writer.checkpoint.position();
    let epoch = Some(writer.checkpoint.epoch.unwrap_or_default());
    let from = position.revision.next();
    let mut log = match Follower::open(&*source.log, from, epoch, LOG_OPEN_TIMEOUT).await {
        Ok(log) => log,
        Err(error) => return copy_reason_for(error),
    };
    tracker.set_standby_revision(position.revision, writer.revision);
    tracker.set_state(State::Following, "");
    let mut batcher = Batcher::new(
        &context.config.rules,
        context.limits(),
        position,
        &source.trust,
    );
    let heartbeat = (max_age / 4).clamp(CHECKPOINT_INTERVAL, HEARTBEAT_INTERVAL);
    let mut ticks = tokio::time::interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut upstream = writer.checkpoint.upstream.clone();
    // Another mirror may have started during the copy.
    let mut needs_loop_check = true;
    loop {
        // Revisions without mirrored keys count as applied, even without a checkpoint.
        if writer.is_idle() && batcher.is_empty() {
            tracker.set_standby_revision(batcher.position.revision, writer.revision);
        }
        let has_advanced = batcher.position != writer.checkpoint.position();
        let age = writer.committed_at.elapsed();
        let is_due = age >= heartbeat
            || (has_advanced && age >= CHECKPOINT_INTERVAL)
            || upstream != writer.checkpoint.upstream;
        if writer.is_idle() && (is_due || !batcher.is_empty()) {
            let mut next = writer.checkpoint.clone();
            next.upstream.clone_from(&upstream);
            writer.start(batcher.take(&mut next), next);
        }
        tokio::select! {
            result = writer.flush(), if !writer.is_idle() => {
                result?;
                // `at_unix` was set when the write started. If the write was retried through a long
                // outage, the checkpoint is already too old and a copy is needed.
                if let Some(reason) = writer.checkpoint.copy_reason(max_age) {
                    return Ok(reason.to_owned());
                }
            }
            commits = log.next(), if batcher.has_capacity() => match commits {
                Ok(commits) => {
                    if let Some(last) = commits.last() {
                        tracker.set_home_revision(last.revision);
                    }
                    needs_loop_check |= commits.iter().any(loops::changes_other_mirror);
                    batcher.push(commits);
                }
                Err(error) => return writer.flush().await.and(copy_reason_for(error)),
            },
            _ = ticks.tick() => {
                if leases.was_promoted() {
                    context.check_not_promoted().await?;
                }
                if std::mem::take(&mut needs_loop_check) {
                    upstream = loops::check(context).await?;
                }
                batcher.limits = context.limits();
                let is_drained = writer.is_idle() && batcher.is_empty();
                if is_drained && let Err(error) = leases.sweep(batcher.position.revision).await {
                    tracing::debug!(%error, "lease sweep failed");
                }
            }
        }
    }
}

fn copy_reason_for(error: LogError) -> Result<String, Stop> {
    match error {
        LogError::Compacted { .. } | LogError::Diverged { .. } => Ok(error.to_string()),
        error => Err(error.into()),
    }
}

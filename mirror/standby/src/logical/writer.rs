//! Writes the batches of a logical mirror to the standby, one at a time and exactly once.
//!
//! Every transaction also updates the mirror's *checkpoint*, the key that stores its position, and is conditional on the
//! `mod_revision` of the previous checkpoint. That has two effects:
//!
//! - A retry is safe. If an earlier attempt was committed, the condition fails, and the writer finds its own checkpoint.
//! - A newer mirror with the same name takes over by writing the checkpoint once. The older mirror's next write then fails.

use std::mem;

use futures_util::future::BoxFuture;
use meridian_home::cluster::{CheckpointResult, CheckpointedWrite, WriteOp};
use meridian_keyspace::{Record, Revision};
use meridian_runtime::unix_secs;
use tokio::time::{Instant, sleep};

use super::{
    checkpoint::{Checkpoint, FORMAT, Phase},
    context::{Context, LogicalError, Stop, describe_failure},
    loops::{self, PROPAGATION_DELAY},
};
use crate::{clusters::attached_leases, leases::keeper::LeaseKeeper, retry::Failure};

/// A claim is retried, because it fails if the previous mirror writes the checkpoint first.
const CLAIM_ATTEMPTS: usize = 8;

pub(super) struct Writer<'a> {
    context: &'a Context,
    leases: &'a LeaseKeeper,
    /// The last committed checkpoint.
    pub(super) checkpoint: Checkpoint,
    /// The `mod_revision` of that checkpoint on the standby.
    pub(super) revision: Revision,
    pub(super) committed_at: Instant,
    in_flight: Option<BoxFuture<'a, Result<(Checkpoint, Revision), Stop>>>,
}

impl<'a> Writer<'a> {
    /// Becomes the only writer by storing a new writer id in the checkpoint.
    pub(super) async fn claim(context: &'a Context, leases: &'a LeaseKeeper) -> Result<Self, Stop> {
        let rules = &context.config.rules;
        for _ in 0..CLAIM_ATTEMPTS {
            let home = context.home_header().await;
            let stored = context.read_checkpoint(home.as_ref().ok()).await;
            let stored = stored.inspect_err(|_| leases.release_all())?;
            // Keep the copied keys alive, even while the home is down or the mirror is blocked.
            if let Some(stored) = stored.as_ref().map(Checkpoint::read) {
                leases.mark_checked_with_targets(
                    &stored.map_or_else(|_| rules.targets(), |c| c.targets),
                );
            }
            home?;
            let after = stored.as_ref().map_or(Revision::ZERO, Record::mod_revision);
            let (previous, home) = context.validate(stored).await?;
            let mut upstream = loops::check(context).await?;
            // Before its first checkpoint, a mirror checks for loops twice. If it is refused now, the other mirrors never see it,
            // and keep running.
            if previous.is_none() && !upstream.is_empty() {
                sleep(PROPAGATION_DELAY).await;
                upstream = loops::check(context).await?;
            }
            let mut next = Checkpoint {
                upstream,
                format: FORMAT.newest(),
                rules: rules.describe(),
                targets: rules.targets(),
                home_cluster: format!("{:x}", home.cluster_id),
                writer: format!("{:016x}", fastrand::u64(..)),
                sequence: 0,
                ..previous.unwrap_or_default()
            };
            // The write resets the checkpoint's age, so record the need for a copy first.
            let max_age = context.max_checkpoint_age().await;
            if let Some(reason) = next.copy_reason(max_age) {
                tracing::info!(mirror = %context.config.name, reason, "copy needed");
                next.phase = Phase::Copying;
            }
            match write(context, leases, next, after, Vec::new()).await {
                Ok((checkpoint, revision)) => {
                    leases.mark_checked_with_targets(&checkpoint.targets);
                    // A lease without keys may have been classified as foreign. The previous writer
                    // may have attached mirrored keys to it since.
                    leases.recheck_foreign_leases();
                    loops::check_parity(context, revision).await?;
                    return Ok(Self {
                        context,
                        leases,
                        checkpoint,
                        revision,
                        committed_at: Instant::now(),
                        in_flight: None,
                    });
                }
                Err(error) => tracing::debug!(%error, "checkpoint claim failed"),
            }
        }
        let message = "another mirror with this name keeps writing the checkpoint";
        Err(Stop::Unavailable(message.into()))
    }

    /// Checks for a loop after the claim. If several mirrors start together, at least one of them then sees all the others.
    pub(super) async fn check_no_loop(&mut self) -> Result<(), Stop> {
        let upstream = loops::check(self.context).await?;
        if upstream == self.checkpoint.upstream {
            return Ok(());
        }
        let mut next = Checkpoint {
            upstream,
            ..self.checkpoint.clone()
        };
        // The write resets the checkpoint's age, so record the need for a copy first.
        if next
            .copy_reason(self.context.max_checkpoint_age().await)
            .is_some()
        {
            next.phase = Phase::Copying;
        }
        self.start(Vec::new(), next);
        self.flush().await?;
        sleep(PROPAGATION_DELAY).await;
        Err(Stop::Unavailable(
            "the mirrors that write to the home have changed".into(),
        ))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Starts a write. It makes progress only while [`Self::flush`] is polled.
    pub(super) fn start(&mut self, ops: Vec<WriteOp>, mut next: Checkpoint) {
        assert!(self.is_idle(), "only one write may be in flight");
        next.sequence = self.checkpoint.sequence + 1;
        next.standby_revision = self.revision.get();
        let write = write(self.context, self.leases, next, self.revision, ops);
        self.in_flight = Some(Box::pin(write));
    }

    /// Waits for the write in flight, if there is one. Cancel safe.
    pub(super) async fn flush(&mut self) -> Result<(), Stop> {
        let Some(in_flight) = &mut self.in_flight else {
            return Ok(());
        };
        let result = in_flight.await;
        self.in_flight = None;
        (self.checkpoint, self.revision) = result?;
        self.committed_at = Instant::now();
        if self.checkpoint.phase == Phase::Following {
            let mirrored = self.checkpoint.position().revision;
            self.context
                .tracker
                .set_standby_revision(mirrored, self.revision);
        }
        Ok(())
    }
}

/// Retries a write until its outcome is known. Returns the checkpoint and its `mod_revision`.
async fn write(
    context: &Context,
    leases: &LeaseKeeper,
    mut next: Checkpoint,
    after: Revision,
    ops: Vec<WriteOp>,
) -> Result<(Checkpoint, Revision), Stop> {
    next.at_unix = unix_secs();
    let ids = attached_leases(&ops);
    let bytes = ops.iter().map(WriteOp::bytes).sum();
    let request = CheckpointedWrite {
        checkpoint: context.checkpoint_key.clone(),
        after,
        value: next.encode().into(),
        ops,
    };
    let attempt = async |is_retry| {
        // etcd reports its own timeouts as errors, so the failed attempt may have been committed.
        if is_retry {
            let (_, stored) = context.standby.get(&request.checkpoint).await?;
            if stored.as_ref().map_or(Revision::ZERO, Record::mod_revision) != after {
                return Ok(resolve_conflict(context, &next, stored));
            }
        }
        if !ids.is_empty() {
            leases.ensure(&ids).await?;
        }
        match context.standby.write_checkpointed(&request).await {
            Ok(CheckpointResult::Committed(header)) => Ok(Ok(header.revision)),
            Ok(CheckpointResult::Conflict { found, .. }) => {
                Ok(resolve_conflict(context, &next, found))
            }
            Err(error) => match Failure::of(&error) {
                Failure::TooLarge if request.ops.len() > 1 => {
                    Ok(Err(Stop::TooLarge(describe_failure(&error, bytes).1)))
                }
                Failure::LeaseMissing => {
                    ids.iter().for_each(|id| leases.invalidate(*id));
                    Err(error)
                }
                _ => Err(error),
            },
        }
    };
    let mut is_retry = false;
    let call = || attempt(mem::replace(&mut is_retry, true));
    let revision = context.retry(next.phase, bytes, call).await?;
    metrics::counter!(crate::metrics::LOGICAL_TRANSACTIONS).increment(1);
    metrics::counter!(crate::metrics::LOGICAL_OPERATIONS).increment(request.ops.len() as u64);
    Ok((next, revision))
}

/// Handles a checkpoint that has changed on the standby. Succeeds if an earlier attempt to write `sent` made that change.
fn resolve_conflict(
    context: &Context,
    sent: &Checkpoint,
    stored: Option<Record>,
) -> Result<Revision, Stop> {
    let revision = stored.as_ref().map_or(Revision::ZERO, Record::mod_revision);
    let stored = context.parse_checkpoint(stored.as_ref())?;
    if stored.as_ref() == Some(sent) {
        return Ok(revision);
    }
    Err(Stop::Fatal(LogicalError::TakenOver {
        name: context.config.name.clone(),
        writer: stored.ok_or(Stop::CheckpointDeleted)?.writer,
        revision,
    }))
}

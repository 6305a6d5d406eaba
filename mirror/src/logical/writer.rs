//! The seat of the one writer: folds go out one at a time, each after the one before it.
//!
//! Invariant: [`Seat::checkpoint`] is committed on the standby, at [`Seat::at`]; a fold is sent
//! again only after a linearizable read has shown that it is not there, and then with the same
//! compare, so that it is there once. Who holds the seat is decided by the standby.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use futures_util::future::BoxFuture;
use meridian_home::{
    CallError,
    cluster::{CheckpointedWrite, WriteOp, CheckpointResult},
};
use meridian_keyspace::{LeaseId, Record, Revision};
use meridian_runtime::Backoff;

use super::{
    Checkpoint, Context, Ground, LogicalError, Phase, Stop,
    trouble::{self, Trouble},
};
use crate::status::State;

/// Pauses between attempts: an election takes a second or so.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// What became of a fold that was written until the outcome was sure.
pub(super) enum Outcome {
    /// It is there, with this mod_revision of the checkpoint.
    Written(Revision),
    /// The checkpoint is another's, or gone.
    Lost(Option<Record>),
    /// It is larger than the standby takes, and could be smaller.
    TooLarge(String),
}

/// The seat.
pub(super) struct Seat {
    context: Arc<Context>,
    /// As committed.
    pub(super) checkpoint: Checkpoint,
    /// Its mod_revision.
    pub(super) at: Revision,
    /// When it was committed, on this machine's monotonic clock.
    pub(super) since: Instant,
    in_flight: Option<BoxFuture<'static, Result<(Checkpoint, Revision), Stop>>>,
}

impl Seat {
    /// With this checkpoint committed.
    pub(super) fn new(context: Arc<Context>, checkpoint: Checkpoint, at: Revision) -> Self {
        Self {
            context,
            checkpoint,
            at,
            since: Instant::now(),
            in_flight: None,
        }
    }

    /// Whether a fold may be started.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Starts a fold; the checkpoint's bookkeeping (writer, count, time, revision) is done here.
    pub(super) fn start(&mut self, ops: Vec<WriteOp>, mut next: Checkpoint) {
        assert!(self.is_idle(), "one fold is in flight at a time");
        next.fold = self.checkpoint.fold + 1;
        next.standby_revision = self.at.get();
        next.writer.clone_from(&self.context.writer);
        next.at_unix = unix_now();
        let (context, after) = (self.context.clone(), self.at);
        self.in_flight = Some(Box::pin(async move {
            match write(&context, &next, after, ops).await {
                Outcome::Written(at) => Ok((next, at)),
                Outcome::Lost(found) => Err(lost(&context, found)),
                Outcome::TooLarge(told) => Err(Stop::TooLarge(told)),
            }
        }));
    }

    /// Waits for the fold in flight; for ever when there is none. Cancel-safe.
    pub(super) async fn done(&mut self) -> Result<(), Stop> {
        let Some(in_flight) = &mut self.in_flight else {
            return std::future::pending().await;
        };
        let outcome = in_flight.await;
        self.in_flight = None;
        let (checkpoint, at) = outcome?;
        self.since = Instant::now();
        (self.checkpoint, self.at) = (checkpoint, at);
        if self.checkpoint.phase == Phase::Following {
            let mirrored = Revision::new(self.checkpoint.home_revision);
            self.context.board.set_standby_revision(mirrored, at);
        }
        Ok(())
    }

    /// Waits until nothing is in flight.
    pub(super) async fn settle(&mut self) -> Result<(), Stop> {
        match self.is_idle() {
            true => Ok(()),
            false => self.done().await,
        }
    }
}

/// Writes a fold, until it is sure what became of it.
pub(super) async fn write(
    context: &Context,
    next: &Checkpoint,
    after: Revision,
    ops: Vec<WriteOp>,
) -> Outcome {
    let leases = leases_of(&ops);
    let fold = CheckpointedWrite {
        checkpoint: context.key.clone(),
        after,
        value: next.value().into(),
        ops,
    };
    let mut patience = Patience::new(context, next.phase);
    loop {
        let error = match try_once(context, &fold, &leases).await {
            Ok(CheckpointResult::Committed(facts)) => {
                patience.over();
                count(&fold);
                return Outcome::Written(facts.revision);
            }
            // The checkpoint moved on: by this fold, if an attempt before was said to have failed.
            Ok(CheckpointResult::Conflict { found, .. }) => {
                patience.over();
                return judge(context, next, found);
            }
            Err(error) => error,
        };
        let request_bytes = fold.ops.iter().map(WriteOp::bytes).sum();
        let trouble = Trouble::of(&error, request_bytes);
        match &trouble {
            Trouble::LeaseGone => leases.iter().for_each(|id| context.leases.forget(*id)),
            Trouble::TooLarge(told) if fold.ops.len() > 1 => {
                return Outcome::TooLarge(told.clone());
            }
            Trouble::TooLarge(_) | Trouble::Blocked(_) | Trouble::Away(_) => {}
        }
        patience.pause(&trouble).await;
        if trouble::is_open(&error) {
            let found = context.persist(next.phase, || context.checkpoint()).await;
            if found.as_ref().map_or(Revision::ZERO, Record::mod_revision) != after {
                patience.over();
                return judge(context, next, found);
            }
        }
    }
}

async fn try_once(context: &Context, fold: &CheckpointedWrite, leases: &[LeaseId]) -> Result<CheckpointResult, CallError> {
    if !leases.is_empty() {
        context.leases.ensure(leases).await?;
    }
    context.standby.cluster.write_checkpointed(fold).await
}

/// Whether the checkpoint found is the one that this very fold wrote.
fn judge(context: &Context, next: &Checkpoint, found: Option<Record>) -> Outcome {
    let is_ours = found.as_ref().is_some_and(|record| {
        Checkpoint::read(record).is_ok_and(|c| c.writer == context.writer && c.fold == next.fold)
    });
    match found {
        Some(record) if is_ours => Outcome::Written(record.mod_revision()),
        found => {
            context.board.refused(1);
            Outcome::Lost(found)
        }
    }
}

fn lost(context: &Context, found: Option<Record>) -> Stop {
    let Some(record) = found.filter(|record| !Checkpoint::is_malformed(record)) else {
        return Stop::Gone;
    };
    let name = context.config.name.clone();
    let refused = match Checkpoint::read(&record) {
        Ok(checkpoint) => LogicalError::TakenOver {
            name,
            writer: checkpoint.writer,
            revision: record.mod_revision(),
        },
        Err(error) => LogicalError::Checkpoint { name, error },
    };
    Stop::Refused(refused)
}

fn leases_of(ops: &[WriteOp]) -> Vec<LeaseId> {
    let lease = |op: &WriteOp| match op {
        WriteOp::Put { lease, .. } if !lease.is_none() => Some(*lease),
        WriteOp::Put { .. } | WriteOp::Delete { .. } | WriteOp::DeleteRange { .. } => None,
    };
    let distinct: BTreeSet<LeaseId> = ops.iter().filter_map(lease).collect();
    distinct.into_iter().collect()
}

/// Says what [`count`] counts.
pub(super) fn describe_metrics() {
    metrics::describe_counter!(
        "meridian_mirror_folds_total",
        "Txns by which a logical mirror wrote"
    );
    metrics::describe_counter!(
        "meridian_mirror_fold_operations_total",
        "Puts and deletes in those Txns"
    );
}

fn count(fold: &CheckpointedWrite) {
    metrics::counter!("meridian_mirror_folds_total").increment(1);
    metrics::counter!("meridian_mirror_fold_operations_total").increment(fold.ops.len() as u64);
}

/// Pauses between attempts, and what the board shows meanwhile.
pub(super) struct Patience<'a> {
    ground: &'a Ground,
    phase: Phase,
    backoff: Backoff,
    is_shown: bool,
}

impl<'a> Patience<'a> {
    /// Of something done in this phase.
    pub(super) fn new(ground: &'a Ground, phase: Phase) -> Self {
        Self {
            ground,
            phase,
            backoff: Backoff::new(PAUSE_FIRST, PAUSE_MAX),
            is_shown: false,
        }
    }

    /// Shows the trouble and waits a little.
    pub(super) async fn pause(&mut self, trouble: &Trouble) {
        let (state, reason) = trouble.state();
        self.ground.board.set_state(state, reason);
        self.is_shown = true;
        self.backoff.pause().await;
    }

    /// It worked.
    pub(super) fn over(&mut self) {
        if !std::mem::take(&mut self.is_shown) {
            return;
        }
        match self.phase {
            Phase::Copying => self.ground.board.set_state(State::Copying, ""),
            Phase::Following => self.ground.board.set_state(State::Following, ""),
        }
    }
}

/// Seconds since 1970 on this machine's clock.
pub(super) fn unix_now() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}

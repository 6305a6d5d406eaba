//! The copy: brings the standby to a snapshot of the home by comparing, deletes included.
//!
//! Used for the first copy, after a copy that was broken off, and when the log does not reach back
//! to the checkpoint. Invariant: until the last fold the checkpoint says that a copy is under way;
//! keys that are equal already are not written again.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use futures_util::StreamExt;
use meridian_home::{ResponseHeader, cluster::WriteOp};
use meridian_keyspace::Record;
use meridian_revlog::LogSnapshot;
use meridian_revlog::topology::Trust;

use super::{
    Checkpoint, Context, Limits, Phase, Stop, compare::Planned, history, walk::walk, writer::Seat,
};
use crate::status::State;

/// Copies; when it returns, the checkpoint says `following`.
pub(super) async fn run(context: &Arc<Context>, seat: &mut Seat, home: &ResponseHeader) -> Result<(), Stop> {
    context.board.set_state(State::Copying, "");
    let snapshot = context.source.log.snapshot().await;
    let snapshot = snapshot.map_err(|error| Stop::Later(format!("no snapshot: {error}")))?;
    context.board.set_home_revision(snapshot.revision);
    // Asked at once: a home that is restored meanwhile may come to have another one there.
    let commit = history::commit_at(context, snapshot.revision, None).await?;
    let mut next = Checkpoint {
        home_revision: snapshot.revision.get(),
        part: 0,
        keys: 0,
        phase: Phase::Copying,
        home_cluster: format!("{:x}", home.cluster_id),
        commit,
        ..seat.checkpoint.clone()
    };
    let keys_total = snapshot.keys_total;
    let (snapshot, epoch) = with_epoch(snapshot, context.source.trust.clone());
    let mut steps = walk(context.ground.clone(), snapshot);
    let mut batch = Batch::new(context.limits());
    let mut is_over = false;
    while !is_over || !batch.is_empty() || !seat.is_idle() {
        if seat.is_idle() && !batch.is_empty() {
            seat.start(batch.take(), next.clone());
        }
        tokio::select! {
            done = seat.done() => {
                done?;
                let told = format!("{} keys of up to {keys_total} are there", next.keys);
                context.board.set_state(State::Copying, told);
            }
            step = steps.next(), if !is_over && batch.has_room() => match step {
                Some(step) => next.keys += batch.add(step?),
                None => is_over = true,
            }
        }
    }
    next.epoch = Some(epoch.load(Ordering::Relaxed));
    next.phase = Phase::Following;
    seat.start(Vec::new(), next);
    seat.done().await
}

/// The snapshot, and the epoch that it is of once all its pages were read: the record of it is a key in
/// it.
fn with_epoch(mut snapshot: LogSnapshot, trust: Trust) -> (LogSnapshot, Arc<AtomicU64>) {
    let epoch = Arc::new(AtomicU64::default());
    let seen = epoch.clone();
    let look = move |page: &Result<Vec<Record>, _>| {
        let told = page
            .as_ref()
            .ok()
            .and_then(|page| history::epoch_in(page, &trust));
        told.into_iter()
            .for_each(|epoch| seen.store(epoch, Ordering::Relaxed));
    };
    snapshot.pages = snapshot.pages.inspect(look).boxed();
    (snapshot, epoch)
}

/// Planned operations that are not written yet.
struct Batch {
    limits: Limits,
    ops: VecDeque<WriteOp>,
    bytes: usize,
}

impl Batch {
    fn new(limits: Limits) -> Self {
        Self {
            limits,
            ops: VecDeque::new(),
            bytes: 0,
        }
    }

    fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    fn has_room(&self) -> bool {
        self.ops.len() < self.limits.ops && self.bytes < self.limits.bytes
    }

    /// Adds what is to be written; how many keys of the home were met.
    fn add(&mut self, plan: Vec<Planned>) -> i64 {
        let mut met = 0;
        for step in plan {
            met += i64::from(!matches!(step, Planned::Delete(_)));
            match step {
                Planned::Equal => {}
                Planned::Create(op) | Planned::Change(op) | Planned::Delete(op) => {
                    self.bytes += op.bytes();
                    self.ops.push_back(op);
                }
            }
        }
        met
    }

    /// As much as one fold holds, one operation at least.
    fn take(&mut self) -> Vec<WriteOp> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while let Some(op) = self.ops.front() {
            let is_over = bytes + op.bytes() > self.limits.bytes;
            if !taken.is_empty() && (is_over || taken.len() == self.limits.ops) {
                break;
            }
            bytes += op.bytes();
            taken.extend(self.ops.pop_front());
        }
        self.bytes -= bytes;
        taken
    }
}

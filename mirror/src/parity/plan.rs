//! Turns revisions into guarded transactions, and groups those into pipelined batches.
//!
//! etcd handles each request in its own goroutine, so pipelined requests reach raft slightly out of
//! order. A transaction that overtakes its predecessor fails its guard, and then so do all later
//! ones. Each transaction therefore carries the previous revisions as alternatives, and applies
//! whichever is next (decision 0008). Raft proposals keep their order and need no alternatives
//! (decision 0011).

use std::{
    collections::{BTreeSet, HashSet, VecDeque},
    mem,
};

use bytes::Bytes;
use meridian_home::{
    CallError,
    cluster::{Cluster, Step, WRITE_OPS_MAX, WriteOp},
};
use meridian_keyspace::{Commit, KeyRange, LeaseId, Record, Revision};

use super::guard::{Guard, unbounded_deletes};
use crate::{
    clusters::{attached_leases, put_op, replay_op},
    reserved::GUARD,
};

/// Transactions per batch. etcd commits a large batch with few disk writes, but more work is wasted
/// if the batch fails.
pub(super) const BATCH_WIDTH_MAX: usize = 64;

/// In a batch this small, at least half of the transactions succeed, however they are reordered.
const BATCH_WIDTH_MIN: usize = 4;
const BATCH_BYTES: usize = 1 << 20;

/// Revisions per batch of raft proposals. Beyond this, the standby's commits limit the speed.
pub(super) const PROPOSALS_MAX: usize = 512;
const ALTERNATIVES_MAX: usize = 2;

/// Shorter runs of deletes are not worth a count request.
const COALESCE_RUN_MIN: usize = 16;

/// Maximum number of count requests for one revision.
const COALESCE_COUNTS_MAX: usize = 512;

/// A revision that is ready to send. Its operations are in the home's order, followed by the guard.
pub(crate) struct PlannedRevision {
    pub(crate) revision: Revision,
    pub(crate) step: Step,
    /// The guard after this revision.
    pub(crate) after: Guard,
    pub(super) bytes: usize,
    /// These must exist on the standby before the revision is sent.
    pub(super) leases: Vec<LeaseId>,
    /// Whether it writes a key twice. That needs nested transactions, so it is sent on its own.
    repeats_key: bool,
}

impl PlannedRevision {
    pub(crate) fn new(commit: &Commit, before: &Guard) -> Self {
        let (records, mut keys) = (&commit.records, HashSet::new());
        let (expect, after) = (before.conditions(), before.after(commit));
        let mut ops = replay_ops(records);
        write_guard(&mut ops, after.mod_revision != Revision::ZERO);
        Self {
            revision: commit.revision,
            bytes: ops.iter().map(WriteOp::bytes).sum(),
            leases: attached_leases(&ops),
            step: Step { expect, ops },
            after,
            repeats_key: records.len() > 1 && !records.iter().all(|r| keys.insert(r.key())),
        }
    }

    /// The peer port does not validate requests, so a proposal must be well within etcd's limits.
    fn can_be_proposed(&self) -> bool {
        !self.repeats_key && self.step.ops.len() <= 64 && self.bytes <= 256 << 10
    }

    /// Only small revisions qualify. Repeating a large one in other transactions costs more than
    /// resending it.
    fn can_be_alternative(&self) -> bool {
        !self.repeats_key && self.step.ops.len() <= 8 && self.bytes <= 4 << 10
    }

    /// Returns whether `inner` can be nested in this revision's else branch. etcd reports a
    /// duplicate key if `inner` puts a key that this revision deletes.
    fn can_enclose(&self, inner: &Self) -> bool {
        let puts = || inner.step.ops.iter().filter(|op| is_put(op));
        let mut deletes = self.step.ops.iter().filter(|op| !is_put(op));
        deletes.all(|delete| puts().all(|put| put.key() != delete.key()))
    }

    /// Shrinks an oversized revision by replacing runs of deletes with range deletes.
    ///
    /// The standby must be at the previous revision, with nothing in flight. If it then has exactly
    /// as many keys in a run's range as the run deletes, they are the same keys.
    pub(super) async fn coalesce_deletes(&mut self, standby: &Cluster) -> Result<(), CallError> {
        let ops = &self.step.ops;
        if ops.len() <= WRITE_OPS_MAX && self.bytes <= BATCH_BYTES {
            return Ok(());
        }
        let puts: BTreeSet<&Bytes> = ops
            .iter()
            .filter(|op| is_put(op))
            .map(WriteOp::key)
            .collect();
        let mut runs: Vec<&[WriteOp]> = ops.chunk_by(continues_run).rev().collect();
        let (mut coalesced, mut counts) = (Vec::new(), 0);
        while let Some(run) = runs.pop() {
            if run.len() < COALESCE_RUN_MIN || counts == COALESCE_COUNTS_MAX {
                coalesced.extend_from_slice(run);
                continue;
            }
            let key = run[0].key().clone();
            let end = Bytes::from([&run[run.len() - 1].key()[..], &[0]].concat());
            // etcd rejects a transaction that puts a key inside a range that it deletes.
            if puts.range::<&Bytes, _>(&key..&end).next().is_none() {
                counts += 1;
                let range = KeyRange::from_wire(&key, &end);
                if standby.count(&range, None).await? == run.len() as i64 {
                    coalesced.push(WriteOp::DeleteRange { key, end });
                    continue;
                }
            }
            let (left, right) = run.split_at(run.len() / 2);
            runs.extend([right, left]);
        }
        self.bytes = coalesced.iter().map(WriteOp::bytes).sum();
        self.step.ops = coalesced;
        Ok(())
    }
}

fn is_put(op: &WriteOp) -> bool {
    matches!(op, WriteOp::Put { .. })
}

/// A run consists of deletes in ascending key order, and its range must not include the guard.
fn continues_run(previous: &WriteOp, next: &WriteOp) -> bool {
    let (WriteOp::Delete { key: low }, WriteOp::Delete { key: high }) = (previous, next) else {
        return false;
    };
    low < high && !(&low[..]..=&high[..]).contains(&GUARD)
}

/// Returns the operations that replay `records`. A delete without an upper bound stays a range
/// delete. It is the only kind of delete after which etcd lets the same transaction put the key.
///
/// If that range includes the guard, later puts get a sub-revision one higher than at the home.
/// The clusters' `HashKV` results then differ until those keys are written again.
fn replay_ops(records: &[Record]) -> Vec<WriteOp> {
    let unbounded = unbounded_deletes(records);
    let mut ops = Vec::with_capacity(records.len() + 1);
    let mut records = records.iter().enumerate().peekable();
    while let Some((index, mut record)) = records.next() {
        let key = record.key().to_vec();
        if !unbounded.contains(&index) {
            ops.push(replay_op(key, record));
            continue;
        }
        let (key, end) = (key.into(), Bytes::from_static(&[0]));
        ops.push(WriteOp::DeleteRange { key, end });
        // Skip the other keys that this delete removed.
        while let Some((_, next)) =
            records.next_if(|(_, next)| next.is_tombstone() && next.key() > record.key())
        {
            record = next;
        }
    }
    ops
}

/// Makes `ops` put the guard (if `puts`) or delete it, exactly once. If the home's revision already
/// contains that operation, it stays in its position, so that `verify --hashkv` finds equal
/// histories.
fn write_guard(ops: &mut Vec<WriteOp>, puts: bool) {
    // A range delete can remove the guard after the home's put.
    let may_keep = !ops
        .iter()
        .any(|op| matches!(op, WriteOp::DeleteRange { .. }));
    let mut is_written = false;
    ops.retain(|op| match op {
        WriteOp::Put { key, .. } | WriteOp::Delete { key } if key == GUARD => {
            may_keep && is_put(op) == puts && !mem::replace(&mut is_written, true)
        }
        WriteOp::Put { .. } | WriteOp::Delete { .. } | WriteOp::DeleteRange { .. } => true,
    });
    match (is_written, puts) {
        (true, _) => {}
        (false, true) => ops.push(put_op(GUARD, "")),
        (false, false) => ops.push(WriteOp::Delete { key: GUARD.into() }),
    }
}

/// Returns the next batch. Each transaction is a list of alternatives, outermost first.
pub(super) fn next_batch(
    queue: &VecDeque<PlannedRevision>,
    width: usize,
) -> Vec<Vec<&PlannedRevision>> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for (index, planned) in queue.iter().enumerate().take(width) {
        let mut txn = vec![planned];
        for earlier in queue.range(..index).rev().take(ALTERNATIVES_MAX) {
            if !planned.can_be_alternative() || !earlier.can_be_alternative() {
                break;
            } else if txn.iter().all(|outer| outer.can_enclose(earlier)) {
                txn.push(earlier);
            } else if txn.iter().all(|inner| earlier.can_enclose(inner)) {
                txn.insert(0, earlier);
            } else {
                break;
            }
        }
        bytes += txn.iter().map(|planned| planned.bytes).sum::<usize>();
        if bytes > BATCH_BYTES && index > 0 {
            break;
        }
        batch.push(txn);
    }
    batch
}

/// Adapts the batch width. A standby that is short of CPU reorders more, and a refused transaction
/// costs it as much as an applied one.
pub(super) fn next_width(width: usize, applied: usize, refused: usize) -> usize {
    match (applied * 100).checked_div(applied + refused) {
        Some(..25) => BATCH_WIDTH_MIN.max(width / 2),
        Some(25..40) => width,
        _ => BATCH_WIDTH_MAX.min(width * 2),
    }
}

/// Returns how many revisions at the front of `queue` can be sent as raft proposals.
pub(super) fn proposable_count(queue: &VecDeque<PlannedRevision>) -> usize {
    let mut bytes = 0;
    let fits = |planned: &&PlannedRevision| {
        bytes += planned.bytes;
        bytes <= BATCH_BYTES && planned.can_be_proposed()
    };
    queue.iter().take(PROPOSALS_MAX).take_while(fits).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{commit, parse_commit, put_record};

    fn plan(commit: Commit) -> PlannedRevision {
        PlannedRevision::new(&commit, &Guard::default())
    }

    #[test]
    fn operations_keep_their_order_and_write_the_guard_once() {
        for (written, expected) in [
            ("+b -a +c", "+b -a +c +G"),
            ("+G +a", "+G +a"),
            ("+a +b -a", "+a +b -a +G"),
            ("-a -b -c +d +b", "-a -b.. +d +b +G"),
            ("-c -d -a +c -c", "-c.. -a +c -c +G"),
        ] {
            let guard = str::from_utf8(GUARD).unwrap();
            let planned = plan(parse_commit(5, &written.replace('G', guard)));
            let ops = planned.step.ops.iter().map(|op| match op {
                WriteOp::Put { key, .. } => format!("+{}", key.escape_ascii()),
                WriteOp::Delete { key } => format!("-{}", key.escape_ascii()),
                WriteOp::DeleteRange { key, .. } => format!("-{}..", key.escape_ascii()),
            });
            assert_eq!(Vec::from_iter(ops).join(" ").replace(guard, "G"), expected);
        }
    }

    #[test]
    fn alternatives_are_nested_in_an_order_that_etcd_accepts() {
        let last_txn = |commits: &[&str]| -> Vec<i64> {
            let commits = (1..).zip(commits).map(|(n, ops)| parse_commit(n, ops));
            let queue = commits.map(plan).collect();
            let txn = next_batch(&queue, BATCH_WIDTH_MAX).pop().unwrap();
            txn.iter().map(|planned| planned.revision.get()).collect()
        };
        assert_eq!(last_txn(&["+k", "+k", "+k", "+k"]), [4, 3, 2]);
        assert_eq!(last_txn(&["+k", "-k"]), [1, 2]);
        assert_eq!(last_txn(&["-k", "+k"]), [2, 1]);
        assert_eq!(last_txn(&["+a -b", "-a +b"]), [2]);
        assert_eq!(last_txn(&["+a +b +c +d +e +f +g +h", "+k", "+l"]), [3, 2]);
        assert_eq!(last_txn(&["+k", "+k -k"]), [2]);
        assert_eq!(last_txn(&["+k", "+k -k", "+k"]), [3]);
    }

    #[test]
    fn batch_is_limited_in_transactions_and_bytes() {
        for (revisions, bytes, expected) in [(500, 10, 64), (10, 300 << 10, 3), (3, 2 << 20, 1)] {
            let put = |n| plan(commit(n, vec![put_record("k", &vec![0; bytes], n)]));
            let queue = (1..=revisions).map(put).collect();
            assert_eq!(next_batch(&queue, BATCH_WIDTH_MAX).len(), expected);
        }
    }

    #[test]
    fn run_of_deletes_ascends_and_never_spans_the_guard() {
        let ops = replay_ops(&parse_commit(2, "-b -a -c +d -e -y -z").records);
        let runs: Vec<_> = ops.chunk_by(continues_run).map(<[_]>::len).collect();
        assert_eq!(runs, [1, 2, 1, 1, 2]);
    }
}

//! Turns the home's revisions into transactions for the standby, and groups those into pipelined batches. It has no I/O.
//!
//! Each transaction compares and updates the *guard*, a reserved key, so that it applies only directly after its predecessor.
//!
//! etcd handles each request in its own goroutine, so pipelined requests reach raft slightly out of order. A transaction that
//! overtakes its predecessor fails its guard, and then all later transactions fail too. Each transaction therefore carries the
//! previous revisions as *alternatives* in its else branch, and applies whichever revision is next (decision 0008).
//!
//! The mirror can also send revisions to etcd's peer port as raft *proposals*. Those keep their order, and need no alternatives
//! (decision 0011).

use std::{
    collections::{HashSet, VecDeque},
    mem,
};

use meridian_home::cluster::{Step, WriteOp};
use meridian_keyspace::{Commit, LeaseId, Record, Revision};

use super::{
    guard::{Guard, offset_in, unbounded_deletes},
    shrink::UNBOUNDED,
};
use crate::{
    clusters::{attached_leases, put_op, replay_op},
    reserved::GUARD,
};

/// Transactions per batch. etcd commits a large batch with few disk writes, but more work is wasted
/// if the batch fails.
pub(super) const BATCH_WIDTH_MAX: usize = 64;

/// The smallest batch. At least half of its transactions succeed, however they are reordered.
const BATCH_WIDTH_MIN: usize = 4;
const BATCH_BYTES: usize = 1 << 20;

/// Revisions per batch of raft proposals. Beyond this, the standby's commits limit the speed.
pub(super) const PROPOSALS_MAX: usize = 512;
const ALTERNATIVES_MAX: usize = 2;

/// A revision that is ready to send. Its operations are in the home's order, followed by the guard.
pub(crate) struct PlannedRevision {
    pub(crate) revision: Revision,
    pub(super) commit: Commit,
    pub(crate) step: Step,
    pub(super) is_shrunk: bool,
    /// The guard after this revision.
    pub(crate) after: Guard,
    pub(super) bytes: usize,
    /// The leases that must exist on the standby before the revision is sent.
    pub(super) leases: Vec<LeaseId>,
    /// Whether the revision writes a key twice. That needs nested transactions, so the revision is sent on its own.
    repeats_key: bool,
}

impl PlannedRevision {
    pub(crate) fn new(commit: &Commit, before: &Guard) -> Self {
        let records = &commit.records;
        let mut keys = HashSet::new();
        let expect = before.conditions();
        let after = before.after(commit);
        let mut ops = replay_ops(records);
        write_guard(&mut ops, &after);
        Self {
            revision: commit.revision,
            bytes: ops.iter().map(WriteOp::bytes).sum(),
            leases: attached_leases(&ops),
            commit: commit.clone(),
            step: Step { expect, ops },
            is_shrunk: false,
            after,
            repeats_key: records.len() > 1 && !records.iter().all(|r| keys.insert(r.key())),
        }
    }

    /// Whether the revision may be sent as a raft proposal. The peer port does not validate requests, so a proposal must be well
    /// within etcd's limits.
    fn can_be_proposed(&self) -> bool {
        !self.repeats_key && self.step.ops.len() <= 64 && self.bytes <= 256 << 10
    }

    /// Whether the revision may be repeated in other transactions. Only small revisions qualify, because repeating a large revision
    /// costs more than resending it after a failure.
    fn can_be_alternative(&self) -> bool {
        !self.repeats_key && !self.is_shrunk && self.step.ops.len() <= 8 && self.bytes <= 4 << 10
    }

    /// Returns whether `inner` can be nested in this revision's else branch. etcd reports a
    /// duplicate key if `inner` puts a key that this revision deletes.
    fn can_enclose(&self, inner: &Self) -> bool {
        let puts = || inner.step.ops.iter().filter(|op| is_put(op));
        let mut deletes = self.step.ops.iter().filter(|op| !is_put(op));
        deletes.all(|delete| puts().all(|put| put.key() != delete.key()))
    }

    /// Returns whether the revision should be shrunk before it is sent for the first time.
    pub(super) fn is_large(&self) -> bool {
        self.bytes > BATCH_BYTES && self.commit.records.len() > 1
    }

    /// Replaces the operations with the result of [`shrink`](super::shrink::shrink). That can change [`Self::after`].
    pub(super) fn set_shrunk(&mut self, mut ops: Vec<WriteOp>) {
        let removes_guard = |op: &WriteOp| matches!(op, WriteOp::DeleteRange { key, end } if **key <= *GUARD && *end == UNBOUNDED);
        if self.after.version > 1 && ops.iter().any(removes_guard) {
            // The range delete removes the guard, so its version restarts. The offset shows that to another mirror, which may not
            // have shrunk this revision.
            let after = &mut self.after;
            (after.version, after.offset, after.is_inherited) = (1, self.revision.get() - 1, false);
        }
        write_guard(&mut ops, &self.after);
        self.bytes = ops.iter().map(WriteOp::bytes).sum();
        (self.step.ops, self.is_shrunk) = (ops, true);
    }
}

fn is_put(op: &WriteOp) -> bool {
    matches!(op, WriteOp::Put { .. })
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
        let key = key.into();
        let end = UNBOUNDED;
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

/// Makes `ops` put or delete the guard as `after` requires, exactly once. If the home's revision already
/// contains that operation, it stays in its position.
fn write_guard(ops: &mut Vec<WriteOp>, after: &Guard) {
    let puts = after.mod_revision != Revision::ZERO;
    // A range delete can remove the guard after the home's put.
    let may_keep = !ops
        .iter()
        .any(|op| matches!(op, WriteOp::DeleteRange { .. }));
    let mut is_written = false;
    ops.retain(|op| match op {
        WriteOp::Put { key, value, .. } if key == GUARD && offset_in(value) != after.offset => {
            false
        }
        WriteOp::Put { key, .. } | WriteOp::Delete { key } if key == GUARD => {
            may_keep && is_put(op) == puts && !mem::replace(&mut is_written, true)
        }
        WriteOp::Put { .. }
        | WriteOp::Update { .. }
        | WriteOp::Delete { .. }
        | WriteOp::DeleteRange { .. } => true,
    });
    match (is_written, puts) {
        (true, _) => {}
        (false, true) => ops.push(put_op(GUARD, after.offset_value().unwrap_or_default())),
        (false, false) => ops.push(WriteOp::Delete { key: GUARD.into() }),
    }
}

/// Returns the next batch. Each transaction is a list of alternatives, outermost first.
pub(super) fn next_batch(
    queue: &VecDeque<PlannedRevision>,
    width: usize,
) -> Vec<Vec<&PlannedRevision>> {
    let mut batch = Vec::new();
    let mut bytes = 0;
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

/// Returns the number of transactions for the next batch, given how many were applied and refused in the last batch.
///
/// A standby that is short of CPU reorders more requests, and refused transactions add to its load. So the batch shrinks when most
/// of it was refused.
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
                WriteOp::Put { key, .. } | WriteOp::Update { key, .. } => {
                    format!("+{}", key.escape_ascii())
                }
                WriteOp::Delete { key } => format!("-{}", key.escape_ascii()),
                WriteOp::DeleteRange { key, .. } => format!("-{}..", key.escape_ascii()),
            });
            assert_eq!(
                ops.collect::<Vec<_>>().join(" ").replace(guard, "G"),
                expected
            );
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
}

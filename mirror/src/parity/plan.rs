//! A revision of the home as the step that repeats it on the standby, and which steps may share a
//! transaction.
//!
//! Invariant: a step has the home's operations in the home's order, so that not only the revision
//! but each place within it is the same; what becomes of the guard comes last. Pure.

use bytes::Bytes;
use meridian_home::cluster::{WriteOp, Step};
use meridian_keyspace::{Commit, LeaseId, Record, Revision};

use super::{again, guard::Guard};
use crate::reserved::GUARD;

/// Operations, and bytes, up to which a step may stand as an alternative in another's transaction:
/// beyond, carrying it twice costs more than sending it again.
const SMALL_OPS: usize = 8;
const SMALL_BYTES: usize = 4 << 10;

/// Operations, and bytes, that fit in one transaction of every cluster: well below etcd's defaults.
const PLAIN_OPS: usize = 64;
const PLAIN_BYTES: usize = 256 << 10;

/// A revision, ready to be sent.
#[derive(Clone, Debug)]
pub(crate) struct PlannedRevision {
    pub(crate) revision: Revision,
    pub(crate) step: Step,
    /// The guard once it is taken.
    pub(crate) after: Guard,
    /// About what it takes in a request.
    pub(crate) bytes: usize,
    /// Leases that its puts attach; they must be on the standby before it is sent.
    pub(crate) leases: Vec<LeaseId>,
    /// It writes a key more than once.
    writes_again: bool,
}

impl PlannedRevision {
    /// The step for `commit` on a standby whose guard is `before`.
    pub(crate) fn new(commit: &Commit, before: &Guard) -> Self {
        let writes_again = again::writes_again(&commit.records);
        let mut ops: Vec<WriteOp> = match writes_again {
            true => again::ops(&commit.records),
            false => commit.records.iter().map(op).collect(),
        };
        let mut leases: Vec<LeaseId> = (commit.records.iter())
            .map(|record| record.fields().lease)
            .filter(|lease| !lease.is_none())
            .collect();
        leases.sort_unstable();
        leases.dedup();
        let after = before.after(commit);
        write_guard(&mut ops, after.mod_revision != Revision::ZERO);
        Self {
            revision: commit.revision,
            bytes: ops.iter().map(WriteOp::bytes).sum(),
            step: Step {
                expect: before.conditions(),
                ops,
            },
            after,
            leases,
            writes_again,
        }
    }

    /// Whether any cluster takes it, whatever its limits are, as one transaction without nesting.
    pub(crate) fn is_plain(&self) -> bool {
        !self.writes_again && self.step.ops.len() <= PLAIN_OPS && self.bytes <= PLAIN_BYTES
    }

    /// Whether it may stand as an alternative, and beside others: a step that writes a key twice is
    /// nested in a way of its own.
    pub(crate) fn is_small(&self) -> bool {
        !self.writes_again && self.step.ops.len() <= SMALL_OPS && self.bytes <= SMALL_BYTES
    }
}

/// Makes `ops` put the guard, or delete it, exactly once. If the home did the same, its operation
/// keeps its place, so that `verify --hashkv` finds equal histories.
fn write_guard(ops: &mut Vec<WriteOp>, puts: bool) {
    // A range delete can remove the guard after the home's put.
    let may_keep = !ops
        .iter()
        .any(|op| matches!(op, WriteOp::DeleteRange { .. }));
    let mut is_written = false;
    ops.retain(|op| match op {
        WriteOp::Put { key, .. } | WriteOp::Delete { key } if key == GUARD => {
            may_keep
                && matches!(op, WriteOp::Put { .. }) == puts
                && !std::mem::replace(&mut is_written, true)
        }
        WriteOp::Put { .. } | WriteOp::Delete { .. } | WriteOp::DeleteRange { .. } => true,
    });
    if is_written {
        return;
    }
    let key = Bytes::from_static(GUARD);
    ops.push(match puts {
        true => WriteOp::Put {
            key,
            value: Bytes::new(),
            lease: LeaseId::NONE,
        },
        false => WriteOp::Delete { key },
    });
}

pub(super) fn op(record: &Record) -> WriteOp {
    let fields = record.fields();
    let key = Bytes::copy_from_slice(fields.key);
    if record.is_tombstone() {
        return WriteOp::Delete { key };
    }
    WriteOp::Put {
        key,
        value: Bytes::copy_from_slice(fields.value),
        lease: fields.lease,
    }
}

/// The steps of one transaction: `centre`, and of `others` those that can stand beside it.
///
/// etcd refuses a transaction in which a key that one branch deletes is put in the branch nested
/// below it as the other choice, though only one of them can come true ("duplicate key given in
/// txn request": a put is checked against the deletes of all it may meet). So a step that deletes a
/// key goes below one that puts it; two steps that each would have to be below the other do not
/// stand together.
pub(crate) fn together<'a>(
    centre: &'a PlannedRevision,
    others: impl IntoIterator<Item = &'a PlannedRevision>,
) -> Vec<&'a PlannedRevision> {
    let mut chain = vec![centre];
    if !centre.is_small() {
        return chain;
    }
    for other in others {
        if !other.is_small() {
            break;
        }
        if chain.iter().all(|above| !clash(above, other)) {
            chain.push(other);
        } else if chain.iter().all(|below| !clash(other, below)) {
            chain.insert(0, other);
        } else {
            break;
        }
    }
    chain
}

/// Whether `below` may not be nested below `above`.
fn clash(above: &PlannedRevision, below: &PlannedRevision) -> bool {
    let deleted = above.step.ops.iter().filter_map(|op| match op {
        WriteOp::Delete { key } | WriteOp::DeleteRange { key, .. } => Some(key),
        WriteOp::Put { .. } => None,
    });
    let mut deleted = deleted.peekable();
    deleted.peek().is_some()
        && deleted.any(|deleted| {
            below.step.ops.iter().any(|op| match op {
                WriteOp::Put { key, .. } => key == deleted,
                WriteOp::Delete { .. } | WriteOp::DeleteRange { .. } => false,
            })
        })
}

#[cfg(test)]
mod tests;

//! A fold: many puts and deletes in one Txn that takes effect only after the fold before it.
//!
//! Owns the shape of that Txn. Invariant: one compare, on the checkpoint's mod_revision, stands at
//! the top; where it fails nothing is written and the answer tells the checkpoint as it is. What
//! the checkpoint says, and what is to be folded, it does not know.

use std::collections::HashSet;

use bytes::Bytes;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
};
use meridian_keyspace::{LeaseId, Record, Revision};

use super::{Cluster, parse_header, read::record};
use crate::{CallError, ResponseHeader};

/// etcd's default `--max-txn-ops`, from which the operations of every Txn on the way down to a
/// nested one are subtracted.
const TXN_OPS: usize = 128;

/// Operations beside the checkpoint's put in a Txn that nests nothing.
const FLAT_OPS_MAX: usize = TXN_OPS - 1;

/// Operations of a Txn that is nested once: beside 63 of them and the checkpoint's put there is
/// room for 128 - 64 in each.
const TWO_LEVEL_WIDTH: usize = 64;

/// And nested twice: 41 and the checkpoint's put, 43 in each, 43 in each of those.
const THREE_LEVEL_WIDTH: usize = 43;
const THREE_LEVEL_TOP_WIDTH: usize = TXN_OPS - 2 * THREE_LEVEL_WIDTH;

/// The most operations in one fold with etcd's default flags; more are refused by etcd.
pub const WRITE_OPS_MAX: usize = (THREE_LEVEL_TOP_WIDTH - 1) * THREE_LEVEL_WIDTH * THREE_LEVEL_WIDTH;

/// About what an operation takes on the wire beside its key and value: tags and lengths of the
/// operation, of its request and of its fields, a lease, its share of a nesting.
pub const WRITE_OP_BYTES: usize = 32;

/// One operation of a fold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    /// Writes a key.
    Put {
        /// The key.
        key: Bytes,
        /// Its value.
        value: Bytes,
        /// The lease it is attached to, which must exist.
        lease: LeaseId,
    },
    /// Deletes a key; one that is not there is no error.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Deletes the keys from one on, up to another that stays.
    DeleteRange {
        /// The first.
        key: Bytes,
        /// The first that stays.
        end: Bytes,
    },
}

impl WriteOp {
    /// The key it writes or deletes, or the first of those.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::DeleteRange { key, .. } => key,
        }
    }

    /// About what it takes in a request.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put { key, value, .. } => key.len() + value.len() + WRITE_OP_BYTES,
            Self::Delete { key } => key.len() + WRITE_OP_BYTES,
            Self::DeleteRange { key, end } => key.len() + end.len() + WRITE_OP_BYTES,
        }
    }
}

/// One fold. Each key occurs in one operation alone, and none is the checkpoint's.
#[derive(Clone, Debug)]
pub struct CheckpointedWrite {
    /// The checkpoint's key.
    pub checkpoint: Bytes,
    /// The checkpoint's mod_revision on which this fold builds; zero when there must be none yet.
    pub after: Revision,
    /// The checkpoint's value from this fold on.
    pub value: Bytes,
    /// What is written and deleted, in whatever order: all of it has one revision.
    pub ops: Vec<WriteOp>,
}

/// What became of a fold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointResult {
    /// It is committed; `revision` of the facts is its own.
    Committed(ResponseHeader),
    /// The checkpoint was another: nothing was written.
    Conflict {
        /// Who answered.
        header: ResponseHeader,
        /// The checkpoint as it is; none when it is not there.
        found: Option<Record>,
    },
}

impl Cluster {
    /// Commits a fold, or learns why not. Sent once.
    ///
    /// # Errors
    /// The cluster's refusal, or a fault on the way after which it may be committed, even later:
    /// the checkpoint tells.
    pub async fn write_checkpointed(&self, write_checkpointed: &CheckpointedWrite) -> Result<CheckpointResult, CallError> {
        let response: TxnResponse = self.call(Method::KvTxn, &checkpointed_request(write_checkpointed)).await?;
        let header = parse_header(response.header.as_ref());
        if response.succeeded {
            return Ok(CheckpointResult::Committed(header));
        }
        let found = response.responses.first().and_then(|op| op.response.as_ref());
        let found = match found {
            Some(Response::ResponseRange(range)) => range.kvs.first().map(record).transpose()?,
            Some(_) | None => None,
        };
        Ok(CheckpointResult::Conflict { header, found })
    }
}

fn checkpointed_request(write: &CheckpointedWrite) -> TxnRequest {
    let mut success = operations(&write.ops);
    success.push(operation(Request::RequestPut(PutRequest {
        key: write.checkpoint.clone(),
        value: write.value.clone(),
        ..Default::default()
    })));
    let read = RangeRequest {
        key: write.checkpoint.clone(),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: write.checkpoint.clone(),
            target_union: Some(TargetUnion::ModRevision(write.after.get())),
            ..Default::default()
        }],
        success,
        failure: vec![operation(Request::RequestRange(read))],
    }
}

/// `ops` as a Txn takes them beside one more, in their order: nested where they are too many, or where
/// one deletes what an earlier one has put.
pub(super) fn operations(ops: &[WriteOp]) -> Vec<RequestOp> {
    if run_length(ops, FLAT_OPS_MAX) == ops.len() {
        return leaves(ops);
    }
    let wide = runs(ops, TWO_LEVEL_WIDTH);
    if wide.len() < TXN_OPS - TWO_LEVEL_WIDTH {
        return nested(&wide);
    }
    let narrow = runs(ops, THREE_LEVEL_WIDTH);
    let branches = narrow.chunks(THREE_LEVEL_WIDTH);
    branches.map(|branch| inner(nested(branch))).collect()
}

/// How many of `ops` one Txn takes without nesting, up to `most`. etcd refuses a Txn that puts a key and
/// deletes it, but lets a nested one delete what one before it has put.
fn run_length(ops: &[WriteOp], max: usize) -> usize {
    let max = max.min(ops.len());
    let mut put = HashSet::new();
    for (index, op) in ops[..max].iter().enumerate() {
        match op {
            WriteOp::Put { key, .. } => drop(put.insert(key)),
            WriteOp::Delete { key } if put.contains(key) => return index,
            WriteOp::Delete { .. } | WriteOp::DeleteRange { .. } => {}
        }
    }
    max
}

fn runs(mut ops: &[WriteOp], max: usize) -> Vec<&[WriteOp]> {
    let mut runs = Vec::new();
    while !ops.is_empty() {
        let (first, rest) = ops.split_at(run_length(ops, max));
        runs.push(first);
        ops = rest;
    }
    runs
}

fn nested(runs: &[&[WriteOp]]) -> Vec<RequestOp> {
    runs.iter().map(|run| inner(leaves(run))).collect()
}

fn inner(success: Vec<RequestOp>) -> RequestOp {
    operation(Request::RequestTxn(TxnRequest {
        success,
        ..Default::default()
    }))
}

pub(super) fn leaves(ops: &[WriteOp]) -> Vec<RequestOp> {
    ops.iter().map(leaf).collect()
}

fn leaf(op: &WriteOp) -> RequestOp {
    operation(match op {
        WriteOp::Put { key, value, lease } => Request::RequestPut(PutRequest {
            key: key.clone(),
            value: value.clone(),
            lease: lease.get(),
            ..Default::default()
        }),
        WriteOp::Delete { key } => Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.clone(),
            ..Default::default()
        }),
        WriteOp::DeleteRange { key, end } => Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.clone(),
            range_end: end.clone(),
            ..Default::default()
        }),
    })
}

fn operation(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

#[cfg(test)]
mod tests;

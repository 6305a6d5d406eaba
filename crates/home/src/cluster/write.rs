//! Conditional writes.
//!
//! Each call is one etcd transaction and creates at most one revision. After an error with an unknown
//! outcome, it may still be committed.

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
use meridian_keyspace::{LeaseId, Record, Revision, prefix_end, txn::TXN_OPS_MAX};

use super::{Cluster, read::record};
use crate::{CallError, Outcome, ResponseHeader};

// A transaction's width is the length of its longest list of compares or operations. A nested transaction's
// width plus the widths of all enclosing transactions must not exceed `TXN_OPS_MAX`.

/// Maximum number of operations without nesting. One slot is reserved for the put that updates the
/// checkpoint of a [`CheckpointedWrite`].
const FLAT_OPS_MAX: usize = TXN_OPS_MAX - 1;

/// The width of the innermost transactions. The levels above them share the rest of [`FLAT_OPS_MAX`].
const RUN_OPS_MAX: usize = 64;

/// Eight levels with a width of 7 hold 370 million operations.
const LEVELS_MAX: usize = 8;

/// See [`ExpectedKey::value`].
const COMPARED_BYTES_MAX: usize = 1024;

/// Approximate encoded size of an operation without its key and value.
pub const WRITE_OP_BYTES: usize = 32;

/// A write within a transaction.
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
    /// Writes a key, which must exist if its value or its lease is kept.
    Update {
        /// The key.
        key: Bytes,
        /// Its value, or `None` to keep it.
        value: Option<Bytes>,
        /// Its lease, or `None` to keep it.
        lease: Option<LeaseId>,
    },
    /// Deletes a key if it exists.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Deletes a range of keys.
    DeleteRange {
        /// The first key.
        key: Bytes,
        /// The exclusive end.
        end: Bytes,
    },
}

impl WriteOp {
    /// The key, or the first key of the range.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. }
            | Self::Update { key, .. }
            | Self::Delete { key }
            | Self::DeleteRange { key, .. } => key,
        }
    }

    /// The approximate encoded size.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put { key, value, .. } => key.len() + value.len() + WRITE_OP_BYTES,
            Self::Update { key, value, .. } => {
                key.len() + value.as_ref().map_or(0, Bytes::len) + WRITE_OP_BYTES
            }
            Self::Delete { key } => key.len() + WRITE_OP_BYTES,
            Self::DeleteRange { key, end } => key.len() + end.len() + WRITE_OP_BYTES,
        }
    }
}

/// Writes that are committed together with a compare-and-swap of a checkpoint key.
#[derive(Clone, Debug)]
pub struct CheckpointedWrite {
    /// The checkpoint's key.
    pub checkpoint: Bytes,
    /// The checkpoint's expected `mod_revision`, or zero if it must not exist.
    pub after: Revision,
    /// The checkpoint's new value.
    pub value: Bytes,
    /// The writes. Their keys must differ from each other and from the checkpoint's.
    pub ops: Vec<WriteOp>,
}

/// The result of a [`CheckpointedWrite`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointResult {
    /// The writes were committed at the header's revision.
    Committed(ResponseHeader),
    /// The checkpoint has changed, so nothing was written.
    Conflict {
        /// The response header.
        header: ResponseHeader,
        /// The current checkpoint.
        found: Option<Record>,
    },
}

impl Cluster {
    /// Commits the writes if the checkpoint is unchanged.
    pub async fn write_checkpointed(
        &self,
        write: &CheckpointedWrite,
    ) -> Result<CheckpointResult, CallError> {
        let response: TxnResponse = self
            .call(Method::KvTxn, &checkpointed_request(write))
            .await?;
        let header = ResponseHeader::from_etcd(response.header);
        if response.succeeded {
            return Ok(CheckpointResult::Committed(header));
        }
        let found = response
            .responses
            .first()
            .and_then(|op| op.response.as_ref());
        let found = match found {
            Some(Response::ResponseRange(range)) => range.kvs.first().map(record).transpose()?,
            _ => None,
        };
        Ok(CheckpointResult::Conflict { header, found })
    }
}

fn checkpointed_request(write: &CheckpointedWrite) -> TxnRequest {
    let mut success = operations(&write.ops);
    success.push(put_op(&write.checkpoint, &write.value, LeaseId::NONE));
    let read = RangeRequest {
        key: write.checkpoint.clone(),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![modified_at(&write.checkpoint, write.after)],
        success,
        failure: vec![operation(Request::RequestRange(read))],
    }
}

/// Encodes `ops` in order and leaves room for one more. Nests them if a flat transaction would be rejected.
pub(super) fn operations(ops: &[WriteOp]) -> Vec<RequestOp> {
    if run_length(ops, FLAT_OPS_MAX) == ops.len() {
        return leaves(ops);
    }
    let runs = runs(ops, RUN_OPS_MAX);
    let width = |levels: usize| (FLAT_OPS_MAX - RUN_OPS_MAX) / levels;
    let levels = (1..LEVELS_MAX).find(|levels| width(*levels).pow(*levels as u32) >= runs.len());
    let levels = levels.unwrap_or(LEVELS_MAX);
    let mut level: Vec<_> = runs.iter().map(|run| nested_txn(leaves(run))).collect();
    for _ in 1..levels {
        let groups = level.chunks(width(levels));
        level = groups.map(|group| nested_txn(group.to_vec())).collect();
    }
    level
}

/// Returns the length of the first *run*: the leading `ops`, at most `max`, that fit into one flat transaction.
///
/// A run ends before the delete of a key that it has put. etcd rejects that within one transaction, but allows
/// it across two nested ones.
fn run_length(ops: &[WriteOp], max: usize) -> usize {
    let max = max.min(ops.len());
    let mut put = Vec::new();
    for (index, op) in ops[..max].iter().enumerate() {
        match op {
            WriteOp::Put { key, .. } | WriteOp::Update { key, .. } => put.push(key),
            WriteOp::Delete { key } if put.contains(&key) => return index,
            // Like etcd's check, this takes a range without an upper bound as empty.
            WriteOp::DeleteRange { key, end } if put.iter().any(|put| (key..end).contains(put)) => {
                return index;
            }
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

pub(super) fn nested_txn(success: Vec<RequestOp>) -> RequestOp {
    operation(Request::RequestTxn(TxnRequest {
        success,
        ..Default::default()
    }))
}

pub(super) fn leaves(ops: &[WriteOp]) -> Vec<RequestOp> {
    ops.iter().map(leaf).collect()
}

fn leaf(op: &WriteOp) -> RequestOp {
    match op {
        WriteOp::Put { key, value, lease } => put_op(key, value, *lease),
        WriteOp::Update { key, value, lease } => operation(Request::RequestPut(PutRequest {
            key: key.clone(),
            value: value.clone().unwrap_or_default(),
            lease: lease.map_or(0, LeaseId::get),
            ignore_value: value.is_none(),
            ignore_lease: lease.is_none(),
            prev_kv: false,
        })),
        WriteOp::Delete { key } => delete_op(key, &Bytes::new()),
        WriteOp::DeleteRange { key, end } => delete_op(key, end),
    }
}

pub(super) fn put_op(key: &Bytes, value: &Bytes, lease: LeaseId) -> RequestOp {
    let key = key.clone();
    let value = value.clone();
    operation(Request::RequestPut(PutRequest {
        key,
        value,
        lease: lease.get(),
        ..Default::default()
    }))
}

pub(super) fn delete_op(key: &Bytes, end: &Bytes) -> RequestOp {
    let key = key.clone();
    let range_end = end.clone();
    operation(Request::RequestDeleteRange(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    }))
}

pub(super) fn equals(key: &Bytes, value: TargetUnion) -> Compare {
    let target = match value {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.clone(),
        target_union: Some(value),
        range_end: Bytes::new(),
    }
}

pub(super) fn modified_at(key: &Bytes, revision: Revision) -> Compare {
    equals(key, TargetUnion::ModRevision(revision.get()))
}

pub(super) fn operation(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// A condition of [`Cluster::transact`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Guard {
    /// The key has this `mod_revision`. Zero means that it does not exist.
    ModifiedAt {
        /// The key.
        key: Bytes,
        /// Its mod_revision.
        revision: Revision,
    },
    /// The key exists, and was written at this revision or later.
    ModifiedSince {
        /// The key.
        key: Bytes,
        /// Its lowest mod_revision.
        revision: Revision,
    },
    /// No key in the range was written after this revision. Deletions are not detected.
    NotModifiedAfter {
        /// The first key.
        key: Bytes,
        /// The exclusive end.
        end: Bytes,
        /// The revision.
        revision: Revision,
    },
    /// The key exists, and its value meets a condition.
    Value {
        /// The key.
        key: Bytes,
        /// The condition.
        is: ValueIs,
    },
}

/// A condition on a value, in the order of bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueIs {
    /// It is less than this one.
    Below(Bytes),
    /// It is greater than this one.
    Above(Bytes),
    /// It differs from this one.
    Not(Bytes),
    /// It does not lie strictly between these two. Unlike the others, this also holds for a key that does not exist.
    /// It nests the operations, so it is only for small transactions.
    Outside(Bytes, Bytes),
}

impl ValueIs {
    /// The size of the values that it compares with.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Below(value) | Self::Above(value) | Self::Not(value) => value.len(),
            Self::Outside(low, high) => low.len() + high.len(),
        }
    }

    /// Whether `value` meets the condition.
    pub fn holds_for(&self, value: &[u8]) -> bool {
        match self {
            Self::Below(bound) => value < &bound[..],
            Self::Above(bound) => value > &bound[..],
            Self::Not(other) => value != &other[..],
            Self::Outside(low, high) => value <= &low[..] || value >= &high[..],
        }
    }
}

/// Writes, and the conditions under which they are committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GuardedWrite {
    /// The conditions, which must all hold.
    pub guards: Vec<Guard>,
    /// The writes.
    pub ops: Vec<WriteOp>,
}

/// The result of [`Cluster::transact`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppliedTxn {
    /// The response header. Its revision is the one at which the writes were committed or a guard failed.
    pub header: ResponseHeader,
    /// Whether the guards held.
    pub succeeded: bool,
}

impl Cluster {
    /// Commits `ops` if all guards hold. Each key may occur in only one operation.
    pub async fn transact(
        &self,
        guards: &[Guard],
        ops: &[WriteOp],
    ) -> Result<AppliedTxn, CallError> {
        let response: TxnResponse = self.call(Method::KvTxn, &guarded(guards, ops)).await?;
        Ok(AppliedTxn {
            header: ResponseHeader::from_etcd(response.header),
            succeeded: have_held(guards, &response),
        })
    }

    /// Commits `always`, and each of `writes` whose guards hold, in one revision. Returns a result for each of `writes`.
    ///
    /// etcd checks all guards before the first write, so none of `writes` may change what another one guards or changes.
    /// Their number and their longest list of guards or operations must together be less than [`TXN_OPS_MAX`].
    pub async fn transact_each(
        &self,
        writes: &[&GuardedWrite],
        always: &WriteOp,
    ) -> Result<Vec<AppliedTxn>, CallError> {
        let nested = (writes.iter())
            .map(|write| operation(Request::RequestTxn(guarded(&write.guards, &write.ops))));
        let request = TxnRequest {
            success: nested.chain([leaf(always)]).collect(),
            ..TxnRequest::default()
        };
        let response: TxnResponse = self.call(Method::KvTxn, &request).await?;
        let header = ResponseHeader::from_etcd(response.header);
        let result = |index: usize| match response.responses.get(index)?.response.as_ref()? {
            Response::ResponseTxn(nested) => Some(AppliedTxn {
                header,
                succeeded: have_held(&writes[index].guards, nested),
            }),
            _ => None,
        };
        let results: Option<_> = (0..writes.len()).map(result).collect();
        results.ok_or_else(|| {
            let text = "etcd's response lacks the result of a nested transaction";
            CallError::new(tonic::Code::Internal, text, Outcome::Unknown)
        })
    }
}

/// etcd has no compare for [`ValueIs::Outside`], so each one moves the operations into the else branch of its opposite.
fn guarded(guards: &[Guard], ops: &[WriteOp]) -> TxnRequest {
    // Nest only if necessary: etcd subtracts the number of guards from a nested transaction's limit.
    let mut success = if ops.len() <= TXN_OPS_MAX {
        leaves(ops)
    } else {
        operations(ops)
    };
    let mut compare = Vec::with_capacity(guards.len());
    for guard in guards {
        compare.push(match guard {
            Guard::ModifiedAt { key, revision } => modified_at(key, *revision),
            Guard::ModifiedSince { key, revision } => Compare {
                result: CompareResult::Greater.into(),
                ..modified_at(key, revision.previous())
            },
            Guard::NotModifiedAfter { key, end, revision } => Compare {
                result: CompareResult::Less.into(),
                range_end: end.clone(),
                ..modified_at(key, revision.next())
            },
            Guard::Value { key, is } => {
                let is_so = |result, value: &Bytes| compare_value(key, result, value.clone());
                match is {
                    ValueIs::Below(value) => is_so(CompareResult::Less, value),
                    ValueIs::Above(value) => is_so(CompareResult::Greater, value),
                    ValueIs::Not(value) => is_so(CompareResult::NotEqual, value),
                    ValueIs::Outside(low, high) => {
                        success = vec![operation(Request::RequestTxn(TxnRequest {
                            compare: vec![
                                is_so(CompareResult::Greater, low),
                                is_so(CompareResult::Less, high),
                            ],
                            success: Vec::new(),
                            failure: success,
                        }))];
                        continue;
                    }
                }
            }
        });
    }
    TxnRequest {
        compare,
        success,
        failure: Vec::new(),
    }
}

/// Reads the response to [`guarded`].
fn have_held(guards: &[Guard], response: &TxnResponse) -> bool {
    let is_nested = |guard: &&Guard| {
        matches!(
            guard,
            Guard::Value {
                is: ValueIs::Outside(..),
                ..
            }
        )
    };
    let innermost = (guards.iter().filter(is_nested)).try_fold(response, |outer, _| {
        match outer.responses.first()?.response.as_ref()? {
            Response::ResponseTxn(inner) if !inner.succeeded => Some(inner),
            _ => None,
        }
    });
    response.succeeded && innermost.is_some()
}

fn compare_value(key: &Bytes, result: CompareResult, value: Bytes) -> Compare {
    Compare {
        result: result.into(),
        ..equals(key, TargetUnion::Value(value))
    }
}

/// The state of a key that a [`Step`] requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedKey {
    /// The key.
    pub key: Bytes,
    /// Its `mod_revision`, or zero if it must not exist.
    pub mod_revision: Revision,
    /// Its version, if that is checked.
    pub version: Option<i64>,
    /// Its value, if that is checked. Only the first KiB is compared, so that the conditions stay small.
    pub value: Option<Bytes>,
}

/// A list of writes and the preconditions for committing them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The preconditions, which must all hold.
    pub expect: Vec<ExpectedKey>,
    /// The writes, in their order.
    pub ops: Vec<WriteOp>,
}

impl Step {
    /// The size of the step's request.
    pub fn encoded_len(&self) -> usize {
        prost::Message::encoded_len(&steps_request(&[self]))
    }
}

/// The result of [`Cluster::commit_step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepResult {
    /// The response header. Its revision is the one at which a step was committed or none matched.
    pub header: ResponseHeader,
    /// The index of the step that was committed.
    pub committed_step: Option<usize>,
}

impl Cluster {
    /// Commits the first of `steps` whose preconditions hold.
    pub async fn commit_step(&self, steps: &[&Step]) -> Result<StepResult, CallError> {
        let response: TxnResponse = self.call(Method::KvTxn, &steps_request(steps)).await?;
        Ok(StepResult {
            header: ResponseHeader::from_etcd(response.header),
            committed_step: committed_step(&response),
        })
    }
}

/// Nests each step in the failure branch of the previous one. etcd evaluates all compares before any write.
pub(super) fn steps_request(steps: &[&Step]) -> TxnRequest {
    let mut inner: Option<TxnRequest> = None;
    for step in steps.iter().rev() {
        let failure = inner.take().map(|txn| operation(Request::RequestTxn(txn)));
        inner = Some(TxnRequest {
            compare: step.expect.iter().flat_map(compares).collect(),
            success: operations(&step.ops),
            failure: failure.into_iter().collect(),
        });
    }
    inner.unwrap_or_default()
}

fn compares(expect: &ExpectedKey) -> Vec<Compare> {
    let key = &expect.key;
    let mut all = vec![modified_at(key, expect.mod_revision)];
    all.extend(
        expect
            .version
            .map(|version| equals(key, TargetUnion::Version(version))),
    );
    let value_is = |result, value| compare_value(key, result, value);
    match &expect.value {
        Some(value) if value.len() > COMPARED_BYTES_MAX => {
            let start = value.slice(..COMPARED_BYTES_MAX);
            all.extend(prefix_end(&start).map(|end| value_is(CompareResult::Less, end.into())));
            all.push(value_is(CompareResult::Greater, start));
        }
        value => all.extend(
            value
                .clone()
                .map(|value| value_is(CompareResult::Equal, value)),
        ),
    }
    all
}

fn committed_step(response: &TxnResponse) -> Option<usize> {
    let mut txn = response;
    let mut depth = 0;
    while !txn.succeeded {
        let nested = txn.responses.first().and_then(|op| op.response.as_ref());
        let Some(Response::ResponseTxn(next)) = nested else {
            return None;
        };
        txn = next;
        depth += 1;
    }
    Some(depth)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(ops: usize) -> CheckpointedWrite {
        let op = |n: usize| WriteOp::Put {
            key: Bytes::from(format!("k{n}")),
            value: Bytes::from_static(b"v"),
            lease: LeaseId::NONE,
        };
        CheckpointedWrite {
            checkpoint: Bytes::from_static(b"checkpoint"),
            after: Revision::new(7),
            value: Bytes::from_static(b"next"),
            ops: (0..ops).map(op).collect(),
        }
    }

    /// etcd's check of `--max-txn-ops`.
    fn is_within(txn: &TxnRequest, left: usize) -> bool {
        let width = txn
            .compare
            .len()
            .max(txn.success.len())
            .max(txn.failure.len());
        let Some(below) = left.checked_sub(width) else {
            return false;
        };
        txn.success.iter().all(|op| match &op.request {
            Some(Request::RequestTxn(txn)) => is_within(txn, below),
            Some(_) => true,
            None => false,
        })
    }

    fn puts(txn: &TxnRequest) -> Vec<Bytes> {
        let of = |op: &RequestOp| match &op.request {
            Some(Request::RequestTxn(txn)) => puts(txn),
            Some(Request::RequestPut(put)) => vec![put.key.clone()],
            _ => panic!("{op:?}"),
        };
        txn.success.iter().flat_map(of).collect()
    }

    #[test]
    fn nested_writes_stay_within_max_txn_ops() {
        let sizes = [
            0,
            1,
            FLAT_OPS_MAX,
            FLAT_OPS_MAX + 1,
            63 * 64,
            63 * 64 + 1,
            31 * 31 * 64,
            31 * 31 * 64 + 1,
        ];
        for size in sizes {
            let batch = write(size);
            let request = checkpointed_request(&batch);
            assert!(is_within(&request, TXN_OPS_MAX), "{size}");
            let mut expected: Vec<Bytes> = batch.ops.iter().map(|op| op.key().clone()).collect();
            expected.push(batch.checkpoint.clone());
            assert_eq!(puts(&request), expected);
        }
    }

    #[test]
    fn put_and_delete_of_one_key_use_separate_nested_txns() {
        let put = |key: &'static str| WriteOp::Put {
            key: key.into(),
            value: Bytes::new(),
            lease: LeaseId::NONE,
        };
        let delete = |key: &'static str| WriteOp::Delete { key: key.into() };
        assert_eq!(operations(&[delete("a"), put("b")]).len(), 2, "flat");
        let ops = [put("a"), put("b"), delete("c"), delete("b"), put("d")];
        let widths = operations(&ops).into_iter().map(|op| match op.request {
            Some(Request::RequestTxn(txn)) => txn.success.len(),
            _ => 0,
        });
        assert_eq!(widths.collect::<Vec<_>>(), [3, 2]);
    }
}

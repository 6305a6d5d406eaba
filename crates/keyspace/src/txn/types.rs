//! Transaction requests and results.

#![expect(missing_docs, reason = "names and fields are those of the etcd API")]

use bytes::Bytes;

use crate::{
    KeyRange, LeaseId, RangeQuery, RangeSummary, ReadError, Record, Revision, RevisionFilter,
    SortOrder, SortTarget,
};

/// Runs `success` if all compares hold, and `failure` otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Txn {
    pub compare: Vec<Compare>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

impl Txn {
    /// Returns whether no branch at any depth contains a write.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Range(_) | Op::Invalid(_) => true,
            Op::Put(_) | Op::Delete(_) => false,
            Op::Txn(txn) => txn.is_read_only(),
        })
    }
}

/// A condition on every key of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    pub range: KeyRange,
    pub target: CompareTarget,
    pub result: CompareResult,
}

/// A missing key compares as zero, and fails every comparison of its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(Bytes),
    Lease(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareResult {
    Equal,
    Greater,
    Less,
    NotEqual,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Range(RangeOp),
    Put(PutOp),
    Delete(DeleteOp),
    Txn(Txn),
    /// An operation that could not be decoded. Validation reports it in etcd's order of checks.
    Invalid(InvalidTxn),
}

/// An owned [`RangeQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeOp {
    pub range: KeyRange,
    /// As in etcd, -1 means the current revision until the first compaction, and fails afterwards.
    pub revision: Option<Revision>,
    pub limit: usize,
    pub sort_target: SortTarget,
    pub sort_order: SortOrder,
    pub filter: RevisionFilter,
    pub count_only: bool,
}

impl RangeOp {
    /// Reads all of `range`, in key order.
    pub fn of(range: KeyRange) -> Self {
        Self {
            range,
            revision: None,
            limit: 0,
            sort_target: SortTarget::Key,
            sort_order: SortOrder::None,
            filter: RevisionFilter::default(),
            count_only: false,
        }
    }

    pub fn query(&self) -> RangeQuery<'_> {
        RangeQuery {
            span: self.range.span(),
            revision: self.revision,
            limit: self.limit,
            sort_target: self.sort_target,
            sort_order: self.sort_order,
            filter: self.filter,
            count_only: self.count_only,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutOp {
    pub key: Bytes,
    pub value: Bytes,
    pub lease: LeaseId,
    pub prev_kv: bool,
    pub ignore_value: bool,
    pub ignore_lease: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteOp {
    pub range: KeyRange,
    pub prev_kv: bool,
}

/// The result of an [`Op`].
///
/// `revision` and `summary.current` belong in the operation's response header. They are the old
/// revision until the transaction's first write, and the new one after it. `previous` is filled
/// only if `prev_kv` was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    Range {
        records: Vec<Record>,
        summary: RangeSummary,
    },
    Put {
        revision: Revision,
        previous: Option<Record>,
    },
    Delete {
        revision: Revision,
        deleted: i64,
        previous: Vec<Record>,
    },
    Txn(TxnResult),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult {
    pub succeeded: bool,
    pub results: Vec<OpResult>,
}

/// An invalid request. The messages are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTxn {
    #[error("key is not provided")]
    EmptyKey,
    #[error("too many operations in txn request")]
    TooManyOps,
    #[error("duplicate key given in txn request")]
    DuplicateKey,
    #[error("value is provided")]
    ValueProvided,
    #[error("lease is provided")]
    LeaseProvided,
    /// A put sets `ignore_value` or `ignore_lease` for a missing key, or an operation is empty.
    #[error("key not found")]
    KeyNotFound,
    #[error("invalid sort option")]
    InvalidSort,
}

/// A transaction failed and changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TxnError {
    #[error(transparent)]
    Invalid(#[from] InvalidTxn),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("requested lease not found")]
    LeaseNotFound,
}

//! Converts between etcd's messages and the keyspace's types.
//!
//! Invalid requests fail with the same error as in etcd, and unknown enum values have the same effect.

use bytes::Bytes;
use meridian_keyspace::{
    Event, KeyRange, KeySpan, LeaseId, RangeQuery, ReadError, Record, Revision, RevisionFilter,
    SortOrder, SortTarget,
    txn::{
        Compare, CompareResult, CompareTarget, DeleteOp, InvalidTxn, Op, OpResult, PutOp, RangeOp,
        Txn, TxnError, TxnResult,
    },
};

use crate::{
    error::EtcdError,
    proto::etcdserverpb::{self as pb, request_op::Request, response_op::Response},
    proto::mvccpb::{self, event::EventType},
};

/// Validates and converts a range request.
///
/// Unknown sort options are rejected as in etcd 3.6. etcd 3.4 ignores an unknown order and crashes
/// on an unknown target.
#[inline]
pub fn range_query(request: &pb::RangeRequest) -> Result<RangeQuery<'_>, EtcdError> {
    let (sort_target, sort_order) = validate_range(request)?;
    Ok(RangeQuery {
        span: KeySpan::from_wire(&request.key, &request.range_end),
        revision: (request.revision > 0).then(|| Revision::new(request.revision)),
        limit: limit(request),
        sort_target,
        sort_order,
        filter: filter(request),
        count_only: request.count_only,
    })
}

/// Returns the limit of a range request; zero means no limit.
pub fn limit(request: &pb::RangeRequest) -> usize {
    usize::try_from(request.limit).unwrap_or(0)
}

/// Returns the revision filters of a range request.
pub fn filter(request: &pb::RangeRequest) -> RevisionFilter {
    RevisionFilter {
        min_mod: request.min_mod_revision,
        max_mod: request.max_mod_revision,
        min_create: request.min_create_revision,
        max_create: request.max_create_revision,
    }
}

#[inline]
fn validate_range(request: &pb::RangeRequest) -> Result<(SortTarget, SortOrder), InvalidTxn> {
    use pb::range_request::{SortOrder as Order, SortTarget as Target};
    if request.key.is_empty() {
        return Err(InvalidTxn::EmptyKey);
    }
    let order = match Order::try_from(request.sort_order) {
        Ok(Order::None) => SortOrder::None,
        Ok(Order::Ascend) => SortOrder::Ascend,
        Ok(Order::Descend) => SortOrder::Descend,
        Err(_) => return Err(InvalidTxn::InvalidSort),
    };
    let target = match Target::try_from(request.sort_target) {
        Ok(Target::Key) => SortTarget::Key,
        Ok(Target::Version) => SortTarget::Version,
        Ok(Target::Create) => SortTarget::Create,
        Ok(Target::Mod) => SortTarget::Mod,
        Ok(Target::Value) => SortTarget::Value,
        Err(_) => return Err(InvalidTxn::InvalidSort),
    };
    Ok((target, order))
}

fn range_op(request: &pb::RangeRequest) -> Result<Op, InvalidTxn> {
    let (sort_target, sort_order) = validate_range(request)?;
    Ok(Op::Range(RangeOp {
        range: KeyRange::from_wire(&request.key, &request.range_end),
        // In a transaction, a negative revision does not mean "the newest".
        revision: (request.revision != 0).then(|| Revision::new(request.revision)),
        limit: limit(request),
        sort_target,
        sort_order,
        filter: filter(request),
        count_only: request.count_only,
    }))
}

/// Converts a put request.
pub fn put_op(request: &pb::PutRequest) -> Op {
    Op::Put(PutOp {
        key: request.key.clone(),
        value: request.value.clone(),
        lease: LeaseId::new(request.lease),
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    })
}

/// Converts a delete request.
pub fn delete_op(request: &pb::DeleteRangeRequest) -> Op {
    Op::Delete(DeleteOp {
        range: KeyRange::from_wire(&request.key, &request.range_end),
        prev_kv: request.prev_kv,
    })
}

/// Converts a transaction. Invalid operations become [`Op::Invalid`], so that validation reports the
/// same first error as etcd.
pub fn txn(request: &pb::TxnRequest) -> Txn {
    let op = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestRange(request)) => range_op(request).unwrap_or_else(Op::Invalid),
        Some(Request::RequestPut(request)) => put_op(request),
        Some(Request::RequestDeleteRange(request)) => delete_op(request),
        Some(Request::RequestTxn(request)) => Op::Txn(txn(request)),
        None => Op::Invalid(InvalidTxn::KeyNotFound),
    };
    Txn {
        compare: request.compare.iter().map(compare).collect(),
        success: request.success.iter().map(op).collect(),
        failure: request.failure.iter().map(op).collect(),
    }
}

/// In etcd, an unknown target compares as equal, and an unknown operator always succeeds.
fn compare(compare: &pb::Compare) -> Compare {
    use pb::compare::CompareResult as Operator;
    // Versions are never negative.
    let always = (CompareTarget::Version(-1), CompareResult::Greater);
    let never = (CompareTarget::Version(-1), CompareResult::Less);
    let (target, result) = match (compare_target(compare), Operator::try_from(compare.result)) {
        (Some(target), Ok(Operator::Equal)) => (target, CompareResult::Equal),
        (Some(target), Ok(Operator::Greater)) => (target, CompareResult::Greater),
        (Some(target), Ok(Operator::Less)) => (target, CompareResult::Less),
        (Some(target), Ok(Operator::NotEqual)) => (target, CompareResult::NotEqual),
        (None, Ok(Operator::Equal)) | (_, Err(_)) => always,
        (None, Ok(_)) => never,
    };
    Compare {
        range: KeyRange::from_wire(&compare.key, &compare.range_end),
        target,
        result,
    }
}

/// Returns `None` for an unknown target. An operand that is missing or does not match the target counts as
/// zero or empty.
fn compare_target(compare: &pb::Compare) -> Option<CompareTarget> {
    use pb::compare::{CompareTarget as Target, TargetUnion};
    let target = Target::try_from(compare.target).ok()?;
    Some(match (target, compare.target_union.clone()) {
        (Target::Version, Some(TargetUnion::Version(n))) => CompareTarget::Version(n),
        (Target::Version, _) => CompareTarget::Version(0),
        (Target::Create, Some(TargetUnion::CreateRevision(n))) => CompareTarget::Create(n),
        (Target::Create, _) => CompareTarget::Create(0),
        (Target::Mod, Some(TargetUnion::ModRevision(n))) => CompareTarget::Mod(n),
        (Target::Mod, _) => CompareTarget::Mod(0),
        (Target::Value, Some(TargetUnion::Value(value))) => CompareTarget::Value(value),
        (Target::Value, _) => CompareTarget::Value(Bytes::new()),
        (Target::Lease, Some(TargetUnion::Lease(n))) => CompareTarget::Lease(n),
        (Target::Lease, _) => CompareTarget::Lease(0),
    })
}

/// Builds the response to `request` from its result. As in etcd, an operation's header contains only a
/// revision, and a nested transaction's header is empty.
pub fn txn_response(
    request: &pb::TxnRequest,
    result: TxnResult,
    header: Option<pb::ResponseHeader>,
) -> pb::TxnResponse {
    let ops = if result.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let response = |(op, result)| pb::ResponseOp {
        response: Some(op_response(op, result)),
    };
    pb::TxnResponse {
        header,
        succeeded: result.succeeded,
        responses: ops.iter().zip(result.results).map(response).collect(),
    }
}

fn op_response(op: &pb::RequestOp, result: OpResult) -> Response {
    let keys_only = matches!(&op.request, Some(Request::RequestRange(range)) if range.keys_only);
    let kv = |record: &Record| key_value(record, keys_only);
    let header = |revision: Revision| pb::ResponseHeader {
        revision: revision.get(),
        ..Default::default()
    };
    match result {
        OpResult::Range { records, summary } => Response::ResponseRange(pb::RangeResponse {
            header: Some(header(summary.current)),
            kvs: records.iter().map(kv).collect(),
            more: summary.more,
            count: summary.count,
        }),
        OpResult::Put { revision, previous } => Response::ResponsePut(pb::PutResponse {
            header: Some(header(revision)),
            prev_kv: previous.as_ref().map(kv),
        }),
        OpResult::Delete {
            revision,
            deleted,
            previous,
        } => Response::ResponseDeleteRange(pb::DeleteRangeResponse {
            header: Some(header(revision)),
            deleted,
            prev_kvs: previous.iter().map(kv).collect(),
        }),
        OpResult::Txn(result) => {
            let Some(Request::RequestTxn(request)) = &op.request else {
                unreachable!("only a transaction has a transaction result")
            };
            Response::ResponseTxn(txn_response(request, result, Some(Default::default())))
        }
    }
}

/// Converts a record, without its value if `keys_only` is set.
pub fn key_value(record: &Record, keys_only: bool) -> mvccpb::KeyValue {
    let fields = record.fields();
    mvccpb::KeyValue {
        key: Bytes::copy_from_slice(fields.key),
        create_revision: fields.create_revision.get(),
        mod_revision: fields.mod_revision.get(),
        version: fields.version,
        value: Bytes::copy_from_slice(if keys_only { &[] } else { fields.value }),
        lease: fields.lease.get(),
    }
}

/// Converts an event, with the previous record if `prev_kv` is set.
pub fn event(event: &Event, prev_kv: bool) -> mvccpb::Event {
    let previous = if prev_kv {
        event.previous.as_ref()
    } else {
        None
    };
    mvccpb::Event {
        r#type: if event.record.is_tombstone() {
            EventType::Delete.into()
        } else {
            EventType::Put.into()
        },
        kv: Some(key_value(&event.record, false)),
        prev_kv: previous.map(|record| key_value(record, false)),
    }
}

impl From<Request> for pb::RequestOp {
    fn from(request: Request) -> Self {
        Self {
            request: Some(request),
        }
    }
}

impl From<ReadError> for EtcdError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Compacted { .. } | ReadError::Evicted { .. } => Self::COMPACTED,
            ReadError::Future { .. } => Self::FUTURE_REVISION,
        }
    }
}

impl From<TxnError> for EtcdError {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Invalid(error) => error.into(),
            TxnError::Read(error) => error.into(),
            TxnError::LeaseNotFound => Self::LEASE_NOT_FOUND,
        }
    }
}

impl From<InvalidTxn> for EtcdError {
    fn from(error: InvalidTxn) -> Self {
        match error {
            InvalidTxn::EmptyKey => Self::EMPTY_KEY,
            InvalidTxn::TooManyOps => Self::TOO_MANY_OPS,
            InvalidTxn::DuplicateKey => Self::DUPLICATE_KEY,
            InvalidTxn::ValueProvided => Self::VALUE_PROVIDED,
            InvalidTxn::LeaseProvided => Self::LEASE_PROVIDED,
            InvalidTxn::KeyNotFound => Self::KEY_NOT_FOUND,
            InvalidTxn::InvalidSort => Self::INVALID_SORT_OPTION,
        }
    }
}

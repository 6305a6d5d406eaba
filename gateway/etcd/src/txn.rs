//! `KV.Txn`: serves small read-only transactions locally and forwards the others.

use meridian_engine::Admission;
use meridian_etcd_api::{
    EtcdError, convert,
    etcdserverpb::{
        RangeRequest, TxnRequest,
        compare::{CompareResult, CompareTarget},
        request_op::Request,
    },
};
use meridian_keyspace::{
    ReadError, SpanEnd,
    txn::{self, InvalidTxn, Op, OpResult, Txn, TxnError, TxnResult},
};
use meridian_runtime::limits::{self, ResponseKind};
use prost::Message;

use crate::{
    admission::{
        ReadRequest, admit, check_min_position, check_min_revision, member_lags,
        min_member_revision,
    },
    body::MESSAGE_BYTES_MAX,
    call::{Call, Reply, UnaryResult},
    compaction,
    failure::Failure,
    forward,
    limits::{check_response_size, txn_items},
    wire,
};

/// Maximum number of operations and comparisons evaluated under the replica's lock. etcd's own limit is
/// not enough, because nested transactions can contain many times more.
const LOCAL_ITEMS_MAX: usize = 1024;

/// Maximum `limit` of a range that is read under the lock. 128 such ranges take a few milliseconds.
const LOCAL_RECORDS_MAX: i64 = 64;

/// Encoding a response of this size takes milliseconds.
const LONG_RESPONSE_BYTES: usize = 2 << 20;

/// Runs a transaction that has passed the check for reserved keys.
pub(crate) async fn run(call: &Call<'_>, request: &TxnRequest) -> UnaryResult {
    // Never forward the client's own bytes. Unlike prost, etcd treats a present but empty `range_end`
    // as "no end", and does not merge a `oneof` member that occurs twice.
    let message = request.encode_to_vec();
    let txn = convert::txn(request);
    match txn
        .is_read_only()
        .then(|| txn::check(&txn, txn::TXN_OPS_MAX))
    {
        // The home may be configured to accept more operations.
        None | Some(Err(InvalidTxn::TooManyOps)) => reject_crashes(&txn)?,
        Some(Err(error)) => return Err(EtcdError::from(error).into()),
        Some(Ok(())) => {
            if is_cheap(request)
                && message.len() <= MESSAGE_BYTES_MAX
                && txn_items(&message) <= LOCAL_ITEMS_MAX
                && let Some(reply) = evaluate(call, &txn, request).await?
            {
                return Ok(reply);
            }
        }
    }
    if txn.is_read_only() {
        return Box::pin(forward_read(call, request)).await;
    }
    forward::unary(call, message.into()).await
}

async fn forward_read(call: &Call<'_>, request: &TxnRequest) -> UnaryResult {
    check_min_position(call).await?;
    let required = min_member_revision(call);
    let mut result = forward::unary(call, request.encode_to_vec().into()).await;
    if request.is_serializable() && member_lags(&result, required) {
        let mut request = request.clone();
        make_linearizable(&mut request);
        result = forward::unary(call, request.encode_to_vec().into()).await;
    }
    let reply = result?;
    check_min_revision(call, &reply)?;
    Ok(reply)
}

/// Clears `serializable` on the top-level ranges. That is enough, because etcd treats a transaction as
/// serializable only if all its operations are serializable ranges. A transaction without operations stays
/// serializable.
fn make_linearizable(request: &mut TxnRequest) {
    for op in request.success.iter_mut().chain(&mut request.failure) {
        if let Some(Request::RequestRange(range)) = &mut op.request {
            range.serializable = false;
        }
    }
}

/// Evaluates a read-only transaction under one lock. Returns `None` if it must be forwarded.
async fn evaluate(
    call: &Call<'_>,
    txn: &Txn,
    request: &TxnRequest,
) -> Result<Option<Reply>, Failure> {
    let (admission, newest) = match historical_read(request) {
        Some(range) => Box::pin(compaction::admit_historical(call, request, &range.key)).await?,
        None => (admit(call, request).await?, None),
    };
    let Admission::Local(view) = &admission else {
        return Ok(None);
    };
    let mut header = view.header;
    let mut read = || {
        view.keyspace.read(|keyspace| {
            header.revision = keyspace.revision();
            keyspace.evaluate(txn)
        })
    };
    let mut result = read();
    if result
        .as_ref()
        .is_ok_and(|result| record_bytes(result) >= LONG_RESPONSE_BYTES)
    {
        // Read again, because the replica may be rolled back during the wait.
        drop(result);
        limits::expect_long_work().await;
        result = read();
    }
    let result = match result {
        _ if newest.is_some_and(|newest| header.revision > newest) => return Ok(None),
        Err(TxnError::Read(ReadError::Evicted { .. })) => return Ok(None),
        result => result.map_err(EtcdError::from)?,
    };
    let bytes = record_bytes(&result);
    check_response_size(bytes)?;
    // The records are copied twice: into the message, and into its encoding.
    limits::reserve_response(2 * bytes, ResponseKind::Other)?;
    let frame = wire::frame_with_header(&header, &convert::txn_response(request, result, None));
    Ok(call.local_reply(view, header.revision, frame))
}

/// Returns the size of all records in a result. A transaction can read the same record many times.
fn record_bytes(result: &TxnResult) -> usize {
    let bytes = |result: &OpResult| match result {
        OpResult::Range { records, .. } => records.iter().map(|r| r.encoded().len()).sum(),
        OpResult::Txn(nested) => record_bytes(nested),
        OpResult::Put { .. } | OpResult::Delete { .. } => 0,
    };
    result.results.iter().map(bytes).sum()
}

/// Whether the transaction reads only single keys and short unsorted ranges, and has only known enum values.
fn is_cheap(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure);
    request.compare.iter().all(|compare| {
        compare.range_end.is_empty()
            && CompareTarget::is_valid(compare.target)
            && CompareResult::is_valid(compare.result)
    }) && ops.all(|op| match &op.request {
        Some(Request::RequestRange(range)) if range.range_end.is_empty() => true,
        Some(Request::RequestRange(range)) => {
            (1..=LOCAL_RECORDS_MAX).contains(&range.limit)
                && !range.count_only
                && convert::range_query(range).is_ok_and(|query| query.is_plain_scan())
        }
        Some(Request::RequestTxn(nested)) => is_cheap(nested),
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => false,
    })
}

/// Finds a read at an explicit revision.
fn historical_read(request: &TxnRequest) -> Option<&RangeRequest> {
    let mut ops = request.success.iter().chain(&request.failure);
    ops.find_map(|op| match op.request.as_ref()? {
        Request::RequestRange(range) => (range.revision > 0).then_some(range),
        Request::RequestTxn(txn) => historical_read(txn),
        Request::RequestPut(_) | Request::RequestDeleteRange(_) => None,
    })
}

/// Rejects a transaction that would crash etcd. Errors that etcd detects itself take precedence.
fn reject_crashes(txn: &Txn) -> Result<(), EtcdError> {
    let checked = check_crashes(txn, None);
    if checked.is_err() {
        txn::check(txn, txn::TXN_OPS_MAX)?;
    }
    Ok(checked.map(drop)?)
}

/// Searches both branches, in execution order, for the two known ways to crash etcd:
///
/// - An unknown sort target crashes 3.4.
/// - A put with `ignore_value` or `ignore_lease` after a delete of its key crashes every member of 3.4.23
///   and 3.6.16, and again at each restart. etcd's own check misses deletes that have no end.
///
/// `deleted_from` is the lowest start key of the unbounded deletes before `txn`. Returns the lowest
/// such key after adding the deletes in `txn`.
fn check_crashes<'a>(
    txn: &'a Txn,
    deleted_from: Option<&'a [u8]>,
) -> Result<Option<&'a [u8]>, InvalidTxn> {
    let mut lowest = deleted_from;
    for branch in [&txn.success, &txn.failure] {
        let mut deleted = deleted_from;
        for op in branch {
            match op {
                Op::Delete(delete) if delete.range.span().end == SpanEnd::Unbounded => {
                    deleted = deleted.into_iter().chain([delete.range.span().start]).min();
                }
                Op::Put(put)
                    if (put.ignore_value || put.ignore_lease)
                        && deleted.is_some_and(|start| start <= &put.key[..]) =>
                {
                    return Err(InvalidTxn::DuplicateKey);
                }
                Op::Invalid(InvalidTxn::InvalidSort) => return Err(InvalidTxn::InvalidSort),
                Op::Txn(nested) => deleted = check_crashes(nested, deleted)?,
                Op::Delete(_) | Op::Put(_) | Op::Range(_) | Op::Invalid(_) => {}
            }
        }
        lowest = lowest.into_iter().chain(deleted).min();
    }
    Ok(lowest)
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::{
        KeyRange, LeaseId,
        txn::{DeleteOp, PutOp},
    };

    use super::*;

    fn request(ops: &[Request]) -> TxnRequest {
        TxnRequest {
            success: ops.iter().cloned().map(Into::into).collect(),
            ..Default::default()
        }
    }

    fn range(limit: i64, sort_target: i32, serializable: bool) -> Request {
        let key = "a".into();
        let range_end = "z".into();
        Request::RequestRange(RangeRequest {
            key,
            range_end,
            limit,
            sort_target,
            serializable,
            ..Default::default()
        })
    }

    #[test]
    fn txn_is_serializable_only_if_every_operation_is() {
        let serializable = request(&[range(1, 0, true)]);
        assert!(serializable.is_serializable() && request(&[]).is_serializable());
        assert!(!request(&[range(1, 0, true), range(1, 0, false)]).is_serializable());
        assert!(!request(&[Request::RequestTxn(serializable)]).is_serializable());
    }

    #[test]
    fn unlimited_and_sorted_ranges_are_forwarded() {
        assert!(is_cheap(&request(&[range(10, 0, false)])));
        assert!(!is_cheap(&request(&[range(0, 0, false)])));
        assert!(!is_cheap(&request(&[range(10, 2, false)])));
    }

    #[test]
    fn nested_unknown_sort_target_is_rejected() {
        let nested = Request::RequestTxn(request(&[range(0, 9, false)]));
        let result = reject_crashes(&convert::txn(&request(&[nested])));
        assert_eq!(result, Err(EtcdError::INVALID_SORT_OPTION));
    }

    fn crashes_etcd(txn: &Txn) -> bool {
        check_crashes(txn, None).is_err()
    }

    fn delete(key: &str, end: &[u8]) -> Op {
        Op::Delete(DeleteOp {
            range: KeyRange::from_wire(key.as_bytes(), end),
            prev_kv: false,
        })
    }

    fn delete_from(key: &str) -> Op {
        delete(key, b"\0")
    }

    fn put(key: &str, ignore_value: bool, ignore_lease: bool) -> Op {
        Op::Put(PutOp {
            key: key.to_owned().into(),
            value: bytes::Bytes::new(),
            lease: LeaseId::NONE,
            prev_kv: false,
            ignore_value,
            ignore_lease,
        })
    }

    fn put_ignore_value() -> Op {
        put("k", true, false)
    }

    fn branches(success: Vec<Op>, failure: Vec<Op>) -> Txn {
        Txn {
            compare: vec![],
            success,
            failure,
        }
    }

    fn then(ops: Vec<Op>) -> Op {
        Op::Txn(branches(ops, vec![]))
    }

    fn or_else(ops: Vec<Op>) -> Op {
        Op::Txn(branches(vec![], ops))
    }

    /// Each case here and below was run against etcd 3.4.23 and 3.6.16.
    #[test]
    fn put_that_reuses_a_deleted_key_is_detected() {
        for ops in [
            vec![delete_from("a"), put_ignore_value()],
            vec![delete_from("a"), put("k", false, true)],
            vec![delete_from("\0"), put_ignore_value()],
            vec![delete_from("k"), put_ignore_value()],
            vec![delete("b", b"c"), delete_from("a"), put_ignore_value()],
            vec![delete_from("z"), delete_from("a"), put_ignore_value()],
            vec![delete_from("a"), then(vec![put_ignore_value()])],
            vec![then(vec![delete_from("a")]), put_ignore_value()],
            vec![then(vec![delete_from("a")]), then(vec![put_ignore_value()])],
            vec![
                then(vec![then(vec![delete_from("a")])]),
                then(vec![put_ignore_value()]),
            ],
            vec![or_else(vec![delete_from("a")]), put_ignore_value()],
            vec![delete_from("a"), or_else(vec![put_ignore_value()])],
        ] {
            assert!(crashes_etcd(&branches(ops.clone(), vec![])), "{ops:?}");
            assert!(crashes_etcd(&branches(vec![], ops.clone())), "{ops:?}");
        }
    }

    #[test]
    fn harmless_transactions_pass() {
        for ops in [
            vec![],
            vec![put_ignore_value(), delete_from("a")],
            vec![delete_from("z"), put_ignore_value()],
            vec![delete_from("a"), put("k", false, false)],
            vec![then(vec![put_ignore_value()]), delete_from("a")],
            vec![then(vec![put_ignore_value()]), then(vec![delete_from("a")])],
            vec![put_ignore_value(), then(vec![delete_from("a")])],
            // etcd rejects the next two itself, and the third deletes nothing.
            vec![delete("a", b"z"), put_ignore_value()],
            vec![delete("k", b""), put_ignore_value()],
            vec![delete("z", b"a"), put_ignore_value()],
        ] {
            assert!(!crashes_etcd(&branches(ops.clone(), vec![])), "{ops:?}");
        }
        // Only one of two branches runs.
        let either = branches(vec![delete_from("a")], vec![put_ignore_value()]);
        assert!(!crashes_etcd(&either));
        assert!(!crashes_etcd(&branches(vec![Op::Txn(either)], vec![])));
    }
}

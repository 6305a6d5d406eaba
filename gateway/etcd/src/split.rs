//! Rewrites a transaction so that it skips the reserved keys, and merges the responses.
//!
//! A range that spans the prefix becomes the part before it and the part after it. Two cases depend on
//! the state of the keyspace:
//!
//! - If a compare's range has no keys, etcd compares with a record whose fields are all zero. A part
//!   without keys must therefore be left out.
//! - etcd rejects a transaction that puts a key inside a deleted range, unless that range has no end.
//!   Splitting such a range gives its first part an end. So if etcd rejects the split transaction, the
//!   delete is sent unsplit, which is safe only while no reserved key exists.
//!
//! In both cases, the rewrite guesses which ranges are empty, and an outer transaction checks these
//! assumptions. If one is wrong, nothing is executed, and the response has the key counts for the next attempt.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_etcd_api::{
    EtcdError, Method, convert,
    etcdserverpb::{
        Compare, DeleteRangeRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp,
        TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
};
use meridian_keyspace::{KeySpan, RevisionFilter};
use prost::Message;
use tonic::Code;

use crate::{
    call::{Call, Reply, UnaryResult},
    failure::Failure,
    forward,
    reserved::{self, Overlap, PREFIX, PREFIX_END},
    txn,
};

const ATTEMPTS_MAX: usize = 8;

/// A request's `key` and `range_end`.
type Bounds = (Bytes, Bytes);

fn reserved() -> Bounds {
    (PREFIX.into(), PREFIX_END.into())
}

/// Handles `Txn`.
pub(crate) async fn txn(call: &Call<'_>, message: Bytes) -> UnaryResult {
    let request = TxnRequest::decode(message).map_err(Failure::malformed_request)?;
    if Overlap::of_txn(&request).enforce(call).await?.is_none() {
        return txn::run(call, &request).await;
    }
    let (reply, response) = Box::pin(run(call, &request)).await?;
    Ok(reply.with_message(&response))
}

/// Handles `DeleteRange`.
pub(crate) async fn delete_range(call: &Call<'_>, mut message: Bytes) -> UnaryResult {
    let delete: DeleteRangeRequest = reserved::decode(&mut message)?;
    match reserved::check(call, &delete.key, &delete.range_end).await? {
        Some(_) => Box::pin(as_txn(call, Request::RequestDeleteRange(delete))).await,
        None => forward::unary(call, message).await,
    }
}

/// Runs a spanning read or delete as one transaction on the keys before and after the prefix.
pub(crate) async fn as_txn(call: &Call<'_>, request: Request) -> UnaryResult {
    let txn = TxnRequest {
        success: vec![request.into()],
        ..Default::default()
    };
    let (reply, mut response) = run(&call.with_method(Method::KvTxn), &txn).await?;
    match response.responses.pop().and_then(|op| op.response) {
        Some(Response::ResponseRange(mut range)) => {
            range.header = response.header;
            Ok(reply.with_message(&range))
        }
        Some(Response::ResponseDeleteRange(mut delete)) => {
            delete.header = response.header;
            Ok(reply.with_message(&delete))
        }
        Some(_) | None => Err(Failure::malformed_response()),
    }
}

/// Runs a transaction that has no operation inside the prefix. Returns the raw reply and the merged response.
async fn run(call: &Call<'_>, request: &TxnRequest) -> Result<(Reply, TxnResponse), Failure> {
    let mut empty = BTreeSet::new();
    let mut tried_unbounded = false;
    for _ in 0..ATTEMPTS_MAX {
        let mut rewrite = Rewrite {
            empty: &empty,
            assumed: BTreeMap::new(),
        };
        let rewritten = rewrite.txn(request);
        let assumed = rewrite.assumed;
        let reply = match txn::run(call, &guard(rewritten, &assumed)).await {
            Err(failure) if failure.is(EtcdError::DUPLICATE_KEY) && !tried_unbounded => {
                tried_unbounded = true;
                empty.insert(reserved());
                continue;
            }
            result => result?,
        };
        let mut response: TxnResponse = reply.decode()?;
        if !assumed.is_empty() {
            let mut results = response.responses.into_iter().filter_map(|op| op.response);
            if !response.succeeded {
                empty = assumed.into_keys().zip(results).filter(|(_, result)| matches!(result, Response::ResponseRange(range) if range.count == 0)).map(|(range, _)| range).collect();
                continue;
            }
            let Some(Response::ResponseTxn(inner)) = results.next() else {
                return Err(Failure::malformed_response());
            };
            response = TxnResponse {
                header: response.header,
                ..inner
            };
        }
        merge(request, &mut response, &empty).ok_or_else(Failure::malformed_response)?;
        return Ok((reply, response));
    }
    let text = "meridian: the transaction was not executed because the compared ranges kept changing; retry it";
    Err(Failure::new(Code::Aborted, text))
}

/// The one or two parts of a range that lie outside the prefix.
fn parts(key: &Bytes, range_end: &Bytes) -> Vec<Bounds> {
    if Overlap::of(key, range_end) == Overlap::Outside {
        return vec![(key.clone(), range_end.clone())];
    }
    let before = (&key[..] < PREFIX).then(|| (key.clone(), PREFIX.into()));
    let after = KeySpan::from_wire(key, range_end)
        .contains(PREFIX_END)
        .then(|| (PREFIX_END.into(), range_end.clone()));
    before.into_iter().chain(after).collect()
}

/// Whether `delete` is sent unsplit: it has no end, and the reserved range is assumed to be empty.
fn stays_unbounded(delete: &DeleteRangeRequest, empty: &BTreeSet<Bounds>) -> bool {
    delete.range_end[..] == [0] && empty.contains(&reserved())
}

struct Rewrite<'a> {
    /// Ranges that are assumed to be empty.
    empty: &'a BTreeSet<Bounds>,
    /// The ranges that the rewrite depends on, and whether each must be empty.
    assumed: BTreeMap<Bounds, bool>,
}

impl Rewrite<'_> {
    fn txn(&mut self, txn: &TxnRequest) -> TxnRequest {
        TxnRequest {
            compare: txn.compare.iter().flat_map(|c| self.compare(c)).collect(),
            success: txn.success.iter().flat_map(|op| self.op(op)).collect(),
            failure: txn.failure.iter().flat_map(|op| self.op(op)).collect(),
        }
    }

    fn compare(&mut self, compare: &Compare) -> Vec<Compare> {
        let mut parts = parts(&compare.key, &compare.range_end);
        // If `key` is "", keep both parts, so that the home rejects the request as it would the original.
        if parts.len() == 2 && !compare.key.is_empty() {
            for part in &parts {
                self.assumed.insert(part.clone(), self.empty.contains(part));
            }
            // Leave out a part that has no keys. If neither has any, keep one to represent the whole range.
            if let Some(at) = parts.iter().position(|part| self.empty.contains(part)) {
                parts.remove(at);
            }
        }
        let part = |(key, range_end)| Compare {
            key,
            range_end,
            ..compare.clone()
        };
        parts.into_iter().map(part).collect()
    }

    fn op(&mut self, original: &RequestOp) -> Vec<RequestOp> {
        match &original.request {
            Some(Request::RequestRange(range)) => {
                let parts = parts(&range.key, &range.range_end);
                let range = if parts.len() == 2 {
                    mergeable(range)
                } else {
                    range.clone()
                };
                let part = |(key, range_end)| RangeRequest {
                    key,
                    range_end,
                    ..range
                };
                let parts = parts.into_iter().map(part).map(Request::RequestRange);
                parts.map(Into::into).collect()
            }
            Some(Request::RequestDeleteRange(delete)) if stays_unbounded(delete, self.empty) => {
                self.assumed.insert(reserved(), true);
                vec![original.clone()]
            }
            Some(Request::RequestDeleteRange(delete)) => {
                let parts = parts(&delete.key, &delete.range_end);
                let part = |(key, range_end)| DeleteRangeRequest {
                    key,
                    range_end,
                    ..*delete
                };
                let parts = parts.into_iter().map(part).map(Request::RequestDeleteRange);
                parts.map(Into::into).collect()
            }
            Some(Request::RequestTxn(nested)) => vec![Request::RequestTxn(self.txn(nested)).into()],
            Some(Request::RequestPut(_)) | None => vec![original.clone()],
        }
    }
}

/// Wraps `txn` so that it runs only if the assumptions hold. Otherwise the response has the number of
/// keys in each range of `assumed`.
fn guard(txn: TxnRequest, assumed: &BTreeMap<Bounds, bool>) -> TxnRequest {
    if assumed.is_empty() {
        return txn;
    }
    let mut outer = TxnRequest {
        success: vec![Request::RequestTxn(txn).into()],
        ..Default::default()
    };
    for ((key, range_end), empty) in assumed {
        let result = if *empty {
            CompareResult::Equal
        } else {
            CompareResult::Greater
        };
        outer.compare.push(Compare {
            key: key.clone(),
            range_end: range_end.clone(),
            target: CompareTarget::Create.into(),
            result: result.into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
        });
        let count = RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            count_only: true,
            ..Default::default()
        };
        outer.failure.push(Request::RequestRange(count).into());
    }
    outer
}

/// Given a sort target but neither an order nor a filter, etcd sorts only the first `limit + 1` keys.
fn limits_before_sorting(range: &RangeRequest) -> bool {
    range.limit > 0
        && range.sort_order() == SortOrder::None
        && range.sort_target() != SortTarget::Key
        && convert::filter(range) == RevisionFilter::default()
}

/// Adjusts the options of a split range, so that [`merge_ranges`] can sort and limit the results.
fn mergeable(range: &RangeRequest) -> RangeRequest {
    let mut part = range.clone();
    part.keys_only &= range.sort_target() != SortTarget::Value;
    if limits_before_sorting(range) {
        part.limit = range.limit.saturating_add(1);
        part.set_sort_target(SortTarget::Key);
    }
    part
}

/// Turns the response to the rewritten transaction into the response to `request`.
fn merge(request: &TxnRequest, response: &mut TxnResponse, empty: &BTreeSet<Bounds>) -> Option<()> {
    let ops = if response.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let mut results = std::mem::take(&mut response.responses)
        .into_iter()
        .filter_map(|op| op.response);
    for op in ops {
        let mut result = results.next()?;
        match (op.request.as_ref()?, &mut result) {
            (Request::RequestRange(range), Response::ResponseRange(first))
                if parts(&range.key, &range.range_end).len() == 2 =>
            {
                let Response::ResponseRange(second) = results.next()? else {
                    return None;
                };
                merge_ranges(range, first, second);
            }
            (Request::RequestDeleteRange(delete), Response::ResponseDeleteRange(first))
                if parts(&delete.key, &delete.range_end).len() == 2
                    && !stays_unbounded(delete, empty) =>
            {
                let Response::ResponseDeleteRange(second) = results.next()? else {
                    return None;
                };
                first.header = second.header;
                first.deleted += second.deleted;
                first.prev_kvs.extend(second.prev_kvs);
            }
            (Request::RequestTxn(nested), Response::ResponseTxn(inner)) => {
                merge(nested, inner, empty)?
            }
            _ => {}
        }
        response.responses.push(ResponseOp {
            response: Some(result),
        });
    }
    Some(())
}

fn merge_ranges(range: &RangeRequest, merged: &mut RangeResponse, second: RangeResponse) {
    let limit = convert::limit(range);
    merged.count += second.count;
    merged.more |= second.more;
    let kvs = &mut merged.kvs;
    kvs.extend(second.kvs);
    if limits_before_sorting(range) {
        kvs.truncate(limit.saturating_add(1));
    }
    kvs.sort_by(|a, b| {
        let order = match range.sort_target() {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        match range.sort_order() {
            SortOrder::None | SortOrder::Ascend => order,
            SortOrder::Descend => order.reverse(),
        }
    });
    if limit > 0 && kvs.len() > limit {
        kvs.truncate(limit);
        merged.more = true;
    }
    if range.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
}

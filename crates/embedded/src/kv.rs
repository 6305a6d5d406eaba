//! The KV service. Reads use the committed state, and everything else goes through the writer.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use meridian_etcd_api::{EtcdError, convert, etcdserverpb as pb, mvccpb};
use meridian_home::{CallError, Outcome, Replies};
use meridian_keyspace::{
    RangeQuery, RangeSummary, Record, Revision,
    shared::Step,
    txn::{
        Op, OpResult, TXN_OPS_MAX, {self},
    },
};
use prost::Message;
use tonic::Code;

use super::{
    node::{Node, check_size, decode, encode},
    state::single_op,
};

pub(super) async fn range(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    Ok(encode(&read_range(node, &decode(message)?).await?))
}

async fn read_range(
    node: &Node,
    request: &pb::RangeRequest,
) -> Result<pb::RangeResponse, CallError> {
    let mut kvs = Vec::new();
    let collect = |record: &Record| kvs.push(convert::key_value(record, request.keys_only));
    let RangeSummary {
        current,
        count,
        more,
    } = scan(node, convert::range_query(request)?, collect).await?;
    Ok(pb::RangeResponse {
        header: node.header_at(current),
        kvs,
        more,
        count,
    })
}

/// Visits the results of `query`, and yields to other tasks between chunks.
pub(super) async fn scan(
    node: &Node,
    query: RangeQuery<'_>,
    mut visit: impl FnMut(&Record),
) -> Result<RangeSummary, EtcdError> {
    let mut scan = node.committed.keyspace.scan(query)?;
    loop {
        if let Step::Done(summary) = scan.step(&mut visit) {
            return Ok(summary);
        }
        tokio::task::yield_now().await;
    }
}

pub(super) async fn put(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::PutRequest = decode(message)?;
    let (response, header) =
        execute_single(node, convert::put_op(&request), request.encoded_len()).await?;
    let OpResult::Put { previous, .. } = response else {
        unreachable!("the operation is a put")
    };
    let prev_kv = previous.map(|record| convert::key_value(&record, false));
    Ok(encode(&pb::PutResponse { header, prev_kv }))
}

pub(super) async fn delete_range(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::DeleteRangeRequest = decode(message)?;
    Ok(encode(&delete(node, &request).await?))
}

pub(super) async fn delete(
    node: &Node,
    request: &pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, CallError> {
    let (response, header) =
        execute_single(node, convert::delete_op(request), request.encoded_len()).await?;
    let OpResult::Delete {
        deleted, previous, ..
    } = response
    else {
        unreachable!("the operation is a delete")
    };
    let prev_kvs = previous
        .iter()
        .map(|record| convert::key_value(record, false))
        .collect();
    Ok(pb::DeleteRangeResponse {
        header,
        deleted,
        prev_kvs,
    })
}

async fn execute_single(
    node: &Node,
    op: Op,
    encoded: usize,
) -> Result<(OpResult, Option<pb::ResponseHeader>), CallError> {
    let mut txn = single_op(op);
    txn::check(&txn, TXN_OPS_MAX).map_err(EtcdError::from)?;
    check_size(encoded)?;
    let mut done = node
        .write(encoded, move |state| {
            state.execute_single(txn.success.remove(0))
        })
        .await?;
    let response = done.response.results.remove(0);
    Ok((response, node.header_at(done.revision)))
}

pub(super) async fn txn(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::TxnRequest = decode(message)?;
    let txn = convert::txn(&request);
    txn::check(&txn, TXN_OPS_MAX).map_err(EtcdError::from)?;
    let (response, revision) = if txn.is_read_only() {
        let (response, revision) = node
            .committed
            .keyspace
            .read(|keyspace| (keyspace.evaluate(&txn), keyspace.revision()));
        (response.map_err(EtcdError::from)?, revision)
    } else {
        check_size(request.encoded_len())?;
        let done = node
            .write(request.encoded_len(), move |state| state.transact(&txn))
            .await?;
        (done.response, done.revision)
    };
    Ok(encode(&convert::txn_response(
        &request,
        response,
        node.header_at(revision),
    )))
}

pub(super) async fn compact(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let pb::CompactionRequest { revision, .. } = decode(message)?;
    let revision = node.write(1, move |state| state.compact(revision)).await?;
    Ok(encode(&pb::CompactionResponse {
        header: node.header_at(revision),
    }))
}

pub(super) fn get(node: &Node, key: &[u8]) -> Option<Record> {
    let mut found = None;
    node.committed
        .keyspace
        .get_into(key, |record| found = record.cloned());
    found
}

/// Streams a range at one revision. Only the last message has the header, `count` and `more`.
pub(super) fn range_stream(node: &Arc<Node>, message: Bytes) -> Result<Replies, CallError> {
    let mut request: pb::RangeRequest = decode(message)?;
    let query = convert::range_query(&request)?;
    if !query.is_streamable() {
        let text = "range stream does not support custom sort orders or revision filters; \
                    use Range";
        return Err(CallError::new(Code::Unimplemented, text, Outcome::Rejected));
    }
    let is_sorted = !query.is_plain_scan();
    let scan = node
        .committed
        .keyspace
        .scan(query)
        .map_err(EtcdError::from)?;
    let at = scan.revision();
    drop(scan);
    // Clients watch from the header's revision, so it must not include writes made during the stream.
    let header = if request.revision > 0 {
        node.header()
    } else {
        node.header_at(at)
    };
    request.revision = at.get();
    if is_sorted {
        // A sorted result cannot continue after a key, so it is one message.
        let node = Arc::clone(node);
        return Ok(Replies::new(stream::once(async move {
            let mut response = read_range(&node, &request).await?;
            response.header = header;
            Ok(encode(&pb::RangeStreamResponse {
                range_response: Some(response),
            }))
        })));
    }
    let chunks = Chunks {
        node: Arc::clone(node),
        at,
        header,
        from: request.key.clone(),
        sent: 0,
        request,
    };
    Ok(Replies::new(stream::unfold(
        Some(chunks),
        |chunks| async move {
            let mut chunks = chunks?;
            match chunks.next().await {
                Ok((message, true)) => Some((Ok(message), Some(chunks))),
                Ok((message, false)) => Some((Ok(message), None)),
                Err(error) => Some((Err(error.into()), None)),
            }
        },
    )))
}

struct Chunks {
    node: Arc<Node>,
    at: Revision,
    header: Option<pb::ResponseHeader>,
    from: Bytes,
    sent: usize,
    request: pb::RangeRequest,
}

impl Chunks {
    /// The next message, and whether there are more.
    async fn next(&mut self) -> Result<(Bytes, bool), EtcdError> {
        let limit = convert::range_query(&self.request)?.limit;
        let mut response = pb::RangeResponse::default();
        let mut done = self.request.count_only;
        if !done {
            (response.kvs, done) = self.chunk().await?;
        }
        if limit > 0 && self.sent + response.kvs.len() >= limit {
            response.kvs.truncate(limit - self.sent);
            done = true;
        }
        self.sent += response.kvs.len();
        if let Some(last) = response.kvs.last() {
            // Continue at the next possible key.
            self.from = [&last.key[..], &[0]].concat().into();
        }
        if done {
            response.count = self.count().await?;
            response.more = !self.request.count_only && self.sent < response.count as usize;
            response.header = self.header;
        }
        Ok((
            encode(&pb::RangeStreamResponse {
                range_response: Some(response),
            }),
            !done,
        ))
    }

    /// Returns the next records, and whether they are the last.
    async fn chunk(&self) -> Result<(Vec<mvccpb::KeyValue>, bool), EtcdError> {
        let mut query = RangeQuery::of(self.rest());
        query.revision = Some(self.at);
        let mut scan = self
            .node
            .committed
            .keyspace
            .scan(query)
            .map_err(EtcdError::from)?;
        let mut kvs = Vec::new();
        let keys_only = self.request.keys_only;
        // A step may visit only deleted keys, and the next chunk needs a returned key to start after.
        loop {
            let step = scan.step(&mut |record| kvs.push(convert::key_value(record, keys_only)));
            let done = matches!(step, Step::Done(_));
            if done || !kvs.is_empty() {
                return Ok((kvs, done));
            }
            tokio::task::yield_now().await;
        }
    }

    fn rest(&self) -> meridian_keyspace::KeySpan<'_> {
        meridian_keyspace::KeySpan::from_wire(&self.from, &self.request.range_end)
    }

    /// Counts the keys in the whole range.
    async fn count(&self) -> Result<i64, EtcdError> {
        let mut query = convert::range_query(&self.request)?;
        query.count_only = true;
        Ok(scan(&self.node, query, |_| {}).await?.count)
    }
}

//! The KV service.
//!
//! Reads are answered from what is published, which is linearizable here: nothing is acknowledged
//! before it is published. Everything that may write goes through the writer.

use bytes::Bytes;
use meridian_etcd_api::{convert, EtcdError, etcdserverpb as pb};
use meridian_keyspace::{
    RangeSummary, Record,
    shared::Step,
    txn::{self, Op, OpResult},
};
use prost::Message;

use super::{
    head::single_op,
    job::Job,
    node::{Node, TXN_OPS_MAX, check_size, decode, encode},
    refuse,
};
use crate::CallError;

pub(super) async fn range(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::RangeRequest = decode(message)?;
    Ok(encode(
        &read_range(node, &request).await.map_err(refuse::with)?,
    ))
}

/// A range read of what is published, in chunks.
pub(super) async fn read_range(
    node: &Node,
    request: &pb::RangeRequest,
) -> Result<pb::RangeResponse, EtcdError> {
    let query = convert::range_query(request)?;
    let mut scan = node.committed.keyspace.scan(query).map_err(EtcdError::from)?;
    let mut kvs = Vec::new();
    loop {
        match scan.step(&mut |record| kvs.push(convert::key_value(record, request.keys_only))) {
            Step::More => tokio::task::yield_now().await,
            Step::Done(RangeSummary {
                current,
                count,
                more,
            }) => {
                return Ok(pb::RangeResponse {
                    header: node.header_at(current),
                    kvs,
                    more,
                    count,
                });
            }
        }
    }
}

pub(super) async fn put(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::PutRequest = decode(message)?;
    let (response, header) = execute_single(node, convert::put_op(&request), request.encoded_len()).await?;
    let OpResult::Put {
        revision: _,
        previous,
    } = response
    else {
        unreachable!("a put is answered as a put")
    };
    let prev_kv = previous.map(|record| convert::key_value(&record, false));
    Ok(encode(&pb::PutResponse { header, prev_kv }))
}

pub(super) async fn delete_range(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::DeleteRangeRequest = decode(message)?;
    Ok(encode(&delete(node, &request).await?))
}

/// A delete through the writer.
pub(super) async fn delete(
    node: &Node,
    request: &pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, CallError> {
    let (response, header) = execute_single(node, convert::delete_op(request), request.encoded_len()).await?;
    let OpResult::Delete {
        revision: _,
        deleted,
        previous,
    } = response
    else {
        unreachable!("a delete is answered as a delete")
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

/// Does one operation outside any transaction.
async fn execute_single(
    node: &Node,
    op: Op,
    encoded: usize,
) -> Result<(OpResult, Option<pb::ResponseHeader>), CallError> {
    let mut txn = single_op(op);
    txn::check(&txn, TXN_OPS_MAX).map_err(|refused| refuse::with(EtcdError::from(refused)))?;
    check_size(encoded).map_err(refuse::with)?;
    let op = txn.success.pop().expect("`alone` put it there");
    let done = node
        .submit(encoded, |response| Job::Single(op, response))
        .await?;
    let mut done = done.map_err(refuse::with)?;
    let response = done
        .response
        .results
        .pop()
        .expect("one operation has one answer");
    Ok((response, node.header_at(done.revision)))
}

pub(super) async fn txn(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::TxnRequest = decode(message)?;
    Ok(encode(&execute_txn(node, &request).await?))
}

/// A transaction: from what is published if it only reads, else through the writer.
pub(super) async fn execute_txn(
    node: &Node,
    request: &pb::TxnRequest,
) -> Result<pb::TxnResponse, CallError> {
    let txn = convert::txn(request);
    txn::check(&txn, TXN_OPS_MAX).map_err(|refused| refuse::with(EtcdError::from(refused)))?;
    if txn.is_read_only() {
        let read = node
            .committed
            .keyspace
            .read(|keyspace| (keyspace.evaluate(&txn), keyspace.revision()));
        let response = read.0.map_err(|error| refuse::with(EtcdError::from(error)))?;
        return Ok(convert::txn_response(request, response, node.header_at(read.1)));
    }
    let encoded = request.encoded_len();
    check_size(encoded).map_err(refuse::with)?;
    let done = node.submit(encoded, |response| Job::Txn(txn, response)).await?;
    let done = done.map_err(refuse::with)?;
    Ok(convert::txn_response(
        request,
        done.response,
        node.header_at(done.revision),
    ))
}

pub(super) async fn compact(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let pb::CompactionRequest { revision, physical } = decode(message)?;
    let done = node
        .submit(1, |response| Job::Compact {
            revision,
            physical,
            response,
        })
        .await?;
    let revision = done.map_err(refuse::with)?;
    Ok(encode(&pb::CompactionResponse {
        header: node.header_at(revision),
    }))
}

/// The live record of a key, as published.
pub(super) fn get(node: &Node, key: &[u8]) -> Option<Record> {
    let mut found = None;
    node.committed
        .keyspace
        .get_into(key, |record| found = record.cloned());
    found
}

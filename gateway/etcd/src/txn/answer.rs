//! A read-only transaction's answer as a `TxnResponse`.
//!
//! As etcd's: the outer header is whole, a range's carries the revision alone, a nested
//! transaction's is empty.

use bytes::Bytes;
use meridian_etcd_api::{
    etcdserverpb::{
        RangeRequest, RangeResponse, RequestOp, ResponseHeader as WireHeader, ResponseOp, TxnRequest,
        TxnResponse, request_op::Request, response_op::Response,
    },
    mvccpb::KeyValue,
};
use meridian_home::ResponseHeader;
use meridian_keyspace::{
    RangeSummary, Record,
    txn::{OpResult, TxnResult},
};

/// The whole answer.
pub(super) fn response(facts: &ResponseHeader, answer: &TxnResult, request: &TxnRequest) -> TxnResponse {
    let header = WireHeader {
        cluster_id: facts.cluster_id,
        member_id: facts.member_id,
        revision: facts.revision.get(),
        raft_term: facts.raft_term,
    };
    body(header, answer, request)
}

/// The size of all records in an answer. A transaction can read the same record many times.
pub(super) fn record_bytes(answer: &TxnResult) -> usize {
    let bytes = |answer: &OpResult| match answer {
        OpResult::Range { records, .. } => {
            records.iter().map(|record| record.encoded().len()).sum()
        }
        OpResult::Txn(nested) => record_bytes(nested),
        _ => 0,
    };
    answer.results.iter().map(bytes).sum()
}

fn body(header: WireHeader, answer: &TxnResult, request: &TxnRequest) -> TxnResponse {
    let asked = if answer.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let responses = answer.results.iter().zip(asked);
    TxnResponse {
        header: Some(header),
        succeeded: answer.succeeded,
        responses: responses.map(|(answer, asked)| op(answer, asked)).collect(),
    }
}

fn op(answer: &OpResult, asked: &RequestOp) -> ResponseOp {
    let response = match (answer, &asked.request) {
        (OpResult::Range { records, summary: answer }, Some(Request::RequestRange(asked))) => {
            Response::ResponseRange(range(records, answer, asked))
        }
        (OpResult::Txn(answer), Some(Request::RequestTxn(asked))) => {
            Response::ResponseTxn(body(WireHeader::default(), answer, asked))
        }
        (answer, asked) => {
            unreachable!("a read-only transaction answered {asked:?} with {answer:?}")
        }
    };
    ResponseOp {
        response: Some(response),
    }
}

fn range(records: &[Record], answer: &RangeSummary, asked: &RangeRequest) -> RangeResponse {
    RangeResponse {
        header: Some(WireHeader {
            revision: answer.current.get(),
            ..Default::default()
        }),
        kvs: records
            .iter()
            .map(|record| key_value(record, asked.keys_only))
            .collect(),
        more: answer.more,
        count: answer.count,
    }
}

fn key_value(record: &Record, keys_only: bool) -> KeyValue {
    let fields = record.fields();
    let value = if keys_only { &[] } else { fields.value };
    KeyValue {
        key: Bytes::copy_from_slice(fields.key),
        create_revision: fields.create_revision.get(),
        mod_revision: fields.mod_revision.get(),
        version: fields.version,
        value: Bytes::copy_from_slice(value),
        lease: fields.lease.get(),
    }
}

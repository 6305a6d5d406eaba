//! Constructors for etcd requests. All other fields have their default values.

use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

pub fn get(key: impl Into<Bytes>) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..Default::default()
    }
}

/// Reads all keys that start with `prefix`.
pub fn list(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        ..Default::default()
    }
}

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

pub fn delete(key: impl Into<Bytes>) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.into(),
        ..Default::default()
    }
}

/// Deletes all keys that start with `prefix`.
pub fn delete_all(prefix: &Bytes) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        ..Default::default()
    }
}

pub fn lease(ttl: i64) -> LeaseGrantRequest {
    LeaseGrantRequest { ttl, id: 0 }
}

/// A transaction without conditions.
pub fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        compare: Vec::new(),
        success,
        failure: Vec::new(),
    }
}

pub fn txn_if(
    compare: Vec<Compare>,
    success: Vec<RequestOp>,
    failure: Vec<RequestOp>,
) -> TxnRequest {
    TxnRequest {
        compare,
        success,
        failure,
    }
}

pub fn op_range(range: RangeRequest) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestRange(range)),
    }
}

pub fn op_put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(put(key, value))),
    }
}

pub fn op_put_request(put: PutRequest) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(put)),
    }
}

pub fn op_delete(delete: DeleteRangeRequest) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestDeleteRange(delete)),
    }
}

pub fn op_txn(txn: TxnRequest) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestTxn(txn)),
    }
}

pub fn compare(key: impl Into<Bytes>, result: CompareResult, union: TargetUnion) -> Compare {
    let target = match &union {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(union),
    }
}

/// The condition that `key` has this mod revision. 0 means that the key does not exist.
pub fn unchanged_since(key: impl Into<Bytes>, revision: i64) -> Compare {
    compare(
        key,
        CompareResult::Equal,
        TargetUnion::ModRevision(revision),
    )
}

/// Returns the range end that selects all keys that start with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    // A single zero byte means that the range has no upper limit.
    meridian_keyspace::prefix_end(prefix).map_or(Bytes::from_static(b"\0"), Bytes::from)
}

//! Classifies calls, so that a switchover can pause those that write.

use meridian_etcd_api::{
    Effect, Latency, Method, Service,
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
};
use prost::Message;

use crate::Call;

/// A transaction that is nested deeper than this counts as a write.
const DEPTH_MAX: u32 = 16;

/// What a call can do to the home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallClass {
    /// It has no side effects.
    Reads,
    /// It reads the TTLs of leases, which a standby needs even while other calls are paused.
    LeaseReads,
    /// It may change keys, leases, users or roles, or issue a token.
    Writes,
    /// It waits for a lock or an election, possibly forever, so a switchover cancels and repeats it.
    ///
    /// etcd deletes the key of a cancelled call, unless the call has just acquired the lock. In that case, a
    /// retry with the same lease finds the key and succeeds. If the request has no lease, etcd grants a new one
    /// for each attempt, so the retry waits up to 60 seconds for the first attempt's lease to expire.
    Waits,
    /// It changes the cluster's members or their storage, but no key.
    Maintenance,
}

impl CallClass {
    /// Classifies a unary call. A transaction that cannot be decoded counts as a write.
    pub fn of(call: &Call) -> Self {
        let txn = || TxnRequest::decode(call.message.clone());
        match call.method {
            Method::KvTxn if txn().is_ok_and(|txn| is_read_only(&txn, DEPTH_MAX)) => Self::Reads,
            method if method.latency() == Latency::Blocking => Self::Waits,
            method => Self::of_method(method),
        }
    }

    /// Classifies a method without inspecting the request.
    pub fn of_method(method: Method) -> Self {
        match (method.service(), method.effect()) {
            (Service::Cluster | Service::Maintenance, Effect::Write) => Self::Maintenance,
            (Service::Lease, Effect::Read) => Self::LeaseReads,
            (_, Effect::Read) => Self::Reads,
            (_, Effect::Write | Effect::Token) => Self::Writes,
        }
    }
}

fn is_read_only(txn: &TxnRequest, depth: u32) -> bool {
    let is_read = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(txn)) => depth > 0 && is_read_only(txn, depth - 1),
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => false,
    };
    txn.success.iter().chain(&txn.failure).all(is_read)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_etcd_api::{
        etcdserverpb::{PutRequest, RangeRequest},
        v3electionpb, v3lockpb,
    };

    use super::*;

    fn op(request: Request) -> RequestOp {
        RequestOp {
            request: Some(request),
        }
    }

    fn get() -> RequestOp {
        op(Request::RequestRange(RangeRequest::default()))
    }

    fn put() -> RequestOp {
        op(Request::RequestPut(PutRequest::default()))
    }

    fn txn(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest {
            compare: Vec::new(),
            success,
            failure,
        }
    }

    fn class_of(method: Method, message: &impl Message) -> CallClass {
        CallClass::of(&Call::new(method, message.encode_to_vec().into()))
    }

    #[test]
    fn txn_counts_as_a_write_unless_all_its_operations_are_reads() {
        let nested = |txn| op(Request::RequestTxn(txn));
        let of = |success, failure| class_of(Method::KvTxn, &txn(success, failure));
        assert_eq!(of(vec![get()], vec![]), CallClass::Reads);
        assert_eq!(of(vec![], vec![]), CallClass::Reads);
        assert_eq!(
            of(vec![nested(txn(vec![get()], vec![]))], vec![]),
            CallClass::Reads
        );
        assert_eq!(of(vec![get()], vec![put()]), CallClass::Writes);
        assert_eq!(
            of(vec![nested(txn(vec![], vec![put()]))], vec![]),
            CallClass::Writes
        );
        assert_eq!(of(vec![RequestOp::default()], vec![]), CallClass::Writes);
        let bytes = Bytes::from_static(b"\xff");
        assert_eq!(
            CallClass::of(&Call::new(Method::KvTxn, bytes)),
            CallClass::Writes
        );
    }

    #[test]
    fn locks_and_campaigns_wait_with_or_without_a_lease() {
        let lock = |lease| v3lockpb::LockRequest {
            name: Bytes::from_static(b"l"),
            lease,
        };
        assert_eq!(class_of(Method::LockLock, &lock(7)), CallClass::Waits);
        assert_eq!(class_of(Method::LockLock, &lock(0)), CallClass::Waits);
        let campaign = v3electionpb::CampaignRequest {
            lease: 7,
            ..Default::default()
        };
        assert_eq!(
            class_of(Method::ElectionCampaign, &campaign),
            CallClass::Waits
        );
    }

    #[test]
    fn no_method_that_may_write_a_revision_counts_as_a_read() {
        for method in Method::ALL {
            let class = CallClass::of_method(*method);
            let reads = matches!(class, CallClass::Reads | CallClass::LeaseReads);
            assert_eq!(reads, method.is_repeatable(), "{method:?}");
        }
        for method in [
            Method::KvPut,
            Method::LeaseGrant,
            Method::LeaseRevoke,
            Method::KvCompact,
        ] {
            assert_eq!(CallClass::of_method(method), CallClass::Writes);
        }
    }
}

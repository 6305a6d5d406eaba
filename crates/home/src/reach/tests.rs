//! What counts as a write.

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

fn reach(method: Method, message: &impl Message) -> CallClass {
    CallClass::of(&Call::new(method, message.encode_to_vec().into()))
}

#[test]
fn a_transaction_reads_if_all_of_it_does() {
    let nested = |txn| op(Request::RequestTxn(txn));
    let of = |success, failure| reach(Method::KvTxn, &txn(success, failure));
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
    assert_eq!(CallClass::of(&Call::new(Method::KvTxn, bytes)), CallClass::Writes);
}

#[test]
fn locks_and_campaigns_wait_with_or_without_a_lease() {
    let lock = |lease| v3lockpb::LockRequest {
        name: Bytes::from_static(b"l"),
        lease,
    };
    assert_eq!(reach(Method::LockLock, &lock(7)), CallClass::Waits);
    assert_eq!(reach(Method::LockLock, &lock(0)), CallClass::Waits);
    let campaign = v3electionpb::CampaignRequest {
        lease: 7,
        ..Default::default()
    };
    assert_eq!(reach(Method::ElectionCampaign, &campaign), CallClass::Waits);
}

#[test]
fn no_method_that_may_write_a_revision_counts_as_a_read() {
    for method in Method::ALL {
        let reach = CallClass::of_method(*method);
        let reads = matches!(reach, CallClass::Reads | CallClass::Leases);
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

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

fn reach(method: Method, message: &impl Message) -> Reach {
    Reach::of(&Call::new(method, message.encode_to_vec().into()))
}

#[test]
fn a_transaction_reads_if_all_of_it_does() {
    let nested = |txn| op(Request::RequestTxn(txn));
    let of = |success, failure| reach(Method::KvTxn, &txn(success, failure));
    assert_eq!(of(vec![get()], vec![]), Reach::Reads);
    assert_eq!(of(vec![], vec![]), Reach::Reads);
    assert_eq!(
        of(vec![nested(txn(vec![get()], vec![]))], vec![]),
        Reach::Reads
    );
    assert_eq!(of(vec![get()], vec![put()]), Reach::Writes);
    assert_eq!(
        of(vec![nested(txn(vec![], vec![put()]))], vec![]),
        Reach::Writes
    );
    assert_eq!(of(vec![RequestOp::default()], vec![]), Reach::Writes);
    let bytes = Bytes::from_static(b"\xff");
    assert_eq!(Reach::of(&Call::new(Method::KvTxn, bytes)), Reach::Writes);
}

#[test]
fn locks_and_campaigns_wait_with_or_without_a_lease() {
    let lock = |lease| v3lockpb::LockRequest {
        name: Bytes::from_static(b"l"),
        lease,
    };
    assert_eq!(reach(Method::LockLock, &lock(7)), Reach::Waits);
    assert_eq!(reach(Method::LockLock, &lock(0)), Reach::Waits);
    let campaign = v3electionpb::CampaignRequest {
        lease: 7,
        ..Default::default()
    };
    assert_eq!(reach(Method::ElectionCampaign, &campaign), Reach::Waits);
}

#[test]
fn no_method_that_may_write_a_revision_counts_as_a_read() {
    for method in Method::ALL {
        let reach = Reach::of_method(*method);
        let reads = matches!(reach, Reach::Reads | Reach::Leases);
        assert_eq!(reads, method.is_repeatable(), "{method:?}");
    }
    for method in [
        Method::KvPut,
        Method::LeaseGrant,
        Method::LeaseRevoke,
        Method::KvCompact,
    ] {
        assert_eq!(Reach::of_method(method), Reach::Writes);
    }
}

//! What a chain of steps looks like, and how its answer is read.

use meridian_etcd_api::etcdserverpb::ResponseOp;
use meridian_keyspace::LeaseId;

use super::*;

fn step(revision: i64) -> Step {
    Step {
        expect: vec![ExpectedKey {
            key: Bytes::from_static(b"guard"),
            mod_revision: Revision::new(revision - 1),
            version: Some(revision - 1),
            value: None,
        }],
        ops: vec![WriteOp::Put {
            key: Bytes::from(format!("key-{revision}")),
            value: Bytes::from_static(b"v"),
            lease: LeaseId::NONE,
        }],
    }
}

fn response(depth: Option<usize>, of: usize) -> TxnResponse {
    let mut inner: Option<TxnResponse> = None;
    for at in (0..of).rev() {
        let succeeded = Some(at) == depth;
        let nested = inner.take().filter(|_| !succeeded).map(|txn| ResponseOp {
            response: Some(Response::ResponseTxn(txn)),
        });
        inner = Some(TxnResponse {
            succeeded,
            responses: nested.into_iter().collect(),
            ..Default::default()
        });
    }
    inner.unwrap_or_default()
}

#[test]
fn each_step_stands_in_the_failure_branch_of_the_one_before_it() {
    let steps = [step(7), step(6), step(8)];
    let request = steps_request(&steps.iter().collect::<Vec<_>>());
    let mut at = &request;
    for revision in [7, 6, 8] {
        let requested = Some(TargetUnion::ModRevision(revision - 1));
        assert_eq!(at.compare[0].target_union, requested);
        assert_eq!(at.compare.len(), 2);
        assert_eq!(at.success.len(), 1);
        if let Some(RequestOp {
            request: Some(Request::RequestTxn(next)),
        }) = at.failure.first()
        {
            at = next;
        }
    }
    assert!(at.failure.is_empty());
}

#[test]
fn the_answer_tells_which_step_was_taken() {
    for depth in 0..3 {
        assert_eq!(taken(&response(Some(depth), 3)), Some(depth));
    }
    assert_eq!(taken(&response(None, 3)), None);
    assert_eq!(taken(&response(None, 1)), None);
}

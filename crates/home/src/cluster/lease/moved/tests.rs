//! Goal: a move fits etcd's limits at every level, and counts only the keys that it moved.

use super::*;

fn lease_move(keys: usize) -> LeaseMove {
    let change = |n: usize| LeaseChange {
        key: format!("k{n}").into(),
        only_if: KeyCondition::HasLease(LeaseId::new(7)),
        lease: LeaseId::NONE,
    };
    LeaseMove {
        marker: MoveMarker::Put {
            key: b"note".to_vec(),
            value: b"v".to_vec(),
        },
        changes: (0..keys).map(change).collect(),
    }
}

/// The most operations along any way from the outermost transaction to an innermost.
fn longest(request: &TxnRequest) -> usize {
    let below = request.success.iter().map(|op| match &op.request {
        Some(request_op::Request::RequestTxn(nested)) => longest(nested),
        Some(_) | None => 0,
    });
    let own = request.success.len().max(request.compare.len());
    own + below.max().unwrap_or(0)
}

#[test]
fn largest_lease_move_stays_within_max_txn_ops() {
    assert_eq!(longest(&move_request(&lease_move(MOVE_KEYS_MAX))), 128);
}

#[test]
fn keys_whose_guard_failed_are_not_counted() {
    let leaf = |succeeded| ResponseOp {
        response: Some(response_op::Response::ResponseTxn(TxnResponse {
            succeeded,
            ..TxnResponse::default()
        })),
    };
    let group = ResponseOp {
        response: Some(response_op::Response::ResponseTxn(TxnResponse {
            succeeded: true,
            responses: vec![leaf(true), leaf(false), leaf(true)],
            ..TxnResponse::default()
        })),
    };
    assert_eq!(keys_moved(&group), 2);
    let note = ResponseOp {
        response: Some(response_op::Response::ResponsePut(Default::default())),
    };
    assert_eq!(keys_moved(&note), 0);
}

//! What etcd would say to the shape of a fold.

use super::*;

fn write(ops: usize) -> CheckpointedWrite {
    let op = |n: usize| WriteOp::Put {
        key: Bytes::from(format!("k{n}")),
        value: Bytes::from_static(b"v"),
        lease: LeaseId::NONE,
    };
    CheckpointedWrite {
        checkpoint: Bytes::from_static(b"checkpoint"),
        after: Revision::new(7),
        value: Bytes::from_static(b"next"),
        ops: (0..ops).map(op).collect(),
    }
}

/// etcd's rule: the widest list of a Txn must be within what is left on its path.
fn is_within(txn: &TxnRequest, left: usize) -> bool {
    let width = txn
        .compare
        .len()
        .max(txn.success.len())
        .max(txn.failure.len());
    let Some(below) = left.checked_sub(width) else {
        return false;
    };
    txn.success.iter().all(|op| match &op.request {
        Some(Request::RequestTxn(txn)) => is_within(txn, below),
        Some(_) => true,
        None => false,
    })
}

fn puts(txn: &TxnRequest) -> Vec<Bytes> {
    let of = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(txn)) => puts(txn),
        Some(Request::RequestPut(put)) => vec![put.key.clone()],
        Some(_) | None => panic!("{op:?}"),
    };
    txn.success.iter().flat_map(of).collect()
}

const TWO_LEVELS: usize = (TXN_OPS - TWO_LEVEL_WIDTH - 1) * TWO_LEVEL_WIDTH;

#[test]
fn nested_writes_stay_within_max_txn_ops() {
    let sizes = [
        0,
        1,
        FLAT_OPS_MAX,
        FLAT_OPS_MAX + 1,
        TWO_LEVELS,
        TWO_LEVELS + 1,
        WRITE_OPS_MAX,
    ];
    for size in sizes {
        let fold = write(size);
        let request = checkpointed_request(&fold);
        assert!(is_within(&request, TXN_OPS), "{size}");
        let mut expected: Vec<Bytes> = fold.ops.iter().map(|op| op.key().clone()).collect();
        expected.push(fold.checkpoint.clone());
        assert_eq!(puts(&request), expected);
    }
}

#[test]
fn write_ops_max_is_tight() {
    assert!(!is_within(&checkpointed_request(&write(WRITE_OPS_MAX + 1)), TXN_OPS));
}

#[test]
fn put_and_delete_of_one_key_use_separate_nested_txns() {
    let put = |key: &'static str| WriteOp::Put {
        key: key.into(),
        value: Bytes::new(),
        lease: LeaseId::NONE,
    };
    let delete = |key: &'static str| WriteOp::Delete { key: key.into() };
    assert_eq!(operations(&[delete("a"), put("b")]).len(), 2, "flat");
    let ops = [put("a"), put("b"), delete("c"), delete("b"), put("d")];
    let widths = operations(&ops).into_iter().map(|op| match op.request {
        Some(Request::RequestTxn(txn)) => txn.success.len(),
        Some(_) | None => 0,
    });
    assert_eq!(widths.collect::<Vec<_>>(), [3, 2]);
}

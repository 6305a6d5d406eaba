//! Generates random operations on the home for the property tests in `replay.rs`.
//!
//! Together they create every kind of revision that a parity mirror has to replay.

use bytes::Bytes;
use meridian_home::cluster::{Cluster, Step, WriteOp};
use meridian_keyspace::LeaseId;

use crate::support::delete;

use proptest::{collection::vec, prelude::*};

/// Few keys, so that operations collide.
const KEYS: [&[u8]; 12] = [
    b"a",
    b"aa",
    b"a/1",
    b"a/2",
    b"a/3",
    b"b",
    b"b\0",
    b"\0\0",
    b"\x01",
    b"\xff",
    b"\xff\xff",
    b"n",
];

const LEASES: i64 = 4;

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Put {
        key: usize,
        value: Vec<u8>,
        lease: Option<i64>,
    },
    Delete(usize),
    PutThenDelete(usize),
    /// A transaction that puts each key with a value, and deletes the others.
    Txn(Vec<(usize, Option<Vec<u8>>)>),
    /// A transaction that may write a key twice, with an unbounded delete in the middle.
    TxnWithRepeats(Vec<(usize, Option<Vec<u8>>)>, Option<usize>),
    DeleteRange(usize, usize),
    /// Puts more keys than fit into a transaction without nesting.
    PutMany(usize),
    DeleteMany,
    Grant(i64),
    Revoke(i64),
}

fn value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        1 => Just(Vec::new()),
        6 => vec(any::<u8>(), 0..24),
        1 => vec(any::<u8>(), 3_000..6_000),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    let key = || 0..KEYS.len();
    let lease = proptest::option::weighted(0.3, 1..=LEASES);
    prop_oneof![
        12 => (key(), value(), lease)
            .prop_map(|(key, value, lease)| Operation::Put { key, value, lease }),
        4 => key().prop_map(Operation::Delete),
        4 => key().prop_map(Operation::PutThenDelete),
        8 => vec((key(), proptest::option::of(value())), 1..8).prop_map(Operation::Txn),
        6 => (vec((key(), proptest::option::of(value())), 2..8), proptest::option::of(key()))
            .prop_map(|(parts, from)| Operation::TxnWithRepeats(parts, from)),
        2 => (key(), key()).prop_map(|(from, to)| Operation::DeleteRange(from, to)),
        1 => (100usize..700).prop_map(Operation::PutMany),
        1 => Just(Operation::DeleteMany),
        3 => (1..=LEASES).prop_map(Operation::Grant),
        2 => (1..=LEASES).prop_map(Operation::Revoke),
    ]
}

pub(super) fn operations(max: usize) -> impl Strategy<Value = Vec<Operation>> {
    vec(operation(), 1..max)
}

fn put(key: &[u8], value: &[u8], lease: Option<i64>) -> WriteOp {
    WriteOp::Put {
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        lease: lease.map_or(LeaseId::NONE, LeaseId::new),
    }
}

async fn write(home: &Cluster, ops: Vec<WriteOp>) {
    let step = Step {
        expect: Vec::new(),
        ops,
    };
    // A write with a missing lease is rejected and changes nothing.
    drop(home.commit_step(&[&step]).await);
}

impl Operation {
    pub(super) async fn apply(&self, home: &Cluster) {
        match self {
            Self::Put { key, value, lease } => {
                write(home, vec![put(KEYS[*key], value, *lease)]).await;
            }
            Self::Delete(key) => write(home, vec![delete(KEYS[*key])]).await,
            Self::PutThenDelete(key) => {
                write(home, vec![put(KEYS[*key], b"short", None)]).await;
                write(home, vec![delete(KEYS[*key])]).await;
            }
            Self::Txn(parts) => write(home, distinct_writes(parts)).await,
            Self::TxnWithRepeats(parts, from) => write(home, repeated_writes(parts, *from)).await,
            Self::DeleteRange(from, to) => {
                let from = KEYS[*from];
                let to = KEYS[*to];
                let range = WriteOp::DeleteRange {
                    key: Bytes::from_static(from.min(to)),
                    end: Bytes::from_static(from.max(to)),
                };
                write(home, vec![range]).await;
            }
            Self::PutMany(count) => {
                let key = |n| format!("many/{n:04}").into_bytes();
                let puts = (0..*count).map(|n| put(&key(n), b"m", None));
                write(home, puts.collect()).await;
            }
            Self::DeleteMany => {
                let range = WriteOp::DeleteRange {
                    key: Bytes::from_static(b"many/"),
                    end: Bytes::from_static(b"many0"),
                };
                write(home, vec![range]).await;
            }
            Self::Grant(id) => drop(home.lease_grant(LeaseId::new(*id), 3_600).await),
            Self::Revoke(id) => drop(home.lease_revoke(LeaseId::new(*id)).await),
        }
    }
}

fn distinct_writes(parts: &[(usize, Option<Vec<u8>>)]) -> Vec<WriteOp> {
    let mut recorded = Vec::new();
    let mut ops = Vec::new();
    for (key, value) in parts {
        if recorded.contains(key) {
            continue;
        }
        recorded.push(*key);
        ops.push(match value {
            Some(value) => put(KEYS[*key], value, None),
            None => delete(KEYS[*key]),
        });
    }
    ops
}

/// etcd allows one put per key, and a put after a delete only if the delete was unbounded.
fn repeated_writes(parts: &[(usize, Option<Vec<u8>>)], from: Option<usize>) -> Vec<WriteOp> {
    let mut put_before = Vec::new();
    let mut deleted = Vec::new();
    let mut ops = Vec::new();
    for (place, (key, value)) in parts.iter().enumerate() {
        if let Some(from) = from
            && place == parts.len() / 2
        {
            ops.push(WriteOp::DeleteRange {
                key: Bytes::from_static(KEYS[from]),
                end: Bytes::from_static(b"\0"),
            });
        }
        match value {
            Some(_) if put_before.contains(key) || deleted.contains(key) => {}
            Some(value) => {
                put_before.push(*key);
                ops.push(put(KEYS[*key], value, None));
            }
            None => {
                deleted.push(*key);
                ops.push(delete(KEYS[*key]));
            }
        }
    }
    ops
}

//! Operations of a home: all kinds of which a revision can be made.

use bytes::Bytes;
use meridian_home::cluster::{Cluster, WriteOp, Step};
use meridian_keyspace::LeaseId;
use proptest::{collection::vec, prelude::*};

/// Few keys, so that operations meet; some that are odd.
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

/// Leases with ids of ours.
const LEASES: i64 = 4;

/// One operation; a home may refuse it.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    Put {
        key: usize,
        value: Vec<u8>,
        lease: Option<i64>,
    },
    Delete(usize),
    /// A key that lives for one revision.
    Short(usize),
    /// A transaction: puts where there is a value, else deletes.
    Several(Vec<(usize, Option<Vec<u8>>)>),
    /// A transaction that may write a key more than once: as [`Operation::Several`], with a delete of all
    /// keys from one on in its middle.
    Again(Vec<(usize, Option<Vec<u8>>)>, Option<usize>),
    /// Deletes from one key up to another.
    Range(usize, usize),
    /// So many keys in one revision, more than a Txn holds without nesting.
    Many(usize),
    /// Deletes all of those.
    Clear,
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
        4 => key().prop_map(Operation::Short),
        8 => vec((key(), proptest::option::of(value())), 1..8).prop_map(Operation::Several),
        6 => (vec((key(), proptest::option::of(value())), 2..8), proptest::option::of(key()))
            .prop_map(|(parts, from)| Operation::Again(parts, from)),
        2 => (key(), key()).prop_map(|(from, to)| Operation::Range(from, to)),
        1 => (100usize..700).prop_map(Operation::Many),
        1 => Just(Operation::Clear),
        3 => (1..=LEASES).prop_map(Operation::Grant),
        2 => (1..=LEASES).prop_map(Operation::Revoke),
    ]
}

/// Any sequence.
pub(super) fn operations(most: usize) -> impl Strategy<Value = Vec<Operation>> {
    vec(operation(), 1..most)
}

fn put(key: &[u8], value: &[u8], lease: Option<i64>) -> WriteOp {
    WriteOp::Put {
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        lease: lease.map_or(LeaseId::NONE, LeaseId::new),
    }
}

fn delete(key: &[u8]) -> WriteOp {
    WriteOp::Delete {
        key: Bytes::copy_from_slice(key),
    }
}

async fn write(home: &Cluster, ops: Vec<WriteOp>) {
    let step = Step {
        expect: Vec::new(),
        ops,
    };
    // Refused where a lease is not there: then nothing has happened.
    drop(home.step(&[&step]).await);
}

impl Operation {
    /// Makes it.
    pub(super) async fn make(&self, home: &Cluster) {
        match self {
            Self::Put { key, value, lease } => {
                write(home, vec![put(KEYS[*key], value, *lease)]).await;
            }
            Self::Delete(key) => write(home, vec![delete(KEYS[*key])]).await,
            Self::Short(key) => {
                write(home, vec![put(KEYS[*key], b"short", None)]).await;
                write(home, vec![delete(KEYS[*key])]).await;
            }
            Self::Several(parts) => write(home, several(parts)).await,
            Self::Again(parts, from) => write(home, again(parts, *from)).await,
            Self::Range(from, to) => {
                let (from, to) = (KEYS[*from.min(to)], KEYS[*from.max(to)]);
                let range = WriteOp::DeleteRange {
                    key: Bytes::from_static(from.min(to)),
                    end: Bytes::from_static(from.max(to)),
                };
                write(home, vec![range]).await;
            }
            Self::Many(count) => {
                let key = |n| format!("many/{n:04}").into_bytes();
                let puts = (0..*count).map(|n| put(&key(n), b"m", None));
                write(home, puts.collect()).await;
            }
            Self::Clear => {
                let range = WriteOp::DeleteRange {
                    key: Bytes::from_static(b"many/"),
                    end: Bytes::from_static(b"many0"),
                };
                write(home, vec![range]).await;
            }
            // Either is refused when there is nothing to do.
            Self::Grant(id) => drop(home.lease_grant(LeaseId::new(*id), 3_600).await),
            Self::Revoke(id) => drop(home.lease_revoke(LeaseId::new(*id)).await),
        }
    }
}

/// Each key once.
fn several(parts: &[(usize, Option<Vec<u8>>)]) -> Vec<WriteOp> {
    let mut seen = Vec::new();
    let mut ops = Vec::new();
    for (key, value) in parts {
        if seen.contains(key) {
            continue;
        }
        seen.push(*key);
        ops.push(match value {
            Some(value) => put(KEYS[*key], value, None),
            None => delete(KEYS[*key]),
        });
    }
    ops
}

/// What etcd takes: each key is put once, and after its delete only if that had no upper bound.
fn again(parts: &[(usize, Option<Vec<u8>>)], from: Option<usize>) -> Vec<WriteOp> {
    let (mut put_before, mut deleted) = (Vec::new(), Vec::new());
    let mut ops = Vec::new();
    for (place, (key, value)) in parts.iter().enumerate() {
        if let Some(from) = from.filter(|_| place == parts.len() / 2) {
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

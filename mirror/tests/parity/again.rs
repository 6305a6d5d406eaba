//! Revisions that write a key twice, as the two kinds of transaction that etcd takes make them.

use bytes::Bytes;
use meridian_home::cluster::{Cluster, WriteOp, Step};
use meridian_keyspace::LeaseId;

use super::{etcd, pair::Pair, stores::are_equal};

fn put(key: &'static str) -> WriteOp {
    WriteOp::Put {
        key: key.into(),
        value: "v".into(),
        lease: LeaseId::NONE,
    }
}

fn delete(key: &'static str) -> WriteOp {
    WriteOp::Delete { key: key.into() }
}

fn delete_from(key: &'static str) -> WriteOp {
    WriteOp::DeleteRange {
        key: key.into(),
        end: Bytes::from_static(b"\0"),
    }
}

async fn write(home: &Cluster, ops: Vec<WriteOp>) {
    let step = Step {
        expect: Vec::new(),
        ops,
    };
    let stepped = home.step(&[&step]).await.unwrap();
    assert_eq!(stepped.taken, Some(0), "the home takes it");
}

async fn are_mirrored(pair: Pair) {
    let mirror = pair.mirror("m");
    for ops in [
        vec![put("a"), put("b"), put("z")],
        vec![put("a"), delete("a")],
        vec![put("new"), put("b"), delete("new"), put("c")],
        // The guard lies between "b" and "z".
        vec![delete_from("b"), put("z"), put("b")],
        vec![delete_from("z"), put("z"), delete("z")],
        vec![put("after")],
    ] {
        write(&pair.home, ops).await;
    }
    let at = pair.level(&mirror).await;
    are_equal(&pair.home, &pair.standby, at).await;
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test]
async fn revisions_that_write_a_key_twice_are_mirrored() {
    are_mirrored(Pair::embedded(1)).await;
}

#[tokio::test]
async fn revisions_that_write_a_key_twice_are_mirrored_to_etcd() {
    if let Some(binary) = etcd::binary() {
        are_mirrored(Pair::etcd(&binary, 1).await).await;
    }
}

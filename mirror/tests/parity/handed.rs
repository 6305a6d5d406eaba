//! A home that is handed over: its mirror has the revision that says so, and nothing after it.

use std::collections::BTreeMap;

use meridian_home::cluster::{Cluster, WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use meridian_mirror::{reserved::GUARD, status::State};
use meridian_revlog::topology::{KEY, Phase, Topology};

use super::{
    pair::{Pair, revision},
    stores::are_equal,
};

async fn put(cluster: &Cluster, key: &[u8], value: Vec<u8>) -> Revision {
    let put = WriteOp::Put {
        key: key.to_vec().into(),
        value: value.into(),
        lease: LeaseId::NONE,
    };
    let done = cluster.transact(&[], &[put]).await;
    done.unwrap().header.revision
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_home_writes_after_it_was_handed_over_is_not_mirrored() {
    let pair = Pair::embedded(7);
    let mirror = pair.mirror("m");
    let first = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
    put(&pair.home, b"a", b"1".to_vec()).await;
    put(&pair.home, KEY, first.to_bytes()).await;
    put(&pair.home, b"a", b"2".to_vec()).await;
    pair.level(&mirror).await;
    let (_, guard) = pair.standby.get(GUARD).await.unwrap();
    assert_eq!(
        guard.map(|guard| guard.fields().version),
        Some(1),
        "it counts anew"
    );
    let (to, id) = ("eu".to_owned(), "m1".to_owned());
    let handed = first.with_phase(Phase::Handed { to, id });
    let last = put(&pair.home, KEY, handed.to_bytes()).await;
    put(&pair.home, b"a", b"expired".to_vec()).await;
    put(&pair.home, b"b", b"foreign".to_vec()).await;
    let status = mirror.comes_to(State::Waiting).await;
    assert!(status.reason.contains("handed over to eu"), "{status:?}");
    assert_eq!(status.mirrored_revision, last.get());
    are_equal(&pair.home, &pair.standby, last).await;
    // Nor by one that is begun again there.
    mirror.stop().await;
    let again = pair.mirror("m");
    let status = again.comes_to(State::Waiting).await;
    assert!(status.reason.contains("handed over to eu"), "{status:?}");
    assert_eq!(revision(&pair.standby).await, last);
    again.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_one_after_another_are_taken_once_each_whatever_becomes_of_their_transactions() {
    for seed in 0..8 {
        let pair = Pair::embedded(seed);
        pair.way.calm(false);
        let mut record = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
        // The first revision of all is one, and the mirror finds a few of them at once.
        for turn in 0..6u8 {
            put(&pair.home, KEY, record.to_bytes()).await;
            if turn % 2 == 1 {
                put(&pair.home, b"a", vec![turn]).await;
            }
            let (to, id) = ("eu".to_owned(), "m1".to_owned());
            record = match record.phase {
                Phase::Open => record.with_phase(Phase::Fenced { to, id }),
                Phase::Fenced { .. } | Phase::Handed { .. } => record.with_phase(Phase::Open),
            };
        }
        let mirror = pair.mirror("m");
        let at = pair.level(&mirror).await;
        pair.way.delivered().await;
        are_equal(&pair.home, &pair.standby, at).await;
        mirror.stop().await;
        pair.stop().await;
    }
}

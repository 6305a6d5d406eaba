//! What others write on the standby is found, told in full, and nothing is written after it.

use bytes::Bytes;
use meridian_home::cluster::{Cluster, WriteOp, Step};
use meridian_keyspace::{LeaseId, Revision};
use meridian_mirror::{
    leases::{Hold, MARKER, marker_ttl},
    reserved::{GUARD, MARK},
    status::{MirrorStatus, State},
};

use super::{
    etcd,
    pair::{LIMIT, LOOK, Pair, Running, revision},
};

/// For how long a mirror that has stopped is watched.
const WATCHED: std::time::Duration = std::time::Duration::from_secs(8);

async fn put(cluster: &Cluster, key: &str) -> Revision {
    let step = Step {
        expect: Vec::new(),
        ops: vec![WriteOp::Put {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::from_static(b"v"),
            lease: LeaseId::NONE,
        }],
    };
    cluster.step(&[&step]).await.unwrap().header.revision
}

/// Says DIVERGED, and which revision is foreign, of which key.
fn tells(status: &MirrorStatus, foreign: Revision) {
    let reason = &status.reason;
    assert_eq!(status.state, State::Diverged, "{status:?}");
    let foreign = format!("the first foreign revision is {foreign}, of put \"foreign\"");
    assert!(reason.contains(&foreign), "no {foreign:?} in: {reason}");
}

/// It writes nothing more, and says the same all the while.
async fn stands(pair: &Pair, mirror: &Running, foreign: Revision) {
    let at = revision(&pair.standby).await;
    assert!(at.get() <= foreign.get() + 1, "{at} after {foreign}");
    put(&pair.home, "later").await;
    let until = tokio::time::Instant::now() + WATCHED;
    while tokio::time::Instant::now() < until {
        tells(&mirror.status(), foreign);
        assert_eq!(revision(&pair.standby).await, at);
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_write_while_the_home_is_silent_is_found() {
    let pair = Pair::embedded(1);
    let mirror = pair.mirror("m");
    for n in 0..20 {
        put(&pair.home, &format!("k{n}")).await;
    }
    pair.level(&mirror).await;
    let foreign = put(&pair.standby, "foreign").await;
    tells(&mirror.comes_to(State::Diverged).await, foreign);
    stands(&pair, &mirror, foreign).await;
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_write_is_found_at_the_next_revision() {
    let pair = Pair::embedded(2);
    let mirror = pair.mirror("m");
    for n in 0..20 {
        put(&pair.home, &format!("k{n}")).await;
    }
    pair.level(&mirror).await;
    let foreign = put(&pair.standby, "foreign").await;
    for n in 0..200 {
        put(&pair.home, &format!("l{n}")).await;
    }
    tells(&mirror.comes_to(State::Diverged).await, foreign);
    stands(&pair, &mirror, foreign).await;
    mirror.stop().await;
    // Nor does one that is started anew.
    let again = pair.mirror("again");
    tells(&again.comes_to(State::Diverged).await, foreign);
    stands(&pair, &again, foreign).await;
    again.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_write_while_the_mirror_is_away_is_found() {
    let pair = Pair::embedded(3);
    let mirror = pair.mirror("m");
    for n in 0..20 {
        put(&pair.home, &format!("k{n}")).await;
    }
    pair.level(&mirror).await;
    mirror.stop().await;
    let foreign = put(&pair.standby, "foreign").await;
    for n in 0..20 {
        put(&pair.home, &format!("l{n}")).await;
    }
    let again = pair.mirror("again");
    tells(&again.comes_to(State::Diverged).await, foreign);
    stands(&pair, &again, foreign).await;
    again.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_write_amid_a_volley_is_found() {
    let pair = Pair::embedded(4);
    let mirror = pair.mirror("m");
    put(&pair.home, "k").await;
    pair.level(&mirror).await;
    mirror.stop().await;
    for n in 0..200 {
        put(&pair.home, &format!("l{n}")).await;
    }
    let sent = pair.way.seen().len();
    pair.way.open(false);
    let again = pair.mirror("again");
    // Enough for one to fit where the foreign one has moved another, were there no version.
    pair.way.sent(sent + 16).await;
    let foreign = put(&pair.standby, "foreign").await;
    pair.way.open(true);
    tells(&again.comes_to(State::Diverged).await, foreign);
    stands(&pair, &again, foreign).await;
    again.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_write_is_found_though_no_transaction_gets_through() {
    let pair = Pair::embedded(5);
    let mirror = pair.mirror("m");
    put(&pair.home, "k").await;
    pair.level(&mirror).await;
    pair.way.losing(true);
    let foreign = put(&pair.standby, "foreign").await;
    for n in 0..20 {
        put(&pair.home, &format!("l{n}")).await;
    }
    tells(&mirror.comes_to(State::Diverged).await, foreign);
    pair.way.losing(false);
    stands(&pair, &mirror, foreign).await;
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reserved_keys_that_are_removed_at_the_home_are_not_foreign() {
    let pair = Pair::embedded(6);
    let mirror = pair.mirror("m");
    let (guard, mark) = (Bytes::from_static(GUARD), Bytes::from_static(MARK));
    for keys in [vec![guard.clone()], vec![guard, mark]] {
        for key in [MARK, GUARD] {
            put(&pair.home, str::from_utf8(key).unwrap()).await;
        }
        pair.level(&mirror).await;
        let step = Step {
            expect: Vec::new(),
            ops: keys.into_iter().map(|key| WriteOp::Delete { key }).collect(),
        };
        pair.home.step(&[&step]).await.unwrap();
        pair.level(&mirror).await;
        // Long enough for the standby to be looked at while nothing is written.
        let until = tokio::time::Instant::now() + WATCHED / 2;
        while tokio::time::Instant::now() < until {
            let status = mirror.status();
            assert!(!status.state.needs_operator(), "{status:?}");
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        put(&pair.home, "after").await;
        pair.level(&mirror).await;
    }
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_home_named_as_its_own_standby_is_left_alone_with_its_leases() {
    let Some(binary) = etcd::binary() else {
        return;
    };
    let pair = Pair::etcd(&binary, 3).await.onto_itself();
    // As an earlier mirror may have left it there.
    let (hold, client) = (Hold::of_seconds(1), LeaseId::new(7));
    let marker = pair.home.lease_grant(MARKER, marker_ttl(hold)).await;
    marker.unwrap();
    pair.home.lease_grant(client, 4).await.unwrap();
    let before = put(&pair.home, "k").await;
    let mirror = pair.mirror("m");
    let status = mirror.comes_to(State::NeedsBootstrap).await;
    assert!(status.reason.contains("the home itself"), "{status:?}");
    let deadline = tokio::time::Instant::now() + LIMIT;
    while let Some(lease) = pair.home.lease_time_to_live(client, false).await.unwrap() {
        assert!(tokio::time::Instant::now() < deadline, "kept: {lease:?}");
        tokio::time::sleep(LOOK).await;
    }
    assert_eq!(revision(&pair.home).await, before);
    mirror.stop().await;
    pair.stop().await;
}

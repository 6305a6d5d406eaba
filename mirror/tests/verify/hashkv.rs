//! The proof by etcd's own hash, on clusters of three, and what stock etcdctl prints after it.

use std::collections::BTreeSet;

use meridian_home::cluster::{Cluster, CheckpointedWrite, WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use meridian_mirror::verify::{
    HashMembers, HashReport, HashComparison, HashVerdict, Options, Subject, run,
};
use meridian_runtime::TaskGroup;

use super::{
    etcd::{Etcd, LIMIT, any_binary, binaries, delete, put},
    pair::{Pair, quiet},
    replay::{Plant, faithful},
};

fn hashes(seen: &HashComparison) -> &HashReport {
    match seen {
        HashComparison::Compared(report) => report,
        HashComparison::NotAsked | HashComparison::Failed { .. } => panic!("{seen:?}"),
    }
}

/// The hashes that stock etcdctl tells of every member.
fn by_etcdctl(etcd: &Etcd, report: &HashReport) -> BTreeSet<u64> {
    let rev = format!("--rev={}", report.revision);
    let told = etcd.etcdctl(&["endpoint", "hashkv", &rev, "-w", "json"]);
    let told: serde_json::Value = serde_json::from_str(&told).unwrap();
    let members = told.as_array().unwrap();
    assert_eq!(members.len(), etcd.urls.len());
    let hash = |member: &serde_json::Value| member["HashKV"]["hash"].as_u64().unwrap();
    members.iter().map(hash).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_of_all_members_are_equal_and_etcdctl_prints_the_same() {
    for binary in binaries() {
        let pair = Pair::start([&binary, &binary], 3, faithful).await;
        let options = pair.with_hashes().await;
        // The second time the guard is on the home already.
        for round in 0..2 {
            put(&pair.home, "/round", round.to_string()).await;
            delete(&pair.home, "/round").await;
            let report = pair.verify(&options).await.unwrap();
            println!("{}", report.result());
            assert!(report.is_proven(), "{report:#?}");
            let hashes = hashes(&report.hashkv);
            assert_eq!(hashes.verdict, HashVerdict::Equal);
            assert_eq!((hashes.members.len(), hashes.silent.len()), (6, 0));
            // Writes go on: the hashes of that revision stay.
            put(&pair.home, "/after", "the proof").await;
            pair.settle().await;
            let home = by_etcdctl(&pair.home_etcd, hashes);
            assert_eq!(home, by_etcdctl(&pair.standby_etcd, hashes));
            assert_eq!(home, [u64::from(hashes.members[0].hash)].into());
        }
        pair.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_versions_are_equal_or_said_to_be_incomparable() {
    let binaries = binaries();
    let [old, new, ..] = binaries.as_slice() else {
        eprintln!("skipped: it needs two versions of etcd");
        return;
    };
    let pair = Pair::start([old, new], 1, faithful).await;
    delete(&pair.home, "/keys/00001").await;
    pair.settle().await;
    let options = pair.with_hashes().await;
    let report = pair.verify(&options).await.unwrap();
    println!("{}", report.result());
    assert_eq!(report.counts.keys, 0, "{report:#?}");
    assert!(!report.is_different(), "{report:#?}");
    let verdict = hashes(&report.hashkv).verdict;
    println!("{verdict:?}: {:#?}", hashes(&report.hashkv).members);
    pair.stop().await;
}

#[expect(
    clippy::ptr_arg,
    reason = "it is one of the plants, of which others shorten the list"
)]
/// The order of operations within a revision, which no key shows and the hash does.
fn reversed(ops: &mut Vec<WriteOp>) {
    ops.reverse();
}

/// Two keys in one revision, written by a transaction of the home.
async fn two_at_once(pair: &Pair) {
    let key = |key: &'static [u8]| WriteOp::Put {
        key: key.into(),
        value: "v".into(),
        lease: LeaseId::NONE,
    };
    let fold = CheckpointedWrite {
        checkpoint: "/third".into(),
        after: Revision::ZERO,
        value: "v".into(),
        ops: vec![key(b"/first"), key(b"/second")],
    };
    pair.home.write_checkpointed(&fold).await.unwrap();
}

async fn check_order(plant: Plant, expected: HashVerdict) {
    let Some(binary) = any_binary() else { return };
    let pair = Pair::start([&binary, &binary], 1, plant).await;
    two_at_once(&pair).await;
    pair.settle().await;
    let report = pair.verify(&pair.with_hashes().await).await.unwrap();
    assert_eq!(report.counts.keys, 0, "{report:#?}");
    assert_eq!(hashes(&report.hashkv).verdict, expected, "{report:#?}");
    assert_eq!(report.is_different(), expected == HashVerdict::Different);
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_order_within_a_revision_is_found_by_the_hash_alone() {
    check_order(faithful, HashVerdict::Equal).await;
    check_order(reversed, HashVerdict::Different).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_mirror_that_follows_it_says_what_is_missing() {
    let Some(binary) = any_binary() else { return };
    let pair = Pair::start([&binary, &binary], 1, faithful).await;
    pair.settle().await;
    let (home_etcd, standby_etcd) = (&pair.home_etcd, &pair.standby_etcd);
    let other = TaskGroup::root("other");
    let (home, standby) = (
        home_etcd.cluster(&other).await,
        standby_etcd.cluster(&other).await,
    );
    // The replay ends with its tasks.
    let Pair {
        tasks,
        home_etcd: _home_etcd,
        standby_etcd: _standby_etcd,
        ..
    } = pair;
    assert!(tasks.stop(LIMIT).await.is_clean());
    let members = HashMembers {
        home: vec![home.clone()],
        standby: vec![standby.clone()],
    };
    let options = Options {
        timeout: std::time::Duration::from_millis(300),
        hashkv: Some(members),
        ..Options::of(Subject::Parity)
    };
    let report = run(&home, &standby, &options, &quiet).await.unwrap();
    assert!(!report.is_proven() && !report.is_different(), "{report:#?}");
    assert!(
        report.result().contains("mirror status"),
        "{}",
        report.result()
    );
    assert!(other.stop(LIMIT).await.is_clean());
}

/// Writes without a pause, from several at once.
async fn write(home: &Cluster, of: usize) {
    let mut i = 0_u64;
    loop {
        put(home, format!("/busy/{of}/{}", i % 50), i.to_string()).await;
        i += 1;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proof_is_made_while_many_write() {
    for binary in binaries() {
        let pair = Pair::start([&binary, &binary], 1, faithful).await;
        let options = pair.with_hashes().await;
        let writers = async {
            let writers = (0..8).map(|of| write(&pair.home, of));
            futures_util::future::join_all(writers).await;
        };
        let report = tokio::select! {
            report = pair.verify(&options) => report.unwrap(),
            () = writers => unreachable!("they never end"),
        };
        println!("{}", report.result());
        assert!(report.is_proven(), "{report:#?}");
        pair.stop().await;
    }
}

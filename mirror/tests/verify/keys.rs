//! Keys compared at one revision: equal while writes go on, and every planted fault named.

use std::{
    ops::ControlFlow,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use meridian_home::cluster::WriteOp;
use meridian_keyspace::LeaseId;
use meridian_mirror::verify::{
    Difference, Fault, Options, Side, Progress, Subject, VerifyError, continuous, run,
};

use super::{
    etcd::{any_binary, binaries, put, put_leased},
    pair::{LEASES, Pair, quiet},
    replay::faithful,
};

fn parity() -> Options {
    Options::of(Subject::Parity)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_follows_is_equal_while_writes_go_on() {
    for binary in binaries() {
        let pair = Pair::start([&binary, &binary], 1, faithful).await;
        let is_done = AtomicBool::new(false);
        let write = async {
            let mut i = 0;
            while !is_done.load(Ordering::Relaxed) {
                put(&pair.home, format!("/live/{:03}", i % 300), i.to_string()).await;
                i += 1;
            }
            i
        };
        let verify = async {
            let mut results = Vec::new();
            let options = parity();
            let pause = Duration::from_millis(10);
            let each = |result: &Result<_, _>| {
                results.push(result.clone().unwrap());
                if results.len() == 5 {
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            };
            continuous(&pair.home, &pair.standby, &options, pause, &quiet, each).await;
            is_done.store(true, Ordering::Relaxed);
            results
        };
        let (written, results) = tokio::join!(write, verify);
        assert!(written > 10, "{written}");
        for report in &results {
            assert!(report.is_proven(), "{report:?}");
            assert_eq!(report.home_digest, report.standby_digest);
            assert!(report.home_keys > 600, "{report:?}");
        }
        assert!(results[4].home_revision > results[0].home_revision);
        pair.stop().await;
    }
}

/// What each key below suffers on its way to the standby.
fn plant(ops: &mut Vec<WriteOp>) {
    let key = |op: &WriteOp| op.key().to_vec();
    if ops.iter().any(|op| op.key() == "/two/missing") {
        ops.retain(|op| op.key() != "/two/missing");
    }
    for op in ops.iter_mut() {
        match (key(op).as_slice(), op) {
            (b"/byte", WriteOp::Put { value, .. }) => *value = Bytes::from_static(b"abcXe"),
            (b"/lease", WriteOp::Put { lease, .. }) => *lease = LeaseId::new(LEASES[1]),
            (b"/other-name", WriteOp::Put { key, .. }) => *key = Bytes::from_static(b"/wrong-name"),
            // The second of three puts of /version arrives under another name, which is deleted
            // with the third.
            (b"/version", WriteOp::Put { key, value, .. }) if value == "2" => {
                *key = Bytes::from_static(b"/elsewhere");
            }
            (_, _) => {}
        }
    }
    let is_third = |op: &WriteOp| matches!(op, WriteOp::Put { key, value, .. } if key == "/version" && value == "3");
    if ops.iter().any(is_third) {
        let key = Bytes::from_static(b"/elsewhere");
        ops.push(WriteOp::Delete { key });
    }
}

fn only(differences: &[Difference], key: &str) -> Fault {
    let found: Vec<&Difference> = differences.iter().filter(|d| d.key == key).collect();
    assert_eq!(found.len(), 1, "{key}: {differences:?}");
    assert_eq!(found[0].faults.len(), 1, "{:?}", found[0]);
    found[0].faults[0]
}

#[tokio::test(flavor = "multi_thread")]
async fn every_planted_fault_is_found_and_named() {
    for binary in binaries() {
        let pair = Pair::start([&binary, &binary], 1, plant).await;
        put(&pair.home, "/byte", "abcde").await;
        put_leased(&pair.home, b"/lease", b"v", LEASES[0]).await;
        put(&pair.home, "/other-name", "v").await;
        for value in ["1", "2", "3"] {
            put(&pair.home, "/version", value).await;
        }
        put(&pair.home, "/two/missing", "never arrives").await;
        pair.settle().await;
        let report = pair.verify(&parity()).await.unwrap();
        assert!(report.is_different() && !report.is_proven(), "{report:?}");
        assert_eq!(report.counts.keys, 6, "{report:#?}");
        let faults = |key| only(&report.differences, key);
        assert!(matches!(
            faults("/byte"),
            Fault::Value {
                first_at: 3,
                home_byte: Some(b'd'),
                standby_byte: Some(b'X'),
                ..
            }
        ));
        let [home, standby] = LEASES;
        assert_eq!(faults("/lease"), Fault::Lease { home, standby });
        let (home, standby) = (3, 2);
        assert_eq!(faults("/version"), Fault::Version { home, standby });
        assert!(matches!(faults("/other-name"), Fault::Missing { .. }));
        assert!(matches!(faults("/wrong-name"), Fault::Extra { .. }));
        assert!(matches!(faults("/two/missing"), Fault::Missing { .. }));
        pair.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_under_it_makes_it_begin_again() {
    for binary in binaries() {
        let pair = Pair::start([&binary, &binary], 1, faithful).await;
        pair.settle().await;
        let seen = Mutex::new(Vec::new());
        // The first chunk is read: now the home moves on and forgets.
        let compact = |progress: Progress| {
            let is_first = matches!(progress, Progress::Compared { .. })
                && !seen.lock().unwrap().iter().any(is_chunk);
            seen.lock().unwrap().push(progress);
            if is_first {
                pair.home_etcd.etcdctl(&["put", "/moves", "on"]);
                let newest = newest(&pair.home_etcd.etcdctl(&["get", "/moves", "-w", "json"]));
                pair.home_etcd.etcdctl(&["compact", &newest]);
            }
        };
        let report = run(&pair.home, &pair.standby, &parity(), &compact).await;
        let report = report.unwrap();
        assert_eq!(report.began_again, 1, "{report:?}");
        assert!(report.is_proven(), "{report:?}");
        let again = |p: &Progress| {
            matches!(
                p,
                Progress::BeginsAgain {
                    place: Side::Home,
                    ..
                }
            )
        };
        assert!(seen.lock().unwrap().iter().any(again));
        pair.stop().await;
    }
}

fn is_chunk(progress: &Progress) -> bool {
    matches!(progress, Progress::Compared { .. })
}

/// The revision in what etcdctl prints as JSON.
fn newest(json: &str) -> String {
    let told: serde_json::Value = serde_json::from_str(json).unwrap();
    told["header"]["revision"].to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_is_ahead_is_refused() {
    let Some(binary) = any_binary() else { return };
    let pair = Pair::start([&binary, &binary], 1, faithful).await;
    pair.settle().await;
    put(&pair.standby, "/foreign", "write").await;
    let error = pair.verify(&parity()).await.unwrap_err();
    assert!(matches!(error, VerifyError::StandbyAhead { .. }), "{error}");
    pair.stop().await;
}

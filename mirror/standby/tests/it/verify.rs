//! Tests the verification, which compares a standby's keys, users and roles with the home's while writes continue.

mod pair;

use std::{
    ops::ControlFlow,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use meridian_etcd_client::RemoteConfig;
use meridian_home::cluster::{CheckpointedWrite, Credentials, WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use meridian_standby::{
    Side, reserved,
    verify::{
        AuthComparison, Difference, Fault, Options, Subject, VerifyError, VerifyProgress,
        continuous, run,
    },
};

use self::pair::{LEASES, Pair, quiet, unchanged};
use crate::support::{TestCluster, connect, leased_put, newest, releases, rules};

fn parity() -> Options {
    Options::of(Subject::Parity)
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_is_equal_while_writes_continue() {
    let pair = Pair::start([newest(), newest()], unchanged).await;
    let is_done = AtomicBool::new(false);
    let write = async {
        let mut i = 0;
        while !is_done.load(Ordering::Relaxed) {
            pair.home
                .put(format!("/live/{:03}", i % 300), i.to_string())
                .await;
            i += 1;
        }
        i
    };
    let verify = async {
        let mut results = Vec::new();
        let options = parity();
        let pause = Duration::from_millis(10);
        let on_result = |result: &Result<_, _>| {
            results.push(result.clone().unwrap());
            if results.len() == 5 {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        };
        continuous(
            &pair.home,
            &pair.standby,
            &options,
            pause,
            &quiet,
            on_result,
        )
        .await;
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

fn corrupt(ops: &mut Vec<WriteOp>) {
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

fn only_fault(differences: &[Difference], key: &str) -> Fault {
    let found: Vec<&Difference> = differences.iter().filter(|d| d.key == key).collect();
    assert_eq!(found.len(), 1, "{key}: {differences:?}");
    assert_eq!(found[0].faults.len(), 1, "{:?}", found[0]);
    found[0].faults[0]
}

#[tokio::test(flavor = "multi_thread")]
async fn every_corruption_is_reported() {
    let pair = Pair::start([newest(), newest()], corrupt).await;
    pair.home.put("/byte", "abcde").await;
    pair.home.put_leased(b"/lease", b"v", LEASES[0]).await;
    pair.home.put("/other-name", "v").await;
    for value in ["1", "2", "3"] {
        pair.home.put("/version", value).await;
    }
    pair.home.put("/two/missing", "never arrives").await;
    pair.catch_up().await;
    let report = pair.verify(&parity()).await.unwrap();
    assert!(report.is_different() && !report.is_proven(), "{report:?}");
    assert_eq!(report.counts.keys, 6, "{report:#?}");
    let faults = |key| only_fault(&report.differences, key);
    std::assert_matches!(
        faults("/byte"),
        Fault::Value {
            first_at: 3,
            home_byte: Some(b'd'),
            standby_byte: Some(b'X'),
            ..
        }
    );
    let [home, standby] = LEASES;
    assert_eq!(faults("/lease"), Fault::Lease { home, standby });
    let home = 3;
    let standby = 2;
    assert_eq!(faults("/version"), Fault::Version { home, standby });
    std::assert_matches!(faults("/other-name"), Fault::Missing { .. });
    std::assert_matches!(faults("/wrong-name"), Fault::Extra { .. });
    std::assert_matches!(faults("/two/missing"), Fault::Missing { .. });
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_restarts_the_verification() {
    let pair = Pair::start([newest(), newest()], unchanged).await;
    pair.catch_up().await;
    let events = Mutex::new(Vec::new());
    // Compact the home after the first page.
    let compact = |progress: VerifyProgress| {
        let is_first = matches!(progress, VerifyProgress::Compared { .. })
            && !events.lock().unwrap().iter().any(is_chunk);
        events.lock().unwrap().push(progress);
        if is_first {
            pair.home.etcdctl(&["put", "/moves", "on"]);
            let revision = header_revision(&pair.home.etcdctl(&["get", "/moves", "-w", "json"]));
            pair.home.etcdctl(&["compact", &revision]);
        }
    };
    let report = run(&pair.home, &pair.standby, &parity(), &compact).await;
    let report = report.unwrap();
    assert_eq!(report.restarts, 1, "{report:?}");
    assert!(report.is_proven(), "{report:?}");
    let again = |p: &VerifyProgress| {
        matches!(
            p,
            VerifyProgress::Restarted {
                side: Side::Home,
                ..
            }
        )
    };
    assert!(events.lock().unwrap().iter().any(again));
    pair.stop().await;
}

fn is_chunk(progress: &VerifyProgress) -> bool {
    matches!(progress, VerifyProgress::Compared { .. })
}

fn header_revision(json: &str) -> String {
    let output: serde_json::Value = serde_json::from_str(json).unwrap();
    output["header"]["revision"].to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_is_ahead_is_refused() {
    let pair = Pair::start([newest(), newest()], unchanged).await;
    pair.catch_up().await;
    pair.standby.put("/foreign", "write").await;
    let error = pair.verify(&parity()).await.unwrap_err();
    assert!(matches!(error, VerifyError::StandbyAhead { .. }), "{error}");
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn different_etcd_versions_are_never_reported_as_different() {
    let pair = Pair::start([releases().last().unwrap(), newest()], unchanged).await;
    pair.home.delete("/keys/00001").await;
    pair.catch_up().await;
    let report = pair.verify(&parity()).await.unwrap();
    assert_eq!(report.counts.keys, 0, "{report:#?}");
    assert!(!report.is_different(), "{report:#?}");
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn users_roles_and_permissions_that_differ_are_reported() {
    let pair = Pair::start([newest(), newest()], unchanged).await;
    pair.catch_up().await;
    for etcd in [&pair.home, &pair.standby] {
        etcd.etcdctl(&["role", "add", "root"]);
        etcd.etcdctl(&["user", "add", "root:secret"]);
        etcd.etcdctl(&["user", "grant-role", "root", "root"]);
        etcd.etcdctl(&["role", "add", "app"]);
    }
    let home = &pair.home;
    home.etcdctl(&["role", "grant-permission", "app", "readwrite", "/a", "/b"]);
    home.etcdctl(&["user", "add", "ann:secret"]);
    home.etcdctl(&["auth", "enable"]);
    let root = Credentials::new("root", "secret");
    let as_root = connect(RemoteConfig::of(home.endpoints()), Some(root), &home.tasks).await;
    let options = Options::of(Subject::Parity);
    let report = run(&as_root, &pair.standby, &options, &quiet)
        .await
        .unwrap();
    assert!(
        report.is_proven(),
        "auth drift must not fail the verification: {report:#?}"
    );
    let AuthComparison::Compared { drift, .. } = &report.auth else {
        panic!("{:?}", report.auth);
    };
    let expected = [
        "authentication is enabled on the home, disabled on the standby",
        "user ann exists only on the home",
        "role app has permission readwrite /a to /b only on the home",
    ];
    assert_eq!(drift, &expected);

    // Each cluster has hashed root's password itself.
    let options = Options {
        mirrors_users: true,
        ..options
    };
    let report = run(&as_root, &pair.standby, &options, &quiet)
        .await
        .unwrap();
    assert!(!report.is_proven() && !report.is_different(), "{report:#?}");
    assert!(
        format!("{:?}", report.auth).contains("user root has another password"),
        "{report:#?}"
    );
}

/// Writes the copies and a checkpoint for the home's revision.
async fn copy(standby: &TestCluster, home: Revision, phase: &str, ops: Vec<WriteOp>) {
    let checkpoint = reserved::checkpoint("m");
    let after = standby.get(&checkpoint).await.unwrap().1;
    let value = format!(
        r#"{{"format":1,"home_revision":{home},"part":0,"standby_revision":1,"keys":3,
        "phase":"{phase}","rules":[],"targets":[],"home_cluster":"1","writer":"w","sequence":1,
        "at_unix":1}}"#
    );
    let request = CheckpointedWrite {
        checkpoint: checkpoint.into(),
        after: after.map_or(Revision::ZERO, |record| record.mod_revision()),
        value: value.into(),
        ops,
    };
    standby.write_checkpointed(&request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn logical_copy_is_compared_at_its_checkpoint() {
    let home = TestCluster::embedded();
    let standby = TestCluster::embedded();
    let copied = |key: &str, value: &str, lease| leased_put(key, value.as_bytes(), lease);
    let options = Options::of(Subject::Logical {
        name: "m".to_owned(),
        rules: Arc::new(rules(&[("/app/", "/copy/")], &["/app/private/"])),
    });
    let verify = || run(&home, &standby, &options, &quiet);
    let error = verify().await.unwrap_err();
    assert!(matches!(error, VerifyError::NoCheckpoint { .. }), "{error}");
    for lease in [&home, &standby] {
        lease.lease_grant(LeaseId::new(7), 3_600).await.unwrap();
    }
    home.put("/app/1", "one").await;
    home.put_leased(b"/app/2", b"two", 7).await;
    home.put("/app/private/3", "stays").await;
    home.put("/else", "stays").await;
    let at = home.get(b"x").await.unwrap().0.revision;
    // This write is after the checkpoint, so it is ignored.
    home.put("/app/4", "later").await;
    standby.put("/copy/private/3", "not the mirror's").await;
    let both = || vec![copied("/copy/1", "one", 0), copied("/copy/2", "two", 7)];
    copy(&standby, at, "copying", both()).await;
    let error = verify().await.unwrap_err();
    assert!(matches!(error, VerifyError::NoCheckpoint { .. }), "{error}");
    copy(&standby, at, "following", both()).await;
    let report = verify().await.unwrap();
    assert!(report.is_proven() && report.home_keys == 2, "{report:#?}");
    let wrong = vec![
        copied("/copy/1", "onE", 0),
        copied("/copy/2", "two", 0),
        copied("/copy/9", "extra", 0),
    ];
    copy(&standby, at, "following", wrong).await;
    let report = verify().await.unwrap();
    let faults: Vec<&Fault> = report.differences.iter().flat_map(|d| &d.faults).collect();
    std::assert_matches!(
        faults.as_slice(),
        [
            Fault::Value { first_at: 2, .. },
            Fault::Lease {
                home: 7,
                standby: 0
            },
            Fault::Extra { .. }
        ]
    );
    assert_eq!(
        report.differences[0].standby_key.as_deref(),
        Some("/copy/1")
    );
}

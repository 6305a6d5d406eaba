//! A logical copy: keys under other names, at other revisions, compared by value and lease.

use std::sync::Arc;

use meridian_home::cluster::{Cluster, CheckpointedWrite, WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use meridian_mirror::{
    reserved,
    verify::{Fault, Options, Rules, Section, Subject, VerifyError, run},
};
use meridian_runtime::TaskGroup;

use super::{
    etcd::{Etcd, LIMIT, any_binary, put, put_leased},
    pair::quiet,
};

struct Rename;

impl Rules for Rename {
    fn sections(&self) -> Vec<Section> {
        vec![Section {
            home: b"/app/".to_vec(),
            standby: b"/copy/".to_vec(),
        }]
    }

    fn to_standby(&self, key: &[u8]) -> Option<Vec<u8>> {
        let rest = key.strip_prefix(b"/app/")?;
        (!rest.starts_with(b"private/")).then(|| [b"/copy/", rest].concat())
    }
}

fn copied(key: &str, value: &str, lease: i64) -> WriteOp {
    WriteOp::Put {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease: LeaseId::new(lease),
    }
}

/// Writes the copies and a checkpoint for the home's revision.
async fn copy(standby: &Cluster, home: Revision, phase: &str, ops: Vec<WriteOp>) {
    let checkpoint = reserved::checkpoint("m");
    let after = standby.get(&checkpoint).await.unwrap().1;
    let value = format!(
        r#"{{"format":1,"home_revision":{home},"part":0,"standby_revision":1,"keys":3,
        "phase":"{phase}","rules":[],"targets":[],"home_cluster":"1","writer":"w","fold":1,
        "at_unix":1}}"#
    );
    let fold = CheckpointedWrite {
        checkpoint: checkpoint.into(),
        after: after.map_or(Revision::ZERO, |record| record.mod_revision()),
        value: value.into(),
        ops,
    };
    standby.write_checkpointed(&fold).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_under_other_names_is_compared_at_its_checkpoint() {
    let Some(binary) = any_binary() else { return };
    let tasks = TaskGroup::root("test");
    let (home_etcd, standby_etcd) = (Etcd::start(&binary, 1, None), Etcd::start(&binary, 1, None));
    let home = home_etcd.cluster(&tasks).await;
    let standby = standby_etcd.cluster(&tasks).await;
    let options = Options::of(Subject::Logical {
        name: "m".to_owned(),
        rules: Arc::new(Rename),
    });
    let verify = || run(&home, &standby, &options, &quiet);
    let error = verify().await.unwrap_err();
    assert!(matches!(error, VerifyError::NoCheckpoint { .. }), "{error}");
    for lease in [&home, &standby] {
        lease.lease_grant(LeaseId::new(7), 3_600).await.unwrap();
    }
    put(&home, "/app/1", "one").await;
    put_leased(&home, b"/app/2", b"two", 7).await;
    put(&home, "/app/private/3", "stays").await;
    put(&home, "/else", "stays").await;
    let at = home.get(b"x").await.unwrap().0.revision;
    // After the checkpoint's revision: not looked at.
    put(&home, "/app/4", "later").await;
    put(&standby, "/copy/private/3", "not the mirror's").await;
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
    assert!(matches!(
        faults.as_slice(),
        [
            Fault::Value { first_at: 2, .. },
            Fault::Lease {
                home: 7,
                standby: 0
            },
            Fault::Extra { .. }
        ]
    ));
    assert_eq!(
        report.differences[0].standby_key.as_deref(),
        Some("/copy/1")
    );
    assert!(tasks.stop(LIMIT).await.is_clean());
}

//! What a write of the record compares, and what it leaves; on an embedded home.

use std::collections::BTreeMap;

use meridian_home::embedded::{EmbeddedConfig, EmbeddedHome};
use meridian_keyspace::{Commit, Record, record::Fields};
use meridian_revlog::topology::Phase;
use meridian_runtime::TaskGroup;
use tempfile::TempDir;

use super::*;
use crate::parity::plan::PlannedRevision;

struct Fixture {
    cluster: Cluster,
    tasks: TaskGroup,
    _dir: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let tasks = TaskGroup::root("own");
        let dir = TempDir::new().unwrap();
        let config = EmbeddedConfig {
            dir: dir.path().to_owned(),
            name: "m".to_owned(),
            client_urls: Vec::new(),
        };
        let home = EmbeddedHome::open(config, &tasks).unwrap();
        Self {
            cluster: Cluster::new(home, None),
            tasks,
            _dir: dir,
        }
    }

    async fn put(&self, key: &'static [u8], value: &'static [u8]) {
        let put = WriteOp::Put {
            key: key.into(),
            value: value.into(),
            lease: LeaseId::NONE,
        };
        self.cluster.transact(&[], &[put]).await.unwrap();
    }

    async fn write(&self, record: &Topology, expect: Revision, takes: Option<&Guard>) -> WriteOutcome {
        let (outcome, error) = write(&self.cluster, record, expect, takes).await;
        assert!(error.is_none(), "{error:?}");
        outcome
    }

    async fn stop(self) {
        self.tasks.stop(CALL_TIMEOUT).await;
    }
}

async fn read(local: &Cluster) -> Result<LocalState, NoRecord> {
    super::read(local, &Trust::insecure(), "us").await
}

fn first() -> Topology {
    Topology::first("us", Revision::new(1), 7, BTreeMap::new())
}

#[tokio::test]
async fn write_fails_if_the_record_has_changed() {
    let site = Fixture::new();
    let none = read(&site.cluster).await.unwrap();
    assert!(none.record.is_none());
    let WriteOutcome::Applied(at) = site.write(&first(), Revision::ZERO, None).await else {
        panic!("there is none yet");
    };
    let refused = site.write(&first(), Revision::ZERO, None).await;
    assert_eq!(refused, WriteOutcome::Conflict);
    let local = read(&site.cluster).await.unwrap();
    assert_eq!((local.record, local.revision), (Some((first(), at)), at));
    let (to, id) = ("eu".to_owned(), "m1".to_owned());
    let fenced = first().with_phase(Phase::Fenced { to, id });
    let after = site.write(&fenced, at, None).await;
    assert_eq!(after, WriteOutcome::Applied(at.next()));
    assert_eq!(site.write(&first(), at, None).await, WriteOutcome::Conflict);
    site.stop().await;
}

#[tokio::test]
async fn takeover_fails_after_a_late_mirror_write() {
    let site = Fixture::new();
    site.write(&first(), Revision::ZERO, None).await;
    site.put(GUARD, b"").await;
    let local = read(&site.cluster).await.unwrap();
    let (record, at) = local.record.clone().unwrap();
    let next = record.successor("eu", local.revision.next(), true);
    // A transaction of the mirror's that came late.
    site.put(GUARD, b"").await;
    let late = site.write(&next, at, Some(&local.guard)).await;
    assert_eq!(late, WriteOutcome::Conflict);
    let local = read(&site.cluster).await.unwrap();
    let taken = site.write(&next, at, Some(&local.guard)).await;
    assert_eq!(taken, WriteOutcome::Applied(local.revision.next()));
    // And from then on nothing of the mirror's fits any more.
    let (_, guard) = site.cluster.get(GUARD).await.unwrap();
    assert_eq!(guard, None);
    let now = read(&site.cluster).await.unwrap().guard;
    assert_eq!(now.topology, local.revision.next());
    site.stop().await;
}

#[tokio::test]
async fn late_mirror_write_fails_after_a_takeover() {
    let site = Fixture::new();
    site.write(&first(), Revision::ZERO, None).await;
    let local = read(&site.cluster).await.unwrap();
    let (record, at) = local.record.clone().unwrap();
    let due = local.revision.next();
    // It undid a move and was written to; of both the mirror has sent only the latter, and it waits somewhere.
    let undone = commit(due, (KEY, &record.with_phase(Phase::Open).to_bytes()));
    let undone = PlannedRevision::new(&undone, &local.guard);
    let late = PlannedRevision::new(&commit(due.next(), (b"late", b"x")), &undone.after);
    let next = record.successor("eu", due, true);
    let taken = site.write(&next, at, Some(&local.guard)).await;
    assert_eq!(taken, WriteOutcome::Applied(due));
    let stepped = site.cluster.step(&[&late.step]).await.unwrap();
    assert_eq!(stepped.taken, None);
    site.stop().await;
}

fn commit(revision: Revision, (key, value): (&[u8], &[u8])) -> Commit {
    let put = Record::new(Fields {
        key,
        value,
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: LeaseId::NONE,
    });
    Commit {
        revision,
        records: vec![put],
    }
}

#[tokio::test]
async fn a_malformed_record_counts_as_absent() {
    let site = Fixture::new();
    site.put(KEY, b"{}").await;
    assert_eq!(read(&site.cluster).await.unwrap().record, None);
    site.stop().await;
}

#[tokio::test]
async fn watch_reports_changes_of_the_record() {
    let site = Fixture::new();
    let (count, mut changes) = tokio::sync::watch::channel(0u32);
    let watching = watch(&site.cluster, || count.send_modify(|count| *count += 1));
    let writing = async {
        changes.wait_for(|count| *count == 1).await.unwrap();
        site.put(b"other", b"1").await;
        site.write(&first(), Revision::ZERO, None).await;
        changes.wait_for(|count| *count == 2).await.unwrap();
    };
    let both = async {
        tokio::select! {
            () = watching => panic!("it does not end"),
            () = writing => {}
        }
    };
    timeout(CALL_TIMEOUT, both).await.unwrap();
    site.stop().await;
}

//! What a write of the record compares, and what it leaves; on an embedded home.

use std::collections::BTreeMap;

use meridian_home::embedded::{EmbeddedConfig, EmbeddedHome};
use meridian_keyspace::{Commit, Record, record::Fields};
use meridian_revlog::topology::Phase;
use meridian_runtime::TaskGroup;
use tempfile::TempDir;

use super::*;
use crate::parity::plan::Planned;

struct Here {
    cluster: Cluster,
    tasks: TaskGroup,
    _dir: TempDir,
}

impl Here {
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
        let put = FoldOp::Put {
            key: key.into(),
            value: value.into(),
            lease: LeaseId::NONE,
        };
        self.cluster.transact(&[], &[put]).await.unwrap();
    }

    async fn write(&self, record: &Topology, expect: Revision, takes: Option<&Guard>) -> Wrote {
        let (outcome, error) = write(&self.cluster, record, expect, takes).await;
        assert!(error.is_none(), "{error:?}");
        outcome
    }

    async fn stop(self) {
        self.tasks.stop(ANSWERED).await;
    }
}

async fn read(own: &Cluster) -> Result<Own, NoRecord> {
    super::read(own, &Trust::insecure(), "us").await
}

fn first() -> Topology {
    Topology::first("us", Revision::new(1), 7, BTreeMap::new())
}

#[tokio::test]
async fn a_record_is_written_over_the_one_that_was_read_and_over_no_other() {
    let here = Here::new();
    let none = read(&here.cluster).await.unwrap();
    assert!(none.record.is_none());
    let Wrote::Taken(at) = here.write(&first(), Revision::ZERO, None).await else {
        panic!("there is none yet");
    };
    let refused = here.write(&first(), Revision::ZERO, None).await;
    assert_eq!(refused, Wrote::Refused);
    let own = read(&here.cluster).await.unwrap();
    assert_eq!((own.record, own.revision), (Some((first(), at)), at));
    let (to, id) = ("eu".to_owned(), "m1".to_owned());
    let fenced = first().at(Phase::Fenced { to, id });
    let after = here.write(&fenced, at, None).await;
    assert_eq!(after, Wrote::Taken(at.next()));
    assert_eq!(here.write(&first(), at, None).await, Wrote::Refused);
    here.stop().await;
}

#[tokio::test]
async fn a_home_is_not_taken_once_the_mirror_has_written_again() {
    let here = Here::new();
    here.write(&first(), Revision::ZERO, None).await;
    here.put(GUARD, b"").await;
    let own = read(&here.cluster).await.unwrap();
    let (record, at) = own.record.clone().unwrap();
    let next = record.succeeded("eu", own.revision.next(), true);
    // A transaction of the mirror's that came late.
    here.put(GUARD, b"").await;
    let late = here.write(&next, at, Some(&own.guard)).await;
    assert_eq!(late, Wrote::Refused);
    let own = read(&here.cluster).await.unwrap();
    let taken = here.write(&next, at, Some(&own.guard)).await;
    assert_eq!(taken, Wrote::Taken(own.revision.next()));
    // And from then on nothing of the mirror's fits any more.
    let (_, guard) = here.cluster.get(GUARD).await.unwrap();
    assert_eq!(guard, None);
    let now = read(&here.cluster).await.unwrap().guard;
    assert_eq!(now.record, own.revision.next());
    here.stop().await;
}

#[tokio::test]
async fn what_a_lost_home_wrote_after_its_own_record_does_not_fit_after_the_next_homes() {
    let here = Here::new();
    here.write(&first(), Revision::ZERO, None).await;
    let own = read(&here.cluster).await.unwrap();
    let (record, at) = own.record.clone().unwrap();
    let due = own.revision.next();
    // It undid a move and was written to; of both the mirror has sent only the latter, and it waits somewhere.
    let undone = commit(due, (KEY, &record.at(Phase::Open).to_bytes()));
    let undone = Planned::new(&undone, &own.guard);
    let late = Planned::new(&commit(due.next(), (b"late", b"x")), &undone.after);
    let next = record.succeeded("eu", due, true);
    let taken = here.write(&next, at, Some(&own.guard)).await;
    assert_eq!(taken, Wrote::Taken(due));
    let stepped = here.cluster.step(&[&late.step]).await.unwrap();
    assert_eq!(stepped.taken, None);
    here.stop().await;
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
    let here = Here::new();
    here.put(KEY, b"{}").await;
    assert_eq!(read(&here.cluster).await.unwrap().record, None);
    here.stop().await;
}

#[tokio::test]
async fn each_change_of_the_record_is_told() {
    let here = Here::new();
    let (told, mut changes) = tokio::sync::watch::channel(0u32);
    let watching = watch(&here.cluster, || told.send_modify(|told| *told += 1));
    let writing = async {
        changes.wait_for(|told| *told == 1).await.unwrap();
        here.put(b"other", b"1").await;
        here.write(&first(), Revision::ZERO, None).await;
        changes.wait_for(|told| *told == 2).await.unwrap();
    };
    let both = async {
        tokio::select! {
            () = watching => panic!("it does not end"),
            () = writing => {}
        }
    };
    timeout(ANSWERED, both).await.unwrap();
    here.stop().await;
}

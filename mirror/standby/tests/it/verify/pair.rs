//! A fixture for the tests of the verification: a home and a standby, connected by a minimal replay.
//!
//! Unlike the real mirror, this replay can corrupt what it writes, so that the verification has differences to find.

use futures_util::StreamExt;
use meridian_home::cluster::{CheckpointResult, CheckpointedWrite, Cluster, WriteOp};
use meridian_keyspace::{Commit, Record, Revision};
use meridian_revlog::Log;
use meridian_runtime::TaskGroup;
use meridian_standby::{
    reserved::GUARD,
    verify::{Options, VerifyError, VerifyProgress, VerifyReport, run},
};
use meridian_testkit::{Etcd, EtcdConfig, Release};

use crate::support::{TestCluster, delete, eventually, put, stop_tasks};

/// Ignores progress.
pub(super) fn quiet(_: VerifyProgress) {}

pub(super) struct Pair {
    pub(super) home: TestCluster,
    pub(super) standby: TestCluster,
    pub(super) tasks: TaskGroup,
}

impl Pair {
    pub(super) async fn start(releases: [&'static Release; 2], corrupt: Corruption) -> Self {
        let tasks = TaskGroup::root("test");
        let mut home = TestCluster::with_members(releases[0], 1).await;
        write_history(&home).await;
        let config = EtcdConfig::new(releases[1], 1);
        let snapshot = home.process().snapshot().unwrap();
        let standby = TestCluster::attach(Etcd::restore(&config, &snapshot).await.unwrap()).await;
        start_replay(&home, &standby, corrupt, &tasks).await;
        Self {
            home,
            standby,
            tasks,
        }
    }

    pub(super) async fn catch_up(&self) {
        let target = self.home.revision().await;
        eventually("the standby has caught up", async || {
            self.standby.revision().await >= target
        })
        .await;
    }

    pub(super) async fn verify(&self, options: &Options) -> Result<VerifyReport, VerifyError> {
        run(&self.home, &self.standby, options, &quiet).await
    }

    pub(super) async fn stop(self) {
        stop_tasks(self.tasks).await;
    }
}

pub(super) const LEASES: [i64; 2] = [0x1111, 0x2222];

/// Writes several pages of keys, with overwrites, deletes, binary keys and a lease.
async fn write_history(home: &TestCluster) {
    for lease in LEASES {
        home.grant(lease, 3600).await;
    }
    let keys = |step| (0..700).step_by(step).map(|i| format!("/keys/{i:05}"));
    home.write(keys(1).map(|key| put(&key, key.as_bytes())).collect())
        .await;
    home.write(keys(7).map(|key| put(&key, b"again")).collect())
        .await;
    home.write(keys(13).map(|key| delete(&key)).collect()).await;
    home.put(b"\x00\xff binary", b"\x00\x01").await;
    home.put(b"\xff\xff", b"").await;
    home.put_leased(b"/leased", b"v", LEASES[0]).await;
}

/// Modifies the operations of a revision before they reach the standby.
pub(super) type Corruption = fn(&mut Vec<WriteOp>);

pub(super) fn unchanged(_: &mut Vec<WriteOp>) {}

pub(super) async fn start_replay(
    home: &Cluster,
    standby: &Cluster,
    corrupt: Corruption,
    tasks: &TaskGroup,
) {
    let (header, guard) = standby.get(GUARD).await.unwrap();
    let follower = Replay {
        standby: standby.clone(),
        corrupt,
        guard: guard.map_or(Revision::ZERO, |guard| guard.mod_revision()),
        at: header.revision,
    };
    let home = home.clone();
    let token = tasks.token();
    tasks.spawn("replay", async move {
        tokio::select! {
            () = token.cancelled() => {}
            () = follower.follow(home) => {}
        }
    });
}

struct Replay {
    standby: Cluster,
    corrupt: Corruption,
    /// The `mod_revision` of the mirror's guard key, or zero if that key does not exist.
    guard: Revision,
    at: Revision,
}

impl Replay {
    async fn follow(mut self, home: Cluster) {
        let mut commits = home.follow(self.at.next(), None).await.unwrap();
        while let Some(batch) = commits.next().await {
            let Ok(commits) = batch else { return };
            for commit in commits {
                self.apply(commit).await;
            }
        }
    }

    async fn apply(&mut self, commit: Commit) {
        let done = self.write_guarded(&commit, b"replay").await;
        assert_eq!(done, commit.revision, "someone else wrote on the standby");
        self.guard = done;
    }

    async fn write_guarded(&self, commit: &Commit, value: &[u8]) -> Revision {
        let others = commit.records.iter().filter(|r| r.key() != GUARD);
        let mut ops: Vec<WriteOp> = others.map(op).collect();
        (self.corrupt)(&mut ops);
        let request = CheckpointedWrite {
            checkpoint: GUARD.into(),
            after: self.guard,
            value: value.to_vec().into(),
            ops,
        };
        match self.standby.write_checkpointed(&request).await.unwrap() {
            CheckpointResult::Committed(header) => header.revision,
            lost @ CheckpointResult::Conflict { .. } => panic!("{lost:?}"),
        }
    }
}

fn op(record: &Record) -> WriteOp {
    let key = record.key().to_vec().into();
    if record.is_tombstone() {
        return WriteOp::Delete { key };
    }
    let fields = record.fields();
    WriteOp::Put {
        key,
        value: fields.value.to_vec().into(),
        lease: fields.lease,
    }
}

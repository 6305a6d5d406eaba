//! A small replay: each revision of the home becomes one transaction on the standby that also
//! writes the guard, and builds on the guard as the one before left it. Faults are planted here.

use meridian_revlog::Log;
use futures_util::StreamExt;
use meridian_home::cluster::{Cluster, ExpectedKey, CheckpointedWrite, WriteOp, CheckpointResult, Step};
use meridian_keyspace::{Commit, Record, Revision};
use meridian_mirror::reserved::GUARD;
use meridian_runtime::TaskGroup;

/// Changes what the standby gets of a revision.
pub(super) type Plant = fn(&mut Vec<WriteOp>);

/// Nothing is planted.
pub(super) fn faithful(_: &mut Vec<WriteOp>) {}

/// Follows `home` from where `standby` is, until `tasks` stop.
pub(super) async fn start(home: &Cluster, standby: &Cluster, plant: Plant, tasks: &TaskGroup) {
    let (facts, guard) = standby.get(GUARD).await.unwrap();
    let follower = Follower {
        standby: standby.clone(),
        plant,
        guard: guard.map_or(Revision::ZERO, |guard| guard.mod_revision()),
        at: facts.revision,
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

struct Follower {
    standby: Cluster,
    plant: Plant,
    /// The guard's mod_revision; zero when it is not there.
    guard: Revision,
    at: Revision,
}

impl Follower {
    async fn follow(mut self, home: Cluster) {
        let mut commits = home.follow(self.at.next(), None).await.unwrap();
        while let Some(batch) = commits.next().await {
            // The home is gone at a test's end.
            let Ok(commits) = batch else { return };
            for commit in commits {
                self.apply(commit).await;
            }
        }
    }

    async fn apply(&mut self, commit: Commit) {
        let guard = commit.records.iter().find(|r| r.key() == GUARD);
        let done = match guard {
            Some(guard) if guard.is_tombstone() => self.delete_guard(&commit).await,
            Some(guard) => self.fold(&commit, guard.fields().value).await,
            None => self.fold(&commit, b"replay").await,
        };
        assert_eq!(done, commit.revision, "someone else wrote on the standby");
        let is_deleted = guard.is_some_and(Record::is_tombstone);
        self.guard = if is_deleted { Revision::ZERO } else { done };
    }

    /// As it stands: the one revision that does not put the guard.
    async fn delete_guard(&self, commit: &Commit) -> Revision {
        let expect = ExpectedKey {
            key: GUARD.into(),
            mod_revision: self.guard,
            version: None,
            value: None,
        };
        let step = Step {
            expect: vec![expect],
            ops: commit.records.iter().map(op).collect(),
        };
        let done = self.standby.step(&[&step]).await.unwrap();
        assert_eq!(done.taken, Some(0));
        done.header.revision
    }

    async fn fold(&self, commit: &Commit, value: &[u8]) -> Revision {
        let others = commit.records.iter().filter(|r| r.key() != GUARD);
        let mut ops: Vec<WriteOp> = others.map(op).collect();
        (self.plant)(&mut ops);
        let fold = CheckpointedWrite {
            checkpoint: GUARD.into(),
            after: self.guard,
            value: value.to_vec().into(),
            ops,
        };
        match self.standby.write_checkpointed(&fold).await.unwrap() {
            CheckpointResult::Committed(facts) => facts.revision,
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

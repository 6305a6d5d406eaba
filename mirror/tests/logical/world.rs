//! Two clusters, mirrors between them, and what tests ask of them.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use meridian_home::{Home, cluster::{Cluster, RangeRead, Step, WriteOp}, embedded::{EmbeddedConfig, EmbeddedHome}, remote::{RemoteConfig, RemoteHome}};
use meridian_keyspace::{Commit, KeyRange, LeaseId, Record, Revision};
use meridian_mirror::{
    Source, Standby,
    leases::LeaseKeeper,
    logical::{self, Checkpoint, LogicalConfig, LogicalError, Rule, Rules},
    reserved,
    status::{StatusTracker, Mode, State},
};
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use meridian_runtime::TaskGroup;
use tempfile::TempDir;

use super::{
    etcd::{self, Member},
    mute::Way,
};

/// No wait of a test is longer.
pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// How long mirrors of tests hold leases.
pub(super) const HOLD: Duration = Duration::from_secs(3600);

/// A call to the clusters of tests fails sooner than an operator's would.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A log that is in memory already, as a delegate's window is: etcd serves one that is behind a
/// thousand revisions each tenth of a second.
pub(super) struct Recorded(pub(super) Vec<Commit>);

#[async_trait]
impl Log for Recorded {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        Err(LogError::Unavailable("only the log is recorded".into()))
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        let rest = self.0.iter().filter(|commit| commit.revision >= from);
        let rest: Vec<Commit> = rest.cloned().collect();
        let batches: Vec<_> = rest.chunks(500).map(|b| Ok(b.to_vec())).collect();
        Ok(futures_util::stream::iter(batches)
            .chain(futures_util::stream::pending())
            .boxed())
    }
}

/// One cluster.
pub(super) struct Side {
    pub(super) members: Vec<Member>,
    pub(super) cluster: Cluster,
    tasks: TaskGroup,
    dir: Option<TempDir>,
}

async fn connect(urls: Vec<String>, tasks: &TaskGroup) -> Cluster {
    let config = RemoteConfig {
        call_timeout: CALL_TIMEOUT,
        ..RemoteConfig::of(urls)
    };
    let home = RemoteHome::connect(config, tasks).unwrap();
    eventually("the cluster answers", async || {
        home.read_index(meridian_home::ReadIndex::Anonymous).await.is_ok()
    })
    .await;
    Cluster::new(home, None)
}

impl Side {
    /// Calls go by another way from now on.
    pub(super) async fn go_by(&mut self, way: &Way) {
        self.cluster = connect(vec![way.url.clone()], &self.tasks).await;
    }

    async fn embedded() -> Self {
        Self::embedded_in(TempDir::new().unwrap())
    }

    /// The same home, and a directory with what it has now: a backup.
    pub(super) async fn backed_up(mut self) -> (Self, TempDir) {
        let dir = self.dir.take().unwrap();
        drop(self.cluster);
        assert!(self.tasks.stop(LIMIT).await.is_clean());
        let backup = TempDir::new().unwrap();
        for file in std::fs::read_dir(dir.path()).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), backup.path().join(file.file_name())).unwrap();
        }
        (Self::embedded_in(dir), backup)
    }

    pub(super) async fn stop(self) {
        assert!(self.tasks.stop(LIMIT).await.is_clean());
    }

    /// An embedded home of what is in a directory.
    pub(super) fn embedded_in(dir: TempDir) -> Self {
        let tasks = TaskGroup::root("test");
        let config = EmbeddedConfig {
            dir: dir.path().to_owned(),
            name: "m".into(),
            client_urls: vec![],
        };
        let home = EmbeddedHome::open(config, &tasks).unwrap();
        Self {
            members: vec![],
            cluster: Cluster::new(home, None),
            tasks,
            dir: Some(dir),
        }
    }

    async fn start(binary: &Path, members: usize) -> Self {
        let members = etcd::start(binary, members);
        let tasks = TaskGroup::root("test");
        let urls = members.iter().map(|member| member.url.clone()).collect();
        let cluster = connect(urls, &tasks).await;
        Self {
            members,
            cluster,
            tasks,
            dir: None,
        }
    }

    /// One Txn; its revision.
    pub(super) async fn write(&self, ops: Vec<WriteOp>) -> Revision {
        let expect = vec![];
        let stepped = self.cluster.step(&[&Step { expect, ops }]).await.unwrap();
        stepped.header.revision
    }

    pub(super) async fn put(&self, key: &str, value: &str) -> Revision {
        self.write(vec![put(key, value.as_bytes())]).await
    }

    pub(super) async fn delete(&self, key: &str) -> Revision {
        self.write(vec![delete(key)]).await
    }

    pub(super) async fn value(&self, key: &str) -> Option<String> {
        let (_, found) = self.cluster.get(key.as_bytes()).await.unwrap();
        found.map(|r| String::from_utf8(r.fields().value.to_vec()).unwrap())
    }

    pub(super) async fn revision(&self) -> Revision {
        self.cluster.home().read_index(meridian_home::ReadIndex::Anonymous).await.unwrap().revision
    }

    /// Every key but those that mirrors keep.
    pub(super) async fn all(&self) -> Vec<Record> {
        let mut all: Vec<Record> = vec![];
        let mut at = None;
        loop {
            let from = all.last().map(|last| [last.key(), &[0]].concat());
            let from = from.unwrap_or_else(|| vec![0]);
            let read = RangeRead {
                limit: 5000,
                at,
                ..RangeRead::of(KeyRange::from_wire(&from, &[0]))
            };
            let page = self.cluster.range(read).await.unwrap();
            at = at.or(Some(page.header.revision));
            all.extend(page.records);
            if !page.more {
                all.retain(|record| !record.key().starts_with(reserved::PREFIX));
                return all;
            }
        }
    }

    pub(super) async fn checkpoint(&self, name: &str) -> Option<Checkpoint> {
        let (_, found) = self.cluster.get(&reserved::checkpoint(name)).await.unwrap();
        found.map(|record| Checkpoint::read(&record).unwrap())
    }
}

pub(super) fn put(key: &str, value: &[u8]) -> WriteOp {
    put_with(key, value, 0)
}

pub(super) fn put_with(key: &str, value: &[u8], lease: i64) -> WriteOp {
    WriteOp::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value),
        lease: LeaseId::new(lease),
    }
}

pub(super) fn delete(key: &str) -> WriteOp {
    WriteOp::Delete {
        key: Bytes::copy_from_slice(key.as_bytes()),
    }
}

/// Rules from pairs of prefixes.
pub(super) fn rules(pairs: &[(&str, &str)], exclude: &[&str]) -> Rules {
    let rule = |(prefix, to): &(&str, &str)| Rule {
        prefix: prefix.as_bytes().to_vec(),
        to: Some(to.as_bytes().to_vec()),
    };
    let exclude = exclude.iter().map(|e| e.as_bytes().to_vec()).collect();
    Rules::new(pairs.iter().map(rule).collect(), exclude).unwrap()
}

/// A home and a standby.
pub(super) struct World {
    pub(super) home: Side,
    pub(super) standby: Side,
}

impl World {
    pub(super) async fn start(binary: &Path, standby_members: usize) -> Self {
        Self {
            home: Side::start(binary, 1).await,
            standby: Side::start(binary, standby_members).await,
        }
    }

    /// Of two embedded homes.
    pub(super) async fn embedded() -> Self {
        Self {
            home: Side::embedded().await,
            standby: Side::embedded().await,
        }
    }

    pub(super) fn source(&self) -> Source {
        Source {
            trust: meridian_revlog::topology::Trust::insecure(),
            log: Arc::new(self.home.cluster.clone()),
            home: self.home.cluster.clone(),
        }
    }

    pub(super) fn target(&self) -> Standby {
        Standby {
            cluster: self.standby.cluster.clone(),
            members: vec![],
        }
    }

    pub(super) fn config(&self, name: &str, rules: Rules) -> LogicalConfig {
        LogicalConfig::new(name, rules, HOLD)
    }

    pub(super) fn mirror(&self, name: &str, rules: Rules) -> Mirror {
        self.mirror_with(self.config(name, rules))
    }

    pub(super) fn mirror_with(&self, config: LogicalConfig) -> Mirror {
        self.mirror_from(config, self.source())
    }

    pub(super) fn mirror_from(&self, config: LogicalConfig, source: Source) -> Mirror {
        let board = StatusTracker::new(config.name.clone(), Mode::Logical);
        let tasks = TaskGroup::root("mirror");
        let standby = self.target();
        let clusters = (source.home.clone(), standby.cluster.clone());
        let leases = LeaseKeeper::start_logical(&config.name, clusters, HOLD, &tasks);
        let running = logical::run(config, source, standby, leases, board.clone());
        Mirror {
            board,
            tasks,
            running: tokio::spawn(running),
        }
    }

    /// Waits until the mirror has what the home has now, and compares all keys; `elsewhere` are
    /// the standby's own.
    pub(super) async fn equal(&self, mirror: &Mirror, rules: &Rules, elsewhere: &[&str]) {
        let at = self.home.revision().await;
        mirror.reaches(at).await;
        let map = |record: &Record| {
            let (_, target) = rules.target(record.key())?;
            let fields = record.fields();
            Some((target, (fields.value.to_vec(), fields.lease)))
        };
        let expected: BTreeMap<_, _> = self.home.all().await.iter().filter_map(map).collect();
        let seen = self.standby.all().await;
        let mut seen: BTreeMap<_, _> = seen
            .iter()
            .map(|r| {
                (
                    r.key().to_vec(),
                    (r.fields().value.to_vec(), r.fields().lease),
                )
            })
            .collect();
        for key in elsewhere {
            assert!(seen.remove(key.as_bytes()).is_some(), "{key} is gone");
        }
        let name = mirror.board.status().name;
        let checkpoint = self.standby.checkpoint(&name).await.unwrap();
        assert_eq!(checkpoint.keys, expected.len() as i64);
        let missing: Vec<_> = expected.keys().filter(|k| !seen.contains_key(*k)).collect();
        let extra: Vec<_> = seen.keys().filter(|k| !expected.contains_key(*k)).collect();
        assert!(
            missing.is_empty() && extra.is_empty(),
            "{missing:?} {extra:?}"
        );
        assert!(seen == expected, "values or leases differ");
    }

    pub(super) async fn stop(self) {
        self.home.stop().await;
        self.standby.stop().await;
    }
}

/// A running mirror; killed when dropped.
pub(super) struct Mirror {
    pub(super) board: StatusTracker,
    tasks: TaskGroup,
    running: tokio::task::JoinHandle<LogicalError>,
}

impl Mirror {
    /// Waits until it follows and has everything up to a revision.
    pub(super) async fn reaches(&self, revision: Revision) {
        eventually("the mirror has it all", async || {
            let status = self.board.status();
            assert!(!self.running.is_finished(), "it ended: {}", status.reason);
            status.state == State::Following && status.mirrored_revision >= revision.get()
        })
        .await;
    }

    pub(super) async fn shows(&self, what: State) {
        eventually("the board shows it", async || {
            self.board.status().state == what
        })
        .await;
    }

    /// Waits for its end.
    pub(super) async fn ends(mut self) -> LogicalError {
        tokio::time::timeout(LIMIT, &mut self.running)
            .await
            .unwrap()
            .unwrap()
    }

    /// Ends it wherever it is, as a kill would.
    pub(super) async fn kill(mut self) {
        self.running.abort();
        let _ = (&mut self.running).await;
        self.tasks.clone().stop(LIMIT).await;
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.running.abort();
        self.tasks.token().cancel();
    }
}

/// Waits until `level` holds.
pub(super) async fn eventually(what: &str, mut level: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + LIMIT;
    while !level().await {
        assert!(Instant::now() < deadline, "not within {LIMIT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

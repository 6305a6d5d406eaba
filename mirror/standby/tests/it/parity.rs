//! The fixtures for the tests of parity mirrors, which give a standby the home's keys at the same revision numbers.
//!
//! Both clusters start empty, so no bootstrap is needed. Comparisons leave out the *guard*, the reserved key that the mirror writes
//! with every revision. The tests are in the submodules.

mod divergence;
mod limits;
mod operations;
mod replay;

use std::{sync::Arc, time::Duration};

use meridian_etcd_client::PeerPort;
use meridian_home::{
    Follower,
    cluster::{Cluster, RangeRead},
};
use meridian_keyspace::{Commit, KeyRange, Record, Revision};
use meridian_revlog::Log;
use meridian_runtime::TaskGroup;
use meridian_standby::{
    Mirror, MirrorConfig, MirrorMode, Source, Standby,
    reserved::GUARD,
    status::{MirrorStatus, State},
};
use meridian_testkit::Release;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    faults::ChaosHome,
    support::{TIMEOUT, TestCluster, eventually, stop_tasks},
};

struct Pair {
    home: TestCluster,
    standby: TestCluster,
    /// The connection through which mirrors reach the standby.
    chaos: Arc<ChaosHome>,
    use_peer_port: bool,
}

impl Pair {
    fn new(home: TestCluster, standby: TestCluster, seed: u64) -> Self {
        Self {
            chaos: ChaosHome::new(standby.home().clone(), seed),
            home,
            standby,
            use_peer_port: false,
        }
    }

    fn embedded(seed: u64) -> Self {
        Self::new(TestCluster::embedded(), TestCluster::embedded(), seed)
    }

    async fn etcd(release: &'static Release, seed: u64) -> Self {
        let (home, standby) = tokio::join!(TestCluster::etcd(release), TestCluster::etcd(release));
        Self::new(home, standby, seed)
    }

    fn mirror(&self, name: &str) -> RunningMirror {
        self.mirror_with_log(name, self.home.as_source().log)
    }

    fn mirror_with_log(&self, name: &str, log: Arc<dyn Log>) -> RunningMirror {
        let tasks = TaskGroup::root("mirror");
        let config = MirrorConfig {
            name: name.to_owned(),
            mode: MirrorMode::Parity,
            lease_hold: Duration::from_secs(600),
        };
        let source = Source {
            log,
            ..self.home.as_source()
        };
        let cluster = Cluster::new(self.chaos.clone(), None);
        let member = if self.use_peer_port {
            let url = self.standby.etcd.as_ref().unwrap().peer_url(0);
            let port = PeerPort::new(&url, None, None);
            cluster.clone().with_peer_port(port.unwrap())
        } else {
            cluster.clone()
        };
        let standby = Standby {
            members: vec![member],
            cluster,
        };
        let mirror = Mirror::start(config, source, standby, &tasks);
        RunningMirror { mirror, tasks }
    }

    /// Waits for the standby to reach the home's revision, and returns it.
    async fn catch_up(&self, mirror: &RunningMirror) -> Revision {
        let target = self.home.revision().await;
        eventually("the standby has caught up", async || {
            let status = mirror.status();
            assert!(!status.state.needs_operator(), "{status:?}");
            self.standby.revision().await >= target
        })
        .await;
        target
    }

    async fn stop(self) {
        self.home.stop().await;
        self.standby.stop().await;
    }
}

struct RunningMirror {
    mirror: Mirror,
    tasks: TaskGroup,
}

impl RunningMirror {
    fn status(&self) -> MirrorStatus {
        self.mirror.status()
    }

    async fn wait_for_state(&self, state: State) -> MirrorStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status();
            if status.state == state {
                return status;
            }
            assert!(Instant::now() < deadline, "{status:?}");
            sleep(Duration::from_millis(5)).await;
        }
    }

    async fn stop(self) {
        stop_tasks(self.tasks).await;
    }
}

/// Returns all keys at a revision, except the guard.
async fn records(cluster: &Cluster, at: Revision) -> Vec<Record> {
    let read = RangeRead {
        at: Some(at),
        ..RangeRead::of(KeyRange::from_wire(b"\0", b"\0"))
    };
    let mut records = cluster.range(read).await.unwrap().records;
    records.retain(|record| record.key() != GUARD);
    records
}

/// Returns the whole history up to `until`, without the guard.
async fn commits(cluster: &Cluster, until: Revision) -> Vec<Commit> {
    let mut log = Follower::open(cluster, Revision::new(2), None, TIMEOUT)
        .await
        .unwrap();
    let mut commits = Vec::new();
    let count = until.get() as usize - 1;
    while commits.len() < count {
        commits.extend(timeout(TIMEOUT, log.next()).await.unwrap().unwrap());
    }
    commits.truncate(count);
    for commit in &mut commits {
        commit.records.retain(|record| record.key() != GUARD);
    }
    commits
}

async fn assert_identical(home: &Cluster, standby: &TestCluster, at: Revision) {
    assert_eq!(standby.revision().await, at);
    assert_eq!(records(home, at).await, records(standby, at).await);
    let ours = commits(home, at).await;
    let theirs = commits(standby, at).await;
    for (home, standby) in ours.iter().zip(&theirs) {
        assert_eq!(home, standby);
    }
    assert_eq!(ours.len(), theirs.len());
}

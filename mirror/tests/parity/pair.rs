//! A home and a standby that begin empty, and mirrors between them.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_home::{Home, cluster::Cluster, embedded::{EmbeddedConfig, EmbeddedHome}, remote::{PeerPort, RemoteConfig, RemoteHome}};
use meridian_keyspace::Revision;
use meridian_mirror::{
    Mirror, MirrorConfig, MirrorMode, Source, Standby,
    status::{MirrorStatus, State},
};
use meridian_revlog::Log;
use meridian_runtime::TaskGroup;
use tempfile::TempDir;

use super::{etcd::Etcd, hostile::Hostile};

/// No wait of a test is longer.
pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// How often a level is looked at.
pub(super) const LOOK: Duration = Duration::from_millis(5);

/// Two clusters.
pub(super) struct Pair {
    pub(super) home: Cluster,
    pub(super) standby: Cluster,
    /// What mirrors send their transactions through.
    pub(super) way: Arc<Hostile>,
    tasks: TaskGroup,
    _dirs: [TempDir; 2],
    etcds: Vec<Etcd>,
    in_rows: bool,
}

impl Pair {
    /// Of embedded homes.
    pub(super) fn embedded(seed: u64) -> Self {
        let tasks = TaskGroup::root("pair");
        let dirs = [(); 2].map(|()| folder());
        let [home, standby] = dirs.each_ref().map(|dir| {
            let config = EmbeddedConfig {
                dir: dir.path().to_owned(),
                name: "m".to_owned(),
                client_urls: Vec::new(),
            };
            EmbeddedHome::open(config, &tasks).unwrap()
        });
        Self::of(home, standby, seed, tasks, dirs, Vec::new())
    }

    /// Of two etcds.
    pub(super) async fn etcd(binary: &Path, seed: u64) -> Self {
        let tasks = TaskGroup::root("pair");
        let etcds = [(); 2].map(|()| Etcd::start(&binary.to_owned()));
        let mut homes = Vec::new();
        for etcd in &etcds {
            let config = RemoteConfig::of(std::slice::from_ref(&etcd.url));
            let home = RemoteHome::connect(config, &tasks).unwrap();
            let deadline = Instant::now() + LIMIT;
            while let Err(error) = home.read_index(meridian_home::ReadIndex::Anonymous).await {
                assert!(Instant::now() < deadline, "{error}");
                tokio::time::sleep(LOOK).await;
            }
            homes.push(home);
        }
        let dirs = [(); 2].map(|()| TempDir::new().unwrap());
        let [home, standby] = [homes.remove(0), homes.remove(0)];
        Self::of(home, standby, seed, tasks, dirs, etcds.into())
    }

    /// The same; the mirrors made from here on may use the standby's peer port.
    pub(super) fn in_rows(self) -> Self {
        assert!(!self.etcds.is_empty(), "an embedded home has no peer port");
        Self {
            in_rows: true,
            ..self
        }
    }

    pub(super) fn goes_in_rows(&self) -> bool {
        self.in_rows
    }

    /// The same; the mirrors made from here on are given the home for their standby.
    pub(super) fn onto_itself(self) -> Self {
        Self {
            way: Hostile::before(self.home.home().clone(), 0),
            standby: self.home.clone(),
            ..self
        }
    }

    fn of(
        home: Arc<dyn Home>,
        standby: Arc<dyn Home>,
        seed: u64,
        tasks: TaskGroup,
        dirs: [TempDir; 2],
        etcds: Vec<Etcd>,
    ) -> Self {
        Self {
            home: Cluster::new(home, None),
            way: Hostile::before(standby.clone(), seed),
            standby: Cluster::new(standby, None),
            tasks,
            _dirs: dirs,
            etcds,
            in_rows: false,
        }
    }

    /// A mirror at work, until it is stopped.
    pub(super) fn mirror(&self, name: &str) -> Running {
        self.mirror_by(name, Arc::new(self.home.clone()))
    }

    /// One that gets the log from elsewhere.
    pub(super) fn mirror_by(&self, name: &str, feed: Arc<dyn Log>) -> Running {
        let tasks = self.tasks.child(name);
        let config = MirrorConfig {
            name: name.to_owned(),
            mode: MirrorMode::Parity,
            lease_hold: Duration::from_secs(600),
        };
        let source = Source {
            trust: meridian_revlog::topology::Trust::insecure(),
            log: feed,
            home: self.home.clone(),
        };
        let cluster = Cluster::new(self.way.clone(), None);
        let member = match self.in_rows {
            true => {
                let port = PeerPort::new(&self.etcds[1].peer, None, &tasks);
                cluster.clone().with_peer_port(port.unwrap())
            }
            false => cluster.clone(),
        };
        let standby = Standby {
            members: vec![member],
            cluster,
        };
        let mirror = Mirror::start(config, source, standby, &tasks);
        Running { mirror, tasks }
    }

    /// Waits until the standby has all that the home has; the revision.
    pub(super) async fn level(&self, mirror: &Running) -> Revision {
        let wanted = revision(&self.home).await;
        let deadline = Instant::now() + LIMIT;
        while revision(&self.standby).await < wanted {
            assert!(Instant::now() < deadline, "{:?}", mirror.status());
            assert!(
                !mirror.status().state.needs_operator(),
                "{:?}",
                mirror.status()
            );
            tokio::time::sleep(LOOK).await;
        }
        wanted
    }

    pub(super) async fn stop(self) {
        let report = self.tasks.stop(LIMIT).await;
        assert!(report.is_clean(), "{report:?}");
    }
}

/// In memory where that can be had: what is tested here is not the disk.
fn folder() -> TempDir {
    let in_memory = TempDir::new_in("/dev/shm");
    in_memory.or_else(|_| TempDir::new()).unwrap()
}

/// A mirror at work.
pub(super) struct Running {
    mirror: Mirror,
    tasks: TaskGroup,
}

impl Running {
    pub(super) fn status(&self) -> MirrorStatus {
        self.mirror.status()
    }

    /// Waits until it is in this state, and tells all of it.
    pub(super) async fn comes_to(&self, state: State) -> MirrorStatus {
        let deadline = Instant::now() + LIMIT;
        loop {
            let status = self.status();
            if status.state == state {
                return status;
            }
            assert!(Instant::now() < deadline, "{status:?}");
            tokio::time::sleep(LOOK).await;
        }
    }

    pub(super) async fn stop(self) {
        let report = self.tasks.stop(LIMIT).await;
        assert!(report.is_clean(), "{report:?}");
    }
}

pub(super) async fn revision(cluster: &Cluster) -> Revision {
    cluster.get(b"any").await.unwrap().0.revision
}

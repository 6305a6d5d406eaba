//! Two sites, `us` and `eu`, and clients that write wherever the home is.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::StreamExt;
use meridian_home::{
    CallError, Home,
    cluster::{Cluster, Credentials, RangeRead, WriteOp},
    remote::{RemoteConfig, RemoteHome},
};
use meridian_keyspace::{Commit, KeyRange, LeaseId, Record, Revision};
use meridian_mirror::site::Stage;
use meridian_mirror::{
    Standby,
    reserved::GUARD,
    site::{AcceptedLoss, MoveRequest, Progress, SiteConfig, SiteHandle, SiteStatus, StateError},
};
use meridian_revlog::{
    Log,
    topology::{KEY, Topology},
};
use meridian_runtime::TaskGroup;
use meridian_testkit::{Etcd, Release};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use super::hub::{FakeHub, HubHandle, Network};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Slow enough for a mirror in a debug build to keep up.
const WRITE_INTERVAL: Duration = Duration::from_millis(8);

pub(super) const US: usize = 0;
pub(super) const EU: usize = 1;
const NAMES: [&str; 2] = ["us", "eu"];

/// One site: its cluster, its hub, and its driver while it runs.
pub(super) struct Side {
    pub(super) cluster: Cluster,
    /// A separate connection for clients.
    clients: Cluster,
    pub(super) hub: Arc<FakeHub>,
    pub(super) state: TempDir,
    running: Mutex<Option<(SiteHandle, TaskGroup)>>,
    pub(super) etcd: Etcd,
}

pub(super) struct Fixture {
    pub(super) sides: [Side; 2],
    /// Applies to sites that start later, like `sites`.
    pub(super) peer_wait: Mutex<Duration>,
    pub(super) sites: Mutex<Vec<&'static str>>,
    user: Option<Credentials>,
    network: Arc<Network>,
    tasks: TaskGroup,
}

impl Fixture {
    /// Starts two empty clusters, but not their sites.
    pub(super) async fn new() -> Self {
        Self::of(None).await
    }

    /// A user enables authentication and lockout.
    pub(super) async fn of(user: Option<Credentials>) -> Self {
        let tasks = TaskGroup::root("test");
        let network = Arc::new(Network {
            is_up: watch::Sender::new(true),
            was_cut: watch::Sender::new(false),
        });
        let start = |at: usize| side(user.as_ref(), NAMES[at], &network, &tasks);
        let sides: [Side; 2] = tokio::join!(start(US), start(EU)).into();
        FakeHub::pair(&sides[US].hub, &sides[EU].hub);
        let peer_wait = Mutex::new(Duration::from_millis(300));
        Self {
            sides,
            peer_wait,
            sites: Mutex::new(NAMES.to_vec()),
            user,
            network,
            tasks,
        }
    }

    pub(super) async fn running() -> Self {
        Self::new().await.started().await
    }

    /// Starts both sites, and waits until `eu` mirrors `us`.
    pub(super) async fn started(self) -> Self {
        let fixture = self;
        fixture.start(US);
        fixture.start(EU);
        fixture.leads(US).await;
        fixture.assert_parity(US).await;
        fixture
    }

    pub(super) fn config(&self, at: usize) -> SiteConfig {
        let hubs = |name: &str| (name.to_owned(), vec![format!("{name}:7470")]);
        SiteConfig {
            name: "site".to_owned(),
            region: NAMES[at].to_owned(),
            trust: meridian_revlog::topology::Trust::insecure(),
            first_home: NAMES[US].to_owned(),
            sites: self.sites.lock().iter().copied().map(hubs).collect(),
            state_dir: self.sides[at].state.path().to_owned(),
            max_pause: Duration::from_secs(30),
            peer_wait: *self.peer_wait.lock(),
            lease_hold: Duration::from_secs(600),
            failover: meridian_mirror::site::FailoverConfig {
                home_lease: None,
                durability: meridian_home::release::Durability::Home,
                continue_without_standby: false,
                standby_timeout: Duration::from_secs(2),
            },
            lockout: self.user.is_some(),
        }
    }

    pub(super) fn start(&self, at: usize) {
        self.try_start(at).unwrap();
    }

    pub(super) fn try_start(&self, at: usize) -> Result<(), StateError> {
        let side = &self.sides[at];
        let tasks = self.tasks.child(NAMES[at]);
        let hub = Arc::new(HubHandle(side.hub.clone()));
        let own = Standby {
            members: vec![side.cluster.clone()],
            cluster: side.cluster.clone(),
        };
        let handle = SiteHandle::start(self.config(at), hub, own, Vec::new(), &tasks)?;
        *side.hub.site.lock() = Some(handle.clone());
        *side.running.lock() = Some((handle, tasks));
        Ok(())
    }

    /// Stops a site abruptly, like a crash.
    pub(super) async fn kill(&self, at: usize) {
        let running = self.sides[at].running.lock().take();
        if let Some((_, tasks)) = running {
            tasks.stop(Duration::ZERO).await;
        }
        self.sides[at].hub.crash();
    }

    pub(super) fn link(&self, is_up: bool) {
        self.network.is_up.send_replace(is_up);
        self.network.was_cut.send_modify(|was| *was |= !is_up);
        self.sides.iter().for_each(|side| side.hub.link_changed());
    }

    pub(super) fn site(&self, at: usize) -> SiteHandle {
        let running = self.sides[at].running.lock();
        running.as_ref().unwrap().0.clone()
    }

    pub(super) fn status(&self, at: usize) -> SiteStatus {
        self.site(at).status()
    }

    pub(super) fn describe(&self) -> String {
        let describe = |side: &Side| match &*side.running.lock() {
            Some((handle, _)) => format!("{:?} {:?}\n", side.hub.role.borrow(), handle.status()),
            None => "ended\n".to_owned(),
        };
        self.sides.iter().map(describe).collect()
    }

    pub(super) async fn eventually(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !condition() {
            assert!(Instant::now() < deadline, "{what}: {}", self.describe());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a site leads, and returns its record.
    pub(super) async fn leads(&self, at: usize) -> Topology {
        let hub = &self.sides[at].hub;
        self.eventually(NAMES[at], || hub.leads().is_some()).await;
        hub.leads().unwrap()
    }

    pub(super) fn as_user(&self, at: usize, user: Credentials) -> Cluster {
        let config = RemoteConfig::of(self.sides[at].etcd.endpoints());
        Cluster::new(
            RemoteHome::connect(config, &self.tasks).unwrap(),
            Some(user),
        )
    }

    pub(super) async fn revision(&self, at: usize) -> Revision {
        revision(&self.sides[at].cluster).await
    }

    /// Waits until the other site has what `home` has now.
    pub(super) async fn wait_caught_up(&self, home: usize) {
        let at = self.revision(home).await;
        let caught_up = || self.site(1 - home).position() >= at;
        self.eventually("the other site has caught up", caught_up)
            .await;
    }

    /// Waits until the standby has caught up, and compares all keys and revisions.
    pub(super) async fn assert_parity(&self, home: usize) -> Revision {
        let other = 1 - home;
        let at = self.revision(home).await;
        let caught_up = || self.site(other).position() >= at;
        self.eventually("the other site has caught up", caught_up)
            .await;
        let (one, two) = (&self.sides[home].cluster, &self.sides[other].cluster);
        assert_eq!(records(one, at).await, records(two, at).await);
        let (ours, theirs) = (commits(one, at).await, commits(two, at).await);
        for (home, standby) in ours.iter().zip(&theirs) {
            assert_eq!(home, standby);
        }
        assert_eq!(ours.len(), theirs.len());
        at
    }

    pub(super) async fn write(&self, key: &str, value: &str) -> Revision {
        self.try_write(key, value).await.unwrap()
    }

    /// Writes through whichever hub accepts writes first.
    async fn try_write(&self, key: &str, value: &str) -> Result<Revision, CallError> {
        let deadline = Instant::now() + TIMEOUT;
        self.sides.iter().for_each(|side| side.hub.waits(true));
        let (side, _writing) = loop {
            let entered = self
                .sides
                .iter()
                .find_map(|side| Some((side, side.hub.enter()?)));
            if let Some(entered) = entered {
                break entered;
            }
            assert!(
                Instant::now() < deadline,
                "a write waits: {}",
                self.describe()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        };
        self.sides.iter().for_each(|side| side.hub.waits(false));
        try_put(&side.clients, key, value, LeaseId::NONE).await
    }

    pub(super) async fn switchover(&self, from: usize, to: usize) -> Progress {
        finish(self.site(from).switchover(NAMES[to], false, None))
            .await
            .1
    }

    pub(super) async fn stop(self) {
        let report = self.tasks.stop(TIMEOUT).await;
        assert!(report.is_clean(), "{report:?}");
    }
}

/// Shorthands for [`SiteHandle::start_move`].
pub(super) trait Moves {
    fn switchover(&self, to: &str, dry_run: bool, pause: Option<Duration>) -> Output;
    fn failover(&self, accept_loss: Option<AcceptedLoss>, dry_run: bool) -> Output;
}

type Output = mpsc::Receiver<Progress>;

impl Moves for SiteHandle {
    fn switchover(&self, to: &str, dry_run: bool, max_pause: Option<Duration>) -> Output {
        let request = MoveRequest::Switchover {
            to: to.to_owned(),
            max_pause,
            allow_direct_writes: false,
        };
        self.start_move(request, dry_run)
    }

    fn failover(&self, accept_loss: Option<AcceptedLoss>, dry_run: bool) -> Output {
        let force = false;
        self.start_move(MoveRequest::Failover { accept_loss, force }, dry_run)
    }
}

/// Also creates the direct client `app`, whose role starts with a leftover permission.
fn enable_auth(etcd: &Etcd) {
    for command in [
        "role add root",
        "user add root:secret",
        "user grant-role root root",
        "role add meridian-direct",
        "role grant-permission meridian-direct readwrite a z",
        "user add app:secret",
        "user grant-role app meridian-direct",
        "auth enable",
    ] {
        etcd.etcdctl(&Vec::from_iter(command.split(' '))).unwrap();
    }
}

/// Waits for a move to end, and returns its steps and its outcome.
pub(super) async fn finish(mut lines: mpsc::Receiver<Progress>) -> (Vec<String>, Progress) {
    let mut steps = Vec::new();
    loop {
        match timeout(TIMEOUT, lines.recv()).await.unwrap().unwrap() {
            Progress::Step(step) => steps.push(step.text),
            end @ (Progress::Done { .. } | Progress::Failed { .. }) => return (steps, end),
        }
    }
}

async fn side(
    user: Option<&Credentials>,
    region: &'static str,
    network: &Arc<Network>,
    tasks: &TaskGroup,
) -> Side {
    let etcd = Etcd::single(Release::newest().unwrap()).await.unwrap();
    let config = RemoteConfig {
        credentials: user.cloned(),
        ..RemoteConfig::of(etcd.endpoints())
    };
    let home = RemoteHome::connect(config, tasks).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = home.read_index(meridian_home::ReadIndex::Anonymous).await {
        assert!(Instant::now() < deadline, "{error}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if user.is_some() {
        enable_auth(&etcd);
    }
    let home: Arc<dyn Home> = home;
    let config = RemoteConfig::of(etcd.endpoints());
    let clients = RemoteHome::connect(config, tasks).unwrap();
    Side {
        clients: Cluster::new(clients, user.cloned()),
        cluster: Cluster::new(home.clone(), user.cloned()),
        hub: FakeHub::new(region, (home, user.cloned()), network.clone()),
        state: TempDir::new().unwrap(),
        running: Mutex::new(None),
        etcd,
    }
}

pub(super) async fn put(cluster: &Cluster, key: &str, value: &str, lease: LeaseId) -> Revision {
    try_put(cluster, key, value, lease).await.unwrap()
}

pub(super) async fn try_put(
    cluster: &Cluster,
    key: &str,
    value: &str,
    lease: LeaseId,
) -> Result<Revision, CallError> {
    let put = WriteOp::Put {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease,
    };
    Ok(cluster.transact(&[], &[put]).await?.header.revision)
}

pub(super) async fn revision(cluster: &Cluster) -> Revision {
    cluster.read_index().await.unwrap().revision
}

/// Everything but the guard, at one revision.
pub(super) async fn records(cluster: &Cluster, at: Revision) -> Vec<Record> {
    let read = RangeRead {
        at: Some(at),
        ..RangeRead::of(KeyRange::from_wire(b"\0", b"\0"))
    };
    let mut records = cluster.range(read).await.unwrap().records;
    records.retain(|record| record.key() != GUARD);
    records
}

/// Every commit from the first to `until`, without the guard.
pub(super) async fn commits(cluster: &Cluster, until: Revision) -> Vec<(Revision, Vec<Record>)> {
    let mut seen: Vec<Commit> = Vec::new();
    let mut stream = cluster.follow(Revision::new(2), None).await.unwrap();
    while seen.last().is_none_or(|last| last.revision < until) {
        let batch = timeout(TIMEOUT, stream.next()).await.unwrap();
        seen.extend(batch.unwrap().unwrap());
    }
    seen.retain(|commit| commit.revision <= until);
    let of_users = |commit: Commit| {
        let records = commit.records.iter().filter(|record| record.key() != GUARD);
        (commit.revision, records.cloned().collect())
    };
    seen.into_iter().map(of_users).collect()
}

/// The record in a cluster, and its revision.
pub(super) async fn record(cluster: &Cluster) -> (Topology, Revision) {
    let (_, record) = cluster.get(KEY).await.unwrap();
    let record = record.unwrap();
    let read = Topology::parse(record.fields().value).unwrap();
    (read, record.mod_revision())
}

/// Clients that write continuously and record the acknowledgements.
pub(super) struct Writers {
    stop: Arc<AtomicBool>,
    writes: Arc<AtomicU64>,
    acked: Arc<Mutex<Vec<(String, Revision)>>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Writers {
    pub(super) fn start(fixture: &Arc<Fixture>, count: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (writes, acked) = (Arc::new(AtomicU64::new(0)), Arc::new(Mutex::default()));
        let one = |_| {
            let (fixture, stop) = (fixture.clone(), stop.clone());
            let (writes, acked) = (writes.clone(), acked.clone());
            tokio::spawn(async move {
                while !stop.load(Ordering::Acquire) {
                    tokio::time::sleep(WRITE_INTERVAL).await;
                    let number = writes.fetch_add(1, Ordering::AcqRel);
                    let key = format!("k{:02}", number % 50);
                    let value = format!("v{number}");
                    // Nothing is guaranteed for a write that failed.
                    if let Ok(at) = fixture.try_write(&key, &value).await {
                        let acked: &Mutex<Vec<(String, Revision)>> = &acked;
                        acked.lock().push((format!("{key}={value}"), at));
                    }
                }
            })
        };
        let tasks = (0..count).map(one).collect();
        Self {
            stop,
            writes,
            acked,
            tasks,
        }
    }

    pub(super) fn acked(&self) -> usize {
        self.acked.lock().len()
    }

    /// Stops the clients, and checks that `cluster` has every acknowledged write at its revision.
    pub(super) async fn end(self, cluster: &Cluster) -> usize {
        self.stop.store(true, Ordering::Release);
        for task in self.tasks {
            task.await.unwrap();
        }
        assert!(self.writes.load(Ordering::Acquire) > 0);
        let at = revision(cluster).await;
        let written: std::collections::BTreeMap<Revision, Vec<Record>> =
            commits(cluster, at).await.into_iter().collect();
        let acked = std::mem::take(&mut *self.acked.lock());
        for (write, at) in &acked {
            let reported = written
                .get(at)
                .map(|records| records.iter().map(key_value).collect::<Vec<_>>());
            assert_eq!(reported, Some(vec![write.clone()]), "at revision {at}");
        }
        acked.len()
    }
}

fn key_value(record: &Record) -> String {
    let fields = record.fields();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    format!("{}={}", text(fields.key), text(fields.value))
}

pub(super) fn is_at(fixture: &Fixture, at: usize, stage: Stage) -> bool {
    fixture.status(at).stage == stage
}

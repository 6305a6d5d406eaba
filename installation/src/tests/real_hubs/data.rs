//! Adds real key-value data to the simulation's model of etcd, so that real hubs can run against it.
//!
//! The model tracks only members, quorums and abstract writes. Here each simulated cluster also gets an [`EmbeddedHome`], an
//! in-process store with etcd's API. Despite its name, that store backs every cluster: the home's, a standby's or the arbiter's.
//!
//! Whenever a store's in-memory disk has changed, the model gets one new write, and a copy of the disk is saved for that write.
//! When the model creates a cluster from an earlier write, as in a restore, the cluster's store starts from the saved copy.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream, stream::BoxStream};
use meridian_embedded::{EmbeddedHome, MemoryDisk};
use meridian_home::{
    Call, CallError, Home, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader, StreamCall,
    WatchError,
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_macros::async_trait;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use meridian_runtime::{TaskGroup, simulation::Process};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::bucket::FakeBucket;
use crate::{
    etcd::{Kind, api::PROBE_TIMEOUT},
    tests::state::{Env, State},
};

const LATENCY: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(in crate::tests) struct Data {
    /// The directory for the files that the hubs read and write themselves.
    pub(super) dir: tempfile::TempDir,
    /// One store serves as every bucket, because no two objects have the same name.
    pub(super) bucket: Arc<FakeBucket>,
    /// The embedded homes, by the index of their cluster.
    servers: BTreeMap<usize, Server>,
    /// The copies of the disks, by the index of their write.
    disks: BTreeMap<usize, MemoryDisk>,
    started: Instant,
}

struct Server {
    home: Arc<EmbeddedHome>,
    disk: MemoryDisk,
    /// The disk's index when the disk was last committed to the model's members.
    stored: usize,
}

impl Data {
    pub(in crate::tests) fn new() -> std::io::Result<Self> {
        Ok(Self {
            // Prefer a file system in memory. Virtual time stands still during each sync of a file, which takes much
            // longer on a disk.
            dir: tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?,
            bucket: Arc::new(FakeBucket::new()),
            servers: BTreeMap::new(),
            disks: BTreeMap::new(),
            started: Instant::now(),
        })
    }
}

impl State {
    pub(super) fn data(&mut self) -> &mut Data {
        self.data.as_mut().expect("the hubs are real")
    }

    /// Commits each cluster's new data as one write in the model, if the cluster has a quorum.
    pub(in crate::tests) fn store_data(&mut self) {
        let clusters: Vec<_> = self.data().servers.keys().copied().collect();
        for cluster in clusters {
            let has_quorum = !self.clusters[cluster].quorum.is_empty();
            let server = self.data().servers.get_mut(&cluster).unwrap();
            if has_quorum && server.stored != server.disk.index() {
                server.stored = server.disk.index();
                let disk = server.disk.restored();
                let revision = disk
                    .history()
                    .last()
                    .map_or(1, |change| change.revision.get());
                let head = self.append(Some(self.clusters[cluster].head), |write| {
                    write.revision = revision
                });
                self.data().disks.insert(head, disk);
                self.commit(cluster, head);
            }
        }
    }

    /// The embedded home of the cluster in whose quorum the member on `host` votes.
    fn server(&mut self, host: usize, kind: Kind) -> Option<Arc<EmbeddedHome>> {
        let cluster = self.voting(host, kind)?;
        let head = self.clusters[cluster].head;
        let Data { servers, disks, .. } = self.data();
        let server = servers.entry(cluster).or_insert_with(|| {
            let disk = disks
                .get(&head)
                .map_or_else(MemoryDisk::with_full_history, MemoryDisk::restored);
            // The embedded home gets its own process, so that it outlives the machine that has called it first.
            let process = Process::new(format!("cluster {cluster}"), [0; 4].into());
            let home =
                process.enter(|| EmbeddedHome::open(&disk, Vec::new(), &TaskGroup::root("etcd")));
            let stored = disk.index();
            Server { home, disk, stored }
        });
        Some(server.home.clone())
    }
}

/// A hub's connection to the member on `host`. Messages pass only while that member is part of a quorum.
#[derive(Clone)]
pub(super) struct Client {
    env: Env,
    host: usize,
    kind: Kind,
    /// The start time of the member process that this connection has last reached.
    connected: Arc<AtomicU64>,
}

impl Client {
    pub(super) fn new(env: &Env, host: usize, kind: Kind) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            host,
            kind,
            connected: Arc::default(),
        })
    }

    /// Waits until a message has passed. Returns the cluster, and a token that ends with the member.
    async fn transfer(&self) -> (Arc<EmbeddedHome>, CancellationToken) {
        sleep(LATENCY).await;
        loop {
            if let Some(reached) = self.reach() {
                return reached;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn reach(&self) -> Option<(Arc<EmbeddedHome>, CancellationToken)> {
        let mut state = self.env.lock().ok()?;
        state.update_clusters();
        // A response leaves only after the quorum has stored its write.
        state.store_data();
        state.reachable(self.env.host).find(|to| *to == self.host)?;
        let home = state.server(self.host, self.kind)?;
        let started = state.data().started;
        let member = state.member(self.host, self.kind)?;
        self.connected
            .store((member.started - started).as_millis() as u64, Relaxed);
        Some((home, member.ended.clone()))
    }

    /// Returns the result of `call`, and a token that ends with the connection.
    async fn call<T, F: Future<Output = T>>(
        &self,
        call: impl FnOnce(Arc<EmbeddedHome>) -> F,
    ) -> Result<(T, CancellationToken), CallError> {
        let connected = timeout(PROBE_TIMEOUT, self.transfer()).await;
        let (home, ended) = connected.map_err(|_| CallError::no_connection())?;
        let respond = async {
            let response = call(home).await;
            self.transfer().await;
            response
        };
        match timeout(PROBE_TIMEOUT, ended.run_until_cancelled(respond)).await {
            Ok(Some(response)) => Ok((response, ended)),
            Ok(None) | Err(_) => Err(CallError::connection_lost()),
        }
    }

    /// Passes the items of a stream through the connection.
    fn receive<T: Send + 'static, E: From<CallError> + Send + 'static>(
        &self,
        items: BoxStream<'static, Result<T, E>>,
        ended: CancellationToken,
    ) -> BoxStream<'static, Result<T, E>> {
        let next = |(client, mut items, ended): (
            Self,
            BoxStream<'static, _>,
            CancellationToken,
        )| async move {
            let receive = async {
                let item: Option<Result<T, E>> = items.next().await;
                client.transfer().await;
                item
            };
            let item = ended.run_until_cancelled(receive).await;
            let item = item.ok_or_else(CallError::connection_lost)?.transpose()?;
            Ok(item.map(|item| (item, (client, items, ended))))
        };
        stream::try_unfold((self.clone(), items, ended), next).boxed()
    }
}

#[async_trait]
impl Home for Client {
    fn describe(&self) -> meridian_home::HomeStatus {
        let state = self.env.state.lock();
        let endpoint = meridian_home::EndpointStatus {
            url: format!("https://{}", state.hosts[self.host].machine.host),
            version: None,
            revision: None,
            healthy: state.voting(self.host, self.kind).is_some(),
            last_error: None,
            warning: None,
        };
        meridian_home::HomeStatus {
            endpoints: vec![endpoint],
            ..Default::default()
        }
    }

    fn generation(&self) -> u64 {
        self.connections()
    }

    fn connections(&self) -> u64 {
        // Callers only need a number that changes when the member has restarted, so the member's start time serves as the count.
        self.connected.load(Relaxed)
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        self.call(|home| async move { home.unary(call).await })
            .await?
            .0
    }

    async fn stream(&self, mut call: StreamCall) -> Result<Replies, CallError> {
        let client = self.clone();
        let delay = move |request| {
            let client = client.clone();
            async move {
                client.transfer().await;
                request
            }
        };
        call.requests = call.requests.then(delay).boxed();
        let (replies, ended) = self
            .call(|home| async move { home.stream(call).await })
            .await?;
        Ok(Replies::new(self.receive(replies?.messages, ended)))
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.call(|home| async move { home.read_index(kind).await })
            .await?
            .0
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        let (changes, ended) = self
            .call(|home| async move { home.watch_range(range, from).await })
            .await?;
        Ok(self.receive(changes?, ended))
    }
}

#[async_trait]
impl Log for Client {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.call(|home| async move { home.snapshot().await })
            .await?
            .0
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        let (commits, ended) = self
            .call(|home| async move { home.follow(from, None).await })
            .await?;
        Ok(self.receive(commits?, ended))
    }
}

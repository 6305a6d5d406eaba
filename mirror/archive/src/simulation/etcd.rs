//! The embedded home with users and failovers, and a model of what it has contained.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::StreamExt;
use meridian_embedded::{EmbeddedHome, MemoryDisk};
use meridian_etcd_api::{Method, etcdserverpb::AuthStatusResponse};
use meridian_history::{NOW, Stamp, Stamps};
use meridian_home::{
    Call, CallError, Home, ReadIndex, Replies, Reply, ResponseHeader, StreamCall,
    cluster::{AuthVersion, Cluster, Users, WriteOp},
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_macros::async_trait;
use meridian_revlog::{
    Commits, Epoch, Log, LogError, LogSnapshot, Position,
    topology::{self, Topology},
};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use prost::Message;

use super::{time_of, true_ms};

/// Longer than any run.
const TTL_S: i64 = 100_000_000;

/// The value and the mod revision of each key.
pub(super) type Keys = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

#[derive(Clone, Default)]
pub(super) struct Model {
    /// When each revision was made, and its keys.
    pub(super) revisions: BTreeMap<i64, (u64, Keys)>,
    pub(super) leases: Vec<(LeaseId, i64)>,
    pub(super) users: Users,
    pub(super) installation: Arc<str>,
    pub(super) position: Position,
}

pub(super) struct Etcd {
    disk: MemoryDisk,
    server: Mutex<(Arc<EmbeddedHome>, TaskGroup)>,
    topology: Mutex<Topology>,
    pub(super) model: Mutex<Model>,
}

impl Etcd {
    pub(super) async fn start() -> Arc<Self> {
        let disk = MemoryDisk::with_full_history();
        let tasks = TaskGroup::root("etcd");
        let sites =
            BTreeMap::from(["eu", "us"].map(|site| (site.to_owned(), vec![format!("{site}:1")])));
        let this = Arc::new(Self {
            server: Mutex::new((EmbeddedHome::open(&disk, Vec::new(), &tasks), tasks)),
            disk,
            topology: Mutex::new(Topology::first("us", Revision::new(2), 1, sites)),
            model: Mutex::default(),
        });
        this.write_topology().await;
        this.change_all_but_keys().await;
        this
    }

    fn home(&self) -> Arc<EmbeddedHome> {
        self.server.lock().0.clone()
    }

    pub(super) fn cluster(&self) -> Cluster {
        Cluster::new(self.home(), None)
    }

    pub(super) fn revision(&self) -> i64 {
        self.model.lock().position.revision.get()
    }

    pub(super) fn users(&self) -> (AuthVersion, Option<Users>) {
        let users = self.model.lock().users.clone();
        let version = AuthVersion {
            cluster_id: 0,
            revision: 1 + users.passwords.len() as u64,
            enabled: false,
        };
        (version, Some(users))
    }

    pub(super) async fn write(&self) {
        let value = if fastrand::u8(..4) > 0 {
            Some(fastrand::u64(..).to_be_bytes().to_vec())
        } else {
            None
        };
        self.set(vec![b'k', fastrand::u8(..6)], value).await;
    }

    async fn set(&self, key: Vec<u8>, value: Option<Vec<u8>>) {
        let operation = match value.clone() {
            Some(value) => WriteOp::Put {
                key: key.clone().into(),
                value: value.into(),
                lease: LeaseId::NONE,
            },
            None => WriteOp::Delete {
                key: key.clone().into(),
            },
        };
        let revision = self
            .cluster()
            .transact(&[], &[operation])
            .await
            .unwrap()
            .header
            .revision;
        let mut model = self.model.lock();
        let (_, mut keys) = model
            .revisions
            .values()
            .next_back()
            .cloned()
            .unwrap_or_default();
        match value {
            Some(value) => keys.insert(key, (value, revision.get())),
            None => keys.remove(&key),
        };
        model
            .revisions
            .entry(revision.get())
            .or_insert((true_ms(), keys));
        model.position = Position {
            epoch: self.topology.lock().epoch,
            revision,
        };
    }

    async fn write_topology(&self) {
        let value = self.topology.lock().to_bytes();
        self.set(topology::KEY.to_vec(), Some(value)).await;
    }

    pub(super) async fn change_all_but_keys(&self) {
        let lease = LeaseId::new(fastrand::i64(1_000..1 << 40));
        self.cluster().lease_grant(lease, TTL_S).await.unwrap();
        let ended = {
            let mut model = self.model.lock();
            model
                .users
                .passwords
                .insert(lease.get().to_string(), "hash".to_owned());
            model.installation = format!("secret {}", lease.get()).into();
            model.leases.push((lease, TTL_S));
            model.leases.sort();
            if model.leases.len() > 2 {
                Some(model.leases.remove(1))
            } else {
                None
            }
        };
        if let Some((id, _)) = ended {
            self.cluster().lease_revoke(id).await.unwrap();
        }
    }

    /// Runs `writes`, and then loses them in a failover.
    pub(super) async fn lose(&self, writes: impl Future<Output = ()>) {
        let index = self.disk.index();
        let model = self.model.lock().clone();
        writes.await;
        self.server.lock().1.token().cancel();
        self.disk.roll_back(index);
        let tasks = TaskGroup::root("etcd");
        *self.server.lock() = (EmbeddedHome::open(&self.disk, Vec::new(), &tasks), tasks);
        let next = self
            .topology
            .lock()
            .successor("eu", model.position.revision.next(), true);
        *self.topology.lock() = next;
        *self.model.lock() = model;
        self.write_topology().await;
    }
}

#[async_trait]
impl Home for Etcd {
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        if call.method != Method::AuthStatus {
            return self.home().unary(call).await;
        }
        let status = AuthStatusResponse {
            auth_revision: 1 + self.model.lock().users.passwords.len() as u64,
            ..Default::default()
        };
        Ok(Reply {
            metadata: Default::default(),
            message: status.encode_to_vec().into(),
        })
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.home().stream(call).await
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.home().read_index(kind).await
    }
}

#[async_trait]
impl Log for Etcd {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.home().snapshot().await
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let current = self.topology.lock().clone();
        if let Some((epoch, base)) = current
            .bases()
            .find(|(later, base)| Some(*later) > epoch && *base < from)
        {
            return Err(LogError::Diverged { epoch, base });
        }
        let stopped = self.server.lock().1.token().cancelled_owned();
        Ok(self
            .home()
            .follow(from, None)
            .await?
            .take_until(stopped)
            .boxed())
    }
}

/// A hub that knows the ages of the last minute's revisions.
#[async_trait]
impl Stamps for Etcd {
    async fn stamps(&self, revisions: &[Revision]) -> Vec<Stamp> {
        let model = self.model.lock();
        let time = |revision: Revision| {
            let age = if revision == NOW {
                0
            } else {
                true_ms() - model.revisions.get(&revision.get())?.0
            };
            let is_recent = age < 60_000;
            is_recent.then(|| time_of("hub").as_millis() as u64 - age)
        };
        revisions
            .iter()
            .map(|revision| Stamp {
                time_ms: time(*revision),
                author: None,
                write: None,
            })
            .collect()
    }
}

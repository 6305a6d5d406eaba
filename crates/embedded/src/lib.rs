//! A single durable etcd-compatible node inside this process, for `meridian dev`. It is not replicated.
//!
//! One writer evaluates changes, syncs them to disk and only then makes them visible and acknowledges them.

mod disk;
mod election;
mod hash;
mod history;
mod kv;
mod lease;
mod maintenance;
mod node;
mod services;
#[cfg(feature = "simulation")]
pub mod simulation;
mod state;
#[cfg(test)]
mod tests;
mod watch;
mod writer;

use std::{path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
pub use disk::OpenError;
use meridian_etcd_api::EtcdError;
use meridian_home::{
    Call, CallError, EndpointStatus, Home, HomeStatus, Outcome, RangeChanges, ReadIndex, Replies,
    Reply, ResponseHeader, StreamCall, WatchError,
};
use meridian_keyspace::{
    HistoryLimits, KeyRange, Keyspace, LeaseId, Revision, SharedKeyspace, lease::Leases,
};
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use meridian_runtime::TaskGroup;
use tokio::sync::Semaphore;
use tonic::metadata::MetadataMap;

use self::{
    disk::{Disk, Recovered},
    node::{Node, QUEUE_BYTES},
    state::{CommittedState, PendingState},
    writer::Storage,
};

/// Settings of an [`EmbeddedHome`].
#[derive(Clone, Debug)]
pub struct EmbeddedConfig {
    /// The data directory. It is created if necessary.
    pub dir: PathBuf,
    /// The name of its one member.
    pub name: String,
    /// The URLs for the member list.
    pub client_urls: Vec<String>,
}

/// One durable node for development.
pub struct EmbeddedHome {
    node: Arc<Node>,
    dir: PathBuf,
}

impl EmbeddedHome {
    /// Loads the data directory, which blocks, and starts the writer. Leases get their full TTL again.
    pub fn open(config: EmbeddedConfig, tasks: &TaskGroup) -> Result<Arc<Self>, OpenError> {
        let Recovered {
            disk,
            identity,
            index,
            leases,
        } = Disk::open(&config.dir)?;
        let keyspaces = load(&disk)
            .map_err(|error| OpenError::Storage(disk::file_in(&config.dir), error.into()))?;
        tracing::info!(
            dir = %config.dir.display(),
            revision = %keyspaces[0].revision(),
            keys = keyspaces[0].len(),
            "embedded home started; it is NOT replicated and only for development"
        );
        let state = InitialState {
            identity,
            index,
            keyspaces,
            leases,
            compacted: disk.compacted,
        };
        Ok(start(config, state, Storage::File(disk), tasks))
    }
}

#[async_trait]
impl Home for EmbeddedHome {
    fn describe(&self) -> HomeStatus {
        let stopped = self.node.jobs.is_closed();
        HomeStatus {
            kind: "embedded".to_owned(),
            replicated: false,
            version: Some(maintenance::COMPATIBLE_VERSION.to_owned()),
            endpoints: vec![EndpointStatus {
                url: format!("embedded:{}", self.dir.display()),
                version: Some(maintenance::COMPATIBLE_VERSION.to_owned()),
                revision: None,
                healthy: !stopped,
                last_error: stopped.then(|| "the embedded home has stopped".to_owned()),
                warning: Some("not replicated: for development only".to_owned()),
            }],
        }
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        call.check_sendable()?;
        let response = services::unary(&self.node, call.method, call.message);
        let message = match call.deadline {
            Some(deadline) => {
                let response = tokio::time::timeout_at(deadline, response).await;
                response.map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))??
            }
            None => response.await?,
        };
        Ok(Reply {
            metadata: MetadataMap::new(),
            message,
        })
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        services::stream(&self.node, call).await
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        if self.node.jobs.is_closed() {
            return Err(EtcdError::STOPPED.into());
        }
        Ok(self.node.committed.header())
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        history::watch_range(&self.node.committed, range, from)
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        Ok(false)
    }
}

#[async_trait]
impl Log for EmbeddedHome {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        history::snapshot(&self.node.committed)
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        history::follow(&self.node.committed, from)
    }
}

struct InitialState {
    identity: ResponseHeader,
    index: u64,
    /// One for the writer and one for readers.
    keyspaces: [Keyspace; 2],
    /// Lease ids with their TTLs in seconds.
    leases: Vec<(i64, i64)>,
    compacted: i64,
}

fn start(
    config: EmbeddedConfig,
    state: InitialState,
    storage: Storage,
    tasks: &TaskGroup,
) -> Arc<EmbeddedHome> {
    let [pending, keyspace] = state.keyspaces;
    let leases = recover_leases(&state.leases, &keyspace);
    let pending = PendingState::new(pending, leases.clone(), state.compacted);
    let committed = Arc::new(CommittedState::new(
        state.identity,
        Arc::new(SharedKeyspace::new(keyspace)),
        leases,
        state.index,
    ));
    let node = Arc::new(Node {
        name: config.name,
        client_urls: config.client_urls,
        jobs: writer::start(pending, storage, Arc::clone(&committed), tasks),
        committed,
        tasks: tasks.clone(),
        queue_bytes: Arc::new(Semaphore::new(QUEUE_BYTES)),
    });
    tasks.spawn_permanent("lease expiry", lease::expire_leases(Arc::clone(&node)));
    Arc::new(EmbeddedHome {
        node,
        dir: config.dir,
    })
}

/// Loads the keyspace twice, for the writer and for readers. The two share their records.
fn load(disk: &Disk) -> Result<[Keyspace; 2], redb::Error> {
    let mut records = Vec::new();
    disk.base_records(&mut |_, record| records.push(record))?;
    let restore =
        |records| Keyspace::restore(HistoryLimits::UNLIMITED, Revision::new(disk.base), records);
    let mut keyspaces = [records.clone(), records].map(restore);
    let mut gap = None;
    disk.log_commits(&mut |commit| {
        keyspaces
            .iter_mut()
            .for_each(|keyspace| gap = gap.or(keyspace.apply(commit.clone()).err()));
    })?;
    for keyspace in &mut keyspaces {
        keyspace.compact(Revision::new(disk.compacted));
    }
    gap.map_or(Ok(keyspaces), |gap| {
        Err(redb::Error::Corrupted(gap.to_string()))
    })
}

fn recover_leases(granted: &[(i64, i64)], keyspace: &Keyspace) -> Leases {
    let mut leases = Leases::new();
    for (id, ttl_secs) in granted {
        let granted = leases.grant(LeaseId::new(*id), *ttl_secs, Duration::ZERO);
        granted.expect("a table has each id once");
    }
    let all = meridian_keyspace::RangeQuery::of(meridian_keyspace::KeySpan::ALL);
    let read = keyspace.range(&all, &mut |record| {
        let fields = record.fields();
        if leases.exists(fields.lease) {
            state::attach(&mut leases, fields.key, fields.lease);
        }
    });
    read.expect("the current revision can be read");
    leases
}

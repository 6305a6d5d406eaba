//! A single etcd-compatible node in the memory of this process, for `meridian dev` and for tests. It is not replicated.

mod disk;
mod election;
mod hash;
mod history;
mod kv;
mod lease;
mod maintenance;
mod node;
mod services;
mod state;
#[cfg(test)]
mod tests;
mod watch;
mod writer;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

pub use disk::MemoryDisk;
use meridian_etcd_api::EtcdError;
use meridian_home::{
    Call, CallError, EndpointStatus, Home, HomeStatus, Outcome, RangeChanges, ReadIndex, Replies,
    Reply, ResponseHeader, StreamCall, WatchError,
};
use meridian_keyspace::{KeyRange, Keyspace, LeaseId, Revision, SharedKeyspace, lease::Leases};
use meridian_macros::async_trait;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use meridian_runtime::TaskGroup;
use tokio::sync::Semaphore;
use tonic::metadata::MetadataMap;

use self::{
    node::{Node, QUEUE_BYTES},
    state::{CommittedState, PendingState},
};

/// One node for development.
pub struct EmbeddedHome {
    node: Arc<Node>,
}

impl EmbeddedHome {
    /// Starts a home without data.
    pub fn start(tasks: &TaskGroup) -> Arc<Self> {
        Self::open(&MemoryDisk::default(), Vec::new(), tasks)
    }

    /// Starts a home on `disk`, whose previous home must have stopped. Leases get their full TTL again. The member list
    /// shows `client_urls`.
    pub fn open(disk: &MemoryDisk, client_urls: Vec<String>, tasks: &TaskGroup) -> Arc<Self> {
        let mut contents = disk.lock();
        let identity = &mut contents.identity;
        if identity.cluster_id == 0 {
            identity.cluster_id = fastrand::u64(1..);
            identity.member_id = fastrand::u64(1..);
        }
        identity.raft_term += 1;
        // The writer and the readers each have a keyspace. The two share their records.
        let keyspace = contents.keyspace();
        let leases = recover_leases(contents.leases(), &keyspace);
        let pending = PendingState::new(contents.keyspace(), leases.clone(), contents.compacted());
        let keyspace = Arc::new(SharedKeyspace::new(keyspace));
        let committed = Arc::new(CommittedState::new(contents.identity, keyspace, leases));
        drop(contents);
        let node = Arc::new(Node {
            client_urls,
            disk: disk.clone(),
            jobs: writer::start(pending, disk.clone(), Arc::clone(&committed), tasks),
            committed,
            tasks: tasks.clone(),
            queue_bytes: Arc::new(Semaphore::new(QUEUE_BYTES)),
        });
        tasks.spawn_permanent("lease expiry", lease::expire_leases(Arc::clone(&node)));
        Arc::new(Self { node })
    }
}

#[async_trait]
impl Home for EmbeddedHome {
    fn describe(&self) -> HomeStatus {
        let stopped = self.node.jobs.is_closed();
        HomeStatus {
            kind: "embedded".to_owned(),
            replicated: false,
            alarms: Vec::new(),
            version: Some(maintenance::COMPATIBLE_VERSION.to_owned()),
            endpoints: vec![EndpointStatus {
                url: "embedded".to_owned(),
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

fn recover_leases(granted: BTreeMap<LeaseId, i64>, keyspace: &Keyspace) -> Leases {
    let mut leases = Leases::new();
    for (id, ttl_secs) in granted {
        let granted = leases.grant(id, ttl_secs, Duration::ZERO);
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

//! Test data for the log, and a fake cluster that serves it.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream};
use meridian_home::{Call, CallError, Home, ReadIndex, Replies, Reply, ResponseHeader, StreamCall};
use meridian_keyspace::{
    Commit, HistoryLimits, Keyspace, Record, Revision, SharedKeyspace, record::Fields,
};
use meridian_macros::async_trait;
use meridian_revlog::{
    Batch, Commits, Encoder, EncoderConfig, Epoch, GroupId, Log, LogError, LogSnapshot, Position,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::{sync::watch, time::sleep};
use tonic::metadata::MetadataMap;

use crate::{relay::unavailable, replica::ReplicaSource};

pub(crate) fn rev(number: i64) -> Revision {
    Revision::new(number)
}

pub(crate) fn at(revision: i64) -> Position {
    Position {
        epoch: Epoch::ZERO,
        revision: rev(revision),
    }
}

/// A commit that creates a new key.
pub(crate) fn commit(revision: i64) -> Commit {
    commit_of(revision, b"a value of some length, much like others")
}

pub(crate) fn commit_of(revision: i64, value: &[u8]) -> Commit {
    put_commit(revision, format!("key/{revision:06}").as_bytes(), value)
}

fn put_commit(revision: i64, key: &[u8], value: &[u8]) -> Commit {
    let record = Record::new(Fields {
        key,
        value,
        create_revision: rev(revision),
        mod_revision: rev(revision),
        version: 1,
        ..Fields::default()
    });
    Commit {
        revision: rev(revision),
        records: vec![record],
    }
}

pub(crate) fn commits(revisions: RangeInclusive<i64>) -> Vec<Commit> {
    revisions.map(commit).collect()
}

pub(crate) fn numbers(commits: &[Commit]) -> Vec<i64> {
    commits.iter().map(|commit| commit.revision.get()).collect()
}

pub(crate) fn encoder(first_group: u64, group_raw_bytes: usize) -> Encoder {
    let config = EncoderConfig {
        group_raw_bytes,
        ..EncoderConfig::new(Epoch::ZERO)
    };
    Encoder::new(config, GroupId::new(first_group))
}

/// Encodes one batch per commit.
pub(crate) fn batches(encoder: &mut Encoder, revisions: RangeInclusive<i64>) -> Vec<Batch> {
    let commits = commits(revisions);
    commits
        .chunks(1)
        .map(|commit| encoder.encode(commit))
        .collect()
}

/// Returns a replica that started empty and has applied these revisions.
pub(crate) fn replica(
    limits: HistoryLimits,
    revisions: RangeInclusive<i64>,
) -> Arc<SharedKeyspace> {
    let base = rev(*revisions.start()).previous();
    let keyspace = SharedKeyspace::new(Keyspace::restore(limits, base, []));
    for commit in commits(revisions) {
        keyspace.apply(commit).unwrap();
    }
    Arc::new(keyspace)
}

#[derive(Default)]
pub(crate) struct FixedReplica(pub(crate) parking_lot::Mutex<Option<Arc<SharedKeyspace>>>);

impl FixedReplica {
    pub(crate) fn new(replica: &Arc<SharedKeyspace>) -> Arc<Self> {
        Arc::new(Self(parking_lot::Mutex::new(Some(Arc::clone(replica)))))
    }
}

impl ReplicaSource for FixedReplica {
    fn epoch(&self) -> Option<meridian_revlog::Epoch> {
        None
    }

    fn last_write(&self) -> Option<meridian_keyspace::Fingerprint> {
        None
    }

    fn discard(&self) {}

    fn replica(&self) -> Option<Arc<SharedKeyspace>> {
        self.0.lock().clone()
    }
}

/// A fault that affects one opening of the log.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    Gap(i64),
    Duplicates,
    FailsAfter(i64),
    EndsAfter(i64),
    /// The stream opens but delivers nothing.
    Silent,
    /// The stream never opens.
    Hangs,
}

/// An in-memory cluster. Every unary call writes the key that is its message.
#[derive(Default)]
pub(crate) struct FakeCluster {
    state: watch::Sender<ClusterState>,
    faults: Mutex<VecDeque<Fault>>,
    /// How often the log was opened.
    pub(crate) opened: AtomicUsize,
    /// A call to a standby fails the test.
    pub(crate) is_standby: AtomicBool,
}

#[derive(Default)]
struct ClusterState {
    id: u64,
    commits: BTreeMap<i64, Commit>,
    head: i64,
    compacted: i64,
}

/// The part of etcd's `PutResponse` that tests need.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct PutResponse {
    #[prost(message, required, tag = "1")]
    pub(crate) header: PutHeader,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct PutHeader {
    #[prost(uint64, tag = "1")]
    pub(crate) cluster_id: u64,
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
}

impl FakeCluster {
    /// Returns an empty cluster that is compacted up to `head`.
    pub(crate) fn new(id: u64, head: i64) -> Arc<Self> {
        let cluster = Arc::<Self>::default();
        cluster.replace(id, head);
        cluster
    }

    pub(crate) fn replace(&self, id: u64, head: i64) {
        self.state.send_replace(ClusterState {
            id,
            commits: BTreeMap::new(),
            head,
            compacted: head,
        });
    }

    pub(crate) fn faults(&self, faults: impl IntoIterator<Item = Fault>) {
        self.faults.lock().extend(faults);
    }

    /// Appends the commit that `build` returns for the next revision.
    pub(crate) fn append(&self, build: impl FnOnce(i64) -> Commit) -> i64 {
        let mut revision = 0;
        self.state.send_modify(|state| {
            state.head += 1;
            revision = state.head;
            state.commits.insert(revision, build(revision));
        });
        revision
    }

    pub(crate) fn write(&self, count: i64) {
        for _ in 0..count {
            self.append(commit);
        }
    }

    pub(crate) fn put(&self, key: &[u8]) -> i64 {
        self.append(|revision| put_commit(revision, key, b"value"))
    }

    pub(crate) fn compact(&self, revision: i64) {
        self.state.send_modify(|state| state.compacted = revision);
    }
}

#[async_trait]
impl Home for FakeCluster {
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        assert!(
            !self.is_standby.load(Ordering::SeqCst),
            "a write reached a standby"
        );
        let revision = self.put(&call.message);
        // Simulated latency, so that writes are in flight when a switchover starts.
        sleep(Duration::from_millis(2)).await;
        let header = PutHeader {
            cluster_id: self.state.borrow().id,
            revision,
        };
        Ok(Reply {
            metadata: MetadataMap::new(),
            message: PutResponse { header }.encode_to_vec().into(),
        })
    }

    async fn stream(&self, _: StreamCall) -> Result<Replies, CallError> {
        Err(CallError::no_connection())
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        let state = self.state.borrow();
        Ok(ResponseHeader {
            cluster_id: state.id,
            member_id: 1,
            raft_term: 1,
            revision: rev(state.head),
        })
    }
}

#[async_trait]
impl Log for FakeCluster {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let state = self.state.borrow();
        let records = state.commits.values().map(|commit| &commit.records[0]);
        let by_key: BTreeMap<_, _> = records
            .map(|record| (record.key(), record.clone()))
            .collect();
        Ok(LogSnapshot {
            provenance: None,
            revision: rev(state.head),
            keys_total: by_key.len() as u64,
            pages: stream::iter([Ok(by_key.into_values().collect())]).boxed(),
        })
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        self.opened.fetch_add(1, Ordering::SeqCst);
        let fault = self.faults.lock().pop_front();
        let compacted = rev(self.state.borrow().compacted);
        match fault {
            Some(Fault::Hangs) => return std::future::pending().await,
            Some(Fault::Silent) => return Ok(stream::pending().boxed()),
            _ if from <= compacted => return Err(LogError::Compacted { compacted }),
            _ => {}
        }
        let start = (self.state.subscribe(), from.get());
        let commits = stream::try_unfold(start, move |(mut changes, next)| async move {
            let last = match fault {
                Some(Fault::FailsAfter(last)) if next > last => {
                    return Err(unavailable("connection lost"));
                }
                Some(Fault::EndsAfter(last)) if next > last => return Ok(None),
                Some(Fault::FailsAfter(last) | Fault::EndsAfter(last)) => last,
                _ => i64::MAX,
            };
            let state = changes
                .wait_for(|state| state.head >= next)
                .await
                .map_err(unavailable)?;
            let first = next - i64::from(fault == Some(Fault::Duplicates));
            let last = last.min(state.head);
            let commits = state
                .commits
                .range(first..=last)
                .filter(|(n, _)| fault != Some(Fault::Gap(**n)));
            let commits = commits.map(|(_, commit)| commit.clone()).collect();
            drop(state);
            Ok(Some((commits, (changes, last + 1))))
        });
        Ok(commits.boxed())
    }
}

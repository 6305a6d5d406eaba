//! A fake home: a real keyspace that tests write to directly, with switchable faults.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream};
use meridian_home::{
    Call, CallError, EtcdError, Home, HomeStatus, Method, Outcome, RangeChanges, RangeProgress,
    ReadIndex, Replies, Reply, ResponseHeader, StreamCall, VirtualCluster, WatchError,
    keepalive::{self, Renewal},
};
use meridian_keyspace::{
    Change, Commit, HistoryLimits, KeyRange, Keyspace, Record, Revision, SharedKeyspace,
    record::Fields,
};
use meridian_macros::async_trait;
use meridian_revlog::{
    Commits, Epoch, Log, LogError, LogSnapshot,
    topology::{KEY, Topology},
};
use meridian_runtime::TaskGroup;
use tokio::sync::watch;
use tonic::{Code, metadata::MetadataMap};

use crate::{DerivedState, Engine, EngineConfig, Mode};

pub(crate) struct ScriptedHome {
    pub(crate) keyspace: SharedKeyspace,
    revision: watch::Sender<i64>,
    up: watch::Sender<bool>,
    pub(crate) auth: AtomicBool,
    /// `auth_enabled` returns false, like a lagging member.
    pub(crate) auth_hidden: AtomicBool,
    pub(crate) leaderless: AtomicBool,
    pub(crate) login_refused: AtomicBool,
    pub(crate) cluster_id: AtomicU64,
    pub(crate) probes: AtomicU64,
    pub(crate) streams: AtomicU64,
    pub(crate) renewals: AtomicU64,
    /// The number of logs opened. The first `logs_stalled` of them deliver nothing.
    pub(crate) logs: AtomicU64,
    pub(crate) logs_stalled: AtomicU64,
    /// The number of remote watches opened, and whether they end at once.
    pub(crate) remote_watches: AtomicU64,
    pub(crate) remote_watches_end: AtomicBool,
    pub(crate) probe_delay: Duration,
    /// Commits to leave out of the log once, to make a gap.
    pub(crate) skip_once: AtomicU64,
}

impl ScriptedHome {
    pub(crate) fn new() -> Arc<Self> {
        Self::slow(Duration::ZERO)
    }

    pub(crate) fn slow(probe_delay: Duration) -> Arc<Self> {
        let keyspace = SharedKeyspace::new(Keyspace::new(HistoryLimits::UNLIMITED));
        let revision = watch::Sender::new(keyspace.revision().get());
        Arc::new(Self {
            keyspace,
            revision,
            up: watch::Sender::new(true),
            auth: AtomicBool::new(false),
            auth_hidden: AtomicBool::new(false),
            leaderless: AtomicBool::new(false),
            login_refused: AtomicBool::new(false),
            cluster_id: AtomicU64::new(7),
            probes: AtomicU64::new(0),
            streams: AtomicU64::new(0),
            renewals: AtomicU64::new(0),
            logs: AtomicU64::new(0),
            logs_stalled: AtomicU64::new(0),
            remote_watches: AtomicU64::new(0),
            remote_watches_end: AtomicBool::new(false),
            probe_delay,
            skip_once: AtomicU64::new(0),
        })
    }

    /// Commits one revision that puts these keys with these values; an empty value deletes.
    pub(crate) fn commit(&self, writes: &[(&str, &str)]) -> Revision {
        let revision = self.keyspace.revision().next();
        let records = writes
            .iter()
            .map(|(key, value)| {
                if value.is_empty() {
                    Record::tombstone(key.as_bytes(), revision)
                } else {
                    self.next_record(key.as_bytes(), value.as_bytes(), revision)
                }
            })
            .collect();
        self.keyspace.apply(Commit { revision, records }).unwrap();
        self.revision.send_replace(revision.get());
        revision
    }

    fn next_record(&self, key: &[u8], value: &[u8], revision: Revision) -> Record {
        self.keyspace.read(|k| {
            let old = k.get(key).map(|record| record.fields());
            Record::new(Fields {
                key,
                value,
                create_revision: old.map_or(revision, |f| f.create_revision),
                mod_revision: revision,
                version: old.map_or(1, |f| f.version + 1),
                ..Fields::default()
            })
        })
    }

    pub(crate) fn set_up(&self, up: bool) {
        self.up.send_replace(up);
    }

    /// Becomes another cluster, empty and at revision 1.
    pub(crate) fn replace(&self) {
        self.keyspace
            .write(|k| *k = Keyspace::new(HistoryLimits::UNLIMITED));
        self.revision.send_replace(1);
        self.cluster_id.fetch_add(1, Ordering::SeqCst);
    }

    /// Loses all revisions after `to`, and commits the topology record of `epoch`.
    pub(crate) fn fail_over(&self, epoch: u64, to: Revision) -> Revision {
        self.keyspace.rewind(to).unwrap();
        self.commit_record(epoch)
    }

    /// Commits a topology record as the first revision of a new epoch.
    pub(crate) fn commit_record(&self, epoch: u64) -> Revision {
        let base = self.keyspace.revision().next();
        let record = match self.topology() {
            Some(before) => before.successor("ap", base, false),
            None => Topology::first("eu", base, 1, BTreeMap::new()),
        };
        assert_eq!(
            record.epoch,
            Epoch::new(epoch),
            "epochs are counted from one record to the next"
        );
        let record = String::from_utf8(record.to_bytes()).expect("a record is JSON");
        let key = std::str::from_utf8(KEY).expect("its key is text");
        self.commit(&[(key, &record)])
    }

    fn topology(&self) -> Option<Topology> {
        self.keyspace
            .read(|k| Topology::parse(k.get(KEY)?.fields().value).ok())
    }

    fn check_up(&self) -> Result<(), CallError> {
        if *self.up.borrow() {
            Ok(())
        } else {
            Err(down())
        }
    }

    fn check_leader(&self) -> Result<(), CallError> {
        if self.leaderless.load(Ordering::SeqCst) {
            return Err(CallError::rejected(EtcdError::NO_LEADER.into()));
        }
        Ok(())
    }

    fn header(&self) -> ResponseHeader {
        let revision = self.keyspace.revision();
        let epoch = self.topology().map_or(Epoch::ZERO, |record| record.epoch);
        VirtualCluster { id: 0, epoch }.rewrite_header(ResponseHeader {
            cluster_id: self.cluster_id.load(Ordering::SeqCst),
            member_id: 9,
            raft_term: 3,
            revision,
        })
    }

    /// Waits for changes from `from` on.
    async fn changes(self: &Arc<Self>, from: Revision) -> Result<Vec<Arc<Change>>, WatchError> {
        let mut revision = self.revision.subscribe();
        let mut up = self.up.subscribe();
        tokio::select! {
            _ = revision.wait_for(|now| *now >= from.get()) => {}
            _ = up.wait_for(|up| !*up) => {}
        }
        self.check_up()?;
        self.keyspace.read(|k| {
            if from < k.compacted() {
                return Err(WatchError::Compacted {
                    compacted: k.compacted(),
                });
            }
            Ok(k.changes(from).take(100).cloned().collect())
        })
    }
}

/// Encodes a response header. The cluster id and the revision must be below 128.
fn header(header: ResponseHeader) -> Vec<u8> {
    let id = header.cluster_id as u8;
    let revision = header.revision.get() as u8;
    vec![0x0a, 4, 0x08, id, 0x18, revision]
}

fn down() -> CallError {
    CallError::new(
        Code::Unavailable,
        "there is no connection available",
        Outcome::NotSent,
    )
}

/// Implements the traits on an `Arc`, which streams can keep.
pub(crate) struct Handle(pub(crate) Arc<ScriptedHome>);

#[async_trait]
impl Home for Handle {
    fn describe(&self) -> HomeStatus {
        HomeStatus {
            kind: "scripted".to_owned(),
            ..HomeStatus::default()
        }
    }

    /// Supports only logins, and read-index probes with a token.
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        self.0.check_up()?;
        let refused = |code, text| CallError::new(code, text, Outcome::Rejected);
        let message = match call.method {
            Method::AuthAuthenticate if self.0.login_refused.load(Ordering::SeqCst) => {
                let text = "etcdserver: authentication failed, invalid user ID or password";
                return Err(refused(Code::InvalidArgument, text));
            }
            // A token: field 2.
            Method::AuthAuthenticate => b"\x12\x01t".to_vec(),
            Method::KvRange if self.0.login_refused.load(Ordering::SeqCst) => {
                let text = "etcdserver: invalid auth token";
                return Err(refused(Code::Unauthenticated, text));
            }
            Method::KvRange | Method::KvTxn if call.metadata.contains_key("token") => {
                header(self.0.header())
            }
            _ => return Err(down()),
        };
        Ok(Reply {
            metadata: MetadataMap::new(),
            message: message.into(),
        })
    }

    /// Supports only keepalives. The TTL of a lease is its id.
    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.0.check_up()?;
        self.0.streams.fetch_add(1, Ordering::SeqCst);
        let home = Arc::clone(&self.0);
        let messages = call.requests.map(move |request| {
            home.check_up()?;
            home.renewals.fetch_add(1, Ordering::SeqCst);
            let lease = keepalive::decode_request(&request)?;
            let header = ResponseHeader {
                cluster_id: 7,
                ..ResponseHeader::default()
            };
            Ok(keepalive::encode_response(&Renewal {
                lease,
                ttl: lease.get(),
                header,
            }))
        });
        Ok(Replies {
            metadata: MetadataMap::new(),
            messages: Box::pin(messages),
        })
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.0.probes.fetch_add(1, Ordering::SeqCst);
        self.0.check_up()?;
        self.0.check_leader()?;
        if self.0.auth.load(Ordering::SeqCst) {
            let text = "etcdserver: user name is empty";
            return Err(CallError::new(
                Code::InvalidArgument,
                text,
                Outcome::Rejected,
            ));
        }
        tokio::time::sleep(self.0.probe_delay / 2).await;
        let header = self.0.header();
        tokio::time::sleep(self.0.probe_delay / 2).await;
        Ok(header)
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        self.0.check_up()?;
        self.0.remote_watches.fetch_add(1, Ordering::SeqCst);
        if self.0.remote_watches_end.load(Ordering::SeqCst) {
            return Ok(stream::empty().boxed());
        }
        let state = (Arc::clone(&self.0), range, from);
        Ok(stream::try_unfold(state, |(home, range, from)| async move {
            let changes = home.changes(from).await?;
            let complete_to = changes.last().map_or(from.previous(), |c| c.revision);
            let changes = changes
                .iter()
                .filter(|c| c.events.iter().any(|e| range.contains(e.record.key())))
                .map(|c| Change::clone(c))
                .collect();
            let step = RangeProgress {
                changes,
                complete_to,
            };
            Ok(Some((step, (home, range, complete_to.next()))))
        })
        .boxed())
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.0.check_up()?;
        let hidden = self.0.auth_hidden.load(Ordering::SeqCst);
        Ok(self.0.auth.load(Ordering::SeqCst) && !hidden)
    }
}

#[async_trait]
impl Log for Handle {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.0.check_up()?;
        let mut records = Vec::new();
        let header = self.0.keyspace.read(|k| {
            let query = meridian_keyspace::RangeQuery::of(meridian_keyspace::KeySpan::ALL);
            k.range(&query, &mut |record| records.push(record.clone()))
                .unwrap();
            ResponseHeader {
                revision: k.revision(),
                ..ResponseHeader::default()
            }
        });
        let keys_total = records.len() as u64;
        Ok(LogSnapshot {
            provenance: None,
            revision: header.revision,
            keys_total,
            pages: stream::iter([Ok(records)]).boxed(),
        })
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        self.0.check_up()?;
        let home = Arc::clone(&self.0);
        let log = 1 + home.logs.fetch_add(1, Ordering::SeqCst);
        Ok(
            stream::try_unfold((home, from), move |(home, from)| async move {
                let changes = home.changes(from).await?;
                if log <= home.logs_stalled.load(Ordering::SeqCst) {
                    std::future::pending::<()>().await;
                }
                let next = changes.last().map_or(from, |c| c.revision.next());
                let skip = home.skip_once.swap(0, Ordering::SeqCst) as usize;
                let commits = changes.iter().skip(skip).map(|change| Commit {
                    revision: change.revision,
                    records: change.events.iter().map(|e| e.record.clone()).collect(),
                });
                Ok(Some((commits.collect(), (home, next))))
            })
            .boxed(),
        )
    }
}

/// Starts an engine and waits until its replica serves.
pub(crate) async fn ready_engine(
    home: &Arc<ScriptedHome>,
    change: impl FnOnce(&mut EngineConfig),
) -> (Arc<Engine>, TaskGroup) {
    let (engine, tasks) = start_engine(home, change);
    eventually("the replica is complete", || engine.mode() == Mode::Local).await;
    (engine, tasks)
}

pub(crate) fn start_engine(
    home: &Arc<ScriptedHome>,
    change: impl FnOnce(&mut EngineConfig),
) -> (Arc<Engine>, TaskGroup) {
    let mut config = EngineConfig::new("node", "region");
    config.trust = crate::Trust::insecure();
    change(&mut config);
    start_with_derived(home, config, Vec::new())
}

pub(crate) fn start_with_derived(
    home: &Arc<ScriptedHome>,
    config: EngineConfig,
    derived: Vec<Arc<dyn DerivedState>>,
) -> (Arc<Engine>, TaskGroup) {
    let tasks = TaskGroup::root("test");
    let handle = Arc::new(Handle(Arc::clone(home)));
    let log = handle.clone();
    let engine = Engine::start_with_derived(config, handle, log, derived, &tasks);
    (engine, tasks)
}

/// Waits up to ten seconds for `condition`.
pub(crate) async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let waited = tokio::time::timeout(Duration::from_secs(10), async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    assert!(waited.await.is_ok(), "timed out waiting for: {what}");
}

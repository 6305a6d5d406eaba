//! The simulated clients of each node, and a record of everything that they have seen.
//!
//! Every put has a unique value, and every response is recorded with its epoch and revision. At the end of a run, `invariants`
//! compares that record with the clusters' histories.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use meridian_engine::{Admission, DerivedState, Engine, Level, Reader};
use meridian_etcd_api::etcdserverpb::{PutRequest, PutResponse, RangeResponse};
use meridian_home::{
    Call, CallError, EPOCH, Method, Outcome, Reply, call::decode, cluster::RangeRead,
};
use meridian_keyspace::{Change, KeyRange, KeySpan, LeaseId, Record, Revision, SharedKeyspace};
use meridian_revlog::{Epoch, Position};
use meridian_standby::reserved;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::ms;

pub(super) const KEYS: usize = 6;

/// The prefix for which a run may enable local reads. It is also one of the clients' keys.
pub(super) const LOCAL_PREFIX: &str = "key0";

/// The state of a key at a position, as a client has seen it.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) kind: Kind,
    pub(super) node: Arc<str>,
    pub(super) started: Instant,
    pub(super) ended: Instant,
    pub(super) position: Position,
    pub(super) key: Vec<u8>,
    /// The mod revision and the value, if the key exists.
    pub(super) state: Option<(Revision, Vec<u8>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Write,
    LinearizableRead,
    /// A read that a gateway served locally. It is linearizable too, but its revision covers only the writes to [`LOCAL_PREFIX`].
    LocalRead,
    /// The state was in a replica, so a watch or a serializable read could have shown it.
    Replicated,
}

#[derive(Default)]
pub(super) struct Observations {
    pub(super) all: Mutex<Vec<Observation>>,
    /// The values of writes that have failed as not sent.
    pub(super) unsent: Mutex<Vec<Vec<u8>>>,
    last_value: AtomicU64,
}

pub(super) fn key(number: usize) -> String {
    format!("key{number}")
}

pub(super) fn state_of(record: &Record) -> Option<(Revision, Vec<u8>)> {
    if record.is_tombstone() {
        return None;
    }
    Some((record.mod_revision(), record.fields().value.to_vec()))
}

/// A client of one node. It calls the node's engine as the etcd frontend does.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) node: Arc<str>,
    pub(super) engine: Arc<OnceLock<Arc<Engine>>>,
    pub(super) observations: Arc<Observations>,
}

impl Client {
    pub(super) fn engine(&self) -> &Arc<Engine> {
        self.engine.get().expect("the node has started")
    }

    fn record(
        &self,
        kind: Kind,
        started: Instant,
        position: Position,
        key: &[u8],
        state: Option<(Revision, Vec<u8>)>,
    ) {
        self.observations.all.lock().push(Observation {
            kind,
            node: self.node.clone(),
            started,
            ended: Instant::now(),
            position,
            key: key.to_vec(),
            state,
        });
    }

    /// Records a write that has bypassed the hub of the first epoch.
    pub(super) fn record_write(
        &self,
        started: Instant,
        revision: Revision,
        key: &str,
        value: &str,
    ) {
        let epoch = Epoch::FIRST;
        let state = Some((revision, value.into()));
        self.record(
            Kind::Write,
            started,
            Position { epoch, revision },
            key.as_bytes(),
            state,
        );
    }

    /// Makes one random call.
    pub(super) async fn act(self) {
        let key = key(fastrand::usize(..KEYS));
        let _ = match fastrand::u8(..40) {
            0 => self
                .put_with_lease(&key, fastrand::i64(2..8))
                .await
                .map(drop),
            1..20 => self.put(&key).await.map(drop),
            _ => self.get(&key).await.map(drop),
        };
    }

    pub(super) async fn put(&self, key: &str) -> Result<Position, CallError> {
        self.put_as(key, LeaseId::NONE, |call| {
            call.deadline = Some(Instant::now() + ms(8_000))
        })
        .await
    }

    pub(super) async fn put_with_lease(&self, key: &str, ttl: i64) -> Result<LeaseId, CallError> {
        let lease = LeaseId::new(fastrand::i64(1..1 << 40));
        self.engine().cluster().lease_grant(lease, ttl).await?;
        self.attach(key, lease).await.map(|_| lease)
    }

    pub(super) async fn attach(&self, key: &str, lease: LeaseId) -> Result<Position, CallError> {
        self.put_as(key, lease, |_| {}).await
    }

    /// Puts a value that no other write has.
    pub(super) async fn put_as(
        &self,
        key: &str,
        lease: LeaseId,
        adjust: impl FnOnce(&mut Call),
    ) -> Result<Position, CallError> {
        let started = Instant::now();
        let value = self
            .observations
            .last_value
            .fetch_add(1, Relaxed)
            .to_string();
        let request = PutRequest {
            key: key.to_owned().into(),
            value: value.clone().into(),
            lease: lease.get(),
            ..PutRequest::default()
        };
        let mut call = Call::encode(Method::KvPut, &request);
        adjust(&mut call);
        let reply = self
            .engine()
            .home()
            .unary(call)
            .await
            .inspect_err(|error| {
                if error.outcome == Outcome::NotSent {
                    self.observations.unsent.lock().push(value.clone().into());
                }
            })?;
        let header = decode::<PutResponse>(reply.message.clone())?.header;
        let position = position_of(&reply, header.unwrap().revision);
        self.record(
            Kind::Write,
            started,
            position,
            key.as_bytes(),
            Some((position.revision, value.into())),
        );
        self.engine().acknowledge(position.revision, None).await;
        Ok(position)
    }

    /// Reads linearizably: from the replica, or sometimes at the home.
    pub(super) async fn get(&self, key: &str) -> Result<Position, CallError> {
        let engine = self.engine();
        let started = Instant::now();
        let key = key.as_bytes();
        let mut kind = Kind::LinearizableRead;
        let admission = match fastrand::u8(..4) {
            0 => Ok(Admission::Forward),
            _ => tokio::select! {
                biased;
                view = engine.local_view((Reader::Anonymous, None), |floors| floors.of(KeySpan::single(key))) => {
                    kind = Kind::LocalRead;
                    Ok(Admission::Local(view))
                }
                admission = engine.admit_for(Reader::Anonymous, Level::Linearizable, Revision::ZERO, None) => admission,
            },
        };
        let (position, state) = match admission.map_err(|_| CallError::no_connection())? {
            Admission::Local(view) => {
                let mut state = None;
                let epoch = view.epoch;
                let revision = view
                    .keyspace
                    .get_into(key, |record| state = record.and_then(state_of));
                (Position { epoch, revision }, state)
            }
            Admission::Forward => {
                let call = Call::encode(
                    Method::KvRange,
                    &RangeRead::of(KeyRange::single(key)).request(),
                );
                let reply = timeout(ms(8_000), engine.home().unary(call)).await;
                let reply = reply.map_err(|_| CallError::no_connection())??;
                let mut response: RangeResponse = decode(reply.message.clone())?;
                let state = response
                    .kvs
                    .pop()
                    .map(|kv| (Revision::new(kv.mod_revision), kv.value.to_vec()));
                (
                    position_of(&reply, response.header.unwrap().revision),
                    state,
                )
            }
        };
        self.record(kind, started, position, key, state);
        Ok(position)
    }
}

fn position_of(reply: &Reply, revision: i64) -> Position {
    let epoch = reply
        .metadata
        .get(EPOCH)
        .map_or(0, |epoch| epoch.to_str().unwrap().parse().unwrap());
    Position {
        epoch: Epoch::new(epoch),
        revision: Revision::new(revision),
    }
}

impl DerivedState for Client {
    fn rebuild(&self, _: &Arc<SharedKeyspace>) {}

    fn apply(&self, change: &Arc<Change>) {
        let epoch = self.engine().replica_epoch();
        let revision = change.revision;
        let mut records = change.events.iter().map(|event| &event.record);
        if let Some(record) = records.rfind(|record| !record.key().starts_with(reserved::PREFIX)) {
            self.record(
                Kind::Replicated,
                Instant::now(),
                Position { epoch, revision },
                record.key(),
                state_of(record),
            );
        }
    }
}

//! Writes: planned on the replica, made at the home in one Txn if what the plan has read still holds.
//!
//! Invariants: a plan's every read is a guard, so two gateways never overwrite each other unseen; a
//! Txn whose outcome is unknown is not sent again; the answer is given when this gateway's replica
//! has the write (or a short while has passed), so that a client reads what it wrote.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_engine::{Admission, Level, Reader};
use meridian_home::{
    CallError, Outcome,
    cluster::{WriteOp, Guard, TRANSACT_MAX},
};
use meridian_keyspace::{
    KeySpan, LeaseId, RangeQuery, Record, Revision, SharedKeyspace, shared::Step,
};

use crate::{
    door::Store,
    http::{ApiError, admitted},
    keys, metrics,
};

/// How often a write is planned anew before its client is told that others are faster.
const ATTEMPTS_MAX: u32 = 24;

/// How long an answer waits for the replica to have the write.
const SEEN_PATIENCE: Duration = Duration::from_secs(1);

/// How long a write takes at most, all attempts together.
const WRITE_DEADLINE: Duration = Duration::from_secs(20);

/// What a plan works on: the replica, and what the plan has changed of it so far.
pub(crate) struct Draft {
    keyspace: Arc<SharedKeyspace>,
    revision: Revision,
    guards: BTreeMap<Vec<u8>, Revision>,
    ranges: Vec<Guard>,
    staged: BTreeMap<Vec<u8>, Option<(Bytes, LeaseId)>>,
    /// Prefixes of which everything goes, in one operation each.
    cleared: Vec<Vec<u8>>,
}

/// A key as a draft sees it.
#[derive(Clone, Debug)]
pub(crate) struct StoredValue {
    pub(crate) value: Bytes,
    /// Zero for one that the draft itself has created.
    pub(crate) create: u64,
    /// Zero for one that the draft itself has written.
    pub(crate) modify: u64,
}

impl Draft {
    /// A draft on a replica.
    pub(crate) fn new(keyspace: Arc<SharedKeyspace>) -> Self {
        Self {
            revision: keyspace.revision(),
            keyspace,
            guards: BTreeMap::new(),
            ranges: Vec::new(),
            staged: BTreeMap::new(),
            cleared: Vec::new(),
        }
    }

    /// A key's value; what was read must still be so when the write is made.
    pub(crate) fn get(&mut self, key: &[u8]) -> Option<StoredValue> {
        let stored = self.stored(key);
        match self.staged.get(key) {
            Some(staged) => staged.as_ref().map(|(value, _)| StoredValue {
                value: value.clone(),
                create: stored.map_or(0, |found| found.create),
                modify: 0,
            }),
            None => stored,
        }
    }

    /// Like [`Self::get`], for a JSON record. An invalid record counts as missing.
    pub(crate) fn decoded<T: serde::de::DeserializeOwned>(&mut self, key: &[u8]) -> Option<T> {
        serde_json::from_slice(&self.get(key)?.value).ok()
    }

    fn stored(&mut self, key: &[u8]) -> Option<StoredValue> {
        let mut found = None;
        self.keyspace.get_into(key, |record| {
            found = record.map(|record| {
                let fields = record.fields();
                StoredValue {
                    value: Bytes::copy_from_slice(fields.value),
                    create: fields.create_revision.get() as u64,
                    modify: fields.mod_revision.get() as u64,
                }
            });
        });
        let at = found.as_ref().map_or(0, |found| found.modify as i64);
        self.guards.entry(key.to_vec()).or_insert(Revision::new(at));
        found
    }

    /// The keys that begin so, and their values; none may be written before the write is made.
    pub(crate) fn list(&mut self, prefix: &[u8]) -> Vec<(Vec<u8>, StoredValue)> {
        let end = crate::keys::prefix_end(prefix);
        let mut found = BTreeMap::new();
        let query = RangeQuery::of(KeySpan::from_wire(prefix, &end));
        if let Ok(mut scan) = self.keyspace.scan(query) {
            let mut sink = |record: &Record| {
                let fields = record.fields();
                let value = StoredValue {
                    value: Bytes::copy_from_slice(fields.value),
                    create: fields.create_revision.get() as u64,
                    modify: fields.mod_revision.get() as u64,
                };
                found.insert(fields.key.to_vec(), value);
            };
            while scan.step(&mut sink) == Step::More {}
        }
        self.ranges.push(Guard::NotAfter {
            key: Bytes::copy_from_slice(prefix),
            end: end.into(),
            revision: self.revision,
        });
        for (key, staged) in self.staged.range(prefix.to_vec()..) {
            if !key.starts_with(prefix) {
                break;
            }
            match staged {
                None => {
                    found.remove(key);
                }
                Some((value, _)) => {
                    let create = found.get(key).map_or(0, |found| found.create);
                    let value = StoredValue {
                        value: value.clone(),
                        create,
                        modify: 0,
                    };
                    found.insert(key.clone(), value);
                }
            }
        }
        found.into_iter().collect()
    }

    /// Writes a key, unless it has this value.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        if self.get(&key).is_some_and(|found| found.value == value) {
            return;
        }
        self.staged.insert(key, Some((value.into(), LeaseId::NONE)));
    }

    /// Writes a key on a lease.
    pub(crate) fn put_leased(&mut self, key: Vec<u8>, value: Vec<u8>, lease: LeaseId) {
        self.staged.insert(key, Some((value.into(), lease)));
    }

    /// Deletes a key; whether it was there.
    pub(crate) fn delete(&mut self, key: &[u8]) -> bool {
        let exists = self.get(key).is_some();
        if exists {
            self.staged.insert(key.to_vec(), None);
        }
        exists
    }

    /// Deletes all keys that begin so, however many; nothing below is written by the same draft.
    pub(crate) fn delete_all(&mut self, prefix: &[u8]) {
        if !self.list(prefix).is_empty() {
            self.cleared.push(prefix.to_vec());
        }
    }

    /// Keeps what was read, as guards, and makes nothing of what was to be written.
    pub(crate) fn discard_changes(&mut self) {
        self.staged.clear();
        self.cleared.clear();
    }

    /// Refuses records that the index would ignore because of their size.
    fn check_sizes(&self, kv_prefix: &[u8]) -> Result<(), ApiError> {
        for (key, staged) in &self.staged {
            let limit = keys::record_bytes_max(key);
            if let Some((value, _)) = staged
                && !key.starts_with(kv_prefix)
                && key.len() + value.len() > limit
            {
                return Err(ApiError::too_large(limit));
            }
        }
        Ok(())
    }

    fn ops(&self) -> Vec<WriteOp> {
        let op = |(key, staged): (&Vec<u8>, &Option<(Bytes, LeaseId)>)| {
            let key = Bytes::copy_from_slice(key);
            match staged {
                Some((value, lease)) => WriteOp::Put {
                    key,
                    value: value.clone(),
                    lease: *lease,
                },
                None => WriteOp::Delete { key },
            }
        };
        let cleared = self.cleared.iter().map(|prefix| WriteOp::DeleteRange {
            key: Bytes::copy_from_slice(prefix),
            end: crate::keys::prefix_end(prefix).into(),
        });
        self.staged.iter().map(op).chain(cleared).collect()
    }

    /// The guards; where they are too many, keys that must not be there become ranges that must
    /// not have been written, one for each kind of record: the same of such keys.
    pub(crate) fn guards(&self) -> Vec<Guard> {
        let at = |(key, revision): (&Vec<u8>, &Revision)| Guard::At {
            key: Bytes::copy_from_slice(key),
            revision: *revision,
        };
        if self.guards.len() + self.ranges.len() <= TRANSACT_MAX {
            return self
                .guards
                .iter()
                .map(at)
                .chain(self.ranges.clone())
                .collect();
        }
        let (absent, present): (Vec<_>, Vec<_>) = self
            .guards
            .iter()
            .partition(|(_, revision)| **revision == Revision::ZERO);
        let mut guards: Vec<_> = present
            .into_iter()
            .map(at)
            .chain(self.ranges.clone())
            .collect();
        let kinds = absent.chunk_by(|(one, _), (other, _)| keys::kind(one) == keys::kind(other));
        guards.extend(kinds.filter_map(|of_kind| {
            let ((first, _), (last, _)) = (of_kind.first()?, of_kind.last()?);
            Some(Guard::NotAfter {
                key: Bytes::copy_from_slice(first),
                end: [last.as_slice(), &[0]].concat().into(),
                revision: self.revision,
            })
        }));
        guards
    }
}

/// What came of a write.
pub(crate) struct Written<T> {
    /// What the plan told.
    pub(crate) told: T,
    /// The revision of the write; of one that changes nothing, the one it was confirmed at.
    pub(crate) revision: u64,
}

/// Makes a write: `plan` says what, on a draft, and is asked again where others were faster.
pub(crate) async fn write<T>(
    store: &Store,
    mut plan: impl FnMut(&mut Draft) -> Result<T, ApiError>,
) -> Result<Written<T>, ApiError> {
    let until = Instant::now() + WRITE_DEADLINE;
    let mut level = Level::Serializable;
    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            metrics::write_retried();
            pause(attempt).await;
        }
        let view = admitted(store, level).await?;
        let mut draft = Draft::new(view.keyspace);
        let told = match plan(&mut draft) {
            Ok(told) => told,
            // It may be refused for what the replica does not know yet.
            Err(_) if attempt == 0 && level == Level::Serializable => {
                level = Level::Linearizable;
                continue;
            }
            Err(error) => return Err(error),
        };
        draft.check_sizes(&store.config.kv_prefix)?;
        let (guards, ops) = (draft.guards(), draft.ops());
        too_many(guards.len().max(ops.len()))?;
        let made = tokio::time::timeout_at(until.into(), store.cluster.transact(&guards, &ops));
        let made = made
            .await
            .map_err(|_| unknown_outcome())?
            .map_err(home_error)?;
        let revision = made.header.revision;
        if made.succeeded {
            seen(
                store,
                if ops.is_empty() {
                    Revision::ZERO
                } else {
                    revision
                },
            )
            .await;
            return Ok(Written {
                told,
                revision: revision.get() as u64,
            });
        }
        level = Level::Session(revision);
    }
    Err(ApiError::internal(
        "too many others write the same keys; retry",
    ))
}

/// Refuses what etcd would not take in one Txn, as Consul refuses more operations than it takes.
fn too_many(operations: usize) -> Result<(), ApiError> {
    if operations <= TRANSACT_MAX {
        return Ok(());
    }
    let text = format!(
        "Transaction contains too many operations ({operations} > {TRANSACT_MAX}: keys that it reads, \
         or that it writes, in one Txn of the home's etcd, whose --max-txn-ops that is)"
    );
    Err(ApiError::new(http::StatusCode::PAYLOAD_TOO_LARGE, text))
}

/// Waits until the replica has a revision, for a short while.
async fn seen(store: &Store, revision: Revision) {
    let until = Some(Instant::now() + SEEN_PATIENCE);
    let waited = store
        .engine
        .admit_for(
            Reader::Node,
            Level::Session(revision),
            Revision::ZERO,
            until,
        )
        .await;
    if !matches!(waited, Ok(Admission::Local(_))) {
        tracing::debug!(%revision, "answered a write that the replica does not have yet");
    }
}

async fn pause(attempt: u32) {
    let limit = 1u64 << attempt.min(7);
    tokio::time::sleep(Duration::from_millis(fastrand::u64(0..=limit))).await;
}

/// What Consul says when its servers cannot commit.
pub(crate) fn home_error(error: CallError) -> ApiError {
    let too_large = ["request is too large", "larger than max"];
    if too_large.iter().any(|text| error.message.contains(text)) {
        // Sent again it is refused again, which a 500 does not say.
        return ApiError::new(http::StatusCode::PAYLOAD_TOO_LARGE, error.message);
    }
    let text = match error.outcome {
        Outcome::NotSent => format!("No cluster leader ({})", error.message),
        Outcome::Rejected => format!("rpc error making call: {}", error.message),
        Outcome::Unknown => format!("leadership lost while committing log ({})", error.message),
    };
    ApiError::internal(text)
}

fn unknown_outcome() -> ApiError {
    ApiError::internal("leadership lost while committing log (no answer in time; it may be made)")
}

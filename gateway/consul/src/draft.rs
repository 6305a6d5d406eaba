//! Optimistic transactions. A [`Draft`] reads from the replica and buffers its writes. Each read becomes a
//! guard of the etcd transaction, so the writes apply only if nothing that they depend on has changed.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use meridian_home::cluster::{Guard, WriteOp};
use meridian_keyspace::{
    KeyRange, KeySpan, LeaseId, RangeQuery, Record, Revision, SharedKeyspace, shared::Step,
    txn::TXN_OPS_MAX,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    error::{Result, api_error, ensure},
    keys,
    model::{Indexes, to_json},
};

const SNAPSHOT_ATTEMPTS_MAX: u32 = 4;

pub(crate) struct Draft {
    keyspace: Arc<SharedKeyspace>,
    revision: Revision,
    /// Whether to read at `revision` instead of the replica's current revision.
    is_snapshot: bool,
    /// Whether a read failed because the replica no longer has `revision`.
    has_failed_read: bool,
    /// The mod revision of each key that was read. Zero if it did not exist.
    read_keys: BTreeMap<Vec<u8>, Revision>,
    read_ranges: Vec<Guard>,
    /// `None` deletes the key.
    writes: BTreeMap<Vec<u8>, Option<(Bytes, LeaseId)>>,
    /// Prefixes whose deletions in `writes` are sent as one range.
    deleted_prefixes: Vec<Vec<u8>>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct StoredValue {
    pub(crate) value: Bytes,
    /// `modify` is zero if this draft wrote the key, and `create` is zero if this draft created it. The revision
    /// of those writes is not known until the commit.
    pub(crate) indexes: Indexes,
}

impl StoredValue {
    pub(crate) fn of(record: &Record) -> Self {
        Self {
            value: Bytes::copy_from_slice(record.fields().value),
            indexes: Indexes::of(record),
        }
    }

    pub(crate) fn decode<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&self.value).ok()
    }
}

impl Draft {
    pub(crate) fn new(keyspace: Arc<SharedKeyspace>) -> Self {
        Self {
            revision: keyspace.revision(),
            keyspace,
            is_snapshot: false,
            has_failed_read: false,
            read_keys: BTreeMap::new(),
            read_ranges: Vec::new(),
            writes: BTreeMap::new(),
            deleted_prefixes: Vec::new(),
        }
    }

    /// Runs a read-only `plan` at one revision, because no guards will validate its reads.
    pub(crate) fn read_snapshot<T>(
        keyspace: &Arc<SharedKeyspace>,
        mut plan: impl FnMut(&mut Draft) -> Result<T>,
    ) -> Result<T> {
        for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
            let mut draft = Self::new(Arc::clone(keyspace));
            draft.is_snapshot = true;
            let output = plan(&mut draft);
            if !draft.has_failed_read {
                return output;
            }
        }
        Err(api_error!(
            SERVICE_UNAVAILABLE,
            "meridian: the transaction's revision was compacted during the read; retry"
        ))
    }

    pub(crate) fn get(&mut self, key: &[u8]) -> Option<StoredValue> {
        let mut stored = None;
        self.scan(KeySpan::single(key), |record| {
            stored = Some(StoredValue::of(record))
        });
        let revision = stored.as_ref().map_or(0, |stored| stored.indexes.modify);
        self.read_keys
            .entry(key.to_vec())
            .or_insert(Revision::new(revision as i64));
        self.with_own_write(key, stored)
    }

    /// Reads a JSON record. An invalid record counts as missing.
    pub(crate) fn get_json<T: DeserializeOwned>(&mut self, key: &[u8]) -> Option<T> {
        self.get(key)?.decode()
    }

    pub(crate) fn exists(&mut self, key: &[u8]) -> bool {
        self.get(key).is_some()
    }

    /// Consul's check-and-set condition: the key has this modify index, or it is missing and `index` is zero.
    pub(crate) fn has_index(&mut self, key: &[u8], index: u64) -> bool {
        self.get(key).map(|stored| stored.indexes.modify) == (index != 0).then_some(index)
    }

    /// Reads all keys under a prefix. Any later put under it is a conflict.
    pub(crate) fn list(&mut self, prefix: &[u8]) -> Vec<(Vec<u8>, StoredValue)> {
        let written = self.writes.keys().filter(|key| key.starts_with(prefix));
        let mut found: BTreeMap<_, _> = written.map(|key| (key.clone(), None)).collect();
        self.scan(KeyRange::prefix(prefix).span(), |record| {
            found.insert(record.key().to_vec(), Some(StoredValue::of(record)));
        });
        let ((key, end), revision) = (prefix_range(prefix), self.revision);
        self.read_ranges
            .push(Guard::NotModifiedAfter { key, end, revision });
        let current = |(key, stored): (Vec<u8>, _)| {
            self.with_own_write(&key, stored).map(|value| (key, value))
        };
        found.into_iter().filter_map(current).collect()
    }

    /// Writes a key, unless it already has this value.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        if self.get(&key).is_none_or(|stored| stored.value != value) {
            self.put_leased(key, value, LeaseId::NONE);
        }
    }

    pub(crate) fn put_json(&mut self, key: Vec<u8>, record: &impl Serialize) {
        self.put(key, to_json(record));
    }

    pub(crate) fn put_leased(&mut self, key: Vec<u8>, value: Vec<u8>, lease: LeaseId) {
        // etcd rejects a put inside a range that the same transaction deletes.
        self.deleted_prefixes
            .retain(|prefix| !key.starts_with(prefix));
        self.writes.insert(key, Some((value.into(), lease)));
    }

    /// Deletes a key. Returns whether it existed.
    pub(crate) fn delete(&mut self, key: &[u8]) -> bool {
        let exists = self.exists(key);
        if exists {
            self.writes.insert(key.to_vec(), None);
        }
        exists
    }

    /// Deletes all keys under a prefix. This takes one operation, unless the draft puts a key there afterwards.
    pub(crate) fn delete_all(&mut self, prefix: &[u8]) {
        let found = self.list(prefix);
        if !found.is_empty() {
            self.deleted_prefixes.push(prefix.to_vec());
        }
        self.writes
            .extend(found.into_iter().map(|(key, _)| (key, None)));
    }

    /// Drops the writes and keeps the guards.
    pub(crate) fn discard_writes(&mut self) {
        self.writes.clear();
        self.deleted_prefixes.clear();
    }

    /// Builds the transaction. Fails if etcd would reject it, or the catalog would ignore a record as too large.
    pub(crate) fn into_transaction(self, kv_prefix: &[u8]) -> Result<(Vec<Guard>, Vec<WriteOp>)> {
        let (guards, mut ops) = (self.guards(), Vec::new());
        for (key, write) in self.writes {
            let (limit, key) = (keys::record_bytes_max(&key), Bytes::from(key));
            let Some((value, lease)) = write else {
                let mut prefixes = self.deleted_prefixes.iter();
                if !prefixes.any(|prefix| key.starts_with(prefix)) {
                    ops.push(WriteOp::Delete { key });
                }
                continue;
            };
            let fits = key.starts_with(kv_prefix) || key.len() + value.len() <= limit;
            ensure!(
                fits,
                PAYLOAD_TOO_LARGE,
                "Request body too large, max size: {limit} bytes."
            );
            ops.push(WriteOp::Put { key, value, lease });
        }
        for prefix in &self.deleted_prefixes {
            let (key, end) = prefix_range(prefix);
            ops.push(WriteOp::DeleteRange { key, end });
        }
        let count = guards.len().max(ops.len());
        ensure!(
            count <= TXN_OPS_MAX,
            PAYLOAD_TOO_LARGE,
            "Transaction contains too many operations ({count} > {TXN_OPS_MAX}: etcd's --max-txn-ops limits \
             the keys that one transaction reads or writes)"
        );
        Ok((guards, ops))
    }

    /// Returns a guard for each read. If that exceeds etcd's limit, the keys that were read but did not exist
    /// are grouped by [`keys::kind`], and each group gets one range guard.
    fn guards(&self) -> Vec<Guard> {
        let too_many = self.read_keys.len() + self.read_ranges.len() > TXN_OPS_MAX;
        let (mut guards, mut missing) = (self.read_ranges.clone(), Vec::new());
        for (key, &revision) in &self.read_keys {
            let key = Bytes::copy_from_slice(key);
            match too_many && revision == Revision::ZERO {
                true => missing.push(key),
                false => guards.push(Guard::ModifiedAt { key, revision }),
            }
        }
        for group in missing.chunk_by(|a, b| keys::kind(a) == keys::kind(b)) {
            let end = [&group[group.len() - 1][..], &[0]].concat().into();
            guards.push(Guard::NotModifiedAfter {
                key: group[0].clone(),
                end,
                revision: self.revision,
            });
        }
        guards
    }

    fn scan(&mut self, span: KeySpan<'_>, mut visit: impl FnMut(&Record)) {
        let mut query = RangeQuery::of(span);
        query.revision = self.is_snapshot.then_some(self.revision);
        let Ok(mut scan) = self.keyspace.scan(query) else {
            self.has_failed_read = true;
            return;
        };
        while scan.step(&mut visit) == Step::More {}
    }

    fn with_own_write(&self, key: &[u8], stored: Option<StoredValue>) -> Option<StoredValue> {
        let Some(write) = self.writes.get(key) else {
            return stored;
        };
        let (value, _) = write.clone()?;
        let create = stored.map_or(0, |stored| stored.indexes.create);
        Some(StoredValue {
            value,
            indexes: Indexes { create, modify: 0 },
        })
    }
}

fn prefix_range(prefix: &[u8]) -> (Bytes, Bytes) {
    let range = KeyRange::prefix(prefix);
    let (key, end) = range.to_wire();
    (Bytes::copy_from_slice(key), Bytes::copy_from_slice(end))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Draft;
    use crate::testing::Fixture;

    #[test]
    fn snapshot_reads_never_see_half_of_a_transaction() {
        // A compaction forces a second attempt, which sees the whole transaction.
        for (compacts, expected) in [(false, (true, true, 2)), (true, (false, false, 0))] {
            let fixture = Fixture::new();
            let keys = [b"kv/a", b"kv/b"];
            fixture.write(&keys.map(|key| (key.to_vec(), Some(json!(1)))));
            let found = Draft::read_snapshot(&fixture.keyspace, |draft| {
                let has_first = draft.exists(b"kv/a");
                if has_first {
                    fixture.write(&keys.map(|key| (key.to_vec(), None)));
                    if compacts {
                        fixture.keyspace.compact(fixture.keyspace.revision());
                    }
                }
                Ok((has_first, draft.exists(b"kv/b"), draft.list(b"kv/").len()))
            });
            assert_eq!(found, Ok(expected));
        }
    }
}

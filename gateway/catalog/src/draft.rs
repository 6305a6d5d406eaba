//! Optimistic transactions. A [`Draft`] reads from the replica and buffers its writes. Each read becomes a
//! guard of the etcd transaction, so the writes apply only if nothing that they depend on has changed.
//!
//! A *regional* draft also reads the pending changes of the catalog, and its writes become new ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use meridian_engine::quota::{Size, Write};
use meridian_home::cluster::{Guard, ValueIs, WriteOp};
use meridian_keyspace::{
    KeyRange, KeySpan, LeaseId, RangeQuery, Record, Revision, SharedKeyspace, shared::Step,
    txn::TXN_OPS_MAX,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    catalog::{Catalog, RecordChange},
    error::{Error, Result, SizeError, ensure},
    keys,
    model::{Indexes, to_json},
    stamp::{Stamp, WriteKind},
};

const SNAPSHOT_ATTEMPTS_MAX: u32 = 4;

/// A guard on a value repeats the new value, so larger ones keep the guard on the revision.
const COMPARED_BYTES_MAX: usize = 4096;

const RECENT_REVISIONS: u64 = 16;

/// The reads and writes of one transaction.
pub struct Draft {
    keyspace: Arc<SharedKeyspace>,
    /// Set in a regional draft.
    pub(crate) catalog: Option<Arc<Catalog>>,
    /// Whether it gives any lock a new holder.
    pub takes_lock: bool,
    /// Whether all datacenters share that lock.
    pub takes_global_lock: bool,
    /// Whether clients order the key that it creates by its index. Two such writes never share a revision.
    pub is_ranked: bool,
    /// Whether the guards miss something that it depends on: a pending change, or the catalog's index.
    pub(crate) lacks_guards: bool,
    /// Whether the replica may lack removals, so that a registration must be written even if it changes nothing here.
    pub(crate) is_outdated: bool,
    /// The stamps of merged changes. Other writes of catalog records get new ones.
    stamps: BTreeMap<Vec<u8>, Stamp>,
    /// The keys whose values are written as they are: with the stamp that they have, and of any size.
    verbatim: BTreeSet<Vec<u8>>,
    revision: Revision,
    /// Whether to read at `revision` instead of the replica's current revision.
    is_snapshot: bool,
    /// Whether a read failed because the replica no longer has `revision`.
    has_failed_read: bool,
    /// The mod revision of each key that was read. Zero if it did not exist.
    read_keys: BTreeMap<Vec<u8>, Revision>,
    other_guards: Vec<Guard>,
    /// `None` deletes the key.
    writes: BTreeMap<Vec<u8>, Option<(Bytes, LeaseId)>>,
    /// Prefixes that are deleted as one range, which includes their deletions in `writes`.
    deleted_prefixes: Vec<Vec<u8>>,
}

/// A value that a draft has read.
#[derive(Clone, Debug, Default)]
pub struct StoredValue {
    /// The bytes.
    pub value: Bytes,
    /// `modify` is zero if this draft wrote the key, and `create` is zero if this draft created it. The revision
    /// of those writes is not known until the commit.
    pub indexes: Indexes,
    /// The stamp of a catalog record, which `value` does not include.
    pub stamp: Stamp,
}

impl StoredValue {
    /// Copies a record.
    pub fn of(record: &Record) -> Self {
        let key = record.key();
        let value = record.fields().value;
        let (value, stamp) = if keys::is_catalog_record(key) || keys::kind(key) == b"removed" {
            (Stamp::strip(value), Stamp::of(value))
        } else {
            (value.to_vec(), Stamp::default())
        };
        Self {
            value: value.into(),
            indexes: Indexes::of(record),
            stamp,
        }
    }

    fn of_change(change: &RecordChange) -> Option<Self> {
        let indexes = Indexes {
            create: change.index,
            modify: change.index,
        };
        Some(Self {
            value: change.value.clone()?.into(),
            indexes,
            stamp: change.stamp,
        })
    }

    /// Parses the value as JSON.
    pub fn decode<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&self.value).ok()
    }
}

impl Draft {
    pub(crate) fn new(keyspace: Arc<SharedKeyspace>) -> Self {
        Self {
            revision: keyspace.revision(),
            keyspace,
            catalog: None,
            takes_lock: false,
            takes_global_lock: false,
            is_ranked: false,
            lacks_guards: false,
            is_outdated: false,
            stamps: BTreeMap::new(),
            verbatim: BTreeSet::new(),
            is_snapshot: false,
            has_failed_read: false,
            read_keys: BTreeMap::new(),
            other_guards: Vec::new(),
            writes: BTreeMap::new(),
            deleted_prefixes: Vec::new(),
        }
    }

    pub(crate) fn regional(keyspace: Arc<SharedKeyspace>, catalog: Arc<Catalog>) -> Self {
        Self {
            catalog: Some(catalog),
            ..Self::new(keyspace)
        }
    }

    /// Runs a read-only `plan` at one revision, because no guards will validate its reads.
    pub fn read_snapshot<T, E: From<Error>>(
        keyspace: &Arc<SharedKeyspace>,
        mut plan: impl FnMut(&mut Draft) -> Result<T, E>,
    ) -> Result<T, E> {
        for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
            let mut draft = Self::new(Arc::clone(keyspace));
            draft.is_snapshot = true;
            let output = plan(&mut draft);
            if !draft.has_failed_read {
                return output;
            }
        }
        Err(Error::Compacted.into())
    }

    /// Reads a key, including this draft's own writes.
    pub fn get(&mut self, key: &[u8]) -> Option<StoredValue> {
        // A change stops being pending only after the replica has it, so the order of these reads matters.
        if let Some(change) = self.pending(key) {
            self.lacks_guards = true;
            return self.with_own_write(key, StoredValue::of_change(&change));
        }
        let mut stored = None;
        if self.is_snapshot {
            self.scan(KeySpan::single(key), |record| {
                stored = Some(StoredValue::of(record))
            });
        } else {
            stored = self.stored(key);
        }
        let revision = stored.as_ref().map_or(0, |stored| stored.indexes.modify);
        self.read_keys
            .entry(key.to_vec())
            .or_insert(Revision::new(revision as i64));
        self.with_own_write(key, stored)
    }

    /// Reads a JSON record. An invalid record counts as missing.
    pub fn get_json<T: DeserializeOwned>(&mut self, key: &[u8]) -> Option<T> {
        self.get(key)?.decode()
    }

    /// Reads whether a key exists.
    pub fn exists(&mut self, key: &[u8]) -> bool {
        self.get(key).is_some()
    }

    /// A check-and-set condition: the key has this modify index, or it is missing and `index` is zero.
    pub fn has_index(&mut self, key: &[u8], index: u64) -> bool {
        self.get(key).map(|stored| stored.indexes.modify) == (index != 0).then_some(index)
    }

    /// Reads all keys under a prefix. Any later put under it is a conflict.
    pub fn list(&mut self, prefix: &[u8]) -> Vec<(Vec<u8>, StoredValue)> {
        let (key, end) = prefix_range(prefix);
        let revision = self.revision;
        self.other_guards
            .push(Guard::NotModifiedAfter { key, end, revision });
        self.list_unguarded(prefix)
    }

    /// Like [`Self::list`], but the draft also commits if the keys have changed.
    pub fn list_unguarded(&mut self, prefix: &[u8]) -> Vec<(Vec<u8>, StoredValue)> {
        let written = self.written_under(prefix);
        let mut found: BTreeMap<_, _> = written.map(|key| (key.clone(), None)).collect();
        let pending = self.catalog.as_ref().map(|catalog| {
            catalog.read(|index| {
                index
                    .pending
                    .under(prefix)
                    .map(|entry| Arc::clone(&entry.change))
                    .collect::<Vec<_>>()
            })
        });
        self.scan(KeyRange::prefix(prefix).span(), |record| {
            found.insert(record.key().to_vec(), Some(StoredValue::of(record)));
        });
        for change in pending.into_iter().flatten() {
            self.lacks_guards = true;
            found.insert(change.key.clone().into(), StoredValue::of_change(&change));
        }
        let current = |(key, stored): (Vec<u8>, _)| {
            self.with_own_write(&key, stored).map(|value| (key, value))
        };
        found.into_iter().filter_map(current).collect()
    }

    /// Writes a key, unless it already has this value.
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        let is_forced = self.is_outdated && matches!(keys::kind(&key), b"service" | b"check");
        if self.get(&key).is_none_or(|stored| stored.value != value) || is_forced {
            self.put_leased(key, value, LeaseId::NONE);
        }
    }

    /// Like [`Self::put`], for a record.
    pub fn put_json(&mut self, key: Vec<u8>, record: &impl Serialize) {
        self.put(key, to_json(record));
    }

    /// Lets the put of a key replace any other value that meets the `conditions` for the new value, so that such puts do not
    /// conflict with each other. Does nothing unless the stored value meets them.
    ///
    /// `conditions` also learns whether the key has just been written, and so is worth more expensive conditions.
    pub fn replace_any(
        &mut self,
        key: &[u8],
        conditions: impl FnOnce(&[u8], bool) -> Vec<ValueIs>,
    ) {
        let (Some(Some((new, _))), Some(stored)) = (self.writes.get(key), self.stored(key)) else {
            return;
        };
        let mut conditions = conditions(
            new,
            stored.indexes.modify + RECENT_REVISIONS > self.revision.get() as u64,
        );
        // A put of the stored value must not change the key's index.
        conditions.push(ValueIs::Not(new.clone()));
        if new.len() <= COMPARED_BYTES_MAX
            && conditions.iter().all(|is| is.holds_for(&stored.value))
        {
            self.read_keys.remove(key);
            let key = Bytes::copy_from_slice(key);
            let guard = |is| Guard::Value {
                key: key.clone(),
                is,
            };
            self.other_guards.extend(conditions.into_iter().map(guard));
        }
    }

    /// Writes a key without reading it, and attaches it to a lease.
    pub fn put_leased(&mut self, key: Vec<u8>, value: Vec<u8>, lease: LeaseId) {
        // etcd rejects a put inside a range that the same transaction deletes.
        self.deleted_prefixes
            .retain(|prefix| !key.starts_with(prefix));
        self.writes.insert(key, Some((value.into(), lease)));
    }

    /// Writes a value that was stored under another key.
    pub(crate) fn put_verbatim(&mut self, key: Vec<u8>, value: Bytes) {
        self.verbatim.insert(key.clone());
        self.put_leased(key, value.into(), LeaseId::NONE);
    }

    /// Deletes a key. Returns whether it existed.
    pub fn delete(&mut self, key: &[u8]) -> bool {
        let exists = self.exists(key);
        if exists {
            self.writes.insert(key.to_vec(), None);
        }
        exists
    }

    /// Deletes a key without reading it.
    pub fn delete_unread(&mut self, key: Vec<u8>) {
        self.writes.insert(key, None);
    }

    /// Deletes whatever the home has under a prefix. The draft must neither read nor write there.
    pub fn delete_all_unread(&mut self, prefix: Vec<u8>) {
        self.deleted_prefixes.push(prefix);
    }

    /// Deletes all keys under a prefix. This takes one operation, unless the draft puts a key there afterwards.
    pub fn delete_all(&mut self, prefix: &[u8]) {
        let found = self.list(prefix);
        if !found.is_empty() {
            self.deleted_prefixes.push(prefix.to_vec());
        }
        self.writes
            .extend(found.into_iter().map(|(key, _)| (key, None)));
    }

    /// Writes a pending change, unless the home has something newer. The marker of a removal is attached to `lease`.
    pub(crate) fn merge(&mut self, change: &RecordChange, lease: LeaseId) {
        let key = change.key.clone().into_bytes();
        let marker = keys::removed(change.key.as_bytes());
        let [stored, removed] = [&key, &marker].map(|key| self.get(key).map(|stored| stored.stamp));
        if change.supersedes(u64::MAX, stored, removed) {
            let (written, deleted, value, lease) = match change.value.clone() {
                Some(value) => (key, marker, value.into(), LeaseId::NONE),
                None => (marker, key, br#"{"Removed":true}"#.to_vec(), lease),
            };
            self.delete(&deleted);
            self.stamps.insert(written.clone(), change.stamp);
            self.put_leased(written, value, lease);
        }
    }

    /// Converts the writes of a regional draft. Also returns what they add to quotas.
    pub(crate) fn changes(
        &self,
        kind: WriteKind,
        client: u32,
    ) -> Result<(Vec<RecordChange>, Write)> {
        let next_index = |catalog: &Arc<Catalog>| {
            catalog.read(|index| index.pending.clock.max(index.revision) + 1)
        };
        let mut changes = Vec::new();
        let mut growth = Write::default();
        for (key, write) in &self.writes {
            let value = write.as_ref().map(|(value, _)| value);
            value.map_or(Ok(()), |value| {
                check_size(key, value, keys::record_bytes_max(key))
            })?;
            let stamp = self.last_stamp(key).next(kind);
            let stored = self.stored(key);
            let before = stored.as_ref().map(|stored| stored.value.len());
            let after = value.map(Bytes::len);
            let added = Size::of(key, after.max(before)) - Size::of(key, before);
            growth.changes.push((KeyRange::single(key), added));
            changes.push(RecordChange {
                key: String::from_utf8_lossy(key).into_owned(),
                value: value.map(|value| String::from_utf8_lossy(value).into_owned()),
                stamp,
                stored_at: stored
                    .filter(|stored| stored.stamp.registered == stamp.registered)
                    .map(|stored| stored.indexes.modify),
                index: self.catalog.as_ref().map_or(0, next_index),
                client,
            });
        }
        Ok((changes, growth))
    }

    /// Turns a regional draft into one that writes its `changes` at the home, if all that it has read is still so.
    pub(crate) fn write_directly(&mut self, changes: &[RecordChange]) {
        self.discard_writes();
        self.catalog = None;
        for change in changes {
            self.merge(change, LeaseId::NONE);
        }
    }

    fn pending(&self, key: &[u8]) -> Option<Arc<RecordChange>> {
        self.catalog
            .as_ref()?
            .read(|index| index.pending.get(key).cloned())
    }

    /// Whether a key existed when this draft read it, or has not been read.
    pub(crate) fn may_be_stored(&self, key: &[u8]) -> bool {
        self.read_keys.get(key) != Some(&Revision::ZERO)
    }

    /// Reads the replica without a guard.
    fn stored(&self, key: &[u8]) -> Option<StoredValue> {
        self.keyspace
            .read(|keyspace| keyspace.get(key).map(StoredValue::of))
    }

    /// The stamp of the last known write or removal of a catalog record.
    fn last_stamp(&self, key: &[u8]) -> Stamp {
        let pending = self.pending(key).map(|change| change.stamp);
        let [stored, removed] =
            [key, &keys::removed(key)].map(|key| self.stored(key).map(|stored| stored.stamp));
        pending.max(stored).max(removed).unwrap_or_default()
    }

    /// Returns the keys and prefixes that it puts or deletes.
    pub(crate) fn written(&self) -> impl Iterator<Item = &[u8]> {
        (self.writes.keys().chain(&self.deleted_prefixes)).map(Vec::as_slice)
    }

    /// Returns the keys under a prefix that it puts or deletes one by one.
    pub(crate) fn written_under<'a>(
        &'a self,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = &'a Vec<u8>> {
        let from = self.writes.range(prefix.to_vec()..).map(|(key, _)| key);
        from.take_while(move |key| key.starts_with(prefix))
    }

    /// Returns the keys that it deletes.
    pub(crate) fn deleted(&self) -> impl Iterator<Item = &Vec<u8>> {
        (self.writes.iter()).filter_map(|(key, write)| write.is_none().then_some(key))
    }

    /// Whether all of its reads have seen the same revision, which it then returns.
    pub(crate) fn single_revision(&self) -> Option<Revision> {
        (!self.has_failed_read && self.keyspace.revision() == self.revision)
            .then_some(self.revision)
    }

    /// Drops the writes and keeps the guards.
    pub fn discard_writes(&mut self) {
        self.writes.clear();
        self.deleted_prefixes.clear();
    }

    /// Builds the transaction. Fails if etcd would reject it, or the catalog would ignore a record as too large.
    pub(crate) fn into_transaction(self, catalog: &Catalog) -> Result<(Vec<Guard>, Vec<WriteOp>)> {
        let guards = self.guards();
        let mut ops = Vec::new();
        for (key, write) in &self.writes {
            let key = Bytes::copy_from_slice(key);
            let Some((mut value, lease)) = write.clone() else {
                let mut prefixes = self.deleted_prefixes.iter();
                if !prefixes.any(|prefix| key.starts_with(prefix)) {
                    ops.push(WriteOp::Delete { key });
                }
                continue;
            };
            if self.verbatim.contains(&key[..]) {
                ops.push(WriteOp::Put { key, value, lease });
                continue;
            }
            check_size(&key, &value, catalog.record_bytes_max(&key))?;
            let new_stamp = || {
                keys::is_catalog_record(&key)
                    .then(|| self.last_stamp(&key).next(WriteKind::Registration))
            };
            if let Some(stamp) = self.stamps.get(&key[..]).copied().or_else(new_stamp) {
                value = stamp.attach(&value).into();
            }
            ops.push(WriteOp::Put { key, value, lease });
        }
        for prefix in &self.deleted_prefixes {
            let (key, end) = prefix_range(prefix);
            ops.push(WriteOp::DeleteRange { key, end });
        }
        let count = guards.len().max(ops.len());
        ensure!(count <= TXN_OPS_MAX, SizeError::Operations(count));
        Ok((guards, ops))
    }

    /// Returns a guard for each read. If that exceeds etcd's limit, the keys that were read but did not exist
    /// are grouped by [`keys::component_and_kind`], and each group gets one range guard.
    fn guards(&self) -> Vec<Guard> {
        let too_many = self.read_keys.len() + self.other_guards.len() > TXN_OPS_MAX;
        let mut guards = self.other_guards.clone();
        let mut missing = Vec::new();
        for (key, &revision) in &self.read_keys {
            let key = Bytes::copy_from_slice(key);
            if too_many && revision == Revision::ZERO {
                missing.push(key)
            } else {
                guards.push(Guard::ModifiedAt { key, revision })
            }
        }
        for group in
            missing.chunk_by(|a, b| keys::component_and_kind(a) == keys::component_and_kind(b))
        {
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
        let stored = stored.unwrap_or_default();
        Some(StoredValue {
            value,
            indexes: Indexes {
                modify: 0,
                ..stored.indexes
            },
            stamp: stored.stamp,
        })
    }
}

fn check_size(key: &[u8], value: &[u8], limit: usize) -> Result<()> {
    ensure!(key.len() + value.len() <= limit, SizeError::Record(limit));
    Ok(())
}

fn prefix_range(prefix: &[u8]) -> (Bytes, Bytes) {
    let range = KeyRange::prefix(prefix);
    let (key, end) = range.to_wire();
    (Bytes::copy_from_slice(key), Bytes::copy_from_slice(end))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Draft, Result};
    use crate::testing::Fixture;

    #[test]
    fn snapshot_reads_never_see_half_of_a_transaction() {
        // A compaction forces a second attempt, which sees the whole transaction.
        for (compacts, expected) in [(false, (true, true, 2)), (true, (false, false, 0))] {
            let fixture = Fixture::new();
            let keys = [b"kv/a", b"kv/b"];
            fixture.write(&keys.map(|key| (key.to_vec(), Some(json!(1)))));
            let found: Result<_> = Draft::read_snapshot(&fixture.keyspace, |draft| {
                let has_first = draft.exists(b"kv/a");
                if has_first {
                    fixture.write(&keys.map(|key| (key.to_vec(), None)));
                    if compacts {
                        fixture.keyspace.compact(fixture.keyspace.revision());
                    }
                }
                Ok((has_first, draft.exists(b"kv/b"), draft.list(b"kv/").len()))
            });
            assert_eq!(found.unwrap(), expected);
        }
    }
}

//! The ZooKeeper keys of the replica, overlaid with the writes that no checkpoint has stored yet.
//!
//! Keys are relative to the configured prefix. `docs/reference/zookeeper.md` describes the layout.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use meridian_engine::quota::Size;
use meridian_keyspace::{
    KeyRange, KeySpan, RangeQuery, Record, Revision, SharedKeyspace, shared::Step,
};

use crate::jute::{Decode, Encode, decode};

pub(crate) const NODES: &str = "nodes";
pub(crate) const DATA: &str = "data";
pub(crate) const EXPIRING: &str = "expiring";
pub(crate) const EPHEMERALS: &str = "ephemerals/";
pub(crate) const SESSIONS: &str = "sessions/";
pub(crate) const TOMBSTONES: &str = "closed/";
/// The highest zxid of any purged tombstone.
pub(crate) const PURGED_ZXID: &str = "horizon";
/// The latest time of any purged tombstone.
pub(crate) const PURGED_TIME: &str = "purged";
/// The ranges of zxids that were skipped after moves of the home.
pub(crate) const ZXID_GAPS: &str = "gaps/";
/// The epoch of the last failover whose grace period has ended.
pub(crate) const FAILOVER: &str = "failover";
pub(crate) const GATEWAYS: &str = "gateways/";
/// Exists once a node has had an ACL that protects it, because etcd's history and snapshots keep the data of deleted nodes.
/// It is among the heartbeats, because no release takes a write there for a change of the tree.
pub(crate) const PROTECTED: &str = "gateways/protected";
pub(crate) const JOURNAL: &str = "log/";
pub(crate) const CHECKPOINT: &str = "checkpoint";

/// What the parts of an unfinished checkpoint have overwritten.
pub(crate) const UNDO: &str = "undo/";

/// Upper bound on what the prefix (64 bytes) and protobuf framing add to each write.
const WRITE_OVERHEAD: usize = 80;

/// Longer keys were not written by a gateway, and are ignored.
pub(crate) const KEY_BYTES_MAX: usize = 129 << 10;

/// Returns whether this is the key of a large value: `data/PATH//ID`. No path contains two slashes in a row.
pub(crate) fn is_value_key(key: &str) -> bool {
    key.starts_with(DATA) && key.contains("//")
}

pub(crate) fn id_key(directory: &str, id: i64) -> String {
    format!("{directory}{id:016x}")
}

/// Parses an id in the exact format of [`id_key`]. Other formats are rejected: commands rebuild the
/// key from the id, so they could never delete such a key.
pub(crate) fn parse_id(name: &str) -> Option<i64> {
    let is_canonical = name.len() == 16
        && name
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if is_canonical {
        i64::from_str_radix(name, 16).ok()
    } else {
        None
    }
}

/// Returns a record's value without copying it.
pub(crate) fn value_of(record: &Record) -> Bytes {
    struct Value(Record);
    impl AsRef<[u8]> for Value {
        fn as_ref(&self) -> &[u8] {
            self.0.fields().value
        }
    }
    Bytes::from_owner(Value(record.clone()))
}

/// New values by key. `None` deletes the key.
#[derive(Clone, Default)]
pub(crate) struct Writes {
    pub(crate) values: BTreeMap<String, Option<Bytes>>,
    /// The size in an etcd transaction.
    pub(crate) bytes: usize,
}

impl Writes {
    pub(crate) fn set(&mut self, key: String, value: Option<Bytes>) {
        self.remove(&key);
        self.bytes += Self::size(&key, &value);
        self.values.insert(key, value);
    }

    pub(crate) fn remove(&mut self, key: &str) {
        let removed = self.values.remove(key);
        self.bytes -= removed.map_or(0, |value| Self::size(key, &value));
    }

    pub(crate) fn size(key: &str, value: &Option<Bytes>) -> usize {
        WRITE_OVERHEAD + key.len() + value.as_ref().map_or(0, Bytes::len)
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        for (key, value) in &other.values {
            self.set(key.clone(), value.clone());
        }
    }

    pub(crate) fn put(&mut self, key: String, value: impl Encode) {
        self.set(key, Some(value.to_bytes()));
    }

    pub(crate) fn delete(&mut self, key: String) {
        self.set(key, None);
    }
}

/// A view of the replica with the overlay on top.
///
/// The replica applies a checkpoint just before the overlay is trimmed. Readers cannot notice
/// that, because the overlay still covers every key of the checkpoint.
pub(crate) struct Store {
    pub(crate) prefix: String,
    pub(crate) replica: Arc<SharedKeyspace>,
    /// Each value has the number of the journal's `Step` that wrote it.
    overlay: BTreeMap<String, (u64, Option<Bytes>)>,
}

impl Store {
    pub(crate) fn new(prefix: String, replica: Arc<SharedKeyspace>) -> Self {
        Self {
            prefix,
            replica,
            overlay: BTreeMap::new(),
        }
    }

    pub(crate) fn etcd_key(&self, key: &str) -> Bytes {
        [&self.prefix, key].concat().into()
    }

    pub(crate) fn relative_key<'a>(&self, record: &'a Record) -> Option<&'a str> {
        let key = record.key().strip_prefix(self.prefix.as_bytes())?;
        str::from_utf8(key)
            .ok()
            .filter(|key| key.len() <= KEY_BYTES_MAX)
    }

    pub(crate) fn write(&mut self, step: u64, writes: &Writes) {
        self.overlay.extend(
            writes
                .values
                .iter()
                .map(|(key, value)| (key.clone(), (step, value.clone()))),
        );
    }

    /// Drops a key from the overlay, unless a step after `step` has written it.
    pub(crate) fn trim(&mut self, key: &str, step: u64) {
        if (self.overlay.get(key)).is_some_and(|(written, _)| *written <= step) {
            self.overlay.remove(key);
        }
    }

    /// Returns a key as etcd stores it, ignoring the overlay.
    pub(crate) fn stored(&self, key: &str) -> Option<Record> {
        let key = self.etcd_key(key);
        self.replica.read(|replica| replica.get(&key).cloned())
    }

    pub(crate) fn stored_revision(&self, key: &str) -> Revision {
        self.stored(key)
            .map_or(Revision::ZERO, |record| record.mod_revision())
    }

    pub(crate) fn get(&self, key: &str) -> Option<Bytes> {
        match self.overlay.get(key) {
            Some((_, value)) => value.clone(),
            None => self.stored(key).as_ref().map(value_of),
        }
    }

    /// Decodes a value. A malformed value counts as missing.
    pub(crate) fn load<T: Decode>(&self, key: &str) -> Option<T> {
        decode(&mut self.get(key)?).ok()
    }

    /// Visits the keys that start with `prefix`, in order and without the prefix. `visit` runs
    /// under the replica's lock and must not use the store.
    pub(crate) fn scan(&self, prefix: &str, mut visit: impl FnMut(&str, &[u8])) {
        let mut emit = |(key, value): (&str, Option<&[u8]>)| {
            if let Some(value) = value {
                visit(&key[prefix.len()..], value);
            }
        };
        let mut overlay = self.overlaid(prefix).peekable();
        let mut merge = |record: &Record| {
            let Some(key) = self.relative_key(record) else {
                return;
            };
            while let Some(earlier) = overlay.next_if(|(other, _)| *other < key) {
                emit(earlier);
            }
            emit(
                overlay
                    .next_if(|(other, _)| *other == key)
                    .unwrap_or((key, Some(record.fields().value))),
            );
        };
        let range = KeyRange::prefix(&self.etcd_key(prefix));
        let scan = self.replica.scan(RangeQuery::of(range.span()));
        let mut scan = scan.expect("the current revision is readable");
        while scan.step(&mut merge) == Step::More {}
        overlay.for_each(emit);
    }

    pub(crate) fn names(&self, prefix: &str) -> Vec<String> {
        let mut names = Vec::new();
        self.scan(prefix, |name, _| names.push(name.to_owned()));
        names
    }

    /// Returns the first `count` of the [names](Self::names) that are greater than `after`.
    pub(crate) fn names_after(&self, prefix: &str, after: &str, count: usize) -> Vec<String> {
        let first = [prefix, after, "\0"].concat();
        let overlay = (self.overlay).range::<str, _>((Bound::Included(&*first), Bound::Unbounded));
        let overlay = overlay.take_while(|(key, _)| key.starts_with(prefix));
        let (mut keys, mut deleted) = (Vec::new(), 0);
        for (key, (_, value)) in overlay {
            match value {
                _ if keys.len() == count => break,
                Some(_) => keys.push(key.clone()),
                None => deleted += 1,
            }
        }
        let range = KeyRange::prefix(&self.etcd_key(prefix));
        let start = self.etcd_key(&first);
        let query = RangeQuery {
            limit: count + deleted,
            ..RangeQuery::of(KeySpan {
                start: &start,
                ..range.span()
            })
        };
        let mut add = |record: &Record| {
            let key = self.relative_key(record);
            let is_deleted = |key: &&str| matches!(self.overlay.get(*key), Some((_, None)));
            keys.extend(key.filter(|key| !is_deleted(key)).map(str::to_owned));
        };
        let _ = self.replica.read(|replica| replica.range(&query, &mut add));
        keys.sort_unstable();
        keys.dedup();
        keys.truncate(count);
        keys.iter()
            .map(|key| key[prefix.len()..].to_owned())
            .collect()
    }

    /// Decodes the values in a directory whose keys are ids.
    pub(crate) fn load_all<T: Decode>(&self, directory: &str) -> Vec<(i64, T)> {
        let mut all = Vec::new();
        self.scan(directory, |name, value| {
            all.extend(parse_id(name).zip(decode(&mut Bytes::copy_from_slice(value)).ok()))
        });
        all
    }

    /// Counts the keys that start with `prefix`.
    pub(crate) fn count(&self, prefix: &str) -> i64 {
        self.replica.read(|replica| {
            let added = self.overlaid(prefix).map(|(key, value)| {
                i64::from(value.is_some()) - i64::from(replica.get(&self.etcd_key(key)).is_some())
            });
            let range = KeyRange::prefix(&self.etcd_key(prefix));
            let query = RangeQuery {
                count_only: true,
                ..RangeQuery::of(range.span())
            };
            let stored = replica.range(&query, &mut |_| {});
            stored.expect("the current revision is readable").count + added.sum::<i64>()
        })
    }

    /// Returns by how much the next checkpoints will grow the etcd keys that start with `start`, from their size at
    /// `revision`. The replica can already have one of those checkpoints.
    pub(crate) fn unstored(&self, start: &[u8], revision: Revision) -> Size {
        let relative = start
            .strip_prefix(self.prefix.as_bytes())
            .and_then(|start| str::from_utf8(start).ok());
        let changes = relative
            .into_iter()
            .flat_map(|prefix| self.overlaid(prefix));
        changes.fold(Size::default(), |sum, (key, value)| {
            let key = self.etcd_key(key);
            let query = RangeQuery {
                revision: Some(revision),
                ..RangeQuery::of(KeySpan::single(&key))
            };
            // If the revision has just been compacted, the key counts as new.
            let mut old = Size::default();
            let _ = self.replica.read(|replica| {
                replica.range(&query, &mut |record| old = Size::of_record(Some(record)))
            });
            sum + Size::of(&key, value.map(<[u8]>::len)) - old
        })
    }

    fn overlaid<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, Option<&'a [u8]>)> {
        self.overlay
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(move |(key, _)| key.starts_with(prefix))
            .map(|(key, (_, value))| (key.as_str(), value.as_deref()))
    }
}

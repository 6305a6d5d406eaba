//! Computes the same `Maintenance.HashKV` as etcd.
//!
//! etcd hashes its table name and its rows up to a revision with CRC-32C. A row's key is the revision (8
//! bytes, big-endian), `_`, the index within the revision (8 bytes), and `t` for a delete. Its value is the
//! `KeyValue`, which for a delete has only the key. A row at or before the compacted revision is hashed
//! only if it is still the newest row of its key.

use std::collections::{BTreeMap, HashMap};

use meridian_etcd_api::{EtcdError, etcdserverpb as pb};
use meridian_home::ResponseHeader;
use meridian_keyspace::{Record, Revision};

use super::disk::Contents;

const TABLE: &[u8] = b"key";

/// A revision and an index within it.
type RowKey = (i64, u32);

/// Hashes the keyspace up to `revision`. Zero means the current revision, `header.revision`.
pub(super) fn hash_kv(
    disk: &Contents,
    revision: i64,
    header: ResponseHeader,
) -> Result<pb::HashKvResponse, EtcdError> {
    let current = header.revision;
    let compacted = disk.compacted();
    if revision > 0 && revision < compacted {
        return Err(EtcdError::COMPACTED);
    }
    if revision > current.get() {
        return Err(EtcdError::FUTURE_REVISION);
    }
    let hash_revision = if revision == 0 {
        current.get()
    } else {
        revision
    };
    let mut history = History {
        compacted,
        until: hash_revision,
        ..History::default()
    };
    for (sub_revision, record) in disk.records() {
        history.put(sub_revision, record.clone());
    }
    Ok(pb::HashKvResponse {
        header: header.to_etcd(),
        hash: history.hash(),
        compact_revision: compacted,
        hash_revision,
    })
}

#[derive(Default)]
struct History {
    compacted: i64,
    until: i64,
    /// The newest row of each live key.
    newest: HashMap<Vec<u8>, RowKey>,
    /// The rows that survived compaction.
    compacted_rows: BTreeMap<RowKey, Record>,
    compacted_row_by_key: HashMap<Vec<u8>, RowKey>,
    /// The rows after the compacted revision.
    recent_rows: Vec<(RowKey, Record)>,
}

impl History {
    fn put(&mut self, sub_revision: u32, record: Record) {
        let at = (record.mod_revision().get(), sub_revision);
        if at.0 > self.until {
            return;
        }
        let key = record.key().to_vec();
        if at.0 <= self.compacted
            && let Some(replaced) = self.compacted_row_by_key.remove(&key)
        {
            self.compacted_rows.remove(&replaced);
        }
        if record.is_tombstone() {
            self.newest.remove(&key);
        } else {
            self.newest.insert(key.clone(), at);
        }
        if at.0 > self.compacted {
            self.recent_rows.push((at, record));
        } else if !record.is_tombstone() {
            self.compacted_rows.insert(at, record);
            self.compacted_row_by_key.insert(key, at);
        }
    }

    fn hash(&self) -> u32 {
        let mut sum = crc32c::crc32c(TABLE);
        for (at, record) in &self.compacted_rows {
            // etcd skips superseded compacted rows, unless no key is live.
            let is_newest = self.newest.get(record.key()) == Some(at);
            if is_newest || self.newest.is_empty() {
                sum = append_row(sum, *at, record);
            }
        }
        for (at, record) in &self.recent_rows {
            sum = append_row(sum, *at, record);
        }
        sum
    }
}

fn append_row(sum: u32, (revision, sub_revision): RowKey, record: &Record) -> u32 {
    let mut key = Vec::with_capacity(18);
    key.extend_from_slice(&revision.to_be_bytes());
    key.push(b'_');
    key.extend_from_slice(&u64::from(sub_revision).to_be_bytes());
    if record.is_tombstone() {
        key.push(b't');
        let bare = Record::tombstone(record.key(), Revision::ZERO);
        return crc32c::crc32c_append(crc32c::crc32c_append(sum, &key), bare.encoded());
    }
    crc32c::crc32c_append(crc32c::crc32c_append(sum, &key), record.encoded())
}

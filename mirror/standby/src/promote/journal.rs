//! The journal of a promotion: the keys that are currently detached from their leases.
//!
//! To give a standby's leases their original TTLs, a promotion detaches their keys, grants the leases again and reattaches the
//! keys. The journal lets an interrupted promotion find those keys again. Each entry is one etcd key, which is written in the
//! transaction that detaches the listed keys. An entry is sized so that this transaction fits etcd's default limits.

use std::{collections::HashSet, mem};

use base64::{Engine, engine::general_purpose::STANDARD};
use meridian_home::cluster::{KeyCondition, KeyLeaseChange, MOVE_KEYS_MAX};
use meridian_keyspace::{LeaseId, Record};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use crate::{hex_id, leases::hold::TTL_MAX_S};

/// The size limit of an entry's transaction. It leaves a third of etcd's 1.5 MiB for overhead that is not counted.
const ENTRY_BYTES_MAX: usize = 1 << 20;
const KEY_OVERHEAD: usize = 96;
const LEASE_OVERHEAD: usize = 64;

/// Returns whether each key fits into a transaction together with its entry.
pub(super) fn fits(keys: &[Vec<u8>]) -> bool {
    keys.iter().all(|key| key_bytes(key) <= ENTRY_BYTES_MAX)
}

/// Returns how much a key adds to a transaction. The key appears in the compare, in the put, and as Base64 in the entry.
fn key_bytes(key: &[u8]) -> usize {
    KEY_OVERHEAD + key.len() * 10 / 3
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JournalEntry {
    /// A lease with many keys appears in several entries.
    #[serde(rename = "leases")]
    pub(super) leases: Vec<DetachedLease>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DetachedLease {
    #[serde(
        rename = "id",
        serialize_with = "write_id",
        deserialize_with = "read_id"
    )]
    pub(super) id: LeaseId,
    /// The original TTL in seconds.
    #[serde(rename = "ttl")]
    pub(super) ttl: i64,
    /// The lease's TTL on the standby, if that is not `ttl` plus the standby's usual extra TTL (the hold).
    #[serde(
        rename = "standby_ttl",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub(super) standby_ttl: Option<i64>,
    #[serde(
        rename = "keys",
        serialize_with = "write_keys",
        deserialize_with = "read_keys"
    )]
    keys: Vec<Vec<u8>>,
}

impl JournalEntry {
    /// Returns `None` if the entry is malformed, or if etcd would refuse to apply it.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let entry: Self = serde_json::from_slice(value).ok()?;
        let mut keys = HashSet::new();
        let is_valid = entry.leases.iter().all(|lease| {
            !lease.id.is_none()
                && (1..=TTL_MAX_S).contains(&lease.ttl)
                && lease
                    .keys
                    .iter()
                    .all(|key| !key.is_empty() && keys.insert(key))
        });
        let is_applicable = is_valid && keys.len() <= MOVE_KEYS_MAX;
        is_applicable.then_some(entry)
    }

    /// Returns one change per key. `rule` maps its lease to the condition and the new lease.
    pub(super) fn changes(
        &self,
        rule: impl Fn(LeaseId) -> (KeyCondition, LeaseId),
    ) -> Vec<KeyLeaseChange> {
        let mut changes = Vec::new();
        for detached in &self.leases {
            for key in detached.keys.iter().cloned() {
                let (only_if, lease) = rule(detached.id);
                changes.push(KeyLeaseChange {
                    key,
                    only_if,
                    lease,
                });
            }
        }
        changes
    }
}

/// Splits leases and their keys into entries.
#[derive(Default)]
pub(super) struct JournalBuilder {
    leases: Vec<DetachedLease>,
    bytes: usize,
    keys: usize,
}

impl JournalBuilder {
    /// Adds a lease, and returns the entries that became full.
    pub(super) fn push(
        &mut self,
        id: LeaseId,
        ttl: i64,
        standby_ttl: Option<i64>,
        keys: Vec<Vec<u8>>,
    ) -> Vec<JournalEntry> {
        let add_lease = |builder: &mut Self| {
            builder.bytes += LEASE_OVERHEAD;
            builder.leases.push(DetachedLease {
                id,
                ttl,
                standby_ttl,
                keys: Vec::new(),
            });
        };
        let mut full = Vec::new();
        if self.bytes + LEASE_OVERHEAD > ENTRY_BYTES_MAX {
            full.extend(self.flush());
        }
        add_lease(self);
        for key in keys {
            let bytes = key_bytes(&key);
            if self.keys == MOVE_KEYS_MAX || self.bytes + bytes > ENTRY_BYTES_MAX {
                full.extend(self.flush());
                add_lease(self);
            }
            self.keys += 1;
            self.bytes += bytes;
            self.leases.last_mut().expect("added above").keys.push(key);
        }
        full
    }

    pub(super) fn flush(&mut self) -> Option<JournalEntry> {
        let leases = mem::take(self).leases;
        if leases.is_empty() {
            return None;
        }
        Some(JournalEntry { leases })
    }
}

pub(super) fn entry_key(prefix: &[u8], number: u32) -> Vec<u8> {
    [prefix, format!("{number:08}").as_bytes()].concat()
}

pub(super) fn next_entry_number(prefix: &[u8], existing: &[Record]) -> u32 {
    let numbers = existing.iter().filter_map(|record| {
        let digits = str::from_utf8(record.key().strip_prefix(prefix)?).ok()?;
        if digits.len() != 8 {
            return None;
        }
        digits.parse::<u32>().ok()
    });
    numbers.max().map_or(0, |last| last + 1)
}

pub(super) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain structs serialize")
}

fn write_id<S: Serializer>(id: &LeaseId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}

fn read_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<LeaseId, D::Error> {
    hex_id::deserialize(deserializer).map(LeaseId::new)
}

fn write_keys<S: Serializer>(keys: &[Vec<u8>], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(keys.iter().map(|key| STANDARD.encode(key)))
}

fn read_keys<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Vec<u8>>, D::Error> {
    let keys = Vec::<String>::deserialize(deserializer)?;
    let keys = keys.iter().map(|key| STANDARD.decode(key));
    keys.collect::<Result<_, _>>().map_err(Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(n: usize, bytes: usize) -> Vec<Vec<u8>> {
        (0..n)
            .map(|i| {
                let mut key = (i as u64).to_be_bytes().to_vec();
                key.resize(bytes.max(8), 0xff);
                key
            })
            .collect()
    }

    fn build(leases: Vec<(i64, Vec<Vec<u8>>)>) -> Vec<JournalEntry> {
        let mut builder = JournalBuilder::default();
        let mut entries = Vec::new();
        for (id, keys) in leases {
            entries.extend(builder.push(LeaseId::new(id), 10, None, keys));
        }
        entries.extend(builder.flush());
        entries
    }

    #[test]
    fn large_lease_spans_several_entries() {
        let entries = build(vec![(1, keys(3, 20)), (2, keys(10_000, 20)), (3, vec![])]);
        assert!(entries.len() >= 3, "{}", entries.len());
        let mut seen = Vec::new();
        for entry in &entries {
            let count: usize = entry.leases.iter().map(|lease| lease.keys.len()).sum();
            assert!(count <= MOVE_KEYS_MAX);
            for lease in entry.leases.iter().filter(|lease| lease.id.get() == 2) {
                seen.extend(lease.keys.clone());
            }
        }
        assert_eq!(seen, keys(10_000, 20));
        let last = &entries[entries.len() - 1].leases;
        assert_eq!(last[last.len() - 1].id, LeaseId::new(3));
    }

    #[test]
    fn entries_are_limited_in_bytes() {
        for entry in build(vec![(1, keys(400, 10_000))]) {
            assert!(to_json(&entry).len() < ENTRY_BYTES_MAX / 2);
            assert!(entry.leases[0].keys.len() * 20_000 < ENTRY_BYTES_MAX);
        }
    }

    #[test]
    fn entry_round_trips() {
        let entries = build(vec![(i64::MAX, keys(2, 9)), (-1, vec![])]);
        let bytes = to_json(&entries[0]);
        let read: JournalEntry = JournalEntry::decode(&bytes).unwrap();
        assert_eq!(read, entries[0]);
        let text = String::from_utf8(bytes).unwrap();
        assert!(text.contains("\"id\":\"7fffffffffffffff\""), "{text}");
    }

    #[test]
    fn records_that_etcd_would_refuse_are_rejected() {
        for lease in [
            r#"{"id":"0","ttl":5,"keys":[]}"#,
            r#"{"id":"1","ttl":9000000001,"keys":[]}"#,
            r#"{"id":"1","ttl":5,"keys":[""]}"#,
            r#"{"id":"1","ttl":5,"keys":["YQ==","YQ=="]}"#,
        ] {
            let entry = format!(r#"{{"leases":[{lease}]}}"#);

            assert_eq!(JournalEntry::decode(entry.as_bytes()), None, "{entry}");
        }
    }
}

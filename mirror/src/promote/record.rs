//! What a promotion writes down of the keys it has taken off their leases.
//!
//! One record is one key under the promotion's own, written in the revision that takes the keys off,
//! and removed in the one that attaches them again. Invariant: a record and its transaction stay
//! within etcd's default limits whatever the keys, unless a single key is near those limits itself.

use std::collections::HashSet;

use base64::{Engine, engine::general_purpose::STANDARD};
use meridian_home::cluster::MOVE_KEYS_MAX;
use meridian_keyspace::{KeyRange, LeaseId};
use serde::{Deserialize, Serialize};

use crate::leases::TTL_MAX_S;

/// etcd takes requests of 1.5 MiB; a third is left for what is not counted.
const RECORD_BYTES_MAX: usize = 1 << 20;

/// What one move may have; it takes some tens of milliseconds.
const RECORD_KEYS_MAX: usize = MOVE_KEYS_MAX;

/// Beside its key, what a key costs in messages and in the record: two length-prefixed copies, their
/// guards and envelopes.
const KEY_BYTES: usize = 96;

/// What a lease costs in the record.
const LEASE_BYTES: usize = 64;

/// The keys of some leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// A lease whose keys are in several records is in each of them.
    pub(super) leases: Vec<LeaseRecord>,
}

/// One lease, with those of its keys that are in this record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeaseRecord {
    #[serde(with = "hex")]
    pub(super) id: LeaseId,
    /// What the home granted, in seconds.
    pub(super) ttl: i64,
    /// What it has on the standby, where that is not the same and the hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) here: Option<i64>,
    #[serde(with = "keys")]
    pub(super) keys: Vec<Vec<u8>>,
}

/// A lease's id, its own time, and what it has on the standby where that is not the same and the hold.
type Of = (LeaseId, i64, Option<i64>);

/// Fills records.
#[derive(Default)]
pub(super) struct Filling {
    record: Record,
    bytes: usize,
    keys: usize,
}

impl Filling {
    /// Takes a lease in, with the fields that it has in each record; the records that became full.
    pub(super) fn take(&mut self, of: Of, keys: Vec<Vec<u8>>) -> Vec<Record> {
        let mut full = Vec::new();
        if self.bytes + LEASE_BYTES > RECORD_BYTES_MAX {
            full.push(self.flush());
        }
        self.open(of);
        for key in keys {
            // The key is in the guard, in the put and, a third longer, in the record.
            let bytes = KEY_BYTES + key.len() * 10 / 3;
            if self.keys == RECORD_KEYS_MAX || self.bytes + bytes > RECORD_BYTES_MAX {
                full.push(self.flush());
                self.open(of);
            }
            self.keys += 1;
            self.bytes += bytes;
            let lease = self.record.leases.last_mut();
            lease.expect("a lease was opened above").keys.push(key);
        }
        full
    }

    /// What is left.
    pub(super) fn finish(mut self) -> Option<Record> {
        (!self.record.leases.is_empty()).then(|| self.flush())
    }

    fn open(&mut self, (id, ttl, here): Of) {
        self.bytes += LEASE_BYTES;
        let keys = Vec::new();
        self.record.leases.push(LeaseRecord {
            id,
            ttl,
            here,
            keys,
        });
    }

    fn flush(&mut self) -> Record {
        (self.bytes, self.keys) = (0, 0);
        std::mem::take(&mut self.record)
    }
}

/// Where the record of this number is, of the promotion under the key `of`.
pub(super) fn key(of: &[u8], number: u32) -> Vec<u8> {
    [of, format!("/{number:08}").as_bytes()].concat()
}

/// Where all of its records are.
pub(super) fn all(of: &[u8]) -> KeyRange {
    // '0' is the byte after '/'.
    KeyRange::from_wire(&[of, b"/"].concat(), &[of, b"0"].concat())
}

/// The number in a record's key.
pub(super) fn number(of: &[u8], key: &[u8]) -> Option<u32> {
    let digits = key.strip_prefix(of)?.strip_prefix(b"/")?;
    str::from_utf8(digits)
        .ok()
        .filter(|digits| digits.len() == 8)?
        .parse()
        .ok()
}

/// Writes a record, or the intent.
pub(super) fn encode(told: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(told).expect("plain fields and lists have no keys that JSON lacks")
}

/// Parses a record. Returns `None` if it is malformed, or if etcd would refuse to apply it.
pub(super) fn decode(value: &[u8]) -> Option<Record> {
    let record: Record = serde_json::from_slice(value).ok()?;
    let mut keys = HashSet::new();
    let is_valid = record.leases.iter().all(|lease| {
        !lease.id.is_none()
            && (1..=TTL_MAX_S).contains(&lease.ttl)
            && lease
                .keys
                .iter()
                .all(|key| !key.is_empty() && keys.insert(key))
    });
    (is_valid && keys.len() <= RECORD_KEYS_MAX).then_some(record)
}

/// Ids as etcdctl prints them.
mod hex {
    use serde::{Deserializer, Serializer, de::Error};

    use super::{Deserialize, LeaseId};

    pub(super) fn serialize<S: Serializer>(id: &LeaseId, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{id}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<LeaseId, D::Error> {
        let digits = String::deserialize(from)?;
        let id = u64::from_str_radix(&digits, 16).map_err(D::Error::custom)?;
        Ok(LeaseId::new(id.cast_signed()))
    }
}

/// Keys are any bytes.
mod keys {
    use serde::{Deserializer, Serializer, de::Error};

    use super::{Deserialize, Engine, STANDARD};

    pub(super) fn serialize<S: Serializer>(keys: &[Vec<u8>], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(keys.iter().map(|key| STANDARD.encode(key)))
    }

    pub(super) fn deserialize<'de, D>(from: D) -> Result<Vec<Vec<u8>>, D::Error>
    where
        D: Deserializer<'de>,
    {
        let keys = Vec::<String>::deserialize(from)?;
        let keys = keys.iter().map(|key| STANDARD.decode(key));
        keys.collect::<Result<_, _>>().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests;

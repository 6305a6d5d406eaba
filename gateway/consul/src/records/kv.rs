//! The locks and recent deletions of KV entries. The entries themselves are read from the replica.

use std::collections::{BTreeSet, HashMap, VecDeque};

use meridian_keyspace::Record;

use crate::{keys::Lowercase, kv::Entry};

/// About 6 MB at 100 bytes per key.
const DELETIONS_MAX: usize = 65_536;

/// The longest key whose deletion is recorded. Deleting a longer key raises the index of all prefixes.
const DELETED_KEY_BYTES_MAX: usize = 1024;

/// What the replica does not show of KV entries. Keys are etcd keys.
#[derive(Debug, Default)]
pub(crate) struct KvIndex {
    /// The revision of the last change to any entry.
    pub(crate) index: u64,
    /// The last revision that gave a lock a new holder.
    pub(crate) last_grant: u64,
    locked_keys: HashMap<Lowercase, BTreeSet<Vec<u8>>>,
    lock_holders: HashMap<Vec<u8>, Lowercase>,
    deletions: VecDeque<(u64, Vec<u8>)>,
    /// Deletions up to this revision may be missing from the list.
    deletions_floor: u64,
}

impl KvIndex {
    /// Whether a session holds the entry with this etcd key.
    pub(crate) fn is_locked(&self, key: &[u8]) -> bool {
        self.lock_holders.contains_key(key)
    }

    pub(crate) fn locked_keys(&self, session: &str) -> impl Iterator<Item = &Vec<u8>> {
        self.locked_keys
            .get(&Lowercase::new(session))
            .into_iter()
            .flatten()
    }

    /// Returns an upper bound on the revision of the last deletion under a prefix.
    pub(crate) fn last_deletion(&self, prefix: &[u8]) -> u64 {
        let found = self
            .deletions
            .iter()
            .rfind(|(_, key)| key.starts_with(prefix));
        found
            .map_or(0, |(revision, _)| *revision)
            .max(self.deletions_floor)
    }

    pub(super) fn raise_floor(&mut self, floor: u64) {
        self.index = self.index.max(floor);
        self.deletions_floor = self.deletions_floor.max(floor);
    }

    pub(super) fn apply(&mut self, key: &[u8], record: &Record, revision: u64) {
        self.index = self.index.max(revision);
        let previous = self.lock_holders.remove(key);
        if let Some(session) = &previous
            && let Some(keys) = self.locked_keys.get_mut(session)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.locked_keys.remove(session);
            }
        }
        if record.is_tombstone() {
            return self.record_deletion(key, revision);
        }
        let session = Entry::decode(record.fields().value).session;
        if !session.is_empty() {
            if previous != Some(Lowercase::new(session)) {
                self.last_grant = self.last_grant.max(revision);
            }
            self.locked_keys
                .entry(Lowercase::new(session))
                .or_default()
                .insert(key.to_vec());
            self.lock_holders
                .insert(key.to_vec(), Lowercase::new(session));
        }
    }

    fn record_deletion(&mut self, key: &[u8], revision: u64) {
        if key.len() > DELETED_KEY_BYTES_MAX {
            return self.raise_floor(revision);
        }
        self.deletions.push_back((revision, key.to_vec()));
        if self.deletions.len() > DELETIONS_MAX
            && let Some((oldest, _)) = self.deletions.pop_front()
        {
            self.raise_floor(oldest);
        }
    }
}

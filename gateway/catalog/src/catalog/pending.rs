//! The changes of this region's catalog that the log does not have yet.
//!
//! A change starts here, at the gateway that received it, and is copied to the region's other gateways. It ends when
//! the log has it or something newer. Normally that takes one round trip, and clients see only the log. If it takes
//! longer, the pending changes are *shown*: they replace the log's records in the index.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Bound,
    sync::Arc,
    time::Instant,
};

use serde::{Deserialize, Serialize};

use crate::{keys, model::CheckRecord, stamp::Stamp};

/// The memory of an entry besides its key and value.
const ENTRY_BYTES: usize = 512;

/// The new state of one record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RecordChange {
    pub key: String,
    /// The value without its stamp. `None` removes the record.
    pub value: Option<String>,
    pub stamp: Stamp,
    /// A revision at which the log had the registration that this change belongs to.
    pub(crate) stored_at: Option<u64>,
    /// The `X-Consul-Index` while it is shown. It is a logical clock, so that all gateways report the same.
    pub index: u64,
    /// A hash of the address of the client that caused it, or zero.
    pub client: u32,
}

impl RecordChange {
    /// Whether it is newer than the log, which at `revision` has this record and this marker of a removal.
    pub(crate) fn supersedes(
        &self,
        revision: u64,
        stored: Option<Stamp>,
        removed: Option<Stamp>,
    ) -> bool {
        // Transactions and other regions delete records without leaving a marker.
        let was_deleted = stored.is_none() && self.stored_at.is_some_and(|at| at <= revision);
        !was_deleted && Some(self.stamp) > stored.max(removed)
    }

    pub(crate) fn bytes(&self) -> usize {
        ENTRY_BYTES + self.key.len() + self.value.as_ref().map_or(0, String::len)
    }

    /// Returns the key segment of the record's node.
    pub(crate) fn node(&self) -> &str {
        let path = self.key.strip_prefix(keys::PREFIX).unwrap_or_default();
        path.split('/').nth(2).unwrap_or_default()
    }

    /// Orders the changes of one node, so that an instance never appears without its checks.
    fn rank(&self) -> u8 {
        match (keys::kind(self.key.as_bytes()), &self.value) {
            (b"service", None) => 0,
            (b"check", Some(_)) => 1,
            (_, Some(_)) => 2,
            (_, None) => 3,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub change: Arc<RecordChange>,
    /// The number of the channel that it came from. `None` if this gateway made it.
    pub source: Option<u64>,
    pub received: Instant,
    /// The service instance of a check. Empty for other records.
    service_id: String,
    sequence: u64,
}

/// The changes of one node.
#[derive(Debug, Default)]
struct NodeChanges {
    /// Their [ranks](RecordChange::rank) and keys.
    keys: BTreeSet<(u8, Vec<u8>)>,
    /// How many of them this gateway has made.
    own: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Pending {
    entries: BTreeMap<Vec<u8>, Entry>,
    by_sequence: BTreeMap<u64, Vec<u8>>,
    by_node: HashMap<String, NodeChanges>,
    own: usize,
    last_sequence: u64,
    hidden: BTreeSet<Vec<u8>>,
    /// The highest index of any change.
    pub(crate) clock: u64,
    pub bytes: usize,
    bytes_by_client: HashMap<u32, usize>,
}

impl Pending {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Arc<RecordChange>> {
        Some(&self.entries.get(key)?.change)
    }

    pub(crate) fn count(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn under<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Entry> {
        let from = self
            .entries
            .range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        from.map_while(move |(key, entry)| key.starts_with(prefix).then_some(entry))
    }

    /// Returns the entries that were added after `sequence`, in that order, with their numbers.
    pub(crate) fn after(&self, sequence: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let later = self.by_sequence.range(sequence + 1..);
        later.map(|(sequence, key)| (*sequence, &self.entries[key]))
    }

    /// Returns the nodes that have changes.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &str> {
        self.by_node.keys().map(String::as_str)
    }

    /// Returns the entries of a node, in the order in which the home must get them.
    pub(crate) fn of_node(&self, node: &str) -> impl Iterator<Item = &Entry> {
        let keys = self
            .by_node
            .get(node)
            .into_iter()
            .flat_map(|node| &node.keys);
        keys.map(|(_, key)| &self.entries[key])
    }

    /// Returns how many of the changes this gateway has made.
    pub(crate) fn own_count(&self) -> usize {
        self.own
    }

    /// Whether this gateway has made any change of a node.
    pub(crate) fn has_own(&self, node: &str) -> bool {
        self.by_node.get(node).is_some_and(|node| node.own > 0)
    }

    /// Returns the keys under `prefix` of a service instance's hidden checks.
    pub(crate) fn hidden_checks<'a>(
        &'a self,
        prefix: &'a [u8],
        service_id: &'a str,
    ) -> impl Iterator<Item = &'a Vec<u8>> {
        let from = (self.hidden).range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        from.take_while(move |key| key.starts_with(prefix))
            .filter(|key| {
                self.entries[*key]
                    .service_id
                    .eq_ignore_ascii_case(service_id)
            })
    }

    pub(crate) fn bytes_of(&self, client: u32) -> usize {
        self.bytes_by_client.get(&client).copied().unwrap_or(0)
    }

    pub(crate) fn is_shown(&self, key: &[u8]) -> bool {
        self.entries.contains_key(key) && !self.is_hidden(key)
    }

    pub(crate) fn is_hidden(&self, key: &[u8]) -> bool {
        self.hidden.contains(key)
    }

    pub(crate) fn hidden(&self) -> impl Iterator<Item = &Entry> {
        self.hidden.iter().map(|key| &self.entries[key])
    }

    /// Continues the numbering of a previous set, so that the channels send every entry of this one.
    pub(super) fn continue_from(&mut self, previous: &Self) {
        (self.last_sequence, self.clock) = (previous.last_sequence, previous.clock);
    }

    /// Adds a hidden entry, in place of any other for that key.
    pub(super) fn insert(&mut self, change: RecordChange, source: Option<u64>) {
        let key = change.key.clone().into_bytes();
        let waiting_since = self.entries.get(&key).map(|entry| entry.received);
        self.remove(&key);
        self.last_sequence += 1;
        self.clock = self.clock.max(change.index);
        self.bytes += change.bytes();
        *self.bytes_by_client.entry(change.client).or_default() += change.bytes();
        self.by_sequence.insert(self.last_sequence, key.clone());
        self.hidden.insert(key.clone());
        let node = self.by_node.entry(change.node().to_owned()).or_default();
        node.keys.insert((change.rank(), key.clone()));
        node.own += usize::from(source.is_none());
        self.own += usize::from(source.is_none());
        let check = match (keys::kind(&key), &change.value) {
            (b"check", Some(value)) => serde_json::from_str::<CheckRecord>(value).ok(),
            _ => None,
        };
        let entry = Entry {
            service_id: check.map(|check| check.service_id).unwrap_or_default(),
            change: Arc::new(change),
            source,
            received: waiting_since.unwrap_or_else(Instant::now),
            sequence: self.last_sequence,
        };
        self.entries.insert(key, entry);
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some(Entry {
            change,
            sequence,
            source,
            ..
        }) = self.entries.remove(key)
        else {
            return;
        };
        self.by_sequence.remove(&sequence);
        self.hidden.remove(key);
        self.own -= usize::from(source.is_none());
        if let Some(node) = self.by_node.get_mut(change.node()) {
            node.keys.remove(&(change.rank(), key.to_vec()));
            node.own -= usize::from(source.is_none());
            if node.keys.is_empty() {
                self.by_node.remove(change.node());
            }
        }
        self.bytes -= change.bytes();
        let rest = self.bytes_by_client.remove(&change.client).unwrap_or(0) - change.bytes();
        if rest > 0 {
            self.bytes_by_client.insert(change.client, rest);
        }
    }

    /// Records that the log has the registration `stored` of a key, at `revision`.
    pub(super) fn note_stored(&mut self, key: &[u8], stored: Stamp, revision: u64) {
        if let Some(entry) = self.entries.get_mut(key)
            && entry.change.stamp.registered == stored.registered
        {
            Arc::make_mut(&mut entry.change).stored_at = Some(revision);
        }
    }

    /// Marks all entries as shown, and returns those that were hidden.
    pub(super) fn show(&mut self) -> Vec<Arc<RecordChange>> {
        let hidden = std::mem::take(&mut self.hidden);
        hidden
            .iter()
            .filter_map(|key| self.get(key).cloned())
            .collect()
    }
}

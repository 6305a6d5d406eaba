//! An in-memory index of the Consul records in the replica.
//!
//! The engine updates it before a revision counts as applied, so it is never behind a read that the engine has
//! admitted.

mod change;
mod index;
mod kv;
mod pending;
mod region;

use std::sync::Arc;

use meridian_engine::DerivedState;
use meridian_keyspace::{Change, SharedKeyspace};
use parking_lot::RwLock;

use crate::keys;
pub use change::{Topic, Waiter};
pub use index::CatalogIndex;
pub(crate) use pending::RecordChange;
pub use region::{Instance, Instances, NodeEntry, RegionIndex};

/// The index, and the blocking queries that wait for it to change.
pub struct Catalog {
    index: RwLock<CatalogIndex>,
    waiters: change::Waiters,
    kv_prefix: Vec<u8>,
    untranslated_region: Option<String>,
}

impl Catalog {
    /// Creates an empty catalog whose global KV entries are stored under `kv_prefix`. With `untranslated_region`, the
    /// nodes and services of all other regions appear with their WAN addresses.
    pub fn new(kv_prefix: &[u8], untranslated_region: Option<String>) -> Arc<Self> {
        Arc::new(Self {
            index: RwLock::default(),
            waiters: change::Waiters::default(),
            kv_prefix: kv_prefix.to_vec(),
            untranslated_region,
        })
    }

    /// Whether other regions appear with their WAN addresses.
    pub fn translates_addresses(&self) -> bool {
        self.untranslated_region.is_some()
    }

    /// Wakes the waiters for a topic that is not about records.
    pub(crate) fn wake(&self, topic: Topic) {
        self.waiters.wake(&[topic]);
    }

    /// Runs `read` under the index's lock, which blocks updates of the replica. Keep `read` short: return clones
    /// of the `Arc`s, and serialize them after the call.
    pub fn read<R>(&self, read: impl FnOnce(&CatalogIndex) -> R) -> R {
        read(&self.index.read())
    }

    /// Subscribes to changes. Call it before reading the index, so that no change is missed.
    pub fn waiter(&self, topics: impl Into<Vec<Topic>>) -> Waiter<'_> {
        self.waiters.register(topics.into())
    }

    /// Changes the index and wakes the affected waiters.
    pub fn update(&self, change: impl FnOnce(&mut CatalogIndex)) {
        let mut index = self.index.write();
        change(&mut index);
        let topics = index.flush();
        drop(index);
        self.waiters.wake(&topics);
    }
}

impl DerivedState for Catalog {
    fn rebuild(&self, keyspace: &Arc<SharedKeyspace>) {
        let mut index = CatalogIndex::new(keyspace, self.untranslated_region.clone());
        let mut load = |prefix: &[u8]| {
            keys::scan(keyspace, prefix, |record| {
                index.apply(record, &self.kv_prefix)
            })
        };
        let revision = load(keys::PREFIX.as_bytes()).max(load(&self.kv_prefix));
        self.index.write().replace_with(index, revision);
    }

    fn on_installed(&self) {
        self.waiters.wake_all();
    }

    fn apply(&self, change: &Arc<Change>) {
        let is_consul = |key: &[u8]| {
            key.starts_with(keys::PREFIX.as_bytes()) || key.starts_with(&self.kv_prefix)
        };
        let mut events = change
            .events
            .iter()
            .filter(|event| is_consul(event.record.key()))
            .peekable();
        if events.peek().is_some() {
            self.update(|index| {
                events.for_each(|event| index.apply(&event.record, &self.kv_prefix))
            });
        }
    }
}

#[cfg(test)]
mod tests;

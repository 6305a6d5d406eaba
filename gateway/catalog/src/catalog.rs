//! An in-memory index of the catalog's records in the replica.
//!
//! The engine updates it before a revision counts as applied, so it is never behind a read that the engine has
//! admitted.

mod change;
mod index;
mod pending;
mod region;

use std::sync::{
    Arc, Weak,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use meridian_engine::DerivedState;
use meridian_keyspace::{Change, SharedKeyspace};
use parking_lot::RwLock;

use crate::{format::FormatError, keys};
pub use change::{Topic, Waiter};
pub use index::{CatalogIndex, Extension};
pub(crate) use pending::RecordChange;
pub use region::{Instance, Instances, NodeEntry, RegionIndex, insert_or_remove};

/// The index, and the blocking queries that wait for it to change.
pub struct Catalog {
    index: RwLock<CatalogIndex>,
    /// Whether the index's format is in the way. Each request asks, so this spares it the lock.
    has_format_error: AtomicBool,
    waiters: change::Waiters,
    /// It has no records, so its settings can be read without the lock.
    pub(crate) extension: Option<Box<dyn Extension>>,
    untranslated_region: Option<String>,
}

impl Catalog {
    /// Creates an empty catalog. With `untranslated_region`, the nodes and services of all other regions appear with
    /// their WAN addresses.
    pub fn new(
        extension: Option<Box<dyn Extension>>,
        untranslated_region: Option<String>,
    ) -> Arc<Self> {
        Arc::new(Self {
            index: CatalogIndex::new(Weak::new(), None, extension.as_deref()).into(),
            has_format_error: AtomicBool::new(false),
            waiters: change::Waiters::default(),
            extension,
            untranslated_region,
        })
    }

    pub(crate) fn record_bytes_max(&self, key: &[u8]) -> usize {
        match &self.extension {
            // Only the home limits what is not indexed.
            _ if !self.prefixes().any(|prefix| key.starts_with(prefix)) => usize::MAX,
            Some(extension) if !keys::is_own(key) => extension.record_bytes_max(key),
            Some(_) | None => keys::record_bytes_max(key),
        }
    }

    fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
        let others = self.extension.as_deref().map(Extension::prefixes);
        [keys::PREFIX.as_bytes()]
            .into_iter()
            .chain(others.into_iter().flatten())
    }

    /// Fails unless the stored keys have the format that this release serves.
    pub fn check_format(&self) -> Result<(), FormatError> {
        if self.has_format_error.load(SeqCst) {
            self.read(|index| index.format.check())
        } else {
            Ok(())
        }
    }

    fn note_format(&self, index: &CatalogIndex) {
        self.has_format_error
            .store(index.format.check().is_err(), SeqCst);
    }

    /// Whether other regions appear with their WAN addresses.
    pub fn translates_addresses(&self) -> bool {
        self.untranslated_region.is_some()
    }

    /// Wakes the waiters for a topic that is not about the indexed records.
    pub fn wake(&self, topic: Topic) {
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
        self.note_format(&index);
        let topics = index.flush();
        drop(index);
        self.waiters.wake(&topics);
    }
}

impl DerivedState for Catalog {
    fn rebuild(&self, keyspace: &Arc<SharedKeyspace>) {
        let mut index = CatalogIndex::new(
            Arc::downgrade(keyspace),
            self.untranslated_region.clone(),
            self.extension.as_deref(),
        );
        let load = |prefix| keys::scan(keyspace, prefix, |record| index.apply(record));
        let revision = self.prefixes().map(load).fold(0, u64::max);
        let mut current = self.index.write();
        current.replace_with(index, revision);
        self.note_format(&current);
    }

    fn on_installed(&self) {
        self.waiters.wake_all();
    }

    fn apply(&self, change: &Arc<Change>) {
        let is_indexed = |key: &[u8]| self.prefixes().any(|prefix| key.starts_with(prefix));
        let mut events = change
            .events
            .iter()
            .filter(|event| is_indexed(event.record.key()))
            .peekable();
        if events.peek().is_some() {
            self.update(|index| events.for_each(|event| index.apply(&event.record)));
        }
    }
}

#[cfg(test)]
mod tests;

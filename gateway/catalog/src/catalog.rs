//! An in-memory index of the catalog's records in the replica.
//!
//! The replica's task applies a small change at once. It leaves a large one, or one that finds the index in use, in a
//! *backlog*, so that the replica and the other protocols never wait for this index. Every reader first finishes the
//! backlog, so the index is never behind a read that the engine has admitted.

mod change;
mod index;
mod pending;
mod region;

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use meridian_engine::DerivedState;
use meridian_keyspace::{Change, SharedKeyspace};
use meridian_runtime::spawn_blocking;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use tokio::sync::Notify;

use crate::{format::FormatError, keys};
pub use change::{Topic, Waiter};
pub use index::{CatalogIndex, Extension};
pub(crate) use pending::{Pending, RecordChange};
pub use region::{Instance, Instances, NodeEntry, RegionIndex, insert_or_remove};

/// The replica's task applies this many records and rebuilds this many instances, which takes about a millisecond.
const INLINE_WORK_MAX: usize = 256;

/// How long it waits for the index's readers.
const INLINE_WAIT_MAX: Duration = Duration::from_millis(1);

/// After this long, a request applies the backlog itself.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(1);

/// Bounds the memory if the index cannot keep up at all. The replica then has to wait.
const BACKLOG_REVISIONS_MAX: usize = 4096;

/// The index, and the blocking queries that wait for it to change.
pub struct Catalog {
    index: RwLock<CatalogIndex>,
    /// Whether the index's format is in the way. Each request asks, so this spares it the lock.
    has_format_error: AtomicBool,
    /// The revisions that the index lacks. `Some` also while only the flush of its last revision is left.
    backlog: Mutex<Option<Vec<Arc<Change>>>>,
    /// Whether there is a backlog, or somebody is still working on it.
    is_behind: AtomicBool,
    backlog_added: Notify,
    backlog_done: Notify,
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
            backlog: Mutex::default(),
            is_behind: AtomicBool::new(false),
            backlog_added: Notify::new(),
            backlog_done: Notify::new(),
            waiters: change::Waiters::default(),
            extension,
            untranslated_region,
        })
    }

    pub(crate) fn record_bytes_max(&self, key: &[u8]) -> usize {
        match &self.extension {
            // Only the home limits what is not indexed.
            _ if !self.is_indexed(key) => usize::MAX,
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
        if self.is_behind.load(SeqCst) || self.has_format_error.load(SeqCst) {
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

    /// Runs `read` under the index's lock, which blocks its updates. Keep `read` short: return clones
    /// of the `Arc`s, and serialize them after the call.
    pub fn read<R>(&self, read: impl FnOnce(&CatalogIndex) -> R) -> R {
        if self.is_behind.load(SeqCst) {
            return read(&RwLockWriteGuard::downgrade(self.lock_current()));
        }
        read(&self.index.read())
    }

    /// Subscribes to changes. Call it before reading the index, so that no change is missed.
    pub fn waiter(&self, topics: impl Into<Vec<Topic>>) -> Waiter<'_> {
        self.waiters.register(topics.into())
    }

    /// Changes the index and wakes the affected waiters.
    pub fn update(&self, change: impl FnOnce(&mut CatalogIndex)) {
        let mut index = self.lock_current();
        change(&mut index);
        self.publish(index);
    }

    fn publish(&self, mut index: RwLockWriteGuard<'_, CatalogIndex>) {
        self.note_format(&index);
        let topics = index.flush();
        drop(index);
        self.waiters.wake(&topics);
    }

    /// Locks the index, and applies the backlog up to this moment.
    fn lock_current(&self) -> RwLockWriteGuard<'_, CatalogIndex> {
        let mut index = self.index.write();
        let backlog = self.backlog.lock().take();
        if let Some(changes) = backlog {
            let mut topics = index.flush();
            for change in changes {
                self.apply_records(&mut index, &change);
                topics.extend(index.flush());
            }
            self.note_format(&index);
            self.waiters.wake(&topics);
            let backlog = self.backlog.lock();
            self.is_behind.store(backlog.is_some(), SeqCst);
            self.backlog_done.notify_waiters();
        }
        index
    }

    fn is_indexed(&self, key: &[u8]) -> bool {
        self.prefixes().any(|prefix| key.starts_with(prefix))
    }

    fn apply_records(&self, index: &mut CatalogIndex, change: &Change) {
        index.applying = Some(change.revision);
        for event in &change.events {
            if self.is_indexed(event.record.key()) {
                index.apply(&event.record);
            }
        }
        index.applying = None;
    }

    /// Leaves a revision to the backlog, or with `None` only the flush. Returns the backlog's length.
    fn defer(&self, change: Option<&Arc<Change>>) -> usize {
        let mut backlog = self.backlog.lock();
        let changes = backlog.get_or_insert_default();
        changes.extend(change.cloned());
        self.is_behind.store(true, SeqCst);
        self.backlog_added.notify_one();
        changes.len()
    }

    /// Waits for the present backlog without blocking a thread, as [`Self::read`] would.
    pub(crate) async fn wait_for_backlog(&self) {
        if self.is_behind.load(SeqCst) {
            let done = self.backlog_done.notified();
            if self.is_behind.load(SeqCst) {
                // A gateway that is stopping has no task for it.
                let _ = tokio::time::timeout(BACKLOG_WAIT_MAX, done).await;
            }
        }
    }

    /// Applies each backlog on a thread of its own. Never returns.
    pub(crate) async fn work_off_backlog(self: Arc<Self>) {
        loop {
            self.backlog_added.notified().await;
            let catalog = Arc::clone(&self);
            let applied = spawn_blocking(move || drop(catalog.lock_current())).await;
            applied.expect("applying the backlog does not panic");
        }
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
        let mut current = self.lock_current();
        current.replace_with(index, revision);
        self.note_format(&current);
    }

    fn on_installed(&self) {
        self.waiters.wake_all();
    }

    fn apply(&self, change: &Arc<Change>) {
        if !(change.events.iter()).any(|event| self.is_indexed(event.record.key())) {
            return;
        }
        if change.events.len() <= INLINE_WORK_MAX
            && !self.is_behind.load(SeqCst)
            && let Some(mut index) = self.index.try_write_for(INLINE_WAIT_MAX)
        {
            self.apply_records(&mut index, change);
            if index.dirty_instances() <= INLINE_WORK_MAX {
                self.publish(index);
            } else {
                self.defer(None);
            }
        } else if self.defer(Some(change)) > BACKLOG_REVISIONS_MAX {
            drop(self.lock_current());
        }
    }
}

#[cfg(test)]
mod tests;

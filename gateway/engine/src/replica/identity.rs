//! Identifies the history that the replica belongs to, so that it never resumes on another one.

use std::sync::atomic::Ordering;

use meridian_keyspace::{Fingerprint, Record, Revision};
use meridian_revlog::Epoch;
use meridian_revlog::topology::Topology;

use crate::Engine;

/// How many revisions, and how many events of each, are searched for a write that is not a deletion.
const SEARCHED_MAX: usize = 64;

impl Engine {
    /// How often the home was restored or replaced. Revisions from before and after are not comparable.
    #[inline]
    pub fn replacements(&self) -> u64 {
        self.replacements.load(Ordering::Acquire)
    }

    /// The epoch of the replica's own log. [`Engine::epoch`] may already be a later one.
    pub fn replica_epoch(&self) -> Epoch {
        self.records
            .borrow()
            .as_ref()
            .map_or(Epoch::ZERO, Topology::epoch)
    }

    /// The replica's latest write that was not a deletion, if there is a recent one.
    pub fn last_write(&self) -> Option<Fingerprint> {
        let replica = self.replica()?;
        let mut revision = replica.revision();
        for _ in 0..SEARCHED_MAX {
            let Some(change) = replica.read(|keyspace| keyspace.change(revision).cloned()) else {
                let write = self.snapshot_write.lock().clone();
                return write.filter(|write| write.revision == revision);
            };
            // A transaction may put a key and then delete it.
            let mut deleted = Vec::new();
            for event in change.events.iter().rev().take(SEARCHED_MAX) {
                let record = &event.record;
                if Fingerprint::accepts(record) && !deleted.contains(&record.key()) {
                    return Some(Fingerprint::new(revision, record));
                }
                deleted.push(record.key());
            }
            revision = revision.previous();
        }
        None
    }

    /// Discards the replica because it belongs to another history than the home's. The engine rebuilds it
    /// from a snapshot and cancels its watches.
    pub fn discard_replica(&self) {
        if self.replica().is_some() {
            tracing::error!(replica = %self.revision(),
                "the home no longer has writes that this node received; check whether it was restored from a backup");
            self.invalidate_replica();
        }
    }
}

/// The newest write among the records of a snapshot at `revision`.
pub(super) fn newest_write(revision: Revision, records: &[Record]) -> Option<Fingerprint> {
    let usable = records.iter().filter(|record| Fingerprint::accepts(record));
    let newest = usable.max_by_key(|record| record.mod_revision())?;
    Some(Fingerprint::new(revision, newest))
}

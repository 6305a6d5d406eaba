//! Gives the links access to the process's replica (its in-memory copy of the keyspace), to serve snapshots and history from it.
//!
//! The gateway's engine owns the replica, and provides it as a [`ReplicaSource`]. When the log turns out to have diverged,
//! the replica is wrong until its owner notices. `ReplicaSlot` hides the replica during that time, so that no other node
//! copies it.

use std::sync::{Arc, OnceLock, Weak};

use meridian_home::Home;
use meridian_keyspace::{Commit, Fingerprint, Revision, SharedKeyspace};
use meridian_revlog::{Epoch, Position, Provenance};
use parking_lot::Mutex;

/// Maximum number of changes to copy while holding the read lock. Copying them takes about 50 µs.
const HISTORY_CHANGES: usize = 256;

/// Limits the size of a batch of history.
const HISTORY_BYTES: usize = 1 << 20;

/// The owner of a replica.
pub trait ReplicaSource: Send + Sync + 'static {
    /// The replica, or `None` until it is loaded.
    fn replica(&self) -> Option<Arc<SharedKeyspace>>;

    /// The replica's epoch, if known.
    fn epoch(&self) -> Option<Epoch>;

    /// The replica's latest write. A log source that lacks this write has a different history.
    fn last_write(&self) -> Option<Fingerprint>;

    /// Discards the replica because it belongs to a different history from the home's.
    fn discard(&self);

    /// The owner's information about the home, such as staleness and authentication. A node that copies the replica adopts
    /// this information.
    fn provenance(&self) -> Option<Provenance> {
        None
    }

    /// Applies the owner's quotas to calls to `home`.
    fn with_quotas(&self, home: Arc<dyn Home>) -> Arc<dyn Home> {
        home
    }
}

/// Holds the replica's owner, which starts after the hub or node.
#[derive(Default)]
pub(crate) struct ReplicaSlot {
    source: OnceLock<Arc<dyn ReplicaSource>>,
    invalidated: Mutex<InvalidReplica>,
}

/// A replica that no longer matches the log. Its owner may not have noticed yet.
#[derive(Default)]
struct InvalidReplica {
    replica: Weak<SharedKeyspace>,
    /// The replica is valid again once it has been rolled back and has reached this epoch.
    until: Option<Epoch>,
}

impl ReplicaSlot {
    pub(crate) fn set(&self, source: Arc<dyn ReplicaSource>) {
        let _ = self.source.set(source);
    }

    /// The replica, if it is loaded and valid.
    pub(crate) fn replica(&self) -> Option<Arc<SharedKeyspace>> {
        let source = self.source.get()?;
        // Read the epoch first, so that the replica is at least as new as that epoch.
        let epoch = source.epoch();
        let replica = source.replica()?;
        let invalidated = self.invalidated.lock();
        let is_invalid = std::ptr::eq(invalidated.replica.as_ptr(), Arc::as_ptr(&replica));
        let is_rolled_back = invalidated.until.is_some() && epoch >= invalidated.until;
        if is_invalid && !is_rolled_back {
            return None;
        }
        Some(replica)
    }

    /// The replica's latest write, if the replica is valid and belongs to `epoch`.
    pub(crate) fn last_write(&self, epoch: Epoch) -> Option<Fingerprint> {
        self.of_epoch(epoch)?;
        self.source.get()?.last_write()
    }

    /// The replica, if it is valid and belongs to `epoch`.
    pub(crate) fn of_epoch(&self, epoch: Epoch) -> Option<Arc<SharedKeyspace>> {
        if self.source.get()?.epoch()? != epoch {
            return None;
        }
        self.replica()
    }

    /// Returns the replica's information about the home, such as staleness and authentication. See [`ReplicaSource::provenance`].
    pub(crate) fn provenance(&self) -> Option<Provenance> {
        self.source.get()?.provenance()
    }

    /// Whether a log that ends at `at` contains the replica's revision.
    pub(crate) fn is_within(&self, at: Position) -> bool {
        let epoch = self.source.get().and_then(|source| source.epoch());
        self.replica()
            .is_some_and(|replica| epoch <= Some(at.epoch) && replica.revision() <= at.revision)
    }

    /// Discards the replica because its history differs from the home's. See [`ReplicaSource::discard`].
    pub(crate) fn discard(&self) {
        if let Some(source) = self.source.get() {
            source.discard();
        }
    }

    /// Hides the current replica until it is replaced or has reached the epoch `until`.
    pub(crate) fn invalidate(&self, until: Option<Epoch>) {
        if let Some(replica) = self.source.get().and_then(|source| source.replica()) {
            let replica = Arc::downgrade(&replica);
            *self.invalidated.lock() = InvalidReplica { replica, until };
        }
    }
}

/// Returns the next commits from the replica's history, or `None` if the history does not reach back to `from`.
pub(crate) fn history(keyspace: &SharedKeyspace, from: Revision) -> Option<Vec<Commit>> {
    keyspace.read(|keyspace| {
        // Compaction may have removed some changes of the compaction revision itself.
        if from < keyspace.first_change() || from <= keyspace.compacted() {
            return None;
        }
        let mut bytes = 0;
        let changes = keyspace
            .changes(from)
            .take(HISTORY_CHANGES)
            .take_while(|change| {
                let fits = bytes < HISTORY_BYTES;
                bytes += change.bytes();
                fits
            });
        Some(changes.map(|change| Commit::from(&**change)).collect())
    })
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::HistoryLimits;

    use super::*;
    use crate::testing::log::{FixedReplica, numbers, replica, rev};

    const UNLIMITED: HistoryLimits = HistoryLimits::UNLIMITED;

    #[test]
    fn history_is_contiguous() {
        let replica = replica(UNLIMITED, 11..=700);
        let mut from = rev(300);
        let mut got = Vec::new();
        loop {
            let commits = history(&replica, from).unwrap();
            assert!(commits.len() <= HISTORY_CHANGES);
            let Some(last) = commits.last() else { break };
            from = last.revision.next();
            got.extend(numbers(&commits));
        }
        assert_eq!(got, (300..=700).collect::<Vec<_>>());
        assert_eq!(history(&replica, rev(701)), Some(vec![]));
        assert_eq!(
            history(&replica, rev(11)).map(|c| c[0].revision),
            Some(rev(11))
        );
        assert_eq!(history(&replica, rev(10)), None);
    }

    #[test]
    fn compacted_or_evicted_history_is_unavailable() {
        let compacted = replica(UNLIMITED, 11..=50);
        compacted.compact(rev(30));
        assert_eq!(history(&compacted, rev(30)), None);
        assert_eq!(
            history(&compacted, rev(31)).map(|c| c[0].revision),
            Some(rev(31))
        );
        let limits = HistoryLimits {
            revisions: 5,
            ..UNLIMITED
        };
        let short = replica(limits, 11..=50);
        assert_eq!(history(&short, rev(40)), None);
        assert_eq!(history(&short, rev(50)).map(|c| c.len()), Some(1));
    }

    #[test]
    fn invalidated_replica_is_hidden_until_replaced() {
        let slot = ReplicaSlot::default();
        slot.invalidate(None);
        assert!(slot.replica().is_none());
        let source = FixedReplica::new(&replica(UNLIMITED, 11..=20));
        slot.set(Arc::clone(&source) as Arc<dyn ReplicaSource>);
        assert!(slot.replica().is_some());
        slot.invalidate(None);
        assert!(slot.replica().is_none());
        *source.0.lock() = Some(replica(UNLIMITED, 31..=40));
        assert_eq!(slot.replica().unwrap().revision(), rev(40));
    }
}

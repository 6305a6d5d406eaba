//! The state of the replica, the gateway's in-memory copy of the home's keys: its keyspace, its position in the log,
//! and its staleness.
//!
//! `replication` writes this state, and reads and watches on other threads use it. A revision is first applied to the
//! keyspace and then *published*, which wakes the readers that wait for it.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use meridian_keyspace::{Fingerprint, Revision, SharedKeyspace};
use meridian_revlog::topology::Topology;
use meridian_runtime::Watermark;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};

use crate::{epoch::EpochHistory, stamps::StampLog};

/// How long a request waits for the replica to reach a revision that its connection has already seen.
/// The log delivers it within milliseconds, unless the home is unreachable.
pub(crate) const FLOOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of probes whose revision is not applied yet. Further probes are ignored, which can
/// only overstate the staleness.
const PENDING_PROBES_MAX: usize = 64;

/// `Replica::last_write` searches at most this many revisions, and this many events per revision.
const WRITE_SEARCH_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Replica {
    /// The keys and their recent history. This is `None` until a complete snapshot is loaded.
    pub(crate) keyspace: ArcSwapOption<SharedKeyspace>,
    /// The applied revision. A `Watermark` can only increase, so a rollback replaces it.
    applied: ArcSwap<Watermark>,
    /// The newest known compaction of the home, which can be ahead of the replica.
    compacted: AtomicI64,
    pub(crate) freshness: Freshness,
    pub(crate) epochs: EpochHistory,
    /// An epoch whose log contains the keyspace's current state. When the home moves, this changes after any rollback,
    /// and before the first revision of the new epoch becomes visible.
    pub(crate) state_epoch: AtomicU64,
    /// The last topology record in the replica's own log.
    pub(crate) topology: watch::Sender<Option<Topology>>,
    /// Counts how often the home was restored or replaced by another cluster.
    pub(crate) home_replaced: watch::Sender<u64>,
    /// A copy of the count in `home_replaced` that can be read without a lock.
    pub(crate) replacements: AtomicU64,
    pub(crate) is_rolling_back: AtomicBool,
    /// Counts how often the position has moved back.
    pub(crate) rollbacks: AtomicU64,
    /// The newest write in the snapshot that the replica was built from.
    pub(crate) snapshot_write: Mutex<Option<Fingerprint>>,
    pub(crate) stamps: Mutex<StampLog>,
    pub(crate) bootstrap: Mutex<Option<BootstrapProgress>>,
}

/// The progress of loading a snapshot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BootstrapProgress {
    /// Keys loaded so far.
    pub keys_done: u64,
    /// Keys in the snapshot.
    pub keys_total: u64,
}

impl Replica {
    pub(crate) fn keyspace(&self) -> Option<Arc<SharedKeyspace>> {
        self.keyspace.load_full()
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.keyspace.load().is_some()
    }

    /// Whether the replica is loaded and no rollback is in progress.
    pub(crate) fn is_usable(&self) -> bool {
        !self.is_rolling_back.load(SeqCst) && self.is_loaded()
    }

    pub(crate) fn revision(&self) -> Revision {
        Revision::new(self.applied.load().get())
    }

    /// Waits until `revision` is applied. Returns false if `deadline` comes first.
    pub(crate) async fn wait_for(&self, revision: Revision, deadline: Instant) -> bool {
        let applied = self.applied.load_full();
        applied.wait_for(revision.get(), deadline).await.is_ok()
    }

    /// Announces the keyspace's current revision to waiting readers.
    pub(crate) fn publish(&self, keyspace: &SharedKeyspace) {
        let revision = keyspace.revision();
        if self.compacted.load(SeqCst) == revision.get() {
            keyspace.compact(revision);
        }
        self.freshness.record_applied(revision);
        self.applied.load().advance(revision.get());
    }

    /// Moves the position back to `revision`. The staleness is unknown until the next probe.
    pub(crate) fn reset_to(&self, revision: Revision) {
        self.rollbacks.fetch_add(1, SeqCst);
        self.freshness.reset_to(revision);
        self.applied.store(Arc::new(Watermark::new(revision.get())));
        self.compacted.fetch_min(revision.get(), SeqCst);
    }

    pub(crate) fn compact(&self, revision: Revision) {
        self.compacted.fetch_max(revision.get(), SeqCst);
        if let Some(keyspace) = self.keyspace() {
            keyspace.compact(revision.min(keyspace.revision()));
        }
    }

    /// Installs a keyspace, unless the home was replaced after the caller read `replacements`.
    pub(crate) fn install(&self, keyspace: &Arc<SharedKeyspace>, replacements: u64) -> bool {
        // The borrow blocks `invalidate`, so the home cannot be replaced between the comparison and the store.
        let current = self.home_replaced.borrow();
        if *current == replacements {
            self.keyspace.store(Some(Arc::clone(keyspace)));
            self.compact(Revision::new(self.compacted.load(SeqCst)));
        }
        *current == replacements
    }

    /// Drops the keyspace, because the home was restored or replaced.
    pub(crate) fn invalidate(&self) {
        self.home_replaced.send_modify(|count| {
            *count += 1;
            self.keyspace.store(None);
            self.replacements.store(*count, SeqCst);
        });
    }

    /// Returns the fingerprint of a recent put, which is used to detect that the home has lost data.
    pub(crate) fn last_write(&self) -> Option<Fingerprint> {
        let replica = self.keyspace()?;
        let mut revision = replica.revision();
        for _ in 0..WRITE_SEARCH_MAX {
            let Some(change) = replica.read(|keyspace| keyspace.change(revision).cloned()) else {
                let write = self.snapshot_write.lock().clone();
                return write.filter(|write| write.revision == revision);
            };
            // A transaction may put a key and then delete it. Only the last event of each key is in the home's state.
            let mut deleted = Vec::new();
            for event in change.events.iter().rev().take(WRITE_SEARCH_MAX) {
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
}

/// Measures the replica's staleness with the local clock only.
///
/// A probe sent at time T returns the home's revision R. Once R is applied, the replica has every
/// write that was acknowledged before T.
#[derive(Default)]
pub(crate) struct Freshness {
    state: Mutex<PendingProbes>,
    /// The latest T whose R is applied, stored as `1 + nanoseconds since origin`; zero if there is none.
    as_of: AtomicU64,
    origin: OnceLock<Instant>,
}

#[derive(Default)]
struct PendingProbes {
    applied: Revision,
    probes: Vec<(Revision, Instant)>,
}

impl Freshness {
    /// Returns a time at which the replica was certainly current.
    #[inline]
    pub(crate) fn as_of(&self) -> Option<Instant> {
        let nanos = self.as_of.load(SeqCst).checked_sub(1)?;
        Some(*self.origin.get()? + Duration::from_nanos(nanos))
    }

    /// Returns a revision that the home has and the replica lacks.
    pub(crate) fn missing_revision(&self) -> Option<Revision> {
        self.state.lock().probes.first().map(|probe| probe.0)
    }

    pub(crate) fn record_probe(&self, sent: Instant, revision: Revision) {
        let mut state = self.state.lock();
        if revision <= state.applied {
            self.advance(sent);
        } else if state.probes.len() < PENDING_PROBES_MAX {
            state.probes.push((revision, sent));
        }
    }

    fn record_applied(&self, revision: Revision) {
        let mut state = self.state.lock();
        state.applied = state.applied.max(revision);
        for (_, sent) in state.probes.extract_if(.., |probe| probe.0 <= revision) {
            self.advance(sent);
        }
    }

    fn reset_to(&self, revision: Revision) {
        let mut state = self.state.lock();
        state.applied = revision;
        state.probes.clear();
        self.as_of.store(0, SeqCst);
    }

    fn advance(&self, sent: Instant) {
        if let Some(offset) = sent.checked_duration_since(*self.origin.get_or_init(|| sent)) {
            self.as_of.fetch_max(offset.as_nanos() as u64 + 1, SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::rev;

    #[test]
    fn only_the_latest_applied_probe_counts() {
        let freshness = Freshness::default();
        let start = Instant::now();
        let later = start + Duration::from_millis(10);
        freshness.record_probe(start, rev(7));
        freshness.record_applied(rev(6));
        assert_eq!(freshness.as_of(), None);
        freshness.record_applied(rev(7));
        assert_eq!(freshness.as_of(), Some(start));
        freshness.record_probe(later, rev(7));
        freshness.record_probe(start, rev(4));
        assert_eq!(freshness.as_of(), Some(later));
    }

    #[test]
    fn pending_probes_are_bounded() {
        let freshness = Freshness::default();
        (1..1000).for_each(|n| freshness.record_probe(Instant::now(), rev(n)));
        assert_eq!(freshness.state.lock().probes.len(), PENDING_PROBES_MAX);
    }
}

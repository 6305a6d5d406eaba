//! A replica when the home has moved: of which epoch it is, and its way back from a tail that is lost.
//!
//! Invariant: nothing of a lost tail is shown once the later epoch is known, and nothing of the later
//! epoch is applied on top of it. What the replica is of is read from the record that it holds itself,
//! so a snapshot of whatever origin speaks for itself. A record that a client has deleted ends no epoch:
//! the home writes it again, and until then the last one in the log counts.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use meridian_keyspace::{RewindError, Change, Commit, Record, Revision, SharedKeyspace};
use meridian_revlog::topology::Topology;
use meridian_revlog::{Epoch, Position};

use crate::{Engine, EpochBase, epoch::record, metrics, watch::LostTail};

/// How long readers that are under way may hold up the way back, before the replica is left to them and
/// another is built: the longest scan of a healthy client takes less.
const READERS_PATIENCE: Duration = Duration::from_secs(1);
const READERS_LOOK: Duration = Duration::from_millis(5);

/// The epoch that a replica is of.
pub(super) struct Held(AtomicU64);

impl Held {
    /// By the record in it.
    pub(super) fn of(engine: &Engine, keyspace: &SharedKeyspace) -> Self {
        let found = found_in(engine, keyspace);
        found.iter().for_each(|record| engine.observe_topology(record));
        let last = found.or_else(|| engine.records.borrow().clone());
        let epoch = last.as_ref().map_or(Epoch::ZERO, Topology::epoch);
        Self(AtomicU64::new(epoch.get()))
    }

    /// The replica is the one that is followed: what its record says counts.
    pub(super) fn read_again(&self, engine: &Engine, keyspace: &SharedKeyspace) {
        if let Some(record) = found_in(engine, keyspace) {
            self.goes_by(engine, record);
        }
    }

    fn goes_by(&self, engine: &Engine, record: Topology) {
        self.0.store(record.epoch, Ordering::Release);
        engine.observe_topology(&record);
        engine.records.send_if_modified(|newest| {
            let differs = newest.as_ref() != Some(&record);
            *newest = Some(record);
            differs
        });
    }

    pub(super) fn epoch(&self) -> Epoch {
        Epoch::new(self.0.load(Ordering::Acquire))
    }

    /// A change was applied: it may be a record.
    pub(super) fn applied(&self, engine: &Engine, change: &Change) {
        let records = change.events.iter().map(|event| &event.record);
        let puts = |record: &&Record| record.key() == record::KEY && !record.is_tombstone();
        for found in records.filter(puts) {
            // Epochs never decrease within one log.
            let record = engine.trust().read_key(found);
            if let Some(record) = record.filter(|record| record.epoch() >= self.epoch()) {
                if record.base == change.revision.get() {
                    engine.watches.begin_epoch(change.revision);
                }
                self.goes_by(engine, record);
            }
        }
    }

    /// Whether `commit` belongs to a lost tail. A source that still has the former home's log offers these
    /// commits again after the replica has rewound.
    pub(super) fn is_lost(&self, engine: &Engine, commit: &Commit) -> bool {
        if self.epoch() >= engine.epoch() {
            return false;
        }
        // The first revision of an epoch carries its topology record.
        let is_record = |put: &&Record| put.key() == record::KEY && !put.is_tombstone();
        let found = commit.records.iter().find(is_record);
        let found = found.and_then(|stored| engine.trust().read_key(stored));
        let position = Position {
            epoch: found.map_or(self.epoch(), |record| record.epoch()),
            revision: commit.revision,
        };
        engine.find_lost(position).is_some()
    }

    /// The epoch that began below what the replica has, if one is known.
    pub(super) fn diverged(&self, engine: &Engine, keyspace: &SharedKeyspace) -> Option<EpochBase> {
        let held = Position {
            epoch: self.epoch(),
            revision: keyspace.revision(),
        };
        engine.find_lost(held).map(|lost| lost.diverged_at)
    }

    /// Waits until such an epoch is known.
    pub(super) async fn has_parted(&self, engine: &Engine, keyspace: &SharedKeyspace) {
        let mut moves = engine.epochs();
        while self.diverged(engine, keyspace).is_none() {
            if moves.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

fn found_in(engine: &Engine, keyspace: &SharedKeyspace) -> Option<Topology> {
    let mut record = None;
    keyspace.get_into(record::KEY, |found| {
        record = found.cloned();
    });
    engine.trust().read_key(&record?)
}

/// Takes back what is lost: from the replica, or the replica as a whole (then false); and from the
/// watches.
pub(super) async fn go_back(
    engine: &Arc<Engine>,
    keyspace: &Arc<SharedKeyspace>,
    epoch_start: EpochBase,
) -> bool {
    let from = keyspace.revision();
    let shown = engine.show_nothing();
    engine.rewinding.store(true, Ordering::SeqCst);
    let tail = tail_of(keyspace, epoch_start);
    let rewound = rewind(keyspace, epoch_start).await;
    if let Err(error) = &rewound {
        tracing::warn!(%error, "the replica cannot go back; building another");
        engine.drop_replica();
    }
    lose(engine, epoch_start, from, &tail);
    let is_back = rewound.is_ok() && derived_anew(engine, keyspace).await;
    engine.rewinding.store(false, Ordering::SeqCst);
    if is_back && shown {
        engine.show_again();
    }
    is_back
}

/// What doors derived of the lost tail goes with it; whether that could be done.
async fn derived_anew(engine: &Engine, keyspace: &Arc<SharedKeyspace>) -> bool {
    let (derived, keyspace) = (engine.derived.clone(), Arc::clone(keyspace));
    let rebuilding = tokio::task::spawn_blocking(move || {
        for derived in &derived {
            derived.rebuild(&keyspace);
        }
    });
    rebuilding.await.is_ok()
}

fn tail_of(keyspace: &SharedKeyspace, epoch_start: EpochBase) -> LostTail {
    keyspace.read(|keyspace| LostTail {
        changes: keyspace.changes(epoch_start.base).cloned().collect(),
        complete_from: keyspace.first_change(),
    })
}

/// Engine and watches go back; the replica has, or is gone.
fn lose(engine: &Engine, epoch_start: EpochBase, from: Revision, tail: &LostTail) {
    let to = epoch_start.base.previous();
    engine.stand_at(to);
    let ended = engine.watches.rewind(epoch_start, tail);
    metrics::rewound(ended.canceled);
    tracing::warn!(epoch = %epoch_start.epoch, %from, %to, watches_canceled = ended.canceled,
        watches_going_on = ended.resumed,
        "the home has moved, and revisions that this gateway had are lost");
}

/// A replica of `newer` origin is about to take the old one's place: what the old one has beyond the
/// point where the two part is lost.
pub(super) fn leave_behind(engine: &Engine, newer: &SharedKeyspace) {
    Held::of(engine, newer);
    let Some(old) = engine.replica() else { return };
    let Some(epoch_start) = Held::of(engine, &old).diverged(engine, &old) else {
        return;
    };
    engine.show_nothing();
    engine.drop_replica();
    lose(engine, epoch_start, old.revision(), &tail_of(&old, epoch_start));
}

/// Goes back as soon as nobody reads what is lost.
async fn rewind(keyspace: &SharedKeyspace, epoch_start: EpochBase) -> Result<(), RewindError> {
    let until = tokio::time::Instant::now() + READERS_PATIENCE;
    loop {
        match keyspace.rewind(epoch_start.base.previous()) {
            Ok(_) => return Ok(()),
            Err(RewindError::Pinned { .. }) if tokio::time::Instant::now() < until => {
                tokio::time::sleep(READERS_LOOK).await;
            }
            Err(error) => return Err(error),
        }
    }
}

//! Which epoch of the home is followed, and where the logs of earlier ones part from it.
//!
//! Owns the succession of homes and the judgement of a position in it. Invariant: the epoch known
//! never falls. A position is lost if its log and the newest epoch's part at or below its revision: the
//! number is another revision there. It does not know who decides a move, nor how that is written down.

pub(crate) mod record;

use std::{sync::atomic::Ordering, time::Instant};

use meridian_keyspace::Revision;
use meridian_revlog::topology::Topology;
use meridian_revlog::{EpochStart, Epoch, Epochs, Position};
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::{AdmitError, Engine, admission::READ_TIMEOUT};

/// The epoch that begins with the first record of all: nothing moved, so no position parts from it.
const FIRST: Epoch = Epoch::new(1);

/// Epochs that are remembered: as many as the record itself names, and more.
const EPOCHS_MAX: usize = 64;

/// One epoch of the home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochBase {
    /// Its number.
    pub epoch: Epoch,
    /// Its first revision.
    pub base: Revision,
}

/// A position that the home's succession has passed over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "meridian: {position} was lost: epoch {} began at revision {}; read again, then go on from there",
    diverged_at.epoch, diverged_at.base
)]
pub struct LostPosition {
    /// The position.
    pub position: Position,
    /// The later epoch that began lowest: what was held is good below its base.
    pub diverged_at: EpochBase,
}

/// What is known of the homes that were.
#[derive(Debug, Default)]
pub(crate) struct EpochHistory(RwLock<Known>);

#[derive(Debug, Default)]
struct Known {
    /// Rising, each once.
    starts: Vec<EpochBase>,
    /// Which of them goes on from which, as records tell it: two homes may both have gone on from one.
    epochs: Epochs,
}

impl EpochHistory {
    /// Takes in one epoch. An epoch that is known keeps its base: it is a fact of the log.
    fn insert(&self, epoch_start: EpochBase) {
        let starts = &mut self.0.write().starts;
        if let Err(at) = starts.binary_search_by_key(&epoch_start.epoch, |known| known.epoch) {
            starts.insert(at, epoch_start);
            if starts.len() > EPOCHS_MAX {
                starts.remove(0);
            }
        }
    }

    /// Takes in that each of a record's epochs goes on from the one before it.
    fn link(&self, record: &Topology) {
        let epochs = &mut self.0.write().epochs;
        EpochStart::succession(record.bases()).for_each(|begun| epochs.insert(begun));
    }

    /// Where the newest epoch's log parts from `held`, if it does: the epoch that began there.
    fn divergence(&self, position: Position) -> Option<EpochBase> {
        let known = self.0.read();
        let now = known.starts.last()?.epoch;
        let later = known.starts.iter().filter(|epoch_start| epoch_start.epoch > position.epoch);
        match known.epochs.divergence(position, now)? {
            // No record has told how the two hang together: each later epoch is taken to be of one log.
            Revision::ZERO => later
                .filter(|epoch_start| epoch_start.epoch > FIRST && epoch_start.base <= position.revision)
                .min_by_key(|epoch_start| epoch_start.base)
                .copied(),
            base => {
                let begun = later.copied().find(|epoch_start| epoch_start.base == base);
                Some(begun.unwrap_or(EpochBase { epoch: now, base }))
            }
        }
    }
}

impl Engine {
    /// The epoch of the home as far as is known here; zero where homes do not move.
    #[inline]
    pub fn epoch(&self) -> Epoch {
        Epoch::new(self.epoch.load(Ordering::Acquire))
    }

    /// Takes in the home's succession, newest or not, in any order: replica, watches, reads and
    /// answers keep to it from here on.
    pub fn observe_epochs(&self, starts: impl IntoIterator<Item = EpochBase>) {
        let mut newest = self.epoch();
        for epoch_start in starts {
            self.succession.insert(epoch_start);
            newest = newest.max(epoch_start.epoch);
        }
        let before = self.epoch.fetch_max(newest.get(), Ordering::AcqRel);
        if before < newest.get() {
            self.discard_lost_acknowledgements(Epoch::new(before));
            tracing::info!(epoch = %newest, before, "the home is of a later epoch");
            self.moves
                .send_modify(|epoch| *epoch = (*epoch).max(newest));
        }
    }

    /// Takes in a record of the home that was heard elsewhere than in the log: on a link, say.
    pub fn observe_topology(&self, record: &Topology) {
        self.succession.link(record);
        self.observe_epochs(record::starts(record));
    }

    /// The record of the home that the replica's own log carries, as it changes there; none before
    /// there is one.
    pub fn topology(&self) -> watch::Receiver<Option<Topology>> {
        self.records.subscribe()
    }

    /// The epochs known, newer each time it changes.
    pub fn epochs(&self) -> watch::Receiver<Epoch> {
        self.moves.subscribe()
    }

    /// Where the home's log parts from what is held, if it does.
    pub fn find_lost(&self, position: Position) -> Option<LostPosition> {
        let diverged = self.succession.divergence(position)?;
        Some(LostPosition { position, diverged_at: diverged })
    }

    /// What is left of a floor: its revision, or the last one below where the home's log parts from it.
    pub fn surviving_revision(&self, floor: Position) -> Revision {
        let diverged = self.succession.divergence(floor);
        diverged.map_or(floor.revision, |epoch_start| epoch_start.base.previous())
    }

    /// Waits until an epoch that a client names is known here, at most until `deadline`.
    ///
    /// # Errors
    /// It is not known in time, or the position is lost.
    pub async fn check_position(&self, position: Position, deadline: Option<Instant>) -> Result<(), AdmitError> {
        let limit = Instant::now() + READ_TIMEOUT;
        let deadline = deadline.map_or(limit, |deadline| deadline.min(limit));
        let mut moves = self.moves.subscribe();
        let known = moves.wait_for(|epoch| *epoch >= position.epoch);
        if self.epoch() < position.epoch
            && tokio::time::timeout_at(deadline.into(), known)
                .await
                .is_err()
        {
            let at = self.epoch();
            return Err(AdmitError::EpochUnknown { at, position });
        }
        match self.find_lost(position) {
            None => Ok(()),
            Some(lost) => Err(lost.into()),
        }
    }
}

#[cfg(test)]
mod tests;

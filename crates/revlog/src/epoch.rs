//! Epochs, positions in the log, and the point where two logs diverge.

use std::fmt;

use meridian_keyspace::Revision;
use serde::{Deserialize, Serialize};

/// Maximum number of epochs to keep. A reader that missed more moves needs a snapshot.
pub const EPOCHS_MAX: usize = 32;

/// A number that increases each time the home moves.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Epoch(u64);

impl Epoch {
    /// The epoch of a home without a topology record.
    pub const ZERO: Self = Self(0);

    /// The epoch of the first topology record.
    pub const FIRST: Self = Self(1);

    /// Wraps a number.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Adds one, saturating.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Subtracts one, saturating.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A reader's position in the log. Ordered by epoch first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The epoch.
    pub epoch: Epoch,
    /// The last revision that the reader has.
    pub revision: Revision,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} of epoch {}", self.revision, self.epoch)
    }
}

/// Where an epoch branches off from its parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    /// The epoch.
    pub epoch: Epoch,
    /// Its first revision.
    pub base: Revision,
    /// The preceding epoch in the same log. Not always `epoch - 1`, because failovers skip numbers.
    pub parent: Epoch,
}

impl EpochStart {
    /// Makes each epoch the parent of the next. `bases` lists one log's epochs in ascending order, with their
    /// first revisions.
    pub fn succession(
        bases: impl IntoIterator<Item = (Epoch, Revision)>,
    ) -> impl Iterator<Item = Self> {
        let mut before = None;
        bases.into_iter().map(move |(epoch, base)| {
            let parent = before.replace(epoch).unwrap_or_else(|| epoch.previous());
            Self {
                epoch,
                base,
                parent,
            }
        })
    }
}

/// The tree of recent epochs. It branches if two sites take over from the same home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Epochs {
    /// Sorted by epoch, without duplicates.
    starts: Vec<EpochStart>,
}

impl Epochs {
    /// Creates an empty tree.
    pub const fn new() -> Self {
        Self { starts: Vec::new() }
    }

    /// Adds an epoch, unless it is already present.
    pub fn insert(&mut self, start: EpochStart) {
        if let Err(index) = self.find(start.epoch) {
            self.starts.insert(index, start);
        }
        let excess = self.starts.len().saturating_sub(EPOCHS_MAX);
        self.starts.drain(..excess);
    }

    fn find(&self, epoch: Epoch) -> Result<usize, usize> {
        self.starts
            .binary_search_by_key(&epoch, |start| start.epoch)
    }

    /// Returns the first revision at which a log that ends at `position` differs from the log of epoch `current`.
    /// Returns `None` if they agree, and revision zero if the two epochs have no known common ancestor.
    pub fn divergence(&self, position: Position, current: Epoch) -> Option<Revision> {
        // If the reader's epoch is later than `current`, the result is `None`: that reader has already checked
        // its position against `current`.
        let mut ours = current;
        let mut theirs = position.epoch.min(current);
        let mut lowest: Option<Revision> = None;
        while ours != theirs {
            let Ok(index) = self.find(ours.max(theirs)) else {
                return Some(Revision::ZERO);
            };
            let start = self.starts[index];
            // Epoch 1 never diverges: it starts when the topology record is created, and the home does not move.
            if start.epoch > Epoch::FIRST && start.base <= position.revision {
                lowest = Some(lowest.map_or(start.base, |lowest| lowest.min(start.base)));
            }
            let later = if ours > theirs {
                &mut ours
            } else {
                &mut theirs
            };
            // Step back by at least one epoch, so that the loop ends even if a parent is invalid.
            *later = start.parent.min(later.previous());
        }
        lowest
    }

    /// Like [`Self::divergence`], but also returns the epoch in which the logs diverge, and works if epochs are
    /// missing from this tree. `bases` lists the current log's epochs and their first revisions in ascending order.
    ///
    /// If the tree has no common ancestor, this assumes that the later epochs in `bases` form a chain that starts
    /// at `position.epoch`.
    pub fn divergence_among(
        &self,
        position: Position,
        bases: impl Iterator<Item = (Epoch, Revision)> + Clone,
    ) -> Option<(Epoch, Revision)> {
        let mut later = bases.filter(|(epoch, _)| *epoch > position.epoch);
        let current = later.clone().map(|(epoch, _)| epoch).max()?;
        let mut base = self.divergence(position, current)?;
        if base == Revision::ZERO {
            let chain = std::iter::once((position.epoch, Revision::ZERO)).chain(later.clone());
            let starts = EpochStart::succession(chain).collect();
            base = Self { starts }.divergence(position, current)?;
        }
        later
            .find(|start| start.1 == base)
            .or(Some((current, base)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: u64, revision: i64) -> Position {
        Position {
            epoch: Epoch::new(epoch),
            revision: Revision::new(revision),
        }
    }

    fn start(after: u64, epoch: u64, base: i64) -> EpochStart {
        EpochStart {
            epoch: Epoch::new(epoch),
            base: Revision::new(base),
            parent: Epoch::new(after),
        }
    }

    fn known() -> Epochs {
        let mut epochs = Epochs::new();
        for (epoch, base) in [(1, 10), (3, 60), (2, 50)] {
            epochs.insert(start(epoch - 1, epoch, base));
        }
        epochs
    }

    #[test]
    fn skipped_epoch_numbers_are_not_ancestors() {
        let bases = [(1, 10), (3, 60), (5, 70)];
        let bases = bases.map(|(epoch, base)| (Epoch::new(epoch), Revision::new(base)));
        let mut epochs = Epochs::new();
        let succession: Vec<EpochStart> = EpochStart::succession(bases).collect();
        assert_eq!(
            succession,
            [start(0, 1, 10), start(1, 3, 60), start(3, 5, 70)]
        );
        succession
            .into_iter()
            .for_each(|begun| epochs.insert(begun));
        let divergence =
            |epochs: &Epochs, position, now| epochs.divergence(position, Epoch::new(now));
        assert_eq!(divergence(&epochs, at(1, 59), 5), None);
        assert_eq!(divergence(&epochs, at(1, 65), 5), Some(Revision::new(60)));
        assert_eq!(divergence(&epochs, at(3, 70), 5), Some(Revision::new(70)));
        // Epoch 2 is unknown.
        assert_eq!(divergence(&epochs, at(2, 20), 5), Some(Revision::ZERO));
        assert_eq!(divergence(&epochs, at(1, 20), 2), Some(Revision::ZERO));
        // Now epoch 2 is a sibling of epoch 3.
        epochs.insert(start(1, 2, 40));
        assert_eq!(divergence(&epochs, at(2, 39), 5), None);
        assert_eq!(divergence(&epochs, at(2, 45), 5), Some(Revision::new(40)));
        assert_eq!(divergence(&epochs, at(1, 45), 3), None);
    }

    #[test]
    fn position_before_all_later_epochs_has_not_diverged() {
        let epochs = known();
        for (position, now) in [
            (at(1, 49), 3),
            (at(2, 59), 3),
            (at(3, 900), 3),
            (at(0, 49), 3),
            // The first epoch never diverges.
            (at(0, 49), 1),
            (at(0, 900), 1),
        ] {
            assert_eq!(
                epochs.divergence(position, Epoch::new(now)),
                None,
                "{position}"
            );
        }
    }

    #[test]
    fn divergence_is_the_lowest_later_base() {
        let epochs = known();
        let divergence = |position, now| epochs.divergence(position, Epoch::new(now));
        assert_eq!(divergence(at(1, 50), 2), Some(Revision::new(50)));
        assert_eq!(divergence(at(1, 900), 3), Some(Revision::new(50)));
        assert_eq!(divergence(at(2, 60), 3), Some(Revision::new(60)));
        assert_eq!(divergence(at(0, 50), 3), Some(Revision::new(50)));
    }

    #[test]
    fn unknown_epoch_diverges_at_zero() {
        let epochs = known();
        assert_eq!(
            epochs.divergence(at(3, 1), Epoch::new(4)),
            Some(Revision::ZERO)
        );
        assert_eq!(
            Epochs::new().divergence(at(0, 1), Epoch::FIRST),
            Some(Revision::ZERO)
        );
    }

    #[test]
    fn history_is_limited_and_entries_are_immutable() {
        let mut epochs = known();
        epochs.insert(start(1, 2, 7));
        assert_eq!(
            epochs.divergence(at(1, 49), Epoch::new(2)),
            None,
            "it began at 50"
        );
        for epoch in 4..=50 {
            epochs.insert(start(epoch - 1, epoch, 100));
        }
        assert_eq!(
            epochs.divergence(at(18, 99), Epoch::new(50)),
            None,
            "19 is the oldest that is known"
        );
        assert_eq!(
            epochs.divergence(at(17, 99), Epoch::new(50)),
            Some(Revision::ZERO)
        );
    }
}

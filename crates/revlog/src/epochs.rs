//! Where each epoch of a log began, and so which positions of former epochs it goes on from.
//!
//! Invariant: what is not known to go on is taken to be parted. Who decides that an epoch begins, and
//! where that is written, is not known here.

use meridian_keyspace::Revision;

use crate::{Epoch, Position};

/// Epochs that are remembered: a reader that missed more moves than that begins anew.
pub const EPOCHS_MAX: usize = 32;

/// An epoch, where it began, and which one it goes on from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    /// Its number.
    pub epoch: Epoch,
    /// Its first revision.
    pub base: Revision,
    /// The one before it in its log; numbers in between are no epochs of that log.
    pub parent: Epoch,
}

impl EpochStart {
    /// The epochs of one log, as (epoch, base), rising: each goes on from the one before it.
    pub fn succession(
        bases: impl IntoIterator<Item = (Epoch, Revision)>,
    ) -> impl Iterator<Item = Self> {
        let mut before = None;
        bases.into_iter().map(move |(epoch, base)| {
            let parent = before.replace(epoch).unwrap_or_else(|| epoch.previous());
            Self { epoch, base, parent }
        })
    }
}

/// The beginnings of the newest epochs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Epochs {
    /// In order, each once.
    starts: Vec<EpochStart>,
}

impl Epochs {
    /// Nothing is known yet.
    pub const fn new() -> Self {
        Self { starts: Vec::new() }
    }

    /// Takes in an epoch. What is known of one is not changed: an epoch begins once.
    pub fn insert(&mut self, start: EpochStart) {
        if let Err(index) = self.find(start.epoch) {
            self.starts.insert(index, start);
        }
        let excess = self.starts.len().saturating_sub(EPOCHS_MAX);
        self.starts.drain(..excess);
    }

    fn find(&self, epoch: Epoch) -> Result<usize, usize> {
        self.starts.binary_search_by_key(&epoch, |start| start.epoch)
    }

    /// The newest that is known.
    pub fn newest(&self) -> Option<Epoch> {
        self.starts.last().map(|start| start.epoch)
    }

    /// The first revision that the log of epoch `now` does not share with one that is held up to
    /// `held`; none if all that is held is of both. Zero: it is not known what they share.
    ///
    /// Both are followed back to the epoch that they have in common. The first epoch is written into
    /// the log of the home that has never moved (epoch zero), so it parts nobody.
    pub fn divergence(&self, position: Position, current: Epoch) -> Option<Revision> {
        // What is of a later epoch than this has that one's base behind it.
        let (mut ours, mut theirs) = (current, position.epoch.min(current));
        let mut lowest: Option<Revision> = None;
        while ours != theirs {
            let Ok(index) = self.find(ours.max(theirs)) else {
                return Some(Revision::ZERO);
            };
            let start = self.starts[index];
            if start.epoch > Epoch::FIRST && start.base <= position.revision {
                lowest = Some(lowest.map_or(start.base, |lowest| lowest.min(start.base)));
            }
            let later = if ours > theirs { &mut ours } else { &mut theirs };
            // However it came here: it goes back.
            *later = start.parent.min(later.previous());
        }
        lowest
    }
}

#[cfg(test)]
mod tests;

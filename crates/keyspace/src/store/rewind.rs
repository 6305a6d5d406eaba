//! Going back to an earlier revision: what came after it is taken back, as if it had never been applied.
//!
//! Invariant: afterwards every read, change and size is that of a keyspace which has applied the
//! commits up to that revision alone; a rewind that is refused has changed nothing. It does not know
//! why anybody goes back.

use std::sync::Arc;

use super::Keyspace;
use crate::{Change, Revision};

/// A rewind that was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rewound {
    /// The revision it stood at before.
    pub from: Revision,
    /// The revision it stands at.
    pub to: Revision,
}

/// Why there is no going back to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RewindError {
    /// It has not been reached yet.
    #[error("revision {current} is the newest")]
    Future {
        /// The newest revision.
        current: Revision,
    },
    /// What a key was before it is no longer known.
    #[error("history reaches back to revision {floor} only")]
    Evicted {
        /// The lowest revision that can be gone back to.
        floor: Revision,
    },
    /// Somebody is reading what would be taken back.
    #[error("revision {pinned} is being read")]
    Pinned {
        /// The newest revision that is being read.
        pinned: Revision,
    },
}

impl Keyspace {
    /// Takes back every revision after `to`.
    ///
    /// # Errors
    /// [`RewindError`]; nothing has changed then.
    pub fn rewind(&mut self, to: Revision) -> Result<Rewound, RewindError> {
        let from = self.revision;
        self.check_rewind(to)?;
        self.rewind_some(to, usize::MAX);
        Ok(Rewound { from, to })
    }

    /// Whether every revision after `to` can be taken back.
    ///
    /// # Errors
    /// Why not.
    pub(crate) fn check_rewind(&mut self, to: Revision) -> Result<(), RewindError> {
        let (current, floor) = (self.revision, self.floor());
        let newest_read = self.pins.get_mut().keys().next_back().copied();
        match newest_read {
            _ if to > current => Err(RewindError::Future { current }),
            _ if to < floor => Err(RewindError::Evicted { floor }),
            Some(pinned) if pinned > to => Err(RewindError::Pinned { pinned }),
            Some(_) | None => Ok(()),
        }
    }

    /// Takes back the newest revisions, about `budget` events' worth, but none up to `to`; true if
    /// more is left.
    pub(crate) fn rewind_some(&mut self, to: Revision, budget: usize) -> bool {
        let mut left = budget;
        while self.revision > to && left > 0 {
            let change = self.history.pop_back();
            let change: Arc<Change> =
                change.expect("above the floor every revision has its change");
            for event in &change.events {
                self.index.undo(event.record.key(), change.revision);
            }
            self.revision = change.revision.previous();
            left = left.saturating_sub(change.events.len().max(1));
        }
        self.revision > to
    }
}

#[cfg(test)]
mod tests;

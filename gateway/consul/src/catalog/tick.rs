//! A Consul index: the revision at which something last changed.
//!
//! Invariant: it never goes back, and it rises with every change, also with one that has no
//! revision (what the region's gateways see while the home is away). A change that arrives from
//! the log after such a one is above it too, so that nobody who waits for more misses it.

/// One index. Never zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeIndex {
    index: u64,
    /// Whether it has been told for a change without a revision, so that the revision of this
    /// number may be yet to come.
    ahead: bool,
}

impl Default for ChangeIndex {
    fn default() -> Self {
        Self {
            index: 1,
            ahead: false,
        }
    }
}

impl ChangeIndex {
    /// The index.
    pub fn get(self) -> u64 {
        self.index
    }

    /// Something changed at this revision.
    pub fn changed_at(&mut self, revision: u64) {
        if revision > self.index {
            *self = Self {
                index: revision,
                ahead: false,
            };
        } else if self.ahead {
            self.index += 1;
        }
    }

    /// Something changed here that no revision tells of; `known` is the replica's.
    pub fn changed_locally(&mut self, known: u64) {
        self.index = self.index.max(known) + 1;
        self.ahead = true;
    }

    /// Raises the index to another one, if that is higher.
    pub fn at_least(&mut self, other: Self) {
        if other.index > self.index {
            *self = other;
        }
    }

    /// The index of a revision.
    pub fn at(index: u64) -> Self {
        Self {
            index,
            ahead: false,
        }
    }
}

//! How many bytes the segments of a history may take that are read at once.
//!
//! Invariant: what is given out is never more than [`BUDGET_BYTES`]. Each segment gets a few times what the
//! last one took, so that small ones are many at once. Knows no segment.

/// Bytes that all segments may take.
const BUDGET_BYTES: usize = 64 << 20;

/// What one may take, at the least, at first, and at the most: 32 segments at once, 8, and 2. etcd reads all
/// history from the first of them on anew in each round, up to its newest revision: the more they take from one
/// round, the fewer there are. With a hundred thousand revisions to read, or with large ones, that is most of
/// what it does for a reader.
const SEGMENT_BYTES: (usize, usize, usize) = (BUDGET_BYTES / 32, BUDGET_BYTES / 8, BUDGET_BYTES / 2);

/// The next segments may take this many times what the last one did; large ones, of which only a few can be
/// read at once, half as many times.
const MARGIN: usize = 4;

/// After one that took more than it was given, the least comes down by this part with each that is read: from 8
/// at once to 32 in some twenty.
const FLOOR_DECAY: usize = 16;

#[derive(Debug)]
pub(super) struct MemoryBudget {
    /// Given out.
    reserved: usize,
    /// What the next segment gets, and what it gets at the least.
    per_segment: usize,
    floor: usize,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self {
            reserved: 0,
            per_segment: SEGMENT_BYTES.1,
            floor: SEGMENT_BYTES.0,
        }
    }
}

impl MemoryBudget {
    /// What one more segment may take; none while there is no room for it.
    pub(super) fn reserve(&mut self) -> Option<usize> {
        let is_free = self.reserved + self.per_segment <= BUDGET_BYTES;
        is_free.then(|| {
            self.reserved += self.per_segment;
            self.per_segment
        })
    }

    /// The first segment, which was given `given`, took `bytes`.
    pub(super) fn release(&mut self, reserved: usize, bytes: usize) {
        self.reserved -= reserved;
        let per_segment = (bytes * MARGIN).min(SEGMENT_BYTES.1).max(bytes * MARGIN / 2);
        self.per_segment = per_segment.clamp(self.floor, SEGMENT_BYTES.2);
        self.floor = (self.floor - self.floor / FLOOR_DECAY).max(SEGMENT_BYTES.0);
    }

    /// The first segment takes more than the `given`. Whether it may be read with more; then all are begun
    /// anew, and none gets little for a while: sizes vary in this history.
    pub(super) fn grow(&mut self, reserved: usize) -> bool {
        (self.reserved, self.floor) = (0, SEGMENT_BYTES.1);
        self.per_segment = (reserved * MARGIN).clamp(self.floor, SEGMENT_BYTES.2);
        reserved < SEGMENT_BYTES.2
    }
}

#[cfg(test)]
mod tests;

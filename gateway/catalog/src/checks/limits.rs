//! Keeps one machine's checks from taking all probe slots or flooding the home with writes.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Concurrent probes in one pool. Each takes a socket and a few KiB.
const SLOTS: usize = 256;

/// The capacity of a [`WriteBudget`].
const BURST: Duration = Duration::from_secs(40);

/// A pool of probe slots. A catalog node gets another slot only if the pool has more free slots than that
/// node already holds. One node can therefore take at most half of the slots that other nodes do not hold.
#[derive(Default)]
pub(super) struct SlotPool(Arc<Mutex<SlotCounts>>);

#[derive(Default)]
struct SlotCounts {
    total: usize,
    by_node: HashMap<String, usize>,
}

/// Returns to its pool when dropped.
pub(super) struct Slot {
    pool: Arc<Mutex<SlotCounts>>,
    node: String,
}

impl SlotPool {
    pub(super) fn acquire(&self, node: &str) -> Option<Slot> {
        let mut counts = self.0.lock();
        if counts.by_node.get(node).copied().unwrap_or(0) >= SLOTS - counts.total {
            return None;
        }
        counts.total += 1;
        *counts.by_node.entry(node.to_owned()).or_default() += 1;
        Some(Slot {
            pool: Arc::clone(&self.0),
            node: node.to_owned(),
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = self.pool.lock();
        counts.total -= 1;
        if let Some((node, count @ 2..)) = counts.by_node.remove_entry(&self.node) {
            counts.by_node.insert(node, count - 1);
        }
    }
}

/// A token bucket that limits the rate of writes. It holds up to [`BURST`] of time, and refills in real time.
/// Each write subtracts its cost. Once the bucket is empty, a cost of 10 s allows one write every 10 s.
#[derive(Debug, Default)]
pub(super) struct WriteBudget {
    full_at: Option<Instant>,
}

impl WriteBudget {
    fn used(&self, now: Instant) -> Duration {
        self.full_at
            .map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
    }

    pub(super) fn is_full(&self, now: Instant) -> bool {
        self.used(now).is_zero()
    }

    /// How long the next write must wait: at most the cost of the last one.
    pub(super) fn delay(&self, now: Instant) -> Duration {
        self.used(now).saturating_sub(BURST)
    }

    pub(super) fn charge(&mut self, cost: Duration, now: Instant) {
        self.full_at = Some(now + self.used(now).min(BURST) + cost);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_nodes_leave_probe_slots_for_others() {
        let slots = SlotPool::default();
        let take_all = |node| std::iter::from_fn(|| slots.acquire(node)).collect::<Vec<_>>();
        let held = ["a", "b", "c"].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [128, 64, 32]);
        drop(held);
        assert_eq!(take_all("a").len(), 128);
    }
}

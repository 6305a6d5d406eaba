//! Lets a standby's region show a revision to its clients as soon as the standby has stored it (decision 0032).
//!
//! In synchronous mode, a revision is *released* to clients once a standby has stored it. Waiting for the home to confirm
//! that would cost the standby's region another WAN round trip. Instead:
//!
//! 1. The home *vouches* for a position in the log stream. That means: up to this position, a revision needs nothing more
//!    than this site's copy.
//! 2. When the site's mirror has stored more of the log, this node releases the batches that are both stored and vouched for.
//!
//! A vouch must never outlive its subscription, because the next subscription may carry another history with the same
//! revision numbers.

use std::collections::VecDeque;

use meridian_revlog::Position;
use parking_lot::Mutex;

use crate::relay::Relay;

/// The limit on tracked batches. If the mirror is further behind, the older revisions wait for the home to release them.
const BATCHES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct Vouches(Mutex<State>);

#[derive(Default)]
struct State {
    /// The highest position that any subscription has delivered.
    received: Position,
    /// What the home has vouched for in the current subscription.
    vouched: Option<Position>,
    /// The last position of each batch of the current subscription. Only whole batches are released, because other nodes
    /// receive only whole batches.
    ends: VecDeque<Position>,
}

impl Vouches {
    /// Records that the node has the log up to `at`. Returns the highest position that the node has ever had.
    pub(super) fn note_received(&self, at: Position) -> Position {
        let received = &mut self.0.lock().received;
        *received = at.max(*received);
        *received
    }

    pub(super) fn add_batch(&self, end: Position) {
        let state = &mut *self.0.lock();
        state.received = state.received.max(end);
        if state.ends.len() == BATCHES_MAX {
            state.ends.pop_front();
        }
        state.ends.push_back(end);
    }

    pub(super) fn extend(&self, to: Position) {
        self.0.lock().vouched = Some(to);
    }

    /// Drops the vouches of a subscription that has ended.
    ///
    /// The relay's history id is cleared last. The home takes a cleared id to mean that this site can release nothing more
    /// by itself.
    pub(super) fn clear(&self, relay: &Relay) {
        let state = &mut *self.0.lock();
        (state.vouched, state.ends) = (None, VecDeque::new());
        relay.set_history(0);
    }

    /// Releases the batches that are vouched for, and that the site has `stored`.
    pub(super) fn release(&self, relay: &Relay, stored: impl FnOnce() -> Option<Position>) {
        if self.0.lock().vouched.is_none() {
            return;
        }
        let Some(stored) = stored() else {
            return;
        };
        let state = &mut *self.0.lock();
        if let Some(vouched) = state.vouched.filter(|at| at.epoch == stored.epoch) {
            let count = state
                .ends
                .partition_point(|end| *end <= stored.min(vouched));
            let last = state.ends.drain(..count).next_back();
            last.into_iter().for_each(|end| relay.release(end));
        }
    }
}

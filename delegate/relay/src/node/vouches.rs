//! Lets a standby's region release a revision before the home knows that it is stored (decision 0032).
//!
//! The home *vouches* for a position: it states that this site's copy is all that the log up to there still needs.

use std::collections::VecDeque;

use meridian_revlog::Position;
use parking_lot::Mutex;

use crate::relay::Relay;

/// A mirror that is further behind waits for the home's release.
const BATCHES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct Vouches(Mutex<State>);

#[derive(Default)]
struct State {
    /// The highest position of any subscription.
    received: Position,
    /// What the home has vouched for in the current subscription.
    vouched: Option<Position>,
    /// Where its batches end. Members get whole batches only.
    ends: VecDeque<Position>,
}

impl Vouches {
    /// Returns the highest position that the node has ever had.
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

    /// Ends a subscription. The relay loses its history only when nothing more can be released.
    pub(super) fn clear(&self, relay: &Relay) {
        let state = &mut *self.0.lock();
        (state.vouched, state.ends) = (None, VecDeque::new());
        relay.set_history(0);
    }

    /// Releases the batches that are vouched for, and that the site has `stored`.
    pub(super) fn release(&self, relay: &Relay, stored: impl FnOnce() -> Option<Position>) {
        let is_vouched = self.0.lock().vouched.is_some();
        let Some(stored) = is_vouched.then(stored).flatten() else {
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

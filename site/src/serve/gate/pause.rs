//! Pauses writes at the hub's gate, and waits for the writes in flight.
//!
//! A switchover needs this before it reads the home's last revision. A hub also uses it before it resigns or restarts its etcd
//! member. While a [`WritePause`] exists, new writes wait at the gate without being sent, so they can still go to the next hub or
//! the next home.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout_at};

use super::Gate;

/// The pause cancels lock requests that are still waiting, and etcd then deletes their keys. This is the time allowed for those
/// commits.
const LOCK_CLEANUP_DELAY: Duration = Duration::from_millis(100);

impl Gate {
    /// Makes new writes wait until the returned guard is dropped.
    pub(crate) fn pause_writes(&self) -> WritePause {
        self.authority.update(|facts| {
            self.has_cancelled_lock
                .fetch_and(facts.pauses > 0, Ordering::Relaxed);
            facts.pauses += 1;
        });
        WritePause {
            gate: self.this(),
            is_drained: AtomicBool::new(false),
        }
    }

    /// Announces that a switchover may pause writes for up to `pause`, so that waiting calls do not time out before it ends.
    pub(crate) fn expect_pause(&self, pause: Duration) {
        *self.pause_ends.lock() = Instant::now() + pause;
    }
}

/// Makes new writes wait at the hub until it is dropped.
pub(crate) struct WritePause {
    gate: Arc<Gate>,
    is_drained: AtomicBool,
}

impl WritePause {
    /// Waits for the writes in flight to finish. Returns `false` if `deadline` passes first.
    ///
    /// After a success, new reads wait too, because another hub or site may start to accept writes at any time.
    pub(crate) async fn drained(&self, deadline: Instant) -> bool {
        let mut writes = self.gate.writes_in_flight.subscribe();
        let draining = async {
            let _ = writes.wait_for(|count| *count == 0).await;
            if self.gate.has_cancelled_lock.load(Ordering::Relaxed) {
                sleep(LOCK_CLEANUP_DELAY).await;
            }
        };
        let is_drained = timeout_at(deadline, draining).await.is_ok();
        if is_drained && !self.is_drained.swap(true, Ordering::Relaxed) {
            self.gate
                .authority
                .update(|facts| facts.drained_pauses += 1);
        }
        is_drained
    }

    /// The number of writes in flight.
    pub(crate) fn in_flight(&self) -> usize {
        *self.gate.writes_in_flight.borrow()
    }

    /// The number of waiting calls.
    pub(crate) fn waiting(&self) -> usize {
        self.gate.waiting.count()
    }
}

impl Drop for WritePause {
    fn drop(&mut self) {
        self.gate.authority.update(|facts| {
            facts.pauses -= 1;
            facts.drained_pauses -= usize::from(*self.is_drained.get_mut());
        });
    }
}

/// Counts a write until it is dropped.
pub(super) struct WriteInFlight<'g>(&'g Gate);

impl<'g> WriteInFlight<'g> {
    pub(super) fn begin(gate: &'g Gate) -> Self {
        gate.writes_in_flight.send_if_modified(|count| {
            *count += 1;
            false
        });
        Self(gate)
    }
}

impl Drop for WriteInFlight<'_> {
    fn drop(&mut self) {
        self.0.writes_in_flight.send_if_modified(|count| {
            *count -= 1;
            *count == 0
        });
    }
}

//! Two measurements that the state machines in `assign.rs` and `source.rs` share.
//!
//! [`HeadHistory`] shows whether a node lags: a node lags if it lacks a revision that the hub already had a fixed time ago.
//! [`PauseDetector`] shows whether this process was suspended, so that its own pause is not mistaken for a peer's failure.

use std::{collections::VecDeque, time::Duration};

use meridian_keyspace::Revision;

use super::TICK;

/// Tracks what the head (the hub's last revision) was a fixed time ago. Keeps at most one sample per tick.
#[derive(Debug)]
pub(super) struct HeadHistory {
    delay: Duration,
    newest: Revision,
    samples: VecDeque<(Duration, Revision)>,
}

impl HeadHistory {
    pub(super) fn new(delay: Duration) -> Self {
        Self {
            delay,
            newest: Revision::ZERO,
            samples: VecDeque::new(),
        }
    }

    pub(super) fn record(&mut self, now: Duration, head: Revision) {
        self.newest = head;
        // A restore or a failover can lower the head. No node can lag behind revisions that no longer exist.
        for (_, sample) in &mut self.samples {
            *sample = head.min(*sample);
        }
        let is_new = |at: Duration| now.saturating_sub(at) >= TICK;
        if self.samples.back().is_none_or(|(at, _)| is_new(*at)) {
            self.samples.push_back((now, self.newest));
        }
    }

    pub(super) fn tick(&mut self, now: Duration) {
        self.record(now, self.newest);
        while self
            .samples
            .get(1)
            .is_some_and(|next| self.is_old_enough(next.0, now))
        {
            self.samples.pop_front();
        }
    }

    /// Returns the head as of `delay` ago, if it is known.
    pub(super) fn delayed(&self, now: Duration) -> Option<Revision> {
        let is_old = |sample: &&(Duration, Revision)| self.is_old_enough(sample.0, now);
        self.samples
            .iter()
            .rev()
            .find(is_old)
            .map(|(_, head)| *head)
    }

    pub(super) fn reset(&mut self) {
        self.newest = Revision::ZERO;
        self.samples.clear();
    }

    /// Drops the samples from before a process pause, so that the pause does not count as lag.
    pub(super) fn discount_pause(&mut self) {
        self.samples.clear();
    }

    fn is_old_enough(&self, at: Duration, now: Duration) -> bool {
        now.saturating_sub(at) >= self.delay
    }
}

/// Minimum delay that counts as a pause. It is below every heartbeat timeout, so an undetected pause alone
/// cannot trigger a timeout.
pub(super) const PAUSE_THRESHOLD: Duration = Duration::from_millis(TICK.as_millis() as u64 * 10);

/// Detects that this process was suspended or starved. Afterwards the peers' heartbeats are still unread, so
/// the pause must not count towards their timeouts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PauseDetector {
    last: Option<Duration>,
}

impl PauseDetector {
    /// Records an event. Returns the length of the pause before it, if there was one.
    pub(super) fn observe(&mut self, now: Duration) -> Option<Duration> {
        let last = self.last.replace(now)?;
        let elapsed = now.saturating_sub(last);
        if elapsed < PAUSE_THRESHOLD {
            return None;
        }
        Some(elapsed.saturating_sub(TICK))
    }
}

//! What becomes of a packet on one way: when it arrives, and whether at all.
//!
//! A plain machine: the time and the conditions come in, chances come from its seed. It keeps no packets.

use std::time::{Duration, Instant};

use super::conditions::{Conditions, Gate};

/// What a router before a slow line keeps waiting, in time on that line; what comes on top is dropped.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(250);

/// A packet that is overtaken arrives this much later: several packets' time on any line worth testing.
const REORDER_DELAY: Duration = Duration::from_millis(3);

/// What becomes of one packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// It does not arrive.
    Lost,
    /// It arrives then.
    Once(Instant),
    /// It arrives then, and again.
    Twice(Instant, Instant),
}

/// One way.
#[derive(Debug)]
pub(super) struct PathModel {
    rng: fastrand::Rng,
    /// When the last byte of what was let on it so far has left the slow part.
    free_at: Option<Instant>,
    /// When the last packet in order arrives.
    last_due: Option<Instant>,
}

impl PathModel {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: fastrand::Rng::with_seed(seed),
            free_at: None,
            last_due: None,
        }
    }

    /// Lets one datagram of `bytes` on the way.
    pub(super) fn schedule(&mut self, now: Instant, bytes: usize, conditions: &Conditions) -> Delivery {
        if conditions.gate != Gate::Open || self.happens(conditions.loss) {
            return Delivery::Lost;
        }
        let Some(sent) = self.transmit(now, bytes, conditions) else {
            return Delivery::Lost;
        };
        let due = self.arrival(sent, conditions);
        if self.happens(conditions.duplicate) {
            return Delivery::Twice(due, due);
        }
        if self.happens(conditions.reorder) {
            return Delivery::Once(due + REORDER_DELAY);
        }
        self.last_due = Some(due);
        Delivery::Once(due)
    }

    /// Whether one of a train of packets that arrive at one time is lost.
    pub(super) fn loses(&mut self, conditions: &Conditions) -> bool {
        conditions.gate != Gate::Open || self.happens(conditions.loss)
    }

    /// When what is sent at `sent` arrives, if nothing happens to it.
    pub(super) fn arrival(&mut self, sent: Instant, conditions: &Conditions) -> Instant {
        let jitter = if conditions.jitter.is_zero() {
            Duration::ZERO
        } else {
            conditions.jitter.mul_f64(self.rng.f64())
        };
        let due = sent + conditions.delay + jitter;
        self.last_due.map_or(due, |last| due.max(last))
    }

    /// When a packet has left the slow part; `None` when too many wait before it.
    fn transmit(
        &mut self,
        now: Instant,
        bytes: usize,
        conditions: &Conditions,
    ) -> Option<Instant> {
        let Some(rate) = conditions.bytes_per_second else {
            return Some(now);
        };
        let start = self.free_at.map_or(now, |free| free.max(now));
        if start - now > QUEUE_DELAY_MAX {
            return None;
        }
        let left = start + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
        self.free_at = Some(left);
        Some(left)
    }

    pub(super) fn happens(&mut self, fraction: f64) -> bool {
        fraction > 0.0 && self.rng.f64() < fraction
    }
}

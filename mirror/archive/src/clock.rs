//! An archiver's clock. It ignores steps of the wall clock, and knows how far the bucket's clock differs.

use std::time::Duration;

#[cfg(not(test))]
use meridian_runtime::unix_time;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

#[cfg(test)]
use crate::simulation::unix_time;

/// Clocks that differ by less than this agree.
pub(crate) const TOLERANCE_MS: i64 = 2_000;

/// Buckets report whole seconds.
const RESOLUTION_MS: i64 = 1_000;

/// The clock is set once the wall clock and the bucket have agreed on another time for this long. It is not set at
/// once, because a local directory has no clock of its own.
const SET_AFTER: Duration = Duration::from_mins(10);

/// Says which clock an object's times are from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockState {
    /// Random. No step lies between two times with the same id.
    #[serde(rename = "id")]
    pub(crate) id: u64,
    /// How far the bucket's clock was ahead. Zero if the two agreed.
    #[serde(rename = "skew_ms")]
    pub(crate) skew_ms: i64,
}

pub(crate) struct Clock {
    pub(crate) state: ClockState,
    /// When it was last compared with the bucket's.
    pub(crate) compared: Option<Instant>,
    set_at: Instant,
    set_to: Duration,
    outvoted_since: Option<Instant>,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self {
            state: ClockState {
                id: fastrand::u64(1..),
                skew_ms: 0,
            },
            compared: None,
            set_at: Instant::now(),
            set_to: unix_time(),
            outvoted_since: None,
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        planted!(FollowsTheWallClock, return wall_ms());
        (self.set_to + self.set_at.elapsed()).as_millis() as u64
    }

    /// Records that the bucket's clock showed `bucket_ms` at some moment since `started`.
    pub(crate) fn compare(&mut self, bucket_ms: u64, started: Instant) {
        let now_ms = self.now_ms() as i64;
        let least = bucket_ms as i64 - now_ms;
        let most = least + started.elapsed().as_millis() as i64 + RESOLUTION_MS;
        let possible = least - RESOLUTION_MS..=most + RESOLUTION_MS;
        if possible.contains(&0) {
            self.state.skew_ms = 0;
        } else if !possible.contains(&self.state.skew_ms) {
            self.state.skew_ms = least.midpoint(most);
        }
        planted!(IgnoresTheBucketsClock, self.state.skew_ms = 0);
        let step_ms = wall_ms() as i64 - now_ms;
        if step_ms.abs() < RESOLUTION_MS / 10 || !possible.contains(&step_ms) {
            self.outvoted_since = None;
        } else if self.outvoted_since.get_or_insert(started).elapsed() > SET_AFTER {
            *self = Self::new();
        }
        self.compared = Some(Instant::now());
    }
}

/// This machine's wall clock, which may be wrong.
pub(crate) fn wall_ms() -> u64 {
    unix_time().as_millis() as u64
}

//! The wall clock. It can jump, so use `Instant` to measure durations.

mod jumps;

use std::time::{Duration, UNIX_EPOCH};

pub use jumps::ClockJumps;

/// Returns the current Unix time, or zero if the clock is set before 1970.
pub fn unix_time() -> Duration {
    #[cfg(all(feature = "simulation", debug_assertions))]
    if let Some(time) = crate::simulation::unix_time() {
        return time;
    }
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns [`unix_time`] in seconds.
pub fn unix_secs() -> u64 {
    unix_time().as_secs()
}

/// Returns [`unix_time`] in milliseconds.
pub fn unix_ms() -> i64 {
    unix_time().as_millis() as i64
}

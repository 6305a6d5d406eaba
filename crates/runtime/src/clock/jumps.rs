//! Notices when the wall clock jumps against the monotonic clock.
//!
//! The monotonic clock stands still while a machine is suspended, and the wall clock does not. So a period that other machines
//! wait for, such as a lease, may have ended although the monotonic clock says otherwise. A step of the wall clock looks the same.
//! Use a jump only to end a right early, and never to shorten a wait.

use std::{
    ops::RangeInclusive,
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// A larger change of the offset between the clocks is a jump. Smaller ones are rounding or drift.
const NOISE_NS: i128 = 1_000_000;

static WATCH: LazyLock<Watch> = LazyLock::new(|| {
    let origin = (std::time::Instant::now(), SystemTime::now());
    Watch {
        origin,
        state: Mutex::new((offset_ns(origin), ClockJumps::default())),
    }
});

/// The jumps of the wall clock in either direction, each with the time at which it was noticed.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockJumps([Option<(Instant, Duration)>; 4]);

struct Watch {
    origin: (std::time::Instant, SystemTime),
    /// The offset since the last jump, and the jumps.
    state: Mutex<(RangeInclusive<i128>, ClockJumps)>,
}

impl ClockJumps {
    /// Reads both clocks, and returns the jumps since the process has created its first [`TaskGroup`](crate::TaskGroup).
    pub fn now() -> Self {
        let found = offset_ns(WATCH.origin);
        let (offset, jumps) = &mut *WATCH.state.lock();
        if distance_ns(offset, &found) > NOISE_NS {
            // Read again under the lock, because `found` may be from before a jump that another thread has recorded.
            let found = offset_ns(WATCH.origin);
            let length = distance_ns(offset, &found);
            if length > NOISE_NS {
                let length = Duration::from_nanos(length.try_into().unwrap_or(u64::MAX));
                jumps.record(Instant::now(), length);
                *offset = found;
            }
        }
        *jumps
    }

    /// Adds a jump of this `length`, which was noticed at `now`.
    pub fn record(&mut self, now: Instant, length: Duration) {
        // The oldest jump is added to the next one. It then counts for more periods than it should, but never for fewer.
        if let [.., Some((_, next)), Some((_, oldest))] = &mut self.0 {
            *next = next.saturating_add(*oldest);
        }
        self.0.rotate_right(1);
        self.0[0] = Some((now, length));
    }

    /// Returns how much time may have passed since `start` without the monotonic clock counting it.
    pub fn since(&self, start: Instant) -> Duration {
        let recent = self.0.iter().flatten().filter(|(at, _)| *at >= start);
        recent.fold(Duration::ZERO, |sum, (_, length)| {
            sum.saturating_add(*length)
        })
    }
}

/// Returns how far the wall clock has gained on the monotonic clock since `origin`. That is a range, because the thread can be
/// preempted between the readings.
fn offset_ns((monotonic, wall): (std::time::Instant, SystemTime)) -> RangeInclusive<i128> {
    let before = monotonic.elapsed();
    let wall_ns = match wall.elapsed() {
        Ok(later) => later.as_nanos().cast_signed(),
        Err(earlier) => -earlier.duration().as_nanos().cast_signed(),
    };
    let after = monotonic.elapsed();
    wall_ns - after.as_nanos().cast_signed()..=wall_ns - before.as_nanos().cast_signed()
}

/// Returns the gap between two ranges, which is negative if they overlap.
fn distance_ns(one: &RangeInclusive<i128>, other: &RangeInclusive<i128>) -> i128 {
    (one.start() - other.end()).max(other.start() - one.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspension_and_a_clock_that_was_set_back_are_both_noticed() {
        let (monotonic, wall) = (std::time::Instant::now(), SystemTime::now());
        let before = offset_ns((monotonic, wall));
        assert!(distance_ns(&before, &offset_ns((monotonic, wall))) <= NOISE_NS);
        let hour = Duration::from_hours(1);
        for wall in [wall - hour, wall + hour] {
            let seconds = distance_ns(&before, &offset_ns((monotonic, wall))) / 1_000_000_000;
            assert!((3_590..=3_600).contains(&seconds), "{seconds}");
        }
    }

    #[test]
    fn no_jump_is_forgotten_and_none_counts_for_a_later_period() {
        let second = Duration::from_secs(1);
        let start = Instant::now();
        let mut jumps = ClockJumps::default();
        for count in 1..=10 {
            let now = start + second * count;
            jumps.record(now, second);
            assert_eq!(jumps.since(start), second * count);
            assert_eq!(jumps.since(now), second);
            assert_eq!(jumps.since(now + second), Duration::ZERO);
        }
    }
}

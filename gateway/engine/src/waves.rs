//! Decides when waiting writes leave for the home together, as one *wave* (decision 0061).
//!
//! Most of a small transaction's cost does not depend on its size, so few large ones are cheaper. But with only one in
//! flight, the gateway and etcd wait for each other. A wave therefore leaves when it has half of the recent writers.

use std::time::Duration;

use tokio::time::Instant;

/// The longest time between two waves while writes wait. A write that comes later than this waits for nobody.
const INTERVAL_MAX: Duration = Duration::from_millis(4);

/// A number of writers is remembered for one to two such periods.
const PERIOD: Duration = Duration::from_millis(10);

/// The waves of one source of writes.
#[derive(Debug)]
pub struct Waves {
    in_flight: usize,
    last_sent: Option<Instant>,
    /// The most writes that waited or were in flight at once, in the previous period and in this one.
    peaks: [usize; 2],
    period_start: Instant,
}

impl Default for Waves {
    fn default() -> Self {
        Self {
            in_flight: 0,
            last_sent: None,
            peaks: [0; 2],
            period_start: Instant::now(),
        }
    }
}

impl Waves {
    /// Returns until when this many `waiting` writes wait for more, or `None` if they leave now.
    pub fn delay(&mut self, waiting: usize, now: Instant) -> Option<Instant> {
        let age = now - self.period_start;
        if age >= PERIOD {
            let previous = if age < 2 * PERIOD { self.peaks[1] } else { 0 };
            (self.peaks, self.period_start) = ([previous, 0], now);
        }
        self.peaks[1] = self.peaks[1].max(self.in_flight + waiting);
        let due = self.last_sent? + INTERVAL_MAX;
        (now < due && 2 * waiting < self.peaks[0].max(self.peaks[1])).then_some(due)
    }

    /// Records that a wave has left.
    pub fn note_sent(&mut self, writes: usize, now: Instant) {
        self.in_flight += writes;
        self.last_sent = Some(now);
    }

    /// Records that a wave has returned, or was given up.
    pub fn note_returned(&mut self, writes: usize) {
        self.in_flight -= writes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_only_for_a_short_time_and_only_while_there_are_many() {
        let mut waves = Waves::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        for _ in 0..3 {
            assert_eq!(waves.delay(1, start), None);
            waves.note_sent(1, start);
            waves.note_returned(1);
        }
        waves.note_sent(20, start);
        assert_eq!(waves.delay(19, at(1)), Some(at(4)));
        assert_eq!(waves.delay(20, at(1)), None);
        assert_eq!(waves.delay(1, at(4)), None);

        // The others have left.
        waves.note_returned(20);
        waves.note_sent(1, at(30));
        waves.note_returned(1);
        assert_eq!(waves.delay(1, at(31)), None);
    }
}

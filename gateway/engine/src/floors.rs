//! Stores the responses to recent floor probes, which `local_reads` sends and uses.
//!
//! A *floor* is the revision of the last change below a key prefix. A read of that prefix may use a floor only for a
//! limited time after its probe was sent. So each response is stored with readings of two clocks, which reveal a
//! suspension of the machine that would make an old response look recent.

use std::{
    collections::VecDeque,
    time::{Duration, SystemTime},
};

use meridian_home::Floors;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::mode::Mode;

/// The largest difference between the two clocks that is not a jump. The monotonic clock stops while the machine is
/// suspended, and the wall clock does not.
const CLOCK_JUMP_MIN: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(crate) struct FloorProbes {
    /// The recent responses, in the order in which their probes were sent.
    pub(crate) answers: watch::Sender<VecDeque<Answer>>,
    /// Notified by each linearizable read, so that the gateway finds out which prefixes have local reads.
    pub(crate) any_read: Notify,
    /// Notified by each read of such a prefix, so that the gateway probes frequently.
    pub(crate) prefix_read: Notify,
}

/// The response to one floor probe.
pub(crate) struct Answer {
    pub(crate) sent: Instant,
    pub(crate) clocks: Clocks,
    /// The gateway's mode when the probe was sent. In [`Mode::Local`] the probe carries no login, so its success
    /// also proves that the home allowed anonymous reads.
    pub(crate) mode: Mode,
    pub(crate) floors: Floors,
}

/// Simultaneous readings of the monotonic clock and the wall clock.
#[derive(Clone, Copy)]
pub(crate) struct Clocks(std::time::Instant, SystemTime);

impl Clocks {
    pub(crate) fn now() -> Self {
        Self(std::time::Instant::now(), SystemTime::now())
    }

    /// Whether the two clocks disagree about the time that has passed since these readings.
    pub(crate) fn have_jumped(self) -> bool {
        let monotonic = self.0.elapsed();
        let wall = self.1.elapsed();
        wall.is_err() || wall.is_ok_and(|wall| wall.abs_diff(monotonic) > CLOCK_JUMP_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspension_and_a_clock_that_was_set_back_count_as_jumps() {
        let Clocks(monotonic, wall) = Clocks::now();
        let hour = Duration::from_secs(3600);
        assert!(Clocks(monotonic, wall - hour).have_jumped());
        assert!(Clocks(monotonic, wall + hour).have_jumped());
    }
}

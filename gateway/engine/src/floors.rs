//! The recent probes that local reads can use.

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

/// The monotonic clock stops while the machine is suspended. The wall clock then gains more than this on it.
const CLOCK_JUMP_MIN: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(crate) struct FloorProbes {
    /// In the order in which they were sent.
    pub(crate) answers: watch::Sender<VecDeque<Answer>>,
    pub(crate) any_read: Notify,
    pub(crate) prefix_read: Notify,
}

pub(crate) struct Answer {
    pub(crate) sent: Instant,
    pub(crate) clocks: Clocks,
    /// The hub has checked that anonymous reads are allowed if this is [`Mode::Local`].
    pub(crate) mode: Mode,
    pub(crate) floors: Floors,
}

#[derive(Clone, Copy)]
pub(crate) struct Clocks(std::time::Instant, SystemTime);

impl Clocks {
    pub(crate) fn now() -> Self {
        Self(std::time::Instant::now(), SystemTime::now())
    }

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

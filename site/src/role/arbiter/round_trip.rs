//! Estimates the round trips to the members of the arbiter, the etcd cluster that records which site is the home.
//!
//! The arbiter's client derives its request timeout from the longest round trip, so that a distant arbiter does not look broken.

use std::{collections::VecDeque, time::Duration};

/// The number of durations kept per member. The shortest is the estimate, because the others may include a handshake, a lost packet
/// or a pause.
const SAMPLES: usize = 8;

/// The number of durations that an estimate needs. The first request also waits for the connection, so its duration is too long.
const SAMPLES_MIN: usize = 2;

/// The durations of the latest requests to each member, newest first.
#[derive(Default)]
pub(super) struct RoundTrips(Vec<VecDeque<Duration>>);

impl RoundTrips {
    /// Sets the number of members. If a member was replaced, its old durations are gone after [`SAMPLES`] more requests.
    pub(super) fn resize(&mut self, members: usize) {
        self.0.resize_with(members, VecDeque::new);
    }

    /// Records the duration of a request that `member` has served without contacting the other members.
    pub(super) fn record(&mut self, member: usize, duration: Duration) {
        if member >= self.0.len() {
            self.resize(member + 1);
        }
        let samples = &mut self.0[member];
        samples.truncate(SAMPLES - 1);
        samples.push_front(duration);
    }

    /// Returns the round trip to the farthest member, or zero if none has been measured.
    pub(super) fn longest(&self) -> Duration {
        let measured = self.0.iter().filter(|samples| samples.len() >= SAMPLES_MIN);
        let round_trips = measured.filter_map(|samples| samples.iter().copied().min());
        round_trips.max().unwrap_or_default()
    }
}

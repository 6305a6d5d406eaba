//! Estimates the round trips to the arbiter's members from the durations of requests.

use std::{collections::VecDeque, time::Duration};

/// The shortest of this many durations counts. The others may include a handshake, a lost packet or a pause.
const SAMPLES: usize = 8;

/// The first request waits for the connection, so it says little.
const SAMPLES_MIN: usize = 2;

/// The last durations, for each member.
#[derive(Default)]
pub(super) struct RoundTrips(Vec<VecDeque<Duration>>);

impl RoundTrips {
    /// Sets the number of members. The durations of a member that was replaced are gone after [`SAMPLES`] more.
    pub(super) fn resize(&mut self, members: usize) {
        self.0.resize_with(members, VecDeque::new);
    }

    /// Notes the duration of a request that `member` has served without the other members.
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

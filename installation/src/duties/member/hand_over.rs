//! Decides when a member of the arbiter (the etcd cluster that grants the home its lease) gives its Raft leadership away.
//!
//! A leader with a slow disk delays every request to the arbiter. A follower with a slow disk delays no request while the
//! other two members work. So a member hands its leadership over while its disk is slow.

use std::time::Duration;

use tokio::time::Instant;

/// How often a member with a slow disk checks whether it is the leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a hand-over. It doubles for as long as this disk stays slow, because the other members' disks may be slow too.
const PAUSE_MIN: Duration = Duration::from_secs(15);
const PAUSE_MAX: Duration = Duration::from_secs(240);

/// The attempts to hand over since the disk became slow.
#[derive(Default)]
pub(super) struct HandOvers {
    due: Option<Instant>,
    attempts: usize,
    pause: Duration,
}

impl HandOvers {
    /// Returns which of the `others` should become the leader now, in case this member is the leader.
    pub(super) fn successor(&mut self, is_slow: bool, others: &[u64], now: Instant) -> Option<u64> {
        if !is_slow {
            *self = Self::default();
        }
        // With only two voters a hand-over gains nothing, because every request needs both disks.
        if !is_slow || others.len() < 2 || self.due > Some(now) {
            return None;
        }
        self.due = Some(now + CHECK_INTERVAL);
        self.attempts += 1;
        Some(others[self.attempts % others.len()])
    }

    /// Notes that the member was the leader, and has handed over.
    pub(super) fn record(&mut self, now: Instant) {
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        self.due = Some(now + self.pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hand_overs_become_rare_only_while_the_disk_stays_slow() {
        let start = Instant::now();
        let mut hand_overs = HandOvers::default();
        let mut seconds = Vec::new();
        // The leadership always returns at once.
        for second in 0..820 {
            let now = start + Duration::from_secs(second);
            if hand_overs.successor(second != 800, &[1, 2], now).is_some() {
                hand_overs.record(now);
                seconds.push(second);
            }
        }
        assert_eq!(seconds, [0, 15, 45, 105, 225, 465, 705, 801, 816]);
    }
}

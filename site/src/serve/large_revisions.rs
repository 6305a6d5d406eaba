//! Estimates how long a healthy standby needs for a large revision, so that the home does not count that time as lag.
//!
//! A small request can delete millions of keys. The standby must receive and delete all of them before its position changes,
//! because etcd shows no progress within a revision. Without an allowance, the home would give that standby up as lost and leave
//! synchronous mode.

use std::{collections::BTreeMap, time::Duration};

use meridian_keyspace::{Commit, Revision};

/// The time allowed per key: about ten times what it takes to delete a key.
const KEY_TIME: Duration = Duration::from_micros(250);

/// The time allowed per byte, which is enough for a link of 1 MB/s.
const BYTE_TIME: Duration = Duration::from_micros(1);

/// A revision that needs less time than this gets no allowance, because it fits into `standby_timeout`.
const LARGE_TIME_MIN: Duration = Duration::from_millis(100);

/// How long the hub may wait for its own etcd to send a revision. Until then, the size of that revision is unknown.
const READ_TIME: Duration = Duration::from_secs(60);

/// The number of large revisions that are remembered: many more than can be on their way to a standby that is in sync (eligible for
/// an automatic failover).
const REVISIONS_MAX: usize = 1024;

/// The newest large revisions, with the time that each may take.
#[derive(Default)]
pub(super) struct LargeRevisions(BTreeMap<Revision, Duration>);

impl LargeRevisions {
    /// Notes commits of the hub's own cluster, before they enter its log.
    pub(super) fn observe(&mut self, commits: &[Commit]) {
        for commit in commits {
            let bytes = commit.records.iter().map(|record| record.encoded().len());
            let time = times(KEY_TIME, commit.records.len()) + times(BYTE_TIME, bytes.sum());
            if time >= LARGE_TIME_MIN {
                self.0.insert(commit.revision, time);
            }
            if self.0.len() > REVISIONS_MAX {
                self.0.pop_first();
            }
        }
    }

    /// Returns how long a standby may stay at `position` while the hub's log ends at `log_end`.
    pub(super) fn allowance(&self, position: Revision, log_end: Revision) -> Duration {
        let ahead = self.0.range(position.next()..).map(|(_, time)| *time);
        let longest = ahead.max().unwrap_or_default();
        if position >= log_end {
            longest.max(READ_TIME)
        } else {
            longest
        }
    }
}

fn times(time: Duration, count: usize) -> Duration {
    time * u32::try_from(count).unwrap_or(u32::MAX)
}

//! Decides when the elected hub compacts and defragments its site's etcd. It has no I/O and no clock.
//!
//! The *room* is the space between the live data and the quota, which the history can use. A compaction is due:
//!
//! - by age, when history is older than a day,
//! - by size, when history uses half of the room,
//! - by quota, when history uses three quarters of the room or etcd is full.
//!
//! The first two kinds keep the revisions that standbys and mirrors still need, and are skipped if an application compacts the
//! cluster itself. A compaction by quota overrides both rules, because a full cluster stops all writes.

use std::{collections::VecDeque, time::Duration};

use meridian_keyspace::Revision;
use tokio::time::Instant;

/// How much history is kept while there is room for it.
const RETENTION: Duration = Duration::from_secs(24 * 3600);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3600);

/// After another client has compacted the cluster, the hub compacts only by quota for this long.
const DEFERENCE: Duration = Duration::from_secs(48 * 3600);

/// The delay before the next attempt, if a compaction by size was not possible.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// etcd reports its quota since 3.6. Older members are assumed to have the default, or else the advised maximum.
const DEFAULT_QUOTA: i64 = 2 << 30;
const LARGE_QUOTA: i64 = 8 << 30;

/// The database of one member, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    file: i64,
    in_use: i64,
    quota: i64,
    has_alarm: bool,
}

impl Space {
    pub(super) fn new(file: i64, in_use: i64, quota: Option<i64>, has_alarm: bool) -> Self {
        let assumed = if file > DEFAULT_QUOTA + DEFAULT_QUOTA / 8 {
            LARGE_QUOTA
        } else {
            DEFAULT_QUOTA
        };
        Self {
            file,
            in_use,
            quota: quota.unwrap_or(assumed),
            has_alarm,
        }
    }

    /// etcd reuses free pages, so a file needs to shrink only if it is close to the quota or mostly empty.
    pub(super) fn is_fragmented(self) -> bool {
        let free = self.file - self.in_use;
        let is_large = self.has_alarm || self.file >= self.quota / 5 * 4;
        (is_large && free >= self.file / 10 && free >= 1 << 20)
            || (free >= self.file / 4 * 3 && free >= self.quota / 2)
    }

    /// Whether at least a tenth of the quota is free.
    pub(super) fn has_room(self) -> bool {
        self.file <= self.quota / 10 * 9
    }
}

/// Why a compaction is due, and the highest revision that it may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Age(Revision),
    /// Half of the room is used. The older half of the history up to `revision` is removed, except for the revisions after
    /// `needed_after`.
    Size {
        revision: Revision,
        needed_after: Revision,
    },
    /// Three quarters of the room are used. A full cluster is worse than a standby that must be rebuilt.
    Quota(Revision),
}

/// Decides when to compact one cluster.
#[derive(Default)]
pub(super) struct Compactor {
    /// The cluster's revision at each hour of the last [`RETENTION`]. `previous` is the revision at the last call of [`Self::due`].
    samples: VecDeque<(Instant, Revision)>,
    previous: Revision,
    in_use: i64,
    /// The least space in use since the last compaction by size or quota, as an estimate of the live data. The room is measured
    /// from here, so that a cluster with much live data still keeps a history.
    floor: i64,
    /// The revision of the last known compaction, whoever made it.
    compacted: Option<Revision>,
    deferred_until: Option<Instant>,
    next_attempt: Option<Instant>,
}

impl Compactor {
    /// Records the cluster's state, and returns the compaction that is due, if any. Standbys and mirrors need the revisions after
    /// `needed_after`.
    pub(super) fn due(
        &mut self,
        now: Instant,
        revision: Revision,
        space: Space,
        needed_after: Revision,
    ) -> Option<Due> {
        let previous = std::mem::replace(&mut self.previous, revision);
        (self.in_use, self.floor) = (space.in_use, self.floor.min(space.in_use));
        if (self.samples.back()).is_none_or(|(at, _)| now - *at >= SAMPLE_INTERVAL) {
            self.samples.push_back((now, revision));
        }
        let expired = self.samples.pop_front_if(|(at, _)| now - *at >= RETENTION);
        let used = space.in_use - self.floor;
        let room = space.quota - self.floor;
        // A mirror repeats only a compaction below its position.
        let needed_after = needed_after.min(revision).previous();
        let due = if space.has_alarm && !space.has_room() {
            // This must include the last revision, which may be the delete that makes room.
            Due::Quota(previous.min(revision))
        } else if used >= room / 4 * 3 {
            // Keep the revisions since the previous call, so that standbys and mirrors that are connected can continue.
            Due::Quota(previous.min(revision.previous()).max(needed_after))
        } else if let Some((_, old)) = expired {
            Due::Age(old.min(needed_after))
        } else if used >= room / 2 && self.next_attempt.is_none_or(|at| now >= at) {
            self.next_attempt = Some(now + RETRY_DELAY);
            Due::Size {
                revision,
                needed_after,
            }
        } else {
            return None;
        };
        let (Due::Age(limit)
        | Due::Quota(limit)
        | Due::Size {
            needed_after: limit,
            ..
        }) = due;
        let removes_history = limit > self.compacted.unwrap_or_default();
        removes_history.then_some(due)
    }

    /// Returns the revision to compact at, or `None` to skip the compaction. The cluster is already compacted up to `compacted`.
    /// `compacts_itself` means that an application, such as Kubernetes, is known to compact the cluster.
    pub(super) fn target(
        &mut self,
        now: Instant,
        due: Due,
        compacted: Revision,
        compacts_itself: bool,
    ) -> Option<Revision> {
        let known = self.compacted.replace(compacted);
        if compacts_itself || known.is_some_and(|known| compacted > known) {
            self.deferred_until = Some(now + DEFERENCE);
        }
        let target = match due {
            Due::Quota(limit) => limit,
            _ if self.deferred_until.is_some_and(|until| now < until) => return None,
            Due::Age(limit) => limit,
            Due::Size {
                revision,
                needed_after,
            } => needed_after.min(Revision::new(compacted.get().midpoint(revision.get()))),
        };
        if target <= compacted {
            return None;
        }
        if !matches!(due, Due::Age(_)) {
            self.floor = self.in_use;
        }
        (self.compacted, self.next_attempt) = (Some(target), None);
        Some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: i64 = 1_000_000;

    /// Runs a cluster that holds `live` bytes and writes `rate` revisions of one byte per minute, for three days.
    /// Returns the compactions, each with the revision at its time.
    fn run(live: i64, rate: i64, reader: Option<i64>, is_kubernetes: bool) -> Vec<(i64, i64)> {
        let start = Instant::now();
        let mut compactor = Compactor::default();
        let mut compacted = 0;
        let mut all = Vec::new();
        for minute in 1..3 * 24 * 60 {
            let now = start + Duration::from_secs(minute * 60);
            let revision = minute as i64 * rate;
            let in_use = live + revision - compacted;
            assert!(in_use < QUOTA, "full after {minute} minutes");
            let space = Space::new(in_use, in_use, Some(QUOTA), false);
            let reader = Revision::new(reader.unwrap_or(revision));
            if let Some(due) = compactor.due(now, Revision::new(revision), space, reader)
                && let Some(to) =
                    compactor.target(now, due, Revision::new(compacted), is_kubernetes)
            {
                compacted = to.get();
                all.push((compacted, revision));
            }
        }
        all
    }

    #[test]
    fn a_quiet_cluster_keeps_one_day_and_what_its_standby_needs() {
        let all = run(0, 1, None, false);
        assert!(all.len() > 40 && all.iter().all(|(to, at)| at - to == 24 * 60));
        assert_eq!(run(0, 1, Some(500), false).last().unwrap().0, 499);
        assert_eq!(run(0, 1, None, true), []);
    }

    #[test]
    fn history_never_fills_the_quota() {
        for live in [0, QUOTA / 2, QUOTA / 10 * 9] {
            for (reader, is_kubernetes) in [(None, false), (Some(0), false), (None, true)] {
                let all = run(live, 1_000, reader, is_kubernetes);
                assert!(all.len() < 200, "{} compactions with {live}", all.len());
            }
        }
    }

    #[test]
    fn a_stopped_standby_or_an_application_is_overruled_only_near_the_quota() {
        assert_eq!(run(0, 1_000, None, false)[0], (250_000, 500_000));
        assert_eq!(run(0, 1_000, Some(0), false)[0].1, 750_000);
        assert_eq!(run(0, 1_000, None, true)[0].1, 750_000);
    }

    #[test]
    fn another_clients_compaction_defers_those_by_age() {
        let now = Instant::now();
        let mut compactor = Compactor::default();
        let mut target = |limit, compacted| {
            let due = Due::Age(Revision::new(limit));
            compactor.target(now, due, Revision::new(compacted), false)
        };
        assert_eq!(target(10, 5), Some(Revision::new(10)));
        assert_eq!(target(20, 10), Some(Revision::new(20)));
        assert_eq!(target(30, 25), None);
    }
}

//! The bookkeeping of the lease keeper, which maintains the standby's copies of the home's leases. It has no I/O.
//!
//! The table schedules each lease's next renewal, and tracks which leases have ended at the home. A lease may be revoked on the
//! standby only after three steps:
//!
//! 1. It is missing from the home's list of leases.
//! 2. A lookup at the home confirms that, because the list may have come from a member that lags.
//! 3. The standby has reached the list's revision, so the log has deleted the lease's keys.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use meridian_keyspace::{LeaseId, Revision};
use tokio::time::Instant;

use super::{
    extension,
    hold::{Hold, MARKER, original_ttl},
};

const RENEW_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The shortest renewal interval: a quarter of etcd's minimum TTL.
const INTERVAL_MIN: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct LeaseTable {
    /// The next renewal of each lease.
    next_renewal: BTreeMap<LeaseId, Instant>,
    due: BTreeSet<(Instant, LeaseId)>,
    ended: BTreeMap<LeaseId, EndedLease>,
    /// Leases whose TTL may differ from the home's.
    unverified: VecDeque<LeaseId>,
    /// The other leases, which are checked in rotation because clients can reuse ids.
    recheck: VecDeque<LeaseId>,
    /// Leases on the standby that do not belong to this mirror.
    foreign: BTreeSet<LeaseId>,
}

/// A lease that is missing from the home's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EndedLease {
    /// The revision of the first list that lacked the lease.
    revision: Revision,
    /// Whether the home's leader has confirmed the end. The list may have been stale.
    is_confirmed: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LeaseDiff {
    /// Leases that only the home has.
    pub(super) missing: Vec<LeaseId>,
    /// Leases that only the standby has, and whose end is not confirmed yet.
    pub(super) unconfirmed: Vec<LeaseId>,
}

impl LeaseTable {
    pub(super) fn len(&self) -> usize {
        self.next_renewal.len()
    }

    pub(super) fn contains(&self, id: LeaseId) -> bool {
        self.next_renewal.contains_key(&id)
    }

    /// Adds a lease, unless it is already present.
    pub(super) fn insert(&mut self, id: LeaseId, due: Instant) {
        if id != MARKER && !id.is_none() && !self.contains(id) {
            self.next_renewal.insert(id, due);
            self.due.insert((due, id));
            self.foreign.remove(&id);
        }
    }

    pub(super) fn remove(&mut self, id: LeaseId) {
        if let Some(due) = self.next_renewal.remove(&id) {
            self.due.remove(&(due, id));
        }
        self.ended.remove(&id);
    }

    pub(super) fn mark_unverified(&mut self, id: LeaseId) {
        self.unverified.push_back(id);
    }

    /// Returns the next leases whose TTL should be compared with the home's. Routine checks come in small batches, to keep the WAN
    /// traffic low.
    pub(super) fn take_ttl_checks(&mut self) -> Vec<LeaseId> {
        if self.recheck.is_empty() {
            self.recheck.extend(self.next_renewal.keys());
        }
        let (queue, limit) = if self.unverified.is_empty() {
            (&mut self.recheck, 32)
        } else {
            (&mut self.unverified, 256)
        };
        let next = queue.drain(..queue.len().min(limit));
        next.filter(|id| self.next_renewal.contains_key(id))
            .collect()
    }

    /// Returns the listed leases whose owner is not known yet.
    pub(super) fn unclaimed(&mut self, listed: &BTreeSet<LeaseId>) -> Vec<LeaseId> {
        self.foreign.retain(|id| listed.contains(id));
        let unclaimed = |id: &&LeaseId| !self.contains(**id) && !self.foreign.contains(*id);
        listed.iter().filter(unclaimed).copied().collect()
    }

    pub(super) fn mark_foreign(&mut self, id: LeaseId) {
        self.foreign.insert(id);
    }

    pub(super) fn clear_foreign(&mut self) {
        self.foreign.clear();
    }

    /// Returns up to `max` leases that are due, and schedules a retry for each.
    pub(super) fn take_due(&mut self, now: Instant, max: usize) -> Vec<LeaseId> {
        let due = self.due.iter().take_while(|(at, _)| *at <= now).take(max);
        let due: Vec<LeaseId> = due.map(|(_, id)| *id).collect();
        for id in &due {
            self.renew_at(*id, now + RENEW_RETRY_DELAY);
        }
        due
    }

    pub(super) fn renew_at(&mut self, id: LeaseId, at: Instant) {
        if let Some(due) = self.next_renewal.get_mut(&id) {
            self.due.remove(&(*due, id));
            *due = at;
            self.due.insert((at, id));
        }
    }

    /// Schedules an immediate renewal of the leases that are missing from the standby's list. The
    /// list may be stale, so only the renewal shows whether they still exist.
    pub(super) fn renew_unlisted(&mut self, listed: &BTreeSet<LeaseId>, now: Instant) {
        for id in self.unlisted(listed) {
            self.renew_at(id, now);
        }
    }

    /// Returns the leases that are not `listed`.
    pub(super) fn unlisted(&self, listed: &BTreeSet<LeaseId>) -> Vec<LeaseId> {
        let unlisted = self.next_renewal.keys().filter(|id| !listed.contains(id));
        unlisted.copied().collect()
    }

    /// Compares the table with the home's list at `revision`.
    pub(super) fn compare(&mut self, revision: Revision, home: &BTreeSet<LeaseId>) -> LeaseDiff {
        self.ended.retain(|id, _| !home.contains(id));
        for id in self.next_renewal.keys().filter(|id| !home.contains(id)) {
            let ended = EndedLease {
                revision,
                is_confirmed: false,
            };
            self.ended.entry(*id).or_insert(ended);
        }
        let unknown = home
            .iter()
            .filter(|id| **id != MARKER && !self.contains(**id));
        let unconfirmed = self.ended.iter().filter(|(_, ended)| !ended.is_confirmed);
        LeaseDiff {
            missing: unknown.copied().collect(),
            unconfirmed: unconfirmed.map(|(id, _)| *id).collect(),
        }
    }

    /// Records whether a lease that is missing from the home's list has really ended. If it has
    /// not, it counts as live until the next comparison.
    pub(super) fn confirm(&mut self, id: LeaseId, has_ended: bool) {
        if !has_ended {
            self.ended.remove(&id);
        } else if let Some(ended) = self.ended.get_mut(&id) {
            ended.is_confirmed = true;
        }
    }

    /// Returns up to `max` leases that had ended by revision `applied`.
    pub(super) fn sweepable(&self, applied: Revision, max: usize) -> Vec<LeaseId> {
        let ready = |ended: &EndedLease| ended.is_confirmed && ended.revision <= applied;
        let ids = self.ended.iter().filter(|(_, ended)| ready(ended));
        ids.map(|(id, _)| *id).take(max).collect()
    }
}

/// Returns the longest time between renewals of a lease whose TTL on the standby is `ttl`.
///
/// The remaining TTL must never fall below the hold, because the lease must survive a mirror outage of that length.
pub(super) fn renew_interval(ttl: i64, hold: Hold) -> Duration {
    let seconds = |s: i64| Duration::from_secs(s.max(0).unsigned_abs());
    let quarter = seconds(ttl) / 4;
    if extension::original(ttl).is_some() {
        return quarter;
    }
    let interval = original_ttl(ttl, hold).map_or(quarter, |original| seconds(original) / 2);
    interval.min(quarter).max(INTERVAL_MIN)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{leases::hold::standby_ttl, testing::rev};

    fn id(n: i64) -> LeaseId {
        LeaseId::new(n)
    }

    fn table_with(ids: &[i64]) -> LeaseTable {
        let mut table = LeaseTable::default();
        ids.iter()
            .for_each(|n| table.insert(id(*n), Instant::now()));
        table
    }

    fn home(ids: &[i64]) -> BTreeSet<LeaseId> {
        ids.iter().map(|n| id(*n)).collect()
    }

    #[test]
    fn marker_and_zero_id_are_ignored() {
        let mut table = table_with(&[0, 5]);
        table.insert(MARKER, Instant::now());
        assert_eq!(table.len(), 1);
        let diff = table.compare(Revision::new(9), &[MARKER, id(5)].into());
        assert_eq!(diff, LeaseDiff::default());
    }

    #[test]
    fn unanswered_renewal_is_retried() {
        let mut table = table_with(&[1, 2]);
        let now = Instant::now();
        let mut due = table.take_due(now, 10);
        due.sort();
        assert_eq!(due, [id(1), id(2)]);
        table.renew_at(id(1), now + Duration::from_secs(100));
        assert_eq!(table.take_due(now, 10), []);
        assert_eq!(table.take_due(now + RENEW_RETRY_DELAY, 10), [id(2)]);
    }

    #[test]
    fn unlisted_lease_is_renewed_immediately() {
        let mut table = LeaseTable::default();
        let now = Instant::now();
        let later = now + Duration::from_secs(100);
        [1, 2].iter().for_each(|n| table.insert(id(*n), later));
        assert_eq!(table.take_due(now, 10), []);
        table.renew_unlisted(&home(&[2, 9]), now);
        assert_eq!(table.take_due(now, 10), [id(1)]);
        assert!(table.contains(id(1)) && !table.contains(id(9)));
    }

    #[test]
    fn due_leases_are_taken_in_order_up_to_the_limit() {
        let mut table = LeaseTable::default();
        let now = Instant::now();
        for n in 1..=9 {
            table.insert(id(n), now - Duration::from_millis(n.unsigned_abs()));
        }
        assert_eq!(table.take_due(now, 2), [id(9), id(8)]);
        assert_eq!(table.take_due(now, 2), [id(7), id(6)]);
    }

    #[test]
    fn a_lease_is_sweepable_when_gone_confirmed_and_applied() {
        let mut table = table_with(&[1, 2, 3]);
        let diff = table.compare(Revision::new(40), &home(&[1, 7]));
        assert_eq!(diff.missing, [id(7)]);
        assert_eq!(diff.unconfirmed, [id(2), id(3)]);
        assert_eq!(table.sweepable(rev(40), 9), []);
        table.confirm(id(2), true);
        table.confirm(id(3), false);
        assert_eq!(table.sweepable(Revision::new(39), 9), []);
        assert_eq!(table.sweepable(Revision::new(40), 9), [id(2)]);
    }

    #[test]
    fn regranted_lease_is_not_swept() {
        let mut table = table_with(&[1]);
        table.compare(Revision::new(4), &home(&[]));
        table.confirm(id(1), true);
        table.compare(Revision::new(5), &home(&[1]));
        assert_eq!(table.sweepable(rev(9), 9), []);
    }

    #[test]
    fn later_lists_do_not_delay_the_sweep() {
        let mut table = table_with(&[1]);
        table.compare(Revision::new(4), &home(&[]));
        table.compare(Revision::new(8), &home(&[]));
        table.confirm(id(1), true);
        assert_eq!(table.sweepable(rev(4), 9), [id(1)]);
        table.remove(id(1));
        assert_eq!(table.sweepable(rev(9), 9), []);
        assert_eq!(table.take_due(Instant::now(), 9), []);
    }

    proptest! {
        #[test]
        fn remaining_ttl_never_falls_below_the_hold(original in 1i64..100_000, hold in 1i64..100_000) {
            let hold = Hold::of_seconds(hold);
            let ttl = standby_ttl(original, hold);
            let renew_interval = renew_interval(ttl, hold).as_secs_f64();
            prop_assert!(ttl as f64 - renew_interval >= hold.seconds() as f64);
            prop_assert!(renew_interval < ttl as f64 / 3.0);
        }

        #[test]
        fn a_lease_without_a_hold_is_renewed_too(ttl in 1i64..10, hold in 20i64..100) {
            prop_assert!(renew_interval(ttl, Hold::of_seconds(hold)).as_secs_f64() <= (ttl as f64 / 4.0).max(0.5));
        }
    }

    #[test]
    fn unverified_ttls_are_checked_first_and_then_all_in_rotation() {
        let mut table = table_with(&[1, 2, 3]);
        table.mark_unverified(id(2));
        table.mark_unverified(id(3));
        table.remove(id(3));
        assert_eq!(table.take_ttl_checks(), [id(2)]);
        for _ in 0..2 {
            assert_eq!(BTreeSet::from_iter(table.take_ttl_checks()), home(&[1, 2]));
        }
    }
}

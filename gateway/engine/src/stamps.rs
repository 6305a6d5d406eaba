//! Records the *stamp* of each recent revision: when it was made, and by whom. etcd stores neither (decision 0031).
//!
//! The history of keys and undo need stamps. Each node records the time at which its replica applied a revision, and
//! the author of each write that it forwarded. A request for stamps goes to the home's hub, and each node on the way
//! back fills in only what is still missing, so that all gateways report the same stamps.
//!
//! A wrong time could make an operator undo the wrong revisions, so a doubtful time is reported as unknown:
//!
//! - While the replica lags behind the home, it applies revisions long after they were made.
//! - Times are kept on the monotonic clock, so a step of the wall clock changes no revision's age (decision 0038).
//!   Reported times follow such a step only after it has lasted for ten minutes.

use std::{
    collections::{HashSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_home::{RevisionStamp, StampRequest, StampResponse};
use meridian_keyspace::Revision;
use meridian_runtime::{audit::Author, unix_time};

/// Maximum number of stamps. They take 16 MiB, and cover as many revisions as the replica keeps by default.
const SLOTS_MAX: usize = 1 << 20;

/// Maximum number of distinct authors. They take about 3 MiB with ordinary names, and 11 MiB with the longest.
const AUTHORS_MAX: usize = 1 << 14;

/// If the replica lags by more than this, the time at which it applies a revision is not used as the revision's time.
pub(crate) const LAG_MIN: Duration = Duration::from_secs(5);

const LAGS_MAX: usize = 1024;

/// The response to a write can arrive before the replica has its revision. Its author is recorded only if the write is
/// at most this many revisions ahead.
const AHEAD_MAX: usize = 1 << 16;

/// A request for this revision asks for the current time, on the same clock as the other times in the response.
const NOW: i64 = 0;

/// Clocks that differ by less than this agree.
const CLOCK_TOLERANCE_MS: u64 = 2_000;

/// A smaller step of the wall clock is ignored.
const STEP_MS_MIN: u64 = 100;

/// Reported times follow a step of the wall clock once it has lasted this long.
const STEP_LASTS_MS: u64 = 600_000;

/// A monotonic clock in Unix milliseconds, and its difference from the wall clock.
#[derive(Clone, Copy, Default)]
struct Clock {
    /// The first reading of the monotonic clock and of the wall clock.
    start: Option<(Instant, Duration)>,
    /// What is added to a time when it is reported.
    correction_ms: i64,
    /// Since when the wall clock has differed from the corrected time.
    stepped_ms: Option<u64>,
    /// The time of the wall clock's last step forward. A suspension of the machine looks the same as such a step, so
    /// earlier times cannot be mapped to a revision.
    doubtful_until_ms: u64,
}

impl Clock {
    fn read(&mut self, now: Instant, wall: Duration) -> u64 {
        let (start, start_wall) = *self.start.get_or_insert((now, wall));
        let now_ms = (start_wall + (now - start)).as_millis() as u64;
        let difference = wall.as_millis() as i64 - now_ms as i64;
        if difference.abs_diff(self.correction_ms) < STEP_MS_MIN {
            self.stepped_ms = None;
        } else if now_ms >= *self.stepped_ms.get_or_insert(now_ms) + STEP_LASTS_MS {
            if difference - self.correction_ms > CLOCK_TOLERANCE_MS as i64 {
                self.doubtful_until_ms = self.stepped_ms.unwrap_or(now_ms);
            }
            self.correction_ms = difference;
            self.stepped_ms = None;
        }
        now_ms
    }
}

#[derive(Clone, Default)]
struct Slot {
    time_ms: u64,
    author: Option<Arc<Author>>,
}

/// One slot per revision, starting at `first`.
#[derive(Default)]
pub(crate) struct StampLog {
    clock: Clock,
    first: i64,
    slots: VecDeque<Slot>,
    /// How many slots the replica has applied. The slots after those have only an author.
    applied: usize,
    /// The revision of the replica's snapshot, and the time when the snapshot was loaded. The revision itself can be
    /// much older than that time.
    loaded: Option<(i64, u64)>,
    authors: HashSet<Arc<Author>>,
    /// The periods in which the replica was behind the home, oldest first.
    lags: VecDeque<Range<u64>>,
}

impl StampLog {
    /// Returns the current time, on the clock that the other methods expect.
    pub(crate) fn now_ms(&mut self) -> u64 {
        self.clock.read(Instant::now(), unix_time())
    }

    /// Starts over with a replica that is at `revision`.
    pub(crate) fn restart(&mut self, revision: Revision, now_ms: u64) {
        *self = Self {
            clock: self.clock,
            first: revision.next().get(),
            loaded: Some((revision.get(), now_ms)),
            ..Self::default()
        };
    }

    /// Deletes the stamps from `revision` on, because a new home uses those revision numbers again.
    pub(crate) fn discard_from(&mut self, revision: Revision) {
        self.slots.truncate(self.index(revision.get()).unwrap_or(0));
        self.applied = self.applied.min(self.slots.len());
        self.first = self.first.min(revision.get());
        self.loaded.take_if(|(loaded, _)| *loaded >= revision.get());
    }

    /// Records when the replica applied its next revision.
    pub(crate) fn note_applied(&mut self, revision: Revision, now_ms: u64) {
        if let Some(index) = self.reserve(revision) {
            self.slots[index].time_ms = now_ms;
            self.applied = index + 1;
        }
    }

    /// Records whose call created `revision`.
    pub(crate) fn note_author(&mut self, revision: Revision, author: &Arc<Author>) {
        let Some(index) = self.reserve(revision) else {
            return;
        };
        if !self.authors.contains(author) {
            if self.authors.len() >= AUTHORS_MAX {
                self.forget_old_authors();
            }
            self.authors.insert(author.clone());
        }
        self.slots[index].author = self.authors.get(author).cloned();
    }

    /// Keeps the half of the authors that wrote most recently, and removes the others from their slots.
    fn forget_old_authors(&mut self) {
        let mut kept = HashSet::new();
        for slot in self.slots.iter_mut().rev() {
            let Some(author) = slot.author.as_ref().map(Arc::as_ptr) else {
                continue;
            };
            if kept.len() < AUTHORS_MAX / 2 {
                kept.insert(author);
            } else if !kept.contains(&author) {
                slot.author = None;
            }
        }
        self.authors
            .retain(|author| kept.contains(&Arc::as_ptr(author)));
    }

    /// Records a period in which the replica was behind the home. The home's revision at those times is unknown.
    pub(crate) fn note_lag(&mut self, lag: Range<u64>) {
        if self.lags.len() >= LAGS_MAX
            && let Some(oldest) = self.lags.pop_front()
        {
            self.lags[0].start = oldest.start;
        }
        match self.lags.back_mut() {
            Some(last) if lag.start <= last.end => last.end = last.end.max(lag.end),
            _ => self.lags.push_back(lag),
        }
    }

    /// Fills the gaps in `response`, which comes from the next node towards the home.
    ///
    /// The values that are already in `response` take precedence, so that all nodes report the same stamps.
    pub(crate) fn complete(
        &self,
        request: &StampRequest,
        response: &mut StampResponse,
        now_ms: u64,
    ) {
        response
            .stamps
            .resize(request.revisions.len(), RevisionStamp::default());
        let mut correction_ms = self.clock.correction_ms;
        if let Some(index) = request
            .revisions
            .iter()
            .position(|revision| *revision == NOW)
        {
            let ours = now_ms.saturating_add_signed(correction_ms);
            let theirs = *response.stamps[index].time_ms.get_or_insert(ours);
            // The clocks of the two nodes disagree, so this node converts its times to the other node's clock.
            if theirs.abs_diff(ours) > CLOCK_TOLERANCE_MS {
                correction_ms = theirs.wrapping_sub(now_ms) as i64;
            }
        }
        for (revision, stamp) in request.revisions.iter().zip(&mut response.stamps) {
            let Some(slot) = self
                .index(*revision)
                .and_then(|index| self.slots.get(index))
            else {
                continue;
            };
            let time_ms = slot.time_ms.saturating_add_signed(correction_ms);
            let is_known = slot.time_ms > 0 && !self.was_behind(slot.time_ms);
            if is_known && stamp.time_ms.is_none() {
                stamp.time_ms = Some(time_ms);
            }
            if stamp.author.is_empty()
                && let Some(author) = &slot.author
            {
                stamp.author = author.fields().map(str::to_owned).into();
            }
        }
        response.revision = response
            .revision
            .or_else(|| self.revision_at(request.time_ms?.saturating_sub_signed(correction_ms)));
    }

    /// Whether a revision that was applied at this time may be much older.
    fn was_behind(&self, time_ms: u64) -> bool {
        let index = self.lags.partition_point(|lag| lag.end < time_ms);
        self.lags
            .get(index)
            .is_some_and(|lag| lag.start + LAG_MIN.as_millis() as u64 <= time_ms)
    }

    /// Returns the revision that was current at `time_ms`, if that is known for certain.
    fn revision_at(&self, time_ms: u64) -> Option<i64> {
        if time_ms < self.clock.doubtful_until_ms
            || self.lags.iter().any(|lag| lag.contains(&time_ms))
        {
            return None;
        }
        match self
            .slots
            .partition_point(|slot| (1..=time_ms).contains(&slot.time_ms))
        {
            0 => {
                let (revision, since) = self.loaded?;
                let was_current = revision + 1 == self.first && since <= time_ms;
                was_current.then_some(revision)
            }
            count => Some(self.first + count as i64 - 1),
        }
    }

    fn index(&self, revision: i64) -> Option<usize> {
        usize::try_from(revision.checked_sub(self.first)?).ok()
    }

    /// Returns the index of a revision's slot, and drops the oldest slots to make room for it.
    fn reserve(&mut self, revision: Revision) -> Option<usize> {
        let index = self.index(revision.get());
        let index = index.filter(|index| self.first > 0 && *index <= self.applied + AHEAD_MAX)?;
        let excess = (index + 1).saturating_sub(SLOTS_MAX);
        self.slots.drain(..excess);
        (self.first, self.applied) = (self.first + excess as i64, self.applied - excess);
        if self.slots.len() <= index - excess {
            self.slots.resize(index - excess + 1, Slot::default());
        }
        Some(index - excess)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_that_arrives_late_has_no_time() {
        let mut log = StampLog::default();
        log.restart(Revision::new(1), 0);
        for (revision, time_ms) in [(2, 1_050), (3, 20_000), (4, 20_100)] {
            log.note_applied(Revision::new(revision), time_ms);
        }
        log.note_lag(1_000..20_000);
        let times = [2, 3, 4].map(|revision| look_up(&log, revision, 0).0);
        assert_eq!(times, [Some(1_050), None, Some(20_100)]);
    }

    fn look_up(log: &StampLog, revision: i64, time_ms: u64) -> (Option<u64>, String, Option<i64>) {
        let request = StampRequest {
            revisions: vec![revision],
            time_ms: Some(time_ms),
        };
        let mut response = StampResponse::default();
        log.complete(&request, &mut response, 0);
        (
            response.stamps[0].time_ms,
            response.stamps[0].author.concat(),
            response.revision,
        )
    }

    #[test]
    fn only_a_lasting_step_of_the_clock_moves_times_and_it_moves_all() {
        let mut log = StampLog::default();
        let start = Instant::now();
        let apply = |log: &mut StampLog, revision, elapsed, wall| {
            let now_ms = log.clock.read(
                start + Duration::from_secs(elapsed),
                Duration::from_secs(wall),
            );
            log.note_applied(Revision::new(revision), now_ms);
        };
        log.restart(Revision::new(1), 0);
        apply(&mut log, 2, 0, 100);
        apply(&mut log, 3, 1, 3701);
        apply(&mut log, 4, 2, 102);
        apply(&mut log, 5, 3, 53);
        assert_eq!(
            look_up(&log, 3, 102_500),
            (Some(101_000), String::new(), Some(4))
        );
        apply(&mut log, 6, 700, 750);
        assert_eq!(
            look_up(&log, 3, 52_500),
            (Some(51_000), String::new(), Some(4))
        );
        // Suspended for 100 s.
        apply(&mut log, 7, 710, 860);
        apply(&mut log, 8, 1400, 1550);
        assert_eq!(look_up(&log, 6, 755_000).2, None);
        assert_eq!(look_up(&log, 7, 900_000).2, Some(7));
    }

    #[test]
    fn lost_revisions_leave_no_stamp_and_memory_is_bounded() {
        let mut log = StampLog::default();
        let at = Revision::new;
        let author = |name: &str| Arc::new(Author::from_fields([name]));
        log.restart(at(10), 1000);
        log.note_author(at(12), &author("alice"));
        assert_eq!(look_up(&log, 10, 999), (None, String::new(), None));
        assert_eq!(look_up(&log, 12, 1500), (None, "alice".into(), Some(10)));
        log.note_applied(at(11), 2000);
        log.note_applied(at(12), 3000);
        assert_eq!(
            look_up(&log, 12, 2999),
            (Some(3000), "alice".into(), Some(11))
        );

        log.discard_from(at(12));
        log.note_applied(at(12), 4000);
        assert_eq!(
            look_up(&log, 12, 3500),
            (Some(4000), String::new(), Some(11))
        );

        log.note_lag(3400..4000);
        assert_eq!(look_up(&log, 12, 3500).2, None);

        let last = 100 + SLOTS_MAX as i64;
        for revision in 13..=last {
            log.note_applied(at(revision), 5000);
            if revision % 32 == 0 {
                log.note_author(at(revision), &author(&revision.to_string()));
            }
        }
        assert!(log.slots.capacity() == SLOTS_MAX && log.authors.len() <= AUTHORS_MAX);
        assert_eq!(look_up(&log, 12, 4500), (None, String::new(), None));
        assert_eq!(
            look_up(&log, last - 4, 5000),
            (Some(5000), (last - 4).to_string(), Some(last))
        );
    }
}

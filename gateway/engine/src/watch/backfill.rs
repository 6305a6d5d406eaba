//! Holds revisions that are older than the replica's history, fetched once for all watchers that need them.
//!
//! After a gateway's restart, every client resumes its watches at revisions that the new replica lacks. One watch at
//! the home for each of them would take minutes. Instead, `catch_up` fetches those revisions for the whole key range,
//! from another gateway or from the home. It fetches them in *segments*, the newest first, because most watchers
//! need only recent revisions.
//!
//! A segment has an index from keys to revisions, and as many of the changes as fit into memory. The index alone
//! lets a watcher of a quiet key skip the whole segment. Each segment is dropped after [`LIFETIME`].

use std::{
    collections::{BTreeMap, VecDeque},
    ops::{Bound, RangeInclusive},
    sync::Arc,
    time::Duration,
};

use meridian_keyspace::{Change, KeyRange, KeySpan, Revision};
use parking_lot::Mutex;
use smallvec::SmallVec;

/// How long a segment is kept. This is longer than clients take to reconnect.
pub(super) const LIFETIME: Duration = Duration::from_secs(60);

/// If fewer watchers are waiting, each reads its own range from the home, which transfers less data.
const WATCHERS_MIN: usize = 8;

/// How many revisions are worth fetching from the home for each waiting watcher. etcd sends 1,000 revisions per 100 ms
/// to one watch. In the same time it could serve a dozen or more separate watches of quiet keys.
const REVISIONS_PER_WATCHER: usize = 100;

/// Maximum length of a segment, which etcd sends in about two seconds. A watcher can continue only when its segment is
/// complete, so longer segments would delay the watchers of recent revisions.
const SEGMENT_REVISIONS_MAX: i64 = if cfg!(test) { 200 } else { 20_000 };

/// The memory that the index needs for a key, in addition to the key's own bytes.
const KEY_BYTES: usize = 80;
/// The memory that the index needs for each revision of a key.
const REVISION_BYTES: usize = 16;

/// The history of one key range.
pub(super) struct Backfill {
    pub(super) range: KeyRange,
    /// Held while a segment is fetched.
    pub(super) fetching: tokio::sync::Mutex<()>,
    bytes_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The replica's number of rollbacks when the segments were fetched. Another rollback makes the segments invalid.
    rollbacks: u64,
    /// The segments, by their first revision. They do not overlap.
    segments: BTreeMap<Revision, Arc<Segment>>,
    /// How many watchers wait for each revision.
    waiting: BTreeMap<Revision, usize>,
    waiting_total: usize,
}

/// The revisions of the next segment.
pub(super) struct Plan {
    /// The revisions to copy if another gateway of the region has them.
    pub(super) nearby: RangeInclusive<Revision>,
    /// The revisions to fetch from the home otherwise. `None` means that each watcher should read its own range.
    pub(super) from_home: Option<RangeInclusive<Revision>>,
}

/// The revisions that have changed each key, in order.
type KeyIndex = BTreeMap<Box<[u8]>, SmallVec<Revision, 2>>;

/// A run of consecutive revisions, indexed by key.
pub(super) struct Segment {
    pub(super) revisions: RangeInclusive<Revision>,
    /// The index, or `None` if it did not fit into memory.
    index: Option<KeyIndex>,
    index_bytes: usize,
    /// The newest changes that fit into memory, in order.
    changes: VecDeque<Arc<Change>>,
    change_bytes: usize,
    /// `changes` lacks nothing from this revision on.
    complete_from: Revision,
    /// The memory that the index may take.
    index_bytes_max: usize,
    /// The memory that the changes may take.
    change_bytes_max: usize,
}

/// The next part of a watcher's history.
pub(super) struct Step {
    /// Changes in order. They include every change up to `through` that concerns the watcher.
    pub(super) changes: Vec<Arc<Change>>,
    pub(super) through: Revision,
}

/// A guard that counts a watcher as waiting for a revision.
pub(super) struct Waiting<'a>(&'a Backfill, Revision);

impl Backfill {
    pub(super) fn new(range: KeyRange, bytes_max: usize) -> Self {
        Self {
            range,
            fetching: tokio::sync::Mutex::default(),
            bytes_max,
            state: Mutex::default(),
        }
    }

    /// Counts a watcher that needs the revisions from `next` on.
    pub(super) fn wait_for(&self, next: Revision) -> Waiting<'_> {
        let mut state = self.state.lock();
        *state.waiting.entry(next).or_default() += 1;
        state.waiting_total += 1;
        Waiting(self, next)
    }

    /// Returns the segment that has `revision`.
    pub(super) fn segment(&self, rollbacks: u64, revision: Revision) -> Option<Arc<Segment>> {
        let state = self.state.lock();
        let (_, segment) = state.segments.range(..=revision).next_back()?;
        if state.rollbacks == rollbacks && segment.revisions.contains(&revision) {
            Some(Arc::clone(segment))
        } else {
            None
        }
    }

    /// The oldest revision of any segment.
    pub(super) fn first(&self) -> Option<Revision> {
        self.state.lock().segments.keys().next().copied()
    }

    /// Returns what to fetch next for a watcher that needs `next`, or `None` if no segment can be added for that. The
    /// home has the revisions from `compacted` on, and the replica those from `local` on.
    pub(super) fn plan(
        &self,
        rollbacks: u64,
        next: Revision,
        compacted: Revision,
        local: Revision,
    ) -> Option<Plan> {
        let mut state = self.state.lock();
        if state.rollbacks < rollbacks {
            state.rollbacks = rollbacks;
            state.segments.clear();
        }
        let later = state.segments.range(next.next()..).next();
        let end = later.map_or(local, |(first, _)| local.min(*first));
        let earlier = state.segments.range(..=next).next_back();
        let gap = earlier.map_or(compacted, |(_, segment)| {
            compacted.max(segment.revisions.end().next())
        });
        let back_by = |revisions: i64| {
            let limit = gap.max(Revision::new(end.get() - revisions));
            let oldest = state.waiting.range(limit..).next();
            let first = oldest.map_or(next, |(revision, _)| next.min(*revision));
            first.max(Revision::new(end.get() - SEGMENT_REVISIONS_MAX))..=end.previous()
        };
        let justified = (state.waiting_total * REVISIONS_PER_WATCHER) as i64;
        let is_justified =
            state.waiting_total >= WATCHERS_MIN && end.get() - next.get() <= justified;
        if !(gap..end).contains(&next) {
            return None;
        }
        Some(Plan {
            nearby: back_by(end.get()),
            from_home: is_justified.then(|| back_by(justified)),
        })
    }

    /// Returns an empty segment, which may take the memory that the others leave.
    pub(super) fn new_segment(&self, revisions: RangeInclusive<Revision>) -> Segment {
        let state = self.state.lock();
        let left = |used: fn(&Segment) -> usize| {
            let used = state.segments.values().map(|segment| used(segment)).sum();
            (self.bytes_max / 2).saturating_sub(used)
        };
        Segment {
            complete_from: *revisions.start(),
            revisions,
            index: Some(BTreeMap::new()),
            index_bytes: 0,
            changes: VecDeque::new(),
            change_bytes: 0,
            index_bytes_max: left(|segment| segment.index_bytes),
            change_bytes_max: left(|segment| segment.change_bytes),
        }
    }

    /// Adds a segment from [`Self::plan`], unless the replica was rolled back meanwhile.
    pub(super) fn insert(&self, rollbacks: u64, segment: Segment) {
        let mut state = self.state.lock();
        if state.rollbacks == rollbacks {
            let first = *segment.revisions.start();
            state.segments.insert(first, Arc::new(segment));
        }
    }

    /// Drops the segment that starts at `first`.
    pub(super) fn remove(&self, first: Revision) {
        // The variable delays freeing the segment until the lock is released.
        let _segment = self.state.lock().segments.remove(&first);
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let Self(backfill, next) = *self;
        let mut state = backfill.state.lock();
        state.waiting_total -= 1;
        if let Some(count @ 2..) = state.waiting.remove(&next) {
            state.waiting.insert(next, count - 1);
        }
    }
}

impl Segment {
    /// Adds the next change. Returns false if the segment has become useless, because its index does not fit.
    pub(super) fn push(&mut self, change: Change) -> bool {
        let Some(index) = &mut self.index else {
            return false;
        };
        for event in &change.events {
            let key = event.record.key();
            self.index_bytes += REVISION_BYTES;
            match index.get_mut(key) {
                Some(revisions) => revisions.push(change.revision),
                None => {
                    self.index_bytes += KEY_BYTES + key.len();
                    index.insert(key.into(), SmallVec::from([change.revision]));
                }
            }
        }
        self.change_bytes += change.bytes();
        self.changes.push_back(Arc::new(change));
        while self.change_bytes > self.change_bytes_max
            && let Some(oldest) = self.changes.pop_front()
        {
            self.change_bytes -= oldest.bytes();
            self.complete_from = oldest.revision.next();
        }
        if self.index_bytes > self.index_bytes_max {
            self.give_up();
        }
        self.index.is_some()
    }

    /// Drops the contents of this segment, so that each watcher reads these revisions from the home by itself.
    pub(super) fn give_up(&mut self) {
        self.index = None;
        self.index_bytes = 0;
        self.changes = VecDeque::new();
        self.change_bytes = 0;
        self.complete_from = self.revisions.end().next();
    }

    /// Returns the next step for a watcher of `span`, or `None` if only the home has its next change. Visits at most
    /// `visits_max` keys and revisions in the index, and returns at most `changes_max` changes.
    pub(super) fn step(
        &self,
        span: KeySpan<'_>,
        next: Revision,
        visits_max: usize,
        changes_max: usize,
    ) -> Option<Step> {
        let last = *self.revisions.end();
        let position = |revision| {
            self.changes
                .partition_point(|change| change.revision < revision)
        };
        let changes: Vec<_> = match self.revisions_in(span, next, visits_max).as_deref() {
            Some([first, ..]) if *first < self.complete_from => {
                // The change itself did not fit into memory, but the watcher can skip the revisions before it.
                if *first <= next {
                    return None;
                }
                return Some(Step {
                    changes: Vec::new(),
                    through: first.previous(),
                });
            }
            Some(revisions) => {
                let changes = revisions.iter().map(|at| &self.changes[position(*at)]);
                changes.take(changes_max).cloned().collect()
            }
            None if next < self.complete_from => return None,
            None => {
                let changes = self.changes.range(position(next)..);
                changes.take(changes_max).cloned().collect()
            }
        };
        Some(Step::of(changes, changes_max, last))
    }

    /// Returns the revisions from `from` on that changed a key in `span`, or `None` if that takes more than
    /// `visits_max` visits. [`meridian_keyspace::Keyspace::revisions_in`] does the same for the replica.
    fn revisions_in(
        &self,
        span: KeySpan<'_>,
        from: Revision,
        visits_max: usize,
    ) -> Option<Vec<Revision>> {
        let bounds = (Bound::Included(span.start), Bound::Unbounded);
        let keys = self.index.as_ref()?.range::<[u8], _>(bounds);
        let mut visits_left = visits_max;
        let mut found = Vec::new();
        for (_, revisions) in keys.take_while(|(key, _)| span.contains(key)) {
            let later = &revisions[revisions.partition_point(|revision| *revision < from)..];
            visits_left = visits_left.checked_sub(1 + later.len())?;
            found.extend_from_slice(later);
        }
        found.sort_unstable();
        found.dedup();
        Some(found)
    }
}

impl Step {
    /// Returns the step for `changes`, which were read from a history that ends at `last`. If there are `changes_max`
    /// changes, the read was cut short, and the step ends at the last of them.
    pub(super) fn of(changes: Vec<Arc<Change>>, changes_max: usize, last: Revision) -> Self {
        let through = match changes.last() {
            Some(change) if changes.len() == changes_max => change.revision,
            _ => last,
        };
        Self { changes, through }
    }
}

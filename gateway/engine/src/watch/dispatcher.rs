//! Tracks the watchers of all streams, and queues each applied change for the watchers that match it.
//!
//! A watcher is in one `Phase` at a time. The dispatcher queues changes only for `Live` watchers. In the other phases,
//! `catch_up` reads the history for the watcher, and reports its progress with `Dispatcher::advance`. The watcher
//! becomes live again once it has read everything that was dispatched. Both happen under the dispatcher's lock, so no
//! revision is missed or delivered twice in between.
//!
//! The replica waits for the dispatcher, so one client with very many watchers could delay every read. Therefore the
//! dispatcher's work has a budget. Watchers that match beyond the budget leave the index and catch up in their
//! client's own task, which gets only its share of the CPU.
//!
//! After a failover has lost revisions, a watcher whose client may have seen any of them is canceled. All other
//! watchers continue in the new home's history.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use meridian_keyspace::{Change, Event, Revision, watch::WatchIndex};
use slab::Slab;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    delivery::{Cancellation, DeliveryKind, WatchId, WatchSpec},
    queue::{StreamQueue, WatcherHandle},
};
use crate::epoch::EpochBase;

/// Maximum number of stored rollbacks. A read of history needs only the rollbacks that happened during that
/// read, which takes seconds.
const ROLLBACKS_MAX: usize = 64;

/// The budget allows one visit of a watcher per interval on average, which takes about a quarter of a core.
const VISIT_INTERVAL: Duration = Duration::from_nanos(200);
/// The budget allows bursts of this many visits, which take about 10 ms.
const VISITS_MAX: u32 = 1 << 17;

#[derive(Default)]
pub(crate) struct Dispatcher {
    /// Finds the slots of the watchers of a key. It contains every live watcher. A watcher in another phase stays in the
    /// index until it matches a change beyond the budget.
    index: WatchIndex<u32>,
    /// When the budget is full again.
    rested_at: Option<Instant>,
    watchers: Slab<Watcher>,
    /// The last revision that was dispatched. Every live watcher has been offered all changes up to this revision.
    pub(super) dispatched: Revision,
    last_serial: u64,
    /// The number of rollbacks so far.
    generation: usize,
    /// The latest rollbacks, newest first.
    rollbacks: VecDeque<EpochBase>,
}

struct Watcher {
    id: WatchId,
    handle: WatcherHandle,
    spec: Arc<WatchSpec>,
    queue: Arc<StreamQueue>,
    phase: Phase,
    /// The effective start revision.
    first: Revision,
    /// Revisions below `next` have been delivered already, or are before the watcher's start.
    next: Revision,
    is_indexed: bool,
    /// The last revision that matched. It prevents a second delivery of a revision that has several matching events.
    last_matched: Revision,
    /// The last revision whose events were queued or delivered.
    last_event: Revision,
    /// The revision of the last progress notification.
    last_progress: Revision,
    /// Cancels the task that reads from the home for this watcher.
    remote_task: Option<DropGuard>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The watcher receives each change as it is applied.
    Live,
    /// The watcher reads the history that is in memory.
    Lagging,
    /// The watcher needs history, and waits for a replica to be loaded.
    Parked,
    /// The watcher reads from the home until it reaches the history that is in memory.
    Remote,
    /// The watcher's cancellation is scheduled.
    Ended,
}

/// The position of a watcher that is catching up.
pub(super) struct CatchUpCursor {
    pub(super) id: WatchId,
    pub(super) handle: WatcherHandle,
    pub(super) spec: Arc<WatchSpec>,
    pub(super) next: Revision,
    /// The dispatcher's number of rollbacks when the read began. A difference reveals a rollback during the read.
    generation: usize,
}

/// The changes that a failover lost, as far as the replica still has them.
pub(crate) struct LostTail {
    pub(crate) changes: Vec<Arc<Change>>,
    /// `changes` has no gaps from this revision on.
    pub(crate) complete_from: Revision,
}

impl Dispatcher {
    pub(crate) fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Queues a change for the watchers that match it. Must be called for each revision, in order.
    pub(crate) fn dispatch(&mut self, change: &Arc<Change>) {
        let bytes = change.bytes();
        let now = Instant::now();
        let budget = VISIT_INTERVAL * VISITS_MAX;
        let rested_at = self.rested_at.map_or(now, |at| at.max(now));
        let allowed =
            (budget.saturating_sub(rested_at - now).as_nanos() / VISIT_INTERVAL.as_nanos()) as u32;
        let mut visits = 0;
        let mut deferred = Vec::new();
        self.dispatched = change.revision;
        for event in &change.events {
            self.index.matches(event.record.key(), &mut |slot| {
                if visits < allowed {
                    visits += 1;
                    self.watchers[slot as usize].deliver(change, event, bytes);
                } else {
                    deferred.push(slot)
                }
            });
            if !deferred.is_empty() {
                self.defer(std::mem::take(&mut deferred));
            }
        }
        self.rested_at = Some(rested_at + VISIT_INTERVAL * visits);
    }

    /// Takes watchers out of the index while a revision is dispatched. They catch up from history.
    fn defer(&mut self, slots: Vec<u32>) {
        // Inserting a range costs about as much as removing a range. So if most watchers leave, building a new index
        // of the remaining watchers is cheaper.
        let rebuilds = slots.len() > self.watchers.len() / 2;
        for slot in slots {
            let watcher = &mut self.watchers[slot as usize];
            watcher.is_indexed = false;
            if !rebuilds {
                self.index.remove(&watcher.spec.range, slot);
            }
            if watcher.phase == Phase::Live {
                let is_queued = watcher.last_matched == self.dispatched;
                watcher.catch_up_from(watcher.next.max(if is_queued {
                    self.dispatched.next()
                } else {
                    self.dispatched
                }));
            }
        }
        if rebuilds {
            self.index = WatchIndex::new();
            for (slot, watcher) in self
                .watchers
                .iter()
                .filter(|(_, watcher)| watcher.is_indexed)
            {
                self.index.insert(&watcher.spec.range, slot as u32);
            }
        }
    }

    /// Continues with a rebuilt replica at `revision`. Watchers catch up on the revisions in between.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        for (_, watcher) in &mut self.watchers {
            let next = watcher.next.max(self.dispatched.next());
            match watcher.phase {
                Phase::Live if next <= revision => watcher.catch_up_from(next),
                Phase::Parked => watcher.catch_up_from(watcher.next),
                Phase::Live | Phase::Lagging | Phase::Remote | Phase::Ended => {}
            }
        }
        self.dispatched = self.dispatched.max(revision);
    }

    /// Continues with a replica of an unrelated history at `revision`, and cancels all watchers.
    pub(crate) fn reset(&mut self, revision: Revision) {
        self.dispatched = revision;
        for (_, watcher) in &mut self.watchers {
            watcher.cancel(Cancellation::Compacted(revision));
        }
    }

    /// Handles the loss of all revisions from `start.base` on. Returns the number of canceled watchers.
    ///
    /// A watcher is canceled only if its client has seen a lost revision. All others continue with the
    /// new epoch's revisions, without a gap or a duplicate.
    pub(crate) fn roll_back(&mut self, start: EpochBase, tail: &LostTail) -> u64 {
        let old_next = self.dispatched.next();
        self.dispatched = self.dispatched.min(start.base.previous());
        self.generation += 1;
        self.rollbacks.push_front(start);
        self.rollbacks.truncate(ROLLBACKS_MAX);
        let mut discarded = HashMap::new();
        let mut canceled = 0;
        for (_, watcher) in &mut self.watchers {
            let unsent = discarded
                .entry(Arc::as_ptr(&watcher.queue))
                .or_insert_with(|| watcher.queue.discard_from(start.base));
            if watcher.phase == Phase::Ended {
                continue;
            }
            if watcher.has_seen(start.base, old_next, tail, unsent.get(&watcher.id).copied()) {
                canceled += 1;
                watcher.cancel(Cancellation::Lost(start));
            } else {
                watcher.resume_from(start.base, old_next);
            }
        }
        canceled
    }

    /// Announces that the next change, at `base`, starts an epoch. A watcher without an explicit start
    /// revision may be waiting for a higher revision of the former home. It starts at `base` instead.
    pub(crate) fn begin_epoch(&mut self, base: Revision) {
        for (_, watcher) in &mut self.watchers {
            if watcher.spec.start == Revision::ZERO && watcher.next > base {
                (watcher.next, watcher.first) = (base, base);
            }
        }
    }

    /// Adds a watcher and queues its `Created` delivery ahead of all its events. Without a start
    /// revision, it begins after both `floor` and the last dispatched revision.
    pub(super) fn add(
        &mut self,
        queue: &Arc<StreamQueue>,
        id: WatchId,
        spec: Arc<WatchSpec>,
        floor: Revision,
    ) -> WatcherHandle {
        let next = match spec.start {
            Revision::ZERO => self.dispatched.max(floor).next(),
            start => start,
        };
        self.last_serial += 1;
        let slot = self.watchers.vacant_key() as u32;
        let serial = self.last_serial;
        self.index.insert(&spec.range, slot);
        let watcher = self.watchers.vacant_entry().insert(Watcher {
            id,
            handle: WatcherHandle { slot, serial },
            spec,
            queue: Arc::clone(queue),
            phase: Phase::Live,
            first: next,
            next,
            is_indexed: true,
            last_matched: Revision::ZERO,
            last_event: Revision::ZERO,
            last_progress: Revision::ZERO,
            remote_task: None,
        });
        queue.push_control(DeliveryKind::Created(id).at(self.dispatched));
        if next <= self.dispatched {
            watcher.catch_up_from(next);
        }
        watcher.handle
    }

    /// Removes a watcher, which must exist.
    pub(super) fn remove(&mut self, handle: WatcherHandle) {
        let watcher = self.watchers.remove(handle.slot as usize);
        self.index.remove(&watcher.spec.range, handle.slot);
    }

    /// Returns the watcher if it still exists and is in one of `phases`.
    fn find(&mut self, handle: WatcherHandle, phases: &[Phase]) -> Option<&mut Watcher> {
        let watcher = self.watchers.get_mut(handle.slot as usize)?;
        if watcher.handle == handle && phases.contains(&watcher.phase) {
            Some(watcher)
        } else {
            None
        }
    }

    pub(super) fn cursor(&mut self, handle: WatcherHandle) -> Option<CatchUpCursor> {
        let generation = self.generation;
        self.find(handle, &[Phase::Lagging])
            .map(|watcher| CatchUpCursor {
                id: watcher.id,
                handle,
                spec: Arc::clone(&watcher.spec),
                next: watcher.next,
                generation,
            })
    }

    pub(super) fn park(&mut self, handle: WatcherHandle) {
        if let Some(watcher) = self.find(handle, &[Phase::Lagging]) {
            watcher.phase = Phase::Parked;
        }
    }

    /// Records that a watcher has received everything below `cursor.next`. `last_event` is the last revision
    /// that the caller delivers directly instead of through the queue, or zero.
    pub(super) fn advance(&mut self, cursor: &CatchUpCursor, last_event: Revision) {
        let rollbacks = self
            .rollbacks
            .iter()
            .take(self.generation - cursor.generation);
        let rollback = rollbacks.min_by_key(|start| start.base).copied();
        let is_current = cursor.next > self.dispatched;
        let Some(watcher) = self.find(cursor.handle, &[Phase::Lagging, Phase::Remote]) else {
            return;
        };
        watcher.last_event = watcher.last_event.max(last_event);
        match rollback {
            None if is_current => {
                (watcher.phase, watcher.next) = (Phase::Live, cursor.next);
                // A progress request may be waiting for this watcher to become live.
                watcher.queue.wake.notify_one();
                if !std::mem::replace(&mut watcher.is_indexed, true) {
                    self.index.insert(&cursor.spec.range, cursor.handle.slot);
                }
            }
            None => watcher.catch_up_from(cursor.next),
            // This cursor is obsolete: a new read from the home has started since the rollback.
            Some(_) if watcher.phase == Phase::Remote => {}
            Some(start) if last_event >= start.base => watcher.cancel(Cancellation::Lost(start)),
            Some(start) => {
                watcher.catch_up_from(watcher.last_event.next().max(watcher.next).min(start.base));
            }
        }
    }

    /// Marks a lagging watcher as served by the home. The token is cancelled when the watcher is removed.
    pub(super) fn mark_remote(&mut self, handle: WatcherHandle) -> Option<CancellationToken> {
        let watcher = self.find(handle, &[Phase::Lagging])?;
        let removed = CancellationToken::new();
        watcher.phase = Phase::Remote;
        watcher.remote_task = Some(removed.clone().drop_guard());
        Some(removed)
    }

    /// Queues a change from the home. Returns whether it fit, or `None` if the read is obsolete.
    pub(super) fn offer(
        &mut self,
        cursor: &CatchUpCursor,
        change: &Arc<Change>,
        bytes: usize,
    ) -> Option<bool> {
        if cursor.generation != self.generation {
            return None;
        }
        let watcher = self.find(cursor.handle, &[Phase::Remote])?;
        let fits = watcher.push(change, bytes);
        if fits {
            watcher.next = change.revision.next();
        }
        Some(fits)
    }

    /// Returns the revision for a progress notification, if all watchers in `handles` have received all their events.
    pub(super) fn confirm_progress(
        &mut self,
        queue: &StreamQueue,
        handles: impl Iterator<Item = WatcherHandle> + Clone,
    ) -> Option<Revision> {
        let is_current = |handle: WatcherHandle| {
            let watcher = &self.watchers[handle.slot as usize];
            watcher.phase == Phase::Live && watcher.next <= self.dispatched.next()
        };
        if !queue.is_drained() || !handles.clone().all(is_current) {
            return None;
        }
        for handle in handles {
            self.watchers[handle.slot as usize].last_progress = self.dispatched;
        }
        Some(self.dispatched)
    }
}

impl Watcher {
    /// Queues `change` if the watcher receives `event`, whose key is in its range.
    fn deliver(&mut self, change: &Arc<Change>, event: &Event, bytes: usize) {
        let revision = change.revision;
        if self.last_matched == revision
            || self.phase != Phase::Live
            || revision < self.next
            || !self.spec.passes_filters(event)
        {
            return;
        }
        self.last_matched = revision;
        if !self.push(change, bytes) {
            self.catch_up_from(revision);
        }
    }

    fn push(&mut self, change: &Arc<Change>, bytes: usize) -> bool {
        let fits = self.queue.push_change(self.id, &self.spec, change, bytes);
        if fits {
            self.last_event = change.revision;
        }
        fits
    }

    fn catch_up_from(&mut self, next: Revision) {
        (self.phase, self.next) = (Phase::Lagging, next);
        self.queue.schedule_catch_up(self.handle);
    }

    fn cancel(&mut self, reason: Cancellation) {
        self.phase = Phase::Ended;
        self.queue.schedule_cancel(self.id, self.handle, reason);
    }

    /// Whether the client has seen one of the lost revisions, `base..old_next`. `unsent` is the lowest
    /// lost revision that was still in the queue for this watcher.
    fn has_seen(
        &self,
        base: Revision,
        old_next: Revision,
        tail: &LostTail,
        unsent: Option<Revision>,
    ) -> bool {
        // A client that watches from revision N + 1 is assumed to have read at revision N.
        if (base.next()..=old_next).contains(&self.spec.start) || self.last_progress >= base {
            return true;
        }
        let sent = self.first..unsent.unwrap_or(self.last_event.next());
        let mut changes = tail.changes.iter().filter(|c| sent.contains(&c.revision));
        self.last_event >= base
            && sent.end > base
            && (tail.complete_from > base || changes.any(|change| self.spec.matches_any(change)))
    }

    fn resume_from(&mut self, base: Revision, old_next: Revision) {
        // The new epoch reuses the revision numbers.
        self.last_matched = Revision::ZERO;
        self.last_event = self.last_event.min(base.previous());
        // A start revision in the future stays as the client chose it.
        if self.spec.start <= old_next {
            (self.next, self.first) = (self.next.min(base), self.first.min(base));
        }
        if self.phase == Phase::Remote {
            self.catch_up_from(self.next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{epoch_start, prefix, rev};

    /// Returns a dispatcher at revision 7, and a cursor that has read revisions 3 to 7.
    /// The cursor has not been passed to `advance` yet.
    fn lagging() -> (Dispatcher, CatchUpCursor) {
        let mut dispatcher = Dispatcher::default();
        dispatcher.skip_to(rev(7));
        let handle = dispatcher.add(&Arc::default(), WatchId(0), prefix(3).into(), rev(0));
        let mut cursor = dispatcher.cursor(handle).unwrap();
        cursor.next = rev(8);
        (dispatcher, cursor)
    }

    fn lose_from_revision_5(dispatcher: &mut Dispatcher) {
        let tail = LostTail {
            changes: Vec::new(),
            complete_from: rev(1),
        };
        assert_eq!(dispatcher.roll_back(epoch_start(2, rev(5)), &tail), 0);
        assert_eq!(dispatcher.dispatched, rev(4));
    }

    #[test]
    fn catch_up_restarts_at_the_rollback_point() {
        let (mut dispatcher, cursor) = lagging();
        lose_from_revision_5(&mut dispatcher);
        dispatcher.advance(&cursor, rev(4));
        let again = dispatcher.cursor(cursor.handle).unwrap();
        assert_eq!(again.next, rev(5));
        dispatcher.advance(&again, rev(0));
        assert!(dispatcher.find(cursor.handle, &[Phase::Live]).is_some());
    }

    #[test]
    fn catch_up_that_sent_lost_events_cancels_the_watcher() {
        let (mut dispatcher, mut cursor) = lagging();
        lose_from_revision_5(&mut dispatcher);
        dispatcher.advance(&cursor, rev(5));
        cursor.generation = dispatcher.generation;
        dispatcher.advance(&cursor, rev(0));
        assert!(dispatcher.find(cursor.handle, &[Phase::Ended]).is_some());
    }

    #[test]
    fn late_changes_from_the_former_home_are_dropped() {
        let (mut dispatcher, cursor) = lagging();
        dispatcher.mark_remote(cursor.handle).unwrap();
        lose_from_revision_5(&mut dispatcher);
        let again = dispatcher.cursor(cursor.handle).unwrap();
        assert_eq!(again.next, rev(3));
        dispatcher.mark_remote(cursor.handle).unwrap();
        let change = Arc::new(Change {
            revision: rev(5),
            events: Box::new([]),
        });
        assert_eq!(dispatcher.offer(&cursor, &change, 1), None);
        dispatcher.advance(&cursor, rev(0));
        assert_eq!(dispatcher.offer(&again, &change, 1), Some(true));
    }
}

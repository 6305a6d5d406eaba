//! The log goes back: which watchers have seen what is lost, and how the others go on.
//!
//! Invariant: a watcher is canceled exactly if its client was handed an event of a lost revision, was
//! told progress of one, or asked for a start that only a lost revision can have named. All others are
//! given the new log from where the two part, without gap or duplicate; what was on its way to them
//! is taken back.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use meridian_keyspace::{Change, Revision};

use super::{Entry, Phase, Handle, Slot, State, Dispatcher};
use crate::{
    EpochBase,
    watch::{Cancellation, WatchId, stream::StreamQueue},
};

/// Cuts that are remembered. A watcher reads history or the home for seconds at most, while a home
/// moves far more seldom; who is older than all of them is taken to have read across the lowest.
const ROLLBACKS_MAX: usize = 64;

/// Which log something was read from: how often it had been cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogGeneration(u64);

/// The cuts of the log, oldest first.
#[derive(Debug, Default)]
pub(super) struct Rollbacks {
    generation: LogGeneration,
    recent: VecDeque<(LogGeneration, EpochBase)>,
}

impl Rollbacks {
    pub(super) fn generation(&self) -> LogGeneration {
        self.generation
    }

    /// The lowest cut since `read`, if there was one.
    pub(super) fn since(&self, start: LogGeneration) -> Option<EpochBase> {
        let later = self.recent.iter().filter(|(generation, _)| *generation > start);
        later.map(|(_, epoch_start)| *epoch_start).min_by_key(|epoch_start| epoch_start.base)
    }

    fn add(&mut self, epoch_start: EpochBase) {
        self.generation = LogGeneration(self.generation.0 + 1);
        self.recent.push_back((self.generation, epoch_start));
        if self.recent.len() > ROLLBACKS_MAX {
            self.recent.pop_front();
        }
    }
}

/// What is lost, as far as it is still known.
#[derive(Debug)]
pub(crate) struct LostTail {
    /// Lost changes, the oldest first.
    pub(crate) changes: Vec<Arc<Change>>,
    /// None from this revision on is missing.
    pub(crate) complete_from: Revision,
}

/// Of one stream: the lowest lost revision that was on its way to each watcher.
type TakenBack = HashMap<WatchId, Revision>;

impl Dispatcher {
    /// From the base of `era` on the log is another: `tail` is lost.
    pub(crate) fn rewind(&self, epoch_start: EpochBase, tail: &LostTail) -> RollbackCounts {
        let state = &mut *self.state.lock();
        let old_revision = state.dispatched;
        state.dispatched = old_revision.min(epoch_start.base.previous());
        state.rollbacks.add(epoch_start);
        let discarded = state.take_back(epoch_start.base);
        let mut counts = RollbackCounts::default();
        for (slot, entry) in state.entries.iter_mut().enumerate() {
            let Some(entry) = entry else { continue };
            // The same numbers come again.
            entry.last_matched = Revision::ZERO;
            if entry.phase == Phase::Ended {
                continue;
            }
            let handle = entry.handle(slot as Slot);
            let queued = discarded
                .get(&Arc::as_ptr(&entry.stream))
                .and_then(|of_stream| of_stream.get(&entry.id))
                .copied();
            if entry.has_seen(epoch_start.base, old_revision, tail, queued) {
                counts.canceled += 1;
                entry.end(handle, epoch_start);
            } else {
                counts.resumed += 1;
                entry.resume_from(handle, epoch_start.base, old_revision);
            }
        }
        counts
    }

    /// The next change, at `base`, is the first of another epoch. Who is to begin after a revision that the home
    /// before it had, and this replica had not, begins here.
    pub(crate) fn begin_epoch(&self, base: Revision) {
        let state = &mut *self.state.lock();
        for entry in state.entries.iter_mut().flatten() {
            if entry.start == Revision::ZERO && entry.next > base {
                entry.next = base;
                entry.first = base;
            }
        }
    }
}

/// What a rewind did to the watchers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RollbackCounts {
    pub(crate) canceled: u64,
    pub(crate) resumed: u64,
}

impl State {
    /// Takes lost changes out of the queues.
    fn take_back(&self, base: Revision) -> HashMap<*const StreamQueue, TakenBack> {
        let mut all = HashMap::new();
        for entry in self.entries.iter().flatten() {
            all.entry(Arc::as_ptr(&entry.stream))
                .or_insert_with(|| entry.stream.discard_from(base));
        }
        all
    }
}

impl Entry {
    /// Whether its client has seen, or goes by, a revision from `base` on; `queued` is the lowest that
    /// was still on its way.
    fn has_seen(
        &self,
        base: Revision,
        old_revision: Revision,
        tail: &LostTail,
        queued: Option<Revision>,
    ) -> bool {
        let starts_after_lost = self.start > base && self.start <= old_revision.next();
        if starts_after_lost || self.last_progress >= base {
            return true;
        }
        if self.last_event < base {
            return false;
        }
        // Changes reach a client in order, so those below the lowest queued one have.
        let until = queued.unwrap_or(self.last_event.next());
        if tail.complete_from > base {
            return until > base;
        }
        tail.changes.iter().any(|change| {
            let was_sent = change.revision >= self.first && change.revision < until;
            was_sent && self.filter.matches_any(change)
        })
    }

    fn resume_from(&mut self, handle: Handle, base: Revision, old_revision: Revision) {
        self.last_event = self.last_event.min(base.previous());
        // A start in the far future stays where its client put it.
        if self.start <= old_revision.next() {
            self.next = self.next.min(base);
            self.first = self.first.min(base);
        }
        if self.phase == Phase::Remote {
            self.phase = Phase::Lagging;
            self.stream.schedule_catch_up(handle);
        }
    }

    /// It has read history that was cut meanwhile, up to events of `given`.
    pub(super) fn advance_across_rollback(&mut self, handle: Handle, rollback: EpochBase, last_event: Option<Revision>) {
        match self.phase {
            Phase::Lagging if last_event.is_some_and(|last_event| last_event >= rollback.base) => self.end(handle, rollback),
            Phase::Lagging => {
                self.last_event = last_event.map_or(self.last_event, |last_event| self.last_event.max(last_event));
                self.next = self.last_event.next().max(self.next).min(rollback.base);
                self.stream.schedule_catch_up(handle);
            }
            // Whoever asks has been told off already.
            Phase::Live | Phase::Remote | Phase::Ended => {}
        }
    }

    fn end(&mut self, handle: Handle, epoch_start: EpochBase) {
        self.phase = Phase::Ended;
        self.stream.cancel(self.id, handle, Cancellation::Lost(epoch_start));
    }
}

#[cfg(test)]
mod tests;

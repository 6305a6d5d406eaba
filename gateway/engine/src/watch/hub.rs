//! Who watches what, and handing each applied change to the watchers it concerns.
//!
//! Invariant: under the hub's lock, every live watcher has been given each matching change from
//! its `next` up to `dispatched`. Locks are taken hub first, then a stream's queue.

mod rewind;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use meridian_keyspace::{Change, Revision, watch::WatchIndex};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Cancellation, Delivery, EventFilter, Wanted, WatchId, stream::StreamQueue};
use rewind::Rollbacks;

pub(crate) use rewind::{LogGeneration, LostTail};

/// A row of the hub's table; taken again when its watcher is gone.
type Slot = u32;

/// A watcher's place in the hub; never another's, even after it is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Handle {
    slot: Slot,
    serial: u64,
}

/// All watchers of one gateway.
pub(crate) struct Dispatcher {
    state: Mutex<State>,
    pub(super) progress_interval: Duration,
    watchers: AtomicU64,
    pub(super) streams: AtomicU64,
}

struct State {
    index: WatchIndex<Slot>,
    entries: Vec<Option<Entry>>,
    free: Vec<Slot>,
    dispatched: Revision,
    matched: Vec<Slot>,
    /// Watchers ever added.
    last_serial: u64,
    rollbacks: Rollbacks,
}

struct Entry {
    serial: u64,
    /// The last revision that concerned it: one of many events finds it once.
    last_matched: Revision,
    stream: Arc<StreamQueue>,
    id: WatchId,
    filter: Arc<EventFilter>,
    /// The first revision that the watcher has not been given.
    next: Revision,
    phase: Phase,
    /// The first revision its client asked for; zero for what comes next.
    start: Revision,
    /// The first revision it was to be given.
    first: Revision,
    /// The last revision it was given an event of, and the last it was told progress of.
    last_event: Revision,
    last_progress: Revision,
    /// It lags, and waits for the replica to be there.
    parked: bool,
    /// Cancels the task that reads from the home for this watcher, when the watcher is removed.
    remote_task: Option<DropGuard>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// It is given each change as it is applied.
    Live,
    /// It rereads history.
    Lagging,
    /// It is served by the home until it reaches local history.
    Remote,
    /// It is about to be canceled.
    Ended,
}

/// What a lagging watcher still needs.
pub(super) struct Backlog {
    pub(super) id: WatchId,
    pub(super) filter: Arc<EventFilter>,
    pub(super) next: Revision,
    /// What of the log this is said of.
    pub(super) generation: LogGeneration,
}

/// What became of a change offered to a watcher that the home serves.
pub(super) enum OfferResult {
    /// It is queued.
    Queued,
    /// There is no room for it yet.
    Full,
    /// The watcher is gone.
    Removed,
}

/// How far a stream's watchers are.
pub(super) enum Synced {
    /// All of them have been given everything up to here.
    To(Revision),
    /// Some are behind, or begin in the future.
    NotYet,
}

impl Dispatcher {
    pub(crate) fn new(progress_interval: Duration) -> Self {
        Self {
            state: Mutex::new(State {
                index: WatchIndex::new(),
                entries: Vec::new(),
                free: Vec::new(),
                dispatched: Revision::ZERO,
                matched: Vec::new(),
                last_serial: 0,
                rollbacks: Rollbacks::default(),
            }),
            progress_interval,
            watchers: AtomicU64::new(0),
            streams: AtomicU64::new(0),
        }
    }

    /// Watchers and streams open.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (
            self.watchers.load(Ordering::Relaxed),
            self.streams.load(Ordering::Relaxed),
        )
    }

    /// The replica begins anew at `revision`: live watchers that have not seen everything up to it
    /// have to find the rest in history.
    pub(crate) fn restart(&self, revision: Revision) {
        let mut state = self.state.lock();
        let previous = state.dispatched;
        state.dispatched = previous.max(revision);
        for (slot, entry) in state.entries.iter_mut().enumerate() {
            let Some(entry) = entry else { continue };
            if std::mem::take(&mut entry.parked) {
                entry.stream.schedule_catch_up(entry.handle(slot as Slot));
            }
            if revision > previous && entry.phase == Phase::Live && entry.next <= revision {
                entry.next = entry.next.max(previous.next());
                entry.phase = Phase::Lagging;
                entry.stream.schedule_catch_up(entry.handle(slot as Slot));
            }
        }
    }

    /// The replica begins anew with another history, at `revision`: what any watcher waits for is
    /// gone, and its client has to read again.
    pub(crate) fn cancel_all(&self, revision: Revision) {
        let mut state = self.state.lock();
        state.dispatched = revision;
        for (slot, entry) in state.entries.iter_mut().enumerate() {
            let Some(entry) = entry else { continue };
            entry.phase = Phase::Ended;
            let reason = Cancellation::Compacted(revision);
            entry
                .stream
                .cancel(entry.id, entry.handle(slot as Slot), reason);
        }
    }

    /// Hands an applied change to the watchers it concerns. Called for each revision, in order.
    pub(crate) fn dispatch(&self, change: &Arc<Change>) {
        let bytes = change.bytes();
        let state = &mut *self.state.lock();
        state.dispatched = change.revision;
        state.matched.clear();
        let (entries, matched) = (&mut state.entries, &mut state.matched);
        for event in &change.events {
            state.index.matches(event.record.key(), &mut |slot| {
                let entry = entries[slot as usize]
                    .as_mut()
                    .expect("indexed slots are taken");
                if entry.last_matched != change.revision {
                    entry.last_matched = change.revision;
                    matched.push(slot);
                }
            });
        }
        for slot in &state.matched {
            let entry = state.entries[*slot as usize]
                .as_mut()
                .expect("indexed slots are taken");
            entry.deliver(*slot, change, bytes);
        }
    }

    /// Adds a watcher and queues its created answer, so that no event can overtake it. Without a
    /// start it begins after `floor`, which its client has seen, and after what was dispatched; the floor is
    /// asked for when the log cannot go back meanwhile.
    pub(super) fn add(
        &self,
        stream: &Arc<StreamQueue>,
        id: WatchId,
        filter: Arc<EventFilter>,
        start: Revision,
        floor: impl FnOnce() -> Revision,
    ) -> Handle {
        let state = &mut *self.state.lock();
        let dispatched = state.dispatched;
        let slot = state.free.pop().unwrap_or_else(|| {
            state.entries.push(None);
            (state.entries.len() - 1) as Slot
        });
        let next = if start == Revision::ZERO {
            dispatched.max(floor()).next()
        } else {
            start
        };
        let phase = if next > dispatched {
            Phase::Live
        } else {
            Phase::Lagging
        };
        stream.push_control(Delivery::Created {
            id,
            revision: dispatched,
        });
        state.index.insert(&filter.range, slot);
        state.last_serial += 1;
        let serial = state.last_serial;
        let handle = Handle { slot, serial };
        state.entries[slot as usize] = Some(Entry {
            serial,
            last_matched: Revision::ZERO,
            stream: Arc::clone(stream),
            id,
            filter,
            next,
            phase,
            start,
            first: next,
            last_event: Revision::ZERO,
            last_progress: Revision::ZERO,
            parked: false,
            remote_task: None,
        });
        if phase == Phase::Lagging {
            stream.schedule_catch_up(handle);
        }
        self.watchers.fetch_add(1, Ordering::Relaxed);
        handle
    }

    /// Takes a watcher away; nothing is given to it afterwards.
    pub(super) fn remove(&self, handle: Handle) -> Revision {
        let state = &mut *self.state.lock();
        if state.get_mut(handle).is_some()
            && let Some(entry) = state.entries[handle.slot as usize].take()
        {
            state.index.remove(&entry.filter.range, handle.slot);
            state.free.push(handle.slot);
            self.watchers.fetch_sub(1, Ordering::Relaxed);
        }
        state.dispatched
    }

    pub(super) fn dispatched(&self) -> Revision {
        self.state.lock().dispatched
    }

    /// What a lagging watcher needs; none if it is gone or no longer lags.
    pub(super) fn backlog(&self, handle: Handle) -> Option<Backlog> {
        let state = &mut *self.state.lock();
        let generation = state.rollbacks.generation();
        let entry = state.get_mut(handle)?;
        (entry.phase == Phase::Lagging).then(|| Backlog {
            id: entry.id,
            filter: Arc::clone(&entry.filter),
            next: entry.next,
            generation,
        })
    }

    /// A lagging watcher is to wait until there is a replica again.
    pub(super) fn park(&self, handle: Handle) {
        let state = &mut *self.state.lock();
        if let Some(entry) = state.get_mut(handle) {
            entry.parked = entry.phase == Phase::Lagging;
        }
    }

    /// A watcher has been given everything below `next` of the log at `read`, the last of it events of
    /// `given`: it goes live, or lags on.
    pub(super) fn advance(
        &self,
        handle: Handle,
        generation: LogGeneration,
        next: Revision,
        last_event: Option<Revision>,
    ) {
        let state = &mut *self.state.lock();
        let dispatched = state.dispatched;
        let rollback = state.rollbacks.since(generation);
        let Some(entry) = state.get_mut(handle) else { return };
        if entry.phase == Phase::Ended {
            return;
        }
        if let Some(rollback) = rollback {
            return entry.advance_across_rollback(handle, rollback, last_event);
        }
        entry.last_event = last_event.map_or(entry.last_event, |last_event| entry.last_event.max(last_event));
        entry.next = next;
        if next > dispatched {
            entry.phase = Phase::Live;
            // Progress may have waited for this.
            entry.stream.wake();
        } else {
            entry.phase = Phase::Lagging;
            entry.stream.schedule_catch_up(handle);
        }
    }

    /// Marks a lagging watcher as served by the home. Returns a token that is cancelled when the watcher
    /// is removed, or `None` if it no longer lags.
    pub(super) fn mark_remote(&self, handle: Handle) -> Option<CancellationToken> {
        let state = &mut *self.state.lock();
        let entry = state
            .get_mut(handle)
            .filter(|entry| entry.phase == Phase::Lagging)?;
        let removed = CancellationToken::new();
        entry.phase = Phase::Remote;
        entry.remote_task = Some(removed.clone().drop_guard());
        Some(removed)
    }

    /// Gives a change of the log at `read` to a watcher that the home serves.
    pub(super) fn offer(
        &self,
        handle: Handle,
        generation: LogGeneration,
        change: &Arc<Change>,
        bytes: usize,
    ) -> OfferResult {
        let state = &mut *self.state.lock();
        let same_log = state.rollbacks.since(generation).is_none();
        match state.get_mut(handle) {
            Some(entry) if entry.phase == Phase::Remote && same_log => {
                let queued = entry
                    .stream
                    .push_change(entry.id, &entry.filter, change, bytes);
                if !queued {
                    return OfferResult::Full;
                }
                entry.last_event = change.revision;
                entry.next = change.revision.next();
                OfferResult::Queued
            }
            Some(_) | None => OfferResult::Removed,
        }
    }

    /// Whether everything has been queued for these watchers *and* delivered: they are told so then.
    pub(super) fn confirm_progress(
        &self,
        stream: &StreamQueue,
        handles: impl Iterator<Item = Handle> + Clone,
    ) -> Synced {
        let state = &mut *self.state.lock();
        let mut entries = handles
            .clone()
            .filter_map(|at| state.entries[at.slot as usize].as_ref());
        let ahead = state.dispatched.next();
        if !stream.is_drained() || !entries.all(|e| e.phase == Phase::Live && e.next <= ahead) {
            return Synced::NotYet;
        }
        for at in handles {
            if let Some(entry) = &mut state.entries[at.slot as usize] {
                entry.last_progress = state.dispatched;
            }
        }
        Synced::To(state.dispatched)
    }
}

impl State {
    fn get_mut(&mut self, handle: Handle) -> Option<&mut Entry> {
        let entry = self.entries.get_mut(handle.slot as usize)?.as_mut()?;
        (entry.serial == handle.serial).then_some(entry)
    }
}

impl Entry {
    fn handle(&self, slot: Slot) -> Handle {
        let serial = self.serial;
        Handle { slot, serial }
    }

    fn deliver(&mut self, slot: Slot, change: &Arc<Change>, bytes: usize) {
        if self.phase != Phase::Live || change.revision < self.next || !self.wants(change) {
            return;
        }
        if !self.stream.push_change(self.id, &self.filter, change, bytes) {
            self.phase = Phase::Lagging;
            self.next = change.revision;
            self.stream.schedule_catch_up(self.handle(slot));
        } else {
            self.last_event = change.revision;
        }
    }

    /// The index has matched the range already; only filters are left to ask.
    fn wants(&self, change: &Change) -> bool {
        (self.filter.puts == Wanted::Yes
            && self.filter.deletes == Wanted::Yes
            && self.filter.excluded.is_none())
            || self.filter.matches_any(change)
    }
}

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

use super::{Cancellation, Delivery, Pick, Wanted, WatchId, stream::StreamQueue};
use rewind::Cuts;

pub(crate) use rewind::{LogMark, Tail};

/// A row of the hub's table; taken again when its watcher is gone.
type Slot = u32;

/// A watcher's place in the hub; never another's, even after it is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Place {
    slot: Slot,
    serial: u64,
}

/// All watchers of one gateway.
pub(crate) struct WatchHub {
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
    serials: u64,
    cuts: Cuts,
}

struct Entry {
    serial: u64,
    /// The last revision that concerned it: one of many events finds it once.
    concerned: Revision,
    stream: Arc<StreamQueue>,
    id: WatchId,
    pick: Arc<Pick>,
    /// The first revision that the watcher has not been given.
    next: Revision,
    phase: Phase,
    /// The first revision its client asked for; zero for what comes next.
    start: Revision,
    /// The first revision it was to be given.
    begun: Revision,
    /// The last revision it was given an event of, and the last it was told progress of.
    given: Revision,
    told: Revision,
    /// It lags, and waits for the replica to be there.
    parked: bool,
    /// Cancels the task that reads from the home for this watcher, when the watcher is removed.
    upstream: Option<DropGuard>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// It is given each change as it is applied.
    Live,
    /// It rereads history.
    Lagging,
    /// It is served by the home until it reaches local history.
    Upstream,
    /// It is about to be canceled.
    Ended,
}

/// What a lagging watcher still needs.
pub(super) struct Arrears {
    pub(super) id: WatchId,
    pub(super) pick: Arc<Pick>,
    pub(super) next: Revision,
    /// What of the log this is said of.
    pub(super) log: LogMark,
}

/// What became of a change offered to a watcher that the home serves.
pub(super) enum Offered {
    /// It is queued.
    Taken,
    /// There is no room for it yet.
    Full,
    /// The watcher is gone.
    Gone,
}

/// How far a stream's watchers are.
pub(super) enum Synced {
    /// All of them have been given everything up to here.
    To(Revision),
    /// Some are behind, or begin in the future.
    NotYet,
}

impl WatchHub {
    pub(crate) fn new(progress_interval: Duration) -> Self {
        Self {
            state: Mutex::new(State {
                index: WatchIndex::new(),
                entries: Vec::new(),
                free: Vec::new(),
                dispatched: Revision::ZERO,
                matched: Vec::new(),
                serials: 0,
                cuts: Cuts::default(),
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
        let seen = state.dispatched;
        state.dispatched = seen.max(revision);
        for (slot, entry) in state.entries.iter_mut().enumerate() {
            let Some(entry) = entry else { continue };
            if std::mem::take(&mut entry.parked) {
                entry.stream.lag(entry.place(slot as Slot));
            }
            if revision > seen && entry.phase == Phase::Live && entry.next <= revision {
                entry.next = entry.next.max(seen.next());
                entry.phase = Phase::Lagging;
                entry.stream.lag(entry.place(slot as Slot));
            }
        }
    }

    /// The replica begins anew with another history, at `revision`: what any watcher waits for is
    /// gone, and its client has to read again.
    pub(crate) fn begin_anew(&self, revision: Revision) {
        let mut state = self.state.lock();
        state.dispatched = revision;
        for (slot, entry) in state.entries.iter_mut().enumerate() {
            let Some(entry) = entry else { continue };
            entry.phase = Phase::Ended;
            let reason = Cancellation::Compacted(revision);
            entry
                .stream
                .cancel(entry.id, entry.place(slot as Slot), reason);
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
                if entry.concerned != change.revision {
                    entry.concerned = change.revision;
                    matched.push(slot);
                }
            });
        }
        for slot in &state.matched {
            let entry = state.entries[*slot as usize]
                .as_mut()
                .expect("indexed slots are taken");
            entry.give(*slot, change, bytes);
        }
    }

    /// Adds a watcher and queues its created answer, so that no event can overtake it. Without a
    /// start it begins after `floor`, which its client has seen, and after what was dispatched; the floor is
    /// asked for when the log cannot go back meanwhile.
    pub(super) fn add(
        &self,
        stream: &Arc<StreamQueue>,
        id: WatchId,
        pick: Arc<Pick>,
        start: Revision,
        floor: impl FnOnce() -> Revision,
    ) -> Place {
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
        state.index.insert(&pick.range, slot);
        state.serials += 1;
        let serial = state.serials;
        let place = Place { slot, serial };
        state.entries[slot as usize] = Some(Entry {
            serial,
            concerned: Revision::ZERO,
            stream: Arc::clone(stream),
            id,
            pick,
            next,
            phase,
            start,
            begun: next,
            given: Revision::ZERO,
            told: Revision::ZERO,
            parked: false,
            upstream: None,
        });
        if phase == Phase::Lagging {
            stream.lag(place);
        }
        self.watchers.fetch_add(1, Ordering::Relaxed);
        place
    }

    /// Takes a watcher away; nothing is given to it afterwards.
    pub(super) fn remove(&self, place: Place) -> Revision {
        let state = &mut *self.state.lock();
        if state.at(place).is_some()
            && let Some(entry) = state.entries[place.slot as usize].take()
        {
            state.index.remove(&entry.pick.range, place.slot);
            state.free.push(place.slot);
            self.watchers.fetch_sub(1, Ordering::Relaxed);
        }
        state.dispatched
    }

    pub(super) fn dispatched(&self) -> Revision {
        self.state.lock().dispatched
    }

    /// What a lagging watcher needs; none if it is gone or no longer lags.
    pub(super) fn arrears(&self, place: Place) -> Option<Arrears> {
        let state = &mut *self.state.lock();
        let log = state.cuts.mark();
        let entry = state.at(place)?;
        (entry.phase == Phase::Lagging).then(|| Arrears {
            id: entry.id,
            pick: Arc::clone(&entry.pick),
            next: entry.next,
            log,
        })
    }

    /// A lagging watcher is to wait until there is a replica again.
    pub(super) fn park(&self, place: Place) {
        let state = &mut *self.state.lock();
        if let Some(entry) = state.at(place) {
            entry.parked = entry.phase == Phase::Lagging;
        }
    }

    /// A watcher has been given everything below `next` of the log at `read`, the last of it events of
    /// `given`: it goes live, or lags on.
    pub(super) fn caught_up_to(
        &self,
        place: Place,
        read: LogMark,
        next: Revision,
        given: Option<Revision>,
    ) {
        let state = &mut *self.state.lock();
        let dispatched = state.dispatched;
        let cut = state.cuts.since(read);
        let Some(entry) = state.at(place) else { return };
        if entry.phase == Phase::Ended {
            return;
        }
        if let Some(cut) = cut {
            return entry.read_before(place, cut, given);
        }
        entry.given = given.map_or(entry.given, |given| entry.given.max(given));
        entry.next = next;
        if next > dispatched {
            entry.phase = Phase::Live;
            // Progress may have waited for this.
            entry.stream.wake();
        } else {
            entry.phase = Phase::Lagging;
            entry.stream.lag(place);
        }
    }

    /// Marks a lagging watcher as served by the home. Returns a token that is cancelled when the watcher
    /// is removed, or `None` if it no longer lags.
    pub(super) fn served_upstream(&self, place: Place) -> Option<CancellationToken> {
        let state = &mut *self.state.lock();
        let entry = state
            .at(place)
            .filter(|entry| entry.phase == Phase::Lagging)?;
        let removed = CancellationToken::new();
        entry.phase = Phase::Upstream;
        entry.upstream = Some(removed.clone().drop_guard());
        Some(removed)
    }

    /// Gives a change of the log at `read` to a watcher that the home serves.
    pub(super) fn offer(
        &self,
        place: Place,
        read: LogMark,
        change: &Arc<Change>,
        bytes: usize,
    ) -> Offered {
        let state = &mut *self.state.lock();
        let same_log = state.cuts.since(read).is_none();
        match state.at(place) {
            Some(entry) if entry.phase == Phase::Upstream && same_log => {
                let taken = entry
                    .stream
                    .push_change(entry.id, &entry.pick, change, bytes);
                if !taken {
                    return Offered::Full;
                }
                entry.given = change.revision;
                entry.next = change.revision.next();
                Offered::Taken
            }
            Some(_) | None => Offered::Gone,
        }
    }

    /// Whether everything has been queued for these watchers *and* delivered: they are told so then.
    pub(super) fn synced(
        &self,
        stream: &StreamQueue,
        places: impl Iterator<Item = Place> + Clone,
    ) -> Synced {
        let state = &mut *self.state.lock();
        let mut entries = places
            .clone()
            .filter_map(|at| state.entries[at.slot as usize].as_ref());
        let ahead = state.dispatched.next();
        if !stream.is_drained() || !entries.all(|e| e.phase == Phase::Live && e.next <= ahead) {
            return Synced::NotYet;
        }
        for at in places {
            if let Some(entry) = &mut state.entries[at.slot as usize] {
                entry.told = state.dispatched;
            }
        }
        Synced::To(state.dispatched)
    }
}

impl State {
    fn at(&mut self, place: Place) -> Option<&mut Entry> {
        let entry = self.entries.get_mut(place.slot as usize)?.as_mut()?;
        (entry.serial == place.serial).then_some(entry)
    }
}

impl Entry {
    fn place(&self, slot: Slot) -> Place {
        let serial = self.serial;
        Place { slot, serial }
    }

    fn give(&mut self, slot: Slot, change: &Arc<Change>, bytes: usize) {
        if self.phase != Phase::Live || change.revision < self.next || !self.wants(change) {
            return;
        }
        if !self.stream.push_change(self.id, &self.pick, change, bytes) {
            self.phase = Phase::Lagging;
            self.next = change.revision;
            self.stream.lag(self.place(slot));
        } else {
            self.given = change.revision;
        }
    }

    /// The index has matched the range already; only filters are left to ask.
    fn wants(&self, change: &Change) -> bool {
        (self.pick.puts == Wanted::Yes
            && self.pick.deletes == Wanted::Yes
            && self.pick.excluded.is_none())
            || self.pick.wants_any(change)
    }
}

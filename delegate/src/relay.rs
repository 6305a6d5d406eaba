//! A process's window of the coded log, and who waits for more of it.
//!
//! Owns the one [`Window`] that everything in a process reads the log from: the replica, the mirror
//! and the members it serves. Invariants: what is in it is contiguous up to [`Relay::at`]; a batch is
//! kept as the bytes that arrived and is never coded again; a reader holds a place, not a lock, so
//! a slow one slows nobody and is told when its place is gone. It does not know what a batch holds,
//! nor where it comes from.

mod hot;

use std::sync::Arc;

use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{
    Batch, Begun, Cursor, Epoch, GroupId, Position, PushError, Pushed, RAW_BYTES_MAX, SeekError,
    Window,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::hot::Hot;

/// The longest batch, before coding, that readers take: a single gigantic revision can be longer,
/// and has to reach them in a snapshot. Tests have less memory.
pub(crate) const READABLE_BYTES_MAX: u64 = if cfg!(test) {
    8 << 20
} else {
    RAW_BYTES_MAX as u64
};

/// Which home a log is of: its cluster id, zero while that is not known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lineage(pub u64);

impl Lineage {
    /// Whether the two may be of one home.
    pub(crate) fn agrees(self, other: Self) -> bool {
        self.0 == 0 || other.0 == 0 || self == other
    }
}

/// A place in a relay's window.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// Which filling of the window it is in.
    filling: Filling,
    cursor: Cursor,
}

impl Place {
    pub(crate) fn filling(&self) -> Filling {
        self.filling
    }
}

/// Counts how often a window was emptied: what was read of one filling need not go on in the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filling(u64);

/// Why a place is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gone {
    /// The window has moved on: what is due may still be had.
    Evicted,
    /// The window was filled anew, perhaps with the log of another home: what is due there is not
    /// what follows here.
    Refilled,
}

/// The window and its waiters.
pub struct Relay {
    state: Mutex<State>,
    changed: watch::Sender<u64>,
}

struct State {
    window: Window,
    lineage: Lineage,
    filling: Filling,
    hot: Hot,
    raw_bytes: u64,
    coded_bytes: u64,
    /// A reader waits for a group to begin.
    join_wanted: bool,
    /// What this process leads: the log is of this home's line and epoch wherever it begins.
    led: Option<(Lineage, Epoch)>,
    /// What the log here was of before this process was told what it leads: the home beside it.
    alias: Lineage,
    /// The position was taken on a reader's word, which named no epoch; nothing has followed it.
    unclaimed: bool,
    /// The newest epoch that is known to have begun.
    newest: Epoch,
    /// How often the log was discarded as part of another history.
    discards: u64,
}

/// What a relay holds, for status.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Held {
    pub(crate) at: Option<Position>,
    pub(crate) first: Option<Revision>,
    pub(crate) bytes: usize,
    /// Bytes of the log that have passed, decoded and as they travel.
    pub(crate) raw_bytes: u64,
    pub(crate) coded_bytes: u64,
}

impl Relay {
    /// An empty relay that keeps up to `window_bytes` of coded log.
    pub fn new(window_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State {
                window: Window::new(window_bytes),
                lineage: Lineage::default(),
                filling: Filling::default(),
                hot: Hot::default(),
                raw_bytes: 0,
                coded_bytes: 0,
                join_wanted: false,
                led: None,
                alias: Lineage::default(),
                unclaimed: false,
                newest: Epoch::ZERO,
                discards: 0,
            }),
            changed: watch::Sender::new(0),
        })
    }

    /// Begins at `position`, with nothing before it, in the log of `lineage`.
    pub(crate) fn position(&self, lineage: Lineage, position: Position) {
        self.refill(|state| {
            state.lineage = lineage;
            state.window.position(position);
        });
    }

    /// An epoch has begun.
    pub(crate) fn know(&self, begun: Begun) {
        let epoch = begun.epoch;
        let mut state = self.state.lock();
        state.window.know(begun);
        state.newest = state.newest.max(epoch);
        if let Some(at) = state.window.at().filter(|_| state.unclaimed) {
            let epoch = at.epoch.max(epoch);
            state.window.position(Position { epoch, ..at });
        }
    }

    /// Where the log of `epoch` parts from one that is held up to `held`; zero: nowhere that is known.
    pub(crate) fn parted(&self, held: Position, epoch: Epoch) -> Option<Revision> {
        self.state.lock().window.parted(held, epoch)
    }

    /// From now on this process codes the log of this epoch: what it holds is that log's.
    pub(crate) fn lead(&self, lineage: Lineage, epoch: Epoch) {
        let mut state = self.state.lock();
        if state.led == Some((lineage, epoch)) {
            return;
        }
        state.led = Some((lineage, epoch));
        if state.lineage != lineage {
            state.alias = std::mem::replace(&mut state.lineage, lineage);
        }
        state.newest = state.newest.max(epoch);
        if let Some(at) = state.window.at().filter(|at| at.epoch != epoch) {
            state.empty();
            state.window.position(Position { epoch, ..at });
        }
        drop(state);
        self.wake();
    }

    /// Whether what was read as the log of `lineage` is of the log here.
    pub(crate) fn is_of(&self, lineage: Lineage) -> bool {
        let state = self.state.lock();
        state.lineage.agrees(lineage) || state.alias == lineage
    }

    /// What this process leads, if it was told.
    pub(crate) fn led(&self) -> Option<(Lineage, Epoch)> {
        self.state.lock().led
    }

    /// Goes on with what is here as the log of a later epoch, if it is that log's.
    ///
    /// # Errors
    /// The first revision here that is not.
    pub(crate) fn begin_epoch(&self, epoch: Epoch) -> Result<(), Revision> {
        let begun = self.state.lock().window.begin_epoch(epoch);
        if begun.is_ok() {
            self.wake();
        }
        begun
    }

    /// Takes a reader's word for where it stands, if nothing is here; `epoch` if it names one.
    pub(crate) fn position_on_word(&self, from: Revision, epoch: Option<Epoch>) {
        let mut state = self.state.lock();
        if state.window.at().is_some() {
            return;
        }
        state.empty();
        state.unclaimed = epoch.is_none();
        let epoch = epoch.unwrap_or(state.newest);
        let revision = from.previous();
        state.window.position(Position { epoch, revision });
        drop(state);
        self.wake();
    }

    /// As [`Relay::position`], unless it stands somewhere already.
    pub(crate) fn position_if_empty(&self, lineage: Lineage, position: Position) -> bool {
        let mut state = self.state.lock();
        if state.window.at().is_some() {
            return false;
        }
        state.empty();
        state.lineage = lineage;
        state.window.position(position);
        drop(state);
        self.wake();
        true
    }

    /// Forgets everything: its readers are to begin anew.
    pub(crate) fn reset(&self) {
        self.refill(|state| state.window.unposition());
    }

    /// Like [`Relay::reset`], and no current reader may continue: its revisions belong to another history.
    pub(crate) fn discard(&self) {
        self.refill(|state| {
            state.discards += 1;
            state.window.unposition();
        });
    }

    /// How often [`Relay::discard`] was called.
    pub(crate) fn discards(&self) -> u64 {
        self.state.lock().discards
    }

    fn refill(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        state.empty();
        change(&mut state);
        drop(state);
        self.wake();
    }

    /// Takes in a batch; `commits` are what it holds, where they are at hand.
    ///
    /// # Errors
    /// [`PushError`], if it cannot follow what is here; nothing has changed then.
    pub(crate) fn push(
        &self,
        batch: Batch,
        commits: Option<Arc<[Commit]>>,
    ) -> Result<Pushed, PushError> {
        let mut state = self.state.lock();
        let raw_bytes = batch.raw_len() as usize;
        let coded_bytes = batch.frame().len() as u64;
        let pushed = state.window.push(batch)?;
        state.unclaimed = false;
        if pushed == Pushed::Next {
            state.raw_bytes += raw_bytes as u64;
            state.coded_bytes += coded_bytes;
        }
        if let (Pushed::Next, Some(commits)) = (pushed, commits) {
            state.hot.push(commits, raw_bytes);
        }
        drop(state);
        self.wake();
        Ok(pushed)
    }

    /// The last revision here, none before there is a first.
    pub fn at(&self) -> Option<Position> {
        self.state.lock().window.at()
    }

    /// Says which home the log will be of, while nothing is held of any.
    pub(crate) fn name_lineage(&self, lineage: Lineage) {
        let mut state = self.state.lock();
        if state.window.at().is_none() {
            state.lineage = lineage;
        }
    }

    /// The home that its log is of.
    pub(crate) fn lineage(&self) -> Lineage {
        self.state.lock().lineage
    }

    /// Which filling of the window this is.
    pub(crate) fn filling(&self) -> Filling {
        self.state.lock().filling
    }

    /// The epoch of its log; the newest that is known while it is empty.
    pub(crate) fn epoch(&self) -> Epoch {
        let state = self.state.lock();
        state.window.at().map_or(state.newest, |at| at.epoch)
    }

    /// What a resume can name as held: the newest group and how many of its batches.
    pub(crate) fn tail(&self) -> Option<(GroupId, u32)> {
        self.state.lock().window.tail()
    }

    pub(crate) fn held(&self) -> Held {
        let state = self.state.lock();
        Held {
            at: state.window.at(),
            first: state.window.first(),
            bytes: state.window.bytes(),
            raw_bytes: state.raw_bytes,
            coded_bytes: state.coded_bytes,
        }
    }

    /// A place from which `from` and all after it can be read and decoded.
    ///
    /// # Errors
    /// [`SeekError`], if that is not here.
    pub(crate) fn seek(
        &self,
        from: Revision,
        have: Option<(GroupId, u32)>,
    ) -> Result<Place, SeekError> {
        let state = self.state.lock();
        Ok(Place {
            filling: state.filling,
            cursor: state.window.seek(from, have)?,
        })
    }

    /// The place right behind what the reader has, if that is known here.
    pub(crate) fn resume(&self, from: Revision, have: Option<(GroupId, u32)>) -> Option<Place> {
        let state = self.state.lock();
        let cursor = state.window.seek(from, Some(have?)).ok()?;
        let without = state.window.seek(from, None).ok()?;
        (cursor != without).then_some(Place {
            filling: state.filling,
            cursor,
        })
    }

    /// A place at the end, for a reader that has all there is but no context to go on decoding with,
    /// and the wish that the next batch begins a group; none if there is more than the reader has.
    /// Whoever codes the log here looks for the wish with [`Relay::take_join`].
    pub(crate) fn join(&self, due: Revision) -> Option<Place> {
        let mut state = self.state.lock();
        if state.window.at()?.revision.next() != due {
            return None;
        }
        // An empty window has no tail; its end is where it begins.
        let cursor = state.window.seek(due, state.window.tail()).ok()?;
        state.join_wanted = true;
        Some(Place {
            filling: state.filling,
            cursor,
        })
    }

    /// Whether somebody wishes that the next batch begins a group; the wish is fulfilled by that.
    pub(crate) fn take_join(&self) -> bool {
        std::mem::take(&mut self.state.lock().join_wanted)
    }

    /// Reads on from a place: about `bytes_max` of batches into `into`, one at least if there is any.
    ///
    /// # Errors
    /// [`Gone`] if the place is not in the window any more.
    pub(crate) fn read(
        &self,
        place: &mut Place,
        bytes_max: usize,
        into: &mut Vec<Batch>,
    ) -> Result<(), Gone> {
        let state = self.state.lock();
        if place.filling != state.filling {
            return Err(Gone::Refilled);
        }
        let read = state.window.read(&mut place.cursor, bytes_max, into);
        read.map_err(|_| Gone::Evicted)
    }

    /// The commits of the batch of `filling` that begins at `first`, if they were at hand and still
    /// are.
    pub(crate) fn hot(&self, filling: Filling, first: Revision) -> Option<Arc<[Commit]>> {
        let state = self.state.lock();
        (state.filling == filling).then(|| state.hot.get(first))?
    }

    /// Wakes with each change; what changed is to be looked up.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    fn wake(&self) {
        self.changed.send_modify(|count| *count += 1);
    }
}

impl State {
    /// What was there is of no use to what comes.
    fn empty(&mut self) {
        self.filling.0 += 1;
        self.unclaimed = false;
        self.hot.clear();
    }
}

#[cfg(test)]
mod tests;

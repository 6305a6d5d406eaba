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
    Batch, EpochStart, Cursor, Epoch, GroupId, Position, PushError, Pushed, RAW_BYTES_MAX, SeekError,
    Window,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::hot::CommitCache;

/// The longest batch, before coding, that readers take: a single gigantic revision can be longer,
/// and has to reach them in a snapshot. Tests have less memory.
pub(crate) const READABLE_BYTES_MAX: u64 = if cfg!(test) {
    8 << 20
} else {
    RAW_BYTES_MAX as u64
};

/// Which home a log is of: its cluster id, zero while that is not known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// Whether the two may be of one home.
    pub(crate) fn matches(self, other: Self) -> bool {
        self.0 == 0 || other.0 == 0 || self == other
    }
}

/// A place in a relay's window.
#[derive(Clone, Debug)]
pub(crate) struct ReadCursor {
    /// Which filling of the window it is in.
    generation: Generation,
    cursor: Cursor,
}

impl ReadCursor {
    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }
}

/// Counts how often a window was emptied: what was read of one filling need not go on in the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Generation(u64);

/// Why a place is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CursorError {
    /// The window has moved on: what is due may still be had.
    Evicted,
    /// The window was filled anew, perhaps with the log of another home: what is due there is not
    /// what follows here.
    Reset,
}

/// The window and its waiters.
pub struct Relay {
    state: Mutex<State>,
    changed: watch::Sender<u64>,
}

struct State {
    window: Window,
    cluster_id: ClusterId,
    generation: Generation,
    cache: CommitCache,
    raw_bytes: u64,
    coded_bytes: u64,
    /// A reader waits for a group to begin.
    group_requested: bool,
    /// What this process leads: the log is of this home's line and epoch wherever it begins.
    leading: Option<(ClusterId, Epoch)>,
    /// What the log here was of before this process was told what it leads: the home beside it.
    former_cluster_id: ClusterId,
    /// The position was taken on a reader's word, which named no epoch; nothing has followed it.
    epoch_is_assumed: bool,
    /// The newest epoch that is known to have begun.
    newest_epoch: Epoch,
    /// How often the log was discarded as part of another history.
    discards: u64,
}

/// What a relay holds, for status.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RelayStats {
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
                cluster_id: ClusterId::default(),
                generation: Generation::default(),
                cache: CommitCache::default(),
                raw_bytes: 0,
                coded_bytes: 0,
                group_requested: false,
                leading: None,
                former_cluster_id: ClusterId::default(),
                epoch_is_assumed: false,
                newest_epoch: Epoch::ZERO,
                discards: 0,
            }),
            changed: watch::Sender::new(0),
        })
    }

    /// Begins at `position`, with nothing before it, in the log of `lineage`.
    pub(crate) fn position(&self, cluster_id: ClusterId, position: Position) {
        self.refill(|state| {
            state.cluster_id = cluster_id;
            state.window.position(position);
        });
    }

    /// An epoch has begun.
    pub(crate) fn add_epoch(&self, begun: EpochStart) {
        let epoch = begun.epoch;
        let mut state = self.state.lock();
        state.window.add_epoch(begun);
        state.newest_epoch = state.newest_epoch.max(epoch);
        if let Some(at) = state.window.at().filter(|_| state.epoch_is_assumed) {
            let epoch = at.epoch.max(epoch);
            state.window.position(Position { epoch, ..at });
        }
    }

    /// Where the log of `epoch` parts from one that is held up to `held`; zero: nowhere that is known.
    pub(crate) fn divergence(&self, position: Position, epoch: Epoch) -> Option<Revision> {
        self.state.lock().window.divergence(position, epoch)
    }

    /// From now on this process codes the log of this epoch: what it holds is that log's.
    pub(crate) fn lead(&self, cluster_id: ClusterId, epoch: Epoch) {
        let mut state = self.state.lock();
        if state.leading == Some((cluster_id, epoch)) {
            return;
        }
        state.leading = Some((cluster_id, epoch));
        if state.cluster_id != cluster_id {
            state.former_cluster_id = std::mem::replace(&mut state.cluster_id, cluster_id);
        }
        state.newest_epoch = state.newest_epoch.max(epoch);
        if let Some(at) = state.window.at().filter(|at| at.epoch != epoch) {
            state.next_generation();
            state.window.position(Position { epoch, ..at });
        }
        drop(state);
        self.wake();
    }

    /// Whether what was read as the log of `lineage` is of the log here.
    pub(crate) fn is_same_cluster(&self, cluster_id: ClusterId) -> bool {
        let state = self.state.lock();
        state.cluster_id.matches(cluster_id) || state.former_cluster_id == cluster_id
    }

    /// What this process leads, if it was told.
    pub(crate) fn leading(&self) -> Option<(ClusterId, Epoch)> {
        self.state.lock().leading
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
    pub(crate) fn position_for_reader(&self, from: Revision, epoch: Option<Epoch>) {
        let mut state = self.state.lock();
        if state.window.at().is_some() {
            return;
        }
        state.next_generation();
        state.epoch_is_assumed = epoch.is_none();
        let epoch = epoch.unwrap_or(state.newest_epoch);
        let revision = from.previous();
        state.window.position(Position { epoch, revision });
        drop(state);
        self.wake();
    }

    /// As [`Relay::position`], unless it stands somewhere already.
    pub(crate) fn position_if_empty(&self, cluster_id: ClusterId, position: Position) -> bool {
        let mut state = self.state.lock();
        if state.window.at().is_some() {
            return false;
        }
        state.next_generation();
        state.cluster_id = cluster_id;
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
        state.next_generation();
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
        state.epoch_is_assumed = false;
        if pushed == Pushed::Next {
            state.raw_bytes += raw_bytes as u64;
            state.coded_bytes += coded_bytes;
        }
        if let (Pushed::Next, Some(commits)) = (pushed, commits) {
            state.cache.push(commits, raw_bytes);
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
    pub(crate) fn set_cluster_id_if_empty(&self, cluster_id: ClusterId) {
        let mut state = self.state.lock();
        if state.window.at().is_none() {
            state.cluster_id = cluster_id;
        }
    }

    /// The home that its log is of.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.state.lock().cluster_id
    }

    /// Which filling of the window this is.
    pub(crate) fn generation(&self) -> Generation {
        self.state.lock().generation
    }

    /// The epoch of its log; the newest that is known while it is empty.
    pub(crate) fn epoch(&self) -> Epoch {
        let state = self.state.lock();
        state.window.at().map_or(state.newest_epoch, |at| at.epoch)
    }

    /// What a resume can name as held: the newest group and how many of its batches.
    pub(crate) fn tail(&self) -> Option<(GroupId, u32)> {
        self.state.lock().window.tail()
    }

    pub(crate) fn stats(&self) -> RelayStats {
        let state = self.state.lock();
        RelayStats {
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
    ) -> Result<ReadCursor, SeekError> {
        let state = self.state.lock();
        Ok(ReadCursor {
            generation: state.generation,
            cursor: state.window.seek(from, have)?,
        })
    }

    /// The place right behind what the reader has, if that is known here.
    pub(crate) fn resume(&self, from: Revision, have: Option<(GroupId, u32)>) -> Option<ReadCursor> {
        let state = self.state.lock();
        let cursor = state.window.seek(from, Some(have?)).ok()?;
        let without = state.window.seek(from, None).ok()?;
        (cursor != without).then_some(ReadCursor {
            generation: state.generation,
            cursor,
        })
    }

    /// A place at the end, for a reader that has all there is but no context to go on decoding with,
    /// and the wish that the next batch begins a group; none if there is more than the reader has.
    /// Whoever codes the log here looks for the wish with [`Relay::take_group_request`].
    pub(crate) fn join(&self, from: Revision) -> Option<ReadCursor> {
        let mut state = self.state.lock();
        if state.window.at()?.revision.next() != from {
            return None;
        }
        // An empty window has no tail; its end is where it begins.
        let cursor = state.window.seek(from, state.window.tail()).ok()?;
        state.group_requested = true;
        Some(ReadCursor {
            generation: state.generation,
            cursor,
        })
    }

    /// Whether somebody wishes that the next batch begins a group; the wish is fulfilled by that.
    pub(crate) fn take_group_request(&self) -> bool {
        std::mem::take(&mut self.state.lock().group_requested)
    }

    /// Reads on from a place: about `bytes_max` of batches into `into`, one at least if there is any.
    ///
    /// # Errors
    /// [`CursorError`] if the place is not in the window any more.
    pub(crate) fn read(
        &self,
        cursor: &mut ReadCursor,
        bytes_max: usize,
        into: &mut Vec<Batch>,
    ) -> Result<(), CursorError> {
        let state = self.state.lock();
        if cursor.generation != state.generation {
            return Err(CursorError::Reset);
        }
        let read = state.window.read(&mut cursor.cursor, bytes_max, into);
        read.map_err(|_| CursorError::Evicted)
    }

    /// The commits of the batch of `filling` that begins at `first`, if they were at hand and still
    /// are.
    pub(crate) fn cached(&self, generation: Generation, first: Revision) -> Option<Arc<[Commit]>> {
        let state = self.state.lock();
        (state.generation == generation).then(|| state.cache.get(first))?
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
    fn next_generation(&mut self) {
        self.generation.0 += 1;
        self.epoch_is_assumed = false;
        self.cache.clear();
    }
}

#[cfg(test)]
mod tests;

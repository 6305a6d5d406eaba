//! The relay: a process's *window* of recent compressed log batches, shared by its replica, its mirror and its subscribers.
//!
//! One task writes: at a hub the task that watches etcd, and at other nodes the log subscription. Batches are stored
//! exactly as they arrived, and the oldest batches are evicted. A reader holds only a cursor, so a slow reader never blocks
//! the others. Consecutive batches form a compression *group*, and decoding must start at the first batch of a group.
//!
//! Two rules keep readers safe:
//!
//! - **A cursor never crosses a reset.** After a reset, the same revision numbers may belong to other commits. Each reset
//!   therefore starts a new [`Generation`], and cursors of earlier generations fail.
//! - **Clients see only released revisions.** In synchronous mode the relay of a site is *gated*: it also contains
//!   revisions that no standby has stored yet. The relay records the last released revision, and its readers must respect
//!   that limit.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{
    Batch, Cursor, Encoder, EncoderConfig, Epoch, EpochStart, GroupId, LogError, Position,
    PushError, PushOutcome, RAW_BYTES_MAX, SeekError, Window,
};
use meridian_runtime::{Watermark, tick};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The largest uncompressed batch that decoders accept. If one revision's changes exceed this size, nodes can
/// receive them only in a snapshot.
pub(crate) const READABLE_BYTES_MAX: u64 = if cfg!(test) {
    8 << 20
} else {
    RAW_BYTES_MAX as u64
};

/// The error that makes a reader load a snapshot when the log cannot continue and no compaction revision is known.
pub(crate) const NEEDS_SNAPSHOT: LogError = LogError::Compacted {
    compacted: Revision::ZERO,
};

pub(crate) fn unavailable(error: impl ToString) -> LogError {
    LogError::Unavailable(error.to_string())
}

/// Returns an encoder with a random group id, so that the ids differ between hubs, restarts and epochs.
pub(crate) fn new_encoder(epoch: Epoch) -> Encoder {
    Encoder::new(EncoderConfig::new(epoch), GroupId::new(fastrand::u64(..)))
}

/// The id of the cluster that a log comes from. Zero means unknown, and matches any id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterId(pub(crate) u64);

impl ClusterId {
    pub(crate) fn matches(self, other: Self) -> bool {
        self.0 == 0 || other.0 == 0 || self == other
    }
}

#[derive(Clone, Debug)]
pub(crate) struct ReadCursor {
    pub(crate) generation: Generation,
    cursor: Cursor,
}

/// Increases whenever the window is reset. Different generations may contain different histories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Generation(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CursorError {
    /// The reader's next batch has left the window. The replica's history may still contain those revisions.
    Evicted,
    /// The window has a new generation.
    Reset,
}

pub(crate) struct Relay {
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
    /// A subscriber is waiting for a new compression group.
    group_requested: bool,
    /// The cluster id and epoch from the topology record. Set only on a hub that has a record.
    hub_identity: Option<(ClusterId, Epoch)>,
    /// The local cluster's own id, before the topology record replaced it with the initial home's cluster id.
    former_cluster_id: ClusterId,
    /// The window's epoch is a guess: [`Relay::start_for_reader`] was given none, and no batch has arrived since.
    epoch_is_assumed: bool,
    newest_epoch: Epoch,
    /// How many times the log was discarded because its history differed from the home's.
    discards: u64,
    /// How many times unreleased revisions were removed.
    retractions: u64,
    /// The last revision that clients may see, if the relay is gated. Never beyond the window's position.
    released: Option<Revision>,
    /// The regions whose hubs get unreleased revisions. `None` at a delegate, which relays everything.
    unreleased_to: Option<Vec<String>>,
    /// The id of the log's history, and the last revision of it that clients may see ([`Relay::visible`]). A hub sends its history id to
    /// its subscribers, so they have the same id.
    visible: Option<(u64, Arc<Watermark>)>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RelayStats {
    pub(crate) at: Option<Position>,
    pub(crate) first: Option<Revision>,
    pub(crate) bytes: usize,
    /// Totals since startup, before and after compression.
    pub(crate) raw_bytes: u64,
    pub(crate) coded_bytes: u64,
}

impl Relay {
    pub(crate) fn new(window_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State {
                window: Window::new(window_bytes),
                cluster_id: ClusterId::default(),
                generation: Generation::default(),
                cache: CommitCache::default(),
                raw_bytes: 0,
                coded_bytes: 0,
                group_requested: false,
                hub_identity: None,
                former_cluster_id: ClusterId::default(),
                epoch_is_assumed: false,
                newest_epoch: Epoch::ZERO,
                discards: 0,
                retractions: 0,
                released: None,
                unreleased_to: None,
                visible: None,
            }),
            changed: watch::Sender::new(0),
        })
    }

    /// Sets whether revisions need a release before clients may see them. When the relay becomes gated, no revision counts
    /// as released.
    pub(crate) fn set_gated(&self, is_gated: bool) {
        let mut state = self.state.lock();
        state.released = if is_gated {
            Some(state.released.unwrap_or_default())
        } else {
            None
        };
        drop(state);
        self.wake();
    }

    /// Makes all revisions of a gated relay unreleased again.
    pub(crate) fn withhold_all(&self) {
        let mut state = self.state.lock();
        state.released = state.released.and(Some(Revision::ZERO));
    }

    /// Sets the [history id](crate::wire::GatedChunk::history) of the batches that follow. Zero means unknown.
    pub(crate) fn set_history(&self, history: u64) {
        let mut state = self.state.lock();
        if state.history() != history {
            state.visible = if history == 0 {
                None
            } else {
                Some((history, Arc::default()))
            };
            drop(state);
            self.wake();
        }
    }

    pub(crate) fn history(&self) -> u64 {
        self.state.lock().history()
    }

    /// Returns the id of the log's history if it is known, and a watermark with the last revision of that history which
    /// clients may see.
    pub(crate) fn visible(&self) -> Option<(u64, Arc<Watermark>)> {
        self.state.lock().visible.clone()
    }

    /// Lets clients see the log up to `position`. Does nothing if `position` is in another epoch than the log.
    pub(crate) fn release(&self, position: Position) {
        let mut state = self.state.lock();
        let Some(at) = state
            .window
            .position()
            .filter(|at| at.epoch == position.epoch)
        else {
            return;
        };
        // Release whole batches only. Subscribers never receive part of a batch, so a partial release would
        // make them appear to lag.
        let revision = state.cache.round_down(position.revision.min(at.revision));
        if let Some((_, visible)) = &state.visible {
            visible.advance(revision.get());
        }
        if state.released.is_some_and(|released| released < revision) {
            state.released = Some(revision);
            drop(state);
            self.wake();
        }
    }

    /// The last revision that clients may see, or `None` if the relay is not gated.
    pub(crate) fn released(&self) -> Option<Revision> {
        self.state.lock().released
    }

    /// Whether clients may not see `revision` yet.
    pub(crate) fn withholds(&self, revision: Revision) -> bool {
        self.released().is_some_and(|released| released < revision)
    }

    /// Like [`Relay::at`], without the unreleased revisions.
    pub(crate) fn released_at(&self) -> Option<Position> {
        let state = self.state.lock();
        let at = state.window.position()?;
        Some(Position {
            revision: state.released.unwrap_or(at.revision),
            ..at
        })
    }

    /// Sets the regions whose hubs receive unreleased revisions.
    pub(crate) fn send_unreleased_to<'a>(&self, regions: impl Iterator<Item = &'a String> + Clone) {
        let mut state = self.state.lock();
        if state
            .unreleased_to
            .as_ref()
            .is_none_or(|current| regions.clone().ne(current))
        {
            state.unreleased_to = Some(regions.cloned().collect());
            drop(state);
            self.wake();
        }
    }

    pub(crate) fn sends_unreleased_to(&self, region: &String) -> bool {
        self.state
            .lock()
            .unreleased_to
            .as_ref()
            .is_none_or(|regions| regions.contains(region))
    }

    /// Empties the window and continues after `position`.
    pub(crate) fn reset_to(&self, cluster_id: ClusterId, position: Position) {
        self.reset_with(|state| {
            state.cluster_id = cluster_id;
            state.window.reset_to(position);
        });
    }

    /// Resets the window, and refills it with as many of `batches` as belong to the log up to `end`.
    ///
    /// The window then continues after those batches. If more than `lag_max` revisions remain between them and `end`, the
    /// window starts empty at `end` instead.
    pub(crate) fn reset_to_batches(
        &self,
        cluster_id: ClusterId,
        batches: Vec<Batch>,
        end: Position,
        lag_max: i64,
    ) {
        self.reset_with(|state| {
            state.cluster_id = cluster_id;
            let window = &mut state.window;
            let revision = batches
                .first()
                .map_or(end.revision, |batch| batch.first().previous());
            window.reset_to(Position { revision, ..end });
            for batch in batches {
                // The window rejects a batch with revisions that a failover has lost.
                if batch.last() > end.revision || window.push(batch).is_err() {
                    break;
                }
            }
            let lag = end.revision.get() - window.position().unwrap_or(end).revision.get();
            if !(0..=lag_max).contains(&lag) {
                window.reset_to(end);
            }
        });
    }

    /// Records where an epoch starts. If the window's epoch was only a guess, the window moves to the newer of the two epochs.
    pub(crate) fn add_epoch(&self, start: EpochStart) {
        let epoch = start.epoch;
        let mut state = self.state.lock();
        state.window.add_epoch(start);
        state.newest_epoch = state.newest_epoch.max(epoch);
        if state.epoch_is_assumed
            && let Some(at) = state.window.position()
        {
            let epoch = at.epoch.max(epoch);
            state.window.reset_to(Position { epoch, ..at });
        }
    }

    /// Returns the first revision at which a log that ends at `position` differs from the log of `epoch`.
    /// Returns `None` if they agree, and zero if their epochs have no known common ancestor.
    pub(crate) fn divergence(&self, position: Position, epoch: Epoch) -> Option<Revision> {
        self.state.lock().window.divergence(position, epoch)
    }

    /// Labels the local cluster's log with this cluster id and epoch from now on.
    pub(crate) fn set_hub_identity(&self, cluster_id: ClusterId, epoch: Epoch) {
        let mut state = self.state.lock();
        if state.hub_identity == Some((cluster_id, epoch)) {
            return;
        }
        state.hub_identity = Some((cluster_id, epoch));
        if state.cluster_id != cluster_id {
            state.former_cluster_id = std::mem::replace(&mut state.cluster_id, cluster_id);
        }
        state.newest_epoch = state.newest_epoch.max(epoch);
        if let Some(at) = state.window.position().filter(|at| at.epoch != epoch) {
            state.next_generation();
            state.window.reset_to(Position { epoch, ..at });
        }
        drop(state);
        self.wake();
    }

    pub(crate) fn is_same_cluster(&self, cluster_id: ClusterId) -> bool {
        let state = self.state.lock();
        state.cluster_id.matches(cluster_id) || state.former_cluster_id == cluster_id
    }

    pub(crate) fn hub_identity(&self) -> Option<(ClusterId, Epoch)> {
        self.state.lock().hub_identity
    }

    /// Continues the log in a later epoch. Fails with the first revision that has diverged.
    pub(crate) fn begin_epoch(&self, epoch: Epoch) -> Result<(), Revision> {
        let result = self.state.lock().window.begin_epoch(epoch);
        if result.is_ok() {
            self.wake();
        }
        result
    }

    /// If the window is empty, starts it where a reader wants to continue.
    pub(crate) fn start_for_reader(&self, from: Revision, epoch: Option<Epoch>) {
        let mut state = self.state.lock();
        if state.window.position().is_some() {
            return;
        }
        state.next_generation();
        state.epoch_is_assumed = epoch.is_none();
        let epoch = epoch.unwrap_or(state.newest_epoch);
        let revision = from.previous();
        state.window.reset_to(Position { epoch, revision });
        drop(state);
        self.wake();
    }

    pub(crate) fn start_if_empty(&self, cluster_id: ClusterId, position: Position) -> bool {
        let mut state = self.state.lock();
        if state.window.position().is_some() {
            return false;
        }
        state.next_generation();
        state.cluster_id = cluster_id;
        state.window.reset_to(position);
        drop(state);
        self.wake();
        true
    }

    /// Empties the window and clears its position.
    pub(crate) fn reset(&self) {
        self.reset_with(|state| state.window.clear());
    }

    /// Like [`Relay::reset`], but also fails all current readers, whose revisions belong to another history.
    pub(crate) fn discard(&self) {
        self.reset_with(|state| {
            state.discards += 1;
            state.window.clear();
        });
    }

    /// How often [`Relay::discard`] was called.
    pub(crate) fn discards(&self) -> u64 {
        self.state.lock().discards
    }

    /// The position before the window's unreleased revisions, if it has any.
    pub(crate) fn before_unreleased(&self) -> Option<Position> {
        let state = self.state.lock();
        let at = state.window.position()?;
        let revision = state.released?.max(state.window.first()?.previous());
        let has_unreleased = revision < at.revision;
        has_unreleased.then_some(Position { revision, ..at })
    }

    /// Like [`Relay::reset_to`], but also fails the readers of unreleased revisions.
    pub(crate) fn retract_to(&self, position: Position) {
        self.reset_with(|state| {
            state.retractions += 1;
            state.window.reset_to(position);
        });
    }

    /// How often [`Relay::retract_to`] was called.
    pub(crate) fn retractions(&self) -> u64 {
        self.state.lock().retractions
    }

    fn reset_with(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        state.next_generation();
        change(&mut state);
        let end = state.window.position().unwrap_or_default().revision;
        state.released = state.released.map(|released| released.min(end));
        drop(state);
        self.wake();
    }

    /// Appends a batch, and caches its decoded `commits` if given. On error, nothing changes.
    pub(crate) fn push(
        &self,
        batch: Batch,
        commits: Option<Arc<[Commit]>>,
    ) -> Result<PushOutcome, PushError> {
        let mut state = self.state.lock();
        let raw_bytes = batch.raw_len() as usize;
        let coded_bytes = batch.frame().len() as u64;
        let pushed = state.window.push(batch)?;
        state.epoch_is_assumed = false;
        if pushed == PushOutcome::Stored {
            state.raw_bytes += raw_bytes as u64;
            state.coded_bytes += coded_bytes;
        }
        if let (PushOutcome::Stored, Some(commits)) = (pushed, commits) {
            state.cache.push(commits, raw_bytes);
        }
        drop(state);
        self.wake();
        Ok(pushed)
    }

    /// The position of the last revision, or `None` if the window has no position yet.
    pub(crate) fn at(&self) -> Option<Position> {
        self.state.lock().window.position()
    }

    /// The last revision, or zero.
    pub(crate) fn revision(&self) -> Revision {
        self.at().map_or(Revision::ZERO, |at| at.revision)
    }

    /// Waits until the window has a position at or after `revision`.
    pub(crate) async fn wait_for(&self, revision: Revision) -> Position {
        let mut changes = self.changes();
        loop {
            match self.at() {
                Some(at) if at.revision >= revision => return at,
                _ => drop(changes.changed().await),
            }
        }
    }

    pub(crate) fn set_cluster_id_if_empty(&self, cluster_id: ClusterId) {
        let mut state = self.state.lock();
        if state.window.position().is_none() {
            state.cluster_id = cluster_id;
        }
    }

    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.state.lock().cluster_id
    }

    pub(crate) fn generation(&self) -> Generation {
        self.state.lock().generation
    }

    /// The log's epoch, or the newest known epoch while the window is empty.
    pub(crate) fn epoch(&self) -> Epoch {
        let state = self.state.lock();
        state
            .window
            .position()
            .map_or(state.newest_epoch, |at| at.epoch)
    }

    /// The newest compression group and its number of batches.
    pub(crate) fn last_group(&self) -> Option<(GroupId, u32)> {
        self.state.lock().window.tail()
    }

    pub(crate) fn stats(&self) -> RelayStats {
        let state = self.state.lock();
        RelayStats {
            at: state.window.position(),
            first: state.window.first(),
            bytes: state.window.bytes(),
            raw_bytes: state.raw_bytes,
            coded_bytes: state.coded_bytes,
        }
    }

    /// Returns a cursor from which revision `from` can be decoded. `last_group` is the reader's last compression group
    /// and the number of its batches that the reader has received.
    pub(crate) fn seek(
        &self,
        from: Revision,
        last_group: Option<(GroupId, u32)>,
    ) -> Result<ReadCursor, SeekError> {
        let state = self.state.lock();
        Ok(ReadCursor {
            generation: state.generation,
            cursor: state.window.seek(from, last_group)?,
        })
    }

    /// Like [`Self::seek`], but returns `None` unless the reader can continue in the middle of its last compression
    /// group, `last_group`.
    pub(crate) fn resume(
        &self,
        from: Revision,
        last_group: Option<(GroupId, u32)>,
    ) -> Option<ReadCursor> {
        let state = self.state.lock();
        let cursor = state.window.seek(from, Some(last_group?)).ok()?;
        let group_start = state.window.seek(from, None).ok()?;
        if cursor == group_start {
            return None;
        }
        Some(ReadCursor {
            generation: state.generation,
            cursor,
        })
    }

    /// If `from` is the next revision, returns a cursor at the end of the window. Also asks the hub's encoder to start a
    /// new compression group there, so that the new reader needs no earlier batches.
    pub(crate) fn join_at_end(&self, from: Revision) -> Option<ReadCursor> {
        let mut state = self.state.lock();
        if state.window.position()?.revision.next() != from {
            return None;
        }
        let cursor = state.window.seek(from, state.window.tail()).ok()?;
        state.group_requested = true;
        Some(ReadCursor {
            generation: state.generation,
            cursor,
        })
    }

    pub(crate) fn take_group_request(&self) -> bool {
        std::mem::take(&mut self.state.lock().group_requested)
    }

    /// Appends about `bytes_max` of batches to `into`, and at least one if any is available.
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

    /// Returns the cached commits of the batch that starts at `first`.
    pub(crate) fn cached(&self, generation: Generation, first: Revision) -> Option<Arc<[Commit]>> {
        let state = self.state.lock();
        if state.generation != generation {
            return None;
        }
        state.cache.get(first)
    }

    /// Frees the cached commits that were released more than [`CACHE_TIME`] ago. Never returns.
    ///
    /// Readers that keep up take commits from the cache at once. Without this task, the cache would keep the commits of a
    /// burst in memory after the replica has compacted them.
    pub(crate) async fn expire_cache(self: Arc<Self>) {
        let mut earlier = Revision::ZERO;
        loop {
            tick(CACHE_TIME).await;
            let released = self.released_at().unwrap_or_default().revision;
            // Take the lower of the two revisions, because a reset may have moved the log back meanwhile.
            self.state.lock().cache.evict_through(earlier.min(released));
            earlier = released;
        }
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub(crate) fn wake(&self) {
        self.changed.send_modify(|count| *count += 1);
    }
}

/// Raises the size limit of a relay's window until this value is dropped.
pub(crate) struct WindowReserve {
    relay: Arc<Relay>,
    bytes: usize,
}

impl WindowReserve {
    pub(crate) fn new(relay: Arc<Relay>) -> Self {
        Self { relay, bytes: 0 }
    }

    pub(crate) fn add(&mut self, bytes: usize) {
        self.resize(self.bytes + bytes);
    }

    fn resize(&mut self, bytes: usize) {
        let window = &mut self.relay.state.lock().window;
        let before = std::mem::replace(&mut self.bytes, bytes);
        window.set_limit_bytes(window.limit_bytes() - before + bytes);
    }
}

impl Drop for WindowReserve {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl State {
    fn history(&self) -> u64 {
        self.visible.as_ref().map_or(0, |(history, _)| *history)
    }
    fn next_generation(&mut self) {
        self.generation.0 += 1;
        self.epoch_is_assumed = false;
        self.cache = CommitCache::default();
    }
}

/// Enough for 16,000 revisions of 1 KiB, or one second of a busy log. The replica shares most of this memory.
const CACHE_BYTES: usize = 16 << 20;

/// How long released commits stay in the cache. A reader that lags by more than this time has to decode the batches.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// Recent uncompressed batches, so that a hub's replica need not decode what the hub has just encoded.
#[derive(Default)]
struct CommitCache {
    entries: VecDeque<(Arc<[Commit]>, usize)>,
    bytes: usize,
}

impl CommitCache {
    fn push(&mut self, commits: Arc<[Commit]>, bytes: usize) {
        self.bytes += bytes;
        self.entries.push_back((commits, bytes));
        while self.bytes > CACHE_BYTES
            && let Some((_, bytes)) = self.entries.pop_front()
        {
            self.bytes -= bytes;
        }
    }

    /// Removes the batches that have no revision after `revision`.
    fn evict_through(&mut self, revision: Revision) {
        let is_old = |(commits, _): &mut (Arc<[Commit]>, usize)| {
            commits[commits.len() - 1].revision <= revision
        };
        while let Some((_, bytes)) = self.entries.pop_front_if(is_old) {
            self.bytes -= bytes;
        }
    }

    /// If `revision` splits a cached batch, returns the revision before that batch.
    fn round_down(&self, revision: Revision) -> Revision {
        let next = self
            .entries
            .partition_point(|(commits, _)| commits[commits.len() - 1].revision <= revision);
        match self.entries.get(next) {
            Some((commits, _)) => revision.min(commits[0].revision.previous()),
            None => revision,
        }
    }

    fn get(&self, first: Revision) -> Option<Arc<[Commit]>> {
        let entries = &self.entries;
        let index = entries.binary_search_by_key(&first, |(commits, _)| commits[0].revision);
        Some(entries[index.ok()?].0.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::log::{at, batches, commit_of, commits, encoder, numbers, rev};

    const LARGE: usize = 64 << 20;

    fn read(relay: &Relay, cursor: &mut ReadCursor) -> Result<Vec<i64>, CursorError> {
        let mut batches = Vec::new();
        relay.read(cursor, LARGE, &mut batches)?;
        Ok(batches.iter().map(|batch| batch.first().get()).collect())
    }

    #[test]
    fn eviction_is_distinguished_from_reset() {
        let relay = Relay::new(1 << 10);
        relay.reset_to(ClusterId(1), at(10));
        let mut encoder = encoder(1, 1);
        for batch in batches(&mut encoder, 11..=12) {
            relay.push(batch, None).unwrap();
        }
        let mut cursor = relay.seek(rev(11), None).unwrap();
        for batch in batches(&mut encoder, 13..=60) {
            relay.push(batch, None).unwrap();
        }
        assert_eq!(read(&relay, &mut cursor), Err(CursorError::Evicted));
        let mut cursor = relay.seek(rev(60), None).unwrap();
        relay.reset_to(ClusterId(2), at(59));
        assert_eq!(read(&relay, &mut cursor), Err(CursorError::Reset));
        assert_ne!(cursor.generation, relay.generation());
        relay.reset();
        assert_eq!(
            relay.seek(rev(60), None).err(),
            Some(SeekError::Unpositioned)
        );
    }

    #[test]
    fn reader_can_join_an_empty_window() {
        let relay = Relay::new(LARGE);
        assert!(relay.join_at_end(rev(11)).is_none());
        relay.reset_to(ClusterId(1), at(10));
        assert!(relay.join_at_end(rev(10)).is_none() && relay.join_at_end(rev(12)).is_none());
        assert!(!relay.take_group_request());
        let mut cursor = relay.join_at_end(rev(11)).unwrap();
        assert!(relay.take_group_request());
        assert_eq!(read(&relay, &mut cursor), Ok(vec![]));
        for batch in batches(&mut encoder(1, 4 << 20), 11..=12) {
            relay.push(batch, None).unwrap();
        }
        assert_eq!(read(&relay, &mut cursor), Ok(vec![11, 12]));
        let mut cursor = relay.join_at_end(rev(13)).unwrap();
        assert_eq!(read(&relay, &mut cursor), Ok(vec![]));
    }

    #[test]
    fn cache_serves_only_the_current_generation() {
        let relay = Relay::new(LARGE);
        let fill = |cluster_id, value: &[u8]| {
            relay.reset_to(ClusterId(cluster_id), at(10));
            let commits = vec![commit_of(11, value)];
            let batch = encoder(cluster_id, 4 << 20).encode(&commits);
            relay.push(batch, Some(commits.into())).unwrap();
            relay.generation()
        };
        let first = fill(1, b"first cluster");
        assert_eq!(
            relay.cached(first, rev(11)).unwrap()[0].records[0]
                .fields()
                .value,
            b"first cluster"
        );
        let second = fill(2, b"second cluster");
        assert_eq!(relay.cached(first, rev(11)), None);
        assert_eq!(
            relay.cached(second, rev(11)).unwrap()[0].records[0]
                .fields()
                .value,
            b"second cluster"
        );
        assert_eq!(relay.cached(second, rev(12)), None);
    }

    #[test]
    fn cache_evicts_by_size() {
        let mut cache = CommitCache::default();
        for first in (1..=40).step_by(2) {
            cache.push(commits(first..=first + 1).into(), 1 << 20);
        }
        let cached: Vec<i64> = (1..=40)
            .filter_map(|first| cache.get(rev(first)))
            .map(|commits| numbers(&commits)[0])
            .collect();
        assert_eq!(cached, (9..=39).step_by(2).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn cache_keeps_commits_for_a_while_after_their_release() {
        let relay = Relay::new(LARGE);
        relay.reset_to(ClusterId(1), at(10));
        relay.set_gated(true);
        for batch in batches(&mut encoder(1, 1), 11..=12) {
            let first = batch.first().get();
            relay
                .push(batch, Some(commits(first..=first).into()))
                .unwrap();
        }
        relay.release(at(11));
        let cached_after = async |time| {
            let _ = tokio::time::timeout(time, relay.clone().expire_cache()).await;
            [11, 12].map(|first| relay.cached(relay.generation(), rev(first)).is_some())
        };
        assert_eq!(cached_after(CACHE_TIME).await, [true, true]);
        assert_eq!(cached_after(CACHE_TIME * 3).await, [false, true]);
    }

    #[tokio::test]
    async fn every_change_wakes_readers() {
        let relay = Relay::new(LARGE);
        let mut changes = relay.changes();
        let mut woken = |what: &str| {
            assert!(changes.has_changed().unwrap(), "{what}");
            changes.mark_unchanged();
        };
        relay.reset_to(ClusterId(1), at(10));
        woken("positioned");
        relay
            .push(batches(&mut encoder(1, 1), 11..=11).remove(0), None)
            .unwrap();
        woken("pushed");
        relay.reset();
        woken("emptied");
        assert!(relay.start_if_empty(ClusterId(1), at(20)));
        woken("repositioned");
        assert!(!relay.start_if_empty(ClusterId(1), at(30)));
        assert_eq!(relay.at(), Some(at(20)));
    }

    #[test]
    fn cluster_id_changes_only_while_the_window_is_empty() {
        let relay = Relay::new(LARGE);
        relay.set_cluster_id_if_empty(ClusterId(3));
        assert_eq!(relay.cluster_id(), ClusterId(3));
        relay.reset_to(ClusterId(4), at(1));
        relay.set_cluster_id_if_empty(ClusterId(5));
        assert_eq!(relay.cluster_id(), ClusterId(4));
        assert!(ClusterId(0).matches(ClusterId(4)) && ClusterId(4).matches(ClusterId(0)));
        assert!(!ClusterId(3).matches(ClusterId(4)));
    }
}

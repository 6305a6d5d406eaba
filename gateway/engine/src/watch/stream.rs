//! One client stream: its watchers and the bounded queue of what is on its way to the client.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use meridian_keyspace::{Change, Revision};
use meridian_revlog::Position;
use meridian_runtime::limits::{Account, Charge, Resource};
use parking_lot::Mutex;
use smallvec::smallvec;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    Cancellation, Delivery, EventFilter, Rejection, Wanted, WatchId, WatchSpec, Watches, catchup,
    hub::{Handle, Synced},
};

/// Queues are charged to their client in steps of this size, rounded down.
const CHARGE_STEP_BYTES: usize = 16 << 10;

/// A watch counts once more towards its client's limit for each this many bytes of its keys.
const KEY_BYTES_PER_WATCH: usize = 256;

/// Entries that a queue may keep allocated, besides two for each watcher.
const SPARE_ENTRIES: usize = 128;

/// Bytes of changes queued for one stream: 1,000 revisions of 4 KiB. Beyond this, or beyond the
/// client's limit, the stream's watchers read from history instead.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// Changes queued, whatever their size: 64 bytes of queue each.
const QUEUE_CHANGES_MAX: usize = 1 << 16;

/// What one `next` takes from the queue: a message below the 4 MiB that most gRPC clients accept.
const TAKE_BYTES: usize = 512 << 10;

/// Watchers on one stream. etcd's own tests hold 3,000 on one; each costs some 300 bytes.
const WATCHERS_MAX: usize = 1 << 16;

/// Answers to creates and cancels that may wait unread before further requests are not read.
const CONTROL_MESSAGES_MAX: usize = 1024;

/// How long a create waits for the replica to reach what its connection has seen.
const FLOOR_TIMEOUT: Duration = Duration::from_secs(2);

/// The stream is closed: the client is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the watch stream is closed")]
pub struct StreamClosed;

/// What is on its way to one client stream.
pub(super) struct StreamQueue {
    state: Mutex<QueueState>,
    wake: Notify,
    space: Notify,
    pub(super) closed: CancellationToken,
}

#[derive(Default)]
struct QueueState {
    items: VecDeque<Queued>,
    bytes: usize,
    control_messages: usize,
    watchers: usize,
    charge: Option<Charge>,
    /// Watchers that reread history, each once everything queued before it has been taken.
    lagging: VecDeque<(Handle, u64)>,
    pushed: u64,
    taken: u64,
    progress_requested: bool,
    canceled: Vec<(WatchId, Handle, Cancellation)>,
}

enum Queued {
    Change {
        id: WatchId,
        filter: Arc<EventFilter>,
        change: Arc<Change>,
        bytes: usize,
    },
    Control(Delivery),
}

impl QueueState {
    /// Sets the client's charge for this queue; false if that exceeds its limit.
    fn charge(&mut self, bytes: usize) -> bool {
        let bytes = bytes.min(QUEUE_BYTES_MAX) / CHARGE_STEP_BYTES * CHARGE_STEP_BYTES;
        self.charge
            .as_mut()
            .is_none_or(|charge| charge.resize(bytes).is_ok())
    }

    fn entries_allowed(&self) -> usize {
        SPARE_ENTRIES + 2 * self.watchers
    }

    /// Whether changes of more than one revision are queued: they are in order.
    fn spans_revisions(&self) -> bool {
        let mut changes = self.items.iter().filter_map(Queued::revision);
        let first = changes.next();
        let mut latest = self.items.iter().rev().filter_map(Queued::revision);
        first != latest.next()
    }
}

impl Queued {
    fn revision(&self) -> Option<Revision> {
        match self {
            Self::Change { change, .. } => Some(change.revision),
            Self::Control(_) => None,
        }
    }
}

impl StreamQueue {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::default(),
            wake: Notify::new(),
            space: Notify::new(),
            closed: CancellationToken::new(),
        }
    }

    /// The account of the stream's client.
    pub(super) fn account(&self) -> Option<Arc<Account>> {
        self.state
            .lock()
            .charge
            .as_ref()
            .map(|charge| Arc::clone(charge.account()))
    }

    /// Queues a change; false when the queue is full.
    pub(super) fn push_change(
        &self,
        id: WatchId,
        filter: &Arc<EventFilter>,
        change: &Arc<Change>,
        bytes: usize,
    ) -> bool {
        let mut state = self.state.lock();
        let full = state.bytes + bytes > QUEUE_BYTES_MAX || state.items.len() >= QUEUE_CHANGES_MAX;
        // One change larger than the queue still has to pass.
        let queued = state.bytes + bytes;
        if (full && !state.items.is_empty()) || !state.charge(queued) {
            return false;
        }
        let wake = state.items.is_empty();
        state.bytes += bytes;
        state.pushed += 1;
        let (filter, change) = (Arc::clone(filter), Arc::clone(change));
        state.items.push_back(Queued::Change {
            id,
            filter,
            change,
            bytes,
        });
        drop(state);
        if wake {
            self.wake.notify_one();
        }
        true
    }

    /// Queues an answer, full or not: their number is bounded by [`StreamQueue::wait_for_control_capacity`].
    pub(super) fn push_control(&self, delivery: Delivery) {
        let mut state = self.state.lock();
        state.control_messages += 1;
        state.pushed += 1;
        state.items.push_back(Queued::Control(delivery));
        drop(state);
        self.wake.notify_one();
    }

    /// A watcher of this stream has to reread history.
    pub(super) fn schedule_catch_up(&self, handle: Handle) {
        let mut state = self.state.lock();
        let mark = state.pushed;
        state.lagging.push_back((handle, mark));
        drop(state);
        self.wake.notify_one();
    }

    /// Drops the entries of removed watchers once there are many. A client can create and cancel
    /// watchers faster than their turns to read history come up.
    fn note_removal(&self, watchers: &Watchers) {
        let mut state = self.state.lock();
        state.watchers = watchers.by_id.len();
        let allowed = state.entries_allowed();
        if state.lagging.len() > allowed {
            let live: HashSet<Handle> = watchers.by_id.values().map(|watcher| watcher.handle).collect();
            state.lagging.retain(|(handle, _)| live.contains(handle));
        }
        if state.lagging.capacity() > 2 * allowed {
            state.lagging.shrink_to(allowed);
        }
    }

    /// Ends a watcher from this side.
    pub(super) fn cancel(&self, id: WatchId, handle: Handle, reason: Cancellation) {
        self.state.lock().canceled.push((id, handle, reason));
        self.wake.notify_one();
    }

    /// Has the stream look for progress again.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Takes back changes from `base` on that are still queued; the lowest of each watcher's.
    pub(super) fn discard_from(&self, base: Revision) -> HashMap<WatchId, Revision> {
        let mut lowest = HashMap::new();
        let state = &mut *self.state.lock();
        let mut numbers = Vec::new();
        let mut number = state.pushed - state.items.len() as u64;
        let bytes_queued = &mut state.bytes;
        state.items.retain(|item| {
            number += 1;
            let Queued::Change {
                id, change, bytes, ..
            } = item
            else {
                return true;
            };
            if change.revision < base {
                return true;
            }
            lowest.entry(*id).or_insert(change.revision);
            *bytes_queued -= bytes;
            numbers.push(number);
            false
        });
        // Whoever waits for its turn waits for fewer.
        for (_, mark) in &mut state.lagging {
            *mark -= numbers.partition_point(|number| *number <= *mark) as u64;
        }
        state.pushed -= numbers.len() as u64;
        lowest
    }

    pub(super) fn is_drained(&self) -> bool {
        let state = self.state.lock();
        state.items.is_empty() && state.lagging.is_empty() && state.canceled.is_empty()
    }

    /// Waits until something has been taken after this call.
    pub(super) fn space(&self) -> impl Future<Output = ()> {
        self.space.notified()
    }

    /// Waits until the client has read most answers.
    async fn wait_for_control_capacity(&self) {
        loop {
            let space = self.space.notified();
            if self.state.lock().control_messages < CONTROL_MESSAGES_MAX {
                return;
            }
            space.await;
        }
    }

    /// A watcher whose turn to reread history has come.
    fn next_lagging(&self) -> Option<Handle> {
        let mut state = self.state.lock();
        let (handle, mark) = *state.lagging.front()?;
        (state.taken >= mark).then(|| {
            state.lagging.pop_front();
            handle
        })
    }

    /// Takes the next part of the queue as deliveries, changes of one watcher together.
    fn take(&self, out: &mut Vec<Delivery>) {
        let mut taken = 0;
        let mut state = self.state.lock();
        // This releases what the previous call took, which has been encoded by now.
        let (queued, allowed) = (state.bytes, state.entries_allowed());
        state.charge(queued);
        if state.items.is_empty() {
            state.items.shrink_to(allowed);
        }
        let mut merge = state.spans_revisions().then(HashMap::new);
        while taken < TAKE_BYTES {
            let Some(item) = state.items.pop_front() else {
                break;
            };
            state.taken += 1;
            match item {
                Queued::Control(delivery) => {
                    state.control_messages -= 1;
                    if let Some(merge) = &mut merge {
                        merge.clear();
                    }
                    out.push(delivery);
                }
                Queued::Change {
                    id,
                    filter,
                    change,
                    bytes,
                } => {
                    state.bytes -= bytes;
                    taken += bytes;
                    put_change(out, merge.as_mut(), id, filter, change);
                }
            }
        }
        drop(state);
        self.space.notify_waiters();
    }
}

/// Appends a change, to its watcher's delivery if there is one that it may join. One revision
/// concerns a watcher once, so a queue of one revision has nothing to merge: the usual case.
fn put_change(
    out: &mut Vec<Delivery>,
    merge: Option<&mut HashMap<WatchId, usize>>,
    id: WatchId,
    filter: Arc<EventFilter>,
    change: Arc<Change>,
) {
    if let Some(merge) = merge {
        if let Some(at) = merge.get(&id)
            && let Some(Delivery::Events {
                changes, revision, ..
            }) = out.get_mut(*at)
        {
            *revision = change.revision;
            changes.push(change);
            return;
        }
        merge.insert(id, out.len());
    }
    let revision = change.revision;
    let changes = smallvec![change];
    out.push(Delivery::Events {
        id,
        changes,
        filter,
        revision,
    });
}

/// The watchers of one stream, shared by its two halves.
struct Watchers {
    by_id: BTreeMap<WatchId, Watcher>,
    next_id: i64,
    account: Option<Arc<Account>>,
    /// No watcher is due to be told progress before this; none if none wants it.
    progress_due: Option<Instant>,
}

struct Watcher {
    filter: Arc<EventFilter>,
    _charge: Option<Charge>,
    handle: Handle,
    progress: Wanted,
    /// When it was last told something; kept only if it wants progress.
    last_sent: Instant,
}

struct Shared {
    watches: Watches,
    queue: Arc<StreamQueue>,
    watchers: Mutex<Watchers>,
}

/// The requesting half of a watch stream.
pub struct WatchControl {
    shared: Arc<Shared>,
}

/// The delivering half of a watch stream; dropping it closes the stream.
pub struct WatchDeliveries {
    shared: Arc<Shared>,
}

/// Opens a stream.
pub(super) fn open(watches: Watches) -> (WatchControl, WatchDeliveries) {
    watches.hub().streams.fetch_add(1, Ordering::Relaxed);
    let shared = Arc::new(Shared {
        watches,
        queue: Arc::new(StreamQueue::new()),
        watchers: Mutex::new(Watchers {
            by_id: BTreeMap::new(),
            next_id: 0,
            account: None,
            progress_due: None,
        }),
    });
    (
        WatchControl {
            shared: Arc::clone(&shared),
        },
        WatchDeliveries { shared },
    )
}

impl WatchControl {
    /// Counts this stream's watchers and queued events towards a client's limits.
    pub fn charge_to(&self, account: &Arc<Account>) {
        self.shared.watchers.lock().account = Some(Arc::clone(account));
        self.shared.queue.state.lock().charge = Some(account.empty_charge(Resource::EventBytes));
    }

    /// Creates a watcher; the answer, created or rejected, arrives among the deliveries. Waits
    /// while the client leaves answers unread, and for the replica to reach `floor`, the highest
    /// revision that the client has seen, or what the home has kept of it.
    ///
    /// # Errors
    /// [`StreamClosed`].
    pub async fn create(&self, spec: WatchSpec, floor: Position) -> Result<(), StreamClosed> {
        let shared = &*self.shared;
        shared.wait_for_control_capacity().await?;
        let engine = shared.watches.engine();
        // A floor that is not reached in time is in the future, as a start may be.
        let _ = engine
            .reached
            .load_full()
            .reached(engine.surviving_revision(floor).get(), Instant::now() + FLOOR_TIMEOUT)
            .await;
        let mut watchers = shared.watchers.lock();
        if shared.queue.closed.is_cancelled() {
            return Err(StreamClosed);
        }
        let charged = watchers.charge(&spec);
        match charged.and_then(|charge| Ok((watchers.assign_id(&spec)?, charge))) {
            Ok((id, charge)) => {
                shared.queue.state.lock().watchers += 1;
                let filter = EventFilter {
                    range: spec.range,
                    excluded: spec.excluded,
                    puts: spec.puts,
                    deletes: spec.deletes,
                };
                // The home may have moved during the wait.
                let floor = || engine.surviving_revision(floor);
                let dispatcher = shared.watches.hub();
                let filter = Arc::new(filter);
                let handle = dispatcher.add(&shared.queue, id, Arc::clone(&filter), spec.start, floor);
                let last_sent = Instant::now();
                if spec.progress == Wanted::Yes {
                    let due = last_sent + shared.watches.hub().progress_interval;
                    watchers.progress_due.get_or_insert(due);
                }
                watchers.by_id.insert(
                    id,
                    Watcher {
                        filter,
                        _charge: charge,
                        handle,
                        progress: spec.progress,
                        last_sent,
                    },
                );
            }
            Err(reason) => shared.reject(reason),
        }
        Ok(())
    }

    /// Tells that a watcher is not created which the home does not admit, in its words.
    ///
    /// # Errors
    /// [`StreamClosed`].
    pub async fn reject(&self, reason: String) -> Result<(), StreamClosed> {
        self.shared.wait_for_control_capacity().await?;
        self.shared.reject(Rejection::Denied(reason));
        Ok(())
    }

    /// Cancels a watcher; an unknown id is ignored, as by etcd.
    ///
    /// # Errors
    /// [`StreamClosed`].
    pub async fn cancel(&self, id: WatchId) -> Result<(), StreamClosed> {
        let shared = &*self.shared;
        shared.wait_for_control_capacity().await?;
        shared.end(id, None, Cancellation::Requested);
        Ok(())
    }

    /// Asks for one progress delivery for the whole stream, sent when all its watchers have
    /// everything up to one revision.
    pub fn progress(&self) {
        self.shared.queue.state.lock().progress_requested = true;
        self.shared.queue.wake.notify_one();
    }
}

impl Watchers {
    fn charge(&self, spec: &WatchSpec) -> Result<Option<Charge>, Rejection> {
        let (key, end) = spec.range.to_wire();
        let weight = 1 + (key.len() + end.len()) / KEY_BYTES_PER_WATCH;
        let charge = self
            .account
            .as_ref()
            .map(|account| account.charge(Resource::Watches, weight));
        charge.transpose().map_err(|_| Rejection::ClientLimit)
    }

    /// The id that a new watcher gets.
    fn assign_id(&mut self, spec: &WatchSpec) -> Result<WatchId, Rejection> {
        if spec.range.span().is_empty() {
            return Err(Rejection::EmptyRange);
        }
        if spec.start < Revision::ZERO {
            return Err(Rejection::NegativeStart);
        }
        if self.by_id.len() >= WATCHERS_MAX {
            return Err(Rejection::TooManyWatchers);
        }
        match spec.id {
            Some(id) if self.by_id.contains_key(&id) => Err(Rejection::DuplicateId),
            Some(id) => Ok(id),
            None => {
                while self.by_id.contains_key(&WatchId(self.next_id)) {
                    self.next_id += 1;
                }
                let id = WatchId(self.next_id);
                self.next_id += 1;
                Ok(id)
            }
        }
    }
}

impl Shared {
    async fn wait_for_control_capacity(&self) -> Result<(), StreamClosed> {
        tokio::select! {
            () = self.queue.closed.cancelled() => Err(StreamClosed),
            () = self.queue.wait_for_control_capacity() => Ok(()),
        }
    }

    fn reject(&self, reason: Rejection) {
        let revision = self.watches.hub().dispatched();
        self.queue
            .push_control(Delivery::Rejected { reason, revision });
    }

    /// Ends the watcher with this id, if it is the one at `place`, and queues the answer.
    fn end(&self, id: WatchId, handle: Option<Handle>, reason: Cancellation) {
        let mut watchers = self.watchers.lock();
        let watcher = watchers.by_id.get(&id).map(|watcher| watcher.handle);
        if let Some(watcher) = watcher
            && handle.is_none_or(|handle| handle == watcher)
        {
            watchers.by_id.remove(&id);
            let revision = self.watches.hub().remove(watcher);
            self.queue.note_removal(&watchers);
            self.queue.push_control(Delivery::Canceled {
                id,
                reason,
                revision,
            });
        }
    }

    /// A progress delivery for the whole stream, if one was asked for and is due.
    fn push_requested_progress(&self, out: &mut Vec<Delivery>) {
        if !self.queue.state.lock().progress_requested {
            return;
        }
        let watchers = self.watchers.lock();
        let handles = watchers.by_id.values().map(|watcher| watcher.handle);
        if let Synced::To(revision) = self.watches.hub().confirm_progress(&self.queue, handles) {
            self.queue.state.lock().progress_requested = false;
            out.push(Delivery::Progress { id: None, revision });
        }
    }

    /// Progress for the quiet watchers that want it; when the next is due.
    fn push_periodic_progress(&self, out: &mut Vec<Delivery>) -> Option<Instant> {
        let interval = self.watches.hub().progress_interval;
        let mut watchers = self.watchers.lock();
        let earliest = watchers.progress_due?;
        let now = Instant::now();
        if earliest > now {
            return watchers.progress_due;
        }
        let mut due = None;
        for (id, watcher) in &mut watchers.by_id {
            if watcher.progress == Wanted::No {
                continue;
            }
            if watcher.last_sent + interval <= now {
                let handle = std::iter::once(watcher.handle);
                if let Synced::To(revision) = self.watches.hub().confirm_progress(&self.queue, handle) {
                    out.push(Delivery::Progress {
                        id: Some(*id),
                        revision,
                    });
                }
                watcher.last_sent = now;
            }
            let next = watcher.last_sent + interval;
            due = Some(due.map_or(next, |known: Instant| known.min(next)));
        }
        watchers.progress_due = due;
        due
    }

    /// Notes that these watchers have just been told something.
    fn reset_progress_timers(&self, out: &[Delivery]) {
        let mut watchers = self.watchers.lock();
        if watchers.progress_due.is_none() {
            return;
        }
        let now = Instant::now();
        for delivery in out {
            if let Delivery::Events { id, .. } = delivery
                && let Some(watcher) = watchers.by_id.get_mut(id)
                && watcher.progress == Wanted::Yes
            {
                watcher.last_sent = now;
            }
        }
    }
}

impl WatchDeliveries {
    /// Cancels the watchers that `matches` selects. Returns whether there were any.
    pub fn cancel_if(&self, matches: impl Fn(&EventFilter) -> bool, reason: &Cancellation) -> bool {
        let shared = &self.shared;
        let watchers = shared.watchers.lock();
        let selected: Vec<_> = (watchers.by_id.iter())
            .filter(|(_, watcher)| matches(&watcher.filter))
            .map(|(id, watcher)| (*id, watcher.handle))
            .collect();
        drop(watchers);
        for (id, handle) in &selected {
            shared.end(*id, Some(*handle), reason.clone());
        }
        !selected.is_empty()
    }

    /// Bytes of changes on their way to the client.
    pub fn queued_bytes(&self) -> usize {
        self.shared.queue.state.lock().bytes
    }

    /// Waits for the next deliveries and appends them to `out`, at least one. Cancel-safe.
    pub async fn next(&mut self, out: &mut Vec<Delivery>) {
        loop {
            let progress_due = self.step(out);
            if !out.is_empty() {
                return;
            }
            if !self.shared.queue.is_drained() {
                // A scan of history found nothing yet: let others run.
                tokio::task::yield_now().await;
                continue;
            }
            let wake = self.shared.queue.wake.notified();
            match progress_due {
                Some(due) => {
                    let _ = tokio::time::timeout_at(due, wake).await;
                }
                None => wake.await,
            }
        }
    }

    /// One bounded step: ended watchers, what is queued, one piece of history, or progress.
    fn step(&mut self, out: &mut Vec<Delivery>) -> Option<Instant> {
        let shared = &self.shared;
        let canceled = std::mem::take(&mut shared.queue.state.lock().canceled);
        for (id, handle, reason) in canceled {
            shared.end(id, Some(handle), reason);
        }
        shared.queue.take(out);
        if let Some(handle) = shared.queue.next_lagging() {
            catchup::step(&shared.watches, &shared.queue, handle, out);
        }
        shared.reset_progress_timers(out);
        // A busy stream gets its progress too, behind the events that it speaks of.
        shared.push_requested_progress(out);
        shared.push_periodic_progress(out)
    }
}

impl Drop for WatchDeliveries {
    fn drop(&mut self) {
        self.shared.queue.closed.cancel();
        let dispatcher = self.shared.watches.hub();
        for watcher in std::mem::take(&mut self.shared.watchers.lock().by_id).into_values() {
            dispatcher.remove(watcher.handle);
        }
        dispatcher.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

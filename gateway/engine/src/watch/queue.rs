//! The queue between the dispatcher, which must never wait, and one client's watch stream, which may be slow.
//!
//! The queue holds changes and the responses to create and cancel requests, in the order in which the client must
//! receive them. It is limited in bytes. When a change does not fit, the dispatcher schedules its watcher to catch up
//! from history instead. That catch-up starts only after the items that were queued before it have been taken, so that
//! the watcher's events stay in order.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    sync::Arc,
};

use meridian_keyspace::{Change, Revision};
use meridian_runtime::limits::{Account, Charge, Resource};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;

use super::delivery::{Cancellation, Delivery, DeliveryKind, WatchId, WatchSpec};

/// A queue counts towards its client's memory limit in steps of this size, rounded down.
const CHARGE_STEP_BYTES: usize = 16 << 10;

/// Capacity that an idle queue may keep, in addition to two entries per watcher.
const SPARE_ENTRIES: usize = 128;

/// Maximum bytes of changes in one queue: 1,000 revisions of 4 KiB. Beyond this size, or beyond the
/// client's memory limit, the stream's watchers read from history instead.
const QUEUE_BYTES_MAX: usize = 4 << 20;
const QUEUE_CHANGES_MAX: usize = 1 << 16;

/// How many bytes are taken at a time. This keeps a response below the 4 MiB that most gRPC clients accept.
const TAKE_BYTES: usize = 512 << 10;

/// Maximum number of unread create and cancel responses. Further requests wait.
const CONTROL_MESSAGES_MAX: usize = 1024;

/// Identifies a watcher in the dispatcher. Slots are reused, serial numbers are not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct WatcherHandle {
    pub(super) slot: u32,
    pub(super) serial: u64,
}

#[derive(Default)]
pub(super) struct StreamQueue {
    state: Mutex<State>,
    pub(super) account: Option<Arc<Account>>,
    /// Notified when the stream has work to do.
    pub(super) wake: Notify,
    /// Notified when items were taken.
    pub(super) space: Notify,
}

#[derive(Default)]
struct State {
    items: VecDeque<Item>,
    bytes: usize,
    control_messages: usize,
    watchers: usize,
    charge: Option<Charge>,
    /// The number of items taken so far.
    taken: u64,
    /// Watchers that must catch up. Each waits until `taken` reaches the number stored with it, so that
    /// its queued events are delivered first.
    lagging: VecDeque<(WatcherHandle, u64)>,
    canceled: Vec<(WatchId, WatcherHandle, Cancellation)>,
}

enum Item {
    /// A change and its size.
    Change(WatchId, Arc<WatchSpec>, Arc<Change>, usize),
    Control(Delivery),
}

impl State {
    /// Counts `bytes` for this queue towards the client's memory limit. Returns false if that would exceed the limit.
    fn charge(&mut self, bytes: usize) -> bool {
        let bytes = bytes.min(QUEUE_BYTES_MAX) / CHARGE_STEP_BYTES * CHARGE_STEP_BYTES;
        self.charge
            .as_mut()
            .is_none_or(|charge| charge.resize(bytes).is_ok())
    }

    fn entries_allowed(&self) -> usize {
        SPARE_ENTRIES + 2 * self.watchers
    }

    fn spans_revisions(&self) -> bool {
        let mut revisions = self.items.iter().filter_map(|item| match item {
            Item::Change(_, _, change, _) => Some(change.revision),
            Item::Control(_) => None,
        });
        revisions.clone().next() != revisions.next_back()
    }
}

impl StreamQueue {
    pub(super) fn new(account: Option<&Arc<Account>>) -> Self {
        let mut queue = Self::default();
        queue.state.get_mut().charge = account.map(|a| a.empty_charge(Resource::EventBytes));
        queue.account = account.cloned();
        queue
    }

    /// Returns false if the queue is full.
    pub(super) fn push_change(
        &self,
        id: WatchId,
        spec: &Arc<WatchSpec>,
        change: &Arc<Change>,
        bytes: usize,
    ) -> bool {
        let mut state = self.state.lock();
        let total = state.bytes + bytes;
        let was_empty = state.items.is_empty();
        let is_full = total > QUEUE_BYTES_MAX || state.items.len() >= QUEUE_CHANGES_MAX;
        // The queue's own limits do not apply while it is empty, because a revision cannot be split. The client's memory limit
        // (`charge`) can still reject the change.
        if (is_full && !was_empty) || !state.charge(total) {
            return false;
        }
        state.bytes = total;
        let item = Item::Change(id, Arc::clone(spec), Arc::clone(change), bytes);
        state.items.push_back(item);
        drop(state);
        if was_empty {
            self.wake.notify_one();
        }
        true
    }

    /// Queues a response even if the queue is full. [`Self::wait_for_control_capacity`] limits their number.
    pub(super) fn push_control(&self, delivery: Delivery) {
        self.update(|state| {
            state.control_messages += 1;
            state.items.push_back(Item::Control(delivery));
        });
    }

    pub(super) fn schedule_catch_up(&self, handle: WatcherHandle) {
        self.update(|state| {
            let due = state.taken + state.items.len() as u64;
            state.lagging.push_back((handle, due));
        });
    }

    pub(super) fn schedule_cancel(&self, id: WatchId, handle: WatcherHandle, reason: Cancellation) {
        self.update(|state| state.canceled.push((id, handle, reason)));
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.wake.notify_one();
    }

    /// Records the number of watchers, and drops removed watchers from `lagging` if it has grown too long.
    /// A client can create and cancel watchers faster than they catch up.
    pub(super) fn set_watchers(&self, handles: impl ExactSizeIterator<Item = WatcherHandle>) {
        let mut state = self.state.lock();
        state.watchers = handles.len();
        let allowed = state.entries_allowed();
        if state.lagging.len() > allowed {
            let live: HashSet<WatcherHandle> = handles.collect();
            state.lagging.retain(|(handle, _)| live.contains(handle));
        }
        if state.lagging.capacity() > 2 * allowed {
            state.lagging.shrink_to(allowed);
        }
    }

    /// Discards the changes that a failover has lost, which are those from revision `base` on. Returns the lowest discarded revision of
    /// each watcher.
    pub(super) fn discard_from(&self, base: Revision) -> HashMap<WatchId, Revision> {
        let state = &mut *self.state.lock();
        let mut lowest = HashMap::new();
        let mut discarded = Vec::new();
        let mut position = state.taken;
        state.items.retain_mut(|item| {
            position += 1;
            match item {
                Item::Change(id, _, change, bytes) if change.revision >= base => {
                    lowest.entry(*id).or_insert(change.revision);
                    state.bytes -= *bytes;
                    discarded.push(position);
                    false
                }
                Item::Change(..) => true,
                Item::Control(delivery) => {
                    // The header of the response must not report a revision that the failover has lost.
                    delivery.revision = delivery.revision.min(base.previous());
                    true
                }
            }
        });
        // The discarded items will never be taken, so the lagging watchers must not wait for them.
        for (_, due) in &mut state.lagging {
            *due -= discarded.partition_point(|position| *position <= *due) as u64;
        }
        lowest
    }

    pub(super) fn is_drained(&self) -> bool {
        let state = self.state.lock();
        state.items.is_empty() && state.lagging.is_empty() && state.canceled.is_empty()
    }

    pub(super) async fn wait_for_control_capacity(&self) {
        loop {
            let space = self.space.notified();
            if self.state.lock().control_messages < CONTROL_MESSAGES_MAX {
                return;
            }
            space.await;
        }
    }

    pub(super) fn take_canceled(&self) -> Vec<(WatchId, WatcherHandle, Cancellation)> {
        std::mem::take(&mut self.state.lock().canceled)
    }

    /// Returns the next watcher that is due to catch up.
    pub(super) fn take_lagging(&self) -> Option<WatcherHandle> {
        let mut state = self.state.lock();
        state
            .lagging
            .front()
            .filter(|(_, due)| state.taken >= *due)?;
        Some(state.lagging.pop_front()?.0)
    }

    /// Moves the next items to `out`, and merges the changes of each watcher into one delivery.
    pub(super) fn take(&self, out: &mut Vec<Delivery>) {
        let mut state = self.state.lock();
        // Release the charge for the items of the previous call, which have been encoded by now.
        let queued = state.bytes;
        let allowed = state.entries_allowed();
        state.charge(queued);
        if state.items.is_empty() {
            state.items.shrink_to(allowed);
        }
        // Usually only one revision is queued, and there is nothing to merge.
        let mut positions = state.spans_revisions().then(BTreeMap::new);
        while queued - state.bytes < TAKE_BYTES
            && let Some(item) = state.items.pop_front()
        {
            state.taken += 1;
            match item {
                Item::Control(delivery) => {
                    state.control_messages -= 1;
                    positions.iter_mut().for_each(BTreeMap::clear);
                    out.push(delivery);
                }
                Item::Change(id, spec, change, bytes) => {
                    state.bytes -= bytes;
                    let revision = change.revision;
                    let end = out.len();
                    if let Some(positions) = &mut positions
                        && let Some(earlier) = out.get_mut(*positions.entry(id).or_insert(end))
                        && let DeliveryKind::Events(_, _, changes) = &mut earlier.kind
                    {
                        earlier.revision = revision;
                        changes.push(change);
                    } else {
                        out.push(
                            DeliveryKind::Events(id, spec, SmallVec::from([change])).at(revision),
                        );
                    }
                }
            }
        }
        drop(state);
        self.space.notify_waiters();
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }
}

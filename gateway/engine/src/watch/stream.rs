//! One client's watch stream: it creates and cancels watchers, and produces the messages for the client.
//!
//! A frontend calls [`WatchStream::next`] in a loop. Each step takes the changes that the dispatcher has queued for
//! the stream, lets one lagging watcher read a part of the history, and adds the progress notifications that are due.
//! A progress notification promises that all earlier events were delivered, so it is sent only when the queue is
//! empty and the watchers that it covers are not lagging.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use meridian_home::EtcdError;
use meridian_keyspace::Revision;
use meridian_revlog::Position;
use meridian_runtime::limits::{self, Account, Charge, Resource};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    catch_up::Watches,
    delivery::{Cancellation, Delivery, DeliveryKind, WatchId, WatchSpec},
    queue::{StreamQueue, WatcherHandle},
};
use crate::replica::FLOOR_TIMEOUT;

/// Long keys count towards the client's watch limit: one extra watch per this many bytes.
const KEY_BYTES_PER_WATCH: usize = 256;

/// Maximum number of watchers per stream. Each watcher takes about 300 bytes. etcd's own tests use 3,000.
const WATCHERS_MAX: usize = 1 << 16;

/// A client's watch stream. Dropping it removes its watchers.
///
/// The responses to requests arrive through [`WatchStream::next`]. Requests wait while too many
/// responses are unread.
pub struct WatchStream {
    watches: Arc<Watches>,
    queue: Arc<StreamQueue>,
    progress_interval: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    watchers: BTreeMap<WatchId, Registration>,
    next_id: i64,
    progress_requested: bool,
    /// When the idle watchers are notified next. One timer for the stream keeps the work linear in its watchers.
    progress_due: Option<Instant>,
}

struct Registration {
    spec: Arc<WatchSpec>,
    handle: WatcherHandle,
    /// Whether the watcher has received events in the current progress interval.
    has_events: bool,
    _charge: Option<Charge>,
}

impl WatchStream {
    pub(crate) fn new(
        watches: Arc<Watches>,
        account: Option<&Arc<Account>>,
        progress_interval: Duration,
    ) -> Self {
        watches.streams.fetch_add(1, Ordering::Relaxed);
        Self {
            watches,
            queue: Arc::new(StreamQueue::new(account)),
            progress_interval,
            state: Mutex::default(),
        }
    }

    /// Creates a watcher. Without a start revision, it begins after `floor`, the client's newest position.
    pub async fn create(&self, spec: WatchSpec, floor: Position) {
        self.queue.wait_for_control_capacity().await;
        let replica = &self.watches.replica;
        let revision = replica.epochs.surviving_revision(floor);
        // A timeout is harmless: the watcher still starts after the floor, and waits for the replica.
        replica
            .wait_for(revision, Instant::now() + FLOOR_TIMEOUT)
            .await;
        if let Err(reason) = self.register(Arc::new(spec), floor) {
            self.reject(reason.to_owned()).await;
        }
    }

    fn register(&self, spec: Arc<WatchSpec>, floor: Position) -> Result<(), &'static str> {
        let (key, end) = spec.range.to_wire();
        let weight = 1 + (key.len() + end.len()) / KEY_BYTES_PER_WATCH;
        let charge = self
            .queue
            .account
            .as_ref()
            .map(|account| account.charge(Resource::Watches, weight));
        let _charge = charge
            .transpose()
            .or(Err(EtcdError::TOO_MANY_REQUESTS.message()))?;
        let mut state = self.state.lock();
        let id = state.assign_id(&spec)?;
        let mut dispatcher = self.watches.dispatcher.lock();
        // The floor is computed under the dispatcher's lock. A concurrent rollback then either lowers the floor, or
        // finds the new watcher and moves it back.
        let floor = self.watches.replica.epochs.surviving_revision(floor);
        let handle = dispatcher.add(&self.queue, id, Arc::clone(&spec), floor);
        drop(dispatcher);
        if spec.progress {
            state
                .progress_due
                .get_or_insert(Instant::now() + self.progress_interval);
        }
        let registration = Registration {
            spec,
            handle,
            has_events: false,
            _charge,
        };
        state.watchers.insert(id, registration);
        self.queue.set_watchers(state.handles());
        Ok(())
    }

    /// Responds to a create request with a rejection.
    pub async fn reject(&self, reason: String) {
        self.queue.wait_for_control_capacity().await;
        let revision = self.watches.dispatcher.lock().dispatched;
        self.queue
            .push_control(DeliveryKind::Rejected(reason).at(revision));
    }

    /// Cancels a watcher. Like etcd, this ignores an unknown id.
    pub async fn cancel(&self, id: WatchId) {
        self.queue.wait_for_control_capacity().await;
        self.remove(&mut self.state.lock(), id, Cancellation::Requested);
    }

    /// Cancels the watchers that `matches` selects. Returns whether there were any.
    pub fn cancel_if(&self, matches: impl Fn(&WatchSpec) -> bool, reason: &str) -> bool {
        let mut state = self.state.lock();
        let selected = state.watchers.iter().filter(|(_, w)| matches(&w.spec));
        let ids: Vec<_> = selected.map(|(id, _)| *id).collect();
        for id in &ids {
            self.remove(&mut state, *id, Cancellation::Failed(reason.to_owned()));
        }
        !ids.is_empty()
    }

    fn remove(&self, state: &mut State, id: WatchId, reason: Cancellation) {
        if let Some(watcher) = state.watchers.remove(&id) {
            self.queue.set_watchers(state.handles());
            let mut dispatcher = self.watches.dispatcher.lock();
            dispatcher.remove(watcher.handle);
            let canceled = DeliveryKind::Canceled(id, reason);
            self.queue.push_control(canceled.at(dispatcher.dispatched));
        }
    }

    /// Requests one progress notification for the whole stream. It is sent when no watcher lags.
    pub fn request_progress(&self) {
        self.state.lock().progress_requested = true;
        self.queue.wake.notify_one();
    }

    /// Waits until `out` has at least one delivery. Cancel-safe. Only one task may call this at a time.
    pub async fn next(&self, out: &mut Vec<Delivery>) {
        loop {
            if !self.queue.is_drained() {
                limits::yield_if_due().await;
            }
            let progress_due = self.step(out);
            if !out.is_empty() {
                return;
            }
            let wake = self.queue.wake.notified();
            match progress_due {
                // A step through the history found no matching events, and more history is left.
                _ if !self.queue.is_drained() => {}
                Some(due) => _ = tokio::time::timeout_at(due, wake).await,
                None => wake.await,
            }
        }
    }

    /// Does a limited amount of work, and returns when the next periodic notification is due.
    fn step(&self, out: &mut Vec<Delivery>) -> Option<Instant> {
        let state = &mut *self.state.lock();
        for (id, handle, reason) in self.queue.take_canceled() {
            // The client may have canceled this watcher itself, and used its id for a new watcher.
            if state.watchers.get(&id).is_some_and(|w| w.handle == handle) {
                self.remove(state, id, reason);
            }
        }
        self.queue.take(out);
        if let Some(handle) = self.queue.take_lagging() {
            out.extend(self.watches.catch_up(&self.queue, handle));
        }
        if state.progress_requested
            && let Some(progress) = self.progress(None, state.handles())
        {
            state.progress_requested = false;
            out.push(progress);
        }
        self.periodic_progress(state, out)
    }

    fn periodic_progress(&self, state: &mut State, out: &mut Vec<Delivery>) -> Option<Instant> {
        let due = state.progress_due?;
        let now = Instant::now();
        for delivery in &*out {
            if let DeliveryKind::Events(id, ..) = &delivery.kind
                && let Some(watcher) = state.watchers.get_mut(id)
            {
                watcher.has_events = true;
            }
        }
        if due <= now {
            state.progress_due = None;
            for (id, watcher) in state.watchers.iter_mut().filter(|(_, w)| w.spec.progress) {
                state.progress_due = Some(now + self.progress_interval);
                if !std::mem::take(&mut watcher.has_events) {
                    out.extend(self.progress(Some(*id), std::iter::once(watcher.handle)));
                }
            }
        }
        state.progress_due
    }

    fn progress(
        &self,
        id: Option<WatchId>,
        handles: impl Iterator<Item = WatcherHandle> + Clone,
    ) -> Option<Delivery> {
        let mut dispatcher = self.watches.dispatcher.lock();
        Some(DeliveryKind::Progress(id).at(dispatcher.confirm_progress(&self.queue, handles)?))
    }

    #[cfg(test)]
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue.bytes()
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        for handle in self.state.get_mut().handles() {
            self.watches.dispatcher.lock().remove(handle);
        }
        self.watches.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

impl State {
    fn handles(&self) -> impl ExactSizeIterator<Item = WatcherHandle> + Clone {
        self.watchers.values().map(|watcher| watcher.handle)
    }

    /// Validates a new watcher and returns its id. The errors are etcd's, where it has one.
    fn assign_id(&mut self, spec: &WatchSpec) -> Result<WatchId, &'static str> {
        match spec.id {
            _ if spec.range.span().is_empty() => Err("mvcc: watcher range is empty"),
            _ if spec.start < Revision::ZERO => Err(EtcdError::COMPACTED.message()),
            _ if self.watchers.len() >= WATCHERS_MAX => {
                Err("meridian: too many watchers on this stream; open another stream")
            }
            Some(id) if self.watchers.contains_key(&id) => {
                Err("mvcc: duplicate watch ID provided on the WatchStream")
            }
            Some(id) => Ok(id),
            None => loop {
                let id = WatchId(self.next_id);
                self.next_id += 1;
                if !self.watchers.contains_key(&id) {
                    return Ok(id);
                }
            },
        }
    }
}

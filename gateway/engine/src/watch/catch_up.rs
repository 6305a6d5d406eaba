//! Brings a lagging watcher up to date: from the replica's history or, for older revisions, from the home.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use futures_util::StreamExt;
use meridian_home::{CallError, Home, WatchError};
use meridian_keyspace::{Change, Keyspace, Revision};
use meridian_runtime::{
    Backoff, TaskGroup,
    limits::{self, ResponseKind},
};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{sync::Semaphore, time::timeout};

use super::{
    delivery::{Cancellation, Delivery, DeliveryKind},
    dispatcher::{CatchUpCursor, Dispatcher},
    queue::{StreamQueue, WatcherHandle},
};
use crate::replica::Replica;

/// Revisions examined in one step. Cloning their `Arc`s holds the replica's lock for about 20 µs.
const STEP_REVISIONS: usize = 1000;

/// Bytes of changes delivered in one step. A larger revision is still delivered completely.
const STEP_BYTES: usize = 512 << 10;

/// Events examined in one step, likewise.
const STEP_EVENTS: usize = 8192;

/// A new cluster starts at revision 1, which has no events.
const FIRST_WRITE: Revision = Revision::new(2);

/// Limit on remote watches: watchers that read history from the home, each on its own stream.
const REMOTE_WATCHES_MAX: usize = 64;
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// How long a remote watch keeps its permit while its client does not read.
const QUEUE_FULL_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 5000 });

/// Memory of a stream from the home before its first batch: its receive window and buffers.
const STREAM_BYTES: usize = 4 << 20;

/// Attempts to fetch a batch that exceeds the client's limit before the watch is canceled.
const OVERSIZE_ATTEMPTS_MAX: u32 = 3;

/// State shared by all watch streams.
pub(crate) struct Watches {
    pub(crate) dispatcher: Mutex<Dispatcher>,
    pub(crate) streams: AtomicU64,
    pub(super) replica: Arc<Replica>,
    home: Arc<dyn Home>,
    tasks: TaskGroup,
    remote_permits: Semaphore,
}

enum History {
    Changes(Vec<Arc<Change>>),
    Compacted(Revision),
    /// The replica has evicted the revisions, but the home may still have them.
    Evicted,
}

/// Why a read from the home ended without an error.
enum RemoteEnd {
    /// Local history has the next revision, or the client's queue stayed full for `QUEUE_FULL_TIMEOUT`.
    ResumeLocally,
    /// The watcher was removed, or the replica was rolled back.
    Obsolete,
    /// Another stream would exceed the client's memory limit.
    OverLimit,
    /// The next batch of history does not fit the client's limit.
    TooLarge,
}

impl Watches {
    pub(crate) fn new(replica: Arc<Replica>, home: Arc<dyn Home>, tasks: TaskGroup) -> Self {
        Self {
            dispatcher: Mutex::default(),
            streams: AtomicU64::new(0),
            replica,
            home,
            tasks,
            remote_permits: Semaphore::new(REMOTE_WATCHES_MAX),
        }
    }

    /// Performs one step for a lagging watcher, and returns its next events, if any.
    pub(super) fn catch_up(
        self: &Arc<Self>,
        queue: &Arc<StreamQueue>,
        handle: WatcherHandle,
    ) -> Option<Delivery> {
        let mut dispatcher = self.dispatcher.lock();
        let cursor = dispatcher.cursor(handle)?;
        let Some(keyspace) = self.replica.keyspace() else {
            dispatcher.park(handle);
            return None;
        };
        drop(dispatcher);
        match keyspace.read(|keyspace| read_history(keyspace, cursor.next)) {
            History::Changes(changes) => return self.select_events(cursor, changes),
            History::Compacted(at) => {
                queue.schedule_cancel(cursor.id, handle, Cancellation::Compacted(at))
            }
            History::Evicted => self.start_remote(Arc::clone(queue), cursor),
        }
        None
    }

    fn select_events(
        &self,
        mut cursor: CatchUpCursor,
        history: Vec<Arc<Change>>,
    ) -> Option<Delivery> {
        let (mut changes, mut bytes, mut last) = (SmallVec::new(), 0, None);
        let mut events = 0;
        cursor.next = cursor.next.max(FIRST_WRITE);
        for change in history {
            cursor.next = change.revision.next();
            events += change.events.len();
            if cursor.spec.matches_any(&change) {
                bytes += change.bytes();
                last = Some(change.revision);
                changes.push(change);
            }

            if bytes >= STEP_BYTES || events >= STEP_EVENTS {
                break;
            }
        }
        self.dispatcher
            .lock()
            .advance(&cursor, last.unwrap_or_default());
        Some(DeliveryKind::Events(cursor.id, cursor.spec, changes).at(last?))
    }

    fn start_remote(self: &Arc<Self>, queue: Arc<StreamQueue>, cursor: CatchUpCursor) {
        let Some(removed) = self.dispatcher.lock().mark_remote(cursor.handle) else {
            return;
        };
        let (watches, stop) = (Arc::clone(self), self.tasks.token());
        self.tasks.spawn("remote-watch", async move {
            // Allocate the large future only when it is first polled. Most of these tasks are still
            // waiting for the client's limit on concurrent history reads.
            let serving = async { Box::pin(watches.run_remote(&queue, cursor)).await };
            tokio::select! {
                () = stop.cancelled() => {}
                () = removed.cancelled() => {}
                () = limits::run_history_read(queue.account.clone(), serving) => {}
            }
        });
    }

    async fn run_remote(&self, queue: &StreamQueue, mut cursor: CatchUpCursor) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut permit = self.remote_permits.acquire().await;
        let mut oversize_attempts = 0;
        let reason = loop {
            let from = cursor.next;
            let result = self.read_remote(queue, &mut cursor).await;
            if cursor.next > from {
                backoff.reset();
                oversize_attempts = 0;
            }
            match result {
                Ok(RemoteEnd::ResumeLocally) => {
                    return self.dispatcher.lock().advance(&cursor, Revision::ZERO);
                }
                Ok(RemoteEnd::Obsolete) => return,
                Ok(RemoteEnd::TooLarge) if oversize_attempts == OVERSIZE_ATTEMPTS_MAX => {
                    let text = "meridian: the history of this watch does not fit \
                            gateway.limits.response_bytes; raise it or watch from a later revision";
                    break Cancellation::Failed(text.to_owned());
                }
                Ok(end @ (RemoteEnd::OverLimit | RemoteEnd::TooLarge)) => {
                    // Other clients can use the permit meanwhile.
                    drop(permit);
                    backoff.pause().await;
                    if limits::wait_for_oversize_slot().await && matches!(end, RemoteEnd::TooLarge)
                    {
                        oversize_attempts += 1;
                    }
                    permit = self.remote_permits.acquire().await;
                }
                Err(WatchError::Compacted { compacted }) => {
                    break Cancellation::Compacted(compacted);
                }
                Err(WatchError::Call(error)) if error.is_auth_required() => {
                    break Cancellation::Failed(format!(
                        "meridian: this gateway may not read older revisions from the home ({}); \
                     set home.user to a user with the role root",
                        error.message
                    ));
                }
                Err(WatchError::Call(error)) => {
                    tracing::debug!(%error, "remote watch failed; retrying");
                    backoff.pause().await;
                }
            }
        };
        queue.schedule_cancel(cursor.id, cursor.handle, reason);
    }

    /// Queues changes from the home. `cursor.next` is always the first revision that is not queued.
    async fn read_remote(
        &self,
        queue: &StreamQueue,
        cursor: &mut CatchUpCursor,
    ) -> Result<RemoteEnd, WatchError> {
        let fits = |bytes: usize| {
            limits::reserve_response(STREAM_BYTES + bytes, ResponseKind::Range).is_ok()
        };
        if !fits(0) {
            return Ok(RemoteEnd::OverLimit);
        }
        let range = cursor.spec.range.clone();
        let mut batches = self.home.watch_range(range, cursor.next).await?;
        // etcd sends up to 1,000 revisions in one message, whatever their size.
        while let Ok(batch) = limits::meter_upstream(ResponseKind::Range, batches.next()).await {
            let mut batch = batch.ok_or_else(CallError::connection_lost)??;
            if !fits(batch.changes.iter().map(Change::bytes).sum()) {
                break;
            }
            // Later revisions must come from the replica: only its rollback cancels a watcher that
            // has delivered a lost revision.
            let last = self.dispatcher.lock().dispatched;
            batch
                .changes
                .retain(|change| change.revision <= last && cursor.spec.matches_any(change));
            for change in batch.changes.into_iter().map(Arc::new) {
                match timeout(QUEUE_FULL_TIMEOUT, self.enqueue(queue, cursor, &change)).await {
                    Ok(Some(())) => cursor.next = change.revision.next(),
                    Ok(None) => return Ok(RemoteEnd::Obsolete),
                    Err(_) => return Ok(RemoteEnd::ResumeLocally),
                }
            }
            cursor.next = cursor.next.max(batch.complete_to.min(last).next());
            let keyspace = self.replica.keyspace();
            if batch.complete_to > last
                || keyspace.is_some_and(|local| local.read(Keyspace::first_change) <= cursor.next)
            {
                return Ok(RemoteEnd::ResumeLocally);
            }
        }
        Ok(RemoteEnd::TooLarge)
    }

    /// Waits for space and queues a change. Returns `None` if the read is obsolete. Cancel-safe.
    async fn enqueue(
        &self,
        queue: &StreamQueue,
        cursor: &CatchUpCursor,
        change: &Arc<Change>,
    ) -> Option<()> {
        let bytes = change.bytes();
        loop {
            let space = queue.space.notified();
            if self.dispatcher.lock().offer(cursor, change, bytes)? {
                return Some(());
            }
            space.await;
        }
    }
}

fn read_history(keyspace: &Keyspace, from: Revision) -> History {
    if from < keyspace.compacted() {
        return History::Compacted(keyspace.compacted());
    }
    let from = from.max(FIRST_WRITE);
    if from < keyspace.first_change() && from <= keyspace.revision() {
        return History::Evicted;
    }
    let changes = keyspace.changes(from).take(STEP_REVISIONS);
    History::Changes(changes.cloned().collect())
}

//! Brings a lagging watcher up to date, one bounded step at a time.
//!
//! The watcher's next revisions come from the first of these sources that has them:
//!
//! 1. The replica's history.
//! 2. The [`Backfill`], which holds older revisions. It is fetched once, from another gateway of the region or from
//!    the home, when many watchers need the same revisions.
//! 3. A *remote watch*: a watch of the watcher's own range at the home, which ends as soon as it reaches the
//!    revisions that are in memory.
//!
//! Remote watches cost memory here and work at the home, so they are limited per client and per gateway. They never
//! deliver a revision that the replica has not applied, because only a rollback of the replica cancels the watchers
//! that have seen a lost revision.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::StreamExt;
use meridian_home::{CallError, Home, RangeChanges, WatchError};
use meridian_keyspace::{Change, KeyRange, KeyScope, KeySpan, Keyspace, Revision, SharedKeyspace};
use meridian_revlog::{Epoch, Log};
use meridian_runtime::{
    Backoff, TaskGroup,
    limits::{self, ResponseKind},
};
use metrics::counter;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    backfill::{self, Backfill, Segment, Step},
    delivery::{Cancellation, Delivery, DeliveryKind},
    dispatcher::{CatchUpCursor, Dispatcher},
    queue::{StreamQueue, WatcherHandle},
};
use crate::{metrics::HISTORY_READS, replica::Replica};

/// Revisions examined in one step. Cloning their `Arc`s holds the replica's lock for about 20 µs.
const STEP_REVISIONS: usize = 1000;

/// Bytes of changes delivered in one step. A larger revision is still delivered completely.
const STEP_BYTES: usize = 512 << 10;

/// Events examined in one step. A larger revision is still examined completely.
const STEP_EVENTS: usize = 8192;

/// Keys and versions of a watcher's range that one step looks up, before it reads all changes instead.
const STEP_VISITS: usize = 4096;

/// How long a watcher that needs older history waits for others to share a read with.
const GATHER_DELAY: Duration = Duration::from_millis(50);

/// How long a watcher waits for the backfill, before it reads its own range from the home.
const BACKFILL_TIMEOUT: Duration = Duration::from_secs(5);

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
    log: Arc<dyn Log>,
    tasks: TaskGroup,
    remote_permits: Semaphore,
    /// One backfill for each key prefix that this node may read.
    backfills: Vec<Arc<Backfill>>,
}

enum History {
    Available(Step),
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
    /// `backfill_bytes` limits the memory for history from before the replica's.
    pub(crate) fn new(
        replica: Arc<Replica>,
        home: Arc<dyn Home>,
        log: Arc<dyn Log>,
        scope: &KeyScope,
        backfill_bytes: usize,
        tasks: TaskGroup,
    ) -> Self {
        let bytes = backfill_bytes / scope.spans().count().max(1);
        let backfill = |span: KeySpan<'_>| Arc::new(Backfill::new(span.to_owned(), bytes));
        Self {
            backfills: scope.spans().map(backfill).collect(),
            dispatcher: Mutex::default(),
            streams: AtomicU64::new(0),
            replica,
            home,
            log,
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
        match self.history(&keyspace, &cursor) {
            History::Available(step) => return self.select_events(cursor, step),
            History::Compacted(at) => {
                queue.schedule_cancel(cursor.id, handle, Cancellation::Compacted(at))
            }
            History::Evicted => self.start_remote(Arc::clone(queue), cursor),
        }
        None
    }

    /// Returns the oldest revision in any backfill.
    pub(crate) fn oldest_backfilled(&self) -> Option<Revision> {
        self.backfills
            .iter()
            .filter_map(|backfill| backfill.first())
            .min()
    }

    fn backfill(&self, cursor: &CatchUpCursor) -> Option<&Arc<Backfill>> {
        let start = cursor.spec.range.span().start;
        self.backfills
            .iter()
            .find(|backfill| backfill.range.contains(start))
    }

    /// Returns the watcher's next changes, as far as they are in memory.
    fn history(&self, keyspace: &SharedKeyspace, cursor: &CatchUpCursor) -> History {
        let span = cursor.spec.range.span();
        let local = keyspace.read(|keyspace| read_history(keyspace, span, cursor.next));
        let backfilled = || {
            let next = cursor.next.max(FIRST_WRITE);
            let rollbacks = self.replica.rollbacks.load(SeqCst);
            let segment = self.backfill(cursor)?.segment(rollbacks, next)?;
            segment.step(span, next, STEP_VISITS, STEP_REVISIONS)
        };
        match local {
            History::Evicted => backfilled().map_or(History::Evicted, History::Available),
            History::Available(_) | History::Compacted(_) => local,
        }
    }

    fn select_events(&self, mut cursor: CatchUpCursor, step: Step) -> Option<Delivery> {
        let mut changes = SmallVec::new();
        let mut bytes = 0;
        let mut last = None;
        let mut events = 0;
        cursor.next = cursor.next.max(step.through.next());
        for change in step.changes {
            if bytes >= STEP_BYTES || events >= STEP_EVENTS {
                cursor.next = change.revision;
                break;
            }
            events += change.events.len();
            if cursor.spec.matches_any(&change) {
                bytes += change.bytes();
                last = Some(change.revision);
                changes.push(change);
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
        let watches = Arc::clone(self);
        let stop = self.tasks.token();
        self.tasks.spawn("remote-watch", async move {
            let _waiting = watches
                .backfill(&cursor)
                .map(|backfill| backfill.wait_for(cursor.next.max(FIRST_WRITE)));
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
            let result = match self.read_shared(&cursor).await {
                Ok(true) => Ok(RemoteEnd::ResumeLocally),
                Ok(false) => self.read_remote(queue, &mut cursor).await,
                Err(error) => Err(error),
            };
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

    /// Extends the backfill to the watcher's next revision, if enough watchers need it. Returns whether the watcher
    /// can continue from memory.
    async fn read_shared(&self, cursor: &CatchUpCursor) -> Result<bool, WatchError> {
        let Some(backfill) = self.backfill(cursor) else {
            return Ok(false);
        };
        let is_in_memory = || {
            let history = self
                .replica
                .keyspace()
                .map(|keyspace| self.history(&keyspace, cursor));
            matches!(history, Some(History::Available(_) | History::Compacted(_)))
        };
        if !is_in_memory() {
            sleep(GATHER_DELAY).await;
        }
        let deadline = Instant::now() + BACKFILL_TIMEOUT;
        while !is_in_memory() {
            let Ok(_fetching) = timeout_at(deadline, backfill.fetching.lock()).await else {
                break;
            };
            let rollbacks = self.replica.rollbacks.load(SeqCst);
            let Some(keyspace) = self.replica.keyspace() else {
                break;
            };
            let local = keyspace.read(Keyspace::first_change);
            let compacted = keyspace.read(Keyspace::compacted);
            let plan = backfill.plan(rollbacks, cursor.next.max(FIRST_WRITE), compacted, local);
            let Some(plan) = plan else {
                break;
            };
            // Another watcher may have fetched the revisions while this watcher waited for the lock.
            if is_in_memory() {
                break;
            }
            let copying = timeout_at(deadline, self.copy_nearby(backfill, plan.nearby));
            if let Ok(Some(segment)) = copying.await {
                self.keep(backfill, rollbacks, segment);
                continue;
            }
            let Some(revisions) = plan.from_home else {
                break;
            };
            if !fits(0) {
                break;
            }
            let mut segment = backfill.new_segment(revisions);
            match self.fill(backfill, &mut segment).await {
                Ok(()) => self.keep(backfill, rollbacks, segment),
                Err(WatchError::Compacted { compacted })
                    if compacted > *segment.revisions.start()
                        && rollbacks == self.replica.rollbacks.load(SeqCst) =>
                {
                    // Compacting the replica cancels all watchers of older revisions, without a read at the home for each.
                    self.replica.compact(compacted);
                }
                Err(WatchError::Compacted { .. }) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(is_in_memory())
    }

    /// Copies the newest part of `revisions` from another gateway of the region, as far back as that gateway has them.
    async fn copy_nearby(
        &self,
        backfill: &Backfill,
        revisions: RangeInclusive<Revision>,
    ) -> Option<Segment> {
        let epoch = Epoch::new(self.replica.state_epoch.load(SeqCst));
        let last = *revisions.end();
        let fetch = |revisions| self.log.nearby_history(&backfill.range, revisions, epoch);
        let mut part = fetch(revisions).await?;
        let mut segment = backfill.new_segment(*part.revisions.start()..=last);
        loop {
            let next = part.revisions.end().next();
            if !part.changes.into_iter().all(|change| segment.push(change)) || next > last {
                return Some(segment);
            }
            part = fetch(next..=last)
                .await
                .filter(|part| *part.revisions.start() == next)?;
        }
    }

    async fn fill(&self, backfill: &Backfill, segment: &mut Segment) -> Result<(), WatchError> {
        let (first, last) = segment.revisions.clone().into_inner();
        let mut batches = self.watch_at_home(backfill.range.clone(), first).await?;
        while let Ok(batch) = limits::meter_upstream(ResponseKind::Range, batches.next()).await {
            let batch = batch.ok_or_else(CallError::connection_lost)??;
            let mut changes = batch
                .changes
                .into_iter()
                .take_while(|change| change.revision <= last);
            if !changes.all(|change| segment.push(change)) || batch.complete_to >= last {
                return Ok(());
            }
        }
        segment.give_up();
        Ok(())
    }

    async fn watch_at_home(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        counter!(HISTORY_READS).increment(1);
        self.home.watch_range(range, from).await
    }

    fn keep(&self, backfill: &Arc<Backfill>, rollbacks: u64, segment: Segment) {
        let first = *segment.revisions.start();
        backfill.insert(rollbacks, segment);
        let backfill = Arc::clone(backfill);
        let stop = self.tasks.token();
        self.tasks.spawn("backfill", async move {
            stop.run_until_cancelled(sleep(backfill::LIFETIME)).await;
            backfill.remove(first);
        });
    }

    /// Queues changes from the home. `cursor.next` is always the first revision that is not queued.
    async fn read_remote(
        &self,
        queue: &StreamQueue,
        cursor: &mut CatchUpCursor,
    ) -> Result<RemoteEnd, WatchError> {
        if !fits(0) {
            return Ok(RemoteEnd::OverLimit);
        }
        let range = cursor.spec.range.clone();
        let mut batches = self.watch_at_home(range, cursor.next).await?;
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

/// Whether the client may have a stream from the home, with a batch of this size.
fn fits(bytes: usize) -> bool {
    limits::reserve_response(STREAM_BYTES + bytes, ResponseKind::Range).is_ok()
}

fn read_history(keyspace: &Keyspace, span: KeySpan<'_>, from: Revision) -> History {
    if from < keyspace.compacted() {
        return History::Compacted(keyspace.compacted());
    }
    let from = from.max(FIRST_WRITE);
    if from < keyspace.first_change() && from <= keyspace.revision() {
        return History::Evicted;
    }
    // Looking up the keys of the range is cheaper if the range is small, and scanning the changes is cheaper if they
    // are few. So the lookup gives up after as many visits as the scan would need.
    let unread = usize::try_from(keyspace.revision().get() - from.get()).unwrap_or(0);
    let changes = match keyspace.revisions_in(span, from, STEP_VISITS.min(unread)) {
        Some(revisions) => {
            let changes = revisions.iter().filter_map(|at| keyspace.change(*at));
            changes.take(STEP_REVISIONS).cloned().collect()
        }
        None => keyspace
            .changes(from)
            .take(STEP_REVISIONS)
            .cloned()
            .collect(),
    };
    History::Available(Step::of(changes, STEP_REVISIONS, keyspace.revision()))
}

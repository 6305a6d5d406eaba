//! Watches from a revision older than local history: served by the home until they reach it.
//!
//! Invariant: the watcher is handed back at the first revision that the home has not delivered
//! completely, so there is neither a gap nor a duplicate.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use meridian_home::{CallError, Outcome, WatchError, RangeProgress};
use meridian_keyspace::{Change, Revision};
use meridian_runtime::{
    Backoff,
    limits::{self, ResponseKind},
};
use tonic::Code;

use super::{
    Cancellation, Watches,
    hub::{Backlog, LogGeneration, OfferResult, Handle},
    stream::StreamQueue,
};

/// Backoff between attempts to reach the home.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// How long a client that reads nothing may hold one of the places for old watches. It gets one
/// again when it has read what is queued. Tests have less time.
const QUEUE_FULL_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 5000 });

/// Memory of a stream from the home before its first batch: its receive window and buffers.
const STREAM_BYTES: usize = 4 << 20;

/// How often a batch that does not fit the oversize slot is fetched before the watch is cancelled.
const OVERSIZE_ATTEMPTS_MAX: u32 = 3;

/// Why an attempt ended without an error.
enum Paused {
    /// Local history has what follows, or the client does not read.
    HandBack,
    /// The watcher is gone.
    Gone,
    /// The client's limit has no room for another stream now.
    OverLimit,
    /// The next batch of history does not fit the client's limit.
    TooLarge,
}

/// Lets the home serve a watcher from `arrears.next` on, until local history can.
pub(super) fn hand_over(
    watches: &Watches,
    queue: &Arc<StreamQueue>,
    handle: Handle,
    backlog: Backlog,
) {
    let Some(removed) = watches.hub().mark_remote(handle) else {
        return;
    };
    let (watches, queue) = (watches.clone(), Arc::clone(queue));
    let tasks = watches.engine().tasks.clone();
    tasks.spawn("old-watch", async move {
        let stop = watches.engine().tasks.token();
        // Boxed on first use: most of these tasks only wait for their turn.
        let serving = async { Box::pin(serve(&watches, &queue, handle, backlog)).await };
        tokio::select! {
            () = stop.cancelled() => {}
            () = removed.cancelled() => {}
            () = limits::run_history_read(queue.account(), serving) => {}
        }
    });
}

async fn serve(watches: &Watches, queue: &Arc<StreamQueue>, handle: Handle, mut backlog: Backlog) {
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    let mut permit = watches.upstream_permit().await;
    let mut oversize_attempts = 0;
    loop {
        let began_at = backlog.next;
        let outcome = attempt(watches, queue, handle, &mut backlog).await;
        if backlog.next > began_at {
            backoff.reset();
            oversize_attempts = 0;
        }
        match outcome {
            Ok(Paused::HandBack) => {
                watches
                    .hub()
                    .advance(handle, backlog.generation, backlog.next, None);
                return;
            }
            Ok(Paused::Gone) => return,
            Ok(Paused::TooLarge) if oversize_attempts == OVERSIZE_ATTEMPTS_MAX => {
                let text = "meridian: the history of this watch does not fit \
                            gateway.limits.response_bytes; raise it or watch from a later revision";
                queue.cancel(backlog.id, handle, Cancellation::Failed(text.to_owned()));
                return;
            }
            Ok(paused @ (Paused::OverLimit | Paused::TooLarge)) => {
                // Other clients can use the permit meanwhile.
                drop(permit);
                backoff.pause().await;
                if limits::wait_for_oversize_slot().await && matches!(paused, Paused::TooLarge) {
                    oversize_attempts += 1;
                }
                permit = watches.upstream_permit().await;
            }
            Err(WatchError::Compacted { compacted }) => {
                queue.cancel(backlog.id, handle, Cancellation::Compacted(compacted));
                return;
            }
            Err(WatchError::Call(error)) if error.is_auth_required() => {
                let text = format!(
                    "meridian: this gateway may not read older revisions from the home ({}); \
                     set home.user to a user with the role root",
                    error.message
                );
                queue.cancel(backlog.id, handle, Cancellation::Failed(text));
                return;
            }
            Err(WatchError::Call(error)) => {
                tracing::debug!(error = %error, "an old watch waits for the home");
                backoff.pause().await;
            }
        }
    }
}

/// Follows the home until local history has the next revision.
async fn attempt(
    watches: &Watches,
    queue: &StreamQueue,
    handle: Handle,
    backlog: &mut Backlog,
) -> Result<Paused, WatchError> {
    let fits =
        |bytes: usize| limits::reserve_response(STREAM_BYTES + bytes, ResponseKind::Range).is_ok();
    if !fits(0) {
        return Ok(Paused::OverLimit);
    }
    let home = watches.engine().home();
    let mut steps = home
        .watch_range(backlog.filter.range.clone(), backlog.next)
        .await?;
    loop {
        // etcd sends up to 1,000 revisions in one message, whatever their size.
        let step = match limits::meter_upstream(ResponseKind::Range, steps.next()).await {
            Ok(Some(step)) => step,
            Ok(None) => return Err(ended().into()),
            Err(_) => return Ok(Paused::TooLarge),
        };
        let RangeProgress {
            changes,
            complete_to,
        } = step?;
        if !fits(changes.iter().map(|change| change.bytes()).sum()) {
            return Ok(Paused::TooLarge);
        }
        for change in changes
            .into_iter()
            .filter(|change| backlog.filter.matches_any(change))
        {
            let change = Arc::new(change);
            match tokio::time::timeout(
                QUEUE_FULL_TIMEOUT,
                enqueue(watches, queue, handle, backlog.generation, &change),
            )
            .await
            {
                Ok(true) => backlog.next = change.revision.next(),
                Ok(false) => return Ok(Paused::Gone),
                Err(_) => return Ok(Paused::HandBack),
            }
        }
        backlog.next = backlog.next.max(complete_to.next());
        if history_has(watches, backlog.next) {
            return Ok(Paused::HandBack);
        }
    }
}

/// Queues a change as soon as there is room for it; false if the watcher is gone. Cancel-safe.
async fn enqueue(
    watches: &Watches,
    queue: &StreamQueue,
    handle: Handle,
    generation: LogGeneration,
    change: &Arc<Change>,
) -> bool {
    let bytes = change.bytes();
    loop {
        let space = queue.space();
        match watches.hub().offer(handle, generation, change, bytes) {
            OfferResult::Queued => return true,
            OfferResult::Removed => return false,
            OfferResult::Full => space.await,
        }
    }
}

fn ended() -> CallError {
    CallError::new(
        Code::Unavailable,
        "the home ended an old watch",
        Outcome::Rejected,
    )
}

fn history_has(watches: &Watches, next: Revision) -> bool {
    watches
        .engine()
        .replica
        .load_full()
        .is_some_and(|replica| replica.read(|keyspace| keyspace.first_change() <= next))
}

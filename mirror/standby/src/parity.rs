//! Parity mode: each revision of the home becomes the same revision on the standby (decision 0008).
//!
//! etcd gives every write the next revision number. So the numbers match only if the mirror applies each revision exactly once, in
//! order, as one transaction, and nothing else writes to the standby. To ensure that, each transaction has conditions that hold
//! only in the state after the previous revision ([`guard`]). A duplicate, late or reordered transaction therefore changes nothing.
//!
//! The mirror runs in *sessions*. A session:
//!
//! 1. checks that the standby is a copy of the home (`start`),
//! 2. reads the log from the standby's next revision (`prefetch`),
//! 3. turns each revision into a transaction (`plan`, and `shrink` for a large revision),
//! 4. sends the transactions, and confirms what the standby has applied (`replay`).
//!
//! After any failure that a session cannot resolve, a new session starts with the check. If another client has written to the
//! standby, the standby has *diverged*, and the mirror writes nothing until it is rebuilt.

pub(crate) mod guard;
pub(crate) mod plan;
mod prefetch;
mod replay;
mod shrink;
mod start;

use std::convert::Infallible;

pub(crate) use replay::Context;
use tokio::time::{Instant, sleep};

use self::{
    prefetch::Prefetcher,
    replay::Replay,
    start::{Stop, check_standby},
};
use crate::{
    leases::hold::is_promoted,
    retry::{Retry, with_retries},
    status::tracker::{OPERATOR_POLL_INTERVAL, State},
};

/// Replays the log, and restarts after failures, until `context.drain` is cancelled.
pub(crate) async fn run(context: Context) {
    let tracker = &context.tracker;
    let leases = &context.leases;
    let mut backoff = Retry::OUTAGE.backoff();
    while !context.drain.is_cancelled() {
        let started = Instant::now();
        let Err(mut stop) = session(&context).await;
        // A promotion, which makes the standby an ordinary cluster, writes to it. That looks like divergence, but needs another
        // message.
        if matches!(stop, Stop::Diverged(_) | Stop::NeedsBootstrap(_)) {
            let check = with_retries(|| is_promoted(&context.standby.cluster, None));
            if let Ok(Ok(true)) = context.unless_draining(check).await {
                leases.mark_diverged();
                stop = Stop::promoted();
            }
        }
        let mut delay = OPERATOR_POLL_INTERVAL;
        match stop {
            Stop::Drained => return,
            Stop::SameCluster(reason) => {
                leases.release_all();
                tracker.set_state(State::NeedsBootstrap, reason);
            }
            // Stay `Diverged`, even during an outage, until the standby passes the checks in `session`.
            _ if tracker.status().state == State::Diverged => {}
            Stop::Unavailable(reason) => {
                if started.elapsed() > OPERATOR_POLL_INTERVAL {
                    backoff.reset();
                }
                delay = backoff.next();
                tracker.set_state(State::Waiting, reason);
            }
            Stop::Diverged(reason) => {
                leases.mark_diverged();
                let advice = "If clients use that cluster, stop this mirror, which still renews its \
                 leases there";
                tracker.set_state(State::Diverged, format!("{reason}. {advice}"));
            }
            Stop::Blocked(reason) => tracker.set_state(State::Blocked, reason),
            Stop::NeedsBootstrap(reason) => tracker.set_state(State::NeedsBootstrap, reason),
            Stop::TooFarBehind(reason) => tracker.set_too_far_behind(reason),
        }
        let _ = context.unless_draining(sleep(delay)).await;
    }
}

async fn session(context: &Context) -> Result<Infallible, Stop> {
    let source = &context.source;
    let tracker = &context.tracker;
    let check = check_standby(source, &context.standby);
    let state = context.unless_draining(check).await??;
    if context.leases.was_promoted() {
        return Err(Stop::promoted());
    }
    if tracker.status().state == State::Diverged {
        tracker.set_state(State::Starting, "");
    }
    tracker.set_standby_id(state.cluster_id);
    context.leases.mark_checked();
    let record = state
        .topology
        .as_ref()
        .and_then(|record| source.trust.read_key(record));
    let epoch = record.map(|record| record.epoch()).unwrap_or_default();
    tracker.set_standby_position(Some(epoch), state.revision, state.revision);
    let tasks = context.tasks.child("session");
    let open = Prefetcher::open(source, state.revision.next(), tracker.clone(), &tasks);
    let prefetcher = context.unless_draining(open).await??;
    Replay::new(context, state, prefetcher).await.run().await
}

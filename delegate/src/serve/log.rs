//! One subscription to the log.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_keyspace::{Fingerprint, KeyScope, Revision, SharedKeyspace};
use meridian_revlog::{BatchError, Epoch, LogError, GroupId, Position, SeekError};
use tokio::{sync::watch, time::timeout};

use super::{
    CATCH_UP_TIMEOUT, Gate, REQUEST_TIMEOUT, LogServer, Subscription, chase::Chase, history::History,
    redact::Redactor,
};
use crate::{
    link::{
        RecvStream, SendStream, StreamError,
        wire::{LogReply, Rejection, Subscribe, Subscribed, Why},
    },
    machine::Term,
    metrics,
    relay::{Generation, CursorError, ClusterId, ReadCursor},
    replica,
};

/// Coded bytes handed to the transport at a time; it holds the next of them while the first are on
/// their way, so this is also what a batch that arrives now may wait behind, beyond flow control.
const STEP_BYTES: usize = 256 << 10;

/// How long the home may take to open its history: less than a subscriber waits for the answer (3 s).
const HISTORY_TIMEOUT: Duration = Duration::from_millis(2500);

/// Why a subscription ended here.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SubscriptionError {
    /// The stream or its link.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// It was told to go elsewhere.
    #[error("refused: {0:?}")]
    Refused(Why),
    /// The subscriber's assignment is no longer held here.
    #[error("this node is not the region's delegate any more")]
    GateClosed,
    /// What it needs next is gone.
    #[error("the reader has fallen behind all history: {0}")]
    Lost(LogError),
    /// What it needs next is not of the log that it was accepted for.
    #[error("the log here has begun anew")]
    Reset,
    /// A batch could not be decoded for a restricted subscriber.
    #[error(transparent)]
    Corrupt(#[from] BatchError),
}

/// What is asked for.
struct Request {
    from: Revision,
    have: Option<(GroupId, u32)>,
    term: Term,
    /// What was judged; another is judged anew.
    generation: Generation,
}

/// Serves one subscription until either side ends it. Only keys in `scope` are sent.
pub(crate) async fn log(
    server: &LogServer,
    mut send: SendStream,
    mut recv: RecvStream,
    distance: &'static str,
    scope: &KeyScope,
) -> Result<(), SubscriptionError> {
    let mut subscribe: Subscribe = recv.message_within(REQUEST_TIMEOUT).await?;
    if scope.is_restricted() {
        // The redactor has to decode from the start of a compression group.
        subscribe.have = None;
        // The reply would confirm a guess about a key that the subscriber may not read.
        subscribe
            .last_write
            .take_if(|write| !scope.contains(&write.key));
    }
    let admitted = tokio::select! {
        admitted = admit(server, &subscribe) => admitted,
        stopped = send.stopped() => return Err(SubscriptionError::Stream(stopped)),
    };
    let request = match admitted {
        Ok(request) => request,
        Err(rejection) => {
            let reason = rejection.why();
            metrics::subscription_refused(reason.as_str_name());
            send.message(&LogReply::refused(rejection)).await?;
            send.finish();
            return Err(SubscriptionError::Refused(reason));
        }
    };
    let _open = Subscription::opened(&server.served, distance, subscribe.bypass);
    send.message(&LogReply::subscribed(subscribed(server)))
        .await?;
    let mut gate = server.gate.clone();
    let stopped = send.stopped();
    let ended = tokio::select! {
        ended = deliver(server, &mut send, &request, scope) => ended,
        stopped = stopped => Err(SubscriptionError::Stream(stopped)),
        () = gate_closed(&mut gate, request.term) => Err(SubscriptionError::GateClosed),
    };
    if let Err(SubscriptionError::Lost(_) | SubscriptionError::Reset) = &ended {
        // What was sent is whole, and is to arrive: the reader comes again for what is behind it.
        send.finish();
    }
    ended
}

/// Waits until whoever holds `term` may not be served any more.
async fn gate_closed(gate: &mut watch::Receiver<Gate>, term: Term) {
    if gate.wait_for(|gate| !gate.admits(term)).await.is_err() {
        // Nobody is left who could shut it: a hub's stays open.
        std::future::pending().await
    }
}

/// Whether it can be served from here.
async fn admit(server: &LogServer, subscribe: &Subscribe) -> Result<Request, Rejection> {
    let relay = &server.relay;
    let mut request = Request {
        from: Revision::new(subscribe.from),
        have: subscribe
            .have
            .map(|have| (GroupId::new(have.group), have.batches)),
        term: Term::new(subscribe.term),
        generation: relay.generation(),
    };
    let gate: Gate = *server.gate.borrow();
    if !gate.admits(request.term) {
        return Err(Rejection::new(Why::NotServing));
    }
    if request.from <= Revision::ZERO {
        // No revision at all: to a home it would mean "from now on".
        return Err(Rejection::compacted(Revision::ZERO));
    }
    let mut changes = relay.changes();
    let arrives = async {
        loop {
            let ahead = matches!(
                relay.seek(request.from, request.have),
                Err(SeekError::Ahead { .. } | SeekError::Unpositioned)
            );
            if !ahead || changes.changed().await.is_err() {
                return;
            }
        }
    };
    let behind = timeout(CATCH_UP_TIMEOUT, arrives).await.is_err();
    request.generation = relay.generation();
    if !relay.cluster_id().matches(ClusterId(subscribe.cluster_id)) {
        return Err(Rejection::new(Why::OtherCluster));
    }
    if let Some(at) = relay.at() {
        let position = Position {
            epoch: Epoch::new(subscribe.epoch),
            revision: request.from.previous(),
        };
        // The older log is ours: the subscriber's is to stay as it is.
        if position.epoch > at.epoch {
            return Err(Rejection::new(Why::Behind));
        }
        if relay.divergence(position, at.epoch).is_some() {
            return Err(Rejection::of_epoch(at.epoch));
        }
    }
    if behind {
        return Err(Rejection::new(Why::Behind));
    }
    // A subscriber that continues a group coded here has this history.
    if relay.resume(request.from, request.have).is_none() {
        check_history(server, subscribe).await?;
    }
    if let Err(SeekError::Before { first }) = relay.seek(request.from, request.have) {
        // Whether the history before the window reaches back so far is found out now, so that the
        // subscriber hears it as a refusal.
        let mut history = History::new(server, request.from);
        match timeout(HISTORY_TIMEOUT, history.next()).await {
            Ok(Ok(_)) => {}
            Ok(Err(LogError::Compacted { compacted })) => {
                return Err(Rejection::compacted(compacted.max(first.previous())));
            }
            Ok(Err(
                LogError::Diverged { .. } | LogError::Denied(_) | LogError::Unavailable(_),
            ))
            | Err(_) => {
                return Err(Rejection::new(Why::Behind));
            }
        }
    }
    Ok(request)
}

/// Refuses a subscriber whose latest write is not in this log, as after a restore of the home.
async fn check_history(server: &LogServer, subscribe: &Subscribe) -> Result<(), Rejection> {
    let epoch = server.relay.epoch();
    let write = subscribe.last_write.clone().map(Fingerprint::from);
    // Logs of different epochs are compared by the topology record.
    let Some(write) = write.filter(|_| subscribe.epoch == epoch.get()) else {
        return Ok(());
    };
    let replica = server.replica.of_epoch(epoch);
    let local = replica.and_then(|replica| replica.read(|keyspace| write.is_in(keyspace)));
    let is_lost = match (local, &server.home) {
        (Some(true), _) | (None, None) => false,
        // Either side may be the outdated one. The subscriber turns to a hub, which can decide.
        (Some(false), None) => return Err(Rejection::new(Why::Behind)),
        (Some(false), Some(_)) => true,
        (None, Some(home)) => match timeout(HISTORY_TIMEOUT, home.has_lost(&write)).await {
            Ok(Ok(is_lost)) => is_lost,
            Ok(Err(_)) | Err(_) => return Err(Rejection::new(Why::Behind)),
        },
    };
    match is_lost {
        true => Err(Rejection::new(Why::OtherCluster)),
        false => Ok(()),
    }
}

fn subscribed(server: &LogServer) -> Subscribed {
    let position = server.relay.stats();
    Subscribed {
        cluster_id: server.relay.cluster_id().0,
        epoch: server.relay.epoch().get(),
        head: position.at.map_or(0, |at| at.revision.get()),
    }
}

/// Where the next batches come from.
enum Tier<'s> {
    Window(ReadCursor),
    /// The window's end, by a reader that can begin to decode only where a group begins.
    Join(ReadCursor),
    History(Chase<'s>),
}

/// Sends the log from what is wanted on; ends only with an error.
async fn deliver(
    server: &LogServer,
    send: &mut SendStream,
    request: &Request,
    scope: &KeyScope,
) -> Result<(), SubscriptionError> {
    let relay = &server.relay;
    let mut changes = relay.changes();
    let mut next = request.from;
    let mut tier = choose_tier(server, request, next, request.have)?;
    let mut batches = Vec::new();
    let mut redactor =
        (scope.is_restricted()).then(|| Redactor::new(scope.clone(), next, server.encoder()));
    loop {
        changes.mark_unchanged();
        match &mut tier {
            Tier::Window(cursor) | Tier::Join(cursor) => {
                match relay.read(cursor, STEP_BYTES, &mut batches) {
                    Ok(()) if batches.is_empty() => {
                        if changes.changed().await.is_err() {
                            return Ok(());
                        }
                        continue;
                    }
                    Ok(()) => {}
                    Err(CursorError::Evicted) => {
                        tier = self::choose_tier(server, request, next, None)?;
                        continue;
                    }
                    Err(CursorError::Reset) => return Err(SubscriptionError::Reset),
                }
            }
            Tier::History(history) => {
                batches = history.next(&mut changes).await.map_err(SubscriptionError::Lost)?;
            }
        }
        if relay.generation() != request.generation {
            return Err(SubscriptionError::Reset);
        }
        if let Tier::Join(joined) = &tier {
            let begins = batches.first().is_some_and(|first| first.start().is_some());
            let joined = joined.clone();
            if !begins {
                // It was being coded while the wish was made: send the group from its start.
                batches.clear();
                tier = from_group_start(server, request, next, None)?;
                continue;
            }
            tier = Tier::Window(joined);
        }
        if let Some(last) = batches.last() {
            next = next.max(last.last().next());
        }
        if let Some(redactor) = &mut redactor {
            let redacted = batches
                .iter()
                .filter_map(|batch| redactor.redact(batch).transpose());
            batches = redacted.collect::<Result<_, _>>()?;
        }
        let mut chunks: Vec<Bytes> = batches
            .drain(..)
            .map(|batch| batch.frame().clone())
            .collect();
        send.chunks(&mut chunks).await?;
        if let Tier::History(history) = &mut tier {
            if let Some(cursor) = enter_window(server, request, next) {
                tier = cursor?;
            } else if history.should_give_up(next) {
                tier = from_group_start(server, request, next, None)?;
            }
        }
    }
}

/// Where a reader that holds all before `due`, and of no group here, goes on; history if nothing
/// else.
fn choose_tier<'s>(
    server: &'s LogServer,
    request: &Request,
    next: Revision,
    have: Option<(GroupId, u32)>,
) -> Result<Tier<'s>, SubscriptionError> {
    let relay = &server.relay;
    if let Some(cursor) = relay.resume(next, have)
        && cursor.generation() == request.generation
    {
        return Ok(Tier::Window(cursor));
    }
    if let Some(cursor) = enter_window(server, request, next) {
        return cursor;
    }
    // A group that is under way may be megabytes, which a bad way carries in minutes. What is
    // missing from it to its end is coded anew for this reader, from where it stands.
    let reaches = |replica: &Arc<SharedKeyspace>| replica::history(replica, next).is_some();
    match relay.at().is_some() && server.replica.replica().as_ref().is_some_and(reaches) {
        true => Ok(Tier::History(Chase::new(server, next))),
        false => from_group_start(server, request, next, have),
    }
}

/// The way from history into the window, if it is open: where the log is coded, at its very end,
/// for there a group can be made to begin; elsewhere wherever the window holds what is due.
fn enter_window<'s>(
    server: &'s LogServer,
    request: &Request,
    next: Revision,
) -> Option<Result<Tier<'s>, SubscriptionError>> {
    if server.home.is_none() {
        let holds = server.relay.seek(next, None).is_ok();
        return holds.then(|| from_group_start(server, request, next, None));
    }
    let cursor = server.relay.join(next)?;
    Some(match cursor.generation() == request.generation {
        true => Ok(Tier::Join(cursor)),
        false => Err(SubscriptionError::Reset),
    })
}

fn from_group_start<'s>(
    server: &'s LogServer,
    request: &Request,
    next: Revision,
    have: Option<(GroupId, u32)>,
) -> Result<Tier<'s>, SubscriptionError> {
    match server.relay.seek(next, have) {
        Ok(cursor) if cursor.generation() == request.generation => Ok(Tier::Window(cursor)),
        Ok(_) | Err(SeekError::Unpositioned | SeekError::Ahead { .. }) => Err(SubscriptionError::Reset),
        Err(SeekError::Before { .. }) => Ok(Tier::History(Chase::new(server, next))),
    }
}

//! Serves one log subscription, at a hub or at a region's delegate.
//!
//! 1. `admit` checks that this node may serve, and that the subscriber's log is a prefix of this node's log: the same
//!    cluster, no diverged epoch, and the subscriber's last write is in this history. Otherwise the request is rejected
//!    with a reason.
//! 2. A subscriber that is behind the relay's *window* of recent batches first gets history that is compressed for it alone.
//! 3. Once the subscriber has caught up, it gets the window's batches unchanged, at its own pace.
//!
//! These things must never happen:
//!
//! - The subscriber sees a gap, or revisions from after a reset of the relay. The subscription ends instead.
//! - A subscriber other than a hub gets an *unreleased* revision, which is a revision that clients may not see yet.
//! - A subscriber gets keys that its certificate does not allow.

use std::{convert::Infallible, sync::atomic::Ordering};

use ::metrics::counter;
use bytes::Bytes;
use meridian_keyspace::{Fingerprint, KeyScope, Revision};
use meridian_link::{FrameBuffer, NodeIdentity, NodeName, RecvStream, SendStream, StreamError};
use meridian_revlog::{Batch, DecodeError, Epoch, GroupId, LogError, Position, SeekError};
use tokio::time::timeout;

use super::{
    LogServer, REQUEST_TIMEOUT,
    history::{History, replica_history},
    redact::Redactor,
};
use crate::{
    metrics,
    relay::{ClusterId, CursorError, Generation, ReadCursor},
    timeouts::{CATCH_UP_TIMEOUT, COMPARE_TIMEOUTS, HISTORY_TIMEOUT},
    wire::{GatedChunk, LogReply, RejectReason, Rejection, SubscribeRequest, SubscriptionHead},
};

/// Compressed bytes per write.
const STEP_BYTES: usize = 256 << 10;

/// The most bytes of log in one `GatedChunk`: half the size limit of a message.
const GATED_CHUNK_BYTES: usize = 128 << 10;

/// [`SiteService::vouch`](crate::SiteService::vouch) for the subscriber's region.
type Vouch<'a> = dyn Fn(Position) -> Option<Position> + Sync + 'a;

/// Why a subscription ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SubscriptionError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("rejected: {0}")]
    Rejected(&'static str),
    #[error("this node no longer serves the log")]
    NotServing,
    #[error("the subscriber's next revision is unavailable: {0}")]
    HistoryUnavailable(#[from] LogError),
    #[error("the log was reset")]
    Reset,
    #[error(transparent)]
    Corrupt(#[from] DecodeError),
}

/// Serves a subscription until either side ends it. Only keys in the peer's scope are sent.
pub(crate) async fn serve_log(
    server: &LogServer,
    mut send: SendStream,
    mut recv: RecvStream,
    distance: &'static str,
    peer: &NodeIdentity,
    vouch: &Vouch<'_>,
) -> Result<Infallible, SubscriptionError> {
    let scope = &peer.scope;
    let mut request: SubscribeRequest = recv.message_within(REQUEST_TIMEOUT).await?;
    if scope.is_restricted() {
        // The redactor has to decode from the start of a compression group.
        request.have = None;
        // Ignore a `last_write` outside the scope. Otherwise the subscriber could use the reply to test guesses
        // about a key that it may not read.
        request
            .last_write
            .take_if(|write| !scope.contains(&write.key));
    }
    let admitted = tokio::select! {
        admitted = admit(server, &request) => admitted,
        error = send.stopped() => return Err(error.into()),
    };
    let Admission {
        generation,
        history,
    } = match admitted {
        Ok(admission) => admission,
        Err(rejection) => {
            let reason = rejection.reason().as_str_name();
            counter!(metrics::SUBSCRIPTIONS_REJECTED, "reason" => reason).increment(1);
            send.finish_with(&LogReply::new(Err(rejection))).await?;
            return Err(SubscriptionError::Rejected(reason));
        }
    };
    let mut subscriber = Subscriber::new(server, &peer.name, &request, generation, distance);
    if request.accepts_unreleased && peer.is_hub {
        subscriber.site = Some(&peer.name.region);
    }
    subscriber.is_gated = subscriber.needs_gate();
    // Only a delegate in a hub's process can release revisions before the home does. So only its subscribers need chunks,
    // which carry the id of the log's history.
    subscriber.is_chunked =
        subscriber.is_gated || request.accepts_chunks && server.own_hub.is_some();
    subscriber.vouch = request.received.map(|received| (vouch, received.into()));
    let accepted = SubscriptionHead {
        cluster_id: server.relay.cluster_id().0,
        epoch: server.relay.epoch().get(),
        head: server.relay.revision().get(),
        is_gated: subscriber.is_gated,
        is_chunked: subscriber.is_chunked,
    };
    send.message(&LogReply::new(Ok(accepted))).await?;
    let stopped = send.stopped();
    let error = tokio::select! {
        Err(error) = subscriber.deliver(&mut send, history, group_of(&request), scope) => error,
        error = stopped => error.into(),
        () = server.log_access.wait_until(request.term, false) => SubscriptionError::NotServing,
    };
    if let SubscriptionError::HistoryUnavailable(LogError::Compacted { .. }) = error {
        *server.compacted.lock() = Some((generation, subscriber.next));
    }
    if let SubscriptionError::HistoryUnavailable(_) | SubscriptionError::Reset = error {
        // Finish the stream. The batches sent so far are valid, and a reset could discard them.
        send.finish();
    }
    Err(error)
}

fn group_of(request: &SubscribeRequest) -> Option<(GroupId, u32)> {
    let have = request.have?;
    Some((GroupId::new(have.group), have.batches))
}

/// The result of a successful [`admit`].
struct Admission<'s> {
    /// The relay generation that was checked.
    generation: Generation,
    /// Where the subscriber starts, if that is before the window.
    history: Option<History<'s>>,
}

/// Checks that the subscriber's log is a prefix of this node's log.
///
/// Every wait in this function must be a part of [`SUBSCRIBE_TIMEOUT`](crate::timeouts::SUBSCRIBE_TIMEOUT), or the
/// subscriber would give up too early.
async fn admit<'s>(
    server: &'s LogServer,
    request: &SubscribeRequest,
) -> Result<Admission<'s>, Rejection> {
    let relay = &server.relay;
    let from = Revision::new(request.from);
    let have = group_of(request);
    // Wait briefly at a hub. A new hub already accepts nodes while it still compares its history with the standbys', and
    // serves its log only afterwards.
    if server.home.is_some() {
        let _ = timeout(
            CATCH_UP_TIMEOUT,
            server.log_access.wait_until(request.term, true),
        )
        .await;
    }
    if !server.log_access.admits(request.term) {
        return Err(RejectReason::NotServing.into());
    }
    if from <= Revision::ZERO {
        // Reject revision zero, which etcd would interpret as "from now on".
        return Err(RejectReason::Compacted.into());
    }
    let epoch = Epoch::new(request.epoch);
    let revision = from.previous();
    let caught_up = server.catches_up_to(revision).await;
    let generation = relay.generation();
    if !relay.cluster_id().matches(ClusterId(request.cluster_id)) {
        return Err(RejectReason::OtherCluster.into());
    }
    // If the subscriber's epoch is newer than ours, reply `Behind`, so that it does not discard its log.
    let at = relay.at().filter(|at| at.epoch >= epoch);
    let current = at.ok_or(RejectReason::Behind)?.epoch;
    if relay
        .divergence(Position { epoch, revision }, current)
        .is_some()
    {
        return Err(Rejection {
            epoch: current.get(),
            ..RejectReason::OtherEpoch.into()
        });
    }
    if !caught_up {
        return Err(RejectReason::Behind.into());
    }
    // Check that our history contains the subscriber's last write. Skip this if its epoch differs, because the
    // divergence check above covers that case. Also skip it if the subscriber continues one of our compression
    // groups, which proves a common history.
    if let Some(write) = &request.last_write
        && epoch == current
        && relay.resume(from, have).is_none()
    {
        check_history(server, epoch, &write.clone().into()).await?;
    }
    let Err(SeekError::Before { first }) = relay.seek(from, have) else {
        return Ok(Admission {
            generation,
            history: None,
        });
    };
    let compacted_at = |compacted: Revision| Rejection {
        compacted: compacted.max(first.previous()).get(),
        ..RejectReason::Compacted.into()
    };
    let known = *server.compacted.lock();
    if let Some((_, compacted)) = known.filter(|known| known.0 == generation && from <= known.1) {
        return Err(compacted_at(compacted));
    }
    // The window starts after `from`. Try to read the history now, while a rejection can still be sent.
    let mut history = History::new(server, from);
    match timeout(HISTORY_TIMEOUT, history.prefetch()).await {
        Ok(Err(LogError::Compacted { compacted })) => Err(compacted_at(compacted)),
        Ok(Err(_)) => Err(RejectReason::Behind.into()),
        // Accept the subscriber even after a timeout. If etcd is slow, it would be just as slow for the subscriber's next attempt.
        Ok(Ok(())) | Err(_) => Ok(Admission {
            generation,
            history: Some(history),
        }),
    }
}

/// Rejects a subscriber whose latest write is not in this log, as after a restore of the home.
async fn check_history(
    server: &LogServer,
    epoch: Epoch,
    write: &Fingerprint,
) -> Result<(), RejectReason> {
    let replica = server.replica.of_epoch(epoch);
    let local = replica.and_then(|replica| replica.read(|keyspace| write.is_in(keyspace)));
    match (local, &server.home) {
        (Some(true), _) | (None, None) => Ok(()),
        // This node is a delegate, and cannot tell which side has the outdated history. The subscriber falls back to a
        // hub, which can decide.
        (Some(false), None) => Err(RejectReason::Behind),
        (Some(false), Some(_)) => Err(RejectReason::OtherCluster),
        (None, Some(home)) => {
            for limit in COMPARE_TIMEOUTS {
                match timeout(limit, home.has_lost(write)).await {
                    Ok(Ok(false)) => return Ok(()),
                    Ok(Ok(true)) => return Err(RejectReason::OtherCluster),
                    Ok(Err(_)) => break,
                    Err(_) => {}
                }
            }
            Err(RejectReason::Behind)
        }
    }
}

/// Where the next batches come from.
enum BatchSource<'s> {
    Window(ReadCursor),
    /// The end of the window, waiting for a new compression group.
    Join(ReadCursor),
    History(Box<History<'s>>),
}

/// An accepted subscription, counted until dropped.
struct Subscriber<'s> {
    server: &'s LogServer,
    generation: Generation,
    next: Revision,
    /// The subscriber's entry in [`LogServer::bypassing`].
    bypass: Option<&'s NodeName>,
    /// The subscriber's region, if it may get unreleased revisions.
    site: Option<&'s String>,
    /// Whether the subscriber also gets unreleased batches. See [`SubscriptionHead::is_gated`].
    is_gated: bool,
    is_chunked: bool,
    /// The function that says up to where the subscriber's site may release revisions by itself, and its argument
    /// [`SubscribeRequest::received`].
    vouch: Option<(&'s Vouch<'s>, Position)>,
    /// The last chunk that was sent, without its data.
    announced: Option<GatedChunk>,
}

impl<'s> Subscriber<'s> {
    fn new(
        server: &'s LogServer,
        name: &'s NodeName,
        request: &SubscribeRequest,
        generation: Generation,
        distance: &'static str,
    ) -> Self {
        let next = Revision::new(request.from);
        let bypass = request.bypass.then_some(name);
        let kind = if request.bypass { "bypass" } else { "normal" };
        counter!(metrics::SUBSCRIPTIONS_OPENED, "distance" => distance, "kind" => kind)
            .increment(1);
        server.subscribers.fetch_add(1, Ordering::Relaxed);
        server.bypassing.lock().extend(bypass.cloned());
        Self {
            server,
            generation,
            next,
            bypass,
            site: None,
            is_gated: false,
            is_chunked: false,
            vouch: None,
            announced: None,
        }
    }

    async fn deliver(
        &mut self,
        send: &mut SendStream,
        history: Option<History<'s>>,
        have: Option<(GroupId, u32)>,
        scope: &KeyScope,
    ) -> Result<Infallible, SubscriptionError> {
        let relay = &self.server.relay;
        let mut changes = relay.changes();
        let mut source = match history {
            Some(history) => BatchSource::History(Box::new(history)),
            None => self.choose_source(have)?,
        };
        let mut redactor = if scope.is_restricted() {
            Some(Redactor::new(scope.clone(), self.next, relay.epoch()))
        } else {
            None
        };
        let mut batches = Vec::new();
        loop {
            changes.mark_unchanged();
            batches.clear();
            match &mut source {
                BatchSource::History(history) => batches = history.next().await?,
                BatchSource::Window(cursor) | BatchSource::Join(cursor) => {
                    match relay.read(cursor, STEP_BYTES, &mut batches) {
                        Ok(()) => {}
                        Err(CursorError::Reset) => return Err(SubscriptionError::Reset),
                        Err(CursorError::Evicted) => {
                            source = self.choose_source(None)?;
                            continue;
                        }
                    }
                }
            }
            if relay.generation() != self.generation {
                return Err(SubscriptionError::Reset);
            }
            match (&source, batches.first()) {
                (BatchSource::Window(_) | BatchSource::Join(_), None) => {
                    if self.site.is_some() || self.is_chunked {
                        // There are no new batches, but the released position may have advanced.
                        self.send_batches(send, &[]).await?;
                    }
                    let _ = changes.changed().await;
                    continue;
                }
                // This batch does not start a compression group, because the hub was already encoding it when the new
                // group was requested. Fall back to the start of the current group.
                (BatchSource::Join(_), Some(first)) if first.start().is_none() => {
                    source = self.seek(None)?;
                    continue;
                }
                (BatchSource::Join(cursor), Some(_)) => {
                    source = BatchSource::Window(cursor.clone())
                }
                _ => {}
            }
            if let Some(last) = batches.last() {
                self.next = self.next.max(last.last().next());
            }
            if let Some(redactor) = &mut redactor {
                let redacted = batches
                    .iter()
                    .filter_map(|batch| redactor.redact(batch).transpose());
                batches = redacted.collect::<Result<_, _>>()?;
            }
            self.send_batches(send, &batches).await?;
            if let BatchSource::History(history) = &mut source {
                if self.is_gated {
                    // Wait for the window to catch up, so that this subscriber can switch to it. Otherwise this task
                    // would block on more history from etcd, and could not announce newly released revisions.
                    self.server.catches_up_to(self.next.previous()).await;
                }
                if let Some(window) = self.enter_window() {
                    source = window;
                } else if history.should_give_up(self.next) {
                    source = self.seek(None)?;
                }
            }
        }
    }

    fn needs_gate(&self) -> bool {
        self.site.is_some() && self.server.relay.released().is_some()
    }

    /// Sends each batch as soon as this subscriber may have it.
    async fn send_batches(
        &mut self,
        send: &mut SendStream,
        mut batches: &[Batch],
    ) -> Result<(), SubscriptionError> {
        let relay = &self.server.relay;
        let mut changes = relay.changes();
        loop {
            let gets_unreleased = self.is_gated
                && self
                    .site
                    .is_some_and(|region| relay.sends_unreleased_to(region));
            let (ready, rest) =
                batches
                    .split_at(batches.partition_point(|batch| {
                        gets_unreleased || !relay.withholds(batch.last())
                    }));
            let chunk = self.is_chunked.then(|| self.empty_chunk(gets_unreleased));
            // At a hub, end the subscription when the history's id changes. What the hub has vouched for is valid only
            // within one history.
            let histories = if self.server.home.is_some() {
                self.announced.as_ref().zip(chunk.as_ref())
            } else {
                None
            };
            if relay.generation() != self.generation
                || self.is_gated != self.needs_gate()
                || histories.is_some_and(|(old, new)| old.history != new.history)
            {
                return Err(SubscriptionError::Reset);
            }
            let mut chunks: Vec<_> = ready.iter().map(|batch| batch.frame().clone()).collect();
            match chunk {
                None => send.chunks(&mut chunks).await?,
                Some(chunk) if ready.is_empty() && self.announced.as_ref() == Some(&chunk) => {}
                Some(chunk) => {
                    send.frames(gated_chunks(chunks.concat().into(), &chunk))
                        .await?;
                    self.announced = Some(chunk);
                }
            }
            batches = rest;
            if batches.is_empty() {
                return Ok(());
            }
            let _ = changes.changed().await;
        }
    }

    fn empty_chunk(&self, gets_unreleased: bool) -> GatedChunk {
        let relay = &self.server.relay;
        let vouch = if gets_unreleased { self.vouch } else { None };
        let released = if self.is_gated {
            relay.released_at()
        } else {
            None
        };
        GatedChunk {
            data: Bytes::new(),
            released: released.map(Into::into),
            vouched: vouch
                .and_then(|(vouch, received)| vouch(received))
                .map(Into::into),
            // Read the history's id last. If the history has changed since the other fields were read, the caller then
            // notices the new id.
            history: relay.history(),
        }
    }

    fn choose_source(
        &self,
        have: Option<(GroupId, u32)>,
    ) -> Result<BatchSource<'s>, SubscriptionError> {
        let resumed = self
            .server
            .relay
            .resume(self.next, have)
            .map(BatchSource::Window);
        if let Some(source) = resumed.or_else(|| self.enter_window()) {
            return Ok(source);
        }
        // Prefer the replica's history. Sending the current group from its start can mean megabytes, which
        // take minutes on a lossy WAN.
        match replica_history(self.server, self.next) {
            Some(_) => Ok(BatchSource::History(Box::new(History::new(
                self.server,
                self.next,
            )))),
            None => self.seek(have),
        }
    }

    /// Returns a source in the window, if the subscriber can switch to the window now.
    ///
    /// A hub lets subscribers join only at the end of the window, where it can start a new compression group. A delegate
    /// cannot start groups, so it sends the current group from its beginning.
    fn enter_window(&self) -> Option<BatchSource<'s>> {
        let relay = &self.server.relay;
        match self.server.home {
            Some(_) => relay.join_at_end(self.next).map(BatchSource::Join),
            None => relay.seek(self.next, None).ok().map(BatchSource::Window),
        }
    }

    /// Reads the window from the start of a group, or history if the window starts too late.
    fn seek(&self, have: Option<(GroupId, u32)>) -> Result<BatchSource<'s>, SubscriptionError> {
        match self.server.relay.seek(self.next, have) {
            Ok(cursor) => Ok(BatchSource::Window(cursor)),
            Err(SeekError::Before { .. }) => Ok(BatchSource::History(Box::new(History::new(
                self.server,
                self.next,
            )))),
            Err(SeekError::Unpositioned | SeekError::Ahead { .. }) => Err(SubscriptionError::Reset),
        }
    }
}

fn gated_chunks(mut rest: Bytes, empty: &GatedChunk) -> FrameBuffer {
    let mut frames = FrameBuffer::new();
    loop {
        let data = rest.split_to(rest.len().min(GATED_CHUNK_BYTES));
        frames = frames.message(&GatedChunk { data, ..*empty });
        if rest.is_empty() {
            return frames;
        }
    }
}

impl Drop for Subscriber<'_> {
    fn drop(&mut self) {
        metrics::count(metrics::SUBSCRIPTIONS_CLOSED);
        self.server.subscribers.fetch_sub(1, Ordering::Relaxed);
        let mut bypassing = self.server.bypassing.lock();
        if let Some(index) = bypassing.iter().position(|name| Some(name) == self.bypass) {
            bypassing.swap_remove(index);
        }
    }
}

//! Subscribes to the log at a hub or delegate, and stores the batches in the node's relay (its buffer of compressed batches).
//!
//! 1. The node asks for the revision after its last one. The request includes the node's epoch and the replica's last
//!    write, so that the source can check that both have the same history.
//! 2. If the source accepts, the node stores the batches without decoding them. In synchronous mode, the stream also says
//!    up to which revision the log is *released*, which means that clients may see it.
//! 3. If the source rejects the request, the reason decides what follows. After a compaction the node needs a snapshot. In
//!    a new epoch it rewinds to the last common revision. With a different history it discards its log.
//!
//! The node must never append revisions of one history to those of another.

use std::{
    convert::Infallible,
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering},
};

use futures_util::{StreamExt, stream};
use meridian_keyspace::{KeyRange, Revision};
use meridian_link::{Link, RecvStream, StreamError, StreamKind};
use meridian_macros::async_trait;
use meridian_revlog::{
    BatchReader, Commits, Decoder, Epoch, LogError, LogSnapshot, NearbyHistory, Position,
};
use meridian_runtime::trace::Sender;

use super::{
    history, snapshot,
    state::{NodeEvent, NodeState, StreamEvent, TaskId},
};
use crate::{
    metrics,
    reader::LogOrigin,
    relay::{NEEDS_SNAPSHOT, Relay, unavailable},
    serve::LogServer,
    timeouts::SUBSCRIBE_TIMEOUT,
    wire::{
        GatedChunk, GroupProgress, LogReply, RejectReason, Rejection, SubscribeRequest,
        SubscriptionHead,
    },
};

/// Fills the relay from `link` until the stream ends. The caller sets only two fields of `request`: the `term` of
/// the delegate's assignment, and `bypass`.
pub(super) async fn run(
    node: Arc<NodeState>,
    id: TaskId,
    link: Link,
    mut request: SubscribeRequest,
) {
    let report = |event| node.report(NodeEvent::Stream(id, event));
    let LogServer { relay, replica, .. } = &node.local.server;
    // An empty relay needs a snapshot before it can subscribe. Report `Up` now, so that this link becomes the
    // source from which the snapshot is fetched.
    let was_empty = relay.at().is_none();
    if was_empty {
        report(StreamEvent::Up).await;
    }
    let end = relay.wait_for(Revision::ZERO).await;
    // Fetch any unreleased revisions again. The source can check only the replica's history, which lacks them. If the home
    // has lost those revisions, their numbers now belong to other commits.
    let retracted = relay.before_unreleased();
    let at = retracted.unwrap_or(end);
    let from = at.revision.next();
    request.last_write = replica.last_write(at.epoch).map(Into::into);
    let sent_last_write = request.last_write.is_some();
    // A request has a term only if it goes to a delegate.
    let is_from_hub = request.term == 0;
    request.accepts_unreleased = node.local.endpoint.identity().is_hub;
    request.accepts_chunks = true;
    request.received = Some(node.vouches.note_received(end).into());
    let reason = match subscribe(&link, relay, from, request).await {
        Err(error) => error.to_string(),
        Ok((Ok(accepted), recv)) => {
            retracted.into_iter().for_each(|at| relay.retract_to(at));
            enter_epoch(&node, Epoch::new(accepted.epoch));
            // Only a hub's reply can turn gating off. A delegate may reply "not gated" even in synchronous mode,
            // if it has not subscribed at the hub yet.
            if accepted.is_gated || is_from_hub {
                relay.set_gated(accepted.is_gated);
            }
            if !was_empty {
                report(StreamEvent::Up).await;
            }
            let Err(error) = fill_relay(&node, &link, is_from_hub, recv, accepted).await;
            error.to_string()
        }
        Ok((Err(rejection), _)) => match rejection.reason() {
            RejectReason::Compacted => {
                node.compacted_revision
                    .fetch_max(from.get(), Ordering::SeqCst);
                relay.reset();
                format!("revision {from} has been compacted")
            }
            RejectReason::OtherEpoch if rejection.epoch > relay.epoch().get() => {
                enter_epoch(&node, Epoch::new(rejection.epoch));
                format!("the log continues in epoch {}", rejection.epoch)
            }
            reason @ (RejectReason::OtherEpoch | RejectReason::OtherCluster) => {
                if sent_last_write && reason == RejectReason::OtherCluster {
                    replica.discard();
                }
                node.discard_log();
                "the source's history differs from this node's".to_owned()
            }
            reason if was_empty => format!("rejected: {}", reason.as_str_name()),
            _ => return report(StreamEvent::Rejected).await,
        },
    };
    report(StreamEvent::Down(reason)).await;
}

async fn subscribe(
    link: &Link,
    relay: &Relay,
    from: Revision,
    request: SubscribeRequest,
) -> Result<(Result<SubscriptionHead, Rejection>, RecvStream), StreamError> {
    let last_group = relay.last_group();
    let continues_window = relay.revision().next() == from;
    let last_group = if continues_window { last_group } else { None };
    let request = SubscribeRequest {
        cluster_id: relay.cluster_id().0,
        epoch: relay.epoch().get(),
        from: from.get(),
        have: last_group.map(|(group, batches)| GroupProgress {
            group: group.get(),
            batches,
        }),
        ..request
    };
    let (reply, recv) = link
        .request(StreamKind::Log, &request, SUBSCRIBE_TIMEOUT)
        .await?;
    Ok((LogReply::into_result(reply), recv))
}

/// Returns the next chunk of encoded batches.
async fn next_chunk(
    recv: &mut RecvStream,
    head: SubscriptionHead,
) -> Result<Option<GatedChunk>, StreamError> {
    if !head.is_gated && !head.is_chunked {
        let data = recv.chunk().await?;
        return Ok(data.map(|data| GatedChunk {
            data,
            ..GatedChunk::default()
        }));
    }
    match recv.message().await {
        Err(StreamError::Ended) => Ok(None),
        chunk => chunk.map(Some),
    }
}

/// When a subscription ends, this guard drops what the home has vouched for (see `vouches.rs`). It also triggers a
/// heartbeat, which reports the end to the home.
struct Subscribed<'a>(&'a NodeState);

impl Drop for Subscribed<'_> {
    fn drop(&mut self) {
        self.0.vouches.clear(self.0.local.relay());
        self.0.mirror_advanced.send_replace(());
    }
}

/// Stores the stream's batches in the relay without decoding them, until the stream fails.
async fn fill_relay(
    node: &NodeState,
    source: &Link,
    is_from_hub: bool,
    mut recv: RecvStream,
    head: SubscriptionHead,
) -> Result<Infallible, Box<dyn std::error::Error>> {
    let local = &node.local;
    let mut frames = BatchReader::default();
    let _subscribed = if head.is_gated || head.is_chunked {
        Some(Subscribed(node))
    } else {
        None
    };
    loop {
        let chunk = next_chunk(&mut recv, head).await?;
        let chunk = chunk.ok_or("the source ended the stream")?;
        let mut released = chunk.released.map(Position::from);
        local
            .received
            .fetch_add(chunk.data.len() as u64, Ordering::Relaxed);
        local.relay().set_history(chunk.history);
        chunk
            .vouched
            .inspect(|at| node.vouches.extend((*at).into()));
        frames.push(chunk.data);
        while let Some(batch) = frames.next()? {
            let sender = Sender {
                node: source.peer(),
                hops: if is_from_hub { 0 } else { 1 },
            };
            let _span = metrics::batch_span(&batch, Some(sender));
            let bytes = batch.frame().len() as u64;
            let end = Position {
                epoch: batch.epoch(),
                revision: batch.last(),
            };
            metrics::LOG.batches_received.increment(1);
            metrics::LOG.bytes_received.increment(bytes);
            if head.is_gated {
                node.vouches.add_batch(end)
            } else {
                released = Some(end);
            }
            local.relay().push(batch, None)?;
        }
        if let Some(released) = released {
            local.relay().release(released);
        }
    }
}

/// Continues the log in `epoch`. If the local log has diverged from it, rewinds to the last common revision.
fn enter_epoch(node: &NodeState, epoch: Epoch) {
    let LogServer { relay, replica, .. } = &node.local.server;
    let Some(at) = relay.at() else { return };
    match relay.begin_epoch(epoch) {
        Ok(()) if at.epoch < epoch => {
            tracing::info!(%epoch, revision = %at.revision, "log entered a new epoch")
        }
        Ok(()) => {}
        // The two epochs have no known common ancestor.
        Err(Revision::ZERO) => node.discard_log(),
        Err(base) => {
            tracing::warn!(%epoch, %base, position = %at, "log diverged from the new home; rewinding");
            replica.invalidate(Some(epoch));
            let revision = base.previous();
            relay.reset_to(relay.cluster_id(), Position { epoch, revision });
        }
    }
}

/// Fetches snapshots and old revisions from the node's current source.
pub(super) struct NodeOrigin {
    pub(super) node: Arc<NodeState>,
    pub(super) accepts_unreleased: bool,
}

impl NodeOrigin {
    async fn history_from(
        &self,
        link: &Link,
        from: Revision,
        bypass: bool,
    ) -> Result<Commits, LogError> {
        let request = SubscribeRequest {
            bypass,
            accepts_unreleased: self.accepts_unreleased,
            ..SubscribeRequest::default()
        };
        let opened = subscribe(link, self.node.local.relay(), from, request).await;
        let (reply, recv) = opened.map_err(unavailable)?;
        let head = reply?;
        let state = (recv, BatchReader::default(), Decoder::new());
        let commits = stream::try_unfold(
            state,
            move |(mut recv, mut frames, mut decoder)| async move {
                loop {
                    if let Some(batch) = frames.next().map_err(unavailable)? {
                        let commits = decoder.decode(&batch).map_err(unavailable)?;
                        return Ok(Some((commits, (recv, frames, decoder))));
                    }
                    match next_chunk(&mut recv, head).await.map_err(unavailable)? {
                        Some(chunk) => frames.push(chunk.data),
                        None => return Ok(None),
                    }
                }
            },
        );
        Ok(commits.boxed())
    }
}

#[async_trait]
impl LogOrigin for NodeOrigin {
    async fn history(&self, from: Revision) -> Result<Commits, LogError> {
        let link = self.node.source_link().await?;
        match (
            self.history_from(&link, from, false).await,
            self.node.fallback_hub(&link),
        ) {
            (Err(_), Some(hub)) => self.history_from(&hub, from, true).await,
            (result, _) => result,
        }
    }

    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        snapshot::fetch(self.node.clone()).await
    }

    async fn nearby_history(
        &self,
        range: &KeyRange,
        revisions: RangeInclusive<Revision>,
        epoch: Epoch,
    ) -> Option<NearbyHistory> {
        history::fetch(&self.node, range, revisions, epoch).await
    }

    fn start_at(&self, from: Revision, epoch: Option<Epoch>) -> Result<(), LogError> {
        let is_compacted = || from.get() <= self.node.compacted_revision.load(Ordering::SeqCst);
        if is_compacted() {
            return Err(NEEDS_SNAPSHOT);
        }
        let relay = self.node.local.relay();
        relay.start_for_reader(from, epoch);
        // Check again, because the log may have been discarded concurrently.
        if is_compacted() {
            relay.reset();
            return Err(NEEDS_SNAPSHOT);
        }
        Ok(())
    }
}

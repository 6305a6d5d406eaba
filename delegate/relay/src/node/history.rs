//! Copies recent changes of a key range from a neighbour (another node of the region), and serves such requests.
//!
//! A node that has just started has no history before its snapshot. When a client's watch resumes there from an earlier
//! revision, the node asks its neighbours for the missing changes before it asks the home.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use meridian_keyspace::{Change, KeyRange, Revision};
use meridian_link::{FrameBuffer, Link, RecvStream, SendStream, StreamError, StreamKind};
use meridian_revlog::{Epoch, NearbyHistory, decode_changes, encode_changes};

use super::state::NodeState;
use crate::{
    relay::ClusterId,
    serve::REQUEST_TIMEOUT,
    wire::{HistoryHead, HistoryRequest},
};

/// The timeout for all neighbours together. It can be short, because the caller can get the same history from the home.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A response ends after this many revisions or bytes. Copying their handles holds the replica's lock for 100 µs.
const REVISIONS_MAX: usize = 4096;
const BYTES_MAX: usize = 1 << 20;

/// Copies past changes from the replica of another node in this region. See [`meridian_revlog::Log::nearby_history`].
pub(super) async fn fetch(
    node: &NodeState,
    range: &KeyRange,
    revisions: RangeInclusive<Revision>,
    epoch: Epoch,
) -> Option<NearbyHistory> {
    let relay = node.local.relay();
    // Ask no neighbour once this node has discarded its log. After the home was restored, a neighbour may still have the
    // discarded history.
    if relay.discards() > 0 {
        return None;
    }
    let (key, range_end) = range.to_wire();
    let request = HistoryRequest {
        key: Bytes::copy_from_slice(key),
        range_end: Bytes::copy_from_slice(range_end),
        first: revisions.start().get(),
        last: revisions.end().get(),
        cluster_id: relay.cluster_id().0,
        epoch: epoch.get(),
    };
    let asking = async {
        for link in node.neighbours.with_replica() {
            if let Some(history) = ask(&link, &request).await {
                return Some(history);
            }
        }
        None
    };
    tokio::time::timeout(FETCH_TIMEOUT, asking).await.ok()?
}

async fn ask(link: &Link, request: &HistoryRequest) -> Option<NearbyHistory> {
    let reply = link.request(StreamKind::History, request, FETCH_TIMEOUT);
    let (HistoryHead { first }, mut recv) = reply.await.ok()?;
    let (changes, last) = decode_changes(&recv.frame().await.ok()??).ok()?;
    let is_valid = request.first <= first
        && (first..=request.last).contains(&last.get())
        && changes.iter().all(|change| change.revision.get() >= first);
    if !is_valid {
        return None;
    }
    Some(NearbyHistory {
        revisions: Revision::new(first)..=last,
        changes,
    })
}

/// Responds to a neighbour's request. If the request is not allowed or cannot be served, the stream is dropped, which
/// rejects the request.
pub(super) async fn serve(
    node: &NodeState,
    link: &Link,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), StreamError> {
    let request: HistoryRequest = recv.message_within(REQUEST_TIMEOUT).await?;
    let range = KeyRange::from_wire(&request.key, &request.range_end);
    let is_allowed = link.peer().region == node.local.me.region
        && link.peer_identity().scope.covers(range.span())
        && node.local.endpoint.identity().scope.covers(range.span());
    if is_allowed && let Some(history) = read(node, &range, &request) {
        let (first, last) = history.revisions.into_inner();
        let head = FrameBuffer::new().message(&HistoryHead { first: first.get() });
        send.frames(head.frame(encode_changes(&history.changes, last)))
            .await?;
        send.finish();
    }
    Ok(())
}

fn read(node: &NodeState, range: &KeyRange, request: &HistoryRequest) -> Option<NearbyHistory> {
    let server = &node.local.server;
    let replica = server.replica.of_epoch(Epoch::new(request.epoch))?;
    if !server
        .relay
        .cluster_id()
        .matches(ClusterId(request.cluster_id))
    {
        return None;
    }
    let all = replica.read(|keyspace| {
        // Compaction may have removed some changes of the compaction revision itself.
        let from = Revision::new(request.first).max(keyspace.compacted().next());
        let wanted = keyspace
            .changes(from)
            .take_while(|change| change.revision.get() <= request.last);
        wanted.take(REVISIONS_MAX).cloned().collect::<Vec<_>>()
    });
    let first = all.first()?.revision;
    let mut last = first;
    let mut changes = Vec::new();
    let mut bytes = 0;
    for change in &all {
        let events = change
            .events
            .iter()
            .filter(|event| range.contains(event.record.key()));
        let visible = Change {
            revision: change.revision,
            events: events.cloned().collect(),
        };
        last = change.revision;
        bytes += change.bytes();
        if !visible.events.is_empty() {
            changes.push(visible);
        }
        if bytes >= BYTES_MAX {
            break;
        }
    }
    Some(NearbyHistory {
        revisions: first..=last,
        changes,
    })
}

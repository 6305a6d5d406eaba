//! Serves a snapshot of this process's replica to another node: all keys at one revision, in key order.
//!
//! 1. The request waits for a free slot.
//! 2. `start_scan` checks that this node may serve, and that the replica belongs to the same history as the log.
//! 3. The reply states the revision and the number of keys. Compressed chunks follow, with only the keys that the
//!    receiver's certificate allows.
//!
//! The server keeps no state between attempts. A node resumes by naming the revision and its last key.

use std::{sync::Arc, time::Duration};

use meridian_keyspace::{
    KeyScope, KeySpan, RangeQuery, ReadError, Revision, SharedKeyspace, SpanEnd,
    shared::{Scan, Step},
};
use meridian_link::{RecvStream, SendStream, StreamError};
use meridian_revlog::{
    CHUNK_RAW_BYTES, ChunkEncoder, next_chunk_len, topology::KEY as TOPOLOGY_KEY,
};
use tokio::time::{Instant, sleep, timeout};

use super::{LogServer, REPLICA_POLL_INTERVAL, REQUEST_TIMEOUT, redact::is_visible};
use crate::{
    metrics::{self, CountOnDrop},
    relay::{ClusterId, Relay},
    replica::ReplicaSlot,
    timeouts::{CATCH_UP_TIMEOUT, SNAPSHOT_QUEUE_TIMEOUT},
    wire::{RejectReason, SnapshotHead, SnapshotReply, SnapshotRequest},
};

/// Time for the node to receive a chunk. The limit is needed because a stalled transfer occupies a slot, and keeps the
/// replica from freeing old history.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

/// Serves a snapshot, or the rest of one. Only keys in `scope` are sent.
pub(crate) async fn serve_snapshot(
    server: &LogServer,
    mut send: SendStream,
    mut recv: RecvStream,
    scope: &KeyScope,
) -> Result<(), StreamError> {
    let request: SnapshotRequest = recv.message_within(REQUEST_TIMEOUT).await?;
    let first_key = match &request.resume {
        Some(resume) if !resume.after_key.is_empty() => [&resume.after_key[..], &[0]].concat(),
        _ => Vec::new(),
    };
    let slot = timeout(SNAPSHOT_QUEUE_TIMEOUT, server.snapshots.acquire()).await;
    let started = match slot {
        Ok(_) => start_scan(server, &request, &first_key, scope).await,
        Err(_) => Err(RejectReason::Behind),
    };
    let (head, mut scan) = match started {
        Ok(started) => started,
        Err(reason) => {
            return send
                .finish_with(&SnapshotReply::new(Err(reason.into())))
                .await;
        }
    };
    metrics::count(metrics::SNAPSHOTS_OPENED);
    let _closed = CountOnDrop(metrics::SNAPSHOTS_CLOSED);
    send.message(&SnapshotReply::new(Ok(head))).await?;
    let mut encoder = ChunkEncoder::new();
    let mut step = Step::More;
    while step == Step::More {
        let mut records = Vec::new();
        let mut bytes = 0;
        while step == Step::More && bytes < CHUNK_RAW_BYTES {
            step = scan.step(&mut |record| {
                bytes += record.encoded().len();
                records.push(record.clone());
            });
            tokio::task::yield_now().await;
        }
        records.retain(|record| is_visible(scope, record));
        let mut rest = records.as_slice();
        while !rest.is_empty() {
            let (next, tail) = rest.split_at(next_chunk_len(rest));
            StreamError::within(CHUNK_TIMEOUT, send.chunks(&mut [encoder.encode(next)])).await?;
            rest = tail;
        }
    }
    send.finish();
    Ok(())
}

/// Checks the request and starts a scan, which keeps its revision readable.
async fn start_scan<'k>(
    server: &LogServer,
    request: &SnapshotRequest,
    start: &'k [u8],
    scope: &KeyScope,
) -> Result<(SnapshotHead, Scan<'k>), RejectReason> {
    let for_neighbour = request.from_neighbour && server.home.is_none();
    let is_followed =
        |relay: &Relay, slot: &ReplicaSlot| relay.at().is_some_and(|at| slot.is_within(at));
    let may_use_hub = for_neighbour && !is_followed(&server.relay, &server.replica);
    let (relay, slot) = match &server.own_hub {
        Some((relay, slot)) if may_use_hub && is_followed(relay, slot) => (relay, slot),
        _ => (&server.relay, &server.replica),
    };
    let generation = relay.generation();
    if !for_neighbour && !server.log_access.admits(request.term) {
        return Err(RejectReason::NotServing);
    }
    if !relay.cluster_id().matches(ClusterId(request.cluster_id)) {
        return Err(RejectReason::OtherCluster);
    }
    // Read the provenance before the revision, so that its staleness also holds for the snapshot's revision.
    let mut provenance = slot.provenance();
    let replica = slot.replica().ok_or(RejectReason::Behind)?;
    let revision = request
        .resume
        .as_ref()
        .map(|resume| Revision::new(resume.revision));
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    while revision > Some(replica.revision()) && Instant::now() < deadline {
        sleep(REPLICA_POLL_INTERVAL).await;
    }
    let end = SpanEnd::Unbounded;
    let scan = replica.scan(RangeQuery {
        revision,
        ..RangeQuery::of(KeySpan { start, end })
    })?;
    let revision = scan.revision();
    let keys_total = count_keys(&replica, revision, scope).await?;
    // The window must reach the snapshot's revision, because the receiver subscribes from there while it loads.
    let caught_up = timeout(CATCH_UP_TIMEOUT, relay.wait_for(revision))
        .await
        .is_ok();
    // If authentication was switched on or off meanwhile, report its state as unknown. The snapshot may have keys that
    // were written after authentication was enabled.
    if let (Some(before), Some(now)) = (&mut provenance, slot.provenance()) {
        before
            .auth_enabled
            .take_if(|enabled| Some(*enabled) != now.auth_enabled);
    }
    let head = SnapshotHead {
        cluster_id: relay.cluster_id().0,
        epoch: relay.epoch().get(),
        revision: revision.get(),
        keys_total,
        provenance: provenance.map(Into::into),
    };
    // After a reset, the replica may belong to a different cluster from the log.
    if caught_up && relay.generation() == generation {
        Ok((head, scan))
    } else {
        Err(RejectReason::Behind)
    }
}

async fn count_keys(
    replica: &Arc<SharedKeyspace>,
    revision: Revision,
    scope: &KeyScope,
) -> Result<u64, ReadError> {
    let mut spans = if scope.is_restricted() {
        scope.spans().collect()
    } else {
        vec![KeySpan::ALL]
    };
    if !scope.contains(TOPOLOGY_KEY) {
        spans.push(KeySpan::single(TOPOLOGY_KEY));
    }
    let mut keys = 0;
    for span in spans {
        let mut scan = replica.scan(RangeQuery {
            revision: Some(revision),
            count_only: true,
            ..RangeQuery::of(span)
        })?;
        keys += loop {
            match scan.step(&mut |_| {}) {
                Step::Done(summary) => break summary.count as u64,
                Step::More => tokio::task::yield_now().await,
            }
        };
    }
    Ok(keys)
}

impl From<ReadError> for RejectReason {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Compacted { .. } | ReadError::Evicted { .. } => Self::Compacted,
            ReadError::Future { .. } => Self::Behind,
        }
    }
}

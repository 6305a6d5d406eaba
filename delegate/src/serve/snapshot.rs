//! One snapshot for a joiner: the whole keyspace at one revision, in chunks, from the own replica.
//!
//! Nothing is remembered between attempts: a joiner that was cut off names the revision and the last
//! key it has, and the replica's history, which reaches back to that revision for a while, serves the
//! rest; here or at another relay.

use std::{sync::Arc, time::Duration};

use meridian_keyspace::{KeyScope, KeySpan, ReadError, Revision, SharedKeyspace};
use meridian_revlog::{CHUNK_RAW_BYTES, ChunkEncoder, chunk_records};
use tokio::time::timeout;

use super::{CATCH_UP_TIMEOUT, Gate, REQUEST_TIMEOUT, LogServer, redact::is_visible};
use crate::{
    link::{
        RecvStream, SendStream, StreamError,
        wire::{Rejection, SnapshotHead, SnapshotReply, SnapshotRequest, Why},
    },
    machine::Term,
    metrics,
    relay::ClusterId,
    replica::{self, Chunks, KeyCount, first_key},
};

/// How long a joiner waits for its turn: less than it waits for the answer (20 s).
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a joiner may take to take one chunk off us: as long as it waits for one itself. One that
/// takes none keeps a turn and a revision of the replica from being forgotten.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

/// Between two looks at a replica that is behind.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Serves one snapshot, or the rest of one. Only keys in `scope` are sent.
pub(crate) async fn snapshot(
    server: &LogServer,
    mut send: SendStream,
    mut recv: RecvStream,
    scope: &KeyScope,
) -> Result<(), StreamError> {
    let request: SnapshotRequest = recv.message_within(REQUEST_TIMEOUT).await?;
    let _permit = match timeout(QUEUE_TIMEOUT, server.snapshots.acquire()).await {
        Ok(permit) => permit,
        Err(_) => return reject(send, Why::Behind).await,
    };
    let (replica, counted) = match admit(server, &request).await {
        Ok(admitted) => admitted,
        Err(reason) => return reject(send, reason).await,
    };
    let Ok(keys_total) = visible_keys(&replica, &counted, scope).await else {
        return reject(send, Why::Compacted).await;
    };
    let _open = metrics::SnapshotServed::opened();
    let head = SnapshotHead {
        cluster_id: server.relay.cluster_id().0,
        epoch: server.relay.epoch().get(),
        revision: counted.revision.get(),
        keys_total,
    };
    send.message(&SnapshotReply::head(head)).await?;
    let after = request.resume.unwrap_or_default().after_key;
    let first = first_key(&after);
    let Ok(mut chunks) = Chunks::begin(&replica, counted.revision, &first, CHUNK_RAW_BYTES) else {
        // Compacted by a client in this very moment: the joiner begins anew.
        return Ok(());
    };
    let mut encoder = ChunkEncoder::new();
    while let Some(mut records) = chunks.next().await {
        records.retain(|record| is_visible(scope, record));
        let mut rest = records.as_slice();
        while !rest.is_empty() {
            let (next, tail) = rest.split_at(chunk_records(rest));
            let mut chunk = [encoder.encode(next)];
            let sent = timeout(CHUNK_TIMEOUT, send.chunks(&mut chunk)).await;
            sent.unwrap_or(Err(StreamError::Timeout(CHUNK_TIMEOUT)))?;
            rest = tail;
        }
    }
    send.finish();
    Ok(())
}

async fn visible_keys(
    replica: &Arc<SharedKeyspace>,
    all: &KeyCount,
    scope: &KeyScope,
) -> Result<u64, ReadError> {
    if !scope.is_restricted() {
        return Ok(all.keys);
    }
    let mut spans: Vec<_> = scope.spans().collect();
    if !scope.contains(meridian_revlog::topology::KEY) {
        spans.push(KeySpan::single(meridian_revlog::topology::KEY));
    }
    let mut keys = 0;
    for span in spans {
        keys += replica::count_span(replica, Some(all.revision), span)
            .await?
            .0;
    }
    Ok(keys)
}

async fn reject(mut send: SendStream, reason: Why) -> Result<(), StreamError> {
    send.message(&SnapshotReply::refused(Rejection::new(reason)))
        .await?;
    send.finish();
    Ok(())
}

/// Whether it can be served from here; if so, from what, and what there is.
async fn admit(
    server: &LogServer,
    request: &SnapshotRequest,
) -> Result<(Arc<SharedKeyspace>, KeyCount), Why> {
    // The replica is looked at after the log, so it is not of a home before this one.
    let generation = server.relay.generation();
    let gate: Gate = *server.gate.borrow();
    if !gate.admits(Term::new(request.term)) {
        return Err(Why::NotServing);
    }
    if !server.relay.cluster_id().matches(ClusterId(request.cluster_id)) {
        return Err(Why::OtherCluster);
    }
    let Some(replica) = server.replica.replica() else {
        return Err(Why::Behind);
    };
    let revision = request
        .resume
        .as_ref()
        .map(|resume| Revision::new(resume.revision));
    let counted = count_keys(server, &replica, revision).await?;
    // What follows it must be here too, so that the tail can flow beside it.
    let mut changes = server.relay.changes();
    let reached = async {
        while server
            .relay
            .at()
            .is_none_or(|at| at.revision < counted.revision)
        {
            if changes.changed().await.is_err() {
                return;
            }
        }
    };
    if timeout(CATCH_UP_TIMEOUT, reached).await.is_err() {
        return Err(Why::Behind);
    }
    if server.relay.generation() != generation {
        // The log has begun anew meanwhile: perhaps of another home than the replica is.
        return Err(Why::Behind);
    }
    Ok((replica, counted))
}

/// Counts the keys; a revision that the replica has yet to reach is waited for a while.
async fn count_keys(
    server: &LogServer,
    replica: &Arc<SharedKeyspace>,
    revision: Option<Revision>,
) -> Result<KeyCount, Why> {
    let mut changes = server.relay.changes();
    let counting = async {
        loop {
            match replica::count(replica, revision).await {
                Ok(counted) => return Ok(counted),
                Err(ReadError::Compacted { .. } | ReadError::Evicted { .. }) => {
                    return Err(Why::Compacted);
                }
                Err(ReadError::Future { .. }) => {
                    // The replica follows the log, a moment behind.
                    let _ = timeout(POLL_INTERVAL, changes.changed()).await;
                }
            }
        }
    };
    timeout(CATCH_UP_TIMEOUT, counting)
        .await
        .unwrap_or(Err(Why::Behind))
}

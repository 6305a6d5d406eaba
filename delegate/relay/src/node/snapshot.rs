//! Downloads a snapshot of all keys at one revision, from which a node builds its replica.
//!
//! 1. The node asks its log source, which is the hub or the region's delegate. If that is slow or fails, a node without a
//!    replica asks the other nodes of its region instead.
//! 2. The reply names the revision. The node positions its relay (its buffer of the log) there, so that later revisions
//!    arrive while the snapshot loads.
//! 3. The keys arrive in order. An interrupted transfer resumes after the last key, at any source that has the revision.
//!
//! A resumed transfer must never mix two states, so it must have the same cluster, epoch and revision as the first transfer.
//!
//! The home may compact the revisions after the snapshot before the transfer ends. The relay's window therefore grows with
//! the snapshot. It keeps all of those revisions, provided that they arrive more slowly than the snapshot does.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_keyspace::{Record, Revision};
use meridian_link::{Link, RecvStream, StreamError, StreamKind, task};
use meridian_revlog::{ChunkDecoder, ChunkReader, Epoch, LogError, LogSnapshot, Position};
use meridian_runtime::Backoff;
use tokio::time::{Instant, sleep, timeout};

use super::state::NodeState;
use crate::{
    relay::{ClusterId, WindowReserve, unavailable},
    status::SnapshotProgress,
    timeouts::SNAPSHOT_HEAD_TIMEOUT,
    wire::{ResumePoint, SnapshotHead, SnapshotReply, SnapshotRequest},
};

/// A chunk of a few hundred kilobytes takes several seconds at 1 Mbit/s.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

/// Consecutive attempts without progress before the snapshot fails.
const RESUME_ATTEMPTS_MAX: u32 = 12;

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// How long a node that starts waits for its hub or delegate before it asks its neighbours.
const NEIGHBOUR_DELAY: Duration = Duration::from_millis(1500);

/// The window grows by this many bytes for each byte of the snapshot. One half is for the revisions that arrive during the
/// transfer. The other half is for those that arrive while the replica is built and catches up.
const RESERVE_FACTOR: usize = 2;

/// After the transfer, the window keeps its extra size for this time plus the duration of the transfer.
const RESERVE_TIME_MIN: Duration = Duration::from_secs(5);

/// Starts a snapshot, and positions the relay to receive the revisions after it.
pub(super) async fn fetch(node: Arc<NodeState>) -> Result<LogSnapshot, LogError> {
    let transfer = Transfer::start(&node).await?;
    let head = transfer.head.clone();
    let relay = node.local.relay();
    let cluster_id = ClusterId(head.cluster_id);
    let revision = Revision::new(head.revision);
    let epoch = Epoch::new(head.epoch);
    let was_discarded = node.compacted_revision.swap(0, Ordering::SeqCst) == i64::MAX;
    if was_discarded || !relay.cluster_id().matches(cluster_id) {
        relay.reset_to(cluster_id, Position { epoch, revision });
    } else {
        relay.start_if_empty(cluster_id, Position { epoch, revision });
    }
    let download = Download {
        reserve: WindowReserve::new(relay.clone()),
        started: Instant::now(),
        node,
        head: head.clone(),
        transfer,
        last_key: Bytes::new(),
        progress: SnapshotProgress {
            revision: head.revision,
            keys_done: 0,
            keys_total: head.keys_total,
            resumed: 0,
        },
    };
    let pages = stream::try_unfold(download, |mut download| async {
        Ok(download.next().await?.map(|records| (records, download)))
    });
    Ok(LogSnapshot {
        revision,
        keys_total: head.keys_total,
        pages: pages.boxed(),
        provenance: head.provenance.map(Into::into),
    })
}

/// One snapshot stream.
struct Transfer {
    head: SnapshotHead,
    recv: RecvStream,
    frames: ChunkReader,
    decoder: ChunkDecoder,
    from_neighbour: bool,
}

impl Transfer {
    /// Opens a snapshot at the log source. If that is slow or fails, a node without a replica tries its neighbours.
    async fn start(node: &NodeState) -> Result<Self, LogError> {
        let from_source = async { Self::open(node, &node.source_link().await?, None, false).await };
        let mut from_source = pin!(from_source);
        loop {
            let error = match timeout(NEIGHBOUR_DELAY, &mut from_source).await {
                Ok(Ok(transfer)) => return Ok(transfer),
                Ok(Err(error)) => Some(error),
                Err(_) => None,
            };
            // Ask no neighbour once this node has discarded its log. After the home was restored, a neighbour may still
            // have the discarded history.
            if node.local.host.replica().is_none() && node.local.relay().discards() == 0 {
                for link in node.neighbours.with_replica() {
                    if let Ok(transfer) = Self::open(node, &link, None, true).await {
                        tracing::info!(node = %link.peer(), "copying a neighbour's replica");
                        return Ok(transfer);
                    }
                }
            }
            if let Some(error) = error {
                return Err(error);
            }
        }
    }

    async fn open(
        node: &NodeState,
        link: &Link,
        resume: Option<ResumePoint>,
        from_neighbour: bool,
    ) -> Result<Self, LogError> {
        let relay = node.local.relay();
        let request = SnapshotRequest {
            // A new snapshot may come from any cluster, which zero expresses. A resumed snapshot must come from the same cluster.
            cluster_id: resume.as_ref().map_or(0, |_| relay.cluster_id().0),
            resume,
            term: 0,
            from_neighbour,
        };
        let opened = link
            .request(StreamKind::Snapshot, &request, SNAPSHOT_HEAD_TIMEOUT)
            .await;
        let (reply, recv) = opened.map_err(unavailable)?;
        let head = SnapshotReply::into_result(reply)?;
        let peer = link.peer();
        let epoch = head.epoch;
        let current = relay.epoch().get();
        if epoch < current {
            return Err(unavailable(format!(
                "{peer} sent a snapshot of epoch {epoch}, but the current epoch is {current}"
            )));
        }
        Ok(Self {
            head,
            recv,
            frames: ChunkReader::default(),
            decoder: ChunkDecoder::new(),
            from_neighbour,
        })
    }

    /// Returns the next page. `count` gets the number of compressed bytes whenever some arrive.
    async fn next(
        &mut self,
        mut count: impl FnMut(usize),
    ) -> Result<Option<Vec<Record>>, LogError> {
        loop {
            if let Some(frame) = self.frames.next().map_err(unavailable)? {
                return self.decoder.decode(&frame).map(Some).map_err(unavailable);
            }
            let chunk = StreamError::within(CHUNK_TIMEOUT, self.recv.chunk()).await;
            let Some(chunk) = chunk.map_err(unavailable)? else {
                return Ok(None);
            };
            count(chunk.len());
            self.frames.push(chunk);
        }
    }
}

/// A whole snapshot, which may take several transfers.
struct Download {
    node: Arc<NodeState>,
    /// The header that the source sent for the first transfer.
    head: SnapshotHead,
    transfer: Transfer,
    last_key: Bytes,
    progress: SnapshotProgress,
    reserve: WindowReserve,
    started: Instant,
}

impl Download {
    async fn next(&mut self) -> Result<Option<Vec<Record>>, LogError> {
        let error = match self.read().await {
            // A transfer from a neighbour is not resumed. There may be no log source to resume at, and a neighbour is near
            // enough that starting over is faster.
            Err(error) if !self.transfer.from_neighbour => error,
            page => return page,
        };
        tracing::info!(%error, revision = self.progress.revision, keys_done = self.progress.keys_done,
            keys_total = self.progress.keys_total, "snapshot interrupted; resuming");
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        for _ in 0..RESUME_ATTEMPTS_MAX {
            backoff.pause().await;
            match self.resume().await {
                Err(LogError::Compacted { .. }) => {
                    return Err(unavailable("the snapshot's revision was compacted"));
                }
                Err(error) if !self.is_same_snapshot() => return Err(error),
                Err(error) => tracing::debug!(%error, "cannot resume the snapshot"),
                page => return page,
            }
        }
        Err(error)
    }

    async fn read(&mut self) -> Result<Option<Vec<Record>>, LogError> {
        let count = |bytes| {
            (self.node.local.received).fetch_add(bytes as u64, Ordering::Relaxed);
            self.reserve.add(bytes * RESERVE_FACTOR);
        };
        let Some(records) = self.transfer.next(count).await? else {
            return if self.progress.keys_done >= self.progress.keys_total {
                Ok(None)
            } else {
                Err(unavailable("the snapshot ended early"))
            };
        };
        self.progress.keys_done += records.len() as u64;
        if let Some(last) = records.last() {
            self.last_key = Bytes::copy_from_slice(last.key());
        }
        self.node.reported.lock().snapshot = Some(self.progress);
        Ok(Some(records))
    }

    /// Opens a new transfer and reads its first page.
    async fn resume(&mut self) -> Result<Option<Vec<Record>>, LogError> {
        let resume = Some(ResumePoint {
            revision: self.progress.revision,
            after_key: self.last_key.clone(),
            keys_done: self.progress.keys_done,
        });
        let link = self.node.source_link().await?;
        let opened = Transfer::open(&self.node, &link, resume.clone(), false).await;
        self.transfer = match (opened, self.node.fallback_hub(&link)) {
            (Err(LogError::Compacted { .. }), Some(hub)) => {
                Transfer::open(&self.node, &hub, resume, false).await?
            }
            (opened, _) => opened?,
        };
        if !self.is_same_snapshot() {
            return Err(unavailable("the home changed during the snapshot"));
        }
        self.progress.resumed += 1;
        self.read().await
    }

    /// Whether the current transfer continues the first transfer. The epoch must match too, because in another epoch the
    /// same revision may have different keys.
    fn is_same_snapshot(&self) -> bool {
        let first = &self.head;
        let current = &self.transfer.head;
        ClusterId(first.cluster_id).matches(ClusterId(current.cluster_id))
            && (first.epoch, first.revision) == (current.epoch, current.revision)
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.node.reported.lock().snapshot = None;
        if self.progress.keys_done < self.progress.keys_total {
            return;
        }
        let local = &self.node.local;
        let empty = WindowReserve::new(local.relay().clone());
        let reserve = std::mem::replace(&mut self.reserve, empty);
        let catch_up_time = RESERVE_TIME_MIN + self.started.elapsed();
        task::spawn(&local.tasks, "window reserve", async move {
            sleep(catch_up_time).await;
            drop(reserve);
        });
    }
}

#[cfg(test)]
mod tests {
    use meridian_link::{
        Endpoint,
        testing::{CertKind, LinkPair, TIMEOUT, node, noise},
    };

    use super::*;
    use crate::{
        local::LocalNode,
        serve::LogServer,
        testing::log::{commit_of, encoder, rev},
    };

    /// Starts a node whose log source is the pair's hub.
    async fn start_node() -> (LinkPair, Arc<NodeState>) {
        let pair = LinkPair::new().await;
        let me = node("eu", "gw-2");
        let config = pair.authority.issue(&me, CertKind::Member);
        let tasks = &pair.node.tasks;
        let endpoint = Endpoint::open(None, &config, &me, tasks).unwrap();
        let local = LocalNode::start(
            endpoint,
            LogServer::new(
                1 << 20,
                crate::serve::LogAccess::Delegate(tokio::sync::watch::channel(None).1),
                None,
            ),
            &crate::Host::new(crate::open_trust(&config).unwrap(), tasks),
            tasks,
        );
        let neighbours = crate::neighbours::Neighbours::new(local.clone(), "", Duration::ZERO);
        let (state, _) = NodeState::new(local, String::new(), neighbours, None);
        state.source.send_replace(Some(pair.link.clone()));
        (pair, state)
    }

    /// Responds to one request with the head of a snapshot at revision 20, and sends no keys.
    async fn serve_head(pair: &LinkPair, epoch: u64, keys_total: u64) {
        let (_, mut send, _recv) = pair.accepted.accept().await.unwrap();
        let head = SnapshotHead {
            cluster_id: 1,
            epoch,
            revision: 20,
            keys_total,
            provenance: None,
        };
        send.finish_with(&SnapshotReply::new(Ok(head)))
            .await
            .unwrap();
    }

    /// Fetches an empty snapshot at revision 20 of `epoch`. Returns the result and the relay's new position.
    async fn fetch_at(
        epoch: u64,
        start: Option<Position>,
    ) -> (Result<Revision, LogError>, Option<Position>) {
        let (pair, state) = start_node().await;
        let local = state.local.clone();
        if let Some(start) = start {
            local.relay().reset_to(ClusterId(1), start);
        }
        let (snapshot, ()) = tokio::join!(fetch(state), serve_head(&pair, epoch, 0));
        (
            snapshot.map(|snapshot| snapshot.revision),
            local.relay().at(),
        )
    }

    #[tokio::test]
    async fn window_keeps_the_revisions_that_arrive_during_a_snapshot() {
        // The snapshot and the log each have four times the size of the window.
        const KEYS: i64 = 40;
        let commit = |number: i64| commit_of(20 + number, &noise(number as u64, 100_000));
        let (pair, state) = start_node().await;
        let relay = state.local.relay().clone();
        let accepting = async {
            let (_, mut send, recv) = pair.accepted.accept().await.unwrap();
            let head = SnapshotHead {
                cluster_id: 1,
                epoch: 0,
                revision: 20,
                keys_total: KEYS as u64,
                provenance: None,
            };
            send.message(&SnapshotReply::new(Ok(head))).await.unwrap();
            (send, recv)
        };
        let (snapshot, (mut send, _recv)) = tokio::join!(fetch(state), accepting);
        let mut pages = snapshot.unwrap().pages;
        let mut chunks = meridian_revlog::ChunkEncoder::new();
        let mut batches = encoder(1, 1);
        for number in 1..=KEYS {
            let chunk = chunks.encode(&commit(KEYS + number).records);
            send.chunks(&mut [chunk]).await.unwrap();
            pages.next().await.unwrap().unwrap();
            relay.push(batches.encode(&[commit(number)]), None).unwrap();
        }
        drop(pages);
        assert!(relay.seek(rev(21), None).is_ok());
        tokio::time::pause();
        sleep(RESERVE_TIME_MIN + TIMEOUT).await;
        assert!(relay.stats().bytes <= 1 << 20);
    }

    #[tokio::test]
    async fn snapshot_does_not_resume_in_a_newer_epoch() {
        let (pair, state) = start_node().await;
        let (snapshot, ()) = tokio::join!(fetch(state), serve_head(&pair, 1, 1));
        let mut pages = snapshot.unwrap().pages;
        let resuming = async { tokio::join!(pages.next(), serve_head(&pair, 2, 1)) };
        let (page, ()) = tokio::time::timeout(TIMEOUT, resuming).await.unwrap();
        let error = page.unwrap().unwrap_err().to_string();
        assert!(error.contains("the home changed"), "{error}");
    }

    #[tokio::test]
    async fn only_snapshots_from_the_current_epoch_are_accepted() {
        let in_epoch_2 = |revision| {
            Some(Position {
                epoch: Epoch::new(2),
                revision: rev(revision),
            })
        };
        let (result, position) = fetch_at(1, in_epoch_2(15)).await;
        assert!(
            result
                .unwrap_err()
                .to_string()
                .contains("the current epoch is 2")
        );
        assert_eq!(position, in_epoch_2(15));
        assert_eq!(
            fetch_at(2, in_epoch_2(15)).await,
            (Ok(rev(20)), in_epoch_2(15))
        );
        assert_eq!(fetch_at(2, None).await, (Ok(rev(20)), in_epoch_2(20)));
    }
}

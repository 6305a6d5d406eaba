//! [`LocalNode`]: the state and the services that a hub and an ordinary node have in common.
//!
//! Both have a QUIC endpoint and a buffer of the log, and both serve the log, snapshots and their status to peers. This
//! module accepts a link's streams, serves those three kinds, and passes all other kinds to the hub's or the node's
//! handler.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use meridian_keyspace::Revision;
use meridian_link::{AcceptedStream, Endpoint, Link, NodeName, StreamError, StreamKind, task};
use meridian_revlog::{Epoch, topology::Topology};
use meridian_runtime::TaskGroup;

use crate::{
    host::Host,
    relay::Relay,
    serve::{LogServer, log::serve_log, snapshot::serve_snapshot},
    status::LinkStatus,
    tracker::{Distance, LinkTracker},
};

/// Time for the streams of a closed link to be dropped.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct LocalNode {
    pub(crate) me: NodeName,
    /// A random number that identifies this process.
    pub(crate) instance: u64,
    pub(crate) endpoint: Endpoint,
    pub(crate) server: LogServer,
    pub(crate) host: Arc<Host>,
    /// Bytes of log and snapshots received.
    pub(crate) received: AtomicU64,
    tracker: Arc<LinkTracker>,
    pub(crate) tasks: TaskGroup,
}

impl LocalNode {
    pub(crate) fn start(
        endpoint: Endpoint,
        server: LogServer,
        host: &Arc<Host>,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        host.add_relay(server.relay.clone(), server.replica.clone());
        let tracker = Arc::<LinkTracker>::default();
        task::spawn_permanent(tasks, "link statistics", tracker.clone().sample());
        task::spawn_permanent(tasks, "cache", server.relay.clone().expire_cache());
        Arc::new(Self {
            me: endpoint.identity().name,
            instance: fastrand::u64(..),
            endpoint,
            server,
            host: host.clone(),
            received: AtomicU64::new(0),
            tracker,
            tasks: tasks.clone(),
        })
    }

    pub(crate) fn relay(&self) -> &Arc<Relay> {
        &self.server.relay
    }

    /// The encoded topology record, or empty bytes if this process has no record.
    pub(crate) fn topology_bytes(&self) -> Bytes {
        let bytes = self.host.topology().as_ref().map(Topology::to_bytes);
        bytes.unwrap_or_default().into()
    }

    /// Serves the streams that the peer opens, until the link closes. Handles the log, snapshots and status, and
    /// passes all other streams to `handler`. When this returns, all handlers have been dropped.
    pub(crate) async fn serve_link<F>(
        self: &Arc<Self>,
        link: &Link,
        handler: impl Fn(AcceptedStream) -> F,
    ) where
        F: Future<Output = Result<(), StreamError>> + Send + 'static,
    {
        let _tracked = self.tracker.track(link, self.distance(link));
        let tasks = self.tasks.child(link.peer());
        let _cancel_on_drop = tasks.token().drop_guard();
        let workers = tasks.child_beside("work", &self.host.workers);
        while let Some(accepted) = link.accept().await {
            let kind = accepted.0;
            let link = link.clone();
            let serving = match kind {
                // The responses to these requests can contain any key, so a peer that is restricted to key prefixes may
                // not make them. Dropping the stream rejects the request.
                StreamKind::Status | StreamKind::StatusAll | StreamKind::Spool
                    if link.peer_identity().scope.is_restricted() =>
                {
                    tracing::debug!(node = %link.peer(), "request rejected: certificate is restricted to key prefixes");
                    continue;
                }
                StreamKind::Log | StreamKind::Snapshot | StreamKind::Status => {
                    self.clone().serve_stream(link.clone(), accepted).boxed()
                }
                _ => handler(accepted).boxed(),
            };
            // Replication runs on other threads than the remaining kinds of streams. Those carry the work of clients,
            // which must not delay replication.
            let is_replication = matches!(
                kind,
                StreamKind::Control
                    | StreamKind::Log
                    | StreamKind::Site
                    | StreamKind::Sibling
                    | StreamKind::Instance
                    | StreamKind::Neighbour
            );
            task::spawn(
                if is_replication { &tasks } else { &workers },
                "stream",
                async move {
                    if let Err(error) = serving.await {
                        tracing::debug!(node = %link.peer(), kind = kind as u8, %error, "stream failed");
                    }
                },
            );
        }
        tasks.stop(STOP_TIMEOUT).await;
    }

    async fn serve_stream(
        self: Arc<Self>,
        link: Link,
        accepted: AcceptedStream,
    ) -> Result<(), StreamError> {
        let node = link.peer();
        let scope = &link.peer_identity().scope;
        match accepted {
            (StreamKind::Log, send, recv) => {
                let distance = self.distance(&link).label();
                let vouch = |received| self.host.site()?.vouch(&node.region, received);
                let Err(reason) = serve_log(
                    &self.server,
                    send,
                    recv,
                    distance,
                    link.peer_identity(),
                    &vouch,
                )
                .await;
                tracing::debug!(%node, %reason, "subscription ended");
            }
            (StreamKind::Snapshot, send, recv) => {
                tracing::info!(%node, "snapshot requested");
                if let Err(error) = serve_snapshot(&self.server, send, recv, scope).await {
                    tracing::info!(%node, %error, "snapshot transfer interrupted");
                }
            }
            (_, mut send, _) => {
                let document = self.host.status();
                send.frame(document.unwrap_or_default().into()).await?;
                send.finish();
            }
        }
        Ok(())
    }

    fn distance(&self, link: &Link) -> Distance {
        if link.peer().region == self.me.region {
            Distance::Lan
        } else {
            Distance::Wan
        }
    }

    /// Returns the status fields that do not depend on the role.
    pub(crate) fn link_status(&self) -> LinkStatus {
        let log = self.relay().stats();
        let [wan, lan] = self.tracker.totals();
        let position = log.at.map_or(0, |at| at.revision.get());
        LinkStatus {
            epoch: log.at.map_or(Epoch::ZERO, |at| at.epoch),
            position,
            head: position,
            wan_in_bytes: wan.received,
            wan_out_bytes: wan.sent,
            lan_in_bytes: lan.received,
            lan_out_bytes: lan.sent,
            raw_bytes: log.raw_bytes,
            coded_bytes: log.coded_bytes,
            compression_ratio: if log.coded_bytes > 0 {
                Some(log.raw_bytes as f64 / log.coded_bytes as f64)
            } else {
                None
            },
            subscribers: self.server.subscribers.load(Ordering::Relaxed),
            window_bytes: log.bytes as u64,
            window_first: log.first.map(Revision::get),
            peers: self.tracker.peers(),
            ..LinkStatus::default()
        }
    }
}

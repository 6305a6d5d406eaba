//! Measures the round-trip time (RTT) from this node to nodes of other regions.
//!
//! Each target has its own link, which carries nothing but an empty datagram per second. The result is QUIC's smoothed RTT
//! for that link.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_link::{NodeName, task};
use meridian_runtime::Backoff;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::DropGuard;

use crate::local::LocalNode;

/// Maximum number of nodes to measure. One per region is enough.
const TARGETS_MAX: usize = 64;

/// QUIC's smoothed RTT follows a change within about ten pings.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// How long a measurement stays valid. This is longer than a link's idle timeout of 10 s.
const SAMPLE_TTL: Duration = Duration::from_secs(15);

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// A node and its `host:port`.
pub type RttTarget = (NodeName, String);

/// The last RTT and when it was measured.
type Sample = Arc<Mutex<Option<(Instant, Duration)>>>;

/// Measures the RTT to a set of nodes.
pub struct RttMonitor {
    local: Arc<LocalNode>,
    targets: Mutex<BTreeMap<RttTarget, (Sample, DropGuard)>>,
}

impl RttMonitor {
    pub(super) fn new(local: Arc<LocalNode>) -> Arc<Self> {
        let targets = Mutex::default();
        Arc::new(Self { local, targets })
    }

    /// Replaces the set of nodes.
    pub fn set_targets(&self, mut targets: Vec<RttTarget>) {
        targets.sort();
        targets.dedup_by(|a, b| a.0 == b.0);
        targets.truncate(TARGETS_MAX);
        let mut running = self.targets.lock();
        running.retain(|target, _| targets.contains(target));
        for target in targets {
            running.entry(target).or_insert_with_key(|target| {
                let sample = Sample::default();
                let pinging = ping(self.local.clone(), target.clone(), sample.clone());
                (
                    sample,
                    task::spawn_guarded(&self.local.tasks, "rtt", pinging),
                )
            });
        }
    }

    /// Returns the smoothed RTT of each node that was reachable recently.
    pub fn measured(&self) -> Vec<(NodeName, Duration)> {
        let targets = self.targets.lock();
        let recent = targets.iter().filter_map(|((node, _), (sample, _))| {
            let (time, rtt) = (*sample.lock())?;
            let is_recent = time.elapsed() < SAMPLE_TTL;
            is_recent.then(|| (node.clone(), rtt))
        });
        recent.collect()
    }
}

async fn ping(local: Arc<LocalNode>, (node, address): RttTarget, sample: Sample) {
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    loop {
        match local.endpoint.connect_node(&address, &node).await {
            Ok(link) => loop {
                *sample.lock() = Some((Instant::now(), link.rtt()));
                link.send_datagram(Bytes::new());
                if timeout(PING_INTERVAL, link.closed()).await.is_ok() {
                    break;
                }
                // Reset the backoff only after the link has stayed open. A peer that rejects this node's certificate
                // closes the link just after the handshake.
                backoff.reset();
            },
            Err(error) => tracing::debug!(%node, address, %error, "RTT measurement failed"),
        }
        backoff.pause().await;
    }
}

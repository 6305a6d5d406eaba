//! How far other regions are, measured on links made for nothing else.
//!
//! Owns one link to each node it is aimed at, on which a datagram goes out every second. Invariant:
//! nothing but the round trip is taken from such a link, and nobody's log or call goes over it. It does
//! not know what the distances are for.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_runtime::{Backoff, TaskGroup};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    NodeName,
    link::{Endpoint, StreamKind, Link, Room},
};

/// Nodes measured at once: one of each other region, in far more regions than anybody has.
const TARGETS_MAX: usize = 64;

/// How often a packet goes out: QUIC's smoothed round trip follows a change in some ten of them.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// A measurement that is older is none: the link is down for longer than its idle timeout (10 s).
const FRESH: Duration = Duration::from_secs(15);

/// Pauses between attempts to link to a node that cannot be reached: a firewall, as a rule.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// A node that is measured: its name and where it listens (host:port).
pub type RttTarget = (NodeName, String);

/// Measures the way to some nodes of other regions.
#[derive(Debug)]
pub struct RttMonitor {
    targets: watch::Sender<Vec<RttTarget>>,
    measured: Arc<Mutex<BTreeMap<NodeName, (Instant, Duration)>>>,
}

impl RttMonitor {
    /// Begins, aimed at nobody.
    pub(crate) fn start(endpoint: Arc<Endpoint>, tasks: &TaskGroup) -> Arc<Self> {
        let rtt_monitor = Arc::new(Self {
            targets: watch::Sender::new(Vec::new()),
            measured: Arc::default(),
        });
        let run = run(
            endpoint,
            rtt_monitor.targets.subscribe(),
            Arc::clone(&rtt_monitor.measured),
            tasks.clone(),
        );
        tasks.spawn_permanent("ranging", crate::until(tasks.token(), run));
        rtt_monitor
    }

    /// Measures these nodes from now on, and no others.
    pub fn set_targets(&self, mut targets: Vec<RttTarget>) {
        targets.sort();
        targets.dedup_by(|one, other| one.0 == other.0);
        targets.truncate(TARGETS_MAX);
        self.targets.send_if_modified(|now| {
            let changed = *now != targets;
            if changed {
                *now = targets;
            }
            changed
        });
    }

    /// The smoothed round trips that were measured lately.
    pub fn measured(&self) -> Vec<(NodeName, Duration)> {
        let measured = self.measured.lock();
        let fresh = measured.iter().filter(|(_, (at, _))| at.elapsed() < FRESH);
        fresh.map(|(node, (_, rtt))| (node.clone(), *rtt)).collect()
    }
}

/// Keeps one task for each target.
async fn run(
    endpoint: Arc<Endpoint>,
    mut targets: watch::Receiver<Vec<RttTarget>>,
    measured: Arc<Mutex<BTreeMap<NodeName, (Instant, Duration)>>>,
    tasks: TaskGroup,
) {
    let mut running: BTreeMap<RttTarget, CancellationToken> = BTreeMap::new();
    loop {
        let wanted = targets.borrow_and_update().clone();
        running.retain(|target, stop| {
            let stays = wanted.contains(target);
            if !stays {
                stop.cancel();
                measured.lock().remove(&target.0);
            }
            stays
        });
        for target in wanted {
            if running.contains_key(&target) {
                continue;
            }
            let stop = tasks.token().child_token();
            let range = range(Arc::clone(&endpoint), target.clone(), Arc::clone(&measured));
            tasks.spawn("range", crate::until(stop.clone(), range));
            running.insert(target, stop);
        }
        if targets.changed().await.is_err() {
            return;
        }
    }
}

/// Measures the way to one node for as long as it is wanted.
async fn range(
    endpoint: Arc<Endpoint>,
    (node, address): RttTarget,
    measured: Arc<Mutex<BTreeMap<NodeName, (Instant, Duration)>>>,
) {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    loop {
        match endpoint.connect_node(&address, &node).await {
            Ok(link) => {
                backoff.reset();
                while link.close_reason().is_none() {
                    let rtt = link.rtt().smoothed;
                    measured.lock().insert(node.clone(), (Instant::now(), rtt));
                    link.send_datagram(Bytes::new());
                    tokio::time::sleep(PING_INTERVAL).await;
                }
            }
            Err(error) => tracing::debug!(%node, %error, "the way to a region cannot be measured"),
        }
        backoff.pause().await;
    }
}

/// Lets a node of another region measure the way to here, and nothing else.
pub(crate) async fn be_measured(link: Link, room: &Room, region: &str) {
    let Some(_seat) = room.seat(&link) else {
        return;
    };
    if let Some((kind, ..)) = link.accept().await {
        refuse(&link, kind, region);
    }
}

fn refuse(link: &Link, kind: StreamKind, region: &str) {
    tracing::warn!(node = %link.peer(), address = %link.remote_address(), ?kind, region,
        "a node of another region wants the log of this one; refused");
    link.close("this node serves its own region; take the log from a hub");
}

//! Collects the traffic and round-trip time (RTT) of a process's links to other nodes, for `meridian status`.

use std::{sync::Arc, time::Duration};

use meridian_link::{Link, Path};
use meridian_runtime::ticker;
use parking_lot::Mutex;

use crate::status::{PeerStatus, Transport};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// QUIC needs this many MTU probes to find the MTU of an Ethernet path.
const MTU_PROBES_MIN: u64 = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Distance {
    Wan,
    Lan,
}

impl Distance {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Wan => "wan",
            Self::Lan => "lan",
        }
    }
}

/// Bytes of QUIC packets.
#[derive(Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) sent: u64,
    pub(crate) received: u64,
}

#[derive(Default)]
pub(crate) struct LinkTracker(Mutex<State>);

/// The tracked links. Readers work on a clone, so that they do not hold the lock while they query every connection.
#[derive(Clone, Default)]
struct State {
    open: Vec<Arc<Entry>>,
    /// The traffic of closed links, by [`Distance`].
    closed: [Traffic; 2],
}

struct Entry {
    link: Link,
    distance: Distance,
    jitter: Mutex<Jitter>,
}

impl Entry {
    fn add_traffic_to(&self, totals: &mut [Traffic; 2]) {
        let stats = self.link.stats();
        totals[self.distance as usize].sent += stats.udp_tx.bytes;
        totals[self.distance as usize].received += stats.udp_rx.bytes;
    }
}

/// RTT variation, smoothed as in RFC 6298.
#[derive(Default)]
struct Jitter {
    last_rtt: Option<Duration>,
    value: Duration,
}

/// Counts a link as open until dropped.
pub(crate) struct TrackedLink<'a>(&'a LinkTracker, Arc<Entry>);

impl Drop for TrackedLink<'_> {
    fn drop(&mut self) {
        let Self(tracker, entry) = self;
        let mut state = tracker.0.lock();
        state.open.retain(|open| !Arc::ptr_eq(open, entry));
        entry.add_traffic_to(&mut state.closed);
    }
}

impl LinkTracker {
    pub(crate) fn track(&self, link: &Link, distance: Distance) -> TrackedLink<'_> {
        let entry = Arc::new(Entry {
            link: link.clone(),
            distance,
            jitter: Mutex::default(),
        });
        self.0.lock().open.push(entry.clone());
        TrackedLink(self, entry)
    }

    /// Returns the WAN and LAN traffic since startup.
    pub(crate) fn totals(&self) -> [Traffic; 2] {
        let State { open, mut closed } = self.0.lock().clone();
        for entry in open {
            entry.add_traffic_to(&mut closed);
        }
        closed
    }

    pub(crate) fn peers(&self) -> Vec<PeerStatus> {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let status = |entry: Arc<Entry>| {
            let stats = entry.link.stats();
            let is_mtu_probed = stats.path.sent_plpmtud_probes >= MTU_PROBES_MIN;
            PeerStatus {
                peer: entry.link.peer().to_string(),
                wan: entry.distance == Distance::Wan,
                transport: match entry.link.path() {
                    Path::Udp => Transport::Udp,
                    Path::Tcp | Path::Sibling | Path::Detour(_) => Transport::Tcp,
                },
                rtt_ms: ms(stats.path.rtt),
                rtt_min_ms: ms(stats.path.min_rtt),
                jitter_ms: ms(entry.jitter.lock().value),
                bytes_sent: stats.udp_tx.bytes,
                bytes_received: stats.udp_rx.bytes,
                lost_packets: stats.path.lost_packets,
                mtu: is_mtu_probed.then_some(stats.path.current_mtu),
            }
        };
        let open = self.0.lock().open.clone();
        let mut peers: Vec<_> = open.into_iter().map(status).collect();
        peers.sort_by(|a, b| (&a.peer, b.bytes_received).cmp(&(&b.peer, a.bytes_received)));
        // There can be two links to one node of the region, because a delegate can also be a neighbour. Show the busier link.
        peers.dedup_by(|a, b| a.peer == b.peer && !a.wan);
        peers
    }

    /// Samples each link's RTT and updates its jitter. Never returns.
    pub(crate) async fn sample(self: Arc<Self>) {
        let mut ticks = ticker(SAMPLE_INTERVAL);
        loop {
            ticks.tick().await;
            let open = self.0.lock().open.clone();
            for entry in open {
                let rtt = entry.link.rtt();
                let mut jitter = entry.jitter.lock();
                let previous = jitter.last_rtt.replace(rtt).unwrap_or(rtt);
                jitter.value = (jitter.value * 3 + rtt.abs_diff(previous)) / 4;
            }
        }
    }
}

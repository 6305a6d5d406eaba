//! Tracks how well UDP has worked for an endpoint's earlier links, so that the dialler can prefer TCP. This module does no I/O.
//!
//! A link may have to avoid UDP although its handshakes succeed. A firewall that inspects traffic passes the first packets
//! of each flow, and drops the rest once it has recognized QUIC. After three such losses in a row, UDP to that peer is
//! avoided for a pause that doubles with each further loss.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use crate::{name::NodeName, socket::Path, timeouts::TIMEOUTS};

/// The number of lost flows after which UDP is still used. A peer that stalls or restarts also makes a flow fall silent, so
/// the first losses do not prove that UDP is blocked.
const LOSSES_TOLERATED: u32 = 2;

/// The results of earlier outgoing links, which influence the paths that the next link tries.
#[derive(Default)]
pub(crate) struct UdpHistory {
    /// The UDP flows to each peer that have recently fallen silent after their handshake.
    losses: BTreeMap<NodeName, Losses>,
    /// The regions to which the last link has needed TCP.
    tcp_regions: BTreeSet<String>,
}

/// What the [`UdpHistory`] contains about one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UdpStatus {
    /// Whether the flows to the peer keep falling silent.
    pub(crate) is_avoided: bool,
    /// Whether the last link to the peer's region has needed TCP.
    pub(crate) has_needed_tcp: bool,
}

struct Losses {
    count: u32,
    avoided_until: Instant,
}

impl UdpHistory {
    /// Records that a UDP flow to `peer` has fallen silent. Returns how long UDP is avoided from now on, if at all.
    pub(crate) fn add_loss(&mut self, peer: &NodeName, now: Instant) -> Option<Duration> {
        self.losses
            .retain(|_, losses| now < losses.avoided_until + TIMEOUTS.udp_loss_expiry);
        let earlier = self.losses.get(peer).map_or(0, |losses| losses.count);
        let pause = (earlier.checked_sub(LOSSES_TOLERATED)).map(|doublings| {
            (TIMEOUTS.udp_pause_min * 2_u32.saturating_pow(doublings)).min(TIMEOUTS.udp_pause_max)
        });
        let losses = Losses {
            count: earlier.saturating_add(1),
            avoided_until: now + pause.unwrap_or_default(),
        };
        self.losses.insert(peer.clone(), losses);
        pause
    }

    /// Records that a link to `peer` was established on `path`.
    pub(crate) fn note_path(&mut self, peer: &NodeName, path: &Path) {
        if *path == Path::Udp {
            self.tcp_regions.remove(&peer.region);
        } else {
            self.tcp_regions.insert(peer.region.clone());
        }
    }

    pub(crate) fn status(&self, peer: &NodeName, now: Instant) -> UdpStatus {
        UdpStatus {
            is_avoided: self.avoids(peer, now),
            has_needed_tcp: self.tcp_regions.contains(&peer.region),
        }
    }

    fn avoids(&self, peer: &NodeName, now: Instant) -> bool {
        planted!(TrustsUdpHandshakes, return false);
        self.losses
            .get(peer)
            .is_some_and(|losses| now < losses.avoided_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::node;

    #[test]
    fn pause_grows_until_udp_has_worked_again() {
        let hub = node("us", "hub");
        let mut flows = UdpHistory::default();
        let mut now = Instant::now();
        for minutes in [0, 0, 1, 2, 4, 8, 16, 32, 60, 60] {
            let pause = flows.add_loss(&hub, now).unwrap_or_default();
            assert_eq!(pause, Duration::from_mins(minutes));
            assert_eq!(flows.avoids(&hub, now), minutes > 0);
            assert!(!flows.avoids(&node("eu", "hub"), now));
            now += pause;
            assert!(!flows.avoids(&hub, now));
        }
        assert_eq!(flows.add_loss(&hub, now + TIMEOUTS.udp_loss_expiry), None);
    }
}

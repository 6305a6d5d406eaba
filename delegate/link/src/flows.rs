//! Decides when a link avoids UDP although its handshakes succeed. It does no I/O.
//!
//! A firewall that inspects traffic passes the first packets of each flow, and drops the rest once it has recognized QUIC.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use crate::name::NodeName;

/// A peer that stalls or restarts looks the same, so the first losses prove nothing.
const LOSSES_TOLERATED: u32 = 2;

/// The losses are forgotten when UDP has worked for this long.
const MEMORY: Duration = Duration::from_secs(60);

/// How long UDP is avoided. The time doubles, because each new attempt interrupts the link.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_hours(1);

/// The UDP flows to each peer that have recently fallen silent after their handshake.
#[derive(Default)]
pub(crate) struct LostFlows(BTreeMap<NodeName, Losses>);

struct Losses {
    count: u32,
    avoided_until: Instant,
}

impl LostFlows {
    /// Counts a loss. Returns how long UDP is avoided from now on.
    pub(crate) fn add(&mut self, peer: &NodeName, now: Instant) -> Option<Duration> {
        self.0.retain(|_, one| now < one.avoided_until + MEMORY);
        let earlier = self.0.get(peer).map_or(0, |losses| losses.count);
        let pause = (earlier.checked_sub(LOSSES_TOLERATED))
            .map(|doublings| PAUSE_MAX.min(PAUSE_MIN * 2_u32.saturating_pow(doublings)));
        let losses = Losses {
            count: earlier.saturating_add(1),
            avoided_until: now + pause.unwrap_or_default(),
        };
        self.0.insert(peer.clone(), losses);
        pause
    }

    pub(crate) fn avoids(&self, peer: &NodeName, now: Instant) -> bool {
        planted!(TrustsUdpHandshakes, return false);
        self.0.get(peer).is_some_and(|one| now < one.avoided_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::node;

    #[test]
    fn pause_grows_until_udp_has_worked_again() {
        let hub = node("us", "hub");
        let mut flows = LostFlows::default();
        let mut now = Instant::now();
        for minutes in [0, 0, 1, 2, 4, 8, 16, 32, 60, 60] {
            let pause = flows.add(&hub, now).unwrap_or_default();
            assert_eq!(pause, Duration::from_mins(minutes));
            assert_eq!(flows.avoids(&hub, now), minutes > 0);
            assert!(!flows.avoids(&node("eu", "hub"), now));
            now += pause;
            assert!(!flows.avoids(&hub, now));
        }
        assert_eq!(flows.add(&hub, now + MEMORY), None);
    }
}

//! The state machines that decide how the log travels from the home's hub to every node.
//!
//! - [`assign`] runs at the hub. It chooses each region's *delegate*, the node that receives the log over the WAN and relays it.
//! - [`hubs`] runs at each node, and chooses the hub to connect to.
//! - [`source`] runs at each node, and chooses whether to read the log from the hub or from the delegate.
//! - [`neighbours`] chooses the nodes of the same region to keep a link to.
//!
//! The first three take events and the time since startup, and return commands. They do no I/O and are deterministic, so a
//! seeded simulation runs the same code. Together they recover from any single fault within 2 s, at an RTT of up to 220 ms.
//! All times in this table are in ms:
//!
//! | fault | detect | reassign or redial | subscribe | total |
//! |---|---|---|---|---|
//! | delegate dead or unreachable | 600 + 50 | | 220 | 870 |
//! | delegate cut off from the hub | 110 + 800 + 50 | 110 | 220 | 1,290 |
//! | delegate stalled | 200 + 110 + 800 + 50 | | 220 | 1,380 |
//! | delegate slow | 200 + 110 + 800 + 50 + 110 | 110 | 220 | 1,600 |
//! | hub dead, or partition healed | 800 + 50 | 440 | 220 | 1,510 |
//!
//! 600 and 800 are timeouts, 200 is the heartbeat interval, 50 is one tick, and 110 is one WAN crossing.
//! [`LinkConfig::failure_grace`](meridian_link::LinkConfig::failure_grace) lengthens the timeouts.

pub(crate) mod assign;
pub(crate) mod hubs;
pub(crate) mod neighbours;
pub(crate) mod source;
mod timing;

use std::{fmt, time::Duration};

use meridian_link::NodeName;

/// The interval at which drivers send `Tick` events.
pub(crate) const TICK: Duration = Duration::from_millis(50);

/// The interval between heartbeats. Three heartbeats fit into the shortest timeout.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// The sequence number of a delegate assignment. It orders the assignments of one hub, and is unrelated to Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Term(u64);

impl Term {
    pub(crate) const fn new(number: u64) -> Self {
        Self(number)
    }

    pub(crate) const fn get(self) -> u64 {
        self.0
    }

    #[must_use]
    pub(crate) const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A hub's choice of delegate for a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// Increases with each change.
    pub(crate) term: Term,
    /// The delegate and its `host:port`. If `None`, every node reads from the hub.
    pub(crate) delegate: Option<(NodeName, String)>,
}

impl Assignment {
    pub(crate) fn delegate_name(&self) -> Option<&NodeName> {
        self.delegate.as_ref().map(|(name, _)| name)
    }
}

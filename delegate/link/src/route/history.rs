//! What the earlier TCP connections of this machine have shown about the paths to the others. It does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use crate::{name::NodeName, socket::Path, timeouts::TIMEOUTS};

/// The state that one search for a path leaves for the next.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The machines to which the last connection has needed a detour.
    distant: BTreeSet<NodeName>,
    /// When the first dial of each machine since its last reply has begun.
    unanswered: BTreeMap<NodeName, Instant>,
}

impl History {
    /// The head start of the direct paths to `peer` over the first detour.
    pub(super) fn detour_delay(&self, peer: &NodeName) -> Duration {
        if self.distant.contains(peer) {
            TIMEOUTS.head_start
        } else {
            TIMEOUTS.detour_delay
        }
    }

    /// Records that `path` has led to `peer`.
    pub(super) fn note_path(&mut self, peer: &NodeName, path: &Path) {
        if let Path::Detour(_) = path {
            self.distant.insert(peer.clone());
        } else {
            self.distant.remove(peer);
        }
    }

    /// Records a dial of `peer` through its load balancer. Returns how long ago the first unanswered dial has begun.
    pub(super) fn note_dial(&mut self, peer: &NodeName, now: Instant) -> Duration {
        let since = self.unanswered.entry(peer.clone()).or_insert(now);
        now.saturating_duration_since(*since)
    }

    /// Records that `peer` has replied without a detour.
    pub(super) fn note_reply(&mut self, peer: &NodeName) {
        self.unanswered.remove(peer);
    }

    /// Deletes the entries of the machines that have left the installation.
    pub(super) fn retain(&mut self, is_member: impl Fn(&NodeName) -> bool) {
        self.distant.retain(|name| is_member(name));
        self.unanswered.retain(|name, _| is_member(name));
    }
}

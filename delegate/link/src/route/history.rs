//! Stores the results of this machine's earlier TCP connections, which tune the next path search. This module does no I/O.
//!
//! If the last connection to a machine needed a detour through a third machine, the next search starts its detours sooner.
//! If a machine behind a load balancer has stopped replying, the next search opens fewer connections to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use crate::{name::NodeName, socket::Path, timeouts::TIMEOUTS};

/// The results of earlier path searches, per machine.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The machines to which the last connection has needed a detour.
    distant: BTreeSet<NodeName>,
    /// For each machine, the time of the first dial since its last reply.
    unanswered: BTreeMap<NodeName, Instant>,
}

impl History {
    /// How long the direct paths to `peer` are tried before the first detour starts.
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

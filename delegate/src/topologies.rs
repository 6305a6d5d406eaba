//! What this process has heard of where the home is: the newest record.
//!
//! Invariants: a record that is no newer than the one here changes nothing; the log's window knows
//! where the epochs of a record began before anybody is told of it. It does not know who leads.

use std::sync::Arc;

use bytes::Bytes;
use meridian_revlog::{EpochStart, Epoch};
use tokio::sync::watch;

use crate::{NodeName, relay::Relay};
use meridian_revlog::topology::{Phase, Role, Topology, Trust};

/// The newest record, and who waits for a newer one.
pub(crate) struct TopologyStore {
    newest: watch::Sender<Option<Topology>>,
    relay: Arc<Relay>,
    pub(crate) trust: Trust,
}

impl TopologyStore {
    pub(crate) fn new(relay: Arc<Relay>, trust: Trust) -> Arc<Self> {
        Arc::new(Self {
            newest: watch::Sender::new(None),
            relay,
            trust,
        })
    }

    /// Takes in a record, unless one as new is here.
    pub(crate) fn observe(&self, record: &Topology) {
        for begun in EpochStart::succession(record.bases()) {
            self.relay.add_epoch(begun);
        }
        self.newest.send_if_modified(|newest| {
            let is_newer = newest.as_ref().is_none_or(|now| record.supersedes(now));
            if is_newer {
                *newest = Some(record.clone());
            }
            is_newer
        });
    }

    /// Verifies and applies a record that `peer` sent. Returns it if it is authentic.
    pub(crate) fn receive(&self, bytes: &[u8], peer: &NodeName) -> Option<Topology> {
        if bytes.is_empty() {
            return None;
        }
        let record = self.trust.read_message(bytes, peer)?;
        self.observe(&record);
        Some(record)
    }

    /// The record as it goes over a link; nothing if there is none.
    pub(crate) fn bytes(&self) -> Bytes {
        let newest = self.newest.borrow();
        newest.as_ref().map(written).unwrap_or_default()
    }

    pub(crate) fn newest(&self) -> Option<Topology> {
        self.newest.borrow().clone()
    }

    /// The newest epoch that has been heard of.
    pub(crate) fn epoch(&self) -> Epoch {
        let newest = self.newest.borrow();
        newest.as_ref().map_or(Epoch::ZERO, Topology::epoch)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Topology>> {
        self.newest.subscribe()
    }
}

/// A record as it goes over a link.
pub(crate) fn written(record: &Topology) -> Bytes {
    record.to_bytes().into()
}

/// The record that a posture goes by.
pub(crate) fn record_of(role: &Role) -> Option<&Topology> {
    match role {
        Role::Leading(record) | Role::Paused(record) | Role::Standby(record) => {
            Some(record)
        }
        Role::Unknown => None,
    }
}

/// The region whose hubs lead, or are about to: what was handed over is soon taken.
pub(crate) fn next_home(record: &Topology) -> &String {
    match &record.phase {
        Phase::Handed { to, .. } => to,
        Phase::Open | Phase::Fenced { .. } => &record.home,
    }
}

/// Where the hubs of a site are (host:port), the best first.
pub(crate) fn hubs_of<'r>(record: &'r Topology, region: &str) -> &'r [String] {
    record.sites.get(region).map_or(&[], Vec::as_slice)
}

//! Passes the log that a process has received from the home's previous hub on to the hub in that process.
//!
//! A hub reads its own cluster's log only once it serves as the home. Nodes that lag at that moment need earlier revisions,
//! which etcd and the replica may have compacted. The process's *uplink* (the node through which it has followed the
//! previous hub) still has those revisions in its buffer. So the new hub's buffer, the *window*, starts with a copy of
//! them.

use meridian_keyspace::Fingerprint;
use meridian_revlog::{Batch, Epoch};

use crate::{relay::ClusterId, serve::LogServer};

/// A copy of an uplink's window. The copy shares the memory of the batches with that window.
pub(super) struct InheritedLog {
    pub(super) cluster_id: ClusterId,
    pub(super) batches: Vec<Batch>,
    /// A write that the hub's cluster must contain. If the write is missing, these batches belong to a history that the
    /// cluster has lost. Batches of an earlier epoch need no such check, because the topology record says where their epoch
    /// ends.
    pub(super) last_write: Option<Fingerprint>,
}

impl InheritedLog {
    /// Copies the window of `uplink` for a hub that is about to serve `epoch`. The copy ends at the replica's revision,
    /// because `last_write` comes from the replica and cannot confirm later revisions.
    pub(super) fn copy(uplink: &LogServer, epoch: Epoch) -> Option<Self> {
        let end = uplink.replica.replica()?.revision();
        let last_write = uplink.replica.last_write(epoch);
        let mut cursor = uplink.relay.seek(uplink.relay.stats().first?, None).ok()?;
        let mut batches = Vec::new();
        uplink
            .relay
            .read(&mut cursor, usize::MAX, &mut batches)
            .ok()?;
        let is_too_new = |batch: &Batch| batch.last() > end || batch.epoch() > epoch;
        batches.truncate(batches.iter().position(is_too_new).unwrap_or(batches.len()));
        Some(Self {
            cluster_id: uplink.relay.cluster_id(),
            batches,
            last_write,
        })
    }
}

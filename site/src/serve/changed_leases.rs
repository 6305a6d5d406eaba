//! Collects the etcd leases that are granted or revoked while a switchover copies all leases to its target.
//!
//! The gate adds the ids (`Leases::track_changes`). `moves::leases` takes them, and sends the current state of each lease to the
//! target.

use std::{collections::BTreeSet, sync::Arc};

use meridian_keyspace::LeaseId;
use parking_lot::Mutex;

/// The leases that may have been granted or revoked through this hub since the gate began to track them.
pub(crate) struct ChangedLeases(pub(super) Arc<Mutex<BTreeSet<LeaseId>>>);

impl ChangedLeases {
    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns the collected leases, and continues with an empty set.
    pub(crate) fn take(&self) -> BTreeSet<LeaseId> {
        std::mem::take(&mut self.0.lock())
    }
}

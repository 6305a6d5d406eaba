//! The leases that change while a switchover copies the others.

use std::{collections::BTreeSet, sync::Arc};

use meridian_keyspace::LeaseId;
use parking_lot::Mutex;

/// The leases that may have been granted or revoked through this hub since the gate began to track them.
pub(crate) struct ChangedLeases(pub(super) Arc<Mutex<BTreeSet<LeaseId>>>);

impl ChangedLeases {
    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns the leases, and starts again without any.
    pub(crate) fn take(&self) -> BTreeSet<LeaseId> {
        std::mem::take(&mut self.0.lock())
    }
}

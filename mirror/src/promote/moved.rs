//! The record of where the home is, which came with the copy: it names the former home.
//!
//! Invariant: it goes in a revision of its own, and only as it was read.

use meridian_home::cluster::{Cluster, LeaseMove, MoveMarker};
use meridian_revlog::topology::KEY;

use super::{PromoteError, retry::settled};

/// Removes it; whether there was one. A hub beside this cluster would serve nobody by it, and without it is
/// that of a home that has never moved.
pub(super) async fn forget(standby: &Cluster) -> Result<bool, PromoteError> {
    let mut was_there = false;
    loop {
        let (_, found) = settled(|| standby.get(KEY)).await?;
        let Some(found) = found else {
            return Ok(was_there);
        };
        was_there = true;
        let note = MoveMarker::Remove {
            key: KEY.to_vec(),
            written: found.mod_revision(),
        };
        let changes = Vec::new();
        let removed = LeaseMove { marker: note, changes };
        settled(|| standby.move_leases(&removed)).await?;
    }
}

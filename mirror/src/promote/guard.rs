//! The mirror's guard, moved on, so that nothing that the mirror has sent is taken any more.
//!
//! A member that was cut off may keep revisions that were passed on to it (decision 0011) for hours, and hand them
//! over when it is back: the next one would still fit. Invariant: the guard's value stays; each of the mirror's
//! transactions asks for its revision, or that it is not there.

use bytes::Bytes;
use meridian_home::cluster::{Cluster, ExpectedKey, WriteOp, Step};
use meridian_keyspace::{LeaseId, Revision};

use super::{PromoteError, retry::settled};
use crate::reserved::GUARD;

/// Writes the guard again.
pub(super) async fn shut(standby: &Cluster) -> Result<(), PromoteError> {
    loop {
        let (_, found) = settled(|| standby.get(GUARD)).await?;
        let (written, value) = found.map_or((Revision::ZERO, Vec::new()), |found| {
            let fields = found.fields();
            (fields.mod_revision, fields.value.to_vec())
        });
        let key = Bytes::from_static(GUARD);
        let again = Step {
            expect: vec![ExpectedKey {
                key: key.clone(),
                mod_revision: written,
                version: None,
                value: None,
            }],
            ops: vec![WriteOp::Put {
                key,
                value: value.into(),
                lease: LeaseId::NONE,
            }],
        };
        let steps = [&again];
        // Refused: the last of the mirror's own came between. An answer that was lost makes it be written twice.
        if settled(|| standby.step(&steps)).await?.taken.is_some() {
            return Ok(());
        }
    }
}

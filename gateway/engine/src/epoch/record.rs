//! The topology record as far as a replica needs it: which epochs began where.

use meridian_revlog::topology::Topology;

use super::Era;

pub(crate) use meridian_revlog::topology::KEY;

/// The epochs that a record names, its own last.
pub(crate) fn eras(record: &Topology) -> impl Iterator<Item = Era> {
    record.bases().map(|(epoch, base)| Era { epoch, base })
}

//! The topology record as far as a replica needs it: which epochs began where.

use meridian_revlog::topology::Topology;

use super::EpochBase;

pub(crate) use meridian_revlog::topology::KEY;

/// The epochs that a record names, its own last.
pub(crate) fn starts(record: &Topology) -> impl Iterator<Item = EpochBase> {
    record.bases().map(|(epoch, base)| EpochBase { epoch, base })
}

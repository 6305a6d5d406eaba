//! What the standby is at, read linearizably: the answer to every doubt.
//!
//! Invariant: what it tells was so at one revision, the newest there was when it began.

use meridian_home::{
    CallError,
    cluster::{Cluster, RangeRead},
};
use meridian_keyspace::{KeyRange, Record, Revision};
use meridian_revlog::topology::KEY as RECORD;

use super::guard::{self, Guard};
use crate::reserved::{GUARD, MARK};

/// What was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StandbyState {
    /// The standby's revision.
    pub(crate) revision: Revision,
    /// The standby's cluster id.
    pub(crate) cluster_id: u64,
    /// The guard as it is there.
    pub(crate) guard: Guard,
    /// The unverified topology key, if the standby's last revision wrote it.
    pub(super) told: Option<Record>,
    /// Since when the guard is there, where not all revisions since then are a mirror's.
    pub(super) miscounted: Option<Revision>,
}

/// Reads the guard, the mark and the topology key at one revision. Each is read by itself, because
/// anyone can fill the range between them.
pub(super) async fn read(standby: &Cluster) -> Result<StandbyState, CallError> {
    Ok(read_with_record(standby).await?.0)
}

/// The same, and the record itself.
pub(crate) async fn read_with_record(
    standby: &Cluster,
) -> Result<(StandbyState, Option<Record>), CallError> {
    let (header, guard) = standby.get(GUARD).await?;
    let (at, guard) = (header.revision, guard.as_ref());
    let (mark, record) =
        tokio::try_join!(read_at(standby, MARK, at), read_at(standby, RECORD, at))?;
    let last = record.as_ref().filter(|record| record.mod_revision() == at);
    let settled = StandbyState {
        revision: at,
        cluster_id: header.cluster_id,
        guard: Guard::read(guard, (mark.as_ref(), record.as_ref()), at),
        told: last.filter(|_| guard.is_none()).cloned(),
        miscounted: guard.and_then(guard::miscounted),
    };
    Ok((settled, record))
}

async fn read_at(cluster: &Cluster, key: &[u8], at: Revision) -> Result<Option<Record>, CallError> {
    let read = RangeRead {
        at: Some(at),
        ..RangeRead::of(KeyRange::from_wire(key, &[]))
    };
    Ok(cluster.range(read).await?.records.into_iter().next())
}

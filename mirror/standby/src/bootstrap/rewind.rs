//! Turns a diverged cluster's own database into a snapshot of the home, so that its repair needs no download over the WAN.
//!
//! After a failover, a former home has some last revisions that the new home lacks. Up to there, both have the same history. etcd
//! stores every change under its revision, so cutting off the last entries returns the keys to that shared state.
//!
//! Leases have no history. A lease that the removed revisions have revoked is therefore added again, with its TTL from the home.

use std::{collections::BTreeSet, fs, path::Path};

use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::{KeyRange, LeaseId, Revision};

use super::{
    download::{BootstrapProgress, DirectSnapshots, blocking, download_snapshot},
    error::{BootstrapError, Result, io_error},
    snapshot::{cut, prepare},
    state::{Files, State},
};
use crate::leases::hold::Hold;

const CONCURRENT_CALLS: usize = 64;

/// The TTL for a lease that has ended at the home too. The value matters little, because the home's log deletes the lease's keys.
const ENDED_TTL_S: i64 = 60;

/// Writes the state of `local` before revision `base` to `file`, for [`Fetch::Copied`](super::Fetch::Copied).
/// Fails if `local` has compacted that state.
pub async fn rewind(
    (local, home): (&Cluster, &Cluster),
    base: Revision,
    file: &Path,
    progress: &dyn BootstrapProgress,
) -> Result<()> {
    let files = Files::lock(file).await?;
    files.remove_all()?;
    let with_ttl = |id| async move {
        let lease = home.lease_time_to_live(id, false).await?;
        Ok::<_, CallError>((id, lease.map_or(ENDED_TTL_S, |lease| lease.granted_ttl)))
    };
    let revoked = stream::iter(revoked_leases(local, base).await?).map(with_ttl);
    let revoked: Vec<_> = revoked
        .buffer_unordered(CONCURRENT_CALLS)
        .try_collect()
        .await?;
    let source = DirectSnapshots(local.clone());
    let mut state = State::new(0, None);
    download_snapshot(&files, &mut state, &source, progress).await?;
    let path = files.partial.clone();
    blocking(move || {
        cut(&path, base, &revoked)?;
        prepare(&path, Hold::EXTENDED)
    })
    .await?;
    fs::rename(&files.partial, file).map_err(io_error(file))
}

/// Returns the leases that no longer exist, but were attached to a key that a revision from `base` on has changed.
async fn revoked_leases(local: &Cluster, base: Revision) -> Result<BTreeSet<LeaseId>> {
    let (header, existing) = local.leases().await?;
    let everything = KeyRange::from_wire(&[0], &[0]);
    let unreadable =
        || BootstrapError::Refused(format!("cannot read the history from revision {base} on"));
    let history = local.home().watch_range(everything, base).await;
    let mut history = history.map_err(|_| unreadable())?;
    let mut leases = BTreeSet::new();
    let mut read = base.previous();
    while read < header.revision {
        let progress = history
            .next()
            .await
            .and_then(Result::ok)
            .ok_or_else(unreadable)?;
        let events = progress.changes.iter().flat_map(|change| &change.events);
        leases.extend(events.filter_map(|event| Some(event.previous.as_ref()?.fields().lease)));
        read = progress.complete_to;
    }
    for id in existing.iter().chain([&LeaseId::NONE]) {
        leases.remove(id);
    }
    Ok(leases)
}

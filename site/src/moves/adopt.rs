//! Prepares a cluster that was restored from a backup for becoming the home (decision 0023).
//!
//! A restored cluster shares its history with the other copies only up to the backup. A restore with `--bump-revision` also puts
//! its revision far above theirs, so they would seem to be merely behind. `recovery` therefore finds the last shared revision and
//! stores it in the new epoch's topology record. Standbys and replicas then detect that they have diverged after that revision.

use meridian_home::{
    CallError,
    cluster::{Cluster, is_compacted},
};
use meridian_keyspace::{KeySpan, Record, Revision};

use crate::{
    role::{
        record::{self, with_timeout},
        refusal::Refusal,
    },
    tenure::{context::Context, progress::Move},
};

/// The revision of a new cluster.
const EMPTY: Revision = Revision::new(1);

/// Half of the number of revisions that a restore skips. A gap of at least this size counts as evidence of a restore.
pub(crate) const RESTORE_GAP: i64 = 500_000_000;

/// Returns a revision up to which the restored cluster has the original history. The result may be too low, which is safe.
///
/// `--bump-revision` compacts the cluster at its new revision, so the keys at that revision are exactly the backup's keys, whatever
/// clients have written since. Without that option, the last compaction precedes the backup.
pub(crate) async fn last_shared_revision(cluster: &Cluster) -> Result<Revision, CallError> {
    let compacted = cluster.compacted_revision().await?.max(EMPTY);
    let mut scan = cluster.scan(&KeySpan::ALL.to_owned(), compacted);
    let mut newest = EMPTY;
    while let Some(page) = with_timeout(scan.next_page()).await? {
        newest = page.iter().map(Record::mod_revision).fold(newest, Ord::max);
    }
    Ok(newest)
}

/// Compacts the cluster at its current revision, so that no reader can continue from a revision before the new epoch.
pub(crate) async fn end_history(cx: &Context, report: &mut Move) -> Result<(), Refusal> {
    let cluster = &cx.copy.cluster;
    let revision = record::revision(&cx.local.cluster).await?;
    // A replica that rolls back to the shared revision must be forced to load a snapshot. etcd still serves a watch from the
    // compacted revision itself, so leave a gap of one more revision.
    if report.shared_revision == Some(revision.previous()) {
        report.shared_revision = Some(revision.previous().previous().max(EMPTY));
    }
    match with_timeout(cluster.compact(revision, false)).await {
        Err(error) if !is_compacted(&error) => return Err(error.into()),
        _ => cx.parts.hub.reset_log(),
    }
    cx.verification.tracker.discard_verification();
    Ok(())
}

//! Prepares a cluster that was restored from a backup for becoming the home (decision 0023).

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

/// Half of the revisions that a restore skips.
pub(crate) const RESTORE_GAP: i64 = 500_000_000;

/// Returns a revision up to which the restored history is the original one. It may be too low, which is safe.
///
/// `--bump-revision` compacts the cluster at its new revision, so the keys there are exactly those of the backup,
/// whatever clients have written since. Without that option, the last compaction precedes the backup.
pub(crate) async fn last_shared_revision(cluster: &Cluster) -> Result<Revision, CallError> {
    let compacted = cluster.compacted_revision().await?.max(EMPTY);
    let mut scan = cluster.scan(&KeySpan::ALL.to_owned(), compacted);
    let mut newest = EMPTY;
    while let Some(page) = with_timeout(scan.next_page()).await? {
        newest = page.iter().map(Record::mod_revision).fold(newest, Ord::max);
    }
    Ok(newest)
}

/// Compacts the cluster, so that no reader continues in the history before the new epoch.
pub(crate) async fn end_history(cx: &Context, report: &mut Move) -> Result<(), Refusal> {
    let cluster = &cx.copy.cluster;
    let revision = record::revision(&cx.local.cluster).await?;
    // A replica that has rolled back must need a snapshot, and etcd still serves a watch from the compacted revision.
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

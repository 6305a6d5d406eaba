//! Compacts the target of a switchover at the same revision as the home, so that clients see the same history after the move.
//!
//! The log does not contain compactions, and a mirror looks for them only twice a minute. So the home sends its compacted revision
//! to the target. etcd takes up to 100 ms to report that revision, which is too long for the pause of writes. [`prepare`] therefore
//! copies it before the pause. During the pause, [`copy`] usually needs only one read to confirm that it has not changed.

use std::time::Duration;

use meridian_home::{CallError, cluster::is_compacted};
use meridian_keyspace::Revision;
use tokio::time::{sleep, timeout};

use crate::{
    role::{
        peers::{self, PeerRequest},
        record::with_timeout,
    },
    tenure::context::Context,
};

/// The time limit for [`prepare`]. Work that does not fit into it is done during the pause.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Compacts the target `to` before writes are paused. Returns the revision up to which it is now compacted, or zero after a
/// timeout.
pub(crate) async fn prepare(cx: &Context, to: &str) -> Revision {
    let copied = timeout(PREPARE_TIMEOUT, copy(cx, to, Revision::ZERO)).await;
    copied.unwrap_or_default()
}

/// Compacts the target as far as the home, and returns that revision. Sends nothing if the home is not compacted past `copied`.
/// Retries forever, so the caller must set a timeout.
pub(crate) async fn copy(cx: &Context, to: &str, copied: Revision) -> Revision {
    loop {
        if let Ok(Some(compacted)) = try_copy(cx, to, copied).await {
            return compacted;
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn try_copy(cx: &Context, to: &str, copied: Revision) -> Result<Option<Revision>, CallError> {
    let cluster = &cx.copy.cluster;
    if !with_timeout(cluster.is_compacted_past(copied)).await? {
        return Ok(Some(copied));
    }
    let compacted = cluster.compacted_revision().await?;
    // The etcd member that reported `compacted` may lag behind and have missed a later compaction.
    if with_timeout(cluster.is_compacted_past(compacted)).await? {
        return Ok(None);
    }
    let request = PeerRequest::Compact {
        epoch: cx.driver_state.lock().epoch,
        revision: compacted.get(),
    };
    let response = peers::send::<()>(&cx.parts.hub, to, &request).await;
    Ok(response.map(|()| compacted))
}

/// Handles the home's request at the target: compacts this standby's cluster. Returns false if the compaction has failed, or if the
/// mirror has not reached `revision`.
pub(crate) async fn apply(cx: &Context, revision: Revision) -> bool {
    // The history of a cluster that is not a copy of the home may be the only record of lost writes.
    if cx.position() < revision || cx.divergence().is_some() {
        return false;
    }
    let result = with_timeout(cx.copy.cluster.compact(revision, false)).await;
    result.err().is_none_or(|error| is_compacted(&error))
}

//! Gives the target of a switchover the home's compacted revision. The log does not show compactions, and a mirror
//! looks for them only twice a minute.
//!
//! etcd takes up to 100 ms to name its compacted revision. So that is copied before the pause, which then needs only
//! one read to confirm that it has not changed.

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

/// The work that does not fit into this time is left to the pause.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns a revision up to which the target is compacted.
pub(crate) async fn prepare(cx: &Context, to: &str) -> Revision {
    let copied = timeout(PREPARE_TIMEOUT, copy(cx, to, Revision::ZERO)).await;
    copied.unwrap_or_default()
}

/// Compacts the target as far as the home, unless that is no further than `copied`. Returns the revision. The caller
/// sets the timeout.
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
    // The member that has responded may lag behind.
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

/// Compacts this standby's cluster. Returns false if that has failed, or if its mirror has not reached `revision`.
pub(crate) async fn apply(cx: &Context, revision: Revision) -> bool {
    // The history of a cluster that is no copy of the home may be the only record of lost writes.
    if cx.position() < revision || cx.divergence().is_some() {
        return false;
    }
    let result = with_timeout(cx.copy.cluster.compact(revision, false)).await;
    result.err().is_none_or(|error| is_compacted(&error))
}

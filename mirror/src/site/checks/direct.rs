//! Checks for clients that write to the home's etcd directly. A switchover can neither pause nor redirect
//! them.

use futures_util::{StreamExt, stream};
use meridian_home::{
    DIRECT_WRITE_WINDOW, DirectWrite,
    cluster::{Cluster, RangeRead},
};
use meridian_keyspace::KeyRange;
use tokio::time::timeout;

use super::{CALL_TIMEOUT, Context, Refused, refused};
use crate::site::DIRECT_ROLE;

const KEYS_SHOWN: usize = 5;
const CONCURRENCY: usize = 32;

/// Returns the line to print, or the refusal. `base` is the first revision of the current epoch: earlier ones
/// can have come with a rebuild, from another home.
pub(super) async fn check_direct_writes(cx: &Context, base: i64, is_allowed: bool) -> Result<String, Refused> {
    let mut writes = cx.hub.direct_writes().await;
    writes.retain(|write| write.revision.get() >= base);
    let writes: Vec<DirectWrite> = stream::iter(writes)
        .map(|write| unless_lease_end(&cx.local.cluster, write))
        .buffered(CONCURRENCY)
        .filter_map(std::future::ready)
        .collect()
        .await;
    let (region, minutes) = (&cx.config.region, DIRECT_WRITE_WINDOW.as_secs() / 60);
    let Some(last) = writes.last() else {
        return Ok(format!(
            "all writes came through the hub (in the last {minutes} minutes, or since it began to lead)"
        ));
    };
    let mut keys = Vec::new();
    for write in writes.iter().rev() {
        let key = format!("\"{}\"", write.key.escape_ascii());
        if keys.len() < KEYS_SHOWN && !keys.contains(&key) {
            keys.push(key);
        }
    }
    let found = format!(
        "clients write directly to {region}'s etcd: at least {} revisions in the last {minutes} minutes, the \
         latest {} s ago, with keys such as {}",
        writes.len(),
        last.time.elapsed().as_secs(),
        keys.join(", ")
    );
    if cx.config.lockout {
        Ok(format!(
            "warning: {found}. Lockout stops them only if {DIRECT_ROLE} is their only role that can write"
        ))
    } else if is_allowed {
        Ok(format!(
            "warning: {found}; continuing because of --allow-direct-writes"
        ))
    } else {
        Err(refused(
            found,
            "what they write after a switchover is lost. Point them at a gateway (docs/moving.md). If they \
             have stopped, retry with --allow-direct-writes",
        ))
    }
}

/// Drops a delete unless its key is known to have had no lease.
async fn unless_lease_end(cluster: &Cluster, write: DirectWrite) -> Option<DirectWrite> {
    if !write.is_delete {
        return Some(write);
    }
    let before = RangeRead {
        at: Some(write.revision.previous()),
        ..RangeRead::of(KeyRange::from_wire(&write.key, &[]))
    };
    let page = timeout(CALL_TIMEOUT, cluster.range(before)).await.ok()?.ok()?;
    page.records
        .first()?
        .fields()
        .lease
        .is_none()
        .then_some(write)
}

//! The end of leases: revokes those that have run out.
//!
//! Invariant: a lease is revoked after it has run out, never before; between, it cannot be
//! renewed. One task, which sleeps until the next lease runs out.

use std::sync::Arc;

use meridian_keyspace::LeaseId;
use tokio::time::sleep_until;

use super::{job::Job, node::Node};

/// Leases in one job: each is a revision of its own, so that this many take some milliseconds.
const EXPIRY_BATCH: usize = 512;

pub(super) async fn expire_leases(node: Arc<Node>) {
    let stop = node.tasks.token();
    loop {
        let expired = next_expired(&node);
        if !expired.is_empty() {
            // The writer ends only with the process; what was not revoked is revoked after a start.
            if node
                .submit(1, |reply| Job::Expire(expired, reply))
                .await
                .is_err()
            {
                return stop.cancelled().await;
            }
            continue;
        }
        tokio::select! {
            () = sleep_until_next_expiry(&node) => {}
            () = node.committed.lease_granted.notified() => {}
            () = stop.cancelled() => return,
        }
    }
}

fn next_expired(node: &Node) -> Vec<LeaseId> {
    let now = node.committed.lease_clock();
    let mut expired = node.committed.leases.lock().expired(now);
    expired.truncate(EXPIRY_BATCH);
    expired
}

/// Ends when the lease that runs out first, as of now, has run out. A renewal only makes it later.
async fn sleep_until_next_expiry(node: &Node) {
    let next = node.committed.leases.lock().next_expiry();
    match next {
        Some(at) => sleep_until(node.committed.instant_of(at)).await,
        None => std::future::pending().await,
    }
}

//! The Lease service and lease expiry. As in etcd, renewals are not persisted.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_etcd_api::etcdserverpb as pb;
use meridian_home::{CallError, Replies, StreamCall};
use meridian_keyspace::LeaseId;
use tokio::time::sleep_until;

use super::node::{Node, decode, encode};

/// Maximum number of leases revoked in one job.
const EXPIRY_BATCH: usize = 512;

pub(super) async fn grant(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::LeaseGrantRequest = decode(message)?;
    let grant = node.write(1, move |state| {
        Ok((
            state.grant(LeaseId::new(request.id), request.ttl)?,
            state.revision(),
        ))
    });
    let ((id, ttl), revision) = grant.await?;
    Ok(encode(&pb::LeaseGrantResponse {
        header: node.header_at(revision),
        id: id.get(),
        ttl,
        error: String::new(),
    }))
}

pub(super) async fn revoke(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::LeaseRevokeRequest = decode(message)?;
    let id = LeaseId::new(request.id);
    let revision = node.write(1, move |state| state.revoke(id)).await?;
    Ok(encode(&pb::LeaseRevokeResponse {
        header: node.header_at(revision),
    }))
}

pub(super) fn time_to_live(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::LeaseTimeToLiveRequest = decode(message)?;
    let id = LeaseId::new(request.id);
    let header = node.header();
    let leases = node.committed.leases.lock();
    let (Some(remaining), Some(granted_ttl)) = (
        leases.remaining(id, node.committed.lease_clock()),
        leases.granted(id),
    ) else {
        let missing = pb::LeaseTimeToLiveResponse {
            header,
            id: request.id,
            ttl: -1,
            ..Default::default()
        };
        return Ok(encode(&missing));
    };
    let keys = if request.keys {
        leases.keys(id).map(Bytes::copy_from_slice).collect()
    } else {
        Vec::new()
    };
    let ttl = i64::try_from(remaining.as_secs()).unwrap_or(i64::MAX);
    Ok(encode(&pb::LeaseTimeToLiveResponse {
        header,
        id: request.id,
        ttl,
        granted_ttl,
        keys,
    }))
}

pub(super) fn leases(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let pb::LeaseLeasesRequest {} = decode(message)?;
    let leases = node.committed.leases.lock();
    let leases = leases
        .ids()
        .map(|id| pb::LeaseStatus { id: id.get() })
        .collect();
    Ok(encode(&pb::LeaseLeasesResponse {
        header: node.header(),
        leases,
    }))
}

pub(super) fn keep_alive(node: &Arc<Node>, call: StreamCall) -> Replies {
    let node = Arc::clone(node);
    Replies::new(call.requests.map(move |message| {
        let request: pb::LeaseKeepAliveRequest = decode(message)?;
        // As in etcd, the header's revision must not be later than the renewal.
        let header = node.header();
        let ttl = renew(&node, LeaseId::new(request.id));
        Ok(encode(&pb::LeaseKeepAliveResponse {
            header,
            id: request.id,
            ttl,
        }))
    }))
}

/// Renews a lease. Returns its TTL, or zero if it does not exist.
pub(super) fn renew(node: &Node, id: LeaseId) -> i64 {
    let now = node.committed.lease_clock();
    node.committed.leases.lock().renew(id, now).unwrap_or(0)
}

pub(super) async fn expire_leases(node: Arc<Node>) {
    let stop = node.tasks.token();
    loop {
        let expired = next_expired(&node);
        if !expired.is_empty() {
            let revoke = node.write(1, |state| {
                // A client may have revoked the lease in the meantime.
                expired.into_iter().for_each(|id| _ = state.revoke(id));
                Ok(())
            });
            if revoke.await.is_err() {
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

/// Renewals need no wakeup, because they only delay an expiry.
async fn sleep_until_next_expiry(node: &Node) {
    let next = node.committed.leases.lock().next_expiry();
    match next {
        Some(at) => sleep_until(node.committed.instant_of(at)).await,
        None => std::future::pending().await,
    }
}

//! Lists and renews many etcd leases at once.
//!
//! A mirror uses these functions to keep the leases on its standby alive. A promotion and a move of the home use them so that no
//! lease expires while clients cannot renew it.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_home::{CallError, ResponseHeader, cluster::Cluster, keepalive::Renewal};
use meridian_keyspace::{LeaseId, Revision};

use super::hold::MARKER;
use crate::retry::{call_within, unavailable};

/// The number of renewals per keepalive stream. A follower forwards each renewal to the leader, which takes about a millisecond.
pub(super) const RENEW_BATCH: usize = 256;
const BATCH_TIMEOUT: Duration = Duration::from_secs(8);
const CONCURRENT_BATCHES: usize = 8;

/// [`list_since`] needs two responses from the same up-to-date member. This is enough for seven
/// members, even if a few lag.
const LIST_ATTEMPTS: usize = 12;

/// Renews all leases except the marker, the reserved lease that identifies a standby. Returns the id and TTL of each.
pub async fn renew_all(cluster: &Cluster) -> Result<Vec<(LeaseId, i64)>, CallError> {
    let revision = cluster.read_index().await?.revision;
    let mut ids = list_since(revision, || cluster.leases()).await?;
    ids.retain(|id| *id != MARKER);
    renew_leases(cluster, ids).await
}

/// Renews leases. Returns the id and TTL of those that exist.
pub async fn renew_leases(
    cluster: &Cluster,
    ids: Vec<LeaseId>,
) -> Result<Vec<(LeaseId, i64)>, CallError> {
    let batches: Vec<Vec<LeaseId>> = ids.chunks(RENEW_BATCH).map(<[LeaseId]>::to_vec).collect();
    let renewed: Vec<_> = stream::iter(batches)
        .map(|batch| async move { renew_batch(cluster, &batch).await })
        .buffer_unordered(CONCURRENT_BATCHES)
        .try_collect()
        .await?;
    let live = renewed.into_iter().flatten().filter(|lease| lease.ttl > 0);
    Ok(live.map(|lease| (lease.lease, lease.ttl)).collect())
}

pub(super) async fn renew_batch(
    cluster: &Cluster,
    ids: &[LeaseId],
) -> Result<Vec<Renewal>, CallError> {
    call_within(BATCH_TIMEOUT, cluster.lease_keep_alive(ids)).await
}

/// Returns a list of leases that is at least as new as `revision`.
///
/// etcd lists leases from one member's local state, which may lag. A response's own header does not prove that its list is as new as the
/// header's revision. So a list is accepted only if the same member had already reported `revision` in an earlier response.
pub(crate) async fn list_since<F>(
    revision: Revision,
    mut list: impl FnMut() -> F,
) -> Result<Vec<LeaseId>, CallError>
where
    F: Future<Output = Result<(ResponseHeader, Vec<LeaseId>), CallError>>,
{
    let mut member_revisions = BTreeMap::new();
    for _ in 0..LIST_ATTEMPTS {
        let (header, ids) = list().await?;
        let before = member_revisions.insert(header.member_id, header.revision);
        if before.is_some_and(|before| before >= revision) {
            return Ok(ids);
        }
    }
    Err(unavailable("no member returned a current list of leases"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members at these revisions respond in turn. Each returns its own id as the only lease.
    async fn list_from(revisions: &[i64]) -> Result<Vec<LeaseId>, CallError> {
        let mut turns = (1..).zip(revisions).cycle();
        let list = || {
            let (member, revision) = turns.next().unwrap();
            let header = ResponseHeader {
                member_id: member,
                revision: Revision::new(*revision),
                ..ResponseHeader::default()
            };
            std::future::ready(Ok((header, vec![LeaseId::new(member.cast_signed())])))
        };
        list_since(Revision::new(10), list).await
    }

    #[tokio::test]
    async fn lists_of_lagging_members_are_ignored() {
        assert_eq!(list_from(&[10]).await.unwrap(), [LeaseId::new(1)]);
        assert_eq!(list_from(&[12, 11, 10]).await.unwrap(), [LeaseId::new(1)]);
        assert_eq!(list_from(&[9, 8, 10]).await.unwrap(), [LeaseId::new(3)]);
        assert!(list_from(&[9, 9, 9]).await.is_err());
    }
}

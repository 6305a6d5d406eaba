//! Turns a site's cluster into plain etcd, for `meridian leave --all`.
//!
//! Meridian leaves several things in a cluster that only a hub needs or understands: the leases of the hubs' election,
//! leases with extended TTLs, its own keys, and its own users. These functions remove them. Call them only when no hub uses
//! the cluster any more.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use meridian_home::{
    CallError, EtcdError,
    call::{LEADER_PREFIX, RESERVED_PREFIX},
    cluster::{Cluster, FRONTEND_USER, HUB_USER, UserChange, WriteOp},
};
use meridian_keyspace::{KeyRange, LeaseId};
use meridian_site::{LocalReads, close_election};
use meridian_standby::{
    leases::{Hold, extension, renew_all},
    promote::{self, PromoteError, PromoteOptions, PromoteProgress},
    reserved,
    users::TEMPORARY_ROLE,
};
use serde::{Deserialize, Serialize};

use crate::{
    etcd::{
        client::{remove_member, within},
        split_name,
    },
    record::{self, Machine},
};

/// An election lease that has not been renewed for this many seconds has no active hub. A hub renews the lease four times a
/// second, and etcd rounds the remaining time down.
const ELECTION_IDLE_S: i64 = 3;

/// About what etcd stores for a revision besides the key and the value.
const REVISION_BYTES: usize = 100;

/// The timeout of each call. It is enough for an election in etcd, after which a call is made again.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// What [`make_plain`] has done.
#[derive(Debug, Serialize, Deserialize)]
pub struct PlainCluster {
    /// The number of leases that have got their original TTL back.
    #[serde(rename = "restored_leases")]
    pub restored_leases: u64,
    /// The hexadecimal ids of the leases that keep their extended TTL, because they have a key of more than 300 KiB.
    #[serde(rename = "extended_leases")]
    pub extended_leases: Vec<String>,
    /// The number of keys that remain under `meridian/`. They hold the data of the other protocols' clients.
    #[serde(rename = "kept_keys")]
    pub kept_keys: i64,
}

/// Returns whether a hub has acted for this cluster in the last few seconds.
pub async fn has_active_hub(cluster: &Cluster) -> Result<bool> {
    for id in election_leases(cluster).await? {
        let lease = within(CALL_TIMEOUT, cluster.lease_time_to_live(id, false)).await?;
        if lease.is_some_and(|lease| lease.granted_ttl - lease.remaining_ttl < ELECTION_IDLE_S) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Takes the members of these `machines` out of a managed cluster. The call can be repeated.
///
/// A machine that has missed the end of the installation would otherwise find its cluster again, and run a hub on it.
pub async fn remove_members(cluster: &Cluster, machines: &[&Machine]) -> Result<()> {
    for member in within(CALL_TIMEOUT, cluster.members()).await? {
        let name = split_name(&member.name).0;
        if machines.iter().any(|machine| machine.member_name() == name) {
            let removed = remove_member(cluster, member.id).await;
            removed.with_context(|| format!("cannot remove the etcd member {name}"))?;
        }
    }
    Ok(())
}

/// Revokes the leases of the hubs' election. The call can be repeated.
///
/// With `closed_to`, this leaves a special election lease that keeps the hubs of that region from ever serving again.
pub async fn end_election(cluster: &Cluster, closed_to: Option<&str>) -> Result<()> {
    for id in election_leases(cluster).await? {
        within(CALL_TIMEOUT, cluster.lease_revoke(id)).await?;
    }
    match closed_to {
        Some(region) => within(CALL_TIMEOUT, close_election(cluster, region)).await,
        None => Ok(()),
    }
}

/// Fails if [`make_plain`] would fill the cluster's quota. etcd reports its quota only since version 3.6, so older versions
/// always pass.
pub async fn check_room(cluster: &Cluster) -> Result<()> {
    let status = within(CALL_TIMEOUT, cluster.status()).await?;
    // Each key with an extended lease is written twice.
    let needed = |leased: i64| status.db_in_use + 2 * leased;
    let Some(quota) = status
        .db_quota
        .filter(|quota| needed(status.db_in_use) > *quota)
    else {
        return Ok(());
    };
    let mut by_lease = BTreeMap::<LeaseId, usize>::new();
    let mut scan = cluster.scan(&KeyRange::prefix(b""), status.header.revision);
    while let Some(page) = within(CALL_TIMEOUT, scan.next_page()).await? {
        for record in &page {
            let fields = record.fields();
            let bytes = fields.key.len() + fields.value.len() + REVISION_BYTES;
            *by_lease.entry(fields.lease).or_default() += bytes;
        }
    }
    by_lease.remove(&LeaseId::NONE);
    let mut leased = 0;
    for (id, bytes) in by_lease {
        let lease = within(CALL_TIMEOUT, cluster.lease_time_to_live(id, false)).await?;
        if lease.is_some_and(|lease| extension::original(lease.granted_ttl).is_some()) {
            leased += i64::try_from(bytes)?;
        }
    }
    ensure!(
        needed(leased) <= quota,
        "restoring the TTLs writes each key with a lease twice, after which etcd would have {} bytes. Its quota is {quota}. \
         Raise --quota-backend-bytes, or compact it, and repeat the command",
        needed(leased)
    );
    Ok(())
}

/// Gives the leases their original TTLs, and deletes the installation's own keys. The call can be repeated.
pub async fn make_plain(
    cluster: &Cluster,
    progress: &(dyn Fn(PromoteProgress) + Sync),
) -> Result<PlainCluster> {
    let options = PromoteOptions {
        hold: Some(Hold::EXTENDED.duration()),
        logical: None,
    };
    let promoted = match promote::run(cluster, &options, progress).await {
        // The marker of a promotion may be from before Meridian adopted the cluster. Delete the marker, and promote again.
        Err(PromoteError::AlreadyPromoted) => {
            delete(cluster, &[KeyRange::prefix(reserved::PROMOTION)]).await?;
            promote::run(cluster, &options, progress).await
        }
        result => result,
    };
    let promoted = promoted.map_err(|error| match error {
        PromoteError::Call(error) if error.is(EtcdError::NO_SPACE) => anyhow!(
            "etcd is full. Raise its --quota-backend-bytes, or compact and defragment it. Then run `etcdctl alarm disarm`"
        ),
        PromoteError::Call(error) => anyhow!("a request to etcd failed: {error}"),
        error => error.into(),
    })?;
    let own_keys = [
        record::KEY,
        LocalReads::KEY,
        LEADER_PREFIX.as_bytes(),
        reserved::GUARD,
        reserved::MARKER_CHECK,
        reserved::PROMOTION,
    ];
    delete(cluster, &own_keys.map(KeyRange::prefix)).await?;

    let mut leases = renew_all(cluster).await?;
    leases.retain(|(_, ttl)| extension::original(*ttl).is_some());
    let reserved = KeyRange::prefix(RESERVED_PREFIX);
    Ok(PlainCluster {
        restored_leases: promoted.leases,
        extended_leases: leases
            .iter()
            .map(|(id, _)| format!("{:x}", id.get()))
            .collect(),
        kept_keys: within(CALL_TIMEOUT, cluster.count(&reserved, None)).await?,
    })
}

/// Deletes the built-in users and roles. The call can be repeated, even if `cluster` logs in as the user that is deleted last.
pub async fn delete_own_users(cluster: &Cluster) -> Result<()> {
    let changes = [
        UserChange::DeleteUser(FRONTEND_USER.to_owned()),
        UserChange::DeleteRole(FRONTEND_USER.to_owned()),
        UserChange::DeleteRole(TEMPORARY_ROLE.to_owned()),
        UserChange::DeleteUser(HUB_USER.to_owned()),
    ];
    let is_done = |error: &CallError| {
        error.is(EtcdError::USER_NOT_FOUND)
            || error.is(EtcdError::ROLE_NOT_FOUND)
            || error.is(EtcdError::AUTH_FAILED) && cluster.user() == Some(HUB_USER)
    };
    for change in &changes {
        let deleted = async {
            match cluster.change_users(change).await {
                Err(error) if is_done(&error) => Ok(()),
                result => result,
            }
        };
        within(CALL_TIMEOUT, deleted).await?;
    }
    Ok(())
}

async fn election_leases(cluster: &Cluster) -> Result<Vec<LeaseId>> {
    let (_, mut ids) = within(CALL_TIMEOUT, cluster.all_leases()).await?;
    ids.retain(|id| id.is_hub_election());
    Ok(ids)
}

async fn delete(cluster: &Cluster, ranges: &[KeyRange]) -> Result<()> {
    let deletion = |range: &KeyRange| {
        let (key, end) = range.to_wire();
        WriteOp::DeleteRange {
            key: key.to_vec().into(),
            end: end.to_vec().into(),
        }
    };
    let deletions: Vec<_> = ranges.iter().map(deletion).collect();
    within(CALL_TIMEOUT, cluster.transact(&[], &deletions)).await?;
    Ok(())
}

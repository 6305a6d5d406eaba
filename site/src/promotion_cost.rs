//! Estimates how long a new home needs to restore its leases. Writes stay paused during that time, and
//! the switchover can no longer be rolled back.
//!
//! Each lease is revoked and granted again, and etcd syncs its database for every revocation. The time
//! therefore depends on the standby's disks, and the standby measures it.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::LeaseId;
use meridian_mirror::leases::{Hold, standby_ttl};
use tokio::time::Instant;

/// Leases in one measurement. A standby that has fewer is not measured.
pub(crate) const SAMPLE: u32 = 32;
/// The same concurrency as in a promotion.
const CONCURRENCY: usize = 16;

/// Assumed without a measurement: a slow network disk.
const DEFAULT_PER_LEASE: Duration = Duration::from_millis(10);
/// The time to detach one key from its lease and attach it again, when a transaction has thousands of keys.
const PER_KEY: Duration = Duration::from_micros(100);
const SAFETY_FACTOR: u32 = 2;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PromotionCost {
    /// As measured by the target.
    pub(crate) per_lease: Option<Duration>,
    /// Keys attached to leases.
    pub(crate) keys: usize,
}

impl PromotionCost {
    /// Returns how much of the write pause to reserve for the promotion.
    pub(crate) fn total(self, leases: usize) -> Duration {
        let times =
            |each: Duration, count| each.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        times(self.per_lease.unwrap_or(DEFAULT_PER_LEASE), leases)
            .saturating_add(times(PER_KEY, self.keys))
            .saturating_mul(SAFETY_FACTOR)
    }
}

/// Counts the keys attached to `leases`.
pub(crate) async fn count_keys(
    cluster: &Cluster,
    leases: Vec<LeaseId>,
) -> Result<usize, CallError> {
    stream::iter(leases)
        .map(|id| cluster.lease_time_to_live(id, true))
        .buffer_unordered(CONCURRENCY)
        .try_fold(0, async |sum, lease| {
            Ok(sum + lease.map_or(0, |lease| lease.keys.len()))
        })
        .await
}

/// Measures the time to restore one lease. It makes the same calls as a promotion, on temporary leases. These
/// have no keys, so no revision is created. The mirror revokes any that are left behind.
pub(crate) async fn measure(cluster: &Cluster, hold: Hold) -> Result<Duration, CallError> {
    let start = Instant::now();
    let cycle = |_| async move {
        let id = LeaseId::new(fastrand::i64(1..));
        cluster.lease_time_to_live(id, true).await?;
        cluster.lease_grant(id, standby_ttl(1, hold)).await?;
        cluster.lease_time_to_live(id, true).await?;
        cluster.lease_revoke(id).await.map(drop)
    };
    stream::iter(0..SAMPLE)
        .map(Ok)
        .try_for_each_concurrent(CONCURRENCY, cycle)
        .await?;
    Ok(start.elapsed() / SAMPLE)
}

//! The hold, as arithmetic and as the marker lease that tells it to whoever comes after.
//!
//! Invariant: while the marker is there, `granted - hold` is what the home granted. The marker is
//! granted for so long that it does not expire with its mirror.

use std::{sync::atomic::Ordering, time::Duration};

use meridian_home::{
    CallError, Outcome,
    cluster::{Cluster, is_lease_present},
};
use meridian_keyspace::LeaseId;
use tonic::Code;

use super::{LeaseKeeper, renew};
use crate::promote::{self, PromoteError};

/// The marker's id: "meridian" in ASCII. etcd draws ids from 63 random bits.
pub const MARKER: LeaseId = LeaseId::new(0x6d65_7269_6469_616e);

/// The same for what logical mirrors copy into a running cluster: that is no standby by it, and may have one
/// of its own. "mirrored" in ASCII.
pub const LOGICAL_MARKER: LeaseId = LeaseId::new(0x6d69_7272_6f72_6564);

/// On top of the hold in the marker's TTL, 31 years: it outlives any mirror.
const MARKER_BASE_S: i64 = 1_000_000_000;

/// etcd's own limit (its MaxLeaseTTL).
pub(crate) const TTL_MAX_S: i64 = 9_000_000_000;

/// A day more than the longest that anyone leaves a mirror down: beyond, a bootstrap is quicker.
const HOLD_MAX_S: i64 = 366 * 86_400;

/// So many looks in a row without a marker are a promotion.
const MISSED_MAX: u32 = 3;

/// For how long a standby lease outlives its time when nobody renews it. At least one second, and
/// whole seconds, as etcd counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hold(i64);

impl Hold {
    /// Rounded up to whole seconds.
    pub fn of(hold: Duration) -> Self {
        let whole = hold
            .as_secs()
            .saturating_add(u64::from(hold.subsec_nanos() > 0));
        Self::of_seconds(i64::try_from(whole).unwrap_or(i64::MAX))
    }

    /// Of so many seconds, between one and a year.
    pub fn of_seconds(seconds: i64) -> Self {
        Self(seconds.clamp(1, HOLD_MAX_S))
    }

    /// In seconds.
    pub fn seconds(self) -> i64 {
        self.0
    }

    /// As a duration.
    pub fn duration(self) -> Duration {
        Duration::from_secs(self.0.unsigned_abs())
    }
}

/// What a lease is granted for on the standby, in seconds.
pub fn standby_ttl(original: i64, hold: Hold) -> i64 {
    original.clamp(0, TTL_MAX_S - HOLD_MAX_S) + hold.0
}

/// What the home granted, from what the standby did; none when the lease has no hold on it.
pub fn original_ttl(granted: i64, hold: Hold) -> Option<i64> {
    (granted > hold.0).then(|| granted - hold.0)
}

/// What the marker lease is granted for, in seconds.
pub fn marker_ttl(hold: Hold) -> i64 {
    MARKER_BASE_S + hold.0
}

/// The hold that a marker of this TTL tells. One without the base is the hold itself.
pub fn hold_of_marker(granted: i64) -> Hold {
    Hold::of_seconds(if granted > MARKER_BASE_S {
        granted - MARKER_BASE_S
    } else {
        granted
    })
}

/// The hold in force on a standby, if it has a marker.
pub(crate) async fn current_hold(standby: &Cluster) -> Result<Option<Hold>, CallError> {
    hold_by(standby, MARKER).await
}

/// The hold in force on a cluster for what logical mirrors copy into it, if one did. The first of them left
/// the marker of a standby.
pub(crate) async fn hold_of_copies(cluster: &Cluster) -> Result<Option<Hold>, CallError> {
    match hold_by(cluster, LOGICAL_MARKER).await? {
        Some(hold) => Ok(Some(hold)),
        None => current_hold(cluster).await,
    }
}

/// Revokes a marker that someone granted at the home. It would set the hold, or expire and stop the
/// mirror, once that cluster is a standby.
pub(crate) async fn revoke_forged_marker(home: &Cluster) -> Result<(), CallError> {
    if current_hold(home).await?.is_some() {
        crate::reserved::report_ignored(b"marker lease", "it was granted at the home");
        home.lease_revoke(MARKER).await?;
    }
    Ok(())
}

async fn hold_by(cluster: &Cluster, marker: LeaseId) -> Result<Option<Hold>, CallError> {
    let marker = cluster.lease_time_to_live(marker, false).await?;
    Ok(marker.map(|marker| hold_of_marker(marker.granted_ttl)))
}

impl LeaseKeeper {
    /// The lease that tells its hold.
    fn marker(&self) -> LeaseId {
        match self.logical_name() {
            None => MARKER,
            Some(_) => LOGICAL_MARKER,
        }
    }

    /// Whether a lease is none of the home's to copy. That of logical mirrors into the home is, at parity.
    pub(super) fn is_marker(&self, id: LeaseId) -> bool {
        id == MARKER || id == self.marker()
    }
}

/// The hold in force for a mirror that begins: the marker's, or the wanted one with a new marker.
pub(super) async fn settle(keeper: &LeaseKeeper) -> Result<Hold, CallError> {
    let standby = &keeper.standby;
    let marked = hold_by(standby, keeper.marker()).await?;
    let logical = keeper.logical_name();
    // A promotion starts by revoking the marker. While it exists, a promotion key came from the home.
    if marked.is_none() || logical.is_some() {
        not_promoted(keeper, None).await?;
    }
    if logical.is_some() {
        not_promoted(keeper, logical).await?;
    }
    let found = match marked {
        Some(found) => found,
        None => mark(keeper).await?,
    };
    let wanted = keeper.wanted;
    if found != wanted {
        let what_to_do = match logical {
            None => "a bootstrap changes it",
            Some(_) => "configure this one, which all logical mirrors into the cluster share",
        };
        tracing::warn!(
            configured_s = wanted.0,
            in_force_s = found.0,
            "the standby's leases were granted with another hold, which stays in force; {what_to_do}"
        );
    }
    Ok(found)
}

/// Leaves the marker on a standby that has none; the hold that it tells.
async fn mark(keeper: &LeaseKeeper) -> Result<Hold, CallError> {
    let standby = &keeper.standby;
    if !keeper.is_admitted() {
        let told = "the standby has no marker lease and has not been checked yet";
        return Err(CallError::new(Code::Unavailable, told, Outcome::Rejected));
    }
    let before = match keeper.logical_name() {
        None => None,
        Some(_) => current_hold(standby).await?,
    };
    let (marker, hold) = (keeper.marker(), before.unwrap_or(keeper.wanted));
    match standby.lease_grant(marker, marker_ttl(hold)).await {
        Ok(_) => Ok(hold),
        // Another mirror was quicker, or an earlier answer was lost.
        Err(error) if is_lease_present(&error) => {
            Ok(hold_by(standby, marker).await?.unwrap_or(hold))
        }
        Err(error) => Err(error),
    }
}

/// Refuses what was promoted: the cluster, or what the logical mirror of this name copied.
async fn not_promoted(keeper: &LeaseKeeper, mirror: Option<&str>) -> Result<(), CallError> {
    match is_promoted(&keeper.standby, mirror).await? {
        false => Ok(()),
        true => Err(promoted(keeper)),
    }
}

/// Whether that was promoted, or is being.
pub(crate) async fn is_promoted(
    standby: &Cluster,
    mirror: Option<&str>,
) -> Result<bool, CallError> {
    let asked = promote::is_promoted(standby, mirror).await;
    asked.map_err(unclear)
}

fn unclear(error: PromoteError) -> CallError {
    match error {
        PromoteError::Call(error) | PromoteError::Limits(error) => error,
        PromoteError::NoMarker
        | PromoteError::AlreadyPromoted
        | PromoteError::Removed
        | PromoteError::Contested(_)
        | PromoteError::Busy(_) => {
            CallError::new(Code::FailedPrecondition, error.to_string(), Outcome::Rejected)
        }
    }
}

/// Renews the marker and looks whether it is there. Missing once may be a new leader that has not
/// applied all yet; missing again and again is a promotion, for it does not expire.
pub(super) async fn keep(keeper: &LeaseKeeper) -> Result<(), CallError> {
    if let Some(name) = keeper.logical_name() {
        // The marker stays for the others.
        not_promoted(keeper, Some(name)).await?;
    }
    let renewed = renew::renew(&keeper.standby, &[keeper.marker()]).await?;
    if renewed.iter().any(|renewal| renewal.ttl > 0) {
        keeper.marker_missed.store(0, Ordering::Release);
        return Ok(());
    }
    if keeper.marker_missed.fetch_add(1, Ordering::AcqRel) + 1 < MISSED_MAX {
        let told = "the standby does not know the marker lease";
        return Err(CallError::new(Code::Unavailable, told, Outcome::Rejected));
    }
    Err(promoted(keeper))
}

/// The marker is gone: a promotion took it, or has begun.
pub(super) fn promoted(keeper: &LeaseKeeper) -> CallError {
    if !keeper.promoted.swap(true, Ordering::AcqRel) {
        tracing::error!("the standby is being promoted or has been; its leases are left alone");
    }
    promote::refusal(keeper.logical_name())
}

#[cfg(test)]
mod tests;

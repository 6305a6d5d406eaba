//! How a standby records the facts that are needed to restore its leases' original TTLs.
//!
//! - The *hold* is extra TTL that each lease gets on a standby, so that it does not expire while the mirror is down.
//! - The *marker* is a lease with a reserved id, whose TTL encodes the hold.
//! - An *override* is a lease whose TTL encodes the correct TTL of another lease (see [`override_id`]).
//! - The *promotion key* records the progress of a promotion, which removes the hold from all leases.
//!
//! The marker and the overrides are leases without keys, because granting a lease creates no revision. A key would create a
//! revision that the home does not have.

use std::time::Duration;

use meridian_format::{Format, FormatError};
use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::topology;
use serde::{Deserialize, Serialize};

use super::extension::{self, EXTENSION_S};
use crate::reserved;

/// The id of a parity standby's marker lease.
pub const MARKER: LeaseId = LeaseId::PARITY_MARKER;

/// The id of the marker lease that logical mirrors share.
pub const LOGICAL_MARKER: LeaseId = LeaseId::LOGICAL_MARKER;

/// Added to the marker's TTL so that it never expires: 31 years.
const MARKER_BASE_S: i64 = 1_000_000_000;

/// etcd's `MaxLeaseTTL`.
pub const TTL_MAX_S: i64 = 9_000_000_000;

const HOLD_MAX_S: i64 = 366 * 86_400;

/// Added to the TTL of an override lease, to distinguish it from real leases: 63 years.
pub(super) const OVERRIDE_BASE_S: i64 = 2_000_000_000;
pub(super) const OVERRIDE_MAX_S: i64 = 6_000_000_000;

/// The time added to the TTL of each lease on a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hold(i64);

impl Hold {
    /// The hold at sites. See [`extension`].
    pub const EXTENDED: Self = Self(EXTENSION_S);
    /// Rounds up to whole seconds.
    pub fn of(hold: Duration) -> Self {
        let seconds = hold
            .as_secs()
            .saturating_add(u64::from(hold.subsec_nanos() > 0));
        Self::of_seconds(i64::try_from(seconds).unwrap_or(i64::MAX))
    }

    /// Clamps `seconds` to between one second and one year, unless it is [`Hold::EXTENDED`].
    pub fn of_seconds(seconds: i64) -> Self {
        match seconds {
            EXTENSION_S => Self::EXTENDED,
            _ => Self(seconds.clamp(1, HOLD_MAX_S)),
        }
    }

    /// Returns the hold in seconds.
    pub fn seconds(self) -> i64 {
        self.0
    }

    /// Returns the hold as a duration.
    pub fn duration(self) -> Duration {
        Duration::from_secs(self.0.unsigned_abs())
    }
}

/// Returns the TTL on the standby for a lease that has the TTL `granted` at the home, which may be a site.
pub fn standby_ttl(granted: i64, hold: Hold) -> i64 {
    let original = extension::original(granted).unwrap_or(granted);
    match hold {
        Hold::EXTENDED => extension::extend(original),
        _ => original.clamp(0, TTL_MAX_S - HOLD_MAX_S) + hold.0,
    }
}

/// The inverse of [`standby_ttl`]. Returns `None` for a lease that was granted without the hold.
pub(crate) fn original_ttl(granted: i64, hold: Hold) -> Option<i64> {
    let has_hold = granted > hold.0;
    has_hold.then(|| granted - hold.0)
}

/// Returns the TTL of the marker lease that records `hold`.
pub fn marker_ttl(hold: Hold) -> i64 {
    MARKER_BASE_S + hold.0
}

/// The inverse of [`marker_ttl`]. Also accepts a marker whose TTL is just the hold.
pub fn hold_of_marker(granted: i64) -> Hold {
    Hold::of_seconds(if granted > MARKER_BASE_S {
        granted - MARKER_BASE_S
    } else {
        granted
    })
}

/// Returns the hold of a parity standby, or `None` if it has no marker.
pub async fn current_hold(standby: &Cluster) -> Result<Option<Hold>, CallError> {
    read_marker(standby, MARKER).await
}

/// Returns the hold of a cluster's logical mirrors.
pub(crate) async fn current_logical_hold(cluster: &Cluster) -> Result<Option<Hold>, CallError> {
    read_marker(cluster, LOGICAL_MARKER).await
}

/// Revokes a marker lease that a client granted at the home. If that cluster later became a standby,
/// the lease would set a wrong hold, or expire and stop the mirror.
pub async fn revoke_forged_marker(home: &Cluster) -> Result<(), CallError> {
    if current_hold(home).await?.is_some() {
        crate::reserved::report_ignored(b"marker lease", "it was granted at the home");
        home.lease_revoke(MARKER).await?;
    }
    Ok(())
}

pub(super) async fn read_marker(
    cluster: &Cluster,
    marker: LeaseId,
) -> Result<Option<Hold>, CallError> {
    let marker = cluster.lease_time_to_live(marker, false).await?;
    Ok(marker.map(|marker| hold_of_marker(marker.granted_ttl)))
}

/// Maps the id of a lease to the id of its override lease, and back.
///
/// A lease can have the wrong TTL on the standby, if the home was unreachable or a client reused
/// the id. Replacing a lease that has keys would create a revision. The correct TTL is therefore
/// stored as the TTL of a second lease without keys, which a promotion or the hub reads.
pub fn override_id(id: LeaseId) -> LeaseId {
    LeaseId::new(id.get() ^ i64::from_be_bytes(*b"original"))
}

/// Returns the TTL stored in an override lease, or `None` for an ordinary lease.
pub fn override_ttl(granted: i64) -> Option<i64> {
    let is_override = granted > OVERRIDE_BASE_S;
    is_override.then(|| granted - OVERRIDE_BASE_S)
}

/// The format of a promotion key and of its journal. Every format has the field `cluster_id`.
const FORMAT: Format = Format::UNMARKED;

/// The value of a promotion key.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PromotionState {
    /// The cluster in which the promotion runs. A snapshot or a mirror can copy the key to another cluster, where it must have no
    /// effect.
    #[serde(rename = "cluster_id")]
    pub(crate) cluster_id: u64,
    #[serde(rename = "hold_s")]
    pub(crate) hold_s: i64,
    #[serde(rename = "stage")]
    pub(crate) stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// Keys are being detached from their leases, so that the leases can be granted again.
    #[serde(rename = "detaching")]
    Detaching,
    /// All leases that still have to be granted again are listed in the promotion's journal (see
    /// [`crate::promote`]).
    #[serde(rename = "granting")]
    Granting,
    #[serde(rename = "done")]
    Done,
}

pub(crate) fn promotion_key(logical_name: Option<&str>) -> Vec<u8> {
    match logical_name {
        Some(name) => reserved::logical_promotion(name.as_bytes()),
        None => reserved::PROMOTION.to_vec(),
    }
}

/// Returns the state in a promotion key, if it is valid for this cluster, and the key's
/// `mod_revision`, which is zero if the key does not exist. The state is an error if a later release
/// is promoting this cluster.
pub(crate) async fn read_promotion(
    cluster: &Cluster,
    key: &[u8],
) -> Result<(Option<Result<PromotionState, FormatError>>, Revision), CallError> {
    #[derive(Deserialize)]
    struct AnyFormat {
        #[serde(rename = "cluster_id")]
        cluster_id: u64,
    }

    let (header, Some(record)) = cluster.get(key).await? else {
        return Ok((None, Revision::ZERO));
    };
    let value = record.fields().value;
    let is_own = serde_json::from_slice(value)
        .is_ok_and(|any: AnyFormat| any.cluster_id == header.cluster_id);
    let state = match FORMAT.decode(value) {
        Err(FormatError::Damaged { .. }) => {
            reserved::report_ignored(key, "it is malformed");
            None
        }
        state => is_own.then_some(state),
    };
    Ok((state, record.mod_revision()))
}

/// Returns whether a promotion of the cluster, or of the named logical mirror, has started.
pub(crate) async fn is_promoted(
    cluster: &Cluster,
    logical_name: Option<&str>,
) -> Result<bool, CallError> {
    let (state, written) = read_promotion(cluster, &promotion_key(logical_name)).await?;
    if state.is_none() || logical_name.is_some() {
        return Ok(state.is_some());
    }
    // Ignore a promotion that is older than the topology record. Since then, the site may have
    // handed the home over and become a standby again.
    let (_, topology) = cluster.get(topology::KEY).await?;
    Ok(topology.is_none_or(|topology| topology.mod_revision() < written))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_hold_is_whole_seconds_and_at_least_one() {
        assert_eq!(Hold::of(Duration::from_millis(1500)).seconds(), 2);
        assert_eq!(Hold::of(Duration::ZERO).seconds(), 1);
        assert_eq!(Hold::of(Duration::MAX).seconds(), HOLD_MAX_S);
    }

    #[test]
    fn ttls_stay_within_etcds_limit() {
        let hold = Hold::of(Duration::MAX);
        assert!(standby_ttl(TTL_MAX_S, hold) <= TTL_MAX_S);
        assert!(marker_ttl(hold) <= TTL_MAX_S);
    }

    #[test]
    fn only_extended_ttls_look_extended_and_none_looks_like_an_override() {
        assert_eq!(hold_of_marker(marker_ttl(Hold::EXTENDED)), Hold::EXTENDED);
        for (ttl, shown) in [
            (60, 60),
            (500_000_000, 500_000_000),
            (999_999_999, 999_999_999),
            (TTL_MAX_S, EXTENSION_S),
        ] {
            let granted = extension::extend(ttl);
            assert_eq!(extension::original(granted).unwrap_or(granted), shown);
            assert_eq!(standby_ttl(granted, Hold::EXTENDED), granted);
            assert_eq!(override_ttl(granted), None);
        }
        assert_eq!(
            standby_ttl(extension::extend(60), Hold::of_seconds(100)),
            160
        );
    }

    #[test]
    fn marker_without_the_base_is_accepted() {
        assert_eq!(hold_of_marker(3600).seconds(), 3600);
    }

    proptest! {
        #[test]
        fn original_ttl_round_trips(original in 1i64..1_000_000_000, seconds in 1i64..HOLD_MAX_S) {
            let hold = hold_of_marker(marker_ttl(Hold::of_seconds(seconds)));
            prop_assert_eq!(hold.seconds(), seconds);
            prop_assert_eq!(original_ttl(standby_ttl(original, hold), hold), Some(original));
        }
    }

    #[tokio::test]
    async fn promotion_by_a_later_release_counts_only_in_its_own_cluster() {
        let tasks = meridian_runtime::TaskGroup::root("standby");
        let cluster = Cluster::new(meridian_embedded::EmbeddedHome::start(&tasks), None);
        let own = cluster.get(reserved::PROMOTION).await.unwrap().0.cluster_id;
        for (id, expected) in [(own ^ 1, false), (own, true)] {
            let put = meridian_home::cluster::WriteOp::Put {
                key: reserved::PROMOTION.into(),
                value: format!(r#"{{"format": 3, "cluster_id": {id}}}"#).into(),
                lease: LeaseId::NONE,
            };
            cluster.transact(&[], &[put]).await.unwrap();
            assert_eq!(is_promoted(&cluster, None).await.unwrap(), expected);
        }
        let options = crate::promote::PromoteOptions::default();
        let refused = crate::promote::run(&cluster, &options, &|_| {})
            .await
            .unwrap_err();
        assert!(
            refused.to_string().contains("promotion has format 3"),
            "{refused}"
        );
        tasks.stop(Duration::from_secs(10)).await;
    }
}

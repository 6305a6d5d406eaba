//! Metrics from the status of a site and a mirror.

use meridian_admin::NodeStatus;
use meridian_home::Durability;
use meridian_site::{ElectionStatus, SiteStatus, Stage};
use meridian_standby::status::{MirrorStatus, Mode, State, VerifyVerdict};
use metrics::gauge;

use super::set;

const STATES: [State; 7] = [
    State::Starting,
    State::Copying,
    State::Following,
    State::Waiting,
    State::Blocked,
    State::Diverged,
    State::NeedsBootstrap,
];

meridian_runtime::declare_metrics! {
    /// 1 on the elected hub of the site whose cluster is the home.
    Gauge IS_HOME = "meridian_site_is_home";
    /// Failovers to this node's region that it has seen happen.
    Counter FAILOVERS = "meridian_failovers_total";
    /// On the home, at least this many revisions were written directly to etcd in the last 5 minutes.
    Gauge DIRECT_WRITES = "meridian_direct_writes";
    /// 1 if this site's cluster has revisions that the home lacks.
    Gauge DIVERGED = "meridian_site_diverged";
    /// 1 if this hub is the elected one of its site. Only that hub reports the site's other figures.
    Gauge ELECTED = "meridian_hub_elected";
    /// Hubs of this site that respond, including this one.
    Gauge HUBS = "meridian_site_hubs";
    /// Time since this standby last had all of the home's writes: the most that a failover to it would lose.
    /// +Inf if that is unknown or the standby cannot take over; NaN on the home. A logical mirror does not export it.
    Gauge LOSS = "meridian_failover_loss_seconds";
    /// For how long automatic failover and repair have been paused; 0 if they are not.
    Gauge PAUSED = "meridian_failover_paused_seconds";
    /// 1 if the arbiter responded to the last request; NaN without an arbiter.
    Gauge ARBITER_REACHABLE = "meridian_arbiter_reachable";
    /// On the home, 1 if the arbiter records a standby that may take over. On a standby, 1 if it is that one.
    /// NaN without an arbiter.
    Gauge IN_SYNC = "meridian_standby_in_sync";
    /// Time left on the home's lease. At 0 the home acknowledges nothing. NaN on a standby, and without an arbiter.
    Gauge LEASE = "meridian_home_lease_remaining_seconds";
    /// On a home in synchronous mode, 1 while a standby confirms each write, and 0 while the home continues without one.
    /// Otherwise NaN.
    Gauge SYNCHRONOUS = "meridian_synchronous_mode_active";
    /// 1 for the mirror's current state, 0 for the others. All are 0 on the home.
    Gauge STATE = "meridian_mirror_state" {
        state: "starting" | "copying" | "following" | "waiting" | "blocked" | "diverged" | "needs-bootstrap"
    };
    /// 1 if the mirror is stopped until an operator acts.
    Gauge NEEDS_OPERATOR = "meridian_mirror_needs_operator";
    /// Last known revision of the home.
    Gauge HOME_REVISION = "meridian_mirror_home_revision";
    /// Last revision of the home that the standby has applied.
    Gauge MIRRORED = "meridian_mirror_mirrored_revision";
    /// The standby's own revision.
    Gauge STANDBY_REVISION = "meridian_mirror_standby_revision";
    /// Revisions that the standby is known to lack. It may lack more while the home is unreachable.
    Gauge LAG_REVISIONS = "meridian_mirror_lag_revisions";
    /// Age of the oldest revision that the standby lacks. While the mirror is not following, the time since it was
    /// last up to date, or +Inf.
    Gauge LAG_SECONDS = "meridian_mirror_lag_seconds";
    /// Estimated time to catch up; +Inf while the standby falls behind.
    Gauge ETA = "meridian_mirror_eta_seconds";
    /// Leases kept alive on the standby.
    Gauge LEASES = "meridian_mirror_leases";
    /// Unix time of the last verification; 0 before the first.
    Gauge VERIFIED_AT = "meridian_mirror_verified_timestamp_seconds";
    /// Keys that differed in the last verification.
    Gauge DIFFERENCES = "meridian_mirror_verified_differences";
    /// 1 if the last verification completed and found the clusters equal.
    Gauge VERIFIED_EQUAL = "meridian_mirror_verified_equal";
    /// Last known compacted revision of the home.
    Gauge HOME_COMPACTED = "meridian_mirror_home_compacted_revision";
    /// Revision to which this mirror has compacted the standby.
    Gauge STANDBY_COMPACTED = "meridian_mirror_standby_compacted_revision";
    /// 1 if a compaction of the home may remove revisions that the mirror needs.
    Gauge COMPACTION_WARNING = "meridian_mirror_compaction_warning";
}

pub(crate) fn count_failovers(count: usize) {
    metrics::counter!(FAILOVERS).increment(count as u64);
}

pub(super) fn publish(status: &NodeStatus) {
    if let Some(site) = &status.site {
        publish_site(status.is_elected().then_some(site), &site.election);
        gauge!(PAUSED).set(site.paused_seconds.map_or(0, |seconds| seconds.max(1)) as f64);
    }
    if status.mirror.is_some() || status.site.is_some() {
        publish_standby(status);
    }
}

/// `site` is `None` on a waiting hub.
fn publish_site(site: Option<&SiteStatus>, election: &ElectionStatus) {
    let flag = |flag: Option<bool>| flag.map_or(f64::NAN, f64::from);
    let home = site.filter(|site| matches!(site.stage, Stage::Leading | Stage::Draining));
    let automatic = site.filter(|site| site.failover.automatic);
    let synchronous = home.filter(|home| home.failover.durability == Durability::Standby);
    let is_in_sync = |site: &SiteStatus| {
        site.failover
            .in_sync
            .as_ref()
            .is_some_and(|standby| home.is_some() || *standby == site.region)
    };
    set(&[
        (IS_HOME, home.is_some().into()),
        (ELECTED, election.is_exclusive.into()),
        (HUBS, election.hubs.len() as f64),
        (
            DIRECT_WRITES,
            home.map_or(f64::NAN, |home| home.direct_writes as f64),
        ),
        (DIVERGED, flag(site.map(|site| site.divergence.is_some()))),
        (
            ARBITER_REACHABLE,
            flag(automatic.map(|site| site.failover.arbiter_reachable)),
        ),
        (IN_SYNC, flag(automatic.map(is_in_sync))),
        (
            LEASE,
            home.and(automatic)
                .map_or(f64::NAN, |home| home.failover.lease_seconds.unwrap_or(0.0)),
        ),
        (
            SYNCHRONOUS,
            flag(synchronous.map(|home| !home.failover.without_standby)),
        ),
    ]);
}

fn publish_standby(node: &NodeStatus) {
    // Only the elected hub reports a site's standby.
    let mirror = if node.site.is_none() || node.is_elected() {
        node.mirror.as_ref()
    } else {
        None
    };
    for state in STATES {
        gauge!(STATE, "state" => state.name()).set(f64::from(
            mirror.is_some_and(|mirror| mirror.state == state),
        ));
    }
    let inactive = MirrorStatus::default();
    let status = mirror.unwrap_or(&inactive);
    let verified = status.last_verify.as_ref();
    let usable = if node.obstacle().is_none() {
        node.takeover.as_ref()
    } else {
        None
    };
    let loss = usable.and_then(|takeover| takeover.loss_seconds);
    let lag = node.standby_lag_seconds();
    // A logical copy cannot take over, so it must not count as a usable standby.
    if status.mode == Mode::Parity {
        gauge!(LOSS).set(mirror.map_or(f64::NAN, |_| loss.unwrap_or(f64::INFINITY)));
    }
    let values: [(&str, f64); _] = [
        (NEEDS_OPERATOR, status.state.needs_operator().into()),
        (HOME_REVISION, status.home_revision as f64),
        (MIRRORED, status.mirrored_revision as f64),
        (STANDBY_REVISION, status.standby_revision as f64),
        (LAG_REVISIONS, status.lag_revisions as f64),
        (LAG_SECONDS, lag.unwrap_or(f64::INFINITY)),
        (ETA, status.eta_seconds.unwrap_or(f64::INFINITY)),
        (LEASES, status.leases_held as f64),
        (VERIFIED_AT, verified.map_or(0, |last| last.at_unix) as f64),
        (
            DIFFERENCES,
            verified.map_or(0, |last| last.differences) as f64,
        ),
        (
            VERIFIED_EQUAL,
            verified
                .is_some_and(|last| last.verdict == VerifyVerdict::Equal)
                .into(),
        ),
        (HOME_COMPACTED, status.compaction.home_compacted as f64),
        (
            STANDBY_COMPACTED,
            status.compaction.standby_compacted as f64,
        ),
        (
            COMPACTION_WARNING,
            status.compaction.warning.is_some().into(),
        ),
    ];
    set(&values.map(|(name, value)| (name, mirror.map_or(f64::NAN, |_| value))));
}

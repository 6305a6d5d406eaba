//! Exports a mirror's status as metrics. They are set at scrape time.

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};

use super::tracker::{MirrorStatus, State, VerifyVerdict};
use crate::reserved;

const STATES: [State; 7] = [
    State::Starting,
    State::Copying,
    State::Following,
    State::Waiting,
    State::Blocked,
    State::Diverged,
    State::NeedsBootstrap,
];

const STATE: &str = "meridian_mirror_state";
const REFUSED: &str = "meridian_mirror_refused_total";
const PROPOSALS: &str = "meridian_mirror_in_rows_total";

/// Registers the help texts with the installed recorder.
pub fn describe() {
    describe_gauge!(STATE, "1 for the mirror's current state, 0 for the others.");
    describe_counter!(PROPOSALS, "Revisions sent to the standby's peer ports.");
    describe_counter!(
        REFUSED,
        "Pipelined transactions that arrived out of order and changed nothing. \
         Normal under load; do not alert on it."
    );
    describe_counter!(
        reserved::IGNORED_METRIC,
        "Times that a forged or malformed key under meridian/v1/mirror/ was ignored."
    );
    for (name, help, _) in gauges(&MirrorStatus::default()) {
        match name.rsplit('_').next() {
            Some("seconds") => describe_gauge!(name, Unit::Seconds, help),
            _ => describe_gauge!(name, help),
        }
    }
}

/// Sets the metrics from `status`.
pub fn publish(status: &MirrorStatus) {
    for state in STATES {
        gauge!(STATE, "state" => state.name()).set(f64::from(state == status.state));
    }
    for (name, _, value) in gauges(status) {
        gauge!(name).set(value);
    }
    counter!(REFUSED).absolute(status.refused);
    counter!(PROPOSALS).absolute(status.in_rows);
}

/// Resets the gauges on a site that has become the home.
pub fn publish_inactive() {
    publish(&MirrorStatus {
        lag_seconds: Some(0.0),
        eta_seconds: Some(0.0),
        ..MirrorStatus::default()
    });
    gauge!(STATE, "state" => State::Starting.name()).set(0.0);
}

/// Returns the name, help text and value of each gauge.
fn gauges(status: &MirrorStatus) -> Vec<(&'static str, &'static str, f64)> {
    let verified = status.last_verify.as_ref();
    vec![
        (
            "meridian_mirror_needs_operator",
            "1 if the mirror is stopped until an operator acts.",
            status.state.needs_operator().into(),
        ),
        (
            "meridian_mirror_home_revision",
            "Last known revision of the home.",
            status.home_revision as f64,
        ),
        (
            "meridian_mirror_mirrored_revision",
            "Last revision of the home that the standby has applied.",
            status.mirrored_revision as f64,
        ),
        (
            "meridian_mirror_standby_revision",
            "The standby's own revision.",
            status.standby_revision as f64,
        ),
        (
            "meridian_mirror_lag_revisions",
            "Revisions not yet applied to the standby.",
            status.lag_revisions as f64,
        ),
        (
            "meridian_mirror_lag_seconds",
            "Age of the oldest unapplied revision; +Inf until the standby first catches \
             up.",
            status.lag_seconds.unwrap_or(f64::INFINITY),
        ),
        (
            "meridian_mirror_revisions_per_second",
            "Revisions applied per second, over the last five seconds.",
            status.rate,
        ),
        (
            "meridian_mirror_eta_seconds",
            "Estimated time to catch up; +Inf while the standby falls behind.",
            status.eta_seconds.unwrap_or(f64::INFINITY),
        ),
        (
            "meridian_mirror_leases_held",
            "Leases kept alive on the standby.",
            status.leases_held as f64,
        ),
        (
            "meridian_mirror_verified_timestamp_seconds",
            "Unix time of the last verification; 0 before the first.",
            verified.map_or(0, |last| last.at_unix) as f64,
        ),
        (
            "meridian_mirror_verified_differences",
            "Keys that differed in the last verification.",
            verified.map_or(0, |last| last.differences) as f64,
        ),
        (
            "meridian_mirror_verified_equal",
            "1 if the last verification completed and found the clusters equal.",
            f64::from(verified.is_some_and(|last| last.verdict == VerifyVerdict::Equal)),
        ),
        (
            "meridian_mirror_home_compacted_revision",
            "Last known compacted revision of the home.",
            status.hold.home_compacted as f64,
        ),
        (
            "meridian_mirror_standby_compacted_revision",
            "Revision to which this mirror has compacted the standby.",
            status.hold.standby_compacted as f64,
        ),
        (
            "meridian_mirror_compaction_warning",
            "1 if a compaction of the home may remove revisions that the mirror needs.",
            status.hold.warning.is_some().into(),
        ),
    ]
}

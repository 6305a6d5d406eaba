//! A mirror's state as metrics: names, help and units.
//!
//! They are gauges of what the board says, set when they are scraped: nothing runs in between.
//! Labels are bounded: the states there are. A node has one mirror, and its name is in the status.

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};

use super::{StatusTracker, CompactionStatus, MirrorStatus, Mode, State, VerifySummary, VerifyVerdict};

const STATES: [(State, &str); 7] = [
    (State::Starting, "starting"),
    (State::Copying, "copying"),
    (State::Following, "following"),
    (State::Waiting, "waiting"),
    (State::Blocked, "blocked"),
    (State::Diverged, "diverged"),
    (State::NeedsBootstrap, "needs-bootstrap"),
];

/// Describes the metrics to the recorder that is installed.
pub fn describe() {
    metrics::describe_counter!(
        crate::reserved::IGNORED,
        "Times that a forged or malformed key under meridian/v1/mirror/ was ignored"
    );
    describe_gauge!(
        "meridian_mirror_state",
        "1 for the state that the mirror is in, 0 for the others."
    );
    describe_gauge!(
        "meridian_mirror_needs_operator",
        "1 if the mirror has stopped until somebody acts."
    );
    describe_gauge!(
        "meridian_mirror_home_revision",
        "The home's revision as last heard."
    );
    describe_gauge!(
        "meridian_mirror_mirrored_revision",
        "The home's revision up to which the standby has everything."
    );
    describe_gauge!(
        "meridian_mirror_standby_revision",
        "The standby's own revision."
    );
    describe_gauge!(
        "meridian_mirror_lag_revisions",
        "Revisions that the standby lacks."
    );
    describe_gauge!(
        "meridian_mirror_lag_seconds",
        Unit::Seconds,
        "For how long the oldest of them has been known here; +Inf while the standby has not been level since the start."
    );
    describe_gauge!(
        "meridian_mirror_revisions_per_second",
        Unit::CountPerSecond,
        "Revisions mirrored a second, over the last five seconds."
    );
    describe_gauge!(
        "meridian_mirror_eta_seconds",
        Unit::Seconds,
        "Until the standby has everything, at this rate; +Inf when it never will."
    );
    describe_gauge!(
        "meridian_mirror_leases_held",
        "Leases kept alive on the standby."
    );
    describe_counter!(
        "meridian_mirror_refused_total",
        "Pipelined transactions that arrived out of order and changed nothing. Normal under load; do not alert on it."
    );
    describe_counter!(
        "meridian_mirror_in_rows_total",
        "Revisions that went in rows, by the standby's peer ports."
    );
    describe_verify_and_hold();
}

fn describe_verify_and_hold() {
    describe_gauge!(
        "meridian_mirror_verified_timestamp_seconds",
        Unit::Seconds,
        "When the last verification ended, since 1970; 0 before the first."
    );
    describe_gauge!(
        "meridian_mirror_verified_differences",
        "Keys that the last verification found different."
    );
    describe_gauge!(
        "meridian_mirror_verified_equal",
        "1 if the last verification proved all that it was asked for; 0 if it did not, or there was none."
    );
    describe_gauge!(
        "meridian_mirror_home_compacted_revision",
        "The home's compacted revision as last heard."
    );
    describe_gauge!(
        "meridian_mirror_standby_compacted_revision",
        "The standby's, as this mirror has made it."
    );
    describe_gauge!(
        "meridian_mirror_compaction_warning",
        "1 if the home's next compaction may pass the mirror, or one has."
    );
}

/// Sets the metrics to what `status` says.
pub fn publish(status: &MirrorStatus) {
    let MirrorStatus {
        name: _,
        mode: _,
        state,
        reason: _,
        home_revision,
        mirrored_revision,
        standby_revision,
        lag_revisions,
        lag_seconds,
        rate,
        eta_seconds,
        leases_held,
        refused,
        in_rows,
        last_verify,
        hold,
    } = status;
    for (each, label) in STATES {
        gauge!("meridian_mirror_state", "state" => label).set(truth(each == *state));
    }
    gauge!("meridian_mirror_needs_operator").set(truth(state.needs_operator()));
    gauge!("meridian_mirror_home_revision").set(*home_revision as f64);
    gauge!("meridian_mirror_mirrored_revision").set(*mirrored_revision as f64);
    gauge!("meridian_mirror_standby_revision").set(*standby_revision as f64);
    gauge!("meridian_mirror_lag_revisions").set(*lag_revisions as f64);
    gauge!("meridian_mirror_lag_seconds").set(lag_seconds.unwrap_or(f64::INFINITY));
    gauge!("meridian_mirror_revisions_per_second").set(*rate);
    gauge!("meridian_mirror_eta_seconds").set(eta_seconds.unwrap_or(f64::INFINITY));
    gauge!("meridian_mirror_leases_held").set(*leases_held as f64);
    counter!("meridian_mirror_refused_total").absolute(*refused);
    counter!("meridian_mirror_in_rows_total").absolute(*in_rows);
    publish_verify(last_verify.as_ref());
    publish_hold(hold);
}

/// Resets the gauges on a site that is the home, so that they do not keep their values from before the move.
pub fn publish_inactive() {
    publish(&MirrorStatus {
        lag_seconds: Some(0.0),
        ..StatusTracker::new("", Mode::Parity).status()
    });
    gauge!("meridian_mirror_state", "state" => "starting").set(0.0);
}

fn publish_verify(seen: Option<&VerifySummary>) {
    let (at, differences) = seen.map_or((0, 0), |seen| (seen.at_unix, seen.differences));
    gauge!("meridian_mirror_verified_timestamp_seconds").set(at as f64);
    gauge!("meridian_mirror_verified_differences").set(differences as f64);
    let is_equal = seen.is_some_and(|seen| seen.verdict == VerifyVerdict::Equal);
    gauge!("meridian_mirror_verified_equal").set(truth(is_equal));
}

fn publish_hold(hold: &CompactionStatus) {
    let CompactionStatus {
        home_compacted,
        standby_compacted,
        warning,
    } = hold;
    gauge!("meridian_mirror_home_compacted_revision").set(*home_compacted as f64);
    gauge!("meridian_mirror_standby_compacted_revision").set(*standby_compacted as f64);
    gauge!("meridian_mirror_compaction_warning").set(truth(warning.is_some()));
}

fn truth(is: bool) -> f64 {
    if is { 1.0 } else { 0.0 }
}

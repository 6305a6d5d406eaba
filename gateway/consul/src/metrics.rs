//! The door's metrics. Labels are bounded: endpoint families, status classes, check types.

use std::time::Duration;

use http::StatusCode;
use metrics::{Unit, counter, describe_counter, describe_histogram, histogram};

const REQUESTS: &str = "meridian_consul_requests_total";
const SECONDS: &str = "meridian_consul_request_seconds";
const RETRIES: &str = "meridian_consul_write_retries_total";
const CHECK_RUNS: &str = "meridian_consul_check_runs_total";
const CHECK_CHANGES: &str = "meridian_consul_check_changes_total";
const CHECK_WRITES: &str = "meridian_consul_check_writes_total";
const CHECK_DEFERRED: &str = "meridian_consul_check_writes_deferred_total";
const INVALID_RECORDS: &str = "meridian_consul_invalid_records_total";
const SESSIONS_REAPED: &str = "meridian_consul_sessions_reaped_total";
const DEREGISTERED: &str = "meridian_consul_services_deregistered_total";

/// Describes the metrics to the recorder that is installed.
pub fn describe_metrics() {
    describe_counter!(
        REQUESTS,
        "HTTP requests answered, by endpoint family and status class."
    );
    describe_histogram!(
        SECONDS,
        Unit::Seconds,
        "Time a request took in the door, by endpoint family; blocking queries are left out."
    );
    describe_counter!(
        RETRIES,
        "Writes planned anew because what they were planned on had changed."
    );
    describe_counter!(CHECK_RUNS, "Active checks run by this gateway, by type.");
    describe_counter!(
        CHECK_CHANGES,
        "Changes of a check's status seen by this gateway."
    );
    describe_counter!(CHECK_WRITES, "Check states written home, by outcome.");
    describe_counter!(
        CHECK_DEFERRED,
        "Check results that were delayed because the check changes too often."
    );
    describe_counter!(
        INVALID_RECORDS,
        "Consul records in etcd that were ignored because they are invalid."
    );
    describe_counter!(
        SESSIONS_REAPED,
        "Sessions that this gateway ended, by reason."
    );
    describe_counter!(
        DEREGISTERED,
        "Services deregistered because they were critical for too long."
    );
}

pub(crate) fn answered(family: &'static str, status: StatusCode, took: Option<Duration>) {
    let class = match status.as_u16() {
        100..300 => "2xx",
        300..400 => "3xx",
        400..500 => "4xx",
        _ => "5xx",
    };
    counter!(REQUESTS, "family" => family, "status" => class).increment(1);
    if let Some(took) = took {
        histogram!(SECONDS, "family" => family).record(took.as_secs_f64());
    }
}

pub(crate) fn write_retried() {
    counter!(RETRIES).increment(1);
}

pub(crate) fn check_run(kind: &'static str) {
    counter!(CHECK_RUNS, "type" => kind).increment(1);
}

pub(crate) fn check_changed() {
    counter!(CHECK_CHANGES).increment(1);
}

pub(crate) fn check_written(outcome: &'static str) {
    counter!(CHECK_WRITES, "outcome" => outcome).increment(1);
}

pub(crate) fn check_deferred() {
    counter!(CHECK_DEFERRED).increment(1);
}

pub(crate) fn invalid_record() {
    counter!(INVALID_RECORDS).increment(1);
}

pub(crate) fn session_reaped(why: &'static str) {
    counter!(SESSIONS_REAPED, "why" => why).increment(1);
}

pub(crate) fn deregistered() {
    counter!(DEREGISTERED).increment(1);
}

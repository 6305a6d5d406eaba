//! Names and descriptions of the frontend's metrics.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

pub(crate) const REQUESTS: &str = "meridian_zookeeper_requests_total";
pub(crate) const WATCH_EVENTS: &str = "meridian_zookeeper_watch_events_total";
pub(crate) const SESSIONS: &str = "meridian_zookeeper_sessions";
pub(crate) const EXPIRED: &str = "meridian_zookeeper_sessions_expired_total";
pub(crate) const REJECTED: &str = "meridian_zookeeper_handshakes_rejected_total";
pub(crate) const APPEND_SECONDS: &str = "meridian_zookeeper_append_seconds";
pub(crate) const HOME_ERRORS: &str = "meridian_zookeeper_home_errors_total";
pub(crate) const BACKLOG: &str = "meridian_zookeeper_backlog_bytes";
pub(crate) const UNEXPECTED_WRITES: &str = "meridian_zookeeper_unexpected_writes_total";

/// Registers the descriptions of the frontend's metrics.
pub fn describe_metrics() {
    describe_counter!(REQUESTS, "Requests received, including pings");
    describe_counter!(WATCH_EVENTS, "Watches triggered");
    describe_gauge!(SESSIONS, "Sessions of this gateway, connected or not");
    describe_counter!(EXPIRED, "Sessions of this gateway that timed out");
    describe_counter!(
        REJECTED,
        "Connections closed so that the client tries again, by reason"
    );
    describe_histogram!(
        APPEND_SECONDS,
        Unit::Seconds,
        "Time to commit a batch of writes at the home"
    );
    describe_counter!(HOME_ERRORS, "Transactions at the home that failed");
    describe_gauge!(
        BACKLOG,
        Unit::Bytes,
        "Journal entries and writes that wait for a checkpoint"
    );
    describe_counter!(
        UNEXPECTED_WRITES,
        "Changes under the prefix that were neither a journal entry nor a correct checkpoint"
    );
}

//! Metrics of calls and connections to etcd.

use std::{sync::OnceLock, time::Duration};

use meridian_etcd_api::Method;
use metrics::{Counter, Unit, counter, describe_counter, describe_histogram, histogram};

use crate::{CallError, Outcome};

const CALLS: &str = "meridian_home_calls_total";
const RESENDS: &str = "meridian_home_resends_total";
const OPENED: &str = "meridian_home_connections_opened_total";
const CLOSED: &str = "meridian_home_connections_closed_total";
const DIALS_FAILED: &str = "meridian_home_dials_failed_total";
const READ_INDEXES: &str = "meridian_home_read_indexes_total";
const READ_INDEX_SECONDS: &str = "meridian_home_read_index_seconds";

pub(super) fn describe() {
    describe_counter!(CALLS, "Calls to the home by method and outcome");
    describe_counter!(RESENDS, "Retried calls to the home, by method");
    describe_counter!(OPENED, "Connections to the home that became usable");
    describe_counter!(CLOSED, "Connections to the home that were usable and ended");
    describe_counter!(
        DIALS_FAILED,
        "Connections to the home that could not be opened"
    );
    describe_counter!(READ_INDEXES, "Read index requests to the home, by outcome");
    describe_histogram!(
        READ_INDEX_SECONDS,
        Unit::Seconds,
        "Latency of read index requests"
    );
}

const OUTCOMES: [&str; 4] = ["ok", "not_sent", "refused", "unknown"];

/// Cached, because looking up a counter costs as much as the rest of forwarding a call.
static CALLS_ENDED: [[OnceLock<Counter>; OUTCOMES.len()]; Method::ALL.len()] =
    [const { [const { OnceLock::new() }; OUTCOMES.len()] }; Method::ALL.len()];

pub(super) fn call_ended<T>(method: Method, result: &Result<T, CallError>) {
    let outcome = outcome(result);
    let handle = CALLS_ENDED[method as usize][outcome]
        .get_or_init(|| counter!(CALLS, "method" => method.path(), "outcome" => OUTCOMES[outcome]));
    handle.increment(1);
}

pub(super) fn resent(method: Method) {
    counter!(RESENDS, "method" => method.path()).increment(1);
}

pub(super) fn read_index_ended<T>(result: &Result<T, CallError>, took: Duration) {
    counter!(READ_INDEXES, "outcome" => OUTCOMES[outcome(result)]).increment(1);
    if result.is_ok() {
        histogram!(READ_INDEX_SECONDS).record(took);
    }
}

pub(super) fn dial_failed() {
    counter!(DIALS_FAILED).increment(1);
}

/// Counts a connection as open for as long as it lives.
pub(super) struct OpenConnection(());

impl OpenConnection {
    pub(super) fn opened() -> Self {
        counter!(OPENED).increment(1);
        Self(())
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        counter!(CLOSED).increment(1);
    }
}

/// Returns an index into [`OUTCOMES`].
fn outcome<T>(result: &Result<T, CallError>) -> usize {
    match result {
        Ok(_) => 0,
        Err(error) => match error.outcome {
            Outcome::NotSent => 1,
            Outcome::Rejected => 2,
            Outcome::Unknown => 3,
        },
    }
}

//! Metrics of calls and connections to etcd.

use std::{sync::OnceLock, time::Duration};

use meridian_etcd_api::Method;
use meridian_home::{CallError, Outcome};
use metrics::{Counter, counter, histogram};

meridian_runtime::declare_metrics! {
    /// Calls from this node directly to an etcd cluster: the home, a standby or the arbiter.
    Counter CALLS = "meridian_home_calls_total" { method, outcome: "ok" | "not_sent" | "rejected" | "unknown" };
    /// Calls to etcd that were retried.
    Counter RETRIES = "meridian_home_retries_total" { method };
    /// Connections to etcd that became usable.
    Counter OPENED = "meridian_home_connections_opened_total";
    /// Connections to etcd that were usable and ended.
    Counter CLOSED = "meridian_home_connections_closed_total";
    /// Connections to etcd that could not be opened.
    Counter DIALS_FAILED = "meridian_home_dials_failed_total";
    /// Read index requests to etcd.
    Counter READ_INDEXES = "meridian_home_read_indexes_total" { outcome: "ok" | "not_sent" | "rejected" | "unknown" };
    /// Latency of successful read index requests to etcd.
    Histogram READ_INDEX_SECONDS = "meridian_home_read_index_seconds";
}

const OUTCOMES: [&str; 4] = ["ok", "not_sent", "rejected", "unknown"];

/// Cached, because looking up a counter costs as much as the rest of forwarding a call.
static CALLS_ENDED: [[OnceLock<Counter>; OUTCOMES.len()]; Method::ALL.len()] =
    [const { [const { OnceLock::new() }; OUTCOMES.len()] }; Method::ALL.len()];

pub(super) fn call_ended<T>(method: Method, result: &Result<T, CallError>) {
    let outcome = outcome(result);
    let handle = CALLS_ENDED[method as usize][outcome]
        .get_or_init(|| counter!(CALLS, "method" => method.name(), "outcome" => OUTCOMES[outcome]));
    handle.increment(1);
}

pub(super) fn call_retried(method: Method) {
    counter!(RETRIES, "method" => method.name()).increment(1);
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

/// Counts a connection as opened when created, and as closed when dropped.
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

//! The frontend's metrics. No label value comes from a client.

use metrics::{Unit, counter, describe_counter, describe_histogram};

pub(crate) const REQUEST_SECONDS: &str = "meridian_consul_request_seconds";

/// The name of a counter.
pub(crate) struct Counter(&'static str);

impl Counter {
    pub(crate) fn increment(&self) {
        counter!(self.0).increment(1);
    }

    pub(crate) fn increment_for(&self, labels: &[(&'static str, &'static str)]) {
        counter!(self.0, labels).increment(1);
    }
}

macro_rules! counters {
    ($($constant:ident = $name:literal: $help:literal;)*) => {
        $(pub(crate) const $constant: Counter = Counter($name);)*

        /// Registers the descriptions of the Consul metrics.
        pub fn describe_metrics() {
            let help = "Duration of HTTP requests except blocking queries, by endpoint family.";
            describe_histogram!(REQUEST_SECONDS, Unit::Seconds, help);
            $(describe_counter!($name, $help);)*
        }
    };
}

counters! {
    REQUESTS = "meridian_consul_requests_total": "HTTP requests, by endpoint family and status class.";
    WRITE_RETRIES = "meridian_consul_write_retries_total": "Writes retried after a conflict.";
    CHECK_RUNS = "meridian_consul_check_runs_total": "Health probes run by this gateway, by type.";
    CHECK_CHANGES = "meridian_consul_check_changes_total": "Check status changes detected by this gateway.";
    CHECK_WRITES = "meridian_consul_check_writes_total": "Writes of check results, by outcome.";
    CHECK_DEFERRED = "meridian_consul_check_writes_deferred_total": "Delayed results of flapping checks.";
    INVALID_RECORDS = "meridian_consul_invalid_records_total": "Invalid Consul records in etcd.";
    SESSIONS_ENDED = "meridian_consul_sessions_reaped_total": "Sessions that this gateway ended, by reason.";
    DEREGISTERED = "meridian_consul_services_deregistered_total": "Services removed for staying critical.";
    DNS_ANSWERS = "meridian_consul_dns_answers_total": "DNS responses, by kind of name and response code.";
    DNS_IGNORED = "meridian_consul_dns_unread_total": "DNS packets ignored because they are not queries.";
    DNS_RATE_LIMITED = "meridian_consul_dns_rate_limited_total": "UDP responses truncated by the rate limit.";
    DNS_FORWARDED = "meridian_consul_dns_forwarded_total": "DNS queries forwarded to recursors, by outcome.";
    DNS_OPENED = "meridian_consul_dns_connections_opened_total": "TCP connections to the DNS port opened.";
    DNS_CLOSED = "meridian_consul_dns_connections_closed_total": "TCP connections to the DNS port closed.";
}

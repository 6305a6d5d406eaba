//! The frontend's metrics. No label value comes from a client.

use metrics::counter;

meridian_runtime::declare_metrics! {
    /// Writes retried after a conflict.
    Counter WRITE_RETRIES = "meridian_consul_write_retries_total";
    /// Health probes run by this gateway.
    Counter CHECK_RUNS = "meridian_consul_check_runs_total" { type };
    /// Check status changes detected by this gateway.
    Counter CHECK_CHANGES = "meridian_consul_check_changes_total";
    /// Writes of check results.
    Counter CHECK_WRITES = "meridian_consul_check_writes_total" { outcome: "ok" | "failed" };
    /// Delayed results of flapping checks.
    Counter CHECK_DEFERRED = "meridian_consul_check_writes_deferred_total";
    /// Invalid Consul records in etcd.
    Counter INVALID_RECORDS = "meridian_consul_invalid_records_total";
    /// Sessions that this gateway ended.
    Counter SESSIONS_ENDED = "meridian_consul_sessions_ended_total" {
        reason: "destroyed" | "expired" | "invalidated" | "interrupted"
    };
    /// Services removed for staying critical.
    Counter DEREGISTERED = "meridian_consul_services_deregistered_total";
    /// DNS packets ignored because they are not queries.
    Counter DNS_IGNORED = "meridian_consul_dns_ignored_total";
    /// UDP responses truncated by the rate limit.
    Counter DNS_RATE_LIMITED = "meridian_consul_dns_rate_limited_total";
    /// DNS queries that needed a recursor.
    Counter DNS_FORWARDED = "meridian_consul_dns_forwarded_total" { outcome: "ok" | "failed" | "rejected" };
    /// TCP connections to the DNS port opened.
    Counter DNS_OPENED = "meridian_consul_dns_connections_opened_total";
    /// TCP connections to the DNS port closed.
    Counter DNS_CLOSED = "meridian_consul_dns_connections_closed_total";
}

pub(crate) fn count(name: &'static str) {
    counter!(name).increment(1);
}

pub(crate) fn count_by(name: &'static str, label: &'static str, value: &'static str) {
    counter!(name, label => value).increment(1);
}

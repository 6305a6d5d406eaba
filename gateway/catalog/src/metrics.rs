//! The catalog's metrics. No label value comes from a client.

use metrics::counter;

meridian_runtime::declare_metrics! {
    /// Writes retried after a conflict.
    Counter WRITE_RETRIES = "meridian_consul_write_retries_total";
    /// Writes that have shared a transaction with others.
    Counter SHARED_WRITES = "meridian_consul_shared_writes_total";
    /// Catalog changes of this region that the home does not have yet.
    Gauge PENDING = "meridian_consul_pending_changes";
    /// Gateways of this region that this one exchanges catalog changes with.
    Gauge NEIGHBOURS = "meridian_consul_neighbours";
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
    /// Services removed for staying critical.
    Counter DEREGISTERED = "meridian_consul_services_deregistered_total";
}

/// Increments a counter.
pub fn count(name: &'static str) {
    counter!(name).increment(1);
}

/// Increments a counter that has one label.
pub fn count_by(name: &'static str, label: &'static str, value: &'static str) {
    counter!(name, label => value).increment(1);
}

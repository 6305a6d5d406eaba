//! The engine's metrics.

use std::sync::LazyLock;

use metrics::{Counter, Histogram, counter, histogram};

meridian_runtime::declare_metrics! {
    /// Revisions applied to the local replica.
    Counter APPLIED = "meridian_replica_revisions_applied_total";
    /// Times the replica was rebuilt from a snapshot.
    Counter REBUILDS = "meridian_replica_rebuilds_total";
    /// Failovers that lost revisions of this replica.
    Counter ROLLBACKS = "meridian_replica_rollbacks_total";
    /// Gaps in the log, after which it was reopened.
    Counter GAPS = "meridian_replica_gaps_total";
    /// Duplicate revisions that were dropped.
    Counter DUPLICATES = "meridian_replica_duplicates_total";
    /// Times the log was opened.
    Counter LOGS_OPENED = "meridian_replica_log_opened_total";
    /// Time that loading the last snapshot took.
    Gauge BOOTSTRAP_SECONDS = "meridian_replica_bootstrap_seconds";
    /// Watches canceled because a failover lost a revision that they had delivered.
    Counter WATCHES_LOST = "meridian_watches_lost_total";
    /// Watches opened at the home, for history that is older than the replica's.
    Counter HISTORY_READS = "meridian_watch_history_reads_total";
    /// Successful probes of the home's revision.
    Counter PROBES = "meridian_read_index_probes_total";
    /// Failed probes of the home's revision.
    Counter PROBE_FAILURES = "meridian_read_index_probe_failures_total";
    /// Latency of successful probes of the home's revision.
    Histogram PROBE_SECONDS = "meridian_read_index_probe_seconds";
    /// Linearizable reads that did not wait for a probe of their own, because their prefix has local reads.
    Counter LOCAL_READS = "meridian_local_reads_total";
    /// Usage of a quota, through all gateways.
    Gauge QUOTA_USED = "meridian_quota_used" { quota, resource: "keys" | "bytes" | "writes_per_second" };
    /// Limit of a quota.
    Gauge QUOTA_LIMIT = "meridian_quota_limit" { quota, resource: "keys" | "bytes" | "writes_per_second" };
    /// Writes that this node refused because of a quota.
    Counter QUOTA_REJECTIONS = "meridian_quota_rejections_total" { quota };
    /// Lease renewals requested by clients.
    Counter KEEPALIVES = "meridian_lease_keepalives_total";
}

/// Metrics on hot paths, which avoid a lookup by name.
pub(crate) struct Handles {
    pub(crate) applied: Counter,
    pub(crate) probes: Counter,
    pub(crate) probe_seconds: Histogram,
    pub(crate) keepalives: Counter,
    pub(crate) local_reads: Counter,
}

pub(crate) static HANDLES: LazyLock<Handles> = LazyLock::new(|| Handles {
    applied: counter!(APPLIED),
    probes: counter!(PROBES),
    probe_seconds: histogram!(PROBE_SECONDS),
    keepalives: counter!(KEEPALIVES),
    local_reads: counter!(LOCAL_READS),
});

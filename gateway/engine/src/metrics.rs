//! The engine's metrics.

use std::sync::LazyLock;

use metrics::{
    Counter, Gauge, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram,
    gauge, histogram,
};

const REVISION: &str = "meridian_replica_revision";
const APPLIED: &str = "meridian_replica_revisions_applied_total";
const PROBES: &str = "meridian_read_index_probes_total";
const PROBE_SECONDS: &str = "meridian_read_index_probe_seconds";
const KEEPALIVES: &str = "meridian_lease_keepalives_total";
pub(crate) const PROBE_FAILURES: &str = "meridian_read_index_probe_failures_total";
pub(crate) const REBUILDS: &str = "meridian_replica_rebuilds_total";
pub(crate) const ROLLBACKS: &str = "meridian_replica_rewinds_total";
pub(crate) const WATCHES_LOST: &str = "meridian_watches_lost_total";
pub(crate) const GAPS: &str = "meridian_replica_gaps_total";
pub(crate) const DUPLICATES: &str = "meridian_replica_duplicates_total";
pub(crate) const LOGS_OPENED: &str = "meridian_replica_log_opened_total";
pub(crate) const BOOTSTRAP_SECONDS: &str = "meridian_replica_bootstrap_seconds";

/// Metrics on hot paths, which avoid a lookup by name.
pub(crate) struct Handles {
    pub(crate) revision: Gauge,
    pub(crate) applied: Counter,
    pub(crate) probes: Counter,
    pub(crate) probe_seconds: Histogram,
    pub(crate) keepalives: Counter,
}

pub(crate) static HANDLES: LazyLock<Handles> = LazyLock::new(|| Handles {
    revision: gauge!(REVISION),
    applied: counter!(APPLIED),
    probes: counter!(PROBES),
    probe_seconds: histogram!(PROBE_SECONDS),
    keepalives: counter!(KEEPALIVES),
});

/// Registers the help texts of the engine's metrics.
pub fn describe_metrics() {
    describe_gauge!(REVISION, "Revision of the local replica.");
    describe_counter!(APPLIED, "Revisions applied to the local replica.");
    describe_counter!(PROBES, "Successful read-index probes.");
    describe_histogram!(PROBE_SECONDS, Unit::Seconds, "Read-index probe latency.");
    describe_counter!(KEEPALIVES, "Lease renewals requested by clients.");
    describe_counter!(PROBE_FAILURES, "Failed read-index probes.");
    describe_counter!(REBUILDS, "Times the replica was rebuilt from a snapshot.");
    describe_counter!(ROLLBACKS, "Failovers that lost revisions of this replica.");
    describe_counter!(WATCHES_LOST, "Watches canceled for a lost revision.");
    describe_counter!(GAPS, "Gaps in the log, after which it was reopened.");
    describe_counter!(DUPLICATES, "Duplicate revisions that were dropped.");
    describe_counter!(LOGS_OPENED, "Times the log was opened.");
    describe_gauge!(BOOTSTRAP_SECONDS, Unit::Seconds, "Last snapshot load time.");
}

//! Metrics of links and the log. Labels never contain node names or addresses.

use std::sync::LazyLock;

use metrics::{Counter, Gauge, Unit, counter, describe_counter, describe_gauge, gauge};

macro_rules! declare {
    ($($describe:ident $constant:ident = $name:literal $(in $unit:ident)?, $help:literal;)*) => {
        $(pub(crate) const $constant: &str = $name;)*

        /// Registers the help texts of this crate's metrics.
        pub fn describe() {
            $($describe!($name, $(Unit::$unit,)? $help);)*
        }
    };
}

declare! {
    describe_gauge HUB_SERVING = "meridian_hub_serving",
        "1 if this hub serves nodes, 0 while another region is the home.";
    describe_gauge CALLS_WAITING = "meridian_hub_calls_waiting",
        "Calls waiting at this hub for the home to become available.";
    describe_counter CALLS_FORWARDED = "meridian_hub_calls_passed_on_total",
        "Calls that this hub forwarded to the home's hub.";
    describe_counter MOVES = "meridian_link_moves_total",
        "Times this node changed hubs because the home moved.";
    describe_counter ENCODED_EVENTS = "meridian_log_coded_events_total",
        "Events that this hub encoded into log batches.";
    describe_counter RAW_BYTES = "meridian_log_raw_bytes_total" in Bytes,
        "Size of this hub's log before compression.";
    describe_counter ENCODED_BYTES = "meridian_log_coded_bytes_total" in Bytes,
        "Size of this hub's log after compression, including framing.";
    describe_gauge POSITION = "meridian_log_position",
        "Last revision in this node's log window.";
    describe_counter BATCHES_RECEIVED = "meridian_log_batches_received_total",
        "Log batches received over links.";
    describe_counter BYTES_RECEIVED = "meridian_log_bytes_received_total" in Bytes,
        "Size of the received log batches, including framing.";
    describe_counter LOG_RESETS = "meridian_log_begun_anew_total",
        "Times the log window was reset because the home was compacted or replaced.";
    describe_counter SUBSCRIPTIONS_OPENED = "meridian_log_subscriptions_opened_total",
        "Log subscriptions accepted, by distance and by whether they bypass a delegate.";
    describe_counter SUBSCRIPTIONS_CLOSED = "meridian_log_subscriptions_closed_total",
        "Log subscriptions that ended.";
    describe_counter SUBSCRIPTIONS_REJECTED = "meridian_log_subscriptions_refused_total",
        "Log subscriptions rejected, by reason.";
    describe_counter HISTORY_READS = "meridian_log_history_total",
        "History reads for subscribers that are catching up, by source.";
    describe_counter SNAPSHOTS_OPENED = "meridian_link_snapshots_opened_total",
        "Snapshot transfers to other nodes that started or resumed.";
    describe_counter SNAPSHOTS_CLOSED = "meridian_link_snapshots_closed_total",
        "Snapshot transfers to other nodes that ended.";
    describe_counter SOURCE_CHANGES = "meridian_link_source_changes_total",
        "Times this node changed its log source, by new source.";
    describe_counter ASSIGNMENTS = "meridian_link_assignments_total",
        "Delegate assignments made by this hub.";
    describe_gauge LINK_BYTES = "meridian_link_bytes" in Bytes,
        "UDP bytes on all links since startup, by distance (wan, lan) and direction (in, out).";
    describe_gauge RTT = "meridian_link_round_trip_seconds" in Seconds,
        "RTT to the nearest peer, by distance and kind (smoothed, min, jitter).";
    describe_gauge LAG = "meridian_link_lag_revisions",
        "Revisions by which this node is behind its hub.";
    describe_counter LINKS_OPENED = "meridian_links_opened_total",
        "Links established, incoming and outgoing.";
    describe_counter LINKS_CLOSED = "meridian_links_closed_total",
        "Links that ended.";
    describe_counter LINKS_REJECTED = "meridian_links_refused_total",
        "Incoming links that were rejected or failed, by reason.";
    describe_counter DIALS_FAILED = "meridian_link_dials_failed_total",
        "Outgoing links that could not be established.";
}

/// Cached handles for the metrics that change with every batch.
pub(crate) struct LogMetrics {
    pub(crate) encoded_events: Counter,
    pub(crate) raw_bytes: Counter,
    pub(crate) encoded_bytes: Counter,
    pub(crate) position: Gauge,
    pub(crate) batches_received: Counter,
    pub(crate) bytes_received: Counter,
}

pub(crate) static LOG: LazyLock<LogMetrics> = LazyLock::new(|| LogMetrics {
    encoded_events: counter!(ENCODED_EVENTS),
    raw_bytes: counter!(RAW_BYTES),
    encoded_bytes: counter!(ENCODED_BYTES),
    position: gauge!(POSITION),
    batches_received: counter!(BATCHES_RECEIVED),
    bytes_received: counter!(BYTES_RECEIVED),
});

pub(crate) fn count(name: &'static str) {
    counter!(name).increment(1);
}

pub(crate) fn link_rejected(reason: &'static str) {
    counter!(LINKS_REJECTED, "reason" => reason).increment(1);
}

/// Increments the named counter when dropped.
pub(crate) struct CountOnDrop(pub(crate) &'static str);

impl Drop for CountOnDrop {
    fn drop(&mut self) {
        count(self.0);
    }
}

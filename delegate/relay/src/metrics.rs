//! Metrics and trace spans of the log and its relays. Labels never contain node names or addresses.

use std::sync::LazyLock;

use meridian_revlog::Batch;
use meridian_runtime::trace::{Sender, Span};
use metrics::{Counter, counter};

meridian_runtime::declare_metrics! {
    /// Times this node changed hubs because the home moved.
    Counter MOVES = "meridian_link_moves_total";
    /// Events that this hub encoded into log batches.
    Counter ENCODED_EVENTS = "meridian_log_encoded_events_total";
    /// Size of this hub's log before compression.
    Counter RAW_BYTES = "meridian_log_raw_bytes_total";
    /// Size of this hub's log after compression, including framing.
    Counter ENCODED_BYTES = "meridian_log_encoded_bytes_total";
    /// Log batches received over links.
    Counter BATCHES_RECEIVED = "meridian_log_batches_received_total";
    /// Size of the received log batches, including framing.
    Counter BYTES_RECEIVED = "meridian_log_received_bytes_total";
    /// Times the log window was reset because the home was compacted or replaced.
    Counter LOG_RESETS = "meridian_log_resets_total";
    /// Log subscriptions accepted, by whether they bypass a delegate.
    Counter SUBSCRIPTIONS_OPENED = "meridian_log_subscriptions_opened_total" {
        distance: "wan" | "lan",
        kind: "normal" | "bypass"
    };
    /// Log subscriptions that ended.
    Counter SUBSCRIPTIONS_CLOSED = "meridian_log_subscriptions_closed_total";
    /// Log subscriptions rejected.
    Counter SUBSCRIPTIONS_REJECTED = "meridian_log_subscriptions_rejected_total" {
        reason: "not_serving" | "behind" | "compacted" | "other_epoch" | "other_cluster"
    };
    /// History reads for subscribers that are catching up.
    Counter HISTORY_READS = "meridian_log_history_reads_total" { from: "replica" | "home" };
    /// Snapshot transfers to other nodes that started or resumed.
    Counter SNAPSHOTS_OPENED = "meridian_link_snapshots_opened_total";
    /// Snapshot transfers to other nodes that ended.
    Counter SNAPSHOTS_CLOSED = "meridian_link_snapshots_closed_total";
    /// Times this node changed its log source.
    Counter SOURCE_CHANGES = "meridian_link_source_changes_total" { to: "hub" | "delegate" | "none" };
    /// Delegate assignments made by this hub.
    Counter ASSIGNMENTS = "meridian_link_assignments_total";
}

/// Starts this node's span in the trace of a log batch. `sender` is `None` at the hub that encoded it.
pub(crate) fn batch_span(batch: &Batch, sender: Option<Sender<'_>>) -> Span {
    let name = sender.map_or("publish log batch", |_| "receive log batch");
    // Two installations can use the same revision numbers. Including the size usually keeps their traces apart.
    let key = || {
        format!(
            "{} {} {} {}",
            batch.epoch(),
            batch.first(),
            batch.last(),
            batch.frame().len()
        )
    };
    Span::relayed(name, sender, key)
        .with("meridian.first_revision", batch.first())
        .with("meridian.revision", batch.last())
}

/// Cached handles for the metrics that change with every batch.
pub(crate) struct LogMetrics {
    pub(crate) encoded_events: Counter,
    pub(crate) raw_bytes: Counter,
    pub(crate) encoded_bytes: Counter,
    pub(crate) batches_received: Counter,
    pub(crate) bytes_received: Counter,
}

pub(crate) static LOG: LazyLock<LogMetrics> = LazyLock::new(|| LogMetrics {
    encoded_events: counter!(ENCODED_EVENTS),
    raw_bytes: counter!(RAW_BYTES),
    encoded_bytes: counter!(ENCODED_BYTES),
    batches_received: counter!(BATCHES_RECEIVED),
    bytes_received: counter!(BYTES_RECEIVED),
});

pub(crate) fn count(name: &'static str) {
    counter!(name).increment(1);
}

/// Increments the named counter when dropped.
pub(crate) struct CountOnDrop(pub(crate) &'static str);

impl Drop for CountOnDrop {
    fn drop(&mut self) {
        count(self.0);
    }
}

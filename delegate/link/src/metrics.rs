//! The metrics of links (QUIC connections between nodes). Labels never contain node names or addresses.

use metrics::counter;

meridian_runtime::declare_metrics! {
    /// Links established, incoming and outgoing.
    Counter LINKS_OPENED = "meridian_links_opened_total";
    /// Links that ended.
    Counter LINKS_CLOSED = "meridian_links_closed_total";
    /// Incoming links that were rejected or failed.
    Counter LINKS_REJECTED = "meridian_links_rejected_total" {
        reason: "busy" | "handshake" | "certificate" | "full" | "quota"
    };
    /// Outgoing links that could not be established.
    Counter DIALS_FAILED = "meridian_link_dials_failed_total";
}

pub(crate) fn count(name: &'static str) {
    counter!(name).increment(1);
}

pub(crate) fn link_rejected(reason: &'static str) {
    counter!(LINKS_REJECTED, "reason" => reason).increment(1);
}

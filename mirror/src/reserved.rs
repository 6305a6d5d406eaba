//! The keys that a mirror keeps for itself, versioned by their prefix.
//!
//! Invariant: no user's data lies under [`PREFIX`]; what does is documented here and nowhere else.

use std::sync::atomic::{AtomicU64, Ordering};

/// Everything of ours.
pub const PREFIX: &[u8] = b"meridian/v1/mirror/";

/// Whether a key tells something of the very cluster that it is on: no logical mirror copies it. By another's
/// record of where the home is, hubs would serve nobody.
pub(crate) fn is_of_its_cluster(key: &[u8]) -> bool {
    key.starts_with(PREFIX) || key == meridian_revlog::topology::KEY
}

/// Written on the standby in every mirrored revision, so that the next one can tell that it is the
/// next. One for a standby, whatever its mirrors are called: two mirrors by mistake share it.
pub const GUARD: &[u8] = b"meridian/v1/mirror/guard";

/// Written on the home by a verification with `HashKV`.
pub const MARK: &[u8] = b"meridian/v1/mirror/mark";

/// Written on the scratch cluster of a drill, and nowhere else.
pub const DRILL: &[u8] = b"meridian/v1/mirror/drill";

/// That this cluster was promoted, or is being: how far; its records are below it.
pub const PROMOTION: &[u8] = b"meridian/v1/mirror/promotion";

/// Attached to the marker lease by a promotion, to make a transaction depend on that lease.
pub const MARKER_CHECK: &[u8] = b"meridian/v1/mirror/marker-check";

/// The same of the leases of one logical mirror alone, by its name: others into the cluster go on.
pub fn promotion_of(name: &[u8]) -> Vec<u8> {
    [b"meridian/v1/mirror/promoted/", name].concat()
}

/// The checkpoint of a logical mirror of this name.
pub fn checkpoint(name: &str) -> Vec<u8> {
    [b"meridian/v1/mirror/logical/", name.as_bytes()].concat()
}

/// Counts the calls of [`report_ignored`].
pub(crate) const IGNORED: &str = "meridian_reserved_keys_ignored_total";

/// Reports a reserved key or lease whose contents Meridian did not write. The log is thinned out,
/// because the writer controls how often this happens.
pub(crate) fn report_ignored(key: &[u8], reason: &'static str) {
    static COUNT: AtomicU64 = AtomicU64::new(1);
    metrics::counter!(IGNORED).increment(1);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    if count <= 16 || count.is_power_of_two() {
        let key = key[..key.len().min(200)].escape_ascii();
        tracing::warn!(%key, reason, count, "reserved key ignored");
    }
}

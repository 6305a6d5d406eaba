//! The keys that mirrors use for their own state.

use std::sync::atomic::{AtomicU64, Ordering};

/// The prefix of all these keys.
pub const PREFIX: &[u8] = b"meridian/v1/mirror/";

/// Returns whether a key describes its own cluster, so that a logical mirror must not copy it. A
/// copied topology record would make the hubs of the target cluster reject all requests.
pub(crate) fn is_cluster_local(key: &[u8]) -> bool {
    key.starts_with(PREFIX) || key == meridian_revlog::topology::KEY
}

/// Written with every revision that is replayed in parity mode. There is one guard per standby, so
/// a second mirror cannot apply a revision twice.
pub const GUARD: &[u8] = b"meridian/v1/mirror/guard";

/// The state of a promotion. Its journal is stored under this prefix.
pub const PROMOTION: &[u8] = b"meridian/v1/mirror/promotion";

/// Attached to the marker lease by a promotion, to make a transaction depend on that lease.
pub const MARKER_CHECK: &[u8] = b"meridian/v1/mirror/marker-check";

/// Returns the equivalent of [`PROMOTION`] for one logical mirror.
pub fn logical_promotion(name: &[u8]) -> Vec<u8> {
    [b"meridian/v1/mirror/promoted/", name].concat()
}

/// Returns the checkpoint key of a logical mirror.
pub fn checkpoint(name: &str) -> Vec<u8> {
    [b"meridian/v1/mirror/logical/", name.as_bytes()].concat()
}

/// Reports a reserved key or lease whose contents Meridian did not write. Logging is rate-limited,
/// because any client can trigger it.
pub(crate) fn report_ignored(key: &[u8], reason: &'static str) {
    static COUNT: AtomicU64 = AtomicU64::new(1);
    metrics::counter!(crate::metrics::KEYS_IGNORED).increment(1);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    if count <= 16 || count.is_power_of_two() {
        let key = key[..key.len().min(200)].escape_ascii();
        tracing::warn!(%key, reason, count, "reserved key ignored");
    }
}

//! The names of the keys in which mirrors store their own state on a standby.
//!
//! Any client of etcd can write these keys too, so the code that reads them ignores contents that Meridian did not write.

use std::sync::atomic::{AtomicU64, Ordering};

/// The prefix of all these keys.
pub const PREFIX: &[u8] = b"meridian/v1/mirror/";

/// Returns whether a key describes its own cluster, so that a logical mirror must not copy it. A
/// copied topology record would make the hubs of the target cluster reject all requests.
pub(crate) fn is_cluster_local(key: &[u8]) -> bool {
    key.starts_with(PREFIX) || key == meridian_revlog::topology::KEY
}

/// The guard, which a parity mirror compares and writes in every transaction, so that each revision applies once and in order.
/// There is one guard per standby, so even a second mirror cannot apply a revision twice.
pub const GUARD: &[u8] = b"meridian/v1/mirror/guard";

/// The state of a promotion, which turns a standby into an ordinary cluster. The promotion's journal is stored under this prefix.
pub const PROMOTION: &[u8] = b"meridian/v1/mirror/promotion";

/// A key that a promotion attaches to the standby's marker lease, so that a transaction fails if that lease is gone.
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

//! Converts between a lease's TTL as clients see it, and the *extended* TTL that a site's etcd holds (decision 0019).
//!
//! A lease must never expire by itself on a standby, and etcd cannot change a TTL when that standby becomes the home. So the etcd
//! of every site holds TTLs that are so long that it never expires a lease, and the home's hub revokes expired leases instead. The
//! number itself shows that a TTL is extended, so no other state is needed.

/// The time that is added to a TTL: 47 years. The expiry stays before the year 2157, up to which etcd measures it on its monotonic
/// clock.
pub const EXTENSION_S: i64 = 1_500_000_000;

/// The longest TTL that is extended: 15 years.
pub const EXTENDED_MAX_S: i64 = 500_000_000;

/// Returns the TTL that a site's etcd holds for a lease of `ttl` seconds.
///
/// A TTL above [`EXTENDED_MAX_S`] is not extended. It is limited to 47 years, so that it cannot be mistaken for an extended TTL.
pub fn extend(ttl: i64) -> i64 {
    match ttl {
        ..=EXTENDED_MAX_S => ttl.max(1) + EXTENSION_S,
        _ => ttl.min(EXTENSION_S),
    }
}

/// Returns the TTL to grant in a cluster whose leases are not extended.
///
/// A TTL that looks like an extended TTL would later make the lease end 47 years early, so such a TTL is limited to 47 years.
pub fn unextended(ttl: i64) -> i64 {
    original(ttl).map_or(ttl, |_| EXTENSION_S)
}

/// The inverse of [`extend`]. Returns `None` if `granted` is not an extended TTL.
pub fn original(granted: i64) -> Option<i64> {
    Some(granted.saturating_sub(EXTENSION_S)).filter(|ttl| (1..=EXTENDED_MAX_S).contains(ttl))
}

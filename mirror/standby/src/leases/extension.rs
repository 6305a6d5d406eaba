//! The TTLs that a site's etcd holds. They are so long that etcd never expires the lease; the home's hub does
//! (decision 0019).

/// Added to a TTL: 47 years. etcd measures an expiry up to the year 2157 on its monotonic clock.
pub const EXTENSION_S: i64 = 1_500_000_000;

/// The longest TTL that is extended: 15 years.
pub const EXTENDED_MAX_S: i64 = 500_000_000;

/// Returns the TTL that a site's etcd holds for a lease of `ttl` seconds. A lease that practically never expires is
/// not extended, and is limited to 47 years, so that it cannot be mistaken for an extended one.
pub fn extend(ttl: i64) -> i64 {
    match ttl {
        ..=EXTENDED_MAX_S => ttl.max(1) + EXTENSION_S,
        _ => ttl.min(EXTENSION_S),
    }
}

/// Returns the TTL to grant where leases are not extended. One that would be mistaken for an extended TTL, and end
/// 47 years early, is limited to 47 years.
pub fn unextended(ttl: i64) -> i64 {
    original(ttl).map_or(ttl, |_| EXTENSION_S)
}

/// The inverse of [`extend`]. Returns `None` if `granted` is not an extended TTL.
pub fn original(granted: i64) -> Option<i64> {
    Some(granted.saturating_sub(EXTENSION_S)).filter(|ttl| (1..=EXTENDED_MAX_S).contains(ttl))
}

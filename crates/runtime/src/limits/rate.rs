//! A rate limit per network, for datagrams whose source address can be forged.

use std::{
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use tokio::time::Instant;

/// Networks are hashed into a fixed table, so forged addresses cannot make it grow.
const BUCKETS: usize = 1 << 14;

const SECOND_NANOS: u64 = 1_000_000_000;

/// Token buckets for IPv4 /24 and IPv6 /56 networks, each with a burst of one second.
#[derive(Debug)]
pub struct RateLimit {
    interval_nanos: u64,
    started: Instant,
    hasher: RandomState,
    /// When each bucket is full again, in nanoseconds since `started`.
    full_at: Box<[AtomicU64]>,
}

impl RateLimit {
    /// Allows `per_second` events for each network; zero allows any number.
    pub fn new(per_second: u64) -> Self {
        Self {
            interval_nanos: SECOND_NANOS.checked_div(per_second).unwrap_or(0),
            started: Instant::now(),
            hasher: RandomState::new(),
            full_at: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Takes a token from the bucket of `address`; false if there is none.
    pub fn allow(&self, address: IpAddr) -> bool {
        let hash = match address.to_canonical() {
            IpAddr::V4(v4) => self.hasher.hash_one(v4.to_bits() >> 8),
            IpAddr::V6(v6) => self.hasher.hash_one(v6.to_bits() >> 72),
        };
        let now = self.started.elapsed().as_nanos() as u64;
        let take = |full_at: u64| {
            Some(full_at.max(now) + self.interval_nanos).filter(|at| *at <= now + SECOND_NANOS)
        };
        let bucket = &self.full_at[hash as usize % BUCKETS];
        bucket.try_update(Relaxed, Relaxed, take).is_ok()
    }
}

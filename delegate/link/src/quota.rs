//! Limits the resources that one peer can use on this node, so that a faulty or hostile peer cannot exhaust them.
//!
//! All links with the same certificate name share one [`Quotas`]. Code that uses a resource holds a [`Reservation`], which
//! returns its amount to the quota when it is dropped.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use crate::metrics;

/// Links per peer. A node needs two or three links, and the links of a crashed process stay open for ten seconds.
pub(crate) const LINKS_MAX: usize = 16;

/// Log subscriptions per peer. Each can hold a compression context of several MiB.
pub(crate) const SUBSCRIPTIONS_MAX: usize = 32;

/// Snapshots per peer: a quarter of the limit for all peers.
pub(crate) const SNAPSHOTS_MAX: usize = 4;

/// Tunnels (byte streams inside a link) per peer. A node keeps one tunnel open, and needs further tunnels only briefly.
const TUNNELS_MAX: usize = 8;

/// Streams per peer that have their own connection to etcd: database snapshots and range streams. This is
/// above the 32 such streams that a gateway allows for all its clients together.
const DOWNLOADS_MAX: usize = 48;

/// Watches of old history per peer. Each has its own connection to etcd.
const HISTORY_WATCHES_MAX: usize = 128;

/// Bytes per peer that etcd has sent on streaming calls and that the peer has not read.
const BACKLOG_BYTES_MAX: usize = 256 << 20;

/// Bytes of requests and unread responses per peer.
const BYTES_MAX: usize = if cfg!(test) { 96 << 20 } else { 512 << 20 };

/// One peer's quotas.
pub struct Quotas {
    /// A random id by which the peer's share of etcd's capacity is tracked. It is never zero, because zero means this node.
    pub peer: u32,
    pub(crate) links: Quota,
    pub(crate) subscriptions: Quota,
    pub(crate) snapshots: Quota,
    pub(crate) tunnels: Quota,
    /// Streams that have their own connection to etcd.
    pub downloads: Quota,
    /// Watches of old history.
    pub history_watches: Quota,
    /// Bytes that etcd has sent on streaming calls and that the peer has not read.
    pub backlog: Quota,
    /// Bytes of requests and unread responses.
    pub bytes: Quota,
}

impl Default for Quotas {
    fn default() -> Self {
        let quota = |limit| Quota {
            used: Arc::default(),
            limit,
        };
        Self {
            peer: fastrand::u32(1..),
            links: quota(LINKS_MAX),
            subscriptions: quota(SUBSCRIPTIONS_MAX),
            snapshots: quota(SNAPSHOTS_MAX),
            tunnels: quota(TUNNELS_MAX),
            downloads: quota(DOWNLOADS_MAX),
            history_watches: quota(HISTORY_WATCHES_MAX),
            backlog: quota(BACKLOG_BYTES_MAX),
            bytes: quota(BYTES_MAX),
        }
    }
}

/// A shared counter with a limit.
#[derive(Clone)]
pub struct Quota {
    used: Arc<AtomicUsize>,
    limit: usize,
}

/// The peer has used up a quota.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the peer exceeded its quota of links, streams or buffered bytes")]
pub struct QuotaExceeded;

impl Quota {
    /// Returns an empty reservation.
    pub fn reservation(&self) -> Reservation {
        Reservation {
            quota: self.clone(),
            amount: 0,
        }
    }

    /// Reserves one unit.
    pub fn reserve_one(&self) -> Result<Reservation, QuotaExceeded> {
        let mut reservation = self.reservation();
        reservation.grow(1)?;
        Ok(reservation)
    }
}

/// A share of a quota, released on drop.
pub struct Reservation {
    quota: Quota,
    amount: usize,
}

impl Reservation {
    /// Adds `amount`, and fails if the quota was already used up. The last addition may exceed the limit, so that a single
    /// very large response still passes.
    pub fn grow(&mut self, amount: usize) -> Result<(), QuotaExceeded> {
        if self.grow_unchecked(amount) >= self.quota.limit {
            metrics::link_rejected("quota");
            return Err(QuotaExceeded);
        }
        Ok(())
    }

    /// Grows regardless of the limit. Returns the quota's previous usage.
    pub fn grow_unchecked(&mut self, amount: usize) -> usize {
        self.amount += amount;
        self.quota.used.fetch_add(amount, Ordering::Relaxed)
    }

    pub(crate) fn release(&mut self) {
        if self.amount > 0 {
            let amount = std::mem::take(&mut self.amount);
            self.quota.used.fetch_sub(amount, Ordering::Relaxed);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

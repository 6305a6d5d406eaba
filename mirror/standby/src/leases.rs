//! Keeps a copy of each of the home's etcd leases alive on the standby, under the same id (decision 0009).
//!
//! A lease that expired on the standby would delete its keys, and so create a revision that the home does not have. That must not
//! happen even while the mirror is down. So:
//!
//! - Each lease is granted on the standby with its original TTL plus the *hold*, and the [`LeaseKeeper`] renews it. The lease then
//!   survives a mirror outage as long as the hold.
//! - The *marker*, a lease with a reserved id and no keys, records the hold. It also identifies the cluster as a standby.
//! - A *promotion* makes the standby an ordinary cluster: it removes the marker, and restores the original TTLs.
//!
//! At the sites of an installation, the hold is the [`extension`] of several decades, and it stays after a promotion.

pub mod extension;
pub(crate) mod hold;
pub(crate) mod keeper;
pub(crate) mod renew;
mod table;

pub use hold::{Hold, LOGICAL_MARKER, MARKER, hold_of_marker, marker_ttl, standby_ttl};
pub use hold::{TTL_MAX_S, current_hold, override_id, override_ttl, revoke_forged_marker};
pub use keeper::LeaseKeeper;
pub use renew::{renew_all, renew_leases};

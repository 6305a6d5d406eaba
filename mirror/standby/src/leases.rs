//! Keeps a copy of each of the home's leases alive on the standby, under the same id.
//!
//! A lease that expired on the standby would delete keys and break parity. So each lease is granted
//! with its original TTL plus the *hold*, which lets it survive a mirror outage of that length. A
//! *marker* lease with a reserved id records the hold, and a promotion removes both (decision
//! 0009). At sites, the hold is the [`extension`], and stays after a move.

pub mod extension;
pub(crate) mod hold;
pub(crate) mod keeper;
pub(crate) mod renew;
mod table;

pub use hold::{Hold, LOGICAL_MARKER, MARKER, hold_of_marker, marker_ttl, standby_ttl};
pub use hold::{TTL_MAX_S, current_hold, override_id, override_ttl, revoke_forged_marker};
pub use keeper::LeaseKeeper;
pub use renew::{renew_all, renew_leases};

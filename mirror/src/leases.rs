//! Keeps a copy of each of the home's leases alive on the standby, under the same id.
//!
//! A lease that expired on the standby would delete keys and break parity. So each lease is granted
//! with its original TTL plus the *hold*, which lets it survive a mirror outage of that length. A
//! *marker* lease with a reserved id records the hold, and a promotion removes both (decision
//! 0009).

pub(crate) mod hold;
pub(crate) mod keeper;
pub(crate) mod renew;
mod table;

pub use hold::{Hold, LOGICAL_MARKER, MARKER, hold_of_marker, marker_ttl, standby_ttl};
pub use hold::{current_hold, revoke_forged_marker};
pub use keeper::LeaseKeeper;
pub use renew::renew_all;

//! The mirror: replicates the home, the etcd cluster that accepts all writes, into another etcd cluster, the *standby*.
//!
//! A [`Mirror`] reads the home's log of revisions and writes it into the standby through etcd's own API. It has two modes:
//!
//! - In *parity* mode, the standby gets every key at the same revision number as the home. Its history is always a prefix of the
//!   home's, so it can replace the home, and clients can continue their watches there.
//! - In [`logical`] mode, selected prefixes are copied into a cluster that has its own revisions and its own clients.
//!
//! # The life of a parity standby
//!
//! 1. [`bootstrap`] creates the standby from a snapshot of the home.
//! 2. The mirror replays each revision as one transaction. Each transaction compares and updates the *guard*, a reserved key, so it
//!    applies only directly after its predecessor. A duplicate, late or reordered transaction changes nothing.
//! 3. Meanwhile, [`leases`] keeps the home's leases alive on the standby, and [`users`] can copy etcd's users. The log contains
//!    neither. [`verify`] compares both clusters key by key.
//! 4. [`promote`] turns the standby into an ordinary cluster. In an installation with several sites, the `site` crate does that
//!    instead.
//!
//! # What must never happen in parity mode
//!
//! - The standby gets a revision that the home does not have. If another client writes to the standby, it has *diverged*: the
//!   mirror stops, and the standby must be rebuilt.
//! - A lease expires on the standby by itself, because the deletion of its keys would be such a revision.
//! - The mirror assumes the outcome of a request that got no response. It reads the standby's state instead.

pub mod bootstrap;
mod clusters;
mod compaction;
mod hex_id;
pub mod leases;
pub mod logical;
mod merge;
mod metrics;
mod parity;
pub mod promote;
pub mod reserved;
mod retry;
mod run;
pub mod status;
#[cfg(test)]
mod testing;
pub mod users;
pub mod verify;

pub use clusters::{Side, Source, Standby, user_records};
pub use metrics::METRICS;
pub use parity::guard::{Guard, StandbyState};
pub use run::{LeaseWriter, Mirror, MirrorConfig, MirrorMode};

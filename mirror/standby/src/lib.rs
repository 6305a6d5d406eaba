//! Replicates the home into another etcd cluster.
//!
//! In parity mode, the standby's history is always a prefix of the home's, with the same revision
//! numbers. In logical mode, selected prefixes are copied into a cluster that has its own
//! revisions.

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
pub mod versioned;

pub use clusters::{Side, Source, Standby, user_records};
pub use metrics::METRICS;
pub use parity::guard::{Guard, StandbyState};
pub use run::{LeaseWriter, Mirror, MirrorConfig, MirrorMode};

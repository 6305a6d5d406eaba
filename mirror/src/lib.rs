//! The mirror: a standby cluster kept at revision parity with the home, or a logical copy of parts
//! of it.
//!
//! Owns the replay of the revision log into another cluster, and what goes with it: its start from
//! a snapshot, its leases, the proof of equality. Invariant: a standby at parity is at every moment
//! a prefix of the home's history. It knows no door, no link and no wire format.

pub mod bootstrap;
pub mod drill;
mod hex_id;
mod hold;
pub mod leases;
pub mod logical;
mod parity;
pub mod promote;
pub mod reserved;
mod run;
pub mod site;
pub mod status;
pub mod verify;

use std::sync::Arc;

use meridian_home::cluster::Cluster;
use meridian_revlog::Log;
use meridian_revlog::topology::Trust;

pub use run::{Mirror, MirrorConfig, MirrorMode};

/// Where the log and the facts come from.
#[derive(Clone)]
pub struct Source {
    /// The revision log.
    pub log: Arc<dyn Log>,
    /// Calls to the home.
    pub home: Cluster,
    /// Verifies the topology records in the log.
    pub trust: Trust,
}

/// The cluster that is written to.
#[derive(Clone)]
pub struct Standby {
    /// Calls to whichever member answers.
    pub cluster: Cluster,
    /// One for each endpoint, each with one connection: guarded transactions keep to one of them.
    pub members: Vec<Cluster>,
}

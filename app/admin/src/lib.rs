//! The admin port of a node: its documents, its routes, its client and the status page.
//!
//! Each node describes itself in one [`NodeStatus`]. An [`Observation`] holds those of all nodes. From it,
//! [`overview`] derives the verdict and the [`Finding`]s that every view shows.

pub mod client;
mod finding;
pub mod history;
pub mod moves;
mod observation;
pub mod overview;
pub mod printable;
pub mod server;
mod status;
pub mod verification;

pub use finding::{Check, Finding, Level, ReportItem};
pub use observation::{Absence, ListedMachine, MachineRole, Observation, ObservedNode};
pub use status::{
    HostReport, Journal, MOVES_MAX, NodeStatus, Role, Rollout, Supervisor, describe_mirror,
};

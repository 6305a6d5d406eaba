//! Hubs, nodes and sites as processes.
//!
//! Their QUIC traffic passes through WAN emulators, so a test can partition any pair of them.

mod hub;
mod node;
mod process;
mod site;

pub use hub::{Hub, HubPlan};
pub use node::{Node, NodePlan};
pub use process::{LinkStatus, NodeProcess};
pub use site::{CommandOutput, PreparedSite, Site, SitePlan};

/// Lines of `[link]` for a test that must not mistake a stalled machine for a failed node.
pub const TOLERANT: &str = "failure_grace = \"5s\"";

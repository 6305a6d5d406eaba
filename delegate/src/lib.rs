//! Connects regions over QUIC: distributes the revision log and carries calls to the home.
//!
//! A [`Hub`] runs next to the home cluster. It compresses the log once and sends it to one [`Node`] per region,
//! the delegate, which relays the same bytes to the region's other nodes. Every node sends its calls directly to
//! the hub. Both types provide a [`Log`](meridian_revlog::Log) and a [`Home`](meridian_home::Home).

mod calls;
mod control;
mod hub;
pub mod link;
mod local;
mod machine;
mod metrics;
mod name;
mod node;
mod peer;
mod reader;
mod relay;
mod replica;
mod serve;
mod site;
mod status;
mod task;
mod tracker;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use hub::{Hub, HubConfig, SPOOL_DIR, Sibling, SiblingHandler, WritePause};
pub use link::{Congestion, Endpoint, Link, LinkConfig, OpenError, StreamKind};
pub use metrics::METRICS;
pub use name::NodeName;
pub use node::{Node, NodeConfig, RttMonitor, RttTarget};
pub use peer::{PeerClient, SpoolDownload, SpoolError, SpoolOffset};
pub use replica::ReplicaSource;
pub use site::SiteService;
pub use status::{
    LinkRole, LinkStatus, MemberStatus, NodeDocument, PeerStatus, RegionStatus, SnapshotProgress,
};

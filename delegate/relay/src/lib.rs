//! Distributes etcd's revision log between regions, and carries calls to the *home*, the etcd cluster that accepts writes.
//!
//! Every gateway needs every revision, but the WAN should carry the log only once per region. Both the log and the calls
//! travel in the QUIC links of [`meridian_link`].
//!
//! # How it works
//!
//! 1. A [`Hub`] runs next to the home. It watches etcd once, compresses the revisions into batches, and keeps the recent
//!    batches in memory.
//! 2. Every [`Node`] opens a session with the hub. The hub assigns one node of each region as that region's *delegate*.
//! 3. The delegate subscribes to the log at the hub, and relays the same bytes to the region's other nodes, its *members*.
//!    A member whose delegate fails subscribes at the hub until the delegate works again or is replaced.
//! 4. A node that starts, or that needs revisions which no source has any more, loads a snapshot and continues from there.
//! 5. Every node sends its calls directly to the hub, which passes them to etcd.
//!
//! The `site` crate decides whether a hub may serve, and which revisions clients may see. This crate only enforces that.
//!
//! # What must never happen
//!
//! - A reader of the log sees a gap, or continues in a different history without an error.
//! - A call with side effects is sent again after it may have reached etcd.
//! - A client sees a revision before that revision is released.
//! - A node receives keys that its certificate does not allow, or reads the log from a node with fewer rights.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | site | A region with an etcd cluster, which is either the home or a standby |
//! | lead, serve | A hub leads while its own cluster is the home. Only then does it serve the log and execute calls |
//! | uplink | The [`Node`] in a hub's process, through which the hub forwards calls while it does not lead |
//! | session | The control stream and the heartbeats between a node and its hub or delegate |
//! | neighbour | Another node of the same region. Links between neighbours need no hub |
//! | epoch | A number that increases each time the home moves to another site |
//! | term | The sequence number of a delegate assignment. It is unrelated to Raft |
//! | record | The signed topology record, which names the home and the epoch. In code that handles keys, a key with its value |
//! | relay, window | A process's buffer of recent compressed log batches |
//! | group | Consecutive batches that share a compression context. Decoding must start at the group's first batch |
//! | pump | The hub's task that watches the home and fills the relay |
//! | released | A revision that clients may see. In synchronous mode, a standby must have stored the revision first |

mod calls;
mod control;
mod host;
mod hub;
mod local;
mod machine;
mod metrics;
mod neighbours;
mod node;
mod peer;
mod reader;
mod relay;
mod replica;
mod serve;
mod site;
mod status;
mod timeouts;
mod tracker;
mod trust;
pub mod wire;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use host::{Components, Host};
pub use hub::{Hub, HubConfig, HubSource, Reach, SPOOL_DIR, Sibling};
pub use metrics::METRICS;
pub use neighbours::NeighbourChannel;
pub use node::{Node, NodeConfig, RttMonitor, RttTarget};
pub use peer::{PeerClient, SpoolDownload, SpoolError, SpoolOffset};
pub use replica::ReplicaSource;
pub use site::SiteService;
pub use status::{
    LinkRole, LinkStatus, MemberStatus, NodeDocument, PeerStatus, RegionStatus, SnapshotProgress,
    Transport,
};
pub use trust::open_trust;
pub use wire::{GatewayAddress, StandbyPosition};

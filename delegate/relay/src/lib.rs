//! Distributes the revision log between regions, and carries calls to the home. Both travel in the links of
//! [`meridian_link`].
//!
//! A [`Hub`] runs next to the home cluster. It compresses the log once and sends it to one [`Node`] per region,
//! the delegate, which relays the same bytes to the region's other nodes. Every node sends its calls directly to
//! the hub. The `site` crate decides whether a hub serves.
//!
//! Terms used in this crate, in addition to the glossaries in `docs/concepts.md` and `ARCHITECTURE.md`:
//!
//! | term | meaning |
//! |---|---|
//! | lead, serve | A hub leads while its own cluster is the home. Only then does it serve the log and execute calls |
//! | uplink | The [`Node`] in a hub's process, through which the hub forwards calls while it does not lead |
//! | session | The control stream and the heartbeats between a node and its hub or delegate |
//! | neighbour | Another node of the same region. Links between neighbours need no hub |
//! | term | The sequence number of a delegate assignment. It is unrelated to Raft |
//! | record | The topology record. In code that handles keys, a key with its value and metadata |
//! | relay, window | A process's buffer of recent compressed log batches |
//! | group | Consecutive batches that share a compression context. Decoding must start at the first |
//! | pump | The hub's task that watches the home and fills the relay |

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

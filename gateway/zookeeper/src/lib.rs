//! The ZooKeeper frontend: serves ZooKeeper's client protocol from the replica.
//!
//! A gateway appends its clients' writes to a journal in etcd (`writer`). Every gateway executes
//! the journal in revision order (`journal`, `command`, `tree`), and the one that has the client
//! replies (`state`). Checkpoints replace the entries with the resulting nodes. Reads and watches
//! are local. Decision 0013 explains the design, and `docs/zookeeper.md` the guarantees.

mod acl;
mod admin;
pub mod client;
mod command;
mod connection;
mod frontend;
mod handshake;
pub mod import;
mod journal;
pub mod jute;
mod metrics;
mod peer;
mod pipeline;
pub mod proto;
mod reads;
mod reaper;
mod server;
mod sessions;
mod simulation;
mod state;
mod store;
mod tree;
mod watches;
mod writer;

pub use acl::digest_identity;
pub use frontend::Config;
pub use metrics::describe_metrics;
pub use server::{FrontendHandle, serve};
pub use simulation::fuzz;
pub use state::State;

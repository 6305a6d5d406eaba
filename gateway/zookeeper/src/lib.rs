//! The ZooKeeper frontend: serves ZooKeeper's client protocol from the replica.
//!
//! A gateway appends its clients' writes to a journal in etcd (`writer`). Every gateway executes the journal
//! in revision order (`journal`, `command`, `tree`), and the client's gateway sends the reply (`state`).
//! Checkpoints replace journal entries with the resulting znodes. Reads and watches are local. See decision
//! 0013 for the design and `docs/zookeeper.md` for the guarantees.

mod access;
mod acl;
mod admin;
mod audit;
pub mod client;
mod command;
mod connection;
mod connection_handle;
mod format;
mod frontend;
mod handshake;
pub mod history;
mod import;
mod journal;
pub mod jute;
mod kerberos;
mod locks;
mod metrics;
mod node;
mod pipeline;
pub mod proto;
mod protocol;
mod quota;
mod reads;
mod reaper;
mod sasl;
mod server;
mod sessions;
mod settings;
mod simulation;
mod space;
mod state;
mod store;
mod tree;
mod watches;
mod writer;

pub use acl::digest_identity;
pub use kerberos::fuzz as fuzz_kerberos;
pub use protocol::ZooKeeper;
pub use sasl::fuzz as fuzz_sasl;
pub use simulation::fuzz;

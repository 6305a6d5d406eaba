//! The gateway's engine: a replica of the keyspace, and the reads and watches that it serves.
//!
//! The engine follows a [`Log`](meridian_revlog::Log) and calls a [`Home`](meridian_home::Home). Protocol
//! frontends are built on top of it.
//!
//! [`Engine`] holds the shared state. `admission` decides where a read is served, `replication` keeps
//! the replica current, and `monitor` probes the home.

mod admission;
pub mod auth;
mod engine;
mod epoch;
mod error;
mod floors;
mod forward;
mod frontend;
mod health;
mod keepalive;
mod local_reads;
mod metrics;
mod mode;
mod monitor;
mod probe;
pub mod quota;
mod replica;
mod replication;
mod stamps;
mod status;
pub mod watch;

pub use admission::{Admission, Level, Reader, View};
pub use engine::{Engine, EngineConfig, member_id_of};
pub use epoch::{EpochBase, LostPosition};
pub use error::AdmitError;
pub use frontend::{FrontendStatus, RequestCounts};
pub use keepalive::KeepAlives;
pub use meridian_revlog::{Epoch, Position, topology::Trust};
pub use metrics::METRICS;
pub use mode::Mode;
pub use replication::DerivedState;
pub use status::EngineStatus;

#[cfg(test)]
mod tests;

//! The gateway's engine: a replica of the keyspace, and the reads and watches that it serves.
//!
//! A gateway is far from the *home*, the etcd cluster that accepts all writes. The engine lets it serve reads and
//! watches from memory, with the guarantees that etcd would give. Each protocol frontend is built on an [`Engine`].
//!
//! # How it works
//!
//! 1. `replication` loads a snapshot into the *replica*, and then applies the home's [`Log`](meridian_revlog::Log),
//!    one revision at a time. It passes each revision on to [`watch`] and to the frontends' [`DerivedState`].
//! 2. `monitor` sends *probes*, which ask the [`Home`](meridian_home::Home) for its current revision. Their results
//!    show how stale the replica is, whether the home is available, and whether it requires a login.
//! 3. `admission` decides for each read whether the replica may serve it. A linearizable read waits for a new
//!    probe, and then until the replica has reached the probe's revision. With authentication enabled, [`auth`]
//!    provides the permissions of the client.
//! 4. `forward` sends all writes, and the reads that the replica may not serve, to the home.
//!
//! A failover to a standby cluster starts a new *epoch*, and can lose the last revisions of the former home. The
//! new home then uses their numbers for other changes. `epoch` decides which revisions are lost, and `replication`
//! removes them from the replica.
//!
//! # What must never happen
//!
//! - A read is served from a partly loaded replica, or from revisions that are known to be lost.
//! - A linearizable read misses a write that was acknowledged before the read began.
//! - A watcher misses a revision, receives a revision twice, or receives revisions out of order.
//! - A write is sent again although the home may have executed it.
//! - A client reads the replica before the engine knows whether the home requires a login.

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
pub mod waves;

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

//! The gateway's engine: one replica of the keyspace, the read levels, and the way home.
//!
//! Owns the replica's life (bootstrap, follow, mend, rebuild), admission of reads by level, shared
//! read-index probes, measured staleness, watch fan-out and the shared keepalive streams.
//! Invariants: an incomplete replica serves nothing; a read is admitted only at a revision its
//! level allows; revisions reach watchers whole, in order, once. It knows no wire format of any
//! door, and nothing of QUIC: it takes a [`Feed`](meridian_revlog::Feed) and a
//! [`Home`](meridian_home::Home).

mod acknowledge;
mod admission;
pub mod auth;
mod derived;
mod engine;
mod epoch;
mod freshness;
mod keepalive;
mod level;
mod metrics;
mod own;
mod probe;
mod replica;
#[cfg(test)]
mod scripted;
mod status;
#[cfg(test)]
mod tests;
pub mod watch;

pub use admission::Reader;
pub use derived::Derived;
pub use engine::{Engine, EngineConfig, Mode, member_id_of};
pub use epoch::{EpochBase, LostPosition};
pub use keepalive::{KeepAlives, Renewal};
pub use level::{AdmitError, Admission, Level, View};
pub use meridian_revlog::topology::Trust;
pub use meridian_revlog::{Epoch, Position};
pub use metrics::describe as describe_metrics;
pub use status::EngineStatus;

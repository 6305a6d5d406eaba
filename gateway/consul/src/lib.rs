//! The Consul door: Consul's HTTP API and DNS, answered from the local replica.
//!
//! Owns the mapping of Consul's nodes, services, checks, sessions, queries and KV onto ordinary
//! keys ([`keys`]), the index kept from the log ([`catalog`]), and Consul's wire. Invariants: every
//! write is one Txn at the home; an answer comes from an admitted replica, never from an incomplete
//! one; no read level is decided here. It knows no other door and no transport between regions.

mod api;
pub mod catalog;
mod checks;
pub mod decode;
mod demo;
pub mod dns;
mod door;
pub mod filter;
mod http;
pub mod keys;
pub mod kv;
mod metrics;
pub mod model;
mod nodes;
mod pattern;
mod peers;
pub mod query;
pub mod rtt;
mod sessions;
#[cfg(test)]
mod testing;
mod write;

pub use checks::CheckRules;
pub use door::{FrontendConfig, FrontendHandle, FrontendReader, FrontendStatus, Settings, serve};
pub use metrics::describe_metrics;

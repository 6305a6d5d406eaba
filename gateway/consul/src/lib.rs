//! The Consul frontend: Consul's HTTP API and DNS, served from the local replica.
//!
//! Nodes, services, checks, sessions, prepared queries and KV entries are ordinary etcd keys. From the bottom
//! up, the layers are:
//!
//! 1. Data: [`keys`], `model`, `kv` and `query` define what is stored.
//! 2. State: [`catalog`] indexes the replica. `store` enforces read levels, and commits each `draft` as one
//!    transaction at the home.
//! 3. Background tasks: `nodes`, `checks`, `sessions` and [`rtt`].
//! 4. Protocols: `api` and [`dns`]. [`serve`] starts the HTTP port and the background tasks.

mod api;
pub mod catalog;
mod checks;
mod config;
mod decode;
pub mod dns;
mod draft;
mod error;
mod filter;
mod frontend;
mod go;
mod json;
pub mod keys;
mod kv;
mod lookup;
mod metrics;
mod model;
mod nodes;
mod query;
mod regions;
mod registration;
pub mod rtt;
mod sessions;
mod store;
#[cfg(test)]
mod testing;

pub use config::{CheckRules, Settings};
pub use frontend::{FrontendConfig, FrontendHandle, serve};
pub use metrics::METRICS;
pub use regions::{Regions, RegionsConfig, StalePolicy};

//! The Consul frontend: Consul's HTTP API and DNS, on top of [`meridian_catalog`].
//!
//! `api` has the routes, and uses `decode`, `filter`, `hcl1`, `json` and `policy` for Consul's formats. [`serve`] starts the catalog and
//! the HTTP port. [`dns`] is a separate server.

mod api;
mod config;
mod decode;
pub mod dns;
mod filter;
mod frontend;
mod hcl1;
mod json;
mod metrics;
mod policy;
mod service_files;

pub use config::Settings;
pub use frontend::{FrontendConfig, FrontendHandle, serve};
#[cfg(test)]
use meridian_catalog::testing;
use meridian_catalog::{
    acl, catalog, checks, draft, error, go, keys, kv, lookup, model, nodes, query, regions,
    registration, removal, sessions, store,
};
pub use metrics::METRICS;
pub use service_files::read_service_files;

/// Parses a policy and a service file, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz_hcl(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let _ = policy::parse(&text);
    let _ = hcl1::parse(&text).map(|body| hcl1::to_json(&body));
}

//! The Consul frontend: Consul's HTTP API and DNS, on top of [`meridian_catalog`].
//!
//! `api` has the routes, and uses `decode`, `filter`, `hcl1`, `json` and `policy` for Consul's formats. `records` adds KV entries,
//! sessions and ACLs to the catalog's index. [`dns`] is a separate server.

mod acl;
mod api;
mod config;
mod decode;
mod developer;
pub mod dns;
mod error;
mod filter;
mod frontend;
mod go;
mod hcl1;
mod import;
mod json;
mod keys;
mod kv;
pub mod logins;
mod metrics;
mod policy;
mod protocol;
mod records;
mod removal;
mod service_files;
mod sessions;
mod settings;
mod space;
mod topics;
pub mod unconfirmed;

#[cfg(test)]
use meridian_catalog::testing;
use meridian_catalog::{
    catalog, checks, draft, lookup, model, nodes, query, regions, registration, store,
};
pub use protocol::Consul;

/// Parses a policy and a service file, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz_hcl(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let _ = policy::parse(&text);
    let _ = hcl1::parse(&text).map(|body| hcl1::to_json(&body));
}

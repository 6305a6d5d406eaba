//! The etcd frontend: etcd's v3 gRPC services and its JSON API on one port.
//!
//! A request passes through `server`, then `grpc` or `json`, then `route`, which picks its handler.
//! Unlike etcd, the frontend understands `meridian-` metadata and restricts the reserved keys to
//! operators. A read never returns an older revision than an earlier read on the same connection,
//! unless the home has lost the newer revision. `ARCHITECTURE.md` lists two more exceptions, for forwarded reads.

mod admission;
mod audit;
mod auth;
mod authority;
mod body;
mod call;
mod cluster;
mod compaction;
mod failure;
mod forward;
mod grpc;
mod health;
mod json;
mod limits;
mod metadata;
mod metrics;
mod protected;
mod protocol;
mod range;
mod reserved;
mod route;
mod server;
mod split;
mod txn;
mod watch;
mod websocket;
mod wire;

pub use call::ApiConfig;
pub use meridian_frontend::Peer;
pub use protocol::Etcd;
pub use server::{FrontendConfig, FrontendHandle, serve};

#[cfg(test)]
mod tests;

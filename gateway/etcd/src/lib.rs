//! The etcd door: etcd's v3 gRPC services and its JSON gateway on one port.
//!
//! Implements HTTP, gRPC framing, and etcd's messages and errors. Unlike etcd, it adds `meridian-`
//! metadata and restricts the reserved keys to operators. The engine admits reads and delivers
//! watches. Serializable reads on one connection never go back to an older revision, unless the home
//! has lost the newer one.
//!
//! Of the metadata that name a read level (architecture, section 6), `meridian-min-revision` and
//! `meridian-max-staleness` replace both etcd's default and `serializable`; given both, a read
//! keeps to both.

mod auth;
mod authority;
mod body;
mod call;
mod cluster;
mod compaction;
mod config;
mod door;
mod failure;
mod forward;
mod frame;
mod grpc;
mod health;
mod json;
mod keepalive;
mod limits;
mod metadata;
mod metrics;
mod read;
mod reserved;
mod stream;
mod txn;
mod unary;
mod watch;
mod wire;

pub use config::{ApiConfig, Peer};
pub use door::{FrontendConfig, FrontendHandle, StatusReader, serve};
pub use metrics::{FrontendStatus, describe_metrics};

#[cfg(test)]
mod tests;

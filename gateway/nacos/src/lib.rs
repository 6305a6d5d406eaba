//! Nacos' protocols for naming and configuration (decision 0048).
//!
//! `grpc` and `http` decode requests. Each becomes a `call`, which checks the client's rights, and runs an operation of
//! `configs`, `naming` or `listing`. Configs are etcd keys that all regions share. Instances are in the region's catalog.

mod call;
mod configs;
mod developer;
mod error;
mod grpc;
mod http;
mod import;
mod instance;
mod listeners;
mod listing;
mod names;
mod naming;
mod protocol;
mod settings;
mod space;
mod versions;
pub mod wire;

pub use protocol::Nacos;

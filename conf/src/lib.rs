//! A node's configuration.
//!
//! Environment variables such as `MERIDIAN__GATEWAY__ETCD__LISTEN` override the TOML file, which
//! overrides the defaults. [`load`] reports all problems at once, each with its key and a fix.
//!
//! Every key is declared once, in a `tables!` block. That declaration provides the struct field, the
//! parser, the output of `meridian config check` and `docs/reference/configuration.md`.

mod archive;
mod audit;
mod cluster;
mod consul;
mod etcd;
mod gateway;
mod input;
mod link;
mod listener;
mod local_reads;
mod mirror;
mod node;
mod quota;
mod scope;
mod section;
mod setting;
mod values;
mod zookeeper;

pub use archive::*;
pub use audit::Audit;
pub use cluster::*;
pub use consul::*;
pub use etcd::*;
pub use gateway::*;
pub use input::{Environment, Inherited, LoadError, NodeKind, parse_toml};
pub use link::*;
pub use listener::*;
pub use local_reads::LocalReads;
use meridian_runtime::address;
pub use meridian_runtime::address::{AddressError, Endpoint, HostPort, Scheme};
pub use mirror::*;
pub use node::*;
pub use quota::Quota;
pub use scope::{Scope, is_within};
pub use setting::{Setting, flatten, insert, overrides};
pub use values::{HIDDEN, Kind, Secret, check_name};
pub use zookeeper::{PREFIX as ZOOKEEPER_PREFIX, ZooKeeper, ZooKeeperSasl};

#[cfg(test)]
mod tests;

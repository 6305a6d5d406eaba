//! A node's configuration.
//!
//! Environment variables such as `MERIDIAN__GATEWAY__ETCD__LISTEN` override the TOML file, which
//! overrides the defaults. [`load`] reports all problems at once, each with its key and a fix.
//!
//! Every key is declared once, in a `tables!` block. That declaration provides the struct field, the
//! parser, the output of `meridian config check` and `docs/reference/configuration.md`.

mod acl;
mod arbiter;
mod archive;
mod audit;
mod cluster;
mod etcd;
mod gateway;
mod input;
mod link;
mod listener;
mod local_reads;
mod mirror;
mod node;
mod protection;
mod protocol;
mod quota;
mod scope;
mod section;
mod setting;
pub mod values;

pub use acl::{Acl, DefaultPolicy};
pub use arbiter::*;
pub use archive::*;
pub use audit::Audit;
pub use cluster::*;
pub use etcd::*;
pub use gateway::*;
pub use input::{Environment, Inherited, LoadError, NodeKind, merge, parse_toml};
pub use link::*;
pub use listener::*;
pub use local_reads::LocalReads;
use meridian_runtime::address;
pub use meridian_runtime::{
    address::{AddressError, Endpoint, HostPort, Scheme},
    secrets::HIDDEN,
};
pub use mirror::*;
pub use node::*;
pub use protocol::{
    ProtocolSettings, ProtocolTable, Protocols, protocol_tables, register_protocols,
};
pub use quota::Quota;
pub use scope::{Scope, is_within};
pub use section::{Key, Read, Section, defaults};
pub use setting::{Setting, flatten, insert, overrides};
pub use values::{Kind, Secret, check_name};

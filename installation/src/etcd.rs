//! Managed etcd: the stock etcd members that a node runs as child processes (decision 0021).
//!
//! These modules provide the means: the flags (`config`), the process (`process`), the data directory (`files`) and the
//! calls to a member (`client`). The decisions about when to start, join or replace a member are in `duties/member`.

pub(crate) mod api;
pub(crate) mod client;
mod config;
pub(crate) mod external;
pub(crate) mod files;
mod log;
pub(crate) mod metrics;
pub(crate) mod process;
pub(crate) mod sync_probe;

pub(crate) use config::{ARBITER_NAME, Access, minor, split_name};
pub use config::{Kind, Launch, MemberConfig, MemberOptions, Members, site_socket, space_quota};
pub use process::{Binary, check_flags, exec_if_child, find_etcd};
pub use sync_probe::DiskSpeed;

//! `[etcd]`: the etcd members that a node runs.

use std::path::PathBuf;

use crate::{
    section::tables,
    values::{list, path, string_if},
};

/// The starts of the flags that decide whether a member runs, where it has its data, to which cluster it belongs and who may connect.
const MANAGED_FLAGS: [&str; 21] = [
    "advertise-",
    "auto-tls",
    "cert-",
    "client-",
    "config-file",
    "data-dir",
    "discovery",
    "force-new-cluster",
    "help",
    "version",
    "initial-advertise",
    "initial-cluster",
    "key-file",
    "listen-client",
    "listen-peer",
    "log-outputs",
    "name",
    "peer-",
    "proxy",
    "trusted-",
    "wal-dir",
];

tables! {
    /// Managed etcd.
    pub struct ManagedEtcd {
        /// The etcd program. Defaults to the one in Meridian's package, or else `etcd` in PATH.
        binary: Option<PathBuf> = optional(path()),
        /// More flags for the site's member, such as higher limits.
        flags: Vec<String> = or_empty(list(string_if("--FLAG=VALUE, except for the paths, addresses and TLS that Meridian itself sets", is_free_flag))),
    }
}

fn is_free_flag(flag: &str) -> bool {
    flag.strip_prefix("--").is_some_and(|name| {
        !name.is_empty() && !MANAGED_FLAGS.iter().any(|start| name.starts_with(start))
    })
}

//! `[etcd]`: the etcd members that a node runs.

use std::path::PathBuf;

use crate::{
    address::HostPort,
    cluster::FilePair,
    section::tables,
    values::{file, host_port, list, path, string_if},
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
    pub struct EtcdMembers {
        /// Directory for the members' data and logs.
        dir: PathBuf = required(path()),
        /// The etcd program. Defaults to `etcd` in PATH.
        binary: Option<PathBuf> = optional(path()),
        /// More flags for the site's member, such as higher limits.
        flags: Vec<String> = or_empty(list(string_if("--FLAG=VALUE, except for the paths, addresses and TLS that Meridian itself sets", is_free_flag))),
        /// CA certificates (PEM) for the client and peer ports.
        ca: PathBuf = required(file()),
        /// The certificate for both ports, and for this node's calls. It must have no common name.
        identity: FilePair = flatten(FilePair::read),
        /// Certificate revocation list (DER).
        crl: Option<PathBuf> = optional(file()),
        /// Runs a member of this site's cluster. `home.endpoints` must name only this member.
        site: Option<EtcdMember> = optional_table(EtcdMember::read),
        /// Runs a member of the arbiter.
        arbiter: Option<EtcdMember> = optional_table(EtcdMember::read),
    }

    /// A member that the node runs.
    pub struct EtcdMember {
        /// Address of the client port, as other machines reach it.
        client: HostPort = required(host_port()),
        /// Address of the peer port, as other machines reach it.
        peer: HostPort = required(host_port()),
        /// The `client` addresses of the cluster's other machines.
        others: Vec<HostPort> = or_empty(list(host_port())),
        /// Members to remove from the cluster.
        removed: Vec<String> = or_empty(list(string_if("NAME@REGION", |name| name.contains('@')))),
    }
}

fn is_free_flag(flag: &str) -> bool {
    flag.strip_prefix("--").is_some_and(|name| {
        !name.is_empty() && !MANAGED_FLAGS.iter().any(|start| name.starts_with(start))
    })
}

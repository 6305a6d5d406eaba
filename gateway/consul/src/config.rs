//! The frontend's configuration.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ipnet::IpNet;
use meridian_runtime::{browser::BrowserPolicy, tls::ReloadableServer};

/// Settings of the HTTP API.
#[derive(Clone, Debug)]
pub struct Settings {
    /// TLS on the HTTP port.
    pub tls: Option<Arc<ReloadableServer>>,
    /// The origins and host names that the HTTP port accepts.
    pub browsers: BrowserPolicy,
    /// The DNS domain.
    pub domain: String,
    /// The etcd key prefix of KV entries.
    pub kv_prefix: Vec<u8>,
    /// The maximum staleness of catalog and health reads that specify no consistency mode. Zero makes them
    /// linearizable.
    pub discovery_max_stale: Duration,
    /// The accepted ACL tokens. If there are none, requests need no token.
    pub tokens: Vec<String>,
    /// The catalog node of this gateway's machine.
    pub agent: String,
    /// The address of that node.
    pub address: String,
    /// Additional metadata of that node.
    pub node_meta: BTreeMap<String, String>,
    /// Where other machines reach the HTTP port.
    pub advertise: String,
    /// Configured node names of client machines.
    pub client_nodes: BTreeMap<std::net::IpAddr, String>,
    /// Load balancers whose `X-Forwarded-For` header identifies the client machine.
    pub trusted_proxies: Vec<ipnet::IpNet>,
    /// What health checks may do.
    pub checks: CheckRules,
}

/// Restricts what health checks may connect to and send.
#[derive(Clone, Debug, Default)]
pub struct CheckRules {
    /// Networks that checks may connect to.
    pub allow_networks: Vec<IpNet>,
    /// Exceptions from `allow_networks`.
    pub deny_networks: Vec<IpNet>,
    /// HTTP methods; `*` allows all.
    pub allow_methods: Vec<String>,
    /// HTTP header names; `*` allows all.
    pub allow_headers: Vec<String>,
    /// Endpoints of etcd and Meridian that checks must not connect to, as URLs or `host:port`. The process's
    /// TCP listeners and the home's members are protected without being listed.
    pub protected: Vec<String>,
}

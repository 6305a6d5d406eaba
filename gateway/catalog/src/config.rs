//! The catalog's configuration.

use std::collections::BTreeMap;

use ipnet::IpNet;

/// The settings of a gateway's catalog.
#[derive(Clone, Debug)]
pub struct CatalogConfig {
    /// The catalog node of this gateway's machine.
    pub agent: String,
    /// The address of that node.
    pub address: String,
    /// Its address for other regions, if that differs.
    pub wan_address: Option<String>,
    /// Additional metadata of that node.
    pub node_meta: BTreeMap<String, String>,
    /// Where other machines reach the HTTP port.
    pub advertise: String,
    /// Configured node names of client machines.
    pub client_nodes: BTreeMap<std::net::IpAddr, String>,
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

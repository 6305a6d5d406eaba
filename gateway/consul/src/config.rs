//! The frontend's configuration.

use std::{sync::Arc, time::Duration};

use meridian_runtime::{browser::BrowserPolicy, tls::ReloadableServer};

/// Settings of the HTTP API.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The address of the HTTP port.
    pub listen: std::net::SocketAddr,
    /// TLS on the HTTP port.
    pub tls: Option<Arc<ReloadableServer>>,
    /// The origins and host names that the HTTP port accepts.
    pub browsers: BrowserPolicy,
    /// The DNS domain.
    pub domain: String,

    /// The maximum staleness of catalog and health reads that specify no consistency mode. With zero, they ask the
    /// home first.
    pub discovery_max_stale: Duration,
    /// The accepted ACL tokens. If there are none, requests need no token.
    pub tokens: Vec<String>,
    /// Load balancers whose `X-Forwarded-For` header identifies the client machine.
    pub trusted_proxies: Vec<ipnet::IpNet>,
}

//! The frontend's configuration.

use std::sync::Arc;

use meridian_runtime::{browser::BrowserPolicy, tls::ReloadableServer};

use crate::{acl::AclConfig, settings::ConsulSettings};

/// Settings of the HTTP API.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The address of the HTTP port.
    pub(crate) listen: std::net::SocketAddr,
    /// TLS on the HTTP port.
    pub(crate) tls: Option<Arc<ReloadableServer>>,
    /// The origins and host names that the HTTP port accepts.
    pub(crate) browsers: BrowserPolicy,
    /// The configured tokens and ACL settings.
    pub(crate) acl: Arc<AclConfig>,
    /// `[gateway.consul]`.
    pub(crate) table: ConsulSettings,
}

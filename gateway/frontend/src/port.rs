//! Opens ports, and builds their security settings from the configuration.

use std::sync::Arc;

use meridian_conf::{Browsers, ClientAuth, FilePair, Port, ServerTls};
use meridian_runtime::{
    accept,
    browser::BrowserPolicy,
    tls::{self, Identity, Protocol, ReloadableServer, TlsError},
};
use tokio::net::TcpListener;

/// The main port of a protocol.
pub struct BoundPort {
    /// Its socket.
    pub listener: TcpListener,
    /// Its certificates.
    pub tls: Option<Arc<ReloadableServer>>,
    /// The origins and host names that it accepts, if it speaks HTTP.
    pub browsers: BrowserPolicy,
}

/// Binds a port, and loads its certificates.
pub fn open(port: &Port, protocol: Protocol) -> anyhow::Result<BoundPort> {
    Ok(BoundPort {
        listener: bind(&port.key, port.listen)?,
        tls: tls(port.tls.as_ref(), protocol)?,
        browsers: browsers(&port.browsers, port.tls.as_ref()),
    })
}

/// Loads certificates. They are loaded again when their files change.
pub fn tls(
    files: Option<&ServerTls>,
    protocol: Protocol,
) -> Result<Option<Arc<ReloadableServer>>, TlsError> {
    let Some(files) = files.cloned() else {
        return Ok(None);
    };
    let FilePair { cert, key } = files.identity;
    let clients = files.client_ca.map(|ca| tls::ClientAuth {
        ca,
        crl: files.client_crl,
        required: files.client_auth != Some(ClientAuth::Optional),
    });
    let server = ReloadableServer::new(Identity { cert, key }, clients, protocol)?;
    Ok(Some(Arc::new(server)))
}

/// Returns what a port accepts from web browsers.
pub fn browsers(browsers: &Browsers, tls: Option<&ServerTls>) -> BrowserPolicy {
    let Browsers {
        allowed_origins: origins,
        allowed_hosts: mut hosts,
    } = browsers.clone();
    // With TLS the browser's own certificate check prevents DNS rebinding.
    if hosts.is_empty() && tls.is_some() {
        hosts.push("*".to_owned());
    }
    BrowserPolicy { origins, hosts }
}

/// Binds a port. An error names the configuration's `key`.
pub fn bind(key: &str, address: std::net::SocketAddr) -> anyhow::Result<TcpListener> {
    accept::bind(address).map_err(|error| anyhow::anyhow!("{key}: {error}"))
}

/// Checks the certificates in the configuration's table `key`.
pub fn tls_problem(key: &str, files: Option<&ServerTls>) -> Option<String> {
    Some(format!("{key}: {}", tls(files, Protocol::Http).err()?))
}

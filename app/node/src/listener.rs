//! Builds the security settings of listeners from the configuration.

use std::{path::Path, sync::Arc};

use meridian_admin::{
    server as admin,
    server::{Access, Listener, local::Socket},
};
use meridian_conf::{Admin, AdminAddress, Browsers, ClientAuth, FilePair, ServerTls};
use meridian_runtime::{
    accept::{self},
    browser::BrowserPolicy,
    tls::{
        Identity, Protocol, ReloadableServer, Reloading, TlsError, {self},
    },
};
use tokio::net::TcpListener;

pub(super) fn tls(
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

pub(super) fn browsers(browsers: &Browsers, tls: Option<&ServerTls>) -> BrowserPolicy {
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
pub(super) fn bind(key: &str, address: std::net::SocketAddr) -> anyhow::Result<TcpListener> {
    accept::bind(address).map_err(|error| anyhow::anyhow!("{key}: {error}"))
}

pub(super) fn bind_admin(admin: &Admin) -> anyhow::Result<admin::Ports> {
    let address = &admin.listen;
    let listener = match address {
        AdminAddress::Tcp(address) => Listener::Tcp(bind("admin.listen", *address)?),
        AdminAddress::Unix(path) => Listener::Unix(Socket::bind(path).map_err(|error| {
            anyhow::anyhow!("admin.listen: cannot bind {address}: {error}; choose an unused path in a writable directory")
        })?),
    };
    let metrics = admin
        .metrics_listen
        .map(|address| bind("admin.metrics_listen", address));
    Ok(admin::Ports {
        admin: listener,
        metrics: metrics.transpose()?,
    })
}

pub(super) fn admin_access(admin: &Admin) -> Result<Access, TlsError> {
    Ok(Access {
        tls: tls(admin.tls.as_ref(), Protocol::Http1)?,
        tokens: admin.token_file.as_deref().map(tokens).transpose()?,
        operators: admin.operators.clone(),
        browsers: browsers(&admin.browsers, admin.tls.as_ref()),
    })
}

fn tokens(file: &Path) -> Result<Reloading<Vec<String>>, TlsError> {
    let file = file.to_owned();
    Reloading::new(vec![file.clone()], move || admin::read_tokens(&file))
}

/// Checks the certificates in the configuration's table `key`.
pub(super) fn tls_problem(key: &str, files: Option<&ServerTls>) -> Option<String> {
    Some(format!("{key}: {}", tls(files, Protocol::Http).err()?))
}

/// Checks the admin port's token file.
pub(super) fn token_problem(admin: &Admin) -> Option<String> {
    Some(format!(
        "admin.token_file: {}",
        tokens(admin.token_file.as_ref()?).err()?
    ))
}

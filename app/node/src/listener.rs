//! Builds the security settings of listeners from the configuration.

use std::{path::Path, sync::Arc};

use meridian_admin::{
    server as admin,
    server::{Access, Listener, local::Socket},
};
use meridian_conf::{
    Admin, AdminAddress, Advertise, Browsers, ClientAuth, Conf, Etcd, FilePair, ServerTls,
};
use meridian_runtime::{
    accept::{
        BindError, {self},
    },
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

pub(super) fn etcd_browsers(etcd: &Etcd) -> BrowserPolicy {
    let mut policy = browsers(&etcd.browsers, etcd.tls.as_ref());
    if let Advertise::Urls(urls) = &etcd.advertise {
        policy.hosts.extend(
            urls.iter()
                .map(|url| url.host().trim_end_matches('.').to_owned()),
        );
    }
    policy
}

pub(super) fn bind_admin(address: &AdminAddress) -> Result<Listener, String> {
    match address {
        AdminAddress::Tcp(address) => label_bind_error("admin.listen", accept::bind(*address)).map(Listener::Tcp),
        AdminAddress::Unix(path) => Socket::bind(path).map(Listener::Unix).map_err(|error| {
            format!("admin.listen: cannot bind {address}: {error}; choose an unused path in a writable directory")
        }),
    }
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

/// Returns the problems in the listeners' certificate and token files.
pub(super) fn problems(conf: &Conf) -> Vec<String> {
    let gateway = conf.roles.gateway();
    let consul = gateway.and_then(|gateway| gateway.consul.as_ref());
    let servers = [
        (
            "gateway.etcd.tls",
            gateway.and_then(|gateway| gateway.etcd.tls.as_ref()),
        ),
        (
            "gateway.consul.tls",
            consul.and_then(|consul| consul.tls.as_ref()),
        ),
        (
            "gateway.consul.dns_tls",
            consul.and_then(|consul| Some(&consul.dns_tls.as_ref()?.tls)),
        ),
        ("admin.tls", conf.admin.tls.as_ref()),
    ];
    let token_error = conf
        .admin
        .token_file
        .as_ref()
        .and_then(|file| tokens(file).err());
    servers
        .into_iter()
        .map(|(key, files)| (key, tls(files, Protocol::Http).err()))
        .chain([("admin.token_file", token_error)])
        .filter_map(|(key, error)| Some(format!("{key}: {}", error?)))
        .collect()
}

/// Adds the configuration key or flag to a bind error.
pub fn label_bind_error(
    key: &str,
    bound: Result<TcpListener, BindError>,
) -> Result<TcpListener, String> {
    bound.map_err(|error| format!("{key}: {error}"))
}

//! Builds the admin port from the configuration.

use meridian_admin::{
    server as admin,
    server::{Access, Listener, local::Socket},
};
use meridian_conf::{Admin, AdminAddress};
use meridian_frontend::port::{bind, browsers, tls};
use meridian_runtime::tls::{Protocol, TlsError};

use crate::NodeSpec;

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

pub(super) fn admin_access(spec: &NodeSpec) -> Result<Access, TlsError> {
    let admin = &spec.conf.admin;
    let mut metrics_browsers = browsers(&admin.browsers, None);
    let routes = spec.layout.router().and_then(|router| router.routes());
    let own_name = routes.map(|routes| routes.me.host.trim_end_matches('.').to_owned());
    metrics_browsers.hosts.extend(own_name);
    Ok(Access {
        tls: tls(admin.tls.as_ref(), Protocol::Http1)?,
        tokens: admin
            .token_file
            .as_deref()
            .map(admin::read_tokens)
            .transpose()?,
        operators: admin.operators.clone(),
        allows_developers: admin.allow_developers,
        browsers: browsers(&admin.browsers, admin.tls.as_ref()),
        metrics_browsers,
    })
}

/// Checks the admin port's token file.
pub(super) fn token_problem(admin: &Admin) -> Option<String> {
    Some(format!(
        "admin.token_file: {}",
        admin::read_tokens(admin.token_file.as_ref()?).err()?
    ))
}

//! Reads a node's etcd logins, and checks that clients cannot act under them.

use std::fs;

use anyhow::{Context, Result, bail};
use meridian_conf::{Conf, Login, Roles, Scheme};
use meridian_home::cluster::Credentials;
use meridian_runtime::tls;

/// A larger file is probably the wrong one.
const PASSWORD_BYTES_MAX: u64 = 4096;

/// The login of mirrors and commands at the home: that of `[mirror.home]`, otherwise that of `[home]`.
pub(crate) fn home_login(conf: &Conf) -> Result<Option<Credentials>> {
    let of_mirror = conf.roles.mirror().and_then(|mirror| mirror.home.as_ref());
    let of_node = || conf.roles.home().and_then(|home| home.login.as_ref());
    read_login(of_mirror.or_else(of_node)).context("log in at the home")
}

/// The etcd user of the Consul frontend: its own, or that of `[home]` if its clients need a token.
pub(super) fn consul_login(conf: &Conf) -> Result<Option<Credentials>> {
    let Some(consul) = conf.roles.gateway().and_then(|g| g.consul.as_ref()) else {
        return Ok(None);
    };
    let of_node = conf.roles.home().and_then(|home| home.login.as_ref());
    let of_node = of_node.filter(|_| !consul.tokens.is_empty());
    read_login(consul.login.as_ref().or(of_node)).context("read the Consul frontend's login")
}

/// Reports a configuration in which Consul clients without a token would act as the node's user.
pub(super) fn consul_login_problem(conf: &Conf) -> Option<String> {
    let consul = conf.roles.gateway()?.consul.as_ref()?;
    let user = &conf.roles.home()?.login.as_ref()?.user;
    let is_open = consul.allow_open && consul.tokens.is_empty();
    let is_same_user = consul.login.as_ref().is_none_or(|own| own.user == *user);
    (is_open && is_same_user).then(|| {
        format!(
            "gateway.consul.allow_open: refused, because Consul clients without a token would act \
             as this node's etcd user {user:?}; set gateway.consul.tokens, or set \
             gateway.consul.user to a separate user"
        )
    })
}

/// Whether clients' calls use this node's connections to `[home]`.
pub(super) fn forwards_clients(conf: &Conf) -> bool {
    conf.roles.gateway().is_some() || matches!(conf.roles, Roles::Hub { .. })
}

/// Reports a certificate with which etcd clients without a token would act as the node's user.
pub(super) fn certificate_problem(conf: &Conf) -> Option<String> {
    let home = conf.roles.home().filter(|_| forwards_clients(conf))?;
    let uses_tls = home.endpoints.iter().any(|e| e.scheme() == Scheme::Https);
    let files = super::remote_tls(home.tls.as_ref().filter(|_| uses_tls)?);
    let error = tls::anonymous_client_config(files.ca.as_deref(), files.identity).err()?;
    Some(format!("home.tls: {error}"))
}

pub(super) fn read_login(login: Option<&Login>) -> Result<Option<Credentials>> {
    login.map(credentials).transpose()
}

/// Checks the password file of the configuration table `table`.
pub(super) fn login_problem(table: &str, login: Option<&Login>) -> Option<String> {
    let error = read_login(login).err()?;
    Some(format!("{table}.password_file: {error:#}"))
}

fn credentials(login: &Login) -> Result<Credentials> {
    let Login {
        user,
        password_file,
    } = login;
    let shown = password_file.display();
    let bytes = fs::metadata(password_file).with_context(|| format!("read {shown}"))?;
    if bytes.len() > PASSWORD_BYTES_MAX {
        bail!("{shown} is longer than a password; give a file that holds nothing else");
    }
    let text = fs::read_to_string(password_file).with_context(|| format!("read {shown}"))?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        bail!("{shown} is empty; write the password of {user} into it");
    }
    Ok(Credentials {
        user: user.clone(),
        password: password.to_owned(),
    })
}

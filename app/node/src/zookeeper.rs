//! Builds the ZooKeeper frontend from its configuration.

use std::sync::Arc;

use anyhow::Result;
use meridian_conf::{Conf, ZooKeeper};
use meridian_engine::{DerivedState, Engine};
use meridian_gateway_zookeeper::{Config, FrontendHandle, State, serve};
use meridian_keyspace::KeyScope;
use meridian_runtime::{TaskGroup, accept, limits::Limiter, tls::Protocol};
use tokio::net::TcpListener;

use super::{config, listener};

/// The frontend's open ports and its settings.
pub struct ZooKeeperPlan {
    listener: TcpListener,
    http: Option<TcpListener>,
    pub config: Config,
    state: Arc<State>,
}

impl ZooKeeperPlan {
    /// Binds the ports and loads the TLS files. `listen_key` is the setting or flag that an error names if the
    /// client port cannot be bound.
    pub fn open(conf: &ZooKeeper, listen_key: &str) -> Result<Self, String> {
        let bind = |key, address| accept::bind(address).map_err(|error| format!("{key}: {error}"));
        let tls = |protocol| {
            listener::tls(conf.tls.as_ref(), protocol).map_err(|error| error.to_string())
        };
        Ok(Self {
            listener: bind(listen_key, conf.listen)?,
            http: conf
                .http
                .map(|address| bind("gateway.zookeeper.http", address))
                .transpose()?,
            config: Config {
                tls: tls(Protocol::Raw)?,
                http_tls: tls(Protocol::Http1)?,
                browsers: listener::browsers(&conf.browsers, conf.tls.as_ref()),
                min_session_timeout: conf.min_session_timeout,
                max_session_timeout: conf.max_session_timeout,
                container_check_interval: conf.container_check_interval,
                super_digest: conf.super_digest.as_ref().map(|id| id.reveal().to_owned()),
                commands: conf.commands.clone(),
            },
            state: State::new(&conf.prefix),
        })
    }

    pub(super) fn derived(&self) -> Arc<dyn DerivedState> {
        self.state.clone()
    }

    pub(super) fn start(
        self,
        engine: &Arc<Engine>,
        limiter: &Arc<Limiter>,
        tasks: &TaskGroup,
    ) -> Result<FrontendHandle> {
        let listen = self.listener.local_addr()?;
        tracing::info!(%listen, "serving ZooKeeper clients");
        Ok(serve(
            self.config,
            self.listener,
            self.http,
            Arc::clone(engine),
            self.state,
            limiter,
            tasks,
        )?)
    }
}

pub(super) fn configured(conf: &Conf) -> Option<&ZooKeeper> {
    conf.roles.gateway()?.zookeeper.as_deref()
}

/// Returns the problems with the frontend's files, its etcd user and the node's key prefixes.
pub(super) fn problems(conf: &Conf, scope: &KeyScope) -> Vec<String> {
    let Some(zookeeper) = configured(conf) else {
        return Vec::new();
    };
    let mut problems = Vec::from_iter(config::login_problem(
        "gateway.zookeeper",
        zookeeper.login.as_ref(),
    ));
    if let Err(error) = listener::tls(zookeeper.tls.as_ref(), Protocol::Raw) {
        problems.push(format!("gateway.zookeeper.tls: {error}"));
    }
    let node_user = conf
        .roles
        .home()
        .and_then(|home| home.login.as_ref())
        .map(|login| &login.user);
    if node_user.is_some_and(|user| zookeeper.login.as_ref().is_none_or(|own| own.user == *user)) {
        problems.push("gateway.zookeeper.user: ZooKeeper clients must not act as home.user; set a separate etcd user".to_owned());
    }
    for key in [zookeeper.prefix.as_bytes(), meridian_revlog::topology::KEY] {
        if !scope.contains(key) {
            problems.push(format!(
                "link: the certificate is restricted to {scope}, but [gateway.zookeeper] needs more. Issue one that adds --prefix {}",
                key.escape_ascii()
            ));
        }
    }
    problems
}

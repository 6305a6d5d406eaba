//! Builds the ZooKeeper frontend from its configuration.

use std::sync::Arc;

use anyhow::Result;
use meridian_conf::{Conf, Login, ZooKeeper};
use meridian_gateway_zookeeper::{
    Config, METRICS, State,
    sasl::{self, Sasl},
    serve,
};
use meridian_keyspace::KeyScope;
use meridian_runtime::tls;

use super::{Opened, Protocol, scope_problem};
use crate::{NodeSpec, config, listener};

pub(super) const PROTOCOL: Protocol = Protocol {
    name: "ZooKeeper",
    metrics: METRICS,
    check,
    open,
};

fn configured(conf: &Conf) -> Option<&ZooKeeper> {
    conf.gateway.as_ref()?.zookeeper.as_deref()
}

fn login(conf: &Conf) -> Option<Login> {
    configured(conf)?
        .login
        .clone()
        .or(config::default_frontend_login(conf))
}

fn check(conf: &Conf, scope: &KeyScope) -> Vec<String> {
    let Some(zookeeper) = configured(conf) else {
        return Vec::new();
    };
    let is_node_user = config::operators_login(conf)
        .is_some_and(|node| login(conf).is_none_or(|own| own.user == node.user));
    let problems = [
        config::login_problem("gateway.zookeeper", zookeeper.login.as_ref()),
        listener::tls_problem("gateway.zookeeper.tls", zookeeper.tls.as_ref()),
        load_sasl(zookeeper).err().map(|error| format!("gateway.zookeeper.sasl: {error}")),
        is_node_user.then(|| "gateway.zookeeper.user: ZooKeeper clients must not act as home.user; set a separate etcd user".to_owned()),
        scope_problem(scope, "gateway.zookeeper", [zookeeper.prefix.as_bytes(), meridian_revlog::topology::KEY]),
    ];
    problems.into_iter().flatten().collect()
}

fn load_sasl(conf: &ZooKeeper) -> Result<Option<Sasl>, tls::TlsError> {
    let config = conf.sasl.clone().map(|conf| sasl::Config {
        users_file: conf.users_file,
        keytab: conf.keytab,
        remove_host: conf.remove_host,
        remove_realm: conf.remove_realm,
        super_users: conf.super_users,
        required: conf.required,
    });
    config.map(Sasl::new).transpose()
}

fn open(spec: &NodeSpec) -> Result<Option<Opened>> {
    let node = &spec.conf;
    let Some(conf) = configured(node) else {
        return Ok(None);
    };
    let listener = listener::bind("gateway.zookeeper.listen", conf.listen)?;
    let http = conf
        .http
        .map(|address| listener::bind("gateway.zookeeper.http", address))
        .transpose()?;
    let config = Config {
        tls: listener::tls(conf.tls.as_ref(), tls::Protocol::Raw)?,
        http_tls: listener::tls(conf.tls.as_ref(), tls::Protocol::Http1)?,
        browsers: listener::browsers(&conf.browsers, conf.tls.as_ref()),
        min_session_timeout: conf.min_session_timeout,
        max_session_timeout: conf.max_session_timeout,
        container_check_interval: conf.container_check_interval,
        super_digest: conf.super_digest.as_ref().map(|id| id.reveal().to_owned()),
        sasl: load_sasl(conf)?,
        max_request_bytes: config::to_usize(conf.max_request_bytes),
        commands: conf.commands.clone(),
    };
    let state = State::new(&conf.prefix);
    Ok(Some(Opened {
        derived: Some(state.clone()),
        login: config::read_login(login(node).as_ref(), config::THE_HOME)?,
        advertise: None,
        start: Box::new(move |shared| {
            Ok(Arc::new(serve(
                config,
                listener,
                http,
                shared.engine.clone(),
                state,
                shared.limiter,
                shared.tasks,
            )?))
        }),
    }))
}

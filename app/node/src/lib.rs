//! Builds a node's components from its configuration and connects them.
//!
//! A `…Plan` holds what a component needs to start. A `…View` is a shared handle to a started component.
//!
//! Files and ports are checked before anything starts. Shutdown goes from the clients towards the home:
//! frontends, engine, mirror, upstream, and the admin port last.
#![allow(missing_docs)]

mod config;
mod consul;
pub mod drill;
mod gateway;
mod home_client;
pub mod host;
mod listener;
pub mod metrics;
mod mirror;
mod moves;
pub mod page;
mod site;
mod standby;
mod status;
pub mod systemd;
mod traces;
mod upstream;
mod verification;
mod zookeeper;

use std::time::Duration;

use anyhow::{Context, Result, bail};
pub use config::{home_login, trust};
pub use consul::{ConsulPlan, ConsulPorts};
pub use gateway::{EtcdPlan, Gateway, GatewayPlan, GatewayView};
pub use home_client::{HomeClient, peer_client};
pub use listener::label_bind_error;
use meridian_admin::{server as admin, server::AdminServer};
use meridian_conf::{ClientTls, Cluster, Conf, Roles, Scheme};
use meridian_delegate::{HubConfig, NodeConfig};
use meridian_engine::EngineConfig;
use meridian_etcd_client::{RemoteConfig, RemoteHome, RemoteTls};
use meridian_runtime::{
    TaskGroup, accept,
    telemetry::Metrics,
    tls::{
        Protocol, TlsError, {self},
    },
};
pub use metrics::describe_metrics;
pub use mirror::{MirrorPlan, MirrorView, mirror_config};
pub use moves::{NO_HASHKV, SiteView};
pub use site::{drill_record, site_config};
pub use standby::{
    MirrorEnds, connect_cluster, embedded_standby, logical_scope, site_cluster, source,
};
pub use status::all_ended;
use tokio::net::TcpListener;
pub use upstream::Upstream;
pub use verification::{Verification, VerifyRequest};
pub use zookeeper::ZooKeeperPlan;

use self::config::{
    api_config, engine_config, key_scope, link_config, node_name, remote_config, remote_tls,
    to_usize,
};

/// Maximum time for a component to stop after the frontends have drained.
pub const COMPONENT_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum staleness at which a node is ready. Used by nodes without `[gateway]` and by `meridian dev`.
pub const READY_STALENESS: Duration = Duration::from_secs(10);

/// A node's bound listeners.
pub struct Ports {
    etcd: Option<TcpListener>,
    consul: Option<ConsulPorts>,
    zookeeper: Option<ZooKeeperPlan>,
    admin: admin::Listener,
}

impl Ports {
    /// Binds all listeners, and reports every failure.
    pub fn open(conf: &Conf) -> Result<Self> {
        let etcd = conf
            .roles
            .gateway()
            .map(|gateway| {
                label_bind_error("gateway.etcd.listen", accept::bind(gateway.etcd.listen))
            })
            .transpose();
        let admin = listener::bind_admin(&conf.admin.listen);
        let consul = conf
            .roles
            .gateway()
            .and_then(|gateway| gateway.consul.as_ref());
        let consul = consul.map(|consul| {
            ConsulPorts::open(
                consul.http,
                consul.dns,
                ["gateway.consul.http", "gateway.consul.dns"],
            )?
            .with_tls(consul)
        });
        let consul = consul.transpose();
        let zookeeper = zookeeper::configured(conf)
            .map(|conf| ZooKeeperPlan::open(conf, "gateway.zookeeper.listen"));
        match (etcd, consul, zookeeper.transpose(), admin) {
            (Ok(etcd), Ok(consul), Ok(zookeeper), Ok(admin)) => Ok(Self {
                etcd,
                consul,
                zookeeper,
                admin,
            }),
            (etcd, consul, zookeeper, admin) => {
                let problems = [etcd.err(), consul.err(), zookeeper.err(), admin.err()];
                let problems: Vec<_> = problems.into_iter().flatten().collect();
                bail!("{}", problems.join("\nerror: "))
            }
        }
    }
}

/// Checks the certificates, password files and mirror rules that the configuration refers to.
pub fn file_problems(conf: &Conf) -> Vec<String> {
    let roles = &conf.roles;
    let server = listener::problems(conf);
    let link = key_scope(conf).err().map(|error| format!("link: {error}"));
    let home = roles.home().and_then(|home| {
        let error = client_tls_problem(home)?;
        Some(format!("home.tls: {error}"))
    });
    let standby = roles.mirror().and_then(|mirror| {
        let error = client_tls_problem(&mirror.standby)?;
        Some(format!("mirror.standby.tls: {error}"))
    });
    let login = roles
        .home()
        .and_then(|home| config::login_problem("home", home.login.as_ref()));
    let consul_login = roles
        .gateway()
        .and_then(|gateway| gateway.consul.as_ref())
        .and_then(|consul| config::login_problem("gateway.consul", consul.login.as_ref()));
    let home = home.or_else(|| config::certificate_problem(conf));
    let home = home.into_iter().chain(login).chain(consul_login);
    let home = home.chain(config::consul_login_problem(conf));
    let tracing = conf
        .tracing
        .as_ref()
        .and_then(|tracing| traces::load_tls(tracing).err());
    let tracing = tracing.map(|error| format!("tracing.tls: {error}"));
    let files = server
        .into_iter()
        .chain(home)
        .chain(link)
        .chain(standby)
        .chain(tracing);
    let arbiter = roles.moving().and_then(|moving| moving.arbiter.as_ref());
    let files = files.chain(arbiter.and_then(|arbiter| {
        let tls = client_tls_problem(arbiter).map(|error| format!("move.arbiter.tls: {error}"));
        tls.or_else(|| config::login_problem("move.arbiter", arbiter.login.as_ref()))
    }));
    let mirror = roles.mirror().map(standby::problems).unwrap_or_default();
    files
        .chain(mirror)
        .chain(zookeeper::problems(
            conf,
            &key_scope(conf).unwrap_or_default(),
        ))
        .collect()
}

/// Checks a cluster's TLS files, if it uses `https`.
fn client_tls_problem(cluster: &Cluster) -> Option<TlsError> {
    let check = |endpoints: &[meridian_conf::Endpoint], tls: Option<&ClientTls>| {
        let uses_tls = (endpoints.iter()).any(|endpoint| endpoint.scheme() == Scheme::Https);
        let RemoteTls { ca, identity } = tls.map(remote_tls).unwrap_or_default();
        uses_tls.then(|| tls::client_config(ca.as_deref(), identity).err())?
    };
    check(&cluster.endpoints, cluster.tls.as_ref()).or_else(|| {
        let peers = cluster.peers.as_ref()?;
        check(&peers.endpoints, peers.tls.as_ref())
    })
}

/// A running node.
pub struct Node {
    gateway: Gateway,
    mirror: TaskGroup,
    /// The upstream's tasks: the connections to etcd, the hub and the links.
    home: TaskGroup,
    admin: AdminServer,
    drain: Duration,
}

/// Connects to the home as configured.
async fn connect(conf: &Conf, tasks: &TaskGroup) -> Result<Upstream> {
    let me = node_name(conf);
    let upstream = match &conf.roles {
        Roles::Direct { home, .. } => {
            let config = RemoteConfig {
                forwards_clients: config::forwards_clients(conf),
                ..remote_config(home).context("cannot use [home]")?
            };
            Upstream::direct(RemoteHome::connect(config, tasks).context("cannot use [home]")?)
        }
        Roles::Hub {
            home, hub, link, ..
        } => {
            let config = HubConfig {
                me,
                listen: hub.listen,
                link: link_config(link),
                window_bytes: to_usize(link.window.bytes),
            };
            Upstream::from_site(site::start(conf, config, home, tasks).await?)
        }
        Roles::Region { link, uplink, .. } => {
            let config = NodeConfig {
                me,
                hubs: uplink.hubs.iter().map(ToString::to_string).collect(),
                listen: Some(uplink.listen),
                advertise: uplink.advertise.as_ref().map(ToString::to_string),
                link: link_config(link),
                window_bytes: to_usize(link.window.bytes),
            };
            Upstream::from_node(
                meridian_delegate::Node::start(config, tasks).context("cannot open [link]")?,
            )
        }
    };
    Ok(upstream)
}

pub async fn start_node(
    conf: &Conf,
    ports: Ports,
    metrics: Metrics,
    root: &TaskGroup,
) -> Result<Node> {
    describe_metrics();
    traces::start(conf, root)?;
    let Ports {
        etcd,
        consul,
        zookeeper,
        admin,
    } = ports;
    let upstream_tasks = root.child("upstream");
    let upstream = connect(conf, &upstream_tasks).await?;
    let frontend = match (conf.roles.gateway(), etcd) {
        (Some(gateway), Some(listener)) => {
            let listen = listener
                .local_addr()
                .context("cannot get the listener's address")?;
            let tls = gateway.etcd.tls.as_ref();
            Some(EtcdPlan {
                listener,
                tls: listener::tls(tls, Protocol::Http)?,
                browsers: listener::etcd_browsers(&gateway.etcd),
                advertise: gateway.etcd.advertise.urls(listen, tls),
                api: api_config(gateway, &metrics),
            })
        }
        (Some(_) | None, _) => None,
    };
    let mirror_tasks = root.child("mirror");
    let mirror = conf.roles.mirror().map(|mirror| {
        let credentials = config::home_login(conf)?;
        let plan = MirrorPlan::new(
            mirror,
            conf.roles.home(),
            credentials,
            &upstream,
            &upstream_tasks,
        )?;
        anyhow::Ok(MirrorView::start(plan, &mirror_tasks))
    });
    let moving = upstream
        .site()
        .zip(conf.roles.moving())
        .map(|(site, moving)| SiteView::new(site.clone(), drill_record(moving), &mirror_tasks));
    let plan = GatewayPlan {
        engine: EngineConfig {
            credentials: config::read_login(
                zookeeper::configured(conf).and_then(|conf| conf.login.as_ref()),
                config::THE_HOME,
            )?
            .or(config::consul_login(conf)?),
            scope: key_scope(conf)?,
            ..engine_config(conf)
        },
        etcd: frontend,
        zookeeper,
        consul: conf.roles.gateway().and_then(|gateway| {
            ConsulPlan::new(gateway.consul.as_deref()?, &conf.node.name, consul?)
                .map(|plan| plan.with_protected_addresses(&conf.roles))
        }),
        mirror: mirror.transpose()?,
        limits: config::client_limits(conf),
        moving,
        ready_staleness: conf
            .roles
            .gateway()
            .map_or(READY_STALENESS, |gateway| gateway.replica.ready_staleness),
    };
    let gateway = Gateway::start(plan, upstream, root)?;
    gateway.view().host.start(conf, root);
    let access = listener::admin_access(&conf.admin)?;
    // Start this after all certificates are loaded, so that its first expiry check covers them all.
    metrics.start_upkeep(root);
    let page = page::start(gateway.view(), Some(conf), &mirror_tasks);
    let admin = admin::serve(admin, access, gateway.view().routes(metrics, page))
        .context("cannot start the admin port")?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        region = conf.node.region,
        etcd = gateway.view().listen().map(tracing::field::display),
        admin_socket = admin.socket().and_then(|path| path.to_str()),
        admin = admin.address().map(tracing::field::display),
        "node started"
    );
    Ok(Node {
        gateway,
        mirror: mirror_tasks,
        home: upstream_tasks,
        admin,
        drain: conf.node.drain_timeout,
    })
}

impl Node {
    /// Returns why `/readyz` fails, if it does.
    pub fn not_ready(&self) -> Option<String> {
        self.gateway.view().not_ready()
    }

    /// Stops the components in order. Returns whether all their tasks ended.
    pub async fn stop(self, root: TaskGroup) -> bool {
        let Self {
            gateway,
            mirror,
            home,
            admin,
            drain,
        } = self;
        let gateway = gateway.stop(drain).await;
        let mirror = all_ended("mirror", &mirror.stop(COMPONENT_STOP_TIMEOUT).await);
        let home = all_ended("home", &home.stop(COMPONENT_STOP_TIMEOUT).await);
        let rest = all_ended("node", &root.stop(COMPONENT_STOP_TIMEOUT).await);
        stop_admin(vec![admin]).await;
        tracing::info!("stopped");
        gateway && mirror && home && rest
    }
}

/// Stops admin servers on a thread that may block.
pub async fn stop_admin(servers: Vec<AdminServer>) {
    let stopping = || servers.into_iter().for_each(AdminServer::stop);
    if tokio::task::spawn_blocking(stopping).await.is_err() {
        tracing::error!("an admin port did not stop");
    }
}

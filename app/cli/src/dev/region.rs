//! One region of `meridian dev`: its ports and its gateway.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Error, Result, anyhow, ensure};
use clap::Args;
use meridian_admin::{
    server as admin,
    server::{Access, AdminServer, Listener},
};
use meridian_conf::ZooKeeper;
use meridian_embedded::{EmbeddedConfig, EmbeddedHome};
use meridian_engine::EngineConfig;
use meridian_gateway_etcd::ApiConfig;
use meridian_node::{
    ConsulPlan, ConsulPorts, EtcdPlan, Gateway, GatewayPlan, GatewayView, MirrorView,
    READY_STALENESS, Upstream, ZooKeeperPlan, label_bind_error, page,
};
use meridian_runtime::{TaskGroup, accept, telemetry::Metrics};
use tokio::net::TcpListener;

const US: SocketAddr = loopback(2379);
const EU: SocketAddr = loopback(12_379);
const AP: SocketAddr = loopback(22_379);

const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

#[derive(Args)]
pub(super) struct PortOptions {
    /// etcd client address of region us
    #[arg(long, value_name = "ADDRESS", default_value_t = US)]
    us_listen: SocketAddr,
    /// etcd client address of region eu
    #[arg(long, value_name = "ADDRESS", default_value_t = EU)]
    eu_listen: SocketAddr,
    /// etcd client address of region ap [default: 127.0.0.1:22379, or any free port if --us-listen or
    /// --eu-listen is given]
    #[arg(long, value_name = "ADDRESS")]
    ap_listen: Option<SocketAddr>,
    /// Admin port of us [default: 127.0.0.1:2378, or any free one if --us-listen is given]
    #[arg(long, value_name = "ADDRESS")]
    us_admin: Option<SocketAddr>,
    /// Admin port of eu [default: 127.0.0.1:12378, or any free one if --eu-listen is given]
    #[arg(long, value_name = "ADDRESS")]
    eu_admin: Option<SocketAddr>,
    /// Admin port of ap [default: 127.0.0.1:22378, or any free one if ap listens elsewhere]
    #[arg(long, value_name = "ADDRESS")]
    ap_admin: Option<SocketAddr>,
    /// Consul HTTP address of region us; DNS uses that port plus 100 [default: 127.0.0.1:8500, or any
    /// free ports if --us-listen is given]
    #[arg(long, value_name = "ADDRESS")]
    us_consul: Option<SocketAddr>,
    /// Consul HTTP address of region eu [default: 127.0.0.1:18500, or any free ports if --eu-listen is
    /// given]
    #[arg(long, value_name = "ADDRESS")]
    eu_consul: Option<SocketAddr>,
    /// Consul HTTP address of region ap [default: 127.0.0.1:28500, or any free ports if ap listens
    /// elsewhere]
    #[arg(long, value_name = "ADDRESS")]
    ap_consul: Option<SocketAddr>,
    /// The ZooKeeper superuser, as `meridian zookeeper digest` prints it. Imports need one
    #[arg(long, value_name = "USER:HASH")]
    zookeeper_super_digest: Option<String>,
    /// Allow client addresses other than loopback. They have no TLS and no authentication
    #[arg(long)]
    allow_plaintext: bool,
}

/// The open ports of one region.
pub(super) struct RegionPorts {
    etcd: TcpListener,
    admin: TcpListener,
    consul: ConsulPorts,
    zookeeper: ZooKeeperPlan,
}

impl PortOptions {
    pub(super) fn open(&self) -> Result<[RegionPorts; 3]> {
        let is_default = (self.us_listen, self.eu_listen) == (US, EU);
        let ap = self
            .ap_listen
            .unwrap_or(if is_default { AP } else { loopback(0) });
        Ok([
            self.bind("us", US, self.us_listen, self.us_admin, self.us_consul)?,
            self.bind("eu", EU, self.eu_listen, self.eu_admin, self.eu_consul)?,
            self.bind("ap", AP, ap, self.ap_admin, self.ap_consul)?,
        ])
    }

    /// Opens a region's ports. If its etcd address is not the default, its other ports default to any free
    /// port, so that two instances of `meridian dev` can run at once.
    fn bind(
        &self,
        region: &str,
        default: SocketAddr,
        etcd: SocketAddr,
        admin: Option<SocketAddr>,
        consul: Option<SocketAddr>,
    ) -> Result<RegionPorts> {
        let offset = default.port() - US.port();
        let port = |us_port| if etcd == default { us_port + offset } else { 0 };
        let admin = admin.unwrap_or(loopback(port(2378)));
        let http = consul.unwrap_or(SocketAddr::new(etcd.ip(), port(8500)));
        let mut dns = http;
        if http.port() != 0 {
            dns.set_port(http.port().saturating_add(100));
        }
        let checked_flag = |name, address: SocketAddr| {
            let (is_allowed, fix) = match name {
                "admin" => (false, "use 127.0.0.1"),
                _ => (
                    self.allow_plaintext,
                    "use 127.0.0.1 or pass --allow-plaintext",
                ),
            };
            ensure!(
                is_allowed || address.ip().to_canonical().is_loopback(),
                "--{region}-{name}: {address} is reachable from other machines and has no TLS; {fix}"
            );
            Ok(format!("--{region}-{name}"))
        };
        let bind = |name, at| {
            label_bind_error(&checked_flag(name, at)?, accept::bind(at)).map_err(Error::msg)
        };
        let (etcd, admin) = (bind("listen", etcd)?, bind("admin", admin)?);
        let flag = checked_flag("consul", http)?;
        let consul = ConsulPorts::open(http, Some(dns), [&flag, &flag]).map_err(Error::msg)?;
        let mut conf = ZooKeeper {
            commands: vec!["*".to_owned()],
            ..ZooKeeper::default()
        };
        conf.listen = SocketAddr::new(etcd.local_addr()?.ip(), port(2181));
        let mut zookeeper = ZooKeeperPlan::open(&conf, "ZooKeeper port").or_else(|_| {
            // ZooKeeper itself may be running on this machine.
            conf.listen.set_port(0);
            ZooKeeperPlan::open(&conf, "ZooKeeper port").map_err(Error::msg)
        })?;
        zookeeper.config.super_digest = self.zookeeper_super_digest.clone();
        Ok(RegionPorts {
            etcd,
            admin,
            consul,
            zookeeper,
        })
    }
}

impl RegionPorts {
    pub(super) fn client_url(&self) -> Result<String> {
        Ok(format!("http://{}", self.etcd.local_addr()?))
    }
}

pub(super) struct RegionPlan {
    pub(super) name: &'static str,
    pub(super) ports: RegionPorts,
    pub(super) upstream: Upstream,
    pub(super) progress_interval: Duration,
    pub(super) mirror: Option<MirrorView>,
}

/// A running region.
pub(super) struct Region {
    pub(super) name: &'static str,
    pub(super) listen: SocketAddr,
    pub(super) admin_address: SocketAddr,
    gateway: Gateway,
    admin: AdminServer,
}

impl Region {
    pub(super) fn start(plan: RegionPlan, metrics: &Metrics, root: &TaskGroup) -> Result<Self> {
        let RegionPlan {
            name,
            ports,
            upstream,
            progress_interval,
            mirror,
        } = plan;
        let client_url = ports.client_url()?;
        let RegionPorts {
            etcd,
            admin,
            consul,
            zookeeper,
        } = ports;
        let (listen, admin_address) = (etcd.local_addr()?, admin.local_addr()?);
        let plan = GatewayPlan {
            limits: Default::default(),
            engine: EngineConfig {
                progress_interval,
                ..EngineConfig::new(format!("dev-{name}"), name)
            },
            etcd: Some(EtcdPlan {
                listener: etcd,
                tls: None,
                browsers: Default::default(),
                advertise: vec![client_url],
                api: ApiConfig {
                    metrics: Some(metrics.clone()),
                    ..ApiConfig::default()
                },
            }),
            consul: ConsulPlan::for_dev(name, consul),
            zookeeper: Some(zookeeper),
            mirror,
            moving: None,
            ready_staleness: READY_STALENESS,
        };
        let gateway = Gateway::start(plan, upstream, &root.child(name))?;
        let routes = gateway
            .view()
            .routes(metrics.clone(), page::start(gateway.view(), None, root));
        let admin = admin::serve(Listener::Tcp(admin), Access::default(), routes)
            .context("cannot start an admin port")?;
        Ok(Self {
            name,
            listen,
            admin_address,
            gateway,
            admin,
        })
    }

    pub(super) fn view(&self) -> &GatewayView {
        self.gateway.view()
    }

    /// Stops the gateway and returns whether it stopped cleanly. Also returns the admin server, which the
    /// caller must stop last.
    pub(super) async fn stop(self, drain: Duration) -> (bool, AdminServer) {
        (self.gateway.stop(drain).await, self.admin)
    }
}

pub(super) async fn open_home(
    dir: PathBuf,
    client_urls: Vec<String>,
    tasks: &TaskGroup,
) -> Result<Arc<EmbeddedHome>> {
    let config = EmbeddedConfig {
        dir,
        name: "dev".to_owned(),
        client_urls,
    };
    let tasks = tasks.clone();
    let opened = tokio::task::spawn_blocking(move || EmbeddedHome::open(config, &tasks)).await;
    // The error's message already includes its source, so `context` would print the source twice.
    let home = opened
        .context("cannot open the home")?
        .map_err(|error| anyhow!("--dir: {error}"))?;
    Ok(home)
}

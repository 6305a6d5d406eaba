//! One region of `meridian dev`: its ports and its gateway.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use meridian_conf::{AdminAddress, Environment};
use meridian_node::{Node, NodeSpec, Ports, Upstream};
use meridian_runtime::{TaskGroup, telemetry::Metrics};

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
    /// The ZooKeeper superuser, as `meridian generate zookeeper-digest` prints it. Imports need one
    #[arg(long, value_name = "USER:HASH")]
    zookeeper_super_digest: Option<String>,
    /// Allow client addresses other than loopback. They have no TLS and no authentication
    #[arg(long)]
    allow_plaintext: bool,
}

/// The configuration and the open ports of one region.
pub(super) struct RegionPorts {
    spec: NodeSpec,
    ports: Ports,
}

impl RegionPorts {
    /// Makes the region's node write an archive.
    pub(super) fn archive_to(&mut self, dir: &Path) -> Result<()> {
        self.spec.conf.archive = Some(meridian_conf::Archive {
            ca: None,
            url: format!("file://{}", std::path::absolute(dir)?.display()),
            key_file: None,
            allow_unencrypted: true,
            retention: Duration::from_hours(24),
        });
        Ok(())
    }
}

impl PortOptions {
    pub(super) fn open(&self, progress_interval: Duration) -> Result<[RegionPorts; 3]> {
        let is_default = (self.us_listen, self.eu_listen) == (US, EU);
        let ap = self
            .ap_listen
            .unwrap_or(if is_default { AP } else { loopback(0) });
        let bind =
            |region, default, addresses| self.bind(region, default, addresses, progress_interval);
        Ok([
            bind("us", US, (self.us_listen, self.us_admin, self.us_consul))?,
            bind("eu", EU, (self.eu_listen, self.eu_admin, self.eu_consul))?,
            bind("ap", AP, (ap, self.ap_admin, self.ap_consul))?,
        ])
    }

    /// Opens a region's ports. If its etcd address is not the default, its other ports default to any free
    /// port, so that two instances of `meridian dev` can run at once.
    fn bind(
        &self,
        region: &str,
        default: SocketAddr,
        (etcd, admin, consul): (SocketAddr, Option<SocketAddr>, Option<SocketAddr>),
        progress_interval: Duration,
    ) -> Result<RegionPorts> {
        let offset = default.port() - US.port();
        let port = |us_port| if etcd == default { us_port + offset } else { 0 };
        let admin = admin.unwrap_or(loopback(port(2378)));
        let http = consul.unwrap_or(SocketAddr::new(etcd.ip(), port(8500)));
        let dns = SocketAddr::new(
            http.ip(),
            if http.port() == 0 {
                0
            } else {
                http.port().saturating_add(100)
            },
        );
        // ZooKeeper itself may be running on this machine.
        let zookeeper = TcpListener::bind((etcd.ip(), port(2181))).map_or(0, |_| port(2181));
        for (flag, address) in [("listen", etcd), ("admin", admin), ("consul", http)] {
            let fix = if flag == "admin" {
                ""
            } else {
                " or pass --allow-plaintext"
            };
            ensure!(
                (self.allow_plaintext && flag != "admin")
                    || address.ip().to_canonical().is_loopback(),
                "--{region}-{flag}: {address} is reachable from other machines and has no TLS; use 127.0.0.1{fix}"
            );
        }
        // The region gets its connection to the home from `Region::start`, so `home.endpoints` is not used.
        let digest = self
            .zookeeper_super_digest
            .iter()
            .map(|digest| format!("super_digest = {digest:?}"));
        let text = format!(
            "node = {{ name = 'dev-{region}', region = '{region}', drain_timeout = '5s' }}\n\
             home.endpoints = 'http://127.0.0.1:1'\n\
             [gateway.etcd]\nmax_request_bytes = 1572864\n[gateway.consul]\nagent = 'meridian-{region}'\n\
             [gateway.zookeeper]\ncommands = ['*']\n{}",
            digest.collect::<String>()
        );
        let mut conf =
            meridian_conf::parse(&text, Path::new("meridian dev"), Environment::default())?;
        // Set after parsing, because the flags allow what a file would have to request with several keys.
        if let Some(gateway) = &mut conf.gateway
            && let (Some(api), Some(consul), Some(zk)) = (
                &mut gateway.etcd,
                &mut gateway.consul,
                &mut gateway.zookeeper,
            )
        {
            (api.listen, api.progress_notify_interval) = (etcd, progress_interval);
            (consul.http, consul.dns, zk.listen) =
                (http, Some(dns), SocketAddr::new(etcd.ip(), zookeeper));
        }
        conf.admin.listen = AdminAddress::Tcp(admin);
        let flags = [
            ("gateway.etcd.listen", "listen"),
            ("admin.listen", "admin"),
            ("gateway.consul.http", "consul"),
            ("gateway.consul.dns", "consul"),
        ];
        let spec = NodeSpec::standalone(conf);
        let ports = Ports::open(&spec).map_err(|error| {
            anyhow!(flags.iter().fold(error.to_string(), |text, (key, flag)| {
                text.replace(key, &format!("--{region}-{flag}"))
            }))
        })?;
        Ok(RegionPorts { spec, ports })
    }
}

/// A running region.
pub(super) struct Region {
    pub(super) name: String,
    pub(super) node: Node,
    pub(super) admin: SocketAddr,
}

impl Region {
    pub(super) fn start(
        RegionPorts { spec, ports }: RegionPorts,
        upstream: Upstream,
        metrics: &Metrics,
        root: &TaskGroup,
    ) -> Result<Self> {
        let node = Node::start_behind(
            upstream,
            &spec,
            ports,
            metrics.clone(),
            &root.child("region"),
        )?;
        let admin = node
            .admin_address()
            .context("the admin port has no address")?;
        Ok(Self {
            name: spec.conf.node.region,
            node,
            admin,
        })
    }

    /// Returns the address of a frontend's port.
    pub(super) fn port(&self, protocol: &str, name: &str) -> SocketAddr {
        self.node.status().frontends[protocol].ports[name]
    }
}

//! One region of `meridian dev`: its ports and its gateway.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use meridian_conf::{AdminAddress, Environment};
use meridian_node::{Node, NodeSpec, Ports, Upstream};
use meridian_runtime::{TaskGroup, telemetry::Metrics};

use super::examples::{Examples, examples};
use crate::protocols::Flags;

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
    #[command(flatten)]
    protocols: Flags<Examples>,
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
            bind("us", US, (self.us_listen, self.us_admin))?,
            bind("eu", EU, (self.eu_listen, self.eu_admin))?,
            bind("ap", AP, (ap, self.ap_admin))?,
        ])
    }

    /// Opens a region's ports. If its etcd address is not the default, its other ports default to any free
    /// port, so that two instances of `meridian dev` can run at once.
    fn bind(
        &self,
        region: &str,
        default: SocketAddr,
        (etcd, admin): (SocketAddr, Option<SocketAddr>),
        progress_interval: Duration,
    ) -> Result<RegionPorts> {
        let offset = default.port() - US.port();
        let port = |us_port| if etcd == default { us_port + offset } else { 0 };
        let admin = admin.unwrap_or(loopback(port(2378)));
        // The region gets its connection to the home from `Region::start`, so `home.endpoints` is not used.
        let mut text = format!(
            "node = {{ name = 'dev-{region}', region = '{region}', drain_timeout = '5s' }}\n\
             home.endpoints = 'http://127.0.0.1:1'\nadmin.listen = '127.0.0.1:0'\n\
             [gateway.etcd]\nlisten = '127.0.0.1:0'\nmax_request_bytes = 1572864\n"
        );
        let mut flags = vec![
            ("gateway.etcd.listen".to_owned(), "listen", etcd),
            ("admin.listen".to_owned(), "admin", admin),
        ];
        for (table, example) in examples() {
            let default = SocketAddr::new(etcd.ip(), port(example.ports[0].number));
            let (address, settings) = self.protocols.configure(table, &example, region, default);
            text += &settings;
            if example.has_address_flag {
                for port in example.ports {
                    flags.push((
                        format!("{}.{}", table.path, port.key),
                        table.name(),
                        address,
                    ));
                }
            }
        }
        for &(_, flag, address) in &flags {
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
        let mut conf =
            meridian_conf::parse(&text, Path::new("meridian dev"), Environment::default())?;
        // Set after parsing, because the flags allow what a file would have to request with several keys.
        if let Some(api) = conf
            .gateway
            .as_mut()
            .and_then(|gateway| gateway.etcd.as_mut())
        {
            api.port.listen = etcd;
            api.progress_notify_interval = progress_interval;
        }
        conf.admin.listen = AdminAddress::Tcp(admin);
        let spec = NodeSpec::standalone(conf);
        let ports = Ports::open(&spec).map_err(|error| {
            anyhow!(
                flags
                    .iter()
                    .fold(error.to_string(), |text, (key, flag, _)| {
                        text.replace(key, &format!("--{region}-{flag}"))
                    })
            )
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

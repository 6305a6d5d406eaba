//! One region of `meridian dev`: its ports and its gateway.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use meridian_engine::EngineConfig;
use meridian_gateway_etcd::ApiConfig;
use meridian_runtime::{
    TaskGroup, accept,
    admin::{self, Access, AdminServer, Listener},
    telemetry::Metrics,
};
use tokio::net::TcpListener;

use crate::wire::{
    ConsulPlan, ConsulPorts, EtcdPlan, Gateway, GatewayPlan, GatewayView, MirrorView, Upstream, named,
};

/// A replica within this staleness is ready: many times the probe's interval and the round trip.
const READY_STALENESS: Duration = Duration::from_secs(10);

const US: &str = "127.0.0.1:2379";
const EU: &str = "127.0.0.1:12379";
const AP: &str = "127.0.0.1:22379";

/// Where Consul's HTTP is when etcd is where it usually is; DNS is a hundred ports above.
const CONSUL: [u16; 3] = [8500, 18_500, 28_500];
const DNS_ABOVE: u16 = 100;

/// Where the regions listen.
#[derive(Args)]
pub(super) struct RegionPorts {
    /// etcd client address of region us
    #[arg(long, value_name = "ADDRESS", default_value = US)]
    us_listen: SocketAddr,
    /// etcd client address of region eu
    #[arg(long, value_name = "ADDRESS", default_value = EU)]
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
    /// Allow etcd and Consul addresses other than loopback. They have no TLS and no authentication
    #[arg(long)]
    allow_plaintext: bool,
}

/// The open ports of one region.
pub(super) struct Ports {
    etcd: TcpListener,
    admin: TcpListener,
    consul: ConsulPorts,
}

impl RegionPorts {
    /// Opens all six: those of us, of eu, of ap.
    pub(super) fn open(&self) -> Result<[Ports; 3]> {
        let Self {
            us_listen,
            eu_listen,
            ap_listen,
            us_admin,
            eu_admin,
            ap_admin,
            us_consul,
            eu_consul,
            ap_consul,
            allow_plaintext,
        } = *self;
        let ap_listen = ap_listen.unwrap_or_else(|| self.usual_ap());
        let open = [
            (
                "us",
                us_listen,
                us_admin.unwrap_or(beside(us_listen, US)),
                consul(us_consul, us_listen, US, CONSUL[0]),
            ),
            (
                "eu",
                eu_listen,
                eu_admin.unwrap_or(beside(eu_listen, EU)),
                consul(eu_consul, eu_listen, EU, CONSUL[1]),
            ),
            (
                "ap",
                ap_listen,
                ap_admin.unwrap_or(beside(ap_listen, AP)),
                consul(ap_consul, ap_listen, AP, CONSUL[2]),
            ),
        ]
        .map(|(region, etcd, admin, (http, dns))| {
            let flag = format!("--{region}-consul");
            let bind = |flag: &str, address, restriction| {
                check_loopback(flag, address, restriction)?;
                named(flag, accept::bind(address))
            };
            let clients = (!allow_plaintext).then_some("use 127.0.0.1 or pass --allow-plaintext");
            (
                bind(&format!("--{region}-listen"), etcd, clients),
                bind(&format!("--{region}-admin"), admin, Some("use 127.0.0.1")),
                check_loopback(&flag, http, clients)
                    .and_then(|()| ConsulPorts::open(http, Some(dns), [&flag, &flag])),
            )
        });
        let problems: Vec<&str> = open
            .iter()
            .flat_map(|(etcd, admin, consul)| {
                [
                    etcd.as_ref().err(),
                    admin.as_ref().err(),
                    consul.as_ref().err(),
                ]
            })
            .flatten()
            .map(String::as_str)
            .collect();
        if !problems.is_empty() {
            bail!("{}", problems.join("\nerror: "));
        }
        let [us, eu, ap] = open.map(|(etcd, admin, consul)| {
            anyhow::Ok(Ports {
                etcd: etcd.map_err(|error| anyhow!(error))?,
                admin: admin.map_err(|error| anyhow!(error))?,
                consul: consul.map_err(|error| anyhow!(error))?,
            })
        });
        Ok([us?, eu?, ap?])
    }

    /// Where ap listens unless told: two of us on one machine get on when the others were told.
    fn usual_ap(&self) -> SocketAddr {
        let told = self.us_listen.to_string() != US || self.eu_listen.to_string() != EU;
        let usual: SocketAddr = AP.parse().expect("the constant is an address");
        match told {
            true => SocketAddr::new(usual.ip(), 0),
            false => usual,
        }
    }
}

impl Ports {
    /// The URL for clients.
    pub(super) fn client_url(&self) -> Result<String> {
        Ok(format!(
            "http://{}",
            self.etcd.local_addr().context("look at the open port")?
        ))
    }
}

/// Rejects a non-loopback address if there is a `restriction`, whose text suggests the fix.
fn check_loopback(
    flag: &str,
    address: SocketAddr,
    restriction: Option<&str>,
) -> Result<(), String> {
    match restriction {
        Some(fix) if !address.ip().to_canonical().is_loopback() => Err(format!(
            "{flag}: {address} is reachable from other machines and has no TLS; {fix}"
        )),
        Some(_) | None => Ok(()),
    }
}

/// The admin address that goes with `listen`: the port below it if that is the `usual` one, so
/// that it can be remembered; any free port otherwise, so that two of us get on.
fn beside(listen: SocketAddr, usual: &str) -> SocketAddr {
    let port = if listen.to_string() == usual {
        listen.port() - 1
    } else {
        0
    };
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Consul's HTTP and DNS addresses of a region: as told, the usual ones if etcd is where it usually
/// is, any free ones otherwise.
fn consul(
    told: Option<SocketAddr>,
    listen: SocketAddr,
    usual: &str,
    port: u16,
) -> (SocketAddr, SocketAddr) {
    let at = |port| SocketAddr::new(listen.ip(), port);
    let http = told.unwrap_or(at(if listen.to_string() == usual { port } else { 0 }));
    let dns = match http.port() {
        0 => 0,
        port => port.saturating_add(DNS_ABOVE),
    };
    (http, SocketAddr::new(http.ip(), dns))
}

/// What a region is made from.
pub(super) struct RegionPlan {
    pub(super) name: &'static str,
    pub(super) ports: Ports,
    /// Its way to the home and the log.
    pub(super) upstream: Upstream,
    /// How often quiet watches are told how far they have come.
    pub(super) progress_interval: Duration,
    /// The mirror beside it, if this is the standby's region.
    pub(super) mirror: Option<MirrorView>,
}

/// A running region.
pub(super) struct Region {
    pub(super) name: &'static str,
    listen: SocketAddr,
    gateway: Gateway,
    admin: AdminServer,
}

impl Region {
    /// Starts it.
    pub(super) fn start(plan: RegionPlan, metrics: &Metrics, root: &TaskGroup) -> Result<Self> {
        let RegionPlan {
            name,
            ports,
            upstream,
            progress_interval,
            mirror,
        } = plan;
        let client_url = ports.client_url()?;
        let Ports {
            etcd,
            admin,
            consul,
        } = ports;
        let listen = etcd.local_addr().context("look at the open port")?;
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
            consul: ConsulPlan::of_dev(name, consul),
            mirror,
            moving: None,
            ready_staleness: READY_STALENESS,
        };
        let gateway = Gateway::start(plan, upstream, &root.child(name))?;
        let routes = gateway.view().routes(metrics.clone());
        let admin = admin::serve(Listener::Tcp(admin), Access::default(), routes)
            .context("start an admin port")?;
        Ok(Self {
            name,
            listen,
            gateway,
            admin,
        })
    }

    pub(super) fn view(&self) -> &GatewayView {
        self.gateway.view()
    }

    /// Where its Consul door listens, for HTTP and for DNS.
    pub(super) fn consul(&self) -> Option<(SocketAddr, Option<SocketAddr>)> {
        self.view().consul()
    }

    /// Where its door listens.
    pub(super) fn listen(&self) -> SocketAddr {
        self.listen
    }

    /// Where its admin port is.
    pub(super) fn admin(&self) -> SocketAddr {
        self.admin
            .address()
            .expect("it was started on a TCP listener")
    }

    /// Stops its gateway; whether everything has ended. The admin port is left to the caller, to be
    /// the last that stops.
    pub(super) async fn stop(self, drain: Duration) -> (bool, AdminServer) {
        let Self {
            name: _,
            listen: _,
            gateway,
            admin,
        } = self;
        (gateway.stop(drain).await, admin)
    }
}

//! Endpoints that must behave like etcd, for the conformance, differential and client tests.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Result, bail};

use crate::{
    client::Client,
    cluster::{Cluster, EtcdConfig, PROGRESS_INTERVAL},
    gateway::{Dev, Gateway, GatewayPlan},
    installation::{Installation, Plan, TOLERANT},
    release::Release,
    wan::Conditions,
};

/// Long enough to expose races, and short enough for hundreds of cases.
const ROUND_TRIP: Duration = Duration::from_millis(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Etcd(&'static Release),
    /// A gateway that is connected directly to etcd.
    Gateway(&'static Release),
    /// A gateway behind a delegate, a WAN and a hub.
    Region(&'static Release),
    /// The remote region of `meridian dev`.
    DevEu,
}

impl Kind {
    /// Returns every kind that can run with the tested releases.
    pub fn all() -> Result<Vec<Self>> {
        let mut kinds = vec![Self::Region(Release::newest()?), Self::DevEu];
        for release in Release::tested()? {
            kinds.extend([Self::Gateway(release), Self::Etcd(release)]);
        }
        Ok(kinds)
    }

    pub fn name(self) -> String {
        match self {
            Self::Etcd(release) => format!("etcd-{}", release.version),
            Self::Gateway(release) => format!("gateway-{}", release.version),
            Self::Region(release) => format!("region-{}", release.version),
            Self::DevEu => "dev-eu".to_owned(),
        }
    }

    /// Returns the home's etcd release, or `None` for the embedded home.
    pub fn release(self) -> Option<&'static Release> {
        match self {
            Self::Etcd(release) | Self::Gateway(release) | Self::Region(release) => Some(release),
            Self::DevEu => None,
        }
    }
}

/// An endpoint and the processes behind it.
#[derive(Debug)]
pub struct Target {
    pub kind: Kind,

    address: SocketAddr,
    processes: Processes,
}

#[derive(Debug)]
enum Processes {
    Etcd(Box<Cluster>),
    Gateway(Box<Gateway>, Box<Cluster>),
    Region(Box<Installation>),
    Dev(Box<Dev>),
}

impl Target {
    pub async fn start(kind: Kind) -> Result<Self> {
        Self::with_members(kind, 1).await
    }

    /// Starts a target whose etcd cluster has this many members.
    pub async fn with_members(kind: Kind, members: usize) -> Result<Self> {
        let etcd = format!("progress_notify_interval = \"{PROGRESS_INTERVAL:?}\"");

        let (address, processes) = match kind {
            Kind::Etcd(release) => {
                let cluster = Cluster::start(&EtcdConfig::new(release, members)).await?;
                (cluster.address(0), Processes::Etcd(cluster.into()))
            }
            Kind::Gateway(release) => {
                let cluster = Cluster::start(&EtcdConfig::new(release, members)).await?;
                let plan = GatewayPlan {
                    etcd,
                    ..GatewayPlan::new(cluster.endpoints())
                };
                let gateway = Gateway::start(&plan).await?;
                (
                    gateway.client,
                    Processes::Gateway(gateway.into(), cluster.into()),
                )
            }
            Kind::Region(release) => {
                let plan = Plan::one_site(&[])?
                    .with_etcd(EtcdConfig::new(release, members))
                    .with_wan(Conditions::half_of(ROUND_TRIP))
                    .set(TOLERANT)
                    .set(&format!("gateway.etcd.{etcd}"));
                let mut regions = Installation::start(&plan).await?;
                // The same clients talk to all targets, so a proxy adds TLS for them.
                let mut proxies = Vec::new();
                for _ in 0..2 {
                    let gateway = regions.new_gateway("eu", None, &[]).await?;
                    let proxy = regions.plaintext(gateway.client_address()).await?;
                    gateway.set(&format!("gateway.etcd.advertise = ['http://{proxy}']"))?;
                    regions.add(gateway).await?;
                    proxies.push(proxy);
                }
                regions.ready().await?;
                regions.wait_for_delegate("eu").await?;
                let address = proxies[regions.member("eu").await?];
                (address, Processes::Region(regions.into()))
            }
            Kind::DevEu => {
                let flag = format!("--progress-notify-interval={PROGRESS_INTERVAL:?}");
                let dev = Dev::start_with(ROUND_TRIP, &[flag, Dev::TOLERANT.to_owned()]).await?;
                (dev.eu, Processes::Dev(dev.into()))
            }
        };
        Ok(Self {
            kind,
            address,
            processes,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a client with a new connection.
    pub fn connect(&self) -> Result<Client> {
        Client::connect(&format!("http://{}", self.address))
    }

    /// Returns a client that bypasses the gateway. For `meridian dev`, it uses the home region's gateway.
    pub fn connect_home(&self) -> Result<Client> {
        match &self.processes {
            Processes::Etcd(cluster) | Processes::Gateway(_, cluster) => cluster.connect(0),
            Processes::Region(regions) => regions.home(),
            Processes::Dev(dev) => Client::connect(&format!("http://{}", dev.us)),
        }
    }

    pub fn cluster(&mut self) -> Result<&mut Cluster> {
        match &mut self.processes {
            Processes::Etcd(cluster) | Processes::Gateway(_, cluster) => Ok(cluster),
            Processes::Region(regions) => Ok(&mut regions.clusters[0]),
            Processes::Dev(_) => bail!("the embedded home is not an etcd cluster"),
        }
    }

    pub fn log_tails(&mut self) -> String {
        match &mut self.processes {
            Processes::Etcd(cluster) => cluster.log_tails(),
            Processes::Gateway(gateway, cluster) => {
                gateway.process().log_tail() + "\n" + &cluster.log_tails()
            }
            Processes::Region(regions) => regions.log_tails(),
            Processes::Dev(dev) => dev.process().log_tail(),
        }
    }
}

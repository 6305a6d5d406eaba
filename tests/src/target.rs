//! Endpoints that must behave like etcd, for the conformance, differential and client tests.

mod sites;

use std::net::SocketAddr;

use anyhow::{Result, bail};
use bytes::Bytes;
use http::{Method, Request, header::AUTHORIZATION};
use http_body_util::Full;

use self::sites::{ROUND_TRIP, Sites};
use crate::{
    client::Client,
    cluster::{Cluster, EtcdConfig, PROGRESS_INTERVAL},
    gateway::{Dev, Gateway, GatewayPlan},
    installation::{Installation, Plan, TOLERANT},
    plain_http::{self, HttpResponse, JsonLines},
    release::Release,
    wan::Conditions,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Etcd(&'static Release),
    /// A gateway that is connected directly to etcd.
    Gateway(&'static Release),
    /// A gateway behind a delegate, a WAN and a hub.
    Region(&'static Release),
    /// A gateway of two sites with authentication on, after every machine has restarted and the home has moved.
    Moved(&'static Release),
    /// The remote region of `meridian dev`.
    DevEu,
}

impl Kind {
    /// Returns every kind that can run with the tested releases.
    pub fn all() -> Result<Vec<Self>> {
        let newest = Release::newest()?;
        let mut kinds = vec![Self::Region(newest), Self::Moved(newest), Self::DevEu];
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
            Self::Moved(release) => format!("moved-{}", release.version),
            Self::DevEu => "dev-eu".to_owned(),
        }
    }

    /// Returns the home's etcd release, or `None` for the embedded home.
    pub fn release(self) -> Option<&'static Release> {
        match self {
            Self::Etcd(release)
            | Self::Gateway(release)
            | Self::Region(release)
            | Self::Moved(release) => Some(release),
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
    Sites(Box<Sites>),
    Dev(Box<Dev>),
}

impl Target {
    /// Starts a target. [`Kind::Moved`] has managed etcd, and its clients have the rights of root.
    pub async fn start(kind: Kind) -> Result<Self> {
        match kind {
            Kind::Moved(_) => Ok(Self::of_sites(kind, Sites::moved(None).await?)),
            Kind::Etcd(_) | Kind::Gateway(_) | Kind::Region(_) | Kind::DevEu => {
                Self::with_members(kind, 1).await
            }
        }
    }

    /// Starts a target that has no users yet. The caller adds them, and then calls [`Self::restart_and_move`].
    pub async fn without_users(kind: Kind) -> Result<Self> {
        match kind {
            Kind::Moved(_) => Ok(Self::of_sites(kind, Sites::without_users().await?)),
            Kind::Etcd(_) | Kind::Gateway(_) | Kind::Region(_) | Kind::DevEu => {
                Self::start(kind).await
            }
        }
    }

    /// Starts a target whose etcd [`cluster`](Self::cluster) has this many members, and belongs to the test.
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
            Kind::Moved(release) => {
                let sites = Sites::moved(Some(EtcdConfig::new(release, members))).await?;
                (sites.address, Processes::Sites(sites.into()))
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

    fn of_sites(kind: Kind, sites: Sites) -> Self {
        Self {
            kind,
            address: sites.address,
            processes: Processes::Sites(sites.into()),
        }
    }

    /// Gives a target from [`Self::without_users`] the past that its kind promises. Only [`Kind::Moved`] has one.
    pub async fn restart_and_move(&mut self) -> Result<()> {
        match &mut self.processes {
            Processes::Sites(sites) => sites.restart_and_move().await,
            Processes::Etcd(_)
            | Processes::Gateway(..)
            | Processes::Region(_)
            | Processes::Dev(_) => Ok(()),
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a client with a new connection.
    pub fn connect(&self) -> Result<Client> {
        let client = Client::connect(&format!("http://{}", self.address))?;
        match &self.processes {
            Processes::Sites(sites) => sites.log_in(client),
            Processes::Etcd(_)
            | Processes::Gateway(..)
            | Processes::Region(_)
            | Processes::Dev(_) => Ok(client),
        }
    }

    /// Makes a call of the JSON API, with the same rights as [`Self::connect`].
    pub async fn post(&self, path: &str, body: impl Into<Bytes>) -> Result<HttpResponse> {
        plain_http::call(self.address, self.json_request(path, body.into())?).await
    }

    /// Like [`Self::post`], for a streaming response.
    pub async fn post_for_lines(&self, path: &str, body: impl Into<Bytes>) -> Result<JsonLines> {
        JsonLines::call(self.address, self.json_request(path, body.into())?).await
    }

    fn json_request(&self, path: &str, body: Bytes) -> Result<Request<Full<Bytes>>> {
        let mut request = plain_http::request(self.address, Method::POST, path, body)?;
        if let Processes::Sites(sites) = &self.processes
            && let Some(token) = &sites.token
        {
            request.headers_mut().insert(AUTHORIZATION, token.parse()?);
        }
        Ok(request)
    }

    /// Returns a client that bypasses the gateway. For `meridian dev`, it uses the home region's gateway.
    pub fn connect_home(&self) -> Result<Client> {
        match &self.processes {
            Processes::Etcd(cluster) | Processes::Gateway(_, cluster) => cluster.connect(0),
            Processes::Region(regions) => regions.home(),
            Processes::Sites(sites) => sites.connect_home(),
            Processes::Dev(dev) => Client::connect(&format!("http://{}", dev.us)),
        }
    }

    pub fn cluster(&mut self) -> Result<&mut Cluster> {
        match &mut self.processes {
            Processes::Etcd(cluster) | Processes::Gateway(_, cluster) => Ok(cluster),
            Processes::Region(regions) => Ok(&mut regions.clusters[0]),
            Processes::Sites(sites) => sites.cluster(),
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
            Processes::Sites(sites) => sites.installation.log_tails(),
            Processes::Dev(dev) => dev.process().log_tail(),
        }
    }
}

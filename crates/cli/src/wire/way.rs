//! The way to the home and to the log: straight, as a hub, or through hubs.
//!
//! Owns the three ways and what each gives the engine. Invariant: whichever it is, the engine gets
//! one home and one feed, and links get the engine's replica to serve joiners from.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use meridian_conf::{Cluster, Conf, Congestion as CongestionConf, FilePair, Link, Roles};
use meridian_delegate::{
    Congestion, Hub, HubConfig, LinkConfig, LinkStatus, Node, NodeConfig, NodeDocument, NodeName,
    ReplicaSource,
};
use meridian_engine::{Engine, HomeFeed};
use meridian_gateway_etcd::Peer;
use meridian_home::{
    Home,
    cluster::Cluster as HomeCluster,
    remote::{RemoteConfig, RemoteHome},
};
use meridian_keyspace::{Fingerprint, Revision, SharedKeyspace};
use meridian_revlog::topology::Trust;
use meridian_revlog::{Epoch, Log};
use meridian_runtime::TaskGroup;

use super::{
    to_usize, follow, login, remote_config,
    site::{Site, SitePlan},
};

/// How a node comes to the home and to the log.
#[derive(Clone)]
pub(crate) enum Upstream {
    /// Straight to the home.
    Direct(Arc<dyn Home>),
    /// Straight to the home, and others come through this node.
    Hub(Arc<Hub>),
    /// Through hubs.
    Linked(Arc<Node>),
    /// Straight to a cluster that can be the home, as hub and node at once.
    Site(Arc<Site>),
}

impl Upstream {
    /// Opens the way that `conf` says. A hub that is no site asks the home first whether it has moved,
    /// so that all it ever answers is of that epoch.
    pub(super) async fn open(conf: &Conf, tasks: &TaskGroup) -> Result<Self> {
        let me = NodeName {
            region: conf.node.region.clone(),
            name: conf.node.name.clone(),
        };
        match &conf.roles {
            Roles::Direct { home, .. } => Ok(Self::Direct(remote(conf, home, tasks)?)),
            Roles::Hub {
                home,
                hub,
                link,
                gateway: _,
                moving: Some(moving),
            } => {
                let plan = SitePlan {
                    me,
                    home: (home, remote(conf, home, tasks)?),
                    hub,
                    link,
                    moving,
                };
                Ok(Self::Site(Site::open(plan, tasks).await?))
            }
            Roles::Hub {
                home,
                hub,
                link,
                gateway: _,
                moving: None,
            } => {
                let credentials = login::read_login(home.login.as_ref())?;
                let home = remote(conf, home, tasks)?;
                let request = HomeCluster::new(Arc::clone(&home), credentials);
                let first = follow::read_record(&request).await;
                let region = me.region.clone();
                let config = HubConfig {
                    me,
                    listen: hub.listen,
                    link: link_config(link),
                    window_bytes: to_usize(link.window.bytes),
                };
                let upstream = Self::hub(config, home, tasks).context("open [hub]")?;
                if let Self::Hub(hub) = &upstream {
                    follow::begin((hub, &region), (request, first), tasks);
                }
                Ok(upstream)
            }
            Roles::Region {
                link,
                uplink,
                ..
            } => {
                let config = NodeConfig {
                    me,
                    hubs: uplink.hubs.iter().map(ToString::to_string).collect(),
                    listen: uplink.listen,
                    advertise: uplink.advertise.as_ref().map(ToString::to_string),
                    link: link_config(link),
                    window_bytes: to_usize(link.window.bytes),
                };
                Self::linked(config, tasks).context("open [link]")
            }
        }
    }

    /// Becomes a hub beside `home`.
    pub(crate) fn hub(config: HubConfig, home: Arc<dyn Home>, tasks: &TaskGroup) -> Result<Self> {
        let hub = Hub::start(config, home, tasks)?;
        tracing::info!(listen = %hub.local_addr(), "the hub serves all regions");
        Ok(Self::Hub(Arc::new(hub)))
    }

    /// Goes through hubs.
    pub(crate) fn linked(config: NodeConfig, tasks: &TaskGroup) -> Result<Self> {
        let hubs = config.hubs.clone();
        let node = Node::start(config, tasks)?;
        tracing::info!(?hubs, listen = %node.local_addr(), "looking for a hub");
        Ok(Self::Linked(Arc::new(node)))
    }

    /// Lets the calls that other nodes have open at this process's hub finish, for up to `limit`.
    pub(crate) async fn drain(&self, limit: Duration) {
        match self {
            Self::Direct(_) | Self::Linked(_) => {}
            Self::Hub(hub) => hub.drain(limit).await,
            Self::Site(site) => site.hub.drain(limit).await,
        }
    }

    /// The home, for calls.
    pub(crate) fn home(&self) -> Arc<dyn Home> {
        match self {
            Self::Direct(home) => Arc::clone(home),
            Self::Hub(hub) => hub.home(),
            Self::Linked(node) => node.home(),
            Self::Site(site) => site.home(),
        }
    }

    /// The verifier of topology records.
    pub(crate) fn trust(&self) -> Trust {
        match self {
            Self::Direct(_) => Trust::without_ca(),
            Self::Hub(hub) => hub.trust().clone(),
            Self::Linked(node) => node.trust().clone(),
            Self::Site(site) => site.hub.trust().clone(),
        }
    }

    /// The log.
    pub(crate) fn log(&self) -> Arc<dyn Log> {
        match self {
            Self::Direct(home) => Arc::new(HomeFeed(Arc::clone(home))),
            Self::Hub(hub) => hub.log(),
            Self::Linked(node) => node.log(),
            Self::Site(site) => site.log(),
        }
    }

    /// Tells the links of the engine whose replica joiners are served from.
    pub(crate) fn serve_from(&self, engine: &Arc<Engine>, tasks: &TaskGroup) {
        let replica = Arc::new(EngineReplica(Arc::clone(engine)));
        match self {
            Self::Direct(_) => return,
            Self::Hub(hub) => hub.set_replica(replica),
            Self::Linked(node) => node.set_replica(replica),
            Self::Site(site) => {
                site.hub
                    .set_replica(Arc::clone(&replica) as Arc<dyn ReplicaSource>);
                site.node.set_replica(replica);
            }
        }
        let (upstream, mut replaced, stop) = (self.clone(), engine.home_replaced(), tasks.token());
        tasks.spawn("home-replaced", async move {
            loop {
                tokio::select! {
                    changed = replaced.changed() => if changed.is_err() {
                        return;
                    },
                    () = stop.cancelled() => return,
                }
                match &upstream {
                    Self::Direct(_) => {}
                    Self::Hub(hub) => hub.home_replaced(),
                    Self::Linked(node) => node.home_replaced(),
                    Self::Site(site) => {
                        site.hub.home_replaced();
                        site.node.home_replaced();
                    }
                }
            }
        });
    }

    /// Says what this process answers to peers that ask for its status.
    pub(crate) fn set_status(&self, status: Arc<dyn Fn() -> String + Send + Sync>) {
        match self {
            Self::Direct(_) => {}
            Self::Hub(hub) => hub.set_status(status),
            Self::Linked(node) => node.set_status(status),
            Self::Site(site) => {
                site.hub.set_status(Arc::clone(&status));
                site.node.set_status(status);
            }
        }
    }

    /// Says to the hub how far this process's mirror is.
    pub(crate) fn set_mirror(&self, position: Arc<dyn Fn() -> Revision + Send + Sync>) {
        match self {
            Self::Direct(_) | Self::Hub(..) | Self::Site(_) => {}
            Self::Linked(node) => node.set_mirror(position),
        }
    }

    /// Advertises this process's etcd client URLs to the gateways of its region.
    pub(crate) fn advertise_gateway(&self, urls: &[String]) {
        match self {
            Self::Direct(_) => {}
            Self::Hub(hub) => hub.advertise_gateway(urls),
            Self::Linked(node) => node.advertise_gateway(urls),
            Self::Site(site) => {
                site.hub.advertise_gateway(urls);
                site.node.advertise_gateway(urls);
            }
        }
    }

    /// The gateways of this region that are linked to the same hub.
    pub(crate) fn region_gateways(&self) -> Vec<Peer> {
        let gateways = match self {
            Self::Direct(_) => Vec::new(),
            Self::Hub(hub) => hub.region_gateways(),
            Self::Linked(node) => node.region_gateways(),
            Self::Site(site) if site.leads() => site.hub.region_gateways(),
            Self::Site(site) => site.node.region_gateways(),
        };
        gateways
            .into_iter()
            .map(|gateway| Peer {
                name: gateway.name,
                urls: gateway.urls,
            })
            .collect()
    }

    /// How its links stand, if it has any.
    pub(crate) fn status(&self) -> Option<LinkStatus> {
        match self {
            Self::Direct(_) => None,
            Self::Hub(hub) => Some(hub.status()),
            Self::Linked(node) => Some(node.status()),
            Self::Site(site) => Some(site.status()),
        }
    }

    /// Every node's status, through the hub; none if this node has no links.
    pub(crate) async fn status_all(&self) -> Result<Option<Vec<NodeDocument>>, String> {
        match self {
            Self::Direct(_) => Ok(None),
            Self::Hub(hub) => Ok(Some(hub.status_all().await)),
            Self::Linked(node) => node.status_all().await.map(Some),
            Self::Site(site) => match site.leads() {
                true => Ok(Some(site.hub.status_all().await)),
                false => site.node.status_all().await.map(Some),
            },
        }
    }
}

/// The engine's replica, as links take it.
struct EngineReplica(Arc<Engine>);

impl ReplicaSource for EngineReplica {
    fn replica(&self) -> Option<Arc<SharedKeyspace>> {
        self.0.replica()
    }

    fn epoch(&self) -> Option<Epoch> {
        Some(self.0.replica_epoch())
    }

    fn last_write(&self) -> Option<Fingerprint> {
        self.0.last_write()
    }

    fn discard(&self) {
        self.0.discard_replica();
    }
}

/// The signer and verifier of topology records, for a command that starts no node.
pub(crate) fn trust(conf: &Conf) -> Result<Trust> {
    match conf.roles.link() {
        Some(link) => link_config(link).trust().context("use [link]"),
        None => Ok(Trust::without_ca()),
    }
}

fn remote(conf: &Conf, home: &Cluster, tasks: &TaskGroup) -> Result<Arc<dyn Home>> {
    let config = RemoteConfig {
        forwards_clients: login::forwards_clients(conf),
        ..remote_config(home).context("use [home]")?
    };
    Ok(RemoteHome::connect(config, tasks).context("use [home]")?)
}

pub(super) fn link_config(link: &Link) -> LinkConfig {
    let Link {
        ca,
        crl,
        identity: FilePair { cert, key },
        congestion,
        window: _,
    } = link;
    LinkConfig {
        ca: ca.clone(),
        crl: crl.clone(),
        cert: cert.clone(),
        key: key.clone(),
        window_bytes: meridian_delegate::link::WINDOW_BYTES,
        congestion: match congestion {
            CongestionConf::Cubic => Congestion::Cubic,
            CongestionConf::Bbr => Congestion::Bbr,
            CongestionConf::NewReno => Congestion::NewReno,
        },
    }
}

//! Three sites in one process. An embedded home behind an etcd frontend simulates each site's cluster, so
//! that the hub and the cluster can be restarted separately.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, UdpSocket},
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_conf::{Environment, Inherited, NodeKind};
use meridian_embedded::{EmbeddedHome, MemoryDisk};
use meridian_engine::{Engine, EngineConfig};
use meridian_etcd_client::{RemoteConfig, RemoteHome};
use meridian_frontend::Frontend;
use meridian_gateway_etcd::{ApiConfig, FrontendConfig, FrontendHandle};
use meridian_home::cluster::Cluster;
use meridian_installation::{Layout, LinkLayout, SiteLayout};
use meridian_link::LinkConfig;
use meridian_node::{COMPONENT_STOP_TIMEOUT, Node, NodeSpec, Ports, StopReason, Upstream};
use meridian_runtime::{
    TaskGroup, accept,
    limits::{ClientLimits, Limiter},
    telemetry::Metrics,
    tls::Identity,
};
use meridian_site::{SiteStatus, Stage};
use tokio::net::TcpSocket;

use super::{
    Options,
    links::Links,
    wan::{self, ANY_PORT},
};

/// The first one is the initial home.
pub(super) const REGIONS: [&str; 3] = ["us", "eu", "ap"];

const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Demo {
    links: Links,
    arbiter: Option<(FrontendHandle, TaskGroup)>,
    pub(super) sites: Vec<Site>,
    metrics: Metrics,
    one_way: Duration,
    home_lease: Duration,
    arbiter_address: SocketAddr,
    root: TaskGroup,
}

pub(super) struct Site {
    pub(super) region: &'static str,
    dir: PathBuf,
    files: LinkConfig,
    /// The address of the proxy in front of the hub.
    public_address: SocketAddr,
    /// The hub's own address, which changes at each start.
    hub_address: SocketAddr,
    proxy: Option<TaskGroup>,
    cluster_address: SocketAddr,
    pub(super) admin_address: SocketAddr,
    /// Sockets that occupy this site's addresses while it is down. An outgoing connection could otherwise take one.
    placeholders: BTreeMap<SocketAddr, OwnedFd>,
    disk: MemoryDisk,
    cluster: Option<(FrontendHandle, TaskGroup)>,
    hub: Option<Node>,
    client_tasks: TaskGroup,
}

impl Demo {
    pub(super) async fn start(
        dir: &Path,
        options: &Options,
        metrics: Metrics,
        root: &TaskGroup,
    ) -> Result<Self> {
        // A lease must outlast several round trips. The links get as much more time as the lease.
        let home_lease = options.home_lease.max(8 * options.rtt);
        let grace_ms = home_lease.as_millis().saturating_sub(2000).min(8000) as u64;
        let links = Links::new(dir, Duration::from_millis(grace_ms), root.child("links"))?;
        let (address, _reserved) = reserve_tcp(ANY_PORT)?;
        let arbiter = Some(start_cluster("arbiter", &MemoryDisk::default(), address)?);
        let mut sites = Vec::new();
        for region in REGIONS {
            sites.push(Site::new(region, dir, &links, root)?);
        }
        let mut demo = Self {
            links,
            arbiter,
            sites,
            metrics,
            one_way: options.rtt / 2,
            home_lease,
            arbiter_address: address,
            root: root.clone(),
        };
        for site in &mut demo.sites {
            site.start_cluster()?;
        }
        for site in 0..REGIONS.len() {
            demo.start_hub(site).await?;
        }
        Ok(demo)
    }

    pub(super) async fn start_hub(&mut self, index: usize) -> Result<()> {
        let site = &mut self.sites[index];
        if let Some(proxy) = site.proxy.take() {
            proxy.stop(COMPONENT_STOP_TIMEOUT).await;
        }
        // A new port at each start, because the previous hub's socket may still be open.
        let hub = free_udp()?;
        site.placeholders.clear();
        let proxy = self.root.child("wan");
        wan::start(site.public_address, hub, self.one_way, &proxy).await?;
        site.proxy = Some(proxy);
        site.hub_address = hub;
        let root = TaskGroup::root(format!("hub-{}", site.region));
        let spec = self.spec(&self.sites[index])?;
        let ports = Ports::open(&spec)?;
        let node = Node::start(&spec, ports, self.metrics.clone(), &root, None).await?;
        self.sites[index].hub = Some(node);
        Ok(())
    }

    fn spec(&self, site: &Site) -> Result<NodeSpec> {
        let milliseconds = |time: Duration| format!("{}ms", time.as_millis());
        let mut values = toml::Table::new();
        for (key, value) in [
            ("node.name", "hub"),
            ("node.region", site.region),
            ("node.drain_timeout", "1s"),
            (
                "home.endpoints",
                &format!("http://{}", site.cluster_address),
            ),
            (
                "link.failure_grace",
                &milliseconds(site.files.failure_grace),
            ),
            ("move.home_lease", &milliseconds(self.home_lease)),
            ("move.peer_wait", "1s"),
            ("admin.listen", &site.admin_address.to_string()),
        ] {
            meridian_conf::insert(&mut values, key, value.into());
        }
        // Without the user's MERIDIAN__ variables, which must not affect the demo.
        let environment = Environment {
            inherited: Inherited {
                kind: NodeKind::Site,
                values,
            },
            ..Environment::default()
        };
        Ok(NodeSpec {
            conf: meridian_conf::parse("", Path::new("meridian dev"), environment)?,
            layout: self.layout(site)?,
        })
    }

    fn layout(&self, site: &Site) -> Result<Layout> {
        let LinkConfig { ca, cert, key, .. } = site.files.clone();
        let relay = free_udp()?;
        let hub = |hub_site: &Site| {
            (
                hub_site.region.to_owned(),
                vec![hub_site.public_address.to_string()],
            )
        };
        Ok(Layout::Site(Box::new(SiteLayout {
            links: LinkLayout {
                router: Default::default(),
                ca,
                identity: Identity { cert, key },
                members: None,
                listen: relay,
                advertise: relay.to_string(),
                hubs: self.sites.iter().map(hub).collect(),
            },
            listen: site.hub_address,
            first_home: REGIONS[0].to_owned(),
            state_dir: site.dir.join("site"),
            member: None,
            arbiter: Some(meridian_installation::ArbiterLayout::Cluster {
                generation: 0,
                members: Box::new(meridian_conf::Cluster {
                    endpoints: vec![format!("http://{}", self.arbiter_address).parse()?],
                    login: None,
                    tls: None,
                    peers: None,
                }),
            }),
            recovery: None,
        })))
    }

    /// Connects the gateway of a site's region to the hubs of all sites. Until its own hub restarts, it reaches that one
    /// without a delay.
    pub(super) async fn upstream(&self, site: usize) -> Result<Upstream> {
        let hubs = self.sites.iter().map(|hub_site| {
            if hub_site.region == REGIONS[site] {
                hub_site.hub_address.to_string()
            } else {
                hub_site.public_address.to_string()
            }
        });
        let node = self
            .links
            .start_node(REGIONS[site], hubs.collect(), self.one_way * 2)
            .await?;
        Ok(Upstream::from_node(node))
    }

    pub(super) async fn stop(self) {
        for mut site in self.sites {
            site.stop_hub().await;
            site.kill().await;
            site.client_tasks.stop(COMPONENT_STOP_TIMEOUT).await;
        }
        stop_cluster(self.arbiter, DRAIN_TIMEOUT).await;
    }
}

impl Site {
    fn new(region: &'static str, dir: &Path, links: &Links, root: &TaskGroup) -> Result<Self> {
        let (_, files) = links.identity(region, true)?;
        let ports = [reserve_tcp(ANY_PORT)?, reserve_tcp(ANY_PORT)?];
        let [cluster_address, admin_address] = ports.each_ref().map(|port| port.0);
        let public = UdpSocket::bind(ANY_PORT).context("cannot find a free port")?;
        let public_address = public.local_addr()?;
        Ok(Self {
            region,
            dir: dir.join(region),
            files,
            public_address,
            hub_address: ANY_PORT,
            proxy: None,
            cluster_address,
            admin_address,
            placeholders: ports
                .into_iter()
                .chain([(public_address, public.into())])
                .collect(),
            disk: MemoryDisk::default(),
            cluster: None,
            hub: None,
            client_tasks: root.child("calls"),
        })
    }

    pub(super) fn start_cluster(&mut self) -> Result<()> {
        self.placeholders.remove(&self.cluster_address);
        self.cluster = Some(start_cluster(
            self.region,
            &self.disk,
            self.cluster_address,
        )?);
        Ok(())
    }

    pub(super) async fn stop_hub(&mut self) {
        if let Some(node) = self.hub.take() {
            node.stop(StopReason::Ended).await;
            self.placeholders.extend(reserve_tcp(self.admin_address));
        }
    }

    /// Disconnects the hub before stopping it and the cluster, so that other nodes observe a crash.
    pub(super) async fn kill(&mut self) {
        if let Some(proxy) = self.proxy.take() {
            proxy.stop(COMPONENT_STOP_TIMEOUT).await;
            let socket = UdpSocket::bind(self.public_address);
            self.placeholders
                .extend(socket.map(|socket| (self.public_address, socket.into())));
        }
        let cluster = self.cluster.take();
        tokio::join!(stop_cluster(cluster, Duration::ZERO), self.stop_hub());
        self.placeholders.extend(reserve_tcp(self.cluster_address));
    }

    /// Returns the site's status, which is empty while its hub is down.
    pub(super) fn status(&self) -> SiteStatus {
        self.hub
            .as_ref()
            .and_then(|hub| hub.status().site)
            .unwrap_or_default()
    }

    /// Returns the first status that meets `condition`.
    pub(super) async fn wait_until(
        &self,
        what: &str,
        condition: impl Fn(&SiteStatus) -> bool,
    ) -> Result<SiteStatus> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let status = self.status();
            if condition(&status) {
                return Ok(status);
            }
            ensure!(
                Instant::now() < deadline,
                "timed out waiting for {} ({what}): {status:?}",
                self.region
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Restarts the cluster without its data.
    pub(super) async fn reset_cluster(&mut self) -> Result<()> {
        self.stop_hub().await;
        stop_cluster(self.cluster.take(), DRAIN_TIMEOUT).await;
        self.disk = MemoryDisk::default();
        self.start_cluster()
    }

    pub(super) fn client(&self, at: SocketAddr) -> Result<Cluster> {
        let config = RemoteConfig::of([format!("http://{at}")]);
        let home = RemoteHome::connect(config, &self.client_tasks)?;
        Ok(Cluster::new(home, None))
    }
}

/// Whether a site's status shows a working standby.
pub(super) fn is_following(status: &SiteStatus) -> bool {
    let mirror = status.mirror.as_ref().map(|mirror| mirror.state);
    status.stage == Stage::Following
        && mirror == Some(meridian_standby::status::State::Following)
        && status.position > 0
}

fn start_cluster(
    region: &str,
    disk: &MemoryDisk,
    address: SocketAddr,
) -> Result<(FrontendHandle, TaskGroup)> {
    let tasks = TaskGroup::root(format!("cluster-{region}"));
    let url = format!("http://{address}");
    let home = EmbeddedHome::open(disk, vec![url.clone()], &tasks);
    let engine = Engine::start(
        EngineConfig::new(format!("cluster-{region}"), region),
        home.clone(),
        home,
        &tasks,
    );
    let config = FrontendConfig {
        limiter: Limiter::new(ClientLimits::default().fit_to_process()),
        listener: accept::bind(address)?,
        tls: None,
        browsers: Default::default(),
        advertise: vec![url],
        // This port simulates the site's etcd cluster.
        api: ApiConfig {
            expose_reserved_keys: true,
            ..ApiConfig::default()
        },
    };
    Ok((meridian_gateway_etcd::serve(config, engine, &tasks), tasks))
}

async fn stop_cluster(cluster: Option<(FrontendHandle, TaskGroup)>, drain: Duration) {
    if let Some((gateway, tasks)) = cluster {
        gateway.server().drain(drain).await;
        tasks.stop(COMPONENT_STOP_TIMEOUT).await;
    }
}

fn free_udp() -> Result<SocketAddr> {
    let socket = UdpSocket::bind(ANY_PORT).context("cannot find a free port")?;
    Ok(socket.local_addr()?)
}

/// Binds a socket without listening, so that connections are still refused. Returns its address too.
fn reserve_tcp(address: SocketAddr) -> Result<(SocketAddr, OwnedFd)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address).context("cannot find a free port")?;
    Ok((socket.local_addr()?, socket.as_fd().try_clone_to_owned()?))
}

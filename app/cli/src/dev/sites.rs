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
use meridian_conf::{Conf, Environment};
use meridian_delegate::LinkConfig;
use meridian_embedded::{EmbeddedHome, MemoryDisk};
use meridian_engine::{Engine, EngineConfig, Frontend};
use meridian_etcd_client::{RemoteConfig, RemoteHome};
use meridian_gateway_etcd::{ApiConfig, FrontendConfig, FrontendHandle};
use meridian_home::cluster::Cluster;
use meridian_node::{COMPONENT_STOP_TIMEOUT, Node, Ports, StopReason, Upstream};
use meridian_runtime::{
    TaskGroup, accept,
    limits::{ClientLimits, Limiter},
    telemetry::Metrics,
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
    root: TaskGroup,
}

pub(super) struct Site {
    pub(super) region: &'static str,
    dir: PathBuf,
    files: LinkConfig,
    /// TOML that every site appends to its `[move]` table: more keys, subtables, and the start of `[link]`.
    shared_toml: String,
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
        let lease_ms = options.home_lease.max(8 * options.rtt).as_millis();
        let grace_ms = lease_ms.saturating_sub(2000).min(8000) as u64;
        let links = Links::new(dir, Duration::from_millis(grace_ms), root.child("links"))?;
        let (address, _reserved) = reserve_tcp(ANY_PORT)?;
        let arbiter = Some(start_cluster("arbiter", &MemoryDisk::default(), address)?);
        let mut addresses = Vec::new();
        let mut shared_toml = format!(
            "durability = \"standby\"\nhome_lease = \"{lease_ms}ms\"\n[move.arbiter]\nendpoints = [\"http://{address}\"]\n[move.sites]\n"
        );
        for region in REGIONS {
            let public_address = free_udp()?;
            shared_toml += &format!("{region} = [\"{public_address}\"]\n");
            addresses.push((region, public_address));
        }
        shared_toml += &format!("[link]\nfailure_grace = \"{grace_ms}ms\"");
        let mut sites = Vec::new();
        for (region, public_address) in addresses {
            sites.push(Site::new(
                region,
                public_address,
                dir,
                &links,
                &shared_toml,
                root,
            )?);
        }
        let mut demo = Self {
            links,
            arbiter,
            sites,
            metrics,
            one_way: options.rtt / 2,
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

    pub(super) async fn start_hub(&mut self, site: usize) -> Result<()> {
        let site = &mut self.sites[site];
        if let Some(proxy) = site.proxy.take() {
            proxy.stop(COMPONENT_STOP_TIMEOUT).await;
        }
        site.placeholders.clear();
        // A new port at each start, because the previous hub's socket may still be open.
        let hub = free_udp()?;
        let proxy = self.root.child("wan");
        wan::start(site.public_address, hub, self.one_way, &proxy).await?;
        site.proxy = Some(proxy);
        site.hub_address = hub;
        let conf = site.conf(hub)?;
        let ports = Ports::open(&conf)?;
        let root = TaskGroup::root(format!("hub-{}", site.region));
        let node = Node::start(&conf, ports, self.metrics.clone(), &root, None).await?;
        site.hub = Some(node);
        Ok(())
    }

    /// Connects the gateway of a site's region to the hubs of all sites. Until its own hub restarts, it reaches that one
    /// without a delay.
    pub(super) async fn upstream(&self, site: usize) -> Result<Upstream> {
        let hubs = self
            .sites
            .iter()
            .map(|one| match one.region == REGIONS[site] {
                true => one.hub_address.to_string(),
                false => one.public_address.to_string(),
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
    fn new(
        region: &'static str,
        public_address: SocketAddr,
        dir: &Path,
        links: &Links,
        shared_toml: &str,
        root: &TaskGroup,
    ) -> Result<Self> {
        let (_, files) = links.identity(region, true)?;
        let ports = [reserve_tcp(ANY_PORT)?, reserve_tcp(ANY_PORT)?];
        let [cluster_address, admin_address] = ports.each_ref().map(|port| port.0);
        Ok(Self {
            region,
            dir: dir.join(region),
            files,
            shared_toml: shared_toml.to_owned(),
            public_address,
            hub_address: ANY_PORT,
            proxy: None,
            cluster_address,
            admin_address,
            placeholders: ports.into(),
            disk: MemoryDisk::default(),
            cluster: None,
            hub: None,
            client_tasks: root.child("calls"),
        })
    }

    fn conf(&self, hub: SocketAddr) -> Result<Conf> {
        let Self {
            region,
            dir,
            files: LinkConfig { ca, cert, key, .. },
            shared_toml,
            cluster_address,
            admin_address,
            ..
        } = self;
        let (relay, state) = (free_udp()?, dir.join("site"));
        let text = format!(
            "generated = true\n[node]\nname = \"hub\"\nregion = \"{region}\"\ndrain_timeout = \"1s\"\n\n\
             [home]\nendpoints = [\"http://{cluster_address}\"]\n\n[hub]\nlisten = \"{hub}\"\n\n\
             [move]\nfirst = \"{}\"\nstate_dir = {state:?}\nlisten = \"{relay}\"\npeer_wait = \"1s\"\n\n\
             {shared_toml}\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n\n\
             [admin]\nlisten = \"{admin_address}\"\n",
            REGIONS[0],
        );
        // Use an empty environment, so that the user's MERIDIAN__ variables do not affect the demo.
        Ok(meridian_conf::parse(
            &text,
            &dir.join("hub.toml"),
            Environment::default(),
        )?)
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

//! The tour's three sites. An embedded home behind an etcd frontend stands in for each site's cluster, so
//! that the hub and the cluster can be restarted separately.

use std::{
    fs,
    net::{SocketAddr, UdpSocket},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result};
use meridian_conf::{Conf, Environment};
use meridian_engine::EngineConfig;
use meridian_gateway_etcd::ApiConfig;
use meridian_home::{
    cluster::Cluster,
    remote::{RemoteConfig, RemoteHome},
};
use meridian_runtime::{TaskGroup, accept, telemetry::Metrics};

use crate::{
    dev::{
        region::open_home,
        wan::{self, ANY_PORT},
    },
    pki::{CaDirectory, Existing, NODE_DAYS, NodeFiles, Privilege, Subject},
    status::fetch::AdminClient,
    wire::{self, COMPONENT_STOP_TIMEOUT, EtcdPlan, Gateway, GatewayPlan, Node, Ports, Upstream},
};

/// The first one is the initial home.
pub(super) const REGIONS: [&str; 3] = ["us", "eu", "ap"];

const READY_STALENESS: Duration = Duration::from_secs(10);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Demo {
    pub(super) sites: Vec<Site>,
    metrics: Metrics,
    one_way: Duration,
    root: TaskGroup,
}

pub(super) struct Site {
    pub(super) region: &'static str,
    dir: PathBuf,
    files: NodeFiles,
    /// `[move.sites]`.
    table: String,
    /// The address of the proxy in front of the hub.
    public_address: SocketAddr,
    proxy: Option<TaskGroup>,
    cluster_address: SocketAddr,
    gateway_address: SocketAddr,
    admin_address: SocketAddr,
    pub(super) admin: AdminClient,
    cluster: Option<(Gateway, TaskGroup)>,
    hub: Option<(Node, TaskGroup)>,
    calls: TaskGroup,
}

impl Demo {
    pub(super) async fn start(
        dir: PathBuf,
        round_trip: Duration,
        metrics: Metrics,
        root: &TaskGroup,
    ) -> Result<Self> {
        let ca = CaDirectory::create(&dir.join("pki"), Existing::Replace)?;
        let mut addresses = Vec::new();
        let mut table = String::new();
        for region in REGIONS {
            let public_address = free_udp()?;
            table += &format!("{region} = [\"{public_address}\"]\n");
            addresses.push((region, public_address));
        }
        let mut sites = Vec::new();
        for (region, public_address) in addresses {
            sites.push(Site::new(
                region,
                public_address,
                (&dir, &ca, &table),
                root,
            )?);
        }
        let mut demo = Self {
            sites,
            metrics,
            one_way: round_trip / 2,
            root: root.clone(),
        };
        for site in &mut demo.sites {
            site.start_cluster().await?;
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
        // A new port at each start, because the previous hub's socket may still be open.
        let hub = free_udp()?;
        let proxy = self.root.child("wan");
        wan::start(site.public_address, hub, self.one_way, &proxy).await?;
        site.proxy = Some(proxy);
        let conf = site.conf(hub)?;
        let ports = Ports::open(&conf)?;
        let root = TaskGroup::root(format!("tour-{}", site.region));
        let node = wire::start_node(&conf, ports, self.metrics.clone(), &root).await?;
        site.hub = Some((node, root));
        Ok(())
    }

    pub(super) async fn stop(self) {
        for mut site in self.sites {
            site.stop_hub().await;
            site.stop_cluster().await;
            site.calls.stop(COMPONENT_STOP_TIMEOUT).await;
            if let Some(proxy) = site.proxy.take() {
                proxy.stop(COMPONENT_STOP_TIMEOUT).await;
            }
        }
    }
}

impl Site {
    fn new(
        region: &'static str,
        public_address: SocketAddr,
        (dir, ca, table): (&std::path::Path, &CaDirectory, &str),
        root: &TaskGroup,
    ) -> Result<Self> {
        let subject = Subject {
            node: meridian_delegate::NodeName {
                region: region.to_owned(),
                name: "hub".to_owned(),
            },
            privilege: Privilege::Hub,
            days: NODE_DAYS,
        };
        let files = ca.issue(&subject, Existing::Replace)?;
        let (cluster_address, gateway_address, admin_address) =
            (free_tcp()?, free_tcp()?, free_tcp()?);
        Ok(Self {
            region,
            dir: dir.join(region),
            files,
            table: table.to_owned(),
            public_address,
            proxy: None,
            cluster_address,
            gateway_address,
            admin_address,
            admin: AdminClient::new(admin_address.to_string().parse()?),
            cluster: None,
            hub: None,
            calls: root.child("calls"),
        })
    }

    fn conf(&self, hub: SocketAddr) -> Result<Conf> {
        let Self {
            region,
            dir,
            files: NodeFiles { ca, cert, key },
            table,
            cluster_address,
            gateway_address,
            admin_address,
            ..
        } = self;
        let (node, state) = (free_udp()?, dir.join("site"));
        let text = format!(
            "[node]\nname = \"hub\"\nregion = \"{region}\"\ndrain_timeout = \"1s\"\n\n\
             [home]\nendpoints = [\"http://{cluster_address}\"]\n\n[hub]\nlisten = \"{hub}\"\n\n\
             [link]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n\n\
             [move]\nfirst = \"{}\"\nstate_dir = {state:?}\nlisten = \"{node}\"\npeer_wait = \"1s\"\n\n\
             [move.sites]\n{table}\n[gateway.etcd]\nlisten = \"{gateway_address}\"\n\n\
             [admin]\nlisten = \"{admin_address}\"\n",
            REGIONS[0],
        );
        // The user's MERIDIAN__ variables are meant for their own nodes.
        Ok(meridian_conf::parse(
            &text,
            &dir.join("hub.toml"),
            Environment::default(),
        )?)
    }

    pub(super) async fn start_cluster(&mut self) -> Result<()> {
        let tasks = TaskGroup::root(format!("cluster-{}", self.region));
        let url = format!("http://{}", self.cluster_address);
        let home = open_home(self.dir.join("cluster"), vec![url.clone()], &tasks).await?;
        let plan = GatewayPlan {
            zookeeper: None,
            limits: Default::default(),
            engine: EngineConfig::new(format!("cluster-{}", self.region), self.region),
            etcd: Some(EtcdPlan {
                listener: accept::bind(self.cluster_address)?,
                tls: None,
                browsers: Default::default(),
                advertise: vec![url],
                // This port stands in for the site's etcd cluster.
                api: ApiConfig {
                    expose_reserved_keys: true,
                    ..ApiConfig::default()
                },
            }),
            consul: None,
            mirror: None,
            moving: None,
            ready_staleness: READY_STALENESS,
        };
        let gateway = Gateway::start(plan, Upstream::direct(home), &tasks)?;
        self.cluster = Some((gateway, tasks));
        Ok(())
    }

    pub(super) async fn stop_hub(&mut self) {
        if let Some((node, root)) = self.hub.take() {
            node.stop(root).await;
        }
    }

    pub(super) async fn stop_cluster(&mut self) {
        if let Some((gateway, tasks)) = self.cluster.take() {
            gateway.stop(DRAIN_TIMEOUT).await;
            tasks.stop(COMPONENT_STOP_TIMEOUT).await;
        }
    }

    /// Restarts the cluster without its data.
    pub(super) async fn reset_cluster(&mut self) -> Result<()> {
        self.stop_hub().await;
        self.stop_cluster().await;
        fs::remove_dir_all(self.dir.join("cluster")).context("cannot remove a cluster's data")?;
        self.start_cluster().await
    }

    pub(super) fn cluster_client(&self) -> Result<Cluster> {
        self.client(self.cluster_address)
    }

    pub(super) fn gateway_client(&self) -> Result<Cluster> {
        self.client(self.gateway_address)
    }

    fn client(&self, at: SocketAddr) -> Result<Cluster> {
        let config = RemoteConfig::of([format!("http://{at}")]);
        let home = RemoteHome::connect(config, &self.calls)?;
        Ok(Cluster::new(home, None))
    }
}

fn free_udp() -> Result<SocketAddr> {
    let socket = UdpSocket::bind(ANY_PORT).context("cannot find a free port")?;
    Ok(socket.local_addr()?)
}

fn free_tcp() -> Result<SocketAddr> {
    let listener = std::net::TcpListener::bind(ANY_PORT).context("cannot find a free port")?;
    Ok(listener.local_addr()?)
}

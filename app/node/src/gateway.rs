//! Starts and stops an engine with its frontends, and reports their status.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use meridian_admin::{
    all::{AllNodes, NodeResponse},
    overview::report::OverviewData,
    server::{PageRoutes, Readiness, Routes},
};
use meridian_delegate::{LinkRole, LinkStatus, NodeDocument};
use meridian_engine::{Engine, EngineConfig};
use meridian_gateway_consul::{
    FrontendHandle as ConsulHandle,
    rtt::{NoRttSource, RttSource},
};
use meridian_gateway_etcd::{ApiConfig, FrontendConfig, FrontendHandle, FrontendStatus};
use meridian_gateway_zookeeper::FrontendHandle as ZooKeeperHandle;
use meridian_mirror::status::MirrorStatus;
use meridian_runtime::{
    TaskGroup,
    browser::BrowserPolicy,
    limits::{ClientLimits, Limiter},
    telemetry::Metrics,
    tls::ReloadableServer,
    unix_secs,
};
use meridian_site::SiteStatus;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::{
    COMPONENT_STOP_TIMEOUT, ConsulPlan, MirrorView, SiteView, Upstream,
    consul::{ConsulFrontend, derived_states},
    metrics::{
        LinkGauges, {self},
    },
    status::{
        ConsulReport, NodeStatus, all_ended, with_link_advice, {self},
    },
    upstream::LinkRtt,
    zookeeper::ZooKeeperPlan,
};
use crate::host::HostMonitor;

/// Enough retries for the replica to load.
const DEMO_ATTEMPTS: u32 = 60;
const DEMO_RETRY_DELAY: Duration = Duration::from_millis(500);

pub struct GatewayPlan {
    pub engine: EngineConfig,
    pub limits: ClientLimits,
    /// `None` on a node that serves no clients.
    pub etcd: Option<EtcdPlan>,
    pub consul: Option<ConsulPlan>,
    pub zookeeper: Option<ZooKeeperPlan>,
    pub mirror: Option<MirrorView>,
    /// Present on a site.
    pub moving: Option<SiteView>,
    /// The maximum staleness at which the node is ready.
    pub ready_staleness: Duration,
}

pub struct EtcdPlan {
    pub listener: TcpListener,
    pub tls: Option<Arc<ReloadableServer>>,
    pub browsers: BrowserPolicy,
    /// The client URLs for the member list.
    pub advertise: Vec<String>,
    /// The region's other gateways, as discovered through the links, are added to `api.peers`.
    pub api: ApiConfig,
}

pub struct Gateway {
    view: GatewayView,
    etcd: Option<FrontendHandle>,
    consul: Option<ConsulHandle>,
    engine_tasks: TaskGroup,
}

/// Reads a gateway's status, even after it has stopped.
#[derive(Clone)]
pub struct GatewayView {
    engine: Arc<Engine>,
    limiter: Arc<Limiter>,
    pub(super) upstream: Upstream,
    etcd: Option<(FrontendHandle, SocketAddr)>,
    consul: Option<ConsulView>,
    zookeeper: Option<ZooKeeperHandle>,
    mirror: Option<MirrorView>,
    moving: Option<SiteView>,
    ready_staleness: Duration,
    started: Instant,
    pub(super) host: HostMonitor,
    stopping: Arc<AtomicBool>,
    /// This node's data for the status page.
    pub(super) overview_data: Arc<Mutex<OverviewData>>,
}

#[derive(Clone)]
struct ConsulView {
    frontend: ConsulHandle,
    http: SocketAddr,
    dns: Option<SocketAddr>,
}

impl Gateway {
    pub fn start(plan: GatewayPlan, upstream: Upstream, tasks: &TaskGroup) -> Result<Self> {
        let GatewayPlan {
            limits,
            engine,
            etcd,
            consul,
            zookeeper,
            mirror,
            moving,
            ready_staleness,
        } = plan;
        let engine_tasks = tasks.child("gateway");
        let catalog = consul.as_ref().map(ConsulPlan::catalog);
        let mut derived = derived_states(catalog.as_ref());
        derived.extend(zookeeper.as_ref().map(ZooKeeperPlan::derived));
        let engine = EngineConfig {
            trust: upstream.trust(),
            ..engine
        };
        let engine = Engine::start_with_derived(
            engine,
            upstream.home.clone(),
            upstream.log.clone(),
            derived,
            &engine_tasks,
        );
        let mut rtt: Arc<dyn RttSource> = Arc::new(NoRttSource);
        if let Some(links) = &upstream.links {
            rtt = Arc::new(LinkRtt(links.clone()));
        }
        let gateway_urls = etcd.as_ref().map(|plan| plan.advertise.clone());
        let limiter = Limiter::new(limits.fit_to_process());
        let etcd = etcd
            .map(|plan| start_etcd(plan, &engine, &limiter, &upstream, tasks))
            .transpose()?;
        let consul = consul.zip(catalog).map(|(plan, catalog)| {
            ConsulFrontend::open(plan, catalog, &engine, &limiter, rtt, tasks)
        });
        let consul = consul.transpose()?;
        let view = GatewayView {
            zookeeper: zookeeper
                .map(|plan| plan.start(&engine, &limiter, tasks))
                .transpose()?,
            limiter,
            engine,
            upstream,
            etcd: etcd.as_ref().map(|(etcd, listen)| (etcd.clone(), *listen)),
            consul: consul.as_ref().map(|consul| ConsulView {
                frontend: consul.http.clone(),
                http: consul.http.listen(),
                dns: consul.dns,
            }),
            mirror,
            moving,
            ready_staleness,
            started: Instant::now(),
            host: HostMonitor::default(),
            stopping: Arc::default(),
            overview_data: Arc::default(),
        };
        if let Some(links) = &view.upstream.links {
            let mirror = view
                .mirror
                .clone()
                .map(|mirror| Box::new(move || mirror.position()) as _);
            let status = view.clone();
            links.attach(
                &view.engine,
                Box::new(move || status.peer_status()),
                gateway_urls,
                mirror,
                &engine_tasks,
            );
        }
        Ok(Self {
            view,
            etcd: etcd.map(|(etcd, _)| etcd),
            consul: consul.map(|consul| consul.http),
            engine_tasks,
        })
    }

    pub fn view(&self) -> &GatewayView {
        &self.view
    }

    /// Reports not ready, drains the frontends for up to `drain`, then stops the engine. Returns whether all
    /// tasks ended.
    pub async fn stop(self, drain: Duration) -> bool {
        let Self {
            view,
            etcd,
            consul,
            engine_tasks,
        } = self;
        view.stopping.store(true, Ordering::Relaxed);
        let etcd = async {
            match etcd {
                Some(frontend) => all_ended("etcd frontend", &frontend.drain(drain).await),
                None => true,
            }
        };
        let consul = async {
            match consul {
                Some(frontend) => all_ended("consul frontend", &frontend.drain(drain).await),
                None => true,
            }
        };
        let zookeeper = async {
            match view.zookeeper.clone() {
                Some(frontend) => all_ended("ZooKeeper frontend", &frontend.drain(drain).await),
                None => true,
            }
        };
        let (etcd, consul, zookeeper) = tokio::join!(etcd, consul, zookeeper);
        // Drain the links only now, because the frontends' calls also go through this process's hub.
        if let Some(site) = view.upstream.site() {
            site.drain(drain).await;
        }
        let engine = all_ended("engine", &engine_tasks.stop(COMPONENT_STOP_TIMEOUT).await);
        etcd && consul && zookeeper && engine
    }
}

impl GatewayView {
    pub fn listen(&self) -> Option<SocketAddr> {
        self.etcd.as_ref().map(|(_, listen)| *listen)
    }

    /// The Consul frontend's HTTP and DNS addresses.
    pub fn consul(&self) -> Option<(SocketAddr, Option<SocketAddr>)> {
        self.consul.as_ref().map(|consul| (consul.http, consul.dns))
    }

    /// Registers the demo services as soon as the replica is ready.
    pub async fn seed_demo(&self, subnet: u8) {
        let Some(consul) = &self.consul else { return };
        for _ in 0..DEMO_ATTEMPTS {
            match consul.frontend.seed_demo(subnet).await {
                Ok(()) => return,
                Err(error) => tracing::debug!(error, "cannot register the demo catalog yet"),
            }
            tokio::time::sleep(DEMO_RETRY_DELAY).await;
        }
        tracing::warn!("the demo catalog could not be registered");
    }

    pub fn zookeeper(&self) -> Option<SocketAddr> {
        self.zookeeper.as_ref().map(ZooKeeperHandle::listen)
    }

    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    pub fn etcd(&self) -> Option<FrontendStatus> {
        self.etcd.as_ref().map(|(etcd, _)| etcd.status())
    }

    pub fn link(&self) -> Option<LinkStatus> {
        let status = self.upstream.status()?;
        let lag_ms = self.engine.staleness().map(|age| age.as_millis() as u64);
        Some(LinkStatus { lag_ms, ..status })
    }

    /// Returns why the node should receive no traffic.
    pub fn not_ready(&self) -> Option<String> {
        match self.stopping.load(Ordering::Relaxed) {
            true => Some("stopping".to_owned()),
            false => match (&self.etcd, &self.mirror) {
                // Without clients, readiness depends only on the standby.
                (None, Some(mirror)) => mirror.not_ready(),
                (Some(_), Some(_) | None) | (None, None) => {
                    let why = self.engine.not_ready(self.ready_staleness)?;
                    Some(with_link_advice(why, self.upstream.status().as_ref()))
                }
            },
        }
    }

    pub fn routes(&self, metrics: Metrics, page: PageRoutes) -> Routes {
        let (ready, status, health) = (self.clone(), self.clone(), self.clone());
        let (all, runtime) = (self.clone(), tokio::runtime::Handle::current());
        let links = LinkGauges::default();
        Routes {
            page,
            ready: Box::new(move || match ready.not_ready() {
                None => Readiness::Ready("ready".to_owned()),
                Some(why) => Readiness::NotReady(why),
            }),
            metrics: Box::new(metrics.with_collector(move || health.publish_metrics(&links))),
            mirror: (self.mirror.as_ref().map(MirrorView::routes))
                .or_else(|| self.moving.as_ref().map(SiteView::mirror_routes)),
            moving: self.moving.as_ref().map(SiteView::routes),
            status: Box::new(move || status.status().to_json()),
            status_all: Box::new(move || {
                let all = all.clone();
                // The links belong to the main runtime, not to the admin thread's.
                let task = runtime.spawn(async move { all.collect_all_statuses().await });
                Box::pin(async move { task.await.map_err(|error| error.to_string())? })
            }),
        }
    }

    fn publish_metrics(&self, links: &LinkGauges) {
        let status = self.status();
        metrics::publish_node(&status);
        self.limiter.publish_metrics();
        if let Some(link) = &status.link {
            links.publish(link);
        }
        if let Some(mirror) = &self.mirror {
            metrics::publish_standby(status.mirror.as_ref(), self.incomplete_seconds());
            mirror
                .drill_record
                .as_deref()
                .inspect(|path| metrics::publish_drill(path));
        }
        if let Some(moving) = &self.moving {
            let site = moving.driver().map(|site| site.status());
            metrics::publish_site(
                site.as_ref(),
                moving.is_elected(),
                moving.election().hubs.len(),
            );
            metrics::publish_standby(
                status.mirror.as_ref(),
                site.and_then(|site| site.incomplete_seconds),
            );
            metrics::publish_drill(&moving.drill_record);
        }
        let standby = self.upstream.site().and_then(|site| site.standby_members());
        if status
            .link
            .as_ref()
            .is_none_or(|link| link.role == LinkRole::Hub)
            || self.moving.is_some()
        {
            metrics::publish_members(standby.as_ref().unwrap_or(&status.engine.home));
        }
    }

    /// Collects the status of all nodes, or only this one's if it has no links.
    async fn collect_all_statuses(&self) -> Result<String, String> {
        let nodes = match &self.upstream.links {
            Some(links) => links
                .status_all()
                .await?
                .into_iter()
                .map(|NodeDocument { node, document, .. }| {
                    NodeResponse::new(node.region, node.name, document)
                })
                .collect(),
            None => {
                let status = self.status();
                let (region, node) = (status.engine.region.clone(), status.engine.node.clone());
                vec![NodeResponse::new(region, node, Ok(status.to_json()))]
            }
        };
        Ok(AllNodes { nodes }.to_json())
    }

    /// The status document for other nodes, which includes the data for their overview.
    pub(super) fn peer_status(&self) -> String {
        let mut overview_data = self.overview_data.lock().clone();
        overview_data.history = overview_data.history.downsample(unix_secs());
        overview_data.failover = self.site_status().map(|site| site.failover);
        overview_data.incomplete_seconds = self.incomplete_seconds();
        let overview = serde_json::value::to_raw_value(&overview_data).ok();
        NodeStatus {
            overview,
            ..self.status()
        }
        .to_json()
    }

    pub(super) fn site_status(&self) -> Option<SiteStatus> {
        Some(self.moving.as_ref()?.driver()?.status())
    }

    /// Time since this node's standby was last known to have every write.
    pub(super) fn incomplete_seconds(&self) -> Option<f64> {
        match &self.mirror {
            Some(view) => Some(view.incomplete_for()?.as_secs_f64()),
            None => self.site_status()?.incomplete_seconds,
        }
    }

    /// The status of the `[mirror]`, or of the site's own mirror.
    pub(super) fn mirror_status(&self) -> Option<MirrorStatus> {
        let configured = self.mirror.as_ref().map(MirrorView::status);
        configured.or_else(|| self.moving.as_ref()?.driver()?.report().standby)
    }

    fn problems(&self) -> Vec<String> {
        let link = self.upstream.status();
        let lacks_hub = link.is_some_and(|link| link.role != LinkRole::Hub && link.hub.is_none());
        // Without a login the home seems unavailable, although its etcd is healthy.
        let mut all = crate::config::rejected_logins();
        if all.is_empty() || self.engine.has_leader() {
            all.extend(status::home_problems(&self.engine, lacks_hub));
        }
        all.extend(
            self.mirror
                .iter()
                .flat_map(|mirror| status::mirror_problems(&mirror.status())),
        );
        if let Some(members) = self.upstream.site().and_then(|site| site.standby_members()) {
            all.extend(status::member_problems("local etcd", &members));
        }
        if let Some(report) = self.upstream.site().map(|site| site.report()) {
            all.extend(report.standby.iter().flat_map(status::mirror_problems));
            all.extend(report.problems);
        }
        all.extend(self.zookeeper.as_ref().and_then(ZooKeeperHandle::problem));
        all
    }

    fn status(&self) -> NodeStatus {
        let not_ready = self.not_ready();
        let etcd = self.etcd();
        NodeStatus {
            version: env!("CARGO_PKG_VERSION"),
            role: match (&etcd, &self.mirror) {
                (Some(_), _) => "gateway",
                (None, Some(_)) => "mirror",
                (None, None) => "hub",
            },
            uptime_seconds: self.started.elapsed().as_secs(),
            ready: not_ready.is_none(),
            not_ready,
            problems: self.problems(),
            listen: self.listen(),
            host: self.host.report(),
            engine: self.engine.status(),
            connections: etcd.as_ref().map_or(0, |etcd| etcd.connections),
            etcd,
            consul: self.consul.as_ref().map(|consul| ConsulReport {
                http: consul.http,
                dns: consul.dns,
                frontend: consul.frontend.status(),
            }),
            zookeeper: self.zookeeper.as_ref().map(ZooKeeperHandle::status),
            rejected_topology_records: self.engine.trust().rejected(),
            overview: None,
            link: self.link(),
            mirror: self.mirror_status(),
            fitness: self
                .moving
                .as_ref()
                .and_then(SiteView::driver)
                .map(|site| site.health()),
            election: self.moving.as_ref().map(SiteView::election),
            failover: self.moving.as_ref().and_then(SiteView::failover),
        }
    }
}

fn start_etcd(
    plan: EtcdPlan,
    engine: &Arc<Engine>,
    limiter: &Arc<Limiter>,
    upstream: &Upstream,
    tasks: &TaskGroup,
) -> Result<(FrontendHandle, SocketAddr)> {
    let EtcdPlan {
        listener,
        tls,
        browsers,
        advertise,
        mut api,
    } = plan;
    if let Some(links) = upstream.links.clone() {
        let configured = api.peers;
        api.peers = Arc::new(move || [configured(), links.region_gateways()].concat());
    }
    let listen = listener
        .local_addr()
        .context("cannot get the listener's address")?;
    let config = FrontendConfig {
        limiter: Arc::clone(limiter),
        listener,
        tls,
        browsers,
        advertise,
        api,
    };
    let etcd = meridian_gateway_etcd::serve(config, Arc::clone(engine), tasks);
    Ok((etcd, listen))
}

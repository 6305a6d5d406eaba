//! A node: its layout and its settings go in, and running components come out. Only this crate connects components.
//!
//! Files and ports are checked before anything starts. Shutdown goes from the clients towards the home:
//! frontends, engine, mirror, upstream, and the admin port last.

mod archive;
mod audit;
mod catalog;
mod config;
mod history;
mod home_client;
pub mod host;
pub mod installation;
mod keys;
mod listener;
mod local_reads;
pub mod logins;
pub mod metrics;
mod mirror;
mod moves;
mod protocols;
mod settings;
mod shutdown;
mod site;
mod spec;
mod standby;
mod status;
pub mod systemd;
mod traces;
mod verification;
mod witness;

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
pub use archive::archive_owner;
use config::{engine_config, key_scope, node_name, remote_config, remote_tls};
pub use config::{home_login, trust};
pub use home_client::{HomeClient, peer_client};
use meridian_admin::{
    NodeStatus,
    server::{self, AdminServer},
};
use meridian_conf::{ClientTls, Cluster, Scheme};
use meridian_engine::{DerivedState, Engine, EngineConfig};
use meridian_etcd_client::{RemoteConfig, RemoteHome, RemoteTls};
use meridian_frontend::{Opened, Peer, Shared, port};
use meridian_home::load::Destination;
use meridian_installation::Driver;
use meridian_keyspace::Revision;
use meridian_runtime::{
    TaskGroup,
    limits::Limiter,
    telemetry::Metrics,
    tls::{self, TlsError},
};
pub use meridian_site::{StopPurpose, Upstream};
use mirror::MirrorPlan;
pub use mirror::mirror_config;
pub use protocols::{PROTOCOLS, key_names, protector_of, register_protocols};
pub use settings::ConfiguredNode;
pub use shutdown::{StopReason, all_ended};
pub use site::space_quota;
pub use spec::NodeSpec;
pub use standby::{connect_cluster, connect_cluster_of, logical_scope, site_cluster};
use status::Components;
pub use status::listed_machines;
pub use verification::{Verification, VerifyRequest};
pub use witness::Witness;

/// Maximum time for a component to stop after the frontends have drained.
pub const COMPONENT_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum staleness at which a node without `[gateway]` is ready.
const READY_STALENESS: Duration = Duration::from_secs(10);

const WITNESS: &str = "a witness has no connection to the home. Use another node's configuration";

/// A node's bound listeners.
pub struct Ports {
    frontends: Vec<(&'static str, Opened)>,
    admin: server::Ports,
}

impl Ports {
    /// Binds all listeners, and reports every failure.
    pub fn open(spec: &NodeSpec) -> Result<Self> {
        let mut frontends = Vec::new();
        let mut problems = Vec::new();
        for protocol in PROTOCOLS {
            match protocol.open(&spec.conf) {
                Ok(opened) => frontends.extend(opened.map(|opened| (protocol.name(), opened))),
                Err(error) => problems.push(format!("{error:#}")),
            }
        }
        let admin = listener::bind_admin(&spec.conf.admin);
        problems.extend(admin.as_ref().err().map(ToString::to_string));
        ensure!(problems.is_empty(), "{}", problems.join("\nerror: "));
        Ok(Self {
            frontends,
            admin: admin?,
        })
    }

    /// The URLs at which the node will advertise itself to clients.
    fn client_urls(&self) -> Option<Vec<String>> {
        self.frontends
            .iter()
            .find_map(|(_, opened)| opened.advertise.clone())
    }
}

/// Checks the certificates, password files and mirror rules that the configuration refers to.
pub fn file_problems(spec: &NodeSpec) -> Vec<String> {
    let scope = key_scope(spec);
    let home = spec.conf.home.as_ref();
    let tls = |table: &str, cluster: Option<&Cluster>| {
        Some(format!("{table}.tls: {}", client_tls_problem(cluster?)?))
    };
    let login =
        |table, cluster: Option<&Cluster>| config::login_problem(table, cluster?.login.as_ref());
    let tracing = spec
        .conf
        .tracing
        .as_ref()
        .and_then(|tracing| traces::load_tls(tracing).err());
    let files = [
        port::tls_problem("admin.tls", spec.conf.admin.tls.as_ref()),
        listener::token_problem(&spec.conf.admin),
        tls("home", home).or_else(|| config::certificate_problem(&spec.conf)),
        login("home", home),
        scope.as_ref().err().map(|error| format!("link: {error}")),
        tls(
            "mirror.standby",
            spec.conf.mirror.as_ref().map(|mirror| &mirror.standby),
        ),
        tracing.map(|error| format!("tracing.tls: {error}")),
        (spec.conf.archive.as_ref())
            .and_then(|table| Some(format!("archive: {}", archive::open(spec, table).err()?))),
    ];
    let scope = scope.unwrap_or_default();
    let logins = spec
        .conf
        .protocols()
        .filter_map(|protocol| config::login_problem(&protocol.port().table, protocol.login()));
    let mirror = spec.conf.mirror.iter().flat_map(standby::problems);
    protocols::problems(&spec.conf, &scope)
        .into_iter()
        .chain(logins)
        .chain(files.into_iter().flatten())
        .chain(mirror)
        .collect()
}

/// Checks a cluster's TLS files, if it uses `https`.
fn client_tls_problem(cluster: &Cluster) -> Option<TlsError> {
    let check = |endpoints: &[meridian_conf::Endpoint], tls: Option<&ClientTls>| {
        let uses_tls = (endpoints.iter()).any(|endpoint| endpoint.scheme() == Scheme::Https);
        let RemoteTls { ca, identity } = tls.map(remote_tls).unwrap_or_default();
        if uses_tls {
            tls::client_config(ca.as_deref(), identity).err()
        } else {
            None
        }
    };
    check(&cluster.endpoints, cluster.tls.as_ref()).or_else(|| {
        let peers = cluster.peers.as_ref()?;
        check(&peers.endpoints, peers.tls.as_ref())
    })
}

/// A running node.
pub struct Node {
    components: Arc<Components>,
    /// The groups of tasks, in the order in which they stop. The last one is the parent of the others.
    groups: Vec<(&'static str, TaskGroup)>,
    admin: AdminServer,
    drain: Duration,
}

/// Connects to the home, directly or through hubs.
async fn connect(spec: &NodeSpec, tasks: &TaskGroup) -> Result<Upstream> {
    let NodeSpec { conf, layout } = spec;
    let Some(uplink) = layout.uplink(conf, config::window_bytes(spec)) else {
        let home = conf.home.as_ref().context(WITNESS)?;
        let config = RemoteConfig {
            forwards_clients: config::forwards_clients(conf),
            history_bytes_max: config::history_response_bytes(spec),
            ..remote_config(home).context("cannot use [home]")?
        };
        let home = RemoteHome::connect(config, tasks).context("cannot use [home]")?;
        return Ok(Upstream::direct(home));
    };
    Ok(match layout.site() {
        Some(site) => Upstream::from_site(site::start(spec, site, uplink, tasks).await?),
        None => Upstream::from_node(
            meridian_relay::Node::start(uplink, tasks).context("cannot open the link")?,
        ),
    })
}

impl Node {
    /// Starts the node of `spec`. Its tasks run in `root`, which stops with the node.
    pub async fn start(
        spec: &NodeSpec,
        ports: Ports,
        metrics: Metrics,
        root: &TaskGroup,
        driver: Option<&Arc<Driver>>,
    ) -> Result<Self> {
        metrics::describe_metrics();
        let tasks = root.child("upstream");
        let upstream = connect(spec, &tasks).await?;
        let mirror = spec
            .conf
            .mirror
            .as_ref()
            .map(|mirror| MirrorPlan::new(&spec.conf, mirror, &upstream, &tasks));
        let parts = (upstream, mirror.transpose()?, driver.cloned());
        Self::start_with(spec, ports, parts, metrics, root)
    }

    /// Starts a gateway whose connection to the home the caller provides.
    pub fn start_behind(
        upstream: Upstream,
        spec: &NodeSpec,
        ports: Ports,
        metrics: Metrics,
        root: &TaskGroup,
    ) -> Result<Self> {
        Self::start_with(spec, ports, (upstream, None, None), metrics, root)
    }

    fn start_with(
        spec: &NodeSpec,
        mut ports: Ports,
        (upstream, mirror, driver): (Upstream, Option<MirrorPlan>, Option<Arc<Driver>>),
        metrics: Metrics,
        root: &TaskGroup,
    ) -> Result<Self> {
        metrics::describe_metrics();
        traces::start(spec, root)?;
        audit::start(&spec.conf, root);
        root.watch_threads("clients");
        let engine_tasks = root.child("gateway");
        let mirror_tasks = root.child("mirror");
        let client_urls = ports.client_urls();
        let catalog = protocols::take_catalog(&mut ports.frontends, &spec.conf)?;
        let opened = ports.frontends.iter().map(|(_, opened)| opened);
        let login = protocols::shared_login(&ports.frontends)?;
        let config = EngineConfig {
            credentials: config::read_login(login, config::THE_HOME)
                .context("cannot read the frontends' login")?,
            scope: key_scope(spec)?,
            trust: upstream.trust(),
            destination: upstream
                .links
                .as_ref()
                .map_or(Destination::Etcd, |_| Destination::Hub),
            ..engine_config(spec)
        };
        let index = catalog
            .iter()
            .map(|setup| setup.catalog.clone() as Arc<dyn DerivedState>);
        let derived = index
            .chain(opened.filter_map(|frontend| frontend.derived.clone()))
            .collect();
        let engine = Engine::start_with_derived(
            config,
            upstream.home.clone(),
            upstream.log.clone(),
            derived,
            &engine_tasks,
        );
        let memory_mib = config::memory_bytes(spec) >> 20;
        tracing::info!(
            memory_mib,
            "history and client limits derived from the node's memory"
        );
        let limiter = Limiter::new(config::client_limits(spec).fit_to_process());
        let catalog = catalog.map(|setup| catalog::start(setup, spec, &engine, &upstream, root));
        let links = upstream.links.clone();
        let peers = move || {
            let gateways = links.iter().flat_map(|links| links.region_gateways());
            gateways
                .map(|gateway| Peer {
                    name: gateway.name,
                    urls: gateway.urls,
                })
                .collect()
        };
        let shared = Shared {
            engine: &engine,
            limiter: &limiter,
            catalog: catalog.as_ref(),
            peers: Arc::new(peers),
            protector: protocols::protector(&spec.conf),
            metrics: Some(&metrics),
            tasks: root,
        };
        let frontends = ports
            .frontends
            .into_iter()
            .map(|(name, opened)| Ok((name, (opened.start)(&shared)?)));
        let node = Arc::new(Components {
            name: node_name(&spec.conf),
            frontends: frontends.collect::<Result<_>>()?,
            mirror: mirror.map(|plan| plan.start(&mirror_tasks)),
            archiver: archive::start(spec, &upstream, &engine, driver.clone(), &mirror_tasks)?,
            catalog,
            tasks: root.clone(),
            driver,
            engine,
            limiter,
            upstream,
            ready_staleness: spec
                .conf
                .gateway
                .as_ref()
                .map_or(READY_STALENESS, |gateway| gateway.replica.ready_staleness),
            local_reads: tokio::sync::watch::Sender::new(spec.conf.local_reads.clone()),
            site_size: spec.conf.site.size.into(),
            started: Instant::now(),
            is_stopping: Default::default(),
            is_probed: Default::default(),
            is_withdrawn: Default::default(),
            stored: Default::default(),
            past: Default::default(),
        });
        if let Some(links) = &node.upstream.links {
            let seeds = &spec.conf.link.neighbours;
            (links.node()).link_neighbours(seeds.iter().map(ToString::to_string).collect());
            let mirror = node.mirror.as_ref().map(|running| running.mirror.clone());
            let position = mirror.map(|mirror| {
                Box::new(move || Revision::new(mirror.status().mirrored_revision)) as _
            });
            let status = node.clone();
            links.attach(
                &node.engine,
                Box::new(move || status.peer_document()),
                client_urls,
                position,
                &engine_tasks,
            );
        }
        if let Some((driver, site)) = node.driver.as_ref().zip(node.upstream.site()) {
            installation::attach(driver, site, spec, root)?;
        }
        let admin = start_admin(spec, ports.admin, &node, metrics, &mirror_tasks)?;
        let ports = node.frontends.iter().flat_map(|(name, frontend)| {
            frontend
                .status()
                .ports
                .into_values()
                .map(move |address| format!("{name} {address}"))
        });
        tracing::info!(
            version = env!("CARGO_PKG_VERSION"),
            region = spec.conf.node.region,
            clients = ports.collect::<Vec<_>>().join(", "),
            admin_socket = admin.socket().and_then(|path| path.to_str()),
            admin = admin.address().map(tracing::field::display),
            "node started"
        );
        Ok(Self {
            components: node,
            groups: vec![
                ("engine", engine_tasks),
                ("mirror", mirror_tasks),
                ("node", root.clone()),
            ],
            admin,
            drain: spec.conf.node.drain_timeout,
        })
    }

    /// Returns why `/readyz` fails, if it does.
    pub fn not_ready(&self) -> Option<String> {
        self.components.not_ready()
    }

    /// Returns the node's status.
    pub fn status(&self) -> NodeStatus {
        self.components.status()
    }

    /// Returns the TCP address of the admin port.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin.address()
    }

    /// See [`Site::try_turn_to_stop`](meridian_site::Site::try_turn_to_stop). A node without a hub always gets it.
    pub async fn try_turn_to_stop(&self, purpose: StopPurpose) -> bool {
        match self.components.upstream.site() {
            Some(site) => site.try_turn_to_stop(purpose).await,
            None => true,
        }
    }

    /// Waits until a restart costs the site no majority, unless the node does not serve anyway.
    ///
    /// The hubs have already agreed to the restart, but another machine may have received a signal since.
    pub async fn wait_for_turn_to_restart(&self) {
        let is_serving = || self.components.not_serving().is_none();
        let mut has_waited = false;
        while !self.try_turn_to_stop(StopPurpose::Restart).await && is_serving() {
            if !std::mem::replace(&mut has_waited, true) {
                tracing::warn!("the restart waits until the site's other machines have a majority");
            }
        }
    }

    /// Overrides `site.size` for a [stop](Self::stop) that follows at once.
    pub fn set_site_size(&self, size: u64) {
        *self.components.site_size.lock() = Some(size);
    }

    /// Reports not ready, hands the node's roles over, drains the frontends, and stops the other components in order.
    /// Returns whether all tasks ended.
    pub async fn stop(self, reason: StopReason) -> bool {
        let Self {
            components,
            groups,
            admin,
            drain,
        } = self;
        if reason == StopReason::Restart {
            shutdown::withdraw(&components).await;
        }
        components.is_stopping.store(true, Ordering::Relaxed);
        if let Some(links) = &components.upstream.links {
            links.host().note_stopping();
        }
        let mut is_clean = shutdown::hand_over_and_drain(&components, reason, drain).await;
        for (name, tasks) in groups {
            is_clean &= all_ended(name, &tasks.stop(COMPONENT_STOP_TIMEOUT).await);
        }
        if tokio::task::spawn_blocking(|| admin.stop()).await.is_err() {
            tracing::error!("the admin port did not stop");
        }
        tracing::info!("stopped");
        is_clean
    }
}

/// The action behind `meridian recover`. Its query is an [`Order`](meridian_installation::Order), and each line of its
/// output is an [`OrderProgress`](meridian_installation::OrderProgress).
pub const RECOVER_PATH: &str = "/recover";

/// Starts the admin port with its actions, and the tasks that refresh the status.
fn start_admin(
    spec: &NodeSpec,
    ports: server::Ports,
    node: &Arc<Components>,
    metrics: Metrics,
    tasks: &TaskGroup,
) -> Result<AdminServer> {
    let access = listener::admin_access(spec)?;
    let mut actions = Vec::from_iter(
        node.mirror
            .as_ref()
            .map(|mirror| ("/mirror/verify", mirror.verify.clone())),
    );
    if let Some(site) = node.upstream.site() {
        actions.extend(moves::actions(site, node.driver.clone(), tasks));
        tasks.spawn_until_stopped(
            "local-reads",
            local_reads::maintain(site.clone(), node.local_reads.subscribe()),
        );
    }
    if let Some(driver) = node.driver.clone() {
        actions.push((RECOVER_PATH, moves::recover(driver, tasks)));
    }
    actions.push((logins::PATH, logins::action(node.catalog.as_ref(), tasks)));
    let keys = keys::action(spec, node, tasks)?;
    // Start this after all certificates are loaded, so that its first expiry check covers them all.
    metrics.start_upkeep(tasks);
    let admin = server::serve(ports, access, node.routes(metrics, actions, keys))
        .context("cannot start the admin port")?;
    *node.stored.lock() = NodeStatus {
        admin: admin.address(),
        admin_tls: spec.conf.admin.tls.is_some(),
        ..NodeStatus::default()
    };
    let journal_file = spec
        .layout
        .site()
        .map(|site| site.state_dir.join("moves.json"));
    tasks.spawn_until_stopped("history", history::record(node.clone(), journal_file));
    let checked = node.clone();
    tasks.spawn_until_stopped(
        "host-checks",
        host::monitor(Arc::new(spec.clone()), move |report| {
            checked.stored.lock().host = report
        }),
    );
    Ok(admin)
}

//! Builds a node's status document, collects those of all nodes, and provides both to the admin port.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, OptionFuture, join_all},
};
use meridian_admin::{
    Journal, ListedMachine, MachineRole, NodeStatus, Observation, Role, Rollout,
    history::History,
    overview,
    server::{Action, Documents, KeysAction, Routes},
};
use meridian_advice::Advice;
use meridian_engine::Engine;
use meridian_frontend::Frontend;
use meridian_installation::{Driver, Health, Record, RolloutProgress};
use meridian_link::NodeName;
use meridian_problems::{LoginKind, Problem};
use meridian_relay::{LinkRole, LinkStatus, NodeDocument};
use meridian_runtime::{Stall, TaskGroup, limits::Limiter, telemetry::Metrics, unix_ms, unix_secs};
use meridian_site::{RecordStatus, SiteStatus, Takeover};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::timeout};

use crate::{Upstream, metrics::Publisher, mirror::RunningMirror, protocols::key_names};

/// All viewers share one collection for this long.
const CACHE_TIME: Duration = Duration::from_secs(1);

const WITNESS_TIMEOUT: Duration = Duration::from_millis(1500);

const FIRST_LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Nodes send their status to each other. The metrics have all quotas.
const QUOTAS_MAX: usize = 32;

/// The running components of a node. Reading them does not block, and works after they have stopped.
pub(crate) struct Components {
    pub(crate) name: NodeName,
    pub(crate) engine: Arc<Engine>,
    pub(crate) limiter: Arc<Limiter>,
    pub(crate) upstream: Upstream,
    pub(crate) frontends: Vec<(&'static str, Arc<dyn Frontend>)>,
    pub(crate) catalog: Option<meridian_catalog::CatalogHandle>,
    pub(crate) mirror: Option<RunningMirror>,
    pub(crate) archiver: Option<Arc<meridian_archive::Archiver>>,
    pub(crate) driver: Option<Arc<Driver>>,
    /// The maximum staleness at which the node is ready.
    pub(crate) ready_staleness: Duration,
    pub(crate) local_reads: tokio::sync::watch::Sender<Option<meridian_conf::LocalReads>>,
    /// The setting `site.size`.
    pub(crate) site_size: Mutex<Option<u64>>,
    pub(crate) started: Instant,
    pub(crate) is_stopping: AtomicBool,
    /// Whether `/available` has ever been requested.
    pub(crate) is_probed: AtomicBool,
    /// Whether it fails because the node is about to restart.
    pub(crate) is_withdrawn: AtomicBool,
    /// The fields of the status that are constant, or that background tasks refresh.
    pub(crate) stored: Mutex<NodeStatus>,
    pub(crate) past: Mutex<(Journal, History)>,
    /// The root of the node's tasks.
    pub(crate) tasks: TaskGroup,
}

impl Components {
    fn stall(&self) -> Option<Stall> {
        self.tasks.stall().or_else(|| self.driver.as_ref()?.stall())
    }

    /// Returns why the next machine must not be stopped yet.
    pub(crate) fn not_ready(&self) -> Option<String> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return self.not_serving();
        }
        if let Some(catalog) = &self.catalog
            && let Err(error) = catalog.store.catalog.check_format()
        {
            return Some(error.to_string());
        }
        match (&self.driver, self.health()) {
            (Some(driver), health) => driver.not_ready(health),
            (None, Health::Broken(reason)) => Some(reason),
            (None, _) => self.not_serving(),
        }
    }

    fn not_available(&self) -> Option<String> {
        self.is_probed.store(true, Ordering::Relaxed);
        if self.is_withdrawn.load(Ordering::Relaxed) {
            return Some("restarting with new settings".to_owned());
        }
        match &self.driver {
            Some(driver) if !self.is_stopping.load(Ordering::Relaxed) => {
                driver.not_available(self.health())
            }
            Some(_) | None => self.not_ready(),
        }
    }

    /// How the node is doing, apart from its etcd members.
    pub(crate) fn health(&self) -> Health {
        // Later, a node goes on with the last password that etcd has accepted.
        if self.started.elapsed() < FIRST_LOGIN_TIMEOUT
            && let Some(problem) = crate::config::rejected_logins()
                .into_iter()
                .find(|problem| {
                    !matches!(
                        problem,
                        Problem::LoginRejected {
                            login: LoginKind::Frontend,
                            ..
                        }
                    )
                })
        {
            return Health::Broken(problem.to_string());
        }
        if let Some(reason) = self.not_serving() {
            return Health::Down(reason);
        }
        let Some(site) = self.upstream.site() else {
            return Health::Good;
        };
        if site.is_home() && !site.has_required_standby() {
            return Health::Down("writes wait for a standby".to_owned());
        }
        let status = site.status();
        if status.is_moving() {
            Health::Degraded("the home is moving".to_owned())
        } else if status.home.as_ref() == Some(&status.region) || site.config().sites.len() < 2 {
            Health::Good
        } else {
            self.standby_problem(&status).map_or(Health::Good, |why| {
                Health::Degraded(format!("its site cannot stand in for the home: {why}"))
            })
        }
    }

    fn standby_problem(&self, status: &SiteStatus) -> Option<String> {
        let Some(takeover) = &status.takeover else {
            return Some("it has no elected hub".to_owned());
        };
        let failover = &status.failover;
        let is_recent = |seconds| seconds <= self.ready_staleness.as_secs_f64();
        if let Some(why) = takeover.obstacle.as_ref().or(takeover.stopped.as_ref()) {
            Some(why.clone())
        } else if !takeover.loss_seconds.is_some_and(is_recent) {
            Some("it is catching up".to_owned())
        } else {
            let is_unprotected = failover.arbiter_reachable && failover.in_sync.is_none();
            is_unprotected.then(|| "the arbiter has not recorded it as in sync yet".to_owned())
        }
    }

    /// Returns why the node should receive no traffic.
    pub(crate) fn not_serving(&self) -> Option<String> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Some("stopping".to_owned());
        }
        if let Some(stall) = self.stall() {
            return Some(stall.to_string());
        }
        if self.upstream.status().is_some_and(|link| link.is_duplicate) {
            return Some("the hub refuses this node, because another running node has the same name. Stop the clone".to_owned());
        }
        // Without clients, readiness depends only on the standby.
        if let Some(mirror) = self.mirror.as_ref()
            && self.frontends.is_empty()
        {
            return mirror.not_ready();
        }
        let why = self.engine.not_ready(self.ready_staleness)?;
        Some(match self.upstream.status() {
            Some(link) if link.role != LinkRole::Hub && link.hub.is_none() => {
                let fix = format!(
                    "check that they run, and the network path to them. If all have new addresses, repeat `{}` with a new token",
                    Advice::Join
                );
                format!("{why}; no hub is reachable: {fix}")
            }
            Some(_) | None => why,
        })
    }

    pub(crate) fn status(&self) -> NodeStatus {
        let engine = self.engine.status();
        let site = self.upstream.site().map(|site| site.status());
        let not_ready = self.not_ready();
        let (mirror, takeover) = match (&self.mirror, &site) {
            (Some(own), _) => {
                let status = own.mirror.status();
                let takeover = Takeover::of_mirror(&status, own.mirror.tracker().incomplete_for());
                (Some(status), takeover)
            }
            (None, Some(site)) => (site.mirror.clone(), site.takeover.clone()),
            (None, None) => (None, None),
        };
        let frontends = self
            .frontends
            .iter()
            .map(|(name, frontend)| (name.to_lowercase(), frontend.status()));
        let stored = self.stored.lock().clone();
        let mut status = NodeStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: match (self.frontends.is_empty(), &self.mirror) {
                (false, _) => Role::Gateway,
                (true, Some(_)) => Role::Mirror,
                (true, None) => Role::Hub,
            },
            uptime_seconds: self.started.elapsed().as_secs(),
            ready: not_ready.is_none(),
            not_ready,
            not_serving: self.not_serving(),
            link: self.upstream.status().map(|link| LinkStatus {
                lag_ms: engine.staleness_ms,
                ..link
            }),
            engine,
            frontends: frontends.collect(),
            site,
            mirror,
            takeover,
            archive: self.archiver.as_ref().map(|archiver| archiver.status()),
            quotas: self
                .engine
                .quotas()
                .status()
                .into_iter()
                .take(QUOTAS_MAX)
                .collect::<Vec<_>>(),
            rejected_logins: crate::config::rejected_logins(),
            repairs: self
                .driver
                .iter()
                .flat_map(|driver| driver.problems())
                .collect(),
            unacknowledged: self
                .driver
                .iter()
                .flat_map(|driver| driver.unacknowledged())
                .map(|path| path.display().to_string())
                .collect(),
            contacts: self
                .driver
                .iter()
                .flat_map(|driver| driver.contacts())
                .collect(),
            unready_witnesses: self
                .driver
                .iter()
                .flat_map(|driver| driver.unready_witnesses())
                .collect(),
            slow_witnesses: self
                .driver
                .iter()
                .flat_map(|driver| driver.slow_witnesses())
                .collect(),
            witness_versions: self
                .driver
                .iter()
                .flat_map(|driver| driver.witness_versions())
                .collect(),
            is_recovering: self
                .driver
                .as_ref()
                .is_some_and(|driver| driver.is_recovering()),
            rollout: self.driver.as_deref().and_then(rollout),
            rejected_topology_records: self.engine.trust().rejected(),
            ..stored
        };
        status.connections = status
            .frontends
            .values()
            .map(|frontend| frontend.connections)
            .sum();
        if let Some(driver) = &self.driver {
            add_disk_speed(&mut status, driver);
        }
        status.host.time_ms = unix_ms();
        status.list_problems();
        status
    }

    /// The status for other nodes, which includes the node's past.
    pub(crate) fn peer_document(&self) -> String {
        let mut status = self.status();
        let (journal, history) = &*self.past.lock();
        (status.journal, status.history) =
            (Some(journal.clone()), Some(history.downsample(unix_secs())));
        serde_json::to_string(&status).expect("all map keys are strings or numbers")
    }

    /// Gets the status of all nodes through the home's hub. Also queries each site's hubs directly.
    async fn observe(&self, observation: &mut Observation) {
        let links = self.upstream.links.as_ref();
        let started = unix_ms();
        let addresses = self
            .upstream
            .topology()
            .into_iter()
            .flat_map(|record| record.sites.into_values().flatten());
        let direct = addresses.map(|address| async move {
            Some((links?.node().hub_status(&address).await?, address))
        });
        let relayed = async { Some(links?.status_all().await) };
        let machines = OptionFuture::from(self.driver.as_deref().map(probed_machines));
        let (direct, relayed, machines) = tokio::join!(join_all(direct), relayed, machines);
        let (hubs, addresses): (Vec<NodeDocument>, Vec<String>) =
            direct.into_iter().flatten().unzip();
        let names: Vec<_> = hubs.iter().map(|hub| hub.node.to_string()).collect();
        let own = NodeDocument {
            node: self.name.clone(),
            is_hub: self.upstream.site().is_some(),
            document: Ok(self.peer_document()),
        };
        observation.restart(unix_secs());
        observation.observer = self.name.to_string();
        observation.topology = self.upstream.topology().as_ref().map(RecordStatus::from);
        observation.incomplete = relayed
            .as_ref()
            .and_then(|relayed| relayed.as_ref().err().cloned());
        let documents = [own]
            .into_iter()
            .chain(hubs)
            .chain(relayed.into_iter().flatten().flatten());
        observation.add(documents.collect(), started..=unix_ms());
        if let Some(machines) = machines {
            observation.set_machines(machines);
        }
        for (name, address) in names.into_iter().zip(addresses) {
            let hub = observation.nodes.iter_mut().find(|node| node.name == name);
            hub.into_iter()
                .for_each(|hub| hub.address = Some(address.clone()));
        }
    }

    pub(crate) fn routes(
        self: &Arc<Self>,
        metrics: Metrics,
        actions: Vec<(&'static str, Action)>,
        keys: KeysAction,
    ) -> Routes {
        let [live, ready, serving, available, scraped, own, observer] =
            std::array::from_fn(|_| self.clone());
        let publisher = Publisher::default();
        let runtime = Handle::current();
        let last = Arc::new(tokio::sync::Mutex::new((
            Observation::default(),
            None::<(Instant, Documents)>,
        )));
        let collect = move || {
            let last = last.clone();
            let observer = observer.clone();
            let runtime = runtime.clone();
            async move {
                let mut last = last.lock_owned().await;
                if let Some((_, documents)) = last
                    .1
                    .as_ref()
                    .filter(|(time, _)| time.elapsed() < CACHE_TIME)
                {
                    return Some(documents.clone());
                }
                // The links belong to the main runtime, not to the admin thread's. The task fills the cache even
                // if the request is cancelled, so cancelling cannot cause extra queries.
                let task = runtime.spawn(async move {
                    observer.observe(&mut last.0).await;
                    let documents = Documents {
                        all: serde_json::to_vec(&last.0).ok()?.into(),
                        overview: serde_json::to_vec(&overview::assess(&last.0)).ok()?.into(),
                    };
                    Some(last.1.insert((Instant::now(), documents)).1.clone())
                });
                task.await.ok()?
            }
            .boxed()
        };
        let is_served = |name: &str| {
            self.frontends
                .iter()
                .any(|(title, _)| title.eq_ignore_ascii_case(name))
        };
        Routes {
            key_names: key_names().filter(|(name, _)| is_served(name)).collect(),
            stall: Box::new(move || live.stall()),
            not_ready: Box::new(move || ready.not_ready()),
            not_serving: Box::new(move || serving.not_serving()),
            not_available: Box::new(move || available.not_available()),
            metrics: Box::new(metrics.with_collector(move || {
                publisher.publish(&scraped.status());
                scraped.limiter.publish_metrics();
            })),
            etcd_metrics: etcd_metrics(self.driver.clone()),
            status: Box::new(move || own.status()),
            collect: Box::new(collect),
            actions,
            keys,
            runtime: Handle::current(),
        }
    }
}

/// Returns the function for [`Routes::etcd_metrics`].
pub(crate) fn etcd_metrics(
    driver: Option<Arc<Driver>>,
) -> Box<dyn Fn() -> BoxFuture<'static, String> + Send + Sync> {
    Box::new(move || match driver.clone() {
        Some(driver) => async move { driver.etcd_metrics().await }.boxed(),
        None => async { String::new() }.boxed(),
    })
}

pub(crate) fn add_disk_speed(status: &mut NodeStatus, driver: &Driver) {
    let speed = driver.disk_speed();
    status.disk_sync_seconds = speed.map(|speed| speed.sync_time.as_secs_f64());
    status.has_slow_disk = speed.is_some_and(|speed| speed.is_slow);
}

fn rollout(driver: &Driver) -> Option<Rollout> {
    let mut rollout = Rollout::default();
    let mut is_waiting = false;
    for (name, progress) in driver.rollout() {
        rollout.machines += 1;
        match progress {
            RolloutProgress::Applied => rollout.applied += 1,
            RolloutProgress::Restarting => rollout.restarting.push(name),
            RolloutProgress::Waiting(_) => is_waiting = true,
            RolloutProgress::Unreachable
            | RolloutProgress::Checking
            | RolloutProgress::Failed(_) => {}
        }
    }
    if is_waiting || !rollout.restarting.is_empty() {
        Some(rollout)
    } else {
        None
    }
}

/// Lists the machines, and tests the ports of the witnesses, which send no status.
async fn probed_machines(driver: &Driver) -> Vec<ListedMachine> {
    let record = driver.record();
    let mut machines = listed_machines(&record);
    let mut probes = Vec::new();
    for (listed, machine) in machines.iter_mut().zip(&record.machines) {
        if machine.role == meridian_installation::Role::Witness
            && let Ok(router) = driver.directory().router()
        {
            probes.push(async move {
                let reached = timeout(WITNESS_TIMEOUT, router.reaches(&machine.id())).await;
                listed.is_reachable = Some(reached == Ok(true));
            });
        }
    }
    join_all(probes).await;
    machines
}

/// Returns the machines of an installation, for an [`Observation`].
pub fn listed_machines(record: &Record) -> Vec<ListedMachine> {
    let machines = record.machines.iter().map(|machine| ListedMachine {
        name: machine.id().to_string(),
        region: machine.region.clone(),
        role: match machine.role {
            meridian_installation::Role::Site => MachineRole::Site,
            meridian_installation::Role::Witness => MachineRole::Witness,
            meridian_installation::Role::Gateway => MachineRole::Gateway,
        },
        host: machine.host.to_string(),
        in_arbiter: machine.state.in_arbiter,
        has_started: machine.state.has_started,
        is_transient: machine.state.is_transient,
        is_reachable: None,
    });
    machines.collect()
}

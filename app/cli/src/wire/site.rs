//! Connects a site's hub, node and driver.
//!
//! A site's hub process contains both a [`Hub`] and a [`Node`], the client side of a link. The `Hub` serves
//! other nodes while the site is the home. Otherwise the `Node` follows another site's hub. The
//! driver (`meridian_mirror::site`) switches between the two, runs the mirror and performs moves. It runs only
//! on the site's elected hub.

mod log;
pub(super) mod siblings;
mod supervisor;

use std::{
    collections::BTreeSet,
    fs::{File, TryLockError},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_conf::{Conf, Move};
use meridian_delegate::{Hub, HubConfig, LinkStatus, Node, NodeConfig, SiteService, WritePause};
use meridian_home::release::{Durability, ReleasePolicy};
use meridian_home::{
    DirectWrite, Home, HomeStatus, Tenure,
    cluster::{Cluster, Credentials},
    durability::{LeaseChange, UngatedHome},
    remote::RemoteHome,
};
use meridian_keyspace::Revision;
use meridian_mirror::{
    Source,
    site::{
        FailoverConfig, SiteConfig, SiteHandle, SiteHealth, SiteHub, StateDir,
        WritePause as SitePause,
    },
};
use meridian_revlog::{
    Position,
    topology::{Role, Topology, Trust},
};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::{sync::watch, time::timeout};

use self::{
    log::{HomeLocation, SiteLog},
    siblings::Siblings,
    supervisor::Supervisor,
};
use super::{
    COMPONENT_STOP_TIMEOUT, hub_role, standby,
    upstream::{Links, Side, Upstream},
};

/// The hub and the node of a site.
pub(crate) struct Site {
    pub(super) region: String,
    hub: Arc<Hub>,
    node: Arc<Node>,
    /// The site's own etcd cluster.
    cluster: Arc<dyn Home>,
    home_login: Option<Credentials>,
    location: watch::Sender<HomeLocation>,
    newest_record: watch::Sender<Option<Topology>>,
    responding_regions: watch::Sender<BTreeSet<String>>,
    pub(super) siblings: Arc<Siblings>,
    /// Present while this hub is elected.
    driver: Mutex<Option<SiteHandle>>,
    tenure: Tenure,
    elected_until: Mutex<Option<Instant>>,
    election_problem: Mutex<Option<String>>,
    /// The tasks of the election and the driver. Stopping them makes the hub resign.
    election_tasks: TaskGroup,
}

impl Site {
    /// Starts the hub, the node and the election.
    pub(super) async fn open(
        conf: &Conf,
        config: HubConfig,
        home: Arc<RemoteHome>,
        home_login: Option<Credentials>,
        moving: &Move,
        tasks: &TaskGroup,
    ) -> Result<Arc<Self>> {
        let region = config.me.region.clone();
        let hubs = other_sites_hubs(moving, &region);
        let node_config = NodeConfig {
            me: config.me.clone(),
            hubs: hubs.clone(),
            listen: moving.listen,
            advertise: moving.advertise.as_ref().map(ToString::to_string),
            link: config.link.clone(),
            window_bytes: config.window_bytes,
        };
        let cluster = Cluster::new(home.clone(), home_login.clone());
        let record = timeout(siblings::PROBE_TIMEOUT, hub_role::read_record(&cluster)).await;
        let record = record.ok().and_then(Result::ok).flatten();
        let tenure = Tenure::default();
        let home = tenure.guard_for_clients(home);
        let hub =
            Arc::new(Hub::start(config, home.clone(), home, tasks).context("cannot open [hub]")?);
        hub.set_elected(false);
        hub.set_role(&Role::Unknown);
        let standbys = moving.sites.keys().filter(|site| **site != region);
        hub.set_standbys(standbys.cloned().collect(), durability(moving));
        let record = record.and_then(|stored| hub.trust().read_key(&stored));
        let config = site_config(conf, moving, hub.trust().clone());
        let saved = StateDir::new(&config)
            .record()
            .await
            .context("cannot start [move]")?;
        let state_dir = lock_state_dir(moving)?;
        // Send the saved record to other sites even while the local etcd is down. If a former home restarts,
        // it receives the newer epoch in this record and does not resume as the home.
        saved.iter().for_each(|record| hub.observe_topology(record));
        let recorded = record
            .or(saved)
            .and_then(|mut record| record.sites.remove(&region));
        let siblings =
            Siblings::start(hub.clone(), &config, recorded.unwrap_or_default(), tasks).await?;
        let node = Node::start_with(node_config, hub.trust().clone(), tasks)
            .context("cannot open [move]")?;
        node.set_hub_elected(false);
        hub.set_uplink(&node);
        tracing::info!(listen = %hub.local_addr(), other_sites = hubs.join(","), "site started");
        let site = Arc::new(Self {
            region,
            hub,
            node: Arc::new(node),
            cluster: Arc::clone(cluster.home()),
            home_login,
            location: watch::Sender::new(HomeLocation::Unknown),
            newest_record: watch::Sender::new(None),
            responding_regions: watch::Sender::default(),
            siblings,
            driver: Mutex::default(),
            tenure,
            elected_until: Mutex::default(),
            election_problem: Mutex::default(),
            election_tasks: tasks.child("election"),
        });
        let (sharing, stop) = (Arc::clone(&site), tasks.token());
        tasks.spawn_permanent("records", async move {
            // Keeps other hubs out of the state directory until this one stops.
            let _lock = state_dir;
            stop.run_until_cancelled(sharing.share_records()).await;
        });
        let home = conf.roles.home().context("a site requires [home]")?;
        let own = standby::connect_cluster(home, tasks).context("cannot use [home]")?;
        let arbiter = match &moving.arbiter {
            Some(arbiter) => {
                standby::connect_cluster(arbiter, tasks)
                    .context("cannot use [move.arbiter]")?
                    .members
            }
            None => Vec::new(),
        };
        site.node.set_site_mirror(site.clone());
        let supervisor = Supervisor::new(site.clone(), config, &own, arbiter);
        site.election_tasks
            .spawn_permanent("supervisor", supervisor.run());
        Ok(site)
    }

    /// The driver, which runs the mirror and performs moves. `None` unless this hub is elected.
    pub(super) fn driver(&self) -> Option<SiteHandle> {
        self.driver.lock().clone()
    }

    /// Why this hub cannot take part in the election, if it cannot.
    pub(super) fn election_problem(&self) -> Option<String> {
        self.election_problem.lock().clone()
    }

    fn set_elected(&self, is_elected: bool) {
        self.node.set_hub_leading(false);
        self.hub.set_elected(is_elected);
        self.node.set_hub_elected(is_elected);
        self.set_role(&Role::Unknown);
    }

    fn set_location(&self, location: HomeLocation) {
        self.location
            .send_if_modified(|current| std::mem::replace(current, location) != location);
    }

    pub(super) fn upstream(self: &Arc<Self>) -> Upstream {
        let log = SiteLog::new(self.hub.log(), self.node.log(), self.location.subscribe());
        Upstream {
            home: self.hub.home(),
            log: Arc::new(log),
            links: Some(self.clone()),
        }
    }

    fn leads(&self) -> bool {
        *self.location.borrow() == HomeLocation::Here
    }

    /// Passes topology records between the hub and the node.
    async fn share_records(&self) {
        let (mut hub, mut node) = (self.hub.topologies(), self.node.topologies());
        let mut confirmed = self.node.confirmed_regions();
        loop {
            // The regions are read first and published last, so that a region's topology record is
            // known before the region counts as responding.
            let regions = confirmed.borrow_and_update().clone();
            let records =
                [&mut hub, &mut node].map(|receiver| receiver.borrow_and_update().clone());
            for record in records.iter().flatten() {
                self.broadcast(record);
            }
            self.responding_regions.send_if_modified(|current| {
                let is_changed = *current != regions;
                *current = regions;
                is_changed
            });
            tokio::select! {
                Ok(()) = confirmed.changed() => {}
                Ok(()) = hub.changed() => {}
                Ok(()) = node.changed() => {}
                else => return,
            }
        }
    }
}

impl Links for Site {
    fn hub(&self) -> Option<&Hub> {
        Some(&self.hub)
    }

    fn node(&self) -> Option<&Node> {
        Some(&self.node)
    }

    fn active(&self) -> Side<'_> {
        if self.leads() {
            Side::Hub(&self.hub)
        } else {
            Side::Node(&self.node)
        }
    }

    fn newest_topology(&self) -> watch::Receiver<Option<Topology>> {
        self.newest_record.subscribe()
    }

    /// Only passes the record on. At a site, the driver and the supervisor set the hub's role.
    fn on_log_topology(&self, record: &Topology, _: &str) {
        self.broadcast(record);
    }

    fn link_status(&self) -> LinkStatus {
        match self.leads() {
            true => self.hub.status(),
            false => LinkStatus {
                hub_role: self.hub.status().hub_role,
                ..self.node.status()
            },
        }
    }

    fn standby_members(&self) -> Option<HomeStatus> {
        (!self.leads()).then(|| self.cluster.describe())
    }

    fn resign(&self, limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // The election and the standbys' links continue meanwhile, because the writes in flight need both.
            let pause = self.hub.pause_writes();
            pause.drained(Instant::now() + limit).await;
            self.election_tasks
                .clone()
                .stop(COMPONENT_STOP_TIMEOUT)
                .await;
        })
    }
}

fn lock_state_dir(moving: &Move) -> Result<File> {
    let name = format!("{} (move.state_dir)", moving.state_dir.display());
    let dir = File::open(&moving.state_dir).with_context(|| format!("cannot open {name}"))?;
    // Some file systems do not support locks.
    let is_in_use = matches!(dir.try_lock(), Err(TryLockError::WouldBlock));
    ensure!(
        !is_in_use,
        "another hub uses {name}. Give each hub its own directory"
    );
    Ok(dir)
}

/// The configuration of the site's driver.
pub(crate) fn site_config(conf: &Conf, moving: &Move, trust: Trust) -> SiteConfig {
    SiteConfig {
        name: conf.node.name.clone(),
        region: conf.node.region.clone(),
        first_home: moving.first.clone(),
        sites: hubs_by_region(moving),
        state_dir: moving.state_dir.clone(),
        max_pause: moving.max_pause,
        peer_wait: moving.peer_wait,
        lease_hold: moving.lease_hold,
        lockout: moving.lockout,
        failover: FailoverConfig {
            home_lease: moving.arbiter.is_some().then_some(moving.home_lease),
            durability: durability(moving),
            continue_without_standby: moving.continues_without_standby(),
            standby_timeout: moving.standby_timeout,
        },
        trust,
    }
}

fn durability(moving: &Move) -> Durability {
    match moving.durability {
        meridian_conf::Durability::Home => Durability::Home,
        meridian_conf::Durability::Standby => Durability::Standby,
    }
}

/// The file with the result of the site's last drill.
pub(crate) fn drill_record(moving: &Move) -> PathBuf {
    moving.state_dir.join("drill.json")
}

/// The hubs of all sites but this region's.
pub(super) fn other_sites_hubs(moving: &Move, region: &str) -> Vec<String> {
    let elsewhere = moving.sites.iter().filter(|(name, _)| *name != region);
    let hubs = elsewhere.flat_map(|(_, hubs)| hubs);
    hubs.map(ToString::to_string).collect()
}

fn hubs_by_region(moving: &Move) -> std::collections::BTreeMap<String, Vec<String>> {
    let each = moving.sites.iter();
    each.map(|(region, hubs)| {
        let hubs = hubs.iter().map(ToString::to_string).collect();
        (region.clone(), hubs)
    })
    .collect()
}

/// The part of another site's status document that a switchover needs.
#[derive(Deserialize)]
struct SiteReport {
    fitness: Option<SiteHealth>,
}

#[async_trait]
impl SiteHub for Site {
    fn is_elected(&self) -> bool {
        self.elected_until
            .lock()
            .is_some_and(|until| Instant::now() < until)
    }

    fn set_role(&self, role: &Role) {
        let location = match role {
            Role::Leading(_) | Role::Paused(_) => HomeLocation::Here,
            Role::Standby(_) => HomeLocation::Elsewhere,
            Role::Unknown => HomeLocation::Unknown,
        };
        // After `set_hub_leading(true)`, the node fails calls instead of waiting for a link. Clear that flag
        // first, because the hub may forward calls through the node as soon as its role changes.
        self.node.set_hub_leading(false);
        self.hub.set_role(role);
        self.node.set_hub_leading(matches!(role, Role::Leading(_)));
        self.set_location(location);
    }

    fn broadcast(&self, record: &Topology) {
        self.hub.observe_topology(record);
        self.node.observe_topology(record);
        self.newest_record.send_if_modified(|newest| {
            let is_newer = newest
                .as_ref()
                .is_none_or(|current| record.supersedes(current));
            if is_newer {
                *newest = Some(record.clone());
            }
            is_newer
        });
    }

    fn advertise(&self, record: &Topology) {
        self.hub.confirm_topology(record);
    }

    fn newest_record(&self) -> watch::Receiver<Option<Topology>> {
        self.newest_record.subscribe()
    }

    fn responded_sites(&self) -> watch::Receiver<BTreeSet<String>> {
        self.responding_regions.subscribe()
    }

    fn announce_pause(&self, pause: Duration) {
        self.hub.expect_pause(pause);
    }

    fn pause_writes(&self) -> Box<dyn SitePause> {
        Box::new(HubWritePause(self.hub.pause_writes()))
    }

    fn standby_position(&self, region: &str) -> watch::Receiver<Option<Revision>> {
        self.hub.site_mirror_position(region)
    }

    async fn site_health(&self, region: &str) -> Option<SiteHealth> {
        let all = self.hub.status_all().await;
        let hubs = all
            .into_iter()
            .filter(|one| one.node.region == region && self.hub.has_hub_right(&one.node));
        let mut reports = hubs.filter_map(|one| {
            let document: SiteReport = serde_json::from_str(&one.document.ok()?).ok()?;
            document.fitness
        });
        reports.next()
    }

    async fn direct_writes(&self) -> Vec<DirectWrite> {
        self.hub.direct_writes().await
    }

    fn source(&self) -> Source {
        Source {
            log: self.node.unreleased_log(),
            home: Cluster::new(
                Arc::new(UngatedHome(self.node.home())),
                self.home_login.clone(),
            ),
            trust: self.hub.trust().clone(),
        }
    }

    fn set_release_policy(&self, policy: ReleasePolicy) {
        self.hub.set_release_policy(policy);
    }

    async fn heartbeat(&self, region: &str, request: Bytes) -> Option<Bytes> {
        self.hub.heartbeat(region, request).await
    }

    fn report_position(&self) {
        self.node.mirror_advanced();
    }
}

#[async_trait]
impl SiteService for Site {
    fn position(&self) -> Option<Position> {
        Some(self.driver()?.stored_position())
    }

    fn answer_heartbeat(&self, region: &str, request: &[u8]) -> Option<Bytes> {
        self.driver()?.answer_heartbeat(region, request)
    }

    async fn store_lease(&self, change: LeaseChange, at: Position) -> bool {
        let Some(driver) = self.driver() else {
            return false;
        };
        driver.store_lease(change, at).await
    }
}

struct HubWritePause(WritePause);

#[async_trait]
impl SitePause for HubWritePause {
    async fn drained(&self, deadline: Instant) -> bool {
        self.0.drained(deadline).await
    }

    fn in_flight(&self) -> usize {
        self.0.in_flight()
    }

    fn waiting(&self) -> usize {
        self.0.waiting()
    }
}

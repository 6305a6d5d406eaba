//! Connects a site's hub, node and driver.
//!
//! The hub serves other nodes while the site is the home, and the node follows another site otherwise. The
//! driver in `meridian_mirror::site` decides which applies.

mod log;
mod sole_hub;

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use bytes::Bytes;
use meridian_conf::{Conf, Move, StandbyLoss};
use meridian_delegate::{Hub, HubConfig, LinkStatus, Node, NodeConfig, SiteService, WritePause};
use meridian_home::{
    DirectWrite, Home, HomeStatus,
    cluster::{Cluster, Credentials},
    durability::{LeaseChange, MirrorHome},
    remote::RemoteHome,
};
use meridian_keyspace::Revision;
use meridian_mirror::{
    Source, Standby,
    site::{FailoverConfig, Fitness, SiteConfig, SiteHandle, SiteHub, WritePause as SitePause},
};
use meridian_revlog::{Durability, Position, ReleasePolicy, topology::{Role, Topology, Trust}};
use meridian_runtime::TaskGroup;
use serde::Deserialize;
use tokio::{sync::watch, time::timeout};

use self::log::{HomeLocation, SiteLog};
use super::{
    hub_role, standby,
    upstream::{Links, Side, Upstream},
};

/// The hub and the node of a site.
pub(crate) struct Site {
    hub: Arc<Hub>,
    node: Arc<Node>,
    /// The site's own etcd cluster.
    cluster: Arc<dyn Home>,
    home_login: Option<Credentials>,
    location: watch::Sender<HomeLocation>,
    newest_record: watch::Sender<Option<Topology>>,
    responding_regions: watch::Sender<BTreeSet<String>>,
}

impl Site {
    /// Starts the hub and the node. They serve no requests until the driver sets a role.
    pub(super) async fn open(
        config: HubConfig,
        home: Arc<RemoteHome>,
        home_login: Option<Credentials>,
        moving: &Move,
        tasks: &TaskGroup,
    ) -> Result<Arc<Self>> {
        let region = config.me.region.clone();
        let hubs = hubs_elsewhere(moving, &region);
        let node_config = NodeConfig {
            me: config.me.clone(),
            hubs: hubs.clone(),
            listen: moving.listen,
            advertise: moving.advertise.as_ref().map(ToString::to_string),
            link: config.link.clone(),
            window_bytes: config.window_bytes,
        };
        let cluster = Cluster::new(home.clone(), home_login.clone());
        let record = timeout(sole_hub::PROBE_TIMEOUT, hub_role::read_record(&cluster)).await;
        let record = record.ok().and_then(Result::ok).flatten();
        let hub =
            Arc::new(Hub::start(config, home.clone(), home, tasks).context("cannot open [hub]")?);
        hub.set_role(&Role::Unknown);
        let standbys = moving.sites.keys().filter(|site| **site != region);
        hub.set_standbys(standbys.cloned().collect(), durability(moving));
        let record = record.and_then(|stored| hub.trust().read_key(&stored));
        let addresses = hubs_of(moving).remove(&region).unwrap_or_default();
        sole_hub::enforce(Arc::clone(&hub), region, addresses, record, tasks).await?;
        let node = Node::start_with(node_config, hub.trust().clone(), tasks)
            .context("cannot open [move]")?;
        hub.set_uplink(&node);
        tracing::info!(listen = %hub.local_addr(), other_sites = hubs.join(","), "site started");
        let site = Arc::new(Self {
            hub,
            node: Arc::new(node),
            cluster: Arc::clone(cluster.home()),
            home_login,
            location: watch::Sender::new(HomeLocation::Unknown),
            newest_record: watch::Sender::new(None),
            responding_regions: watch::Sender::default(),
        });
        let (sharing, stop) = (Arc::clone(&site), tasks.token());
        tasks.spawn_permanent("records", async move {
            stop.run_until_cancelled(sharing.share_records()).await;
        });
        Ok(site)
    }

    /// Starts the driver, which runs the mirror and performs moves.
    pub(super) fn start_driver(
        self: &Arc<Self>,
        conf: &Conf,
        tasks: &TaskGroup,
    ) -> Result<SiteHandle> {
        let (home, moving) = (conf.roles.home(), conf.roles.moving());
        let (Some(home), Some(moving)) = (home, moving) else {
            anyhow::bail!("a site requires [home] and [move]");
        };
        let config = site_config(conf, moving, self.hub.trust().clone());
        let own: Standby = standby::standby(home, tasks).context("cannot use [home]")?;
        let hub = Arc::clone(self) as Arc<dyn SiteHub>;
        let arbiter = match &moving.arbiter {
            Some(arbiter) => standby::standby(arbiter, tasks).context("cannot use [move.arbiter]")?.members,
            None => Vec::new(),
        };
        let driver = SiteHandle::start(config, hub, own, arbiter, tasks).context("cannot start [move]")?;
        self.node.set_site_mirror(Arc::new(StandbyService(driver.clone())));
        Ok(driver)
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
            // Read first and published last, so that a region's record is known before it counts as
            // responding.
            let regions = confirmed.borrow_and_update().clone();
            let records = [&mut hub, &mut node].map(|of| of.borrow_and_update().clone());
            for record in records.iter().flatten() {
                self.broadcast(record);
            }
            self.responding_regions.send_if_modified(|now| {
                let has_more = *now != regions;
                *now = regions;
                has_more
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

    /// Only the driver sets the hub's role.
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
}

/// The configuration of the site's driver.
pub(crate) fn site_config(conf: &Conf, moving: &Move, trust: Trust) -> SiteConfig {
    SiteConfig {
        name: conf.node.name.clone(),
        region: conf.node.region.clone(),
        first_home: moving.first.clone(),
        sites: hubs_of(moving),
        state_dir: moving.state_dir.clone(),
        max_pause: moving.max_pause,
        peer_wait: moving.peer_wait,
        lease_hold: moving.lease_hold,
        lockout: moving.lockout,
        failover: FailoverConfig {
            home_lease: moving.arbiter.is_some().then_some(moving.home_lease),
            durability: durability(moving),
            continue_without_standby: moving.on_standby_loss.map_or(moving.arbiter.is_some(), |choice| choice == StandbyLoss::Continue),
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
pub(super) fn hubs_elsewhere(moving: &Move, region: &str) -> Vec<String> {
    let elsewhere = moving.sites.iter().filter(|(name, _)| *name != region);
    let hubs = elsewhere.flat_map(|(_, hubs)| hubs);
    hubs.map(ToString::to_string).collect()
}

fn hubs_of(moving: &Move) -> std::collections::BTreeMap<String, Vec<String>> {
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
    fitness: Option<Fitness>,
}

#[async_trait]
impl SiteHub for Site {
    fn is_elected(&self) -> bool {
        true
    }

    fn set_role(&self, role: &Role) {
        let location = match role {
            Role::Leading(_) | Role::Paused(_) => HomeLocation::Here,
            Role::Standby(_) => HomeLocation::Elsewhere,
            Role::Unknown => HomeLocation::Unknown,
        };
        self.hub.set_role(role);
        self.location.send_if_modified(|now| {
            let changed = *now != location;
            *now = location;
            changed
        });
    }

    fn broadcast(&self, record: &Topology) {
        self.hub.observe_topology(record);
        self.node.observe_topology(record);
        self.newest_record.send_if_modified(|newest| {
            let is_newer = newest.as_ref().is_none_or(|now| record.supersedes(now));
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

    async fn fitness(&self, region: &str) -> Option<Fitness> {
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
            home: Cluster::new(Arc::new(MirrorHome(self.node.home())), self.home_login.clone()),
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

struct StandbyService(SiteHandle);

#[async_trait]
impl SiteService for StandbyService {
    fn position(&self) -> Option<Position> {
        Some(self.0.stored())
    }

    fn answer_heartbeat(&self, region: &str, request: &[u8]) -> Option<Bytes> {
        self.0.answer_heartbeat(region, request)
    }

    async fn store_lease(&self, change: LeaseChange, at: Position) -> bool {
        self.0.store_lease(change, at).await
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

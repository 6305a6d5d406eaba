//! A site: hub and node of one process, its cluster, and the driver that moves the home.
//!
//! Owns what makes one of the two of them: records that one hears the other is told, answers carry one
//! cluster id, the log comes from wherever the home is. Invariant: the hub stands as the driver has said
//! last. It decides nothing about moves.

mod feed;
mod moves;
mod sole_hub;

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use meridian_conf::{Cluster as ClusterConf, Conf, Hub as HubConf, Link, Move};
use meridian_delegate::{Held, Hub, HubConfig, LinkStatus, Node, NodeConfig, NodeName};
use meridian_home::{
    DirectWrite, Home,
    cluster::{Cluster, Credentials},
};
use meridian_keyspace::Revision;
use meridian_mirror::{
    Source, Standby,
    site::{Fitness, Holding, SiteConfig, SiteHandle, SiteHub},
};
use meridian_revlog::Feed;
use meridian_revlog::topology::{Posture, Topology, Trust};
use meridian_runtime::TaskGroup;
use serde::Deserialize;
use tokio::{sync::watch, time::timeout};

use super::{bytes_bound, follow, login, standby, way};
use feed::{Place, SiteFeed};
pub(crate) use moves::{Asked, MoveView, NO_HASHKV, describe_metrics};

/// The hub and the node of a site.
pub(crate) struct Site {
    pub(crate) hub: Arc<Hub>,
    pub(crate) node: Arc<Node>,
    /// The site's own etcd cluster.
    pub(super) cluster: Arc<dyn Home>,
    at_home: Option<Credentials>,
    place: watch::Sender<Place>,
    heard: watch::Sender<Option<Topology>>,
    answered: watch::Sender<BTreeSet<String>>,
}

/// What a site is made from.
pub(super) struct SitePlan<'a> {
    pub(super) me: NodeName,
    pub(super) home: (&'a ClusterConf, Arc<dyn Home>),
    pub(super) hub: &'a HubConf,
    pub(super) link: &'a Link,
    pub(super) moving: &'a Move,
}

impl Site {
    /// Opens hub and node; nobody is served before the driver says so.
    pub(super) async fn open(plan: SitePlan<'_>, tasks: &TaskGroup) -> Result<Arc<Self>> {
        let SitePlan {
            me,
            home: (conf, home),
            hub,
            link,
            moving,
        } = plan;
        let window_bytes = bytes_bound(link.window.bytes);
        let hub_config = HubConfig {
            me: me.clone(),
            listen: hub.listen,
            link: way::link_config(link),
            window_bytes,
        };
        let hubs = hubs_elsewhere(moving, &me.region);
        let region = me.region.clone();
        let node_config = NodeConfig {
            me,
            hubs: hubs.clone(),
            listen: moving.listen,
            advertise: moving.advertise.as_ref().map(ToString::to_string),
            link: way::link_config(link),
            window_bytes,
        };
        let cluster = Cluster::new(Arc::clone(&home), login::optional(conf.login.as_ref())?);
        let record = timeout(sole_hub::PROBE_TIMEOUT, follow::record_at(&cluster)).await;
        let record = record.ok().and_then(Result::ok).flatten();
        let hub = Arc::new(Hub::start(hub_config, home, tasks).context("open [hub]")?);
        hub.set_posture(&Posture::Unknown);
        let record = record.and_then(|stored| hub.trust().read_key(&stored));
        let addresses = hubs_of(moving).remove(&region).unwrap_or_default();
        sole_hub::enforce(Arc::clone(&hub), region, addresses, record, tasks).await?;
        let node =
            Node::start_with(node_config, hub.trust().clone(), tasks).context("open [move]")?;
        hub.set_uplink(&node);
        tracing::info!(listen = %hub.local_addr(), ?hubs, "a site of the home");
        let site = Arc::new(Self {
            hub,
            node: Arc::new(node),
            cluster: Arc::clone(cluster.home()),
            at_home: login::optional(conf.login.as_ref())?,
            place: watch::Sender::new(Place::Unknown),
            heard: watch::Sender::new(None),
            answered: watch::Sender::default(),
        });
        let (telling, stop) = (Arc::clone(&site), tasks.token());
        tasks.spawn_permanent("records", async move {
            stop.run_until_cancelled(telling.tell_each_other()).await;
        });
        Ok(site)
    }

    /// Begins to move the home, under `tasks`.
    pub(super) fn begin(self: &Arc<Self>, conf: &Conf, tasks: &TaskGroup) -> Result<SiteHandle> {
        let (home, moving) = (conf.roles.home(), conf.roles.moving());
        let (Some(home), Some(moving)) = (home, moving) else {
            anyhow::bail!("a site has [home] and [move]");
        };
        let config = site_config(conf, moving, self.hub.trust().clone());
        let own: Standby = standby::of_cluster(home, tasks).context("use [home]")?;
        let hub = Arc::clone(self) as Arc<dyn SiteHub>;
        let driver = SiteHandle::start(config, hub, own, tasks).context("begin [move]")?;
        let position = driver.clone();
        self.node
            .set_site_mirror(Arc::new(move || position.position()));
        Ok(driver)
    }

    /// The home, for calls: wherever it is.
    pub(super) fn home(&self) -> Arc<dyn Home> {
        self.hub.home()
    }

    /// The log, from wherever the home is.
    pub(super) fn feed(&self) -> Arc<dyn Feed> {
        let (own, elsewhere) = (self.hub.feed(), self.node.feed());
        Arc::new(SiteFeed::new(own, elsewhere, self.place.subscribe()))
    }

    /// Whether this site's own cluster is the home.
    pub(super) fn leads(&self) -> bool {
        *self.place.borrow() == Place::Here
    }

    /// How the links stand: those of the hub while it leads, else those of the node.
    pub(super) fn status(&self) -> LinkStatus {
        match self.leads() {
            true => self.hub.status(),
            false => LinkStatus {
                posture: self.hub.status().posture,
                ..self.node.status()
            },
        }
    }

    /// The newest record that hub or node has heard.
    pub(super) fn topologies(&self) -> watch::Receiver<Option<Topology>> {
        self.heard.subscribe()
    }

    /// What one of the two hears, the other is told.
    async fn tell_each_other(&self) {
        let (mut hub, mut node) = (self.hub.topologies(), self.node.topologies());
        let mut answered = self.node.answered();
        loop {
            // Read first, and told last: what they have said is heard before they count.
            let regions = answered.borrow_and_update().clone();
            let heard = [&mut hub, &mut node].map(|of| of.borrow_and_update().clone());
            for record in heard.iter().flatten() {
                self.hear(record);
            }
            self.answered.send_if_modified(|now| {
                let has_more = *now != regions;
                *now = regions;
                has_more
            });
            tokio::select! {
                Ok(()) = answered.changed() => {}
                Ok(()) = hub.changed() => {}
                Ok(()) = node.changed() => {}
                else => return,
            }
        }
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
        trust,
    }
}

/// Where the last drill of a site is kept.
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

/// What a site's node says in its status of the cluster beside it; the rest of that is for others.
#[derive(Deserialize)]
struct OfSite {
    fitness: Option<Fitness>,
}

#[async_trait]
impl SiteHub for Site {
    fn stand(&self, posture: &Posture) {
        let place = match posture {
            Posture::Leading(_) | Posture::Holding(_) => Place::Here,
            Posture::StandingBy(_) => Place::Elsewhere,
            Posture::Unknown => Place::Unknown,
        };
        self.hub.set_posture(posture);
        self.place.send_if_modified(|now| {
            let changed = *now != place;
            *now = place;
            changed
        });
    }

    fn hear(&self, record: &Topology) {
        self.hub.hear(record);
        self.node.hear(record);
        self.heard.send_if_modified(|newest| {
            let is_newer = newest.as_ref().is_none_or(|now| record.supersedes(now));
            if is_newer {
                *newest = Some(record.clone());
            }
            is_newer
        });
    }

    fn tell(&self, record: &Topology) {
        self.hub.tell(record);
    }

    fn heard(&self) -> watch::Receiver<Option<Topology>> {
        self.heard.subscribe()
    }

    fn answered(&self) -> watch::Receiver<BTreeSet<String>> {
        self.answered.subscribe()
    }

    fn may_pause(&self, pause: Duration) {
        self.hub.may_pause(pause);
    }

    fn hold(&self) -> Box<dyn Holding> {
        Box::new(Holds(self.hub.hold()))
    }

    fn mirrored(&self, region: &str) -> watch::Receiver<Option<Revision>> {
        self.hub.mirrored(region)
    }

    async fn fitness(&self, region: &str) -> Option<Fitness> {
        let all = self.hub.status_all().await;
        let there = all
            .into_iter()
            .filter(|one| one.node.region == region && self.hub.has_hub_right(&one.node));
        let mut told = there.filter_map(|one| {
            let document: OfSite = serde_json::from_str(&one.answer.ok()?).ok()?;
            document.fitness
        });
        told.next()
    }

    async fn direct_writes(&self) -> Vec<DirectWrite> {
        self.hub.direct_writes().await
    }

    fn source(&self) -> Source {
        Source {
            feed: self.node.feed(),
            home: Cluster::new(self.node.home(), self.at_home.clone()),
            trust: self.hub.trust().clone(),
        }
    }

    fn mirror_moved(&self) {
        self.node.mirror_moved();
    }
}

struct Holds(Held);

#[async_trait]
impl Holding for Holds {
    async fn drained(&self, deadline: Instant) -> bool {
        self.0.drained(deadline).await
    }

    fn under_way(&self) -> usize {
        self.0.under_way()
    }

    fn waiting(&self) -> usize {
        self.0.waiting()
    }
}

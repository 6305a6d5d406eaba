//! A node's connection to the home: calls, the log and optionally QUIC links.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::Result;
use futures_util::future::BoxFuture;
use meridian_delegate::{Hub, LinkStatus, Node, NodeDocument, NodeName, ReplicaSource};
use meridian_engine::Engine;
use meridian_gateway_consul::rtt::{RttSource, RttTarget};
use meridian_gateway_etcd::Peer;
use meridian_home::{Home, HomeStatus};
use meridian_keyspace::{Fingerprint, SharedKeyspace};
use meridian_revlog::{
    Epoch, Log,
    topology::{Topology, Trust},
};
use meridian_runtime::TaskGroup;
use tokio::sync::watch;

use super::hub_role::hub_role;

/// Everything that a gateway or mirror needs from the home. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Upstream {
    pub(crate) home: Arc<dyn Home>,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) links: Option<Arc<dyn Links>>,
}

/// The QUIC links of a process. Implemented by a hub, a node behind hubs, or a site, which has both.
pub(crate) trait Links: Send + Sync {
    fn hub(&self) -> Option<&Hub> {
        None
    }

    fn node(&self) -> Option<&Node> {
        None
    }

    /// The hub or node through which this process currently reaches the home.
    fn active(&self) -> Side<'_>;

    /// The newest topology record that the links have received.
    fn newest_topology(&self) -> watch::Receiver<Option<Topology>>;

    /// Handles a topology record from the log. `region` is this node's.
    fn on_log_topology(&self, record: &Topology, region: &str);

    fn link_status(&self) -> LinkStatus;

    /// The members of a site's own cluster, while it is not the home.
    fn standby_members(&self) -> Option<HomeStatus> {
        None
    }

    /// Resigns as the elected hub of a site, after waiting up to `limit` for the writes in flight.
    fn resign(&self, _limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

pub(crate) enum Side<'a> {
    Hub(&'a Hub),
    Node(&'a Node),
}

impl Upstream {
    pub(crate) fn direct(home: Arc<impl Home + Log>) -> Self {
        Self {
            log: home.clone(),
            home,
            links: None,
        }
    }

    pub(crate) fn from_hub(hub: Arc<Hub>) -> Self {
        tracing::info!(listen = %hub.local_addr(), "hub started");
        Self {
            home: hub.home(),
            log: hub.log(),
            links: Some(hub),
        }
    }

    pub(crate) fn from_node(node: Node) -> Self {
        tracing::info!(listen = %node.local_addr(), "connecting to a hub");
        Self {
            home: node.home(),
            log: node.log(),
            links: Some(Arc::new(node)),
        }
    }

    /// The verifier of topology records.
    pub(crate) fn trust(&self) -> Trust {
        self.links
            .as_ref()
            .map_or_else(Trust::without_ca, |links| match links.active() {
                Side::Hub(hub) => hub.trust().clone(),
                Side::Node(node) => node.trust().clone(),
            })
    }

    pub(super) fn status(&self) -> Option<LinkStatus> {
        Some(self.links.as_ref()?.link_status())
    }
}

impl dyn Links {
    /// Serves other nodes from the engine's replica, and passes topology records in both directions.
    pub(super) fn attach(self: Arc<Self>, engine: &Arc<Engine>, tasks: &TaskGroup) {
        let replica = Arc::new(EngineReplica(Arc::clone(engine)));
        self.for_each(
            |hub| hub.set_replica(replica.clone()),
            |node| node.set_replica(replica.clone()),
        );
        let (mut from_links, mut from_log, mut replaced) = (
            self.newest_topology(),
            engine.topology(),
            engine.home_replaced(),
        );
        from_links.mark_changed();
        from_log.mark_changed();
        let (engine, stop) = (Arc::clone(engine), tasks.token());
        let newest =
            |records: &mut watch::Receiver<Option<Topology>>| records.borrow_and_update().clone();
        tasks.spawn("topology", async move {
            loop {
                tokio::select! {
                    Ok(()) = from_links.changed() => if let Some(record) = newest(&mut from_links) {
                        engine.observe_topology(&record);
                    },
                    Ok(()) = from_log.changed() => if let Some(record) = newest(&mut from_log) {
                        self.on_log_topology(&record, engine.region());
                    },
                    Ok(()) = replaced.changed() => self.for_each(Hub::home_replaced, Node::home_replaced),
                    () = stop.cancelled() => return,
                }
            }
        });
    }

    /// Sets the status document that other nodes can request.
    pub(super) fn set_status(&self, status: Arc<dyn Fn() -> String + Send + Sync>) {
        self.for_each(
            |hub| hub.set_status(status.clone()),
            |node| node.set_status(status.clone()),
        );
    }

    /// Reports the position of this process's mirror to the home's hub.
    pub(super) fn set_mirror(
        &self,
        position: Arc<dyn Fn() -> meridian_keyspace::Revision + Send + Sync>,
    ) {
        self.for_each(|_| {}, |node| node.set_mirror(position.clone()));
    }

    /// Advertises this process's etcd client URLs to the gateways of its region.
    pub(super) fn advertise_gateway(&self, urls: &[String]) {
        self.for_each(
            |hub| hub.advertise_gateway(urls),
            |node| node.advertise_gateway(urls),
        );
    }

    pub(super) fn region_gateways(&self) -> Vec<Peer> {
        let gateways = match self.active() {
            Side::Hub(hub) => hub.region_gateways(),
            Side::Node(node) => node.region_gateways(),
        };
        gateways
            .into_iter()
            .map(|gateway| Peer {
                name: gateway.name,
                urls: gateway.urls,
            })
            .collect()
    }

    /// Collects the status of all nodes through the home's hub.
    pub(super) async fn status_all(&self) -> Result<Vec<NodeDocument>, String> {
        match self.active() {
            Side::Hub(hub) => Ok(hub.status_all().await),
            Side::Node(node) => node.status_all().await,
        }
    }

    /// Waits up to `limit` for other nodes' calls through this process to finish.
    pub(super) async fn drain(&self, limit: Duration) {
        let started = std::time::Instant::now();
        self.resign(limit).await;
        if let Some(hub) = self.hub() {
            hub.drain(limit.saturating_sub(started.elapsed())).await;
        }
    }

    fn for_each(&self, on_hub: impl Fn(&Hub), on_node: impl Fn(&Node)) {
        self.hub().into_iter().for_each(on_hub);
        self.node().into_iter().for_each(on_node);
    }
}

impl Links for Hub {
    fn hub(&self) -> Option<&Hub> {
        Some(self)
    }

    fn active(&self) -> Side<'_> {
        Side::Hub(self)
    }

    fn newest_topology(&self) -> watch::Receiver<Option<Topology>> {
        self.topologies()
    }

    /// A hub starts leading only on a record from its own log. A record from a link can only demote it.
    fn on_log_topology(&self, record: &Topology, region: &str) {
        self.set_role(&hub_role(record, region));
    }

    fn link_status(&self) -> LinkStatus {
        self.status()
    }
}

impl Links for Node {
    fn node(&self) -> Option<&Node> {
        Some(self)
    }

    fn active(&self) -> Side<'_> {
        Side::Node(self)
    }

    fn newest_topology(&self) -> watch::Receiver<Option<Topology>> {
        self.topologies()
    }

    fn on_log_topology(&self, record: &Topology, _: &str) {
        self.observe_topology(record);
    }

    fn link_status(&self) -> LinkStatus {
        self.status()
    }
}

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

/// Gives the Consul frontend the round-trip times that the links measure.
pub(super) struct LinkRtt(pub(super) Arc<dyn Links>);

impl RttSource for LinkRtt {
    /// A hub needs no address, because all other regions have a link to it.
    fn address(&self) -> Option<String> {
        Some(self.0.node()?.rtt_address().to_owned())
    }

    fn set_targets(&self, targets: &[RttTarget]) {
        let Some(node) = self.0.node() else { return };
        let targets = targets.iter().map(|target| {
            let name = NodeName {
                region: target.region.clone(),
                name: target.name.clone(),
            };
            (name, target.address.clone())
        });
        node.rtt_monitor().set_targets(targets.collect());
    }

    fn measured(&self) -> BTreeMap<Arc<str>, Duration> {
        let mut measured = BTreeMap::new();
        let mut add = |region: &str, rtt: Duration| {
            let least: &mut Duration = measured.entry(Arc::from(region)).or_insert(rtt);
            *least = rtt.min(*least);
        };
        for peer in self.0.link_status().wan_peers() {
            let region = peer.peer.split('/').next().unwrap_or_default();
            if let Ok(rtt) = Duration::try_from_secs_f64(peer.rtt_ms / 1e3) {
                add(region, rtt);
            }
        }
        if let Some(node) = self.0.node() {
            for (name, rtt) in node.rtt_monitor().measured() {
                add(&name.region, rtt);
            }
        }
        measured
    }
}

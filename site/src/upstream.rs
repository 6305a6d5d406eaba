//! [`Upstream`]: where a node sends its calls and reads the log of revisions.
//!
//! A node reaches the home in one of three ways: directly at etcd, through hubs in other processes, or through its own hub.
//! Gateways and mirrors use an `Upstream`, and so work the same in all three cases.
//!
//! The binary and the simulation of whole sites both connect a replica to its links with [`Links::attach`], so the simulation tests
//! the real wiring.

use std::sync::Arc;

use meridian_engine::Engine;
use meridian_home::Home;
use meridian_keyspace::{Fingerprint, Revision, SharedKeyspace};
use meridian_relay::{
    Components, Host, LinkStatus, NeighbourChannel, Node, NodeDocument, ReplicaSource,
};
use meridian_revlog::{Epoch, Log, Provenance, topology::Trust};
use meridian_runtime::TaskGroup;
use tokio::sync::mpsc;

use crate::site::Site;

/// Everything that a gateway or mirror needs from the home. Clones share the connections.
#[derive(Clone)]
pub struct Upstream {
    /// Makes calls to the home.
    pub home: Arc<dyn Home>,
    /// Delivers the home's revisions.
    pub log: Arc<dyn Log>,
    /// The node's QUIC links. `None` if the node connects directly to etcd.
    pub links: Option<Links>,
}

/// The QUIC links of a process.
#[derive(Clone)]
pub enum Links {
    /// A node behind hubs.
    Node(Arc<Node>),
    /// A hub. It also has a node, which it uses while another hub serves.
    Site(Arc<Site>),
}

impl Upstream {
    /// A direct connection to the home.
    pub fn direct(home: Arc<impl Home + Log>) -> Self {
        Self {
            log: home.clone(),
            home,
            links: None,
        }
    }

    /// A connection through this process's own hub.
    pub fn from_site(site: Arc<Site>) -> Self {
        Self {
            home: site.home(),
            log: site.log(),
            links: Some(Links::Site(site)),
        }
    }

    /// A connection through hubs in other processes.
    pub fn from_node(node: Node) -> Self {
        tracing::info!(listen = %node.local_addr(), "connecting to a hub");
        Self {
            home: node.home(),
            log: node.log(),
            links: Some(Links::Node(Arc::new(node))),
        }
    }

    /// The verifier of topology records.
    pub fn trust(&self) -> Trust {
        self.links
            .as_ref()
            .map_or_else(Trust::without_ca, |links| links.host().trust().clone())
    }

    /// The hub of this process, if it has one.
    pub fn site(&self) -> Option<&Arc<Site>> {
        self.links.as_ref()?.site()
    }

    /// Takes the receiver of the channels that other nodes of the region open. Returns `None` without links, and after the first
    /// call.
    pub fn take_neighbour_channels(&self) -> Option<mpsc::Receiver<NeighbourChannel>> {
        self.links.as_ref()?.node().take_neighbour_channels()
    }

    /// The newest topology record that the links have verified.
    pub fn topology(&self) -> Option<meridian_revlog::topology::Topology> {
        self.links.as_ref()?.host().topology().clone()
    }

    /// Returns the bytes sent and received between regions. For a hub, that is the sum of its traffic as a hub and as a node.
    pub fn wan_bytes(&self) -> Option<u64> {
        let sides = [
            self.site().map(|site| site.hub().status()),
            Some(self.links.as_ref()?.node().status()),
        ];
        Some(
            sides
                .iter()
                .flatten()
                .map(|link| link.wan_in_bytes + link.wan_out_bytes)
                .sum(),
        )
    }

    /// The state of the links, if there are any.
    pub fn status(&self) -> Option<LinkStatus> {
        Some(self.links.as_ref()?.status())
    }
}

impl Links {
    fn site(&self) -> Option<&Arc<Site>> {
        match self {
            Self::Node(_) => None,
            Self::Site(site) => Some(site),
        }
    }

    /// The side of the links that follows a hub in another process.
    pub fn node(&self) -> &Node {
        match self {
            Self::Node(node) => node,
            Self::Site(site) => site.node(),
        }
    }

    /// The state that a process's hub and node share, such as the newest topology record.
    pub fn host(&self) -> &Arc<Host> {
        self.node().host()
    }

    /// The state of the links that currently lead to the home.
    pub fn status(&self) -> LinkStatus {
        match self {
            Self::Node(node) => node.status(),
            Self::Site(site) => LinkStatus {
                neighbours: site.node().status().neighbours,
                ..site.link_status()
            },
        }
    }

    /// Connects the gateway's engine to the links.
    ///
    /// Other nodes can then load snapshots from the engine's replica, and topology records pass between the links and the engine in
    /// both directions. The other arguments are the fields of [`Components`].
    pub fn attach(
        &self,
        engine: &Arc<Engine>,
        status: Box<dyn Fn() -> String + Send + Sync>,
        gateway_urls: Option<Vec<String>>,
        mirror: Option<Box<dyn Fn() -> Revision + Send + Sync>>,
        tasks: &TaskGroup,
    ) {
        let replica = Arc::new(EngineReplica(Arc::clone(engine)));
        self.host().attach(Components {
            replica,
            status,
            gateway_urls,
            mirror,
        });
        let mut from_links = self.host().topologies();
        let mut from_log = engine.topology();
        let mut replaced = engine.home_replaced();
        from_links.mark_changed();
        from_log.mark_changed();
        let links = self.clone();
        let engine = Arc::clone(engine);
        let stop = tasks.token();
        tasks.spawn("topology", async move {
            loop {
                tokio::select! {
                    Ok(()) = from_links.changed() => {
                        let record = from_links.borrow_and_update().clone();
                        record.inspect(|record| engine.observe_topology(record));
                    }
                    Ok(()) = from_log.changed() => {
                        let record = from_log.borrow_and_update().clone();
                        record.inspect(|record| links.host().observe_topology(record));
                    }
                    Ok(()) = replaced.changed() => {
                        links.site().inspect(|site| site.hub().reset_log());
                        links.node().home_replaced();
                    }
                    () = stop.cancelled() => return,
                }
            }
        });
    }

    /// The other gateways of the region, as the hub that serves lists them.
    pub fn region_gateways(&self) -> Vec<meridian_relay::GatewayAddress> {
        match self.site().filter(|site| site.is_home()) {
            Some(site) => site.hub().region_gateways(),
            None => self.node().region_gateways(),
        }
    }

    /// Collects the status of all nodes through the home's hub.
    pub async fn status_all(&self) -> Result<Vec<NodeDocument>, String> {
        match self.site().filter(|site| site.is_home()) {
            Some(site) => Ok(site.hub().status_all().await),
            None => self.node().status_all().await,
        }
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

    fn provenance(&self) -> Option<Provenance> {
        Some(self.0.provenance())
    }

    fn with_quotas(&self, home: Arc<dyn Home>) -> Arc<dyn Home> {
        self.0.with_quotas(home)
    }
}

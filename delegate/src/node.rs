//! A node behind a hub. It receives the log, relays it while it is the delegate, and sends calls to the hub.

mod driver;
mod rtt;
mod session;
mod snapshot;
mod state;
mod subscription;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use meridian_home::Home;
use meridian_keyspace::Revision;
use meridian_revlog::{
    Log,
    topology::{Topology, Trust},
};
use meridian_runtime::TaskGroup;
use tokio::sync::watch;

use self::{driver::Driver, state::NodeState, subscription::NodeOrigin};
use crate::{
    control::MirrorPosition,
    link::{Endpoint, LinkConfig, OpenError, StreamError, wire::GatewayAddress},
    local::LocalNode,
    name::NodeName,
    reader::RelayLog,
    replica::ReplicaSource,
    serve::LogServer,
    site::SiteService,
    status::{LinkRole, LinkStatus, NodeDocument, fetch_documents, fetch_status},
    task,
};

pub use self::rtt::{RttMonitor, RttTarget};

/// Longer than the 2.5 s that the hub may need to collect all documents.
const STATUS_ALL_TIMEOUT: Duration = Duration::from_millis(2800);

/// Short, because the status page waits this long for every hub that is down.
const STATUS_DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings for a [`Node`].
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's name. Its certificate must match.
    pub me: NodeName,
    /// The hubs (`host:port`), in order of preference.
    pub hubs: Vec<String>,
    /// The UDP address on which the node serves its region.
    pub listen: SocketAddr,
    /// The `host:port` that other nodes connect to. Defaults to the bound address.
    pub advertise: Option<String>,
    /// Certificates and transport settings.
    pub link: LinkConfig,
    /// Bytes of compressed log to keep for subscribers that resume.
    pub window_bytes: usize,
}

/// A running node.
pub struct Node {
    state: Arc<NodeState>,
    rtt_monitor: Arc<RttMonitor>,
    rtt_address: OnceLock<String>,
}

impl Node {
    /// Opens the endpoint and starts connecting to a hub.
    pub fn start(config: NodeConfig, tasks: &TaskGroup) -> Result<Self, OpenError> {
        let trust = config.link.trust()?;
        Self::start_with(config, trust, tasks)
    }

    /// Like [`Node::start`], for a node that shares `trust` with the hub in its process.
    pub fn start_with(
        config: NodeConfig,
        trust: Trust,
        tasks: &TaskGroup,
    ) -> Result<Self, OpenError> {
        let tasks = &tasks.child("link");
        let endpoint = Endpoint::open(Some(config.listen), &config.link, &config.me, tasks)?;
        let address = config
            .advertise
            .unwrap_or(endpoint.local_addr().to_string());
        let server = LogServer::new(config.window_bytes, None);
        let local = LocalNode::start(endpoint, server, trust, tasks);
        let (state, events) = NodeState::new(local.clone(), address);
        let driver = Driver::new(state.clone(), config.hubs);
        task::spawn_permanent(tasks, "driver", driver.run(events));
        task::spawn_permanent(tasks, "accept", session::accept_links(state.clone()));
        Ok(Self {
            state,
            rtt_monitor: RttMonitor::new(local),
            rtt_address: OnceLock::new(),
        })
    }

    /// The verifier of topology records.
    pub fn trust(&self) -> &Trust {
        &self.state.local.trust
    }

    /// The bound UDP address.
    pub fn local_addr(&self) -> SocketAddr {
        self.state.local.endpoint.local_addr()
    }

    /// The `host:port` at which other regions measure their RTT to this node.
    pub fn rtt_address(&self) -> &str {
        self.rtt_address.get().unwrap_or(&self.state.address)
    }

    /// Overrides [`Node::rtt_address`], for example with an emulated WAN path. Later calls are ignored.
    pub fn set_rtt_address(&self, address: String) {
        let _ = self.rtt_address.set(address);
    }

    /// Measures the RTT to other regions.
    pub fn rtt_monitor(&self) -> &Arc<RttMonitor> {
        &self.rtt_monitor
    }

    /// The home, reached through the hub.
    pub fn home(&self) -> Arc<dyn Home> {
        self.state.home.clone()
    }

    /// The log, for this process's replica and mirror.
    pub fn log(&self) -> Arc<dyn Log> {
        Arc::new(self.relay_log(false))
    }

    /// The log for a site's mirror, including the revisions that clients may not see yet.
    pub fn unreleased_log(&self) -> Arc<dyn Log> {
        Arc::new(self.relay_log(true).with_unreleased())
    }

    fn relay_log(&self, accepts_unreleased: bool) -> RelayLog {
        let origin = NodeOrigin {
            node: self.state.clone(),
            accepts_unreleased,
        };
        RelayLog::new(self.state.local.relay().clone(), Arc::new(origin))
    }

    /// Advertises this process's etcd client URLs to the gateways of its region. Later calls are ignored.
    pub fn advertise_gateway(&self, urls: &[String]) {
        let _ = self.state.components.gateway.set(GatewayAddress {
            name: self.state.local.me.name.clone(),
            urls: urls.to_vec(),
        });
    }

    /// The gateways of this region, as the hub last listed them. The list is kept while no hub is reachable.
    pub fn region_gateways(&self) -> Vec<GatewayAddress> {
        self.state.reported.lock().gateways.clone()
    }

    /// Sets the replica from which snapshots and history are served.
    pub fn set_replica(&self, replica: Arc<dyn ReplicaSource>) {
        self.state.local.server.replica.set(replica);
    }

    /// Sets the function that produces this process's JSON status for peers.
    pub fn set_status(&self, status: Arc<dyn Fn() -> String + Send + Sync>) {
        let _ = self.state.local.status.set(status);
    }

    /// Reports the last revision that this process's mirror has applied, for the hub's status.
    pub fn set_mirror(&self, revision: Arc<dyn Fn() -> Revision + Send + Sync>) {
        let _ = self
            .state
            .components
            .mirror
            .set(MirrorPosition::Plain(revision));
    }

    /// Like [`Node::set_mirror`], for a standby that can become the home. A switchover relies on this position.
    pub fn set_site_mirror(&self, site: Arc<dyn SiteService>) {
        let _ = self.state.components.mirror.set(MirrorPosition::Site(site));
    }

    /// Sends the mirror's position within 10 ms, or at once in synchronous mode, instead of with the next
    /// heartbeat.
    pub fn mirror_advanced(&self) {
        self.state.components.mirror_advanced.send_replace(());
    }

    /// The regions that have confirmed the topology since this node started. A region confirms it when its hub
    /// has read a record from its own cluster and then sends its newest record to this node. The region is added
    /// only after that record has been applied to [`Node::topologies`].
    pub fn confirmed_regions(&self) -> watch::Receiver<BTreeSet<String>> {
        self.state.confirmed_regions.subscribe()
    }

    /// Makes this node the uplink of `hub`, which runs in the same process. The result tracks whether the node
    /// is connected to another hub.
    pub(crate) fn attach_to_hub(&self, hub: &NodeName) -> watch::Receiver<bool> {
        let _ = self.state.components.hub.set(hub.clone());
        self.state.has_hub.subscribe()
    }

    /// Sets whether this process's hub is its site's elected hub. If not, the node also uses the site's other hubs.
    pub fn set_hub_elected(&self, is_elected: bool) {
        task::publish(&self.state.components.is_hub_unelected, !is_elected);
    }

    /// Sets whether this process's hub leads. While it does, calls do not wait for a link to another hub.
    /// If there is none, they fail with `Outcome::NotSent`.
    pub fn set_hub_leading(&self, leads: bool) {
        task::publish(&self.state.links.own_hub_leads, leads);
    }

    /// Stores a record from the log or the state file. If it is newer, the node follows it and sends it to all peers.
    pub fn observe_topology(&self, record: &Topology) {
        self.state.local.observe_topology(record);
    }

    /// Subscribes to the newest topology record.
    pub fn topologies(&self) -> watch::Receiver<Option<Topology>> {
        self.state.local.topology.subscribe()
    }

    /// Discards the log because the home was replaced or restored from a backup.
    pub fn home_replaced(&self) {
        self.state.discard_log();
    }

    /// Fetches the status of all nodes from the hub.
    pub async fn status_all(&self) -> Result<Vec<NodeDocument>, String> {
        let hub = self.state.hub_link().ok_or(
            "this node is not connected to a hub. Query another node, or check link.hubs and that their UDP ports are reachable.",
        )?;
        let all = StreamError::within(STATUS_ALL_TIMEOUT, fetch_documents(&hub)).await;
        all.map_err(|error| {
            format!(
                "hub {} did not respond: {error}. Run `meridian status` there.",
                hub.peer()
            )
        })
    }

    /// Fetches the status of the hub at `address` over a temporary link, whatever the hub's role.
    pub async fn hub_status(&self, address: &str) -> Option<NodeDocument> {
        let dial = self.state.local.endpoint.connect_hub(address);
        let link = tokio::time::timeout(STATUS_DIAL_TIMEOUT, dial)
            .await
            .ok()?
            .ok()?;
        let document = fetch_status(link.clone()).await;
        link.close("status received");
        Some(document)
    }

    /// Returns the state of the links and the log.
    pub fn status(&self) -> LinkStatus {
        let state = &self.state;
        let (common, delegate, term) = (state.local.link_status(), state.delegate(), state.term());
        let reported = state.reported.lock();
        let head = reported.head.get().max(common.position);
        let lag_revisions = head.saturating_sub(common.position);
        LinkStatus {
            role: match delegate.as_ref() == Some(&state.local.me) {
                true => LinkRole::Delegate,
                false => LinkRole::Member,
            },
            source: reported.source.label().to_owned(),
            hub: reported.hub.as_ref().map(NodeName::to_string),
            delegate: delegate.as_ref().map(NodeName::to_string),
            term: term.get(),
            head,
            lag_revisions,
            snapshot: reported.snapshot,
            ..common
        }
    }
}

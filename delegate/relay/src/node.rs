//! [`Node`]: a process's connection to the home through a hub. It receives the log, and sends calls to the hub.
//!
//! The node provides a `Log` and a `Home` to the gateway and the mirror of its process. While the hub has chosen the node
//! as its region's *delegate*, the node also relays the log to the region's other nodes. The parts are:
//!
//! - `driver` makes all decisions, with the state machines that choose a hub and a log source.
//! - `session` and `subscription` are the tasks that talk to peers, and report events to the driver.
//! - `snapshot` and `history` fetch data that the log no longer has.
//! - `vouches` lets a standby's region release revisions to clients without waiting for the home.
//! - `rtt` measures the round-trip time to other regions.

mod driver;
mod history;
mod rtt;
mod session;
mod snapshot;
mod state;
mod subscription;
mod vouches;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use meridian_advice::Advice;
use meridian_home::{Home, authority::HubState};
use meridian_link::{Endpoint, LinkConfig, NodeName, OpenError, StreamError, route::Service, task};
use meridian_revlog::Log;
use meridian_runtime::TaskGroup;
use tokio::sync::{mpsc, watch};

use self::{driver::Driver, state::NodeState, subscription::NodeOrigin};
use crate::{
    host::Host,
    local::LocalNode,
    neighbours::{NeighbourChannel, Neighbours},
    reader::RelayLog,
    serve::{LogAccess, LogServer},
    status::{LinkRole, LinkStatus, NodeDocument, fetch_documents, fetch_status},
    timeouts::{STATUS_ALL_TIMEOUT, STATUS_TIMEOUT},
    trust::open_trust,
    wire::GatewayAddress,
};

pub use self::rtt::{RttMonitor, RttTarget};

/// The timeout for dialling a hub to get its status. It is short, because the status page waits this long for every hub
/// that is down.
const STATUS_DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings for a [`Node`].
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's name. The certificate must have this name.
    pub me: NodeName,
    /// The hubs (`host:port`), in order of preference.
    pub hubs: Vec<String>,
    /// The UDP address on which the node serves its region. Without this address, the node only dials.
    pub listen: Option<SocketAddr>,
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
        let host = Host::new(open_trust(&config.link)?, tasks);
        Self::open(config, &host, None, tasks)
    }

    /// Starts the *uplink* of the hub in this process: the node through which that hub follows the home while it does not lead.
    ///
    /// `hub` is that hub's state. The uplink never connects to its own hub. While the own hub leads, calls do not wait for
    /// a link to another hub.
    pub fn start_uplink(
        config: NodeConfig,
        host: &Arc<Host>,
        hub: watch::Receiver<HubState>,
        tasks: &TaskGroup,
    ) -> Result<Self, OpenError> {
        Self::open(config, host, Some(hub), tasks)
    }

    fn open(
        config: NodeConfig,
        host: &Arc<Host>,
        own_hub: Option<watch::Receiver<HubState>>,
        tasks: &TaskGroup,
    ) -> Result<Self, OpenError> {
        let tasks = &tasks.child("link");
        let endpoint = Endpoint::open(config.listen, &config.link, &config.me, tasks)?;
        endpoint.accept_tcp(Service::Relay);
        let address = config
            .advertise
            .unwrap_or(endpoint.local_addr().to_string());
        let (delegate_term, access) = watch::channel(None);
        let mut server = LogServer::new(config.window_bytes, LogAccess::Delegate(access), None);
        server.own_hub = host.first_relay();
        let local = LocalNode::start(endpoint, server, host, tasks);
        let listening = config.listen.map_or("", |_| &address);
        let neighbours = Neighbours::new(local.clone(), listening, config.link.failure_grace);
        let (state, events) = NodeState::new(local.clone(), address, neighbours, own_hub);
        let driver = Driver::new(
            state.clone(),
            config.hubs,
            delegate_term,
            config.link.failure_grace,
        );
        task::spawn_permanent(tasks, "driver", driver.run(events));
        if config.listen.is_some() {
            task::spawn_permanent(tasks, "accept", session::accept_links(state.clone()));
        }
        Ok(Self {
            state,
            rtt_monitor: RttMonitor::new(local),
            rtt_address: OnceLock::new(),
        })
    }

    /// Starts to keep links to other nodes of the region. The hubs supply their addresses. While no hub is reachable, the
    /// node also dials `seeds` (`host:port`).
    pub fn link_neighbours(&self, seeds: Vec<String>) {
        let state = self.state.clone();
        let serve = move |link: &_| session::serve_in_background(&state, link);
        let linking = self.state.neighbours.clone().run(seeds, serve);
        task::spawn_permanent(&self.state.local.tasks, "neighbours", linking);
    }

    /// Returns a receiver that yields a channel to each neighbour, as the channels open.
    ///
    /// A channel opens only if both nodes have called this method, and both may access all keys. Returns `None` after the
    /// first call.
    pub fn take_neighbour_channels(&self) -> Option<mpsc::Receiver<NeighbourChannel>> {
        self.state.neighbours.take_channels()
    }

    pub(crate) fn log_server(&self) -> &LogServer {
        &self.state.local.server
    }

    /// The process that this node runs in.
    pub fn host(&self) -> &Arc<Host> {
        &self.state.local.host
    }

    /// Adds to [`NodeConfig::hubs`]. Known addresses are ignored.
    pub async fn add_hubs(&self, addresses: Vec<String>) {
        self.state.report(state::NodeEvent::Hubs(addresses)).await;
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

    /// The gateways of this region, as the hub last listed them. The list is kept while no hub is reachable.
    pub fn region_gateways(&self) -> Vec<GatewayAddress> {
        self.state.reported.lock().gateways.clone()
    }

    /// Reports that the mirror has stored more revisions.
    ///
    /// The node sends the mirror's position to the hub within 10 ms, or at once in synchronous mode, instead of with the
    /// next heartbeat. It also releases the stored revisions to this region's clients, as far as the home has vouched for
    /// them.
    pub fn mirror_advanced(&self) {
        let local = &self.state.local;
        let stored = || local.host.site()?.position().filter(|at| at.is_usable);
        (self.state.vouches).release(local.relay(), || Some(stored()?.at.into()));
        self.state.mirror_advanced.send_replace(());
    }

    /// The regions that have confirmed the topology since this node started. A region confirms it when its hub
    /// has read a topology record from its own cluster and then sends its newest record to this node. The region is added
    /// only after that record has been applied to [`Host::topologies`].
    pub fn confirmed_regions(&self) -> watch::Receiver<BTreeSet<String>> {
        self.state.confirmed_regions.subscribe()
    }

    /// Subscribes to whether the node has a hub to send calls to.
    pub fn has_hub(&self) -> watch::Receiver<bool> {
        self.state.has_hub.subscribe()
    }

    /// Discards the log because the home was replaced or restored from a backup.
    pub fn home_replaced(&self) {
        self.state.discard_log();
    }

    /// Fetches the status of all nodes from the hub.
    pub async fn status_all(&self) -> Result<Vec<NodeDocument>, String> {
        let hub = self.state.hub_link().ok_or_else(|| {
            format!(
                "this node is not connected to a hub. Query another node, or run `{}` here.",
                Advice::Doctor
            )
        })?;
        let limit = STATUS_ALL_TIMEOUT + hub.rtt() * 2;
        let all = StreamError::within(limit, fetch_documents(&hub)).await;
        all.map_err(|error| {
            format!(
                "hub {} did not respond: {error}. Run `{status}` there.",
                hub.peer(),
                status = Advice::Status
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
        // Allow two extra round trips, because a status document is larger than the first congestion window of a new link.
        let document = fetch_status(link.clone(), STATUS_TIMEOUT + link.rtt() * 2).await;
        link.close("status received");
        Some(document)
    }

    /// Returns the state of the links and the log.
    pub fn status(&self) -> LinkStatus {
        let state = &self.state;
        let common = state.local.link_status();
        let delegate = state.delegate();
        let term = state.term();
        let via = state.hub_link().and_then(|link| link.via());
        let reported = state.reported.lock();
        let head = reported.head.get().max(common.position);
        let lag_revisions = head.saturating_sub(common.position);
        LinkStatus {
            role: if delegate.as_ref() == Some(&state.local.me) {
                LinkRole::Delegate
            } else {
                LinkRole::Member
            },
            source: reported.source.label().to_owned(),
            hub: reported.hub.as_ref().map(NodeName::to_string),
            via,
            delegate: delegate.as_ref().map(NodeName::to_string),
            term: term.get(),
            head,
            lag_revisions,
            snapshot: reported.snapshot,
            is_duplicate: state.neighbours.is_duplicate(),
            neighbours: state.neighbours.names(),
            ..common
        }
    }
}

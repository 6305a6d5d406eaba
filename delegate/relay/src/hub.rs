//! The hub: the node next to the home cluster that serves the revision log to all regions, and carries their calls to etcd.
//!
//! [`Hub`] starts and connects these parts:
//!
//! - `pump` reads the log from etcd with a single watch, and fills the relay (the buffer of compressed batches).
//! - `server` accepts the nodes' links, and runs their sessions and calls.
//! - `registry` tracks the connected nodes, and assigns each region's delegate.
//! - `spool` serves the database file to new standbys.
//! - `sibling` carries requests between hubs.
//!
//! The hub does not decide whether it may serve. It follows the [`HubState`] that the `site` crate publishes. In
//! synchronous mode the log is *gated*: clients get a revision only after the site has called [`Hub::release`].

mod inherited;
mod pump;
mod registry;
mod server;
mod sibling;
mod spool;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_home::{Home, authority::HubState};
use meridian_keyspace::Revision;
use meridian_link::{Endpoint, LinkConfig, NodeName, OpenError, route::Service, task};
use meridian_revlog::{Epoch, Log, Position, topology::Topology};
use meridian_runtime::TaskGroup;
use tokio::sync::watch;

use self::{
    inherited::InheritedLog,
    pump::{Pump, PumpControl},
    server::HubServer,
    spool::Spool,
};
pub use self::{registry::Reach, sibling::Sibling};
use crate::{
    host::Host,
    local::LocalNode,
    node::Node,
    reader::RelayLog,
    relay::ClusterId,
    serve::{LogAccess, LogServer},
    site,
    status::{LinkRole, LinkStatus, NodeDocument},
    wire::GatewayAddress,
};

/// Where a hub stores a copy of the database while a standby bootstraps. Unlike `/tmp`, it is normally on disk.
pub const SPOOL_DIR: &str = "/var/tmp";

/// Settings for a [`Hub`].
#[derive(Clone, Debug)]
pub struct HubConfig {
    /// The hub's name. The certificate must have this name, and must permit the node to act as a hub.
    pub me: NodeName,
    /// The UDP address that nodes connect to.
    pub listen: SocketAddr,
    /// Certificates and transport settings.
    pub link: LinkConfig,
    /// Bytes of compressed log to keep for subscribers that resume.
    pub window_bytes: usize,
    /// Pairs of a node (`REGION/NAME`, `REGION/*` or `*`) and an etcd user (or `*`) that the node may act for.
    pub certificate_users: Vec<(String, String)>,
}

/// What a hub gets from its site.
pub struct HubSource {
    /// Whether the hub may serve. While it may not, the hub declines the nodes that connect.
    pub state: watch::Receiver<HubState>,
    /// The hub's own cluster, for its revision and its database file.
    pub cluster: Arc<dyn Home>,
    /// The log of the hub's own cluster.
    pub log: Arc<dyn Log>,
    /// Whether clients get a revision only after [`Hub::release`].
    pub is_gated: bool,
}

/// A running hub.
pub struct Hub {
    local: Arc<LocalNode>,
    server: Arc<HubServer>,
    log: Arc<RelayLog>,
    pump: Arc<PumpControl>,
}

impl Hub {
    /// Opens the hub's port. The hub reads the log while its cluster is the home, but accepts nodes only after [`Hub::serve`].
    pub fn start(
        config: HubConfig,
        host: &Arc<Host>,
        source: HubSource,
        tasks: &TaskGroup,
    ) -> Result<Self, OpenError> {
        let HubSource {
            state,
            cluster,
            log,
            is_gated,
        } = source;
        let tasks = &tasks.child("hub");
        let endpoint = Endpoint::open(Some(config.listen), &config.link, &config.me, tasks)?;
        endpoint.accept_tcp(Service::Hub);
        let access = LogAccess::Hub(state.clone());
        let log_server = LogServer::new(config.window_bytes, access, Some(log.clone()));
        log_server.relay.set_gated(is_gated);
        let local = LocalNode::start(endpoint, log_server, host, tasks);
        let workers = tasks.child_beside("spool", &host.workers);
        let spool = Spool::start(cluster.clone(), SPOOL_DIR.into(), &local.server, &workers);
        let server = Arc::new(HubServer::new(
            local.clone(),
            state.clone(),
            spool,
            config.link.failure_grace,
            config.certificate_users,
        ));
        let control = Arc::<PumpControl>::default();
        let pump = Pump::new(cluster, log.clone(), &local.server, control.clone());
        task::spawn_permanent(tasks, "pump", pump.run(state));
        Ok(Self {
            log: Arc::new(RelayLog::new(local.relay().clone(), Arc::new(log))),
            local,
            server,
            pump: control,
        })
    }

    /// Accepts nodes, and passes their calls to `home`.
    pub fn serve(&self, home: Arc<dyn Home>) {
        task::spawn_permanent(&self.local.tasks, "server", self.server.clone().run(home));
    }

    /// The bound UDP address.
    pub fn local_addr(&self) -> SocketAddr {
        self.local.endpoint.local_addr()
    }

    /// The log for this process's own replica. It shares the hub's watch.
    pub fn log(&self) -> Arc<dyn Log> {
        self.log.clone()
    }

    /// Labels the log with the cluster id and epoch of the topology `record` from now on.
    pub fn label_log(&self, record: &Topology) {
        self.local
            .relay()
            .set_hub_identity(ClusterId(record.cluster_id), record.epoch());
    }

    /// Copies the batches that `uplink` has received from the previous hub, so that this hub can serve them to nodes that lag.
    ///
    /// Call this before the hub becomes the home of `epoch`, because the uplink then empties its log.
    pub fn inherit_log(&self, uplink: &Node, epoch: Epoch) {
        *self.pump.inherited.lock() = InheritedLog::copy(uplink.log_server(), epoch);
    }

    /// Frees what [`Hub::inherit_log`] has kept, in case the hub has not become the home after all.
    pub fn drop_inherited_log(&self) {
        *self.pump.inherited.lock() = None;
    }

    /// Resets the log because the cluster was replaced or restored from a backup.
    pub fn reset_log(&self) {
        self.pump.replaced.notify_one();
    }

    /// The last revision of the log, released or not.
    pub fn log_end(&self) -> Revision {
        self.local.relay().revision()
    }

    /// Subscribes to changes of the log.
    pub fn log_changes(&self) -> watch::Receiver<u64> {
        self.local.relay().changes()
    }

    /// Lets clients see a gated log up to `position`. The hubs of `regions` also get the later revisions.
    pub fn release<'a>(
        &self,
        position: Position,
        regions: impl Iterator<Item = &'a String> + Clone,
    ) {
        self.local.relay().send_unreleased_to(regions);
        self.local.relay().release(position);
    }

    /// Undoes every [`Hub::release`], because the same revision numbers may now belong to other commits. `history` is a
    /// random id for the new history.
    pub fn withhold_log(&self, history: u64) {
        self.local.relay().withhold_all();
        self.local.relay().set_history(history);
    }

    /// Changes [`HubSource::is_gated`]. When the log becomes gated, no revision counts as released.
    pub fn gate_log(&self, is_gated: bool) {
        self.local.relay().set_gated(is_gated);
    }

    /// Makes the subscriptions call [`SiteService::vouch`](crate::SiteService::vouch) again.
    pub fn vouch_changed(&self) {
        self.local.relay().wake();
    }

    /// Like [`Hub::log`], including the revisions that clients may not see yet.
    pub fn unreleased_log(&self) -> impl Log + use<> {
        self.log.with_unreleased()
    }

    /// Whether a log that ends at `position` has revisions that the log of `epoch` lacks.
    pub fn has_diverged(&self, position: Position, epoch: Epoch) -> bool {
        self.local.relay().divergence(position, epoch).is_some()
    }

    /// Sends a request to the connected hubs of `region`, and returns the first response. See
    /// [`SiteService::respond`](crate::SiteService::respond).
    pub async fn request_site(&self, region: &str, request: Bytes) -> Option<Bytes> {
        let mut links = self.server.registry.lock().links();
        links.retain(|link| link.peer_is_hub() && link.peer().region == region);
        let answers: FuturesUnordered<_> = links
            .into_iter()
            .map(|link| site::request(link, request.clone()))
            .collect();
        answers.filter_map(std::future::ready).next().await
    }

    /// The random number that identifies this hub process.
    pub fn instance(&self) -> u64 {
        self.local.instance
    }

    /// Connects to the hub of `region` at `address`, which may be this hub.
    pub async fn connect_sibling(&self, region: &str, address: &str) -> Option<Sibling> {
        Sibling::connect(&self.local, region, address).await
    }

    /// Whether a hub of `region` completes a handshake at `address`, whatever its role.
    pub async fn is_running(&self, region: &str, address: &str) -> bool {
        let link = self.local.endpoint.connect_hub(address).await;
        link.is_ok_and(|link| {
            link.close("this was a test of the connection");
            link.peer().region == region
        })
    }

    /// Counts the nodes that can reach this hub: the nodes that it serves, and the nodes without a hub that it declines.
    pub fn reach(&self) -> Reach {
        self.server.registry.lock().reach(&self.local.me.region)
    }

    /// Counts the nodes without a hub that this hub has been declining for at least `time`.
    pub fn stranded(&self, time: Duration) -> Reach {
        self.server
            .registry
            .lock()
            .stranded(&self.local.me.region, time)
    }

    /// The connected gateways of this hub's region, including the gateway in this process.
    pub fn region_gateways(&self) -> Vec<GatewayAddress> {
        self.server.directory.of_region(&self.local.me.region)
    }

    /// Collects the status of this process and of all connected nodes.
    pub async fn status_all(&self) -> Vec<NodeDocument> {
        self.server.status_all().await
    }

    /// Returns the state of the links and the log.
    pub fn status(&self) -> LinkStatus {
        let regions = self.server.registry.lock().regions();
        let mut bypassing = self.local.server.bypassing.lock().clone();
        for status in &regions {
            bypassing.retain(|node| {
                node.region != status.region || Some(&node.name) != status.delegate.as_ref()
            });
        }
        LinkStatus {
            direct_members: bypassing.len() as u64,
            role: LinkRole::Hub,
            source: "home".to_owned(),
            regions: Some(regions),
            ..self.local.link_status()
        }
    }

    /// Directs all nodes to another hub, and waits up to `limit` for their open calls to finish. The hub does not
    /// accept nodes again.
    pub async fn drain(&self, limit: Duration) {
        self.server.drain(limit).await;
    }
}

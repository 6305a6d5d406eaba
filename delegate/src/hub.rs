//! The hub: reads the log from the home with a single watch, serves it to all regions, and forwards their calls.

mod admission;
mod gated;
mod keepalive;
mod pump;
mod registry;
mod release;
mod routing;
mod server;
mod sibling;
mod spool;
mod tokens;

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_home::release::{Durability, ReleasePolicy};
use meridian_home::{DirectWrite, Home, ReadIndex, VirtualCluster};
use meridian_keyspace::Revision;
use meridian_revlog::{
    Log,
    topology::{Role, Topology, Trust},
};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::{
    admission::Admission,
    gated::GatedHome,
    pump::Pump,
    registry::{GatewayDirectory, Registry},
    release::ReleaseGate,
    routing::RoutedHome,
    server::HubServer,
    spool::Spool,
};
use crate::{
    calls::read_index::ReadIndexBatcher,
    link::{Endpoint, LinkConfig, OpenError, wire::GatewayAddress},
    local::LocalNode,
    name::NodeName,
    node::Node,
    reader::RelayLog,
    relay::ClusterId,
    replica::ReplicaSource,
    serve::LogServer,
    site,
    status::{LinkRole, LinkStatus, NodeDocument},
    task,
};

pub use self::admission::WritePause;
pub use self::sibling::{Sibling, SiblingHandler};

/// Where a hub stores a copy of the database while a standby bootstraps. Unlike `/tmp`, it is normally on disk.
pub const SPOOL_DIR: &str = "/var/tmp";

/// Settings for a [`Hub`].
#[derive(Clone, Debug)]
pub struct HubConfig {
    /// The hub's name. Its certificate must match and have the hub right.
    pub me: NodeName,
    /// The UDP address that nodes connect to.
    pub listen: SocketAddr,
    /// Certificates and transport settings.
    pub link: LinkConfig,
    /// Bytes of compressed log to keep for subscribers that resume.
    pub window_bytes: usize,
}

/// A running hub.
pub struct Hub {
    local: Arc<LocalNode>,
    server: Arc<HubServer>,
    cluster: Arc<VirtualCluster>,
    log: Arc<RelayLog>,
    replaced: Arc<Notify>,
}

impl Hub {
    /// Starts a hub for the cluster behind `home` and `log`. It leads until [`Hub::set_role`] is called.
    pub fn start(
        config: HubConfig,
        home: Arc<dyn Home>,
        log: Arc<dyn Log>,
        tasks: &TaskGroup,
    ) -> Result<Self, OpenError> {
        let tasks = &tasks.child("hub");
        let endpoint = Endpoint::open(Some(config.listen), &config.link, &config.me, tasks)?;
        let cluster = Arc::new(VirtualCluster::new(home, log));
        let log_server = LogServer::new(config.window_bytes, Some(cluster.clone()));
        let local = LocalNode::start(endpoint, log_server, config.link.trust()?, tasks);
        let admission = Admission::new(local.server.log_access.clone());
        let release = ReleaseGate::new(local.relay().clone());
        let home = Arc::new(RoutedHome::new(
            GatedHome::new(cluster.clone(), release.clone()),
            admission.clone(),
            tasks.clone(),
        ));
        let server = Arc::new(HubServer {
            local: local.clone(),
            admission,
            release,
            anonymous_index: ReadIndexBatcher::for_hub(home.clone(), ReadIndex::Anonymous, tasks),
            node_index: ReadIndexBatcher::for_hub(home.clone(), ReadIndex::Node, tasks),
            home,
            spool: Spool::start(cluster.clone(), SPOOL_DIR.into(), tasks),
            registry: Mutex::new(Registry::new()),
            directory: GatewayDirectory::default(),
            siblings: Default::default(),
            open_calls: Default::default(),
            last_status: Default::default(),
        });
        let replaced = Arc::new(Notify::new());
        let pump = Pump::new(cluster.clone(), &local.server);
        task::spawn_permanent(tasks, "pump", pump.run(replaced.clone()));
        task::spawn_permanent(tasks, "server", server.clone().run());
        Ok(Self {
            log: Arc::new(RelayLog::new(local.relay().clone(), cluster.clone())),
            local,
            server,
            cluster,
            replaced,
        })
    }

    /// The bound UDP address.
    pub fn local_addr(&self) -> SocketAddr {
        self.local.endpoint.local_addr()
    }

    /// The log for this process's own replica. It shares the hub's watch.
    pub fn log(&self) -> Arc<dyn Log> {
        self.log.clone()
    }

    /// The home for this process's own calls. They are routed like calls from other nodes.
    pub fn home(&self) -> Arc<dyn Home> {
        self.server.home.clone()
    }

    /// Changes the hub's role. Later responses carry the record's cluster id and epoch.
    ///
    /// | role | calls | log |
    /// |---|---|---|
    /// | leading | sent to the local cluster | served |
    /// | paused | writes wait; after the hand-over, reads too | served |
    /// | standby | forwarded to the uplink | not served |
    /// | unknown | wait | not served |
    pub fn set_role(&self, role: &Role) {
        // Responses and the log must have the new epoch before any request is admitted.
        if let Role::Leading(record) | Role::Paused(record) | Role::Standby(record) = role {
            self.local.observe_topology(record);
            self.cluster.set_cluster_id(record.cluster_id);
            self.cluster.set_epoch(record.epoch);
            if record.home == self.local.me.region {
                self.cluster.offset_terms_for_epoch(record.epoch);
            }
            self.local
                .relay()
                .set_hub_identity(ClusterId(record.cluster_id), record.epoch());
        }
        let home_epoch = match role {
            Role::Leading(record) | Role::Paused(record) => Some(record.epoch()),
            Role::Standby(_) | Role::Unknown => None,
        };
        self.server
            .release
            .set_role(home_epoch, matches!(role, Role::Paused(_)));
        self.server.admission.set_role(role);
    }

    /// Sets the regions of the other sites. `durability` determines whether a standby must store a revision
    /// before clients see it. Call this once, before the hub gets a role.
    pub fn set_standbys(&self, regions: BTreeSet<String>, durability: Durability) {
        self.server.release.configure(regions, durability);
        task::spawn_permanent(
            &self.local.tasks,
            "release",
            self.server.release.clone().run(),
        );
        if durability == Durability::Standby {
            self.server.anonymous_index.expect_slow_probes();
            self.server.node_index.expect_slow_probes();
        }
    }

    /// Limits what the hub releases to clients. The new policy applies to everything that etcd commits or
    /// reads after this call.
    pub fn set_release_policy(&self, policy: ReleasePolicy) {
        self.server.release.set_policy(policy);
    }

    /// Sends a site's heartbeat to the connected hubs of `region`, and returns the first response. See
    /// [`SiteService::answer_heartbeat`](crate::SiteService::answer_heartbeat).
    pub async fn heartbeat(&self, region: &str, request: Bytes) -> Option<Bytes> {
        let mut links = self.server.registry.lock().links();
        links.retain(|link| link.peer_is_hub() && link.peer().region == region);
        let answers: FuturesUnordered<_> = links
            .into_iter()
            .map(|link| site::heartbeat(link, request.clone()))
            .collect();
        answers.filter_map(std::future::ready).next().await
    }

    /// Returns recent revisions that were written directly to etcd, bypassing this hub.
    pub async fn direct_writes(&self) -> Vec<DirectWrite> {
        self.cluster.direct_writes().await
    }

    /// The random number that identifies this hub process.
    pub fn instance(&self) -> u64 {
        self.local.instance
    }

    /// Connects to the hub of this region at `address`, which may be this hub.
    pub async fn connect_sibling(&self, address: &str) -> Option<Sibling> {
        Sibling::connect(&self.local, address).await
    }

    /// Sets the function that responds to [`Sibling::request`].
    pub fn serve_siblings(&self, handler: SiblingHandler) {
        let _ = self.server.siblings.handler.set(handler);
    }

    /// Sets whether this is its site's elected hub, and makes its role unknown. A hub that is not elected
    /// forwards all calls to its uplink, in any role.
    pub fn set_elected(&self, is_elected: bool) {
        self.server.admission.set_elected(is_elected);
    }

    /// Makes [`Hub::direct_writes`] ignore revisions up to `revision`, which earlier hubs may have written.
    pub fn ignore_writes_up_to(&self, revision: Revision) {
        self.cluster.ignore_writes_up_to(revision);
    }

    /// The signer and verifier of topology records.
    pub fn trust(&self) -> &Trust {
        &self.local.trust
    }

    /// Whether `node` is connected with a certificate that has the hub right.
    pub fn has_hub_right(&self, node: &NodeName) -> bool {
        let links = self.server.registry.lock().links();
        links
            .iter()
            .any(|link| link.peer() == node && link.peer_is_hub())
    }

    /// Advertises this process's etcd client URLs to the gateways of its region.
    pub fn advertise_gateway(&self, urls: &[String]) {
        self.server.directory.insert(&self.local.me, None, urls);
    }

    /// The connected gateways of this hub's region, including the gateway in this process.
    pub fn region_gateways(&self) -> Vec<GatewayAddress> {
        self.server.directory.of_region(&self.local.me.region)
    }

    /// Makes new writes wait until the returned guard is dropped.
    pub fn pause_writes(&self) -> WritePause {
        self.server.admission.pause_writes()
    }

    /// Announces that a switchover may pause writes for up to `pause`. Calls that start to wait after this get
    /// a timeout that is longer than the pause.
    pub fn expect_pause(&self, pause: Duration) {
        self.server.admission.expect_pause(pause);
    }

    /// Sets the node through which calls are forwarded while this hub is a standby. That node will not connect
    /// to this hub. Call this before the hub first becomes a standby.
    pub fn set_uplink(&self, node: &Node) {
        let link = node.attach_to_hub(&self.local.me);
        self.server.admission.set_uplink(node.home(), link);
    }

    /// Stores a record from a peer or the state file. If the record has a newer epoch, the hub stops serving
    /// until [`Hub::set_role`] is called for that epoch.
    pub fn observe_topology(&self, record: &Topology) {
        self.local.observe_topology(record);
        self.server.admission.observe_epoch(record.epoch());
    }

    /// Stores a record that was read from this hub's own cluster. From then on, even without a role, the hub
    /// reports to other sites that it has read its own cluster (`MoveNotice::is_confirmed`).
    pub fn confirm_topology(&self, record: &Topology) {
        self.local.observe_topology(record);
        self.server.admission.confirm();
    }

    /// Subscribes to the newest topology record.
    pub fn topologies(&self) -> watch::Receiver<Option<Topology>> {
        self.local.topology.subscribe()
    }

    /// Subscribes to the revision that a region's standby has reached. See [`Node::set_site_mirror`].
    pub fn site_mirror_position(&self, region: &str) -> watch::Receiver<Option<Revision>> {
        self.server.registry.lock().site_mirror_position(region)
    }

    /// Sets the replica from which snapshots and history are served.
    pub fn set_replica(&self, replica: Arc<dyn ReplicaSource>) {
        self.local.server.replica.set(replica);
    }

    /// Sets the function that produces this process's JSON status for peers.
    pub fn set_status(&self, status: Arc<dyn Fn() -> String + Send + Sync>) {
        let _ = self.local.status.set(status);
    }

    /// Resets the log because the home was replaced or restored from a backup.
    pub fn home_replaced(&self) {
        self.replaced.notify_one();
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
            hub_role: self.server.admission.label(),
            ..self.local.link_status()
        }
    }

    /// Directs all nodes to another hub, rejects new calls as not sent, and waits up to `limit` for the open
    /// calls to finish. The hub does not serve calls again.
    pub async fn drain(&self, limit: Duration) {
        self.server.drain(limit).await;
    }
}

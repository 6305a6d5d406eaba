//! The hub: reads the log from the home once, codes it once, and serves every region.
//!
//! Owns the relay beside the home, the endpoint that all regions' nodes link to, the naming of each
//! region's delegate, and the calls that come over links. Invariant: one watch on the home, whatever
//! the number of regions. It does not know what a call means, nor what a batch holds.

mod coordinator;
mod directory;
mod drain;
mod front;
mod nodes;
mod standing;
mod upstream;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use meridian_home::{DirectWrite, Home, VirtualCluster};
use meridian_keyspace::Revision;
use meridian_revlog::{EncoderConfig, Epoch, Log};
use meridian_runtime::TaskGroup;
use tokio::sync::{Notify, Semaphore, mpsc, watch};

use self::{
    coordinator::{Coordinator, EVENTS_MAX},
    front::RoutedHome,
    nodes::Nodes,
    standing::Admission,
    upstream::HubOrigin,
};
pub use self::{
    coordinator::{MemberStatus, RegionStatus},
    standing::WritePause,
};
use crate::{
    Node, NodeName,
    calls::ReadIndexBatcher,
    feed::RelayLog,
    link::{Endpoint, StreamKind, LinkConfig, OpenError, wire::GatewayAddress},
    machine::Term,
    mirrored::Mirrors,
    pump::Pump,
    relay::Relay,
    replica::{ReplicaSlot, ReplicaSource},
    serve::{SNAPSHOTS_MAX, LogServer},
    spool::Spool,
    status::{LinkStatus, NodeDocument, LinkRole, StatusSource},
    topologies::{TopologyStore, record_of},
};
use meridian_revlog::topology::{Role, Topology, Trust};

/// What a hub is told by configuration.
#[derive(Clone, Debug)]
pub struct HubConfig {
    /// Who it is; its certificate says the same, and that it may be a hub.
    pub me: NodeName,
    /// UDP: where nodes link to.
    pub listen: SocketAddr,
    /// Certificates and transport.
    pub link: LinkConfig,
    /// Bytes of coded log that are kept for resuming readers.
    pub window_bytes: usize,
}

/// A running hub.
pub struct Hub {
    nodes: Arc<Nodes>,
    log: Arc<RelayLog>,
    replaced: Arc<Notify>,
    mirrors: Arc<Mirrors>,
    presented: Arc<VirtualCluster>,
    endpoint: Arc<Endpoint>,
    local_addr: SocketAddr,
}

impl Hub {
    /// Opens the endpoint, begins to read the log of `home` and to serve it.
    ///
    /// # Errors
    /// [`OpenError`], if certificates or the address cannot be used.
    pub fn start(
        config: HubConfig,
        home: Arc<dyn Home>,
        log: Arc<dyn Log>,
        tasks: &TaskGroup,
    ) -> Result<Self, OpenError> {
        let HubConfig {
            me,
            listen,
            link,
            window_bytes,
        } = config;
        let tasks = tasks.child("hub");
        let endpoint = Arc::new(Endpoint::open(Some(listen), &link, &me, &tasks)?);
        let bound = endpoint.local_addr();
        let local_addr = bound.map_err(|source| OpenError::Bind {
            address: listen,
            source,
        })?;
        let presented = Arc::new(VirtualCluster::new(home, log));
        let home: Arc<dyn Home> = Arc::clone(&presented) as Arc<dyn Home>;
        let relay = Relay::new(window_bytes);
        let replica = Arc::<ReplicaSlot>::default();
        let encoder = EncoderConfig::new(Epoch::ZERO);
        let admission = Admission::new(Arc::clone(&relay));
        let front = RoutedHome::new(Arc::clone(&home), Arc::clone(&admission), tasks.clone());
        let front: Arc<dyn Home> = Arc::new(front);
        let server = LogServer {
            relay: Arc::clone(&relay),
            replica,
            home: Some(presented.clone()),
            // A hub that leads serves whoever has a certificate.
            gate: admission.gate(),
            encoder,
            served: Arc::default(),
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
        };
        let (events, arriving) = mpsc::channel(EVENTS_MAX);
        let seen = watch::Sender::new(Vec::new());
        let nodes = Arc::new(Nodes {
            me,
            instance: fastrand::u64(..),
            server,
            admission,
            topologies: TopologyStore::new(Arc::clone(&relay), link.trust()?),
            shared_with_login: ReadIndexBatcher::with_login(Arc::clone(&front), &tasks),
            shared: ReadIndexBatcher::of_home(Arc::clone(&front), &tasks),
            spool: Spool::new(Arc::clone(&home), tasks.clone()),
            open_calls: drain::OpenCalls::default(),
            home: front,
            tracker: Arc::default(),
            events,
            seen: seen.subscribe(),
            directory: directory::GatewayDirectory::default(),
            links: dashmap::DashMap::new(),
            status: StatusSource::default(),
            gathered: tokio::sync::Mutex::default(),
            tasks: tasks.clone(),
        });
        let replaced = Arc::new(Notify::new());
        let pump = Pump::new(
            presented.clone(),
            Arc::clone(&relay),
            encoder,
            Arc::clone(&replaced),
            Arc::clone(&nodes.server.replica),
            nodes.admission.gate(),
        );
        let mirrors = Arc::<Mirrors>::default();
        let coordinator =
            Coordinator::new(Arc::clone(&relay), seen, Arc::clone(&mirrors), first_term());
        tasks.spawn_permanent("pump", crate::until(tasks.token(), pump.run()));
        tasks.spawn_permanent(
            "coordinator",
            crate::until(tasks.token(), coordinator.run(arriving)),
        );
        tasks.spawn_permanent(
            "accept",
            crate::until(
                tasks.token(),
                nodes::accept(Arc::clone(&nodes), Arc::clone(&endpoint)),
            ),
        );
        tasks.spawn_permanent(
            "samples",
            crate::until(
                tasks.token(),
                crate::status::sample(Arc::clone(&nodes.tracker)),
            ),
        );
        let upstream = Arc::new(HubOrigin(presented.clone()));
        Ok(Self {
            log: Arc::new(RelayLog::new(relay, upstream)),
            nodes,
            replaced,
            mirrors,
            presented,
            endpoint,
            local_addr,
        })
    }

    /// Where nodes link to.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// The log for this process's own replica: no second watch on the home.
    pub fn log(&self) -> Arc<dyn Log> {
        Arc::clone(&self.log) as Arc<dyn Log>
    }

    /// The home as calls that come over links find it: what calls of this process's own go to.
    pub fn home(&self) -> Arc<dyn Home> {
        Arc::clone(&self.nodes.home)
    }

    /// Tells the hub how it stands. One that is told nothing leads, in a home that has never moved.
    /// While it leads or holds, nodes are served the log in the record's epoch; holding, writes wait,
    /// and all calls do once the record is handed over; standing by, calls go to the uplink, and nodes
    /// are told to go to the home of the record; unknown, all calls wait. Whatever the home answers from
    /// here on carries the record's cluster id and epoch.
    pub fn set_role(&self, role: &Role) {
        if let Some(record) = record_of(role) {
            self.nodes.topologies.observe(record);
            // Before anybody is let in to it.
            self.presented.set_cluster_id(record.cluster_id);
            self.presented.set_epoch(record.epoch);
            if record.home == self.nodes.me.region {
                self.presented.set_term_epoch(record.epoch);
            }
        }
        self.nodes.admission.set_role(role);
    }

    /// Returns recent revisions that no call through this hub created ([`VirtualCluster::direct_writes`]).
    pub async fn direct_writes(&self) -> Vec<DirectWrite> {
        self.presented.direct_writes().await
    }

    /// The random number that identifies this hub process.
    pub fn instance(&self) -> u64 {
        self.nodes.instance
    }

    /// Returns the name and [`Hub::instance`] of the hub at `address`, if one of this region responds there.
    /// The caller sets the timeout.
    pub async fn identify(&self, address: &str) -> Option<(NodeName, u64)> {
        let link = self.endpoint.connect_hub(address).await.ok()?;
        let (mut send, mut recv) = link.open(StreamKind::Instance).await.ok()?;
        send.open_and_finish().await.ok()?;
        let instance = recv.message().await.ok()?;
        link.close("hub identified");
        (link.peer().region == self.nodes.me.region).then(|| (link.peer().clone(), instance))
    }

    /// The signer and verifier of topology records.
    pub fn trust(&self) -> &Trust {
        &self.nodes.topologies.trust
    }

    /// Whether `node` is connected with a certificate that has the hub right.
    pub fn has_hub_right(&self, node: &NodeName) -> bool {
        let entry = self.nodes.links.get(node);
        entry.is_some_and(|entry| entry.1.peer_is_hub())
    }

    /// Advertises this process's etcd client URLs to the gateways of its region.
    pub fn advertise_gateway(&self, urls: &[String]) {
        self.nodes.directory.insert(&self.nodes.me, None, urls);
    }

    /// The gateways of this hub's region that are linked to it, and its own.
    pub fn region_gateways(&self) -> Vec<GatewayAddress> {
        self.nodes.directory.of_region(&self.nodes.me.region)
    }

    /// Holds new writes until what is returned is dropped.
    pub fn pause_writes(&self) -> WritePause {
        self.nodes.admission.pause_writes()
    }

    /// Tells that a move is about to begin that may hold writes for so long: they wait until it has ended.
    pub fn expect_pause(&self, pause: Duration) {
        self.nodes.admission.expect_pause(pause);
    }

    /// Names where calls go while this hub stands by: this process's node, which from now on never
    /// links to this hub. To be called before the hub stands by for the first time.
    pub fn set_uplink(&self, node: &Node) {
        node.is_beside(&self.nodes.me);
        self.nodes
            .admission
            .set_uplink(node.home(), Some(node.hub_link()));
    }

    /// Tells of a record that was found elsewhere: in a peer's answer, or on disk. If its epoch is above
    /// the hub's own, the hub serves nobody until it is told how it stands.
    pub fn observe_topology(&self, record: &Topology) {
        self.nodes.topologies.observe(record);
        self.nodes.admission.observe_epoch(record.epoch());
    }

    /// Tells of the record in this hub's own home, before it is known how the hub stands by it: hubs of
    /// other sites that ask get it for an answer.
    pub fn confirm_topology(&self, record: &Topology) {
        self.nodes.topologies.observe(record);
        self.nodes.admission.confirm();
    }

    /// The newest record that this hub was told or has heard of.
    pub fn topologies(&self) -> watch::Receiver<Option<Topology>> {
        self.nodes.topologies.subscribe()
    }

    /// How far the mirror of a region's site is: the home's revision that its standby has; told within
    /// 10 ms of the time on the way. None while there is none ([`Node::set_site_mirror`]).
    pub fn site_mirror_position(&self, region: &str) -> watch::Receiver<Option<Revision>> {
        self.mirrors.of(region)
    }

    /// Names who keeps the replica that joiners are served from.
    pub fn set_replica(&self, replica: Arc<dyn ReplicaSource>) {
        self.nodes.server.replica.set(replica);
    }

    /// Names the directory in which the home's database is kept for standbys that begin; one of the
    /// system's for large temporary files ([`SPOOL_DIR`](crate::SPOOL_DIR)) otherwise.
    pub fn set_spool_dir(&self, dir: std::path::PathBuf) {
        self.nodes.spool.set_dir(dir);
    }

    /// Says what this process answers when it is asked for its status: a JSON document.
    pub fn set_status(&self, status: Arc<dyn Fn() -> String + Send + Sync>) {
        self.nodes.status.fill(status);
    }

    /// The home turned out to be another cluster, or to have gone back in time: the log begins anew.
    pub fn home_replaced(&self) {
        self.replaced.notify_one();
    }

    /// The status of every node, each asked now.
    pub async fn status_all(&self) -> Vec<NodeDocument> {
        nodes::status_all(&self.nodes).await
    }

    /// How the link stands.
    pub fn status(&self) -> LinkStatus {
        let regions = self.nodes.seen.borrow().clone();
        let held = self.nodes.server.relay.stats();
        LinkStatus {
            regions: Some(regions),
            posture: self.nodes.admission.label(),
            ..LinkStatus::of(
                LinkRole::Hub,
                &held,
                &self.nodes.tracker,
                &self.nodes.server.served,
            )
        }
    }
}

/// Terms of a hub that starts anew are above those of before: it begins at the time of day in
/// milliseconds, and changes assignments less than a thousand times a second.
fn first_term() -> Term {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Term::new(since.map_or(1, |since| since.as_millis() as u64))
}

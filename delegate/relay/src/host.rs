//! [`Host`]: the state that the hub and the node of one process share, and their access to the process's other components.
//!
//! The links start first, because the replica, the mirror and the site depend on them. Those components are attached here
//! afterwards, so that the links can serve snapshots and status from them. The host also keeps the newest topology record
//! (the signed record that names the home), whichever link or component has received it.

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use meridian_keyspace::{Revision, SharedKeyspace};
use meridian_revlog::{
    Epoch, EpochStart,
    topology::{Topology, Trust},
};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    relay::Relay,
    replica::{ReplicaSlot, ReplicaSource},
    site::SiteService,
    wire::NeighbourAddress,
};

/// The limit on queued addresses of neighbours. A node needs the address of only one running neighbour to find all others.
const INTRODUCTIONS_MAX: usize = 64;

/// The process in which a [`Node`](crate::Node) and possibly a [`Hub`](crate::Hub) run.
pub struct Host {
    trust: Trust,
    /// The newest authentic topology record.
    topology: watch::Sender<Option<Topology>>,
    relays: Mutex<Vec<(Arc<Relay>, Arc<ReplicaSlot>)>>,
    /// The addresses of the region's other nodes that a hub has reported. The process's node takes them from here.
    introductions: Mutex<Vec<NeighbourAddress>>,
    components: OnceLock<Components>,
    site: OnceLock<Weak<dyn SiteService>>,
    is_stopping: AtomicBool,
    /// The threads for the work that peers request: calls, snapshots and status.
    pub(crate) workers: TaskGroup,
}

/// The components that use the links, and therefore start after them.
pub struct Components {
    /// The replica from which snapshots and history are served.
    pub replica: Arc<dyn ReplicaSource>,
    /// Produces the process's JSON status for peers.
    pub status: Box<dyn Fn() -> String + Send + Sync>,
    /// The etcd client URLs to advertise to the region's gateways, if the process serves etcd clients.
    pub gateway_urls: Option<Vec<String>>,
    /// Returns the last revision that the process's `[mirror]` has applied, for the hub's status.
    pub mirror: Option<Box<dyn Fn() -> Revision + Send + Sync>>,
}

impl Host {
    /// Creates the shared state. Calls, snapshots and status requests of peers run on the threads of `workers`.
    pub fn new(trust: Trust, workers: &TaskGroup) -> Arc<Self> {
        Arc::new(Self {
            trust,
            topology: watch::Sender::default(),
            relays: Mutex::default(),
            introductions: Mutex::default(),
            components: OnceLock::new(),
            site: OnceLock::new(),
            is_stopping: AtomicBool::new(false),
            workers: workers.clone(),
        })
    }

    /// The signer and verifier of topology records.
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Makes the process's other components available to peers. Later calls are ignored.
    pub fn attach(&self, components: Components) {
        for (_, slot) in &*self.relays.lock() {
            slot.set(components.replica.clone());
        }
        let _ = self.components.set(components);
    }

    /// Makes the process's site available to the links. Later calls are ignored.
    pub fn attach_site(&self, site: Weak<dyn SiteService>) {
        let _ = self.site.set(site);
        self.site()
            .inspect(|site| site.observe_epoch(self.newest_epoch()));
    }

    /// Stores a verified topology record if it is the newest so far. The sessions then send it to all peers.
    pub fn observe_topology(&self, record: &Topology) {
        self.site()
            .inspect(|site| site.observe_epoch(record.epoch()));
        // The relays must have the epoch boundaries before any task reacts to the record.
        for (relay, _) in &*self.relays.lock() {
            EpochStart::succession(record.bases()).for_each(|start| relay.add_epoch(start));
        }
        self.topology.send_if_modified(|newest| {
            let is_newer = newest.as_ref().is_none_or(|old| record.supersedes(old));
            if is_newer {
                *newest = Some(record.clone());
            }
            is_newer
        });
    }

    /// Subscribes to the newest topology record from any source.
    pub fn topologies(&self) -> watch::Receiver<Option<Topology>> {
        self.topology.subscribe()
    }

    /// The newest topology record from any source.
    pub fn topology(&self) -> watch::Ref<'_, Option<Topology>> {
        self.topology.borrow()
    }

    /// The process's replica, once it is loaded.
    pub fn replica(&self) -> Option<Arc<SharedKeyspace>> {
        self.components()?.replica.replica()
    }

    /// Records that the process is shutting down, so that no hub chooses it as a region's delegate any more.
    pub fn note_stopping(&self) {
        self.is_stopping.store(true, Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Relaxed)
    }

    pub(crate) fn newest_epoch(&self) -> Epoch {
        self.topology()
            .as_ref()
            .map_or(Epoch::ZERO, Topology::epoch)
    }

    pub(crate) fn add_relay(&self, relay: Arc<Relay>, replica: Arc<ReplicaSlot>) {
        self.relays.lock().push((relay, replica));
    }

    /// The relay that was added first. In a hub's process, this is the hub's relay.
    pub(crate) fn first_relay(&self) -> Option<(Arc<Relay>, Arc<ReplicaSlot>)> {
        self.relays.lock().first().cloned()
    }

    pub(crate) fn introduce(&self, node: NeighbourAddress) {
        let mut introductions = self.introductions.lock();
        if introductions.len() < INTRODUCTIONS_MAX {
            introductions.push(node);
        }
    }

    pub(crate) fn take_introductions(&self) -> Vec<NeighbourAddress> {
        std::mem::take(&mut self.introductions.lock())
    }

    pub(crate) fn components(&self) -> Option<&Components> {
        self.components.get()
    }

    pub(crate) fn status(&self) -> Option<String> {
        Some((self.components()?.status)())
    }

    pub(crate) fn site(&self) -> Option<Arc<dyn SiteService>> {
        self.site.get()?.upgrade()
    }
}

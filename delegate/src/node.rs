//! A node behind a hub: takes the log from its region's delegate or from the hub, serves it to its
//! region's members while it is the delegate itself, and carries calls to the hub.
//!
//! Invariant: one subscription fills the relay at a time, two only while the one is exchanged for
//! the other; whoever reads here reads the relay. What is used, the machines say.

mod driver;
mod members;
mod published;
mod session;
mod stream;
mod tail;
mod upstream;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use meridian_home::Home;
use meridian_keyspace::Revision;
use meridian_revlog::{EncoderConfig, Epoch, Log};
use meridian_runtime::TaskGroup;
use tokio::sync::{Semaphore, mpsc, watch};

pub use self::upstream::SnapshotProgress;
use self::{
    driver::{Driver, EVENTS_MAX},
    members::Members,
    published::Published,
    session::SessionConfig,
    upstream::NodeOrigin,
};
use crate::{
    NodeName,
    calls::{self, LinkHome},
    feed::RelayLog,
    ledger::LinkTracker,
    link::{Endpoint, StreamKind, Link, LinkConfig, OpenError, StreamError, wire::GatewayAddress},
    machine::{Assignment, source::Source},
    metrics,
    mirrored::Target,
    ranging::RttMonitor,
    relay::Relay,
    replica::{ReplicaSlot, ReplicaSource},
    serve::{SNAPSHOTS_MAX, LogServer},
    status::{self, LinkStatus, NodeDocument, LinkRole, StatusSource},
    topologies::TopologyStore,
};
use meridian_revlog::topology::{Topology, Trust};

/// How long the hub may take to gather every node's status: above its own bound (2.5 s).
const STATUS_ALL_DEADLINE: Duration = Duration::from_millis(2800);

/// What a node is told by configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Who it is; its certificate says the same.
    pub me: NodeName,
    /// The hubs (host:port), the best first.
    pub hubs: Vec<String>,
    /// UDP: where it serves the members of its region.
    pub listen: SocketAddr,
    /// Where members are told to link to (host:port); none: where it listens.
    pub advertise: Option<String>,
    /// Certificates and transport.
    pub link: LinkConfig,
    /// Bytes of coded log that are kept for resuming readers.
    pub window_bytes: usize,
}

/// A running node.
pub struct Node {
    members: Arc<Members>,
    published: Arc<Published>,
    upstream: Arc<NodeOrigin>,
    log: Arc<RelayLog>,
    home: Arc<LinkHome>,
    rtt_monitor: Arc<RttMonitor>,
    /// Where other regions measure the way to here.
    rtt_address: OnceLock<String>,
    advertise: String,
    local_addr: SocketAddr,
}

impl Node {
    /// Opens the endpoint and begins to look for a hub.
    ///
    /// # Errors
    /// [`OpenError`], if certificates or the address cannot be used.
    pub fn start(config: NodeConfig, tasks: &TaskGroup) -> Result<Self, OpenError> {
        let trust = config.link.trust()?;
        Self::start_with(config, trust, tasks)
    }

    /// Like [`Node::start`], for a node that shares `trust` with the hub in its process.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start_with(
        config: NodeConfig,
        trust: Trust,
        tasks: &TaskGroup,
    ) -> Result<Self, OpenError> {
        let NodeConfig {
            me,
            hubs,
            listen,
            advertise,
            link,
            window_bytes,
        } = config;
        let tasks = tasks.child("link");
        let endpoint = Arc::new(Endpoint::open(Some(listen), &link, &me, &tasks)?);
        let bound = endpoint.local_addr();
        let local_addr = bound.map_err(|source| OpenError::Bind {
            address: listen,
            source,
        })?;
        let relay = Relay::new(window_bytes);
        let topologies = TopologyStore::new(Arc::clone(&relay), trust);
        let published = Published::new();
        let tracker = Arc::<LinkTracker>::default();
        let replica = Arc::<ReplicaSlot>::default();
        let upstream = Arc::new(NodeOrigin::new(
            Arc::clone(&relay),
            Arc::clone(&replica),
            published.source.subscribe(),
            published.hub.subscribe(),
            Arc::clone(&published.received),
        ));
        let log = Arc::new(RelayLog::new(
            Arc::clone(&relay),
            Arc::new(Arc::clone(&upstream)),
        ));
        let home = LinkHome::new(
            Arc::clone(&published) as Arc<dyn calls::LinkProvider>,
            &tasks,
        );
        let (tell, happened) = mpsc::channel(EVENTS_MAX);
        let advertise = advertise.unwrap_or_else(|| local_addr.to_string());
        let session = SessionConfig {
            me: me.clone(),
            instance: fastrand::u64(..),
            serves: Some(advertise.clone()),
            relay: Arc::clone(&relay),
            topologies: Arc::clone(&topologies),
            published: Arc::clone(&published),
        };
        let members = Arc::new(Members {
            me,
            instance: session.instance,
            server: LogServer {
                relay: Arc::clone(&relay),
                replica,
                home: None,
                gate: published.gate.subscribe(),
                encoder: EncoderConfig::new(Epoch::ZERO),
                served: Arc::default(),
                snapshots: Semaphore::new(SNAPSHOTS_MAX),
            },
            region_index: home.region_index(),
            home: Arc::clone(&home) as Arc<dyn Home>,
            published: Arc::clone(&published),
            topologies,
            tell: tell.clone(),
            tracker: Arc::clone(&tracker),
            status: StatusSource::default(),
            tasks: tasks.clone(),
        });
        let driver = Driver::new(
            session,
            hubs,
            Arc::clone(&endpoint),
            Arc::clone(&upstream),
            Arc::clone(&members),
            tasks.clone(),
            tell,
        );
        let rtt_monitor = RttMonitor::start(Arc::clone(&endpoint), &tasks);
        let accept = members::accept(Arc::clone(&members), Arc::clone(&endpoint));
        let sample = crate::status::sample(tracker);
        tasks.spawn_permanent("driver", crate::until(tasks.token(), driver.run(happened)));
        tasks.spawn_permanent("accept", crate::until(tasks.token(), accept));
        tasks.spawn_permanent("samples", crate::until(tasks.token(), sample));
        Ok(Self {
            members,
            published,
            upstream,
            log,
            home,
            rtt_monitor,
            rtt_address: OnceLock::new(),
            advertise,
            local_addr,
        })
    }

    /// The verifier of topology records.
    pub fn trust(&self) -> &Trust {
        &self.members.topologies.trust
    }

    /// Where members link to.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Where nodes of other regions measure the way to here (host:port).
    pub fn rtt_address(&self) -> &str {
        self.rtt_address.get().unwrap_or(&self.advertise)
    }

    /// Has them measure it elsewhere, on an emulated path, say; the first one counts.
    pub fn set_rtt_address(&self, address: String) {
        let _ = self.rtt_address.set(address);
    }

    /// Measures the way to nodes of other regions.
    pub fn rtt_monitor(&self) -> &Arc<RttMonitor> {
        &self.rtt_monitor
    }

    /// The home, as it is reached through the hub.
    pub fn home(&self) -> Arc<dyn Home> {
        Arc::clone(&self.home) as Arc<dyn Home>
    }

    /// The log.
    pub fn log(&self) -> Arc<dyn Log> {
        Arc::clone(&self.log) as Arc<dyn Log>
    }

    /// Advertises this process's etcd client URLs to the gateways of its region. The first call counts.
    pub fn advertise_gateway(&self, urls: &[String]) {
        let _ = self.published.advertised.set(GatewayAddress {
            name: self.members.me.name.clone(),
            urls: urls.to_vec(),
        });
    }

    /// The gateways of this region, as the hub last listed them. The list is kept while no hub is reachable.
    pub fn region_gateways(&self) -> Vec<GatewayAddress> {
        self.published.gateways.borrow().clone()
    }

    /// Names who keeps the replica that joiners are served from.
    pub fn set_replica(&self, replica: Arc<dyn ReplicaSource>) {
        self.members.server.replica.set(replica);
    }

    /// Says what this process answers when it is asked for its status: a JSON document.
    pub fn set_status(&self, status: Arc<dyn Fn() -> String + Send + Sync>) {
        self.members.status.fill(status);
    }

    /// Says how far this process's mirror is: the home's revision that its standby has. The hub shows
    /// it.
    pub fn set_mirror(&self, position: Arc<dyn Fn() -> Revision + Send + Sync>) {
        self.published.mirrored.fill(Target::Any, position);
    }

    /// The same of the mirror into the cluster that can be the home: the hub goes by it when the home
    /// moves.
    pub fn set_site_mirror(&self, position: Arc<dyn Fn() -> Revision + Send + Sync>) {
        self.published.mirrored.fill(Target::Site, position);
    }

    /// The regions of which a hub has said, since this node began, what its own home says of who leads.
    /// What it said is in [`Node::topologies`] before.
    pub fn confirmed_regions(&self) -> watch::Receiver<BTreeSet<String>> {
        self.published.answered.subscribe()
    }

    /// Says that calls come here that this process's hub passes on: the node never uses that hub.
    pub(crate) fn is_beside(&self, hub: &NodeName) {
        let _ = self.published.own_hub.set(hub.clone());
    }

    /// The link to the hub in use, as it comes and goes.
    pub(crate) fn hub_link(&self) -> watch::Receiver<Option<Link>> {
        self.published.hub.subscribe()
    }

    /// That position has changed: the hub is told within 10 ms, not with the next heartbeat.
    pub fn mirror_advanced(&self) {
        self.published.mirror_moved.send_replace(());
    }

    /// Tells of a record of the home that was found elsewhere: in the log, or on disk. A newer one than
    /// is known leads this node to the hubs of its home, and goes on to every peer.
    pub fn observe_topology(&self, record: &Topology) {
        self.members.topologies.observe(record);
    }

    /// The newest record of the home that this node has heard of, from any hub, from its region, or by
    /// [`Node::observe_topology`].
    pub fn topologies(&self) -> watch::Receiver<Option<Topology>> {
        self.members.topologies.subscribe()
    }

    /// The home turned out to be another cluster, or to have gone back in time: what the window
    /// holds is not of this home.
    pub fn home_replaced(&self) {
        self.upstream.discard_log();
    }

    /// The status of every node, as the hub gathers it.
    ///
    /// # Errors
    /// Why it cannot be had, in words.
    pub async fn status_all(&self) -> Result<Vec<NodeDocument>, String> {
        let hub: Option<Link> = self.published.hub.borrow().clone();
        let hub = hub.ok_or(
            "this node is linked to no hub just now: ask a node that is, or check link.hubs, and that their UDP ports can be reached from here",
        )?;
        let asking = async {
            let (mut send, mut recv) = hub.open(StreamKind::StatusAll).await?;
            send.open_and_finish().await?;
            status::recv_documents(&mut recv).await
        };
        let asked = tokio::time::timeout(STATUS_ALL_DEADLINE, asking).await;
        let asked = asked.map_err(|_| {
            format!(
                "hub {} does not answer; try again, and look at its own `meridian status`",
                hub.peer()
            )
        })?;
        asked.map_err(|error: StreamError| error.to_string())
    }

    /// How the link stands.
    pub fn status(&self) -> LinkStatus {
        let seen = self.published.seen.borrow().clone();
        let Members {
            me,
            server,
            tracker,
            ..
        } = &*self.members;
        let held = server.relay.stats();
        let assignment = seen.assignment.as_ref();
        let delegate = assignment.and_then(Assignment::delegate_name);
        let role = match delegate {
            Some(delegate) if delegate == me => LinkRole::Delegate,
            Some(_) | None => LinkRole::Member,
        };
        let position = held.at.map_or(Revision::ZERO, |at| at.revision);
        let lag_revisions = seen.head.get().saturating_sub(position.get()).max(0);
        metrics::lag(lag_revisions);
        LinkStatus {
            source: match seen.source {
                Some(Source::Hub) => "hub",
                Some(Source::Delegate(_)) => "delegate",
                Some(Source::None) | None => "none",
            }
            .to_owned(),
            hub: seen.hub.as_ref().map(ToString::to_string),
            delegate: delegate.map(ToString::to_string),
            term: assignment.map_or(0, |assignment| assignment.term.get()),
            head: seen.head.get().max(position.get()),
            lag_revisions,
            snapshot: self.upstream.progress(),
            ..LinkStatus::of(role, &held, tracker, &server.served)
        }
    }
}

//! The state that a node's tasks share, and the events that those tasks report to the node's driver.
//!
//! The driver (`driver.rs`) decides which hub and log source the node uses, and publishes the result in [`NodeState`]. The
//! tasks that run sessions and log subscriptions read that state, and send [`NodeEvent`]s back to the driver.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use meridian_home::authority::HubState;
use meridian_keyspace::Revision;
use meridian_link::{CloseReason, Link, LinkError, NodeName, StreamError};
use meridian_revlog::{Epoch, LogError};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use super::vouches::Vouches;
use crate::{
    calls::client::{CurrentLinks, LinkHome},
    local::LocalNode,
    machine::{Assignment, Term, source::Source},
    neighbours::Neighbours,
    relay::unavailable,
    status::SnapshotProgress,
    wire::{GatewayAddress, Heartbeat, PROTOCOL},
};

/// The capacity of the driver's queue of events. Each session reports about ten events per second.
const EVENTS_MAX: usize = 1024;

/// Maximum time to wait for a log source. Long enough for a hub to restart.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct NodeState {
    pub(super) local: Arc<LocalNode>,
    /// The `host:port` at which this node serves members.
    pub(super) address: String,
    pub(super) neighbours: Arc<Neighbours>,
    pub(super) home: Arc<LinkHome>,
    pub(super) links: Arc<CurrentLinks>,
    /// Whether `links` has a hub.
    pub(super) has_hub: watch::Sender<bool>,
    /// The link that last delivered the log.
    pub(super) source: watch::Sender<Option<Link>>,
    pub(super) assignment: watch::Sender<Option<Assignment>>,
    /// The hubs that have a session with this node.
    pub(super) connected_hubs: watch::Sender<BTreeSet<NodeName>>,
    /// The regions whose hub has sent the topology record of its own cluster.
    pub(super) confirmed_regions: watch::Sender<BTreeSet<String>>,
    /// The highest revision that the log source reported as compacted. `i64::MAX` after the log was discarded.
    pub(super) compacted_revision: AtomicI64,
    pub(super) reported: Mutex<ReportedState>,
    pub(super) mirror_advanced: watch::Sender<()>,
    pub(super) vouches: Vouches,
    events: mpsc::Sender<NodeEvent>,
}

/// Values that are shown in the status and in etcd's member list. They affect no decision.
#[derive(Default)]
pub(super) struct ReportedState {
    pub(super) hub: Option<NodeName>,
    pub(super) head: Revision,
    pub(super) source: Source,
    pub(super) snapshot: Option<SnapshotProgress>,
    pub(super) gateways: Vec<GatewayAddress>,
}

/// Identifies a task of the driver. Reports from cancelled tasks are ignored.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct TaskId(pub(super) u64);

pub(super) enum NodeEvent {
    Hub(TaskId, HubEvent),
    Delegate(TaskId, DelegateEvent),
    Stream(TaskId, StreamEvent),
    /// Another node of the region has sent its assignment.
    Gossip(Assignment),
    /// The addresses of hubs, some of which may be new.
    Hubs(Vec<String>),
}

pub(super) enum HubEvent {
    /// The handshake is complete.
    Reached,
    /// The hub has accepted this node, in this epoch.
    Up(Link, Epoch),
    Assigned(Assignment),
    Heartbeat {
        head: Revision,
        lacks_lease: bool,
    },
    /// The hub has a topology record with this epoch.
    Epoch(Epoch),
    /// The hub has stopped leading.
    Moved {
        forwards: bool,
    },
    /// The session carries no log or calls. The driver does not dial the session's address again until the session ends.
    ///
    /// This happens in three cases:
    ///
    /// - The hub runs in this process.
    /// - The hub is already connected under another address.
    /// - This process runs the home's elected hub, and only polls a standby's hub.
    Inactive,
    Down(SessionError),
}

pub(super) enum DelegateEvent {
    Up(Link),
    Heartbeat(Heartbeat),
    Down(SessionError),
}

pub(super) enum StreamEvent {
    Up,
    Rejected,
    Down(String),
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("the hub does not lead")]
    NotHome,
    #[error("the delegate's certificate has fewer rights than this node's")]
    UntrustedDelegate,
    #[error("the hub was already connected under another address")]
    Duplicate,
    #[error("the peer uses link protocol {0}, this node {PROTOCOL}. Run compatible releases.")]
    Protocol(u32),
}

impl SessionError {
    pub(super) fn is_duplicate_name(&self) -> bool {
        matches!(self, Self::Stream(StreamError::Closed(CloseReason::Remote(reason))) if reason == crate::wire::DUPLICATE_NAME)
    }

    /// Whether the error will recur until an operator fixes its cause.
    pub(super) fn is_persistent(&self) -> bool {
        self.is_duplicate_name()
            || matches!(
                self,
                Self::Link(LinkError::Handshake(CloseReason::Tls(_)))
                    | Self::Stream(StreamError::Closed(CloseReason::Tls(_)))
                    | Self::Protocol(_)
            )
    }
}

impl NodeState {
    pub(super) fn new(
        local: Arc<LocalNode>,
        address: String,
        neighbours: Neighbours,
        own_hub: Option<watch::Receiver<HubState>>,
    ) -> (Arc<Self>, mpsc::Receiver<NodeEvent>) {
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        let links = Arc::new(CurrentLinks {
            own_hub,
            relay: Some(local.relay().clone()),
            ..CurrentLinks::default()
        });
        let state = Self {
            home: LinkHome::new(
                links.clone(),
                &local.tasks.child_beside("home", &local.host.workers),
            ),
            local,
            address,
            neighbours: Arc::new(neighbours),
            links,
            has_hub: Default::default(),
            source: Default::default(),
            assignment: Default::default(),
            connected_hubs: Default::default(),
            confirmed_regions: Default::default(),
            compacted_revision: Default::default(),
            reported: Default::default(),
            mirror_advanced: Default::default(),
            vouches: Default::default(),
            events,
        };
        (Arc::new(state), receiver)
    }

    pub(super) async fn report(&self, report: NodeEvent) {
        // Sending fails only during shutdown.
        let _ = self.events.send(report).await;
    }

    pub(super) fn term(&self) -> Term {
        let assignment = self.assignment.borrow();
        assignment.as_ref().map_or(Term::default(), |a| a.term)
    }

    pub(super) fn delegate(&self) -> Option<NodeName> {
        self.assignment.borrow().as_ref()?.delegate_name().cloned()
    }

    /// Whether this process also runs the elected hub of `region`.
    pub(super) fn is_hub_of(&self, region: &str) -> bool {
        self.local.me.region == region
            && self
                .links
                .own_hub
                .as_ref()
                .is_some_and(|hub| hub.borrow().is_elected)
    }

    pub(super) fn hub_link(&self) -> Option<Link> {
        self.links.hub.borrow().clone()
    }

    pub(super) fn set_hub_link(&self, link: Option<Link>) {
        let router = self.local.endpoint.router();
        router.set_hub(link.as_ref(), &self.local.tasks);
        self.has_hub.send_replace(link.is_some());
        self.links.hub.send_replace(link);
    }

    /// Returns the hub link on which to retry a request that failed on `link`, or `None` if it failed at the hub.
    /// A hub's history reaches further back than a delegate's.
    pub(super) fn fallback_hub(&self, link: &Link) -> Option<Link> {
        self.hub_link().filter(|hub| !hub.is_same(link))
    }

    pub(super) async fn source_link(&self) -> Result<Link, LogError> {
        let mut source = self.source.subscribe();
        let _ = timeout(SOURCE_TIMEOUT, source.wait_for(Option::is_some)).await;
        let link = source.borrow().clone();
        link.ok_or_else(|| unavailable("not connected to a hub or delegate"))
    }

    /// Discards a log that belongs to a different history from the home's. The log's readers then need a snapshot.
    pub(super) fn discard_log(&self) {
        self.compacted_revision.store(i64::MAX, Ordering::SeqCst);
        self.local.server.replica.invalidate(None);
        self.local.relay().discard();
    }
}

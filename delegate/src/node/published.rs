//! What the driver publishes, for the sessions, the members, the calls and status.
//!
//! Invariant: the driver alone writes it (what has come in is counted by who takes it in); a link
//! that is here may have ended. It does not know why things stand as they do.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Instant,
};

use async_trait::async_trait;
use meridian_home::CallError;
use meridian_keyspace::Revision;
use tokio::{sync::watch, time::timeout_at};

use crate::{
    NodeName,
    calls::LinkProvider,
    link::{Link, wire::GatewayAddress},
    machine::{Assignment, source::Source},
    mirrored::MirrorPosition,
    serve::Gate,
};

/// What others want to know of the driver's state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) hub: Option<NodeName>,
    pub(crate) head: Revision,
    pub(crate) assignment: Option<Assignment>,
    pub(crate) source: Option<Source>,
}

/// Where the driver publishes.
pub(crate) struct Published {
    /// The hubs that have a session with this node.
    pub(super) connected_hubs: watch::Sender<BTreeSet<NodeName>>,
    pub(crate) hub: watch::Sender<Option<Link>>,
    pub(crate) delegate: watch::Sender<Option<Link>>,
    pub(crate) source: watch::Sender<Option<Link>>,
    pub(crate) gate: watch::Sender<Gate>,
    pub(crate) seen: watch::Sender<Seen>,
    /// This process's etcd client URLs, if it is a gateway.
    pub(crate) advertised: OnceLock<GatewayAddress>,
    /// The region's gateways, as the hub in use last listed them.
    pub(crate) gateways: watch::Sender<Vec<GatewayAddress>>,
    /// Bytes of log and snapshots that have come in.
    pub(crate) received: Arc<AtomicU64>,
    /// How far this process's mirror is.
    pub(crate) mirrored: Arc<MirrorPosition>,
    /// Told when that has changed.
    pub(crate) mirror_moved: watch::Sender<()>,
    /// Regions whose hubs have said who leads.
    pub(crate) answered: watch::Sender<BTreeSet<String>>,
    /// The hub of this process, whose uplink this node is: never the node's own hub.
    pub(crate) own_hub: OnceLock<NodeName>,
}

impl Published {
    /// Whether this is the hub that passes calls on over this node.
    pub(crate) fn is_own_hub(&self, hub: &NodeName) -> bool {
        self.own_hub.get().is_some_and(|own| own == hub)
    }

    /// A hub of this region has said who leads; the record it told is known.
    pub(crate) fn has_answered(&self, region: &str) {
        self.answered
            .send_if_modified(|known| known.insert(region.to_owned()));
    }
}

impl Published {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            hub: watch::Sender::new(None),
            delegate: watch::Sender::new(None),
            source: watch::Sender::new(None),
            gate: watch::Sender::new(Gate::Closed),
            seen: watch::Sender::new(Seen::default()),
            advertised: OnceLock::new(),
            gateways: watch::Sender::default(),
            received: Arc::default(),
            mirrored: Arc::default(),
            mirror_moved: watch::Sender::new(()),
            answered: watch::Sender::default(),
            connected_hubs: watch::Sender::default(),
            own_hub: OnceLock::new(),
        })
    }
}

#[async_trait]
impl LinkProvider for Published {
    async fn hub(&self, deadline: Instant) -> Result<Link, CallError> {
        let mut hub = self.hub.subscribe();
        let found = timeout_at(deadline.into(), hub.wait_for(Option::is_some)).await;
        match found {
            Ok(Ok(link)) => Ok(link.clone().expect("waited for a link")),
            Ok(Err(_)) | Err(_) => Err(CallError::no_connection()),
        }
    }

    fn is_current(&self, link: &Link) -> bool {
        let hub = self.hub.borrow();
        hub.as_ref().is_some_and(|hub| hub.is_same(link))
    }

    fn delegate(&self) -> Option<Link> {
        self.delegate.borrow().clone()
    }
}

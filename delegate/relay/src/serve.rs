//! Serves the log and snapshots to other nodes. A hub serves all regions, and a region's delegate serves the other nodes there.
//!
//! [`LogServer`] holds the sources of the data: the relay's window of recent batches, the replica, and at a hub also etcd.
//! `log` serves one subscription from them, and `snapshot` serves one snapshot.
//!
//! A subscriber receives contiguous revisions at its own pace, or a rejection. It never sees a gap.

mod history;
pub(crate) mod log;
mod redact;
pub(crate) mod saved_log;
pub(crate) mod snapshot;

use std::{
    sync::{Arc, Weak, atomic::AtomicU64},
    time::Duration,
};

use meridian_home::authority::HubState;
use meridian_keyspace::Revision;
use meridian_link::NodeName;
use meridian_revlog::Log;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

use self::saved_log::SavedLog;
use crate::{
    machine::Term,
    relay::{Generation, Relay},
    replica::ReplicaSlot,
    timeouts::CATCH_UP_TIMEOUT,
};

/// How often a replica is checked while it trails the window.
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time for a peer to send its request after opening a stream.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum concurrent snapshots. Each can buffer 31 MB (QUIC's stream window): half a gigabyte in total.
const SNAPSHOTS_MAX: usize = 16;

/// Which nodes may subscribe.
#[derive(Clone)]
pub(crate) enum LogAccess {
    /// All nodes, while this hub serves its log.
    Hub(watch::Receiver<HubState>),
    /// The region's nodes whose assignment has this term or an earlier term, while this node is the delegate.
    Delegate(watch::Receiver<Option<Term>>),
}

impl LogAccess {
    pub(crate) fn admits(&self, term: u64) -> bool {
        match self {
            Self::Hub(state) => state.borrow().authority.serves_log(),
            Self::Delegate(current) => current
                .borrow()
                .is_some_and(|current| current.get() >= term),
        }
    }

    /// Whether this is the hub of the home. Such a hub may still admit no subscriber, while it checks its history.
    pub(crate) fn is_home(&self) -> bool {
        matches!(self, Self::Hub(state) if state.borrow().authority.epoch().is_some())
    }

    /// Waits until [`LogAccess::admits`] returns `expected`.
    async fn wait_until(&self, term: u64, expected: bool) {
        let mut access = self.clone();
        while access.admits(term) != expected {
            let changed = match &mut access {
                Self::Hub(state) => state.changed().await,
                Self::Delegate(current) => current.changed().await,
            };
            if changed.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

pub(crate) struct LogServer {
    pub(crate) relay: Arc<Relay>,
    pub(crate) replica: Arc<ReplicaSlot>,
    pub(crate) log_access: LogAccess,
    pub(crate) subscribers: AtomicU64,
    /// Subscribers that bypassed their delegate. Such a subscriber may have become the delegate since.
    pub(crate) bypassing: Mutex<Vec<NodeName>>,
    /// etcd's own history. Only a hub has it.
    home: Option<Arc<dyn Log>>,
    /// At a hub, the log that is saved while a standby downloads the database. The standby catches up from it after the download.
    pub(crate) saved_log: Arc<Mutex<Weak<SavedLog>>>,
    /// A revision that `home` has reported as compacted after the subscriber was already accepted. The next request for
    /// that revision is rejected at once.
    compacted: Mutex<Option<(Generation, Revision)>>,
    snapshots: Semaphore,
    /// The relay and replica of the hub in this process. Set only if this server belongs to that hub's *uplink*, the node through which
    /// the process follows the home while its own hub does not lead. While the site is the home, the replica follows the hub's relay
    /// instead of the uplink's.
    pub(crate) own_hub: Option<(Arc<Relay>, Arc<ReplicaSlot>)>,
}

impl LogServer {
    pub(crate) fn new(
        window_bytes: usize,
        log_access: LogAccess,
        home: Option<Arc<dyn Log>>,
    ) -> Self {
        Self {
            relay: Relay::new(window_bytes),
            replica: Arc::default(),
            log_access,
            subscribers: AtomicU64::new(0),
            bypassing: Mutex::default(),
            home,
            saved_log: Arc::default(),
            compacted: Mutex::default(),
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
            own_hub: None,
        }
    }

    /// Waits briefly for the window to reach `revision`.
    async fn catches_up_to(&self, revision: Revision) -> bool {
        timeout(CATCH_UP_TIMEOUT, self.relay.wait_for(revision))
            .await
            .is_ok()
    }
}

#[cfg(test)]
mod tests;

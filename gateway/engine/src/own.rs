//! This node itself at the home: its login, and what that opens while authentication is enabled.
//!
//! Some doors have permissions of their own: who shows the door's token may see what the node may.
//! Invariant: for them the replica is open while authentication is enabled only after the home has
//! answered this node's own login, and shut as soon as it refuses it. A client of the home's users
//! is shown nothing by any of this.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use meridian_home::{
    CallError, EtcdError, Outcome, Home,
    cluster::{Cluster, Credentials},
};
use meridian_keyspace::LeaseId;
use tonic::Code;

use crate::{
    Engine, Mode, Renewal,
    probe::{Asked, Probes},
};

/// How long a renewal may take: as on the shared streams.
const RENEWAL_DEADLINE: Duration = Duration::from_secs(7);

/// The node's own calls, and whether the home takes them.
pub(crate) struct Own {
    cluster: Cluster,
    has_user: bool,
    probes: Probes,
    open: AtomicBool,
}

impl Own {
    pub(crate) fn new(home: &Arc<dyn Home>, credentials: Option<Credentials>) -> Self {
        Self {
            has_user: credentials.is_some(),
            cluster: Cluster::new(Arc::clone(home), credentials),
            probes: Probes::new(),
            open: AtomicBool::new(false),
        }
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn has_user(&self) -> bool {
        self.has_user
    }

    /// Probes that go with the login; none leaves while authentication is off.
    pub(crate) fn probes(&self) -> &Probes {
        &self.probes
    }

    /// Whether the home has taken the login since authentication was last found enabled.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::SeqCst)
    }

    pub(crate) fn set_open(&self, open: bool) {
        self.open.store(open, Ordering::SeqCst);
    }
}

impl Engine {
    /// Renews a lease of this node's own, or of a door that has permissions of its own; the answer's TTL
    /// is zero for a lease that the home does not know.
    ///
    /// # Errors
    /// As [`KeepAlives::renew`](crate::KeepAlives::renew).
    pub async fn renew_as_node(&self, lease: LeaseId) -> Result<Renewal, CallError> {
        if self.serves_locally() {
            return self.keepalives().renew(lease).await;
        }
        // With the login, which the shared streams do not have.
        let leases = [lease];
        let renewed = self.own.cluster.lease_keep_alive(&leases);
        let late = |what: &str| CallError::new(Code::Unavailable, what, Outcome::Unknown);
        let renewed = tokio::time::timeout(RENEWAL_DEADLINE, renewed).await;
        let renewed = renewed.map_err(|_| late("etcdserver: request timed out"))??;
        let first = renewed.into_iter().next();
        first.ok_or_else(|| late("the home did not answer a renewal"))
    }
}

/// Probes as the node's user while the home wants users.
pub(crate) async fn run(engine: Arc<Engine>) {
    let stop = engine.tasks.token();
    let mut modes = engine.mode.subscribe();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            entered = modes.wait_for(|mode| *mode == Mode::Authorizing) => if entered.is_err() { return },
        }
        let own = &engine.own;
        let probing = own.probes.run(
            Asked::AsUser(&own.cluster),
            engine.config.probe_interval,
            &stop,
            |outcome, _| match outcome {
                Ok(probe) => {
                    engine.record_probe(probe);
                    own.set_open(true);
                }
                Err(error) if is_refused(error) => own.set_open(false),
                Err(_) => {}
            },
        );
        tokio::select! {
            () = probing => {}
            _ = engine.wait_for_mode_change(Mode::Authorizing) => {}
        }
    }
}

/// Whether the home does not take the login (any more).
fn is_refused(error: &CallError) -> bool {
    error.is_auth_required() || error.message == EtcdError::AUTH_FAILED.message()
}

#[cfg(test)]
mod tests;

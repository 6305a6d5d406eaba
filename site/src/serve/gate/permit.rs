//! The permission to use this hub's own cluster, and the check that it still holds when etcd has responded.

use std::sync::Arc;

use meridian_home::{
    CallClass, Method, Service, VirtualCluster,
    authority::{Authority, HubState, Validity, Writes},
};
use tokio::{sync::watch, time::Instant};

use crate::role::authority::Publisher;

/// The parts of the [`Validity`] that a response depends on. Each includes the cluster's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Checks {
    pub(crate) election: bool,
    pub(crate) lease: bool,
}

impl Checks {
    /// For what a client sees.
    pub(crate) const ALL: Self = Self {
        election: true,
        lease: true,
    };

    /// For what a standby needs to catch up. A home without a lease may get one only after that.
    pub(crate) const REPLICATION: Self = Self {
        election: true,
        lease: false,
    };

    pub(crate) fn of(method: Method) -> Self {
        match (method.service(), method) {
            // These describe or repair the members. Operators need them most when etcd has no quorum.
            (Service::Cluster | Service::Maintenance, _) => Self {
                election: false,
                lease: false,
            },
            // While etcd is slow, so is each confirmation of the election. Renewals would queue up until their
            // leases expire. A replaced hub renews them in the same cluster as its successor.
            (_, Method::LeaseKeepAlive) => Self {
                election: false,
                lease: true,
            },
            _ => Self::ALL,
        }
    }

    /// Returns the first check that `validity` does not pass for the instant `at`.
    pub(crate) fn first_failure(
        self,
        validity: Validity,
        authority: &Publisher,
        at: Instant,
    ) -> Option<Failure> {
        if (self.election || self.lease) && !validity.history.holds(authority.connections()) {
            authority.history_in_doubt.notify_one();
            Some(Failure::History)
        } else if self.lease && !validity.lease.covers(at) {
            Some(Failure::Lease)
        } else {
            (self.election && !validity.election.covers(at)).then_some(Failure::Election)
        }
    }
}

/// A check that has not passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    History,
    Lease,
    Election,
}

/// Permission to send a call to this hub's own cluster in one epoch.
#[derive(Clone)]
pub(crate) struct Permit {
    authority: Arc<Publisher>,
    pub(crate) cluster: VirtualCluster,
    class: CallClass,
}

impl Permit {
    pub(crate) fn new(
        authority: &Arc<Publisher>,
        cluster: VirtualCluster,
        class: CallClass,
    ) -> Self {
        Self {
            authority: authority.clone(),
            cluster,
            class,
        }
    }

    /// A pause revokes lock requests, because they could block it indefinitely.
    fn is_revoked(&self, state: &HubState) -> bool {
        match &state.authority {
            Authority::Serve {
                cluster, writes, ..
            } => {
                *cluster != self.cluster
                    || (self.class == CallClass::Waits && *writes != Writes::Open)
            }
            Authority::Closed | Authority::Forward => true,
        }
    }

    /// Waits until the permit is revoked.
    pub(crate) async fn revoked(&self) {
        self.wait_for(|state| self.is_revoked(state)).await;
    }

    /// Runs `work`. Returns `None` if the permit is revoked before `work` has finished.
    pub(crate) async fn unless_revoked<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let result = tokio::select! {
            biased;
            () = self.revoked() => return None,
            result = work => result,
        };
        // Another thread may have changed the authority while `work` was finishing.
        (!self.is_revoked(&self.authority.state())).then_some(result)
    }

    /// Returns why the hub's authority is not known to cover the instant `at`.
    pub(crate) fn failure(&self, checks: Checks, at: Instant) -> Option<Failure> {
        self.failure_in(&self.authority.state(), checks, at)
    }

    fn failure_in(&self, state: &HubState, checks: Checks, at: Instant) -> Option<Failure> {
        checks.first_failure(state.authority.validity(), &self.authority, at)
    }

    /// Waits until the hub's authority is known to cover the instant `at`. A later renewal proves that too, so a
    /// slow etcd delays responses instead of failing them. The caller sets the timeout, and watches for revocation.
    pub(crate) async fn confirm(&self, checks: Checks, at: Instant) {
        self.wait_for(|state| self.failure_in(state, checks, at).is_none())
            .await;
    }

    async fn wait_for(&self, condition: impl FnMut(&HubState) -> bool) {
        let mut states: watch::Receiver<_> = self.authority.subscribe();
        let _ = states.wait_for(condition).await;
    }
}

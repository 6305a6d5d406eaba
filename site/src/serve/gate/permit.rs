//! A [`Permit`] to use this hub's own cluster, and the checks that the hub's authority still holds when etcd has responded.
//!
//! The gate issues a permit when it admits a call. The authority can end while etcd works on that call, in two ways:
//!
//! - The hub stops serving the epoch. That *revokes* the permit for good.
//! - The hub's election or the home's lease (its time-limited right to serve) runs out, or etcd's history must be checked again. A
//!   later renewal can still confirm the response, so the response waits.

use std::sync::Arc;

use meridian_home::{
    CallClass, Method, Service, VirtualCluster,
    authority::{Authority, HubState, Validity, Writes},
};
use tokio::{sync::watch, time::Instant};

use crate::role::authority::Publisher;

/// The parts of the [`Validity`] that a response depends on. If either is set, the cluster must also be known to have lost no
/// revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Checks {
    pub(crate) election: bool,
    pub(crate) lease: bool,
}

impl Checks {
    /// The checks for anything that a client sees.
    pub(crate) const ALL: Self = Self {
        election: true,
        lease: true,
    };

    /// The checks for what a standby needs in order to catch up. They exclude the home's lease, because a home without a lease may
    /// get one only after its standby has caught up.
    pub(crate) const REPLICATION: Self = Self {
        election: true,
        lease: false,
    };

    /// Returns the checks for a client's call of `method`.
    pub(crate) fn of(method: Method) -> Self {
        match (method.service(), method) {
            // These calls describe or repair etcd's members. Operators need them most when etcd has no quorum.
            (Service::Cluster | Service::Maintenance, _) => Self {
                election: false,
                lease: false,
            },
            // While etcd is slow, each confirmation of the election is slow too, and renewals would queue up until their leases
            // expire. Skipping the check is safe, because a replaced hub renews leases in the same cluster as its successor.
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
        } else if self.election && !validity.election.covers(at) {
            Some(Failure::Election)
        } else {
            None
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

    /// Whether the hub has stopped serving the permit's epoch. A pause of writes also revokes the permit of a lock request, because
    /// that request could wait for its lock, and so block the pause, indefinitely.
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
        if self.is_revoked(&self.authority.state()) {
            return None;
        }
        Some(result)
    }

    /// Returns why the hub's authority is not known to cover the instant `at`.
    pub(crate) fn failure(&self, checks: Checks, at: Instant) -> Option<Failure> {
        self.failure_in(&self.authority.state(), checks, at)
    }

    fn failure_in(&self, state: &HubState, checks: Checks, at: Instant) -> Option<Failure> {
        checks.first_failure(state.authority.validity(), &self.authority, at)
    }

    /// Waits until the hub's authority is known to cover the instant `at`.
    ///
    /// A later renewal of the authority proves that too, so a slow etcd delays responses instead of failing them. The caller must
    /// set a timeout, and must check whether the permit is revoked.
    pub(crate) async fn confirm(&self, checks: Checks, at: Instant) {
        self.wait_for(|state| self.failure_in(state, checks, at).is_none())
            .await;
    }

    async fn wait_for(&self, condition: impl FnMut(&HubState) -> bool) {
        let mut states: watch::Receiver<_> = self.authority.subscribe();
        let _ = states.wait_for(condition).await;
    }
}

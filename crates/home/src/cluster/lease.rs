//! Leases of a cluster: granting, asking, renewing, revoking, and moving keys from one lease to
//! another without touching their values.
//!
//! Invariant: a lease that is not there is an answer where one may expect it (asking, renewing,
//! revoking), and an error where not (attaching). It keeps nothing alive by itself.

mod moved;

use futures_util::StreamExt;
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse,
        LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    },
};
use meridian_keyspace::LeaseId;
use tonic::Code;

use super::{Cluster, parse_header};
use crate::{
    CallError, ResponseHeader, Outcome, StreamCall,
    keepalive::{self, Renewal},
};

pub use moved::{KeyCondition, LeaseChange, LeaseMove, MOVE_KEYS_MAX, LeaseMoveResult, MoveMarker};

/// A lease as its cluster tells it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseState {
    /// Who answered, and the revision it was at.
    pub header: ResponseHeader,
    /// Seconds it was granted for.
    pub granted_ttl: i64,
    /// Seconds it has left.
    pub remaining_ttl: i64,
    /// Its keys, if they were asked for.
    pub keys: Vec<Vec<u8>>,
}

impl Cluster {
    /// Grants a lease of this id; the TTL it got, which is not less than the cluster's least.
    ///
    /// # Errors
    /// [`is_lease_present`] when the id is in use; else a fault on the way.
    pub async fn lease_grant(&self, id: LeaseId, ttl_seconds: i64) -> Result<i64, CallError> {
        let request = LeaseGrantRequest {
            ttl: ttl_seconds,
            id: id.get(),
        };
        let granted: LeaseGrantResponse = self.call(Method::LeaseGrant, &request).await?;
        if granted.error.is_empty() {
            return Ok(granted.ttl);
        }
        Err(CallError::new(Code::Unknown, granted.error, Outcome::Rejected))
    }

    /// A lease as its leader knows it, with its keys where they are wanted; none when there is no
    /// such lease.
    ///
    /// # Errors
    /// A fault on the way.
    pub async fn lease_time_to_live(
        &self,
        id: LeaseId,
        with_keys: bool,
    ) -> Result<Option<LeaseState>, CallError> {
        let request = LeaseTimeToLiveRequest {
            id: id.get(),
            keys: with_keys,
        };
        let response = self.call(Method::LeaseTimeToLive, &request).await;
        let response: LeaseTimeToLiveResponse = match response {
            Err(error) if is_lease_missing(&error) => return Ok(None),
            response => response?,
        };
        // A lease that ran out but is still there answers with no time left and what it was
        // granted; one that is not there has neither.
        if response.ttl < 0 && response.granted_ttl == 0 {
            return Ok(None);
        }
        Ok(Some(LeaseState {
            header: parse_header(response.header.as_ref()),
            granted_ttl: response.granted_ttl,
            remaining_ttl: response.ttl,
            keys: response.keys.into_iter().map(Into::into).collect(),
        }))
    }

    /// Every lease, as the member that is asked knows them: it may lag behind the others.
    ///
    /// # Errors
    /// A fault on the way.
    pub async fn leases(&self) -> Result<(ResponseHeader, Vec<LeaseId>), CallError> {
        let request = LeaseLeasesRequest {};
        let response: LeaseLeasesResponse = self.call(Method::LeaseLeases, &request).await?;
        let ids = response.leases.iter().map(|lease| LeaseId::new(lease.id));
        Ok((parse_header(response.header.as_ref()), ids.collect()))
    }

    /// Ends a lease, and deletes its keys with it; whether it was there.
    ///
    /// # Errors
    /// A fault on the way.
    pub async fn lease_revoke(&self, id: LeaseId) -> Result<bool, CallError> {
        let request = LeaseRevokeRequest { id: id.get() };
        let done = self.call(Method::LeaseRevoke, &request).await;
        match done {
            Err(error) if is_lease_missing(&error) => Ok(false),
            done => done.map(|LeaseRevokeResponse { .. }| true),
        }
    }

    /// Renews these leases over one stream, in this order. A lease that is not there has a TTL of
    /// zero in its answer.
    ///
    /// # Errors
    /// A fault on the way; any of them may have been renewed.
    pub async fn lease_keep_alive(&self, ids: &[LeaseId]) -> Result<Vec<Renewal>, CallError> {
        let requests: Vec<_> = ids.iter().copied().map(keepalive::request).collect();
        let call = StreamCall {
            method: Method::LeaseKeepAlive,
            metadata: self.metadata().await?,
            requests: futures_util::stream::iter(requests).boxed(),
        };
        let mut replies = match self.home().stream(call).await {
            Ok(replies) => replies.messages,
            Err(error) => return Err(self.check_token(error)),
        };
        let mut renewals = Vec::with_capacity(ids.len());
        while renewals.len() < ids.len() {
            let Some(reply) = replies.next().await else {
                let message = "the cluster ended a lease stream before it had answered";
                return Err(CallError::new(Code::Unavailable, message, Outcome::Unknown));
            };
            let reply = reply.map_err(|error| self.check_token(error))?;
            renewals.push(keepalive::renewal(&reply)?);
        }
        Ok(renewals)
    }
}

/// Whether a call was refused because its lease is not there.
pub fn is_lease_missing(error: &CallError) -> bool {
    error.outcome == Outcome::Rejected && error.message == EtcdError::LEASE_NOT_FOUND.message()
}

/// Whether a grant was refused because the id is in use.
pub fn is_lease_present(error: &CallError) -> bool {
    error.outcome == Outcome::Rejected && error.message == EtcdError::LEASE_EXISTS.message()
}

//! Lease calls, and moving keys between leases.

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse,
        LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
        PutRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse, compare::TargetUnion,
        request_op::Request, response_op,
    },
};
use meridian_keyspace::{LeaseId, Revision};
use tonic::Code;

use super::{
    Cluster,
    write::{delete_op, equals, modified_at, nested_txn, operation, put_op},
};
use crate::{
    CallError, Outcome, ResponseHeader, StreamCall,
    keepalive::{self, Renewal},
};

/// Keys per nested transaction of a [`LeaseMove`]. etcd adds up the operations of all nesting levels: 64 at
/// the top (the [`MoveMarker`] and 63 nested transactions), 63 keys in each of those, and 1 put for a key.
/// That makes 128, the default `--max-txn-ops`.
const MOVE_GROUP_KEYS: usize = 63;

/// Maximum number of keys in a [`LeaseMove`].
pub const MOVE_KEYS_MAX: usize = MOVE_GROUP_KEYS * MOVE_GROUP_KEYS;

/// The state of a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseState {
    /// The response header.
    pub header: ResponseHeader,
    /// The granted TTL in seconds.
    pub granted_ttl: i64,
    /// The remaining TTL in seconds.
    pub remaining_ttl: i64,
    /// The attached keys, if requested.
    pub keys: Vec<Vec<u8>>,
}

impl Cluster {
    /// Grants a lease and returns its TTL, which etcd may have raised to its minimum.
    pub async fn lease_grant(&self, id: LeaseId, ttl_seconds: i64) -> Result<i64, CallError> {
        let request = LeaseGrantRequest {
            ttl: ttl_seconds,
            id: id.get(),
        };
        let granted: LeaseGrantResponse = self.call(Method::LeaseGrant, &request).await?;
        if granted.error.is_empty() {
            return Ok(granted.ttl);
        }
        Err(CallError::new(
            Code::Unknown,
            granted.error,
            Outcome::Rejected,
        ))
    }

    /// Returns the leader's view of a lease, or `None` if it does not exist.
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
        // Between expiry and revocation, a lease can have a negative TTL but still reports its granted TTL.
        if response.ttl < 0 && response.granted_ttl == 0 {
            return Ok(None);
        }
        Ok(Some(LeaseState {
            header: ResponseHeader::from_etcd(response.header),
            granted_ttl: response.granted_ttl,
            remaining_ttl: response.ttl,
            keys: response.keys.into_iter().map(Into::into).collect(),
        }))
    }

    /// Lists all leases except those of hub elections. The responding member may lag behind the leader.
    pub async fn leases(&self) -> Result<(ResponseHeader, Vec<LeaseId>), CallError> {
        let (header, mut ids) = self.all_leases().await?;
        ids.retain(|id| !id.is_hub_election());
        Ok((header, ids))
    }

    /// Like [`Self::leases`], with those of hub elections.
    pub async fn all_leases(&self) -> Result<(ResponseHeader, Vec<LeaseId>), CallError> {
        let request = LeaseLeasesRequest {};
        let response: LeaseLeasesResponse = self.call(Method::LeaseLeases, &request).await?;
        let ids = response.leases.iter().map(|lease| LeaseId::new(lease.id));
        Ok((ResponseHeader::from_etcd(response.header), ids.collect()))
    }

    /// Revokes a lease, which deletes its keys. Returns whether it existed.
    pub async fn lease_revoke(&self, id: LeaseId) -> Result<bool, CallError> {
        let request = LeaseRevokeRequest { id: id.get() };
        let done = self.call(Method::LeaseRevoke, &request).await;
        match done {
            Err(error) if is_lease_missing(&error) => Ok(false),
            done => done.map(|LeaseRevokeResponse { .. }| true),
        }
    }

    /// Renews leases in order over one stream. A missing lease gets a TTL of zero.
    pub async fn lease_keep_alive(&self, ids: &[LeaseId]) -> Result<Vec<Renewal>, CallError> {
        let requests: Vec<_> = ids.iter().copied().map(keepalive::encode_request).collect();
        let call = StreamCall {
            method: Method::LeaseKeepAlive,
            metadata: self.login_metadata().await?,
            requests: futures_util::stream::iter(requests).boxed(),
        };
        let renew = async {
            let mut replies = self.home().stream(call).await?.messages;
            let mut renewals = Vec::with_capacity(ids.len());
            while renewals.len() < ids.len() {
                renewals.push(keepalive::decode_response(
                    &replies
                        .next()
                        .await
                        .ok_or_else(CallError::connection_lost)??,
                )?);
            }
            Ok(renewals)
        };
        renew
            .await
            .inspect_err(|error| _ = self.discard_rejected_token(error))
    }
}

/// Whether a call failed because its lease does not exist.
pub fn is_lease_missing(error: &CallError) -> bool {
    error.is(EtcdError::LEASE_NOT_FOUND)
}

/// Whether a grant failed because the id is in use.
pub fn is_lease_id_taken(error: &CallError) -> bool {
    error.is(EtcdError::LEASE_EXISTS)
}

/// A conditional write that guards a whole [`LeaseMove`] and makes it idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveMarker {
    /// Creates the key, which must not exist.
    Put {
        /// Its key.
        key: Vec<u8>,
        /// Its value.
        value: Vec<u8>,
    },
    /// Replaces the key's value.
    Replace {
        /// Its key.
        key: Vec<u8>,
        /// Its new value.
        value: Vec<u8>,
        /// The revision at which the key must have been last modified.
        mod_revision: Revision,
    },
    /// Deletes the key.
    Remove {
        /// Its key.
        key: Vec<u8>,
        /// The revision at which the key must have been last modified.
        mod_revision: Revision,
    },
}

/// The condition for moving one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyCondition {
    /// It has this lease.
    HasLease(LeaseId),
    /// It has this `mod_revision`.
    ModifiedAt(Revision),
}

/// One key's new lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLeaseChange {
    /// The key.
    pub key: Vec<u8>,
    /// The key is skipped unless this holds.
    pub only_if: KeyCondition,
    /// The lease it gets; [`LeaseId::NONE`] for none.
    pub lease: LeaseId,
}

/// Changes the leases of up to [`MOVE_KEYS_MAX`] keys and keeps their values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseMove {
    /// The guard of the whole move.
    pub marker: MoveMarker,
    /// At most one change per key.
    pub changes: Vec<KeyLeaseChange>,
}

/// The result of a [`LeaseMove`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseMoveResult {
    /// The response header, with the revision of the move.
    pub header: ResponseHeader,
    /// The number of keys that were not skipped.
    pub keys: usize,
}

impl Cluster {
    /// Attaches keys to their new leases in one revision. Returns `None` if the marker's condition fails.
    /// A retry is safe, because that condition fails once the move is committed. Fails without changing
    /// anything if a new lease does not exist.
    pub async fn move_leases(
        &self,
        lease_move: &LeaseMove,
    ) -> Result<Option<LeaseMoveResult>, CallError> {
        let response: TxnResponse = self.call(Method::KvTxn, &move_request(lease_move)).await?;
        Ok(response.succeeded.then(|| LeaseMoveResult {
            header: ResponseHeader::from_etcd(response.header),
            keys: response.responses.iter().map(keys_moved).sum(),
        }))
    }
}

fn move_request(lease_move: &LeaseMove) -> TxnRequest {
    let bytes = Bytes::copy_from_slice;
    let put = |key, value| put_op(&bytes(key), &bytes(value), LeaseId::NONE);
    let (guard, marker) = match &lease_move.marker {
        MoveMarker::Put { key, value } => (
            equals(&bytes(key), TargetUnion::CreateRevision(0)),
            put(key, value),
        ),
        MoveMarker::Replace {
            key,
            value,
            mod_revision,
        } => (modified_at(&bytes(key), *mod_revision), put(key, value)),
        MoveMarker::Remove { key, mod_revision } => (
            modified_at(&bytes(key), *mod_revision),
            delete_op(&bytes(key), &Bytes::new()),
        ),
    };
    let groups = lease_move
        .changes
        .chunks(MOVE_GROUP_KEYS)
        .map(|group| nested_txn(group.iter().map(move_key).collect()));
    TxnRequest {
        compare: vec![guard],
        success: std::iter::once(marker).chain(groups).collect(),
        failure: Vec::new(),
    }
}

fn move_key(change: &KeyLeaseChange) -> RequestOp {
    let key = Bytes::copy_from_slice(&change.key);
    let guard = match change.only_if {
        KeyCondition::HasLease(lease) => equals(&key, TargetUnion::Lease(lease.get())),
        KeyCondition::ModifiedAt(revision) => modified_at(&key, revision),
    };
    let put = PutRequest {
        key,
        lease: change.lease.get(),
        ignore_value: true,
        ..PutRequest::default()
    };
    let success = vec![operation(Request::RequestPut(put))];
    operation(Request::RequestTxn(TxnRequest {
        compare: vec![guard],
        success,
        failure: Vec::new(),
    }))
}

fn keys_moved(group: &ResponseOp) -> usize {
    let Some(response_op::Response::ResponseTxn(group)) = &group.response else {
        return 0;
    };
    let moved = |key: &&ResponseOp| matches!(&key.response, Some(response_op::Response::ResponseTxn(key)) if key.succeeded);
    group.responses.iter().filter(moved).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease_move(keys: usize) -> LeaseMove {
        let change = |n: usize| KeyLeaseChange {
            key: format!("k{n}").into(),
            only_if: KeyCondition::HasLease(LeaseId::new(7)),
            lease: LeaseId::NONE,
        };
        LeaseMove {
            marker: MoveMarker::Put {
                key: b"marker".to_vec(),
                value: b"v".to_vec(),
            },
            changes: (0..keys).map(change).collect(),
        }
    }

    /// What etcd compares with `--max-txn-ops`: the operations or compares of each nesting level, added up.
    fn total_width(request: &TxnRequest) -> usize {
        let below = request.success.iter().map(|op| match &op.request {
            Some(Request::RequestTxn(nested)) => total_width(nested),
            _ => 0,
        });
        let own = request.success.len().max(request.compare.len());
        own + below.max().unwrap_or(0)
    }

    #[test]
    fn largest_lease_move_stays_within_max_txn_ops() {
        assert_eq!(total_width(&move_request(&lease_move(MOVE_KEYS_MAX))), 128);
    }

    #[test]
    fn keys_whose_guard_failed_are_not_counted() {
        let leaf = |succeeded| ResponseOp {
            response: Some(response_op::Response::ResponseTxn(TxnResponse {
                succeeded,
                ..TxnResponse::default()
            })),
        };
        let group = ResponseOp {
            response: Some(response_op::Response::ResponseTxn(TxnResponse {
                succeeded: true,
                responses: vec![leaf(true), leaf(false), leaf(true)],
                ..TxnResponse::default()
            })),
        };
        assert_eq!(keys_moved(&group), 2);
        let marker = ResponseOp {
            response: Some(response_op::Response::ResponsePut(Default::default())),
        };
        assert_eq!(keys_moved(&marker), 0);
    }
}

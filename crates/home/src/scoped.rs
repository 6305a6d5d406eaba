//! Confines calls to the keys that a restricted node certificate allows.

use std::{future::ready, sync::Arc, task::Poll};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_etcd_api::{
    etcdserverpb::{self as pb, request_op::Request, watch_request::RequestUnion},
    method::Effect,
    v3electionpb as election, v3lockpb as lock,
};
use meridian_keyspace::{KeyRange, KeyScope, KeySpan, Revision};
use meridian_macros::async_trait;
use prost::Message;
use tokio_util::sync::CancellationToken;

use crate::{
    Call, CallError, EtcdError, Home, HomeStatus, Method, RangeChanges, ReadIndex, Replies, Reply,
    ResponseHeader, StreamCall, WatchError,
    call::decode,
    cluster::{AuthPolicy, PolicyRequest},
};

/// Returns a home that rejects every call outside `scope` with etcd's "permission denied".
pub fn restrict(home: Arc<dyn Home>, scope: &KeyScope) -> Arc<dyn Home> {
    if !scope.is_restricted() {
        return home;
    }
    let scope = scope.clone();
    Arc::new(ScopedHome { home, scope })
}

/// Returns the request to send to etcd, or `None` if it reaches outside a restricted `scope`.
///
/// Requests with keys are encoded again, so that etcd cannot interpret an ambiguous encoding
/// differently from this check. Cluster and user administration is never permitted: adding a member
/// or taking a snapshot gives access to all keys.
pub fn confine(scope: &KeyScope, method: Method, message: Bytes) -> Option<Bytes> {
    let covers = |key: &[u8], end: &[u8]| scope.covers(KeySpan::from_wire(key, end));
    // Locks and elections create their keys under `NAME/`.
    let covers_name = |name: &[u8]| scope.contains(&[name, b"/"].concat());
    let covers_leader = |leader: &Option<election::LeaderKey>| {
        (leader.iter()).all(|leader| covers_name(&leader.name) && scope.contains(&leader.key))
    };
    match method {
        Method::KvRange | Method::KvRangeStream => {
            reencode_if(message, |r: &pb::RangeRequest| covers(&r.key, &r.range_end))
        }
        Method::KvPut => reencode_if(message, |r: &pb::PutRequest| scope.contains(&r.key)),
        Method::KvDeleteRange => reencode_if(message, |r: &pb::DeleteRangeRequest| {
            covers(&r.key, &r.range_end)
        }),
        Method::KvTxn => reencode_if(message, |txn| {
            is_permission_check(txn) || covers_txn(scope, txn)
        }),
        Method::Watch => reencode_if(message, |r: &pb::WatchRequest| match &r.request_union {
            Some(RequestUnion::CreateRequest(r)) => covers(&r.key, &r.range_end),
            Some(RequestUnion::CancelRequest(_) | RequestUnion::ProgressRequest(_)) | None => true,
        }),
        Method::LockLock => reencode_if(message, |r: &lock::LockRequest| covers_name(&r.name)),
        Method::LockUnlock => {
            reencode_if(message, |r: &lock::UnlockRequest| scope.contains(&r.key))
        }
        Method::ElectionCampaign => reencode_if(message, |r: &election::CampaignRequest| {
            covers_name(&r.name)
        }),
        Method::ElectionLeader | Method::ElectionObserve => {
            reencode_if(message, |r: &election::LeaderRequest| covers_name(&r.name))
        }
        Method::ElectionProclaim => reencode_if(message, |r: &election::ProclaimRequest| {
            covers_leader(&r.leader)
        }),
        Method::ElectionResign => reencode_if(message, |r: &election::ResignRequest| {
            covers_leader(&r.leader)
        }),
        // `etcdctl endpoint health` lists alarms.
        Method::MaintenanceAlarm => reencode_if(message, |r: &pb::AlarmRequest| {
            r.action == pb::alarm_request::AlarmAction::Get as i32
        }),
        Method::MaintenanceSnapshot | Method::MaintenanceHash | Method::MaintenanceHashKv => None,
        Method::KvCompact
        | Method::LeaseGrant
        | Method::LeaseRevoke
        | Method::LeaseKeepAlive
        | Method::AuthAuthenticate => Some(message),
        other => matches!(other.effect(), Effect::Read).then_some(message),
    }
}

fn reencode_if<M: Message + Default>(
    message: Bytes,
    permits: impl Fn(&M) -> bool,
) -> Option<Bytes> {
    let request = M::decode(message).ok().filter(permits)?;
    Some(request.encode_to_vec().into())
}

/// Whether `txn` is only a permission check: it has no compares, its success branch is empty, and its
/// failure branch contains only reads. etcd checks the permissions for the failure branch but never runs it.
fn is_permission_check(txn: &pb::TxnRequest) -> bool {
    let is_read = |op: &pb::RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    txn.compare.is_empty() && txn.success.is_empty() && txn.failure.iter().all(is_read)
}

/// The decoder's nesting limit bounds this recursion.
fn covers_txn(scope: &KeyScope, txn: &pb::TxnRequest) -> bool {
    let covers = |key: &[u8], end: &[u8]| scope.covers(KeySpan::from_wire(key, end));
    let mut operations = txn.success.iter().chain(&txn.failure);
    txn.compare.iter().all(|c| covers(&c.key, &c.range_end))
        && operations.all(|operation| match &operation.request {
            Some(Request::RequestRange(r)) => covers(&r.key, &r.range_end),
            Some(Request::RequestPut(r)) => scope.contains(&r.key),
            Some(Request::RequestDeleteRange(r)) => covers(&r.key, &r.range_end),
            Some(Request::RequestTxn(nested)) => covers_txn(scope, nested),
            None => true,
        })
}

fn denied() -> CallError {
    EtcdError::PERMISSION_DENIED.into()
}

struct ScopedHome {
    home: Arc<dyn Home>,
    scope: KeyScope,
}

impl ScopedHome {
    /// Revoking a lease deletes its keys, so they must all be in the scope.
    async fn check_revoke(&self, call: &Call) -> Result<(), CallError> {
        let pb::LeaseRevokeRequest { id } = decode(call.message.clone())?;
        let message = pb::LeaseTimeToLiveRequest { id, keys: true }
            .encode_to_vec()
            .into();
        let lookup = Call {
            method: Method::LeaseTimeToLive,
            message,
            spares_reserved_keys: false,
            ..call.clone()
        };
        let lease: pb::LeaseTimeToLiveResponse = decode(self.home.unary(lookup).await?.message)?;
        let permitted = lease.keys.iter().all(|key| self.scope.contains(key));
        if permitted { Ok(()) } else { Err(denied()) }
    }
}

#[async_trait]
impl Home for ScopedHome {
    fn generation(&self) -> u64 {
        self.home.generation()
    }

    fn failover_timeout(&self) -> std::time::Duration {
        self.home.failover_timeout()
    }

    fn describe(&self) -> HomeStatus {
        self.home.describe()
    }

    async fn unary(&self, mut call: Call) -> Result<Reply, CallError> {
        let method = call.method;
        call.message = confine(&self.scope, method, call.message).ok_or_else(denied)?;
        if method == Method::LeaseRevoke {
            self.check_revoke(&call).await?;
        }
        let mut reply = self.home.unary(call).await?;
        if method == Method::LeaseTimeToLive {
            let mut lease =
                pb::LeaseTimeToLiveResponse::decode(reply.message).map_err(|_| denied())?;
            lease.keys.retain(|key| self.scope.contains(key));
            reply.message = lease.encode_to_vec().into();
        }
        Ok(reply)
    }

    async fn stream(&self, mut call: StreamCall) -> Result<Replies, CallError> {
        let method = call.method;
        let scope = self.scope.clone();
        // A unary method sent as a stream would bypass the response filter above.
        if !matches!(
            method,
            Method::Watch
                | Method::LeaseKeepAlive
                | Method::KvRangeStream
                | Method::ElectionObserve
        ) {
            return Err(denied());
        }
        let violated = CancellationToken::new();
        let report = violated.clone();
        let confined = call.requests.filter_map(move |request| {
            let request = confine(&scope, method, request);
            if request.is_none() {
                report.cancel();
            }
            ready(request)
        });
        call.requests = confined.boxed();
        let mut replies = tokio::select! {
            biased;
            () = violated.cancelled() => return Err(denied()),
            replies = self.home.stream(call) => replies?,
        };
        let permitted = (replies.messages).take_until(violated.clone().cancelled_owned());
        // This stream is polled only after the permitted responses have ended.
        let error = stream::poll_fn({
            let mut error = Some(Err(denied()));
            move |_| {
                Poll::Ready(if violated.is_cancelled() {
                    error.take()
                } else {
                    None
                })
            }
        });
        replies.messages = permitted.chain(error).boxed();
        Ok(replies)
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.home.read_index(ReadIndex::Anonymous).await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        if !self.scope.covers(range.span()) {
            return Err(denied().into());
        }
        self.home.watch_range(range, from).await
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        self.home.auth_policy(request).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.home.auth_enabled().await
    }
}

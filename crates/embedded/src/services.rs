//! Dispatches each gRPC method to its handler.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_etcd_api::{EtcdError, etcdserverpb as pb};
use meridian_home::{CallError, Method, Outcome, Replies, StreamCall};
use tonic::Code;

use super::{
    election, kv, lease,
    maintenance::{
        member_error, {self},
    },
    node::{Node, decode, encode, unsupported},
    watch,
};

pub(super) async fn unary(
    node: &Arc<Node>,
    method: Method,
    message: Bytes,
) -> Result<Bytes, CallError> {
    let fixed_membership = || unsupported("membership changes are not supported");
    match method {
        Method::KvRange => kv::range(node, message).await,
        Method::KvPut => kv::put(node, message).await,
        Method::KvDeleteRange => kv::delete_range(node, message).await,
        Method::KvTxn => kv::txn(node, message).await,
        Method::KvCompact => kv::compact(node, message).await,
        Method::LeaseGrant => lease::grant(node, message).await,
        Method::LeaseRevoke => lease::revoke(node, message).await,
        Method::LeaseTimeToLive => lease::time_to_live(node, message),
        Method::LeaseLeases => lease::leases(node, message),
        Method::ClusterMemberAdd => Err(fixed_membership()),
        Method::ClusterMemberRemove => Err(member_error(
            node,
            decode::<pb::MemberRemoveRequest>(message)?.id,
            fixed_membership(),
        )),
        Method::ClusterMemberUpdate => Err(member_error(
            node,
            decode::<pb::MemberUpdateRequest>(message)?.id,
            fixed_membership(),
        )),
        Method::ClusterMemberList => maintenance::member_list(node, message),
        Method::ClusterMemberPromote => Err(member_error(
            node,
            decode::<pb::MemberPromoteRequest>(message)?.id,
            EtcdError::MEMBER_NOT_LEARNER.into(),
        )),
        Method::MaintenanceAlarm => maintenance::alarm(node, message),
        Method::MaintenanceStatus => maintenance::status(node, message),
        Method::MaintenanceDefragment => maintenance::defragment(message),
        Method::MaintenanceHash => maintenance::hash(node, message),
        Method::MaintenanceHashKv => maintenance::hash_kv(node, message),
        Method::MaintenanceMoveLeader => maintenance::move_leader(node, message),
        Method::MaintenanceDowngrade => maintenance::downgrade(message),
        Method::AuthStatus => Ok(encode(&pb::AuthStatusResponse {
            header: node.header(),
            enabled: false,
            auth_revision: 1,
        })),
        Method::AuthDisable => Ok(encode(&pb::AuthDisableResponse {
            header: node.header(),
        })),
        Method::AuthAuthenticate => Err(EtcdError::AUTH_NOT_ENABLED.into()),
        Method::AuthEnable
        | Method::AuthUserAdd
        | Method::AuthUserGet
        | Method::AuthUserList
        | Method::AuthUserDelete
        | Method::AuthUserChangePassword
        | Method::AuthUserGrantRole
        | Method::AuthUserRevokeRole
        | Method::AuthRoleAdd
        | Method::AuthRoleGet
        | Method::AuthRoleList
        | Method::AuthRoleDelete
        | Method::AuthRoleGrantPermission
        | Method::AuthRoleRevokePermission => Err(unsupported(
            "users, roles and permissions are not supported",
        )),
        Method::LockLock => election::lock(node, message).await,
        Method::LockUnlock => election::unlock(node, message).await,
        Method::ElectionCampaign => election::campaign(node, message).await,
        Method::ElectionProclaim => election::proclaim(node, message).await,
        Method::ElectionLeader => election::leader(node, message).await,
        Method::ElectionResign => election::resign(node, message).await,
        Method::KvRangeStream
        | Method::Watch
        | Method::LeaseKeepAlive
        | Method::MaintenanceSnapshot
        | Method::ElectionObserve => Err(wrong_call_type(method)),
    }
}

pub(super) async fn stream(node: &Arc<Node>, mut call: StreamCall) -> Result<Replies, CallError> {
    let method = call.method;
    match method {
        Method::Watch => Ok(watch::open(node, call)),
        Method::LeaseKeepAlive => Ok(lease::keep_alive(node, call)),
        Method::KvRangeStream => kv::range_stream(node, single_request(&mut call).await?),
        Method::MaintenanceSnapshot => Err(unsupported(
            "snapshots are not supported (stop the home and copy its directory instead)",
        )),
        Method::ElectionObserve => election::observe(node, single_request(&mut call).await?),
        _ => Err(wrong_call_type(method)),
    }
}

async fn single_request(call: &mut StreamCall) -> Result<Bytes, CallError> {
    call.requests.next().await.ok_or_else(|| {
        CallError::new(
            Code::Internal,
            "the call ended before its request",
            Outcome::Rejected,
        )
    })
}

fn wrong_call_type(method: Method) -> CallError {
    let text = format!(
        "{}: mismatch between unary and streaming call",
        method.path()
    );
    CallError::new(Code::Internal, text, Outcome::Rejected)
}

//! Where a unary call goes.

use bytes::Bytes;
use meridian_etcd_api::Method;

use crate::{
    auth,
    call::{ForwardedReply, Call, ServedBy},
    cluster,
    failure::Failure,
    forward, read, reserved,
};

/// Who answers a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handling {
    /// The replica, if the read's level allows.
    Range,
    /// The replica if it only reads, else the home.
    Txn,
    /// This gateway, with the gateways of its region as members. With authentication
    /// enabled the home is asked first whether the client may.
    Members,
    /// The home, and the engine learns of it.
    Noted,
    /// The home; the gateway records the token.
    Login,
    /// The home; the gateway then reloads the permissions.
    AuthChange,
    /// The home, with the region's gateways in place of its members.
    Status,
    /// This gateway if the target is a gateway, else the home.
    MoveLeader,
    /// The home, after the check for reserved keys.
    Home,
}

/// Answers one call.
///
/// # Errors
/// What the client is told.
pub(crate) async fn answer(call: &Call<'_>, message: Bytes) -> Result<ForwardedReply, Failure> {
    let started = call.connection.sample_time();
    let result = match at_once(call, &message) {
        Some(result) => result,
        None => Box::pin(handle(call, message)).await,
    };
    let result = result.and_then(|response| {
        crate::limits::reserve_response(call.method, response.frame.len())?;
        Ok(response)
    });
    let metrics = &call.connection.frontend.metrics;
    match &result {
        Ok(response) => metrics.succeeded(call.method, &response.served_by),
        Err(failure) => metrics.failed(call.method, failure.code),
    }
    if let Some(started) = started {
        let local = matches!(
            &result,
            Ok(ForwardedReply {
                served_by: ServedBy::Local { .. },
                ..
            })
        );
        metrics.took(call.method, local, started.elapsed());
    }
    result
}

/// The answer to a call that need not wait for anything: most calls, so their futures hold no more
/// than they need.
fn at_once(call: &Call<'_>, message: &Bytes) -> Option<Result<ForwardedReply, Failure>> {
    // Before the scope check, which decodes the message.
    if call.method == Method::KvTxn
        && let Err(failure) = crate::limits::charge_txn(message)
    {
        return Some(Err(failure));
    }
    if let Err(failure) = call.check_options().and_then(|()| call.check_scope(message)) {
        return Some(Err(failure));
    }
    match handling(call.method) {
        Handling::Range => read::at_once(call, message),
        Handling::Members if !cluster::asks_home(call) => Some(Ok(cluster::members(call))),
        Handling::Txn
        | Handling::Members
        | Handling::Status
        | Handling::MoveLeader
        | Handling::Noted
        | Handling::Login
        | Handling::AuthChange
        | Handling::Home => None,
    }
}

async fn handle(call: &Call<'_>, message: Bytes) -> Result<ForwardedReply, Failure> {
    match handling(call.method) {
        Handling::Range => read::range(call, message).await,
        Handling::Txn => Box::pin(reserved::txn(call, message)).await,
        Handling::Members => Box::pin(cluster::members_if_allowed(call, message)).await,
        Handling::Noted => Box::pin(forward::noted(call, message)).await,
        Handling::Login => Box::pin(auth::authenticate(call, message)).await,
        Handling::AuthChange => Box::pin(auth::change(call, message)).await,
        Handling::Status => Box::pin(cluster::status(call, message)).await,
        Handling::MoveLeader => Box::pin(cluster::move_leader(call, message)).await,
        Handling::Home => Box::pin(reserved::forward(call, message)).await,
    }
}

const fn handling(method: Method) -> Handling {
    match method {
        Method::KvRange => Handling::Range,
        Method::KvTxn => Handling::Txn,
        Method::ClusterMemberList => Handling::Members,
        Method::MaintenanceStatus => Handling::Status,
        Method::MaintenanceMoveLeader => Handling::MoveLeader,
        Method::KvCompact => Handling::Noted,
        Method::AuthAuthenticate => Handling::Login,
        Method::AuthEnable
        | Method::AuthDisable
        | Method::AuthUserAdd
        | Method::AuthUserDelete
        | Method::AuthUserChangePassword
        | Method::AuthUserGrantRole
        | Method::AuthUserRevokeRole
        | Method::AuthRoleAdd
        | Method::AuthRoleDelete
        | Method::AuthRoleGrantPermission
        | Method::AuthRoleRevokePermission => Handling::AuthChange,
        // The streams are not unary, and never come here.
        Method::KvRangeStream
        | Method::Watch
        | Method::LeaseKeepAlive
        | Method::MaintenanceSnapshot
        | Method::ElectionObserve
        | Method::KvPut
        | Method::KvDeleteRange
        | Method::LeaseGrant
        | Method::LeaseRevoke
        | Method::LeaseTimeToLive
        | Method::LeaseLeases
        | Method::ClusterMemberAdd
        | Method::ClusterMemberRemove
        | Method::ClusterMemberUpdate
        | Method::ClusterMemberPromote
        | Method::MaintenanceAlarm
        | Method::MaintenanceDefragment
        | Method::MaintenanceHash
        | Method::MaintenanceHashKv
        | Method::MaintenanceDowngrade
        | Method::AuthStatus
        | Method::AuthUserGet
        | Method::AuthUserList
        | Method::AuthRoleGet
        | Method::AuthRoleList
        | Method::LockLock
        | Method::LockUnlock
        | Method::ElectionCampaign
        | Method::ElectionProclaim
        | Method::ElectionLeader
        | Method::ElectionResign => Handling::Home,
    }
}

//! Authorizes reads while the home has authentication enabled, and observes the Auth service.
//!
//! A call with a token is answered locally only if it is certainly permitted. Every other call goes
//! to the home, so refusals are etcd's own. A certificate cannot be forwarded, so calls that have
//! only a certificate are also refused here.

use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_engine::{
    Admission, Level, Reader, View,
    auth::{Access, Credential, Identity, OPERATOR_ROLE, Permissions},
};
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        AuthenticateRequest, AuthenticateResponse, RangeRequest, TxnRequest, request_op::Request,
    },
};
use meridian_home::cluster::TokenCheck;
use meridian_keyspace::Revision;
use prost::Message;
use tokio::sync::SemaphorePermit;
use tonic::Code;

use crate::{
    call::{ForwardedReply, Call},
    failure::Failure,
    forward,
    wire::PREFIX_BYTES,
};

/// Metadata that marks a call of the JSON API. Like etcd, it never takes a certificate for a user:
/// a browser would present one for any web page.
pub(crate) const VIA_JSON: &str = "meridian-via-json";

/// How long a call with only a certificate waits for the permissions to be confirmed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay of the response to `AuthEnable`, in which the other gateways' probes detect the change.
const ENABLE_DELAY: Duration = Duration::from_millis(750);

/// A request that only reads.
pub(crate) trait ReadRequest: Sync {
    /// Whether `user` may read every key that the request names.
    fn is_permitted(&self, user: &Permissions) -> bool;
}

impl ReadRequest for RangeRequest {
    fn is_permitted(&self, user: &Permissions) -> bool {
        user.can_read(&self.key, &self.range_end)
    }
}

impl ReadRequest for TxnRequest {
    fn is_permitted(&self, user: &Permissions) -> bool {
        let mut compares = self.compare.iter();
        let mut operations = self.success.iter().chain(&self.failure);
        compares.all(|compare| user.can_read(&compare.key, &compare.range_end))
            && operations.all(|operation| match &operation.request {
                Some(Request::RequestRange(range)) => range.is_permitted(user),
                Some(Request::RequestTxn(nested)) => nested.is_permitted(user),
                Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => false,
            })
    }
}

/// The call's credential, in etcd's order of precedence. None while authentication is off.
pub(crate) fn credential<'a>(call: &Call<'a>) -> Option<Credential<'a>> {
    if !call.engine().requires_auth() {
        return None;
    }
    let headers = call.headers;
    if let Some(token) = headers
        .get("token")
        .or_else(|| headers.get("authorization"))
    {
        return Some(Credential::Token(token.as_bytes()));
    }
    let name = call.connection.common_name.as_deref()?;
    let is_json = headers.contains_key(VIA_JSON) || headers.contains_key("grpcgateway-accept");
    let is_user = call.engine().auth_config().client_cert_auth && !is_json;
    is_user.then_some(Credential::CommonName(name))
}

/// Waits for one of the client's slots if its token is unknown. Hold the result while calling the home.
///
/// etcd holds a call whose token names a future raft index until the call's deadline. Without this
/// bound, an anonymous client could occupy every stream of the link to the home.
pub(crate) async fn throttle<'a>(call: &Call<'a>) -> Option<SemaphorePermit<'a>> {
    let Credential::Token(token) = credential(call)? else {
        return None;
    };
    if call.engine().is_issued_token(token) {
        return None;
    }
    let slots = call.connection.account.unverified_calls();
    if slots.available_permits() == 0 {
        // Starts a check, after which a valid token needs no slot.
        call.engine().permissions(Credential::Token(token));
    }
    slots.acquire().await.ok()
}

/// Admits a read that is permitted and need not wait.
#[inline]
pub(crate) fn admit_now(
    call: &Call<'_>,
    request: &impl ReadRequest,
    level: &Level,
    floor: Revision,
) -> Option<View> {
    let engine = call.engine();
    let Some(credential) = credential(call) else {
        return engine.admit_now(level, floor);
    };
    let view = engine.admit_now_for(Reader::Authorized, level, floor)?;
    let user = engine.permissions(credential)?;
    request.is_permitted(&user).then_some(view)
}

/// Admits a read that has a credential. The permissions are checked again after the wait for the
/// replica, because the client controls how long that takes.
pub(crate) async fn admit(
    call: &Call<'_>,
    credential: Credential<'_>,
    request: &impl ReadRequest,
    level: Level,
    floor: Revision,
) -> Result<Admission, Failure> {
    let (engine, deadline) = (call.engine(), call.options.deadline);
    match credential {
        Credential::Token(token) => {
            let permitted = || (engine.permissions(credential)).filter(|u| request.is_permitted(u));
            let Some(user) = permitted() else {
                return Ok(Admission::Forward);
            };
            let admitted = engine.admit_with_token(&user, token, level, floor, deadline);
            let admitted = admitted.await?;
            Ok(permitted().map_or(Admission::Forward, |_| admitted))
        }
        Credential::CommonName(name) => {
            let check = || async {
                match access(call, name).await? {
                    Access::Limited(user) if !request.is_permitted(&user) => {
                        Err(Failure::from(EtcdError::PERMISSION_DENIED))
                    }
                    access => Ok(matches!(access, Access::Limited(_))),
                }
            };
            if !check().await? {
                return Ok(Admission::Forward);
            }
            let admitted = engine.admit_for(Reader::Authorized, level, floor, deadline);
            match (admitted.await?, check().await?) {
                (_, false) => Ok(Admission::Forward),
                (Admission::Forward, true) => {
                    let text = "meridian: this gateway's replica is behind the home, and a client \
                                certificate cannot be forwarded; retry, or use a token";
                    Err(Failure::new(Code::Unavailable, text))
                }
                (local, true) => Ok(local),
            }
        }
    }
}

async fn access(call: &Call<'_>, common_name: &str) -> Result<Access, Failure> {
    let identity = Identity::User(common_name.into());
    let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, call.engine().access(&identity));
    let text = "meridian: the home has not confirmed the permissions within gateway.auth.max_age; \
                retry when the home is reachable";
    let expired = |_| Failure::new(Code::Unavailable, text);
    call.with_deadline(async { confirmed.await.map_err(expired) })
        .await
}

/// Whether the caller is an etcd user with the role `root` or `meridian-operator`.
///
/// # Errors
/// The home refuses the token or cannot be reached.
pub(crate) async fn is_operator(call: &Call<'_>) -> Result<bool, Failure> {
    match credential(call) {
        None => Ok(false),
        Some(Credential::CommonName(name)) => {
            Ok(matches!(access(call, name).await?, Access::Limited(user) if user.is_operator()))
        }
        Some(credential @ Credential::Token(token)) => {
            if let Some(user) = call.engine().permissions(credential) {
                return Ok(user.is_operator());
            }
            let home = call.engine().home().as_ref();
            let check = TokenCheck { home, token }.has_role_or_root(OPERATOR_ROLE);
            call.with_deadline(async {
                let _slot = throttle(call).await;
                Ok(check.await?)
            })
            .await
        }
    }
}

/// Forwards `Authenticate` and records which user the new token belongs to.
pub(crate) async fn authenticate(call: &Call<'_>, message: Bytes) -> Result<ForwardedReply, Failure> {
    let sent = Instant::now();
    let Ok(request) = AuthenticateRequest::decode(message.clone()) else {
        return forward::unary(call, message).await;
    };
    // Encoded again, so that etcd cannot read another name from crafted bytes than this gateway did.
    let reply = forward::unary(call, request.encode_to_vec().into()).await?;
    if let Ok(response) = AuthenticateResponse::decode(reply.frame.slice(PREFIX_BYTES..)) {
        let token = response.token.as_bytes();
        call.engine().note_login(&request.name, token, sent);
    }
    Ok(reply)
}

/// Forwards a change of users, roles or the authentication setting, which takes effect on this
/// gateway before the client gets the response. Without a response, the next poll detects it.
pub(crate) async fn change(call: &Call<'_>, message: Bytes) -> Result<ForwardedReply, Failure> {
    let reply = forward::unary(call, message).await?;
    call.engine().note_policy_changed();
    if call.method == Method::AuthEnable {
        call.engine().note_auth_enabled();
        let time_left = call.options.deadline.map(|at| at - Instant::now());
        tokio::time::sleep(time_left.map_or(ENABLE_DELAY, |left| ENABLE_DELAY.min(left / 2))).await;
    }
    Ok(reply)
}

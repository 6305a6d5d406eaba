//! Looks up a client's permissions, and observes calls of the Auth service.

use std::time::Duration;

use bytes::Bytes;
use meridian_engine::{
    Mode,
    auth::{Access, Authorizer, Credential, Identity, OPERATOR_ROLE, Permissions},
};
use meridian_etcd_api::{Method, etcdserverpb::AuthenticateRequest};
use meridian_home::cluster::TokenCheck;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use crate::{
    call::{Call, UnaryResult},
    failure::Failure,
    forward, protected,
};

/// How long a call with only a certificate waits for the permissions to be confirmed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// How long such a call waits for new grants before it is denied.
const GRANT_TIMEOUT: Duration = Duration::from_secs(1);

/// Delays the response to `AuthEnable`, so that the other gateways detect the change first.
const ENABLE_DELAY: Duration = Duration::from_millis(750);

/// Returns what the user named in a client certificate may read. If that is not `enough`, it looks for a new grant first.
pub(crate) async fn certificate_access(
    call: &Call<'_>,
    name: &str,
    enough: impl Fn(&Permissions) -> bool,
) -> Result<Access, Failure> {
    let auth = call.engine().auth();
    let identity = Identity::User(name.into());
    if matches!(auth.access_now(&identity), Some(Access::Limited(user)) if !enough(&user)) {
        call.with_deadline(await_new_grants(auth)).await?;
    }
    let access = timeout(CONFIRM_TIMEOUT, auth.access(&identity));
    let text = "meridian: the home has not confirmed the permissions within gateway.auth.max_age; \
                retry when the home is reachable";
    let expired = |_| Failure::new(Code::Unavailable, text);
    call.with_deadline(access).await?.map_err(expired)
}

/// Fetches the grants that were made elsewhere since the last poll, unless the home does not respond.
pub(crate) async fn await_new_grants(auth: &Authorizer) {
    let _ = timeout(GRANT_TIMEOUT, auth.refresh_policy()).await;
}

/// Returns whether the client may use the reserved keys: it has the role `root` or `meridian-operator`, or is listed as an
/// operator while authentication is off.
pub(crate) async fn is_operator(call: &Call<'_>) -> Result<bool, Failure> {
    match call.credential() {
        _ if call.frontend().api.expose_reserved_keys => Ok(true),
        None => Ok(call.engine().mode() == Mode::Local && call.connection.is_listed_operator()),
        Some(Credential::CommonName(name)) => {
            let access = certificate_access(call, name, |_| true).await?;
            Ok(matches!(access, Access::Limited(user) if user.is_operator()))
        }
        Some(credential @ Credential::Token(token)) => {
            if let Some(user) = call.engine().auth().permissions(credential) {
                return Ok(user.is_operator());
            }
            let home = call.engine().home().as_ref();
            let _slot = call.with_deadline(call.throttle()).await?;
            let check = TokenCheck { home, token }.has_role_or_root(OPERATOR_ROLE);
            Ok(call.with_deadline(check).await??)
        }
    }
}

/// Forwards `Authenticate`. The engine records which user the new token belongs to.
pub(crate) async fn authenticate(call: &Call<'_>, message: Bytes) -> UnaryResult {
    // Encoded again, so that crafted bytes cannot make etcd and this gateway read different names.
    let request = AuthenticateRequest::decode(message).map_err(Failure::malformed_request)?;
    forward::unary(call, request.encode_to_vec().into()).await
}

/// Forwards a change of users, roles or the authentication setting. It takes effect on this gateway
/// before the client gets the response. If the home's response is lost, the next poll detects it.
pub(crate) async fn change(call: &Call<'_>, message: Bytes) -> UnaryResult {
    protected::check(call).await?;
    let reply = forward::unary(call, message).await?;
    call.engine().auth().note_policy_changed();
    if call.method == Method::AuthEnable {
        call.engine().note_auth_enabled();
        let time_left = call.options.deadline.map(|at| at - Instant::now());
        sleep(time_left.map_or(ENABLE_DELAY, |left| ENABLE_DELAY.min(left / 2))).await;
    }
    Ok(reply)
}

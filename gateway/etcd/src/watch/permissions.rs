//! Authorizes watches while the home has authentication enabled.
//!
//! A watch that the local permissions allow is created at once. For any other, the home checks the
//! client's token. Events are checked again when they are sent, not when they are queued, so a client
//! cannot keep revoked access by reading slowly.

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt};
use meridian_engine::{
    Engine, Epoch, Position,
    auth::{Access, Credential, Identity, Permissions},
    watch::{Delivery, DeliveryKind, WatchId, WatchSpec, WatchStream},
};
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        RangeRequest, TxnRequest, WatchCreateRequest, WatchRequest, request_op::Request,
        watch_request::RequestUnion,
    },
    fields::header_revision,
};
use meridian_home::{Call as HomeCall, CallError, Outcome};
use meridian_runtime::Backoff;
use prost::Message;
use tokio::{sync::watch, time::Instant};
use tonic::{Code, metadata::MetadataMap};

use crate::{
    call::{Call, Frontend},
    failure::Failure,
    reserved,
};

/// etcd's cancel reason for a watch without permission.
pub(super) const DENIED: &str =
    "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// Maximum number of concurrent permission checks per stream. Checking 1,000 watches takes 16 round trips.
const IN_FLIGHT_MAX: usize = 64;

/// A check is retried after this time. It is longer than the pause of a switchover.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Retries after `AUTH_OLD_REVISION`, which a valid token also gets while users are being changed.
const OLD_REVISION_RETRIES: u32 = 2;

pub(super) type CheckedRequests = BoxStream<'static, Result<(WatchRequest, Verdict), Failure>>;

pub(super) enum Verdict {
    Allowed,
    /// The home allowed the watch at this position. By default the watch starts after it, as on the home.
    AllowedAt(Position),
    Denied(String),
}

/// Adds a verdict to each request, and keeps their order.
pub(super) fn check_requests(
    call: &Call<'_>,
    identity: Identity,
    requests: BoxStream<'static, Result<WatchRequest, Failure>>,
) -> CheckedRequests {
    let authorizer = Arc::new(WatchAuthorizer {
        engine: Arc::clone(call.engine()),
        metadata: call.home_metadata(),
        epoch: call.engine().epoch(),
        identity,
        token: match call.credential() {
            Some(Credential::Token(token)) => Some(token.into()),
            Some(Credential::CommonName(_)) | None => None,
        },
        has_nameless_certificate: call.certificate_user() == Some(""),
    });
    let checks = requests.map(move |request| {
        let authorizer = Arc::clone(&authorizer);
        async move {
            let request = request?;
            let verdict = match &request.request_union {
                Some(RequestUnion::CreateRequest(create)) => authorizer.check(create).await?,
                _ => Verdict::Allowed,
            };
            Ok((request, verdict))
        }
    });
    checks.buffered(IN_FLIGHT_MAX).boxed()
}

struct WatchAuthorizer {
    engine: Arc<Engine>,
    metadata: MetadataMap,
    /// The epoch in which the stream was opened.
    epoch: Epoch,
    identity: Identity,
    token: Option<Box<[u8]>>,
    /// etcd takes such a certificate for a user without roles.
    has_nameless_certificate: bool,
}

impl WatchAuthorizer {
    async fn check(&self, create: &WatchCreateRequest) -> Result<Verdict, Failure> {
        let auth = self.engine.auth();
        let permits = |access: Access| match access {
            Access::Open => true,
            Access::Limited(user) => user.can_read(&create.key, &create.range_end),
            Access::HomeOnly => false,
        };
        if let Some(token) = &self.token {
            let user = auth.permissions(Credential::Token(token));
            if user.map(Access::Limited).is_some_and(permits) {
                return Ok(Verdict::Allowed);
            }
        } else if self.identity != Identity::Unknown {
            // A client certificate. This gateway may lack the right to forward its user's calls.
            if !permits(auth.access(&self.identity).await) {
                crate::auth::await_new_grants(auth).await;
            }
            return Ok(if permits(auth.access(&self.identity).await) {
                Verdict::Allowed
            } else {
                Verdict::Denied(DENIED.to_owned())
            });
        }
        let verdict = self.check_at_home(create).await?;
        let is_allowed = matches!(verdict, Verdict::AllowedAt(_));
        if is_allowed && !auth.access_now(&self.identity).is_some_and(permits) {
            // The local policy does not have this permission yet. Refresh it, or `PermissionGuard`
            // would cancel the watch.
            auth.refresh_policy().await;
        }
        Ok(verdict)
    }

    async fn check_at_home(&self, create: &WatchCreateRequest) -> Result<Verdict, Failure> {
        let message = Bytes::from(permission_txn(create).encode_to_vec());
        let is_old = |error: &CallError| error.message == EtcdError::AUTH_OLD_REVISION.message();
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut retries = 0;
        let error = loop {
            let call = HomeCall {
                metadata: self.metadata.clone(),
                deadline: Some(Instant::now() + CHECK_TIMEOUT),
                ..HomeCall::new(Method::KvTxn, message.clone())
            };
            match self.engine.home().unary(call).await {
                Ok(reply) => {
                    let epoch = crate::forward::epoch_of(&self.engine, &reply.metadata).await;
                    let revision = header_revision(&reply.message).unwrap_or_default();
                    return Ok(Verdict::AllowedAt(Position { epoch, revision }));
                }
                Err(error) if error.outcome != Outcome::Rejected || error.is_transient() => {}
                Err(error) if is_old(&error) && retries < OLD_REVISION_RETRIES => retries += 1,
                Err(error) => break error,
            }
            backoff.pause().await;
        };
        // A stream cannot change its token, and a new home rejects the tokens of the former one.
        let is_stale = error.code == Code::Unauthenticated || is_old(&error);
        if is_stale && self.engine.epoch() > self.epoch {
            let text = "meridian: the home has moved and rejects this token; log in and open the watch again";
            return Err(Failure::new(Code::Unavailable, text));
        }
        if self.has_nameless_certificate && error.is(EtcdError::USER_EMPTY) {
            return Ok(Verdict::Denied(DENIED.to_owned()));
        }
        let CallError { code, message, .. } = error;
        let reason = format!("rpc error: code = {code:?} desc = {message}");
        Ok(Verdict::Denied(reason))
    }
}

/// Builds a transaction that needs the watch's permission but reads nothing: etcd checks both branches,
/// and without conditions the failure branch never runs.
fn permission_txn(create: &WatchCreateRequest) -> TxnRequest {
    let range = RangeRequest {
        key: create.key.clone(),
        range_end: create.range_end.clone(),
        ..Default::default()
    };
    TxnRequest {
        failure: vec![Request::RequestRange(range).into()],
        ..Default::default()
    }
}

/// Enforces the current permissions on one watch stream.
pub(super) struct PermissionGuard {
    frontend: Arc<Frontend>,
    identity: Identity,
    policy_changes: watch::Receiver<()>,
    /// The permissions that all watchers were last checked against.
    checked: Option<Arc<Permissions>>,
    /// Watchers whose events were withheld. Only their cancellation is still sent.
    revoked: HashSet<WatchId>,
}

impl PermissionGuard {
    pub(super) fn new(frontend: &Arc<Frontend>, identity: Identity) -> Self {
        Self {
            frontend: Arc::clone(frontend),
            identity,
            policy_changes: frontend.engine.auth().policy_changes(),
            checked: None,
            revoked: HashSet::new(),
        }
    }

    /// Waits until users or roles change. Cancel-safe.
    pub(super) async fn policy_changed(&mut self) {
        // Cannot fail: the engine holds the sender.
        let _ = self.policy_changes.changed().await;
    }

    /// Waits until the permissions are confirmed, cancels the watchers that they do not allow, and
    /// removes their events from `ready`. Cancel-safe.
    pub(super) async fn enforce(
        &mut self,
        stream: &WatchStream,
        ready: &mut Vec<Delivery>,
    ) -> Result<(), Failure> {
        let user = match self.frontend.engine.auth().access(&self.identity).await {
            Access::Limited(user) => Some(user),
            Access::Open => None,
            Access::HomeOnly => return Err(reopen_error()),
        };
        let exposed = self.frontend.api.expose_reserved_keys;
        let is_denied = |spec: &WatchSpec| {
            user.as_ref()
                .is_some_and(|user| !is_permitted(user, spec, exposed))
        };
        let mut has_denied = false;
        ready.retain(|delivery| match &delivery.kind {
            DeliveryKind::Events(id, spec, _) if is_denied(spec) => {
                self.revoked.insert(*id);
                has_denied = true;
                false
            }
            DeliveryKind::Events(id, ..) | DeliveryKind::Progress(Some(id)) => {
                !self.revoked.contains(id)
            }
            DeliveryKind::Progress(None) => self.revoked.is_empty(),
            DeliveryKind::Canceled(id, _) => {
                self.revoked.remove(id);
                true
            }
            DeliveryKind::Created(_) | DeliveryKind::Rejected(_) => true,
        });
        if has_denied || user.as_ref().map(Arc::as_ptr) != self.checked.as_ref().map(Arc::as_ptr) {
            has_denied |= stream.cancel_if(is_denied, DENIED);
            self.checked = user;
        }
        // If the gateway cannot identify the exact user, the denial may be wrong. End the stream, so
        // that the client reopens its watches and they are checked again.
        if has_denied && !matches!(self.identity, Identity::User(_)) {
            return Err(reopen_error());
        }
        Ok(())
    }
}

fn is_permitted(user: &Permissions, spec: &WatchSpec, expose_reserved_keys: bool) -> bool {
    let (key, range_end) = spec.range.to_wire();
    let sees_reserved_keys = spec.excluded.is_none() && spec.range.span().overlaps(&reserved::SPAN);
    user.can_read(key, range_end)
        && (!sees_reserved_keys || expose_reserved_keys || user.is_operator())
}

/// Returns an error after which clients resume their watches on a new stream.
pub(super) fn reopen_error() -> Failure {
    let text = "meridian: the permissions of this stream must be checked again; reopen the watch";
    Failure::new(Code::Unavailable, text)
}

#[cfg(test)]
mod tests {
    use meridian_home::CallClass;

    use super::*;

    #[test]
    fn permission_check_reads_nothing_and_is_not_paused_as_a_write() {
        let key = "a".into();
        let range_end = "b".into();
        let txn = permission_txn(&WatchCreateRequest {
            key,
            range_end,
            ..Default::default()
        });
        assert!(txn.compare.is_empty() && txn.success.is_empty());
        let Some(Request::RequestRange(range)) = &txn.failure[0].request else {
            panic!("{txn:?}")
        };
        assert!(range.key == "a" && range.range_end == "b");
        let call = HomeCall::new(Method::KvTxn, txn.encode_to_vec().into());
        assert_eq!(CallClass::of(&call), CallClass::Reads);
    }
}

//! Decides whether the replica may serve a read, given the client's options and permissions.
//!
//! A call with a token is served locally only if it is certainly permitted. Every other call is
//! forwarded, so only etcd denies it. The gateway itself denies a read that has only a certificate, because it
//! may lack the right to forward that user's calls.

use std::time::Duration;

use meridian_engine::{
    Admission, AdmitError, Level, Position, Reader, View,
    auth::{Access, Credential, Permissions},
};
use meridian_etcd_api::{
    EtcdError,
    etcdserverpb::{RangeRequest, TxnRequest, request_op::Request},
    fields::header_revision,
};
use meridian_home::Floors;
use meridian_keyspace::{KeySpan, Revision};
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::{
    auth,
    call::{Call, Reply, UnaryResult},
    failure::Failure,
    wire::PREFIX_BYTES,
};

/// How long a non-linearizable read waits for an acknowledged write that the replica lacks.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// A request that only reads.
pub(crate) trait ReadRequest: Sync {
    fn is_serializable(&self) -> bool;

    /// Whether `user` may read every key that the request names.
    fn is_permitted(&self, user: &Permissions) -> bool;

    /// The revision that the request needs, if it reads only prefixes that have local reads.
    fn floor(&self, floors: &Floors) -> Option<Revision>;
}

impl ReadRequest for RangeRequest {
    fn is_serializable(&self) -> bool {
        self.serializable
    }

    fn is_permitted(&self, user: &Permissions) -> bool {
        user.can_read(&self.key, &self.range_end)
    }

    /// A read at a revision depends on compactions, and on the current revision of all keys.
    fn floor(&self, floors: &Floors) -> Option<Revision> {
        let span = KeySpan::from_wire(&self.key, &self.range_end);
        if self.revision <= 0 {
            floors.of(span)
        } else {
            None
        }
    }
}

impl ReadRequest for TxnRequest {
    /// As in etcd, a nested transaction is never serializable.
    fn is_serializable(&self) -> bool {
        let mut ops = self.success.iter().chain(&self.failure);
        ops.all(|op| matches!(&op.request, Some(Request::RequestRange(read)) if read.serializable))
    }

    fn is_permitted(&self, user: &Permissions) -> bool {
        let mut compares = self.compare.iter();
        let mut ops = self.success.iter().chain(&self.failure);
        compares.all(|compare| user.can_read(&compare.key, &compare.range_end))
            && ops.all(|op| match &op.request {
                Some(Request::RequestRange(range)) => range.is_permitted(user),
                Some(Request::RequestTxn(nested)) => nested.is_permitted(user),
                Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => false,
            })
    }

    fn floor(&self, floors: &Floors) -> Option<Revision> {
        let compares = self.compare.iter();
        let compares = compares.map(|c| floors.of(KeySpan::from_wire(&c.key, &c.range_end)));
        let ops = self.success.iter().chain(&self.failure);
        let ops = ops.map(|op| match &op.request {
            Some(Request::RequestRange(range)) => range.floor(floors),
            Some(Request::RequestTxn(nested)) => nested.floor(floors),
            Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => None,
        });
        compares.chain(ops).reduce(|a, b| Some(a?.max(b?)))?
    }
}

/// Admits a read that is permitted and does not need to wait.
#[inline]
pub(crate) fn admit_now(call: &Call<'_>, request: &impl ReadRequest) -> Option<View> {
    let engine = call.engine();
    let floor = call.connection.floor().ok()?;
    let names_epoch = matches!(call.options.min_revision, Some((Some(_), _)));
    if names_epoch || engine.misses_acknowledged_write() {
        return None;
    }
    let (level, floor) = call.options.read_level(request.is_serializable(), floor);
    let Some(credential) = call.credential() else {
        return engine.admit_now_for(Reader::Anonymous, &level, floor);
    };
    let view = engine.admit_now_for(Reader::Authorized, &level, floor)?;
    let user = engine.auth().permissions(credential)?;
    request.is_permitted(&user).then_some(view)
}

/// Waits until a read can be served, at most until the client's deadline.
pub(crate) async fn admit(
    call: &Call<'_>,
    request: &impl ReadRequest,
) -> Result<Admission, Failure> {
    if let Some(view) = admit_now(call, request) {
        return Ok(Admission::Local(view));
    }
    let seen = call.connection.floor();
    let serializable = request.is_serializable();
    let (level, floor) = call
        .options
        .read_level(serializable, seen.unwrap_or_default());
    if let (Err(lost), false) = (seen, level == Level::Linearizable) {
        call.connection.reset_floor(&lost);
        return Err(AdmitError::Lost(lost).into());
    }
    let result = wait(call, request, level, floor).await;
    result.or_else(|failure| call.check_deadline().and(Err(failure)))
}

async fn wait(
    call: &Call<'_>,
    request: &impl ReadRequest,
    level: Level,
    floor: Revision,
) -> Result<Admission, Failure> {
    let engine = call.engine();
    let deadline = call.options.deadline;
    let anonymous = |level, deadline| engine.admit_for(Reader::Anonymous, level, floor, deadline);
    let as_user = |credential, level| Box::pin(authorize(call, credential, request, level, floor));
    check_min_position(call).await?;
    if level != Level::Linearizable && engine.misses_acknowledged_write() {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        let until = deadline.map_or(until, |deadline| deadline.min(until));
        let caught_up = match call.credential() {
            None => anonymous(Level::Linearizable, Some(until)).await.ok(),
            Some(credential) => {
                let result = timeout_at(until, as_user(credential, Level::Linearizable));
                result.await.ok().and_then(Result::ok)
            }
        };
        if let Some(admission) = caught_up {
            return Ok(admission);
        }
    }
    match call.credential() {
        None => {
            let local = (Reader::Anonymous, level, floor, request);
            Ok(or_local(call, local, anonymous(level, deadline)).await?)
        }
        Some(credential) => as_user(credential, level).await,
    }
}

/// Awaits `admission`, unless the read is linearizable and needs no round trip.
async fn or_local(
    call: &Call<'_>,
    (reader, level, floor, request): (Reader, Level, Revision, &impl ReadRequest),
    admission: impl Future<Output = Result<Admission, AdmitError>>,
) -> Result<Admission, AdmitError> {
    let required = |floors: &Floors| Some(request.floor(floors)?.max(floor));
    let reader = (reader, call.credential());
    tokio::select! {
        biased;
        view = call.engine().local_view(reader, required), if level == Level::Linearizable => Ok(Admission::Local(view)),
        admission = admission => admission,
    }
}

/// Fails if the client's minimum revision names an epoch, and a failover has lost that revision.
pub(crate) async fn check_min_position(call: &Call<'_>) -> Result<(), Failure> {
    if let Some((Some(epoch), revision)) = call.options.min_revision {
        let position = Position { epoch, revision };
        let deadline = call.options.deadline;
        call.engine().check_position(position, deadline).await?;
    }
    Ok(())
}

/// Returns the revision that an etcd member must have reached to serve a forwarded serializable read.
/// A response from an earlier revision could hide a write that the client has already seen.
pub(crate) fn min_member_revision(call: &Call<'_>) -> Revision {
    let seen = call.connection.floor().unwrap_or_default();
    let required = call.options.required_revision();
    required.max(seen).max(call.engine().acknowledged())
}

/// Whether a serializable read may have reached a member that is not yet at revision `required`.
pub(crate) fn member_lags(result: &UnaryResult, required: Revision) -> bool {
    match result {
        Ok(reply) => header_revision(&reply.body[PREFIX_BYTES..]) < Some(required),
        Err(failure) => failure.is(EtcdError::FUTURE_REVISION),
    }
}

/// Fails if the home's response to a forwarded read is older than the client's minimum revision.
pub(crate) fn check_min_revision(call: &Call<'_>, reply: &Reply) -> Result<(), Failure> {
    let required = call.options.required_revision();
    match header_revision(&reply.body[PREFIX_BYTES..]) {
        Some(at) if at < required => {
            let text = format!(
                "meridian: etcd responded at revision {at}, but this read needs {required}; retry later"
            );
            Err(Failure::new(Code::Unavailable, text))
        }
        _ => Ok(()),
    }
}

/// Admits a read that has a credential. The permissions are checked again after the wait for the
/// replica, because a client can prolong the wait, for example by requiring a future revision.
async fn authorize(
    call: &Call<'_>,
    credential: Credential<'_>,
    request: &impl ReadRequest,
    level: Level,
    floor: Revision,
) -> Result<Admission, Failure> {
    let engine = call.engine();
    let deadline = call.options.deadline;
    let local = (Reader::Authorized, level, floor, request);
    match credential {
        Credential::Token(token) => {
            let permissions = || engine.auth().permissions(credential);
            let permitted = || permissions().filter(|user| request.is_permitted(user));
            let Some(user) = permitted() else {
                return Ok(Admission::Forward);
            };
            let admission = engine.admit_with_token(&user, token, level, floor, deadline);
            let admission = or_local(call, local, admission).await?;
            Ok(permitted().map_or(Admission::Forward, |_| admission))
        }
        Credential::CommonName(name) => {
            let permits = |user: &Permissions| request.is_permitted(user);
            let check = || async {
                match auth::certificate_access(call, name, permits).await? {
                    Access::Limited(user) if request.is_permitted(&user) => Ok(true),
                    Access::Limited(_) => Err(Failure::from(EtcdError::PERMISSION_DENIED)),
                    Access::Open | Access::HomeOnly => Ok(false),
                }
            };
            if !check().await? {
                return Ok(Admission::Forward);
            }
            let admission = engine.admit_for(Reader::Authorized, level, floor, deadline);
            match (or_local(call, local, admission).await?, check().await?) {
                (_, false) => Ok(Admission::Forward),
                (admission, true) => Ok(admission),
            }
        }
    }
}

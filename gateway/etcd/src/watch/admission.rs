//! Decides whether a client may create a watch while the home has authentication enabled.
//!
//! A watch that the local permissions allow is created at once. For any other, the home is asked
//! with the client's token until it answers. Requests keep their order.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use meridian_engine::{
    Engine, Epoch, Position,
    auth::{Access, Credential, Identity},
};
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, request_op::Request,
        watch_create_request::FilterType, watch_request::RequestUnion,
    },
};
use meridian_home::{Call as HomeCall, CallError, Outcome};
use meridian_runtime::Backoff;
use prost::Message;
use tonic::{Code, metadata::MetadataMap};

use super::request::first_key;
use crate::{
    auth, call::Call, failure::Failure, forward::header_revision, keepalive::unmarshal, metadata,
    reserved::watch::DENIED, stream::Requests,
};

/// Questions of one stream that wait for the home at one time: a client with 1,000 watches has them in 16 round trips,
/// and 64 of the largest messages (2 MiB) are 128 MiB. Further requests are not read until one is answered.
const IN_FLIGHT_MAX: usize = 64;

/// How long one question may take before it is asked again: longer than the pause of a move.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Between two questions.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// How often a token that is older than the last change of users is tried again: etcd refuses a good one, too,
/// if users are changed in that moment.
const TRIES_MAX: u32 = 3;

/// Requests of a watch stream, each with what is known of its right to be.
pub(super) type CheckedRequests = BoxStream<'static, Result<(WatchRequest, Verdict), Failure>>;

/// What becomes of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Nobody has to be asked.
    Allowed,
    /// The home admits it, and was here; the epoch is the one known when it was asked.
    AllowedAt(Position),
    /// The home does not, in these words.
    Denied(String),
}

/// The requests of a stream at a home without users.
pub(super) fn anonymous(requests: Requests) -> CheckedRequests {
    let checked = requests.map(|message| Ok((decode(message)?, Verdict::Allowed)));
    checked.boxed()
}

/// The requests of a stream at a home with authentication enabled.
pub(super) fn authorized(call: &Call<'_>, identity: Identity, requests: Requests) -> CheckedRequests {
    let check = Arc::new(PermissionCheck {
        engine: Arc::clone(call.engine()),
        metadata: metadata::to_home(call.headers),
        epoch: call.engine().epoch(),
        identity,
        token: match auth::credential(call) {
            Some(Credential::Token(token)) => Some(token.into()),
            Some(Credential::CommonName(_)) | None => None,
        },
    });
    let checked = requests.map(move |message| {
        let check = Arc::clone(&check);
        async move {
            let request = decode(message)?;
            let verdict = match &request.request_union {
                Some(RequestUnion::CreateRequest(create)) => check.decide(create).await?,
                Some(RequestUnion::CancelRequest(_) | RequestUnion::ProgressRequest(_)) | None => {
                    Verdict::Allowed
                }
            };
            Ok((request, verdict))
        }
    });
    checked.buffered(IN_FLIGHT_MAX).boxed()
}

/// Decodes a request and drops redundant filters, whose memory is not charged to the client.
pub(crate) fn decode(message: Result<Bytes, Failure>) -> Result<WatchRequest, Failure> {
    let mut request = WatchRequest::decode(message?).map_err(|error| unmarshal(&error))?;
    if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
        let known = [FilterType::Noput, FilterType::Nodelete].map(i32::from);
        let sent = std::mem::take(&mut create.filters);
        create
            .filters
            .extend(known.into_iter().filter(|filter| sent.contains(filter)));
    }
    Ok(request)
}

/// Asks for one client stream.
struct PermissionCheck {
    engine: Arc<Engine>,
    /// The client's own.
    metadata: MetadataMap,
    /// The home's when the stream was opened.
    epoch: Epoch,
    identity: Identity,
    token: Option<Box<[u8]>>,
}

impl PermissionCheck {
    async fn decide(&self, create: &WatchCreateRequest) -> Result<Verdict, Failure> {
        let (engine, key) = (&self.engine, first_key(&create.key));
        let permits = |access: Access| match access {
            Access::Open => true,
            Access::Limited(user) => user.can_read(key, &create.range_end),
            Access::HomeOnly => false,
        };
        if let Some(token) = &self.token {
            let user = engine.permissions(Credential::Token(token));
            if user.map(Access::Limited).is_some_and(permits) {
                return Ok(Verdict::Allowed);
            }
        } else if self.identity != Identity::Unknown {
            // A client certificate, which the home cannot check.
            return Ok(match permits(engine.access(&self.identity).await) {
                true => Verdict::Allowed,
                false => Verdict::Denied(DENIED.to_owned()),
            });
        }
        let verdict = self.ask_home(create).await?;
        let is_admitted = matches!(verdict, Verdict::AllowedAt(_));
        if is_admitted && !engine.access_now(&self.identity).is_some_and(permits) {
            // The grant is newer than the local policy, which would cancel the watch.
            engine.refresh_policy().await;
        }
        Ok(verdict)
    }

    async fn ask_home(&self, create: &WatchCreateRequest) -> Result<Verdict, Failure> {
        let message = Bytes::from(permission_txn(create).encode_to_vec());
        let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
        let mut tries = 0;
        loop {
            let call = HomeCall {
                method: Method::KvTxn,
                metadata: self.metadata.clone(),
                message: message.clone(),
                deadline: Some(Instant::now() + CHECK_TIMEOUT),
            };
            let epoch = self.engine.epoch();
            match self.engine.forward(call).await {
                Ok(reply) => {
                    let revision = header_revision(&reply.message).unwrap_or_default();
                    return Ok(Verdict::AllowedAt(Position { epoch, revision }));
                }
                Err(error) if error.outcome != Outcome::Rejected || error.is_transient() => {}
                Err(error) => {
                    tries += 1;
                    if !is_old_auth_revision(&error) || tries == TRIES_MAX {
                        return self.refused(&error);
                    }
                }
            }
            backoff.pause().await;
        }
    }

    /// A stream has one token for its life. One that a former home gave is none at the next, and a client's
    /// watches on this stream would be refused for ever: it gets another with another stream.
    fn refused(&self, error: &CallError) -> Result<Verdict, Failure> {
        let is_stale = error.code == Code::Unauthenticated || is_old_auth_revision(error);
        if is_stale && self.engine.epoch() > self.epoch {
            let text = "meridian: the home has moved and does not know this token; log in and open the watch again";
            return Err(Failure::new(Code::Unavailable, text));
        }
        // As etcd puts it: Go's text of a status.
        let CallError { code, message, .. } = error;
        Ok(Verdict::Denied(format!(
            "rpc error: code = {code:?} desc = {message}"
        )))
    }
}

fn is_old_auth_revision(error: &CallError) -> bool {
    error.message == EtcdError::AUTH_OLD_REVISION.message()
}

/// A transaction whose reads need the permission of the watch, and are never made: it has no conditions, so these
/// are not met in vain.
fn permission_txn(create: &WatchCreateRequest) -> TxnRequest {
    let range = RangeRequest {
        key: first_key(&create.key).to_vec().into(),
        range_end: create.range_end.clone(),
        ..Default::default()
    };
    TxnRequest {
        failure: vec![RequestOp {
            request: Some(Request::RequestRange(range)),
        }],
        ..Default::default()
    }
}

#[cfg(test)]
mod tests;

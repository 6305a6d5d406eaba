//! The hub's end of calls: reads a node's request from a stream, passes it to the home cluster, and writes the response.
//!
//! The node is not trusted. This module restricts each call to the rights of the node's certificate, and counts large
//! requests and unread responses against the node's quotas. `hub/server.rs` calls it for every stream that carries a call.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_advice::Advice;
use meridian_home::{
    Call, CallError, EarlyReply, EtcdError, Floors, Home, Method, Outcome, Reply, StampRequest,
    StreamCall, certificate_user,
};
use meridian_keyspace::{KeyRange, KeyScope, Revision};
use meridian_link::{
    AcceptedStream, FrameBuffer, Quota, RecvStream, Reservation, SendStream, StreamError,
    StreamKind,
};
use meridian_revlog::encode_changes;
use meridian_runtime::trace::Span;
use prost::Message;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::{
    convert::{self, UnaryResult},
    duplex::{self, Responses},
    read_index::ReadIndexBatcher,
};
use crate::wire::{
    AuthStatus, CallHead, CallResponse, Failure, HomeDescription, ResponseBody, Success,
    WatchRangeHead,
};

const POLICY_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A larger request counts towards the peer's quota until it is answered.
const SMALL_REQUEST_BYTES: usize = 4 << 10;

/// A message that the peer has not read yet, with its share of the backlog quota.
type QueuedMessage = (Result<Bytes, Failure>, Reservation);

type ConvertError = fn(CallError) -> CallError;

/// What the node that sends a call may do.
#[derive(Default)]
pub(crate) struct PeerRights<'a> {
    pub(crate) is_hub: bool,
    /// The region in the node's certificate.
    pub(crate) region: &'a str,
    /// The etcd users that the node may act for. `*` means any user.
    pub(crate) users: Vec<&'a str>,
}

impl PeerRights<'_> {
    /// Restricts a call to the peer's rights. Returns the call, and a function to apply to its errors.
    ///
    /// A call for a user that the peer may not act for becomes anonymous. The returned function then adds an explanation to
    /// etcd's error.
    fn accept(
        &self,
        mut head: CallHead,
        message: Bytes,
    ) -> Result<(Call, ConvertError), CallError> {
        let user = head.certificate_user.take();
        let mut call = head.into_call(message)?;
        call.is_ungated &= self.is_hub;
        // The author's region comes from the certificate, unless the peer is a hub. Only a hub forwards the calls of other
        // regions.
        if !self.is_hub
            && let Some(author) = call.author.as_mut()
        {
            self.region.clone_into(&mut Arc::make_mut(author).region);
        }
        match user {
            Some(user) if self.users.iter().any(|name| *name == "*" || *name == user) => {
                certificate_user::set(&mut call.metadata, &user);
            }
            Some(_) => return Ok((call, explain_missing_right)),
            None => {}
        }
        Ok((call, |error| error))
    }
}

/// Adds the fix to the error that a client gets when its gateway may not act for the user in the client's certificate.
fn explain_missing_right(error: CallError) -> CallError {
    let fix = format!(
        "add this gateway and that user to hub.certificate_users with `{}`, or use a password",
        Advice::ConfigSet
    );
    certificate_user::explain(error, &fix)
}

/// Forwards one call to `home`, or one read index request to `index`. Other kinds of streams are reset.
pub(crate) async fn serve_call(
    (kind, send, mut recv): AcceptedStream,
    home: &dyn Home,
    index: &Arc<ReadIndexBatcher>,
    rights: &PeerRights<'_>,
) -> Result<(), StreamError> {
    match kind {
        StreamKind::StreamingCall => serve_stream(home, rights, send, recv).await,
        StreamKind::WatchRange => serve_watch(home, send, recv).await,
        StreamKind::UnaryCall => {
            let head: CallHead = recv.message().await?;
            let message = recv.frame().await?.ok_or(StreamError::Ended)?;
            let quotas = recv.quotas();
            let accepts_early_reply = head.history != 0;
            let channel = accepts_early_reply.then(|| mpsc::channel(1));
            let (sender, early) = channel.unzip();
            let early_reply = sender.map(|sender| EarlyReply {
                region: rights.region.to_owned(),
                history: head.history,
                sender,
            });
            let result = async {
                let mut held = quotas.bytes.reservation();
                if message.len() > SMALL_REQUEST_BYTES && held.grow(message.len()).is_err() {
                    return Err(CallError::etcd(
                        EtcdError::TOO_MANY_REQUESTS,
                        Outcome::NotSent,
                    ));
                }
                let (mut call, explain) = rights.accept(head, message)?;
                call.origin.node = quotas.peer;
                call.early_reply = early_reply.map(Arc::new);
                let mut span = Span::continued("serve call", call.metadata.as_ref())
                    .with("rpc.method", call.method.name());
                let reply = span.scope(pin!(home.unary(call))).await.map_err(explain);
                let reply =
                    reply.inspect_err(|error| span.fail(format_args!("{:?}", error.code)))?;
                Ok(success(reply, Revision::ZERO))
            };
            match early {
                None => respond(send, recv, pin!(result)).await,
                Some(early) => respond_early(send, recv, early, pin!(result)).await,
            }
        }
        StreamKind::AuthPolicy => {
            let request = recv.message_within(POLICY_REQUEST_TIMEOUT).await?;
            let result = async {
                let policy = home.auth_policy(request).await?.encode_to_vec().into();
                Ok((ResponseBody::Success(Success::default()), Some(policy)))
            };
            respond(send, recv, result).await
        }
        StreamKind::Stamps => {
            let mut request: StampRequest = recv.message_within(POLICY_REQUEST_TIMEOUT).await?;
            request.revisions.truncate(StampRequest::REVISIONS_MAX);
            let result = async {
                let stamps = home.stamps(&request).await.encode_to_vec().into();
                Ok((ResponseBody::Success(Success::default()), Some(stamps)))
            };
            respond(send, recv, result).await
        }
        StreamKind::ReadIndex | StreamKind::RegionReadIndex | StreamKind::NodeReadIndex => {
            let result =
                async { Ok((ResponseBody::Header(index.read_index().await?.into()), None)) };
            respond(send, recv, result).await
        }
        StreamKind::AuthEnabled => {
            let result = async {
                let enabled = home.auth_enabled().await?;
                Ok((ResponseBody::AuthStatus(AuthStatus { enabled }), None))
            };
            respond(send, recv, result).await
        }
        StreamKind::Describe => {
            let body = ResponseBody::Description(HomeDescription::of(home));
            respond(send, recv, async { Ok((body, None)) }).await
        }
        _ => Ok(()),
    }
}

/// Answers one request for floors, which are the revisions of the last change of each prefix with local reads. The response
/// has only the prefixes in the peer's `scope`.
pub(crate) async fn serve_floors(
    (_, send, recv): AcceptedStream,
    floors: &Arc<ReadIndexBatcher<Floors>>,
    scope: &KeyScope,
) -> Result<(), StreamError> {
    let result = async {
        let mut floors = floors.read_index().await?;
        (floors.prefixes).retain(|floor| scope.contains(floor.prefix.as_bytes()));
        let floors = floors.encode_to_vec().into();
        Ok((ResponseBody::Success(Success::default()), Some(floors)))
    };
    respond(send, recv, result).await
}

fn success(reply: Reply, unreleased: Revision) -> (ResponseBody, Option<Bytes>) {
    let success = Success {
        metadata: convert::encode_metadata(&reply.metadata),
        unreleased: unreleased.get(),
    };
    (ResponseBody::Success(success), Some(reply.message))
}

fn frames((body, payload): (ResponseBody, Option<Bytes>)) -> FrameBuffer {
    let frames = FrameBuffer::new().message(&CallResponse { body: Some(body) });
    payload.into_iter().fold(frames, FrameBuffer::frame)
}

/// Like [`respond`], but if a response arrives from `early` before its revision is released (visible to clients), sends that
/// response at once. The call's final result then follows as a confirmation without a payload.
async fn respond_early(
    mut send: SendStream,
    recv: RecvStream,
    mut early: mpsc::Receiver<(Reply, Revision)>,
    mut call: impl Future<Output = UnaryResult> + Unpin,
) -> Result<(), StreamError> {
    let result = tokio::select! {
        biased;
        result = &mut call => result,
        Some((reply, revision)) = early.recv() => {
            // Let the call run to its end. The node normally stops reading after the early response, and that must not
            // cancel the call.
            let (sent, result) = tokio::join!(send.frames(frames(success(reply, revision))), call);
            sent?;
            result.map(|_| (ResponseBody::Success(Success::default()), None))
        }
        error = send.stopped() => return Err(error),
    };
    respond(send, recv, std::future::ready(result)).await
}

/// Sends the result of `call`, or drops `call` if the client cancels.
async fn respond(
    mut send: SendStream,
    mut recv: RecvStream,
    call: impl Future<Output = UnaryResult>,
) -> Result<(), StreamError> {
    let response = tokio::select! {
        result = call => result.unwrap_or_else(|error| (ResponseBody::Failure(error.into()), None)),
        error = send.stopped() => return Err(error),
    };
    send.frames(frames(response)).await?;
    send.finish();
    recv.consume_end();
    Ok(())
}

async fn serve_watch(
    home: &dyn Home,
    send: SendStream,
    mut recv: RecvStream,
) -> Result<(), StreamError> {
    let head: WatchRangeHead = recv.message().await?;
    let slot = recv.quotas().history_watches.reserve_one();
    let open = async |_requests| {
        slot.as_ref().map_err(|error| *error)?;
        let range = KeyRange::from_wire(&head.key, &head.range_end);
        let changes = home.watch_range(range, Revision::new(head.from)).await?;
        let encoded = changes.map(|progress| match progress {
            Ok(progress) => Ok(encode_changes(&progress.changes, progress.complete_to)),
            Err(error) => Err(error.into()),
        });
        Ok((Success::default(), encoded.boxed()))
    };
    duplex::serve(send, recv, open).await;
    Ok(())
}

async fn serve_stream(
    home: &dyn Home,
    rights: &PeerRights<'_>,
    send: SendStream,
    mut recv: RecvStream,
) -> Result<(), StreamError> {
    let head: CallHead = recv.message().await?;
    let quotas = &recv.quotas();
    let (start, started) = oneshot::channel::<Responses>();
    // The backlog quota bounds the queue.
    let (queue, queued) = mpsc::channel::<QueuedMessage>(Semaphore::MAX_PERMITS);
    let accepted = rights.accept(head, Bytes::new());
    let open = async move |requests| {
        let (call, explain) = accepted?;
        let download = admit(call.method, &quotas.downloads)?;
        let call = StreamCall {
            method: call.method,
            metadata: call.metadata,
            requests,
        };
        let replies = home.stream(call).await.map_err(explain)?;
        let is_download = download.is_some();
        let to_wire = move |message: Result<Bytes, CallError>| {
            let _reserved = &download;
            message.map_err(explain).map_err(Failure::from)
        };
        let mut messages: Responses = replies.messages.map(to_wire).boxed();
        if !is_download {
            let _ = start.send(messages);
            messages = ReceiverStream::new(queued).map(|queued| queued.0).boxed();
        }
        let metadata = convert::encode_metadata(&replies.metadata);
        Ok((
            Success {
                metadata,
                unreleased: 0,
            },
            messages,
        ))
    };
    let reading = async {
        if let Ok(messages) = started.await {
            read_ahead(messages, queue, &quotas.backlog).await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = duplex::serve(send, recv, open) => Ok(()),
        () = reading => Ok(()),
    }
}

/// Checks that `method` is a streaming method. Returns a reservation if it needs its own connection to etcd.
fn admit(method: Method, downloads: &Quota) -> Result<Option<Reservation>, Failure> {
    match method {
        Method::MaintenanceSnapshot | Method::KvRangeStream => Ok(Some(downloads.reserve_one()?)),
        Method::Watch | Method::LeaseKeepAlive | Method::ElectionObserve => Ok(None),
        // Reject unary methods. A peer could otherwise send a write as a stream and keep it open, which would block a switchover.
        _ => {
            let text = format!("{} is not a streaming method", method.path());
            Err(CallError::new(Code::Unimplemented, text, Outcome::Rejected).into())
        }
    }
}

/// Moves etcd's `messages` into `queue`, even if the peer is not reading. Unread messages would otherwise fill the receive
/// window of a shared connection to etcd, and block the calls of all nodes.
async fn read_ahead(mut messages: Responses, queue: mpsc::Sender<QueuedMessage>, backlog: &Quota) {
    while let Some(mut message) = messages.next().await {
        let mut reservation = backlog.reservation();
        let bytes = size_of::<QueuedMessage>() + message.as_ref().map_or(0, Bytes::len);
        // All streams of the peer share the quota. When the quota is exceeded, only the streams that have unread messages fail.
        if queue.capacity() == queue.max_capacity() {
            reservation.grow_unchecked(bytes);
        } else if let Err(error) = reservation.grow(bytes) {
            message = Err(error.into());
        }
        let is_last = message.is_err();
        if queue.send((message, reservation)).await.is_err() || is_last {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use meridian_link::Quotas;

    use super::*;
    use crate::testing::metrics_used_by;

    #[test]
    fn only_a_failed_stream_counts_as_a_quota_rejection() {
        let backlog = Quotas::default().backlog;
        let mut other_streams = backlog.reservation();
        other_streams.grow(1 << 30).unwrap();
        let metrics_after = |unread: usize| {
            let (queue, _queued) = mpsc::channel(unread);
            let messages: Responses = stream::repeat_with(|| Ok(Bytes::new()))
                .take(unread)
                .boxed();
            let reading = read_ahead(messages, queue, &backlog);
            metrics_used_by(|| reading.now_or_never().unwrap())
        };
        assert!(metrics_after(1).is_empty());
        assert_eq!(metrics_after(2), ["meridian_links_rejected_total"]);
    }
}

//! One streaming call over a link: tied to it from its opening to its end, and never reopened.

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_home::{CallError, Outcome, Home, Method, Replies, StreamCall};
use meridian_runtime::TaskGroup;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, metadata::MetadataMap};

use super::{
    caller::Caller,
    convert,
    duplex::{self, Responses},
    unary::{head, understand},
};
use crate::link::{
    StreamKind, FrameBuffer, Quota, RecvStream, Reservation, SendStream, StreamError,
    wire::{CallHead, Failure, Success, answer},
};

/// A message that waits for the peer, with its share of the backlog quota.
type Queued = (Result<Bytes, Failure>, Reservation);

/// Opens `call`; returns when the home's answer has begun. Its requests and replies flow under
/// `tasks` until the replies are dropped.
pub(super) async fn open(
    caller: &Caller,
    call: StreamCall,
    tasks: &TaskGroup,
) -> Result<Replies, CallError> {
    let StreamCall {
        method,
        metadata,
        requests,
    } = call;
    let (_, mut send, recv) = caller.open(StreamKind::StreamingCall, None).await?;
    let head = head(method, convert::entries(&metadata), None);
    if send.frames(FrameBuffer::new().message(&head)).await.is_err() {
        return Err(CallError::connection_lost());
    }
    let opened = duplex::call(send, recv, requests, tasks).await;
    let (body, messages) = opened.map_err(convert::call_error)?;
    let answer::Body::Success(Success { metadata }) = body else {
        return Err(CallError::connection_lost());
    };
    Ok(Replies {
        metadata: convert::metadata(metadata).unwrap_or_default(),
        messages: messages
            .map(|message| message.map_err(convert::call_error))
            .boxed(),
    })
}

/// Answers one call for `home`, until either side ends it.
pub(super) async fn serve(home: &dyn Home, send: SendStream, mut recv: RecvStream) -> Result<(), StreamError> {
    let head: CallHead = recv.message().await?;
    let quotas = recv.quotas();
    let admitted = admit(head, &quotas.downloads);
    let (start, started) = oneshot::channel::<Responses>();
    // The backlog quota bounds the queue.
    let (queue, queued) = mpsc::channel::<Queued>(Semaphore::MAX_PERMITS);
    let open = async move |requests| {
        let (method, metadata, download) = admitted?;
        let call = StreamCall {
            method,
            metadata,
            requests,
        };
        let Replies { metadata, messages } = home
            .stream(call)
            .await
            .map_err(|error| convert::failure(&error))?;
        let metadata = convert::entries(&metadata);
        let is_download = download.is_some();
        let to_wire = move |message: Result<Bytes, CallError>| {
            let _held = &download;
            message.map_err(|e| convert::failure(&e))
        };
        let mut messages: Responses = messages.map(to_wire).boxed();
        if !is_download {
            let _ = start.send(messages);
            messages = ReceiverStream::new(queued)
                .map(|(message, _)| message)
                .boxed();
        }
        Ok((answer::Body::Success(Success { metadata }), messages))
    };
    let reading = async {
        if let Ok(messages) = started.await {
            read_ahead(messages, queue, &quotas.backlog).await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = duplex::answer(send, recv, open) => {}
        () = reading => {}
    }
    Ok(())
}

/// Checks a call. Returns a reservation if it gets its own connection to etcd.
fn admit(
    head: CallHead,
    downloads: &Quota,
) -> Result<(Method, MetadataMap, Option<Reservation>), Failure> {
    let (method, metadata, _) = understand(head).map_err(|e| convert::failure(&e))?;
    let download = match method {
        Method::MaintenanceSnapshot | Method::KvRangeStream => {
            Some(downloads.reserve_one().map_err(convert::over_quota)?)
        }
        Method::Watch | Method::LeaseKeepAlive | Method::ElectionObserve => None,
        // A write that is sent as a stream could stay open forever, and a switchover waits for it.
        _ => {
            let text = format!("{} is not a streaming method", method.path());
            let error = CallError::new(Code::Unimplemented, text, Outcome::Rejected);
            return Err(convert::failure(&error));
        }
    };
    Ok((method, metadata, download))
}

/// Reads `messages` whether or not the peer does. Unread, they would fill the receive window of a shared
/// connection to etcd and block the calls of all nodes.
async fn read_ahead(mut messages: Responses, queue: mpsc::Sender<Queued>, backlog: &Quota) {
    while let Some(mut message) = messages.next().await {
        let mut reservation = backlog.reservation();
        let bytes = size_of::<Queued>() + message.as_ref().map_or(0, Bytes::len);
        // A stream that keeps up does not fail because of the peer's other streams.
        let is_behind = queue.capacity() < queue.max_capacity();
        if let (Err(error), true) = (reservation.grow(bytes), is_behind) {
            message = Err(convert::over_quota(error));
        }
        let is_last = message.is_err();
        if queue.send((message, reservation)).await.is_err() || is_last {
            return;
        }
    }
}

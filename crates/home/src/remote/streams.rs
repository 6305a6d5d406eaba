//! One streaming call: opened on one endpoint, and tied to it until it ends.
//!
//! Invariant: a stream goes to another endpoint only while none of its requests has been taken and
//! nothing of it has left; once open it is never reopened here, for only its client knows what it
//! has seen.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_core::{Stream, stream::BoxStream};
use futures_util::StreamExt;
use meridian_etcd_api::Method;
use meridian_runtime::Backoff;
use parking_lot::Mutex;

use super::{
    attempt,
    bounds::RETRY_BACKOFF,
    dial::Driver,
    endpoint::Endpoint,
    exchange::eject_if_unhealthy,
    fault, headers, metrics,
    pool::{Pool, Route},
};
use crate::{CallError, Outcome, Replies, StreamCall};

/// Receive window of a client's watch of old history: 20 MB/s at a round trip of 100 ms.
const CLIENT_WATCH_WINDOW_BYTES: u32 = 2 << 20;

/// Who sets the pace at which a stream is read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pace {
    /// This node reads everything promptly, so the stream shares a connection.
    Node,
    /// A client does, so the stream gets its own connection. On a shared one, a client that stops
    /// reading would fill the receive window and block all other calls.
    Client,
}

/// Opens `call`; a connection must be there within `call_timeout`. The answer's begin is waited
/// for as long as the connection lives, because etcd sends it with its first message.
pub(super) async fn open(
    pool: &Pool,
    call: StreamCall,
    call_timeout: Duration,
) -> Result<Replies, CallError> {
    let pace = match call.method {
        Method::MaintenanceSnapshot | Method::KvRangeStream => Pace::Client,
        _ => Pace::Node,
    };
    open_within(pool, call, call_timeout, usize::MAX, pace).await
}

/// The same; a message of more bytes ends it with `OUT_OF_RANGE`, unread.
pub(super) async fn open_within(
    pool: &Pool,
    call: StreamCall,
    call_timeout: Duration,
    message_bytes_max: usize,
    pace: Pace,
) -> Result<Replies, CallError> {
    let method = call.method;
    let result = try_open(pool, call, call_timeout, message_bytes_max, pace).await;
    metrics::call_ended(method, &result);
    result
}

async fn try_open(
    pool: &Pool,
    call: StreamCall,
    call_timeout: Duration,
    message_bytes_max: usize,
    pace: Pace,
) -> Result<Replies, CallError> {
    let StreamCall {
        method,
        metadata,
        requests,
    } = call;
    let connect_by = Instant::now() + call_timeout;
    let metadata = headers::forwarded(&metadata);
    let requests = Requests::new(requests);
    let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
    let mut failed_at: Option<Arc<Endpoint>> = None;
    loop {
        let target = pool
            .choose(Route::Sticky, failed_at.as_ref(), connect_by)
            .await;
        let target = target.ok_or_else(fault::no_connection)?;
        let (client, driver): (_, Driver) = match pace {
            Pace::Client => {
                let mut dialer = target.endpoint.dialer.clone();
                if method == Method::Watch {
                    dialer.set_stream_window(CLIENT_WATCH_WINDOW_BYTES);
                }
                let dialed = dialer.dial().await;
                let dialed = dialed.map_err(|_| fault::no_connection())?;
                (dialed.client, dialed.driver)
            }
            Pace::Node => (target.connection.client, Box::pin(std::future::pending())),
        };
        let client = client.max_decoding_message_size(message_bytes_max);
        let mut opening = std::pin::pin!(attempt::streaming(
            &client,
            method,
            metadata.clone(),
            requests.clone()
        ));
        // The driver only dispatches the call; the connection then stays open until the call ends.
        let opened = tokio::select! {
            opened = &mut opening => opened,
            _ = driver => opening.await,
        };
        let (error, transport_error) = match opened {
            Ok((metadata, replies)) => {
                return Ok(Replies {
                    metadata,
                    messages: map_errors(replies, target.endpoint),
                });
            }
            Err(failure) => failure,
        };
        eject_if_unhealthy(&target.endpoint, &error, transport_error.as_ref());
        let may_retry = error.outcome == Outcome::NotSent && !requests.were_taken();
        if !may_retry || Instant::now() >= connect_by {
            return Err(error);
        }
        metrics::resent(method);
        failed_at = Some(target.endpoint);
        backoff.pause().await;
    }
}

/// The replies, with failures told as the client is to see them; ends after the first.
fn map_errors(
    replies: impl Stream<Item = Result<Bytes, tonic::Status>> + Send + 'static,
    endpoint: Arc<Endpoint>,
) -> BoxStream<'static, Result<Bytes, CallError>> {
    let mapped = replies.map(move |reply| {
        reply.map_err(|status| {
            let (error, transport_error) = fault::call_error(status);
            eject_if_unhealthy(&endpoint, &error, transport_error.as_ref());
            error
        })
    });
    mapped.boxed()
}

/// A client's requests, which can be lent to one connection after another until one is taken.
#[derive(Clone)]
struct Requests {
    shared: Arc<SharedRequests>,
}

struct SharedRequests {
    requests: Mutex<BoxStream<'static, Bytes>>,
    taken: AtomicBool,
}

impl Requests {
    fn new(requests: BoxStream<'static, Bytes>) -> Self {
        let shared = SharedRequests {
            requests: Mutex::new(requests),
            taken: AtomicBool::new(false),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Whether a request, or their end, has gone to a connection.
    fn were_taken(&self) -> bool {
        self.shared.taken.load(Ordering::SeqCst)
    }
}

impl Stream for Requests {
    type Item = Bytes;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        // One connection at a time polls, so the lock is free.
        let next = self.shared.requests.lock().poll_next_unpin(context);
        if next.is_ready() {
            self.shared.taken.store(true, Ordering::SeqCst);
        }
        next
    }
}

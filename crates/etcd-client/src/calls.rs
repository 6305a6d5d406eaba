//! Sends calls to the pool's endpoints, with retries.
//!
//! A call that was certainly not sent is retried until its deadline. A unary call without side effects is
//! also retried a few times after `UNAVAILABLE`. An open stream is never reopened here.
//!
//! Calls and streams fail with an unknown outcome when their member freezes. Two kinds keep waiting: maintenance,
//! which blocks its member, and lock requests, whose cancellation would delete the key of a later attempt when the
//! member resumes.

use std::{
    pin::Pin,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_core::{Stream, stream::BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName};
use meridian_etcd_api::{EtcdError, Latency, Method};
use meridian_home::{
    Call, CallClass, CallError, Outcome, Replies, Reply, StreamCall, cluster::NODE_TOKEN,
};
use meridian_runtime::Backoff;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, metadata::MetadataMap};

use super::{
    metrics,
    pool::{Endpoint, Pool, Route, Target},
};
use crate::transport::{
    grpc,
    timeouts::{
        EJECTION_TIMEOUT, FROZEN_AFTER, FROZEN_CATCH_UP_AFTER, FROZEN_WRITE_AFTER,
        LONG_CALL_TIMEOUT, READ_ATTEMPTS_MAX, RETRY_BACKOFF, SLOW_CALL_TIMEOUT,
    },
};

/// Receive window of a client's watch of old history: 20 MB/s at a round trip of 100 ms.
const CLIENT_WATCH_WINDOW_BYTES: u32 = 2 << 20;

const MERIDIAN_PREFIX: &str = "meridian-";

/// Hop-by-hop headers (RFC 9110, 7.6.1; RFC 9113, 8.2.2) and those that gRPC sets itself. Sorted.
const HOP_BY_HOP: [&str; 18] = [
    "accept-encoding",
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "grpc-accept-encoding",
    "grpc-encoding",
    "grpc-message",
    "grpc-message-type",
    "grpc-status",
    "grpc-timeout",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
    "user-agent",
];

#[derive(Clone, Copy)]
struct Deadlines {
    client: Option<Instant>,
    connect_by: Instant,
    /// `None` for locks and elections, which wait for another client.
    respond_by: Option<Instant>,
}

impl Deadlines {
    fn of(call: &Call, call_timeout: Duration) -> Self {
        let now = Instant::now();
        let default = match call.method.latency() {
            Latency::Normal => Some(now + call_timeout),
            Latency::Long => Some(now + LONG_CALL_TIMEOUT.max(call_timeout)),
            Latency::Blocking => None,
        };
        let connect_by = call
            .send_by
            .into_iter()
            .fold(now + call_timeout, Instant::min);
        Self {
            client: call.deadline,
            connect_by: call
                .deadline
                .map_or(connect_by, |client| client.min(connect_by)),
            respond_by: call.deadline.or(default),
        }
    }

    fn unreachable(&self) -> CallError {
        match self.client {
            Some(client) if client <= Instant::now() => {
                CallError::deadline_exceeded(Outcome::NotSent)
            }
            _ => CallError::no_connection(),
        }
    }

    fn timed_out(&self) -> CallError {
        match self.client {
            Some(_) => CallError::deadline_exceeded(Outcome::Unknown),
            None => grpc::timed_out(),
        }
    }

    fn has_time_left(&self) -> bool {
        let now = Instant::now();
        now < self.connect_by && self.respond_by.is_none_or(|deadline| now < deadline)
    }
}

/// The pool's generation when a call with a node's token arrived, or `None` for any other call.
#[derive(Clone, Copy)]
struct TokenGeneration(Option<u64>);

impl TokenGeneration {
    fn of(pool: &Pool, metadata: &MetadataMap) -> Self {
        Self(metadata.contains_key(NODE_TOKEN).then(|| pool.generation()))
    }

    /// Rejects the token if the pool has reconnected since, so that the node logs in again. The cluster may have
    /// been rebuilt, and would then block the call until it reaches the raft index in the token.
    fn check(self, pool: &Pool) -> Result<(), CallError> {
        match self.0 {
            Some(generation) if generation != pool.generation() => Err(CallError::etcd(
                EtcdError::INVALID_AUTH_TOKEN,
                Outcome::Rejected,
            )),
            _ => Ok(()),
        }
    }
}

pub(super) async fn unary(
    pool: &Pool,
    mut call: Call,
    call_timeout: Duration,
) -> Result<Reply, CallError> {
    call.check_sendable()?;
    let method = call.method;
    let token = TokenGeneration::of(pool, &call.metadata);
    call.metadata = forwarded_metadata(&call.metadata);
    let mut span = call.start_span("call etcd");
    let result = match method {
        Method::MaintenanceDefragment => Box::pin(defragment(pool, call, call_timeout)).await,
        _ => send_with_retries(pool, call, token, call_timeout).await,
    };
    metrics::call_ended(method, &result);
    result.inspect_err(|error| span.fail(format_args!("{:?}", error.code)))
}

/// Defragments every member, one at a time, because a gateway's clients cannot address a single one. Fails as
/// soon as any member is unreachable: a member is blocked while it defragments, so the cluster could lose quorum.
async fn defragment(pool: &Pool, call: Call, call_timeout: Duration) -> Result<Reply, CallError> {
    let connected = |endpoint: &Arc<Endpoint>| {
        endpoint.connection().ok_or_else(|| {
            let text = format!(
                "meridian: cannot defragment the home cluster: {} is unreachable. Restore it, or run the command against etcd directly",
                endpoint.url()
            );
            CallError::new(Code::FailedPrecondition, text, Outcome::Rejected)
        })
    };
    let mut last = None;
    for endpoint in pool.endpoints() {
        for other in pool.endpoints() {
            connected(other)?;
        }
        let target = Target {
            endpoint: Arc::clone(endpoint),
            connection: connected(endpoint)?,
        };
        last = Some(send(&target, &call, &Deadlines::of(&call, call_timeout)).await?);
    }
    last.ok_or_else(CallError::no_connection)
}

async fn send_with_retries(
    pool: &Pool,
    call: Call,
    token: TokenGeneration,
    call_timeout: Duration,
) -> Result<Reply, CallError> {
    let deadlines = Deadlines::of(&call, call_timeout);
    let method = call.method;
    let route = if method == Method::MaintenanceMoveLeader {
        Route::Leader
    } else {
        Route::RoundRobin
    };
    let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
    let mut failed_endpoint: Option<Arc<Endpoint>> = None;
    let mut attempts_sent = 0;
    loop {
        let target = pool
            .choose(route, failed_endpoint.as_ref(), deadlines.connect_by)
            .await;
        let target = target.ok_or_else(|| deadlines.unreachable())?;
        token.check(pool)?;
        // A future that is passed by value takes its space in both the caller and the callee.
        let error =
            match unless_frozen(pool, &target, &call, pin!(send(&target, &call, &deadlines))).await
            {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
        attempts_sent += u32::from(error.outcome != Outcome::NotSent);
        if !may_retry(&call, &error, attempts_sent) || !deadlines.has_time_left() {
            return Err(error);
        }
        metrics::call_retried(method);
        failed_endpoint = Some(target.endpoint);
        backoff.pause().await;
    }
}

/// Waits for the `response` to `call`, unless its member freezes.
pub(super) async fn unless_frozen<T>(
    pool: &Pool,
    target: &Target,
    call: &Call,
    response: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    let frozen = async {
        pool.check_until_frozen(&target.endpoint, FROZEN_AFTER)
            .await;
        if !is_harmless(call) {
            pool.check_until_frozen(&target.endpoint, FROZEN_WRITE_AFTER)
                .await;
        }
    };
    tokio::select! {
        biased;
        response = response => response,
        () = frozen, if call.method.latency() == Latency::Normal => Err(CallError::connection_lost()),
    }
}

/// Whether a call changes nothing. That includes logins and transactions that only read.
fn is_harmless(call: &Call) -> bool {
    !call.method.is_write() || CallClass::of(call) == CallClass::Reads
}

async fn send(target: &Target, call: &Call, deadlines: &Deadlines) -> Result<Reply, CallError> {
    let started = Instant::now();
    if call.deadline.is_some_and(|deadline| deadline <= started) {
        return Err(CallError::deadline_exceeded(Outcome::NotSent));
    }
    if let Some(send_by) = call.send_by {
        // In this order, a pause after the check is always detected.
        target.connection.pause_guard.expect_write(send_by);
        call.check_sendable()?;
    }
    let is_ordinary = call.method.latency() == Latency::Normal;
    let response = pin!(grpc::unary(&target.connection.client, call.clone()));
    let outcome = match deadlines.respond_by {
        None => response.await,
        Some(deadline) => match timeout_at(deadline, response).await {
            Ok(outcome) => outcome,
            Err(_) => {
                if is_ordinary && started.elapsed() >= SLOW_CALL_TIMEOUT {
                    target.endpoint.eject(EJECTION_TIMEOUT, "a call timed out");
                }
                return Err(deadlines.timed_out());
            }
        },
    };
    outcome.map_err(|failure| eject_if_unhealthy(&target.endpoint, failure))
}

pub(super) fn eject_if_unhealthy(endpoint: &Endpoint, (error, cause): grpc::Failure) -> CallError {
    match cause {
        Some(cause) => endpoint.eject(RETRY_BACKOFF.1, cause.to_string()),
        None if grpc::is_member_unhealthy(&error) => {
            endpoint.eject(EJECTION_TIMEOUT, &*error.message)
        }
        None => {}
    }
    error
}

fn may_retry(call: &Call, error: &CallError, attempts_sent: u32) -> bool {
    let is_repeatable = match error.outcome {
        Outcome::NotSent => return true,
        Outcome::Rejected => call.method.is_repeatable(),
        Outcome::Unknown => is_harmless(call),
    };
    is_repeatable && error.code == Code::Unavailable && attempts_sent < READ_ATTEMPTS_MAX
}

/// Who consumes a stream's responses, and so determines how fast they are read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Consumer {
    /// This node reads everything promptly, so the stream shares a connection.
    Node,
    /// A client may read slowly, so the stream gets its own connection. On a shared one, a client that stops
    /// reading would fill the receive window and block all other calls.
    Client,
}

/// How a stream is read.
pub(super) struct StreamOptions {
    pub(super) consumer: Consumer,
    /// A larger message ends the stream with `OUT_OF_RANGE`.
    pub(super) message_bytes_max: usize,
    /// The reader sets this while the member has history to send.
    pub(super) is_catching_up: Arc<AtomicBool>,
}

impl StreamOptions {
    pub(super) fn of(consumer: Consumer) -> Self {
        Self {
            consumer,
            message_bytes_max: usize::MAX,
            is_catching_up: Arc::default(),
        }
    }
}

/// Opens a stream. Only the wait for a connection has a timeout, because etcd sends no response headers until
/// it has a message to send.
pub(super) async fn open_stream(
    pool: &Pool,
    call: StreamCall,
    call_timeout: Duration,
) -> Result<Replies, CallError> {
    let consumer = match call.method {
        Method::MaintenanceSnapshot | Method::KvRangeStream => Consumer::Client,
        _ => Consumer::Node,
    };
    open_stream_with(pool, call, call_timeout, StreamOptions::of(consumer)).await
}

/// Like [`open_stream`], with options.
pub(super) async fn open_stream_with(
    pool: &Pool,
    call: StreamCall,
    call_timeout: Duration,
    options: StreamOptions,
) -> Result<Replies, CallError> {
    let method = call.method;
    let result = try_open(pool, call, call_timeout, options).await;
    metrics::call_ended(method, &result);
    result
}

async fn try_open(
    pool: &Pool,
    call: StreamCall,
    call_timeout: Duration,
    options: StreamOptions,
) -> Result<Replies, CallError> {
    let StreamCall {
        method,
        metadata,
        requests,
    } = call;
    let connect_by = Instant::now() + call_timeout;
    let token = TokenGeneration::of(pool, &metadata);
    let metadata = forwarded_metadata(&metadata);
    let requests = SharedRequests(Arc::new(Mutex::new((requests, false))));
    let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
    let mut failed_endpoint: Option<Arc<Endpoint>> = None;
    loop {
        let target = pool
            .choose(Route::Sticky, failed_endpoint.as_ref(), connect_by)
            .await;
        let target = target.ok_or_else(CallError::no_connection)?;
        token.check(pool)?;
        let limit = match method {
            Method::MaintenanceSnapshot | Method::KvRangeStream => FROZEN_WRITE_AFTER,
            _ => FROZEN_AFTER,
        };
        let mut frozen = Box::pin(target.endpoint.wait_until_frozen(limit));
        let client = match options.consumer {
            Consumer::Client => {
                let mut dialer = target.endpoint.dialer.clone();
                dialer.is_shared = false;
                if method == Method::Watch {
                    dialer.stream_window = CLIENT_WATCH_WINDOW_BYTES;
                }
                let dialed = tokio::select! {
                    dialed = dialer.dial() => dialed.ok(),
                    () = &mut frozen => None,
                };
                let Some((connection, _)) = dialed else {
                    metrics::dial_failed();
                    if Instant::now() >= connect_by {
                        return Err(CallError::no_connection());
                    }
                    metrics::call_retried(method);
                    failed_endpoint = Some(target.endpoint);
                    backoff.pause().await;
                    continue;
                };
                connection.client
            }
            Consumer::Node => target.connection.client,
        };
        let client = client.max_decoding_message_size(options.message_bytes_max);
        let opening = grpc::streaming(&client, method, metadata.clone(), requests.clone());
        let opened = tokio::select! {
            opened = opening => opened,
            () = &mut frozen => return Err(CallError::connection_lost()),
        };
        let error = match opened {
            Ok((metadata, replies)) => {
                let endpoint = target.endpoint;
                let mut stuck = Box::pin(endpoint.wait_until_frozen(FROZEN_CATCH_UP_AFTER));
                let mut replies = replies
                    .map_err(move |status| eject_if_unhealthy(&endpoint, grpc::call_error(status)));
                let mut has_ended = false;
                let messages = stream::poll_fn(move |context| {
                    if has_ended {
                        return Poll::Ready(None);
                    }
                    if let Poll::Ready(reply) = replies.poll_next_unpin(context) {
                        return Poll::Ready(reply);
                    }
                    if options.is_catching_up.load(Ordering::Relaxed) {
                        ready!(stuck.poll_unpin(context));
                    } else {
                        ready!(frozen.poll_unpin(context));
                    }
                    has_ended = true;
                    Poll::Ready(Some(Err(CallError::connection_lost())))
                });
                return Ok(Replies {
                    metadata,
                    messages: messages.boxed(),
                });
            }
            Err(failure) => eject_if_unhealthy(&target.endpoint, failure),
        };
        let may_retry = error.outcome == Outcome::NotSent && !requests.0.lock().1;
        if !may_retry || Instant::now() >= connect_by {
            return Err(error);
        }
        metrics::call_retried(method);
        failed_endpoint = Some(target.endpoint);
        backoff.pause().await;
    }
}

/// A request stream shared by all attempts. The flag is set once an attempt has read from it, which rules out a
/// retry.
#[derive(Clone)]
struct SharedRequests(Arc<Mutex<(BoxStream<'static, Bytes>, bool)>>);

impl Stream for SharedRequests {
    type Item = Bytes;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let (requests, is_consumed) = &mut *self.0.lock();
        let next = requests.poll_next_unpin(context);
        *is_consumed |= next.is_ready();
        next
    }
}

/// Returns the part of a client's metadata that etcd receives.
pub(super) fn forwarded_metadata(metadata: &MetadataMap) -> MetadataMap {
    if metadata.is_empty() {
        return MetadataMap::new();
    }
    let mut headers = HeaderMap::with_capacity(metadata.len() + 4);
    for (name, value) in metadata.as_ref() {
        if is_forwarded(name) {
            headers.append(name, value.clone());
        }
    }
    MetadataMap::from_headers(headers)
}

fn is_forwarded(name: &HeaderName) -> bool {
    let name = name.as_str();
    !name.starts_with(MERIDIAN_PREFIX) && HOP_BY_HOP.binary_search(&name).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hop_by_hop_list_is_sorted() {
        assert!(HOP_BY_HOP.is_sorted());
    }

    #[test]
    fn only_end_to_end_metadata_is_forwarded() {
        let mut metadata = MetadataMap::new();
        for (name, value) in [
            ("token", "abc"),
            ("authorization", "Bearer abc"),
            ("hasleader", "true"),
            ("client-api-version", "3.5"),
            ("x-trace", "1"),
            ("grpc-timeout", "1S"),
            ("grpc-accept-encoding", "gzip"),
            ("te", "trailers"),
            ("user-agent", "grpc-go"),
            ("meridian-min-revision", "7"),
        ] {
            metadata.insert(name, value.parse().unwrap());
        }
        metadata.append("x-trace", "2".parse().unwrap());
        metadata.insert_bin(
            "x-data-bin",
            tonic::metadata::MetadataValue::from_bytes(&[0, 255]),
        );
        let forwarded = forwarded_metadata(&metadata);
        let mut names: Vec<_> = forwarded.as_ref().keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(
            names,
            [
                "authorization",
                "client-api-version",
                "hasleader",
                "token",
                "x-data-bin",
                "x-trace"
            ]
        );
        assert_eq!(forwarded.get_all("x-trace").iter().count(), 2);
    }
}

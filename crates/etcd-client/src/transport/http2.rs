//! One HTTP/2 connection. Callers queue their requests themselves, and its task sends all of them in one write.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use h2::{
    Ping, PingPong, RecvStream, SendStream,
    client::{Builder, SendRequest},
};
use http::{Request, Response, StatusCode};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use meridian_home::{CallError, Outcome};
use meridian_runtime::Batching;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf},
    task::AbortHandle,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};
use tonic::Code;

use super::timeouts::{PING_INTERVAL, PING_TIMEOUT};

/// About a hundred small requests.
const WRITE_BUFFER_BYTES: usize = 32 << 10;

/// Returns when a connection takes no new requests. The connection does not depend on it, and lasts until nothing uses it.
pub(crate) type Closed = BoxFuture<'static, io::Result<()>>;

/// The sending half of a connection.
#[derive(Clone)]
pub(crate) struct Channel(Arc<Handles>);

/// Cloning these would take locks.
struct Handles {
    sender: SendRequest<Bytes>,
    task: AbortHandle,
    /// Cancelled when h2 has refused a request, as it does after a GOAWAY.
    refused: CancellationToken,
    /// The calls that wait for their response's headers.
    waiting: TaskTracker,
}

/// The body of a unary request. tonic's own body would need a task, and another frame to end the stream.
#[derive(Clone)]
pub(super) struct WholeBody(pub(super) Bytes);

impl Channel {
    pub(super) async fn open(
        socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        settings: &Builder,
    ) -> Result<(Self, Closed), h2::Error> {
        let shared = Arc::new(Mutex::new(Buffered {
            socket: BufWriter::with_capacity(WRITE_BUFFER_BYTES, socket),
            last_read: Instant::now(),
        }));
        let (sender, mut connection) = settings.handshake(CorkedSocket(shared.clone())).await?;
        let pings = connection.ping_pong().expect("this is the first call");
        let waiting = TaskTracker::new();
        let calls = waiting.clone();
        let task = tokio::spawn(async move {
            let mut batching = Batching::default();
            let transfer = poll_fn(|context| {
                // One call alone would pay for three yields, and share a write with none.
                if calls.len() > 1 {
                    ready!(batching.poll_ready(context));
                }
                let progress = connection.poll_unpin(context).map_err(io::Error::other);
                if progress.is_pending() {
                    ready!(Pin::new(&mut shared.lock().socket).poll_flush(context))?;
                }
                progress
            });
            tokio::select! {
                biased;
                result = transfer => result,
                error = keep_alive(pings, || shared.lock().last_read) => Err(error),
            }
        });
        let refused = CancellationToken::new();
        let handles = Handles {
            sender,
            task: task.abort_handle(),
            refused: refused.clone(),
            waiting,
        };
        let result = async move {
            tokio::select! {
                biased;
                result = task => result?,
                () = refused.cancelled() => Ok(()),
            }
        };
        Ok((Self(Arc::new(handles)), result.boxed()))
    }

    /// Whether it takes no new requests. After a GOAWAY, earlier ones can still be in progress.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.task.is_finished() || self.0.refused.is_cancelled()
    }

    /// Sends a request, and waits for the response's headers. Dropping the future or the response cancels it.
    pub(super) async fn send(
        self,
        request: Request<tonic::body::Body>,
    ) -> Result<Response<ReplyBody>, TransportError> {
        let _waiting = self.0.waiting.token();
        let (mut head, body) = request.into_parts();
        let whole = head.extensions.remove();
        let mut sender = self.0.sender.clone();
        let queued = sender.send_request(Request::from_parts(head, ()), false);
        let (response, mut stream) = queued.map_err(|error| {
            // A malformed request leaves the connection ready, and would fail on any other.
            if matches!(sender.ready().now_or_never(), Some(Ok(_))) {
                return TransportError::Lost(error.to_string());
            }
            self.0.refused.cancel();
            TransportError::NotSent(error.to_string())
        })?;
        let mut upload = None;
        match whole {
            // After an error, the response has its cause.
            Some(WholeBody(bytes)) => drop(stream.send_data(bytes, true)),
            None => {
                upload = Some(AbortOnDropHandle::new(tokio::spawn(send_body(
                    body, stream,
                ))))
            }
        }
        let response = response
            .await
            .map_err(|error| TransportError::after_send(&error))?;
        Ok(response.map(|stream| ReplyBody {
            stream,
            _upload: upload,
        }))
    }
}

/// Sends a stream's messages as fast as the peer reads them.
async fn send_body(mut body: tonic::body::Body, mut stream: SendStream<Bytes>) -> Option<()> {
    loop {
        let frame = tokio::select! {
            biased;
            _ = poll_fn(|context| stream.poll_reset(context)) => return None,
            frame = body.frame() => frame,
        };
        let Some(Ok(Ok(bytes))) = frame.map(|frame| frame.map(Frame::into_data)) else {
            return stream.send_data(Bytes::new(), true).ok();
        };
        stream.reserve_capacity(1);
        while stream.capacity() == 0 {
            poll_fn(|context| stream.poll_capacity(context))
                .await?
                .ok()?;
        }
        stream.send_data(bytes, false).ok()?;
    }
}

/// Returns when the peer is gone. Only a silent connection is pinged, because etcd closes those that ping often.
async fn keep_alive(mut pings: PingPong, last_read: impl Fn() -> Instant) -> io::Error {
    loop {
        let silent_since = last_read();
        sleep_until(silent_since + PING_INTERVAL).await;
        if last_read() == silent_since {
            let pong = timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await;
            if !matches!(pong, Ok(Ok(_))) {
                return io::Error::other("a ping got no response");
            }
        }
    }
}

pub(crate) struct ReplyBody {
    stream: RecvStream,
    /// The stream is reset only when both halves are dropped. Until then, etcd keeps its watches.
    _upload: Option<AbortOnDropHandle<Option<()>>>,
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = TransportError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, TransportError>>> {
        let frame = match ready!(self.stream.poll_data(context)) {
            Some(Ok(bytes)) => {
                meridian_runtime::limits::note_upstream_bytes(bytes.len());
                let _ = self.stream.flow_control().release_capacity(bytes.len());
                Ok(Some(Frame::data(bytes)))
            }
            Some(Err(error)) => Err(error),
            None => ready!(self.stream.poll_trailers(context))
                .map(|trailers| trailers.map(Frame::trailers)),
        };
        Poll::Ready(match frame {
            Ok(frame) => frame.map(Ok),
            // The response is complete, and the rest of the request is not needed (RFC 9113, 8.1).
            Err(error) if error.is_reset() && error.reason() == Some(h2::Reason::NO_ERROR) => None,
            // Part of the response has arrived, so etcd has processed the call.
            Err(error) => Some(Err(TransportError::Lost(error.to_string()))),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

/// A failure of the connection, as opposed to an error from etcd.
///
/// The guarantee that no write is sent twice depends on `NotSent`. It has only three causes: h2 did not
/// queue the request, the peer sent `REFUSED_STREAM`, or its GOAWAY excluded the stream (RFC 9113, 8.7). h2
/// reports a GOAWAY only to the excluded streams; the others see a broken pipe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TransportError {
    #[error("not sent: {0}")]
    NotSent(String),
    #[error("connection lost: {0}")]
    Lost(String),
    #[error("received HTTP {0} instead of gRPC. Check that the endpoint is an etcd client port")]
    NotGrpc(StatusCode),
}

impl TransportError {
    pub(crate) fn after_send(error: &h2::Error) -> Self {
        let text = error.to_string();
        if was_not_processed(error) {
            Self::NotSent(text)
        } else {
            Self::Lost(text)
        }
    }

    pub(crate) fn to_call_error(&self) -> CallError {
        match self {
            Self::NotSent(_) => CallError::no_connection(),
            Self::Lost(_) => CallError::connection_lost(),
            Self::NotGrpc(_) => {
                CallError::new(Code::Unavailable, self.to_string(), Outcome::Unknown)
            }
        }
    }
}

fn was_not_processed(error: &h2::Error) -> bool {
    let refused = error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM);
    error.is_remote() && (refused || error.is_go_away())
}

struct Buffered<S> {
    socket: BufWriter<S>,
    last_read: Instant,
}

/// Leaves flushing to the connection's task. h2 flushes after each message of 256 bytes or more.
struct CorkedSocket<S>(Arc<Mutex<Buffered<S>>>);

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CorkedSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        let result = ready!(Pin::new(&mut shared.socket).poll_read(context, buffer));
        shared.last_read = Instant::now();
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CorkedSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.lock().socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.lock().socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::StreamBody;
    use tokio::io::duplex;

    use super::*;

    fn endless_request() -> Request<tonic::body::Body> {
        let body = StreamBody::new(stream::pending::<Result<Frame<Bytes>, tonic::Status>>());
        Request::post("http://etcd/")
            .body(tonic::body::Body::new(body))
            .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_stream_lasts_until_its_response_is_dropped() {
        let (socket, peer) = duplex(1 << 16);
        let (channel, _) = Channel::open(socket, &Builder::new()).await.unwrap();
        let response = tokio::spawn(channel.clone().send(endless_request()));
        let mut server = h2::server::handshake(peer).await.unwrap();
        let (_request, mut respond) = server.accept().await.unwrap().unwrap();
        tokio::spawn(async move { server.accept().await });
        let mut stream = respond.send_response(Response::new(()), false).unwrap();
        let response = response.await.unwrap().unwrap();
        let mut reset = poll_fn(|context| stream.poll_reset(context));
        assert!(timeout(10 * PING_INTERVAL, &mut reset).await.is_err());
        drop(response);
        let reason = timeout(PING_INTERVAL, reset).await.unwrap().unwrap();
        assert_eq!(reason, h2::Reason::CANCEL);
        assert!(!channel.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn frozen_peer_fails_the_calls_in_flight_and_later_ones_are_not_sent() {
        let (socket, _peer) = duplex(1 << 16);
        let (channel, closed) = Channel::open(socket, &Builder::new()).await.unwrap();
        let first = timeout(2 * PING_INTERVAL, channel.clone().send(endless_request())).await;
        assert!(matches!(first, Ok(Err(TransportError::Lost(_)))));
        assert!(closed.await.is_err() && channel.is_closed());
        let second = channel.send(endless_request()).await;
        assert!(matches!(second, Err(TransportError::NotSent(_))));
    }
}

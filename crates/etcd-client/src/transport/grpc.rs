//! gRPC calls on one HTTP/2 connection, without retries.

use std::{
    error::Error as _,
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf, BufMut, Bytes};
use futures_core::Stream;
use http::{Request, Response, StatusCode, header::CONTENT_TYPE};
use meridian_etcd_api::{EtcdError, Method};
use meridian_home::{Call, CallError, Outcome, Reply};
use tokio::time::Instant;
use tonic::{
    Status,
    client::Grpc,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder, Streaming},
    codegen::http::uri::PathAndQuery,
    metadata::{MetadataMap, MetadataValue},
};
use tower_service::Service;

use super::http2::{Channel, ReplyBody, TransportError, WholeBody};

const GRPC: &[u8] = b"application/grpc";

const USER_AGENT: &str = concat!("meridian/", env!("CARGO_PKG_VERSION"));

/// Each call starts with two buffers of this size, and its response keeps one alive. It fits the response to a put.
const BUFFER_BYTES: usize = 128;

/// Queued stream messages are sent together up to this size.
const YIELD_BYTES: usize = 64 << 10;

/// A gRPC client on one connection; cloning it shares the connection.
pub(crate) type Client = Grpc<Channel>;

impl Channel {
    /// Sets no message size limits: etcd enforces its own, and its client accepts responses up to 2 GiB.
    pub(crate) fn into_client(self, origin: http::Uri) -> Client {
        Grpc::with_origin(self, origin)
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX)
    }
}

impl Service<Request<tonic::body::Body>> for Channel {
    type Response = Response<ReplyBody>;
    type Error = TransportError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, TransportError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), TransportError>> {
        // h2 queues the request. The frontends' limits keep that queue short.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        let channel = self.clone();
        Box::pin(async move { check_is_grpc(channel.send(request).await?) })
    }
}

fn check_is_grpc(response: Response<ReplyBody>) -> Result<Response<ReplyBody>, TransportError> {
    let is_grpc = response.status() == StatusCode::OK
        && response
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|v| v.as_bytes().starts_with(GRPC));
    if is_grpc {
        Ok(response)
    } else {
        Err(TransportError::NotGrpc(response.status()))
    }
}

/// A call's error, and the transport error that caused it, if any.
pub(crate) type Failure = (CallError, Option<TransportError>);

/// Sends a unary call once. The deadline is passed to etcd, but not enforced here.
pub(crate) async fn unary(client: &Client, call: Call) -> Result<Reply, Failure> {
    let Call {
        method,
        metadata,
        message,
        deadline,
        ..
    } = call;
    let length = u32::try_from(message.len()).expect("requests are smaller than 4 GiB");
    let frame = [&[0][..], &length.to_be_bytes(), &message].concat();
    let mut request = request(metadata, Bytes::new());
    request.extensions_mut().insert(WholeBody(frame.into()));
    if let Some(deadline) = deadline {
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    }
    let response = client.clone().unary(request, path(method), RawCodec).await;
    let (metadata, message, _) = response.map_err(call_error)?.into_parts();
    Ok(Reply { metadata, message })
}

/// Opens a streaming call and waits for the response headers.
pub(crate) async fn streaming<S>(
    client: &Client,
    method: Method,
    metadata: MetadataMap,
    requests: S,
) -> Result<(MetadataMap, Streaming<Bytes>), Failure>
where
    S: Stream<Item = Bytes> + Send + 'static,
{
    let request = request(metadata, requests);
    let response = client
        .clone()
        .streaming(request, path(method), RawCodec)
        .await;
    let (metadata, replies, _) = response.map_err(call_error)?.into_parts();
    Ok((metadata, replies))
}

fn request<T>(mut metadata: MetadataMap, message: T) -> tonic::Request<T> {
    metadata.insert("user-agent", MetadataValue::from_static(USER_AGENT));
    tonic::Request::from_parts(metadata, Default::default(), message)
}

fn path(method: Method) -> PathAndQuery {
    PathAndQuery::from_static(method.path())
}

/// The error for this node's own timeouts. It is the one that etcd uses.
pub(crate) fn timed_out() -> CallError {
    CallError::etcd(EtcdError::TIMEOUT, Outcome::Unknown)
}

pub(crate) fn call_error(status: Status) -> (CallError, Option<TransportError>) {
    match status
        .source()
        .and_then(|source| source.downcast_ref::<TransportError>())
    {
        Some(transport_error) => (
            transport_error.to_call_error(),
            Some(transport_error.clone()),
        ),
        None => (CallError::rejected(status), None),
    }
}

/// Whether the error is specific to the member, so that another may succeed.
pub(crate) fn is_member_unhealthy(error: &CallError) -> bool {
    let known = EtcdError::from_message(&error.message);
    error.outcome == Outcome::Rejected
        && known.is_some_and(|known| {
            [
                EtcdError::NO_LEADER,
                EtcdError::STOPPED,
                EtcdError::UNHEALTHY,
                EtcdError::TIMEOUT,
                EtcdError::TIMEOUT_DUE_TO_LEADER_FAIL,
                EtcdError::TIMEOUT_DUE_TO_CONNECTION_LOST,
                EtcdError::TIMEOUT_WAIT_APPLIED_INDEX,
                EtcdError::NOT_SUPPORTED_FOR_LEARNER,
                EtcdError::CORRUPT,
            ]
            .contains(known)
        })
}

/// A gRPC codec that passes encoded messages through.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, frame: &mut EncodeBuf<'_>) -> Result<(), Status> {
        frame.reserve(message.len());
        frame.put_slice(&message);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, frame: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(frame.copy_to_bytes(frame.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}

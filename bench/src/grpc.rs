//! A minimal gRPC client and echo server on plain HTTP/2.
//!
//! The load generator shares the machine with the server. To stay cheap, it sends requests that are
//! already encoded and does not decode their responses.

use std::{net::SocketAddr, sync::Arc};

use anyhow::{Context, Result, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use h2::{
    RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
    server::SendResponse,
};
use http::{
    HeaderMap, HeaderValue, Request, Response, Uri, header,
    uri::{Authority, PathAndQuery, Scheme},
};
use meridian_etcd_api::{
    Method, etcdserverpb as pb,
    fields::{Fields, Value},
};
use meridian_testkit::wait::{TIMEOUT, within};
use prost::Message;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
const FRAME_HEADER_BYTES: usize = 5;
const GRPC: &str = "application/grpc";

// Field numbers of `WatchResponse`, `Event` and `KeyValue`.
const EVENTS: u32 = 11;
const EVENT_KV: u32 = 2;
const KV_MOD_REVISION: u32 = 3;
const KV_VALUE: u32 = 5;

/// A background task that ends when this value is dropped.
pub(crate) type Task = AbortOnDropHandle<Result<()>>;

pub(crate) fn spawn(task: impl Future<Output = Result<()>> + Send + 'static) -> Task {
    AbortOnDropHandle::new(tokio::spawn(task))
}

/// Encodes `message` as a gRPC frame.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    frame_bytes(&message.encode_to_vec())
}

fn frame_bytes(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message]
        .concat()
        .into()
}

/// One connection to an etcd endpoint.
#[derive(Clone)]
pub(crate) struct Client {
    sender: SendRequest<Bytes>,
    authority: Authority,
    /// The authentication token for every call.
    pub(crate) token: Option<HeaderValue>,
    _connection: Arc<Task>,
}

impl Client {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(address)
            .await
            .with_context(|| format!("cannot connect to {address}"))?;
        socket.set_nodelay(true)?;
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(socket)
            .await?;
        Ok(Self {
            sender,
            authority: address.to_string().parse()?,
            token: None,
            _connection: Arc::new(spawn(async { Ok(connection.await?) })),
        })
    }

    pub(crate) async fn connect_many(address: SocketAddr, count: usize) -> Result<Vec<Self>> {
        futures_util::future::try_join_all((0..count).map(|_| Self::connect(address))).await
    }

    /// Makes a call and decodes the response.
    pub(crate) async fn call<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<R> {
        let mut response = Vec::new();
        let call = self.send(method, frame(request), |chunk| response.put_slice(chunk));
        within(TIMEOUT, method.path(), call).await??;
        Ok(R::decode(
            response.get(FRAME_HEADER_BYTES..).unwrap_or_default(),
        )?)
    }

    /// Sends an encoded request and passes each chunk of the response to `sink`.
    pub(crate) async fn send(
        &self,
        method: Method,
        request: Bytes,
        mut sink: impl FnMut(&[u8]),
    ) -> Result<()> {
        let (response, mut stream) = self.start(method).await?;
        stream.send_data(request, true)?;
        let (head, mut body) = response.await?.into_parts();
        while let Some(chunk) = next_chunk(&mut body).await? {
            sink(&chunk);
        }
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        ensure!(
            trailers
                .get("grpc-status")
                .is_some_and(|status| status == "0"),
            "{} failed: {trailers:?}",
            method.path()
        );
        Ok(())
    }

    /// Reads one key with a serializable read.
    pub(crate) async fn get(&self, key: &'static str) -> Result<pb::RangeResponse> {
        let request = pb::RangeRequest {
            key: key.into(),
            serializable: true,
            ..Default::default()
        };
        self.call(Method::KvRange, &request).await
    }

    pub(crate) async fn revision(&self) -> Result<i64> {
        Ok(self.get("/").await?.header.unwrap_or_default().revision)
    }

    /// Writes a key and returns the new revision.
    pub(crate) async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64> {
        let request = pb::PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        };
        let response: pb::PutResponse = self.call(Method::KvPut, &request).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Opens a bidirectional stream and sends the first requests.
    pub(crate) async fn stream(&self, method: Method, first: Bytes) -> Result<Stream> {
        let (response, mut requests) = self.start(method).await?;
        requests.send_data(first, false)?;
        let responses = response.await?.into_body();
        Ok(Stream {
            _requests: requests,
            responses,
            buffer: BytesMut::new(),
            _client: self.clone(),
        })
    }

    /// Creates `count` watchers of `prefix` on one stream, and calls `on_event` for each of their events.
    pub(crate) async fn watch(
        &self,
        prefix: &'static str,
        count: usize,
        on_event: impl Fn(Event<'_>) + Send + 'static,
    ) -> Result<Task> {
        let range_end = meridian_keyspace::prefix_end(prefix.as_bytes())
            .context("empty prefix")?
            .into();
        let create = pb::WatchCreateRequest {
            key: prefix.into(),
            range_end,
            ..Default::default()
        };
        self.watch_each(vec![create; count], on_event).await
    }

    /// Like [`Self::watch`], with any watchers.
    pub(crate) async fn watch_each(
        &self,
        watchers: Vec<pb::WatchCreateRequest>,
        on_event: impl Fn(Event<'_>) + Send + 'static,
    ) -> Result<Task> {
        let count = watchers.len();
        let mut requests = Vec::new();
        for create in watchers {
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            requests.put(frame(&pb::WatchRequest { request_union }));
        }
        let mut stream = self.stream(Method::Watch, requests.into()).await?;
        let mut created = 0;
        while created < count {
            let response = pb::WatchResponse::decode(
                within(TIMEOUT, "create a watch", stream.receive()).await??,
            )?;
            ensure!(
                !response.canceled,
                "watch rejected: {}",
                response.cancel_reason
            );
            created += usize::from(response.created);
        }
        Ok(spawn(async move {
            loop {
                for field in Fields(&stream.receive().await?) {
                    if let (EVENTS, Value::Bytes(event)) = field {
                        on_event(Event(event));
                    }
                }
            }
        }))
    }

    async fn start(&self, method: Method) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let uri = Uri::builder()
            .scheme(Scheme::HTTP)
            .authority(self.authority.clone());
        let mut request = Request::post(
            uri.path_and_query(PathAndQuery::from_static(method.path()))
                .build()?,
        )
        .header(header::CONTENT_TYPE, HeaderValue::from_static(GRPC))
        .header(header::TE, HeaderValue::from_static("trailers"));
        if let Some(token) = &self.token {
            request = request.header("token", token);
        }
        Ok(self
            .sender
            .clone()
            .ready()
            .await?
            .send_request(request.body(())?, false)?)
    }
}

pub(crate) struct Stream {
    _requests: SendStream<Bytes>,
    responses: RecvStream,
    buffer: BytesMut,
    _client: Client,
}

impl Stream {
    /// Returns the next message, without its frame header.
    pub(crate) async fn receive(&mut self) -> Result<Bytes> {
        loop {
            if let Some([_, length @ ..]) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>() {
                let end = FRAME_HEADER_BYTES + u32::from_be_bytes(*length) as usize;
                if self.buffer.len() >= end {
                    return Ok(self
                        .buffer
                        .split_to(end)
                        .freeze()
                        .slice(FRAME_HEADER_BYTES..));
                }
            }
            let chunk = next_chunk(&mut self.responses).await?;
            self.buffer
                .put(chunk.context("the server closed the stream")?);
        }
    }
}

/// An encoded watch event.
pub(crate) struct Event<'a>(&'a [u8]);

impl Event<'_> {
    pub(crate) fn revision(&self) -> i64 {
        self.key_value().varint(KV_MOD_REVISION).unwrap_or_default() as i64
    }

    /// Returns the number in the first eight bytes of the value.
    pub(crate) fn stamp(&self) -> i64 {
        let value = self.key_value().bytes(KV_VALUE).unwrap_or_default();
        value.first_chunk().copied().map_or(0, i64::from_be_bytes)
    }

    fn key_value(&self) -> Fields<'_> {
        Fields(Fields(self.0).bytes(EVENT_KV).unwrap_or_default())
    }
}

async fn next_chunk(body: &mut RecvStream) -> Result<Option<Bytes>> {
    let chunk = body.data().await.transpose()?;
    if let Some(chunk) = &chunk {
        body.flow_control().release_capacity(chunk.len())?;
    }
    Ok(chunk)
}

/// Answers every call with `response_bytes` bytes, in one task per call. This shows what HTTP/2 alone costs.
pub(crate) async fn echo(address: SocketAddr, response_bytes: usize) -> Result<()> {
    let response = frame_bytes(&vec![
        b'e';
        response_bytes.saturating_sub(FRAME_HEADER_BYTES)
    ]);
    let listener = TcpListener::bind(address).await?;
    loop {
        let socket = listener.accept().await?.0;
        let response = response.clone();
        socket.set_nodelay(true)?;
        tokio::spawn(async move {
            let mut connection = h2::server::Builder::new()
                .initial_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .handshake(socket)
                .await?;
            while let Some((request, sender)) = connection.accept().await.transpose()? {
                tokio::spawn(respond(request.into_body(), sender, response.clone()));
            }
            anyhow::Ok(())
        });
    }
}

async fn respond(
    mut request: RecvStream,
    mut sender: SendResponse<Bytes>,
    response: Bytes,
) -> Result<()> {
    while next_chunk(&mut request).await?.is_some() {}
    let head = Response::builder().header(header::CONTENT_TYPE, HeaderValue::from_static(GRPC));
    let mut stream = sender.send_response(head.body(())?, false)?;
    stream.send_data(response, false)?;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    Ok(stream.send_trailers(trailers)?)
}

//! An HTTP/1.1 client on a connection that the caller has opened. Callers choose their own addresses and deadlines.

use std::{io, sync::Arc};

use bytes::{Bytes, BytesMut};
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::task::AbortOnDropHandle;

const HEAD_BYTES_MAX: usize = 64 << 10;

/// A connection that carries one request at a time. Dropping it closes it, and ends the body of its response.
#[derive(Debug)]
pub struct HttpClient {
    sender: http1::SendRequest<Full<Bytes>>,
    _connection: AbortOnDropHandle<hyper::Result<()>>,
}

impl HttpClient {
    /// Takes over `stream`.
    pub async fn new(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> hyper::Result<Self> {
        let handshake = http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            .handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await?;
        Ok(Self {
            sender,
            _connection: AbortOnDropHandle::new(tokio::spawn(connection)),
        })
    }

    /// Waits until the last response has ended. Returns whether the connection can carry another request.
    pub async fn is_open(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Sends a request, which needs a `Host` header, and returns when the head of the response has arrived.
    pub async fn send(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<Response<Incoming>> {
        self.sender.ready().await?;
        self.sender.send_request(request).await
    }
}

/// Performs the TLS handshake with `host`.
pub async fn secure<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    host: &str,
    mut config: Arc<ClientConfig>,
) -> io::Result<TlsStream<S>> {
    Arc::make_mut(&mut config).alpn_protocols = vec!["http/1.1".into()];
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let handshake = TlsConnector::from(config).connect(name, stream).await;
    handshake.map_err(|error| io::Error::new(error.kind(), crate::tls::describe(&error)))
}

/// Reads a whole body. Fails if it has more than `limit` bytes.
pub async fn read_body(body: Incoming, limit: usize) -> io::Result<Bytes> {
    let collected = Limited::new(body, limit).collect().await;
    Ok(collected.map_err(io::Error::other)?.to_bytes())
}

/// Reads a streaming body line by line.
#[derive(Debug)]
pub struct BodyLines {
    body: Incoming,
    buffer: BytesMut,
    limit: usize,
}

impl BodyLines {
    /// A line may have about `limit` bytes.
    pub fn new(body: Incoming, limit: usize) -> Self {
        Self {
            body,
            buffer: BytesMut::new(),
            limit,
        }
    }

    /// Returns the next line without its line break, or `None` at the end. Cancel-safe.
    pub async fn next(&mut self) -> io::Result<Option<String>> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(end + 1);
                return String::from_utf8(line[..end].into())
                    .map(Some)
                    .map_err(io::Error::other);
            }
            if self.buffer.len() > self.limit {
                return Err(io::Error::other(format!(
                    "a line is longer than {} bytes",
                    self.limit
                )));
            }
            match self.body.frame().await {
                Some(frame) => self.buffer.extend_from_slice(
                    &frame
                        .map_err(io::Error::other)?
                        .into_data()
                        .unwrap_or_default(),
                ),
                None if self.buffer.is_empty() => return Ok(None),
                None => self.buffer.extend_from_slice(b"\n"),
            }
        }
    }
}

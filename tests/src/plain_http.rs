//! A minimal HTTP/1.1 client that opens one connection per request.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::{net::TcpStream, task::JoinHandle};

use crate::{stream::RESPONSE_TIMEOUT, wait::within};

/// The admin port responds from memory, so a slower process is frozen or broken.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct HttpResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl HttpResponse {
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.body).with_context(|| format!("invalid JSON: {:?}", self.body))
    }
}

pub async fn get(address: SocketAddr, path: &str) -> Result<HttpResponse> {
    call(address, request(address, Method::GET, path, Bytes::new())?).await
}

/// Fails unless `/readyz` on this admin port succeeds.
pub async fn check_ready(admin: SocketAddr) -> Result<()> {
    admin_get(admin, "/readyz").await.map(drop)
}

/// Returns a JSON document from an admin port.
pub async fn admin_json(admin: SocketAddr, path: &str) -> Result<Value> {
    admin_get(admin, path).await?.json()
}

/// Returns the sum of a metric's samples on an admin port. Fails if it has none.
pub async fn metric(admin: SocketAddr, name: &str) -> Result<f64> {
    let page = admin_get(admin, "/metrics").await?.body;
    let lines = str::from_utf8(&page)?.lines();
    let samples = lines.filter(|line| line.split(['{', ' ']).next() == Some(name));
    let values = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values
        .reduce(|a, b| a + b)
        .with_context(|| format!("{name} has no sample"))
}

async fn admin_get(admin: SocketAddr, path: &str) -> Result<HttpResponse> {
    let response = within(ADMIN_TIMEOUT, path, get(admin, path)).await??;
    ensure!(
        response.status.is_success(),
        "{path}: {} {:?}",
        response.status,
        response.body
    );
    Ok(response)
}

pub async fn post(address: SocketAddr, path: &str, body: impl Into<Bytes>) -> Result<HttpResponse> {
    call(address, request(address, Method::POST, path, body.into())?).await
}

/// Builds a request for [`call`].
pub fn request(
    address: SocketAddr,
    method: Method,
    path: &str,
    body: Bytes,
) -> Result<Request<Full<Bytes>>> {
    let builder = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, address.to_string());
    builder
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::new(body))
        .context("build a request")
}

pub async fn call(address: SocketAddr, request: Request<Full<Bytes>>) -> Result<HttpResponse> {
    let work = async {
        let (response, connection) = start(address, request).await?;
        let (parts, body) = response.into_parts();
        let body = body.collect().await.context("read the body")?.to_bytes();
        connection.abort();
        Ok(HttpResponse {
            status: parts.status,
            headers: parts.headers,
            body,
        })
    };
    within(RESPONSE_TIMEOUT, "an HTTP response", work).await?
}

type Started = (http::Response<Incoming>, JoinHandle<()>);

async fn start(address: SocketAddr, request: Request<Full<Bytes>>) -> Result<Started> {
    let socket = TcpStream::connect(address).await.context("connect")?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket))
        .await
        .context("HTTP handshake")?;
    let connection = tokio::spawn(async move { drop(connection.await) });
    let response = sender
        .send_request(request)
        .await
        .context("send the request")?;
    Ok((response, connection))
}

/// A streaming response with one JSON value per line.
#[derive(Debug)]
pub struct JsonLines {
    pub status: StatusCode,
    body: Incoming,
    buffer: BytesMut,
    connection: JoinHandle<()>,
}

impl JsonLines {
    pub async fn post(address: SocketAddr, path: &str, body: &str) -> Result<Self> {
        let request = request(
            address,
            Method::POST,
            path,
            Bytes::copy_from_slice(body.as_bytes()),
        )?;
        let (response, connection) = within(
            RESPONSE_TIMEOUT,
            "a response begins",
            start(address, request),
        )
        .await??;
        let (parts, body) = response.into_parts();
        Ok(Self {
            status: parts.status,
            body,
            buffer: BytesMut::new(),
            connection,
        })
    }

    pub async fn next(&mut self) -> Result<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(end + 1);
                return serde_json::from_slice(&line)
                    .with_context(|| format!("invalid JSON: {line:?}"));
            }
            let frame = within(RESPONSE_TIMEOUT, "the next line", self.body.frame()).await?;
            match frame {
                Some(Ok(frame)) => self
                    .buffer
                    .extend_from_slice(frame.data_ref().unwrap_or(&Bytes::new())),
                Some(Err(error)) => bail!("cannot read the response: {error}"),
                None if self.buffer.is_empty() => bail!("the response ended"),
                None => self.buffer.extend_from_slice(b"\n"),
            }
        }
    }
}

impl Drop for JsonLines {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

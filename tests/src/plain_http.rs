//! HTTP requests without TLS.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::Full;
use meridian_runtime::http_client::{BodyLines, HttpClient, read_body};
use serde_json::Value;
use tokio::net::TcpStream;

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

/// Fails unless `/serving` on this admin port succeeds.
pub async fn check_serving(admin: SocketAddr) -> Result<()> {
    admin_get(admin, "/serving").await.map(drop)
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
    let work = async { send(&mut connect(address).await?, request).await };
    within(RESPONSE_TIMEOUT, "an HTTP response", work).await?
}

/// Opens a connection that can carry several requests.
pub async fn connect(address: SocketAddr) -> Result<HttpClient> {
    let socket = TcpStream::connect(address).await.context("connect")?;
    socket.set_nodelay(true)?;
    Ok(HttpClient::new(socket).await?)
}

pub async fn send(client: &mut HttpClient, request: Request<Full<Bytes>>) -> Result<HttpResponse> {
    let (parts, body) = client
        .send(request)
        .await
        .context("send the request")?
        .into_parts();
    Ok(HttpResponse {
        status: parts.status,
        headers: parts.headers,
        body: read_body(body, usize::MAX).await.context("read the body")?,
    })
}

/// A streaming response with one JSON value per line.
#[derive(Debug)]
pub struct JsonLines {
    pub status: StatusCode,
    lines: BodyLines,
    _client: HttpClient,
}

impl JsonLines {
    pub async fn call(address: SocketAddr, request: Request<Full<Bytes>>) -> Result<Self> {
        let mut client = connect(address).await?;
        let response =
            within(RESPONSE_TIMEOUT, "a response begins", client.send(request)).await??;
        Ok(Self {
            status: response.status(),
            lines: BodyLines::new(response.into_body(), usize::MAX),
            _client: client,
        })
    }

    pub async fn next(&mut self) -> Result<Value> {
        let line = within(RESPONSE_TIMEOUT, "the next line", self.lines.next()).await?;
        let line = line
            .context("cannot read the response")?
            .context("the response ended")?;
        serde_json::from_str(&line).with_context(|| format!("invalid JSON: {line:?}"))
    }
}

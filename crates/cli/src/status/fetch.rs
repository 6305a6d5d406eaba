//! Requests to an admin port: reads a document, or starts an action and streams its output.

mod client;

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;

pub(crate) use client::AdminClient;
use client::Channel;

/// A node answers in milliseconds; one that hangs is not waited for.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A node's status is a few kilobytes; a thousand nodes make a few megabytes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// It took the connection, or not even that, and said nothing: it may be running all the same.
#[derive(Debug, thiserror::Error)]
#[error("no answer within {} s", TIMEOUT.as_secs())]
pub(crate) struct TimedOut;

/// The node may be running, but the credentials or TLS settings are missing or wrong.
#[derive(Debug, thiserror::Error)]
#[error(
    "access failed (run this on the node's machine as the node's user, or check --admin-ca and \
     --admin-token-file or --admin-cert)"
)]
pub(crate) struct Denied;

/// Returns the document at `path`.
pub(crate) async fn get(admin: &AdminClient, path: &str) -> Result<String> {
    let request = async { exchange(admin.connect().await?, Method::GET, path, text).await };
    let response = tokio::time::timeout(TIMEOUT, request).await;
    response
        .unwrap_or_else(|_| Err(TimedOut.into()))
        .map_err(|error| {
            let hint = match error.is::<Denied>() {
                true => "",
                false => "; is the node running, and is this its [admin] listen?",
            };
            error.context(format!("cannot ask {admin}{hint}"))
        })
}

/// Starts the action at `path` and passes each line of its output to `each`.
pub(crate) async fn lines(
    admin: &AdminClient,
    path: &str,
    each: &mut (dyn FnMut(&str) -> Result<()> + Send),
) -> Result<()> {
    let context = || format!("ask {admin}");
    let channel = tokio::time::timeout(TIMEOUT, admin.connect()).await;
    let channel = channel
        .unwrap_or_else(|_| Err(TimedOut.into()))
        .with_context(context)?;
    let read = |mut body: Incoming| async move {
        let mut buffer = Vec::new();
        while let Some(frame) = body.frame().await {
            if let Ok(bytes) = frame.context("the node closed the connection")?.into_data() {
                buffer.extend_from_slice(&bytes);
                take_lines(&mut buffer, each)?;
            }
        }
        Ok(())
    };
    exchange(channel, Method::POST, path, read)
        .await
        .with_context(context)
}

/// Hands over the lines that are whole.
fn take_lines(
    buffer: &mut Vec<u8>,
    each: &mut (dyn FnMut(&str) -> Result<()> + Send),
) -> Result<()> {
    while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
        let line: Vec<u8> = buffer.drain(..=end).collect();
        each(std::str::from_utf8(&line[..end]).context("the answer is not text")?)?;
    }
    if buffer.len() > RESPONSE_BYTES_MAX {
        bail!("a line of its answer is longer than {RESPONSE_BYTES_MAX} bytes");
    }
    Ok(())
}

/// Sends one request and passes the body of a successful response to `read`.
async fn exchange<T, F: Future<Output = Result<T>>>(
    channel: Channel,
    method: Method,
    path: &str,
    read: impl FnOnce(Incoming) -> F,
) -> Result<T> {
    let Channel {
        stream,
        host,
        token,
    } = channel;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, host);
    if let Some(token) = token {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request.body(Empty::<Bytes>::new())?;
    let exchange = async {
        // In TLS 1.3 the rejection of a client certificate arrives here, after the handshake.
        let response = sender.send_request(request).await.context(NoResponse)?;
        let status = response.status();
        if status == StatusCode::OK {
            return read(response.into_body()).await;
        }
        let reason = text(response.into_body()).await?;
        let error = anyhow!("{} ({status})", reason.trim_end());
        Err(match status {
            StatusCode::UNAUTHORIZED => error.context(Denied),
            StatusCode::METHOD_NOT_ALLOWED => error.context(
                "this node does not support the command (point --admin at a site's hub, or for \
                 `mirror verify` at the node that runs the mirror)",
            ),
            _ => error,
        })
    };
    tokio::select! {
        result = exchange => result,
        Err(error) = connection => Err(error).context(NoResponse),
    }
}

async fn text(body: Incoming) -> Result<String> {
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body
        .map_err(|error| anyhow!(error))
        .context("read the response")?;
    String::from_utf8(body.to_bytes().into()).context("the response is not text")
}

#[derive(Debug, thiserror::Error)]
#[error("the connection ended (if the port uses TLS, check --admin-ca and --admin-cert)")]
struct NoResponse;

/// Whether the node may be running although a request failed with `error`.
pub(crate) fn is_inconclusive(error: &anyhow::Error) -> bool {
    error.is::<TimedOut>() || error.is::<Denied>() || error.is::<NoResponse>()
}

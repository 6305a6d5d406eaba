//! What speaks HTTP/2: gRPC's health service, and a ping.

use bytes::Bytes;
use http::Request;

use super::{ProbeResult, HEADER_BYTES_MAX, server_name};
use crate::{
    checks::{
        client::{Tls, connect},
        policy::Access,
    },
    model::{CheckDefinition, Status},
};

/// The method of gRPC's health protocol.
const METHOD: &str = "/grpc.health.v1.Health/Check";

/// Bytes of an answer: its message is a single number.
const ANSWER_BYTES_MAX: usize = 4096;

/// `SERVING` of `HealthCheckResponse.ServingStatus`.
const SERVING: u8 = 1;

fn client() -> h2::client::Builder {
    let mut client = h2::client::Builder::new();
    client
        .max_header_list_size(HEADER_BYTES_MAX as u32)
        .enable_push(false);
    client
}

fn tls<'a>(on: bool, target: &'a str, definition: &'a CheckDefinition) -> Option<Tls<'a>> {
    on.then(|| Tls {
        name: server_name(target, &definition.tls_server_name),
        skip_verify: definition.tls_skip_verify,
        spoken: Some("h2"),
    })
}

/// Asks a server's health service.
pub(super) async fn check(
    access: Access<'_>,
    definition: &CheckDefinition,
) -> Result<ProbeResult, String> {
    let (target, service) = match definition.grpc.split_once('/') {
        Some((target, service)) => (target, service),
        None => (definition.grpc.as_str(), ""),
    };
    let tls = tls(definition.grpc_use_tls, target, definition);
    let scheme = if tls.is_some() { "https" } else { "http" };
    let stream = connect(access, target, tls).await?;
    let (sender, connection) = client()
        .handshake::<_, Bytes>(stream)
        .await
        .map_err(|e| e.to_string())?;
    let exchange = async {
        let mut sender = sender.ready().await.map_err(|e| e.to_string())?;
        let request = Request::post(format!("{scheme}://{target}{METHOD}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .map_err(|e| e.to_string())?;
        let (response, mut body) = sender
            .send_request(request, false)
            .map_err(|e| e.to_string())?;
        body.send_data(framed(service), true)
            .map_err(|e| e.to_string())?;
        judged(response.await.map_err(|e| e.to_string())?, target).await
    };
    tokio::select! {
        found = exchange => found,
        () = async { let _ = connection.await; std::future::pending::<()>().await } => {
            Err("the connection ended".to_owned())
        }
    }
}

/// `HealthCheckRequest { service }` as a gRPC message.
pub(super) fn framed(service: &str) -> Bytes {
    let mut message = Vec::new();
    if !service.is_empty() {
        message.push(0x0a);
        let mut length = service.len();
        while length >= 0x80 {
            message.push((length & 0x7f) as u8 | 0x80);
            length >>= 7;
        }
        message.push(length as u8);
        message.extend_from_slice(service.as_bytes());
    }
    let length = (message.len() as u32).to_be_bytes();
    [&[0], &length[..], &message].concat().into()
}

async fn judged(response: http::Response<h2::RecvStream>, target: &str) -> Result<ProbeResult, String> {
    let told = |headers: &http::HeaderMap| {
        let status = headers.get("grpc-status")?.to_str().ok()?.to_owned();
        let message = headers.get("grpc-message").and_then(|m| m.to_str().ok());
        Some((status, message.unwrap_or_default().to_owned()))
    };
    let mut status = told(response.headers());
    let mut body = response.into_body();
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.map_err(|e| e.to_string())?;
        let _ = body.flow_control().release_capacity(data.len());
        bytes.extend_from_slice(&data);
        if bytes.len() > ANSWER_BYTES_MAX {
            return Err("the answer is too long".to_owned());
        }
    }
    if let Some(trailers) = body.trailers().await.map_err(|e| e.to_string())? {
        status = told(&trailers).or(status);
    }
    match status {
        Some((code, message)) if code != "0" => {
            Err(format!("gRPC error {code} checking {target}: {message}"))
        }
        _ if serving(&bytes) => Ok(ProbeResult::new(
            Status::Passing,
            format!("gRPC check {target}: success"),
        )),
        _ => Err(format!("gRPC check {target}: not serving")),
    }
}

/// Whether an answer's message says `SERVING`: field 1, a number.
pub(super) fn serving(framed: &[u8]) -> bool {
    matches!(framed.get(5..), Some([0x08, SERVING, ..]))
}

/// Sends an HTTP/2 ping.
pub(super) async fn ping(
    access: Access<'_>,
    definition: &CheckDefinition,
) -> Result<ProbeResult, String> {
    let target = &definition.h2ping;
    let tls = tls(
        definition.h2ping_use_tls.unwrap_or(true),
        target,
        definition,
    );
    let stream = connect(access, target, tls).await?;
    let handshake = client().handshake::<_, Bytes>(stream).await;
    let (_sender, mut connection) = handshake.map_err(|e| e.to_string())?;
    let mut pings = connection.ping_pong().ok_or("pings are taken")?;
    tokio::select! {
        pong = pings.ping(h2::Ping::opaque()) => {
            pong.map_err(|e| e.to_string())?;
            Ok(ProbeResult::new(Status::Passing, format!("HTTP2 ping {target}: success")))
        }
        ended = &mut connection => {
            Err(ended.err().map_or_else(|| "the connection ended".to_owned(), |e| e.to_string()))
        }
    }
}

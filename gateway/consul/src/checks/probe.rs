//! Running one check: HTTP, TCP, UDP, gRPC, H2PING.
//!
//! Invariant: a run ends within its time-out, and what a target sends is read to a bound.

mod grpc;
mod http;

use std::{borrow::Cow, time::Duration};

use tokio::net::{TcpStream, UdpSocket};

use super::{
    client::{Tls, connect},
    policy::Access,
};
use crate::model::{CheckRecord, Status};

/// What a run may take when its definition does not say.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// The longest that a run may hold its slot.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// How long a machine may take to accept or refuse a connection.
const REACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Bytes of a target's response headers.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// Bytes of output that are kept.
const OUTPUT_BYTES_MAX: usize = 4096;

/// What a UDP check sends.
const DATAGRAM: &[u8] = b"";

/// What a run has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProbeResult {
    pub(super) status: Status,
    pub(super) output: String,
}

impl ProbeResult {
    pub(super) fn new(status: Status, output: impl Into<String>) -> Self {
        Self {
            status,
            output: output.into(),
        }
    }

    fn critical(output: impl Into<String>) -> Self {
        Self::new(Status::Critical, output)
    }
}

/// The kind, as metrics have it.
pub(super) fn kind(record: &CheckRecord) -> &'static str {
    match record.kind.as_str() {
        "http" => "http",
        "tcp" => "tcp",
        "udp" => "udp",
        "grpc" => "grpc",
        "h2ping" => "h2ping",
        _ => "other",
    }
}

/// Whether a machine answers a connection attempt. A refusal is an answer.
pub(super) async fn is_reachable(access: Access<'_>, machine: std::net::IpAddr) -> bool {
    let Ok(target) = access.permit((machine, crate::nodes::GOSSIP_PORT).into()) else {
        return false;
    };
    match tokio::time::timeout(REACH_TIMEOUT, TcpStream::connect(target)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == std::io::ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}

/// Runs a check once.
pub(super) async fn probe(access: Access<'_>, record: &CheckRecord) -> ProbeResult {
    let definition = &record.definition;
    let timeout = match definition.timeout {
        0 => TIMEOUT_DEFAULT,
        nanos => Duration::from_nanos(nanos.max(0) as u64).min(TIMEOUT_MAX),
    };
    let run = async {
        if let Err(problem) = access.validate(record) {
            return ProbeResult::critical(problem);
        }
        match record.kind.as_str() {
            "http" => http::run(access, definition).await,
            "tcp" => tcp(access, definition).await,
            "udp" => return udp(access, &definition.udp, timeout).await,
            "grpc" => grpc::check(access, definition).await,
            "h2ping" => grpc::ping(access, definition).await,
            other => Err(format!("{other:?} checks are not run here")),
        }
        .unwrap_or_else(ProbeResult::critical)
    };
    // A datagram that is not answered in time is no failure, so UDP has its time-out within.
    let limit = timeout + Duration::from_millis(250);
    let result = tokio::time::timeout(limit, run).await;
    let mut result =
        result.unwrap_or_else(|_| ProbeResult::critical(format!("timed out after {timeout:?}")));
    let limit = match definition.output_max_size {
        0 => OUTPUT_BYTES_MAX,
        some => (some as usize).min(OUTPUT_BYTES_MAX),
    };
    cut(&mut result.output, limit);
    result
}

/// An output as Consul's agents keep it: its beginning, and how much there was.
pub(super) fn truncate_output(output: &str) -> Cow<'_, str> {
    if output.len() <= OUTPUT_BYTES_MAX {
        return Cow::Borrowed(output);
    }
    let mut kept = output.to_owned();
    cut(&mut kept, OUTPUT_BYTES_MAX);
    let (some, all) = (kept.len(), output.len());
    Cow::Owned(format!("{kept} ... (captured {some} of {all} bytes)"))
}

/// Cuts a text at a character.
fn cut(text: &mut String, bytes: usize) {
    if text.len() > bytes {
        let end = (0..=bytes).rev().find(|at| text.is_char_boundary(*at));
        text.truncate(end.unwrap_or_default());
    }
}

async fn tcp(
    access: Access<'_>,
    definition: &crate::model::CheckDefinition,
) -> Result<ProbeResult, String> {
    let target = &definition.tcp;
    let tls = definition.tcp_use_tls.then(|| Tls {
        name: server_name(target, &definition.tls_server_name),
        skip_verify: definition.tls_skip_verify,
        spoken: None,
    });
    connect(access, target, tls).await?;
    Ok(ProbeResult::new(
        Status::Passing,
        format!("TCP connect {target}: Success"),
    ))
}

/// The name a certificate must have: the one given, or the target's host.
fn server_name<'a>(target: &'a str, given: &'a str) -> &'a str {
    if !given.is_empty() {
        return given;
    }
    let host = target.rsplit_once(':').map_or(target, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

async fn udp(access: Access<'_>, target: &str, timeout: Duration) -> ProbeResult {
    let failed = |error: std::io::Error| ProbeResult::critical(format!("UDP {target}: {error}"));
    let address = match access.resolve(target).await {
        Ok(addresses) => addresses[0],
        Err(problem) => return ProbeResult::critical(problem),
    };
    let local = if address.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let exchange = async {
        let socket = UdpSocket::bind(local).await?;
        socket.connect(address).await?;
        socket.send(DATAGRAM).await?;
        let mut answer = [0; 512];
        socket.recv(&mut answer).await
    };
    match tokio::time::timeout(timeout, exchange).await {
        Ok(Ok(_)) => ProbeResult::new(Status::Passing, format!("UDP connect {target}: Success")),
        Ok(Err(error)) => failed(error),
        // Many services answer nothing to what they do not know.
        Err(_) => ProbeResult::new(Status::Passing, format!("UDP connect {target}: Success")),
    }
}

#[cfg(test)]
mod tests;

//! HTTP checks: 2xx passes, 429 warns, all else is critical.

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Method, Request, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;

use super::{ProbeResult, HEADER_BYTES_MAX, OUTPUT_BYTES_MAX, server_name};
use crate::{
    checks::{
        client::{Tls, connect},
        policy::Access,
    },
    keys::unescape,
    model::{CheckDefinition, Status},
};

/// Redirections that are followed, as Go's client does.
const REDIRECTS_MAX: usize = 10;

pub(super) async fn run(access: Access<'_>, definition: &CheckDefinition) -> Result<ProbeResult, String> {
    let mut uri: Uri = definition
        .http
        .parse()
        .map_err(|e| format!("{}: {e}", definition.http))?;
    let method = match definition.method.as_str() {
        "" => Method::GET,
        name => name
            .to_uppercase()
            .parse()
            .map_err(|_| format!("method {name:?} is none"))?,
    };
    for _ in 0..=REDIRECTS_MAX {
        let (status, location, body) = once(access, definition, &method, &uri).await?;
        match location {
            Some(location) if status.is_redirection() && !definition.disable_redirects => {
                uri = redirect_target(&uri, &location)?;
            }
            Some(_) | None => {
                let found = match status.as_u16() {
                    200..300 => Status::Passing,
                    429 => Status::Warning,
                    _ => Status::Critical,
                };
                let text = format!("HTTP {method} {}: {status} Output: {body}", definition.http);
                return Ok(ProbeResult::new(found, text));
            }
        }
    }
    Err(format!(
        "{}: stopped after {REDIRECTS_MAX} redirects",
        definition.http
    ))
}

/// Where a redirection leads.
pub(super) fn redirect_target(from: &Uri, location: &str) -> Result<Uri, String> {
    let scheme = from.scheme_str().unwrap_or("http");
    let authority = from.authority().map_or("", |authority| authority.as_str());
    // A path's parameters may hold another URL.
    let is_absolute = ["http://", "https://"].iter().any(|scheme| {
        let start = location.get(..scheme.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(scheme))
    });
    let url = if is_absolute {
        location.to_owned()
    } else if location.starts_with("//") {
        format!("{scheme}:{location}")
    } else if location.starts_with('/') {
        format!("{scheme}://{authority}{location}")
    } else {
        let directory = from
            .path()
            .rsplit_once('/')
            .map_or("", |(directory, _)| directory);
        format!("{scheme}://{authority}{directory}/{location}")
    };
    url.parse().map_err(|e| format!("{location}: {e}"))
}

type Answered = (http::StatusCode, Option<String>, String);

async fn once(
    access: Access<'_>,
    definition: &CheckDefinition,
    method: &Method,
    uri: &Uri,
) -> Result<Answered, String> {
    let host = uri.host().ok_or_else(|| format!("{uri}: no host"))?;
    let secure = uri.scheme_str() == Some("https");
    let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
    let target = format!("{host}:{port}");
    let tls = secure.then(|| Tls {
        name: server_name(&target, &definition.tls_server_name),
        skip_verify: definition.tls_skip_verify,
        spoken: Some("http/1.1"),
    });
    let stream = connect(access, &target, tls).await?;
    let (mut sender, connection) = hyper::client::conn::http1::Builder::new()
        .max_buf_size(HEADER_BYTES_MAX)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(|e| e.to_string())?;
    let request = request(definition, method, uri)?;
    let exchange = async {
        let response = sender
            .send_request(request)
            .await
            .map_err(|e| e.to_string())?;
        let status = response.status();
        let location = response.headers().get(header::LOCATION);
        let location = location
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned);
        Ok((status, location, read_prefix(response.into_body()).await))
    };
    tokio::select! {
        answered = exchange => answered,
        // The connection is driven for as long as the exchange takes.
        () = async { let _ = connection.await; std::future::pending::<()>().await } => {
            Err("the connection ended".to_owned())
        }
    }
}

pub(super) fn request(
    definition: &CheckDefinition,
    method: &Method,
    uri: &Uri,
) -> Result<Request<Full<Bytes>>, String> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    // The HTTP ports of all Meridian nodes refuse requests with this header.
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header(meridian_runtime::browser::HEALTH_CHECK_HEADER, "1");
    let has_header = |name: &str| {
        definition
            .header
            .keys()
            .any(|known| known.eq_ignore_ascii_case(name))
    };
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let (user, host) = match authority.rsplit_once('@') {
        Some((user, host)) => (Some(user), host),
        None => (None, authority),
    };
    if !has_header("host") {
        request = request.header(header::HOST, host);
    }
    if let Some(user) = user
        && !has_header("authorization")
    {
        let user = unescape(user).unwrap_or_else(|| user.to_owned());
        let user = if user.contains(':') { user } else { user + ":" };
        request = request.header(
            header::AUTHORIZATION,
            format!("Basic {}", BASE64_STANDARD.encode(user)),
        );
    }
    if !has_header("user-agent") {
        request = request.header(header::USER_AGENT, "Consul Health Check");
    }
    if !has_header("accept") {
        request = request.header(header::ACCEPT, "text/plain, text/*, */*");
    }
    for (name, values) in &definition.header {
        for value in values {
            request = request.header(name, value);
        }
    }
    let body = Bytes::copy_from_slice(definition.body.as_bytes());
    request.body(Full::new(body)).map_err(|e| e.to_string())
}

/// The beginning of a body.
async fn read_prefix(mut body: hyper::body::Incoming) -> String {
    let mut bytes = Vec::new();
    while bytes.len() < OUTPUT_BYTES_MAX {
        match body.frame().await {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    bytes.extend_from_slice(&data[..data.len().min(OUTPUT_BYTES_MAX)]);
                }
            }
            Some(Err(_)) | None => break,
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

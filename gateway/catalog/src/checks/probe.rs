//! Runs one HTTP, TCP, UDP, gRPC or H2PING probe, with limits on its duration and on the bytes that it reads.

use std::{borrow::Cow, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{HeaderName, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use meridian_runtime::browser::HEALTH_CHECK_HEADER;
use prost::Message;
use tokio::net::{TcpStream, UdpSocket};

use super::{
    client::{Result, connect},
    policy::{Access, authority},
};
use crate::{
    duration,
    model::{CheckDefinition, CheckRecord, Status, or_default},
};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Caps a check's timeout, because only a limited number of probes can run at a time.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// How long a machine may take to accept or refuse a connection.
const REACH_TIMEOUT: Duration = Duration::from_secs(2);

const HEADER_BYTES_MAX: usize = 64 << 10;
const OUTPUT_BYTES_MAX: usize = 4096;

/// The limit of Go's HTTP client.
const REDIRECTS_MAX: usize = 10;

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
}

/// Whether a machine accepts or refuses a TCP connection. Either shows that it is up.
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
        nanos => duration::to_duration(nanos).min(TIMEOUT_MAX),
    };
    let run = async {
        access.validate(record)?;
        let output = match record.kind.as_str() {
            "http" => return http(access, definition).await,
            "tcp" => tcp(access, definition).await?,
            "udp" => udp(access, &definition.udp, timeout).await?,
            "grpc" => grpc(access, definition).await?,
            "h2ping" => h2ping(access, definition).await?,
            other => return Err(format!("{other:?} checks are not supported").into()),
        };
        Ok(ProbeResult::new(Status::Passing, output))
    };
    // The margin lets a UDP probe reach its own timeout, which counts as success.
    let mut result = match tokio::time::timeout(timeout + Duration::from_millis(250), run).await {
        Ok(result) => {
            result.unwrap_or_else(|error| ProbeResult::new(Status::Critical, error.to_string()))
        }
        Err(_) => ProbeResult::new(Status::Critical, format!("timed out after {timeout:?}")),
    };
    let limit = match definition.output_max_size {
        0 => OUTPUT_BYTES_MAX,
        bytes => (bytes as usize).min(OUTPUT_BYTES_MAX),
    };
    result
        .output
        .truncate(result.output.floor_char_boundary(limit));
    result
}

/// Truncates a long output as a Consul agent does.
pub(super) fn truncate_output(output: &str) -> Cow<'_, str> {
    if output.len() <= OUTPUT_BYTES_MAX {
        return Cow::Borrowed(output);
    }
    let start = &output[..output.floor_char_boundary(OUTPUT_BYTES_MAX)];
    format!(
        "{start} ... (captured {} of {} bytes)",
        start.len(),
        output.len()
    )
    .into()
}

async fn tcp(access: Access<'_>, definition: &CheckDefinition) -> Result<String> {
    connect(
        access,
        definition,
        &definition.tcp,
        definition.tcp_use_tls.then_some(&[]),
    )
    .await?;
    Ok(format!("TCP connect {}: Success", definition.tcp))
}

async fn udp(access: Access<'_>, target: &str, timeout: Duration) -> Result<String> {
    let address = access.resolve(target).await?[0];
    let exchange = async {
        let socket = UdpSocket::bind(if address.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })
        .await?;
        socket.connect(address).await?;
        socket.send(b"").await?;
        socket.recv(&mut [0; 512]).await
    };
    match tokio::time::timeout(timeout, exchange).await {
        Ok(Err(error)) => Err(format!("UDP {target}: {error}").into()),
        // Many services ignore a datagram that they do not understand.
        Ok(Ok(_)) | Err(_) => Ok(format!("UDP connect {target}: Success")),
    }
}

async fn http(access: Access<'_>, definition: &CheckDefinition) -> Result<ProbeResult> {
    let mut next = Cow::Borrowed(definition);
    for _ in 0..=REDIRECTS_MAX {
        let (response, body) = http_exchange(access, &next).await?.into_parts();
        let status = match (
            response.status.as_u16(),
            response.headers.get(header::LOCATION),
        ) {
            (300..400, Some(location)) if !definition.disable_redirects => {
                redirect(next.to_mut(), response.status, location.to_str()?)?;
                continue;
            }
            (200..300, _) => Status::Passing,
            (429, _) => Status::Warning,
            _ => Status::Critical,
        };
        let output = format!(
            "HTTP {} {}: {} Output: {body}",
            http_method(definition)?,
            definition.http,
            response.status
        );
        return Ok(ProbeResult::new(status, output));
    }
    Err(format!(
        "{}: stopped after {REDIRECTS_MAX} redirects",
        definition.http
    )
    .into())
}

fn http_method(definition: &CheckDefinition) -> Result<Method> {
    let name = or_default(&definition.method, "GET");
    Ok(name.to_uppercase().parse()?)
}

/// Points `definition` at `location`. As in Consul, the statuses 301 to 303 change any method but HEAD to GET,
/// and a redirect to another host drops the credentials.
fn redirect(definition: &mut CheckDefinition, status: StatusCode, location: &str) -> Result<()> {
    let from = url::Url::parse(&definition.http)?;
    let to = from.join(location)?;
    if matches!(status.as_u16(), 301..=303) && http_method(definition)? != Method::HEAD {
        definition.method.clear();
        definition.body.clear();
    }
    if to.host() != from.host() {
        let is_for_this_host = |name: &str| {
            [header::AUTHORIZATION, header::COOKIE, header::HOST]
                .iter()
                .any(|header| header == name)
        };
        definition.header.retain(|name, _| !is_for_this_host(name));
    }
    definition.http = to.into();
    Ok(())
}

/// Sends one request on a new connection, and reads the start of the response body.
async fn http_exchange(
    access: Access<'_>,
    definition: &CheckDefinition,
) -> Result<Response<String>> {
    let url = &definition.http;
    let target = authority(url).ok_or_else(|| format!("invalid URL {url:?}"))?;
    let uri: Uri = url.parse()?;
    let request = http_request(definition, &uri)?;
    let is_https = uri.scheme_str() == Some("https");
    let stream = connect(
        access,
        definition,
        &target,
        is_https.then_some(&["http/1.1"]),
    )
    .await?;
    let mut client = meridian_runtime::http_client::HttpClient::new(stream).await?;
    let mut response = client.send(request).await?;
    let mut body = Vec::new();
    while body.len() < OUTPUT_BYTES_MAX
        && let Some(Ok(frame)) = response.frame().await
    {
        body.extend(
            frame
                .into_data()
                .unwrap_or_default()
                .into_iter()
                .take(OUTPUT_BYTES_MAX),
        );
    }
    Ok(response.map(|_| String::from_utf8_lossy(&body).into_owned()))
}

fn http_request(definition: &CheckDefinition, uri: &Uri) -> Result<Request<Full<Bytes>>> {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    // The HTTP ports of all Meridian nodes refuse requests with this header.
    let request = Request::builder()
        .method(http_method(definition)?)
        .uri(path)
        .header(HEALTH_CHECK_HEADER, "1");
    let mut request = request.body(Full::from(definition.body.clone()))?;
    let headers = request.headers_mut();
    for (name, values) in &definition.header {
        for value in values {
            headers.try_append(HeaderName::try_from(name)?, value.parse()?)?;
        }
    }
    // `HeaderMap::entry` panics if a definition has filled the map.
    headers.try_reserve(8)?;
    let mut host = uri.authority().map_or("", |authority| authority.as_str());
    if let Some((user, rest)) = host.rsplit_once('@') {
        let user = percent_encoding::percent_decode_str(user).decode_utf8_lossy();
        let credentials =
            BASE64_STANDARD.encode(&*if user.contains(':') { user } else { user + ":" });
        headers
            .entry(header::AUTHORIZATION)
            .or_insert(format!("Basic {credentials}").parse()?);
        host = rest;
    }
    for (name, default) in [
        (header::HOST, host),
        (header::USER_AGENT, "Consul Health Check"),
        (header::ACCEPT, "text/plain, text/*, */*"),
    ] {
        headers.entry(name).or_insert(default.parse()?);
    }
    Ok(request)
}

/// Calls the standard gRPC health service. Its request and response have only field 1, so they are encoded
/// like protobuf's wrapper types, which prost implements for `String` and `i32`.
async fn grpc(access: Access<'_>, definition: &CheckDefinition) -> Result<String> {
    const SERVING: i32 = 1;
    let (target, service) = definition
        .grpc
        .split_once('/')
        .unwrap_or((&definition.grpc, ""));
    let scheme = if definition.grpc_use_tls {
        "https"
    } else {
        "http"
    };
    let request = Request::post(format!("{scheme}://{target}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    let message = service.to_owned().encode_to_vec();
    let frame = [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat();
    let stream = connect(
        access,
        definition,
        target,
        definition.grpc_use_tls.then_some(&["h2"]),
    )
    .await?;
    let (sender, connection) = h2_client().handshake::<_, Bytes>(stream).await?;
    let exchange = async {
        let mut sender = sender.ready().await?;
        let (response, mut request_body) = sender.send_request(request, false)?;
        request_body.send_data(frame.into(), true)?;
        let (response, mut body) = response.await?.into_parts();
        let mut bytes = Vec::new();
        while let Some(data) = body.data().await {
            bytes.extend_from_slice(&data?);
            if bytes.len() > OUTPUT_BYTES_MAX {
                return Err("the response is too large".into());
            }
        }
        let trailers = body.trailers().await?.unwrap_or(response.headers);
        let trailer = |name: &str| {
            trailers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or("")
        };
        match (
            trailer("grpc-status"),
            i32::decode(bytes.get(5..).unwrap_or_default()),
        ) {
            ("" | "0", Ok(SERVING)) => Ok(format!("gRPC check {target}: success")),
            ("" | "0", _) => Err(format!("gRPC check {target}: not serving").into()),
            (code, _) => Err(format!(
                "gRPC error {code} checking {target}: {}",
                trailer("grpc-message")
            )
            .into()),
        }
    };
    drive(connection, exchange).await
}

async fn h2ping(access: Access<'_>, definition: &CheckDefinition) -> Result<String> {
    let use_tls = definition.h2ping_use_tls.unwrap_or(true);
    let stream = connect(
        access,
        definition,
        &definition.h2ping,
        use_tls.then_some(&["h2"]),
    )
    .await?;
    let (_sender, mut connection) = h2_client().handshake::<_, Bytes>(stream).await?;
    let mut pings = connection.ping_pong().expect("this is the first call");
    drive(connection, pings.ping(h2::Ping::opaque())).await?;
    Ok(format!("HTTP2 ping {}: success", definition.h2ping))
}

fn h2_client() -> h2::client::Builder {
    let mut client = h2::client::Builder::new();
    client
        .max_header_list_size(HEADER_BYTES_MAX as u32)
        .enable_push(false);
    client
}

/// Polls a connection until `exchange` completes. Connection errors surface through the exchange.
async fn drive<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let connection = async {
        connection.await;
        std::future::pending().await
    };
    tokio::select! {
        output = exchange => output,
        output = connection => output,
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;
    use crate::{checks::policy::Policy, config::CheckRules};

    async fn probe(kind: &str, target: impl ToString, timeout: &str) -> ProbeResult {
        let definition = serde_json::json!({kind: target.to_string(), "Timeout": timeout, "H2PingUseTLS": false});
        let record = serde_json::json!({"Type": kind.to_lowercase(), "Definition": definition});
        let policy = Policy::new(CheckRules {
            allow_networks: vec!["127.0.0.1/32".parse().unwrap()],
            allow_methods: vec!["GET".into()],
            ..CheckRules::default()
        });
        super::probe(
            policy.access(None, true),
            &serde_json::from_value(record).unwrap(),
        )
        .await
    }

    /// Starts a server that sends one response per connection. Returns its address.
    async fn server(responses: Vec<&'static str>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        tokio::spawn(async move {
            for response in responses {
                let Ok((mut stream, _)) = listener.accept().await else {
                    return;
                };
                let _ = stream.read(&mut [0; 1024]).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        address
    }

    #[tokio::test]
    async fn http_status_sets_the_result_and_redirects_stay_in_allowed_networks() {
        let ok = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
        for (responses, status, output) in [
            (vec![ok], Status::Passing, "Output: ok"),
            (vec!["HTTP/1.1 429 X\r\n\r\n"], Status::Warning, "429"),
            (vec!["HTTP/1.1 500 X\r\n\r\n"], Status::Critical, "500"),
            (vec!["nonsense"], Status::Critical, ""),
            (
                vec!["HTTP/1.1 302 X\r\nLocation: /a?next=http://b/\r\n\r\n", ok],
                Status::Passing,
                "ok",
            ),
            (
                vec!["HTTP/1.1 302 X\r\nLocation: //127.0.0.2:1/\r\n\r\n"],
                Status::Critical,
                "not allowed",
            ),
        ] {
            let result = probe(
                "HTTP",
                format!("http://{}/", server(responses).await),
                "10s",
            )
            .await;
            assert!(
                result.status == status && result.output.contains(output),
                "{result:?}"
            );
        }
    }

    #[test]
    fn redirects_keep_credentials_on_the_host_and_bodies_only_with_307_and_308() {
        let definition = serde_json::json!({
            "HTTP": "http://a:1/", "Method": "POST", "Body": "x",
            "Header": {"Authorization": ["s"], "COOKIE": ["c"], "host": ["h"], "Accept": ["*/*"]},
        });
        let after = |status, location| {
            let mut next = serde_json::from_value(definition.clone()).unwrap();
            redirect(&mut next, StatusCode::from_u16(status).unwrap(), location).unwrap();
            (
                http_method(&next).unwrap(),
                next.body.len(),
                next.header.len(),
            )
        };
        assert_eq!(after(307, "/health"), (Method::POST, 1, 4));
        assert_eq!(after(302, "https://a:2/"), (Method::GET, 0, 4));
        assert_eq!(after(308, "//b/"), (Method::POST, 1, 1));
    }

    #[test]
    fn url_credentials_become_an_authorization_header() {
        let uri = "http://me:p%40ss@10.0.0.1:80/".parse().expect("a URL");
        let definition = CheckDefinition::default();
        let request = http_request(&definition, &uri).expect("a request");
        assert_eq!(request.headers()["host"], "10.0.0.1:80");
        assert_eq!(request.headers()["authorization"], "Basic bWU6cEBzcw==");
    }

    #[tokio::test]
    async fn closed_port_fails_and_unresponsive_server_passes_only_tcp_and_udp() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let tcp = listener.local_addr().unwrap();
        let udp = socket.local_addr().unwrap();
        assert_eq!(probe("TCP", tcp, "10s").await.status, Status::Passing);
        assert_eq!(probe("UDP", udp, "50ms").await.status, Status::Passing);
        assert_eq!(
            probe("HTTP", format!("http://{tcp}/"), "50ms").await.status,
            Status::Critical
        );
        assert_eq!(probe("H2PING", tcp, "50ms").await.status, Status::Critical);
        drop((listener, socket));
        assert_eq!(probe("TCP", tcp, "10s").await.status, Status::Critical);
        assert_eq!(probe("UDP", udp, "10s").await.status, Status::Critical);
    }

    #[test]
    fn long_output_is_truncated_at_a_character_boundary() {
        let output = "€".repeat(2000);
        assert!(truncate_output(&output).ends_with("(captured 4095 of 6000 bytes)"));
    }
}

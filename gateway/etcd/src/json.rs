//! Serves the requests that are not gRPC: the JSON API, `/version`, `/metrics` and health endpoints.
//!
//! JSON calls are converted to protobuf and use the same handlers as gRPC calls.

mod dialect;
mod request;

use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, request::Parts};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use meridian_etcd_api::{Method, Shape, response_to_json};
use meridian_runtime::{
    browser::Verdict,
    limits::{add_request_bytes, expect_long_work},
};
use tonic::Code;

pub(crate) use self::request::TEXT_FACTOR;
use self::{
    dialect::Dialect,
    request::{JsonReader, RequestBody},
};
use crate::{
    body::{
        JSON, MESSAGE_BYTES_MAX, Response, ResponseBody, plain, respond, single_request,
        with_header,
    },
    call::{Call, Connection, Reply, VIA_JSON},
    failure::Failure,
    health, limits,
    metadata::{CallOptions, parse_timeout},
    route,
    wire::PREFIX_BYTES,
};

const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Converting a response of this size to JSON takes milliseconds.
const LONG_RESPONSE_BYTES: usize = 256 << 10;
/// The prefix of HTTP headers that carry gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";
const GRPC_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

pub(crate) async fn handle(client: &Arc<Connection>, parts: &Parts, body: Incoming) -> Response {
    match client.frontend.browsers.check(parts) {
        Verdict::Allow(cors) => cors.apply(serve(client, parts, body.boxed_unsync()).await),
        Verdict::Respond(response) => response.map(ResponseBody::Full),
    }
}

/// Returns the response to a request that exceeds a limit before it starts.
pub(crate) fn rejection(failure: Failure) -> Response {
    // etcd 3.4 and 3.5 send `error` as well as `message`.
    let code = failure.code as i32;
    let text = failure.message;
    let body = serde_json::json!({"error": text, "code": code, "message": text});
    respond(StatusCode::TOO_MANY_REQUESTS, JSON, body.to_string())
}

/// Returns the route of a path that belongs to the JSON API.
pub(crate) fn api_route(path: &str) -> Option<String> {
    let rest = path.strip_prefix("/v3/").or(path.strip_prefix("/v3beta/"));
    rest.map(|rest| format!("/v3/{rest}"))
}

/// Handles a request that the browser policy has allowed.
pub(crate) async fn serve(
    connection: &Arc<Connection>,
    parts: &Parts,
    body: RequestBody,
) -> Response {
    if parts.method == http::Method::OPTIONS {
        return Response::new(ResponseBody::Empty);
    }
    let engine = connection.engine();
    let path = parts.uri.path();
    let version = engine.home().describe().version.unwrap_or_default();
    let dialect = Dialect::new(&version);
    if let Some(route) = api_route(path) {
        let method = Method::from_http_route(&route);
        return match method.filter(|method| dialect.has_route(*method)) {
            None => dialect.not_found(),
            Some(_) if parts.method != http::Method::POST => dialect.wrong_method(),
            Some(method) => serve_call(connection, method, &parts.headers, body, dialect)
                .await
                .unwrap_or_else(|failure| dialect.error_response(&failure, method.shape())),
        };
    }
    // Drop the unread body, so that it is not buffered while a health check waits.
    drop(body);
    let query = parts.uri.query().unwrap_or_default();
    let checks = if dialect.has_livez() {
        health::checks_at(path)
    } else {
        None
    };
    match (path, checks, &connection.frontend.api.metrics) {
        ("/version" | "/health", ..) | (_, Some(_), _) if parts.method != http::Method::GET => {
            let response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            with_header(response, header::ALLOW, "GET")
        }
        // Clients such as Patroni crash on an empty version, but retry an error.
        ("/version", ..) if version.is_empty() => plain(
            StatusCode::SERVICE_UNAVAILABLE,
            "meridian: this gateway has not reached the home yet\n",
        ),
        ("/version", ..) => dialect.version_response(&version),
        ("/health", ..) => health::health(engine, query, dialect.since(5, 0)).await,
        (_, Some(checks), _) => health::run_checks(engine, checks, query).await,
        ("/metrics", _, Some(metrics)) => respond(StatusCode::OK, PROMETHEUS, metrics.render()),
        ("/v3", ..) => dialect.redirect(),
        _ => plain(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

async fn serve_call(
    connection: &Arc<Connection>,
    method: Method,
    headers: &HeaderMap,
    body: RequestBody,
    dialect: Dialect,
) -> Result<Response, Failure> {
    let metadata = request_metadata(headers);
    let mut options = CallOptions::parse(&metadata)?;
    if let Some(timeout) = headers.get("grpc-timeout") {
        let timeout = String::from_utf8_lossy(timeout.as_bytes());
        options.deadline = Some(parse_timeout(&timeout).map_err(|_| {
            let text = format!("invalid grpc-timeout: {timeout}");
            Failure::new(Code::InvalidArgument, text)
        })?);
    }
    let call = Call {
        connection,
        method,
        options: &options,
        headers: &metadata,
    };
    let reader = JsonReader::new(body, method, dialect.for_requests());
    match method.shape() {
        Shape::Unary => unary(&call, reader).await,
        Shape::ServerStream | Shape::Bidi => streaming(&call, reader, dialect).await,
    }
}

async fn unary(call: &Call<'_>, reader: JsonReader) -> Result<Response, Failure> {
    let limit = call.frontend().api.max_message_bytes();
    let reply = route::unary(call, reader.single(limit).await?).await?;
    let message = reply.body.slice(PREFIX_BYTES..);
    let mut length = ByteCount(0);
    if message.len() >= LONG_RESPONSE_BYTES {
        expect_long_work().await;
        // The text can be several times as long as the message, so its memory is reserved before it is taken.
        to_json(call.method, message.clone(), &mut length)?;
        limits::reserve_response(call.method, length.0)?;
    }
    let mut text = Vec::with_capacity(length.0);
    to_json(call.method, message, &mut text)?;
    limits::reserve_response(call.method, text.len())?;
    Ok(to_response(reply.map(|_| ResponseBody::Full(text.into()))))
}

/// As in etcd, the headers are sent with the first message, so that an early error sets the status.
async fn streaming(
    call: &Call<'_>,
    reader: JsonReader,
    dialect: Dialect,
) -> Result<Response, Failure> {
    let method = call.method;
    let requests = if method.shape() == Shape::Bidi {
        reader.into_stream()
    } else {
        let message = reader.single(MESSAGE_BYTES_MAX);
        single_request(call.frontend().unless_draining(message).await?)
    };
    let mut reply = route::stream(call, requests).await?;
    let Some(first) = reply.body.next().await.transpose()? else {
        return Ok(dialect.empty_stream());
    };
    add_request_bytes(first.len())?;
    Ok(to_response(reply.map(|rest| {
        // Each response is an HTTP chunk of its own, as in etcd. Some clients parse every chunk as one document.
        let messages = stream::iter([Ok(first)])
            .chain(rest)
            .map_ok(split_messages)
            .try_flatten();
        let lines = messages.map(move |message| {
            let line = message.and_then(|message| {
                let mut line = b"{\"result\":".to_vec();
                to_json(method, message, &mut line)?;
                line.extend(b"}\n");
                Ok(line)
            });
            line.map_or_else(
                |failure| (dialect.stream_error(&failure) + "\n").into(),
                Bytes::from,
            )
        });
        ResponseBody::Chunks(lines.boxed())
    })))
}

fn split_messages(mut frames: Bytes) -> impl Stream<Item = Result<Bytes, Failure>> {
    stream::iter(std::iter::from_fn(move || {
        let _flag = frames.try_get_u8().ok()?;
        let len = frames.get_u32();
        Some(Ok(frames.split_to(len as usize)))
    }))
}

/// Counts what is written to it.
struct ByteCount(usize);

impl std::io::Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn to_json(method: Method, message: Bytes, out: &mut dyn std::io::Write) -> Result<(), Failure> {
    response_to_json(method, message, out).map_err(|error| {
        tracing::warn!(%error, "response conversion to JSON failed");
        let text = "meridian: the home's response cannot be converted to JSON; use gRPC";
        Failure::new(Code::Internal, text)
    })
}

/// Turns `Grpc-Metadata-X` into `x`, and keeps `Authorization`, `Meridian-Durability` and `Traceparent`.
fn request_metadata(headers: &HeaderMap) -> HeaderMap {
    let entries = headers.iter().filter_map(|(name, value)| {
        let metadata = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(rest) => HeaderName::from_bytes(rest.as_bytes()).ok()?,
            None if *name == header::AUTHORIZATION
                || name == "traceparent"
                || name == meridian_home::durability::DURABILITY =>
            {
                name.clone()
            }
            None => return None,
        };
        Some((metadata, value.clone()))
    });
    let mut metadata: HeaderMap = entries.collect();
    metadata.insert(VIA_JSON, HeaderValue::from_static("true"));
    metadata
}

fn to_response(reply: Reply<ResponseBody>) -> Response {
    let response = with_header(Response::new(reply.body), header::CONTENT_TYPE, JSON);
    let mut response = with_header(response, GRPC_CONTENT_TYPE, "application/grpc");
    for (name, value) in &reply.served_by.into_headers() {
        if let Ok(name) = HeaderName::try_from([METADATA_PREFIX, name.as_str()].concat()) {
            response.headers_mut().append(name, value.clone());
        }
    }
    response
}

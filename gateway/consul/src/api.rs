//! Consul's HTTP API: connections and limits. `routes` lists the endpoints.

pub(crate) mod acl;
mod agent;
mod audit;
mod blocking;
mod catalog;
mod cluster;
mod event;
mod kv;
mod permissions;
mod query;
mod register;
mod reload;
mod request;
mod response;
mod routes;
mod scope;
mod scripts;
mod session;
mod txn;

use std::{
    net::IpAddr,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_runtime::{
    accept::{self, Server},
    audit::AUTHOR,
    browser::Verdict,
    limits::{self, LimitExceeded, Limiter, Resource, ResponseKind},
    telemetry::requests::{ProtocolStats, RequestOutcome},
    trace::Span,
};
use tokio::net::TcpListener;

use crate::{
    checks::Checks,
    config::Settings,
    error::{ApiError, Result, api_error, ensure},
    filter,
    records::Records,
    store::Store,
};
use request::ApiRequest;
use response::Response;
use routes::Route;

static REQUESTS: ProtocolStats = ProtocolStats::new("consul");

const HEAD_BYTES_MAX: usize = 128 << 10;
const BODY_BYTES_MAX: usize = 2 << 20;
/// Indenting a response of this size takes a millisecond or more.
const LONG_PRETTY_BYTES: usize = 64 << 10;

/// Maximum time to receive a request's headers, and then its body.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a client may leave a response unread.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves the API on `listener` until the server drains.
pub(crate) fn listen(
    server: &Server,
    listener: TcpListener,
    limiter: &Arc<Limiter>,
    settings: Arc<Settings>,
    store: Arc<Store>,
    checks: Arc<Checks>,
) {
    // With this, writes need no timer of their own. Without Linux, only the client's limits bound stalled connections.
    let _ = meridian_runtime::os::set_send_timeout(&listener, SEND_TIMEOUT);
    let loading = reload::run(settings.clone(), store.clone(), checks.clone());
    let loading = server.draining().run_until_cancelled_owned(loading);
    server
        .tasks()
        .spawn("service-files", async { _ = loading.await });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(RECEIVE_TIMEOUT)
        // Some clients compare header names case-sensitively.
        .title_case_headers(true)
        .max_buf_size(HEAD_BYTES_MAX)
        // Queue response buffers without copying, so that they count towards the limits until sent.
        .writev(true)
        .half_close(false);
    server.listen(listener, settings.tls.clone(), limiter, move |connection| {
        let settings = Arc::clone(&settings);
        let store = Arc::clone(&store);
        let checks = Arc::clone(&checks);
        let peer = connection.peer.ip();
        let service = service_fn(move |request| {
            let settings = Arc::clone(&settings);
            let store = Arc::clone(&store);
            let checks = Arc::clone(&checks);
            limits::serve(&connection.account, request, rejection, move |request| {
                respond(settings, store, checks, peer, request)
            })
        });
        let serving = http.serve_connection(TokioIo::new(connection.stream), service);
        accept::serve_http(serving, connection.draining)
    });
}

fn rejection(_: &http::Request<Incoming>, exceeded: LimitExceeded) -> http::Response<Full<Bytes>> {
    Response::from(ApiError::from(exceeded))
        .with_header("connection", "close")
        .into_http()
}

async fn respond(
    settings: Arc<Settings>,
    store: Arc<Store>,
    checks: Arc<Checks>,
    peer: IpAddr,
    request: http::Request<Incoming>,
) -> http::Response<Full<Bytes>> {
    let (parts, body) = request.into_parts();
    let cors = match settings.browsers.check(&parts) {
        Verdict::Allow(cors) => cors,
        Verdict::Respond(response) => return response.map(Full::new),
    };
    let gzip = parts.method != Method::HEAD && response::accepts_gzip(&parts.headers);
    let is_translated = store.catalog.translates_addresses();
    let allows = match store
        .catalog
        .read(|index| Records::of(index).acls.settings(&settings.acl))
    {
        Some(acl) => acl.allows_by_default,
        None => settings.acl.tokens.is_empty(),
    };
    let acl_policy = if allows { "allow" } else { "deny" };
    let result = async {
        let limit = match parts.uri.path() {
            path if path.starts_with("/v1/kv/") || path == "/v1/txn" => {
                BODY_BYTES_MAX.max(settings.table.kv_max_value_size as usize)
            }
            _ => BODY_BYTES_MAX,
        };
        let body = tokio::time::timeout(RECEIVE_TIMEOUT, read_body(body, limit)).await;
        let body =
            body.map_err(|_| api_error!(BAD_REQUEST, "timed out reading the request body"))??;
        Ok::<_, ApiError>(
            handle(ApiRequest::new(settings, store, checks, parts, body, peer)?).await,
        )
    };
    let mut response = result.await.unwrap_or_else(Response::from);
    if is_translated {
        response = response.with_header("x-consul-translate-addresses", "true");
    }
    if gzip {
        response = response.compressed().await;
    }
    let response = response.with_header("vary", "Accept-Encoding");
    cors.apply(
        response
            .with_header("x-consul-default-acl-policy", acl_policy)
            .into_http(),
    )
}

async fn read_body(mut body: Incoming, limit: usize) -> Result<Vec<u8>> {
    // Copied, because each small chunk would keep a whole read buffer alive.
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| api_error!(BAD_REQUEST, "the request body is incomplete"))?;
        let chunk = frame.into_data().unwrap_or_default();
        let fits = bytes.len() + chunk.len() <= limit;
        ensure!(
            fits,
            PAYLOAD_TOO_LARGE,
            "Request body too large, max size: {limit} bytes."
        );
        limits::add_request_bytes(chunk.len())?;
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Routes a request, and records its metrics and its span.
async fn handle(mut request: ApiRequest) -> Response {
    let _ = request.store.has_clients.set(());
    let blocks = request.non_empty("hash").is_some()
        || request.non_empty("index").is_some_and(|index| index != "0");
    let route = Route::find(&request.path).map(|(route, name)| {
        request.name = name.to_owned();
        route
    });
    let handler = route.and_then(|route| route.handler(&request.method));
    let name = handler.map_or("unknown", |handler| handler.name);
    let mut timer = REQUESTS.start(name, (!blocks).then(Instant::now));
    let mut span = Span::of_request(name, &request.headers);
    let mut audited = audit::AuditedRequest {
        request: &request,
        action: name,
        status: None,
    };
    let execution = AUTHOR.scope(audited.writer(), execute(&request, route, blocks));
    let result = span.scope(pin!(execution)).await;
    let response = result.unwrap_or_else(Response::from);
    let status = *audited.status.insert(response.0.status());
    let outcome = match status.as_u16() {
        ..400 => RequestOutcome::Ok,
        // These endpoints report a service's health as 429 or 503.
        429 | 503 if name.starts_with("GET agent/health/") => RequestOutcome::Ok,
        429 | 500.. => RequestOutcome::ServerError,
        _ => RequestOutcome::ClientError,
    };
    timer.finish(status.as_str(), outcome);
    if outcome == RequestOutcome::ServerError {
        span.fail(status);
    }
    response
}

/// Counts a request against its client's limits and runs its handler.
async fn execute(request: &ApiRequest, route: Option<&Route>, blocks: bool) -> Result<Response> {
    let _watch = if blocks {
        limits::charge_current(Resource::Watches)?
    } else {
        None
    };
    if !request.path.starts_with("/v1/kv/") {
        limits::add_json_tree(&request.body)?;
    }
    if let Some(expression) = request.non_empty("filter") {
        limits::add_request_bytes(filter::memory_estimate(expression))?;
    }
    let response = match route {
        Some(route) => route
            .call(request, blocks)
            .await
            .unwrap_or_else(Response::from),
        None => redirect_or_not_found(request),
    };
    // Limit only reads: a 429 after a write would imply that the write was not executed.
    if request.method.is_safe() {
        limits::reserve_response(response.0.body().len(), ResponseKind::Complete)?;
    }
    Ok(if request.has("pretty") {
        if response.0.body().len() >= LONG_PRETTY_BYTES {
            limits::expect_long_work().await;
        }
        response.pretty()
    } else {
        response
    })
}

/// Redirects a path that lacks only its trailing slash, as Consul does. Serving it instead would make
/// `DELETE /v1/kv$PREFIX?recurse` delete all keys when the variable is empty.
fn redirect_or_not_found(request: &ApiRequest) -> Response {
    let mut location = format!("{}/", request.path);
    if Route::find(&location).is_none() {
        let text = "meridian: this gateway does not implement this endpoint of Consul's API. See \"Differences from Consul\" in docs/reference/consul.md\n";
        return Response::text(StatusCode::NOT_FOUND, text);
    }
    location.extend(request.uri.query().map(|query| format!("?{query}")));
    Response::default()
        .with_status(StatusCode::MOVED_PERMANENTLY)
        .with_header("location", location)
}

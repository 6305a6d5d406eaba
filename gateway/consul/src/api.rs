//! Consul's HTTP API: connections, limits, authorization and the routing table.

mod agent;
mod blocking;
mod catalog;
mod cluster;
mod event;
mod kv;
mod query;
mod register;
mod request;
mod response;
mod session;
mod txn;

use std::{
    net::IpAddr,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_engine::Level;
use meridian_home::durability;
use meridian_runtime::{
    accept::{self, Server},
    browser::Verdict,
    limits::{self, LimitExceeded, Limiter, Resource, ResponseKind},
    telemetry::requests::{self, RequestOutcome},
    trace::Span,
};
use tokio::net::TcpListener;

use crate::{
    checks::Checks,
    config::Settings,
    error::{ApiError, Result, api_error, ensure},
    filter,
    model::Status,
    store::{DURABILITY, Store},
};
use catalog::{Endpoints, ServicesFormat};
use request::Request;
use response::Response;

const HEAD_BYTES_MAX: usize = 128 << 10;
const BODY_BYTES_MAX: usize = 2 << 20;
/// Indenting a response of this size takes a millisecond or more.
const LONG_PRETTY_BYTES: usize = 64 << 10;

/// Maximum time to receive a request's headers, and then its body.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a client may leave a response unread.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

struct Route {
    /// A path under `/v1/`. A `*` matches anything, including slashes, and becomes [`Request::name`].
    pattern: &'static str,
    /// The HTTP method, the name in metrics and traces, and the handler.
    handlers: &'static [(&'static str, &'static str, Handler)],
}

type Handler = fn(&Request) -> BoxFuture<'_, Result<Response>>;

macro_rules! routes {
    ($($pattern:literal => $($method:ident $($handler:ident)::+ $(($argument:expr))?),+;)*) => {
        &[$(Route {
            pattern: $pattern,
            handlers: &[$(
                (
                    stringify!($method),
                    concat!(stringify!($method), " ", $pattern),
                    |request| Box::pin($($handler)::+(request $(, $argument)?)),
                )
            ),+],
        }),*]
    };
}

/// The first matching route wins.
const ROUTES: &[Route] = routes! {
    "kv/*" => GET kv::get, PUT kv::put, DELETE kv::delete;
    "txn" => PUT txn::execute;

    "query" => GET query::list, POST query::create;
    "query/*/execute" => GET query::execute;
    "query/*/explain" => GET query::explain;
    "query/*" => GET query::get, PUT query::update, DELETE query::delete;

    "health/service/*" => GET catalog::service_health(Endpoints::All);
    "health/connect/*" => GET catalog::service_health(Endpoints::Connect);
    "health/checks/*" => GET catalog::service_checks;
    "health/node/*" => GET catalog::node_checks;
    "health/state/*" => GET catalog::checks_in_state;
    "health/ingress/*" => GET catalog::empty;

    "catalog/register" => PUT catalog::register;
    "catalog/deregister" => PUT catalog::deregister;
    "catalog/datacenters" => GET catalog::datacenters;
    "catalog/nodes" => GET catalog::nodes;
    "catalog/services" => GET catalog::services;
    "catalog/service/*" => GET catalog::service(Endpoints::All);
    "catalog/connect/*" => GET catalog::service(Endpoints::Connect);
    "catalog/node/*" => GET catalog::node(ServicesFormat::Map);
    "catalog/node-services/*" => GET catalog::node(ServicesFormat::List);

    "agent/check/pass/*" => PUT register::set_status(Status::Passing);
    "agent/check/warn/*" => PUT register::set_status(Status::Warning);
    "agent/check/fail/*" => PUT register::set_status(Status::Critical);
    "agent/check/update/*" => PUT register::update_check;
    "agent/check/register" => PUT register::check;
    "agent/check/deregister/*" => PUT register::deregister_check;
    "agent/service/register" => PUT register::service;
    "agent/service/deregister/*" => PUT register::deregister_service;
    "agent/service/maintenance/*" => PUT register::service_maintenance;
    "agent/maintenance" => PUT register::node_maintenance;
    "agent/service/*" => GET agent::service;
    "agent/services" => GET agent::services;
    "agent/checks" => GET agent::checks;
    "agent/health/service/id/*" => GET agent::health_by_id;
    "agent/health/service/name/*" => GET agent::health_by_name;
    "agent/host" => GET agent::host;
    "agent/metrics" => GET agent::metrics;
    "agent/version" => GET agent::version;
    "agent/self" => GET cluster::agent_self;
    "agent/members" => GET cluster::members;
    "agent/leave" => PUT agent::leave;
    "agent/join/*" => PUT agent::ignore;
    "agent/force-leave/*" => PUT agent::force_leave;
    "agent/reload" => PUT agent::ignore;
    "agent/token/*" => PUT agent::ignore;

    "session/create" => PUT session::create;
    "session/destroy/*" => PUT session::destroy;
    "session/renew/*" => PUT session::renew;
    "session/info/*" => GET session::info;
    "session/node/*" => GET session::list_for_node;
    "session/list" => GET session::list(None);

    "event/fire/*" => PUT event::fire;
    "event/list" => GET event::list;

    "coordinate/update" => PUT cluster::update_coordinate;
    "coordinate/datacenters" => GET cluster::region_coordinates;
    "coordinate/nodes" => GET cluster::coordinates(None);
    "coordinate/node/*" => GET cluster::node_coordinate;
    "status/leader" => GET cluster::leader;
    "status/peers" => GET cluster::peers;
    "operator/raft/configuration" => GET cluster::raft_configuration;
    "acl/*" => GET acl, PUT acl, POST acl, DELETE acl;
};

/// The route of `/`. Its pattern is used only as a metric label.
const ROOT: &[Route] = routes! { "/" => GET welcome; };

impl Route {
    /// Returns the route of a path, and the part that its `*` matches.
    fn find(path: &str) -> Option<(&'static Self, &str)> {
        let Some(path) = path.strip_prefix("/v1/") else {
            return (path == "/").then_some((&ROOT[0], ""));
        };
        ROUTES
            .iter()
            // Rules out most routes without searching their patterns.
            .filter(|route| route.pattern.as_bytes().first() == path.as_bytes().first())
            .find_map(|route| match route.pattern.split_once('*') {
                None => (path == route.pattern).then_some((route, "")),
                Some((prefix, suffix)) => {
                    Some((route, path.strip_prefix(prefix)?.strip_suffix(suffix)?))
                }
            })
    }

    fn family(&self) -> &'static str {
        self.pattern.split('/').next().unwrap_or_default()
    }

    fn handler(&self, method: &Method) -> Option<(&'static str, &'static str, Handler)> {
        let method = if method == Method::HEAD {
            "GET"
        } else {
            method.as_str()
        };
        self.handlers
            .iter()
            .copied()
            .find(|(allowed, ..)| *allowed == method)
    }

    async fn call(&self, request: &Request) -> Result<Response> {
        let Some((method, _, handler)) = self.handler(&request.method) else {
            let response = match request.method {
                Method::OPTIONS => Response::default(),
                _ => api_error!(METHOD_NOT_ALLOWED, "method {} not allowed", request.method).into(),
            };
            let allowed: Vec<_> = self.handlers.iter().map(|(method, ..)| *method).collect();
            return Ok(response.with_header("allow", format!("OPTIONS,{}", allowed.join(","))));
        };
        authorize(request)?;
        if request.is_discovery() {
            request.store.wait_until_registered().await;
            if method == "GET" && request.non_empty("peer").is_some() {
                return catalog::empty(request).await;
            }
        } else if self.family() == "agent" && method == "PUT" {
            // Wait until the replica is readable: the handler looks up the client's node in the catalog.
            request.store.admit(Level::Serializable).await?;
        } else if matches!(
            self.family(),
            "kv" | "query" | "session" | "status" | "operator"
        ) {
            // An unknown datacenter is an error even for data that all regions share.
            let region = request.region()?;
            if method != "GET" && self.pattern != "session/destroy/*" {
                request.store.require_contact(&region)?;
            }
        }
        let Some(value) = request.headers.get(durability::DURABILITY) else {
            return handler(request).await;
        };
        let durability = durability::parse(value.as_bytes()).ok_or_else(|| {
            api_error!(
                BAD_REQUEST,
                "meridian: header Meridian-Durability must be home or standby"
            )
        })?;
        DURABILITY.scope(durability, handler(request)).await
    }
}

/// Serves the API on `listener` until the server drains.
pub(crate) fn listen(
    server: &Server,
    listener: TcpListener,
    limiter: &Arc<Limiter>,
    settings: Arc<Settings>,
    store: Arc<Store>,
    checks: Arc<Checks>,
) {
    // Accepted sockets inherit TCP_USER_TIMEOUT, so writes need no timer of their own.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&listener).set_tcp_user_timeout(Some(SEND_TIMEOUT));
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
        let (settings, store, checks) = (
            Arc::clone(&settings),
            Arc::clone(&store),
            Arc::clone(&checks),
        );
        let peer = connection.peer.ip();
        let service = service_fn(move |request| {
            let (settings, store, checks) = (
                Arc::clone(&settings),
                Arc::clone(&store),
                Arc::clone(&checks),
            );
            limits::serve(&connection.account, request, rejection, move |request| {
                respond(settings, store, checks, peer, request)
            })
        });
        let serving = http.serve_connection(TokioIo::new(connection.stream), service);
        async move { accept::serve_http(serving, &connection.draining).await }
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
    let acl_policy = if settings.tokens.is_empty() {
        "allow"
    } else {
        "deny"
    };
    let result = async {
        let body = tokio::time::timeout(RECEIVE_TIMEOUT, read_body(body)).await;
        let body =
            body.map_err(|_| api_error!(BAD_REQUEST, "timed out reading the request body"))??;
        Ok::<_, ApiError>(handle(Request::new(settings, store, checks, parts, body, peer)?).await)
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

async fn read_body(mut body: Incoming) -> Result<Vec<u8>> {
    // Copied, because each small chunk would keep a whole read buffer alive.
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| api_error!(BAD_REQUEST, "the request body is incomplete"))?;
        let chunk = frame.into_data().unwrap_or_default();
        let fits = bytes.len() + chunk.len() <= BODY_BYTES_MAX;
        ensure!(
            fits,
            PAYLOAD_TOO_LARGE,
            "Request body too large, max size: {BODY_BYTES_MAX} bytes."
        );
        limits::add_request_bytes(chunk.len())?;
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Routes a request, and records its metrics and its span.
async fn handle(mut request: Request) -> Response {
    let _ = request.store.has_clients.set(());
    let blocks = request.non_empty("hash").is_some()
        || request.non_empty("index").is_some_and(|index| index != "0");
    let route = Route::find(&request.path).map(|(route, name)| {
        request.name = name.to_owned();
        route
    });
    let handler = route.and_then(|route| route.handler(&request.method));
    let name = handler.map_or("unknown", |(_, name, _)| name);
    let mut timer = requests::CONSUL.start(name, (!blocks).then(Instant::now));
    let mut span = Span::of_request(name, &request.headers);
    let result = span.scope(pin!(execute(&request, route, blocks))).await;
    let response = result.unwrap_or_else(Response::from);
    let status = response.0.status();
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
async fn execute(request: &Request, route: Option<&Route>, blocks: bool) -> Result<Response> {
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
        Some(route) => route.call(request).await.unwrap_or_else(Response::from),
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
fn redirect_or_not_found(request: &Request) -> Response {
    let mut location = format!("{}/", request.path);
    if Route::find(&location).is_none() {
        return Response::not_found();
    }
    location.extend(request.uri.query().map(|query| format!("?{query}")));
    Response::default()
        .with_status(StatusCode::MOVED_PERMANENTLY)
        .with_header("location", location)
}

fn authorize(request: &Request) -> Result<()> {
    let tokens = &request.settings.tokens;
    if !tokens.is_empty() {
        let bearer = || request.header("authorization")?.strip_prefix("Bearer ");
        let sent = request
            .non_empty("token")
            .or(request.header("x-consul-token"))
            .or_else(bearer);
        let sent = sent.ok_or_else(|| api_error!(FORBIDDEN, "Permission denied"))?;
        let matches =
            |token: &String| verify_slices_are_equal(token.as_bytes(), sent.as_bytes()).is_ok();
        ensure!(tokens.iter().any(matches), FORBIDDEN, "ACL not found");
    }
    Ok(())
}

async fn acl(request: &Request) -> Result<Response> {
    ensure!(
        !request.settings.tokens.is_empty(),
        UNAUTHORIZED,
        "ACL support disabled"
    );
    Ok(Response::not_found())
}

async fn welcome(_: &Request) -> Result<Response> {
    Ok(Response::text(
        StatusCode::OK,
        "Meridian serves Consul's HTTP API under /v1/.\n",
    ))
}

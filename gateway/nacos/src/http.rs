//! The HTTP port: v1, the client paths of v2 and v3, and what operators need.

mod configs;
mod naming;
mod prometheus;
mod request;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, header};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_frontend::port::BoundPort;
use meridian_runtime::{
    accept::{self, Server},
    browser::{BrowserPolicy, Verdict},
    limits::{self, LimitExceeded, Limiter},
};
use serde_json::json;

use self::request::{RECEIVE_TIMEOUT, Request, Response, Version, json_response, own_path};
use crate::{
    call::{Call, Client, Gateway, access_token},
    error::{Kind, Result, ensure},
};

const HEAD_BYTES_MAX: usize = 128 << 10;

/// How long a client may leave a response unread.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Nacos' default. Clients log in again after this many seconds.
const TOKEN_TTL_SECONDS: u32 = 18_000;

const LOGIN: &str = "POST auth/login";
const STATUS: &str = "GET ns/operator/metrics";
const LONG_POLL: &str = "POST cs/configs/listener";
const PROMETHEUS: &str = "GET prometheus";

struct Route {
    /// The method and a path, for metrics and the audit log.
    name: &'static str,
    /// Its paths under `/nacos/`, with blanks. A final `*` stands for anything.
    paths: &'static str,
    handle: for<'a> fn(&'a Call<'a>, &'a Request) -> BoxFuture<'a, Result<Response>>,
}

impl Route {
    fn matches(&self, method: &str, path: &str) -> bool {
        let has_path = |known: &str| match known.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix),
            None => path == known,
        };
        self.name.split(' ').next() == Some(method) && self.paths.split(' ').any(has_path)
    }
}

macro_rules! routes {
    ($($name:expr, $paths:expr => $handle:path;)+) => {
        &[$(Route { name: $name, paths: $paths, handle: |call, request| Box::pin($handle(call, request)) }),+]
    };
}

const CONFIG: &str = "v1/cs/configs v2/cs/config v3/admin/cs/config";
const INSTANCE: &str = "v1/ns/instance v2/ns/instance v3/client/ns/instance v3/admin/ns/instance";
const SERVICE: &str = "v1/ns/service v2/ns/service v3/admin/ns/service";
const NAMESPACES: &str = "v1/console/namespaces";

static ROUTES: &[Route] = routes! {
    "GET cs/configs", "v1/cs/configs v2/cs/config v3/client/cs/config" => configs::get;
    "POST cs/configs", CONFIG => configs::publish;
    "DELETE cs/configs", CONFIG => configs::remove;
    "DELETE cs/config/beta", "v3/admin/cs/config/beta" => configs::end_beta;
    LONG_POLL, "v1/cs/configs/listener" => configs::poll;
    "GET ns/instance/list", "v1/ns/instance/list v2/ns/instance/list v3/client/ns/instance/list" => naming::list;
    "PUT ns/instance/beat", "v1/ns/instance/beat v2/ns/instance/beat" => naming::heartbeat;
    "POST ns/instance", INSTANCE => naming::register;
    "DELETE ns/instance", INSTANCE => naming::deregister;
    "PUT ns/instance", INSTANCE => naming::update;
    "PATCH ns/instance", INSTANCE => naming::update;
    "GET ns/instance", INSTANCE => naming::instance;
    "GET ns/service/list", "v1/ns/service/list v2/ns/service/list" => naming::service_names;
    "GET ns/service", "v1/ns/service" => naming::service;
    "POST ns/service", SERVICE => naming::create_service;
    "PUT ns/service", SERVICE => naming::update_service;
    "DELETE ns/service", SERVICE => naming::delete_service;
    "GET ns/catalog/services", "v1/ns/catalog/services" => naming::all_services;
    "GET ns/catalog/instances", "v1/ns/catalog/instances" => naming::all_instances;
    "GET console/namespaces", NAMESPACES => configs::namespaces;
    "POST console/namespaces", NAMESPACES => configs::create_namespace;
    "PUT console/namespaces", NAMESPACES => configs::update_namespace;
    "DELETE console/namespaces", NAMESPACES => configs::delete_namespace;
    PROMETHEUS, "prometheus prometheus/*" => prometheus::targets;
    LOGIN, "v1/auth/login v1/auth/users/login v3/auth/user/login" => log_in;
    STATUS, "v1/ns/operator/metrics v1/console/health/readiness v1/console/health/liveness actuator/health" => status;
};

/// The parameters that change what Nacos does, and that a gateway cannot apply: the route, the parameters, and what to use
/// instead. A request with one of them is refused, because its caller would take the response for something else.
const UNSUPPORTED: &[(&str, &[&str], &str)] = &[
    (
        "GET cs/configs",
        &["export", "exportV2", "ids"],
        "search=blur, or the console",
    ),
    (
        "POST cs/configs",
        &["import", "clone"],
        "one request for each config, or the console",
    ),
    (
        "POST cs/configs",
        &["grayName", "grayRuleExp"],
        "betaIps or tag",
    ),
    ("DELETE cs/configs", &["delType", "ids"], "dataId and group"),
    ("DELETE cs/configs", &["grayName"], "beta=true or tag"),
    (
        "GET ns/catalog/services",
        &["withInstances", "instance"],
        "ns/catalog/instances",
    ),
    (
        "GET console/namespaces",
        &["show", "checkNamespaceIdExist"],
        "the list of all namespaces",
    ),
];

pub(crate) fn listen(
    server: &Server,
    port: BoundPort,
    limiter: &Arc<Limiter>,
    gateway: Arc<Gateway>,
) {
    // Without Linux, only the client's limits bound stalled connections.
    let _ = meridian_runtime::os::set_send_timeout(&port.listener, SEND_TIMEOUT);
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(RECEIVE_TIMEOUT)
        .title_case_headers(true)
        .max_buf_size(HEAD_BYTES_MAX)
        // Responses then count towards the limits until they are sent.
        .writev(true)
        .half_close(false);
    let browsers = Arc::new(port.browsers);
    server.listen(port.listener, port.tls, limiter, move |connection| {
        let client = Client::new(gateway.clone(), connection.account.clone());
        let browsers = browsers.clone();
        let service = service_fn(move |request| {
            let client = client.clone();
            let browsers = browsers.clone();
            Box::pin(limits::serve(
                &connection.account,
                request,
                reject,
                |request| async move { respond(&client, &browsers, request).await.map(Full::new) },
            ))
        });
        let serving = http.serve_connection(TokioIo::new(connection.stream), service);
        accept::serve_http(serving, connection.draining)
    });
}

fn reject(_: &http::Request<Incoming>, exceeded: LimitExceeded) -> http::Response<Full<Bytes>> {
    let mut response = Version::V1.failure(exceeded.into());
    response
        .headers_mut()
        .insert(header::CONNECTION, HeaderValue::from_static("close"));
    response.map(Full::new)
}

async fn respond(
    client: &Arc<Client>,
    browsers: &BrowserPolicy,
    request: http::Request<Incoming>,
) -> Response {
    let (head, body) = request.into_parts();
    let cors = match browsers.check(&head) {
        Verdict::Allow(cors) => cors,
        Verdict::Respond(response) => return response,
    };
    let path = own_path(&head.uri);
    let version = Version::of(path);
    let method = head.method.as_str();
    let route = ROUTES.iter().find(|route| route.matches(method, path));
    let route = route.ok_or_else(|| {
        Kind::UnknownType.because(format!(
            "this gateway does not support {method} {}. See docs/nacos.md",
            head.uri.path()
        ))
    });
    let result = match Request::read(head, body, version).await {
        Ok(request) => execute(client, route, &request).await,
        Err(error) => Err(error),
    };
    cors.apply(result.unwrap_or_else(|error| version.failure(error)))
}

async fn execute(
    client: &Arc<Client>,
    route: Result<&Route>,
    request: &Request,
) -> Result<Response> {
    let name = route.as_ref().map_or("unknown", |route| route.name);
    // Some clients never log in, and send their password with each request.
    let token = match request.token() {
        "" if name == PROMETHEUS => &access_token(&request.basic_or_own_password()),
        token if name == LOGIN || token.is_empty() => {
            &access_token(request.header_or_text("password"))
        }
        token => token,
    };
    let call = Call::new(client, name, token, (name != LONG_POLL).then(Instant::now));
    let running = async {
        let route = route?;
        if name != STATUS {
            call.authenticate().await?;
        }
        refuse_unsupported(route, request)?;
        (route.handle)(&call, request).await
    };
    let result = running.await;
    call.finish(&result);
    result
}

fn refuse_unsupported(route: &Route, request: &Request) -> Result<()> {
    for (_, parameters, instead) in UNSUPPORTED.iter().filter(|(name, ..)| *name == route.name) {
        for parameter in *parameters {
            ensure!(
                matches!(request.text(parameter), "" | "false"),
                Invalid,
                "{parameter} is not supported; use {instead}"
            );
        }
    }
    Ok(())
}

/// The password alone identifies the user.
async fn log_in(call: &Call<'_>, request: &Request) -> Result<Response> {
    if call.token.is_empty() && call.grant()?.0.is_some() {
        return Err(Kind::Denied.because("password is missing"));
    }
    Ok(json_response(
        &json!({"accessToken": call.token, "tokenTtl": TOKEN_TTL_SECONDS, "globalAdmin": false, "username": request.header_or_text("username")}),
    ))
}

async fn status(call: &Call<'_>, _: &Request) -> Result<Response> {
    call.client.view().await?;
    Ok(json_response(&json!({"status": "UP"})))
}

//! The HTTP side of the port: etcd's JSON gateway, `/version`, `/metrics` and the health endpoints.
//!
//! Owns routes, statuses and headers; everything a call means is the gRPC side's, through the same
//! handlers. Shapes were taken from running etcds, 3.4.23 and 3.6.16: where they differ, the
//! home's version decides.

mod body;
mod dialect;
mod gateway;
mod probe;

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Method as HttpMethod, Response, StatusCode, header, request::Parts};
use http_body::Body;
use meridian_etcd_api::Method;
use meridian_runtime::browser::Verdict;

use crate::{body::ResponseBody, call::Connection};
use dialect::Dialect;

const PLAIN: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const PROMETHEUS: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Answers one request.
pub(crate) async fn handle<B>(
    connection: Arc<Connection>,
    parts: Parts,
    body: B,
) -> Response<ResponseBody>
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
{
    match connection.frontend.browsers.check(&parts) {
        Verdict::Allow(cors) => cors.apply(route(connection, parts, body).await),
        Verdict::Respond(response) => response.map(ResponseBody::Full),
    }
}

async fn route<B>(connection: Arc<Connection>, parts: Parts, body: B) -> Response<ResponseBody>
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
{
    if parts.method == HttpMethod::OPTIONS {
        return Response::new(ResponseBody::Empty);
    }
    let version = connection.engine().home().describe().version;
    let dialect = Dialect::for_version(version.as_deref());
    let path = parts.uri.path();
    if let Some(probe) = probe::Probe::of(path, dialect) {
        // A probe can wait, and an unread body would be buffered meanwhile.
        drop(body);
        let query = parts.uri.query().unwrap_or_default();
        return match parts.method {
            HttpMethod::GET => probe::answer(&connection, probe, query, dialect).await,
            _ => get_only(),
        };
    }
    if path == "/metrics"
        && let Some(metrics) = &connection.frontend.api.metrics
    {
        return respond(StatusCode::OK, PROMETHEUS, metrics.render().into());
    }
    if path == "/v3" {
        return dialect.redirect();
    }
    let Some(rest) = path
        .strip_prefix("/v3/")
        .or_else(|| path.strip_prefix("/v3beta/"))
    else {
        return plain(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    match Method::from_http_route(&format!("/v3/{rest}")) {
        None => dialect.not_found(),
        Some(method) if !dialect.has_route(method) => dialect.not_found(),
        Some(_) if parts.method != HttpMethod::POST => dialect.wrong_method(),
        Some(method) => gateway::answer(connection, method, parts.headers, body, dialect).await,
    }
}

/// What Go's `http.Error` writes.
fn plain(status: StatusCode, text: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = respond(status, PLAIN, text.into());
    response.headers_mut().insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

fn respond(status: StatusCode, content_type: HeaderValue, body: Bytes) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Full(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

fn get_only() -> Response<ResponseBody> {
    let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response
        .headers_mut()
        .insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}

#[cfg(test)]
mod tests;

//! Consul's HTTP API on its port.
//!
//! Owns connections, the form of a request and of an answer, and which handler takes which path.
//! Invariants: every answer has Consul's headers; a request's body and a client's wait are bounded;
//! a client that leaves ends its wait. What an endpoint means, [`crate::api`] knows.

mod answer;
mod ask;
mod gzip;
mod read;
mod route;

use std::{sync::Arc, time::Duration};

use http_body_util::{BodyExt, Full};
use hyper::{Method, Request as HttpRequest, Response as HttpResponse, body::Incoming, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_runtime::{
    accept::{self, Server},
    browser::Verdict,
    limits::{self, LimitExceeded, Limiter, Resource, ResponseKind},
};
use tokio::net::TcpListener;

use crate::door::Store;

pub(crate) use answer::{Response, ApiError};
pub(crate) use ask::Request;
pub(crate) use read::{Effective, Mode, Shown, admitted, headed, read};

/// Bytes of a request line and its headers.
const HEAD_BYTES_MAX: usize = 128 << 10;

/// Bytes of a request's body, above which nothing of Consul's API goes: a value of 512 KiB in a
/// transaction is base64, and there is room for JSON around it.
const BODY_BYTES_MAX: usize = 2 << 20;

/// How long an HTTP client may take for a request's headers, and for its body.
const HEADER_DEADLINE: Duration = Duration::from_secs(30);
const BODY_DEADLINE: Duration = Duration::from_secs(30);

/// How long a client may leave an answer unread before its connection is ended.
const UNREAD_DEADLINE: Duration = Duration::from_secs(60);

/// Opens the port.
pub(crate) fn serve(
    listener: TcpListener,
    limiter: &Arc<Limiter>,
    store: &Arc<Store>,
    server: &Server,
) {
    // Accepted sockets inherit this.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&listener).set_tcp_user_timeout(Some(UNREAD_DEADLINE));
    let (tls, store) = (store.config.tls.clone(), Arc::clone(store));
    server.listen(listener, tls, limiter, move |accepted| connect(accepted, Arc::clone(&store)));
}

async fn connect(accepted: accept::Connection, store: Arc<Store>) {
    let accept::Connection { stream, peer, account, draining, .. } = accepted;
    let service = service_fn(move |request| {
        let store = Arc::clone(&store);
        limits::serve(&account, request, rejection, move |request| {
            answer(store, peer.ip(), request)
        })
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_DEADLINE)
        // Some clients look for headers by the letter.
        .title_case_headers(true)
        .max_buf_size(HEAD_BYTES_MAX)
        // Queue response buffers with their charges instead of copying them.
        .writev(true)
        .half_close(false);
    accept::serve_http(http.serve_connection(TokioIo::new(stream), service), &draining).await;
}

async fn answer(
    store: Arc<Store>,
    peer: std::net::IpAddr,
    request: HttpRequest<Incoming>,
) -> HttpResponse<Full<bytes::Bytes>> {
    let (parts, body) = request.into_parts();
    let cors = match store.config.browsers.check(&parts) {
        Verdict::Allow(cors) => cors,
        Verdict::Respond(response) => return response.map(Full::new),
    };
    let small = parts.method != Method::HEAD && gzip::is_accepted(&parts.headers);
    let ask = match taken(body).await {
        Ok(body) => Request::new(&parts, body, peer),
        Err(error) => Err(error),
    };
    let (answer, pretty) = match ask {
        Err(error) => (error.answer(), false),
        Ok(ask) => {
            store.note_client();
            let pretty = ask.has("pretty");
            let answer = answer_within_limits(&store, ask).await;
            (
                answer.unwrap_or_else(|exceeded| ApiError::from(exceeded).answer()),
                pretty,
            )
        }
    };
    let response = cors.apply(answer.response(&store, pretty));
    match small {
        true => gzip::packed(response).await,
        false => response,
    }
}

async fn answer_within_limits(store: &Arc<Store>, ask: Request) -> Result<Response, LimitExceeded> {
    let blocking =
        ask.non_empty("hash").is_some() || ask.non_empty("index").is_some_and(|index| index != "0");
    let _watch = match blocking {
        true => limits::charge_current(Resource::Watches)?,
        false => None,
    };
    if !ask.path.starts_with("/v1/kv/") {
        limits::add_json_tree(&ask.body)?;
    }
    if let Some(expression) = ask.non_empty("filter") {
        limits::add_request_bytes(crate::filter::memory_estimate(expression))?;
    }
    // 429 would make the client of a write believe that nothing happened.
    let read_only = ask.method.is_safe();
    let answer = route::answer(store, ask).await;
    if read_only {
        limits::reserve_response(answer.body.len(), ResponseKind::Complete)?;
    }
    Ok(answer)
}

impl From<LimitExceeded> for ApiError {
    fn from(exceeded: LimitExceeded) -> Self {
        let text =
            format!("Too many requests: {exceeded}. Retry later or raise it in [gateway.limits].");
        Self::new(hyper::StatusCode::TOO_MANY_REQUESTS, text)
    }
}

/// The response to a request that is not started.
fn rejection(_: &HttpRequest<Incoming>, exceeded: LimitExceeded) -> HttpResponse<Full<bytes::Bytes>> {
    let ApiError { status, text } = exceeded.into();
    let mut response = HttpResponse::new(Full::from(text));
    *response.status_mut() = status;
    let close = hyper::header::HeaderValue::from_static("close");
    response
        .headers_mut()
        .insert(hyper::header::CONNECTION, close);
    response
}

async fn taken(mut body: Incoming) -> Result<bytes::Bytes, ApiError> {
    let read = async {
        // Copied, because each small chunk would keep a whole read buffer alive.
        let mut whole = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|_| ApiError::bad_request("the request's body ended early"))?;
            let chunk = frame.into_data().unwrap_or_default();
            if whole.len() + chunk.len() > BODY_BYTES_MAX {
                return Err(ApiError::too_large(BODY_BYTES_MAX));
            }
            limits::add_request_bytes(chunk.len())?;
            whole.extend_from_slice(&chunk);
        }
        Ok(whole.into())
    };
    let late = |_| ApiError::bad_request("the request's body did not arrive in time");
    tokio::time::timeout(BODY_DEADLINE, read)
        .await
        .map_err(late)?
}

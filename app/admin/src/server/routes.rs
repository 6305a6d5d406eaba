//! The routes of the admin port. A request reaches them only after it has been authorized.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    body::{Body, HttpBody},
    extract::State,
    response::{IntoResponse, Response},
    routing::{MethodRouter, get, post},
};
use bytes::Bytes;
use futures_util::{future::BoxFuture, stream};
use http::{Method, StatusCode, Uri, header::CONTENT_TYPE};
use meridian_history::protocol;
use meridian_runtime::Stall;
use meridian_standby::status::{MirrorStatus, State as MirrorState};
use serde::Serialize;
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc},
};

use super::{access::Requester, connections::Streaming, help, page, turns::Turns};
use crate::NodeStatus;

/// Longer than the time that a node waits for the others, so that it can report slow ones as missing.
const COLLECT_TIMEOUT: Duration = Duration::from_millis(4500);

pub(super) const ROUTES: &str = "routes: / /healthz /readyz /serving /available /metrics /overview.json /status.json /status-all.json /mirror.json /move.json\n";

/// An escaped byte takes five in JSON.
const KEY_REQUEST_BYTES_MAX: usize = 8 * protocol::SHOWN_BYTES_MAX;

/// A request up to this size is received without a turn. Only the write of a large value exceeds it.
const SMALL_REQUEST_BYTES_MAX: u64 = 64 << 10;

const JSON: &str = "application/json";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// What a node provides to its admin port. The functions run on the admin thread and must not block.
pub struct Routes {
    /// Returns the threads that are blocked, so that the node should be restarted. All probes then fail.
    pub stall: Box<dyn Fn() -> Option<Stall> + Send + Sync>,
    /// Returns why the next machine must not be stopped yet.
    pub not_ready: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Returns why the node should get no traffic.
    pub not_serving: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Returns why a probe that has to decide both should fail.
    pub not_available: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Returns Prometheus text.
    pub metrics: Box<dyn Fn() -> String + Send + Sync>,
    /// Returns more of it, from the node's etcd members. The future must limit its own cost.
    pub etcd_metrics: Box<dyn Fn() -> BoxFuture<'static, String> + Send + Sync>,
    /// Returns the node's status.
    pub status: Box<dyn Fn() -> NodeStatus + Send + Sync>,
    /// Collects the status of all nodes. The future must limit its own cost.
    pub collect: Box<dyn Fn() -> BoxFuture<'static, Option<Documents>> + Send + Sync>,
    /// The operator actions, by path. Each runs once at a time.
    pub actions: Vec<(&'static str, Action)>,
    /// Browsing, history and undo.
    pub keys: KeysAction,
    /// The protocols that the node serves, besides etcd's.
    pub key_names: Vec<(&'static str, meridian_history::protocol::Presentation)>,
    /// The runtime in which actions spawn their tasks.
    pub runtime: Handle,
}

/// The result of one collection, as JSON.
#[derive(Clone, Debug)]
pub struct Documents {
    /// The [`Observation`](crate::Observation).
    pub all: Bytes,
    /// The [`Overview`](crate::overview::Overview).
    pub overview: Bytes,
}

/// Starts an operator action from a query string. Returns its output, or why the query is invalid.
pub type Action = Arc<dyn Fn(&str, super::Operator) -> Result<Lines, String> + Send + Sync>;

/// Starts a request for keys. It ends when the returned channel closes.
pub type KeysAction = Arc<
    dyn Fn(protocol::HistoryRequest, Requester) -> mpsc::Receiver<protocol::Line> + Send + Sync,
>;

/// The output of an action, as newline-terminated lines. The channel closes when the client disconnects.
pub type Lines = mpsc::Receiver<String>;

/// `/session.json`: who the client is.
#[derive(Clone, Serialize)]
pub(super) struct Session {
    pub(super) operator: bool,
    pub(super) allows_developers: bool,
    pub(super) name: Option<String>,
    /// The path of the node's Unix socket, for a client on its machine.
    pub(super) socket: Option<String>,
}

type Node = State<Arc<Routes>>;

impl Routes {
    /// Returns the routers of the admin port and of the metrics port.
    pub(super) fn into_routers(mut self) -> (Router, Router) {
        let public = Router::new()
            .route(
                "/healthz",
                get(async |node: Node| node.probe(|| None, "ok")),
            )
            .route(
                "/readyz",
                get(async |node: Node| node.probe(&node.not_ready, "ready")),
            )
            .route(
                "/serving",
                get(async |node: Node| node.probe(&node.not_serving, "serving")),
            )
            .route(
                "/available",
                get(async |node: Node| node.probe(&node.not_available, "available")),
            )
            .route("/metrics", get(metrics));
        let mut router = page::router(&self.key_names)
            .merge(help::router())
            .merge(public.clone())
            .route("/names.json", get(async |node: Node| json(&node.key_names)))
            .route(
                "/session.json",
                get(async |session: Extension<Session>| json(&session.0)),
            )
            .route(
                "/status.json",
                get(async |node: Node| json(&(node.status)())),
            )
            .route(
                "/status-all.json",
                get(|node| collected(node, |documents| documents.all)),
            )
            .route(
                "/overview.json",
                get(|node| collected(node, |documents| documents.overview)),
            )
            .route("/mirror.json", get(mirror))
            .route("/move.json", get(site))
            .route(protocol::PATH, keys())
            .route(protocol::DEVELOPER_PATH, keys())
            .fallback(async |method| match method {
                Method::GET | Method::HEAD => (StatusCode::NOT_FOUND, ROUTES),
                _ => (
                    StatusCode::METHOD_NOT_ALLOWED,
                    "this node has no such action\n",
                ),
            });
        for (path, start) in self.actions.drain(..) {
            router = router.route(path, action(start));
        }
        let node = Arc::new(self);
        (router.with_state(node.clone()), public.with_state(node))
    }

    /// A stall comes first, because `failure` may need a lock that a blocked thread holds.
    fn probe(&self, failure: impl Fn() -> Option<String>, success: &str) -> Response {
        let stall = (self.stall)().map(|stall| stall.to_string());
        match stall.or_else(failure) {
            None => text(StatusCode::OK, success),
            Some(reason) => text(StatusCode::SERVICE_UNAVAILABLE, &reason),
        }
    }
}

async fn metrics(node: Node) -> Response {
    let of_etcd = (node.etcd_metrics)().await;
    ([(CONTENT_TYPE, PROMETHEUS)], (node.metrics)() + &of_etcd).into_response()
}

async fn collected(node: Node, select: fn(Documents) -> Bytes) -> Response {
    match tokio::time::timeout(COLLECT_TIMEOUT, (node.collect)()).await {
        Ok(Some(documents)) => ([(CONTENT_TYPE, JSON)], select(documents)).into_response(),
        Ok(None) | Err(_) => text(
            StatusCode::SERVICE_UNAVAILABLE,
            "status request timed out; retry, or use a node in another region",
        ),
    }
}

async fn mirror(node: Node) -> Response {
    let NodeStatus { mirror, site, .. } = (node.status)();
    let idle = site.map(|site| MirrorStatus {
        state: MirrorState::Waiting,
        reason: match site.election.elected {
            Some(_) => "this site is the home, so nothing is mirrored into its cluster".to_owned(),
            None => site.problem.unwrap_or_default(),
        },
        name: site.region,
        ..MirrorStatus::default()
    });
    match mirror.or(idle) {
        Some(mirror) => json(&mirror),
        None => text(
            StatusCode::NOT_FOUND,
            "this node has no mirror: use a node whose configuration has [mirror]",
        ),
    }
}

async fn site(node: Node) -> Response {
    match (node.status)().site {
        Some(site) => json(&site),
        None => text(
            StatusCode::NOT_FOUND,
            "this node is not part of a site: use a machine of a site",
        ),
    }
}

fn action(start: Action) -> MethodRouter<Arc<Routes>> {
    let permits = Arc::new(Semaphore::new(1));
    post(
        move |node: Node,
              Extension(streaming): Extension<Streaming>,
              Extension(operator): Extension<super::Operator>,
              uri: Uri| async move {
            let Ok(permit) = permits.try_acquire_owned() else {
                return text(
                    StatusCode::CONFLICT,
                    "this action is already in progress; retry when it has ended",
                );
            };
            let _entered = node.runtime.enter();
            match start(uri.query().unwrap_or_default(), operator) {
                Ok(lines) => stream_lines(lines, |line| line, (permit, streaming.start())),
                Err(problem) => text(StatusCode::BAD_REQUEST, &problem),
            }
        },
    )
}

/// Even reads are POST requests, so that they always need a credential, and keep passwords out of URLs.
fn keys() -> MethodRouter<Arc<Routes>> {
    let turns = Arc::new(Turns::new());
    // Receiving has its own turns, so that a stranger who sends slowly delays no request that is complete.
    let uploads = Arc::new(Turns::new());
    post(
        move |node: Node,
              Extension(streaming): Extension<Streaming>,
              Extension(requester): Extension<Option<Requester>>,
              body: Body| async move {
            let Some(requester) = requester else {
                return text(StatusCode::FORBIDDEN, "this needs a credential");
            };
            let length = body.size_hint().exact();
            let _upload = if length.is_some_and(|bytes| bytes <= SMALL_REQUEST_BYTES_MAX) {
                None
            } else if let Some(upload) = uploads.take(&requester).await {
                Some(upload)
            } else {
                return too_many_requests();
            };
            let Ok(body) = axum::body::to_bytes(body, KEY_REQUEST_BYTES_MAX).await else {
                return text(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    "the request is incomplete or too large",
                );
            };
            let Some(turn) = turns.take(&requester).await else {
                return too_many_requests();
            };
            let guard = match requester {
                Requester::Operator(_) => Some(streaming.start()),
                Requester::Developer { .. } => {
                    streaming.prolong();
                    None
                }
            };
            let lines = match serde_json::from_slice(&body) {
                Ok(request) => (node.keys)(request, requester),
                Err(error) => {
                    return text(
                        StatusCode::BAD_REQUEST,
                        &format!("invalid request: {error}"),
                    );
                }
            };
            let format = |line| serde_json::to_string(&line).expect("a line has no map") + "\n";
            stream_lines(lines, format, (turn, guard))
        },
    )
}

fn too_many_requests() -> Response {
    text(
        StatusCode::TOO_MANY_REQUESTS,
        "too many requests for keys are in progress; retry later",
    )
}

/// Sends `lines`, and holds `guards` until they end.
fn stream_lines<T: Send + 'static>(
    mut lines: mpsc::Receiver<T>,
    format: fn(T) -> String,
    guards: impl Send + 'static,
) -> Response {
    let lines = stream::poll_fn(move |context| {
        let _held = &guards;
        lines
            .poll_recv(context)
            .map(|line| line.map(format).map(Ok::<_, Infallible>))
    });
    (
        [(CONTENT_TYPE, "application/jsonl")],
        Body::from_stream(lines),
    )
        .into_response()
}

fn json(document: &impl Serialize) -> Response {
    let text = serde_json::to_string_pretty(document).expect("all map keys are strings or numbers");
    ([(CONTENT_TYPE, JSON)], text).into_response()
}

fn text(status: StatusCode, line: &str) -> Response {
    (status, format!("{line}\n")).into_response()
}

//! The admin port: liveness, readiness, metrics, status and operator actions over HTTP/1.1.
//!
//! It has its own thread and runtime, so that probes are answered under load and during shutdown.
//! A connection carries one request. Authorization happens before routing (`needs_operator`), so a
//! new action is protected without any code of its own. GET routes must not change state.

mod access;
mod connections;
pub mod local;
mod page;

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    pin::Pin,
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

pub use access::{Access, read_tokens};
use bytes::Bytes;
pub use connections::Lines;
use connections::{LineBody, Streaming};
use http::{Method, Request, Response, StatusCode, header, request::Parts};
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_runtime::{TaskGroup, browser::Verdict, tls};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, UnixListener},
    sync::Semaphore,
};

/// Maximum lifetime of a connection, unless it streams the output of an action.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

const HEAD_BYTES_MAX: usize = 16 << 10;

/// Longer than the time that a hub waits for each node, so that it can report slow nodes as missing.
const STATUS_ALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of concurrent `/status-all.json` requests. Each one contacts every node.
const STATUS_ALL_MAX: usize = 2;

const ROUTES: &str = "routes: / /healthz /readyz /metrics /overview.json /status.json /status-all.json /mirror.json /move.json\n";

/// The routes that anyone may read, besides the status page's files.
const PUBLIC_ROUTES: [&str; 4] = ["/healthz", "/readyz", "/metrics", "/session.json"];

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Whether this node should get traffic, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// `/readyz` returns 200.
    Ready(String),
    /// `/readyz` returns 503.
    NotReady(String),
}

/// Resolves to the status of all nodes as JSON, or to an error message.
pub type StatusFuture = Pin<Box<dyn Future<Output = Result<String, String>> + Send>>;

/// The route handlers. They run on the admin thread and must not block.
pub struct Routes {
    /// `/readyz`.
    pub ready: Box<dyn Fn() -> Readiness + Send + Sync>,
    /// `/metrics`: Prometheus text.
    pub metrics: Box<dyn Fn() -> String + Send + Sync>,
    /// `/status.json`: a JSON document.
    pub status: Box<dyn Fn() -> String + Send + Sync>,
    /// `/status-all.json`. The future is polled on the admin thread, so slow work belongs in a separate task.
    pub status_all: Box<dyn Fn() -> StatusFuture + Send + Sync>,
    /// The status page.
    pub page: PageRoutes,
    /// Present on a node with a mirror.
    pub mirror: Option<MirrorRoutes>,
    /// Present on the hub of a site.
    pub moving: Option<MoveRoutes>,
}

/// The routes of the status page.
pub struct PageRoutes {
    /// The paths and contents of its files. Anyone may read them.
    pub files: &'static [(&'static str, &'static str)],
    /// `/overview.json`. The future is polled on the admin thread, and must limit its own cost.
    pub overview: Box<dyn Fn() -> StatusFuture + Send + Sync>,
    /// `POST /drill`, on a node with a standby.
    pub drill: Option<Action>,
}

/// The routes for moving the home.
pub struct MoveRoutes {
    /// `/move.json`: a JSON document.
    pub status: Box<dyn Fn() -> String + Send + Sync>,
    /// `POST /move?QUERY`.
    pub action: Action,
}

/// Starts an operator action from a query string. Returns its output, or why the query is invalid.
pub type Action = Box<dyn Fn(&str) -> Result<Lines, String> + Send + Sync>;

/// The routes of a mirror.
pub struct MirrorRoutes {
    /// `/mirror.json`: a JSON document.
    pub status: Box<dyn Fn() -> String + Send + Sync>,
    /// `POST /mirror/verify?QUERY`.
    pub verify: Action,
}

struct State {
    routes: Routes,
    access: Access,
    local_token: Option<String>,
    token_file: Option<String>,
    drills: Arc<Semaphore>,
    status_all: Semaphore,
    verifications: Arc<Semaphore>,
    moves: Arc<Semaphore>,
}

type AdminResponse = Response<UnsyncBoxBody<Bytes, Infallible>>;

/// Where an admin server listens.
#[derive(Debug)]
pub enum Listener {
    /// A TCP port. The server adds a Unix socket for local operators.
    Tcp(TcpListener),
    /// A Unix socket only.
    Unix(local::Socket),
}

/// A running admin server.
#[derive(Debug)]
pub struct AdminServer {
    address: Option<SocketAddr>,
    socket: Option<local::Socket>,
    tasks: TaskGroup,
    thread: JoinHandle<()>,
}

/// Serves `routes` on `listener` in a new thread.
pub fn serve(listener: Listener, access: Access, routes: Routes) -> io::Result<AdminServer> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let entered = runtime.enter();
    let (tcp, socket) = match listener {
        Listener::Unix(socket) => (None, Some(socket)),
        Listener::Tcp(tcp) => {
            let socket = local::Socket::for_tcp(tcp.local_addr()?).inspect_err(|error| {
                tracing::warn!(%error, "cannot create the local admin socket: commands on this machine need \
                    a token or certificate. Create /run/meridian and make it writable for this user");
            });
            (Some(TcpListener::from_std(tcp.into_std()?)?), socket.ok())
        }
    };
    let address = tcp.as_ref().map(TcpListener::local_addr).transpose()?;
    let unix = socket
        .as_ref()
        .map(|socket| UnixListener::from_std(socket.listener.try_clone()?));
    let unix = unix.transpose()?;
    drop(entered);
    let state = Arc::new(State {
        routes,
        access,
        local_token: socket.as_ref().map(|socket| socket.token.clone()),
        token_file: socket
            .as_ref()
            .map(|socket| local::token_path(&socket.path).display().to_string()),
        drills: Arc::new(Semaphore::new(1)),
        status_all: Semaphore::new(STATUS_ALL_MAX),
        verifications: Arc::new(Semaphore::new(1)),
        moves: Arc::new(Semaphore::new(1)),
    });
    let tasks = TaskGroup::root("admin");
    let group = tasks.clone();
    let thread = std::thread::Builder::new()
        .name("admin".to_owned())
        .spawn(move || runtime.block_on(run(tcp, unix, state, group)))?;
    Ok(AdminServer {
        address,
        socket,
        tasks,
        thread,
    })
}

impl AdminServer {
    /// Returns the bound TCP address.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Returns the path of the Unix socket.
    pub fn socket(&self) -> Option<&Path> {
        self.socket.as_ref().map(|socket| socket.path.as_path())
    }

    /// Stops the server. Blocks for at most two seconds.
    pub fn stop(self) {
        self.tasks.token().cancel();
        if self.thread.join().is_err() {
            tracing::error!("the admin thread panicked");
        }
    }
}

async fn run(
    tcp: Option<TcpListener>,
    unix: Option<UnixListener>,
    state: Arc<State>,
    tasks: TaskGroup,
) {
    let tcp = async {
        let Some(listener) = tcp else { return };
        let accept = || async {
            let (stream, peer) = listener.accept().await?;
            // Fails only if the client has disconnected.
            let _ = stream.set_nodelay(true);
            Ok((stream, Some(peer.ip().to_canonical())))
        };
        connections::listen(accept, &tasks, |stream, peer, streaming| {
            serve_connection(stream, peer, Arc::clone(&state), streaming)
        })
        .await;
    };
    let unix = async {
        let Some(listener) = unix else { return };
        let accept = || async { Ok((listener.accept().await?.0, None)) };
        connections::listen(accept, &tasks, |stream, peer, streaming| {
            serve_connection(stream, peer, Arc::clone(&state), streaming)
        })
        .await;
    };
    tasks
        .token()
        .run_until_cancelled(async { tokio::join!(tcp, unix) })
        .await;
    tasks.stop(DRAIN_TIMEOUT).await;
}

/// The other end of a connection.
struct Caller {
    /// Whether it connected through loopback or the Unix socket.
    is_local: bool,
    common_name: Option<String>,
}

/// Answers one request. `peer` is `None` on the Unix socket.
async fn serve_connection<S>(
    stream: S,
    peer: Option<IpAddr>,
    state: Arc<State>,
    streaming: Streaming,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (state, streaming) = (&*state, &streaming);
    let tls = peer.and(state.access.tls.as_deref());
    let serving = tls::serve(tls, stream, |stream, common_name| async move {
        let client = &Caller {
            is_local: peer.is_none_or(|peer| peer.is_loopback()),
            common_name,
        };
        let service = service_fn(move |request: Request<Incoming>| async move {
            let (mut request, _body) = request.into_parts();
            page::accept_own_origin(&mut request.headers);
            Ok::<_, Infallible>(match state.access.browsers.check(&request) {
                Verdict::Allow(cors) => cors.apply(page::add_security_headers(
                    respond(&request, client, state, streaming.clone()).await,
                )),
                Verdict::Respond(response) => response.map(|body| Full::new(body).boxed_unsync()),
            })
        });
        http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(CONNECTION_TIMEOUT)
            .keep_alive(false)
            .max_buf_size(HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .await
    });
    tokio::select! {
        () = serving => {}
        () = wait_for_timeout(streaming) => {}
    }
}

async fn wait_for_timeout(streaming: &Streaming) {
    loop {
        tokio::time::sleep(CONNECTION_TIMEOUT).await;
        if !streaming.is_set() {
            return;
        }
    }
}

/// Every request needs an operator's credential, except reads of public routes and reads from this machine.
fn needs_operator(request: &Parts, client: &Caller) -> bool {
    let is_read = matches!(request.method, Method::GET | Method::HEAD);
    !(is_read && (client.is_local || PUBLIC_ROUTES.contains(&request.uri.path())))
}

async fn respond(
    request: &Parts,
    client: &Caller,
    state: &State,
    streaming: Streaming,
) -> AdminResponse {
    let name = client.common_name.as_ref();
    let is_operator = || {
        state
            .access
            .is_operator(&request.headers, name, state.local_token.as_ref())
    };
    if let Some(file) = page::file(request, state.routes.page.files) {
        return file.map(BodyExt::boxed_unsync);
    }
    if needs_operator(request, client) && !is_operator() {
        let response = text(
            StatusCode::UNAUTHORIZED,
            "this request needs an operator's token or client certificate",
        );
        return with_header(response, header::WWW_AUTHENTICATE, "Bearer");
    }
    if request.method == Method::POST {
        tracing::info!(action = %request.uri, operator = name, local = client.is_local, "operator action requested");
    }
    let Routes {
        mirror,
        moving,
        page,
        ..
    } = &state.routes;
    let (action, permits, busy) = match (request.uri.path(), mirror, moving, &page.drill) {
        ("/session.json", ..) if request.method == Method::GET => {
            let token_file = state.token_file.as_ref().filter(|_| client.is_local);
            let session = serde_json::json!({"operator": is_operator(), "name": name, "token_file": token_file});
            return reply(StatusCode::OK, JSON, session.to_string());
        }
        ("/drill", .., Some(drill)) => (
            drill,
            &state.drills,
            "a drill is in progress; retry when it has ended",
        ),
        ("/mirror/verify", Some(mirror), ..) => (
            &mirror.verify,
            &state.verifications,
            "a verification is in progress; retry when it has ended",
        ),
        ("/move", _, Some(moving), _) => (
            &moving.action,
            &state.moves,
            "a move is in progress (see /move.json); retry when it has ended",
        ),
        _ => return respond_to_read(request, state).await,
    };
    if request.method != Method::POST {
        return method_not_allowed("POST");
    }
    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
        return text(StatusCode::CONFLICT, busy);
    };
    match action(request.uri.query().unwrap_or_default()) {
        Ok(lines) => {
            let body = LineBody::new(lines, streaming, permit).boxed_unsync();
            with_header(
                Response::new(body),
                header::CONTENT_TYPE,
                "application/jsonl",
            )
        }
        Err(problem) => text(StatusCode::BAD_REQUEST, &problem),
    }
}

async fn respond_to_read(request: &Parts, state: &State) -> AdminResponse {
    if !matches!(request.method, Method::GET | Method::HEAD) {
        return method_not_allowed("GET, HEAD");
    }
    let routes = &state.routes;
    match request.uri.path() {
        "/healthz" => text(StatusCode::OK, "ok"),
        "/readyz" => match (routes.ready)() {
            Readiness::Ready(reason) => text(StatusCode::OK, &reason),
            Readiness::NotReady(reason) => text(StatusCode::SERVICE_UNAVAILABLE, &reason),
        },
        "/metrics" => reply(StatusCode::OK, PROMETHEUS, (routes.metrics)()),
        "/status.json" => reply(StatusCode::OK, JSON, (routes.status)()),
        "/status-all.json" => match status_all(state).await {
            Ok(document) => reply(StatusCode::OK, JSON, document),
            Err(problem) => text(StatusCode::SERVICE_UNAVAILABLE, &problem),
        },
        "/overview.json" => match (routes.page.overview)().await {
            Ok(document) => reply(StatusCode::OK, JSON, document),
            Err(problem) => text(StatusCode::SERVICE_UNAVAILABLE, &problem),
        },
        "/mirror.json" => match &routes.mirror {
            Some(mirror) => reply(StatusCode::OK, JSON, (mirror.status)()),
            None => text(
                StatusCode::NOT_FOUND,
                "this node has no mirror: use a node whose configuration has [mirror]",
            ),
        },
        "/move.json" => match &routes.moving {
            Some(moving) => reply(StatusCode::OK, JSON, (moving.status)()),
            None => text(
                StatusCode::NOT_FOUND,
                "this node is not part of a site: use a hub whose configuration has [move]",
            ),
        },
        _ => reply(StatusCode::NOT_FOUND, TEXT, ROUTES.to_owned()),
    }
}

async fn status_all(state: &State) -> Result<String, String> {
    let _permit = state
        .status_all
        .try_acquire()
        .map_err(|_| "too many status requests in progress; retry")?;
    let result = tokio::time::timeout(STATUS_ALL_TIMEOUT, (state.routes.status_all)()).await;
    result.map_err(|_| "status request timed out; retry, or use a node in another region")?
}

fn method_not_allowed(allowed: &'static str) -> AdminResponse {
    let message = format!("only {}", allowed.replace(", ", " and "));
    with_header(
        text(StatusCode::METHOD_NOT_ALLOWED, &message),
        header::ALLOW,
        allowed,
    )
}

fn text(status: StatusCode, line: &str) -> AdminResponse {
    reply(status, TEXT, format!("{line}\n"))
}

fn reply(status: StatusCode, content_type: &'static str, body: String) -> AdminResponse {
    let mut response = Response::new(Full::from(body).boxed_unsync());
    *response.status_mut() = status;
    with_header(response, header::CONTENT_TYPE, content_type)
}

fn with_header(
    mut response: AdminResponse,
    name: header::HeaderName,
    value: &'static str,
) -> AdminResponse {
    response
        .headers_mut()
        .insert(name, header::HeaderValue::from_static(value));
    response
}

#[cfg(test)]
mod tests;

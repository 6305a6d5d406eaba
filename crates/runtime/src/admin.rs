//! The admin port: liveness, readiness, metrics, status and operator actions over HTTP/1.1.
//!
//! It has its own thread and runtime, so that probes are answered under load and during shutdown.
//! A connection carries one request. Authorization happens before routing (`needs_operator`), so a
//! new action is protected without any code of its own. GET routes must not change state.

mod access;
mod connections;
mod lines;
pub mod local;

use std::{
    convert::Infallible,
    future::Future,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    pin::Pin,
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header, request::Parts};
use http_body_util::{Either, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, UnixListener},
    sync::Semaphore,
};

use crate::{TaskGroup, browser::Verdict, tls};
pub use access::{Access, read_tokens};
pub use lines::Lines;
use lines::{LineBody, Streaming};

/// From accept to the last byte of the answer; a scrape takes milliseconds.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// A stop waits this long for answers under way.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Request heads here are a few hundred bytes; hyper's least is 8 KiB.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// Asking every node of every region takes the longest round trip and a node's own moment; nodes
/// that take longer are told of as missing, so the gatherer answers in time by itself.
pub const STATUS_ALL_TIMEOUT: Duration = Duration::from_secs(3);

/// One gathering asks every node; two at once serve two people, more would be a flood.
const STATUS_ALL_MAX: usize = 2;

const ROUTES: &str =
    "routes: /healthz /readyz /metrics /status.json /status-all.json /mirror.json /move.json\n";

/// A verification reads all of two clusters.
const VERIFICATIONS_MAX: usize = 1;

/// The home moves once at a time; looking at what was lost goes the same way.
const MOVES_MAX: usize = 1;

/// The routes that anyone may read.
const PUBLIC: [&str; 3] = ["/healthz", "/readyz", "/metrics"];

const UNAUTHORIZED: &str = "this request needs an operator's token or client certificate\n";

const TEXT: &str = "text/plain; charset=utf-8";

const JSON: &str = "application/json";

const JSON_LINES: &str = "application/jsonl";

/// Whether this node should get traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// It should; why, in a few words.
    Ready(String),
    /// It should not (yet, or any more); why.
    NotReady(String),
}

/// The status of all nodes, being gathered: a JSON document, or why there is none.
pub type StatusFuture = Pin<Box<dyn Future<Output = Result<String, String>> + Send>>;

/// What the routes answer; each is called on the admin thread and must not block.
pub struct Routes {
    /// `/readyz`.
    pub ready: Box<dyn Fn() -> Readiness + Send + Sync>,
    /// `/metrics`: Prometheus text.
    pub metrics: Box<dyn Fn() -> String + Send + Sync>,
    /// `/status.json`: a JSON document.
    pub status: Box<dyn Fn() -> String + Send + Sync>,
    /// `/status-all.json`: begins to gather; dropped after [`STATUS_ALL_TIMEOUT`]. It is polled on
    /// the admin thread, so what takes long or needs the runtime's timers belongs in a task of its
    /// own.
    pub status_all: Box<dyn Fn() -> StatusFuture + Send + Sync>,
    /// What a node with a mirror answers besides.
    pub mirror: Option<MirrorRoutes>,
    /// What a node of a site that can be home answers besides.
    pub moving: Option<MoveRoutes>,
}

/// What a node of a site that can be home answers besides.
pub struct MoveRoutes {
    /// `/move.json`: a JSON document.
    pub status: Box<dyn Fn() -> String + Send + Sync>,
    /// `POST /move?QUERY`: begins what the query says, in a task of its own.
    pub act: Box<dyn Fn(&str) -> Acting + Send + Sync>,
}

/// What was asked for has begun, or why the query asks for nothing.
pub type Acting = Result<Lines, String>;

/// What a node with a mirror answers besides.
pub struct MirrorRoutes {
    /// `/mirror.json`: a JSON document.
    pub status: Box<dyn Fn() -> String + Send + Sync>,
    /// `POST /mirror/verify?QUERY`: begins a verification, in a task of its own.
    pub verify: Box<dyn Fn(&str) -> Verifying + Send + Sync>,
}

/// A verification that has begun, or why the query names none.
pub type Verifying = Result<Lines, String>;

/// The routes of a running server.
struct State {
    routes: Routes,
    access: Access,
    local_token: Option<String>,
    status_all: Semaphore,
    verifications: Arc<Semaphore>,
    moves: Arc<Semaphore>,
}

type AdminResponse = Response<Either<Full<Bytes>, LineBody>>;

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

/// Serves `routes` on `listener`, on a thread of its own.
///
/// # Errors
/// If a thread or a runtime cannot be started.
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
        status_all: Semaphore::new(STATUS_ALL_MAX),
        verifications: Arc::new(Semaphore::new(VERIFICATIONS_MAX)),
        moves: Arc::new(Semaphore::new(MOVES_MAX)),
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

    /// Stops it and waits for its thread, two seconds at most; blocks.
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
        let accept = async || {
            let (stream, peer) = listener.accept().await?;
            // Fails only if the client has disconnected.
            let _ = stream.set_nodelay(true);
            Ok((stream, Some(peer.ip().to_canonical())))
        };
        connections::listen(accept, &state, &tasks).await;
    };
    let unix = async {
        let Some(listener) = unix else { return };
        let accept = async || Ok((listener.accept().await?.0, None));
        connections::listen(accept, &state, &tasks).await;
    };
    tasks
        .token()
        .run_until_cancelled(async { tokio::join!(tcp, unix) })
        .await;
    tasks.stop(DRAIN_TIMEOUT).await;
}

/// The other end of a connection.
struct Client {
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
        let client = &Client {
            is_local: peer.is_none_or(|peer| peer.is_loopback()),
            common_name,
        };
        let service = service_fn(move |request: Request<Incoming>| async move {
            let (request, _body) = request.into_parts();
            Ok::<_, Infallible>(match state.access.browsers.check(&request) {
                Verdict::Allow(cors) => {
                    cors.apply(respond(&request, client, state, streaming.clone()).await)
                }
                Verdict::Respond(response) => response.map(Full::new).map(Either::Left),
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
        () = timed_out(streaming) => {}
    }
}

/// Returns when a connection has had its time, that of lines under way not counted.
async fn timed_out(streaming: &Streaming) {
    loop {
        tokio::time::sleep(CONNECTION_TIMEOUT).await;
        if !streaming.get() {
            return;
        }
    }
}

/// Everything needs an operator, except reading the public routes and reading on this machine.
fn needs_operator(request: &Parts, client: &Client) -> bool {
    let is_read = matches!(request.method, Method::GET | Method::HEAD);
    !(is_read && (client.is_local || PUBLIC.contains(&request.uri.path())))
}

async fn respond(request: &Parts, client: &Client, state: &State, streaming: Streaming) -> AdminResponse {
    let name = client.common_name.as_ref();
    if needs_operator(request, client)
        && !state
            .access
            .is_operator(&request.headers, name, state.local_token.as_ref())
    {
        let mut response = reply(StatusCode::UNAUTHORIZED, TEXT, UNAUTHORIZED.to_owned());
        let challenge = header::HeaderValue::from_static("Bearer");
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, challenge);
        return response.map(Either::Left);
    }
    if request.method == Method::POST {
        tracing::info!(action = %request.uri, operator = name, local = client.is_local, "operator action requested");
    }
    let Routes { mirror, moving, .. } = &state.routes;
    let action = match (request.uri.path(), mirror, moving) {
        ("/mirror/verify", Some(mirror), _) => Action {
            begin: &*mirror.verify,
            places: &state.verifications,
            busy: "a verification is under way; ask again when it has ended",
        },
        ("/move", _, Some(moving)) => Action {
            begin: &*moving.act,
            places: &state.moves,
            busy: "a move is under way; /move.json shows it, ask again when it has ended",
        },
        (_, _, _) => return look(request, state).await.map(Either::Left),
    };
    act(request, &action, streaming)
}

/// What a request can begin.
struct Action<'a> {
    begin: &'a (dyn Fn(&str) -> Result<Lines, String> + Send + Sync),
    places: &'a Arc<Semaphore>,
    busy: &'static str,
}

fn act(request: &Parts, action: &Action<'_>, streaming: Streaming) -> AdminResponse {
    let refuse = |status, why: &str| reply(status, TEXT, format!("{why}\n")).map(Either::Left);
    if request.method != Method::POST {
        return not_allowed("POST").map(Either::Left);
    }
    let Ok(turn) = action.places.clone().try_acquire_owned() else {
        return refuse(StatusCode::CONFLICT, action.busy);
    };
    match (action.begin)(request.uri.query().unwrap_or_default()) {
        Ok(lines) => {
            let body = LineBody::new(lines, streaming, turn);
            let mut response = Response::new(Either::Right(body));
            let kind = header::HeaderValue::from_static(JSON_LINES);
            response.headers_mut().insert(header::CONTENT_TYPE, kind);
            response
        }
        Err(why) => refuse(StatusCode::BAD_REQUEST, &why),
    }
}

fn not_allowed(allowed: &'static str) -> Response<Full<Bytes>> {
    let told = format!("only {}\n", allowed.replace(", ", " and "));
    let mut refused = reply(StatusCode::METHOD_NOT_ALLOWED, TEXT, told);
    let allowed = header::HeaderValue::from_static(allowed);
    refused.headers_mut().insert(header::ALLOW, allowed);
    refused
}

async fn look(request: &Parts, state: &State) -> Response<Full<Bytes>> {
    const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";
    if !matches!(request.method, Method::GET | Method::HEAD) {
        return not_allowed("GET, HEAD");
    }
    let routes = &state.routes;
    match request.uri.path() {
        "/healthz" => reply(StatusCode::OK, TEXT, "ok\n".into()),
        "/readyz" => match (routes.ready)() {
            Readiness::Ready(why) => reply(StatusCode::OK, TEXT, why + "\n"),
            Readiness::NotReady(why) => reply(StatusCode::SERVICE_UNAVAILABLE, TEXT, why + "\n"),
        },
        "/metrics" => reply(StatusCode::OK, PROMETHEUS, (routes.metrics)()),
        "/status.json" => reply(StatusCode::OK, JSON, (routes.status)()),
        "/status-all.json" => gather(state).await,
        "/mirror.json" => match &routes.mirror {
            Some(mirror) => reply(StatusCode::OK, JSON, (mirror.status)()),
            None => {
                let told = "this node has no mirror: ask one whose configuration has [mirror]\n";
                reply(StatusCode::NOT_FOUND, TEXT, told.to_owned())
            }
        },
        "/move.json" => match &routes.moving {
            Some(moving) => reply(StatusCode::OK, JSON, (moving.status)()),
            None => {
                let told = "this node is of no site: ask a hub whose configuration has [move]\n";
                reply(StatusCode::NOT_FOUND, TEXT, told.to_owned())
            }
        },
        _ => reply(StatusCode::NOT_FOUND, TEXT, ROUTES.to_owned()),
    }
}

async fn gather(state: &State) -> Response<Full<Bytes>> {
    let unavailable = |why: &str| reply(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{why}\n"));
    let Ok(_turn) = state.status_all.try_acquire() else {
        return unavailable("others are asking all nodes already; ask again");
    };
    match tokio::time::timeout(STATUS_ALL_TIMEOUT, (state.routes.status_all)()).await {
        Ok(Ok(document)) => reply(StatusCode::OK, JSON, document),
        Ok(Err(why)) => unavailable(&why),
        Err(_) => unavailable("not gathered in time; ask again, or ask a node of another region"),
    }
}

fn reply(status: StatusCode, kind: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    let kind = header::HeaderValue::from_static(kind);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

#[cfg(test)]
mod tests;

//! The admin port: liveness, readiness, metrics, status and operator actions over HTTP/1.1.
//!
//! It has its own thread and runtime, so that probes are answered under load and during shutdown.
//! A connection carries one request. Authorization happens before routing (`needs_operator`), so a
//! new action is protected without any code of its own. GET routes must not change state.
//! The one exception is the route for developers, if it is enabled. Its requests carry their own credentials.

mod access;
mod connections;
pub(crate) mod help;
pub mod local;
mod page;
mod routes;
mod turns;

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

pub use access::{Access, Operator, Requester, read_tokens};
use axum::{
    Router,
    body::Body,
    response::{IntoResponse, Response},
};
use connections::Streaming;
use http::{Method, Request, StatusCode, header, request::Parts};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_history::protocol;
use meridian_runtime::{
    TaskGroup,
    audit::{Author, Entry, Event},
    browser::Verdict,
    tls,
};
use routes::Session;
pub use routes::{Action, Documents, KeysAction, Lines, Routes};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream, UnixListener},
};
use tower_service::Service;

/// Maximum lifetime of a connection, unless it streams the output of an action.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum lifetime of a developer's connection. A developer who stops reading must not keep a turn from the others.
const DEVELOPER_TIMEOUT: Duration = Duration::from_secs(60);

const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

const HEAD_BYTES_MAX: usize = 16 << 10;

/// The routes that anyone may read, besides the status page's files.
const PUBLIC_ROUTES: [&str; 7] = [
    "/healthz",
    "/readyz",
    "/serving",
    "/available",
    "/metrics",
    "/session.json",
    "/names.json",
];

struct State {
    router: Router,
    access: Access,
    local_token: Option<String>,
    socket: Option<String>,
}

/// Where an admin server listens.
#[derive(Debug)]
pub enum Listener {
    /// A TCP port. The server adds a Unix socket for local operators.
    Tcp(TcpListener),
    /// A Unix socket only.
    Unix(local::Socket),
}

/// The ports of an admin server.
#[derive(Debug)]
pub struct Ports {
    /// Serves all routes.
    pub admin: Listener,
    /// Serves only the probes and `/metrics`, without TLS.
    pub metrics: Option<TcpListener>,
}

/// A running admin server.
#[derive(Debug)]
pub struct AdminServer {
    address: Option<SocketAddr>,
    socket: Option<local::Socket>,
    tasks: TaskGroup,
    thread: JoinHandle<()>,
}

/// Serves `routes` on `ports` in a new thread.
pub fn serve(ports: Ports, access: Access, routes: Routes) -> io::Result<AdminServer> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let entered = runtime.enter();
    let (tcp, socket) = match ports.admin {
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
    let (router, public) = routes.into_routers();
    let metrics = match ports.metrics {
        Some(tcp) => Some((TcpListener::from_std(tcp.into_std()?)?, public)),
        None => None,
    };
    // A group spawns its tasks on the runtime in which it was created.
    let tasks = TaskGroup::root("admin");
    drop(entered);
    let state = Arc::new(State {
        router,
        access,
        local_token: socket.as_ref().map(|socket| socket.token.clone()),
        socket: socket
            .as_ref()
            .map(|socket| socket.path.display().to_string()),
    });

    let group = tasks.clone();
    let thread = std::thread::Builder::new()
        .name("admin".to_owned())
        .spawn(move || runtime.block_on(run(tcp, unix, metrics, state, group)))?;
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
    metrics: Option<(TcpListener, Router)>,
    state: Arc<State>,
    tasks: TaskGroup,
) {
    let tcp = async {
        let Some(listener) = tcp else { return };
        let accept = || accept_tcp(&listener);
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
    let metrics = async {
        let Some((listener, router)) = metrics else {
            return;
        };
        let accept = || accept_tcp(&listener);
        connections::listen(accept, &tasks, |stream, _, _| {
            serve_metrics(stream, router.clone(), Arc::clone(&state))
        })
        .await;
    };
    tasks
        .token()
        .run_until_cancelled(async { tokio::join!(tcp, unix, metrics) })
        .await;
    tasks.stop(DRAIN_TIMEOUT).await;
}

async fn accept_tcp(listener: &TcpListener) -> io::Result<(TcpStream, Option<IpAddr>)> {
    let (stream, peer) = listener.accept().await?;
    // Fails only if the client has disconnected.
    let _ = stream.set_nodelay(true);
    Ok((stream, Some(peer.ip().to_canonical())))
}

/// Answers one request on the metrics port.
async fn serve_metrics(stream: TcpStream, router: Router, state: Arc<State>) {
    let service = service_fn(|request: Request<Incoming>| async {
        let (head, body) = request.into_parts();
        match state.access.metrics_browsers.check(&head) {
            Verdict::Allow(cors) => {
                let response = router.clone().call(Request::from_parts(head, body)).await;
                response.map(|response| cors.apply(response))
            }
            Verdict::Respond(response) => Ok(response.map(Body::from)),
        }
    });
    let serving = one_request().serve_connection(TokioIo::new(stream), service);
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, serving).await;
}

fn one_request() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(CONNECTION_TIMEOUT)
        .keep_alive(false)
        .max_buf_size(HEAD_BYTES_MAX);
    builder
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
    let state = &*state;
    let streaming = &streaming;
    let tls = peer.and(state.access.tls.as_deref());
    let serving = tls::serve(tls, stream, |stream, common_name| async move {
        let name = &common_name;
        let service = service_fn(move |request: Request<Incoming>| async move {
            let (mut request, body) = request.into_parts();
            page::accept_own_origin(&mut request.headers);
            request.extensions.insert(streaming.clone());
            Ok::<_, Infallible>(match state.access.browsers.check(&request) {
                Verdict::Allow(cors) => cors.apply(page::add_security_headers(
                    respond(request, body, peer, name.clone(), state).await,
                )),
                Verdict::Respond(response) => response.map(Body::from),
            })
        });
        one_request()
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
        if streaming.is_prolonged() {
            tokio::time::sleep(DEVELOPER_TIMEOUT - CONNECTION_TIMEOUT).await;
        }
        if !streaming.is_set() {
            return;
        }
    }
}

/// Every request needs an operator's credential, except reads of public routes and reads from this machine.
fn needs_operator(request: &Parts, is_local: bool) -> bool {
    let is_read = matches!(request.method, Method::GET | Method::HEAD);
    let path = request.uri.path();
    let is_public = PUBLIC_ROUTES.contains(&path)
        || path.starts_with(page::FORMATS_PATH)
        || path.starts_with(help::PATH)
        || page::FILES.iter().any(|(file, _)| *file == path);
    !(is_read && (is_local || is_public))
}

/// `peer` is `None` on the Unix socket. `name` is that of the client's certificate.
async fn respond(
    mut request: Parts,
    body: Incoming,
    peer: Option<IpAddr>,
    name: Option<String>,
    state: &State,
) -> Response {
    let is_local = peer.is_none_or(|peer| peer.is_loopback());
    let operator = (state.access).operator(
        &request.headers,
        (peer, name.as_ref()),
        state.local_token.as_ref(),
    );
    let audit = |event, user: &str, target: &str, outcome| {
        let author = Author::new(user, peer, "", "admin");
        let action = format!("{} {target}", request.method);
        Entry::new(event, &author, (&action, outcome), None::<&str>).record();
    };
    let is_developer = state.access.allows_developers
        && request.method == Method::POST
        && request.uri.path() == protocol::DEVELOPER_PATH;
    if needs_operator(&request, is_local) && operator.is_none() && !is_developer {
        audit(
            Event::Denied,
            name.as_deref().unwrap_or_default(),
            request.uri.path(),
            "401",
        );
        let reason = "this request needs an operator's token or client certificate\n";
        return (
            StatusCode::UNAUTHORIZED,
            [(header::WWW_AUTHENTICATE, "Bearer")],
            reason,
        )
            .into_response();
    }
    // The node records the requests for keys itself, with their results.
    if let Some(operator) = &operator
        && request.method == Method::POST
        && request.uri.path() != protocol::PATH
        && !is_developer
    {
        audit(
            Event::Operator,
            &operator.name,
            &request.uri.to_string(),
            "Requested",
        );
        tracing::info!(action = %request.uri, operator = name, local = is_local, "operator action requested");
        request.extensions.insert(operator.clone());
    }
    let socket = if is_local { state.socket.clone() } else { None };
    request.extensions.insert(Session {
        operator: operator.is_some(),
        allows_developers: state.access.allows_developers,
        name,
        socket,
    });
    let requester = if is_developer {
        Some(Requester::Developer { address: peer })
    } else {
        operator.map(Requester::Operator)
    };
    request.extensions.insert(requester);
    // A router is always ready.
    let Ok(response) = state
        .router
        .clone()
        .call(Request::from_parts(request, Body::new(body)))
        .await;
    response
}

#[cfg(test)]
mod tests;

//! The door as the composition root holds it: open, count, drain.
//!
//! Owns the listening port and its connections. HTTP/1.1 and HTTP/2 share the port: the first bytes
//! of a connection tell which it is, over TLS and without.

use std::{sync::Arc, time::Duration};

use hyper::{Request, Response, body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use meridian_engine::Engine;
use meridian_runtime::{
    StopReport, TaskGroup,
    accept::{self, Server},
    browser::BrowserPolicy,
    limits::{self, Limiter},
    tls::ReloadableServer,
};
use tokio::net::TcpListener;

use crate::{
    ApiConfig, authority,
    body::ResponseBody,
    call::{Connection, Frontend},
    compaction, grpc, json,
    metrics::{FrontendStatus, FrontendMetrics},
};

/// Calls at one time on one connection. A clientv3 puts all its watches on one connection: etcd's
/// own limit is none, Kubernetes has some hundred. At rest a stream is a task of about 2 KiB.
const STREAMS_MAX: u32 = 10_000;

/// Bytes a client may send ahead on one call: half a message of the largest size.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// Bytes a client may send ahead on one connection: eight such calls at once.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Bytes of one call's answer that may wait for the client: what is in a socket's buffer besides.
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// Bytes of a call's headers: 64 times the usual. JWT tokens are the largest that are seen.
const HEADER_BYTES_MAX: u32 = 64 << 10;

/// Calls that a client opened and reset before we saw them: as many as it may have open.
const RESETS_MAX: usize = STREAMS_MAX as usize;

/// How often a silent client is asked whether it lives, and how long it may take: etcd's defaults
/// (`--grpc-keepalive-interval`, `--grpc-keepalive-timeout`).
const PING_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// How long an HTTP/1.1 client may take for a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// What a door is told.
pub struct FrontendConfig {
    /// The limits on clients, shared with the other frontends.
    pub limiter: Arc<Limiter>,
    /// The port, bound already.
    pub listener: TcpListener,
    /// The server's side of TLS; plain text without it.
    pub tls: Option<Arc<ReloadableServer>>,
    /// The origins and host names that the JSON API accepts.
    pub browsers: BrowserPolicy,
    /// The client URLs that `MemberList` answers.
    pub advertise: Vec<String>,
    /// Settings of the API.
    pub api: ApiConfig,
}

/// A door that is open.
pub struct FrontendHandle {
    frontend: Arc<Frontend>,
    server: Server,
}

/// Opens the door.
pub fn serve(config: FrontendConfig, engine: Arc<Engine>, tasks: &TaskGroup) -> FrontendHandle {
    let FrontendConfig {
        limiter,
        listener,
        tls,
        browsers,
        advertise,
        api,
    } = config;
    let server = Server::new("etcd", tasks);
    let tasks = server.tasks();
    let frontend = Arc::new(Frontend {
        engine,
        browsers,
        advertise,
        api,
        compaction: compaction::CompactionChecks::default(),
        metrics: FrontendMetrics::new(),
        tasks: tasks.child("calls"),
        draining: server.draining(),
    });
    tasks.spawn("compactions", compaction::poll(Arc::clone(&frontend)));
    let http = Arc::new(http());
    let shared = Arc::clone(&frontend);
    server.listen(listener, tls, &limiter, move |accepted| {
        serve_connection(accepted, Arc::clone(&http), Arc::clone(&shared))
    });
    FrontendHandle { frontend, server }
}

impl FrontendHandle {
    /// The counters now.
    pub fn status(&self) -> FrontendStatus {
        self.reader().status()
    }

    /// A handle that reads the counters, and outlives the drain.
    pub fn reader(&self) -> StatusReader {
        StatusReader {
            frontend: Arc::clone(&self.frontend),
            server: self.server.clone(),
        }
    }

    /// Closes the port, ends the streams, lets calls in flight finish until `deadline` from now,
    /// and aborts the rest.
    pub async fn drain(self, deadline: Duration) -> StopReport {
        self.server.drain(deadline).await
    }
}

/// Reads a door's counters.
#[derive(Clone)]
pub struct StatusReader {
    frontend: Arc<Frontend>,
    server: Server,
}

impl StatusReader {
    /// The counters now.
    pub fn status(&self) -> FrontendStatus {
        FrontendStatus {
            connections: self.server.open_connections(),
            connections_refused: self.server.refused_connections(),
            ..self.frontend.metrics.status()
        }
    }
}

type Http = auto::Builder<TokioExecutor>;

fn http() -> Http {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        // Otherwise a client that disconnects from a quiet watch or a lock would never be noticed.
        .half_close(false)
        .max_buf_size(HEADER_BYTES_MAX as usize)
        // Queue response buffers with their charges instead of copying them.
        .writev(true)
        .title_case_headers(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    builder
}

async fn serve_connection(accepted: accept::Connection, http: Arc<Http>, frontend: Arc<Frontend>) {
    let mut connection = Connection::new(frontend, accepted.account);
    connection.common_name = accepted.common_name;
    let connection = Arc::new(connection);
    let service = service_fn(move |request| {
        let shared = Arc::clone(&connection);
        let handle = move |request| handle_request(shared, request);
        limits::serve(
            &connection.account,
            request,
            crate::limits::rejection,
            handle,
        )
    });
    let socket = TokioIo::new(authority::Socket::new(accepted.stream));
    accept::serve_http(http.serve_connection(socket, service), &accepted.draining).await;
}

/// Not an `async fn`, so that the request is kept but once, in parts: the future of a call is moved
/// several times before it runs.
fn handle_request(
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> impl Future<Output = Response<ResponseBody>> {
    let (parts, body) = request.into_parts();
    async move {
        if grpc::is_grpc(parts.version, &parts.headers) {
            grpc::handle(&connection, &parts, body).await
        } else {
            Box::pin(json::handle(connection, parts, body)).await
        }
    }
}

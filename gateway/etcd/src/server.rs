//! Starts the frontend and serves its connections. HTTP/1.1 and HTTP/2 share the port.

use std::{sync::Arc, time::Duration};

use hyper::{Request, body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
};
use meridian_engine::{Engine, FrontendStatus};
use meridian_etcd_api::Method;
use meridian_runtime::{
    TaskGroup,
    accept::{self, Server},
    browser::BrowserPolicy,
    limits::{self, Executor, LimitExceeded, Limiter},
    tls::ReloadableServer,
};
use tokio::net::TcpListener;

use crate::{
    authority,
    body::Response,
    call::{ApiConfig, Connection, Frontend},
    compaction, grpc, json,
    metrics::FrontendMetrics,
    websocket,
};

/// Concurrent calls per connection. Kubernetes opens hundreds, and an idle one takes about 2 KiB.
const STREAMS_MAX: u32 = 10_000;

/// HTTP/2 flow control. A stream's window holds half a message of the maximum size.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// Limits on a request's headers. The largest in practice is a JWT of about 1 KiB.
const HEADER_BYTES_MAX: u32 = 64 << 10;
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// etcd's default `--grpc-keepalive-interval` and `--grpc-keepalive-timeout`.
const PING_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Settings of the etcd frontend.
pub struct FrontendConfig {
    /// The limits on clients, shared with the other frontends.
    pub limiter: Arc<Limiter>,
    /// The listening socket.
    pub listener: TcpListener,
    /// The TLS settings; `None` for plaintext.
    pub tls: Option<Arc<ReloadableServer>>,
    /// The origins and host names that the JSON API accepts.
    pub browsers: BrowserPolicy,
    /// This gateway's client URLs in the member list.
    pub advertise: Vec<String>,
    /// Settings of the API.
    pub api: ApiConfig,
}

/// A running frontend.
#[derive(Clone)]
pub struct FrontendHandle(pub(crate) Arc<Frontend>, Option<std::net::SocketAddr>);

impl meridian_frontend::Frontend for FrontendHandle {
    fn status(&self) -> FrontendStatus {
        let metrics = &self.0.metrics;
        let port = self.1.map(|address| ("listen", address));
        FrontendStatus {
            requests: Some(metrics.requests()),
            ..FrontendStatus::new(self.server(), port, metrics.figures())
        }
    }

    fn server(&self) -> &Server {
        &self.0.server
    }
}

/// Starts the frontend.
pub fn serve(config: FrontendConfig, engine: Arc<Engine>, tasks: &TaskGroup) -> FrontendHandle {
    let server = Server::new("etcd", tasks);
    let frontend = Arc::new(Frontend {
        engine,
        server: server.clone(),
        browsers: config.browsers,
        advertise: config.advertise,
        api: config.api,
        compaction: Default::default(),
        metrics: FrontendMetrics::new(),
    });
    let handle = FrontendHandle(Arc::clone(&frontend), config.listener.local_addr().ok());
    let polling = compaction::poll(Arc::clone(&frontend));
    server.tasks().spawn("compactions", polling);
    let accept = move |client| serve_connection(Arc::clone(&frontend), client);
    server.listen(config.listener, config.tls, &config.limiter, accept);
    handle
}

async fn serve_connection(frontend: Arc<Frontend>, client: accept::Connection) {
    let executor = Executor::new(Arc::clone(&client.account));
    let http = http(executor.clone());
    let has_certificate = client.has_certificate();
    let connection = Arc::new(Connection::new(
        frontend,
        client.account,
        has_certificate.then(|| client.common_name.unwrap_or_default()),
    ));
    let service = service_fn(|request: Request<Incoming>| {
        executor.expect_short(request.uri().path() == Method::KvRange.path());
        let shared = Arc::clone(&connection);
        let handler = move |request| handle(shared, request);
        // hyper and Tokio would otherwise copy the large future several times.
        Box::pin(limits::serve(&connection.account, request, reject, handler))
    });
    let socket = TokioIo::new(authority::Socket::new(client.stream));
    let serving = http.serve_connection_with_upgrades(socket, service);
    executor
        .drive(accept::serve_http(serving, client.draining))
        .await;
    let upgrade = connection.upgrade.lock().take();
    if let Some(request) = upgrade {
        Box::pin(websocket::serve(&connection, *request)).await;
    }
}

/// Not an `async fn`, which would store the request twice in a future that is moved several times.
fn handle(client: Arc<Connection>, request: Request<Incoming>) -> impl Future<Output = Response> {
    let (parts, body) = request.into_parts();
    async move {
        match grpc::is_grpc(parts.version, &parts.headers) {
            true => grpc::handle(&client, &parts, body).await,
            false if websocket::is_requested(&parts) => websocket::accept(&client, parts),
            false => Box::pin(json::handle(&client, &parts, body)).await,
        }
    }
}

fn reject(request: &Request<Incoming>, exceeded: LimitExceeded) -> Response {
    if grpc::is_grpc(request.version(), request.headers()) {
        grpc::trailers_only(exceeded.into())
    } else {
        json::rejection(exceeded.into())
    }
}

fn http(executor: Executor) -> auto::Builder<Executor> {
    let mut builder = auto::Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        // Otherwise a client that disconnects from a quiet watch or a lock would never be noticed.
        .half_close(false)
        .max_buf_size(HEADER_BYTES_MAX as usize)
        // Makes hyper queue response buffers instead of copying them, so they stay charged to the client until sent.
        .writev(true)
        .title_case_headers(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    builder
}

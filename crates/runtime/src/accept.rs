//! The TCP server of all protocol frontends: accept loop, connection limits, TLS and graceful shutdown.

use std::{
    fmt::Display,
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use hyper_util::server::graceful::GracefulConnection;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::{
    Backoff, StopReport, TaskGroup,
    limits::{Account, Limiter},
    tls::{self, ReloadableServer},
};

/// How long a connection over the limit stays open so that its client can read the error.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);

const BACKLOG: u32 = 1024;

/// A port could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("{address}: {problem}")]
pub struct BindError {
    address: SocketAddr,
    problem: String,
}

impl BindError {
    fn new(address: SocketAddr, error: io::Error) -> Self {
        let problem = match error.kind() {
            ErrorKind::AddrInUse => {
                "address already in use. Stop the process that uses it or choose another port."
            }
            ErrorKind::PermissionDenied => "permission denied. Choose a port above 1023.",
            ErrorKind::AddrNotAvailable => {
                "not an address of this machine. Use a local address or 0.0.0.0."
            }
            _ => &format!("cannot listen: {error}"),
        };
        Self {
            address,
            problem: problem.to_owned(),
        }
    }
}

static BOUND_ADDRESSES: parking_lot::Mutex<Vec<SocketAddr>> = parking_lot::Mutex::new(Vec::new());

/// Returns every address that this process has opened with [`bind`]. Health checks must not
/// connect to them.
pub fn bound_addresses() -> Vec<SocketAddr> {
    BOUND_ADDRESSES.lock().clone()
}

/// Opens a listening port. Must be called within a Tokio runtime.
pub fn bind(address: SocketAddr) -> Result<TcpListener, BindError> {
    let open = || {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        // Lets a restart take the port while old connections are in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        // Accepted sockets inherit this. It frees the connections of machines that have disappeared.
        socket.set_keepalive(true)?;
        socket.bind(address)?;
        BOUND_ADDRESSES.lock().push(socket.local_addr()?);
        socket.listen(BACKLOG)
    };
    open().map_err(|error| BindError::new(address, error))
}

/// An accepted connection, after the TLS handshake.
#[derive(Debug)]
pub struct Connection {
    /// The socket, with `TCP_NODELAY` set. TLS buffers writes, so flush them.
    pub stream: tls::Stream<TcpStream>,
    /// The client's address.
    pub peer: SocketAddr,
    /// The common name of the verified client certificate.
    pub common_name: Option<String>,
    /// The client's limits.
    pub account: Arc<Account>,
    /// Cancelled on shutdown. The handler should finish running requests and return.
    pub draining: CancellationToken,
}

impl Connection {
    /// Whether the client has presented a certificate, with or without a common name.
    pub fn has_certificate(&self) -> bool {
        matches!(&self.stream, tls::Stream::Right(tls) if tls.get_ref().1.peer_certificates().is_some())
    }
}

/// The ports, connections and background tasks of one frontend. Clones refer to the same server.
#[derive(Clone, Debug)]
pub struct Server {
    tasks: TaskGroup,
    listeners: TaskGroup,
    connections: TaskGroup,
    refused: Arc<AtomicU64>,
}

impl Server {
    /// Creates a server without ports. It stops when it is drained or `parent` stops.
    pub fn new(name: &str, parent: &TaskGroup) -> Self {
        let tasks = parent.child(name);
        let listeners = tasks.child("tcp");
        Self {
            connections: listeners.child("clients"),
            listeners,
            tasks,
            refused: Arc::default(),
        }
    }

    /// Returns the group for background tasks, which stops after the last connection.
    pub fn tasks(&self) -> &TaskGroup {
        &self.tasks
    }

    /// Returns a token that is cancelled when shutdown begins.
    pub fn draining(&self) -> CancellationToken {
        self.listeners.token()
    }

    /// Returns the number of open connections.
    pub fn open_connections(&self) -> u64 {
        self.connections.task_count() as u64
    }

    /// Returns how many connections have exceeded a limit so far.
    pub fn refused_connections(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Accepts connections until shutdown, and runs `handler` in a new task for each.
    ///
    /// Some connections over the limit are also passed to `handler`, which has a short time to send the client an
    /// error (see [`Account::is_rejected`]). A handler is cancelled when its client's certificate is revoked.
    pub fn listen<H, F>(
        &self,
        listener: TcpListener,
        tls: Option<Arc<ReloadableServer>>,
        limiter: &Arc<Limiter>,
        handler: H,
    ) where
        H: Fn(Connection) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let server = self.clone();
        let limiter = Arc::clone(limiter);
        let handler = Arc::new(handler);
        self.listeners.spawn_until_stopped("accept", async move {
            loop {
                let (stream, peer) = next_connection(|| listener.accept(), || {}).await;
                let charge = limiter.connect(peer.ip());
                if charge.as_ref().is_none_or(|charge| charge.account.is_rejected()) {
                    server.refused.fetch_add(1, Ordering::Relaxed);
                }
                // Setting the option fails only if the client has disconnected.
                let (Some(charge), Ok(())) = (charge, stream.set_nodelay(true)) else {
                    continue;
                };
                let tls = tls.clone();
                let handler = Arc::clone(&handler);
                let draining = server.draining();
                server.connections.spawn("connection", async move {
                    let account = Arc::clone(charge.account());
                    let serving = Box::pin(tls::serve(tls.as_deref(), stream, move |stream, common_name| {
                        handler(Connection { stream, peer, common_name, account, draining })
                    }));
                    tokio::select! {
                        () = charge.account.meter(serving) => {}
                        () = charge.account.evicted.notified() => {}
                        () = tokio::time::sleep(REJECTION_TIMEOUT), if charge.account.is_rejected() => {}
                    }
                });
            }
        });
    }

    /// Closes the ports, waits for the connections and then for the background tasks. Each of the two steps
    /// aborts what is still running after `timeout`.
    pub async fn drain(&self, timeout: Duration) -> StopReport {
        let mut report = self.listeners.clone().stop(timeout).await;
        let background = self.tasks.clone().stop(timeout).await;
        report.aborted.extend(background.aborted);
        report.stuck = background.stuck;
        report
    }
}

/// Drives a hyper connection until the client closes it or, after `draining`, its last request ends.
pub fn serve_http(
    connection: impl GracefulConnection<Error: Display>,
    draining: CancellationToken,
) -> impl Future<Output = ()> {
    // The connection has kilobytes of state. Each `async fn` that took it by value would keep room for a second copy.
    let mut connection = Box::pin(connection);
    async move {
        let result = tokio::select! {
            result = connection.as_mut() => result,
            () = draining.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = result {
            tracing::trace!(%error, "connection failed");
        }
    }
}

/// Retries `accept` until it succeeds. Calls `on_error` when the listener fails, which usually means that no
/// file descriptor is left.
pub async fn next_connection<T, F>(accept: impl Fn() -> F, mut on_error: impl FnMut()) -> T
where
    F: Future<Output = io::Result<T>>,
{
    use ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
    loop {
        match accept().await {
            Ok(accepted) => return accepted,
            Err(error)
                if matches!(
                    error.kind(),
                    ConnectionAborted | ConnectionReset | ConnectionRefused
                ) =>
            {
                continue;
            }
            Err(error) => tracing::warn!(%error, "accept failed; retrying"),
        }
        on_error();
        backoff.pause().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        time::timeout,
    };

    use super::*;
    use crate::limits::{ClientLimits, Limit, Resource};

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn any_port() -> TcpListener {
        bind("127.0.0.1:0".parse().unwrap()).unwrap()
    }

    fn serve<F: Future<Output = ()> + Send + 'static>(
        listener: TcpListener,
        per_client: usize,
        tasks: &TaskGroup,
        handler: impl Fn(Connection) -> F + Send + Sync + 'static,
    ) -> Server {
        let limit = Limit {
            per_client,
            total: 64,
        };
        let limiter = Limiter::new(ClientLimits::default().with(Resource::Connections, limit));
        let server = Server::new("echo", tasks);
        server.listen(listener, None, &limiter, handler);
        server
    }

    /// Echoes bytes, and sends `!` on shutdown.
    async fn echo(mut connection: Connection) {
        let mut byte = [0];
        loop {
            tokio::select! {
                read = connection.stream.read(&mut byte) => match read {
                    Ok(1..) => connection.stream.write_all(&byte).await.unwrap(),
                    Ok(0) | Err(_) => return,
                },
                () = connection.draining.cancelled() => {
                    let _ = connection.stream.write_all(b"!").await;
                    return;
                }
            }
        }
    }

    async fn eventually(what: &str, condition: impl Fn() -> bool) {
        let poll = async {
            while !condition() {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, poll)
            .await
            .unwrap_or_else(|_| panic!("timed out: {what}"));
    }

    async fn read_byte(stream: &mut TcpStream) -> Option<u8> {
        let mut byte = [0];
        match timeout(TIMEOUT, stream.read(&mut byte)).await.unwrap() {
            Ok(1..) => Some(byte[0]),
            Ok(0) | Err(_) => None,
        }
    }

    #[tokio::test]
    async fn connection_over_the_limit_is_closed() {
        let root = TaskGroup::root("test");
        let listener = any_port();
        let address = listener.local_addr().unwrap();
        let server = serve(listener, 1, &root, echo);

        let mut first = TcpStream::connect(address).await.unwrap();
        eventually("the first is open", || server.open_connections() == 1).await;
        let mut second = TcpStream::connect(address).await.unwrap();
        assert_eq!(read_byte(&mut second).await, None);
        assert_eq!(server.refused_connections(), 1);

        first.write_all(b"a").await.unwrap();
        assert_eq!(read_byte(&mut first).await, Some(b'a'));
        drop(first);
        eventually("the first is closed", || server.open_connections() == 0).await;
        let mut third = TcpStream::connect(address).await.unwrap();
        third.write_all(b"c").await.unwrap();
        assert_eq!(read_byte(&mut third).await, Some(b'c'));
    }

    #[tokio::test]
    async fn draining_closes_the_port_and_lets_connections_finish() {
        let root = TaskGroup::root("test");
        let listener = any_port();
        let address = listener.local_addr().unwrap();
        let server = serve(listener, 8, &root, echo);
        let mut client = TcpStream::connect(address).await.unwrap();
        eventually("it is open", || server.open_connections() == 1).await;

        assert!(server.drain(TIMEOUT).await.is_clean());
        assert_eq!(read_byte(&mut client).await, Some(b'!'));
        assert!(TcpStream::connect(address).await.is_err());
        assert_eq!(root.failure(), None);
    }

    #[tokio::test]
    async fn a_connection_that_does_not_finish_is_aborted_at_the_deadline() {
        let root = TaskGroup::root("test");
        let listener = any_port();
        let address = listener.local_addr().unwrap();
        let ignores_drain = |connection: Connection| async move {
            let _open = connection;
            std::future::pending::<()>().await;
        };
        let server = serve(listener, 8, &root, ignores_drain);
        let mut client = TcpStream::connect(address).await.unwrap();
        eventually("it is open", || server.open_connections() == 1).await;

        let report = server.drain(Duration::from_millis(10)).await;
        assert_eq!(report.aborted, ["test/echo/tcp/clients/connection"]);
        assert_eq!(
            (server.open_connections(), read_byte(&mut client).await),
            (0, None)
        );
    }

    #[tokio::test]
    async fn bind_error_for_a_busy_port_suggests_a_fix() {
        let holder = any_port();
        let taken = holder.local_addr().unwrap();
        let refused = bind(taken).unwrap_err();
        assert!(
            refused
                .to_string()
                .starts_with(&format!("{taken}: address already in use. Stop"))
        );
    }
}

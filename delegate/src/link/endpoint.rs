//! A node's UDP socket, which dials and accepts links.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use meridian_runtime::{TaskGroup, batching, connect, tls::TlsError};
use quinn::{AsyncTimer, AsyncUdpSocket, EndpointConfig, Incoming, Runtime, TokioRuntime, VarInt};
use socket2::SockRef;
use tokio::{
    sync::{Mutex, Semaphore, mpsc, oneshot},
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    config::LinkConfig,
    connection::Link,
    identity::{HUB_NAME, NodeIdentity},
    peers::Peers,
    stream::{CloseReason, StreamKind},
    tls, tunnel,
};
use crate::{metrics, name::NodeName, task};

/// Covers DNS, two round trips of 220 ms, and two lost packets at up to a second each.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Concurrent incoming handshakes. Each costs about 0.5 ms of CPU.
const HANDSHAKES_MAX: usize = 256;

/// Beyond this many handshakes, peers must first validate their address with a QUIC retry.
const UNVALIDATED_HANDSHAKES_MAX: usize = 64;

/// Time to deliver close frames at shutdown. A broken link would otherwise delay it by many seconds.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Established links that wait for [`Endpoint::accept`].
const ACCEPTED_MAX: usize = 64;

/// Socket buffer size: 30 ms at 1 Gbit/s. Linux caps it at `net.core.rmem_max` and `wmem_max`.
const SOCKET_BYTES: usize = 4 << 20;

/// The TLS server name of every node.
const NODE_NAME: &str = "node.meridian.internal";

/// Why an endpoint cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A certificate or key is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The socket cannot be bound.
    #[error(
        "cannot listen on UDP {address}: {source}. Stop the process that uses it or choose another address."
    )]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
}

/// Why a link could not be established.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum LinkError {
    #[error("cannot resolve the address: {0}")]
    Resolve(std::io::Error),
    #[error("no response within {HANDSHAKE_TIMEOUT:?}")]
    Timeout,
    #[error(transparent)]
    Connect(#[from] quinn::ConnectError),
    #[error(transparent)]
    Handshake(#[from] CloseReason),
    #[error("{0}")]
    Rejected(String),
    #[error("the address belongs to another node, {0}")]
    OtherNode(NodeName),
}

/// Dials and accepts links. Reloads the certificate files when they change.
pub struct Endpoint {
    local_addr: SocketAddr,
    /// A separate socket, because the listening address (loopback, for example) may have no route to a peer.
    dialler: quinn::Endpoint,
    peers: Arc<Peers>,
    accepted: Mutex<mpsc::Receiver<Link>>,
}

impl Endpoint {
    /// Opens an endpoint with a certificate that names `me`. Without `listen`, it only dials. Stopping `tasks`
    /// closes all its links.
    pub fn open(
        listen: Option<SocketAddr>,
        config: &LinkConfig,
        me: &NodeName,
        tasks: &TaskGroup,
    ) -> Result<Self, OpenError> {
        let _threads = tasks.enter();
        let peers = Arc::new(Peers::new(tls::reloading(config, me)?));
        let (dialler, mut local_addr) = bind((Ipv6Addr::UNSPECIFIED, 0).into(), None)
            .or_else(|_| bind((Ipv4Addr::UNSPECIFIED, 0).into(), None))?;
        let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
        if let Some(address) = listen {
            let (listener, bound) = bind(address, Some((*peers.tls.current().server).clone()))?;
            local_addr = bound;
            tasks.spawn_permanent("listener", close_on_stop(listener.clone(), tasks.token()));
            let accepting = accept_links(listener, peers.clone(), sender, tasks.clone());
            task::spawn_permanent(tasks, "handshakes", accepting);
        }
        tasks.spawn_permanent("dialler", close_on_stop(dialler.clone(), tasks.token()));
        task::spawn_permanent(tasks, "revocations", peers.clone().enforce_revocations());
        Ok(Self {
            local_addr,
            dialler,
            peers,
            accepted: Mutex::new(receiver),
        })
    }

    /// What this node's own certificate states.
    pub fn identity(&self) -> NodeIdentity {
        self.peers.tls.current().identity.clone()
    }

    /// The bound UDP address.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Connects to a hub at `host:port`. Cancel-safe.
    ///
    /// In TLS 1.3 the client finishes first. If the hub rejects our certificate, this call succeeds and the link
    /// then closes with [`CloseReason::Tls`].
    pub async fn connect_hub(&self, address: &str) -> Result<Link, LinkError> {
        self.connect(address, HUB_NAME).await
    }

    /// Connects to the node `name` at `host:port`. Cancel-safe.
    pub async fn connect_node(&self, address: &str, name: &NodeName) -> Result<Link, LinkError> {
        let link = self.connect(address, NODE_NAME).await?;
        if link.peer() == name {
            return Ok(link);
        }
        link.close("expected another node at this address");
        metrics::count(metrics::DIALS_FAILED);
        Err(LinkError::OtherNode(link.peer().clone()))
    }

    /// Connects to any node at `host:port`. If the host has several addresses, picks one at random, because the
    /// first one may be this node's. Cancel-safe.
    pub(crate) async fn connect_any(&self, address: &str) -> Result<Link, LinkError> {
        let remotes = tokio::net::lookup_host(address).await;
        let mut remotes: Vec<_> = remotes.map_err(LinkError::Resolve)?.collect();
        fastrand::shuffle(&mut remotes);
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        self.dial_any(remotes.into_iter(), NODE_NAME, deadline)
            .await
    }

    /// Connects to the hub that the peer of `carrier` uses, through a tunnel that runs in `tasks`. Cancel-safe.
    pub(crate) async fn connect_hub_through(
        &self,
        carrier: &Link,
        tasks: &TaskGroup,
    ) -> Result<Link, LinkError> {
        // The tunnel's entrance is a loopback socket, which the dialler takes for the hub.
        let entrance = async {
            let dialler = (Ipv4Addr::LOCALHOST, self.dialler.local_addr()?.port());
            let socket = tunnel::Socket::connect(dialler.into()).await?;
            std::io::Result::Ok((socket.local_addr()?, socket))
        };
        let (address, socket) = entrance.await.map_err(LinkError::Resolve)?;
        let opened = timeout(HANDSHAKE_TIMEOUT, carrier.open(StreamKind::Tunnel)).await;
        let (send, recv) = opened.map_err(|_| LinkError::Timeout)??;
        let (open, closed) = oneshot::channel::<()>();
        let tunnel = task::spawn_guarded(tasks, "tunnel", async move {
            tunnel::carry(socket, send, recv).await;
            drop(open);
        });
        let address = address.to_string();
        let link = tokio::select! {
            link = self.connect_hub(&address) => link?,
            _ = closed => return Err(LinkError::Rejected(format!("{} closed the tunnel", carrier.peer()))),
        };
        // The tunnel now ends when the link falls silent, so that calls can finish after the session has ended.
        tunnel.disarm();
        Ok(link)
    }

    /// Accepts the next link, or returns `None` after shutdown. Cancel-safe.
    pub async fn accept(&self) -> Option<Link> {
        self.accepted.lock().await.recv().await
    }

    async fn connect(&self, address: &str, server_name: &str) -> Result<Link, LinkError> {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        match timeout_at(deadline, tokio::net::lookup_host(address)).await {
            Ok(Ok(remotes)) => self.dial_any(remotes, server_name, deadline).await,
            Ok(Err(error)) => Err(LinkError::Resolve(error)),
            Err(_) => Err(LinkError::Timeout),
        }
        .inspect_err(|_| metrics::count(metrics::DIALS_FAILED))
    }

    /// Returns the first link that is established. If all fail, a failed handshake is reported rather than a timeout.
    pub(super) async fn dial_any(
        &self,
        remotes: impl Iterator<Item = SocketAddr>,
        server_name: &str,
        deadline: Instant,
    ) -> Result<Link, LinkError> {
        let mut error = LinkError::Timeout;
        let dial = |remote| self.dial(remote, server_name);
        let dials = connect::first(remotes.collect(), dial, |new| {
            if !matches!(error, LinkError::Handshake(_)) {
                error = new;
            }
        });
        let link = timeout_at(deadline, dials).await;
        link.ok().flatten().ok_or(error)
    }

    async fn dial(&self, remote: SocketAddr, server_name: &str) -> Result<Link, LinkError> {
        let client = self.peers.tls.current().client.clone();
        let connecting = self.dialler.connect_with(client, remote, server_name)?;
        let connection = connecting.await.map_err(CloseReason::from)?;
        self.peers.admit(connection).map_err(LinkError::Rejected)
    }
}

fn bind(
    address: SocketAddr,
    server: Option<quinn::ServerConfig>,
) -> Result<(quinn::Endpoint, SocketAddr), OpenError> {
    #[cfg(feature = "simulation")]
    if let Some(bound) = super::simulation::bind(address.port(), server.clone()) {
        return Ok(bound);
    }
    let failed = |source| OpenError::Bind { address, source };
    let socket = UdpSocket::bind(address).map_err(failed)?;
    let bound = socket.local_addr().map_err(failed)?;
    let options = SockRef::from(&socket);
    let resized = options.set_recv_buffer_size(SOCKET_BYTES);
    if let Err(error) = resized.and(options.set_send_buffer_size(SOCKET_BYTES)) {
        tracing::debug!(%error, "cannot enlarge the UDP socket buffers");
    }
    let runtime = Arc::new(BatchingRuntime);
    let endpoint = quinn::Endpoint::new(EndpointConfig::default(), server, socket, runtime);
    Ok((endpoint.map_err(failed)?, bound))
}

/// Lets the calls of a busy link share packets.
#[derive(Debug)]
struct BatchingRuntime;

impl Runtime for BatchingRuntime {
    fn new_timer(&self, at: std::time::Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(batching(task));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> std::io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> std::time::Instant {
        TokioRuntime.now()
    }
}

/// Runs handshakes concurrently, so that a slow peer does not delay others.
async fn accept_links(
    listener: quinn::Endpoint,
    peers: Arc<Peers>,
    accepted: mpsc::Sender<Link>,
    tasks: TaskGroup,
) {
    let slots = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Some(incoming) = listener.accept().await {
        let running = HANDSHAKES_MAX - slots.available_permits();
        if running >= UNVALIDATED_HANDSHAKES_MAX && !incoming.remote_address_validated() {
            // On error the attempt is dropped, which rejects it.
            let _ = incoming.retry();
            continue;
        }
        let Ok(slot) = slots.clone().try_acquire_owned() else {
            metrics::link_rejected("busy");
            incoming.refuse();
            continue;
        };
        let peers = peers.clone();
        let accepted = accepted.clone();
        task::spawn(&tasks, "handshake", async move {
            let remote = incoming.remote_address();
            match handshake(incoming, &peers).await {
                Ok(link) => drop(accepted.send(link).await),
                Err(error) => {
                    metrics::link_rejected("handshake");
                    tracing::info!(%remote, %error, "link handshake failed");
                }
            }
            drop(slot);
        });
    }
}

async fn handshake(incoming: Incoming, peers: &Peers) -> Result<Link, LinkError> {
    let server = peers.tls.current().server.clone();
    let connecting = incoming.accept_with(server).map_err(CloseReason::from)?;
    match timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => peers.admit(connection).map_err(LinkError::Rejected),
        Ok(Err(error)) => Err(CloseReason::from(error).into()),
        Err(_) => Err(LinkError::Timeout),
    }
}

async fn close_on_stop(endpoint: quinn::Endpoint, token: CancellationToken) {
    token.cancelled().await;
    endpoint.close(VarInt::from_u32(0), b"the node is stopping");
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
}

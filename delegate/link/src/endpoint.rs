//! [`Endpoint`]: the object through which a node dials and accepts links (QUIC connections to other nodes).
//!
//! Outgoing links are delegated to `dialler.rs`. Incoming links arrive at the endpoint's UDP port, or inside TCP
//! connections that the machine's `Router` hands over. This module runs their handshakes, and limits how many run at once.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use meridian_runtime::{TaskGroup, limits::client_network, tls::TlsError};
use quinn::{Incoming, VarInt};
use tokio::{
    sync::{Mutex, mpsc},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    config::LinkConfig,
    connection::Link,
    dialler::{self, Dialler},
    error::LinkError,
    identity::NodeIdentity,
    metrics,
    name::NodeName,
    net,
    peers::Peers,
    pool::{Eviction, Pool},
    route::{Router, Service},
    socket::{Path, Socket},
    stream::CloseReason,
    task,
    timeouts::TIMEOUTS,
    tls,
};

/// The limit on concurrent incoming handshakes. UDP and TCP each have this many. A handshake costs about 0.5 ms of CPU time.
pub(crate) const HANDSHAKES_MAX: usize = 256;

/// Beyond this many handshakes, peers must first validate their address with a QUIC retry.
const UNVALIDATED_HANDSHAKES_MAX: usize = 64;

/// Time to deliver close frames at shutdown. A broken link would otherwise delay it by many seconds.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Established links that wait for [`Endpoint::accept`].
const ACCEPTED_MAX: usize = 64;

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

/// Dials and accepts links. Reloads the certificate files when they change.
pub struct Endpoint {
    local_addr: SocketAddr,
    listener: Option<Arc<Socket>>,
    pub(crate) dialler: Arc<Dialler>,
    peers: Arc<Peers>,
    accepted: Mutex<mpsc::Receiver<Link>>,
}

impl Endpoint {
    /// Opens an endpoint with a certificate that names `me`. Without `listen`, the endpoint only dials. Stopping `tasks`
    /// closes all of the endpoint's links.
    pub fn open(
        listen: Option<SocketAddr>,
        config: &LinkConfig,
        me: &NodeName,
        tasks: &TaskGroup,
    ) -> Result<Self, OpenError> {
        let _threads = tasks.enter();
        let peers = Arc::new(Peers::new(tls::reloading(config, me)?));
        let (quic, socket, mut local_addr) = bind((Ipv4Addr::UNSPECIFIED, 0).into(), None, tasks)?;
        let dialler = Arc::new(Dialler {
            quic,
            socket,
            peers: peers.clone(),
            router: config.router.clone(),
            udp_history: Default::default(),
            tasks: tasks.clone(),
        });
        let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
        let mut listener = None;
        if let Some(address) = listen {
            let server = (*peers.tls.current().server).clone();
            let (quic, socket, bound) = bind(address, Some(server), tasks)?;
            local_addr = bound;
            listener = Some(socket.clone());
            let accepting = accept_links(quic, socket, peers.clone(), sender, tasks.clone());
            task::spawn_permanent(tasks, "handshakes", accepting);
        }
        task::spawn_permanent(tasks, "revocations", peers.clone().enforce_revocations());
        Ok(Self {
            local_addr,
            listener,
            dialler,
            peers,
            accepted: Mutex::new(receiver),
        })
    }

    /// Also accepts the links that arrive for `service` at the machine's TCP port. Does nothing if the endpoint does not listen.
    pub fn accept_tcp(&self, service: Service) {
        let Some(socket) = self.listener.clone() else {
            return;
        };
        let mut connections = self.router().accept(service);
        let tasks = self.dialler.tasks.clone();
        task::spawn(&self.dialler.tasks, "carriers", async move {
            while let Some(incoming) = connections.recv().await {
                let path = incoming.path();
                let caller = Some(incoming.owner());
                let socket = socket.clone();
                let stop = tasks.token();
                let carry = move |stream| socket.add_tcp(stream, path, caller, stop).1;
                tasks.spawn("carrier", incoming.serve(carry));
            }
        });
    }

    /// The router that finds the paths of outgoing links.
    pub fn router(&self) -> &Router {
        &self.dialler.router
    }

    /// The name and the rights that this node's own certificate states.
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
        self.dialler.connect(address, Service::Hub).await
    }

    /// Connects to the node `name` at `host:port`. Cancel-safe.
    pub async fn connect_node(&self, address: &str, name: &NodeName) -> Result<Link, LinkError> {
        let link = self.connect_any(address).await?;
        dialler::expect(link, name).inspect_err(|_| metrics::count(metrics::DIALS_FAILED))
    }

    /// Connects to any node at `host:port`. If the host has several addresses, picks one at random. Cancel-safe.
    pub async fn connect_any(&self, address: &str) -> Result<Link, LinkError> {
        self.dialler.connect(address, Service::Relay).await
    }

    /// Records that an outgoing link has stopped working. If that keeps happening over UDP, later links to the peer prefer TCP.
    pub fn report_silence(&self, link: &Link) {
        let peer = link.peer();
        let history = &self.dialler.udp_history;
        if (link.carrier()).is_some_and(|carrier| carrier.path == Path::Udp)
            && let Some(pause) = history.lock().add_loss(peer, Instant::now())
        {
            tracing::warn!(node = %peer, ?pause, "links over UDP keep falling silent, preferring TCP");
        }
    }

    /// Accepts the next link, or returns `None` after shutdown. Cancel-safe.
    pub async fn accept(&self) -> Option<Link> {
        self.accepted.lock().await.recv().await
    }
}

fn bind(
    address: SocketAddr,
    server: Option<quinn::ServerConfig>,
    tasks: &TaskGroup,
) -> Result<(quinn::Endpoint, Arc<Socket>, SocketAddr), OpenError> {
    let failed = |source| OpenError::Bind { address, source };
    let socket = net::bind_udp(address)
        .and_then(Socket::new)
        .map_err(failed)?;
    let quic = net::start_quic(socket.clone(), server).map_err(failed)?;
    let bound = quic.local_addr().map_err(failed)?;
    tasks.spawn_permanent("endpoint", close_on_stop(quic.clone(), tasks.token()));
    task::spawn_permanent(tasks, "aliases", socket.clone().expire_aliases());
    Ok((quic, socket, bound))
}

/// Runs handshakes concurrently, so that a slow peer does not delay others.
async fn accept_links(
    listener: quinn::Endpoint,
    socket: Arc<Socket>,
    peers: Arc<Peers>,
    accepted: mpsc::Sender<Link>,
    tasks: TaskGroup,
) {
    // UDP and TCP have separate pools. The TCP port lets only machines of the installation reach a handshake, so a flood
    // of UDP handshakes from strangers cannot delay links over TCP.
    let [over_udp, over_tcp] = [(); 2].map(|()| Pool::new(HANDSHAKES_MAX, Eviction::Newest));
    while let Some(incoming) = listener.accept().await {
        let carrier = socket.carrier(incoming.remote_address());
        let remote = (carrier.as_ref()).map_or(incoming.remote_address(), |carrier| carrier.remote);
        let is_busy = over_udp.len() >= UNVALIDATED_HANDSHAKES_MAX;
        let slot = match carrier.and_then(|carrier| carrier.caller.clone()) {
            Some(machine) => over_tcp.take(machine),
            None if is_busy && !incoming.remote_address_validated() => {
                // On error the attempt is dropped, which rejects it.
                let _ = incoming.retry();
                continue;
            }
            None => over_udp.take(client_network(remote.ip()).to_string()),
        };
        if slot.evicted.is_cancelled() {
            metrics::link_rejected("busy");
            incoming.refuse();
            continue;
        }
        let peers = peers.clone();
        let accepted = accepted.clone();
        let socket = socket.clone();
        task::spawn(&tasks, "handshake", async move {
            let running = handshake(incoming, &peers, &socket);
            let Some(result) = slot.evicted.run_until_cancelled(running).await else {
                return metrics::link_rejected("busy");
            };
            match result {
                Ok(link) => drop(accepted.send(link).await),
                // The peer has tried several paths at once, and has cancelled this handshake because another path was faster.
                Err(LinkError::Handshake(CloseReason::Remote(reason))) => {
                    tracing::debug!(%remote, reason, "link handshake cancelled");
                }
                Err(error) => {
                    metrics::link_rejected("handshake");
                    tracing::info!(%remote, %error, "link handshake failed");
                }
            }
            drop(slot);
        });
    }
}

async fn handshake(
    incoming: Incoming,
    peers: &Peers,
    socket: &Arc<Socket>,
) -> Result<Link, LinkError> {
    let server = peers.tls.current().server.clone();
    let connecting = incoming.accept_with(server).map_err(CloseReason::from)?;
    match timeout(TIMEOUTS.handshake, connecting).await {
        Ok(Ok(connection)) => peers.admit(connection, socket).map_err(LinkError::Rejected),
        Ok(Err(error)) => Err(CloseReason::from(error).into()),
        Err(_) => Err(LinkError::Timeout),
    }
}

async fn close_on_stop(endpoint: quinn::Endpoint, token: CancellationToken) {
    token.cancelled().await;
    endpoint.close(VarInt::from_u32(0), b"the node is stopping");
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
}

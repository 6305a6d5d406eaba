//! Finds a path for each outgoing link, and moves the link when that path fails or a better one works.
//!
//! Only a complete handshake with the peer shows that a path works. No load balancer or machine in between can fake one.

use std::{
    collections::BTreeSet,
    future::poll_fn,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use meridian_runtime::{TaskGroup, connect, dns};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    connection::{Link, WeakLink},
    flows::LostFlows,
    identity::HUB_NAME,
    metrics,
    name::NodeName,
    net,
    peers::Peers,
    route::{ATTEMPT_DELAY, Connection, RouteError, Router, Service, Target},
    socket::{Path, Socket},
    stream::CloseReason,
    task,
};

/// Covers DNS, two round trips of 220 ms, and two lost packets at up to a second each.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a link that does not use UDP tries the better paths.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// The TLS server name of every node.
const NODE_NAME: &str = "node.meridian.internal";

/// Why a link could not be established.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum LinkError {
    #[error("cannot resolve the address: {0}")]
    Resolve(io::Error),
    #[error("cannot open a UDP socket: {0}")]
    Socket(io::Error),
    #[error("no response within {HANDSHAKE_TIMEOUT:?}")]
    Timeout,
    #[error("the TCP connection has ended during the handshake")]
    Interrupted,
    #[error(transparent)]
    Route(#[from] RouteError),
    #[error(transparent)]
    Connect(#[from] quinn::ConnectError),
    #[error(transparent)]
    Handshake(#[from] CloseReason),
    #[error("{0}")]
    Rejected(String),
    #[error("the address belongs to another node, {0}")]
    OtherNode(NodeName),
}

pub(crate) struct Dialler {
    pub(crate) quic: quinn::Endpoint,
    pub(crate) socket: Arc<Socket>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) router: Arc<Router>,
    /// The regions to which the last link has needed TCP.
    pub(crate) without_udp: Mutex<BTreeSet<String>>,
    pub(crate) lost_flows: Mutex<LostFlows>,
    pub(crate) tasks: TaskGroup,
}

/// Releases the alias of a handshake that fails or is cancelled.
struct PendingAlias<'a>(&'a Socket, Option<SocketAddr>);

impl Drop for PendingAlias<'_> {
    fn drop(&mut self) {
        if let Some(alias) = self.1 {
            self.0.release(alias);
        }
    }
}

impl Dialler {
    /// Connects to the hub or relay at `address`. Cancel-safe.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        address: &str,
        service: Service,
    ) -> Result<Link, LinkError> {
        let link = self.find_path(address, service, None).await;
        let link = link.inspect_err(|_| metrics::count(metrics::DIALS_FAILED))?;
        let keeping = (self.clone()).keep_path(link.downgrade(), address.to_owned(), service);
        task::spawn(&self.tasks, "path", keeping);
        Ok(link)
    }

    async fn keep_path(self: Arc<Self>, link: WeakLink, address: String, service: Service) {
        let open = || link.upgrade().filter(|link| !link.is_closed());
        while let Some(carrier) = open().and_then(|link| link.carrier()) {
            let failed = carrier.failed.clone();
            let path = carrier.path.clone();
            drop(carrier);
            let has_failed = timeout(PROBE_INTERVAL, failed.cancelled()).await.is_ok();
            let current = (!has_failed).then_some(&path);
            if current == Some(&Path::Udp) || open().is_none() {
                continue;
            }
            let found = tokio::select! {
                found = self.find_path(&address, service, current) => found,
                // Any path will do now.
                () = failed.cancelled(), if !has_failed => continue,
            };
            if let Ok(probe) = found {
                if let Some(link) = open().filter(|link| link.peer() == probe.peer()) {
                    tracing::info!(node = %link.peer(), from = ?path, to = ?probe.path(), "link changed its path");
                    link.take_carrier_of(&probe);
                    // The peer follows when the first packet arrives.
                    link.send_datagram(Bytes::new());
                }
                probe.close("this was a test of the path");
            }
            sleep(ATTEMPT_DELAY).await;
        }
    }

    /// Tries the paths that are better than `current`, each with a head start over the next. Returns the first link.
    async fn find_path(
        &self,
        address: &str,
        service: Service,
        current: Option<&Path>,
    ) -> Result<Link, LinkError> {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let Some(target) = &self.router.target(address, service) else {
            return self.over_udp(address, service, deadline).await;
        };
        let avoids_udp = self.lost_flows.lock().avoids(target.name(), Instant::now());
        let over_udp = async {
            if avoids_udp {
                // It is still better than no path.
                sleep(HANDSHAKE_TIMEOUT / 2).await;
            }
            let Some(shared) = target.site_address() else {
                return self.over_udp(address, service, deadline).await;
            };
            expect(
                self.over_udp(shared, service, deadline).await?,
                target.name(),
            )
        };
        let has_accepted = &AtomicBool::new(false);
        let over_tcp = async {
            // Load balancers seldom pass UDP. Where it works, it is two round trips ahead anyway.
            let region = &target.name().region;
            if target.site_address().is_none() && !self.without_udp.lock().contains(region) {
                sleep(ATTEMPT_DELAY).await;
            }
            let connection = target.connect().await?;
            has_accepted.store(true, Relaxed);
            if current == Some(&connection.path) {
                return Err(LinkError::Timeout);
            }
            match self.over_tcp(connection, target).await {
                // The machine in the middle may have crashed, and the next connection takes another one.
                Err(LinkError::Interrupted)
                    if current.is_none() && target.site_address().is_some() =>
                {
                    tracing::debug!(node = %target.name(), "repeating an interrupted handshake");
                    self.over_tcp(target.connect().await?, target).await
                }
                result => result,
            }
        };
        let mut attempts = FuturesUnordered::new();
        if current.is_none() || !avoids_udp {
            attempts.push(over_udp.boxed());
        }
        if current != Some(&Path::Tcp) {
            attempts.push(over_tcp.boxed());
        }
        if current.is_none() {
            for detour in self.router.detours(target) {
                attempts.push(Box::pin(async move {
                    // The failure of the direct path says more.
                    let connection = detour.await.map_err(|_| LinkError::Timeout)?;
                    // The peer is probably just busy, and more handshakes would make that worse.
                    if has_accepted.load(Relaxed) {
                        sleep(HANDSHAKE_TIMEOUT / 2).await;
                    }
                    let link = self.over_tcp(connection, target).await;
                    link.map_err(|_| LinkError::Timeout)
                }));
            }
        }
        let mut error = LinkError::Timeout;
        while let Ok(Some(result)) = timeout_at(deadline, attempts.next()).await {
            match result {
                Ok(link) => {
                    self.note_path(target, &link.path());
                    return Ok(link);
                }
                Err(refusal @ LinkError::Handshake(_)) if target.site_address().is_none() => {
                    return Err(refusal);
                }
                Err(LinkError::Timeout) => {}
                Err(other) => error = other,
            }
        }
        Err(error)
    }

    fn note_path(&self, target: &Target, path: &Path) {
        self.router.note_path(target, path);
        let region = &target.name().region;
        if *path == Path::Udp {
            self.without_udp.lock().remove(region);
        } else {
            self.without_udp.lock().insert(region.clone());
        }
    }

    async fn over_udp(
        &self,
        address: &str,
        service: Service,
        deadline: Instant,
    ) -> Result<Link, LinkError> {
        let remotes = timeout_at(deadline, dns::resolve(address)).await;
        let remotes = remotes.map_err(|_| LinkError::Timeout)?;
        let mut remotes = remotes.map_err(LinkError::Resolve)?;
        if service == Service::Relay {
            // The name may stand for all nodes of the region, and the first address may be this node's.
            fastrand::shuffle(&mut remotes);
        }
        self.over_any_flow(remotes, service, deadline).await
    }

    /// Returns the first link that is established. If all fail, a failed handshake is reported rather than a timeout.
    pub(crate) async fn over_any_flow(
        &self,
        remotes: Vec<SocketAddr>,
        service: Service,
        deadline: Instant,
    ) -> Result<Link, LinkError> {
        let mut error = LinkError::Timeout;
        let dial = |remote| async move {
            let alias = self.open_flow(remote).await.map_err(LinkError::Socket)?;
            self.handshake(alias, service).await
        };
        let dials = connect::first(remotes, dial, |new| {
            if !matches!(error, LinkError::Handshake(_)) {
                error = new;
            }
        });
        let link = timeout_at(deadline, dials).await;
        link.ok().flatten().ok_or(error)
    }

    /// Each attempt has a new source port, because a NAT or one of several routes may drop an old flow for ever.
    async fn open_flow(&self, remote: SocketAddr) -> io::Result<SocketAddr> {
        let any: IpAddr = match remote {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let flow = {
            let _threads = self.tasks.enter();
            net::bind_udp((any, 0).into())?
        };
        // Until Tokio has polled a new socket, it would refuse the first packet.
        let mut poller = flow.clone().create_io_poller();
        poll_fn(|context| poller.as_mut().poll_writable(context)).await?;
        Ok(self.socket.add_udp(flow, remote))
    }

    async fn over_tcp(&self, connection: Connection, target: &Target) -> Result<Link, LinkError> {
        let Connection {
            stream,
            path,
            remote,
        } = connection;
        let (alias, carrying) =
            (self.socket).add_tcp(stream, (path, remote), None, self.tasks.token());
        self.tasks.spawn("carrier", carrying);
        // QUIC would repeat its packets until the deadline.
        let failed = self.socket.carrier(alias).map(|it| it.failed.clone());
        let failed = failed.ok_or(LinkError::Interrupted)?;
        tokio::select! {
            biased;
            link = self.handshake(alias, target.service) => expect(link?, target.name()),
            () = failed.cancelled() => Err(LinkError::Interrupted),
        }
    }

    async fn handshake(&self, alias: SocketAddr, service: Service) -> Result<Link, LinkError> {
        let mut pending = PendingAlias(&self.socket, Some(alias));
        let server_name = if service == Service::Hub {
            HUB_NAME
        } else {
            NODE_NAME
        };
        let client = self.peers.tls.current().client.clone();
        let connecting = self.quic.connect_with(client, alias, server_name)?;
        let connection = connecting.await.map_err(CloseReason::from)?;
        let link = self.peers.admit(connection, &self.socket);
        let link = link.map_err(LinkError::Rejected)?;
        pending.1 = None;
        Ok(link)
    }
}

/// Closes `link` unless it leads to `name`.
pub(crate) fn expect(link: Link, name: &NodeName) -> Result<Link, LinkError> {
    if link.peer() == name {
        return Ok(link);
    }
    link.close("expected another node at this address");
    Err(LinkError::OtherNode(link.peer().clone()))
}

//! Establishes outgoing links (QUIC connections to other nodes), and keeps each link on the best path that works.
//!
//! 1. `find_path` runs QUIC handshakes over UDP, direct TCP and detours through other machines. The state machine in
//!    `route/search.rs` decides which handshakes start, and when. The first complete handshake becomes the link.
//! 2. `keep_path` then watches the link's carrier, which is the UDP flow or TCP connection that transports its packets. If
//!    the carrier fails, the task searches for any other path. While the link does not use UDP, the task also searches for
//!    a better path periodically.
//! 3. A successful search yields a second link, the probe. The original link takes over the probe's carrier, and the probe
//!    is closed. The streams of the original link continue.
//!
//! A link only ever moves to a path on which a handshake with the same peer has completed. An accepted TCP connection is
//! not enough, because a load balancer or a machine in between may accept a connection and then deliver nothing.

use std::{
    future::poll_fn,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::FutureExt;
use meridian_runtime::{TaskGroup, connect, dns};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    connection::{Link, WeakLink},
    error::LinkError,
    flows::UdpHistory,
    identity::HUB_NAME,
    metrics,
    name::NodeName,
    net,
    peers::Peers,
    route::{Connection, Driver, Goal, Handshake, Outcome, Request, Router, Service, Target},
    socket::{Path, Socket},
    stream::CloseReason,
    task,
    timeouts::TIMEOUTS,
};

/// The TLS server name of every node.
const NODE_NAME: &str = "node.meridian.internal";

pub(crate) struct Dialler {
    pub(crate) quic: quinn::Endpoint,
    pub(crate) socket: Arc<Socket>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) router: Arc<Router>,
    pub(crate) udp_history: Mutex<UdpHistory>,
    pub(crate) tasks: TaskGroup,
}

/// Releases the socket's alias (the address by which QUIC refers to a carrier) if a handshake fails or is cancelled.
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
        let link = link.map(|link| link.expect("only a link with a path can keep that path"));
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
            let has_failed = timeout(TIMEOUTS.link_probe_interval, failed.cancelled())
                .await
                .is_ok();
            let current = if has_failed { None } else { Some(&path) };
            if current == Some(&Path::Udp) || open().is_none() {
                continue;
            }
            let found = tokio::select! {
                found = self.find_path(&address, service, current) => found,
                // The current path has just failed. Start a search for any path instead of a better path.
                () = failed.cancelled(), if !has_failed => continue,
            };
            if let Ok(Some(probe)) = found {
                if let Some(link) = open().filter(|link| link.peer() == probe.peer()) {
                    tracing::info!(node = %link.peer(), from = ?path, to = ?probe.path(), "link changed its path");
                    link.take_carrier_of(&probe);
                    // The peer switches to the new carrier when the first packet arrives on it, so send a packet now.
                    link.send_datagram(Bytes::new());
                }
                probe.close("this was a test of the path");
            }
            sleep(TIMEOUTS.head_start).await;
        }
    }

    /// Returns a new link, or `None` if no path is better than `current`.
    async fn find_path(
        &self,
        address: &str,
        service: Service,
        current: Option<&Path>,
    ) -> Result<Option<Link>, LinkError> {
        let now = Instant::now();
        let deadline = now + TIMEOUTS.handshake;
        let Some(target) = self.router.target(address, service) else {
            return self.over_udp(address, service, deadline).await.map(Some);
        };
        let target = &target;
        let goal = Goal::Link {
            current: current.cloned(),
            udp: self.udp_history.lock().status(target.name(), now),
        };
        let run = move |handshake: Handshake<Connection>| match handshake {
            Handshake::Udp => self.over_udp_to(target, address, deadline).boxed(),
            Handshake::Tcp(_, connection) => self.over_tcp(connection, target).boxed(),
        };
        let mut driver = Driver::start(target, goal);
        let link = loop {
            match driver.next_request().await {
                Request::Handshake(handshake) => driver.run_handshake(handshake, run),
                Request::Finish(Outcome::Link(result)) => break result?,
                Request::Finish(Outcome::NoBetterPath) => return Ok(None),
                Request::Finish(Outcome::Connection(_)) => {
                    unreachable!("a search for a link runs a handshake on each connection")
                }
            }
        };
        let path = link.path();
        self.udp_history.lock().note_path(target.name(), &path);
        Ok(Some(link))
    }

    async fn over_udp_to(
        &self,
        target: &Target,
        address: &str,
        deadline: Instant,
    ) -> Result<Link, LinkError> {
        let Some(shared) = target.site_address() else {
            return self.over_udp(address, target.service, deadline).await;
        };
        // The load balancer may have picked another machine of the site.
        let link = self.over_udp(shared, target.service, deadline).await?;
        expect(link, target.name())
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

    /// Dials `remotes` over UDP, and returns the first link that is established. If all attempts fail, the error of a
    /// failed handshake takes precedence over a timeout.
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

    /// Opens a UDP flow to `remote`, and returns its alias. Each flow has a new source port, because a NAT or one of
    /// several routes may drop the packets of an old flow permanently.
    async fn open_flow(&self, remote: SocketAddr) -> io::Result<SocketAddr> {
        let any: IpAddr = match remote {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let flow = {
            let _threads = self.tasks.enter();
            net::bind_udp((any, 0).into())?
        };
        // Wait until the socket is writable. Tokio refuses to send on a socket that it has not polled yet.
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
        // Stop as soon as the TCP connection ends. Otherwise QUIC would retransmit its packets until the deadline.
        let failed = self
            .socket
            .carrier(alias)
            .map(|carrier| carrier.failed.clone());
        let failed = failed.ok_or(LinkError::Interrupted)?;
        tokio::select! {
            biased;
            link = self.handshake(alias, target.service) => expect(link?, target.name()),
            () = failed.cancelled() => {
                tracing::debug!(node = %target.name(), "handshake interrupted");
                Err(LinkError::Interrupted)
            }
        }
    }

    async fn handshake(&self, alias: SocketAddr, service: Service) -> Result<Link, LinkError> {
        let mut pending = PendingAlias(&self.socket, Some(alias));
        // Only a hub's certificate is valid for `HUB_NAME`, so TLS itself checks that the peer may act as a hub.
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

/// Returns `link` if its peer is `name`. Otherwise closes the link and returns an error.
pub(crate) fn expect(link: Link, name: &NodeName) -> Result<Link, LinkError> {
    if link.peer() == name {
        return Ok(link);
    }
    link.close("expected another node at this address");
    Err(LinkError::OtherNode(link.peer().clone()))
}

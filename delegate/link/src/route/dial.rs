//! Opens TCP connections to another machine's port, and performs the I/O for the [`Search`] that chooses between paths.
//!
//! A [`Target`] is the machine and service to reach. It can dial the machine directly, take a detour through a third
//! machine, or open a tunnel inside the node's existing link to its hub. A [`Driver`] runs these attempts when the search
//! asks for them, and reports their results to the search. The router and the dialler of links are the callers.

use std::{
    future::poll_fn,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    task::Poll,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use meridian_runtime::{TaskGroup, connect::Stream, dns};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, sleep_until, timeout},
};

use super::{
    header::{Header, Origin, Reply, Service},
    history::History,
    search::{Action, Attempt, Destination, Event, Found, Goal, Handshake, Outcome, Search, Via},
    table::{DETOUR_HOPS, Peer, Routes},
};
use crate::{
    connection::{Link, WeakLink},
    error::{LinkError, RouteError, RouteFailure},
    name::NodeName,
    net::{self, OnDrop},
    socket::Path,
    stream::StreamKind,
    task,
    timeouts::TIMEOUTS,
    tunnel,
};

/// The state that all path searches of one router share, besides the list of machines.
#[derive(Default)]
pub(super) struct SearchContext {
    pub(super) history: History,
    /// A node of the region that reaches the home without a detour.
    pub(super) neighbour: Option<NodeName>,
    /// The node's link to its hub, and the task group in which tunnels through that link run.
    pub(super) hub: Option<(WeakLink, TaskGroup)>,
}

/// A connection that its target has accepted.
pub(crate) struct Connection {
    pub(crate) stream: Stream,
    pub(crate) path: Path,
    /// The next machine on the path.
    pub(crate) remote: SocketAddr,
}

/// The destination of a connection: one service of one machine.
pub(crate) struct Target {
    pub(super) routes: Arc<Routes>,
    pub(super) peer: Peer,
    pub(crate) service: Service,
    pub(super) origin: Origin,
    /// Proves that this machine has a token for joining. See [`Header::ticket`].
    pub(super) ticket: Vec<u8>,
    pub(super) context: Arc<Mutex<SearchContext>>,
}

/// Performs the actions of a [`Search`]. Dropping the driver cancels all attempts.
pub(crate) struct Driver<'a> {
    target: &'a Target,
    detours: Vec<&'a Peer>,
    search: Search<Connection, Link>,
    running: Vec<(Attempt, BoxFuture<'a, Event<Connection, Link>>)>,
}

/// An action that a [`Driver`] leaves to its caller.
pub(crate) enum Request {
    /// Pass this handshake to [`Driver::run_handshake`].
    Handshake(Handshake<Connection>),
    /// The search is over.
    Finish(Outcome<Connection, Link>),
}

impl Target {
    pub(crate) fn name(&self) -> &NodeName {
        &self.peer.name
    }

    /// The address of the target's site, if this machine has to dial that instead of the target's own address.
    pub(crate) fn site_address(&self) -> Option<&str> {
        self.routes.site_address(&self.peer)
    }

    /// Whether an `error` from [`Self::connect`] shows that the machine is up but its node is stopped.
    pub(super) fn is_stopped(&self, error: &RouteError) -> bool {
        let has_balancer = self.site_address().is_some();
        error.failure.shows_stopped_node(has_balancer)
    }

    /// Connects without a detour.
    pub(super) async fn connect(&self) -> Result<Connection, RouteError> {
        self.find_connection(Goal::Direct).await
    }

    /// Connects along the first path that works. If all paths fail, returns the error of the direct path.
    pub(super) async fn connect_any(&self) -> Result<Connection, RouteError> {
        self.find_connection(Goal::Stream).await
    }

    /// Connects through `via`, or through any machine behind its site's address.
    pub(super) async fn connect_through(&self, via: &Peer) -> Result<Connection, RouteFailure> {
        let connecting = timeout(TIMEOUTS.detour, self.attempt(via, DETOUR_HOPS));
        let connection = connecting.await.unwrap_or(Err(RouteFailure::Timeout))?;
        let label = match self.routes.backends(via) {
            1 => via.name.to_string(),
            _ => via.name.region.clone(),
        };
        Ok(Connection {
            path: Path::Detour(label),
            ..connection
        })
    }

    /// Records that `path` has reached the target. Only a caller that has tested a single path needs this: a search across
    /// several paths records its own result.
    pub(super) fn note_path(&self, path: &Path) {
        self.context.lock().history.note_path(self.name(), path);
    }

    async fn find_connection(&self, goal: Goal) -> Result<Connection, RouteError> {
        let mut driver = Driver::start(self, goal);
        let Request::Finish(Outcome::Connection(result)) = driver.next_request().await else {
            unreachable!("only a search for a link has handshakes or ends without a connection");
        };
        result
    }

    /// Returns the node's link to the target, if that link can carry the service.
    fn link_for_tunnel(&self) -> Option<(Link, TaskGroup)> {
        if self.service != Service::Installation {
            return None;
        }
        let context = self.context.lock();
        let (link, tasks) = context.hub.as_ref()?;
        let link = link.upgrade()?;
        if link.peer() != self.name() {
            return None;
        }
        Some((link, tasks.clone()))
    }

    async fn open_tunnel(&self) -> Option<Connection> {
        let (link, tasks) = self.link_for_tunnel()?;
        let (mut send, mut recv) = link.open(StreamKind::Tunnel).await.ok()?;
        send.frame(Bytes::new()).await.ok()?;
        recv.frame().await.ok()??;
        let (stream, carrying) = tunnel::open(send, recv);
        task::spawn(&tasks, "tunnel", carrying);
        Some(Connection {
            stream,
            path: link.path(),
            remote: link.remote_address(),
        })
    }

    /// Dials `next`, sends the header and waits for the reply. `hops` is how often the connection may be passed on from there.
    async fn attempt(&self, next: &Peer, hops: u32) -> Result<Connection, RouteFailure> {
        let routes = &self.routes;
        let (mut stream, remote) = match routes.site_address(next) {
            Some(shared) => net::connect_tcp(&dns::resolve(shared).await?, OnDrop::Reset).await?,
            None => connect_plain(Some(routes), &next.address()).await?,
        };
        let mut header = Header {
            service: self.service.into(),
            target: self.peer.name.clone(),
            hops,
            sender: routes.me.name.clone(),
            origin: self.origin.to_wire(),
            signature: String::new(),
            ticket: self.ticket.clone(),
        };
        match self.origin {
            Origin::Own | Origin::Machine(_) => {
                header.signature = routes.signer.sign(&header.signed_part(&next.receiver()));
            }
            // A stranger's header stays unsigned, because this machine's signature would give the stranger the rights of a
            // machine.
            Origin::Stranger => {}
        }
        stream.write_all(&header.to_bytes()).await?;
        let byte = stream.read_u8().await.unwrap_or_default();
        let path = match Reply::try_from(i32::from(byte)) {
            Ok(Reply::Accepted) => Path::Tcp,
            Ok(Reply::PassedOn) => Path::Sibling,
            Ok(Reply::NotRunning) => return Err(RouteFailure::NotRunning),
            Ok(Reply::Unreachable) => return Err(RouteFailure::Unreachable),
            Ok(Reply::Forbidden) => return Err(RouteFailure::Forbidden),
            Err(_) => return Err(RouteFailure::NoMachine),
        };
        Ok(Connection {
            stream,
            path,
            remote,
        })
    }
}

impl<'a> Driver<'a> {
    /// Starts a search for a path to `target`.
    pub(crate) fn start(target: &'a Target, goal: Goal) -> Self {
        let routes = &target.routes;
        let mut detours = Vec::new();
        if goal.takes_detours(target.service) {
            let neighbour = target.context.lock().neighbour.clone();
            detours = routes.detours(&target.peer, neighbour.as_ref());
        }
        let destination = Destination {
            name: target.name().clone(),
            service: target.service,
            address: routes.entry(&target.peer),
            backends: target.site_address().map(|_| routes.backends(&target.peer)),
            detours: detours.len(),
            has_tunnel: target.link_for_tunnel().is_some(),
        };
        let history = &mut target.context.lock().history;
        Self {
            target,
            detours,
            search: Search::new(goal, destination, Instant::now(), history),
            running: Vec::new(),
        }
    }

    /// Runs the search until it needs a handshake or is over.
    pub(crate) async fn next_request(&mut self) -> Request {
        loop {
            match self.search.next_action() {
                Some(Action::Connect(via)) => self.connect(via),
                Some(Action::Cancel(attempt)) => {
                    self.running.retain(|(running, _)| *running != attempt)
                }
                Some(Action::Handshake(handshake)) => return Request::Handshake(handshake),
                Some(Action::Finish(outcome)) => return Request::Finish(outcome),
                None => {
                    let event = self.next_event().await;
                    let history = &mut self.target.context.lock().history;
                    self.search.handle(event, Instant::now(), history);
                }
            }
        }
    }

    /// Adds the future that `run` returns for `handshake` to the running attempts.
    pub(crate) fn run_handshake(
        &mut self,
        handshake: Handshake<Connection>,
        run: impl FnOnce(Handshake<Connection>) -> BoxFuture<'a, Result<Link, LinkError>>,
    ) {
        let attempt = handshake.attempt();
        let event = run(handshake).map(move |result| {
            let found = result.map(|link| Found {
                path: link.path(),
                value: link,
            });
            Event::Handshake(attempt, found)
        });
        self.running.push((attempt, event.boxed()));
    }

    fn connect(&mut self, via: Via) {
        let target = self.target;
        let connecting = match via {
            Via::Direct => {
                // A load balancer may pick another machine of the target's site, which then needs one hop to pass the
                // connection on.
                let hops = u32::from(target.site_address().is_some());
                target.attempt(&target.peer, hops).boxed()
            }
            Via::Tunnel => {
                let opening = target.open_tunnel();
                async move { opening.await.ok_or(RouteFailure::Unreachable) }.boxed()
            }
            Via::Detour(index) => target.connect_through(self.detours[index]).boxed(),
            Via::AnyDetour => {
                let index = fastrand::usize(..self.detours.len());
                target.connect_through(self.detours[index]).boxed()
            }
        };
        let event = connecting.map(move |result| {
            let found = result.map(|connection| Found {
                path: connection.path.clone(),
                value: connection,
            });
            Event::Connection(via, found)
        });
        self.running.push((Attempt::Tcp(via), event.boxed()));
    }

    async fn next_event(&mut self) -> Event<Connection, Link> {
        let wake_at = self.search.wake_at();
        let running = &mut self.running;
        let result = poll_fn(|context| {
            for index in 0..running.len() {
                if let Poll::Ready(event) = running[index].1.poll_unpin(context) {
                    drop(running.remove(index));
                    return Poll::Ready(event);
                }
            }
            Poll::Pending
        });
        let Some(wake_at) = wake_at else {
            return result.await;
        };
        tokio::select! {
            biased;
            event = result => event,
            () = sleep_until(wake_at) => Event::Timer,
        }
    }
}

/// Connects to `HOST:PORT` without a header. The caller must set a deadline.
pub(super) async fn connect_plain(
    routes: Option<&Routes>,
    address: &str,
) -> io::Result<(Stream, SocketAddr)> {
    // Reach this machine's own ports over loopback, because a NAT or a load balancer may not let a machine reach its own address.
    if let (Some(Routes { me, listen, .. }), Some((host, port))) = (routes, dns::split(address))
        && listen.is_unspecified()
        && me.has_host(host)
        && (me.port..=me.port + Service::ArbiterPeer.offset()).contains(&port)
    {
        let local = net::connect_tcp(&[(Ipv4Addr::LOCALHOST, port).into()], OnDrop::Finish).await;
        // If loopback fails for the main port, fall back to the advertised address. A command may run in another container
        // than its node, and `hub.listen` may have another port.
        if local.is_ok() || port != me.port {
            return local;
        }
    }
    net::connect_tcp(&dns::resolve(address).await?, OnDrop::Finish).await
}

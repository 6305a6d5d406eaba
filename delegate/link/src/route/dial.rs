//! Opens a connection along one path.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_runtime::{connect::Stream, dns};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, sleep_until, timeout, timeout_at},
};

use super::{
    header::{Header, Origin, Reply, Service},
    table::{DETOUR_HOPS, Peer, Routes},
};
use crate::{
    name::NodeName,
    net::{self, OnDrop},
    socket::Path,
};

/// The head start of one path over the next. Longer than a round trip.
pub(crate) const ATTEMPT_DELAY: Duration = Duration::from_millis(300);

/// For one hop: two round trips of 220 ms, and a lost SYN.
const HOP_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long a connection through a sibling waits for a direct one that was started with it.
const SIBLING_DELAY: Duration = Duration::from_millis(20);

/// How often the attempts through a load balancer are made, in case it keeps picking a dead machine.
const ROUNDS: u32 = 4;

/// A machine that has not replied for this long gets one attempt per dial. More would keep an overloaded site from recovering.
const SILENCE: Duration = Duration::from_secs(1);

/// When the first dial of each machine since its last reply has begun.
pub(super) type Unanswered = Arc<Mutex<BTreeMap<NodeName, Instant>>>;

/// Why there is no connection to a machine.
#[derive(Debug, thiserror::Error)]
#[error("TCP {address}: {failure}")]
pub struct RouteError {
    /// The `HOST:PORT` that was dialled.
    pub address: String,
    /// What happened there.
    pub failure: RouteFailure,
}

/// See [`RouteError`].
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RouteFailure {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no response")]
    Timeout,
    #[error("the connection was accepted, but no machine of the installation replied")]
    NoMachine,
    #[error("the node does not run")]
    NotRunning,
    #[error("the machine that accepted the connection cannot pass it on")]
    Unreachable,
    #[error("the machine there does not know this one, or is not the expected one")]
    Forbidden,
}

/// A connection that its target has accepted.
pub(crate) struct Connection {
    pub(crate) stream: Stream,
    pub(crate) path: Path,
    /// The next machine on the path.
    pub(crate) remote: SocketAddr,
}

/// A service of a machine.
pub(crate) struct Target {
    pub(super) routes: Arc<Routes>,
    pub(super) peer: Peer,
    pub(crate) service: Service,
    pub(super) origin: Origin,
    /// See [`Header::ticket`].
    pub(super) ticket: Vec<u8>,
    pub(super) unanswered: Unanswered,
}

impl Target {
    pub(crate) fn name(&self) -> &NodeName {
        &self.peer.name
    }

    /// The address that this machine has to use instead of the target's own.
    pub(crate) fn site_address(&self) -> Option<&str> {
        self.routes.site_address(&self.peer)
    }

    /// Whether `error` of [`Self::connect`] shows that the machine is up and its node is not. A load balancer's refusal
    /// shows nothing.
    pub(super) fn is_stopped(&self, error: &RouteError) -> bool {
        match &error.failure {
            RouteFailure::Io(error) => {
                error.kind() == io::ErrorKind::ConnectionRefused && self.site_address().is_none()
            }
            failure => matches!(failure, RouteFailure::NotRunning),
        }
    }

    /// Connects without a detour.
    pub(crate) async fn connect(&self) -> Result<Connection, RouteError> {
        let connecting = async {
            match self.site_address() {
                Some(_) => self.through_balancer().await,
                None => self.attempt(&self.peer, 0).await,
            }
        };
        self.within(HOP_TIMEOUT, &self.peer, connecting).await
    }

    /// Connects through `via`, or through any machine behind its site's address.
    pub(super) async fn connect_through(&self, via: &Peer) -> Result<Connection, RouteError> {
        let connecting = self.attempt(via, DETOUR_HOPS);
        let connection = self.within(HOP_TIMEOUT * 2, via, connecting).await?;
        let label = match self.routes.backends(via) {
            1 => via.name.to_string(),
            _ => via.name.region.clone(),
        };
        Ok(Connection {
            path: Path::Detour(label),
            ..connection
        })
    }

    async fn within(
        &self,
        limit: Duration,
        next: &Peer,
        connecting: impl Future<Output = Result<Connection, RouteFailure>>,
    ) -> Result<Connection, RouteError> {
        let result = timeout(limit, connecting).await;
        let result = result.unwrap_or(Err(RouteFailure::Timeout));
        result.map_err(|failure| RouteError {
            address: self.routes.entry(next),
            failure,
        })
    }

    async fn through_balancer(&self) -> Result<Connection, RouteFailure> {
        let since = *self
            .unanswered
            .lock()
            .entry(self.name().clone())
            .or_insert_with(Instant::now);
        if since.elapsed() < SILENCE {
            return self.race().await;
        }
        let first = self.attempt(&self.peer, 1).await?;
        if first.path == Path::Sibling
            && self.service.is_arbiter()
            && let Ok(Ok(other)) = timeout(2 * ATTEMPT_DELAY, self.race()).await
        {
            return Ok(other);
        }
        Ok(first)
    }

    /// Opens several connections at once, and prefers one that the balancer has given to the target itself. That one
    /// survives the loss of any other machine.
    async fn race(&self) -> Result<Connection, RouteFailure> {
        let backends = self.routes.backends(&self.peer);
        let width = match self.service {
            _ if backends == 1 => 1,
            Service::Ping | Service::Installation => 1,
            Service::Hub | Service::Relay => backends,
            // Unlike a link, these cannot move to a better path later.
            Service::ArbiterClient | Service::ArbiterPeer => backends * 2,
        };
        let mut attempts = FuturesUnordered::new();
        let mut result = Err(RouteFailure::Timeout);
        for round in 1..=ROUNDS {
            let count = if round == 1 { width } else { 1 };
            attempts.extend((0..count).map(|_| self.attempt(&self.peer, 1)));
            let wait = match round {
                ROUNDS => HOP_TIMEOUT,
                _ => ATTEMPT_DELAY,
            };
            let mut deadline = Instant::now() + wait;
            while let Ok(Some(next)) = timeout_at(deadline, attempts.next()).await {
                match next {
                    Ok(connection) if connection.path == Path::Tcp => return Ok(connection),
                    _ if result.is_ok() => {}
                    Err(RouteFailure::NotRunning) => return next,
                    Err(_) => result = next,
                    Ok(_) => {
                        deadline = Instant::now() + SIBLING_DELAY;
                        result = next;
                    }
                }
            }
            if result.is_ok() || round == ROUNDS {
                break;
            }
            // The balancer may be restarting.
            sleep_until(deadline).await;
        }
        result
    }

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
            // This machine's signature would give the stranger the rights of a machine.
            Origin::Stranger => {}
        }
        stream.write_all(&header.to_bytes()).await?;
        let byte = stream.read_u8().await.unwrap_or_default();
        let reply = Reply::try_from(i32::from(byte));
        if hops < DETOUR_HOPS
            && matches!(
                reply,
                Ok(Reply::Accepted | Reply::PassedOn | Reply::NotRunning)
            )
        {
            self.unanswered.lock().remove(self.name());
        }
        let path = match reply {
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

/// Connects to `HOST:PORT` without a header. The caller must set a deadline.
pub(super) async fn connect_plain(
    routes: Option<&Routes>,
    address: &str,
) -> io::Result<(Stream, SocketAddr)> {
    // A NAT or a load balancer may not let a machine reach its own address.
    if let (Some(Routes { me, listen, .. }), Some((host, port))) = (routes, dns::split(address))
        && listen.is_unspecified()
        && me.has_host(host)
        && (me.port..=me.port + Service::ArbiterPeer.offset()).contains(&port)
    {
        let local = net::connect_tcp(&[(Ipv4Addr::LOCALHOST, port).into()], OnDrop::Finish).await;
        // A command may run in another container than its node, and `hub.listen` may have another port.
        if local.is_ok() || port != me.port {
            return local;
        }
    }
    net::connect_tcp(&dns::resolve(address).await?, OnDrop::Finish).await
}

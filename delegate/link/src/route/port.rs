//! Serves a machine's one TCP port: hands each connection to a local service, or passes it on to another machine.
//!
//! 1. A new connection waits in the `silent` pool until its header has arrived.
//! 2. The port checks the header's signature and asks the routing table whether the sender may reach the target.
//! 3. The connection moves to the `members` pool if a machine has signed the header or the header has a valid ticket (the
//!    proof of a token for joining). Otherwise it moves to the small `strangers` pool.
//! 4. The port replies with one byte, and delivers the connection or splices it to the next machine.
//!
//! The port may be public. The pools are separate so that strangers can never use up the connections that machines need.

use std::{
    io,
    net::SocketAddr,
    pin::pin,
    sync::{Arc, Once},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, future::select};
use meridian_runtime::{TaskGroup, accept::BindError, connect::Stream, limits::client_network};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf},
    time::timeout,
};

use super::{
    dial::{Connection, Target, connect_plain},
    header::{Header, Origin, Reply, Service},
    router::{Incoming, Router},
    table::{Peer, PeerKind, Routes},
};
use crate::{
    net,
    pool::{Eviction, Pool, Slot},
    socket::Path,
    task,
};

/// How long the port waits for a header, and then again for the first byte after the header.
pub(super) const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit on connections that have not sent a header yet. It is high because they cost little, and because a machine's
/// connection must survive a flood for one round trip.
const SILENT_MAX: usize = 4096;

/// The limit on connections that have neither a valid signature nor a valid ticket.
pub(super) const STRANGERS_MAX: usize = 256;

/// The limit on the connections of machines. Each of a thousand machines keeps a link and a request for the installation's
/// record open, and some further connections are passed on.
const MEMBERS_MAX: usize = 4096;

/// The first byte of a TLS handshake. A caller that has neither a list of machines nor a token starts with TLS instead of a header.
const TLS_HANDSHAKE: u8 = 0x16;

/// How versions 1 and 2 of HAProxy's PROXY protocol start.
const PROXY_PROTOCOLS: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];

/// How many connections the accept loop takes before it yields to their tasks. This must be far below [`STRANGERS_MAX`].
const ACCEPTS_PER_TURN: usize = 16;

/// Serves the port at `address` until `tasks` stop.
///
/// `tasks` should have threads on which no client's work runs. The arbiter's traffic passes through this port, and a delay
/// of that traffic can cause a failover.
pub fn open_port(
    router: &Arc<Router>,
    address: SocketAddr,
    tasks: &TaskGroup,
) -> Result<(), BindError> {
    let _threads = tasks.enter();
    let mut connections = net::listen_tcp(address)?.enumerate();
    // Stay within the limit on open files. A connection that is passed on takes two descriptors, so these shares leave
    // over a third of the descriptors for everything else.
    let files = meridian_runtime::os::raise_open_files_limit().unwrap_or(u64::MAX);
    let members_max = (files / 4).min(MEMBERS_MAX as u64) as usize;
    let silent_max = (files / 8).min(SILENT_MAX as u64) as usize;
    let port = Arc::new(Port {
        router: router.clone(),
        silent: Pool::new(silent_max, Eviction::Oldest),
        strangers: Pool::new(STRANGERS_MAX, Eviction::Oldest),
        members: Pool::new(members_max, Eviction::Newest),
    });
    let group = tasks.clone();
    task::spawn_permanent(tasks, "port", async move {
        while let Some((count, (stream, source))) = connections.next().await {
            let slot = port.silent.take(client_network(source.ip()).to_string());
            let port = port.clone();
            task::spawn(&group, "connection", async move {
                if let Err(error) = port.serve(BufReader::new(stream), source, slot).await {
                    tracing::trace!(%source, %error, "connection failed");
                }
            });
            // Yield regularly, so that in a flood a machine's header is read before later connections evict its connection.
            if count % ACCEPTS_PER_TURN == 0 {
                tokio::task::yield_now().await;
            }
        }
    });
    Ok(())
}

struct Port {
    router: Arc<Router>,
    silent: Arc<Pool>,
    strangers: Arc<Pool>,
    members: Arc<Pool>,
}

impl Port {
    async fn serve(
        &self,
        mut stream: BufReader<Stream>,
        source: SocketAddr,
        mut slot: Slot,
    ) -> io::Result<()> {
        let reading = timeout(HEADER_TIMEOUT, read_header(&mut stream));
        let header = while_held(&slot, reading).await???.unwrap_or_default();
        let routes = self.router.routes().ok_or(io::ErrorKind::NotConnected)?;
        let token = routes.token_of(&header);
        if header.target().is_none() {
            slot = self.slot_for(token, source);
            return (self.deliver(Service::Installation, stream, (Path::Tcp, source), slot)).await;
        }
        // Drop the connection if the caller has already closed it. After a stall, most callers in the backlog have given
        // up, and serving them would keep the backlog full. The yield is needed because Tokio sees the end of a new
        // connection only after it has polled its sockets.
        tokio::task::yield_now().await;
        if let Some(error) = hang_up(&mut stream).now_or_never() {
            return Err(error);
        }
        let sender = routes.sender_of(&header);
        let Some(target) = permitted_target(&self.router, &routes, sender, &header) else {
            return reply(&mut stream, Reply::Forbidden).await;
        };
        let owner = match &target.origin {
            Origin::Machine(name) => Some(name.to_string()),
            Origin::Own | Origin::Stranger => token,
        };
        slot = self.slot_for(owner, source);
        let service = target.service;
        if *target.name() != routes.me.name {
            return while_held(&slot, pass_on(stream, &target)).await?;
        }
        if service.is_arbiter() {
            return while_held(&slot, pass_to_arbiter(stream, &target)).await?;
        }
        if service != Service::Ping && self.router.service(service).is_none() {
            return reply(&mut stream, Reply::NotRunning).await;
        }
        while_held(&slot, accept(&mut stream)).await??;
        let path = match sender {
            _ if header.origin() == Origin::Own => Path::Tcp,
            Some(via) if !via.shares_site_with(&routes.me) => Path::Detour(via.name.to_string()),
            Some(_) | None => Path::Sibling,
        };
        self.deliver(service, stream, (path, source), slot).await
    }

    /// Takes a slot in the pool for the caller. `owner` names the caller's machine or token, and is `None` for a stranger.
    fn slot_for(&self, owner: Option<String>, source: SocketAddr) -> Slot {
        match owner {
            Some(owner) => self.members.take(owner),
            None => self.strangers.take(client_network(source.ip()).to_string()),
        }
    }

    async fn deliver(
        &self,
        service: Service,
        stream: BufReader<Stream>,
        (path, remote): (Path, SocketAddr),
        slot: Slot,
    ) -> io::Result<()> {
        let queue = self.router.service(service);
        let queue = queue.ok_or(io::ErrorKind::NotConnected)?;
        let place = while_held(&slot, queue.reserve()).await?;
        place.map_err(io::Error::other)?.send(Incoming {
            connection: Connection {
                stream: Box::new(stream),
                path,
                remote,
            },
            is_stranger: slot.is_in(&self.strangers),
            slot: Some(slot),
        });
        Ok(())
    }
}

fn permitted_target(
    router: &Router,
    routes: &Arc<Routes>,
    sender: Option<&Peer>,
    header: &Header,
) -> Option<Target> {
    let service = Service::try_from(header.service).ok()?;
    let peer = routes.named(header.target()?)?;
    if !routes.permits(sender, service, peer, header.hops) {
        return None;
    }
    Some(Target {
        routes: routes.clone(),
        peer: peer.clone(),
        service,
        origin: accepted_origin(sender, header.origin()),
        ticket: header.ticket.clone(),
        context: router.context.clone(),
    })
}

/// Returns for whom this machine serves a connection or passes it on. `sender` is `None` without a valid signature.
pub(super) fn accepted_origin(sender: Option<&Peer>, claimed: Origin) -> Origin {
    let Some(sender) = sender else {
        return Origin::Stranger;
    };
    // Only an active hub may name an origin. Any other machine could name the owner whose share it wants to use up.
    if claimed != Origin::Own && sender.kind == PeerKind::Hub && sender.is_active {
        return claimed;
    }
    Origin::Machine(sender.name.clone())
}

async fn while_held<T>(slot: &Slot, work: impl Future<Output = T>) -> io::Result<T> {
    let result = slot.evicted.run_until_cancelled(work).await;
    result.ok_or_else(|| io::Error::other("too many connections"))
}

async fn read_header(stream: &mut BufReader<Stream>) -> io::Result<Option<Header>> {
    static WARNED: Once = Once::new();
    let start = stream.fill_buf().await?;
    if PROXY_PROTOCOLS
        .iter()
        .any(|greeting| start.starts_with(greeting))
    {
        WARNED.call_once(|| {
            tracing::warn!(
                "a connection has used the PROXY protocol. Turn that off at the load balancer"
            )
        });
    }
    match start.first() {
        Some(&TLS_HANDSHAKE) => Ok(None),
        Some(_) | None => Header::read(stream).await.map(Some),
    }
}

/// Returns when a caller that waits for a reply has closed its connection. Cancel-safe.
pub(super) async fn hang_up(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Error {
    match stream.fill_buf().await {
        Ok([]) => io::ErrorKind::UnexpectedEof.into(),
        Ok(_) => std::future::pending().await,
        Err(error) => error,
    }
}

async fn reply(stream: &mut BufReader<Stream>, reply: Reply) -> io::Result<()> {
    stream.write_u8(reply as u8).await
}

/// Replies with `Accepted`, and waits until the caller uses the connection. A caller tries several paths at once, and no
/// service should see the connections that the caller then drops.
async fn accept(stream: &mut BufReader<Stream>) -> io::Result<()> {
    reply(stream, Reply::Accepted).await?;
    match timeout(HEADER_TIMEOUT, stream.fill_buf()).await?? {
        [] => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

async fn pass_on(mut stream: BufReader<Stream>, target: &Target) -> io::Result<()> {
    let connected = tokio::select! {
        connected = target.connect() => connected,
        error = hang_up(&mut stream) => return Err(error),
    };
    match connected {
        Ok(next) => {
            reply(&mut stream, Reply::PassedOn).await?;
            splice(Box::new(stream), next.stream).await
        }
        Err(error) if target.is_stopped(&error) => reply(&mut stream, Reply::NotRunning).await,
        Err(_) => reply(&mut stream, Reply::Unreachable).await,
    }
}

async fn pass_to_arbiter(mut stream: BufReader<Stream>, target: &Target) -> io::Result<()> {
    accept(&mut stream).await?;
    let address = target.peer.address_of(target.service);
    let connecting = connect_plain(Some(&target.routes), &address);
    let (member, _) = timeout(HEADER_TIMEOUT, connecting).await??;
    splice(Box::new(stream), member).await
}

/// Copies data in both directions. When one direction has ended, the other direction gets a short time to finish.
pub(super) async fn splice(left: Stream, right: Stream) -> io::Result<()> {
    let (from_left, to_left) = tokio::io::split(left);
    let (from_right, to_right) = tokio::io::split(right);
    let forth = pin!(copy(from_left, to_right));
    let back = pin!(copy(from_right, to_left));
    let (first, rest) = select(forth, back).await.factor_first();
    let last = timeout(HEADER_TIMEOUT, rest).await?;
    first.and(last)
}

async fn copy(mut from: ReadHalf<Stream>, mut to: WriteHalf<Stream>) -> io::Result<()> {
    let copied = tokio::io::copy(&mut from, &mut to).await;
    copied.and(to.shutdown().await)
}

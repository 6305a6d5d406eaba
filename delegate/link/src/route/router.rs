//! [`Router`]: turns the address of a service into a connection to its machine, and hands incoming connections to local services.
//!
//! Each machine has one router. The `installation` crate gives it the list of machines, and links, requests to hubs and the
//! arbiter's etcd clients all dial through it. The parent module explains how paths are found.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use meridian_runtime::{
    TaskGroup,
    connect::{Connector, Stream},
};
use parking_lot::Mutex;
use tokio::{io::AsyncWriteExt, sync::mpsc};

use super::{
    dial::{Connection, SearchContext, Target, connect_plain},
    header::{Header, Origin, Service},
    table::{Peer, PeerKind, Routes},
};
use crate::{
    connection::Link,
    error::RouteFailure,
    name::NodeName,
    pool::Slot,
    socket::Path,
    stream::{RecvStream, SendStream},
    tunnel,
};

/// The limit on incoming connections that wait for their service to accept them.
const INCOMING_MAX: usize = 64;

/// Opens and accepts one machine's connections to the other machines.
///
/// Until it has [`Routes`], the router dials each address unchanged, and links use only UDP.
#[derive(Default)]
pub struct Router {
    state: Mutex<State>,
    pub(super) context: Arc<Mutex<SearchContext>>,
}

#[derive(Default)]
struct State {
    routes: Option<Arc<Routes>>,
    ticket: Vec<u8>,
    services: BTreeMap<Service, mpsc::Sender<Incoming>>,
}

/// A connection for a service of this machine.
pub struct Incoming {
    pub(super) connection: Connection,
    /// The connection's slot in the port's pool. It is `None` for a tunnel, which counts against the quota of its link instead.
    pub(super) slot: Option<Slot>,
    pub(super) is_stranger: bool,
}

impl Incoming {
    /// The caller's address, unless another machine has passed the connection on.
    pub fn source(&self) -> Option<IpAddr> {
        let Connection { path, remote, .. } = &self.connection;
        match path {
            Path::Udp | Path::Tcp => Some(remote.ip()),
            Path::Sibling | Path::Detour(_) => None,
        }
    }

    /// Whether the caller has shown neither a machine's signature nor a token's ticket.
    pub fn is_stranger(&self) -> bool {
        self.is_stranger
    }

    /// Names the machine, the token or the network whose share of the port the connection uses.
    pub(crate) fn owner(&self) -> String {
        let slot = self.slot.as_ref();
        slot.map(|slot| slot.owner.clone()).unwrap_or_default()
    }

    pub(crate) fn path(&self) -> (Path, SocketAddr) {
        (self.connection.path.clone(), self.connection.remote)
    }

    /// Runs `handler` on the connection. The handler is cancelled if the port evicts the connection in favour of a caller
    /// with fewer connections.
    pub async fn serve<F: Future>(self, handler: impl FnOnce(Stream) -> F) {
        let serving = handler(self.connection.stream);
        match &self.slot {
            Some(slot) => drop(slot.evicted.run_until_cancelled(serving).await),
            None => drop(serving.await),
        }
    }
}

impl Router {
    /// Replaces the list of machines. Open connections stay.
    pub fn set_routes(&self, routes: Routes) {
        let is_member = |name: &NodeName| routes.named(name).is_some();
        self.context.lock().history.retain(is_member);
        self.state.lock().routes = Some(Arc::new(routes));
    }

    /// Makes requests to [`Service::Installation`] start with the `ticket` of a token for joining. The receiving port then
    /// keeps these requests apart from those of strangers, although this machine is not in its list yet.
    pub fn set_ticket(&self, ticket: Vec<u8>) {
        self.state.lock().ticket = ticket;
    }

    fn ticket_for(&self, service: Service) -> Vec<u8> {
        match service {
            Service::Installation => self.state.lock().ticket.clone(),
            _ => Vec::new(),
        }
    }

    /// Returns the list of machines, once it is set.
    pub fn routes(&self) -> Option<Arc<Routes>> {
        self.state.lock().routes.clone()
    }

    /// Returns the incoming connections for `service`. The service counts as running until the receiver is dropped.
    pub fn accept(&self, service: Service) -> mpsc::Receiver<Incoming> {
        let (sender, receiver) = mpsc::channel(INCOMING_MAX);
        self.state.lock().services.insert(service, sender);
        receiver
    }

    /// Connects to the `service` that has `address` in its region, along the first path that works.
    ///
    /// An address that belongs to no known machine is dialled unchanged. The caller must set a deadline. Cancel-safe.
    pub async fn open(&self, address: &str, service: Service) -> io::Result<Stream> {
        let Some(target) = self.target(address, service) else {
            let (mut stream, _) = connect_plain(None, address).await?;
            let header = Header {
                ticket: self.ticket_for(service),
                ..Header::default()
            };
            if !header.ticket.is_empty() {
                stream.write_all(&header.to_bytes()).await?;
            }
            return Ok(stream);
        };
        let connection = target.connect_any().await;
        Ok(connection.map_err(io::Error::other)?.stream)
    }

    /// Whether the machine of the hub at `address` is up, and runs no node.
    pub async fn is_stopped(&self, address: &str) -> bool {
        let Some(target) = self.target(address, Service::Ping) else {
            return false;
        };
        (target.connect().await).is_err_and(|error| target.is_stopped(&error))
    }

    /// The `HOST:PORT`s that this machine may have to dial in a failover.
    pub fn entries(&self) -> BTreeSet<String> {
        let Some(routes) = self.routes() else {
            return BTreeSet::new();
        };
        let needed = routes.others.iter().filter(|peer| has_open_port(peer));
        needed.map(|peer| routes.entry(peer)).collect()
    }

    /// Tests the direct path to each hub and witness, and describes each result. If this machine `is_listening` and is not
    /// a gateway, the path back to this machine is tested too.
    pub async fn check_paths(&self, is_listening: bool) -> Vec<(NodeName, Result<String, String>)> {
        let Some(routes) = self.routes() else {
            return Vec::new();
        };
        let tests_return = is_listening && routes.me.kind != PeerKind::Gateway;
        let peers = routes.others.iter().filter(|peer| has_open_port(peer));
        let checks = peers
            .clone()
            .map(|peer| check_path(&routes, peer, tests_return));
        let results = join_all(checks).await;
        peers.map(|peer| peer.name.clone()).zip(results).collect()
    }

    /// Whether the hub or witness `name` responds on the direct path.
    pub async fn reaches(&self, name: &NodeName) -> bool {
        let Some(routes) = self.routes() else {
            return false;
        };
        let Some(peer) = routes.others.iter().find(|peer| peer.name == *name) else {
            return false;
        };
        check_path(&routes, peer, false).await.is_ok()
    }

    pub(crate) fn target(&self, address: &str, service: Service) -> Option<Target> {
        let routes = self.routes()?;
        Some(Target {
            peer: routes.find(address, service)?.clone(),
            routes,
            service,
            origin: Origin::Own,
            ticket: self.ticket_for(service),
            context: self.context.clone(),
        })
    }

    /// Sets the node of this region that is the first choice for a detour. That node must reach the home without a detour.
    pub fn set_neighbour(&self, name: Option<NodeName>) {
        self.context.lock().neighbour = name;
    }

    /// Sets the node's link to its hub, in which requests to [`Service::Installation`] can travel too.
    pub fn set_hub(&self, link: Option<&Link>, tasks: &TaskGroup) {
        self.context.lock().hub = link.map(|link| (link.downgrade(), tasks.clone()));
    }

    /// Serves a tunnel (a byte stream to [`Service::Installation`] inside a link) that the peer of `link` has opened.
    pub async fn serve_tunnel(&self, link: &Link, mut send: SendStream, recv: RecvStream) {
        if let Some(service) = self.service(Service::Installation)
            && send.frame(Bytes::new()).await.is_ok()
        {
            let (stream, carrying) = tunnel::open(send, recv);
            let connection = Connection {
                stream,
                // Mark the connection as a detour, so that no service trusts its source address. QUIC may not have
                // validated the link's address yet.
                path: Path::Detour(link.peer().to_string()),
                remote: link.remote_address(),
            };
            let incoming = Incoming {
                connection,
                slot: None,
                is_stranger: false,
            };
            let _ = service.send(incoming).await;
            carrying.await;
        }
    }

    pub(super) fn service(&self, service: Service) -> Option<mpsc::Sender<Incoming>> {
        let sender = self.state.lock().services.get(&service).cloned();
        sender.filter(|sender| !sender.is_closed())
    }
}

/// Connects etcd clients to managed etcd members. The arbiter's members on other machines are reached through those
/// machines' ports.
impl Connector for Router {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            match self.target(address, Service::ArbiterClient) {
                Some(target) if *target.name() != target.routes.me.name => {
                    self.open(address, Service::ArbiterClient).await
                }
                Some(_) | None => Ok(connect_plain(self.routes().as_deref(), address).await?.0),
            }
        })
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}

fn has_open_port(peer: &Peer) -> bool {
    peer.is_active && peer.kind != PeerKind::Gateway
}

async fn check_path(
    routes: &Arc<Routes>,
    peer: &Peer,
    tests_return: bool,
) -> Result<String, String> {
    let ping = |peer: &Peer| Target {
        routes: routes.clone(),
        peer: peer.clone(),
        service: Service::Ping,
        origin: Origin::Own,
        ticket: Vec::new(),
        context: Arc::default(),
    };
    let name = &peer.name;
    if let Err(error) = ping(peer).connect().await {
        return Err(format!("this machine cannot reach {name} at {error}"));
    }
    let me = &routes.me;
    if tests_return
        && let Err(RouteFailure::Unreachable | RouteFailure::NotRunning) =
            ping(me).connect_through(peer).await
    {
        let address = match &me.site_address {
            Some(shared) if name.region != me.name.region => shared.clone(),
            Some(_) | None => me.address(),
        };
        return Err(format!("{name} cannot reach this machine at TCP {address}"));
    }
    Ok(format!("{name} responds at TCP {}", routes.entry(peer)))
}

//! Accepts the links of nodes at a hub, and serves their sessions, calls and status requests.
//!
//! A session runs on the link's control stream:
//!
//! 1. The node sends a hello. The hub closes the link if the name does not match the certificate, or is already in use.
//! 2. A hub that does not serve as the home replies with a *move notice*, which carries the topology record that names the
//!    home. Otherwise the hub welcomes the node and adds it to the registry.
//! 3. During the session, the hub sends heartbeats, the region's delegate assignment, and the addresses of the region's
//!    other nodes.
//! 4. When the hub stops serving or shuts down, it sends a move notice. The link stays open, so that the node's open calls
//!    can finish.
//!
//! Calls arrive on other streams of the link, and are restricted to the keys that the node's certificate allows. Only a
//! peer with a hub certificate may report a standby's position, because writes are acknowledged on the strength of that
//! position.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use meridian_home::{
    Floors, Home, ReadIndex,
    authority::{Authority, HubState},
    scoped,
};
use meridian_link::{AcceptedStream, Link, LinkSlots, NodeName, StreamError, StreamKind};
use meridian_runtime::ticker;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    registry::{GatewayDirectory, Registry},
    sibling::SiblingServer,
    spool::Spool,
};
use crate::{
    calls::{
        read_index::ReadIndexBatcher,
        server::{PeerRights, serve_call, serve_floors},
    },
    control::{ControlEvent, ControlStream},
    local::LocalNode,
    machine::{Assignment, TICK, Term, assign::LinkId, neighbours::ADDRESS_BYTES_MAX},
    serve::REQUEST_TIMEOUT,
    status::{NodeDocument, fetch_status, send_documents},
    timeouts::{PROMOTION_TIMEOUT, STATUS_TIMEOUT},
    wire::{
        Complaint, Control, ControlBody, DUPLICATE_NAME, GatewayList, Heartbeat, Hello, MoveNotice,
        NeighbourAddress, PROTOCOL,
    },
};

/// Time for a redirected node to read the notice and disconnect.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// The hub is drained when no call has been open for this many round trips plus [`QUIET_MIN`]. That is long
/// enough for requests and responses in transit, with one retransmission.
const QUIET_ROUND_TRIPS: u32 = 4;
const QUIET_MIN: Duration = Duration::from_millis(200);
const QUIET_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct HubServer {
    local: Arc<LocalNode>,
    state: watch::Receiver<HubState>,
    stopping: CancellationToken,
    spool: Arc<Spool>,
    pub(super) registry: Mutex<Registry>,
    pub(super) directory: GatewayDirectory,
    siblings: SiblingServer,
    open_calls: OpenCalls,
    /// Pairs of a node and an etcd user that the node may act for. See
    /// [`HubConfig::certificate_users`](super::HubConfig::certificate_users).
    certificate_users: Vec<(String, String)>,
    /// When the hub last started to fetch the status of all nodes, and the result.
    last_status: tokio::sync::Mutex<(Option<Instant>, Vec<NodeDocument>)>,
}

/// Where the calls of nodes go.
struct Backend {
    home: Arc<dyn Home>,
    anonymous_index: Arc<ReadIndexBatcher>,
    node_index: Arc<ReadIndexBatcher>,
    anonymous_floors: Arc<ReadIndexBatcher<Floors>>,
    node_floors: Arc<ReadIndexBatcher<Floors>>,
}

impl HubServer {
    pub(super) fn new(
        local: Arc<LocalNode>,
        state: watch::Receiver<HubState>,
        spool: Arc<Spool>,
        failure_grace: Duration,
        certificate_users: Vec<(String, String)>,
    ) -> Self {
        Self {
            certificate_users,
            local,
            state,
            stopping: CancellationToken::new(),
            spool,
            registry: Mutex::new(Registry::new(failure_grace)),
            directory: GatewayDirectory::default(),
            siblings: SiblingServer::default(),
            open_calls: OpenCalls::default(),
            last_status: Default::default(),
        }
    }

    pub(super) async fn run(self: Arc<Self>, home: Arc<dyn Home>) {
        let local = &self.local;
        let slots = LinkSlots::default();
        let workers = local.tasks.child_beside("calls", &local.host.workers);
        let index = |kind| {
            let relay = local.relay().clone();
            let is_gated = move || relay.released().is_some();
            ReadIndexBatcher::for_hub(home.clone(), kind, is_gated, &workers)
        };
        let floors = |kind| ReadIndexBatcher::for_floors(home.clone(), kind, &workers);
        let backend = Arc::new(Backend {
            anonymous_index: index(ReadIndex::Anonymous),
            node_index: index(ReadIndex::Node),
            anonymous_floors: floors(ReadIndex::Anonymous),
            node_floors: floors(ReadIndex::Node),
            home,
        });
        let mut ticks = ticker(TICK);
        let mut id = LinkId(0);
        let mut is_advertised = false;
        loop {
            if !is_advertised && let Some(components) = local.host.components() {
                is_advertised = true;
                components
                    .gateway_urls
                    .iter()
                    .for_each(|urls| self.directory.insert(&local.me, None, urls));
            }
            tokio::select! {
                Some(link) = local.endpoint.accept() => {
                    id.0 += 1;
                    slots.spawn(&local.tasks, link, |link| self.clone().serve_link(backend.clone(), link, id));
                }
                _ = ticks.tick() => self.registry.lock().tick(local.relay().released_at().unwrap_or_default().revision),
            }
        }
    }

    fn authority<T>(&self, read: impl FnOnce(&Authority) -> T) -> T {
        read(&self.state.borrow().authority)
    }

    /// Waits until the authority meets `condition`.
    async fn wait_for(&self, condition: impl Fn(&Authority) -> bool) {
        if self
            .state
            .clone()
            .wait_for(|state| condition(&state.authority))
            .await
            .is_err()
        {
            std::future::pending().await
        }
    }

    async fn serve_link(self: Arc<Self>, backend: Arc<Backend>, link: Link, id: LinkId) {
        let handler = |accepted| {
            self.clone()
                .serve_stream(backend.clone(), link.clone(), id, accepted)
        };
        self.local.serve_link(&link, handler).await;
        self.registry.lock().leave(link.peer().clone(), id);
        self.directory.remove(link.peer(), id);
    }

    async fn serve_stream(
        self: Arc<Self>,
        backend: Arc<Backend>,
        link: Link,
        id: LinkId,
        accepted: AcceptedStream,
    ) -> Result<(), StreamError> {
        let (kind, mut send, recv) = accepted;
        match kind {
            StreamKind::Control => {
                let control = ControlStream::new(&self.local, &link, send, recv);
                let result = Box::pin(self.serve_control(control, id)).await;
                // End the session here, although the link may stay open: a node that changes hubs lets its open calls finish.
                self.registry.lock().leave(link.peer().clone(), id);
                result
            }
            StreamKind::Instance => send.finish_with(&self.local.instance).await,
            StreamKind::Sibling => {
                Box::pin(self.siblings.serve(&self.local, &link, send, recv)).await
            }
            StreamKind::Tunnel => {
                let router = self.local.endpoint.router();
                Box::pin(router.serve_tunnel(&link, send, recv)).await;
                Ok(())
            }
            StreamKind::StatusAll => send_documents(send, self.status_all().await).await,
            StreamKind::Floors | StreamKind::NodeFloors => {
                let floors = match kind {
                    StreamKind::NodeFloors => &backend.node_floors,
                    _ => &backend.anonymous_floors,
                };
                serve_floors((kind, send, recv), floors, &link.peer_identity().scope).await
            }
            StreamKind::Spool => {
                tracing::info!(node = %link.peer(), "database download requested");
                Box::pin(
                    self.spool
                        .serve(send, recv, self.authority(Authority::serves_log)),
                )
                .await
                .inspect_err(|error| {
                    tracing::info!(node = %link.peer(), %error, "database download interrupted");
                })
            }
            _ => {
                let mut home = backend.home.clone();
                if let Some(components) = self.local.host.components() {
                    home = components.replica.with_quotas(home);
                }
                let home = scoped::restrict(home, &link.peer_identity().scope);
                let index = match kind {
                    StreamKind::NodeReadIndex => &backend.node_index,
                    _ => &backend.anonymous_index,
                };
                // A shutdown waits for the open unary calls.
                let _open = if kind == StreamKind::UnaryCall {
                    Some(self.open_calls.track())
                } else {
                    None
                };
                serve_call((kind, send, recv), &*home, index, &self.rights_of(&link)).await
            }
        }
    }

    /// Returns the rights of the peer of `link`. Another hub may act for every listed user, because it forwards the calls
    /// of all gateways while the home moves.
    fn rights_of<'a>(&'a self, link: &'a Link) -> PeerRights<'a> {
        let peer = link.peer();
        let is_hub = link.peer_is_hub();
        let includes_peer = |nodes: &str| match nodes.split_once('/') {
            Some((region, name)) => region == peer.region && (name == "*" || name == peer.name),
            None => nodes == "*",
        };
        let granted = self
            .certificate_users
            .iter()
            .filter(|(nodes, _)| is_hub || includes_peer(nodes));
        let users = granted.map(|(_, user)| user.as_str()).collect();
        PeerRights {
            is_hub,
            region: &peer.region,
            users,
        }
    }

    async fn serve_control(
        &self,
        mut control: ControlStream<'_>,
        id: LinkId,
    ) -> Result<(), StreamError> {
        let link = control.link;
        let node = link.peer();
        let address = link.remote_address();
        let ControlBody::Hello(mut hello) = control.recv(REQUEST_TIMEOUT).await? else {
            return Ok(());
        };
        let is_duplicate = self.registry.lock().refuses_duplicate(link, &hello);
        let problem = match check_hello(&hello, node) {
            Err(reason) => Some(reason),
            Ok(()) if is_duplicate => Some(DUPLICATE_NAME),
            Ok(()) => None,
        };
        if let Some(reason) = problem {
            tracing::warn!(%node, %address, reason, "node rejected");
            link.close(reason);
            return Ok(());
        }
        if self.stopping.is_cancelled() {
            link.close("this hub is shutting down");
            return Ok(());
        }
        control.receive_topology(&hello.topology);
        let region = &self.local.me.region;
        if node.region == *region {
            let neighbour = NeighbourAddress::new(&node.name, hello.relay());
            self.local.host.introduce(neighbour);
        }
        if self
            .local
            .host
            .topology()
            .as_ref()
            .is_some_and(|record| record.next_home() == region)
        {
            // This site is about to become the home. Waiting for the promotion is faster than making the node dial again.
            let _ = timeout(PROMOTION_TIMEOUT, self.wait_for(serves)).await;
        }
        let Some(epoch) = self.authority(Authority::epoch) else {
            self.registry.lock().turn_away(link, &hello);
            return self.redirect(control).await;
        };
        control.welcome(epoch).await?;
        if hello.protocol != PROTOCOL {
            // Finish the stream instead of resetting it. The node reads this hub's protocol version from the welcome, and
            // a reset would discard that message.
            control.send.finish();
            return Ok(());
        }
        tracing::info!(%node, %address, "node joined");
        // The registry reserves the delegate role for `current_delegate` until that node joins. This hub never
        // joins its own registry, so clear the field if it names this hub.
        hello
            .current_delegate
            .take_if(|delegate| *delegate == self.local.me);
        let assignments = self.registry.lock().join(link, id, hello);
        self.run_session(control, id, assignments).await
    }

    async fn redirect(&self, mut control: ControlStream<'_>) -> Result<(), StreamError> {
        self.decline_hello(&mut control).await?;
        // A gateway disconnects after the notice. A hub of the home site keeps the link and repeats its hello, to find out
        // whether this site has taken over.
        while let Ok(ControlBody::Hello(hello)) = control.recv(LINGER_TIMEOUT).await {
            control.receive_topology(&hello.topology);
            self.decline_hello(&mut control).await?;
            if self.authority(serves) {
                break;
            }
        }
        control.link.close("this hub does not lead");
        Ok(())
    }

    async fn decline_hello(&self, control: &mut ControlStream<'_>) -> Result<(), StreamError> {
        let mut notice = self.move_notice();
        notice.topology = control.topology_unless_known(notice.topology);
        control.send(ControlBody::Moved(notice)).await
    }

    async fn run_session(
        &self,
        mut control: ControlStream<'_>,
        id: LinkId,
        mut assignments: watch::Receiver<Option<Assignment>>,
    ) -> Result<(), StreamError> {
        let node = control.link.peer();
        // The state that was last sent to the node.
        let mut leads = true;
        let mut forwards = false;
        let mut term = Term::default();
        let mut sent_list = Vec::new();
        let mut directory = self.directory.subscribe();
        let mut introduced = Vec::new();
        loop {
            tokio::select! {
                event = control.next() => match event? {
                    ControlEvent::Message(body) => self.handle_message(node, id, body),
                    ControlEvent::Heartbeat(beat) => self.handle_heartbeat(control.link, id, beat),
                    ControlEvent::PeerEpoch(_) => {}
                    ControlEvent::Outgoing(body) => control.send(body).await?,
                    ControlEvent::Tick => {
                        control.lacks_lease = !self.authority(|authority| authority.serves_log() && authority.validity().lease.covers(Instant::now()));
                        control.send_heartbeat(term, false);
                        let neighbours = self.registry.lock().neighbours_of(control.link);
                        for neighbour in neighbours.iter().filter(|node| !introduced.contains(*node)) {
                            control.send(ControlBody::Introduce(neighbour.clone())).await?;
                        }
                        introduced = neighbours;
                        if leads && directory.borrow_and_update().has_changed() {
                            let gateways = self.directory.of_region(&node.region);
                            if gateways != sent_list {
                                sent_list.clone_from(&gateways);
                                control.send(ControlBody::Gateways(GatewayList { gateways })).await?;
                            }
                        }
                    }
                },
                () = self.stopping.cancelled() => break,
                () = self.wait_for(|authority| !serves(authority)), if leads => {
                    (leads, forwards) = (false, self.authority(is_forwarding));
                    control.send(ControlBody::Moved(self.move_notice())).await?;
                }
                () = self.wait_for(is_forwarding), if !leads && !forwards => {
                    forwards = true;
                    control.send(ControlBody::Moved(self.move_notice())).await?;
                }
                // The hub serves again. End the session, so that the node starts a new session in the new epoch.
                () = self.wait_for(serves), if !leads => {
                    // Finish the stream, because a reset could discard the move notice. Without the notice, the node would
                    // abort its open calls.
                    control.send.finish();
                    return Ok(());
                }
                changed = assignments.changed() => {
                    let (Ok(()), Some(assignment)) = (changed, assignments.borrow_and_update().clone()) else {
                        // The node has a newer link, perhaps to another address of this hub.
                        break;
                    };
                    term = assignment.term;
                    control.send(ControlBody::Assigned((&assignment).into())).await?;
                }
            }
        }
        // After this notice, the node sends no new calls to this hub. It keeps the link until open calls finish.
        control
            .send
            .finish_with(&Control::from(ControlBody::Moved(self.move_notice())))
            .await?;
        // Dropping the receiving half now could end the node's session before it reads the notice.
        let _ = control.recv(LINGER_TIMEOUT).await;
        Ok(())
    }

    fn handle_heartbeat(&self, link: &Link, id: LinkId, beat: Heartbeat) {
        self.registry
            .lock()
            .record_heartbeat(link.peer().clone(), id, &beat);
        // Writes are acknowledged because of a standby's position, so only a hub may report a position.
        if link.peer_is_hub()
            && let (Some(position), Some(site)) = (beat.standby, self.local.host.site())
        {
            site.observe_position(&link.peer().region, position);
        }
    }

    fn handle_message(&self, node: &NodeName, id: LinkId, body: ControlBody) {
        match body {
            ControlBody::Advertise(gateway) => self.directory.insert(node, Some(id), &gateway.urls),
            ControlBody::Complaint(Complaint { term, .. }) => {
                tracing::info!(%node, term, "member reported a failing delegate");
                self.registry
                    .lock()
                    .record_complaint(node.clone(), Term::new(term));
            }
            _ => {}
        }
    }

    fn move_notice(&self) -> MoveNotice {
        // Read the state before the record. Otherwise an older record could be sent as confirmed.
        let state = self.state.borrow().clone();
        MoveNotice {
            is_confirmed: state.has_read_record,
            topology: self.local.topology_bytes(),
            forwards: is_forwarding(&state.authority),
        }
    }

    /// Fetches the status of all nodes. A caller reuses the result of any fetch that started after its call.
    pub(super) async fn status_all(&self) -> Vec<NodeDocument> {
        let called = Some(Instant::now());
        let mut last = self.last_status.lock().await;
        if last.0 < called {
            let started = Instant::now();
            let links = self.registry.lock().links();
            let fetches = (links.into_iter()).map(|link| fetch_status(link, STATUS_TIMEOUT));
            let mut all = futures_util::future::join_all(fetches).await;
            let own = self.local.host.status();
            all.push(NodeDocument {
                node: self.local.me.clone(),
                is_hub: true,
                document: own.ok_or_else(|| "the node is starting".to_owned()),
            });
            all.sort_by(|a, b| a.node.cmp(&b.node));
            *last = (Some(started), all);
        }
        last.1.clone()
    }

    /// Sends every node a move notice, and waits up to `limit` until no unary call has been open for a while.
    pub(super) async fn drain(&self, limit: Duration) {
        let links = self.registry.lock().links();
        let rtt = links.into_iter().map(|link| link.rtt()).max();
        let quiet = QUIET_MIN + rtt.unwrap_or_default() * QUIET_ROUND_TRIPS;
        self.stopping.cancel();
        let started = || self.open_calls.started.load(Ordering::Relaxed);
        let finished = || self.open_calls.finished.load(Ordering::Relaxed);
        let drained = async {
            let mut before = finished();
            let mut quiet_for = Duration::ZERO;
            while quiet_for < quiet {
                sleep(QUIET_POLL_INTERVAL).await;
                quiet_for += QUIET_POLL_INTERVAL;
                if started() != before {
                    before = finished();
                    quiet_for = Duration::ZERO;
                }
            }
        };
        let _ = timeout(limit, drained).await;
        let calls = started().saturating_sub(finished());
        if calls > 0 {
            tracing::warn!(calls, "node.drain_timeout expired; aborting open calls");
        }
    }
}

fn serves(authority: &Authority) -> bool {
    authority.epoch().is_some()
}

fn is_forwarding(authority: &Authority) -> bool {
    *authority == Authority::Forward
}

fn check_hello(hello: &Hello, peer: &NodeName) -> Result<(), &'static str> {
    if hello.relay().len() > ADDRESS_BYTES_MAX {
        Err("the advertised address is too long")
    } else if hello.name.as_ref() != Some(peer) {
        Err(
            "the node's name does not match its certificate. Remove node.name and node.region from its meridian.toml.",
        )
    } else {
        Ok(())
    }
}

/// Counts the unary calls that arrive over links.
#[derive(Default)]
pub(super) struct OpenCalls {
    started: AtomicU64,
    finished: AtomicU64,
}

struct OpenCall<'a>(&'a OpenCalls);

impl OpenCalls {
    fn track(&self) -> OpenCall<'_> {
        self.started.fetch_add(1, Ordering::Relaxed);
        OpenCall(self)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, Ordering::Relaxed);
    }
}

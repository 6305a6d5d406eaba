//! The links of a hub: what each node may open, and what it is answered.
//!
//! Invariant: streams of one link are independent of each other; a node speaks for itself alone, as
//! its certificate says.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use dashmap::DashMap;
use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_home::{Home, scoped};
use meridian_keyspace::Revision;
use meridian_runtime::TaskGroup;
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval, timeout},
};

use super::{
    RegionStatus, coordinator::Said, directory::GatewayDirectory, drain::OpenCalls, standing::Admission,
};
use crate::{
    NodeName,
    calls::{self, ReadIndexBatcher},
    control::Heartbeats,
    ledger::{Distance, LinkTracker},
    link::{
        Endpoint, StreamKind, Link, RecvStream, Room, SendStream, StreamError,
        wire::{Control, GatewayList, Hello, Moved, PROTOCOL, LogPosition, TopologyUpdate, Welcome, control::Body},
    },
    machine::{
        HEARTBEAT_INTERVAL, Term,
        assign::{Event, LinkId},
    },
    mirrored::Target,
    serve::{self, LogServer},
    spool::Spool,
    status::{self, NodeDocument, StatusSource},
    topologies::{TopologyStore, next_home, written},
};

/// How long a node may take to say hello once its control stream is open.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a node is kept waiting by a hub that is about to lead: taking the home takes some tens of
/// milliseconds, and a node gives a dial up after 800 ms, two round trips included.
const PROMOTION_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a node that was told that this hub does not lead may take to go.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the streams of a link that has ended may take to end: they are dropped where they wait.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a node may take to tell its status: what stands still is left out. Who asks for all may
/// wait for those that are being gathered, and then for his own: 2.5 s of the 2.8 that a node waits.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1250);

/// How long a mirror's position counts without a heartbeat. The link itself times out much later.
const POSITION_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest `host:port` of a delegate. The hub repeats it to the region, and an oversized message would
/// end the session of every node there.
const ADDRESS_BYTES_MAX: usize = 300;

/// What the hub's links share.
pub(super) struct Nodes {
    pub(super) me: NodeName,
    pub(super) instance: u64,
    pub(super) server: LogServer,
    pub(super) admission: Arc<Admission>,
    pub(super) topologies: Arc<TopologyStore>,
    pub(super) shared: Arc<ReadIndexBatcher>,
    pub(super) shared_with_login: Arc<ReadIndexBatcher>,
    pub(super) spool: Spool,
    pub(super) open_calls: OpenCalls,
    pub(super) directory: GatewayDirectory,
    /// The home as calls find it.
    pub(super) home: Arc<dyn Home>,
    pub(super) tracker: Arc<LinkTracker>,
    pub(super) events: mpsc::Sender<Said>,
    pub(super) seen: watch::Receiver<Vec<RegionStatus>>,
    /// The newest link of each node that has said hello.
    pub(super) links: DashMap<NodeName, (LinkId, Link)>,
    pub(super) status: StatusSource,
    /// The documents gathered last, for those who asked before that began.
    pub(super) gathered: tokio::sync::Mutex<Option<(Instant, Vec<NodeDocument>)>>,
    pub(super) tasks: TaskGroup,
}

/// Takes links in.
pub(super) async fn accept(nodes: Arc<Nodes>, endpoint: Arc<Endpoint>) {
    static LINKS: AtomicU64 = AtomicU64::new(0);
    let room = Room::new();
    while let Some(link) = endpoint.accept().await {
        let Some(seat) = room.seat(&link) else {
            continue;
        };
        let id = LinkId(LINKS.fetch_add(1, Ordering::Relaxed));
        let nodes = Arc::clone(&nodes);
        let tasks = nodes.tasks.clone();
        let serving = async move {
            serve_link(nodes, link, id).await;
            drop(seat);
        };
        tasks.spawn("link", crate::until(tasks.token(), serving));
    }
}

async fn serve_link(nodes: Arc<Nodes>, link: Link, id: LinkId) {
    let distance = Distance::between(&nodes.me, link.peer());
    let _tracked = nodes.tracker.track(distance, &link);
    tracing::debug!(node = %link.peer(), address = %link.remote_address(), "link opened");
    let tasks = nodes.tasks.child(link.peer());
    while let Some((kind, send, recv)) = link.accept().await {
        let serving = serve_stream(Arc::clone(&nodes), link.clone(), id, kind, send, recv);
        tasks.spawn("stream", crate::until(tasks.token(), serving));
    }
    let reason = link.closed().await;
    tracing::debug!(node = %link.peer(), %reason, "link closed");
    // Nothing is said in its name after it is said to have left.
    tasks.stop(STOP_TIMEOUT).await;
    nodes.remove(link.peer(), id);
    nodes.directory.remove(link.peer(), id);
    let left = Event::Left {
        node: link.peer().clone(),
        link: id,
    };
    // The coordinator is gone only when everything stops.
    let _ = nodes.events.send(Said::Event(left)).await;
}

async fn serve_stream(
    nodes: Arc<Nodes>,
    link: Link,
    id: LinkId,
    kind: StreamKind,
    send: SendStream,
    recv: RecvStream,
) {
    let peer = link.peer().clone();
    let scope = &link.peer_identity().scope;
    let distance = Distance::between(&nodes.me, &peer).label();
    match kind {
        StreamKind::Control => {
            let ended = control(&nodes, &link, id, send, recv).await;
            if let Err(error) = ended {
                tracing::debug!(node = %peer, %error, "a control stream ended");
            }
            // The link may live on: a node that has gone over to another hub lets the calls end that
            // it has here.
            nodes.remove(&peer, id);
            let left = Event::Left {
                node: peer,
                link: id,
            };
            let _ = nodes.events.send(Said::Event(left)).await;
        }
        StreamKind::Log => {
            if let Err(error) = serve::log(&nodes.server, send, recv, distance, scope).await {
                tracing::debug!(node = %peer, %error, "a subscription ended");
            }
        }
        StreamKind::Snapshot => {
            tracing::info!(node = %peer, "serving a snapshot");
            match serve::snapshot(&nodes.server, send, recv, scope).await {
                Ok(()) => tracing::info!(node = %peer, "a snapshot ended"),
                Err(error) => tracing::info!(node = %peer, %error, "a snapshot was cut off"),
            }
        }
        // These can contain any key. Dropping the stream rejects it.
        StreamKind::Status | StreamKind::StatusAll | StreamKind::Spool if scope.is_restricted() => {
            tracing::debug!(node = %peer, ?kind, "request rejected: certificate is restricted to key prefixes");
        }
        StreamKind::Instance => {
            let mut send = send;
            if send.message(&nodes.instance).await.is_ok() {
                send.finish();
            }
        }
        StreamKind::Status => nodes.status.answer(send).await,
        StreamKind::StatusAll => {
            let all = status_all(&nodes).await;
            status::send_documents(send, all).await;
        }
        StreamKind::Spool if !nodes.admission.serves() => {
            tracing::info!(node = %peer, "this hub does not lead: the home's database is not served");
            nodes.spool.refuse(send, recv).await;
        }
        StreamKind::Spool => {
            tracing::info!(node = %peer, "serving the home's database to a standby");
            match nodes.spool.serve(send, recv).await {
                Ok(()) => tracing::info!(node = %peer, "the database was served"),
                Err(error) => tracing::info!(node = %peer, %error, "the database was cut off"),
            }
        }
        StreamKind::OwnReadIndex => {
            let home = Arc::clone(&nodes.home);
            calls::serve(kind, send, recv, home, &nodes.shared_with_login).await;
        }
        StreamKind::UnaryCall
        | StreamKind::StreamingCall
        | StreamKind::ReadIndex
        | StreamKind::RegionReadIndex
        | StreamKind::FollowRange
        | StreamKind::Describe
        | StreamKind::AuthPolicy
        | StreamKind::AuthEnabled => {
            let home = scoped::restrict(Arc::clone(&nodes.home), scope);
            let _open = (kind == StreamKind::UnaryCall).then(|| nodes.open_calls.track());
            calls::serve(kind, send, recv, home, &nodes.shared).await;
        }
    }
}

/// Speaks with one node on its control stream.
async fn control(
    nodes: &Nodes,
    link: &Link,
    id: LinkId,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), StreamError> {
    let first: Control = recv.message_within(HELLO_TIMEOUT).await?;
    let Some(Body::Hello(hello)) = first.body else {
        return Ok(());
    };
    if let Some(reason) = unwelcome(&hello, link.peer()) {
        tracing::warn!(node = %link.peer(), address = %link.remote_address(), reason, "a node is refused");
        link.close(&reason);
        return Ok(());
    }
    if nodes.admission.is_stopping() {
        link.close("this hub is shutting down");
        return Ok(());
    }
    nodes.hear(&hello.topology, link.peer());
    if nodes.is_next() {
        // Told when it leads: who is sent away comes again later than that.
        let _ = timeout(PROMOTION_TIMEOUT, nodes.admission.serving()).await;
    }
    if !nodes.admission.serves() {
        send.message(&nodes.moved()).await?;
        // A gateway disconnects. The home site keeps the link and repeats its hello, to detect a failover.
        while let Ok(Ok(Control {
            body: Some(Body::Hello(hello)),
        })) = timeout(LINGER_TIMEOUT, recv.message()).await
        {
            nodes.hear(&hello.topology, link.peer());
            send.message(&nodes.moved()).await?;
            if nodes.admission.serves() {
                break;
            }
        }
        link.close("this hub does not lead: another region is home");
        return Ok(());
    }
    let mut topologies = nodes.topologies.subscribe();
    topologies.mark_unchanged();
    send.message(&welcome(nodes)).await?;
    if hello.protocol != PROTOCOL {
        return Ok(());
    }
    let (tell, mut assignments) = watch::channel(None);
    nodes.links.insert(link.peer().clone(), (id, link.clone()));
    tracing::info!(node = %link.peer(), address = %link.remote_address(), "node joined");
    let joined = joined(hello, link.peer(), id);
    let _ = nodes.events.send(Said::Joined(joined, tell)).await;
    if link.peer_is_hub() {
        let node = link.peer().clone();
        let _ = nodes
            .events
            .send(Said::Event(Event::Preferred { node }))
            .await;
    }
    let relay = Arc::clone(&nodes.server.relay);
    let topologies_here = Arc::clone(&nodes.topologies);
    let mut beats = Heartbeats::new(link.clone(), relay, topologies_here, Arc::default());
    let (mut leads, mut forwards) = (true, false);
    let mut ticks = interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut term = Term::default();
    let mut mirrored = None;
    let mut last_beat = Instant::now();
    let mut directory = nodes.directory.subscribe();
    let mut listed = Vec::new();
    loop {
        tokio::select! {
            message = recv.message::<Control>() => match message?.body {
                Some(Body::Advertise(own)) => nodes.directory.insert(link.peer(), Some(id), &own.urls),
                Some(Body::Complaint(complaint)) => {
                    let event = Event::Complained {
                        node: link.peer().clone(),
                        term: Term::new(complaint.term),
                    };
                    let _ = nodes.events.send(Said::Event(event)).await;
                }
                Some(Body::TopologyUpdate(TopologyUpdate { topology })) => nodes.hear(&topology, link.peer()),
                _ => {}
            },
            () = nodes.admission.stopping() => return dismiss(nodes, send, recv).await,
            () = nodes.admission.stopped_serving(), if leads => {
                leads = false;
                forwards = nodes.admission.forwards();
                send.message(&nodes.moved()).await?;
            }
            () = nodes.admission.forwarding(), if !leads && !forwards => {
                forwards = true;
                send.message(&nodes.moved()).await?;
            }
            // It says hello anew, and is welcomed in the epoch that is.
            () = nodes.admission.serving(), if !leads => return Ok(()),
            changed = topologies.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                let newest = topologies.borrow_and_update().as_ref().map(written);
                if let Some(topology) = newest {
                    send.message(&Control::from(Body::TopologyUpdate(TopologyUpdate { topology }))).await?;
                }
            }
            beat = beats.recv() => {
                let beat = beat?;
                last_beat = Instant::now();
                let event = Event::Heartbeat {
                    node: link.peer().clone(),
                    position: Revision::new(beat.at.unwrap_or_default().revision),
                };
                let _ = nodes.events.send(Said::Event(event)).await;
                // A switchover relies on this position, so only a hub may report it.
                let into = match beat.is_site_mirror && link.peer_is_hub() {
                    true => Target::Site,
                    false => Target::Any,
                };
                let at = beat.mirrored.map(|at| (into, Revision::new(at)));
                if at != mirrored {
                    mirrored = at;
                    let said = Said::Mirrored(link.peer().clone(), id, at);
                    let _ = nodes.events.send(said).await;
                }
            }
            changed = assignments.changed() => {
                if changed.is_err() {
                    // The node has a newer link, perhaps to another address of this hub.
                    return dismiss(nodes, send, recv).await;
                }
                let assigned = assignments.borrow_and_update().as_ref().map(|assignment| {
                    term = assignment.term;
                    Control::from(Body::Assigned(assignment.into()))
                });
                if let Some(assigned) = assigned {
                    send.message(&assigned).await?;
                }
            }
            _ = ticks.tick() => {
                beats.send(term);
                if last_beat.elapsed() > POSITION_TIMEOUT && mirrored.take().is_some() {
                    let _ = nodes.events.send(Said::Mirrored(link.peer().clone(), id, None)).await;
                }
                if leads && directory.borrow_and_update().has_changed() {
                    let gateways = nodes.directory.of_region(&link.peer().region);
                    if gateways != listed {
                        listed.clone_from(&gateways);
                        send.message(&Control::from(Body::Gateways(GatewayList { gateways }))).await?;
                    }
                }
            }
        }
    }
}

/// Ends a session without aborting its calls: the node sends no more here, and keeps the link for the open ones.
async fn dismiss(nodes: &Nodes, mut send: SendStream, mut recv: RecvStream) -> Result<(), StreamError> {
    send.message(&nodes.moved()).await?;
    send.finish();
    // Dropping the receiving half now could end the node's session before it reads the notice.
    let _ = timeout(LINGER_TIMEOUT, recv.message::<Control>()).await;
    Ok(())
}

impl Nodes {
    /// Removes a node, unless it has joined again on a newer link.
    fn remove(&self, node: &NodeName, id: LinkId) {
        if self
            .links
            .remove_if(node, |_, (known, _)| *known == id)
            .is_some()
        {
            tracing::info!(%node, "node left");
        }
    }

    /// Takes in a record that a node tells of.
    pub(super) fn hear(&self, topology: &[u8], peer: &NodeName) {
        if let Some(heard) = self.topologies.receive(topology, peer) {
            self.admission.observe_epoch(heard.epoch());
        }
    }

    /// Whether this region is said to be home, or to be about to, and this hub has yet to be told that it
    /// leads.
    fn is_next(&self) -> bool {
        let newest = self.topologies.newest();
        !self.admission.serves()
            && newest.is_some_and(|record| *next_home(&record) == self.me.region)
    }

    /// What a node is told that comes to a hub that does not lead.
    fn moved(&self) -> Control {
        // Before the record: that is told first.
        let is_confirmed = self.admission.is_confirmed();
        let topology = self.topologies.bytes();
        let forwards = self.admission.forwards();
        Body::Moved(Moved {
            topology,
            forwards,
            is_confirmed,
        })
        .into()
    }
}

/// Why a node cannot be admitted, if so.
fn unwelcome(hello: &Hello, peer: &NodeName) -> Option<String> {
    if hello
        .relay
        .as_ref()
        .is_some_and(|address| address.len() > ADDRESS_BYTES_MAX)
    {
        return Some(format!(
            "its advertised address is longer than {ADDRESS_BYTES_MAX} bytes"
        ));
    }
    let claimed = hello.name.clone().map(NodeName::from);
    match claimed {
        Some(claimed) if claimed == *peer => None,
        Some(claimed) => Some(format!(
            "it says that it is {claimed}, its certificate that it is {peer}; give it a certificate of its own (meridian pki issue)"
        )),
        None => Some("its hello has no name".to_owned()),
    }
}

fn welcome(nodes: &Nodes) -> Control {
    let relay = &nodes.server.relay;
    // Before the record: that is told first.
    let epoch = nodes.admission.epoch().get();
    Body::Welcome(Welcome {
        protocol: PROTOCOL,
        name: Some((&nodes.me).into()),
        cluster_id: relay.cluster_id().0,
        head: relay.at().map(|at| LogPosition {
            epoch: at.epoch.get(),
            revision: at.revision.get(),
        }),
        instance: nodes.instance,
        term: 0,
        topology: nodes.topologies.bytes(),
        epoch,
    })
    .into()
}

fn joined(hello: Hello, peer: &NodeName, link: LinkId) -> Event {
    Event::Joined {
        node: peer.clone(),
        link,
        relay: hello.relay,
        position: Revision::new(hello.at.unwrap_or_default().revision),
        follows: hello.follows.map(Into::into),
    }
}

/// The status of this process and of every node that is linked, asked after this was called. However
/// many want it, one gathers at a time.
pub(super) async fn status_all(nodes: &Nodes) -> Vec<NodeDocument> {
    let called = Instant::now();
    let mut gathered = nodes.gathered.lock().await;
    if let Some((started, all)) = &*gathered
        && *started >= called
    {
        return all.clone();
    }
    let started = Instant::now();
    let all = gather(nodes).await;
    *gathered = Some((started, all.clone()));
    all
}

async fn gather(nodes: &Nodes) -> Vec<NodeDocument> {
    // No entry of the map is held while we wait.
    let links: Vec<Link> = nodes
        .links
        .iter()
        .map(|entry| entry.value().1.clone())
        .collect();
    let asking: FuturesUnordered<_> = links.iter().map(ask_status).collect();
    let mut all: Vec<NodeDocument> = asking.collect().await;
    all.push(NodeDocument {
        node: nodes.me.clone(),
        document: nodes
            .status
            .now()
            .ok_or_else(|| "it is starting".to_owned()),
    });
    all.sort_by(|a, b| a.node.cmp(&b.node));
    all
}

async fn ask_status(link: &Link) -> NodeDocument {
    let asking = async {
        let (mut send, mut recv) = link.open(StreamKind::Status).await?;
        send.open_and_finish().await?;
        recv.frame().await?.ok_or(StreamError::Ended)
    };
    let answer = match timeout(STATUS_TIMEOUT, asking).await {
        Ok(Ok(document)) => {
            String::from_utf8(document.to_vec()).map_err(|_| "its status is no text".to_owned())
        }
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {STATUS_TIMEOUT:?}")),
    };
    NodeDocument {
        node: link.peer().clone(),
        document: answer,
    }
}

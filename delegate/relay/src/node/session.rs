//! Runs a node's sessions: with hubs, with its region's delegate, and with its own members while it is the delegate.
//!
//! The delegate is the node that relays the log to the region's other nodes, its members. A session has these steps:
//!
//! 1. The node dials the peer, opens a control stream, and sends a hello.
//! 2. The peer replies with a welcome. A hub that does not lead replies with a move notice instead, which declines the node.
//! 3. Both ends exchange heartbeats, delegate assignments and topology records until the link fails.
//!
//! A session reports its events to the driver (`driver.rs`), which decides which hub and log source to use. A node never
//! joins a hub whose epoch is older than the newest epoch that the node has seen, nor a delegate with fewer rights than its
//! own.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, future::OptionFuture, stream::FuturesUnordered};
use meridian_link::{AcceptedStream, Link, LinkSlots, NodeName, StreamError, StreamKind, task};
use meridian_revlog::{Epoch, topology::Topology};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::DropGuard;

use super::state::{DelegateEvent, HubEvent, NodeEvent, NodeState, SessionError, TaskId};
use crate::{
    calls::server::serve_call,
    control::{ControlEvent, ControlStream},
    machine::{
        Term,
        hubs::{HANDSHAKE_INTERVAL, STANDBY_REDIAL_DELAY},
    },
    relay::ClusterId,
    serve::REQUEST_TIMEOUT,
    site,
    timeouts::WELCOME_TIMEOUT,
    wire::{
        Complaint, ControlBody, GatewayAddress, Hello, MoveNotice, PROTOCOL, Welcome,
        WireAssignment,
    },
};

/// The minimum time between the extra heartbeats that report a mirror's progress, which limits them to about 6 KB/s.
/// Synchronous mode has no such limit, because writes wait for these reports.
const MIRROR_REPORT_INTERVAL: Duration = Duration::from_millis(10);

/// The link looks for a new path if this many heartbeats from the hub (1 s) acknowledge no new heartbeat of this node. The
/// path then works in only one direction.
const UNACKNOWLEDGED_MAX: u32 = 5;

/// Connects to a hub and runs the session until it fails.
pub(super) async fn connect_to_hub(
    node: &Arc<NodeState>,
    id: TaskId,
    address: &str,
    complaints: watch::Receiver<Term>,
) -> Result<Infallible, SessionError> {
    let report = |event| node.report(NodeEvent::Hub(id, event));
    let link = hedge(|| node.local.endpoint.connect_hub(address)).await?;
    let hub = link.peer();
    if node.links.own_hub.is_some() && *hub == node.local.me {
        link.close("this node is the hub's own uplink");
        report(HubEvent::Inactive).await;
        return std::future::pending().await;
    }
    // The configuration and the topology record may list the same hub under different addresses. A second hello
    // would make the hub drop the first session, with its open calls.
    let connected = &node.connected_hubs;
    if !connected.send_if_modified(|hubs| hubs.insert(hub.clone())) {
        link.close("this node is already connected under another address");
        report(HubEvent::Inactive).await;
        let mut changes = connected.subscribe();
        let _ = changes.wait_for(|hubs| !hubs.contains(hub)).await;
        return Err(SessionError::Duplicate);
    }
    let _connected = ConnectedHub(connected, hub);
    report(HubEvent::Reached).await;
    let Err(error) = join_hub(node, id, &link, complaints).await;
    if let SessionError::Stream(StreamError::Timeout(_)) = error {
        node.local.endpoint.report_silence(&link);
    }
    Err(error)
}

/// Starts a handshake every [`HANDSHAKE_INTERVAL`], and returns the result of the first handshake that ends.
async fn hedge<F: Future>(handshake: impl Fn() -> F) -> F::Output {
    let mut handshakes = FuturesUnordered::new();
    loop {
        handshakes.push(handshake());
        if let Ok(Some(result)) = timeout(HANDSHAKE_INTERVAL, handshakes.next()).await {
            return result;
        }
    }
}

async fn join_hub(
    node: &Arc<NodeState>,
    id: TaskId,
    link: &Link,
    complaints: watch::Receiver<Term>,
) -> Result<Infallible, SessionError> {
    let report = |event| node.report(NodeEvent::Hub(id, event));
    let mut control = open_control(node, link).await?;
    let welcome = match exchange_hello(node, &mut control).await? {
        Ok(welcome) => welcome,
        Err(_) => {
            // The hub has declined this node. If this process runs the home's elected hub, keep polling, because the peer
            // may be a standby's hub. After a partition, that is how the home detects that another site has taken over.
            if is_home(node) {
                report(HubEvent::Inactive).await;
            }
            while is_home(node) {
                sleep(STANDBY_REDIAL_DELAY).await;
                let _ = exchange_hello(node, &mut control).await?;
            }
            link.close("this node needs the leading hub");
            return Err(SessionError::NotHome);
        }
    };
    let epoch = Epoch::new(welcome.epoch);
    if epoch < node.local.host.newest_epoch() {
        link.close("a newer epoch exists");
        return Err(SessionError::NotHome);
    }
    node.local
        .relay()
        .set_cluster_id_if_empty(ClusterId(welcome.cluster_id));
    let _serving = serve_in_background(node, link);
    report(HubEvent::Up(link.clone(), epoch)).await;
    run_hub_session(node, id, control, complaints)
        .await
        .map_err(SessionError::from)
}

async fn run_hub_session(
    node: &NodeState,
    id: TaskId,
    mut control: ControlStream<'_>,
    mut complaints: watch::Receiver<Term>,
) -> Result<Infallible, StreamError> {
    let report = |event| node.report(NodeEvent::Hub(id, event));
    let mut mirror_advanced = node.mirror_advanced.subscribe();
    let mut next_mirror_report = None;
    let mut advertised = false;
    let mut gateways = None;
    // Count the hub's heartbeats that acknowledge nothing new. Count at most one per tick, because heartbeats arrive in a
    // burst after either process has stalled.
    let mut acknowledged = 0;
    let mut unacknowledged = 0;
    let mut has_ticked = false;
    loop {
        tokio::select! {
            event = control.next() => match event? {
                ControlEvent::Message(ControlBody::Assigned(assigned)) => {
                    report(HubEvent::Assigned(assigned.into())).await;
                }
                ControlEvent::Message(ControlBody::Gateways(list)) => gateways = Some(list.gateways),
                ControlEvent::Message(ControlBody::Introduce(neighbour)) => node.local.host.introduce(neighbour),
                ControlEvent::Message(ControlBody::Moved(moved)) => {
                    if let Some(epoch) = control.receive_topology(&moved.topology) {
                        report(HubEvent::Epoch(epoch)).await;
                    }
                    report(HubEvent::Moved { forwards: moved.forwards }).await;
                }
                ControlEvent::Message(_) => {}
                ControlEvent::Heartbeat(beat) => {
                    unacknowledged += u32::from(std::mem::take(&mut has_ticked));
                    if std::mem::replace(&mut acknowledged, beat.acknowledged) != beat.acknowledged {
                        unacknowledged = 0;
                    }
                    if unacknowledged > UNACKNOWLEDGED_MAX {
                        unacknowledged = 0;
                        node.local.endpoint.report_silence(control.link);
                        control.link.reroute();
                    }
                    report(HubEvent::Heartbeat { head: beat.revision(), lacks_lease: beat.lacks_lease }).await;
                }
                ControlEvent::PeerEpoch(epoch) => report(HubEvent::Epoch(epoch)).await,
                ControlEvent::Outgoing(body) => control.send(body).await?,
                ControlEvent::Tick => {
                    has_ticked = true;
                    control.send_heartbeat(node.term(), true);
                    if !advertised && let Some(urls) = node.local.host.components().and_then(|all| all.gateway_urls.clone()) {
                        advertised = true;
                        let name = node.local.me.name.clone();
                        control.send(ControlBody::Advertise(GatewayAddress { name, urls })).await?;
                    }
                    if let Some(list) = gateways.take_if(|_| node.links.is_current(control.link)) {
                        node.reported.lock().gateways = list;
                    }
                }
            },
            // Reports the mirror's progress, but not before `next_mirror_report` if that is set.
            Ok(()) = OptionFuture::from(next_mirror_report.map(sleep_until)).then(|_| mirror_advanced.changed()) => {
                let is_synchronous = node.local.relay().released().is_some();
                next_mirror_report = if is_synchronous {
                    None
                } else {
                    Some(Instant::now() + MIRROR_REPORT_INTERVAL)
                };
                control.send_heartbeat(node.term(), true);
            }
            Ok(()) = complaints.changed() => {
                let term = complaints.borrow().get();
                let reason = "the delegate does not deliver the log".to_owned();
                control.send(ControlBody::Complaint(Complaint { term, reason })).await?;
            }
        }
    }
}

/// Removes a hub from the set of connected hubs when its session ends.
struct ConnectedHub<'a>(&'a watch::Sender<BTreeSet<NodeName>>, &'a NodeName);

impl Drop for ConnectedHub<'_> {
    fn drop(&mut self) {
        self.0.send_if_modified(|hubs| hubs.remove(self.1));
    }
}

/// Whether this process runs the home's elected hub, and the home has not been handed over.
fn is_home(node: &NodeState) -> bool {
    let is_own =
        |record: &Topology| node.is_hub_of(&record.home) && node.is_hub_of(record.next_home());
    node.local.host.topology().as_ref().is_some_and(is_own)
}

/// Connects to the region's delegate and runs the session until it fails.
pub(super) async fn connect_to_delegate(
    node: &Arc<NodeState>,
    id: TaskId,
    name: &NodeName,
    address: &str,
) -> Result<Infallible, SessionError> {
    let endpoint = &node.local.endpoint;
    let link = endpoint.connect_node(address, name).await?;
    if !endpoint.identity().may_follow(link.peer_identity()) {
        return Err(SessionError::UntrustedDelegate);
    }
    let mut control = open_control(node, &link).await?;
    let welcome = exchange_hello(node, &mut control).await?;
    welcome.map_err(|_| SessionError::NotHome)?;
    let _serving = serve_in_background(node, &link);
    node.report(NodeEvent::Delegate(id, DelegateEvent::Up(link.clone())))
        .await;
    run_peer_session(node, control, Some(id))
        .await
        .map_err(SessionError::from)
}

/// Runs either end of a session within the region. `delegate` is the session's task id at the member's end, and
/// `None` at the delegate's end.
///
/// Both ends send their assignments, so that a node without a hub still finds the current delegate.
async fn run_peer_session(
    node: &NodeState,
    mut control: ControlStream<'_>,
    delegate: Option<TaskId>,
) -> Result<Infallible, StreamError> {
    let mut assignment = node.assignment.subscribe();
    if delegate.is_none() {
        assignment.mark_changed();
    }
    loop {
        tokio::select! {
            event = control.next() => match event? {
                ControlEvent::Message(ControlBody::Assigned(assigned)) => {
                    node.report(NodeEvent::Gossip(assigned.into())).await;
                }
                ControlEvent::Heartbeat(heartbeat) => if let Some(id) = delegate {
                    node.report(NodeEvent::Delegate(id, DelegateEvent::Heartbeat(heartbeat))).await;
                },
                ControlEvent::Message(_) | ControlEvent::PeerEpoch(_) => {}
                ControlEvent::Outgoing(body) => control.send(body).await?,
                ControlEvent::Tick => control.send_heartbeat(node.term(), false),
            },
            Ok(()) = assignment.changed() => {
                let assigned = assignment.borrow_and_update().as_ref().map(WireAssignment::from);
                if let Some(assigned) = assigned {
                    control.send(ControlBody::Assigned(assigned)).await?;
                }
            }
        }
    }
}

async fn open_control<'a>(
    node: &'a NodeState,
    link: &'a Link,
) -> Result<ControlStream<'a>, StreamError> {
    let opening = async { Ok(link.open(StreamKind::Control).await?) };
    let (send, recv) = StreamError::within(WELCOME_TIMEOUT, opening).await?;
    Ok(ControlStream::new(&node.local, link, send, recv))
}

/// Sends a hello, and stores the topology record that the reply contains. The inner error is the notice of a hub that does
/// not lead.
async fn exchange_hello(
    node: &NodeState,
    control: &mut ControlStream<'_>,
) -> Result<Result<Welcome, MoveNotice>, SessionError> {
    let local = &node.local;
    let hello = Hello {
        protocol: PROTOCOL,
        name: Some(local.me.clone()),
        relay: Some(node.address.clone()),
        at: local.relay().at().map(Into::into),
        instance: local.instance,
        cluster_id: local.relay().cluster_id().0,
        term: node.term().get(),
        current_delegate: node.delegate(),
        topology: control.topology_unless_known(local.topology_bytes()),
        has_hub: *node.has_hub.borrow(),
        is_stopping: local.host.is_stopping(),
    };
    StreamError::within(WELCOME_TIMEOUT, control.send(ControlBody::Hello(hello))).await?;
    let (topology, is_confirmed, welcome) = match control.recv(WELCOME_TIMEOUT).await? {
        // In epoch zero, the hub's own cluster has no topology record, so its reply confirms nothing.
        ControlBody::Welcome(welcome) => (welcome.topology.clone(), welcome.epoch > 0, Ok(welcome)),
        ControlBody::Moved(moved) => (moved.topology.clone(), moved.is_confirmed, Err(moved)),
        _ => return Err(StreamError::Ended.into()),
    };
    let is_unchanged = topology.is_empty() && control.has_peer_topology();
    if (is_unchanged || control.receive_topology(&topology).is_some()) && is_confirmed {
        let region = control.link.peer().region.clone();
        node.confirmed_regions
            .send_if_modified(|regions| regions.insert(region));
    }
    match welcome {
        Ok(welcome) if welcome.protocol != PROTOCOL => {
            Err(SessionError::Protocol(welcome.protocol))
        }
        welcome => Ok(welcome),
    }
}

/// Accepts links from members. Nodes of other regions may only measure their RTT.
pub(super) async fn accept_links(node: Arc<NodeState>) {
    let members = LinkSlots::default();
    let rtt_links = LinkSlots::default();
    let local = &node.local;
    while let Some(link) = local.endpoint.accept().await {
        if link.peer().region == local.me.region {
            members.spawn(&local.tasks, link, |link| serve_link(node.clone(), link))
        } else {
            rtt_links.spawn(&local.tasks, link, reject_streams)
        }
    }
}

async fn reject_streams(link: Link) {
    if link.accept().await.is_some() {
        tracing::warn!(node = %link.peer(), address = %link.remote_address(), "request from another region rejected");
        link.close("this node only serves its own region. Connect to a hub.");
    }
}

/// Serves the peer's requests on an outgoing link until the guard is dropped.
pub(super) fn serve_in_background(node: &Arc<NodeState>, link: &Link) -> DropGuard {
    task::spawn_guarded(
        &node.local.tasks,
        "link",
        serve_link(node.clone(), link.clone()),
    )
}

async fn serve_link(node: Arc<NodeState>, link: Link) {
    let handler = |accepted| serve_stream(node.clone(), link.clone(), accepted);
    node.local.serve_link(&link, handler).await;
}

async fn serve_stream(
    node: Arc<NodeState>,
    link: Link,
    accepted: AcceptedStream,
) -> Result<(), StreamError> {
    match accepted {
        (StreamKind::Control, send, recv) => {
            let mut control = ControlStream::new(&node.local, &link, send, recv);
            if let ControlBody::Hello(hello) = control.recv(REQUEST_TIMEOUT).await? {
                control.receive_topology(&hello.topology);
                control.welcome(node.local.relay().epoch()).await?;
                run_peer_session(&node, control, None).await?;
            }
            Ok(())
        }
        (StreamKind::RegionReadIndex, ..) => {
            serve_call(
                accepted,
                &*node.home,
                &node.home.region_index,
                &Default::default(),
            )
            .await
        }
        (StreamKind::Site, send, recv) => {
            site::serve(node.local.host.site(), &link, send, recv).await
        }
        (StreamKind::History, send, recv) => super::history::serve(&node, &link, send, recv).await,
        (StreamKind::Neighbour | StreamKind::Channel, ..) => {
            node.neighbours.serve(&link, accepted).await;
            Ok(())
        }
        // Only hubs serve other calls. Dropping the stream rejects it.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_handshake_continues_and_lost_one_is_overtaken() {
        let slow = HANDSHAKE_INTERVAL * 3;
        for (later, expected) in [(slow, slow), (Duration::ZERO, HANDSHAKE_INTERVAL)] {
            let started = Instant::now();
            hedge(|| match started.elapsed() {
                Duration::ZERO => sleep(slow),
                _ => sleep(later),
            })
            .await;
            assert_eq!(started.elapsed(), expected);
        }
    }
}

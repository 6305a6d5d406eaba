//! The node's event loop: feeds events to the two state machines that choose a hub and a log source, and executes their commands.
//!
//! 1. The driver spawns a task for each session with a hub, for the session with the region's delegate, and for each log
//!    subscription.
//! 2. Those tasks report events. The driver also watches the topology record, which names the home, and ticks every 50 ms.
//! 3. It passes each event to the `HubChooser` or the `SourceChooser`, and starts or cancels tasks as they command.
//! 4. It publishes the current links and the delegate assignment in `NodeState`, where calls and subscribers read them.
//!
//! Each task has an id, so that a late event from a cancelled task is ignored. The node must stop reading the log from a
//! hub as soon as that hub no longer leads, or the topology record names another home.
//!
//! In a hub's process, the node is that hub's *uplink*: it follows the home while its own hub does not lead.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use ::metrics::counter;
use futures_util::FutureExt;
use meridian_home::authority::HubState;
use meridian_keyspace::Revision;
use meridian_link::{Link, NodeName, planted, task};
use meridian_revlog::{Epoch, topology::Topology};
use meridian_runtime::ticker;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep},
};
use tokio_util::sync::DropGuard;

use super::{
    session,
    state::{DelegateEvent, HubEvent, NodeEvent, NodeState, SessionError, StreamEvent, TaskId},
    subscription,
};
use crate::{
    calls::client::LinkProvider,
    machine::{
        Assignment, TICK, Term,
        hubs::{self, HubChooser, HubIndex},
        source::{self, Source, SourceChooser},
    },
    metrics,
    wire::SubscribeRequest,
};

/// The limit on the hub addresses that are taken from one topology record for one site.
const LEADERS_MAX: usize = 8;

/// How long a replaced session stays open, so that this node can send the peer a last message. The previous
/// delegate needs the new assignment if it has lost its hub. The previous hub needs the new topology record if it
/// has lost the home's lease.
const LINGER_DELAY: Duration = Duration::from_secs(1);

/// How long a node does not dial a delegate whose certificate has too few rights. The node tries again later, because the
/// certificate may be replaced.
const UNTRUSTED_DELAY: Duration = Duration::from_secs(30);

pub(super) struct Driver {
    node: Arc<NodeState>,
    started: Instant,
    /// The time of the last tick, and [`Driver::dial_clock`] at that time.
    last_tick: (Instant, Duration),
    last_task: TaskId,
    hub_chooser: HubChooser,
    source_chooser: SourceChooser,
    /// Hub addresses, by [`HubIndex`].
    addresses: Vec<String>,
    sessions: BTreeMap<HubIndex, HubSession>,
    current_hub: Option<HubIndex>,
    delegate: Option<(NodeName, Task)>,
    /// The term in which this node is the delegate.
    delegate_term: watch::Sender<Option<Term>>,
    /// A delegate that this node may not follow, and when to dial it again.
    untrusted: Option<(NodeName, Instant)>,
    stream: Option<Subscription>,
    /// The subscription that will replace `stream` once the source has accepted it.
    attempt: Option<Subscription>,
    /// The bytes received and the revision at the last tick.
    progress: (u64, Revision),
}

/// Cancels its task when dropped.
struct Task {
    id: TaskId,
    _cancel: DropGuard,
}

struct HubSession {
    task: Task,
    phase: SessionPhase,
    link: Option<Link>,
    complaints: watch::Sender<Term>,
    /// The newest epoch that the hub has reported.
    epoch: Epoch,
    lacks_lease: bool,
    /// The [`Driver::dial_clock`] at the session's last event.
    last_event: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SessionPhase {
    Dialling,
    /// See [`HubEvent::Inactive`]. The address is not dialled while the session lasts.
    Inactive,
    Leading,
    /// The topology record names another home, but the hub has not announced a move.
    Outdated,
    Moved {
        forwards: bool,
    },
}

struct Subscription {
    task: Task,
    source: Source,
    link: Link,
}

/// The parts of the own hub's state that the uplink reacts to.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct OwnHubRole {
    is_elected: bool,
    serves: bool,
}

impl OwnHubRole {
    fn of(hub: &HubState) -> Self {
        Self {
            is_elected: hub.is_elected,
            serves: hub.authority.epoch().is_some(),
        }
    }
}

impl Driver {
    pub(super) fn new(
        node: Arc<NodeState>,
        addresses: Vec<String>,
        delegate_term: watch::Sender<Option<Term>>,
        failure_grace: Duration,
    ) -> Self {
        Self {
            delegate_term,
            untrusted: None,
            started: Instant::now(),
            last_tick: (Instant::now(), Duration::ZERO),
            last_task: TaskId::default(),
            hub_chooser: HubChooser::new(addresses.len()),
            source_chooser: SourceChooser::new(node.local.me.clone(), failure_grace),
            node,
            addresses,
            sessions: BTreeMap::new(),
            current_hub: None,
            delegate: None,
            stream: None,
            attempt: None,
            progress: (0, Revision::ZERO),
        }
    }

    pub(super) async fn run(mut self, mut reports: mpsc::Receiver<NodeEvent>) {
        let mut ticks = ticker(TICK);
        let mut topology = self.node.local.host.topologies();
        topology.mark_changed();
        let mut own_hub = self.node.links.own_hub.clone();
        let mut role = OwnHubRole::default();
        loop {
            tokio::select! {
                Some(report) = reports.recv() => match report {
                    NodeEvent::Hub(id, event) => self.on_hub(id, event),
                    NodeEvent::Delegate(id, event) => self.on_delegate(id, event),
                    NodeEvent::Stream(id, event) => self.on_stream(id, event),
                    NodeEvent::Gossip(assignment) => self.step_source(source::Event::Gossip(assignment)),
                    NodeEvent::Hubs(addresses) => self.add_hubs(addresses),
                },
                Ok(()) = topology.changed() => self.on_topology(),
                Some(new) = role_changed(&mut own_hub, role) => {
                    self.on_own_hub(std::mem::replace(&mut role, new), new);
                }
                _ = ticks.tick() => self.on_tick(),
            }
            publish(&self.delegate_term, self.source_chooser.delegate_term());
            publish(
                &self.node.assignment,
                self.source_chooser.assignment().cloned(),
            );
            let source = self.stream.as_ref().map(|stream| stream.source.clone());
            self.node.reported.lock().source = source.unwrap_or_default();
        }
    }

    /// The clock for dial timeouts. It runs slower while this process is starved of CPU, so that slow handshakes
    /// do not time out and add more load with their retries.
    fn dial_clock(&self) -> Duration {
        self.last_tick.1 + self.last_tick.0.elapsed().min(TICK * 6 / 5)
    }

    fn on_tick(&mut self) {
        self.last_tick = (Instant::now(), self.dial_clock());
        let received = self.node.local.received.load(Ordering::Relaxed);
        let revision = self.node.local.relay().revision();
        let before = std::mem::replace(&mut self.progress, (received, revision));
        if received != before.0 {
            self.step_source(source::Event::Received);
        }
        if revision != before.1 {
            self.step_source(source::Event::Advanced { revision });
        }
        if self
            .sessions
            .values()
            .any(|session| session.phase != SessionPhase::Dialling)
        {
            *self.node.links.last_hub_contact.lock() = Some(Instant::now());
        }
        self.leave_silent_former_hub();
        self.node.neighbours.set_has_hub(self.has_direct_hub());
        self.step_hubs(hubs::Event::Tick);
        let link = self.current_hub.and_then(|index| self.link(index));
        if link.is_some_and(|link| link.take_migration()) {
            self.step_source(source::Event::HubMigrated);
        }
        self.step_source(source::Event::Tick);
    }

    fn has_direct_hub(&self) -> bool {
        let leads = |index: &HubIndex| self.phase(*index) == Some(SessionPhase::Leading);
        let link = self
            .current_hub
            .filter(leads)
            .and_then(|hub| self.link(hub));
        link.is_some_and(|link| link.via().is_none())
    }

    /// Leaves a current hub that no longer leads and has fallen silent.
    ///
    /// The source chooser monitors a hub only while the hub leads. A former hub may restart and lead again, but its address
    /// is not dialled while the old session lasts. So that session needs this separate timeout.
    fn leave_silent_former_hub(&mut self) {
        if let Some(index) = self.current_hub
            && let Some(session) = self.sessions.get(&index)
            && session.phase != SessionPhase::Leading
            && self.dial_clock() > session.last_event + self.source_chooser.hub_timeout()
        {
            session
                .link
                .iter()
                .for_each(|link| link.close("the hub is silent"));
            self.abandon_hub(index);
        }
    }

    fn on_own_hub(&mut self, old: OwnHubRole, new: OwnHubRole) {
        if new.serves && !old.serves {
            self.drop_outdated_log();
        }
        if old.is_elected != new.is_elected {
            self.on_topology();
        }
    }

    /// Empties the uplink's log when the hub in this process begins to serve.
    ///
    /// The uplink receives nothing while its own hub serves. If it kept its position, then after the next move of the home
    /// it would fetch everything that this site has written since. An empty log instead continues where the replica and the
    /// mirror are.
    fn drop_outdated_log(&mut self) {
        planted!(FetchesOwnWritesAgain, return);
        let streams = [self.stream.take(), self.attempt.take()];
        let sources = streams.map(|stream| Some(stream?.source));
        self.node.local.relay().reset();
        // Clear the old link. After the next move, the mirror reads the hand-over revision from this source. If that read
        // fails, the mirror has to compare the keys instead.
        self.node.source.send_replace(None);
        for source in sources.into_iter().flatten() {
            self.step_source(source::Event::StreamDown(source));
        }
    }

    fn on_topology(&mut self) {
        let Some(record) = self.node.local.host.topology().clone() else {
            return;
        };
        self.end_inactive_sessions();
        let home = &record.home;
        let next = record.next_home();
        // After a hand-over, nodes connect to the next home's hubs in advance. The exception is the node that runs
        // in the process of the next home's elected hub (its uplink): it still needs the old home's log.
        let event = if next != home && !self.node.is_hub_of(next) {
            hubs::Event::NextLeaders(self.hubs_of(&record, next))
        } else if self.node.is_hub_of(home) {
            hubs::Event::Leaders(Vec::new())
        } else {
            hubs::Event::Leaders(self.hubs_of(&record, home))
        };
        self.step_hubs(event);
        self.check_current_hub();
    }

    fn add_hubs(&mut self, mut addresses: Vec<String>) {
        addresses.retain(|address| !self.addresses.contains(address));
        self.addresses.extend(addresses);
        self.step_hubs(hubs::Event::Known(self.addresses.len()));
    }

    /// Returns the hubs of a site, adding new addresses to the known ones.
    fn hubs_of(&mut self, record: &Topology, region: &str) -> Vec<HubIndex> {
        let addresses = record.sites.get(region).into_iter().flatten();
        let index = |address: &String| {
            let known = self.addresses.iter().position(|known| known == address);
            HubIndex(known.unwrap_or_else(|| {
                self.addresses.push(address.clone());
                self.addresses.len() - 1
            }))
        };
        addresses.take(LEADERS_MAX).map(index).collect()
    }

    /// Stops reading the log from a hub that no longer leads, and decides whether calls may still go there.
    fn check_current_hub(&mut self) {
        let Some(index) = self.current_hub else {
            return;
        };
        let Some(session) = self.sessions.get_mut(&index) else {
            return;
        };
        if session.phase == SessionPhase::Leading {
            match (&*self.node.local.host.topology(), &session.link) {
                (Some(record), Some(link)) if record.home != link.peer().region => {}
                _ => return,
            }
            session.phase = SessionPhase::Outdated;
        }
        // Calls may still go to a hub that forwards them, with two exceptions. If the hub lacks the newest record,
        // it would serve stale data. If this node is an uplink, two standbys could forward a call to each other.
        let is_usable = session.phase == SessionPhase::Moved { forwards: true }
            && session.epoch >= self.node.local.host.newest_epoch()
            && self.node.links.own_hub.is_none();
        let link = if is_usable {
            session.link.clone()
        } else {
            None
        };
        self.node.set_hub_link(link);
        self.end_hub_streams();
        self.step_hubs(hubs::Event::Moved(index));
    }

    fn on_hub(&mut self, id: TaskId, event: HubEvent) {
        let now = self.dial_clock();
        let mut sessions = self.sessions.iter_mut();
        let Some((&index, session)) = sessions.find(|(_, session)| session.task.id == id) else {
            return;
        };
        session.last_event = now;
        let address = self.addresses[index.0].as_str();
        let is_current = self.current_hub == Some(index);
        let leads = is_current && session.phase == SessionPhase::Leading;
        match event {
            HubEvent::Reached => self.step_hubs(hubs::Event::Reached(index)),
            HubEvent::Up(link, epoch) => {
                tracing::info!(hub = %link.peer(), address, "hub connected");
                self.node.neighbours.set_duplicate(false);
                session.phase = SessionPhase::Leading;
                session.link = Some(link);
                session.epoch = epoch;
                self.step_hubs(hubs::Event::Up(index));
            }
            HubEvent::Assigned(_) | HubEvent::Heartbeat { .. } if !leads => {}
            HubEvent::Assigned(assignment) => self.step_source(source::Event::Assigned(assignment)),
            HubEvent::Heartbeat { head, lacks_lease } => {
                // Look for a new home as soon as the hub lacks its lease. A hub that is cut off from the other sites
                // cannot announce a failover.
                match (
                    std::mem::replace(&mut session.lacks_lease, lacks_lease),
                    lacks_lease,
                ) {
                    (false, true) => self.step_hubs(hubs::Event::Moved(index)),
                    (true, false) => self.step_hubs(hubs::Event::Recovered(index)),
                    _ => {}
                }
                self.node.reported.lock().head = head;
                self.step_source(source::Event::HubHeartbeat { head });
            }
            HubEvent::Epoch(epoch) => {
                session.epoch = epoch;
                self.check_current_hub();
            }
            HubEvent::Moved { forwards } => {
                tracing::info!(address, forwards, "hub stopped leading");
                session.phase = SessionPhase::Moved { forwards };
                self.check_current_hub();
            }
            HubEvent::Inactive => {
                session.phase = SessionPhase::Inactive;
                self.step_hubs(hubs::Event::NotHome(index));
            }
            HubEvent::Down(error) if is_current => {
                tracing::warn!(address, %error, "hub disconnected");
                self.abandon_hub(index);
            }
            HubEvent::Down(error) => {
                let event = match error {
                    SessionError::NotHome => {
                        *self.node.links.last_hub_contact.lock() = Some(Instant::now());
                        hubs::Event::NotHome(index)
                    }
                    _ if error.is_persistent() => {
                        tracing::warn!(address, %error, "hub connection rejected");
                        if error.is_duplicate_name() {
                            self.node.neighbours.set_duplicate(true);
                        }
                        hubs::Event::Rejected(index)
                    }
                    _ => {
                        tracing::debug!(address, %error, "hub unreachable");
                        hubs::Event::Down(index)
                    }
                };
                self.sessions.remove(&index);
                self.step_hubs(event);
            }
        }
    }

    fn on_delegate(&mut self, id: TaskId, event: DelegateEvent) {
        let delegate = match &self.delegate {
            Some((name, task)) if task.id == id => name.clone(),
            _ => return,
        };
        let event = match event {
            DelegateEvent::Up(link) => {
                *self.node.links.delegate.lock() = Some(link);
                source::Event::DelegateUp(delegate)
            }
            DelegateEvent::Heartbeat(heartbeat) => source::Event::DelegateHeartbeat {
                delegate,
                position: heartbeat.revision(),
                received: heartbeat.received,
            },
            DelegateEvent::Down(error) => {
                let assignment = self.source_chooser.assignment();
                let address = assignment
                    .and_then(|assignment| assignment.delegate.as_ref())
                    .filter(|(name, _)| *name == delegate)
                    .map(|(_, address)| address.as_str());
                tracing::info!(%delegate, address, %error, "delegate disconnected");
                if let SessionError::UntrustedDelegate = error {
                    self.untrusted = Some((delegate.clone(), Instant::now() + UNTRUSTED_DELAY));
                }
                self.delegate = None;
                *self.node.links.delegate.lock() = None;
                self.end_streams(|source| *source == Source::Delegate(delegate.clone()));
                source::Event::DelegateDown(delegate)
            }
        };
        self.step_source(event);
    }

    fn on_stream(&mut self, id: TaskId, event: StreamEvent) {
        let is_sender = |stream: &mut Subscription| stream.task.id == id;
        let attempt = self.attempt.take_if(is_sender);
        let Some(stream) = attempt.or_else(|| self.stream.take_if(is_sender)) else {
            return;
        };
        let source = stream.source.clone();
        let peer = stream.link.peer();
        let event = match event {
            StreamEvent::Up => {
                tracing::info!(source = source.label(), %peer, "log stream opened");
                counter!(metrics::SOURCE_CHANGES, "to" => source.label()).increment(1);
                self.node.source.send_replace(Some(stream.link.clone()));
                self.stream = Some(stream);
                source::Event::StreamUp(source)
            }
            StreamEvent::Rejected => source::Event::Rejected(source),
            StreamEvent::Down(reason) => {
                tracing::info!(source = source.label(), %peer, reason, "log stream ended");
                source::Event::StreamDown(source)
            }
        };
        self.step_source(event);
    }

    fn step_hubs(&mut self, event: hubs::Event) {
        for command in self.hub_chooser.handle(self.dial_clock(), event) {
            match command {
                hubs::Command::Dial(index) => self.dial(index),
                hubs::Command::Use(index) => self.use_hub(index),
                hubs::Command::Close(index) => self.end_session(index),
            }
        }
    }

    fn step_source(&mut self, event: source::Event) {
        for command in self.source_chooser.handle(self.started.elapsed(), event) {
            match command {
                source::Command::ConnectDelegate(name, address) => self.connect(name, address),
                source::Command::DropDelegate => self.drop_delegate(),
                source::Command::Subscribe(source) => self.attempt = self.subscribe(source),
                source::Command::Complain { term } => {
                    if let Some(session) =
                        self.current_hub.and_then(|index| self.sessions.get(&index))
                    {
                        tracing::info!(%term, "reporting a failing delegate to the hub");
                        session.complaints.send_replace(term);
                    }
                }
                source::Command::DropHub => {
                    if let Some(index) = self.current_hub {
                        tracing::warn!(address = self.addresses[index.0], "hub unresponsive");
                        if let Some(link) = self.link(index) {
                            self.node.local.endpoint.report_silence(&link);
                        }
                        self.abandon_hub(index);
                    }
                }
            }
        }
    }

    fn phase(&self, index: HubIndex) -> Option<SessionPhase> {
        self.sessions.get(&index).map(|session| session.phase)
    }

    fn link(&self, index: HubIndex) -> Option<Link> {
        self.sessions.get(&index)?.link.clone()
    }

    fn dial(&mut self, index: HubIndex) {
        if self.phase(index) == Some(SessionPhase::Inactive) {
            return self.step_hubs(hubs::Event::NotHome(index));
        }
        let address = self.addresses[index.0].clone();
        let (complaints, receiver) = watch::channel(Term::default());
        let task = self.spawn("hub session", |node, id| async move {
            let Err(error) = session::connect_to_hub(&node, id, &address, receiver).await;
            node.report(NodeEvent::Hub(id, HubEvent::Down(error))).await;
        });
        let session = HubSession {
            task,
            phase: SessionPhase::Dialling,
            link: None,
            complaints,
            epoch: Epoch::ZERO,
            lacks_lease: false,
            last_event: self.dial_clock(),
        };
        self.sessions.insert(index, session);
    }

    fn use_hub(&mut self, index: HubIndex) {
        if let Some(former) = self.current_hub {
            if let Some(SessionPhase::Moved { .. }) = self.phase(former) {
                metrics::count(metrics::MOVES);
            }
            // If the former hub has lost the home's lease, keep its session open briefly to send it the new
            // topology record. That hub then fails its waiting calls with `Outcome::NotSent`.
            if let Some(session) = self
                .sessions
                .remove(&former)
                .filter(|session| session.lacks_lease)
            {
                task::spawn(
                    &self.node.local.tasks,
                    "linger",
                    sleep(LINGER_DELAY).map(|()| drop(session)),
                );
            }
            self.end_session(former);
        }
        let link = self.link(index);
        self.current_hub = Some(index);
        self.node.reported.lock().hub = link.as_ref().map(|link| link.peer().clone());
        self.node.set_hub_link(link);
        self.step_source(source::Event::HubUp);
    }

    /// Leaves a failed hub and closes the link, so that open calls fail at once. If the hub has only stopped leading, the
    /// link stays open until the open calls complete.
    fn abandon_hub(&mut self, index: HubIndex) {
        let has_moved = matches!(self.phase(index), Some(SessionPhase::Moved { .. }));
        if !has_moved && let Some(link) = self.link(index) {
            link.close("this node is switching to another hub");
        }
        self.end_session(index);
        self.step_hubs(hubs::Event::Down(index));
    }

    fn end_session(&mut self, index: HubIndex) {
        self.sessions.remove(&index);
        if self.current_hub == Some(index) {
            self.current_hub = None;
            self.end_inactive_sessions();
            self.node.set_hub_link(None);
            self.node.reported.lock().hub = None;
            self.end_hub_streams();
        }
    }

    fn end_inactive_sessions(&mut self) {
        self.sessions
            .retain(|_, session| session.phase != SessionPhase::Inactive);
    }

    fn end_hub_streams(&mut self) {
        self.end_streams(|source| *source == Source::Hub);
        self.step_source(source::Event::HubDown);
    }

    fn end_streams(&mut self, matches: impl Fn(&Source) -> bool) {
        self.stream.take_if(|stream| matches(&stream.source));
        self.attempt.take_if(|stream| matches(&stream.source));
    }

    fn connect(&mut self, name: NodeName, address: String) {
        if self
            .untrusted
            .as_ref()
            .is_some_and(|(delegate, until)| *delegate == name && Instant::now() < *until)
        {
            self.drop_delegate();
            return self.step_source(source::Event::DelegateDown(name));
        }
        let delegate = name.clone();
        let task = self.spawn("delegate session", |node, id| async move {
            let Err(error) = session::connect_to_delegate(&node, id, &delegate, &address).await;
            node.report(NodeEvent::Delegate(id, DelegateEvent::Down(error)))
                .await;
        });
        if let Some(former) = self.delegate.replace((name, task)) {
            let linger = sleep(LINGER_DELAY).map(|()| drop(former));
            task::spawn(&self.node.local.tasks, "linger", linger);
        }
        *self.node.links.delegate.lock() = None;
    }

    fn drop_delegate(&mut self) {
        self.delegate = None;
        self.end_streams(|source| matches!(source, Source::Delegate(_)));
        // Close the link, so that pending read index requests fall back to the hub at once.
        if let Some(link) = self.node.links.delegate.lock().take() {
            link.close("this node has another log source");
        }
    }

    fn subscribe(&mut self, source: Source) -> Option<Subscription> {
        let assignment = self.source_chooser.assignment();
        let mut request = SubscribeRequest::default();
        let link = if let Source::Delegate(name) = &source {
            request.term = assignment?.term.get();
            self.node
                .links
                .delegate()
                .filter(|link| link.peer() == name)?
        } else {
            let delegate = assignment.and_then(Assignment::delegate_name);
            request.bypass = delegate.is_some_and(|delegate| *delegate != self.node.local.me);
            self.node.hub_link()?
        };
        let task = self.spawn("log stream", |node, id| {
            subscription::run(node, id, link.clone(), request)
        });
        Some(Subscription { task, source, link })
    }

    fn spawn<F>(
        &mut self,
        name: &'static str,
        start: impl FnOnce(Arc<NodeState>, TaskId) -> F,
    ) -> Task
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.last_task.0 += 1;
        let future = start(self.node.clone(), self.last_task);
        Task {
            id: self.last_task,
            _cancel: task::spawn_guarded(&self.node.local.tasks, name, future),
        }
    }
}

/// Waits until the role of the hub in this process differs from `known`. Returns `None` if the process has no hub.
async fn role_changed(
    hub: &mut Option<watch::Receiver<HubState>>,
    known: OwnHubRole,
) -> Option<OwnHubRole> {
    let changed = hub.as_mut()?.wait_for(|hub| OwnHubRole::of(hub) != known);
    Some(OwnHubRole::of(&*changed.await.ok()?))
}

/// Stores `value`, and wakes the receivers only if it has changed.
fn publish<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current);
}

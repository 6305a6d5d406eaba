//! The node's driver: one event at a time into the machines, their commands carried out.
//!
//! Owns the sessions with hubs and with the delegate, and the log's stream. It decides nothing: which
//! hub, which source and who may subscribe here are said by the machines. Every task it starts has a
//! number, and what a task says after it was given up is not heard.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use meridian_keyspace::Revision;
use meridian_revlog::Epoch;
use meridian_revlog::topology::Topology;
use meridian_runtime::TaskGroup;
use tokio::{
    sync::mpsc,
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    members::{self, Members},
    session::{self, DelegateSays, HubSays, Reporter, SessionConfig},
    tail::{StreamSays, Wish, take_log},
    upstream::NodeOrigin,
};
use crate::{
    NodeName,
    link::{Endpoint, Link},
    machine::{
        Assignment, TICK, Term,
        hubs::{self, HubChooser, HubIndex},
        source::{self, Source, SourceChooser},
    },
    metrics,
    serve::Gate,
    topologies::{hubs_of, next_home},
    until,
};

/// Events that wait for the driver: each session says some ten a second, and the driver does nothing
/// that takes long.
pub(super) const EVENTS_MAX: usize = 1024;

/// Hubs of the home that are dialled; a region has one or two.
const LEADERS_MAX: usize = 8;

/// What happened in a task of the driver's.
#[derive(Debug)]
pub(super) enum Happened {
    Hub(HubIndex, u64, HubSays),
    Delegate(NodeName, u64, DelegateSays),
    Stream(u64, StreamSays),
    /// A member told whom it has been told to follow.
    Told(Assignment),
}

/// A session or stream; dropping it ends its task.
struct Running {
    number: u64,
    token: CancellationToken,
    _ends: DropGuard,
    link: Option<Link>,
    complain: Option<mpsc::Sender<Term>>,
    /// What a hub has said before it was used.
    assignment: Option<Assignment>,
    /// The newest epoch that the hub knows of.
    knows: Epoch,
    /// The hub has said that it does not lead.
    has_moved: bool,
    /// It has said that it passes calls on.
    forwards: bool,
    /// See [`HubSays::Parked`]. The address is not dialled while the session lasts.
    is_parked: bool,
}

struct StreamRunning {
    number: u64,
    source: Source,
    link: Link,
    _ends: DropGuard,
}

/// The parts that a driver works with, and what it keeps.
pub(super) struct Driver {
    session: SessionConfig,
    hubs: Vec<String>,
    endpoint: Arc<Endpoint>,
    upstream: Arc<NodeOrigin>,
    members: Arc<Members>,
    tasks: TaskGroup,
    tell: mpsc::Sender<Happened>,
    state: State,
}

struct State {
    started: Instant,
    numbers: u64,
    chooser: HubChooser,
    sources: SourceChooser,
    sessions: HashMap<HubIndex, Running>,
    using: Option<HubIndex>,
    /// The hub in use does not lead any more.
    is_logless: bool,
    delegate: Option<(NodeName, Running)>,
    current: Option<StreamRunning>,
    attempt: Option<StreamRunning>,
    received: u64,
    advanced: Revision,
}

impl Driver {
    pub(super) fn new(
        session: SessionConfig,
        hubs: Vec<String>,
        endpoint: Arc<Endpoint>,
        upstream: Arc<NodeOrigin>,
        members: Arc<Members>,
        tasks: TaskGroup,
        tell: mpsc::Sender<Happened>,
    ) -> Self {
        let state = State {
            started: Instant::now(),
            numbers: 0,
            chooser: HubChooser::new(hubs.len()),
            sources: SourceChooser::new(session.me.clone(), Revision::ZERO),
            sessions: HashMap::new(),
            using: None,
            is_logless: false,
            delegate: None,
            current: None,
            attempt: None,
            received: 0,
            advanced: Revision::ZERO,
        };
        Self {
            session,
            hubs,
            endpoint,
            upstream,
            members,
            tasks,
            tell,
            state,
        }
    }

    /// Runs until it is dropped.
    pub(super) async fn run(mut self, mut happened: mpsc::Receiver<Happened>) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut topologies = self.session.topologies.subscribe();
        topologies.mark_changed();
        loop {
            tokio::select! {
                Some(happened) = happened.recv() => self.apply(happened),
                Ok(()) = topologies.changed() => self.topology_changed(),
                _ = ticks.tick() => self.tick(),
            }
            self.publish();
        }
    }

    fn tick(&mut self) {
        let received = self.session.published.received.load(Ordering::Relaxed);
        if received != self.state.received {
            self.state.received = received;
            self.source(source::Event::Received);
        }
        let at = self
            .session
            .relay
            .at()
            .map_or(Revision::ZERO, |at| at.revision);
        if at != self.state.advanced {
            self.state.advanced = at;
            self.source(source::Event::Advanced { revision: at });
        }
        self.hub(hubs::Event::Tick);
        self.source(source::Event::Tick);
    }

    fn apply(&mut self, happened: Happened) {
        match happened {
            Happened::Hub(index, number, says) => {
                let known = self.state.sessions.get(&index);
                if known.is_some_and(|session| session.number == number) {
                    self.hub_says(index, says);
                }
            }
            Happened::Delegate(name, number, says) => {
                let known = self.state.delegate.as_ref();
                if known.is_some_and(|(_, session)| session.number == number) {
                    self.delegate_says(name, says);
                }
            }
            Happened::Stream(number, says) => self.stream_says(number, says),
            Happened::Told(assignment) => self.source(source::Event::Gossip(assignment)),
        }
    }

    /// There is a newer record of the home: its hubs come first. Of a home that was handed over, those of the
    /// region that takes it are tried beside the one in use, so that a link is there when they lead.
    fn topology_changed(&mut self) {
        let Some(record) = self.session.topologies.newest() else {
            return;
        };
        self.state.sessions.retain(|_, session| !session.is_parked);
        let (home, next) = (&record.home, next_home(&record));
        let own = self.session.published.own_hub.get();
        let is_own = |region: &String| own.is_some_and(|own| own.region == *region);
        // The region that takes the home has yet to read from the old one that it may.
        let event = if next != home && !is_own(next) {
            hubs::Event::NextLeaders(self.known_of(&record, next))
        } else if is_own(home) {
            // This process's own hub leads.
            hubs::Event::Leaders(Vec::new())
        } else {
            hubs::Event::Leaders(self.known_of(&record, home))
        };
        self.hub(event);
        self.judge_hub();
    }

    fn known_of(&mut self, record: &Topology, region: &str) -> Vec<HubIndex> {
        let addresses = hubs_of(record, region).iter().take(LEADERS_MAX);
        addresses.map(|address| self.known(address)).collect()
    }

    fn known(&mut self, address: &str) -> HubIndex {
        let known = self.hubs.iter().position(|known| known == address);
        HubIndex(known.unwrap_or_else(|| {
            self.hubs.push(address.to_owned());
            self.hubs.len() - 1
        }))
    }

    /// Whether the hub in use leads, as far as is known here, and whether calls may still go there.
    fn judge_hub(&mut self) {
        let Some((index, session)) = self
            .state
            .using
            .and_then(|index| Some((index, self.state.sessions.get(&index)?)))
        else {
            return;
        };
        let newest = self.session.topologies.newest();
        let peer = session.link.as_ref().map(Link::peer);
        let leads = match (&newest, peer) {
            (Some(record), Some(peer)) => peer.region == record.home,
            (Some(_) | None, _) => true,
        };
        if leads && !session.has_moved {
            return;
        }
        // A hub that has not heard serves what is over; one that has may pass calls on, until another
        // is reached. Not those of a hub: two that do not lead would pass them to each other.
        let has_heard = session.knows >= self.session.topologies.epoch();
        let is_hub = self.session.published.own_hub.get().is_some();
        let forwards = has_heard && session.forwards && !is_hub;
        let usable = forwards.then(|| session.link.clone());
        self.session.published.hub.send_replace(usable.flatten());
        // Calls may go there, but no log comes from it.
        if !std::mem::replace(&mut self.state.is_logless, true) {
            self.end_streams(&Source::Hub);
            self.source(source::Event::HubDown);
        }
        self.hub(hubs::Event::Moved(index));
    }

    fn hub_says(&mut self, index: HubIndex, says: HubSays) {
        let using = self.state.using == Some(index);
        let leads = using && !self.state.is_logless;
        match says {
            HubSays::Up {
                link,
                knows,
                complain,
            } => {
                tracing::info!(hub = %link.peer(), address = self.hubs[index.0], "linked to a hub");
                if let Some(session) = self.state.sessions.get_mut(&index) {
                    session.link = Some(link.clone());
                    session.complain = Some(complain);
                    session.knows = knows;
                    let serving = members::serve_link(Arc::clone(&self.members), link);
                    self.tasks
                        .spawn("link", until(session.token.clone(), serving));
                }
                self.hub(hubs::Event::Up(index));
            }
            HubSays::Assigned(assignment) => {
                if let Some(session) = self.state.sessions.get_mut(&index) {
                    session.assignment = Some(assignment.clone());
                }
                if leads {
                    self.source(source::Event::Assigned(assignment));
                }
            }
            HubSays::Heard { head } if leads => {
                self.session
                    .published
                    .seen
                    .send_modify(|seen| seen.head = head);
                self.source(source::Event::HubHeartbeat { head });
            }
            HubSays::Heard { .. } => {}
            HubSays::Knows(epoch) => {
                if let Some(session) = self.state.sessions.get_mut(&index) {
                    session.knows = epoch;
                }
                self.judge_hub();
            }
            HubSays::Moved { forwards } => {
                if let Some(session) = self.state.sessions.get_mut(&index) {
                    session.has_moved = true;
                    session.forwards = forwards;
                }
                tracing::info!(
                    address = self.hubs[index.0],
                    "the hub does not lead any more"
                );
                self.judge_hub();
            }
            HubSays::Parked => {
                if let Some(session) = self.state.sessions.get_mut(&index) {
                    session.is_parked = true;
                }
                self.hub(hubs::Event::NotHome(index));
            }
            HubSays::NotHome(reason) => {
                self.state.sessions.remove(&index);
                tracing::debug!(%reason, address = self.hubs[index.0], "a hub does not lead");
                self.hub(hubs::Event::NotHome(index));
            }
            HubSays::Down(reason) => {
                self.give_up_hub(index);
                let address = &self.hubs[index.0];
                if using {
                    tracing::warn!(%reason, address, "the link to the hub ended");
                    self.stop_using();
                } else {
                    tracing::debug!(%reason, address, "cannot reach a hub");
                }
                self.hub(hubs::Event::Down(index));
            }
        }
    }

    /// Ends a session whose hub is as good as dead, and its link: calls under way are told at once. The
    /// link of one that has only moved is left to the calls.
    fn give_up_hub(&mut self, index: HubIndex) {
        match self.state.sessions.remove(&index) {
            // It answers, or has passed on, what it was asked while it led.
            Some(session) if session.has_moved => {}
            Some(Running {
                link: Some(link), ..
            }) => link.close("this node has given the hub up"),
            Some(_) | None => {}
        }
    }

    fn stop_using(&mut self) {
        self.state.sessions.retain(|_, session| !session.is_parked);
        self.state.using = None;
        self.session.published.hub.send_replace(None);
        self.session
            .published
            .seen
            .send_modify(|seen| seen.hub = None);
        self.end_streams(&Source::Hub);
        self.source(source::Event::HubDown);
    }

    fn delegate_says(&mut self, name: NodeName, says: DelegateSays) {
        match says {
            DelegateSays::Up(link) => {
                if let Some((_, session)) = &mut self.state.delegate {
                    session.link = Some(link.clone());
                    let serving = members::serve_link(Arc::clone(&self.members), link.clone());
                    self.tasks
                        .spawn("link", until(session.token.clone(), serving));
                }
                self.session.published.delegate.send_replace(Some(link));
                self.source(source::Event::DelegateUp(name));
            }
            DelegateSays::Told(assignment) => self.source(source::Event::Gossip(assignment)),
            DelegateSays::Heard { position, received } => {
                self.source(source::Event::DelegateHeartbeat {
                    delegate: name,
                    position,
                    received,
                });
            }
            DelegateSays::Down(reason) => {
                tracing::info!(%reason, delegate = %name, "the link to the delegate ended");
                self.state.delegate = None;
                self.session.published.delegate.send_replace(None);
                self.end_streams(&Source::Delegate(name.clone()));
                self.source(source::Event::DelegateDown(name));
            }
        }
    }

    fn stream_says(&mut self, number: u64, says: StreamSays) {
        let attempt = self.state.attempt.take_if(|s| s.number == number);
        let is_current = self
            .state
            .current
            .as_ref()
            .is_some_and(|s| s.number == number);
        match (says, attempt) {
            (StreamSays::Up, Some(stream)) => {
                let source = stream.source.clone();
                tracing::info!(%source, peer = %stream.link.peer(), "taking the log");
                metrics::source_changed(label(&source));
                self.session
                    .published
                    .source
                    .send_replace(Some(stream.link.clone()));
                self.state.current = Some(stream);
                self.source(source::Event::StreamUp { source });
            }
            (StreamSays::Refused(reason), Some(stream)) => {
                let source = stream.source;
                tracing::debug!(%source, ?reason, "the log is not served there");
                self.source(source::Event::Refused { source, reason });
            }
            (StreamSays::Down(reason), Some(stream)) => self.stream_ended(stream, &reason),
            (StreamSays::Down(reason), None) if is_current => {
                if let Some(stream) = self.state.current.take() {
                    self.stream_ended(stream, &reason);
                }
            }
            (StreamSays::Up | StreamSays::Refused(_) | StreamSays::Down(_), None) => {}
        }
    }

    fn stream_ended(&mut self, stream: StreamRunning, reason: &str) {
        let source = stream.source;
        tracing::info!(%source, reason, "the log's stream ended");
        self.source(source::Event::StreamDown { source });
    }

    /// The link of `source` is gone, and its streams with it.
    fn end_streams(&mut self, source: &Source) {
        self.state.current.take_if(|s| s.source == *source);
        self.state.attempt.take_if(|s| s.source == *source);
    }

    fn hub(&mut self, event: hubs::Event) {
        let now = self.state.started.elapsed();
        for command in self.state.chooser.handle(now, event) {
            match command {
                hubs::Command::Dial(index) => self.dial(index),
                hubs::Command::Use(index) => self.use_hub(index),
                hubs::Command::Close(index) => {
                    self.state.sessions.remove(&index);
                    if self.state.using == Some(index) {
                        self.stop_using();
                    }
                }
            }
        }
    }

    fn dial(&mut self, index: HubIndex) {
        if self
            .state
            .sessions
            .get(&index)
            .is_some_and(|session| session.is_parked)
        {
            return self.hub(hubs::Event::NotHome(index));
        }
        let (number, token) = self.next_task();
        let tell = self.tell.clone();
        let session = session::with_hub(
            self.session.clone(),
            Arc::clone(&self.endpoint),
            self.hubs[index.0].clone(),
            Reporter::new(tell, move |says| Happened::Hub(index, number, says)),
        );
        self.tasks
            .spawn("hub-session", until(token.clone(), session));
        self.state
            .sessions
            .insert(index, Running::new(number, token));
    }

    fn use_hub(&mut self, index: HubIndex) {
        if let Some(former) = self.state.using {
            let former = self.state.sessions.get(&former);
            if former.is_some_and(|session| session.has_moved) {
                metrics::hub_moved();
            }
            self.stop_using();
        }
        let Some(session) = self.state.sessions.get(&index) else {
            return;
        };
        let (link, assignment) = (session.link.clone(), session.assignment.clone());
        self.state.using = Some(index);
        self.state.is_logless = false;
        self.session.published.seen.send_modify(|seen| {
            seen.hub = link.as_ref().map(|link| link.peer().clone());
        });
        self.session.published.hub.send_replace(link);
        self.source(source::Event::HubUp);
        if let Some(assignment) = assignment {
            self.source(source::Event::Assigned(assignment));
        }
    }

    fn source(&mut self, event: source::Event) {
        let now = self.state.started.elapsed();
        for command in self.state.sources.handle(now, event) {
            match command {
                source::Command::ConnectDelegate(name, address) => self.connect(name, address),
                source::Command::DropDelegate => self.drop_delegate(),
                source::Command::Subscribe(source) => self.subscribe(source),
                source::Command::Complain { term } => self.complain(term),
                source::Command::DropHub => {
                    if let Some(index) = self.state.using {
                        tracing::warn!(
                            address = self.hubs[index.0],
                            "the hub is silent or stands still"
                        );
                        self.give_up_hub(index);
                        self.stop_using();
                        self.hub(hubs::Event::Down(index));
                    }
                }
            }
        }
    }

    fn connect(&mut self, name: NodeName, address: String) {
        let (number, token) = self.next_task();
        let tell = self.tell.clone();
        let of = name.clone();
        let session = session::with_delegate(
            self.session.clone(),
            Arc::clone(&self.endpoint),
            name.clone(),
            address,
            Reporter::new(tell, move |says| {
                Happened::Delegate(of.clone(), number, says)
            }),
        );
        self.tasks
            .spawn("delegate-session", until(token.clone(), session));
        let former = self
            .state
            .delegate
            .replace((name, Running::new(number, token)));
        if let Some((_, former)) = former {
            // A former delegate that is cut off from its hub is told over this link who took over.
            self.tasks.spawn("linger", linger(former));
        }
        self.session.published.delegate.send_replace(None);
    }

    fn drop_delegate(&mut self) {
        let delegate = |stream: &mut StreamRunning| matches!(stream.source, Source::Delegate(_));
        self.session.published.delegate.send_replace(None);
        self.state.current.take_if(delegate);
        self.state.attempt.take_if(delegate);
        // Who asks the delegate for a read index is told at once, and asks the hub.
        if let Some(link) = self
            .state
            .delegate
            .take()
            .and_then(|(_, session)| session.link)
        {
            link.close("this node takes the log from elsewhere");
        }
    }

    fn complain(&mut self, term: Term) {
        let session = self
            .state
            .using
            .and_then(|index| self.state.sessions.get(&index));
        if let Some(complain) = session.and_then(|session| session.complain.as_ref()) {
            tracing::info!(%term, "telling the hub that the delegate brings no log");
            // A full queue holds complaints of the same term.
            let _ = complain.try_send(term);
        }
    }

    fn subscribe(&mut self, source: Source) {
        let link = match &source {
            Source::None => None,
            Source::Hub => self.session.published.hub.borrow().clone(),
            Source::Delegate(name) => match &self.state.delegate {
                Some((known, session)) if known == name => session.link.clone(),
                Some(_) | None => None,
            },
        };
        let Some(link) = link else {
            self.state.attempt = None;
            if source == Source::None {
                self.state.current = None;
            }
            return;
        };
        let (number, token) = self.next_task();
        let assignment = self.state.sources.assignment();
        let delegate = assignment.and_then(Assignment::delegate_name);
        let wish = Wish {
            term: match source {
                Source::Delegate(_) => assignment.map(|assignment| assignment.term),
                Source::Hub | Source::None => None,
            },
            bypass: source == Source::Hub
                && delegate.is_some_and(|delegate| *delegate != self.session.me),
        };
        let task = take_log(
            link.clone(),
            Arc::clone(&self.session.relay),
            Arc::clone(&self.upstream),
            Arc::clone(&self.session.published),
            wish,
            Reporter::new(self.tell.clone(), move |says| {
                Happened::Stream(number, says)
            }),
        );
        self.tasks.spawn("log-stream", until(token.clone(), task));
        self.state.attempt = Some(StreamRunning {
            number,
            source,
            link,
            _ends: token.drop_guard(),
        });
    }

    fn next_task(&mut self) -> (u64, CancellationToken) {
        self.state.numbers += 1;
        (self.state.numbers, CancellationToken::new())
    }

    /// Tells others where things stand, if that changed.
    fn publish(&self) {
        let gate = match self.state.sources.serving() {
            Some(term) => Gate::Term(term),
            None => Gate::Closed,
        };
        self.session.published.gate.send_if_modified(|now| {
            let changed = *now != gate;
            *now = gate;
            changed
        });
        let assignment = self.state.sources.assignment();
        let source = self.state.current.as_ref().map(|stream| &stream.source);
        self.session.published.seen.send_if_modified(|seen| {
            let changed = seen.assignment.as_ref() != assignment || seen.source.as_ref() != source;
            if changed {
                seen.assignment = assignment.cloned();
                seen.source = source.cloned();
            }
            changed
        });
    }
}

impl Running {
    fn new(number: u64, token: CancellationToken) -> Self {
        Self {
            number,
            _ends: token.clone().drop_guard(),
            token,
            link: None,
            complain: None,
            assignment: None,
            knows: Epoch::ZERO,
            has_moved: false,
            forwards: false,
            is_parked: false,
        }
    }
}

/// How long the session with a former delegate is kept, so that what it is told is delivered: some
/// round trips in a region.
const LINGER: Duration = Duration::from_secs(1);

async fn linger(former: Running) {
    let _ended = timeout(LINGER, former.token.cancelled()).await;
}

fn label(source: &Source) -> &'static str {
    match source {
        Source::None => "none",
        Source::Hub => "hub",
        Source::Delegate(_) => "delegate",
    }
}

//! A node's sessions: with a hub it has dialled, and with its region's delegate.
//!
//! Owns the hello, the heartbeats and the control messages of one link. A session reports and ends;
//! whether its link is used, and whether silence on it matters, others decide.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_keyspace::Revision;
use meridian_revlog::Epoch;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, Interval, MissedTickBehavior, interval, sleep, sleep_until, timeout},
};

use super::{driver::Happened, published::Published};
use crate::{
    NodeName,
    calls::LinkProvider,
    control::{Heartbeats, Opened},
    link::{
        CloseReason, Endpoint, StreamKind, Link, LinkError, RecvStream, SendStream, StreamError,
        wire::{Assigned, Complaint, Control, Hello, Moved, PROTOCOL, LogPosition, TopologyUpdate, control::Body},
    },
    machine::{
        Assignment, HEARTBEAT_INTERVAL, Term,
        hubs::{DIAL_TIMEOUT, STANDBY_REDIAL_DELAY},
    },
    relay::{ClusterId, Relay},
    topologies::{TopologyStore, next_home, written},
};
use meridian_revlog::topology::Topology;

/// How long the far end may take to answer a hello: a round trip and two retransmissions.
const HELLO_DEADLINE: Duration = Duration::from_secs(2);

/// Complaints that wait to be sent; the chooser makes one per assignment.
const COMPLAINTS_MAX: usize = 8;

/// Between two heartbeats that tell of a mirror that has moved on: a tenth of a second's regular ones
/// in bytes, some 6 KB a second.
const PROMPT_PACE: Duration = Duration::from_millis(10);

/// What a node says of itself.
#[derive(Clone)]
pub(super) struct SessionConfig {
    pub(super) me: NodeName,
    /// Drawn when the process began.
    pub(super) instance: u64,
    /// Where it serves members (host:port), if it can.
    pub(super) serves: Option<String>,
    pub(super) relay: Arc<Relay>,
    pub(super) topologies: Arc<TopologyStore>,
    pub(super) published: Arc<Published>,
}

/// What a hub, or the link to it, says.
#[derive(Debug)]
pub(super) enum HubSays {
    Up {
        link: Link,
        knows: Epoch,
        complain: mpsc::Sender<Term>,
    },
    Assigned(Assignment),
    Heard {
        head: Revision,
    },
    /// It knows of this epoch.
    Knows(Epoch),
    /// It does not lead any more.
    Moved {
        forwards: bool,
    },
    /// It does not lead, and has not welcomed us.
    NotHome(String),
    /// The session is of no use now, and ends when dialling again makes sense: it polls a standby, or
    /// its hub is already connected under another address.
    Parked,
    Down(String),
}

/// What the delegate, or the link to it, says.
#[derive(Debug)]
pub(super) enum DelegateSays {
    Up(Link),
    Told(Assignment),
    Heard { position: Revision, received: u64 },
    Down(String),
}

/// Where a task says what happened.
pub(super) struct Reporter<S> {
    tell: mpsc::Sender<Happened>,
    wrap: Box<dyn Fn(S) -> Happened + core::marker::Send + Sync>,
}

impl<S> Reporter<S> {
    pub(super) fn new(
        tell: mpsc::Sender<Happened>,
        wrap: impl Fn(S) -> Happened + core::marker::Send + Sync + 'static,
    ) -> Self {
        Self {
            tell,
            wrap: Box::new(wrap),
        }
    }

    pub(super) async fn tell(&self, says: S) {
        // The driver is gone only when everything stops.
        let _ = self.tell.send((self.wrap)(says)).await;
    }
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Closed(#[from] CloseReason),
    #[error("no answer to the hello")]
    NoWelcome,
    #[error("it does not lead")]
    NotHome,
    #[error("the delegate's certificate has fewer rights than this node's")]
    UntrustedDelegate,
    #[error("it was already connected under another address")]
    Duplicate,
    #[error("it speaks link protocol {0}, this node {PROTOCOL}; run releases that meet")]
    Protocol(u32),
}

/// Dials a hub and speaks with it until either ends it.
pub(super) async fn with_hub(
    config: SessionConfig,
    endpoint: Arc<Endpoint>,
    address: String,
    report: Reporter<HubSays>,
) {
    let ended = speak_with_hub(&config, &endpoint, &address, &report).await;
    let Err(reason) = ended;
    let says = match reason {
        Ended::NotHome => HubSays::NotHome(reason.to_string()),
        reason => HubSays::Down(reason.to_string()),
    };
    report.tell(says).await;
}

async fn speak_with_hub(
    config: &SessionConfig,
    endpoint: &Endpoint,
    address: &str,
    report: &Reporter<HubSays>,
) -> Result<Infallible, Ended> {
    let link = endpoint.connect_hub(address).await?;
    if config.published.is_own_hub(link.peer()) {
        link.close("this is the node beside the hub");
        return Err(Ended::NotHome);
    }
    // The configuration and the topology record may name one hub differently. A second hello would make
    // the hub drop the first session, with its open calls.
    let (connected, hub) = (&config.published.connected_hubs, link.peer().clone());
    if !connected.send_if_modified(|hubs| hubs.insert(hub.clone())) {
        link.close("this node is already connected under another address");
        report.tell(HubSays::Parked).await;
        let _ = connected
            .subscribe()
            .wait_for(|hubs| !hubs.contains(&hub))
            .await;
        return Err(Ended::Duplicate);
    }
    let _connected = ConnectedHub(&config.published, hub);
    let Opened {
        mut send,
        mut recv,
        welcome,
    } = match hello(config, &link).await? {
        HelloReply::Welcome(opened) => opened,
        HelloReply::NotHome(send, recv) => {
            if config.is_home() {
                report.tell(HubSays::Parked).await;
                poll_standby(config, &link, send, recv).await?;
            }
            link.close("this node looks for the hub that leads");
            return Err(Ended::NotHome);
        }
    };
    // Subscribed before the comparison, so that the hub receives every later epoch.
    let mut news = News::new(config, link.peer().clone());
    if Epoch::new(welcome.epoch) < config.topologies.epoch() {
        // It has not heard; our hello has told it.
        link.close("a later epoch of the home has begun");
        return Err(Ended::NotHome);
    }
    config.relay.set_cluster_id_if_empty(ClusterId(welcome.cluster_id));
    let (complain, mut complaints) = mpsc::channel(COMPLAINTS_MAX);
    let mut beats = config.beats(&link);
    let knows = Epoch::new(welcome.epoch);
    report
        .tell(HubSays::Up {
            link: link.clone(),
            knows,
            complain,
        })
        .await;
    let mut prompt = Prompt::new(config);
    let (mut advertised, mut gateways) = (false, None);
    let mut ticks = ticks();
    loop {
        tokio::select! {
            message = recv.message::<Control>() => match message?.body {
                Some(Body::Assigned(assigned)) => {
                    report.tell(HubSays::Assigned(assigned.into())).await;
                }
                Some(Body::TopologyUpdate(told)) => {
                    if let Some(epoch) = news.heard(config, told.topology) {
                        report.tell(HubSays::Knows(epoch)).await;
                    }
                }
                Some(Body::Gateways(list)) => gateways = Some(list.gateways),
                Some(Body::Moved(moved)) => {
                    let forwards = moved.forwards;
                    if let Some(epoch) = news.heard(config, moved.topology) {
                        report.tell(HubSays::Knows(epoch)).await;
                    }
                    report.tell(HubSays::Moved { forwards }).await;
                }
                _ => {}
            },
            told = news.next() => if let Some(told) = told {
                send.message(&told).await?;
            },
            () = prompt.next() => beats.send(config.term()),
            beat = beats.recv() => {
                let head = position(beat?.at);
                report.tell(HubSays::Heard { head }).await;
            }
            Some(term) = complaints.recv() => send.message(&complaint(term)).await?,
            _ = ticks.tick() => {
                beats.send(config.term());
                let published = &config.published;
                if !advertised && let Some(own) = published.advertised.get() {
                    advertised = true;
                    send.message(&Control::from(Body::Advertise(own.clone()))).await?;
                }
                if let Some(list) = gateways.take_if(|_| published.is_current(&link)) {
                    published.gateways.send_replace(list);
                }
            }
        }
    }
}

/// Removes a hub from the connected ones when its session ends.
struct ConnectedHub<'a>(&'a Published, NodeName);

impl Drop for ConnectedHub<'_> {
    fn drop(&mut self) {
        self.0
            .connected_hubs
            .send_if_modified(|hubs| hubs.remove(&self.1));
    }
}

/// Dials the region's delegate and speaks with it until either ends it.
pub(super) async fn with_delegate(
    config: SessionConfig,
    endpoint: Arc<Endpoint>,
    name: NodeName,
    address: String,
    report: Reporter<DelegateSays>,
) {
    let ended = speak_with_delegate(&config, &endpoint, &name, &address, &report).await;
    let Err(reason) = ended;
    report.tell(DelegateSays::Down(reason.to_string())).await;
}

async fn speak_with_delegate(
    config: &SessionConfig,
    endpoint: &Endpoint,
    name: &NodeName,
    address: &str,
    report: &Reporter<DelegateSays>,
) -> Result<Infallible, Ended> {
    let link = endpoint.connect_node(address, name).await?;
    if !endpoint.identity().may_follow(link.peer_identity()) {
        return Err(Ended::UntrustedDelegate);
    }
    let HelloReply::Welcome(Opened {
        mut send, mut recv, ..
    }) = hello(config, &link).await?
    else {
        return Err(Ended::NotHome);
    };
    let mut beats = config.beats(&link);
    let mut seen = config.published.seen.subscribe();
    let mut told = config.term().get();
    let mut news = News::new(config, link.peer().clone());
    report.tell(DelegateSays::Up(link)).await;
    let mut ticks = ticks();
    loop {
        tokio::select! {
            message = recv.message::<Control>() => match message?.body {
                Some(Body::Assigned(assigned)) => {
                    report.tell(DelegateSays::Told(assigned.into())).await;
                }
                Some(Body::TopologyUpdate(told)) => {
                    news.heard(config, told.topology);
                }
                _ => {}
            },
            told = news.next() => if let Some(told) = told {
                send.message(&told).await?;
            },
            beat = beats.recv() => {
                let beat = beat?;
                let (position, received) = (position(beat.at), beat.received);
                report.tell(DelegateSays::Heard { position, received }).await;
            }
            changed = seen.changed() => {
                if changed.is_err() {
                    return Err(StreamError::Ended.into());
                }
                // A delegate that is cut off from its hub hears from its members who took over.
                let assigned = seen.borrow_and_update().assignment.as_ref().map(Assigned::from);
                if let Some(assigned) = assigned && assigned.term > told {
                    told = assigned.term;
                    send.message(&Control::from(Body::Assigned(assigned))).await?;
                }
            }
            _ = ticks.tick() => beats.send(config.term()),
        }
    }
}

/// Exchanges topology records with a standby's hub while this process is the home. This is how a home
/// that was cut off finds out about a failover.
async fn poll_standby(
    config: &SessionConfig,
    link: &Link,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), Ended> {
    while config.is_home() {
        sleep(STANDBY_REDIAL_DELAY).await;
        send.message(&Control::from(Body::Hello(config.hello())))
            .await?;
        let reply: Control = recv.message_within(DIAL_TIMEOUT).await?;
        let Some(Body::Moved(moved)) = reply.body else {
            break;
        };
        config.note_refusal(link, &moved);
    }
    Ok(())
}

/// The peer's reply to a hello, with the control stream.
enum HelloReply {
    Welcome(Opened),
    NotHome(SendStream, RecvStream),
}

async fn hello(config: &SessionConfig, link: &Link) -> Result<HelloReply, Ended> {
    let opening = async {
        let (mut send, mut recv): (SendStream, RecvStream) = link.open(StreamKind::Control).await?;
        send.message(&Control::from(Body::Hello(config.hello())))
            .await?;
        loop {
            match recv.message::<Control>().await?.body {
                Some(Body::Welcome(welcome)) => {
                    let told = config.topologies.receive(&welcome.topology, link.peer());
                    // One of a home that has never moved goes by no record.
                    if told.is_some() && welcome.epoch > 0 {
                        config.published.has_answered(&link.peer().region);
                    }
                    return match welcome.protocol {
                        PROTOCOL => Ok(HelloReply::Welcome(Opened {
                            send,
                            recv,
                            welcome,
                        })),
                        theirs => Err(Ended::Protocol(theirs)),
                    };
                }
                Some(Body::Moved(moved)) => {
                    config.note_refusal(link, &moved);
                    return Ok(HelloReply::NotHome(send, recv));
                }
                _ => {}
            }
        }
    };
    let opened = timeout(HELLO_DEADLINE, opening).await;
    opened.map_err(|_| Ended::NoWelcome)?
}

impl SessionConfig {
    /// Whether this process's own hub is the home, and is not handing it over.
    fn is_home(&self) -> bool {
        let known = self.published.own_hub.get().zip(self.topologies.newest());
        known.is_some_and(|(own, record)| {
            record.home == own.region && *next_home(&record) == own.region
        })
    }

    /// Stores the topology record from a hub that does not lead.
    fn note_refusal(&self, link: &Link, moved: &Moved) {
        let record = self.topologies.receive(&moved.topology, link.peer());
        if record.is_some() && moved.is_confirmed {
            self.published.has_answered(&link.peer().region);
        }
    }

    fn hello(&self) -> Hello {
        let at = self.relay.at();
        let seen = self.published.seen.borrow();
        let assignment = seen.assignment.as_ref();
        Hello {
            protocol: PROTOCOL,
            name: Some((&self.me).into()),
            relay: self.serves.clone(),
            at: at.map(|at| LogPosition {
                epoch: at.epoch.get(),
                revision: at.revision.get(),
            }),
            instance: self.instance,
            cluster_id: self.relay.cluster_id().0,
            term: assignment.map_or(0, |assignment| assignment.term.get()),
            follows: assignment
                .and_then(Assignment::delegate_name)
                .map(Into::into),
            topology: self.topologies.bytes(),
        }
    }

    fn beats(&self, link: &Link) -> Heartbeats {
        let received = Arc::clone(&self.published.received);
        let mirrored = Arc::clone(&self.published.mirrored);
        let (relay, topologies) = (Arc::clone(&self.relay), Arc::clone(&self.topologies));
        Heartbeats::new(link.clone(), relay, topologies, received).with_mirror(mirrored)
    }

    fn term(&self) -> Term {
        let seen = self.published.seen.borrow();
        seen.assignment.as_ref().map_or(Term::default(), |a| a.term)
    }
}

/// What the far end is told of the home, and has told.
struct News {
    newest: watch::Receiver<Option<Topology>>,
    heard: Bytes,
    peer: NodeName,
}

impl News {
    /// The hello has told what is known so far.
    fn new(config: &SessionConfig, peer: NodeName) -> Self {
        let mut newest = config.topologies.subscribe();
        newest.mark_unchanged();
        Self {
            newest,
            heard: Bytes::new(),
            peer,
        }
    }

    /// The far end has told of this record: its epoch, if it is one.
    fn heard(&mut self, config: &SessionConfig, topology: Bytes) -> Option<Epoch> {
        let heard = config.topologies.receive(&topology, &self.peer)?;
        self.heard = topology;
        Some(heard.epoch())
    }

    /// What the far end is to be told, if anything, once there is a newer record. Cancel-safe.
    async fn next(&mut self) -> Option<Control> {
        if self.newest.changed().await.is_err() {
            return std::future::pending().await;
        }
        let topology = self.newest.borrow_and_update().as_ref().map(written)?;
        let is_echo = topology == self.heard;
        (!is_echo).then(|| Body::TopologyUpdate(TopologyUpdate { topology }).into())
    }
}

/// Heartbeats between the regular ones, when the mirror of this process has moved on.
struct Prompt {
    moved: watch::Receiver<()>,
    is_due: bool,
    earliest: Instant,
}

impl Prompt {
    fn new(config: &SessionConfig) -> Self {
        Self {
            moved: config.published.mirror_moved.subscribe(),
            is_due: false,
            earliest: Instant::now(),
        }
    }

    /// Waits until one is due. Cancel-safe.
    async fn next(&mut self) {
        if !self.is_due {
            if self.moved.changed().await.is_err() {
                return std::future::pending().await;
            }
            self.is_due = true;
        }
        sleep_until(self.earliest).await;
        self.is_due = false;
        self.earliest = Instant::now() + PROMPT_PACE;
    }
}

fn complaint(term: Term) -> Control {
    Body::Complaint(Complaint {
        term: term.get(),
        reason: "the delegate brings no log".to_owned(),
    })
    .into()
}

fn position(at: Option<LogPosition>) -> Revision {
    at.map_or(Revision::ZERO, |at| Revision::new(at.revision))
}

fn ticks() -> Interval {
    let mut ticks = interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

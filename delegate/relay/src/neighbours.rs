//! Keeps links between the nodes of one region (*neighbours*), so that the region can work without a hub (decision 0025).
//!
//! 1. `machine/neighbours.rs` chooses the nodes to link to. This module dials them, and closes the links that neither end wants.
//! 2. Both ends of a link send their [`NeighbourState`] twice a second. That message is the heartbeat, and carries the
//!    addresses that are new to the peer.
//! 3. If both ends accept channels, the link also carries a [`NeighbourChannel`] for other components.
//!
//! A node that starts can copy a neighbour's replica over such a link. A neighbour with fewer rights than this node must
//! never be a source of data, nor of other nodes' addresses.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_link::{
    AcceptedStream, Link, NodeName, RecvStream, SendStream, StreamError, StreamKind, task,
};
use meridian_revlog::Position;
use meridian_runtime::{tick, ticker};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    local::LocalNode,
    machine::neighbours::{Contact, Directory},
    wire::NeighbourState,
};

const PLAN_INTERVAL: Duration = Duration::from_millis(200);
const STATE_INTERVAL: Duration = Duration::from_millis(500);

/// A link is closed after five missed state messages, plus the configured `failure_grace`.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(2500);

/// The timeout of a dial. It allows for one lost packet, which QUIC retransmits after a second.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const DIALS_MAX: usize = 32;

/// The pause between dials grows by a second for every half minute that a node has been unreachable.
const REDIAL_DELAY_MIN: Duration = Duration::from_millis(500);
const REDIAL_DELAY_MAX: Duration = Duration::from_secs(10);
const REDIAL_DIVISOR: u32 = 30;

/// A link that neither end wants stays open until it has this age, so that the two ends can exchange addresses.
const UNWANTED_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit on links to neighbours. A node normally has about ten. Peers with fewer rights than this node have a separate
/// limit of the same size.
const LINKS_MAX: usize = 64;

/// Messages in each queue of a channel: at most 8 MiB.
const QUEUED_MESSAGES_MAX: usize = 8;

/// A reliable, ordered exchange of messages of up to 1 MiB with another node of the region.
///
/// Both halves close when the link breaks, when either node drops a half, or after a larger message.
#[derive(Debug)]
pub struct NeighbourChannel {
    /// The peer's node name, from its certificate.
    pub name: String,
    /// Messages to the peer.
    pub outgoing: mpsc::Sender<Bytes>,
    /// Messages from the peer.
    pub incoming: mpsc::Receiver<Bytes>,
}

pub(crate) struct Neighbours {
    local: Arc<LocalNode>,
    silence_timeout: Duration,
    state: Mutex<State>,
}

struct State {
    directory: Directory,
    links: BTreeMap<String, Neighbour>,
    channels: Option<mpsc::Sender<NeighbourChannel>>,
    /// Whether this node reaches the home's hub without a detour.
    has_hub: bool,
    is_duplicate: bool,
}

struct Neighbour {
    link: Link,
    opened: Instant,
    /// Whether the node with the lower name has dialled. That link is kept if both dial at once.
    is_preferred: bool,
    /// Whether the peer may read every key that this node may read.
    is_trusted: bool,
    is_wanted: bool,
    /// The peer's last state.
    reported: NeighbourState,
    /// Ends the channel that the peer has opened.
    channel: Option<DropGuard>,
}

/// The attempts to reach one address.
#[derive(Default)]
struct Dial {
    is_running: bool,
    failing_since: Option<Instant>,
    retry_at: Option<Instant>,
}

impl Neighbours {
    /// `address` is empty if the node does not listen.
    pub(crate) fn new(local: Arc<LocalNode>, address: &str, failure_grace: Duration) -> Self {
        Self {
            state: Mutex::new(State {
                directory: Directory::new(&local.me.name, address),
                links: BTreeMap::new(),
                channels: None,
                has_hub: false,
                is_duplicate: false,
            }),
            silence_timeout: SILENCE_TIMEOUT + failure_grace,
            local,
        }
    }

    /// Starts to accept channels, and returns the receiver on which they arrive. Returns `None` after the first call.
    pub(crate) fn take_channels(&self) -> Option<mpsc::Receiver<NeighbourChannel>> {
        let (sender, receiver) = mpsc::channel(LINKS_MAX);
        let channels = &mut self.state.lock().channels;
        if channels.is_some() {
            return None;
        }
        *channels = Some(sender);
        Some(receiver)
    }

    pub(crate) fn set_has_hub(&self, has_hub: bool) {
        self.state.lock().has_hub = has_hub;
    }

    /// Records whether the hub refuses this node because another running node has the same name. A duplicate keeps no links
    /// to neighbours, because its links would replace those of the other node.
    pub(crate) fn set_duplicate(&self, is_duplicate: bool) {
        let mut state = self.state.lock();
        state.is_duplicate = is_duplicate;
        if is_duplicate {
            for peer in state.links.values() {
                peer.link.close("another node has this node's name");
            }
        }
    }

    pub(crate) fn is_duplicate(&self) -> bool {
        self.state.lock().is_duplicate
    }

    pub(crate) fn names(&self) -> Vec<String> {
        let state = self.state.lock();
        let linked = state
            .links
            .values()
            .filter(|peer| peer.reported.own.is_some());
        linked.map(|peer| peer.link.peer().to_string()).collect()
    }

    /// A random neighbour that reaches a hub directly.
    fn with_hub(&self) -> Option<NodeName> {
        let state = self.state.lock();
        let usable: Vec<_> = state
            .links
            .values()
            .filter(|peer| peer.reported.has_hub)
            .collect();
        fastrand::choice(usable).map(|peer| peer.link.peer().clone())
    }

    /// The neighbours whose replica this node may copy, the most recent replica first.
    pub(crate) fn with_replica(&self) -> Vec<Link> {
        let me = self.local.endpoint.identity();
        let state = self.state.lock();
        let mut usable: Vec<_> = state
            .links
            .values()
            .filter_map(|peer| {
                let at = peer.reported.replica?;
                if !me.may_follow(peer.link.peer_identity()) {
                    return None;
                }
                Some((Reverse((at.epoch, at.revision)), &peer.link))
            })
            .collect();
        usable.sort_by_key(|(at, _)| *at);
        usable.into_iter().map(|(_, link)| link.clone()).collect()
    }

    /// Keeps the wanted links open. Never returns.
    ///
    /// While there is no hub to supply the addresses of other nodes, this also dials `seeds`. `serve` handles the streams
    /// of a link until the guard that it returns is dropped.
    pub(crate) async fn run(
        self: Arc<Self>,
        seeds: Vec<String>,
        serve: impl Fn(&Link) -> DropGuard,
    ) {
        let mut dials = BTreeMap::<String, Dial>::new();
        let mut running = FuturesUnordered::new();
        let mut ticks = ticker(PLAN_INTERVAL);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                Some(ended) = running.next() => {
                    let (address, link): (String, Option<(Link, SendStream, RecvStream)>) = ended;
                    let dial = dials.entry(address).or_default();
                    let now = Instant::now();
                    let failing = now - *dial.failing_since.get_or_insert(now);
                    let delay = (REDIAL_DELAY_MIN + failing / REDIAL_DIVISOR).min(REDIAL_DELAY_MAX);
                    (dial.is_running, dial.retry_at) = (false, Some(now + delay));
                    if let Some((link, send, recv)) = link {
                        let this = self.clone();
                        let serving = serve(&link);
                        task::spawn(&self.local.tasks, "neighbour", async move {
                            let _serving = serving;
                            this.run_link(&link, true, send, recv).await;
                        });
                    }
                    continue;
                }
            }
            self.local.endpoint.router().set_neighbour(self.with_hub());
            let missing = self.plan(&dials, &seeds);
            dials.retain(|address, dial| dial.is_running || missing.contains(address));
            for address in missing {
                dials.entry(address).or_default();
            }
            let now = Some(Instant::now());
            let mut due: Vec<_> = dials.iter_mut().collect();
            due.retain(|(_, dial)| !dial.is_running && dial.retry_at <= now);
            due.sort_by_key(|(_, dial)| dial.retry_at);
            for (address, dial) in due.into_iter().take(DIALS_MAX - running.len()) {
                dial.is_running = true;
                let this = &self;
                let address = address.clone();
                running.push(async move {
                    let link = timeout(DIAL_TIMEOUT, this.dial(&address)).await;
                    (address, link.ok().flatten())
                });
            }
        }
    }

    /// Closes the links that neither end wants, and returns the addresses to dial.
    fn plan(&self, dials: &BTreeMap<String, Dial>, seeds: &[String]) -> BTreeSet<String> {
        let now = unix_ms();
        let state = &mut *self.state.lock();
        let has_channels = self.channels(state).is_some();
        state.directory.refresh(now, has_channels);
        for entry in self.local.host.take_introductions() {
            state.directory.introduce(now, entry);
        }
        let has_failed = |address: &str| {
            dials
                .get(address)
                .is_some_and(|dial| dial.retry_at.is_some())
        };
        let links = &mut state.links;
        let wanted = state
            .directory
            .wanted(|entry| match links.get(&entry.name) {
                Some(peer) if peer.is_trusted => Contact::Linked,
                None if !has_failed(&entry.address) => Contact::Untried,
                _ => Contact::Useless,
            });
        for (name, peer) in &mut *links {
            peer.is_wanted = wanted.contains_key(name.as_str());
            if !peer.is_wanted
                && !peer.reported.is_wanted
                && peer.opened.elapsed() > UNWANTED_TIMEOUT
            {
                peer.link.close("this node has other neighbours");
            }
        }
        let missing = wanted
            .into_values()
            .filter(|entry| !links.contains_key(&entry.name))
            .map(|entry| &entry.address);
        let seeds: &[String] = if state.has_hub { &[] } else { seeds };
        missing.chain(seeds).cloned().collect()
    }

    /// Dials whichever other node of the region has `address`. Returns `None` if the dial fails, or this node already has a
    /// link to that node.
    async fn dial(&self, address: &str) -> Option<(Link, SendStream, RecvStream)> {
        let link = self.local.endpoint.connect_any(address).await.ok()?;
        if !self.is_neighbour(&link) || self.state.lock().links.contains_key(&link.peer().name) {
            link.close("this node needs no such link");
            return None;
        }
        let (send, recv) = link.open(StreamKind::Neighbour).await.ok()?;
        Some((link, send, recv))
    }

    fn is_neighbour(&self, link: &Link) -> bool {
        link.peer().region == self.local.me.region
            && *link.peer() != self.local.me
            && !self.is_duplicate()
    }

    /// Serves a stream that a neighbour has opened. An early return drops the stream, which rejects it.
    pub(crate) async fn serve(&self, link: &Link, (kind, send, mut recv): AcceptedStream) {
        if !self.is_neighbour(link) {
            return;
        }
        if kind == StreamKind::Neighbour {
            return self.run_link(link, false, send, recv).await;
        }
        let replaced = CancellationToken::new();
        let guard = replaced.clone().drop_guard();
        if self.with(link, |peer| peer.channel = Some(guard)).is_some()
            && recv.frame().await.is_ok()
        {
            let channel = self.run_channel(link, send, recv);
            replaced.run_until_cancelled(channel).await;
        }
    }

    /// Applies `change` to the neighbour, if `link` is its current link.
    fn with<T>(&self, link: &Link, change: impl FnOnce(&mut Neighbour) -> T) -> Option<T> {
        let mut state = self.state.lock();
        let peer = state.links.get_mut(&link.peer().name);
        peer.filter(|peer| peer.link.is_same(link)).map(change)
    }

    async fn run_link(&self, link: &Link, is_outgoing: bool, send: SendStream, recv: RecvStream) {
        let Some(_registration) = self.register(link, is_outgoing) else {
            return link.close("this node has enough links");
        };
        let Err(error) = tokio::select! {
            failed = self.send_states(link, send) => failed,
            failed = self.receive_states(link, recv) => failed,
            failed = self.open_channels(link), if is_outgoing => failed,
        };
        if self.with(link, |peer| peer.reported.own.is_some()) == Some(true) {
            tracing::info!(node = %link.peer(), %error, "neighbour disconnected");
        }
    }

    fn register<'a>(&'a self, link: &'a Link, is_outgoing: bool) -> Option<Registration<'a>> {
        let name = &link.peer().name;
        let me = self.local.endpoint.identity();
        let new = Neighbour {
            link: link.clone(),
            opened: Instant::now(),
            is_preferred: is_outgoing == (me.name.name < *name),
            is_trusted: link.peer_identity().scope.includes(&me.scope),
            is_wanted: true,
            reported: NeighbourState::default(),
            channel: None,
        };
        let links = &mut self.state.lock().links;
        let alike = links
            .values()
            .filter(|old| old.is_trusted == new.is_trusted);
        match links.get(name) {
            Some(old) if old.is_preferred && !new.is_preferred => return None,
            Some(old) => old.link.close("there is a newer link"),
            None if alike.count() >= LINKS_MAX => return None,
            None => {}
        }
        links.insert(name.clone(), new);
        Some(Registration(self, link))
    }

    async fn send_states(
        &self,
        link: &Link,
        mut send: SendStream,
    ) -> Result<Infallible, StreamError> {
        let mut cursor = 0;
        loop {
            let source = self.local.host.components().map(|all| &all.replica);
            let replica = source.and_then(|source| {
                let epoch = source.epoch();
                let revision = source.replica()?.revision();
                let epoch = epoch.unwrap_or_default();
                Some(Position { epoch, revision }.into())
            });
            let is_wanted = self.with(link, |peer| peer.is_wanted) == Some(true);
            let message = {
                let state = self.state.lock();
                NeighbourState {
                    own: Some(state.directory.own.clone()),
                    others: state.directory.news(&mut cursor),
                    has_hub: state.has_hub,
                    replica,
                    is_wanted,
                }
            };
            send.message(&message).await?;
            sleep(STATE_INTERVAL).await;
        }
    }

    async fn receive_states(
        &self,
        link: &Link,
        mut recv: RecvStream,
    ) -> Result<Infallible, StreamError> {
        loop {
            let mut reported: NeighbourState = recv.message_within(self.silence_timeout).await?;
            let own = reported.own.get_or_insert_default();
            own.name.clone_from(&link.peer().name);
            own.has_channels &= !link.peer_identity().scope.is_restricted();
            let own = own.clone();
            let mut others = std::mem::take(&mut reported.others);
            self.with(link, |peer| {
                if std::mem::replace(&mut peer.reported, reported)
                    .own
                    .is_none()
                {
                    tracing::info!(node = %link.peer(), "neighbour connected");
                }
                // Accept the addresses of third nodes only from a trusted peer. A peer with fewer rights may report only
                // its own address.
                if !peer.is_trusted {
                    others.clear();
                }
            });
            {
                let now = unix_ms();
                let mut state = self.state.lock();
                for entry in others.into_iter().chain([own]) {
                    state.directory.merge(now, entry);
                }
            }
            // This pause limits the work that a peer can cause by sending states too often.
            sleep(STATE_INTERVAL / 10).await;
        }
    }

    /// Returns the queue for new channels, if this node may access all keys and still accepts channels.
    fn channels(&self, state: &State) -> Option<mpsc::Sender<NeighbourChannel>> {
        let is_restricted = self.local.endpoint.identity().scope.is_restricted();
        (state.channels.clone()).filter(|channels| !is_restricted && !channels.is_closed())
    }

    /// Keeps a channel open on a link that this node has dialled, while both ends accept channels.
    async fn open_channels(&self, link: &Link) -> Result<Infallible, StreamError> {
        let accepts = |peer: &mut Neighbour| Some(peer.reported.own.as_ref()?.has_channels);
        loop {
            tick(PLAN_INTERVAL).await;
            let has_channels = self.state.lock().directory.own.has_channels;
            if has_channels && self.with(link, accepts).flatten() == Some(true) {
                let (mut send, recv) = link.open(StreamKind::Channel).await?;
                // The peer sees a stream only after the first write.
                send.frame(Bytes::new()).await?;
                self.run_channel(link, send, recv).await;
            }
        }
    }

    async fn run_channel(&self, link: &Link, mut send: SendStream, mut recv: RecvStream) {
        let channels = self.channels(&self.state.lock());
        let Some(channels) = channels else {
            return;
        };
        if link.peer_identity().scope.is_restricted() {
            return;
        }
        let (outgoing, mut to_send) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let (received, incoming) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let channel = NeighbourChannel {
            name: link.peer().name.clone(),
            outgoing,
            incoming,
        };
        let sending = async {
            channels.send(channel).await.ok()?;
            while let Some(message) = to_send.recv().await {
                send.frame(message).await.ok()?;
            }
            send.finish();
            Some(())
        };
        let receiving = async {
            while let Ok(Some(message)) = recv.frame().await
                && received.send(message).await.is_ok()
            {}
        };
        tokio::select! {
            // Poll `sending` first, so that the queued messages are sent before a dropped channel ends.
            biased;
            _ = sending => {}
            () = receiving => {}
            () = received.closed() => {}
            _ = link.closed() => {}
        }
    }
}

/// Closes a neighbour's link and removes it when dropped.
struct Registration<'a>(&'a Neighbours, &'a Link);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let Self(neighbours, link) = self;
        link.close("the neighbour is silent, or this node is stopping");
        let links = &mut neighbours.state.lock().links;
        links.retain(|_, peer| !peer.link.is_same(link));
    }
}

fn unix_ms() -> u64 {
    meridian_runtime::unix_ms().unsigned_abs()
}

//! A node's state machine that chooses where to read the log: at its hub, or at its region's delegate. It does no I/O.
//!
//! The hub assigns one *delegate* per region, which relays the log to the other nodes there, its *members*. The
//! [`SourceChooser`] turns that assignment and the peers' heartbeats into commands:
//!
//! 1. The delegate subscribes at the hub. So does every node while no delegate is assigned.
//! 2. A member connects to the delegate, and subscribes there.
//! 3. If the delegate is unreachable, silent or stalled, the member *bypasses* it: the member subscribes at the hub,
//!    complains to the hub, and retries the delegate with backoff.
//! 4. If the hub is silent or its subscriptions keep failing, the node drops that hub.
//! 5. A node without a hub accepts assignments from the other nodes of its region (*gossip*).
//!
//! Subscriptions must never form a cycle, which is why a delegate subscribes only at the hub. A working stream is kept
//! until its replacement is open, so that a change of source does not pause the log.

use std::time::Duration;

use meridian_keyspace::Revision;
use meridian_link::{NodeName, planted};

use super::{
    Assignment, Term,
    timing::{HeadHistory, PauseDetector},
};
use crate::timeouts::SUBSCRIBE_TIMEOUT;

/// Maximum time without contact or without a stream before a delegate is bypassed: three heartbeats.
const DELEGATE_TIMEOUT: Duration = Duration::from_millis(600);

/// How long a node waits for its first assignment before it subscribes at the hub. The hub may delay the assignment for 500 ms.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_millis(600);

/// A hub is dropped after four missed heartbeats. Three would be too few: at 5 % packet loss, three in a row are lost about
/// twice an hour.
const HUB_TIMEOUT: Duration = Duration::from_millis(800);

/// A node lags if it lacks a revision that the hub announced this long ago. Allows for two retransmissions.
const LAG_TIMEOUT: Duration = Duration::from_millis(800);

/// A lagging stream is stalled after this long without data.
const STALL_TIMEOUT: Duration = Duration::from_millis(600);

/// The stall timeout for a hub. On a lossy WAN, a snapshot can wait seconds for a missing packet.
const HUB_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit for the hub's stall timeout. That timeout doubles with each stall until the log advances, because etcd may
/// need longer to start sending old history.
const HUB_STALL_TIMEOUT_MAX: Duration = Duration::from_secs(160);

/// Interval between complaints about a slow delegate.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(5);

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A stream that ends within this time of opening counts as a failed attempt.
const STABLE_UPTIME: Duration = Duration::from_secs(1);

/// Backoff for a bypassed delegate. The maximum is below the 20 s after which a complaint expires.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(16);
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(30);

/// Time for a restarted hub to catch up with this node. It is long, because dropping the hub would also
/// close the link that carries this node's calls.
const HUB_BEHIND_TIMEOUT: Duration = Duration::from_secs(10);

/// Consecutive failed subscriptions after which a hub is dropped.
const HUB_FAILURES_MAX: u32 = 3;

/// Where a node reads the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Source {
    #[default]
    None,
    Hub,
    Delegate(NodeName),
}

impl Source {
    /// The name in status, logs and metric labels.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Hub => "hub",
            Self::Delegate(_) => "delegate",
        }
    }
}

/// Input to the [`SourceChooser`].
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A hub session has started. A change of hubs is reported as `HubDown`, then `HubUp`.
    HubUp,
    HubDown,
    /// The hub has completed a handshake on another network path, and the link now uses that path.
    HubMigrated,
    /// An assignment from the hub.
    Assigned(Assignment),
    /// An unverified assignment from another node. A delegate that has lost its hub finds its successor this way.
    Gossip(Assignment),
    DelegateUp(NodeName),
    DelegateDown(NodeName),
    /// A subscription was rejected for a temporary reason.
    Rejected(Source),
    /// A subscription was accepted and has replaced the current stream.
    StreamUp(Source),
    StreamDown(Source),
    HubHeartbeat {
        head: Revision,
    },
    DelegateHeartbeat {
        delegate: NodeName,
        position: Revision,
        /// Total bytes received. Distinguishes a delegate that is receiving a huge revision from a stalled one.
        received: u64,
    },
    /// Bytes of the log or of a snapshot have arrived.
    Received,
    /// The local log has a new last revision. It can be lower after a restore or a failover.
    Advanced {
        revision: Revision,
    },
    Tick,
}

/// Output of the [`SourceChooser`].
#[derive(Clone, Debug)]
pub(crate) enum Command {
    /// Connect to a delegate at this address. A former delegate's stream continues meanwhile.
    ConnectDelegate(NodeName, String),
    /// Close all links to delegates.
    DropDelegate,
    /// Subscribe at this source, replacing any pending attempt. The current stream continues until the new subscription is
    /// accepted.
    Subscribe(Source),
    /// Report to the hub that the delegate does not deliver the log.
    Complain { term: Term },
    /// Close the link to the hub and look for another.
    DropHub,
}

#[derive(Debug)]
pub(crate) struct SourceChooser {
    me: NodeName,
    /// Added to the timeouts that detect a failed hub or delegate.
    grace: Duration,
    pauses: PauseDetector,
    hub: Option<HubState>,
    hub_stall_timeout: Duration,
    /// The assigned delegate, if it is another node.
    delegate: Option<DelegateState>,
    /// Whether a link to any delegate, current or former, may be open.
    has_delegate_link: bool,
    stream: StreamState,
    position: Revision,
    head: HeadHistory,
    assignment: Option<Assignment>,
    /// A newer assignment from another node. It is applied only if the hub fails before it sends another heartbeat.
    gossip: Option<Assignment>,
    next_complaint: Duration,
    commands: Vec<Command>,
}

#[derive(Debug, Default)]
struct HubState {
    connected_at: Duration,
    last_contact: Duration,
    retry_at: Duration,
    rejecting_since: Option<Duration>,
    failures: u32,
    /// Whether the current assignment is from this hub. Terms of different hubs are not comparable.
    has_assigned: bool,
    /// Whether `last_contact` is the time of a migration.
    has_migrated: bool,
}

#[derive(Debug, Default)]
struct DelegateState {
    name: NodeName,
    link: LinkState,
    /// When this node started to wait for a stream from the delegate.
    waiting_since: Duration,
    last_contact: Duration,
    retry_at: Duration,
    /// The length of the last bypass.
    backoff: Duration,
    position: Revision,
    received: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LinkState {
    #[default]
    Connecting,
    Up,
    Broken {
        until: Duration,
    },
    /// The node reads from the hub instead. A working link stays open.
    Bypassed {
        until: Duration,
        is_up: bool,
    },
}

/// The current log stream and the attempt to replace it.
#[derive(Debug, Default)]
struct StreamState {
    source: Source,
    opened_at: Duration,
    /// An unanswered subscription and when it was sent.
    pending: Option<(Source, Duration)>,
    last_contact: Duration,
    last_progress: Duration,
    /// Lag is not reported before this time, because the delegate is still receiving a huge revision.
    busy_until: Duration,
    /// Since when the node has had no stream.
    missing_since: Option<Duration>,
}

impl SourceChooser {
    pub(crate) fn new(me: NodeName, grace: Duration) -> Self {
        Self {
            me,
            grace,
            pauses: PauseDetector::default(),
            hub: None,
            hub_stall_timeout: HUB_STALL_TIMEOUT,
            delegate: None,
            has_delegate_link: false,
            stream: StreamState::default(),
            position: Revision::ZERO,
            head: HeadHistory::new(LAG_TIMEOUT + grace),
            assignment: None,
            gossip: None,
            next_complaint: Duration::ZERO,
            commands: Vec::new(),
        }
    }

    pub(crate) fn handle(&mut self, now: Duration, event: Event) -> Vec<Command> {
        if let Some(paused) = self.pauses.observe(now) {
            self.discount_pause(|at| *at = (*at + paused).min(now));
        }
        match event {
            Event::HubUp => {
                self.hub = Some(HubState {
                    connected_at: now,
                    last_contact: now,
                    ..HubState::default()
                });
            }
            Event::HubDown => self.on_hub_down(now),
            // Restart the hub's timeout, because finding the new path has used up most of it. Do that only once between
            // two contacts: otherwise a hub that completes handshakes but sends nothing would never time out.
            Event::HubMigrated => {
                if let Some(hub) = self.hub.as_mut().filter(|hub| !hub.has_migrated) {
                    hub.last_contact = now;
                    hub.has_migrated = true;
                }
            }
            Event::Assigned(assignment) => self.on_assigned(now, assignment),
            Event::Gossip(assignment) => self.on_gossip(now, assignment),
            Event::DelegateUp(name) => {
                if let Some(delegate) = self.delegate_for(&Source::Delegate(name))
                    && delegate.link == LinkState::Connecting
                {
                    delegate.link = LinkState::Up;
                    delegate.last_contact = now;
                }
            }
            Event::DelegateDown(name) => self.on_delegate_down(now, &Source::Delegate(name)),
            Event::Rejected(source) => self.on_rejected(now, &source),
            Event::StreamUp(source) => self.on_stream_up(now, source),
            Event::StreamDown(source) => self.on_stream_down(now, &source),
            Event::HubHeartbeat { head } => {
                self.note_contact(now, &Source::Hub);
                self.head.record(now, head);
                // Discard the gossip, because a hub that still responds sends its own assignments. The gossip may be from
                // a former hub, and its higher term would outrank the gossip that matters when the current hub fails.
                self.gossip = None;
            }
            Event::DelegateHeartbeat {
                delegate,
                position,
                received,
            } => self.on_delegate_heartbeat(now, &Source::Delegate(delegate), position, received),
            Event::Received => self.note_progress(now),
            Event::Advanced { revision } => {
                self.note_progress(now);
                self.position = revision;
                self.hub_stall_timeout = HUB_STALL_TIMEOUT;
                if let Some(hub) = &mut self.hub {
                    hub.failures = 0;
                }
            }
            Event::Tick => {
                self.head.tick(now);
                self.check_hub(now);
                self.check_delegate(now);
            }
        }
        self.retry_delegate(now);
        self.reconcile(now);
        std::mem::take(&mut self.commands)
    }

    /// How long a hub may be silent.
    pub(crate) fn hub_timeout(&self) -> Duration {
        HUB_TIMEOUT + self.grace
    }

    pub(crate) fn assignment(&self) -> Option<&Assignment> {
        self.assignment.as_ref()
    }

    #[cfg(test)]
    pub(crate) fn source(&self) -> &Source {
        &self.stream.source
    }

    /// The term in which this node is the delegate. If `None`, the driver must end its members' subscriptions.
    pub(crate) fn delegate_term(&self) -> Option<Term> {
        let assignment = self.assignment()?;
        let is_delegate = assignment.delegate_name() == Some(&self.me);
        is_delegate.then_some(assignment.term)
    }

    fn term(&self) -> Option<Term> {
        self.assignment().map(|assignment| assignment.term)
    }

    fn hub_for(&mut self, source: &Source) -> Option<&mut HubState> {
        match source {
            Source::Hub => self.hub.as_mut(),
            Source::None | Source::Delegate(_) => None,
        }
    }

    fn delegate_for(&mut self, source: &Source) -> Option<&mut DelegateState> {
        let delegate = self.delegate.as_mut()?;
        let is_source = matches!(source, Source::Delegate(name) if *name == delegate.name);
        is_source.then_some(delegate)
    }

    fn on_assigned(&mut self, now: Duration, assignment: Assignment) {
        let is_older = Some(assignment.term) < self.term();
        if let Some(hub) = &mut self.hub {
            if hub.has_assigned && is_older {
                return;
            }
            hub.has_assigned = true;
        }
        self.adopt(now, assignment);
    }

    fn on_gossip(&mut self, now: Duration, assignment: Assignment) {
        if Some(assignment.term) > self.term() {
            match self.hub {
                Some(_) => self.gossip = Some(assignment),
                None => self.adopt(now, assignment),
            }
        }
    }

    fn adopt(&mut self, now: Duration, assignment: Assignment) {
        self.gossip = None;
        if self.assignment() == Some(&assignment) {
            return;
        }
        let target = self.assignment.insert(assignment).delegate_name().cloned();
        let Some(name) = target.filter(|name| *name != self.me) else {
            self.delegate = None;
            return;
        };
        if self.stream.source == Source::None {
            self.stream.missing_since.get_or_insert(now);
        }
        if let Some(delegate) = self.delegate.as_mut().filter(|old| old.name == name) {
            delegate.backoff = Duration::ZERO;
            match &mut delegate.link {
                LinkState::Connecting | LinkState::Up => return,
                LinkState::Bypassed { until, is_up: true } => {
                    *until = now;
                    return;
                }
                LinkState::Broken { .. } | LinkState::Bypassed { .. } => {}
            }
        }
        self.delegate = Some(DelegateState {
            name,
            waiting_since: now,
            last_contact: now,
            ..DelegateState::default()
        });
        self.connect_delegate();
    }

    fn connect_delegate(&mut self) {
        if let Some((name, address)) = self.assignment().and_then(|a| a.delegate.clone()) {
            self.has_delegate_link = true;
            self.commands.push(Command::ConnectDelegate(name, address));
        }
    }

    fn on_hub_down(&mut self, now: Duration) {
        self.hub = None;
        self.stream.end(now, &Source::Hub);
        self.head.reset();
        if let Some(assignment) = self.gossip.take() {
            self.on_gossip(now, assignment);
        }
        // End any bypass at once, because the delegate is the only source left.
        if let Some(delegate) = &mut self.delegate
            && let LinkState::Bypassed { until, .. } = &mut delegate.link
        {
            *until = now;
        }
    }

    fn on_delegate_down(&mut self, now: Duration, source: &Source) {
        self.on_stream_down(now, source);
        let until = now + RETRY_DELAY;
        match self.delegate_for(source).map(|delegate| &mut delegate.link) {
            Some(LinkState::Bypassed { is_up, .. }) => *is_up = false,
            Some(LinkState::Broken { .. }) | None => {}
            Some(link) => *link = LinkState::Broken { until },
        }
    }

    fn on_rejected(&mut self, now: Duration, source: &Source) {
        self.stream.clear_pending(source);
        self.note_contact(now, source);
        if let Some(hub) = self.hub_for(source) {
            hub.rejecting_since.get_or_insert(now);
            hub.retry_at = now + RETRY_DELAY;
        } else if let Some(delegate) = self.delegate_for(source) {
            delegate.retry_at = now + RETRY_DELAY;
        }
    }

    fn on_stream_up(&mut self, now: Duration, source: Source) {
        if let Some(hub) = self.hub_for(&source) {
            hub.rejecting_since = None;
        }
        self.stream.clear_pending(&source);
        self.stream.source = source;
        self.stream.opened_at = now;
        self.stream.missing_since = None;
        self.note_progress(now);
    }

    fn on_stream_down(&mut self, now: Duration, source: &Source) {
        let was_stable =
            self.stream.source == *source && now >= self.stream.opened_at + STABLE_UPTIME;
        self.stream.end(now, source);
        if !was_stable && let Some(hub) = self.hub_for(source) {
            hub.failures += 1;
            hub.retry_at = now + RETRY_DELAY;
        } else if let Some(delegate) = self.delegate_for(source) {
            delegate.retry_at = now + RETRY_DELAY;
            if was_stable {
                delegate.waiting_since = now;
            }
        }
    }

    fn on_delegate_heartbeat(
        &mut self,
        now: Duration,
        source: &Source,
        position: Revision,
        received: u64,
    ) {
        self.note_contact(now, source);
        let is_caught_up = position == self.position;
        let Some(delegate) = self.delegate_for(source) else {
            return;
        };
        let is_receiving = received > delegate.received && position == delegate.position;
        (delegate.position, delegate.received) = (position, received);
        // The delegate is still receiving the revision that this node needs next, so the wait does not count as a stall.
        if is_caught_up && is_receiving {
            delegate.waiting_since = now;
            self.stream.last_progress = now;
            self.stream.busy_until = now + STALL_TIMEOUT;
            self.stream.missing_since = self.stream.missing_since.and(Some(now));
        }
    }

    fn note_contact(&mut self, now: Duration, source: &Source) {
        if self.stream.source == *source {
            self.stream.last_contact = now;
        }
        if let Some(hub) = self.hub_for(source) {
            hub.last_contact = now;
            hub.has_migrated = false;
        } else if let Some(delegate) = self.delegate_for(source) {
            delegate.last_contact = now;
        }
    }

    fn note_progress(&mut self, now: Duration) {
        self.note_contact(now, &self.stream.source.clone());
        self.stream.last_progress = now;
    }

    /// Shifts timestamps forward after this process was suspended, so that the pause triggers no timeout.
    fn discount_pause(&mut self, shift: impl Fn(&mut Duration)) {
        self.head.discount_pause();
        shift(&mut self.stream.last_contact);
        shift(&mut self.stream.last_progress);
        self.stream.missing_since.iter_mut().for_each(&shift);
        self.stream.pending.iter_mut().for_each(|(_, at)| shift(at));
        if let Some(hub) = &mut self.hub {
            shift(&mut hub.last_contact);
            hub.rejecting_since.iter_mut().for_each(&shift);
        }
        if let Some(delegate) = &mut self.delegate {
            shift(&mut delegate.last_contact);
            shift(&mut delegate.waiting_since);
        }
    }

    fn lags(&self, now: Duration) -> bool {
        self.head.delayed(now) > Some(self.position)
    }

    fn reply_timeout(&self) -> Duration {
        planted!(GivesUpBeforeTheHub, return Duration::from_secs(1));
        SUBSCRIBE_TIMEOUT + self.grace
    }

    fn check_hub(&mut self, now: Duration) {
        let is_stalled =
            self.lags(now) && now >= self.stream.last_progress + self.hub_stall_timeout;
        let reply_timeout = self.reply_timeout();
        let Some(hub) = &mut self.hub else { return };
        if self.stream.source == Source::Hub && is_stalled {
            hub.failures += 1;
            self.hub_stall_timeout = (self.hub_stall_timeout * 2).min(HUB_STALL_TIMEOUT_MAX);
            planted!(
                RetriesWithSameTimeout,
                self.hub_stall_timeout = HUB_STALL_TIMEOUT
            );
            self.stream.end(now, &Source::Hub);
        } else if let Some((Source::Hub, sent)) = self.stream.pending
            && now >= sent + reply_timeout
        {
            hub.failures += 1;
            self.stream.pending = None;
        }
        let keeps_rejecting = self.stream.pending.is_none()
            && hub
                .rejecting_since
                .is_some_and(|since| now >= since + HUB_BEHIND_TIMEOUT);
        if now >= hub.last_contact + HUB_TIMEOUT + self.grace
            || keeps_rejecting
            || hub.failures >= HUB_FAILURES_MAX
        {
            self.commands.push(Command::DropHub);
            self.on_hub_down(now);
        }
    }

    fn check_delegate(&mut self, now: Duration) {
        let lags = self.lags(now);
        let timeout = DELEGATE_TIMEOUT + self.grace;
        let stream = &mut self.stream;
        // The stream may still come from a former delegate.
        if stream.is_from_delegate() && now >= stream.last_contact + timeout {
            stream.source = Source::None;
            stream.missing_since = Some(stream.last_contact);
        }
        let Some(delegate) = &mut self.delegate else {
            return;
        };
        let source = Source::Delegate(delegate.name.clone());
        let is_streaming = stream.source == source;
        let is_silent = now >= delegate.last_contact + timeout;
        let is_overdue = now >= delegate.waiting_since + timeout;
        let timed_out = match delegate.link {
            LinkState::Connecting | LinkState::Broken { .. } => is_overdue,
            LinkState::Up => is_silent || (!is_streaming && is_overdue),
            LinkState::Bypassed { .. } => false,
        };
        if timed_out || (is_streaming && lags && now >= stream.last_progress + STALL_TIMEOUT) {
            let is_up = delegate.link == LinkState::Up && !is_silent;
            delegate.backoff = (delegate.backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
            let until = now + delegate.backoff;
            delegate.link = LinkState::Bypassed { until, is_up };
            stream.end(now, &source);
            self.complain();
            if !is_up {
                self.drop_delegate_links(now);
            }
        } else if is_streaming {
            if now >= stream.opened_at + BACKOFF_RESET_UPTIME {
                delegate.backoff = Duration::ZERO;
            }
            // A slow delegate is reported but not bypassed. More copies of the log would slow the WAN further.
            let is_slow = lags && now >= stream.busy_until && delegate.position <= self.position;
            if is_slow && now >= self.next_complaint {
                self.next_complaint = now + COMPLAINT_INTERVAL;
                self.complain();
            }
        }
    }

    fn drop_delegate_links(&mut self, now: Duration) {
        self.has_delegate_link = false;
        self.commands.push(Command::DropDelegate);
        if self.stream.is_from_delegate() {
            self.stream.end(now, &self.stream.source.clone());
        }
    }

    fn complain(&mut self) {
        if self.hub.as_ref().is_some_and(|hub| hub.has_assigned)
            && let Some(term) = self.term()
        {
            self.commands.push(Command::Complain { term });
        }
    }

    fn retry_delegate(&mut self, now: Duration) {
        let Some(delegate) = &mut self.delegate else {
            return;
        };
        let is_up = match delegate.link {
            LinkState::Broken { until } if now >= until => false,
            LinkState::Bypassed { until, is_up } if now >= until => {
                delegate.waiting_since = now;
                is_up
            }
            _ => return,
        };
        delegate.last_contact = now;
        if is_up {
            delegate.link = LinkState::Up;
        } else {
            delegate.link = LinkState::Connecting;
            self.connect_delegate();
        }
    }

    /// Subscribes at the desired source, and closes links that are no longer needed.
    fn reconcile(&mut self, now: Duration) {
        if let Some(source) = self.desired_source(now)
            && source != self.stream.source
            && self
                .stream
                .pending
                .as_ref()
                .is_none_or(|(pending, _)| *pending != source)
        {
            if let Some(hub) = self.hub_for(&source) {
                hub.retry_at = now + RETRY_DELAY;
            }
            self.stream.pending = Some((source.clone(), now));
            self.commands.push(Command::Subscribe(source));
        }
        if self.has_delegate_link && self.delegate.is_none() && !self.stream.is_from_delegate() {
            self.drop_delegate_links(now);
        }
    }

    /// Returns the source that the node should read from, or `None` if nothing should change now.
    fn desired_source(&self, now: Duration) -> Option<Source> {
        let hub = self.hub.as_ref().filter(|hub| now >= hub.retry_at);
        let use_hub = match &self.delegate {
            None => self.assignment.is_some() || now >= hub?.connected_at + ASSIGNMENT_TIMEOUT,
            Some(delegate) if delegate.link == LinkState::Up && now >= delegate.retry_at => {
                return Some(Source::Delegate(delegate.name.clone()));
            }
            Some(delegate) => {
                matches!(delegate.link, LinkState::Bypassed { .. })
                    || now >= self.stream.missing_since? + DELEGATE_TIMEOUT
            }
        };
        if use_hub && hub.is_some() {
            Some(Source::Hub)
        } else {
            None
        }
    }
}

impl StreamState {
    fn is_from_delegate(&self) -> bool {
        matches!(self.source, Source::Delegate(_))
    }

    fn clear_pending(&mut self, source: &Source) {
        self.pending.take_if(|(pending, _)| pending == source);
    }

    /// Ends the stream from `source`, and any attempt to open such a stream.
    fn end(&mut self, now: Duration, source: &Source) {
        self.clear_pending(source);
        if self.source == *source {
            self.source = Source::None;
            self.missing_since.get_or_insert(now);
        }
    }
}

#[cfg(test)]
mod tests;

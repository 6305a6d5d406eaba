//! The hub's state machine that chooses one *delegate* per region. It does no I/O.
//!
//! The delegate receives the log from the hub and relays it to the region's other nodes, its *members*. The log then
//! crosses the WAN only once per region. The [`Assigner`] follows these rules:
//!
//! - A region without a delegate gets its best candidate. If the nodes have just come from another hub, the role is briefly
//!   reserved for their previous delegate, so that their log streams continue.
//! - A delegate is replaced if it leaves or falls silent, if it lags while another node is ahead, or if its members complain.
//! - A node with a hub certificate takes the role from a gateway.
//! - A replaced delegate gets a penalty, during which other candidates are preferred. This keeps the role from flapping.
//!
//! Every change has a new term (a sequence number), and is announced to all nodes of the region. A working delegate is
//! never replaced unless another candidate is alive.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use meridian_keyspace::Revision;
use meridian_link::NodeName;

use super::{
    Assignment, Term,
    timing::{HeadHistory, PauseDetector},
};

/// A node counts as dead after four missed heartbeats.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(800);

/// A delegate lags if it has not reported a revision that the hub had this long ago. A healthy delegate needs a
/// round trip and a heartbeat (420 ms), and the remaining time allows for bursts.
const LAG_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the role is reserved for a region's previous delegate. After a hub fails, its nodes reach the next hub within
/// 470 ms of each other.
const RESERVATION_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a complaint counts. This is longer than a member's maximum backoff of 16 s, after which the member complains again.
const COMPLAINT_TTL: Duration = Duration::from_secs(20);

/// If a region has only one member, it takes two complaints at least this far apart to replace the delegate.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a replaced delegate is avoided. The time doubles if the node is replaced again within [`PENALTY_MAX`].
const PENALTY_MIN: Duration = Duration::from_secs(5);
const PENALTY_MAX: Duration = Duration::from_secs(60);

/// Identifies an accepted link. A node that reconnects can briefly have two links, and only the newest link counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkId(pub(crate) u64);

/// Input to the [`Assigner`].
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Joined {
        node: NodeName,
        link: LinkId,
        /// The address at which the node can serve as delegate.
        relay: Option<String>,
        position: Revision,
        /// The node's current delegate. `None` after a restart.
        current_delegate: Option<NodeName>,
    },
    /// A node with a hub certificate has joined, and becomes the delegate. Such a node does not accept the log from a
    /// gateway, so with any other delegate the log would cross the WAN twice.
    Preferred {
        node: NodeName,
    },
    /// A node is shutting down. The node is no longer a candidate, but if it is the delegate, it keeps the role until it leaves.
    Stopping {
        node: NodeName,
    },
    Left {
        node: NodeName,
        link: LinkId,
    },
    Heartbeat {
        node: NodeName,
        position: Revision,
    },
    /// A member does not receive the log from the delegate of `term`.
    Complained {
        node: NodeName,
        term: Term,
    },
    /// The hub's own log has advanced.
    Head {
        revision: Revision,
    },
    Tick,
}

/// Assignments to send, with their recipients.
pub(crate) type Announcements = Vec<(NodeName, Assignment)>;

#[derive(Debug)]
pub(crate) struct Assigner {
    term: Term,
    /// Added to the timeouts that detect a failed delegate.
    grace: Duration,
    head: HeadHistory,
    pauses: PauseDetector,
    regions: BTreeMap<String, Region>,
}

impl Assigner {
    /// `first_term` must be higher than all terms of this hub's earlier runs.
    pub(crate) fn new(first_term: Term, grace: Duration) -> Self {
        Self {
            term: first_term,
            grace,
            head: HeadHistory::new(LAG_TIMEOUT + grace),
            pauses: PauseDetector::default(),
            regions: BTreeMap::new(),
        }
    }

    pub(crate) fn handle(&mut self, now: Duration, event: Event) -> Announcements {
        if let Some(paused) = self.pauses.observe(now) {
            self.head.discount_pause();
            for node in self
                .regions
                .values_mut()
                .flat_map(|region| region.nodes.values_mut())
            {
                node.last_contact = (node.last_contact + paused).min(now);
            }
        }
        match event {
            Event::Joined {
                node,
                link,
                relay,
                position,
                current_delegate,
            } => {
                let joined = NodeEntry {
                    link,
                    relay,
                    position,
                    last_contact: now,
                    timeout: HEARTBEAT_TIMEOUT + self.grace,
                    complained_at: None,
                    complained_twice: false,
                    is_preferred: false,
                    is_stopping: false,
                };
                self.regions.entry(node.region.clone()).or_default();
                let changes = self.update(now, &node, |region| {
                    region.join(now, &node, joined, current_delegate)
                });
                match self.assignment(&node.region) {
                    Some(current) if changes.is_empty() => vec![(node, current.clone())],
                    _ => changes,
                }
            }
            Event::Preferred { node } => self.update(now, &node, |region| {
                if let Some(node) = region.nodes.get_mut(&node) {
                    node.is_preferred = true;
                }
                if region.can_serve(&node) {
                    region.slot = DelegateSlot::Taken(node.clone());
                }
            }),
            Event::Stopping { node } => self.update(now, &node, |region| {
                if let Some(node) = region.nodes.get_mut(&node) {
                    node.is_stopping = true;
                }
            }),
            Event::Left { node, link } => {
                self.update(now, &node, |region| region.leave(now, &node, link))
            }
            Event::Heartbeat { node, position } => self.update(now, &node, |region| {
                if let Some(node) = region.nodes.get_mut(&node) {
                    node.last_contact = now;
                    node.position = position;
                }
            }),
            Event::Complained { node, term } => self.update(now, &node, |region| {
                let is_current = region.assignment.as_ref().is_some_and(|a| a.term == term);
                if is_current && let Some(node) = region.nodes.get_mut(&node) {
                    node.complain(now);
                }
            }),
            Event::Head { revision } => {
                self.head.record(now, revision);
                Vec::new()
            }
            Event::Tick => {
                self.head.tick(now);
                let mut changes = Vec::new();
                self.regions.retain(|_, region| {
                    changes.extend(region.reconcile(now, self.head.delayed(now), &mut self.term));
                    !region.nodes.is_empty() || !region.penalties.is_empty()
                });
                changes
            }
        }
    }

    /// Returns a region's assignment, or `None` while a delegate is still being chosen.
    pub(crate) fn assignment(&self, region: &str) -> Option<&Assignment> {
        let region = self.regions.get(region)?;
        region.assignment.as_ref().filter(|last| {
            region.delegate().is_some() || (last.delegate.is_none() && !region.has_candidates())
        })
    }

    fn update(
        &mut self,
        now: Duration,
        node: &NodeName,
        change: impl FnOnce(&mut Region),
    ) -> Announcements {
        let Some(region) = self.regions.get_mut(&node.region) else {
            return Vec::new();
        };
        change(region);
        region.reconcile(now, self.head.delayed(now), &mut self.term)
    }
}

#[derive(Debug, Default)]
struct Region {
    nodes: BTreeMap<NodeName, NodeEntry>,
    slot: DelegateSlot,
    /// The last assignment that was announced.
    assignment: Option<Assignment>,
    penalties: BTreeMap<NodeName, Penalty>,
}

/// Who holds a region's delegate role.
#[derive(Debug, Default)]
enum DelegateSlot {
    #[default]
    Vacant,
    /// Kept for the region's previous delegate, which has not joined this hub yet.
    Reserved {
        node: NodeName,
        until: Duration,
    },
    Taken(NodeName),
}

#[derive(Debug, Default)]
struct Penalty {
    until: Duration,
    length: Duration,
}

impl Region {
    fn join(
        &mut self,
        now: Duration,
        name: &NodeName,
        node: NodeEntry,
        current_delegate: Option<NodeName>,
    ) {
        // A delegate that has restarted loses its role. A delegate that only reconnects can be recognized, because it
        // names itself as its current delegate.
        let restarted = current_delegate.as_ref() != Some(name);
        if self.delegate() == Some(name) && (restarted || node.relay.is_none()) {
            self.vacate(now);
        }
        self.nodes.insert(name.clone(), node);
        if let (DelegateSlot::Vacant, Some(node)) = (&self.slot, current_delegate)
            && node.region == name.region
            && !self.nodes.contains_key(&node)
            && !self.is_penalised(now, &node)
        {
            let until = now + RESERVATION_TIMEOUT;
            self.slot = DelegateSlot::Reserved { node, until };
        }
    }

    fn leave(&mut self, now: Duration, name: &NodeName, link: LinkId) {
        if self.nodes.get(name).is_none_or(|node| node.link != link) {
            return;
        }
        self.nodes.remove(name);
        if self.delegate() == Some(name) || self.nodes.is_empty() {
            self.vacate(now);
        }
        if self.nodes.is_empty() {
            self.assignment = None;
        }
    }

    /// Chooses or replaces the delegate if necessary. `old_head` is the hub's revision [`LAG_TIMEOUT`] ago.
    fn reconcile(
        &mut self,
        now: Duration,
        old_head: Option<Revision>,
        term: &mut Term,
    ) -> Announcements {
        self.penalties
            .retain(|_, penalty| now < penalty.until + PENALTY_MAX);
        let next = match &self.slot {
            DelegateSlot::Reserved { node, .. } if self.can_serve(node) => Some(node.clone()),
            DelegateSlot::Reserved { until, .. } if now < *until => None,
            DelegateSlot::Vacant | DelegateSlot::Reserved { .. } => {
                self.best_candidate(now, |_, _| true)
            }
            DelegateSlot::Taken(delegate) => self.successor(now, old_head, delegate),
        };
        if let Some(next) = next {
            self.vacate(now);
            self.slot = DelegateSlot::Taken(next);
        }
        self.announce(term)
    }

    /// Returns the node that should replace `delegate`, or `None` if the delegate keeps its role.
    fn successor(
        &self,
        now: Duration,
        old_head: Option<Revision>,
        delegate: &NodeName,
    ) -> Option<NodeName> {
        let current = self.nodes.get(delegate)?;
        if !current.is_alive(now) {
            return self.best_candidate(now, |_, _| true);
        }
        let is_eligible = |name: &NodeName| name != delegate && !self.is_penalised(now, name);
        if !current.is_preferred
            && let Some(hub) =
                self.best_candidate(now, |name, node| node.is_preferred && is_eligible(name))
        {
            return Some(hub);
        }
        // Ignore nodes whose heartbeat is newer than the delegate's: they may only appear to be ahead.
        let is_ahead = |name: &NodeName, node: &NodeEntry| {
            is_eligible(name)
                && node.position > current.position
                && node.last_contact <= current.last_contact
        };
        let lags = old_head.is_some_and(|head| current.position < head);
        if lags && let Some(ahead) = self.best_candidate(now, is_ahead) {
            return Some(ahead);
        }
        // A member that reads from the delegate is never ahead of the delegate, so positions do not reveal a faster node.
        // If members complain, try another candidate.
        let has_complaints = self.nodes.values().any(|node| node.has_complaint(now));
        if has_complaints && (lags || self.majority_complains(now, delegate)) {
            return self.best_candidate(now, |name, _| is_eligible(name));
        }
        None
    }

    fn majority_complains(&self, now: Duration, delegate: &NodeName) -> bool {
        let nodes = self.nodes.iter();
        let members = nodes.filter(|(name, node)| *name != delegate && node.is_alive(now));
        let mut complaining = members.clone().filter(|(_, node)| node.has_complaint(now));
        match members.count() {
            1 => complaining.any(|(_, node)| node.complained_twice),
            count => complaining.count() > count / 2,
        }
    }

    /// Returns the best live candidate. The criteria, in order, are: it has no penalty, it is a hub, it has the highest revision.
    fn best_candidate(
        &self,
        now: Duration,
        filter: impl Fn(&NodeName, &NodeEntry) -> bool,
    ) -> Option<NodeName> {
        self.nodes
            .iter()
            .filter(|(name, node)| node.is_candidate() && node.is_alive(now) && filter(name, node))
            .min_by_key(|(name, node)| {
                (
                    self.is_penalised(now, name),
                    !node.is_preferred,
                    Reverse(node.position),
                )
            })
            .map(|(name, _)| name.clone())
    }

    fn delegate(&self) -> Option<&NodeName> {
        match &self.slot {
            DelegateSlot::Taken(name) => Some(name),
            DelegateSlot::Vacant | DelegateSlot::Reserved { .. } => None,
        }
    }

    fn can_serve(&self, name: &NodeName) -> bool {
        self.nodes.get(name).is_some_and(NodeEntry::is_candidate)
    }

    fn has_candidates(&self) -> bool {
        self.nodes.values().any(NodeEntry::is_candidate)
    }

    fn is_penalised(&self, now: Duration, name: &NodeName) -> bool {
        self.penalties
            .get(name)
            .is_some_and(|penalty| now < penalty.until)
    }

    /// Removes and penalises the delegate.
    fn vacate(&mut self, now: Duration) {
        if let DelegateSlot::Taken(delegate) = std::mem::take(&mut self.slot) {
            let penalty = self.penalties.entry(delegate).or_default();
            penalty.length = (penalty.length * 2).clamp(PENALTY_MIN, PENALTY_MAX);
            penalty.until = now + penalty.length;
        }
    }

    fn announce(&mut self, term: &mut Term) -> Announcements {
        let with_address = |name: &NodeName| Some((name.clone(), self.nodes[name].relay.clone()?));
        let delegate = self.delegate().and_then(with_address);
        let is_undecided = delegate.is_none() && self.has_candidates();
        let last = self.assignment.as_ref().map(|last| &last.delegate);
        if is_undecided || last == Some(&delegate) || self.nodes.is_empty() {
            return Vec::new();
        }
        let assignment = self.assignment.insert(Assignment {
            term: *term,
            delegate,
        });
        *term = term.next();
        let mut announcements = Vec::new();
        for (name, node) in &mut self.nodes {
            node.complained_at = None;
            announcements.push((name.clone(), assignment.clone()));
        }
        announcements
    }
}

#[derive(Debug)]
struct NodeEntry {
    link: LinkId,
    /// The address at which the node can serve as delegate.
    relay: Option<String>,
    position: Revision,
    last_contact: Duration,
    /// How long after `last_contact` the node counts as alive.
    timeout: Duration,
    complained_at: Option<Duration>,
    complained_twice: bool,
    /// Whether the node has a hub certificate, and so is preferred as the delegate. See [`Event::Preferred`].
    is_preferred: bool,
    is_stopping: bool,
}

impl NodeEntry {
    fn is_candidate(&self) -> bool {
        self.relay.is_some() && !self.is_stopping
    }

    fn is_alive(&self, now: Duration) -> bool {
        now < self.last_contact + self.timeout
    }

    fn complain(&mut self, now: Duration) {
        if self
            .complained_at
            .is_none_or(|at| now >= at + COMPLAINT_INTERVAL)
        {
            self.complained_twice = self.has_complaint(now);
            self.complained_at = Some(now);
        }
    }

    fn has_complaint(&self, now: Duration) -> bool {
        self.complained_at
            .is_some_and(|at| now < at + COMPLAINT_TTL)
    }
}

#[cfg(test)]
mod tests;

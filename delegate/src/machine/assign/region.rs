//! One region at its hub: its nodes, who sits in the delegate's seat, and whether that one should.
//!
//! Invariant: after [`Region::reconcile`] the assignment is what was last told to every node that is joined.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use meridian_keyspace::Revision;

use super::{
    RESERVATION_TIMEOUT, Command, Commands, LinkId,
    node::{Hello, Node},
    penalty::Penalties,
};
use crate::{
    NodeName,
    machine::{Assignment, Term},
};

/// When a region is looked at.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) now: Duration,
    /// What the head was a while ago, if known.
    pub(super) old_head: Option<Revision>,
}

#[derive(Debug, Default)]
pub(super) struct Region {
    nodes: BTreeMap<NodeName, Node>,
    slot: Slot,
    assignment: Option<Assignment>,
    penalties: Penalties,
}

#[derive(Debug, Default)]
enum Slot {
    /// Nobody's: the next fit node gets it.
    #[default]
    Vacant,
    /// Kept for a node that others of its region follow and that has not joined here yet.
    Reserved { node: NodeName, until: Duration },
    /// The delegate's.
    Taken(NodeName),
}

/// Which nodes may take the seat.
#[derive(Clone, Copy)]
enum Candidates<'a> {
    /// Any fresh one; a penalised one if there is no other.
    Any,
    /// Not this one; a penalised one if there is no other.
    Except(&'a NodeName),
    /// Not this one, and no penalised one: the seat is not empty after all.
    Unpenalised(&'a NodeName),
    /// As [`Candidates::Unpenalised`], and it holds more, although it reported no later.
    AheadOf(&'a NodeName, &'a Node),
}

impl Region {
    /// What a node that joins is told: nothing while the seat waits for somebody.
    pub(super) fn assignment(&self) -> Option<&Assignment> {
        let sent = self.assignment.as_ref()?;
        let is_current = match &self.slot {
            Slot::Taken(_) => true,
            Slot::Vacant | Slot::Reserved { .. } => {
                sent.delegate.is_none() && !self.has_candidates()
            }
        };
        is_current.then_some(sent)
    }

    /// Whether nothing is left to know about it.
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.penalties.is_empty()
    }

    pub(super) fn joined(&mut self, now: Duration, name: NodeName, hello: Hello) {
        let restarted = hello.follows.as_ref() != Some(&name);
        if self.is_delegate(&name) && (restarted || hello.relay.is_none()) {
            self.vacate(now);
        }
        if let (Slot::Vacant, Some(node)) = (&self.slot, &hello.follows)
            && *node != name
            && node.region == name.region
            && !self.nodes.contains_key(node)
            && !self.penalties.is_penalised(now, node)
        {
            self.slot = Slot::Reserved {
                node: node.clone(),
                until: now.saturating_add(RESERVATION_TIMEOUT),
            };
        }
        self.nodes.insert(name, Node::new(now, hello));
    }

    pub(super) fn prefer(&mut self, name: &NodeName) {
        if self.can_serve(name) {
            self.slot = Slot::Taken(name.clone());
        }
    }

    pub(super) fn left(&mut self, now: Duration, name: &NodeName, link: LinkId) {
        let Entry::Occupied(entry) = self.nodes.entry(name.clone()) else {
            return;
        };
        if entry.get().link != link {
            return;
        }
        entry.remove();
        if self.is_delegate(name) {
            self.vacate(now);
        }
        if self.nodes.is_empty() {
            self.slot = Slot::Vacant;
            self.assignment = None;
        }
    }

    pub(super) fn heartbeat(&mut self, now: Duration, name: &NodeName, position: Revision) {
        if let Some(node) = self.nodes.get_mut(name) {
            node.last_contact = now;
            node.position = position;
        }
    }

    pub(super) fn complained(&mut self, now: Duration, name: &NodeName, term: Term) {
        let is_current = self.assignment.as_ref().is_some_and(|a| a.term == term);
        if let (true, Some(node)) = (is_current, self.nodes.get_mut(name)) {
            node.complain(now);
        }
    }

    /// We stood still: nobody was silent meanwhile.
    pub(super) fn discount_pause(&mut self, now: Duration, paused: Duration) {
        for node in self.nodes.values_mut() {
            node.last_contact = node.last_contact.saturating_add(paused).min(now);
        }
    }

    /// Fills the seat anew if there is a reason and somebody for it, and tells the region.
    pub(super) fn reconcile(&mut self, moment: Moment, term: &mut Term, commands: &mut Commands) {
        let now = moment.now;
        self.penalties.prune(now);
        let next = match &self.slot {
            Slot::Vacant => self.best(now, Candidates::Any),
            Slot::Reserved { node, .. } if self.can_serve(node) => Some(node.clone()),
            Slot::Reserved { until, .. } if now >= *until => self.best(now, Candidates::Any),
            Slot::Reserved { .. } => None,
            Slot::Taken(delegate) => self.successor(moment, delegate),
        };
        if let Some(next) = next {
            if matches!(self.slot, Slot::Taken(_)) {
                self.vacate(now);
            }
            self.slot = Slot::Taken(next);
        }
        self.announce(term, commands);
    }

    /// Who is to replace the delegate, if anybody is.
    fn successor(&self, moment: Moment, delegate: &NodeName) -> Option<NodeName> {
        let Moment { now, old_head } = moment;
        let node = self.nodes.get(delegate)?;
        if !node.is_alive(now) {
            return self.best(now, Candidates::Except(delegate));
        }
        let is_behind = old_head.is_some_and(|head| node.position < head);
        if is_behind && let Some(ahead) = self.best(now, Candidates::AheadOf(delegate, node)) {
            return Some(ahead);
        }
        // Whoever takes the log from it is no further: whether another does better only a trial tells.
        let has_complaints = self.nodes.values().any(|node| node.complains(now));
        if is_behind && has_complaints || self.majority_complains(now, delegate) {
            return self.best(now, Candidates::Unpenalised(delegate));
        }
        None
    }

    /// More than half of the other nodes that are heard; the only other one twice.
    fn majority_complains(&self, now: Duration, delegate: &NodeName) -> bool {
        let others = || {
            self.nodes
                .iter()
                .filter(move |(name, node)| *name != delegate && node.is_alive(now))
                .map(|(_, node)| node)
        };
        match others().count() {
            0 => false,
            1 => others().all(|node| node.complains_repeatedly(now)),
            count => others().filter(|node| node.complains(now)).count() > count / 2,
        }
    }

    /// The fit node that holds most; of equals the first by name.
    fn best(&self, now: Duration, candidates: Candidates<'_>) -> Option<NodeName> {
        let is_candidate = |name: &NodeName, node: &Node| match candidates {
            Candidates::Any => true,
            Candidates::Except(delegate) => name != delegate,
            Candidates::Unpenalised(delegate) => name != delegate && !self.penalties.is_penalised(now, name),
            Candidates::AheadOf(delegate, behind) => {
                name != delegate
                    && !self.penalties.is_penalised(now, name)
                    && node.position > behind.position
                    && node.last_contact <= behind.last_contact
            }
        };
        self.nodes
            .iter()
            .filter(|(name, node)| {
                node.relay.is_some() && node.is_alive(now) && is_candidate(name, node)
            })
            .min_by_key(|(name, node)| {
                let penalised = self.penalties.is_penalised(now, name);
                (penalised, std::cmp::Reverse(node.position), *name)
            })
            .map(|(name, _)| name.clone())
    }

    fn is_delegate(&self, name: &NodeName) -> bool {
        matches!(&self.slot, Slot::Taken(delegate) if delegate == name)
    }

    fn can_serve(&self, name: &NodeName) -> bool {
        self.nodes
            .get(name)
            .is_some_and(|node| node.relay.is_some())
    }

    fn has_candidates(&self) -> bool {
        self.nodes.values().any(|node| node.relay.is_some())
    }

    /// Empties the seat; who had it is not to have it back soon.
    fn vacate(&mut self, now: Duration) {
        if let Slot::Taken(delegate) = std::mem::take(&mut self.slot) {
            self.penalties.penalise(now, delegate);
        }
    }

    /// Tells every node, if what should hold is not what was told.
    fn announce(&mut self, term: &mut Term, commands: &mut Commands) {
        let delegate = match &self.slot {
            Slot::Taken(name) => {
                let relay = self.nodes[name].relay.clone();
                Some((
                    name.clone(),
                    relay.expect("only a node that can serve is named"),
                ))
            }
            // Somebody may yet be named: until then each goes on as it is.
            Slot::Vacant | Slot::Reserved { .. } if self.has_candidates() => return,
            Slot::Vacant | Slot::Reserved { .. } => None,
        };
        let sent = self.assignment.as_ref();
        if sent.is_some_and(|sent| sent.delegate == delegate) || self.nodes.is_empty() {
            return;
        }
        let assignment = Assignment {
            term: *term,
            delegate,
        };
        *term = term.next();
        for (name, node) in &mut self.nodes {
            node.forget_complaint();
            commands.push(Command::Assign {
                to: name.clone(),
                assignment: assignment.clone(),
            });
        }
        self.assignment = Some(assignment);
    }
}

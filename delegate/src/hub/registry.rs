//! The nodes that are connected to a hub: their assignments, mirror positions and client URLs.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use meridian_keyspace::Revision;
use tokio::sync::watch;

use crate::{
    link::{
        Link,
        wire::{GatewayAddress, Heartbeat, Hello},
    },
    machine::{
        Assignment, Term,
        assign::{Assigner, Event, LinkId},
    },
    metrics,
    name::NodeName,
    status::{MemberStatus, RegionStatus},
    task,
};

/// How long a mirror's position stays valid without a heartbeat. The link itself times out much later.
const POSITION_TIMEOUT: Duration = Duration::from_secs(3);

/// Tracks sessions and drives the [`Assigner`].
pub(super) struct Registry {
    assigner: Assigner,
    started: Instant,
    sessions: BTreeMap<NodeName, Session>,
    site_mirrors: BTreeMap<String, watch::Sender<Option<Revision>>>,
    last_logged_term: Term,
}

/// A node's newest session.
struct Session {
    id: LinkId,
    link: Link,
    assignment: watch::Sender<Option<Assignment>>,
    position: Revision,
    mirror: Option<MirrorReport>,
}

#[derive(Clone, Copy)]
struct MirrorReport {
    revision: Revision,
    is_site: bool,
    received: Instant,
}

impl Registry {
    pub(super) fn new() -> Self {
        // Terms start at the Unix time in milliseconds, so they keep increasing across restarts.
        let first_term = std::time::UNIX_EPOCH
            .elapsed()
            .map_or(1, |time| time.as_millis());
        Self {
            assigner: Assigner::new(Term::new(first_term as u64)),
            started: Instant::now(),
            sessions: BTreeMap::new(),
            site_mirrors: BTreeMap::new(),
            last_logged_term: Term::default(),
        }
    }

    /// Adds a session and returns its assignments. The channel closes when a newer session replaces this one.
    pub(super) fn join(
        &mut self,
        link: &Link,
        id: LinkId,
        hello: Hello,
    ) -> watch::Receiver<Option<Assignment>> {
        let node = link.peer().clone();
        let (assignment, receiver) = watch::channel(None);
        let position = Revision::new(hello.at.unwrap_or_default().revision);
        let session = Session {
            id,
            link: link.clone(),
            assignment,
            position,
            mirror: self.sessions.get(&node).and_then(|old| old.mirror),
        };
        self.sessions.insert(node.clone(), session);
        self.handle(Event::Joined {
            node: node.clone(),
            link: id,
            relay: hello.relay,
            position,
            current_delegate: hello.current_delegate,
        });
        // A joining hub becomes the delegate, unless the region's elected hub is connected: the site's mirror
        // runs there and should not depend on another hub.
        let mut others = self
            .sessions
            .iter()
            .filter(|(other, _)| other.region == node.region && **other != node);
        let has_elected =
            others.any(|(_, session)| session.mirror.is_some_and(|report| report.is_site));
        if link.peer_is_hub() && !has_elected {
            self.handle(Event::Preferred { node });
        }
        receiver
    }

    /// Removes a node, unless it has joined again on a newer link.
    pub(super) fn leave(&mut self, node: NodeName, link: LinkId) {
        if self
            .sessions
            .get(&node)
            .is_some_and(|session| session.id == link)
        {
            tracing::info!(%node, "node left");
            self.sessions.remove(&node);
            self.publish_site_mirrors();
            self.handle(Event::Left { node, link });
        }
    }

    pub(super) fn record_heartbeat(&mut self, node: NodeName, id: LinkId, heartbeat: &Heartbeat) {
        let Some(session) = self
            .sessions
            .get_mut(&node)
            .filter(|session| session.id == id)
        else {
            return;
        };
        let position = heartbeat.revision();
        // A switchover relies on a site's position, so only a hub may report it.
        let is_site = heartbeat.is_site_mirror && session.link.peer_is_hub();
        let is_newly_elected = is_site && session.mirror.is_none() && heartbeat.mirrored.is_some();
        session.position = position;
        session.mirror = heartbeat.mirrored.map(|revision| MirrorReport {
            revision: Revision::new(revision),
            is_site,
            received: Instant::now(),
        });
        if is_site {
            self.publish_site_mirrors();
        }
        if is_newly_elected {
            self.handle(Event::Preferred { node: node.clone() });
        }
        self.handle(Event::Heartbeat { node, position });
    }

    pub(super) fn record_complaint(&mut self, node: NodeName, term: Term) {
        self.handle(Event::Complained { node, term });
    }

    pub(super) fn tick(&mut self, head: Revision) {
        for session in self.sessions.values_mut() {
            session
                .mirror
                .take_if(|report| report.received.elapsed() > POSITION_TIMEOUT);
        }
        self.publish_site_mirrors();
        self.handle(Event::Head { revision: head });
        self.handle(Event::Tick);
    }

    pub(super) fn links(&self) -> Vec<Link> {
        self.sessions
            .values()
            .map(|session| session.link.clone())
            .collect()
    }

    pub(super) fn site_mirror_position(
        &mut self,
        region: &str,
    ) -> watch::Receiver<Option<Revision>> {
        self.site_mirrors.entry(region.to_owned()).or_default();
        self.publish_site_mirrors();
        self.site_mirrors[region].subscribe()
    }

    pub(super) fn regions(&self) -> Vec<RegionStatus> {
        let mut regions = BTreeMap::new();
        for (NodeName { region, name }, session) in &self.sessions {
            let assignment = self.assigner.assignment(region);
            let delegate = assignment.and_then(Assignment::delegate_name);
            let status = regions.entry(region).or_insert_with(|| RegionStatus {
                region: region.clone(),
                delegate: delegate.map(|delegate| delegate.name.clone()),
                term: assignment.map_or(0, |assignment| assignment.term.get()),
                nodes: Vec::new(),
            });
            status.nodes.push(MemberStatus {
                name: name.clone(),
                position: session.position.get(),
                mirrored: session.mirror.map(|report| report.revision.get()),
            });
        }
        regions.into_values().collect()
    }

    /// All site mirrors of a region write to the same cluster, so the highest position counts.
    fn publish_site_mirrors(&self) {
        for (region, sender) in &self.site_mirrors {
            let positions = self.sessions.iter().filter_map(|(node, session)| {
                let report = session.mirror?;
                (report.is_site && node.region == *region).then_some(report.revision)
            });
            task::publish(sender, positions.max());
        }
    }

    fn handle(&mut self, event: Event) {
        for (node, assignment) in self.assigner.handle(self.started.elapsed(), event) {
            if assignment.term > self.last_logged_term {
                self.last_logged_term = assignment.term;
                let delegate = assignment.delegate_name().map_or("none", |node| &node.name);
                tracing::info!(region = node.region, delegate, term = %assignment.term, "delegate assigned");
                metrics::count(metrics::ASSIGNMENTS);
            }
            if let Some(session) = self.sessions.get(&node) {
                session.assignment.send_replace(Some(assignment));
            }
        }
    }
}

// With these limits a region's list fits into one control message (256 KiB).
const GATEWAYS_MAX: usize = 128;
const URLS_MAX: usize = 4;
const URL_BYTES_MAX: usize = 300;

/// Each gateway's URLs, and the link that advertised them (`None` for the hub's own gateway).
type GatewayUrls = BTreeMap<NodeName, (Option<LinkId>, Vec<String>)>;

/// The client URLs of the connected gateways, for etcd's member list.
#[derive(Default)]
pub(super) struct GatewayDirectory(watch::Sender<GatewayUrls>);

impl GatewayDirectory {
    pub(super) fn insert(&self, node: &NodeName, link: Option<LinkId>, urls: &[String]) {
        let urls = urls.iter().filter(|url| url.len() <= URL_BYTES_MAX);
        let urls = urls.take(URLS_MAX).cloned().collect();
        self.0.send_modify(|entries| {
            entries.insert(node.clone(), (link, urls));
        });
    }

    /// Removes a gateway, unless it has advertised itself over a newer link.
    pub(super) fn remove(&self, node: &NodeName, link: LinkId) {
        self.0.send_if_modified(|entries| {
            entries
                .get(node)
                .is_some_and(|(known, _)| *known == Some(link))
                && entries.remove(node).is_some()
        });
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<GatewayUrls> {
        self.0.subscribe()
    }

    pub(super) fn of_region(&self, region: &str) -> Vec<GatewayAddress> {
        let entries = self.0.borrow();
        entries
            .iter()
            .filter(|(node, _)| node.region == region)
            .take(GATEWAYS_MAX)
            .map(|(node, (_, urls))| GatewayAddress {
                name: node.name.clone(),
                urls: urls.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{CertKind, LinkPair, TestEndpoint, node};

    #[tokio::test]
    async fn region_has_the_highest_position_of_its_site_mirrors() {
        let (pair, mut registry) = (LinkPair::new().await, Registry::new());
        let [ap, eu] = ["ap", "eu"].map(|region| registry.site_mirror_position(region));
        for (name, id, revision) in [("a", LinkId(1), 7), ("b", LinkId(2), 5)] {
            let name = node("ap", name);
            let site = TestEndpoint::open(&pair.authority.issue(&name, CertKind::Hub), &name);
            let link = pair.node.endpoint.connect_hub(&site.address).await.unwrap();
            registry.join(&link, id, Hello::default());
            let heartbeat = Heartbeat {
                mirrored: Some(revision),
                is_site_mirror: true,
                ..Heartbeat::default()
            };
            registry.record_heartbeat(name, id, &heartbeat);
        }
        assert_eq!((*ap.borrow(), *eu.borrow()), (Some(Revision::new(7)), None));
        registry.leave(node("ap", "a"), LinkId(1));
        assert_eq!(*ap.borrow(), Some(Revision::new(5)));
        registry.leave(node("ap", "b"), LinkId(2));
        assert_eq!(*ap.borrow(), None);
    }
}

//! Tracks the nodes that are connected to a hub. `hub/server.rs` updates it from each node's session.
//!
//! [`Registry`] stores each node's position and the position of its mirror. It feeds the sessions' events to the state
//! machine that chooses each region's delegate (the node that relays the log there), and sends the assignments back to the
//! sessions. It also detects two processes with the same name, and counts the nodes that the hub has declined.
//! [`GatewayDirectory`] stores the gateways' client URLs.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use meridian_keyspace::Revision;
use meridian_link::{Link, NodeName};
use tokio::{sync::watch, time::Instant};

use crate::{
    machine::{
        Assignment, Term,
        assign::{Assigner, Event, LinkId},
    },
    metrics,
    status::{MemberStatus, RegionStatus},
    wire::{GatewayAddress, Heartbeat, Hello, NeighbourAddress},
};

/// How long a mirror's position stays valid without a heartbeat. The link itself times out much later.
const POSITION_TIMEOUT: Duration = Duration::from_secs(3);

/// A node without a hub repeats its hello more often than this. A declined node that stays silent for longer is no longer counted.
const HELLO_INTERVAL_MAX: Duration = Duration::from_millis(1500);

/// The limit on the declined nodes that the hub tracks.
const TURNED_AWAY_MAX: usize = 1024;

/// How many addresses of its region's other nodes the hub sends to a node. One reachable address would be enough.
const INTRODUCTIONS: usize = 3;

/// The limit on the processes that the hub tracks for one node name.
const INSTANCES_MAX: usize = 64;

/// How long the status reports a process that was refused for its duplicate name. This is longer than the pause between
/// that process's attempts.
const DUPLICATE_REPORT_TIME: Duration = Duration::from_secs(30);

/// How many nodes can reach a hub. In a comparison, other sites count first, then the nodes of other regions, and then the
/// nodes of the hub's own region.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Reach {
    sites: usize,
    remote: usize,
    local: usize,
}

impl Reach {
    /// Counts `nodes`, each of which comes with whether it is a hub. `region` is this hub's region.
    fn of<'a>(region: &str, nodes: impl Iterator<Item = (&'a NodeName, bool)>) -> Self {
        let (local, remote): (BTreeMap<_, _>, BTreeMap<_, _>) =
            nodes.partition(|(node, _)| node.region == region);
        let sites = remote
            .iter()
            .filter(|(_, is_hub)| **is_hub)
            .map(|(node, _)| &node.region);
        Self {
            sites: sites.collect::<std::collections::BTreeSet<_>>().len(),
            remote: remote.len(),
            local: local.len(),
        }
    }
}

/// A node that has no hub, and whose hellos this hub keeps declining.
struct TurnedAway {
    is_hub: bool,
    first: Instant,
    last: Instant,
}

/// Tracks sessions and drives the [`Assigner`].
pub(super) struct Registry {
    assigner: Assigner,
    started: Instant,
    sessions: BTreeMap<NodeName, Session>,
    turned_away: BTreeMap<NodeName, TurnedAway>,
    last_logged_term: Term,
}

/// A node's newest session.
struct Session {
    id: LinkId,
    link: Link,
    address: String,
    assignment: watch::Sender<Option<Assignment>>,
    position: Revision,
    mirror: Option<MirrorReport>,
    last_heartbeat: Instant,
    instance: u64,
    /// The processes whose sessions have replaced each other under this name, in the order in which they first joined.
    instances: Vec<u64>,
    /// When another process with this name was last refused, and its address.
    duplicate: Option<(Instant, SocketAddr)>,
}

#[derive(Clone, Copy)]
struct MirrorReport {
    revision: Revision,
    is_site: bool,
    received: Instant,
}

impl Registry {
    pub(super) fn new(failure_grace: Duration) -> Self {
        // Terms start at the Unix time in milliseconds, so they keep increasing across restarts.
        let first_term = meridian_runtime::unix_ms().max(1);
        Self {
            assigner: Assigner::new(Term::new(first_term as u64), failure_grace),
            started: Instant::now(),
            sessions: BTreeMap::new(),
            turned_away: BTreeMap::new(),
            last_logged_term: Term::default(),
        }
    }

    /// Returns whether the sender of `hello` must be refused, because an earlier process with the same name still runs.
    ///
    /// An unknown process may be a restart, so it replaces the session. If the replaced process then connects again, both
    /// processes are running, and the earlier process keeps the name. Hubs are exempt, because they check their names among
    /// themselves.
    pub(super) fn refuses_duplicate(&mut self, link: &Link, hello: &Hello) -> bool {
        let Some(session) = self.sessions.get_mut(link.peer()) else {
            return false;
        };
        let rank = |instance| {
            session
                .instances
                .iter()
                .position(|known| *known == instance)
        };
        let is_refused = !link.peer_is_hub()
            && rank(hello.instance) > rank(session.instance)
            && session.last_heartbeat.elapsed() < POSITION_TIMEOUT;
        if is_refused {
            session.duplicate = Some((Instant::now(), link.remote_address()));
        }
        is_refused
    }

    /// Adds a session, and returns a channel with its delegate assignments. The channel closes when a newer session
    /// replaces this session.
    pub(super) fn join(
        &mut self,
        link: &Link,
        id: LinkId,
        hello: Hello,
    ) -> watch::Receiver<Option<Assignment>> {
        let node = link.peer().clone();
        let (assignment, receiver) = watch::channel(None);
        let position = Revision::new(hello.at.unwrap_or_default().revision);
        let old = self.sessions.get(&node);
        let mut instances = old.map_or_else(Vec::new, |old| old.instances.clone());
        if !instances.contains(&hello.instance) {
            instances.truncate(INSTANCES_MAX - 1);
            instances.push(hello.instance);
        }
        let session = Session {
            id,
            link: link.clone(),
            address: hello.relay().to_owned(),
            assignment,
            position,
            mirror: old.and_then(|old| old.mirror),
            last_heartbeat: Instant::now(),
            instance: hello.instance,
            instances,
            duplicate: old.and_then(|old| old.duplicate),
        };
        self.sessions.insert(node.clone(), session);
        self.handle(Event::Joined {
            node: node.clone(),
            link: id,
            relay: if hello.is_stopping { None } else { hello.relay },
            position,
            current_delegate: hello.current_delegate,
        });
        // A joining hub becomes the delegate, unless the region's elected hub is connected: the site's mirror
        // runs there and should not depend on another hub.
        let mut others = self
            .sessions
            .iter()
            .filter(|(name, _)| name.region == node.region && **name != node);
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
        let is_site = heartbeat.standby.is_some() && session.link.peer_is_hub();
        let is_newly_elected = is_site && session.mirror.is_none() && heartbeat.mirrored.is_some();
        session.position = position;
        session.last_heartbeat = Instant::now();
        session.mirror = heartbeat.mirrored.map(|revision| MirrorReport {
            revision: Revision::new(revision),
            is_site,
            received: Instant::now(),
        });

        if heartbeat.is_stopping {
            self.handle(Event::Stopping { node: node.clone() });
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
            session
                .duplicate
                .take_if(|(refused, _)| refused.elapsed() > DUPLICATE_REPORT_TIME);
        }
        self.turned_away
            .retain(|_, node| node.last.elapsed() < HELLO_INTERVAL_MAX);
        self.handle(Event::Head { revision: head });
        self.handle(Event::Tick);
    }

    /// Returns the addresses to send to the peer of `link`: the next few nodes of its region in the order of names that
    /// have at least the peer's rights.
    pub(super) fn neighbours_of(&self, link: &Link) -> Vec<NeighbourAddress> {
        let node = link.peer();
        let scope = &link.peer_identity().scope;
        let first = NodeName {
            region: node.region.clone(),
            name: String::new(),
        };
        let later = self.sessions.range(node..);
        later
            .take_while(|(name, _)| name.region == node.region)
            .chain(self.sessions.range(&first..node))
            .filter(|(name, session)| {
                *name != node && session.link.peer_identity().scope.includes(scope)
            })
            .take(INTRODUCTIONS)
            .map(|(name, session)| NeighbourAddress::new(&name.name, &session.address))
            .collect()
    }

    pub(super) fn links(&self) -> Vec<Link> {
        self.sessions
            .values()
            .map(|session| session.link.clone())
            .collect()
    }

    /// Records that this hub has declined a hello. Only nodes that have no other hub are counted.
    pub(super) fn turn_away(&mut self, link: &Link, hello: &Hello) {
        let now = Instant::now();
        let is_hub = link.peer_is_hub();
        if hello.has_hub {
            self.turned_away.remove(link.peer());
        } else if let Some(node) = self.turned_away.get_mut(link.peer()) {
            node.last = now;
        } else if self.turned_away.len() < TURNED_AWAY_MAX {
            self.turned_away.insert(
                link.peer().clone(),
                TurnedAway {
                    is_hub,
                    first: now,
                    last: now,
                },
            );
        }
    }

    pub(super) fn reach(&self, region: &str) -> Reach {
        let served = self
            .sessions
            .iter()
            .map(|(name, session)| (name, session.link.peer_is_hub()));
        Reach::of(
            region,
            served.chain(
                self.turned_away
                    .iter()
                    .map(|(name, node)| (name, node.is_hub)),
            ),
        )
    }

    pub(super) fn stranded(&self, region: &str, time: Duration) -> Reach {
        let nodes = self
            .turned_away
            .iter()
            .filter(|(_, node)| node.last - node.first >= time);
        Reach::of(region, nodes.map(|(name, node)| (name, node.is_hub)))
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
                duplicate: session.duplicate.map(|(_, refused)| {
                    [session.link.remote_address(), refused]
                        .map(|address| address.ip().to_canonical())
                }),
            });
        }
        regions.into_values().collect()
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
    use meridian_link::testing::node;

    use super::*;

    #[test]
    fn sites_count_before_other_regions_and_those_before_the_own() {
        let reach = |nodes: &[(&str, &str, bool)]| {
            let nodes: Vec<_> = nodes
                .iter()
                .map(|(region, name, is_hub)| (node(region, name), *is_hub))
                .collect();
            Reach::of("us", nodes.iter().map(|(name, is_hub)| (name, *is_hub)))
        };
        let gateways = reach(&[("ap", "a", false), ("ap", "b", false)]);
        assert!(reach(&[("eu", "hub", true)]) > gateways);
        assert!(gateways > reach(&[("us", "a", true), ("us", "b", false), ("us", "c", false)]));
    }
}

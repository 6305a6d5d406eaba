//! Decides whether the machine is ready, and whether it gets clients while it is not ready. It does no I/O.
//!
//! *Ready* means that the next machine of a rolling restart may be stopped. A healthy machine is ready. A machine that has
//! started during an outage is ready too, because the first machine with a fix could otherwise never let the upgrade
//! continue. The [`Planner`] declares an outage when all of the following have held for some seconds:
//!
//! - This machine's own processes run.
//! - What the machine lacks is a quorum or a working home.
//! - A majority of the machines concerned respond or refuse connections, and none of them has what this machine lacks.
//!
//! Silence must never count as evidence of an outage, because silent machines may be working behind a partition.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    duties::{Next, member::state::MemberState, rollout::plan::Health},
    etcd::Kind,
    keys::PublicKey,
    record::{Machine, Record, Role},
};

/// How long the facts must show an outage before it counts. This is longer than an election or a failover.
const OUTAGE_DELAY: Duration = Duration::from_secs(8);

/// The health of one of the machine's etcd members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberHealth {
    /// The member is a voter in a quorum, or the machine has no such member.
    Good,
    /// The member runs, but no member that it reaches has a quorum.
    LacksPeers,
    /// The member does not run, or has to catch up with the other members.
    Behind,
}

impl MemberHealth {
    pub(crate) fn of(state: MemberState, is_configured: bool) -> Self {
        if state.is_voting || !is_configured {
            Self::Good
        } else if state.is_running && !state.has_ended && state.lacks_peers_since.is_some() {
            Self::LacksPeers
        } else {
            Self::Behind
        }
    }
}

/// The health of each part of the machine.
pub(crate) struct Condition {
    /// The node's health, apart from its members.
    pub(crate) node: Health,
    pub(crate) site: MemberHealth,
    pub(crate) arbiter: MemberHealth,
}

impl Condition {
    /// Combines the health of the node with that of its members.
    pub(crate) fn health(&self) -> Health {
        let of_members = if self.site != MemberHealth::Good {
            Health::Down("its etcd member is not part of a quorum".to_owned())
        } else if self.arbiter != MemberHealth::Good {
            Health::Degraded("its member of the arbiter is not part of a quorum".to_owned())
        } else {
            Health::Good
        };
        // If both are down, report the member, which is the likely cause of the node's problem.
        match (of_members, self.node.clone()) {
            (cause @ Health::Down(_), Health::Down(_)) => cause,
            (of_members, node) => of_members.max(node),
        }
    }
}

/// What the machine's readiness depends on, besides its [`Condition`].
#[derive(Default)]
pub(crate) struct State {
    pub(crate) is_stopping: bool,
    /// Whether the machine has started during an outage that it cannot end alone.
    pub(crate) is_outage: bool,
    /// Whether [`Self::not_available`] has found the machine ready since its start.
    was_ready: bool,
}

impl State {
    /// Returns why the next machine must not be stopped yet.
    pub(crate) fn not_ready(&self, condition: &Condition) -> Option<String> {
        if self.is_stopping {
            return Some("stopping".to_owned());
        }
        let has_own_fault = [condition.site, condition.arbiter].contains(&MemberHealth::Behind);
        match condition.health() {
            Health::Good => None,
            _ if self.is_outage && !has_own_fault => None,
            Health::Degraded(reason) | Health::Down(reason) | Health::Broken(reason) => {
                Some(reason)
            }
        }
    }

    /// Returns why the machine must get no clients. `is_whole_site` says whether it is the only machine of its site.
    pub(crate) fn not_available(
        &mut self,
        condition: &Condition,
        is_whole_site: bool,
    ) -> Option<String> {
        let Some(reason) = self.not_ready(condition) else {
            self.was_ready = true;
            return None;
        };
        let machine = Unready {
            node: condition.node.clone(),
            site: condition.site,
            was_ready: self.was_ready,
            is_whole_site,
        };
        if self.is_stopping || !machine.gets_clients() {
            Some(reason)
        } else {
            None
        }
    }
}

/// Whether the machine `me`, which has just started, may report that it is ready because of an outage.
///
/// A gateway may not. No other machine waits for a gateway, and a rollout would take the new gateway's readiness as permission to stop
/// an old gateway that still has a replica. A machine that has never run before may not either, because it has just joined and is not
/// part of an upgrade.
pub(crate) fn watches_for_outage(me: &Machine) -> bool {
    me.role != Role::Gateway && me.state.has_started
}

/// A change of [`State::is_outage`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    BeginOutage,
    EndOutage,
}

#[derive(Default)]
pub(crate) struct Planner {
    /// Since when all facts have shown an outage.
    since: Option<Instant>,
    has_begun: bool,
}

impl Planner {
    pub(crate) fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step> {
        self.since = if facts.is_outage() {
            self.since.or(Some(facts.probed))
        } else {
            None
        };
        let has_lasted = self.since.is_some_and(|since| now - since >= OUTAGE_DELAY);
        match (
            std::mem::replace(&mut self.has_begun, has_lasted),
            has_lasted,
        ) {
            (false, true) => Next::Do(Step::BeginOutage),
            (true, false) => Next::Do(Step::EndOutage),
            (false, false) | (true, true) => Next::Idle,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Facts {
    pub(crate) record: Arc<Record>,
    pub(crate) me: Machine,
    pub(crate) site: MemberHealth,
    pub(crate) arbiter: MemberHealth,
    /// The node's health, apart from its members.
    pub(crate) node: Health,
    pub(crate) is_elected: bool,
    pub(crate) home: Option<String>,
    /// Whether any hub reports that a home works.
    pub(crate) has_working_home: bool,
    /// The other machines that respond, or whose host refuses connections because no node runs there. A machine that is
    /// silent may be working behind a partition.
    pub(crate) reachable: Vec<PublicKey>,
    /// When the probes of the other machines were sent.
    pub(crate) probed: Instant,
}

impl Facts {
    /// Whether this machine's own processes work, and the other machines are known to lack the same thing as this machine.
    fn is_outage(&self) -> bool {
        let region = &self.me.region;
        for (kind, member) in [(Kind::Site, self.site), (Kind::Arbiter, self.arbiter)] {
            let is_excused = match member {
                MemberHealth::Good => true,
                MemberHealth::LacksPeers => {
                    self.reaches_majority(|machine| machine.is_member(kind, region))
                }
                MemberHealth::Behind => false,
            };
            if !is_excused {
                return false;
            }
        }
        match self.node {
            Health::Broken(_) => false,
            Health::Good => true,
            // The node's problem follows from the missing quorum, because a hub can do nothing without its cluster.
            _ if self.site == MemberHealth::LacksPeers => true,
            // A node is degraded while the home moves, or while its site cannot stand in for the home. This hub is not elected, so it
            // does not run the mirror and cannot be the cause.
            Health::Degraded(_) if !self.is_elected => true,
            Health::Degraded(_) | Health::Down(_) => self.is_home_down(),
        }
    }

    fn is_home_down(&self) -> bool {
        let home = self.home.as_ref().unwrap_or(&self.record.first);
        let hubs: Vec<_> = self.record.site(home).collect();
        !self.has_working_home
            && !self.reachable.is_empty()
            && self.reaches_majority(|machine| hubs.contains(&machine))
    }

    fn reaches_majority(&self, selects: impl Fn(&Machine) -> bool) -> bool {
        let all: Vec<_> = self
            .record
            .started()
            .filter(|machine| selects(machine))
            .collect();
        let is_reached =
            |machine: &Machine| machine.key == self.me.key || self.reachable.contains(&machine.key);
        all.iter().filter(|machine| is_reached(machine)).count() * 2 > all.len()
    }
}

/// A machine that is not ready.
struct Unready {
    node: Health,
    site: MemberHealth,
    was_ready: bool,
    /// Whether this is the only machine of its site.
    is_whole_site: bool,
}

impl Unready {
    /// Whether the machine should get clients although it is not ready.
    ///
    /// Kubernetes has one readiness probe for both routing and rollouts (decision 0045). So `true` also allows the next machine of the
    /// site to be stopped.
    fn gets_clients(&self) -> bool {
        match self.site {
            _ if matches!(self.node, Health::Broken(_)) => false,
            _ if self.is_whole_site && self.node.is_serving() => true,
            // Without a home, the machine still serves stale reads and its region's service catalog.
            MemberHealth::Good => self.was_ready,
            MemberHealth::LacksPeers => self.was_ready && self.node.is_serving(),
            MemberHealth::Behind => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MemberHealth::*, *};
    use crate::record::tests::machine;

    /// Three machines in the home `us`, three in `eu`, and a witness. The first of each region has a seat (runs a member) at the
    /// arbiter.
    fn facts(me: usize, reachable: &[usize]) -> Facts {
        let mut record = Record::default();
        for (index, region) in ["us", "us", "us", "eu", "eu", "eu", "ap"]
            .iter()
            .enumerate()
        {
            let role = if index < 6 { Role::Site } else { Role::Witness };
            let mut new = machine(region, &format!("m{index}"), role);
            new.state.has_started = true;
            new.state.in_arbiter = index % 3 == 0;
            record.machines.push(new);
        }
        Facts {
            me: record.machines[me].clone(),
            reachable: reachable
                .iter()
                .map(|at| record.machines[*at].key.clone())
                .collect::<Vec<_>>(),
            record: Arc::new(record),
            site: Good,
            arbiter: Good,
            node: Health::Down(String::new()),
            is_elected: true,
            home: Some("us".to_owned()),
            has_working_home: false,
            probed: Instant::now(),
        }
    }

    #[test]
    fn outage_counts_once_it_has_lasted_and_ends_at_once() {
        let outage = facts(3, &[0, 1]);
        let cut_off = facts(3, &[]);
        let later = outage.probed + OUTAGE_DELAY;
        let mut planner = Planner::default();
        let mut step = |facts: &Facts, now| match planner.next(facts, now) {
            Next::Do(step) => Some(step),
            Next::Wait(_) | Next::Idle => None,
        };
        assert_eq!(step(&outage, outage.probed), None);
        assert_eq!(step(&outage, later), Some(Step::BeginOutage));
        assert_eq!(step(&outage, later), None);
        assert_eq!(step(&cut_off, later), Some(Step::EndOutage));
        let again = Facts {
            probed: later,
            ..outage
        };
        assert_eq!(step(&again, later), None);
    }

    #[test]
    fn member_without_a_quorum_is_excused_only_if_it_runs_and_is_not_cut_off() {
        for (site, reachable, expected) in [
            (LacksPeers, &[4][..], true),
            (LacksPeers, &[0, 1, 2], false),
            (Behind, &[0, 1, 2, 4, 5], false),
        ] {
            let facts = Facts {
                site,
                has_working_home: true,
                ..facts(3, reachable)
            };
            assert_eq!(facts.is_outage(), expected, "{site:?}, {reachable:?}");
        }
        for (arbiter, reachable, expected) in [
            (LacksPeers, &[0][..], true),
            (LacksPeers, &[1, 4], false),
            (Behind, &[0, 3], false),
        ] {
            let facts = Facts {
                arbiter,
                node: Health::Good,
                ..facts(6, reachable)
            };
            assert_eq!(facts.is_outage(), expected, "{arbiter:?}, {reachable:?}");
        }
    }

    #[test]
    fn node_that_does_not_serve_is_excused_only_if_the_home_is_known_to_be_down() {
        assert!(facts(3, &[0, 1]).is_outage());
        assert!(!facts(3, &[0, 4, 5]).is_outage());
        assert!(!facts(0, &[]).is_outage());
        let mut loading = facts(3, &[0, 1, 2]);
        loading.has_working_home = true;
        assert!(!loading.is_outage());
    }

    #[test]
    fn only_a_start_or_a_fault_of_its_own_takes_the_clients_from_a_machine() {
        let unprotected = &Health::Degraded(String::new());
        let cut_off = &Health::Down(String::new());
        for (node, site, was_ready, is_whole_site, expected) in [
            (unprotected, Good, true, false, true),
            (unprotected, Good, false, false, false),
            (unprotected, LacksPeers, true, false, true),
            (unprotected, Behind, true, false, false),
            (unprotected, Behind, false, true, true),
            (cut_off, Good, true, false, true),
            (cut_off, Good, false, true, false),
            (cut_off, LacksPeers, true, false, false),
            (&Health::Broken(String::new()), Good, true, true, false),
        ] {
            let machine = Unready {
                node: node.clone(),
                site,
                was_ready,
                is_whole_site,
            };
            let case = (node, site, was_ready, is_whole_site);
            assert_eq!(machine.gets_clients(), expected, "{case:?}");
        }
    }

    #[test]
    fn mirror_that_does_not_work_holds_up_only_the_hub_that_runs_it() {
        for is_elected in [false, true] {
            let facts = Facts {
                node: Health::Degraded(String::new()),
                has_working_home: true,
                is_elected,
                ..facts(3, &[0, 1, 2, 4, 5])
            };
            assert_eq!(facts.is_outage(), !is_elected);
        }
    }
}

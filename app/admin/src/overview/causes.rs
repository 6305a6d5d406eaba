//! Finds what has failed, and lists the findings that follow from it as its consequences (decision 0046).
//!
//! A stopped machine reports nothing, while its healthy peers each report several problems. So the observer looks for
//! causes in a fixed order, from the most to the least certain. Each cause knows which [`Origin`]s it has stopped, and takes
//! the findings and the advice with those origins. A finding that no cause takes stays an item of its own.

use std::{cmp::Reverse, collections::BTreeSet};

use meridian_advice::Advice;
use meridian_problems::{Consequence, Origin, Problem, Remedy};
use meridian_site::Stage;

use super::{
    commands,
    findings::SETTLE_SECONDS,
    installation::{HomeState, Installation},
    recovery::{has_quorum, is_arbiter_lost},
};
use crate::{
    Absence, Check, Finding, Level, ListedMachine, MachineRole, Observation, ObservedNode, Rollout,
};

/// A failure, and the parts of the installation that it stops.
struct Cause {
    finding: Finding,
    /// Findings with these origins only describe the failure in other words.
    restated_by: BTreeSet<Origin>,
    /// Findings with these origins follow from it.
    explains: BTreeSet<Origin>,
    /// Whether it has taken the command of some advice.
    is_advised: bool,
}

/// Returns the causes, followed by the `advice` and the `findings` that none of them explains.
pub(super) fn group(
    installation: &Installation<'_>,
    mut advice: Vec<Finding>,
    mut findings: Vec<Finding>,
) -> Vec<Finding> {
    let observation = installation.observation;
    let (gateways, essential): (Vec<_>, Vec<_>) = observation
        .silent_machines()
        .into_iter()
        .partition(|machine| machine.role == MachineRole::Gateway);
    let mut known = [essential, gateways]
        .into_iter()
        .filter_map(|machines| Cause::of_loss(installation, &machines))
        .chain(Cause::of_rollout(installation));
    let mut causes = Vec::from_iter(take_recovery(observation, &mut advice, &mut findings));
    // A full home is more urgent than the warnings that lead up to it.
    let write_problem = installation.write_problem();
    if write_problem.is_some() {
        findings.sort_by_key(|finding| finding.problem() != write_problem.as_ref());
    }
    while let Some(mut cause) = known
        .next()
        .or_else(|| Cause::of_disk(installation, &mut findings))
        .or_else(|| Cause::take_from(installation, &mut findings))
        .or_else(|| Cause::of_arbiter(installation, &mut findings))
        .or_else(|| Cause::of_space(observation, &mut findings))
        .or_else(|| Cause::of_settings(&mut findings))
    {
        advice.retain(|advice| !cause.take_advice(advice));
        findings.retain(|finding| !cause.take_finding(observation, finding));
        causes.push(cause.finding);
    }
    [causes, advice, findings].concat()
}

/// A recovery or a restore replaces the clusters of all sites. Meanwhile their advice would start a second one.
fn take_recovery(
    observation: &Observation,
    advice: &mut Vec<Finding>,
    findings: &mut Vec<Finding>,
) -> Option<Finding> {
    let hub = observation.trusted().find(|hub| hub.status.is_recovering)?;
    advice.clear();
    let sites = observation.responding().filter_map(|node| node.site());
    let of_sites: Vec<_> = sites.flat_map(|site| &site.problems).collect();
    findings.retain(|finding| {
        finding
            .problem()
            .is_none_or(|problem| problem.origin().is_none() && !of_sites.contains(&problem))
    });
    let site = hub.region.clone();
    let mut found = Check::Health.warning(Problem::Recovering { site });
    found.consequences.push(Consequence::WaitForRecovery);
    Some(found.about(&hub.name))
}

impl Cause {
    fn new(finding: Finding) -> Self {
        Self {
            finding,
            restated_by: BTreeSet::new(),
            explains: BTreeSet::new(),
            is_advised: false,
        }
    }

    /// Machines that are lost together are one cause, because a quorum depends on all of them.
    fn of_loss(installation: &Installation<'_>, lost: &[ListedMachine]) -> Option<Self> {
        let observation = installation.observation;
        let mut cause = Self::new(describe_loss(installation, lost)?);
        cause.restated_by.extend(
            lost.iter()
                .map(|machine| Origin::Machine(machine.name.clone())),
        );
        let hubs = || {
            lost.iter()
                .filter(|machine| machine.role == MachineRole::Site)
        };
        for region in hubs().map(|hub| &hub.region).collect::<BTreeSet<_>>() {
            let all = observation
                .machines
                .iter()
                .filter(|machine| {
                    machine.role == MachineRole::Site
                        && machine.region == *region
                        && machine.has_started
                })
                .count();
            let running = all.saturating_sub(hubs().filter(|hub| hub.region == *region).count());
            let is_stopped = !has_working_hub(observation, region);
            let is_home = installation.home == Some(region);
            if all > 1 && is_stopped && running * 2 <= all {
                // A home that renews its lease has a majority, and only the observer cannot reach it.
                if !(is_home && installation.home_renews_lease()) {
                    cause.add_consequence(Consequence::MajorityLost {
                        site: region.clone(),
                        running,
                        all,
                        is_home,
                    });
                }
                cause.restated_by.insert(Origin::Site(region.clone()));
            } else if all > 1 {
                cause.add_consequence(Consequence::MachinesLeft {
                    site: region.clone(),
                    running,
                    all,
                });
            }
            cause.restated_by.insert(Origin::HubOf(region.clone()));
            let is_on_lost = |url: &&str| {
                observation
                    .machine_at(region, url)
                    .is_some_and(|at| hubs().any(|hub| hub.name == at.name))
            };
            let members = member_urls(observation, region).filter(is_on_lost);
            cause
                .restated_by
                .extend(members.map(|url| Origin::Member(url.to_owned())));
            if is_stopped {
                cause.stop_site(installation, region);
            }
        }
        if explains_arbiter(installation, lost) {
            cause.explains.insert(Origin::Arbiter);
            // A newly elected hub learns only from the arbiter which standby is in sync.
            if is_arbiter_lost(installation) {
                cause.explains.insert(Origin::Standbys);
            } else if installation.failover.automatic
                && lost.iter().any(|machine| machine.in_arbiter)
            {
                cause.add_consequence(Consequence::Problem {
                    place: None,
                    problem: Problem::ArbiterLacksMember,
                });
            }
        }
        let mut home_hubs = installation
            .home_hubs()
            .filter(|(hub, _)| hub.missing.is_none());
        let lacks_lease = home_hubs.any(|(_, site)| site.failover.lease_seconds == Some(0.0));
        if lacks_lease && lost.iter().any(|machine| machine.in_arbiter) {
            cause.explains.insert(Origin::Home);
        }
        if cause.explains.contains(&Origin::Standbys) && is_moving(installation) {
            cause.explain_move(installation);
        }
        Some(cause)
    }

    /// The restart of a hub can move the home, and outlasts its silence.
    fn of_rollout(installation: &Installation<'_>) -> Option<Self> {
        let rollout = rollout(installation.observation)?;
        let mut cause = Self::new(describe_rollout(rollout));
        let machines = installation.observation.machines.iter();
        for hub in machines.filter(|machine| {
            machine.role == MachineRole::Site && rollout.restarting.contains(&machine.name)
        }) {
            cause.finding.level = Level::Warning;
            cause.restated_by.insert(Origin::HubOf(hub.region.clone()));
            cause.explains.insert(Origin::Arbiter);
            cause.stop_site(installation, &hub.region);
            cause.explain_move(installation);
        }
        Some(cause)
    }

    /// Removes the finding of a hub or witness whose disk is full or slow. That explains the problems of its members.
    fn of_disk(installation: &Installation<'_>, findings: &mut Vec<Finding>) -> Option<Self> {
        let observation = installation.observation;
        let candidates = findings.iter().enumerate().filter_map(|(index, finding)| {
            if finding.origin() != Some(Origin::Disk) {
                return None;
            }
            let name = finding.nodes.first()?;
            let mut machines = observation.machines.iter();
            let machine = machines
                .find(|listed| listed.name == *name && listed.role != MachineRole::Gateway)?;
            Some((Reverse(finding.level), index, machine))
        });
        let (_, index, machine) = candidates.min_by_key(|(level, index, _)| (*level, *index))?;
        let mut cause = Self::new(findings.remove(index));
        cause.is_advised = true;
        if machine.in_arbiter {
            cause.explains.insert(Origin::Arbiter);
        }
        if machine.role == MachineRole::Site {
            let region = &machine.region;
            let is_own = |url: &&str| {
                let at = observation.machine_at(region, url);
                at.is_some_and(|at| at.name == machine.name)
            };
            let members = member_urls(observation, region).filter(is_own);
            cause
                .explains
                .extend(members.map(|url| Origin::Member(url.to_owned())));
            let mut machines = observation.machines.iter();
            let has_sibling = machines.any(|sibling| {
                (&sibling.region, &sibling.role) == (region, &machine.role)
                    && sibling.name != machine.name
            });
            if !has_sibling || !has_working_hub(observation, region) {
                cause.stop_site(installation, region);
            }
        }
        Some(cause)
    }

    /// Removes a hub's finding about the arbiter. Returns the member that has failed as a cause, or else that finding.
    fn of_arbiter(installation: &Installation<'_>, findings: &mut Vec<Finding>) -> Option<Self> {
        let observation = installation.observation;
        // Without a quorum, every member reports a problem.
        let has_quorum = !is_arbiter_lost(installation);
        let candidates = findings.iter().enumerate().filter_map(|(index, finding)| {
            let hub = observation
                .node(finding.nodes.first()?)
                .filter(|node| node.site().is_some())?;
            let is_own = is_about_own_member(hub, finding);
            (finding.origin() == Some(Origin::Arbiter)).then_some((
                is_own != has_quorum,
                index,
                is_own,
            ))
        });
        let (_, index, is_own) = candidates.min()?;
        let witness = observation
            .trusted()
            .find_map(|hub| hub.status.unready_witnesses.first());
        let mut cause = Self::new(match witness {
            Some(name) if has_quorum && !is_own => {
                Check::Arbiter.error(Problem::WitnessFailed).about(name)
            }
            Some(_) | None => findings.remove(index),
        });
        // While another site can use the bucket, the fault is in this hub's credentials or network, as its own advice says.
        cause.is_advised =
            has_quorum && (is_own || witness.is_some() || is_about_bucket(&cause.finding));
        cause.explains.insert(Origin::Arbiter);
        Some(cause)
    }

    /// Removes the first finding of a hub about the quota. All sites have the same data, so they fill up together.
    fn of_space(observation: &Observation, findings: &mut Vec<Finding>) -> Option<Self> {
        let index = findings.iter().position(|finding| {
            finding.origin() == Some(Origin::Space)
                && observation
                    .trusted()
                    .any(|hub| finding.nodes.contains(&hub.name))
        })?;
        let mut cause = Self::new(findings.remove(index));
        cause.explains.insert(Origin::Space);
        Some(cause)
    }

    /// Removes the finding of a machine on which new settings have failed. The others only wait for it.
    fn of_settings(findings: &mut Vec<Finding>) -> Option<Self> {
        let index = findings.iter().position(|finding| {
            matches!(finding.origin(), Some(Origin::SettingsOf(name)) if finding.nodes.contains(&name))
        })?;
        let mut cause = Self::new(findings.remove(index));
        cause.restated_by.extend(cause.finding.origin());
        Some(cause)
    }

    fn explain_move(&mut self, installation: &Installation<'_>) {
        let sites = installation.sites.iter().chain(&installation.home);
        self.explains
            .extend(sites.map(|region| Origin::Site((*region).to_owned())));
        self.explains.insert(Origin::Home);
    }

    /// Removes a repair or a failed etcd member from the findings of the hubs, and returns it as a cause.
    fn take_from(installation: &Installation<'_>, findings: &mut Vec<Finding>) -> Option<Self> {
        let observation = installation.observation;
        let candidates = findings.iter().enumerate().filter_map(|(index, finding)| {
            let hub = observation
                .node(finding.nodes.first()?)
                .filter(|node| node.site().is_some())?;
            // A member's own machine knows best why it has failed.
            let rank = match &finding.origin() {
                Some(Origin::Repair) => 0,
                Some(Origin::Member(_)) if is_about_own_member(hub, finding) => 1,
                Some(Origin::Member(url))
                    if member_urls(observation, &hub.region).any(|own| own == url) =>
                {
                    2
                }
                _ => return None,
            };
            Some((rank, index, &hub.region))
        });
        let (_, index, region) = candidates.min()?;
        let mut cause = Self::new(findings.remove(index));
        if let Some(Origin::Member(url)) = cause.finding.origin() {
            let machine = observation.machine_at(region, &url);
            cause.finding.nodes = vec![machine.map_or(region, |machine| &machine.name).clone()];
            cause.restated_by.insert(Origin::Member(url));
            // That machine's hub uses no other member.
            let of_site = Some(Origin::Site(region.clone()));
            findings
                .retain(|other| other.nodes != cause.finding.nodes || other.origin() != of_site);
            if !has_working_hub(observation, region) {
                cause.stop_site(installation, region);
            }
        } else {
            cause.finding.level = Level::Warning;
            cause.finding.remedy = Some(Remedy::Wait);
            cause.is_advised = true;
            cause.stop_site(installation, region);
        }
        Some(cause)
    }

    fn stop_site(&mut self, installation: &Installation<'_>, region: &str) {
        self.explains.insert(Origin::Site(region.to_owned()));
        let members = member_urls(installation.observation, region);
        self.explains
            .extend(members.map(|url| Origin::Member(url.to_owned())));
        self.explains.insert(Origin::Standbys);
        if installation.home.is_none_or(|home| home == region) || installation.needs_standby() {
            self.explains.insert(Origin::Home);
        }
    }

    /// Returns whether `advice` is about this cause. The first that changes something becomes its command.
    fn take_advice(&mut self, advice: &Finding) -> bool {
        if !is_among(advice, &self.explains) {
            return false;
        }
        let is_diagnosis = advice.remedy.as_ref().is_some_and(Remedy::is_diagnosis);
        let has_command = self
            .finding
            .remedy
            .as_ref()
            .and_then(Remedy::command)
            .is_some();
        let is_useful = !is_diagnosis || !has_command;
        if is_useful && !self.is_advised {
            self.is_advised = true;
            self.finding.remedy.clone_from(&advice.remedy);
            self.finding.run_on.clone_from(&advice.run_on);
        }
        true
    }

    /// Returns whether this cause covers `finding`.
    fn take_finding(&mut self, observation: &Observation, finding: &Finding) -> bool {
        // Each hub gets a slightly different error from a bucket that is down.
        let is_same = finding.problem() == self.finding.problem()
            || (is_about_bucket(finding) && is_about_bucket(&self.finding));
        if is_among(finding, &self.restated_by) || (is_among(finding, &self.explains) && is_same) {
            return true;
        }
        if !is_among(finding, &self.explains) {
            return false;
        }
        // A gateway could put any words here.
        let mut trusted = observation.trusted();
        if let Some(node) = trusted.find(|node| finding.nodes.contains(&node.name))
            && let Some(problem) = finding.problem().cloned()
        {
            let place = if is_about_own_member(node, finding) {
                Some(node.name.clone())
            } else if problem.origin() == Some(Origin::Site(node.region.clone())) {
                Some(node.region.clone())
            } else {
                None
            };
            self.add_consequence(Consequence::Problem { place, problem });
        }
        true
    }

    fn add_consequence(&mut self, consequence: Consequence) {
        self.finding.consequences.push(consequence);
    }
}

/// Whether `finding` comes from the part of `node` that runs its etcd members and repairs its site.
fn is_about_own_member(node: &ObservedNode, finding: &Finding) -> bool {
    let own = &node.status.repairs;
    finding
        .problem()
        .is_some_and(|problem| own.contains(problem))
}

fn is_about_bucket(finding: &Finding) -> bool {
    matches!(
        finding.problem(),
        Some(Problem::ArbiterBucketUnavailable { .. })
    )
}

/// Whether the home is moving, or has just moved.
fn is_moving(installation: &Installation<'_>) -> bool {
    let is_new = installation.home_hubs().any(|(hub, site)| {
        hub.missing.is_none() && site.stage == Stage::Leading && site.stage_seconds < SETTLE_SECONDS
    });
    is_new
        || matches!(
            installation.state,
            HomeState::TakingOver(..) | HomeState::Unconfirmed
        )
}

fn explains_arbiter(installation: &Installation<'_>, lost: &[ListedMachine]) -> bool {
    // A bucket depends on no machine.
    if installation.failover.arbiter_bucket.is_some() {
        return false;
    }
    let seats =
        |machines: &[ListedMachine]| machines.iter().filter(|machine| machine.in_arbiter).count();
    // A lost hub may have given up its seat already, while the next one is still joining.
    let mut hubs = installation.observation.trusted();
    let is_unexplained = hubs.all(|hub| hub.status.unready_witnesses.is_empty());
    let may_have_seat = lost
        .iter()
        .any(|machine| machine.in_arbiter || (machine.role == MachineRole::Site && is_unexplained));
    may_have_seat
        && (!is_arbiter_lost(installation)
            || seats(lost) * 2 >= seats(&installation.observation.machines))
}

fn is_among(finding: &Finding, origins: &BTreeSet<Origin>) -> bool {
    finding
        .origin()
        .is_some_and(|origin| origins.contains(&origin))
}

fn has_working_hub(observation: &Observation, region: &str) -> bool {
    let nodes = observation
        .responding()
        .filter(|node| node.region == region);
    let mut sites = nodes.filter_map(|node| node.site());
    sites.any(|site| site.election.is_exclusive && has_quorum(site))
}

/// The members of a site, as far as its hubs have ever reported them. URLs repeat.
fn member_urls<'a>(observation: &'a Observation, region: &'a str) -> impl Iterator<Item = &'a str> {
    let hubs = observation
        .nodes
        .iter()
        .filter(move |node| node.region == region);
    hubs.filter_map(|hub| Some((hub, hub.site()?)))
        .flat_map(|(hub, site)| {
            let own = hub
                .status
                .repairs
                .iter()
                .filter_map(|problem| match problem {
                    Problem::MemberFailed {
                        origin: Some(Origin::Member(url)),
                        ..
                    } => Some(url.as_str()),
                    _ => None,
                });
            let connected = site.etcd.endpoints.iter().map(|member| &*member.url);
            connected
                .chain(site.health.members().map(|(url, _)| url))
                .chain(own)
        })
}

fn describe_loss(installation: &Installation<'_>, lost: &[ListedMachine]) -> Option<Finding> {
    let observation = installation.observation;
    let first = lost.iter().min_by_key(|machine| machine.is_transient)?;
    let nodes: Vec<_> = lost.iter().map(|machine| machine.name.clone()).collect();
    // Only a machine that still has a link has a reason.
    let reason_of = |name: &str| match &observation.node(name)?.missing {
        Some(Absence::NoStatus(reason)) => Some(reason.clone()),
        Some(Absence::NotConnected) | None => None,
    };
    let problem = Problem::MachinesDown {
        machines: nodes.clone(),
        reason: match &nodes[..] {
            [name] => reason_of(name),
            _ => None,
        },
    };
    let severity = if first.role == MachineRole::Gateway {
        Level::Warning
    } else {
        Level::Critical
    };
    let is_restart = rollout(observation)
        .is_some_and(|rollout| nodes.iter().all(|name| rollout.restarting.contains(name)));
    let mut finding = if is_restart {
        Check::Health
            .warning(problem)
            .advise(Remedy::AwaitRestart, None)
    } else if first.is_transient {
        Check::Health
            .found(Level::Notice, problem)
            .advise(Remedy::AwaitRemoval, None)
    } else if reason_of(&first.name).is_some() {
        Check::Health
            .found(severity, problem)
            .advise(Remedy::CheckLoad, None)
    } else if let Some(hub) = installation.home_hub
        && installation.is_up()
        && first.has_started
    {
        let remedy = Remedy::StartOrRemove {
            start: commands::start(observation, &first.name),
            removal: format!(
                "{}{}",
                Advice::RemoveMachine(&first.name),
                commands::dir_option(observation, &hub.name)
            ),
            hub: hub.name.clone(),
        };
        Check::Health
            .found(severity, problem)
            .advise(remedy, Some(&first.name))
    } else {
        Check::Health.found(severity, problem)
    };
    finding.nodes = nodes;
    finding.names_nodes = true;
    Some(finding)
}

/// Prefers a hub that knows of a restart. One that has just started does not.
fn rollout(observation: &Observation) -> Option<&Rollout> {
    let all = observation
        .trusted()
        .filter_map(|hub| hub.status.rollout.as_ref());
    all.max_by_key(|rollout| (!rollout.restarting.is_empty(), rollout.applied))
}

fn describe_rollout(rollout: &Rollout) -> Finding {
    let problem = Problem::Rollout {
        applied: rollout.applied,
        machines: rollout.machines,
        restarting: rollout.restarting.clone(),
    };
    Check::Health
        .found(Level::Notice, problem)
        .advise(Remedy::WatchRollout, None)
}

//! Decides when `meridian recover` would help, and on which machine.
//!
//! Only an operator knows whether a silent machine will return, so the advice states that condition.

use meridian_problems::{Problem, Remedy};
use meridian_site::SiteStatus;
use meridian_standby::status::State;

use super::installation::Installation;
use crate::{Check, Finding, ObservedNode};

type Machine<'a> = (&'a ObservedNode, &'a SiteStatus);

/// Advises to make the best copy the home. `None` if no machine of a site responds.
pub(super) fn of_home(installation: &Installation<'_>, remedy: Remedy) -> Option<Finding> {
    let (node, _) = machines(installation).max_by_key(|(node, site)| {
        let revisions = site.etcd.endpoints.iter().map(|member| member.revision);
        let is_at_home = Some(&*node.region) == installation.home;
        (
            !has_diverged(site),
            revisions.max(),
            has_quorum(site),
            is_at_home,
        )
    })?;
    Some(advise(Problem::HomeDown, remedy, node))
}

/// Advises to replace the arbiter and to rebuild the standbys that a working home cannot bring back.
pub(super) fn of_protection(installation: &Installation<'_>) -> Vec<Finding> {
    let mut all = Vec::new();
    if !installation.is_up() {
        return all;
    }
    let Some(home_hub) = installation.home_hub else {
        return all;
    };
    if is_arbiter_lost(installation) && all_seats_respond(installation) {
        let found = Check::Arbiter.error(Problem::ArbiterLost);
        all.push(found.advise(Remedy::CheckArbiterMembers, None));
    } else if is_arbiter_lost(installation) {
        let remedy = match installation.failover.arbiter_bucket {
            Some(_) => Remedy::ReplaceBucket,
            None => Remedy::ReplaceArbiter,
        };
        all.push(advise(Problem::ArbiterLost, remedy, home_hub));
    }
    for region in &installation.sites {
        let own: Vec<_> = machines(installation)
            .filter(|(node, _)| node.region == *region)
            .collect();
        let is_minority = |(_, site): &Machine<'_>| !has_majority(site) && !has_quorum(site);
        // A site that knows where a failover has left it behind repairs itself.
        let differs = |(_, site): &Machine<'_>| has_diverged(site) && site.divergence.is_none();
        let Some((first, _)) = own.first() else {
            continue;
        };
        let standby = (*region).to_owned();
        // `recover` cannot replace an operator's own etcd. The site's finding has the command for that.
        let is_managed = own.iter().any(|(node, _)| node.status.host.manages_etcd());
        if own.iter().all(is_minority) {
            let remedy = Remedy::StartOrRebuild(standby.clone());
            all.push(advise(
                Problem::StandbyWithoutMajority { standby },
                remedy,
                first,
            ));
        } else if own.iter().all(differs) && is_managed {
            let remedy = Remedy::Rebuild(standby.clone());
            all.push(advise(Problem::StandbyDiffers { standby }, remedy, first));
        }
    }
    all
}

/// Whether the installation uses an arbiter, and no machine that responds reaches a quorum of it.
pub(super) fn is_arbiter_lost(installation: &Installation<'_>) -> bool {
    // The hub of a site without a quorum no longer asks the arbiter.
    let asking = || machines(installation).filter(|(_, site)| site.election.is_exclusive);
    asking().any(|(_, site)| site.failover.automatic)
        && !asking().any(|(_, site)| site.failover.arbiter_reachable)
}

/// Whether all machines of an installation's arbiter respond. They are then slow or cut off from each other, and not lost.
pub(super) fn all_seats_respond(installation: &Installation<'_>) -> bool {
    let (responding, all) = count_seats(installation);
    all > 0 && responding == all
}

/// Whether enough machines of an installation's arbiter respond to elect a leader.
pub(super) fn most_seats_respond(installation: &Installation<'_>) -> bool {
    let (responding, all) = count_seats(installation);
    responding > all / 2
}

/// Returns how many machines of the arbiter respond, and how many it has.
fn count_seats(installation: &Installation<'_>) -> (usize, usize) {
    let observation = installation.observation;
    let seats = || {
        observation
            .machines
            .iter()
            .filter(|machine| machine.in_arbiter)
    };
    let responding = seats().filter(|machine| match observation.node(&machine.name) {
        Some(node) => node.missing.is_none(),
        None => machine.is_reachable == Some(true),
    });
    (responding.count(), seats().count())
}

/// Whether this machine of an installation reaches a majority of its site's machines.
pub(super) fn has_majority(site: &SiteStatus) -> bool {
    site.machines
        .is_some_and(|all| site.election.hubs.len() > all / 2)
}

/// Whether this hub has a working etcd. After a recovery, that needs no majority of the machines.
pub(super) fn has_quorum(site: &SiteStatus) -> bool {
    site.etcd.endpoints.iter().any(|member| member.healthy)
}

fn has_diverged(site: &SiteStatus) -> bool {
    site.mirror.as_ref().is_some_and(|mirror| {
        let verified = mirror.last_verify.as_ref();
        mirror.state == State::Diverged || verified.is_some_and(|last| last.is_different())
    })
}

/// The responding hubs that `init` or `join` has set up. Others have no `recover`.
fn machines<'a>(installation: &Installation<'a>) -> impl Iterator<Item = Machine<'a>> {
    let all = installation.observation.responding();
    all.filter_map(|node| Some((node, node.site().filter(|site| site.machines.is_some())?)))
}

fn advise(problem: Problem, remedy: Remedy, node: &ObservedNode) -> Finding {
    Check::Health
        .error(problem)
        .advise(remedy, Some(&node.name))
}

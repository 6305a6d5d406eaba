//! Determines what kind of outage a home has, which decides whether an operator should wait, repair, fail over or recover.
//!
//! The order of the questions is a matter of safety. A failover is only ever the answer after every sign that the home may
//! still run has been ruled out, because a second home would lose writes.

use meridian_site::{SiteStatus, Stage, TAKEOVER_TIMEOUT};

use super::{
    installation::{Installation, Standby},
    recovery,
};
use crate::ObservedNode;

/// The time for an election in etcd or among hubs. An automatic failover may take this long beyond a lease and the
/// standby's wait.
const ELECTION_SECONDS: f64 = 5.0;

/// The loss of one machine can cause three elections in a row (decision 0034).
const MAJORITY_SECONDS: f64 = 3.0 * ELECTION_SECONDS;

/// The state of a home that does not serve. A [`Standby`] in it is the one that would take over.
pub(super) enum Outage<'a> {
    /// The home's hub works, but its writes wait for a standby.
    NeedsStandby,
    /// The outage is so recent that it may end without an operator.
    MayEnd(Wait<'a>),
    /// The standby does not reach the arbiter, which must confirm any failover.
    WithoutArbiter(Standby<'a>),
    /// The home runs, but gets its lease neither from the arbiter nor from all other sites.
    WithoutLease,
    /// The home runs, and the observer cannot use it. `hub` is one of the home's hubs that responds.
    OutOfReach {
        renews_lease: bool,
        hub: Option<&'a str>,
    },
    /// No standby can take over.
    WithoutSuccessor,
    /// The standby has not taken over by itself after this many seconds.
    FailoverOverdue { next: Standby<'a>, seconds: f64 },
    /// Some of the home's machines run, and may have writes that the standby lacks.
    MinoritySurvives(Standby<'a>),
    /// The standby can take over on an operator's command.
    NeedsOperator(Standby<'a>),
}

/// What may end a recent outage.
pub(super) enum Wait<'a> {
    /// This standby takes over when the home's lease has expired.
    Failover(Standby<'a>),
    /// A hub of the home responds, and so does its etcd.
    RunningHome,
    /// Most machines of the home respond.
    HomeElection,
    /// Most machines of the arbiter respond.
    ArbiterElection,
    /// The standby in this region is in sync, but sends no status.
    SilentStandby(&'a str),
}

type Hub<'a> = (&'a ObservedNode, &'a SiteStatus);

pub(super) fn classify<'a>(installation: &'a Installation<'_>) -> Outage<'a> {
    let next = installation.successor();
    if next.is_none() && installation.needs_standby() && installation.home_hub.is_some() {
        return Outage::NeedsStandby;
    }
    if let Some(wait) = reason_to_wait(installation) {
        return Outage::MayEnd(wait);
    }
    let running = running_hub(installation);
    if let Some(next) = next
        && installation.lacks_arbiter(next)
        && running.is_none()
    {
        return Outage::WithoutArbiter(next);
    }
    let has_no_lease = running.is_some_and(|(_, site)| site.failover.lease_seconds == Some(0.0));
    if has_no_lease
        && recovery::is_arbiter_lost(installation)
        && !recovery::all_seats_respond(installation)
    {
        return Outage::WithoutLease;
    }
    let renews_lease = installation.home_renews_lease();
    if renews_lease || running.is_some() {
        let hub = running.map(|(hub, _)| hub.name.as_str());
        return Outage::OutOfReach { renews_lease, hub };
    }
    let Some(next) = next else {
        return Outage::WithoutSuccessor;
    };
    if installation.is_automatic(next) {
        let seconds = outage_seconds(installation);
        return Outage::FailoverOverdue { next, seconds };
    }
    // A failover does not read the home's remaining machines. A recovery compares all copies.
    let has_survivor = responding_hubs(installation)
        .any(|(_, site)| site.machines.is_some() && !recovery::has_majority(site));
    if has_survivor && standby_ahead(installation).is_none() && !installation.is_synchronous(next) {
        Outage::MinoritySurvives(next)
    } else {
        Outage::NeedsOperator(next)
    }
}

/// Returns the standby that has revisions which the home has lost. Such a home does not serve, however healthy it looks.
pub(super) fn standby_ahead<'a>(installation: &Installation<'a>) -> Option<&'a str> {
    responding_hubs(installation).find_map(|(_, site)| site.behind_standby.as_deref())
}

/// Each reason holds only up to a limit of the outage's duration, so that no verdict asks an operator to wait for ever.
fn reason_to_wait<'a>(installation: &'a Installation<'_>) -> Option<Wait<'a>> {
    let failover = &installation.failover;
    let next = installation.successor();
    let outage = outage_seconds(installation);
    let limit = failover.takeover_seconds + failover.home_lease_seconds + ELECTION_SECONDS;
    if let Some(next) = next
        && installation.is_automatic(next)
        && outage < limit
    {
        return Some(Wait::Failover(next));
    }
    if let Some((_, site)) = running_hub(installation) {
        let has_just_moved = site.stage == Stage::Leading
            && (site.stage_seconds as f64) < ELECTION_SECONDS
            && outage < TAKEOVER_TIMEOUT.as_secs_f64();
        if outage < limit || has_just_moved {
            return Some(Wait::RunningHome);
        }
    }
    let lacks_arbiter = next.is_some_and(|next| installation.lacks_arbiter(next));
    if outage < limit.max(MAJORITY_SECONDS) {
        let has_majority =
            responding_hubs(installation).any(|(_, site)| recovery::has_majority(site));
        if has_majority && standby_ahead(installation).is_none() {
            return Some(Wait::HomeElection);
        }
        if lacks_arbiter && recovery::most_seats_respond(installation) {
            return Some(Wait::ArbiterElection);
        }
    }
    let in_sync = failover.in_sync.as_deref()?;
    let is_silent = installation
        .standbys
        .iter()
        .all(|standby| standby.region() != in_sync);
    if is_silent && outage < limit && !lacks_arbiter {
        Some(Wait::SilentStandby(in_sync))
    } else {
        None
    }
}

/// For how long the home has been silent, as measured by the nodes that the verdict depends on.
fn outage_seconds(installation: &Installation<'_>) -> f64 {
    let observation = installation.observation;
    let observer = observation
        .responding()
        .find(|node| node.name == observation.observer);
    let successor = installation.successor().map(|next| next.node);
    let nodes = [successor.or(observer), installation.home_hub];
    let silences = nodes
        .into_iter()
        .flatten()
        .map(|node| node.status.engine.home_silent_ms);
    silences.max().map_or(f64::MAX, |ms| ms as f64 / 1e3)
}

/// Returns a hub of the home whose etcd responds, if only to reject its login.
fn running_hub<'a>(installation: &Installation<'a>) -> Option<Hub<'a>> {
    if standby_ahead(installation).is_some() {
        return None;
    }
    responding_hubs(installation)
        .find(|(hub, site)| recovery::has_quorum(site) || !hub.status.rejected_logins.is_empty())
}

fn responding_hubs<'a>(installation: &Installation<'a>) -> impl Iterator<Item = Hub<'a>> {
    installation
        .home_hubs()
        .filter(|(hub, _)| hub.missing.is_none())
}

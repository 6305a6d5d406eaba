//! Determines what the loss of one region would do to the writes of the others, while the home is up.
//!
//! The verdict and the line on each region's card both come from here, so they cannot contradict each other.

use meridian_problems::Problem;

use super::installation::{Installation, Standby};

/// What would follow the loss of the home.
#[derive(Clone, Copy)]
pub(super) enum HomeLoss<'a> {
    NoSuccessor,
    /// This standby does not reach the arbiter.
    NeedsArbiter(Standby<'a>),
    /// The arbiter could fail together with the home.
    RisksArbiter(Standby<'a>),
    Automatic(Standby<'a>),
    Manual(Standby<'a>),
}

/// What would follow the loss of another region.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OtherLoss {
    Continues,
    /// It depends on a member of the arbiter that is slow, or whose failure no report locates.
    MayStop,
    /// It depends on where the arbiter's bucket is, which no node can see.
    StopsWithBucket,
    /// Writes stop for this reason.
    Stops(&'static str),
}

pub(super) fn of_home<'a>(installation: &Installation<'a>) -> HomeLoss<'a> {
    match installation.successor() {
        None => HomeLoss::NoSuccessor,
        Some(next) if installation.lacks_arbiter(next) => HomeLoss::NeedsArbiter(next),
        Some(next) if installation.arbiter_lacks_member() => HomeLoss::RisksArbiter(next),
        Some(next) if installation.is_automatic(next) => HomeLoss::Automatic(next),
        Some(next) => HomeLoss::Manual(next),
    }
}

pub(super) fn of_other(installation: &Installation<'_>, region: &str) -> OtherLoss {
    let is_site = installation.sites.contains(&region);
    let responds = |site: &&str| {
        installation
            .standbys
            .iter()
            .any(|other| other.region() == *site)
    };
    // The home gets its lease from the arbiter, or else from all other sites together.
    let keeps_all_sites = !is_site && installation.sites.iter().all(responds);
    let of_lease = if installation.failover.automatic && !keeps_all_sites {
        of_arbiter(installation, region)
    } else {
        OtherLoss::Continues
    };
    let is_last = installation
        .candidates()
        .all(|other| other.region() == region);
    match of_lease {
        OtherLoss::Stops(_) => of_lease,
        _ if is_site && is_last && installation.needs_standby() => {
            OtherLoss::Stops("no other standby can store them")
        }
        OtherLoss::Continues | OtherLoss::MayStop | OtherLoss::StopsWithBucket => of_lease,
    }
}

/// Returns what the loss of `region` would do to a home that needs the arbiter.
fn of_arbiter(installation: &Installation<'_>, region: &str) -> OtherLoss {
    let observation = installation.observation;
    let is_site = installation.sites.contains(&region);
    if !installation.failover.arbiter_reachable {
        return OtherLoss::Stops("the arbiter is unavailable");
    } else if installation.failover.arbiter_bucket.is_some() {
        // The bucket must not be in the region of a site.
        return if is_site {
            OtherLoss::Continues
        } else {
            OtherLoss::StopsWithBucket
        };
    }
    let silent = observation.silent_machines();
    let has_failed = |name: &str| {
        let mut repairs = observation
            .node(name)
            .into_iter()
            .flat_map(|node| &node.status.repairs);
        silent.iter().any(|machine| machine.name == name)
            || observation.is_unready_witness(name)
            || repairs.any(|problem| {
                matches!(
                    problem,
                    Problem::MemberFailed {
                        is_of_arbiter: true,
                        ..
                    }
                )
            })
    };
    let seats: Vec<_> = observation
        .machines
        .iter()
        .filter(|machine| machine.in_arbiter)
        .collect();
    let working: Vec<_> = seats
        .iter()
        .filter(|seat| !has_failed(&seat.name))
        .collect();
    let left = working.iter().filter(|seat| seat.region != region).count();
    if left == working.len() && !seats.is_empty() {
        OtherLoss::Continues
    } else if left * 2 <= seats.len() && !seats.is_empty() {
        OtherLoss::Stops("the arbiter would lose its quorum")
    } else if installation.arbiter_lacks_member() {
        OtherLoss::MayStop
    } else {
        OtherLoss::Continues
    }
}

/// Returns a region other than the home without which writes would stop, and the reason.
pub(super) fn dependence<'a>(installation: &Installation<'a>) -> Option<(&'a str, &'static str)> {
    let machines = installation.observation.machines.iter();
    let regions = machines.map(|machine| &*machine.region);
    let mut others = (installation.sites.iter().copied().chain(regions))
        .filter(|region| Some(*region) != installation.home);
    others.find_map(|region| match of_other(installation, region) {
        OtherLoss::Stops(reason) => Some((region, reason)),
        OtherLoss::Continues | OtherLoss::MayStop | OtherLoss::StopsWithBucket => None,
    })
}

/// Says in a few words what the loss of `region` would do.
pub(super) fn describe(installation: &Installation<'_>, region: &str) -> String {
    let text = if installation.home == Some(region) {
        // The new home would wait for a standby of its own.
        let lacks_standby = installation.needs_standby() && installation.candidates().count() < 2;
        match of_home(installation) {
            HomeLoss::NoSuccessor | HomeLoss::NeedsArbiter(_) => "writes stop",
            _ if lacks_standby => "writes stop",
            HomeLoss::RisksArbiter(_) => "writes may stop",
            HomeLoss::Automatic(next) => &format!("{} takes over", next.region()),
            HomeLoss::Manual(_) => "manual failover",
        }
    } else {
        match of_other(installation, region) {
            OtherLoss::Continues => "writes continue",
            OtherLoss::MayStop => "writes may stop",
            OtherLoss::StopsWithBucket => "writes stop if the arbiter's bucket is there",
            OtherLoss::Stops(_) => "writes stop",
        }
    };
    text.to_owned()
}

//! Computes the headline: whether the service would survive the loss of a region, and what would be lost.
//!
//! A verdict that asks the reader to wait is *transient*. Each one depends on a duration that a node has measured,
//! and gives way to another verdict when that duration exceeds its limit.

use meridian_home::Durability;
use meridian_problems::{Problem, Remedy, duration, revisions};
use meridian_site::TAKEOVER_TIMEOUT;

use super::{
    installation::{HomeState, Installation, Standby},
    loss::{self, HomeLoss},
    model::{KeyFigure, Survivability, Verdict},
    outage::{self, Outage, Wait},
    recovery,
};
use crate::{Check, Finding, Level, Role};

/// A verdict, and what an operator should do about it.
type Decision = (Verdict, Option<Finding>);

pub(super) fn decide(installation: &Installation<'_>) -> Decision {
    let unknown =
        |level, title: &str, detail: &str| verdict(Survivability::Unknown, level, title, detail);
    match installation.state {
        HomeState::Up => while_up(installation),
        HomeState::Unconfirmed
            if installation.home.is_none() && installation.successor().is_some() =>
        {
            while_up(installation)
        }
        HomeState::Unconfirmed => {
            let detail = "The home responded to the last reads. A node that connects directly to etcd or has a restricted \
                certificate never gets this status: query a hub or mirror.";
            (
                unknown(Level::Unknown, "Unknown: no status from the home", detail),
                None,
            )
        }
        HomeState::Unreachable
            if installation
                .observation
                .trusted()
                .any(|node| node.status.role == Role::Witness) =>
        {
            let detail = "It has no links to the other machines. Ask one of them for the verdict.";
            (
                unknown(Level::Unknown, "Unknown: this machine is a witness", detail),
                None,
            )
        }
        HomeState::Unreachable => {
            let detail = "It reaches no standby either, so it may be cut off. Compare with a node in another region.";
            (
                unknown(Level::Critical, "This node cannot reach the home", detail),
                check_home(),
            )
        }
        HomeState::Moving(to) => transient(unknown(
            Level::Notice,
            &format!("A switchover to {to} is in progress"),
            "Writes wait until it ends.",
        )),
        HomeState::Stuck(to) => {
            let detail =
                format!("Writes are paused for a switchover to {to}, which has not finished.");
            (
                down(&detail),
                advice(Remedy::CheckTarget(to.to_owned()), None),
            )
        }
        HomeState::TakingOver(hub, site) => {
            let region = &hub.region;
            let spent = duration(site.stage_seconds as f64);
            if site.problem.is_none() && site.stage_seconds < TAKEOVER_TIMEOUT.as_secs() {
                let mut verdict = unknown(
                    Level::Warning,
                    &format!("{region} is taking over"),
                    "Writes resume when it has finished.",
                );
                verdict.successor = Some(region.clone());
                return transient(verdict);
            }
            let cause = site.problem.as_deref().unwrap_or("it is slow");
            let detail = format!("{region} has not finished its takeover after {spent}: {cause}");
            (
                down(&detail),
                advice(Remedy::CheckTakeover, Some(&hub.name)),
            )
        }
        HomeState::Down => while_down(installation),
    }
}

fn while_up(installation: &Installation<'_>) -> Decision {
    let home = installation.home_name();
    let no = |title: &str, detail: &str| {
        verdict(
            Survivability::No,
            Level::Critical,
            &format!("No: {title}"),
            detail,
        )
    };
    let loss = loss::of_home(installation);
    let (HomeLoss::NeedsArbiter(next)
    | HomeLoss::RisksArbiter(next)
    | HomeLoss::Automatic(next)
    | HomeLoss::Manual(next)) = loss
    else {
        if installation.needs_standby() {
            return (
                no(
                    "writes wait for a standby",
                    "No standby is ready to store them, or to take over.",
                ),
                continue_without_standby(),
            );
        }
        let detail = format!(
            "If region {home} is lost, writes stop in all regions until it is restored. Gateways continue to serve stale reads."
        );
        let notice = Check::Health.found(Level::Notice, Problem::NoStandby);
        return (
            no("no standby can take over", &detail),
            installation.has_no_standby().then_some(notice),
        );
    };
    let region = next.region();
    if let HomeLoss::NeedsArbiter(_) = loss {
        let detail =
            format!("If region {home} is lost, writes stop until {region} reaches the arbiter.");
        return (
            with_loss(
                no("a failover needs the arbiter", &detail),
                installation,
                next,
            ),
            restore_arbiter(installation, next),
        );
    }
    if let HomeLoss::RisksArbiter(_) = loss {
        let (reason, effect) = match installation.too_slow_seat() {
            Some(seat) => (
                "a member of the arbiter is too slow",
                format!("has to wait for the disk of {}", seat.name),
            ),
            None => (
                "the arbiter lacks a member",
                "may lose its quorum".to_owned(),
            ),
        };
        let detail = format!(
            "If region {home} is lost, the arbiter {effect}, and {region} cannot take over without it."
        );
        return (
            with_loss(no(reason, &detail), installation, next),
            restore_arbiter(installation, next),
        );
    }
    if let Some((site, reason)) = loss::dependence(installation) {
        let detail = format!(
            "If region {site} is lost, writes stop because {reason}. If {home} is lost, {region} can take over."
        );
        let verdict = Verdict {
            level: Level::Warning,
            ..no(&format!("writes depend on {site}"), &detail)
        };
        return (with_loss(verdict, installation, next), None);
    }
    let (answer, how, action) = if let HomeLoss::Automatic(_) = loss {
        (
            Survivability::Automatic,
            "automatically",
            format!("{region} takes over by itself"),
        )
    } else if next.site.is_some() {
        let has_choice = installation.candidates().count() > 1 && !next.in_sync;
        let target = if has_choice {
            "the standby with the highest revision"
        } else {
            region
        };
        (
            Survivability::Manual,
            "after a manual failover",
            format!("writes stop until an operator fails over to {target}"),
        )
    } else {
        let action = format!(
            "writes stop until an operator promotes the standby in {region} and points the nodes at it"
        );
        (Survivability::Manual, "after a manual promotion", action)
    };
    let loss = match (
        installation.has_direct_writers(),
        installation.is_synchronous(next),
    ) {
        (true, _) => ", but direct writes to etcd could be lost",
        (false, true) => " and without losing a write",
        (false, false) => ", but recent writes could be lost",
    };
    let level = loss_level(installation, next).max(failover_level(installation, next));
    let verdict = verdict(
        answer,
        level,
        &format!("Yes, {how}{loss}"),
        &format!("If region {home} is lost, {action}."),
    );
    let mut verdict = with_loss(verdict, installation, next);
    let home = installation.home_hub.and_then(|hub| hub.site());
    if home.is_some_and(|home| home.health.move_ends_signed_tokens(region)) {
        verdict.detail += &format!(
            " JWTs that are signed outside etcd must then be signed again, because {region} has a higher auth revision."
        );
    }
    if let Some(home) = home
        && let Some(standby) = next.site
        && let Some(warning) = home.health.settings_warning(region, &standby.health)
    {
        verdict.level = verdict.level.max(Level::Warning);
        verdict.title += &format!("; some clients may fail at {region}");
        verdict.detail += &format!(" {warning}");
    }
    (verdict, None)
}

fn while_down(installation: &Installation<'_>) -> Decision {
    let home = installation.home_name();
    let cause = outage::standby_ahead(installation).map_or(String::new(), |region| {
        format!("{home} has lost revisions that {region} has stored. ")
    });
    let down = |detail: &str| down(&(cause.clone() + detail));
    let with_next = |next, detail: &str| with_loss(down(detail), installation, next);
    let recover = |remedy| recovery::of_home(installation, remedy);
    match outage::classify(installation) {
        Outage::NeedsStandby => (
            down("Writes wait for a standby, and none is available."),
            continue_without_standby(),
        ),
        Outage::MayEnd(wait) => transient(match wait {
            Wait::Failover(next) => with_next(
                next,
                &format!(
                    "Unless {home} recovers, {} takes over by itself when the home's lease has expired.",
                    next.region()
                ),
            ),
            Wait::RunningHome => down(&format!(
                "A machine and the etcd of {home} are running. An election may be in progress there."
            )),
            Wait::HomeElection => down(&format!(
                "Most machines of {home} are running. An election may be in progress there."
            )),
            Wait::ArbiterElection => down(
                "Most machines of the arbiter are running. A failover waits until they have elected a leader.",
            ),
            Wait::SilentStandby(region) => down(&format!(
                "{region} is in sync and may still take over, but sends no status."
            )),
        }),
        Outage::WithoutArbiter(next) => {
            let detail = format!(
                "{} cannot take over until it reaches the arbiter.",
                next.region()
            );
            let recovery = if recovery::all_seats_respond(installation) {
                None
            } else {
                recover(Remedy::RecoverHomeAndArbiter)
            };
            (
                with_next(next, &detail),
                recovery.or_else(|| restore_arbiter(installation, next)),
            )
        }
        Outage::WithoutLease => (
            down(&format!(
                "{home} is running, but needs the arbiter or all other sites. If it is only cut off, another site may have taken over."
            )),
            recover(Remedy::RecoverIsolatedHome),
        ),
        Outage::OutOfReach { renews_lease, hub } => {
            let sign = if renews_lease {
                "renews its lease at the arbiter"
            } else {
                "has a running machine and etcd"
            };
            let detail = format!(
                "{home} {sign}, but this node cannot use it. It may still accept writes from others, so repair it and do not fail over."
            );
            (down(&detail), advice(Remedy::CheckPathToHome, hub))
        }
        Outage::WithoutSuccessor => (
            down("No standby is ready to take over."),
            recover(Remedy::RecoverHome).or_else(check_home),
        ),
        Outage::FailoverOverdue { next, seconds } => {
            let detail = format!(
                "{} should have taken over, but has not after {}.",
                next.region(),
                duration(seconds)
            );
            (
                with_next(next, &detail),
                advice(Remedy::CheckStandby, Some(&next.node.name)),
            )
        }
        Outage::MinoritySurvives(next) => (
            down(&format!(
                "{home} has lost its majority. Its remaining machines may have writes that {} lacks, so do not fail over.",
                next.region()
            )),
            recover(Remedy::RecoverFromMinority),
        ),
        Outage::NeedsOperator(next) => {
            let detail = format!(
                "An operator must restore {home} or fail over to {}.",
                next.region()
            );
            (with_next(next, &detail), fail_over_by_hand(next))
        }
    }
}

fn transient(mut verdict: Verdict) -> Decision {
    verdict.is_transient = true;
    (verdict, None)
}

fn verdict(answer: Survivability, level: Level, title: &str, detail: &str) -> Verdict {
    Verdict {
        answer,
        successor: None,
        lossless: false,
        is_transient: false,
        level,
        title: title.to_owned(),
        detail: detail.to_owned(),
    }
}

fn down(detail: &str) -> Verdict {
    verdict(
        Survivability::HomeDown,
        Level::Critical,
        "The home is unavailable",
        detail,
    )
}

/// Names `next` as the successor, and adds what a failover to it would lose.
fn with_loss(mut verdict: Verdict, installation: &Installation<'_>, next: Standby<'_>) -> Verdict {
    let is_synchronous = installation.is_synchronous(next);
    let is_bypassed = installation.has_direct_writers();
    verdict.detail += &match next.takeover.loss_seconds {
        _ if is_synchronous && is_bypassed => String::new(),
        _ if is_synchronous => " No acknowledged write would be lost.".to_owned(),
        Some(seconds) => format!(" Writes from the last {} could be lost.", duration(seconds)),
        None => format!(
            " Writes after revision {} could be lost.",
            next.takeover.revision
        ),
    };
    if is_bypassed {
        verdict.detail += " Clients write directly to the home's etcd. They would continue there, and lose those writes.";
    }
    (verdict.successor, verdict.lossless) = (
        Some(next.region().to_owned()),
        is_synchronous && !is_bypassed,
    );
    verdict
}

/// Returns the finding for a home that does not serve.
fn advice(remedy: Remedy, run_on: Option<&str>) -> Option<Finding> {
    Some(
        Check::Health
            .error(Problem::HomeDown)
            .advise(remedy, run_on),
    )
}

fn check_home() -> Option<Finding> {
    advice(Remedy::CheckHome, None)
}

fn fail_over_by_hand(next: Standby<'_>) -> Option<Finding> {
    if next.site.is_none() {
        return advice(Remedy::Promote, None);
    }
    let region = next.region();
    let to = meridian_conf::check_name(region).map_or("REGION", |()| region);
    advice(Remedy::FailOver(to.to_owned()), Some(&next.node.name))
}

fn continue_without_standby() -> Option<Finding> {
    let found = Check::Health.error(Problem::WritesNeedStandby);
    Some(found.advise(Remedy::ContinueWithoutStandby, None))
}

fn restore_arbiter(installation: &Installation<'_>, next: Standby<'_>) -> Option<Finding> {
    let machines = installation.observation.machines.iter();
    let seats = machines.filter(|machine| machine.in_arbiter).count();
    let remedy = if (1..3).contains(&seats) && !installation.lacks_arbiter(next) {
        Remedy::AddWitness
    } else {
        Remedy::CheckArbiter
    };
    let found = Check::Health.error(Problem::ArbiterAtRisk);
    Some(found.advise(remedy, Some(&next.node.name)))
}

/// Warns if a failover could lose more than the configuration leads an operator to expect.
fn loss_level(installation: &Installation<'_>, next: Standby<'_>) -> Level {
    let is_unexpected = installation.failover.durability == Durability::Standby || next.is_behind();
    Level::Warning.when(
        installation.has_direct_writers() || (is_unexpected && !installation.is_synchronous(next)),
    )
}

fn failover_level(installation: &Installation<'_>, next: Standby<'_>) -> Level {
    let is_certain = installation.is_automatic(next) && !installation.arbiter_lacks_member();
    Level::Warning.when(installation.failover.automatic && !is_certain)
}

/// The values below the verdict. There are none while the verdict says nothing about a failover.
pub(super) fn key_figures(installation: &Installation<'_>, verdict: &Verdict) -> Vec<KeyFigure> {
    let revision = installation.revision;
    let is_down = verdict.answer == Survivability::HomeDown;
    let mut all = Vec::new();
    let mut add = |level, label: &str, value: &str, detail: &str| {
        all.push(KeyFigure {
            level,
            label: label.to_owned(),
            value: value.to_owned(),
            detail: detail.to_owned(),
        });
    };
    add(
        Level::Critical.when(is_down || installation.write_problem().is_some()),
        "Home",
        installation.home.unwrap_or("Unknown"),
        &match installation
            .observation
            .newest_record()
            .map_or(0, |record| record.moves)
        {
            0 => format!("revision {revision}"),
            number => format!("since move {number}; revision {revision}"),
        },
    );
    match installation.successor() {
        _ if verdict.answer == Survivability::Unknown => return Vec::new(),
        None => add(
            Level::Critical,
            "Would take over",
            "No region",
            "no standby is ready",
        ),
        Some(_) if verdict.successor.is_none() => {}
        Some(next) => {
            let how = match (
                installation.is_automatic(next),
                installation.lacks_arbiter(next),
            ) {
                (true, _) if installation.arbiter_lacks_member() => {
                    "if the arbiter keeps its quorum"
                }
                (true, _) => "automatically",
                (_, true) => "once it reaches the arbiter",
                _ => "on an operator's command",
            };
            add(
                failover_level(installation, next),
                "Would take over",
                next.region(),
                how,
            );
            let bound = next
                .takeover
                .loss_seconds
                .map_or("Unknown".to_owned(), |time| {
                    format!("Up to {}", duration(time))
                });
            let (value, detail) = match (verdict.lossless, is_down) {
                (true, _) => ("Nothing", "replication is synchronous".to_owned()),
                _ if installation.has_direct_writers() => {
                    ("Direct writes", "clients bypass the gateways".to_owned())
                }
                (_, true) => (
                    &*bound,
                    format!("any write after revision {}", next.takeover.revision),
                ),
                _ => (
                    &*bound,
                    format!(
                        "of writes; {} is {} behind",
                        next.region(),
                        revisions(installation.lag(next))
                    ),
                ),
            };
            add(
                loss_level(installation, next),
                "Would be lost",
                value,
                &detail,
            );
        }
    }
    let (level, value, detail) = describe_arbiter(installation);
    add(level, "Arbiter", value, &detail);
    all
}

fn describe_arbiter(installation: &Installation<'_>) -> (Level, &'static str, String) {
    let failover = &installation.failover;
    let has_seats = installation
        .observation
        .machines
        .iter()
        .any(|machine| machine.in_arbiter);
    let mut sites = installation
        .observation
        .responding()
        .filter_map(|node| node.elected_site());
    let cut_off = sites.find(|site| site.failover.automatic && !site.failover.arbiter_reachable);
    if !failover.automatic && has_seats {
        (
            Level::Unknown,
            "Unknown",
            "no site reports on it".to_owned(),
        )
    } else if !failover.automatic {
        (Level::Ok, "None", "failover is manual".to_owned())
    } else if let Some(site) = cut_off {
        (
            Level::Critical,
            "Unavailable",
            format!("{} does not reach it", site.region),
        )
    } else if installation.arbiter_lacks_member() {
        (
            Level::Critical,
            "Lacks a member",
            "it would fail with a region".to_owned(),
        )
    } else {
        let in_sync = failover.in_sync.as_deref().unwrap_or("no standby");
        let place = match &failover.arbiter_bucket {
            Some(url) => format!("{}; ", url.split('?').next().unwrap_or_default()),
            None => "an etcd cluster; ".to_owned(),
        };
        (
            Level::Ok,
            "Available",
            format!("{place}{in_sync} is in sync"),
        )
    }
}

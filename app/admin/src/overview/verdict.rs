//! Computes the headline: whether the service would survive the loss of a region, and what would be lost.
//!
//! A verdict that asks the reader to wait is *transient*. Each one depends on a duration that a node has measured,
//! and gives way to another verdict when that duration exceeds its limit.

use meridian_home::Durability;
use meridian_site::{Origin, SiteStatus, Stage, TAKEOVER_TIMEOUT};

use super::{
    findings::{ADD_SITE, ARBITER, DOCTOR, LOST, PROMOTE, RESTORE},
    installation::{HomeState, Installation, Standby},
    model::{KeyFigure, Survivability, Verdict, duration, revisions},
    recovery,
};
use crate::{Check, Finding, Level, Role};

/// The time for an election in etcd or among hubs. An automatic failover may take this long beyond a lease and the
/// standby's wait.
const ELECTION_SECONDS: f64 = 5.0;

/// The loss of one machine can cause three elections in a row (decision 0034).
const MAJORITY_SECONDS: f64 = 3.0 * ELECTION_SECONDS;

/// A verdict, and what an operator should do about it.
type Decision = (Verdict, Option<Finding>);

pub(super) fn decide(installation: &Installation<'_>) -> Decision {
    let unknown =
        |level, title: &str, detail: &str| verdict(Survivability::Unknown, level, title, detail);
    let transient = |verdict| {
        (
            Verdict {
                is_transient: true,
                ..verdict
            },
            None,
        )
    };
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
                unknown(
                    Level::Unknown,
                    "Unknown: no status from the home's hub",
                    detail,
                ),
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
                advice(
                    &format!("Check the hubs and the etcd of {to}."),
                    Some(DOCTOR),
                    RESTORE,
                    None,
                ),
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
                advice(
                    "Check the site that is taking over.",
                    Some(DOCTOR),
                    RESTORE,
                    Some(&hub.name),
                ),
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
    let Some(next) = installation.successor() else {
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
        let text = "No standby is connected. Add a site in another region with `meridian token --site REGION`, or with the Helm value `invite`.";
        let notice = Check::Health
            .found(Level::Notice, text)
            .advise(None, ADD_SITE);
        return (
            no("no standby can take over", &detail),
            installation.has_no_standby().then_some(notice),
        );
    };
    let region = next.region();
    if installation.lacks_arbiter(next) {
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
    if installation.arbiter_lacks_member() {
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
    let dependence = installation
        .sites
        .iter()
        .find_map(|site| Some((site, installation.dependence_on(site)?)));
    if let Some((site, reason)) = dependence {
        let detail = format!(
            "If region {site} is lost, writes stop because {reason}. If {home} is lost, {region} can take over."
        );
        let verdict = Verdict {
            level: Level::Warning,
            ..no(&format!("writes depend on {site}"), &detail)
        };
        return (with_loss(verdict, installation, next), None);
    }
    let (answer, how, action) = if installation.is_automatic(next) {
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
        verdict.detail += &format!(" {warning}.");
    }
    (verdict, None)
}

fn while_down(installation: &Installation<'_>) -> Decision {
    let home = installation.home_name();
    let responding = || {
        installation
            .home_hubs()
            .filter(|(hub, _)| hub.missing.is_none())
    };
    let ahead = responding().find_map(|(_, site)| site.behind_standby.as_ref());
    let cause = ahead.map_or(String::new(), |region| {
        format!("{home} has lost revisions that {region} has stored. ")
    });
    let down = |detail: &str| down(&(cause.clone() + detail));
    let next = installation.successor();
    if next.is_none() && installation.needs_standby() && installation.home_hub.is_some() {
        return (
            down("Writes wait for a standby, and none is available."),
            continue_without_standby(),
        );
    }
    let observer = installation
        .observation
        .responding()
        .find(|node| node.name == installation.observation.observer);
    let witnesses = [
        next.map(|next| next.node).or(observer),
        installation.home_hub,
    ]
    .into_iter()
    .flatten();
    let outage = witnesses
        .map(|node| node.status.engine.home_silent_ms)
        .max()
        .map_or(f64::MAX, |ms| ms as f64 / 1e3);
    let limit = installation.failover.takeover_seconds
        + installation.failover.home_lease_seconds
        + ELECTION_SECONDS;
    let running = responding().find(|(hub, site)| {
        let responds = recovery::has_quorum(site) || !hub.status.rejected_logins.is_empty();
        responds && ahead.is_none()
    });
    let has_just_moved = |site: &SiteStatus| {
        site.stage == Stage::Leading
            && (site.stage_seconds as f64) < ELECTION_SECONDS
            && outage < TAKEOVER_TIMEOUT.as_secs_f64()
    };
    let silent = installation.failover.in_sync.as_ref().filter(|region| {
        installation
            .standbys
            .iter()
            .all(|one| one.region() != *region)
    });
    let without_arbiter = next.filter(|next| installation.lacks_arbiter(*next));
    let is_recent = outage < limit.max(MAJORITY_SECONDS);
    let may_elect =
        ahead.is_none() && is_recent && responding().any(|(_, site)| recovery::has_majority(site));
    let arbiter_may_elect =
        is_recent && without_arbiter.is_some() && recovery::most_seats_respond(installation);
    let wait = match (
        next.filter(|next| installation.is_automatic(*next)),
        running,
        silent,
    ) {
        (Some(next), ..) if outage < limit => {
            let detail = format!(
                "Unless {home} recovers, {} takes over by itself when the home's lease has expired.",
                next.region()
            );
            Some(with_loss(down(&detail), installation, next))
        }
        (_, Some((_, site)), _) if outage < limit || has_just_moved(site) => Some(down(&format!(
            "A hub and the etcd of {home} are running. It may be electing a hub or a leader."
        ))),
        _ if may_elect => Some(down(&format!(
            "Most machines of {home} are running. They may be electing a hub or a leader."
        ))),
        _ if arbiter_may_elect => Some(down(
            "Most machines of the arbiter are running. A failover waits until they have elected a leader.",
        )),
        (.., Some(region)) if outage < limit && without_arbiter.is_none() => Some(down(&format!(
            "{region} is in sync and may still take over, but sends no status."
        ))),
        _ => None,
    };
    if let Some(verdict) = wait {
        return (
            Verdict {
                is_transient: true,
                ..verdict
            },
            None,
        );
    }
    if let Some(next) = without_arbiter.filter(|_| running.is_none()) {
        let detail = format!(
            "{} cannot take over until it reaches the arbiter.",
            next.region()
        );
        let text = "Restore the home or the arbiter. If both are lost for good, recover.";
        return (
            with_loss(down(&detail), installation, next),
            recovery::of_home(installation, text)
                .filter(|_| !recovery::all_seats_respond(installation))
                .or_else(|| restore_arbiter(installation, next)),
        );
    }
    let has_no_lease = running.is_some_and(|(_, site)| site.failover.lease_seconds == Some(0.0));
    if has_no_lease
        && recovery::is_arbiter_lost(installation)
        && !recovery::all_seats_respond(installation)
    {
        let detail = format!(
            "{home} is running, but needs the arbiter or all other sites. If it is only cut off, another site may have taken over."
        );
        let text = "Compare with a node in another region, and start the missing machines. If they are lost for good, recover.";
        return (down(&detail), recovery::of_home(installation, text));
    }
    let renews = installation
        .standbys
        .iter()
        .filter_map(|one| one.site)
        .any(|site| site.failover.home_renews);
    if renews || running.is_some() {
        let sign = if renews {
            "renews its lease at the arbiter"
        } else {
            "has a running hub and etcd"
        };
        let detail = format!(
            "{home} {sign}, but this node cannot use it. It may still accept writes from others, so repair it and do not fail over."
        );
        let text = "Check the home's hubs, and the network path to them.";
        return (
            down(&detail),
            advice(
                text,
                Some(DOCTOR),
                RESTORE,
                running.map(|(hub, _)| &*hub.name),
            ),
        );
    }
    let Some(next) = next else {
        let text = "Check the home's hubs, its etcd and the network. If its machines are lost for good, recover.";
        return (
            down("No standby is ready to take over."),
            recovery::of_home(installation, text).or_else(check_home),
        );
    };
    let region = next.region();
    let is_automatic = installation.is_automatic(next);
    let with_next = |detail: &str| with_loss(down(detail), installation, next);
    let on_standby = Some(&*next.node.name);
    if is_automatic {
        let detail = format!(
            "{region} should have taken over, but has not after {}.",
            duration(outage)
        );
        return (
            with_next(&detail),
            advice("Check the standby.", Some(DOCTOR), RESTORE, on_standby),
        );
    }
    // A failover does not read the home's remaining machines. A recovery compares all copies.
    let has_survivor =
        responding().any(|(_, site)| site.machines.is_some() && !recovery::has_majority(site));
    if has_survivor && ahead.is_none() && !installation.is_synchronous(next) {
        let detail = format!(
            "{home} has lost its majority. Its remaining machines may have writes that {region} lacks, so do not fail over."
        );
        let text = "Start the home's machines. If they are lost for good, recover.";
        return (down(&detail), recovery::of_home(installation, text));
    }
    let verdict = with_next(&format!(
        "An operator must restore {home} or fail over to {region}."
    ));
    if next.site.is_none() {
        return (
            verdict,
            advice(
                "Restore the home, or promote the standby.",
                None,
                PROMOTE,
                None,
            ),
        );
    }
    let to = meridian_conf::check_name(region).map_or("REGION", |()| region);
    let text = "Rule out a partition and try to restore the home. Otherwise prepare a failover.";
    let command = format!("meridian move failover --to {to} --accept-loss any --dry-run");
    (verdict, advice(text, Some(&command), RESTORE, on_standby))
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

fn advice(text: &str, command: Option<&str>, help: &str, run_on: Option<&str>) -> Option<Finding> {
    Some(Finding {
        run_on: run_on.map(str::to_owned),
        origin: Some(Origin::Home),
        ..Check::Health
            .found(Level::Critical, text)
            .advise(command, help)
    })
}

fn check_home() -> Option<Finding> {
    advice(
        "Check the home's hubs, its etcd and the network.",
        Some(DOCTOR),
        RESTORE,
        None,
    )
}

fn continue_without_standby() -> Option<Finding> {
    advice(
        "Start a standby. If it is lost for good, let the home continue alone until you have replaced it.",
        Some("meridian config set move.on_standby_loss=continue"),
        LOST, None).map(|found| found.due_to(Origin::Standbys))
}

fn restore_arbiter(installation: &Installation<'_>, next: Standby<'_>) -> Option<Finding> {
    let seats = installation
        .observation
        .machines
        .iter()
        .filter(|one| one.in_arbiter);
    if (1..3).contains(&seats.count()) && !installation.lacks_arbiter(next) {
        let text = "The arbiter needs a machine in a third region.";
        let command = Some("meridian token --witness REGION");
        return advice(text, command, ARBITER, Some(&next.node.name))
            .map(|found| found.due_to(Origin::Arbiter));
    }
    advice(
        "Restore the arbiter, or the connection to it.",
        Some(DOCTOR),
        ARBITER,
        Some(&next.node.name),
    )
    .map(|found| found.due_to(Origin::Arbiter))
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
        .any(|one| one.in_arbiter);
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
        (Level::Ok, "Available", format!("{in_sync} is in sync"))
    }
}

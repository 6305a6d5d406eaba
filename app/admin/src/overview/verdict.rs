//! Computes the headline: whether the service would survive the loss of a region, and what would be lost.

use meridian_home::Durability;

use super::{
    installation::{HomeState, InstallationState, Takeover, is_behind},
    model::{KeyFigure, Level, Survivability, Verdict, duration, revisions},
};

pub(super) fn verdict(installation: &InstallationState<'_>) -> Verdict {
    let (home, takeover) = (installation.home_name(), installation.takeover());
    let unknown = |level, title: &str, detail: &str| {
        (
            Survivability::Unknown,
            level,
            title.to_owned(),
            detail.to_owned(),
        )
    };
    let (answer, level, title, detail) = match (
        installation.home_state,
        installation.moving_to,
        &takeover,
    ) {
        (HomeState::Unreachable, ..) => unknown(
            Level::Critical,
            "This node cannot reach the home",
            "It reaches no standby either, so it may be cut off. Compare with a node in another region.",
        ),
        (HomeState::Down, ..) => {
            let detail = match &takeover {
                Some(next) if next.is_automatic => format!(
                    "{} takes over when the home's lease has expired. {}",
                    next.region,
                    describe_loss(next)
                ),
                Some(next) if next.lacks_arbiter => format!(
                    "{} cannot take over until it reaches the arbiter. {}",
                    next.region,
                    describe_loss(next)
                ),
                Some(next) => format!(
                    "An operator must restore {home} or fail over to {}. {}",
                    next.region,
                    describe_loss(next)
                ),
                None if installation.needs_standby && installation.home_hub.is_some() => {
                    "Writes wait for a standby, and none is available.".to_owned()
                }
                None => "No standby is ready to take over.".to_owned(),
            };
            (
                Survivability::HomeDown,
                Level::Critical,
                "The home is unavailable".to_owned(),
                detail,
            )
        }
        (_, Some(to), _) => unknown(
            Level::Notice,
            &format!("A switchover to {to} is in progress"),
            "Writes wait until it ends.",
        ),
        (HomeState::Changing, ..) => unknown(
            Level::Unknown,
            "Unknown: the home's hub is changing its role",
            "This is normal for a second after a move or a restart.",
        ),
        (HomeState::Unconfirmed, ..) if installation.home.is_some() || takeover.is_none() => {
            unknown(
                Level::Unknown,
                "Unknown: no status from the home's hub",
                "The hub may just have failed. A node that connects directly to etcd or has a restricted certificate never gets this status: query a hub or mirror.",
            )
        }
        (.., None) if installation.needs_standby => (
            Survivability::No,
            Level::Critical,
            "No: writes wait for a standby".to_owned(),
            "No standby is ready to store them, or to take over.".to_owned(),
        ),
        (.., None) => (
            Survivability::No,
            Level::Critical,
            "No: no standby can take over".to_owned(),
            format!(
                "If region {home} is lost, writes stop in all regions until it is restored. Gateways continue to serve stale reads."
            ),
        ),
        (.., Some(next)) if next.lacks_arbiter => (
            Survivability::No,
            Level::Critical,
            "No: a failover needs the arbiter".to_owned(),
            format!(
                "If region {home} is lost, writes stop until {} reaches the arbiter. {}",
                next.region,
                describe_loss(next)
            ),
        ),
        (.., Some(next)) => verdict_with_standby(installation, next),
    };
    let takeover = takeover.filter(|_| answer != Survivability::Unknown);
    let successor = takeover.as_ref().map(|next| next.region.to_owned());
    Verdict {
        answer,
        successor,
        lossless: takeover.is_some_and(|next| next.is_lossless),
        level,
        title,
        detail,
    }
}

fn verdict_with_standby(
    installation: &InstallationState<'_>,
    next: &Takeover<'_>,
) -> (Survivability, Level, String, String) {
    let (home, region) = (installation.home_name(), next.region);
    let (mut answer, title, action) = if next.is_automatic {
        (
            Survivability::Automatic,
            "Yes, automatically",
            format!("{region} takes over by itself"),
        )
    } else if next.standby.is_site {
        let target = if installation.candidates().count() > 1 && !next.standby.in_sync {
            "the standby with the highest revision"
        } else {
            region
        };
        (
            Survivability::Manual,
            "Yes, after a manual failover",
            format!("writes stop until an operator fails over to {target}"),
        )
    } else {
        let action = format!(
            "writes stop until an operator promotes the standby in {region} and points the nodes at it"
        );
        (
            Survivability::Manual,
            "Yes, after a manual promotion",
            action,
        )
    };
    let mut title = format!(
        "{title}{}",
        if next.is_lossless {
            " and without losing a write"
        } else {
            ", but recent writes could be lost"
        }
    );
    let mut detail = format!(
        "If region {home} is lost, {action}. {}",
        describe_loss(next)
    );
    let mut level = loss_level(installation, next).max(failover_level(installation, next));
    let dependence = installation
        .sites
        .iter()
        .find_map(|site| Some((site, installation.dependence_on(site)?)));
    if let Some((site, reason)) = dependence {
        (answer, level, title) = (
            Survivability::No,
            Level::Warning,
            format!("No: writes depend on {site}"),
        );
        detail = format!(
            "If region {site} is lost, writes stop because {reason}. If {home} is lost, {region} can take over. {}",
            describe_loss(next)
        );
    }
    (answer, level, title, detail)
}

fn describe_loss(next: &Takeover<'_>) -> String {
    match next.standby.loss_seconds {
        _ if next.is_lossless => "No acknowledged write would be lost.".to_owned(),
        Some(seconds) => format!("Writes from the last {} could be lost.", duration(seconds)),
        None => format!(
            "Writes after revision {} could be lost.",
            next.standby.revision
        ),
    }
}

/// Warns if a failover could lose writes, and either synchronous mode is configured or the standby lags.
fn loss_level(installation: &InstallationState<'_>, next: &Takeover<'_>) -> Level {
    let is_unexpected =
        installation.failover.durability == Durability::Standby || is_behind(next.standby);
    if is_unexpected && !next.is_lossless {
        Level::Warning
    } else {
        Level::Ok
    }
}

fn failover_level(installation: &InstallationState<'_>, next: &Takeover<'_>) -> Level {
    if installation.failover.automatic && !next.is_automatic {
        Level::Warning
    } else {
        Level::Ok
    }
}

pub(super) fn key_figures(installation: &InstallationState<'_>) -> Vec<KeyFigure> {
    let InstallationState {
        home_state,
        epoch,
        revision,
        failover,
        ..
    } = installation;
    let figure = |level, label: &str, value: &str, detail: &str| KeyFigure {
        level,
        label: label.to_owned(),
        value: value.to_owned(),
        detail: detail.to_owned(),
    };
    let is_down = matches!(home_state, HomeState::Down | HomeState::Unreachable);
    let (level, home) = (
        if is_down { Level::Critical } else { Level::Ok },
        installation.home.unwrap_or("Unknown"),
    );
    let mut key_figures = vec![figure(
        level,
        "Home",
        home,
        &format!("epoch {epoch}, revision {revision}"),
    )];
    match installation.takeover() {
        Some(next) => {
            let how = if next.is_automatic {
                "automatically"
            } else if next.lacks_arbiter {
                "once it reaches the arbiter"
            } else {
                "on an operator's command"
            };
            let mut regions = Vec::from_iter(
                installation
                    .candidates()
                    .filter(|(_, other)| !is_behind(other))
                    .map(|(region, _)| region),
            );
            if is_down || next.standby.in_sync || regions.is_empty() {
                regions = vec![next.region];
            }
            key_figures.push(figure(
                failover_level(installation, &next),
                "Would take over",
                &regions.join(" or "),
                how,
            ));
            let bound = next
                .standby
                .loss_seconds
                .map_or("Unknown".to_owned(), |seconds| {
                    format!("Up to {}", duration(seconds))
                });
            let (value, detail) = match (next.is_lossless, is_down) {
                (true, _) => ("Nothing", "replication is synchronous".to_owned()),
                (false, true) => (
                    &*bound,
                    format!("any write after revision {}", next.standby.revision),
                ),
                (false, false) => (
                    &*bound,
                    format!(
                        "of writes; {} is {} behind",
                        next.region,
                        revisions(next.standby.lag_revisions)
                    ),
                ),
            };
            key_figures.push(figure(
                loss_level(installation, &next),
                "Would be lost",
                value,
                &detail,
            ));
        }
        None if matches!(
            home_state,
            HomeState::Changing | HomeState::Unconfirmed | HomeState::Unreachable
        ) =>
        {
            return Vec::new();
        }
        None => {
            key_figures.push(figure(
                Level::Critical,
                "Would take over",
                "No region",
                "no standby is ready",
            ));
            key_figures.push(figure(
                Level::Critical,
                "Would be lost",
                "All writes",
                "since the last backup",
            ));
        }
    }
    let in_sync = format!(
        "{} is in sync",
        failover.in_sync.as_deref().unwrap_or("no standby")
    );
    key_figures.push(match (failover.automatic, failover.arbiter_reachable) {
        (false, _) => figure(Level::Ok, "Arbiter", "None", "failover is manual"),
        (true, true) => figure(Level::Ok, "Arbiter", "Available", &in_sync),
        (true, false) => figure(
            Level::Warning,
            "Arbiter",
            "Unavailable",
            "every failover needs it",
        ),
    });
    key_figures
}

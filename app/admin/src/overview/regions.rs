//! Describes the regions, their nodes and links, and the moves between them.

use std::collections::BTreeSet;

use meridian_site::{MoveKind, Progress};

use super::{
    installation::{HomeState, InstallationState, is_behind},
    model::{Level, Link, Move, Node, Region, duration, revisions},
    report::{MOVES_MAX, Observation, ObservedNode},
};

pub(super) fn regions(installation: &InstallationState<'_>) -> Vec<Region> {
    let observed = installation
        .observation
        .nodes
        .values()
        .map(|node| &*node.region);
    let names = BTreeSet::from_iter(
        observed
            .chain(installation.home)
            .chain(installation.sites.iter().copied()),
    );
    let mut regions = Vec::from_iter(names.into_iter().map(|name| region(installation, name)));
    regions.sort_by_key(|region| (region.role != "home", region.role != "standby"));
    regions
}

fn region(installation: &InstallationState<'_>, name: &str) -> Region {
    let all = installation
        .observation
        .nodes
        .values()
        .filter(|node| node.region == name);
    let responding = Vec::from_iter(all.clone().filter(|node| node.responds));
    let mut nodes = Vec::from_iter(all.map(|one| node(installation, one)));
    nodes.sort_by_key(|node| !node.is_hub);
    let (standby, is_home, is_up) = (
        installation.standbys.get(name),
        installation.home == Some(name),
        installation.home_state == HomeState::Up,
    );
    let is_site = installation.sites.contains(&name);
    let (level, state) = match (standby, installation.home_state) {
        (_, HomeState::Up) if is_home && installation.moving_to.is_some() => {
            (Level::Notice, "Writes are paused".to_owned())
        }
        (_, HomeState::Up)
            if is_home && installation.needs_standby && installation.takeover().is_none() =>
        {
            (Level::Critical, "Writes wait for a standby".to_owned())
        }
        (_, HomeState::Up) if is_home => match installation
            .home_hub
            .and_then(|hub| hub.report.fitness.as_ref()?.takeover_problem(name))
        {
            Some(problem) => (Level::Critical, problem),
            None => (Level::Ok, "Accepts writes".to_owned()),
        },
        (_, HomeState::Down) if is_home => (Level::Critical, "Unavailable".to_owned()),
        (Some(standby), _) => match &standby.obstacle {
            Some(obstacle) => (Level::Critical, format!("Cannot take over: {obstacle}")),
            None if installation.failover.automatic && !installation.failover.arbiter_reachable => {
                (
                    Level::Warning,
                    format!(
                        "Needs the arbiter to take over at revision {}",
                        standby.revision
                    ),
                )
            }
            None if !is_up => (
                Level::Ok,
                format!("Can take over at revision {}", standby.revision),
            ),
            None => (
                if is_behind(standby) {
                    Level::Warning
                } else {
                    Level::Ok
                },
                format!("Can take over; {} behind", revisions(standby.lag_revisions)),
            ),
        },
        (None, HomeState::Up | HomeState::Down) if is_site => (
            Level::Critical,
            "Cannot take over: no elected hub responds".to_owned(),
        ),
        _ if is_home || is_site || responding.is_empty() => {
            (Level::Unknown, "No status".to_owned())
        }
        _ if responding
            .iter()
            .any(|node| node.report.not_ready.is_none()) =>
        {
            (Level::Ok, "Serves clients".to_owned())
        }
        _ => (Level::Warning, "No gateway is ready".to_owned()),
    };
    let if_lost = match installation.takeover() {
        _ if !is_home => installation
            .dependence_on(name)
            .map_or("writes continue", |_| "writes stop")
            .to_owned(),
        Some(next)
            if next.lacks_arbiter
                || (installation.needs_standby && installation.candidates().count() < 2) =>
        {
            "writes stop".to_owned()
        }
        Some(next) if next.is_automatic => format!("{} takes over", next.region),
        Some(_) => "manual failover".to_owned(),
        None => "writes stop".to_owned(),
    };
    Region {
        name: name.to_owned(),
        role: if is_home {
            "home"
        } else if is_site || standby.is_some() {
            "standby"
        } else {
            "gateways"
        }
        .to_owned(),
        level,
        state,
        if_lost: (is_up && !responding.is_empty()).then_some(if_lost),
        staleness_ms: nodes.iter().filter_map(|node| node.staleness_ms).max(),
        link: (installation.home.is_some() && !is_home).then(|| link(installation, &responding)),
        standby: standby.cloned(),
        nodes,
    }
}

fn link(installation: &InstallationState<'_>, nodes: &[&ObservedNode]) -> Link {
    let links = nodes.iter().map(|node| &node.report.link);
    let to_hub = links.filter_map(|link| {
        link.peers
            .iter()
            .find(|peer| Some(&peer.peer) == link.hub.as_ref())
    });
    let rtt_ms = to_hub.map(|peer| peer.rtt_ms).reduce(f64::min);
    let rates = nodes
        .iter()
        .filter_map(|node| node.report.overview.history.last_wan_rate());
    let level = match rtt_ms {
        Some(_) => Level::Ok,
        None if nodes.is_empty() && installation.home_hub.is_none() => Level::Unknown,
        None => Level::Critical,
    };
    Link {
        level,
        rtt_ms,
        bytes_per_second: rtt_ms.and(rates.reduce(|a, b| a + b)),
    }
}

fn node(installation: &InstallationState<'_>, node: &ObservedNode) -> Node {
    let (last, current) = (&node.report, node.responds.then_some(&node.report));
    let (level, state) = match current {
        None if !node.is_hub() && installation.home_hub.is_none() => (Level::Unknown, "no status"),
        None => (Level::Critical, "no response"),
        Some(report) if report.not_ready.is_some() => (Level::Warning, "not ready"),
        Some(report) if !report.problems.is_empty() => (Level::Warning, "degraded"),
        Some(_) => (Level::Ok, "ready"),
    };
    let hub = match current.and_then(|report| report.election.as_ref()) {
        Some(_) if node.is_elected_hub() => "elected hub",
        Some(_) => "waiting hub",
        None => "hub",
    };
    let is_gateway = last.role == "gateway";
    let roles = [
        (node.is_hub(), hub),
        (is_gateway, "gateway"),
        (last.mirror.is_some(), "mirror"),
        (node.responds && last.link.role == "delegate", "delegate"),
    ];
    Node {
        name: node.name.clone(),
        responds: node.responds,
        is_hub: node.is_hub(),
        is_gateway,
        role: Vec::from_iter(
            roles
                .into_iter()
                .filter_map(|(has, role)| has.then_some(role)),
        )
        .join(", "),
        level,
        state: state.to_owned(),
        version: last.version.clone(),
        revision: current.map(|report| report.revision),
        staleness_ms: current.and_then(|report| report.staleness_ms),
        connections: current
            .filter(|_| is_gateway)
            .map(|report| report.connections),
        page: page_url(node),
    }
}

/// Returns the URL of a hub's status page.
///
/// The host comes from the signed topology record, so a report cannot send operators to another machine.
fn page_url(node: &ObservedNode) -> Option<String> {
    let hub: meridian_conf::HostPort = node
        .address
        .as_ref()
        .filter(|_| node.is_hub())?
        .parse()
        .ok()?;
    let overview = &node.report.overview;
    let (admin, scheme) = (
        overview.admin?,
        if overview.admin_tls { "https" } else { "http" },
    );
    let is_reachable = !admin.ip().is_loopback() || hub.ip() == Some(admin.ip());
    is_reachable.then(|| format!("{scheme}://{}/", hub.with_port(admin.port())))
}

/// Lists past moves, the newest first. Completed moves come from the topology record. The hubs' journals add
/// times, write pauses and failed moves.
pub(super) fn moves(observation: &Observation) -> Vec<Move> {
    let journals = observation
        .nodes
        .values()
        .filter(|node| node.is_hub())
        .map(|hub| &hub.report.overview.journal);
    let journal_moves = journals
        .clone()
        .flat_map(|journal| journal.moves.iter().take(MOVES_MAX));
    let kind = |is_failover| {
        if is_failover {
            "failover"
        } else {
            "switchover"
        }
        .to_owned()
    };
    let mut moves = Vec::new();
    for pair in observation
        .topology
        .iter()
        .flat_map(|record| record.succession.windows(2))
        .rev()
    {
        let (old, new) = (&pair[0], &pair[1]);
        let mut at_unix = journals
            .clone()
            .filter_map(|journal| journal.epochs.get(&new.epoch).copied())
            .min();
        let mut result = format!("continued at revision {}", new.base);
        for status in journal_moves.clone() {
            if let Some(Progress::Done {
                epoch, pause_ms, ..
            }) = status.ended
                && epoch == Some(new.epoch)
            {
                at_unix = Some(status.begun_unix);
                result.extend(
                    pause_ms.map(|ms| format!("; writes waited {}", duration(ms as f64 / 1e3))),
                );
                break;
            }
        }
        let level = if new.lossy { Level::Notice } else { Level::Ok };
        moves.push(Move {
            level,
            kind: kind(new.lossy),
            from: Some(old.home.clone()),
            to: new.home.clone(),
            epoch: Some(new.epoch),
            at_unix,
            result,
        });
    }
    for status in journal_moves {
        if let Some(Progress::Failed { why, .. }) = &status.ended {
            let (kind, at_unix) = (
                kind(status.kind == MoveKind::Failover),
                Some(status.begun_unix),
            );
            let index = moves
                .iter()
                .take_while(|later| later.at_unix >= at_unix)
                .count();
            moves.insert(
                index,
                Move {
                    level: Level::Warning,
                    kind,
                    from: None,
                    to: status.to.clone(),
                    epoch: None,
                    at_unix,
                    result: why.clone(),
                },
            );
        }
    }
    moves.truncate(MOVES_MAX);
    moves
}

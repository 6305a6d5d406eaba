//! Describes the regions, their nodes and links, and the moves between them.

use std::collections::BTreeSet;

use meridian_problems::{duration, revisions};
use meridian_relay::LinkRole;
use meridian_site::{MoveKind, MoveProgress};
use meridian_standby::status::VerifyVerdict;

use super::{
    etcd,
    installation::{HomeState, Installation, Standby},
    loss,
    model::{Link, Move, Node, Region, RegionRole, StandbyState, ago},
};
use crate::{
    Finding, Level, ListedMachine, MOVES_MAX, MachineRole, Observation, ObservedNode, Role,
};

pub(super) fn regions(installation: &Installation<'_>, findings: &[Finding]) -> Vec<Region> {
    let observed = installation
        .observation
        .nodes
        .iter()
        .map(|node| &*node.region);
    let names: BTreeSet<_> = observed
        .chain(
            installation
                .observation
                .machines
                .iter()
                .map(|machine| &*machine.region),
        )
        .chain(installation.home)
        .chain(installation.sites.iter().copied())
        .collect();
    let mut regions: Vec<_> = names
        .into_iter()
        .map(|name| region(installation, name))
        .collect();
    // A machine that only reports the failure of another one is healthy itself.
    let errors = findings
        .iter()
        .filter(|found| found.level == Level::Critical);
    let degraded: BTreeSet<_> = errors.flat_map(|found| &found.nodes).collect();
    for node in regions.iter_mut().flat_map(|region| &mut region.nodes) {
        if node.level == Level::Ok && degraded.contains(&node.name) {
            node.level = Level::Warning;
            "degraded".clone_into(&mut node.state);
        }
    }
    regions.sort_by_key(|region| {
        (
            region.role != RegionRole::Home,
            region.role != RegionRole::Standby,
        )
    });
    regions
}

fn region(installation: &Installation<'_>, name: &str) -> Region {
    let all = installation
        .observation
        .nodes
        .iter()
        .filter(|node| node.region == name);
    let responding: Vec<_> = all.clone().filter(|node| node.missing.is_none()).collect();
    let mut nodes: Vec<_> = all.map(|observed| node(installation, observed)).collect();
    let unobserved = installation
        .observation
        .unobserved()
        .filter(|(machine, _)| machine.region == name);
    nodes.extend(unobserved.map(|(machine, runs)| unobserved_node(installation, machine, runs)));
    nodes.sort_by_key(|node| !node.is_hub);
    let has_only_witnesses = nodes.iter().all(|node| node.is_witness);
    let witness = if has_only_witnesses {
        nodes.iter().map(|node| node.level).min()
    } else {
        None
    };
    let standby = installation
        .standbys
        .iter()
        .copied()
        .find(|standby| standby.region() == name);
    let is_home = installation.home == Some(name);
    let is_site = installation.sites.contains(&name);
    let text = |level, text: &str| (level, text.to_owned());
    let (level, state) = match (installation.state, standby) {
        (HomeState::TakingOver(hub, _), _) if hub.region == name => {
            text(Level::Warning, "Is taking over")
        }
        (HomeState::Up, _) if is_home => match installation.write_problem() {
            Some(problem) => (Level::Critical, problem.to_string()),
            None if installation.needs_standby() && installation.successor().is_none() => {
                text(Level::Critical, "Writes wait for a standby")
            }
            None => text(Level::Ok, "Accepts writes"),
        },
        (HomeState::Moving(_), _) if is_home => text(Level::Notice, "Writes are paused"),
        (HomeState::Down | HomeState::Stuck(_) | HomeState::TakingOver(..), _) if is_home => {
            text(Level::Critical, "Unavailable")
        }
        (_, Some(standby)) => standby_state(installation, standby),
        (HomeState::Up | HomeState::Down, None) if is_site => text(
            Level::Critical,
            "Cannot take over: its elected machine does not respond",
        ),
        _ if witness == Some(Level::Ok) => text(Level::Ok, "Stores no data"),
        _ if witness == Some(Level::Warning) => text(Level::Warning, "Does not vote"),
        _ if is_home || is_site || responding.is_empty() => text(Level::Unknown, "No status"),
        _ if responding
            .iter()
            .any(|node| node.status.not_serving.is_none()) =>
        {
            text(Level::Ok, "Serves clients")
        }
        _ => text(Level::Warning, "No gateway is ready"),
    };
    let role = match is_site || standby.is_some() {
        _ if is_home => RegionRole::Home,
        true => RegionRole::Standby,
        false if witness.is_some() => RegionRole::Witness,
        false if nodes.iter().any(|node| node.is_hub) => RegionRole::Site,
        false => RegionRole::Gateways,
    };
    Region {
        name: name.to_owned(),
        role,
        level,
        state,
        if_lost: if installation.is_up() && (!responding.is_empty() || witness == Some(Level::Ok)) {
            Some(loss::describe(installation, name))
        } else {
            None
        },
        lag: match role {
            RegionRole::Standby if installation.is_up() && !responding.is_empty() => {
                Some(lag(installation, name, standby))
            }
            _ => None,
        },
        staleness_ms: nodes.iter().filter_map(|node| node.staleness_ms).max(),
        link: if installation.home.is_some() && !is_home {
            Some(match witness {
                Some(level) => Link {
                    level: if installation.is_up() {
                        level
                    } else {
                        Level::Unknown
                    },
                    rtt_ms: None,
                    bytes_per_second: None,
                },
                None => link(installation, &responding),
            })
        } else {
            None
        },
        standby: standby.map(|standby| standby_details(installation, standby)),
        etcd: etcd::cluster(installation.observation, &responding),
        nodes,
    }
}

/// Says what a standby lacks. Without an elected hub, it has no [`Standby`].
fn lag(installation: &Installation<'_>, region: &str, standby: Option<Standby<'_>>) -> String {
    let Some(standby) = standby.filter(|standby| standby.takeover.revision > 0) else {
        let missing = |stored| {
            revisions(
                installation
                    .revision
                    .saturating_sub(stored)
                    .max(0)
                    .unsigned_abs(),
            )
        };
        return (installation.stored_revision(region)).map_or("unknown".to_owned(), missing);
    };
    let count = revisions(installation.lag(standby));
    match standby.takeover.loss_seconds {
        Some(seconds) if standby.is_behind() => format!("{count}, {}", duration(seconds)),
        Some(_) | None => count,
    }
}

fn standby_state(installation: &Installation<'_>, standby: Standby<'_>) -> (Level, String) {
    let revision = standby.takeover.revision;
    match standby.node.status.obstacle() {
        Some(obstacle) => (Level::Critical, format!("Cannot take over: {obstacle}")),
        None if installation.lacks_arbiter(standby) && standby.site.is_some() => (
            Level::Warning,
            format!("Needs the arbiter to take over at revision {revision}"),
        ),
        None if !installation.is_up() => {
            (Level::Ok, format!("Can take over at revision {revision}"))
        }
        None => (
            Level::Warning.when(standby.is_behind()),
            format!(
                "Can take over; {} behind",
                revisions(installation.lag(standby))
            ),
        ),
    }
}

fn standby_details(installation: &Installation<'_>, standby: Standby<'_>) -> StandbyState {
    let status = &standby.node.status;
    let now = installation.observation.now_unix;
    StandbyState {
        node: standby.node.name.clone(),
        is_site: standby.site.is_some(),
        obstacle: status.obstacle().map(str::to_owned),
        in_sync: standby.in_sync,
        revision: standby.takeover.revision,
        lag_revisions: installation.lag(standby),
        loss_seconds: standby.takeover.loss_seconds,
        last_verification: match &standby.mirror.last_verify {
            Some(last) if last.verdict == VerifyVerdict::Equal => ago(last.at_unix, now),
            Some(last) => format!("failed {}", ago(last.at_unix, now)),
            None => "never".to_owned(),
        },
    }
}

fn link(installation: &Installation<'_>, nodes: &[&ObservedNode]) -> Link {
    let links = nodes.iter().filter_map(|node| node.status.link.as_ref());
    let to_hub = links.filter_map(|link| {
        link.peers
            .iter()
            .find(|peer| Some(&peer.peer) == link.hub.as_ref())
    });
    let rtt_ms = to_hub.map(|peer| peer.rtt_ms).reduce(f64::min);
    let rates = nodes
        .iter()
        .filter_map(|node| node.status.history.as_ref()?.last_wan_rate());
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

fn node(installation: &Installation<'_>, node: &ObservedNode) -> Node {
    let last = &node.status;
    let machine = installation
        .observation
        .machines
        .iter()
        .find(|machine| machine.name == node.name);
    if let Some(machine) = machine.filter(|machine| {
        node.missing.is_some() && (machine.is_transient || last.version.is_empty())
    }) {
        return unobserved_node(installation, machine, Some(false));
    }
    let is_hub = node.site().is_some();
    let current = node.missing.is_none().then_some(last);
    let (level, state) = match current {
        None if !is_hub && installation.home_hub.is_none() => (Level::Unknown, "no status"),
        None => (Level::Critical, "no response"),
        Some(status) if status.not_serving.is_some() => (Level::Warning, "not ready"),
        Some(_) => (Level::Ok, "ready"),
    };
    let hub = match current.and(node.site()) {
        Some(_) if last.is_elected() => "elected hub",
        Some(_) => "waiting hub",
        None => "hub",
    };
    let is_gateway = last.role == Role::Gateway;
    let is_witness = last.role == Role::Witness;
    let is_delegate = current
        .and_then(|status| status.link.as_ref())
        .is_some_and(|link| link.role == LinkRole::Delegate);
    let has_mirror = last.mirror.is_some() && (!is_hub || last.is_elected());
    let is_of_standby = (is_hub && installation.sites.contains(&&*node.region))
        || (installation.standbys.iter()).any(|standby| standby.node.name == node.name);
    let roles = [
        (is_hub, hub),
        (is_gateway, "gateway"),
        (is_witness, "witness"),
        (has_mirror, "mirror"),
        (is_delegate, "delegate"),
        (machine.is_some_and(|machine| machine.in_arbiter), "arbiter"),
    ];
    Node {
        name: node.name.clone(),
        host: machine.map(|machine| machine.host.clone()),
        responds: current.is_some(),
        is_hub,
        is_gateway,
        is_witness,
        role: roles
            .into_iter()
            .filter_map(|(has, role)| has.then_some(role))
            .collect::<Vec<_>>()
            .join(", "),
        level,
        state: state.to_owned(),
        version: Some(last.version.clone()).filter(|version| !version.is_empty()),
        // The replica on a standby's machine follows the home, also while the standby stores nothing.
        revision: match current {
            Some(_) if is_of_standby => installation.stored_revision(&node.region),
            Some(status) if !is_witness => Some(status.engine.revision),
            Some(_) | None => None,
        },
        staleness_ms: current.and_then(|status| status.engine.staleness_ms),
        connections: match current {
            Some(status) if is_gateway => Some(status.connections),
            Some(_) | None => None,
        },
        page: page_url(node),
    }
}

fn unobserved_node(
    installation: &Installation<'_>,
    machine: &ListedMachine,
    runs: Option<bool>,
) -> Node {
    let (level, state) = match runs {
        _ if !machine.has_started => (Level::Notice, "never started"),
        Some(true) if installation.observation.is_unready_witness(&machine.name) => {
            (Level::Warning, "not ready")
        }
        Some(true) => (Level::Ok, "ready"),
        Some(false) if machine.is_transient => (Level::Notice, "stopped"),
        Some(false) => (Level::Critical, "no response"),
        None => (Level::Unknown, "no status"),
    };
    let is_hub = machine.role == MachineRole::Site;
    let versions = installation.observation.witness_versions();
    let role = match machine.role {
        MachineRole::Site => "hub, gateway",
        MachineRole::Witness => "witness",
        MachineRole::Gateway => "gateway",
    };
    Node {
        name: machine.name.clone(),
        host: Some(machine.host.clone()),
        responds: runs == Some(true),
        is_hub,
        is_gateway: machine.role != MachineRole::Witness,
        is_witness: machine.role == MachineRole::Witness,
        role: role.to_owned() + if machine.in_arbiter { ", arbiter" } else { "" },
        level,
        state: state.to_owned(),
        version: versions.get(&*machine.name).map(ToString::to_string),
        revision: None,
        staleness_ms: None,
        connections: None,
        page: None,
    }
}

/// Returns the URL of a hub's status page.
///
/// The host comes from the signed topology record, so a report cannot send operators to another machine.
fn page_url(node: &ObservedNode) -> Option<String> {
    let hub: meridian_conf::HostPort = node.site().and(node.address.as_ref())?.parse().ok()?;
    let admin = node.status.admin?;
    let scheme = if node.status.admin_tls {
        "https"
    } else {
        "http"
    };
    let is_reachable = !admin.ip().is_loopback() || hub.ip() == Some(admin.ip());
    is_reachable.then(|| format!("{scheme}://{}/", hub.with_port(admin.port())))
}

/// Lists past moves, the newest first. Completed moves come from the topology record. The hubs' journals add
/// times, write pauses and failed moves.
pub(super) fn moves(observation: &Observation) -> Vec<Move> {
    let journals = observation
        .nodes
        .iter()
        .filter_map(|node| node.site().and(node.status.journal.as_ref()));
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
    let record = observation.newest_record();
    let mut epochs: Vec<_> = record
        .iter()
        .flat_map(|record| &record.succession)
        .collect();
    // The epoch before that of an adopted cluster only marks where the histories diverge.
    epochs.dedup_by(|new, old| {
        let is_marker = new.lossy && new.home == old.home && new.epoch == old.epoch.next();
        if is_marker {
            *old = *new;
        }
        is_marker
    });
    let count = record.map_or(0, |record| record.moves);
    for (pair, later) in epochs.windows(2).rev().zip(0..) {
        let old = &pair[0];
        let new = &pair[1];
        let mut at_unix = journals
            .clone()
            .filter_map(|journal| journal.epochs.get(&new.epoch).copied())
            .min();
        let mut result = format!("continued at revision {}", new.base);
        for status in journal_moves.clone() {
            if let Some(MoveProgress::Done {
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
        moves.push(Move {
            level: Level::Notice.when(new.lossy),
            kind: kind(new.lossy),
            from: Some(old.home.clone()),
            to: new.home.clone(),
            number: count.checked_sub(later),
            epoch: Some(new.epoch),
            at_unix,
            result,
        });
    }
    for status in journal_moves {
        if let Some(MoveProgress::Failed { why, .. }) = &status.ended {
            let kind = kind(status.kind == MoveKind::Failover);
            let at_unix = Some(status.begun_unix);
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
                    number: None,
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

//! Checks each node's status, and compares the nodes with each other.

use std::collections::{BTreeMap, BTreeSet};

use meridian_problems::{Consequence, Origin, Problem, Remedy};
use meridian_revlog::Epoch;
use meridian_site::{
    ElectionRole, LocalReadsStatus, MEMORY_FULL_PERCENT, SiteStatus, Stage, VERIFICATION_INTERVAL,
};
use meridian_standby::status::VerifyVerdict;

use super::installation::{Installation, Standby};
use crate::{Check, Finding, HostReport, Level, NodeStatus, Observation, ObservedNode};

/// For this long after its start, or after a move, a node may still be connecting.
pub(super) const SETTLE_SECONDS: u64 = 15;

const VERIFICATION_DAYS_MAX: u64 = 7;
const CLOCK_SKEW_MAX_MS: u64 = 1000;

/// Smaller payloads cause a warning: one more tunnel would push them below QUIC's minimum of 1,200 bytes.
const UDP_PAYLOAD_LOW: u16 = 1230;

/// The home's lease must last for this many round trips, so that a lost packet or a slow response does not end it.
const LEASE_ROUND_TRIPS: f64 = 5.0;

/// A node should have four times the memory that its keys take, and its history takes up to an eighth.
const MEMORY_WARNING_PERCENT: u64 = 40;

/// Limits what one hostile node can add to a report, for each kind of check.
const FINDINGS_MAX: usize = 16;

/// Returns the findings for the nodes that respond, hubs first. With `hides_outage`, the verdict reports an outage of the home,
/// so its effects on each node are left out.
pub(super) fn of_nodes(
    installation: &Installation<'_>,
    local: Option<(&str, &HostReport)>,
    hides_outage: bool,
) -> Vec<Finding> {
    let observation = installation.observation;
    let mut all = Vec::new();
    let mut nodes: Vec<_> = observation.responding().collect();
    nodes.sort_by_key(|node| node.site().is_none());
    for node in nodes {
        let is_local = local.is_some_and(|(name, _)| name == node.name);
        let found = of_node(node, is_local, hides_outage);
        all.extend(found.into_iter().map(|finding| finding.about(&node.name)));
    }
    let witnesses = observation
        .unobserved()
        .filter(|(_, runs)| *runs == Some(true));
    all.extend(witnesses.filter_map(|(machine, _)| of_witness(observation, &machine.name)));
    all.extend(observation.trusted().filter_map(of_bucket));
    if installation.is_up() {
        for standby in installation.candidates() {
            all.extend(
                of_standby(installation, standby)
                    .into_iter()
                    .map(|finding| finding.about(&standby.node.name)),
            );
        }
    }
    all.extend(of_distance(installation));
    let witnesses = installation.slow_witnesses().into_iter();
    all.extend((witnesses.take(FINDINGS_MAX)).map(|(name, time)| slow_disk(time).about(name)));
    all.extend(local.iter().flat_map(|(name, host)| {
        host.findings
            .iter()
            .map(|finding| finding.clone().about(name))
    }));

    let witnesses = observation.witness_versions().into_iter();
    let versions = observation
        .responding()
        .map(|node| (&*node.status.version, &*node.name))
        .chain(
            witnesses
                .take(FINDINGS_MAX)
                .map(|(name, version)| (version, name)),
        );
    all.extend(compare(Check::Versions, versions, |nodes_by_version| {
        Problem::VersionsDiffer { nodes_by_version }
    }));
    let hubs = observation
        .responding()
        .filter(|node| node.site().is_some());
    let hosts = hubs.map(|hub| (&*hub.name, &hub.status.host)).chain(local);
    for key in hosts
        .clone()
        .flat_map(|(_, host)| host.shared_settings.keys().take(FINDINGS_MAX))
        .collect::<BTreeSet<_>>()
    {
        let values = hosts
            .clone()
            .filter_map(|(name, host)| Some((&**host.shared_settings.get(key)?, name)));
        all.extend(compare(Check::Configuration, values, |nodes_by_value| {
            Problem::SettingDiffers {
                key: key.clone(),
                nodes_by_value,
            }
        }));
    }
    all
}

/// Warns if the longest round trip between the sites, or from a site to the arbiter, is too long for the home's lease.
fn of_distance(installation: &Installation<'_>) -> Option<Finding> {
    let observation = installation.observation;
    let is_hub = |name| {
        observation
            .node(name)
            .is_some_and(|node| node.site().is_some())
    };
    let seats = observation
        .machines
        .iter()
        .filter(|machine| machine.in_arbiter);
    let wants_arbiter = seats.count() >= 3;
    // A member with a slow disk responds late at any distance.
    if installation.slow_seats().next().is_some() {
        return None;
    }
    let mut paths = Vec::new();
    for hub in observation.trusted() {
        let Some(site) = hub.elected_site() else {
            continue;
        };
        let failover = &site.failover;
        if failover.arbiter_round_trip_seconds > 0.0 {
            paths.push((failover.arbiter_round_trip_seconds, hub, "the arbiter"));
            continue;
        }
        // The distance may be the reason why there is no arbiter yet. A new link has only measured its handshake, so
        // the fastest link to a hub counts.
        let links = || hub.status.link.iter().flat_map(|link| &link.peers);
        for link in links().filter(|link| is_hub(&link.peer) && wants_arbiter) {
            let same = links().filter(|other| other.peer == link.peer);
            let ms = same.map(|link| link.rtt_min_ms).fold(f64::MAX, f64::min);
            paths.push((ms / 1e3, hub, &link.peer));
        }
    }
    let (seconds, hub, peer) = paths.into_iter().max_by(|a, b| a.0.total_cmp(&b.0))?;
    let lease = hub.site()?.failover.home_lease_seconds;
    if seconds * LEASE_ROUND_TRIPS <= lease {
        return None;
    }
    let problem = Problem::RoundTripTooLong {
        peer: peer.to_owned(),
        round_trip_ms: milliseconds(seconds),
        lease_ms: milliseconds(lease),
    };
    // The advice has room for a path that gets a little longer.
    let needed = (seconds * (LEASE_ROUND_TRIPS + 1.0)).ceil().min(60.0);
    let found = Check::Arbiter.warning(problem).about(&hub.name);
    Some(found.advise(Remedy::LengthenLease(needed as u64), None))
}

/// If `is_local`, the caller repeats the checks of the node's machine, but possibly as a more privileged user. So
/// only the node's own errors are kept.
fn of_node(node: &ObservedNode, is_local: bool, hides_outage: bool) -> Vec<Finding> {
    let status = &node.status;
    let mut problems = if hides_outage {
        Vec::new()
    } else {
        status.outage_problems()
    };
    problems.extend(status.other_problems());
    if let Some(reason) = status.not_serving.clone()
        && problems.is_empty()
        && !hides_outage
    {
        problems.push(Problem::NotReady { reason });
    }
    let is_starting = status.uptime_seconds < SETTLE_SECONDS
        && status.not_serving.is_some()
        && status.link.is_some();
    problems.retain(|problem| !is_starting || problem.origin() != Some(Origin::Home));
    problems.truncate(FINDINGS_MAX);
    let mut all: Vec<_> = problems
        .into_iter()
        .map(|problem| Check::Health.error(problem))
        .collect();
    if status.not_serving.is_none() {
        all.push(Check::Health.ok("ready"));
    }
    if is_starting {
        all.push(Check::Health.warning(Problem::Starting));
    }
    all.extend(
        status
            .archive
            .iter()
            .filter_map(|archive| of_archive(&archive.problems)),
    );
    all.extend(status.site.iter().flat_map(of_local_reads));
    all.extend(status.site.iter().filter_map(of_external_home));
    let host = status
        .host
        .findings
        .iter()
        .filter(|found| !is_local || found.level == Level::Critical);
    all.extend(host.take(2 * FINDINGS_MAX).cloned());
    all.extend(of_memory(status));
    all.extend(status.disk_sync_seconds.map(|seconds| {
        if status.has_slow_disk {
            slow_disk(seconds)
        } else {
            Check::Disk.ok("etcd's disk is fast enough")
        }
    }));
    let members = status
        .site
        .as_ref()
        .map_or(&status.engine.home, |site| &site.etcd)
        .endpoints
        .iter();
    let bugs = members.filter_map(|member| {
        Some(Problem::EtcdBugs {
            url: member.url.clone(),
            bugs: member.warning.clone()?,
        })
    });
    all.extend(
        bugs.take(FINDINGS_MAX)
            .map(|problem| Check::Versions.warning(problem)),
    );
    let links = status.link.iter().flat_map(|link| &link.peers);
    if let Some((payload_bytes, peer)) =
        links.filter_map(|link| Some((link.mtu?, &link.peer))).min()
    {
        let level = Level::Warning.when(payload_bytes < UDP_PAYLOAD_LOW);
        all.push(Check::Mtu.found(
            level,
            Problem::LinkMtuLow {
                peer: peer.clone(),
                payload_bytes,
            },
        ));
    }
    all.push(if node.clock_skew_ms.unsigned_abs() <= CLOCK_SKEW_MAX_MS {
        Check::Clocks.ok("the clock agrees with that of the queried node")
    } else {
        Check::Clocks.warning(Problem::ClockSkew {
            ahead_ms: node.clock_skew_ms,
        })
    });
    all
}

fn slow_disk(seconds: f64) -> Finding {
    Check::Disk.warning(Problem::DiskSlow {
        sync_ms: milliseconds(seconds),
    })
}

fn milliseconds(seconds: f64) -> u64 {
    (seconds * 1e3).round() as u64
}

/// Confirms that an elected hub can use the arbiter's bucket. Otherwise the hub itself reports a problem.
fn of_bucket(hub: &ObservedNode) -> Option<Finding> {
    let failover = &hub.elected_site()?.failover;
    let url = failover.arbiter_bucket.as_ref()?;
    if !failover.arbiter_reachable {
        return None;
    }
    let found = Check::Arbiter.ok(format!("can read and write {url}"));
    Some(found.about(&hub.name))
}

/// Returns the finding about a witness that runs.
fn of_witness(observation: &Observation, name: &str) -> Option<Finding> {
    if !observation.is_unready_witness(name) {
        return Some(Check::Health.ok("ready").about(name));
    }
    // The hubs report a member that an arbiter in use lacks, and the cause of that finding names the witness.
    let mut sites = observation.trusted().filter_map(|hub| hub.site());
    if sites.any(|site| site.failover.automatic) {
        return None;
    }
    // Only an elected hub knows whether the arbiter is in use.
    observation.trusted().find_map(ObservedNode::elected_site)?;
    Some(
        Check::Arbiter
            .warning(Problem::WitnessNotJoined)
            .about(name),
    )
}

/// Every node has all keys in memory, so nodes of the same size would be killed at the same time, and again at each start.
fn of_memory(status: &NodeStatus) -> Option<Finding> {
    let used = status.engine.replica_bytes;
    let limit = status.host.memory_bytes?;
    let exceeds = |percent| used >= limit / 100 * percent;
    let level = (Level::Warning.when(exceeds(MEMORY_WARNING_PERCENT)))
        .max(Level::Critical.when(exceeds(MEMORY_FULL_PERCENT)));
    let problem = Problem::MemoryLow {
        used_mib: used >> 20,
        limit_mib: limit >> 20,
        read_only_percent: status.site.is_some().then_some(MEMORY_FULL_PERCENT),
    };
    (level != Level::Ok).then(|| Check::Health.found(level, problem))
}

/// A bucket that fails stops each activity of the archive.
fn of_archive(problems: &[Problem]) -> Option<Finding> {
    match problems {
        [] => None,
        [problem] => Some(Check::Health.error(problem.clone())),
        several => {
            let full = several
                .iter()
                .find(|problem| matches!(problem, Problem::ArchiveFull { .. }));
            let mut finding = Check::Health.error(full.cloned().unwrap_or(Problem::ArchiveBroken));
            let others = several.iter().filter(|problem| Some(*problem) != full);
            let listed = others.take(FINDINGS_MAX).cloned();
            finding.consequences = listed
                .map(|problem| Consequence::Problem {
                    place: None,
                    problem,
                })
                .collect();
            Some(finding)
        }
    }
}

/// Warns of the extended TTLs at an external home. Its elected hub does, so that the site has one such finding.
fn of_external_home(site: &SiteStatus) -> Option<Finding> {
    let has_extended_ttls = site.health.is_external && site.epoch > Epoch::FIRST;
    let acts_as_home = site.stage == Stage::Leading && site.election.role == ElectionRole::Elected;
    if has_extended_ttls && acts_as_home {
        Some(Check::Health.found(Level::Notice, Problem::DirectRenewal))
    } else {
        None
    }
}

/// Warns of local reads that cost more than they save.
fn of_local_reads(site: &SiteStatus) -> Vec<Finding> {
    const HELD_SHARE_MAX: f64 = 0.1;
    let Some(LocalReadsStatus {
        setting,
        held_share,
    }) = &site.local_reads
    else {
        return Vec::new();
    };
    // etcd's cache and mirror clients read one of these keys to learn the revision of the whole keyspace.
    let is_probed = |prefix: &&String| *prefix == "/" || "foo".starts_with(prefix.as_str());
    let mut problems = Vec::new();
    if *held_share > HELD_SHARE_MAX {
        let percent = (held_share * 100.0).round() as u64;
        problems.push(Problem::LocalReadsDelayWrites { percent });
    }
    if site.direct_writes > 0 {
        problems.push(Problem::LocalReadsSuspended);
    }
    if let Some(prefix) = setting.prefixes.iter().find(is_probed).cloned() {
        problems.push(Problem::LocalReadsHideRevision { prefix });
    }
    problems
        .into_iter()
        .map(|problem| Check::Health.warning(problem))
        .collect()
}

/// Checks a standby that can take over from a home that is up.
fn of_standby(installation: &Installation<'_>, standby: Standby<'_>) -> Vec<Finding> {
    let region = standby.region();
    let mut all = Vec::new();
    if standby.is_behind() {
        all.push(Check::Health.warning(Problem::StandbyBehind {
            standby: region.to_owned(),
            revisions: installation.lag(standby),
        }));
    }
    let sites = standby
        .site
        .zip(installation.home_hub.and_then(ObservedNode::site));
    if let Some(reason) =
        sites.and_then(|(site, home)| site.health.switchover_problem(region, &home.health))
    {
        all.push(Check::Health.warning(Problem::SwitchoverRefused {
            standby: region.to_owned(),
            reason,
        }));
    }
    if let Some(((site, home), home_region)) = sites.zip(installation.home) {
        let pairs = [
            (Level::Warning, (region, site), (home_region, home)),
            // This is the usual state of an adopted cluster.
            (Level::Notice, (home_region, home), (region, site)),
        ];
        for (level, (older_region, older), (newer_region, newer)) in pairs {
            if let Some(member) = newer.health.oldest_member()
                && let Some(comparison) =
                    older
                        .health
                        .version_warning(older_region, newer_region, member)
            {
                all.push(Check::Health.found(
                    level,
                    Problem::EtcdOlder {
                        standby: region.to_owned(),
                        comparison,
                    },
                ));
            }
        }
    }
    let verified = standby
        .mirror
        .last_verify
        .as_ref()
        .filter(|last| last.verdict == VerifyVerdict::Equal);
    let is_overdue = verified.is_none_or(|last| {
        installation
            .observation
            .now_unix
            .saturating_sub(last.at_unix)
            > VERIFICATION_DAYS_MAX * 86_400
    });
    let is_scheduled = standby
        .site
        .is_some_and(|site| site.stage_seconds < VERIFICATION_INTERVAL.as_secs());
    if is_overdue && !is_scheduled {
        let problem = Problem::VerificationOverdue {
            standby: region.to_owned(),
            days: VERIFICATION_DAYS_MAX,
        };
        all.push(
            Check::Health
                .found(Level::Notice, problem)
                .advise(Remedy::Verify, None),
        );
    }
    all
}

/// Warns unless all nodes have the same value. `values` has pairs of a value and a node, and `problem` gets the nodes by value.
fn compare<'a>(
    check: Check,
    values: impl Iterator<Item = (&'a str, &'a str)>,
    problem: impl FnOnce(BTreeMap<String, Vec<String>>) -> Problem,
) -> Option<Finding> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (value, node) in values.collect::<BTreeSet<_>>() {
        groups
            .entry(value.to_owned())
            .or_default()
            .push(node.to_owned());
    }
    let level = Level::Warning.when(groups.len() > 1);
    (!groups.is_empty()).then(|| check.found(level, problem(groups)))
}

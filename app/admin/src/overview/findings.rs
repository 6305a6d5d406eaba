//! Checks each node's status, and compares the nodes with each other.

use std::collections::{BTreeMap, BTreeSet};

use meridian_revlog::Epoch;
use meridian_site::{
    DIRECT_RENEWAL, ElectionRole, LocalReadsStatus, MEMORY_FULL_PERCENT, Origin, SiteStatus, Stage,
    VERIFICATION_INTERVAL,
};
use meridian_standby::status::VerifyVerdict;

use super::{
    installation::{Installation, Standby},
    model::{duration, revisions},
};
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

const SLOW_DISK_FIX: &str = "Every write of its etcd waits for that. Check the volume's limits and credits, and what else writes to it.";

/// Limits what one hostile node can add to a report, for each kind of check.
const FINDINGS_MAX: usize = 16;

/// The advice for a path with a small MTU.
pub const MTU_FIX: &str =
    "Raise the MTU of the interfaces and tunnels on this path. Links need at least 1280.";

/// The advice where the cause is unknown. It changes nothing.
pub(super) const DOCTOR: &str = "meridian doctor";

pub(super) const RESTORE: &str = "runbook.md#Restore writes";
pub(super) const LOST: &str = "runbook.md#Lost machines";
pub(super) const REBUILD: &str = "runbook.md#Rebuild a site";
pub(super) const RECOVER: &str = "runbook.md#Recover";
pub(super) const PROMOTE: &str = "runbook.md#Without sites";
pub(super) const ARBITER: &str = "failover.md#Fail over by hand";
pub(super) const ADD_SITE: &str = "failover.md#Add a site";
pub(super) const TEST_SITE: &str = "failover.md#Test a standby";
pub(super) const FAILURES: &str = "failures.md#Failures";
pub(super) const SLOW: &str = "failures.md#Slow machines and far regions";
pub(super) const MEMORY: &str = "runbook.md#MeridianMemoryLow";
pub(super) const STANDBY: &str = "runbook.md#MeridianStandbyBehind";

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
    for standby in installation.candidates().filter(|_| installation.is_up()) {
        all.extend(
            of_standby(installation, standby)
                .into_iter()
                .map(|finding| finding.about(&standby.node.name)),
        );
    }
    all.extend(of_distance(installation));
    let witnesses = installation.slow_witnesses().into_iter();
    all.extend((witnesses.take(FINDINGS_MAX)).map(|(name, time)| slow_disk(time).about(name)));
    all.extend(local.iter().flat_map(|(name, host)| {
        host.findings
            .iter()
            .map(|finding| finding.clone().about(name))
    }));

    let versions = observation
        .responding()
        .map(|node| (&*node.status.version, &*node.name));
    all.extend(compare(
        Check::Versions,
        "Meridian",
        versions,
        "Finish the upgrade. See docs/upgrade.md.",
    ));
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
        let fix =
            "Remove it from the machines' own files, and use `meridian config set KEY=VALUE`.";
        all.extend(compare(Check::Configuration, key, values, fix));
    }
    all
}

/// Warns if the longest round trip between the sites, or from a site to the arbiter, is too long for the home's lease.
fn of_distance(installation: &Installation<'_>) -> Option<Finding> {
    let observation = installation.observation;
    let is_hub = |name| observation.node(name).is_some_and(|it| it.site().is_some());
    let seats = observation.machines.iter().filter(|one| one.in_arbiter);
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
    let text = format!(
        "a round trip to {peer} takes {:.0} ms, which is too long for a move.home_lease of {lease} s",
        seconds * 1e3
    );
    let fix = "Writes can pause, and the home can move without a fault. A longer lease prevents that, and delays a failover:";
    // The advice has room for a path that gets a little longer.
    let needed = (seconds * (LEASE_ROUND_TRIPS + 1.0)).ceil().min(60.0);
    let command = format!("meridian config set move.home_lease={needed}s");
    let found = Check::Arbiter.warning(text, fix).about(&hub.name);
    Some(found.advise(Some(&command), SLOW))
}

/// Returns the warning for an etcd member whose version has known bugs.
pub fn etcd_bugs(url: &str, bugs: &str) -> Finding {
    Check::Versions.warning(
        format!("{url}: {bugs}"),
        "Upgrade etcd, one member at a time.",
    )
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
    if let Some(why) = status
        .not_serving
        .as_ref()
        .filter(|_| problems.is_empty() && !hides_outage)
    {
        problems.push(Origin::Home.problem(format!("not ready: {why}")));
    }
    let is_starting = status.uptime_seconds < SETTLE_SECONDS
        && status.not_serving.is_some()
        && status.link.is_some();
    problems.retain(|problem| !is_starting || problem.origin != Some(Origin::Home));
    let mut all: Vec<_> = problems
        .into_iter()
        .take(FINDINGS_MAX)
        .map(|problem| {
            let found = Check::Health.found(Level::Critical, problem.text);
            found.due_to(problem.origin).advise(None, FAILURES)
        })
        .collect();
    all.extend(
        status
            .not_serving
            .is_none()
            .then(|| Check::Health.ok("ready")),
    );

    all.extend(is_starting.then(|| Check::Health.found(Level::Warning, "it is starting")));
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
    all.extend(host.take(2 * FINDINGS_MAX).map(|found| Finding {
        fix: found.fix.clone(),
        origin:
            ((found.check, found.level) == (Check::Disk, Level::Critical)).then_some(Origin::Disk),
        ..found.check.found(found.level, &found.text)
    }));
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
    all.extend(
        members
            .filter_map(|member| Some(etcd_bugs(&member.url, member.warning.as_ref()?)))
            .take(FINDINGS_MAX),
    );
    let links = status.link.iter().flat_map(|link| &link.peers);
    if let Some((bytes, peer)) = links.filter_map(|link| Some((link.mtu?, &link.peer))).min() {
        let text = format!("the link to {peer} carries UDP payloads of {bytes} bytes");
        all.push(Check::Mtu.finding(Level::Warning.when(bytes < UDP_PAYLOAD_LOW), text, MTU_FIX));
    }
    all.push(match node.clock_skew_ms.unsigned_abs() {
        ..=CLOCK_SKEW_MAX_MS => Check::Clocks.ok("the clock agrees with that of the queried node"),
        skew => {
            let direction = if node.clock_skew_ms > 0 {
                "ahead of"
            } else {
                "behind"
            };
            let text = format!(
                "the clock is {} {direction} that of the queried node",
                duration(skew as f64 / 1e3)
            );
            Check::Clocks.warning(
                text,
                "Enable NTP on both machines. Certificate checks depend on the clock.",
            )
        }
    });
    all
}

fn slow_disk(seconds: f64) -> Finding {
    let text = format!("its disk is slow: an fsync takes {:.0} ms", seconds * 1e3);
    let found = Check::Disk.warning(text, SLOW_DISK_FIX);
    found.advise(None, SLOW).due_to(Origin::Disk)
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
    let finding = Check::Arbiter.warning(
        "its member has not joined the arbiter, so failover is not automatic yet",
        "If this lasts, run `meridian status` on that witness.",
    );
    Some(finding.about(name))
}

/// Every node has all keys in memory, so nodes of the same size would be killed at the same time, and again at each start.
fn of_memory(status: &NodeStatus) -> Option<Finding> {
    let used = status.engine.replica_bytes;
    let limit = status.host.memory_bytes?;
    let exceeds = |percent| used >= limit / 100 * percent;
    let level = (Level::Warning.when(exceeds(MEMORY_WARNING_PERCENT)))
        .max(Level::Critical.when(exceeds(MEMORY_FULL_PERCENT)));
    let consequence = match status.site {
        Some(_) => format!("From {MEMORY_FULL_PERCENT} % on, clients can only read and delete"),
        None => "The node is killed when its memory is full".to_owned(),
    };
    let text = format!(
        "the keys take {} MiB of the node's {} MiB of memory",
        used >> 20,
        limit >> 20
    );
    let fix = format!("{consequence}. Give it four times what the keys take, or delete keys.");
    (level != Level::Ok).then(|| {
        Check::Health
            .finding(level, text, &fix)
            .advise(None, MEMORY)
    })
}

/// A bucket that fails stops each activity of the archive.
fn of_archive(problems: &[String]) -> Option<Finding> {
    match problems {
        [] => None,
        [problem] => Some(Check::Health.found(Level::Critical, problem)),
        several => Some(Finding {
            consequences: several.iter().take(FINDINGS_MAX).cloned().collect(),
            ..Check::Health.error(
                "the archive does not work",
                "Check archive.url, its credentials and the network path to it.",
            )
        }),
    }
}

/// Warns of the extended TTLs at an external home. Its elected hub does, so that the site has one such finding.
fn of_external_home(site: &SiteStatus) -> Option<Finding> {
    let has_extended_ttls = site.health.is_external && site.epoch > Epoch::FIRST;
    let acts_as_home = site.stage == Stage::Leading && site.election.role == ElectionRole::Elected;
    (has_extended_ttls && acts_as_home).then(|| {
        Check::Health.finding(
            Level::Notice,
            format!("since the home has moved, {DIRECT_RENEWAL}"),
            "Keep all clients on gateways. To use etcd directly again, first run `meridian leave --all`.",
        )
    })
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
    let texts = [
        (*held_share > HELD_SHARE_MAX).then(|| format!(
            "the prefixes with local reads change so often that all writes wait {:.0} % of the time", held_share * 100.0
        )),
        (site.direct_writes > 0).then(|| "local reads are suspended, because clients write to etcd directly. Writes still wait".to_owned()),
        (setting.prefixes.iter().find(is_probed)).map(|prefix| format!(
            "with local reads of {prefix:?}, clients that read \"/\" or \"foo\" to learn the current revision can get an older one"
        )),
    ];
    let fix = "Name other prefixes with `meridian config set local_reads.prefixes=PREFIX`, or run `meridian config unset local_reads`.";
    texts
        .into_iter()
        .flatten()
        .map(|text| Check::Health.warning(text, fix))
        .collect::<Vec<_>>()
}

/// Checks a standby that can take over from a home that is up.
fn of_standby(installation: &Installation<'_>, standby: Standby<'_>) -> Vec<Finding> {
    let region = standby.region();
    let mut all = Vec::new();
    let mut add = |level, text, command, help| {
        let found = Check::Health.found(level, text).advise(command, help);
        all.push(found.due_to(Origin::Site(region.to_owned())));
    };
    if standby.is_behind() {
        let text = format!(
            "{region} is not keeping up: it is {} behind",
            revisions(installation.lag(standby))
        );
        add(Level::Warning, text, None, STANDBY);
    }
    let sites = standby
        .site
        .zip(installation.home_hub.and_then(ObservedNode::site));
    if let Some(reason) =
        sites.and_then(|(site, home)| site.health.switchover_problem(region, &home.health))
    {
        add(
            Level::Warning,
            format!("a switchover would be refused: {reason}"),
            None,
            STANDBY,
        );
    }
    if let Some(((site, home), home_region)) = sites.zip(installation.home) {
        let pairs = [
            (Level::Warning, (region, site), (home_region, home)),
            // This is the usual state of an adopted cluster.
            (Level::Notice, (home_region, home), (region, site)),
        ];
        for (level, (region, site), (other_region, other)) in pairs {
            if let Some(member) = other.health.oldest_member()
                && let Some(warning) = site.health.version_warning(region, other_region, member)
            {
                let text = format!(
                    "{warning}. Upgrade it, because a rebuild after a failover would give it a newer snapshot"
                );
                add(level, text, None, REBUILD);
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
        add(
            Level::Notice,
            format!("no verification in the last {VERIFICATION_DAYS_MAX} days"),
            Some("meridian mirror verify"),
            TEST_SITE,
        );
    }
    all
}

/// Warns unless all nodes have the same value of `name`. `values` has pairs of a value and a node.
fn compare<'a>(
    check: Check,
    name: &str,
    values: impl Iterator<Item = (&'a str, &'a str)>,
    fix: &str,
) -> Option<Finding> {
    let mut groups = BTreeMap::<_, BTreeSet<_>>::new();
    for (value, node) in values {
        groups.entry(value).or_default().insert(node);
    }
    let describe = |(value, nodes): (&&str, &BTreeSet<&str>)| {
        format!(
            "{value} ({})",
            nodes
                .iter()
                .copied()
                .take(FINDINGS_MAX)
                .collect::<Vec<_>>()
                .join(", ")
        )
    };
    let text = format!(
        "{name} is {}",
        groups
            .iter()
            .take(FINDINGS_MAX)
            .map(describe)
            .collect::<Vec<_>>()
            .join(" but ")
    );
    (!groups.is_empty()).then(|| check.finding(Level::Warning.when(groups.len() > 1), text, fix))
}

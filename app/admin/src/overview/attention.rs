//! Lists what needs attention, with a suggested command or a link to the docs.

use std::{cmp::Reverse, collections::BTreeSet};

use meridian_mirror::status::{State, VerifyVerdict};

use super::{
    installation::{HomeState, InstallationState, is_behind},
    model::{Finding, Help, Level, Standby, revisions},
    report::ObservedNode,
};

const FINDINGS_MAX: usize = 50;
const DRILL_DAYS_MAX: u64 = 30;
const VERIFICATION_DAYS_MAX: u64 = 7;

/// A file in `docs/` and one of its headings.
type Section = (&'static str, &'static str);

const RESTORE: Section = ("runbook.md", "Restore writes");
const PROMOTE: Section = ("runbook.md", "Without sites");
const REBUILD: Section = ("runbook.md", "When the old region returns");
const ARBITER: Section = ("availability.md", "Fail over by hand");
const ADD_SITE: Section = ("moving.md", "Add a site");
const TEST_SITE: Section = ("moving.md", "Monitor and test a site");
const FAILURES: Section = ("failures.md", "Failures");
const STANDBY: Section = (
    "failures.md",
    "The standby site and the link between the sites",
);
const UPGRADE: Section = ("operations.md", "Upgrade");
const DOCTOR: Section = ("operations.md", "Find what to fix");

#[cfg(test)]
pub(super) const SECTIONS: [Section; 10] = [
    ARBITER, RESTORE, PROMOTE, REBUILD, ADD_SITE, TEST_SITE, FAILURES, STANDBY, UPGRADE, DOCTOR,
];

impl Finding {
    fn new(level: Level, text: impl Into<String>, (file, section): Section) -> Self {
        let help = Help {
            file: file.to_owned(),
            section: section.to_owned(),
        };
        Self {
            level,
            text: text.into(),
            nodes: Vec::new(),
            command: None,
            run_on: None,
            help,
        }
    }

    fn about(self, node: &str) -> Self {
        Self {
            nodes: vec![node.to_owned()],
            ..self
        }
    }

    /// Suggests a command to run on the finding's nodes.
    fn command(self, arguments: &str) -> Self {
        Self {
            command: Some(format!("meridian {arguments}")),
            ..self
        }
    }

    fn run_on(self, node: &str) -> Self {
        Self {
            run_on: Some(node.to_owned()),
            ..self
        }
    }
}

pub(super) fn findings(installation: &InstallationState<'_>) -> Vec<Finding> {
    let observation = installation.observation;
    let mut all = Vec::from_iter(home_finding(installation));
    for (region, standby) in &installation.standbys {
        add_standby_findings(installation, region, standby, &mut all);
    }
    // Hubs first, so that their findings are kept if there are too many.
    let mut nodes = Vec::from_iter(observation.nodes.values());
    nodes.sort_by_key(|node| !node.is_hub());
    for node in nodes {
        all.extend(
            node_findings(installation, node)
                .into_iter()
                .map(|finding| finding.about(&node.name)),
        );
    }
    let versions = BTreeSet::from_iter(observation.responding().map(|node| &node.report.version));
    if versions.len() > 1 {
        all.push(Finding::new(
            Level::Notice,
            "The nodes run different versions. Finish the upgrade.",
            UPGRADE,
        ));
    }
    all.sort_by_key(|finding| Reverse(finding.level));
    let mut merged: Vec<Finding> = Vec::new();
    for finding in all {
        match merged.iter().position(|other| other.text == finding.text) {
            Some(index) => merged[index].nodes.extend(finding.nodes),
            None if merged.len() < FINDINGS_MAX => merged.push(finding),
            None => {}
        }
    }
    merged
}

fn home_finding(installation: &InstallationState<'_>) -> Option<Finding> {
    let critical = |text: &str, section| Finding::new(Level::Critical, text, section);
    Some(match (installation.home_state, installation.takeover()) {
        (_, Some(next)) if next.lacks_arbiter => {
            critical("Restore the arbiter, or the connection to it.", ARBITER)
                .command("doctor")
                .run_on(&next.standby.node)
        }
        (HomeState::Down, Some(next)) if next.is_automatic => critical(
            "If no failover follows within seconds, check the standby.",
            RESTORE,
        )
        .command("status")
        .run_on(&next.standby.node),
        (HomeState::Down, Some(next)) if next.standby.is_site => {
            let to = meridian_conf::check_name(next.region).map_or("REGION", |()| next.region);
            critical(
                "Rule out a partition and try to restore the home. Otherwise prepare a failover.",
                RESTORE,
            )
            .command(&format!(
                "move failover --to {to} --accept-loss any --dry-run"
            ))
            .run_on(&next.standby.node)
        }
        (HomeState::Down, Some(_)) => {
            critical("Restore the home, or promote the standby.", PROMOTE)
        }
        (HomeState::Down | HomeState::Unreachable, _) => {
            critical("Check the home's hubs, its etcd and the network.", RESTORE).command("doctor")
        }
        (HomeState::Up, None)
            if installation.sites.is_empty() && installation.standbys.is_empty() =>
        {
            critical(
                "No standby is connected. Start its mirror, or add a site in another region.",
                ADD_SITE,
            )
        }
        _ => return None,
    })
}

fn add_standby_findings(
    installation: &InstallationState<'_>,
    region: &str,
    standby: &Standby,
    all: &mut Vec<Finding>,
) {
    let (node, observation) = (&standby.node, installation.observation);
    let report = &observation.nodes[node].report;
    let Some(mirror) = &report.mirror else { return };
    if let Some(obstacle) = &standby.obstacle {
        let (section, command) = match mirror.state {
            State::Diverged if standby.is_site => (REBUILD, "move lost-tail"),
            _ => (STANDBY, "status"),
        };
        all.push(
            Finding::new(
                Level::Critical,
                format!("{region} cannot take over: {obstacle}."),
                section,
            )
            .command(command)
            .run_on(node),
        );
    } else if installation.home_state == HomeState::Up {
        if is_behind(standby) {
            let text = format!(
                "{region} is not keeping up: it is {} behind.",
                revisions(standby.lag_revisions)
            );
            all.push(
                Finding::new(Level::Warning, text, STANDBY)
                    .command("mirror status")
                    .run_on(node),
            );
        }
        let mut remind = |what: &str, last: Option<u64>, days: u64, command: &str| {
            if last.is_none_or(|last| observation.now_unix.saturating_sub(last) > days * 86_400) {
                all.push(
                    Finding::new(
                        Level::Notice,
                        format!("no {what} in the last {days} days"),
                        TEST_SITE,
                    )
                    .command(command)
                    .about(node),
                );
            }
        };
        if standby.can_drill {
            let last = report.overview.drill.as_ref().map(|last| last.at_unix);
            remind("drill", last, DRILL_DAYS_MAX, "move drill --config FILE");
        }
        let last = mirror
            .last_verify
            .as_ref()
            .filter(|last| last.verdict == VerifyVerdict::Equal);
        remind(
            "verification",
            last.map(|last| last.at_unix),
            VERIFICATION_DAYS_MAX,
            "mirror verify",
        );
    }
}

fn node_findings(installation: &InstallationState<'_>, node: &ObservedNode) -> Vec<Finding> {
    let (report, is_up) = (&node.report, installation.home_state == HomeState::Up);
    if !node.responds {
        // Gateways are queried through the home's hub. Without that hub, do not report them as missing.
        let is_missing = node.is_hub() || installation.home_hub.is_some();
        return Vec::from_iter(
            is_missing
                .then(|| Finding::new(Level::Warning, "no response", FAILURES).command("doctor")),
        );
    }
    // The verdict already reports an outage of the home, so hide its effects on nodes in other regions.
    let is_remote =
        installation.home_state == HomeState::Down && Some(&*node.region) != installation.home;
    let is_consequence = |text: &str| {
        is_remote
            && (text.starts_with("the home is unavailable")
                || text.to_lowercase().starts_with("mirror waiting"))
    };
    let problems = report.problems.iter().filter(|text| !is_consequence(text));
    let problems = problems.chain(
        report
            .not_ready
            .iter()
            .filter(|_| is_up && report.problems.is_empty()),
    );
    let mut all = Vec::from_iter(problems.map(|text| {
        let finding = Finding::new(Level::Warning, text, FAILURES);
        if text.contains("`meridian ") {
            finding
        } else {
            finding.command("status")
        }
    }));
    all.extend(report.host.findings.iter().map(|one| {
        let level = if one.level == "error" {
            Level::Critical
        } else {
            Level::Warning
        };
        Finding::new(level, &one.message, DOCTOR).command("doctor")
    }));
    if node.is_hub()
        && report.link.hub_role == "leading"
        && Some(&*node.region) != installation.home
    {
        let text = format!(
            "acts as the home, but the home is {}. If this lasts, one of them accepts writes that will be lost",
            installation.home_name()
        );
        all.push(Finding::new(Level::Critical, text, RESTORE).command("status"));
    }
    all
}

//! `meridian doctor`: checks a node and its peers, and suggests a fix for each problem. It changes nothing.

pub(crate) mod probes;

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use meridian_admin::{
    Check, Level, ListedMachine, MachineRole, Observation, ReportItem,
    client::{self, AdminClient},
    overview::review,
    printable::printable_line,
};
use meridian_conf::LoadError;
use meridian_installation::Directory;
use meridian_node::{NodeSpec, host};
use meridian_problems::Problem;
use meridian_runtime::{TaskGroup, unix_secs};
use serde_json::json;

use crate::command::{Exit, name_of, report};

#[derive(Args)]
#[command(after_help = "\
Checks configuration, certificates, clocks, ports, MTU, disk space, versions, etcd and the arbiter. \
Run it as the node's user. It changes nothing.

Exit codes: 0 no errors, 1 errors found, 2 invalid configuration.

Examples:
  # Check everything; the node does not have to be running
  meridian doctor
  # Check what a running node and its peers report
  meridian doctor --admin 127.0.0.1:19379")]
pub(crate) struct Options {
    /// Configuration file of a gateway or mirror, instead of --dir
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Also list each check that passed
    #[arg(short, long)]
    verbose: bool,
    /// Also exit with 1 if there are warnings
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    admin: AdminClient,
}

pub(crate) async fn run(options: &Options, tasks: &TaskGroup) -> Result<Exit> {
    let config = options.config.clone().or_else(|| options.admin.config());
    let (mut findings, invalid) = match config.as_deref().map(NodeSpec::load) {
        None => (check_remote(&options.admin).await, Vec::new()),
        Some(Ok(spec)) => (
            check_local(&spec, &options.admin, tasks).await,
            meridian_node::file_problems(&spec),
        ),
        Some(Err(LoadError::Invalid(_, problems))) => (Vec::new(), problems),
        Some(Err(error)) => (Vec::new(), vec![error.to_string()]),
    };
    for reason in invalid.iter().cloned() {
        findings.push(
            Check::Configuration
                .error(Problem::ConfigurationInvalid { reason })
                .report(),
        );
    }
    if config.is_some() && invalid.is_empty() {
        findings.push(
            Check::Configuration
                .ok("the configuration is valid")
                .report(),
        );
    }
    findings.sort();
    findings.dedup();
    let [errors, warnings] = [Level::Critical, Level::Warning].map(|level| count(&findings, level));
    let listed: Vec<_> = findings.iter().map(|finding| {
        json!({"check": finding.check, "code": finding.code, "level": label(finding.level), "node": finding.nodes.first(), "message": finding.text, "consequences": finding.consequences, "fix": advice(finding)})
    }).collect();
    report(
        &format!(
            "{}\n{}",
            render(&findings, options.verbose),
            totals(&findings)
        ),
        json!({ "errors": errors, "warnings": warnings, "findings": listed }),
    );
    Ok(if !invalid.is_empty() {
        Exit::InvalidConfig
    } else if errors > 0 || (options.strict && warnings > 0) {
        Exit::Failure
    } else {
        Exit::Success
    })
}

async fn check_remote(admin: &AdminClient) -> Vec<ReportItem> {
    match client::get_json(admin, "/status-all.json").await {
        Err(error) => {
            let error = format!("{error:#}");
            vec![
                Check::Health
                    .error(Problem::NodeUnreachable { error })
                    .report(),
            ]
        }
        Ok(observation) => {
            let skipped = Check::Ports.found(Level::Unknown, Problem::PeersNotProbed);
            review(&observation, None, vec![skipped])
        }
    }
}

async fn check_local(spec: &NodeSpec, admin: &AdminClient, tasks: &TaskGroup) -> Vec<ReportItem> {
    let name = format!("{}/{}", spec.conf.node.region, spec.conf.node.name);
    let mut findings = Vec::new();
    let mut observation = Observation::default();
    let mut is_stopped = false;
    observation.restart(unix_secs());
    let inconclusive = |error| {
        Check::Health.warning(Problem::NodeNotQueried {
            error: format!("{error:#}"),
        })
    };
    match admin.or_configured(&spec.conf.admin) {
        Err(error) => findings.push(inconclusive(error)),
        Ok(admin) => match client::get_json::<Observation>(&admin, "/status-all.json").await {
            Ok(found) if found.observer == name => observation = found,
            Err(error) if client::is_inconclusive(&error) => findings.push(inconclusive(error)),
            Ok(_) | Err(_) => {
                is_stopped = true;
                findings.push(Check::Health.warning(Problem::NodeStopped));
                findings.extend(host::check_ports_free(spec));
            }
        },
    }
    let (paths, hubs, mut clusters) = tokio::join!(
        probes::probe_paths(spec, is_stopped),
        probes::probe_hubs(spec, is_stopped, &mut observation, tasks),
        probes::probe_clusters(spec, tasks)
    );
    // A managed member runs only with its node.
    if is_stopped && meridian_node::space_quota(spec).is_some() {
        clusters.retain(|finding| finding.check != Check::Etcd);
    }
    if observation.machines.is_empty() {
        observation.machines = essential_machines(spec).unwrap_or_default();
    }
    let own = findings
        .into_iter()
        .chain(paths)
        .chain(hubs)
        .chain(clusters)
        .map(|finding| finding.about(&name));
    review(
        &observation,
        Some((&name, &host::inspect(spec))),
        own.collect(),
    )
}

/// Returns the hubs and the witnesses, for when the node cannot list them.
fn essential_machines(spec: &NodeSpec) -> Option<Vec<ListedMachine>> {
    let dir = Directory::new(spec.conf.node.installation.as_ref()?).ok()?;
    let mut machines = meridian_node::listed_machines(&dir.record().ok()?.0);
    machines.retain(|machine| machine.role != MachineRole::Gateway);
    Some(machines)
}

fn count(findings: &[ReportItem], level: Level) -> usize {
    findings
        .iter()
        .filter(|finding| finding.level == level)
        .count()
}

/// Counts a finding that several nodes share once, as [`render`] lists it.
fn totals(findings: &[ReportItem]) -> String {
    let merged = ReportItem::merge(findings.iter().cloned(), usize::MAX);
    let [errors, warnings] = [Level::Critical, Level::Warning].map(|level| count(&merged, level));
    format!("errors: {errors}, warnings: {warnings}")
}

fn label(level: Level) -> &'static str {
    match level {
        Level::Ok => "ok",
        Level::Notice => "notice",
        Level::Unknown => "skipped",
        Level::Warning => "warning",
        Level::Critical => "error",
    }
}

/// Returns what to do about a finding.
pub(crate) fn advice(finding: &ReportItem) -> Option<String> {
    let place = finding
        .run_on
        .as_ref()
        .map_or(String::new(), |node| format!(" on {node}"));
    let command = finding
        .command
        .as_ref()
        .map(|command| format!("Run `{command}`{place}."));
    let help = finding
        .code
        .as_ref()
        .map(|code| format!("See docs/runbook.md#{code}."));
    [finding.fix.clone(), command, help]
        .into_iter()
        .flatten()
        .reduce(|all, next| all + " " + &next)
}

/// Formats sorted findings, the causes of others first. A finding that several nodes share is listed once.
fn render(findings: &[ReportItem], verbose: bool) -> String {
    let is_cause = |finding: &&ReportItem| finding.names_nodes || !finding.consequences.is_empty();
    let mut lines: Vec<_> =
        ReportItem::merge(findings.iter().rev().filter(is_cause).cloned(), usize::MAX)
            .iter()
            .flat_map(describe)
            .collect();
    for group in findings.chunk_by(|a, b| a.check == b.check) {
        lines.push(format!(
            "{:<14} {} of {} passed",
            name_of(group[0].check),
            count(group, Level::Ok),
            group.len()
        ));
        let shown = group
            .iter()
            .filter(|finding| !is_cause(finding) && (verbose || finding.level != Level::Ok));
        lines.extend(
            ReportItem::merge(shown.cloned(), usize::MAX)
                .iter()
                .flat_map(describe),
        );
    }
    // Replace control characters, so that text from another node cannot inject lines into the report.
    lines
        .iter()
        .map(|line| printable_line(line) + "\n")
        .collect()
}

fn describe(finding: &ReportItem) -> Vec<String> {
    let level = label(finding.level).to_uppercase();
    let mut lines = vec![format!("  {level:<8} {}", finding.headline())];
    lines.extend(
        finding
            .consequences
            .iter()
            .map(|text| format!("           - {text}")),
    );
    lines.extend(advice(finding).map(|advice| format!("           Fix: {advice}")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_problems_without_control_characters() {
        let findings = [
            Check::Disk.ok("free").report(),
            Check::Disk
                .error(Problem::FailoverRefused {
                    reason: "full\x1b[2J".into(),
                    fix: "Free\nspace".into(),
                })
                .about("eu/a")
                .report(),
        ];
        let expected = "disk           1 of 2 passed\n  ERROR    eu/a: automatic failover refused: full [2J\n           \
            Fix: Free space. See docs/runbook.md#failover-refused.\n";
        assert_eq!(render(&findings, false), expected);
    }

    #[test]
    fn warning_that_several_nodes_share_is_listed_once() {
        let slow = Problem::DiskSlow { sync_ms: 200 };
        let findings = [
            ("eu/a", Problem::Starting),
            ("eu/a", slow),
            ("us/b", Problem::Starting),
        ]
        .map(|(node, problem)| Check::Disk.warning(problem).about(node).report());
        let report = render(&findings, false);
        assert!(
            report.contains("WARNING  eu/a, us/b: it is starting\n"),
            "{report}"
        );
        assert_eq!(report.matches("WARNING").count(), 2, "{report}");
        assert_eq!(totals(&findings), "errors: 0, warnings: 2");
    }
}

//! `meridian doctor`: checks a node and its peers, and suggests a fix for each problem. It changes nothing.

mod peers;
mod probes;

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::Result;
use clap::Args;
use meridian_admin::{
    client::{
        AdminClient, {self},
    },
    finding::{Check, Finding, Level},
    printable::printable_line,
};
use meridian_conf::{Conf, LoadError};
use meridian_node::host;
use meridian_runtime::{TaskGroup, unix_ms};
use peers::{Peers, text};
use serde_json::{Value, json};

use crate::{
    command::{Exit, report},
    status::render::items,
};

#[derive(Args)]
#[command(after_help = "\
Checks configuration, certificates, clocks, ports, MTU, disk space, versions, etcd and the arbiter. \
Run it as the node's user. It changes nothing.

Exit codes: 0 no errors, 1 errors found, 2 invalid configuration.

Examples:
  # Check everything; the node does not have to be running
  meridian doctor --config /etc/meridian/meridian.toml
  # Check what a running node and its peers report
  meridian doctor --admin 127.0.0.1:19379")]
pub(crate) struct Options {
    /// The node's configuration file. Without it, hubs and etcd members are not probed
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
    let (mut findings, invalid) = match options.config.as_deref().map(meridian_conf::load) {
        None => (check_remote(&options.admin).await, Vec::new()),
        Some(Ok(conf)) => (
            check_local(&conf, &options.admin, tasks).await,
            meridian_node::file_problems(&conf),
        ),
        Some(Err(LoadError::Invalid(_, problems))) => (Vec::new(), problems),
        Some(Err(error)) => (Vec::new(), vec![error.to_string()]),
    };
    let fix = "Correct the file. See docs/reference/configuration.md.";
    findings.extend(
        invalid
            .iter()
            .map(|problem| Check::Configuration.error(problem, fix)),
    );
    if options.config.is_some() && invalid.is_empty() {
        findings.push(Check::Configuration.ok("the configuration is valid"));
    }
    findings.sort();
    findings.dedup();
    let [errors, warnings] = [Level::Error, Level::Warning].map(|level| count(&findings, level));
    report(
        &format!(
            "{}\nerrors: {errors}, warnings: {warnings}",
            render(&findings, options.verbose)
        ),
        json!({ "errors": errors, "warnings": warnings, "findings": findings }),
    );
    Ok(if !invalid.is_empty() {
        Exit::InvalidConfig
    } else if errors > 0 || (options.strict && warnings > 0) {
        Exit::Failure
    } else {
        Exit::Success
    })
}

async fn check_remote(admin: &AdminClient) -> Vec<Finding> {
    let mut peers = Peers::default();
    if let Err(error) = query_node(admin, &mut peers).await {
        return vec![Check::Health.error(
            format!("{error:#}"),
            "Pass --config FILE to check a node that is not running.",
        )];
    }
    let mut findings = Vec::from_iter(query_peers(admin, &mut peers).await);
    findings.push(Check::Ports.finding(
        Level::Skipped,
        "hubs, etcd and the arbiter were not probed",
        "Pass --config FILE.",
    ));
    findings.extend(peers.evaluate(None));
    findings
}

async fn check_local(conf: &Conf, admin: &AdminClient, tasks: &TaskGroup) -> Vec<Finding> {
    let name = format!("{}/{}", conf.node.region, conf.node.name);
    let (mut findings, mut peers, mut is_stopped) = (Vec::new(), Peers::default(), false);
    let inconclusive = |error: anyhow::Error| {
        Check::Health.warning(
            format!("{error:#}"),
            "Run this as the node's user, or pass --admin and its credentials.",
        )
    };
    match admin.or_configured(&conf.admin) {
        Err(error) => findings.push(inconclusive(error)),
        Ok(admin) => match query_node(&admin, &mut peers).await {
            Ok(node) if node == name => findings.extend(query_peers(&admin, &mut peers).await),
            Err(error) if client::is_inconclusive(&error) => findings.push(inconclusive(error)),
            Ok(_) | Err(_) => {
                (is_stopped, peers) = (true, Peers::default());
                findings.push(Check::Health.warning(
                    "the node is not running",
                    "Start its service, or use `meridian run`.",
                ));
                findings.extend(host::check_ports_free(conf));
            }
        },
    }
    let (hubs, clusters) = tokio::join!(
        probes::probe_hubs(conf, is_stopped, &mut peers, tasks),
        probes::probe_clusters(conf, tasks)
    );
    let own = findings
        .into_iter()
        .chain(hubs)
        .chain(clusters)
        .map(|finding| finding.on_node(&name));
    own.chain(peers.evaluate(Some((name.clone(), host::inspect(conf)))))
        .collect()
}

/// Adds the node at `admin` to `peers`, and returns its name.
async fn query_node(admin: &AdminClient, peers: &mut Peers) -> Result<String> {
    let started = unix_ms();
    let status = get_json(admin, "/status.json").await?;
    let name = node_name(&status);
    peers.add(name.clone(), Ok(status), started..=unix_ms());
    Ok(name)
}

/// Adds all nodes that the node at `admin` can reach. Returns a finding if that fails.
async fn query_peers(admin: &AdminClient, peers: &mut Peers) -> Option<Finding> {
    let started = unix_ms();
    let all = match get_json(admin, "/status-all.json").await {
        Ok(all) => all,
        Err(error) => {
            let message = format!("cannot list the other nodes: {}", error.root_cause());
            return Some(Check::Health.finding(
                Level::Skipped,
                message,
                "Run `meridian doctor` on a hub.",
            ));
        }
    };
    for node in items(&all["nodes"]) {
        let status = node
            .get("status")
            .cloned()
            .ok_or_else(|| text(&node["missing"]).to_owned());
        peers.add(node_name(node), status, started..=unix_ms());
    }
    None
}

async fn get_json(admin: &AdminClient, path: &str) -> Result<Value> {
    Ok(client::get(admin, path).await?.parse()?)
}

fn node_name(node: &Value) -> String {
    format!("{}/{}", text(&node["region"]), text(&node["node"]))
}

fn count(findings: &[Finding], level: Level) -> usize {
    findings
        .iter()
        .filter(|finding| finding.level == level)
        .count()
}

/// Formats sorted findings. A finding that several nodes share is listed once.
fn render(findings: &[Finding], verbose: bool) -> String {
    let mut lines = Vec::new();
    for group in findings.chunk_by(|a, b| a.check == b.check) {
        let (check, passed) = (json!(group[0].check), count(group, Level::Ok));
        lines.push(format!(
            "{:<14} {passed} of {} passed",
            text(&check),
            group.len()
        ));
        let mut shown = BTreeMap::<_, Vec<&str>>::new();
        for finding in group {
            if verbose || finding.level != Level::Ok {
                let key = (finding.level, &finding.message, &finding.fix);
                let nodes = shown.entry(key).or_default();
                nodes.extend(finding.node.as_deref());
            }
        }
        for ((level, message, fix), nodes) in shown {
            let level = text(&json!(level)).to_uppercase();
            let (nodes, colon) = (nodes.join(", "), if nodes.is_empty() { "" } else { ": " });
            lines.push(format!("  {level:<8} {nodes}{colon}{message}"));
            lines.extend(fix.as_ref().map(|fix| format!("           Fix: {fix}")));
        }
    }
    // Replace control characters, so that text from another node cannot inject lines into the report.
    lines
        .iter()
        .map(|line| printable_line(line) + "\n")
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_problems_without_control_characters() {
        let findings = [
            Check::Disk.ok("free"),
            Check::Disk
                .error("full\x1b[2J", "Free\nspace.")
                .on_node("eu/a"),
        ];
        let expected = "disk           1 of 2 passed\n  ERROR    eu/a: full [2J\n           Fix: Free space.\n";
        assert_eq!(render(&findings, false), expected);
    }

    #[test]
    fn warning_that_several_nodes_share_is_listed_once() {
        let findings = [("eu/a", "low"), ("eu/a", "slow"), ("us/b", "low")]
            .map(|(node, message)| Check::Disk.warning(message, "Replace it.").on_node(node));
        let report = render(&findings, false);
        assert!(report.contains("WARNING  eu/a, us/b: low\n"), "{report}");
        assert_eq!(report.matches("WARNING").count(), 2, "{report}");
    }
}

//! Evaluates and compares the status documents of nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use indicatif::HumanDuration;
use meridian_admin::finding::{Check, Finding, Level};
use meridian_node::host::HostReport;
use serde::Deserialize;
use serde_json::Value;

use crate::status::render::items;

const CLOCK_SKEW_MAX_MS: i64 = 1000;

/// Smaller payloads cause a warning: one more tunnel would push them below QUIC's minimum of 1,200 bytes.
const UDP_PAYLOAD_LOW: u64 = 1230;

pub(super) const MTU_FIX: &str =
    "Raise the MTU of the interfaces and tunnels on this path. Links need at least 1280.";
const RUNBOOK: &str = "See docs/runbook.md.";

struct Response {
    status: Result<Value, String>,
    /// This machine's clock before and after the request, in Unix milliseconds.
    during: RangeInclusive<i64>,
}

/// The status of each node, by `REGION/NAME`.
#[derive(Default)]
pub(super) struct Peers(BTreeMap<String, Response>);

impl Peers {
    /// Keeps a node's first successful response.
    pub(super) fn add(
        &mut self,
        node: String,
        status: Result<Value, String>,
        during: RangeInclusive<i64>,
    ) {
        if self.0.get(&node).is_none_or(|known| known.status.is_err()) {
            self.0.insert(node, Response { status, during });
        }
    }

    /// Returns the findings for all nodes.
    ///
    /// `local` is the local node's name and the host report that this command made for it. If that node also
    /// sent its own host report, only the errors in it are added.
    pub(super) fn evaluate(&self, local: Option<(String, HostReport)>) -> Vec<Finding> {
        let (mut findings, mut hosts) = (Vec::new(), Vec::new());
        let mut versions = NodesByValue::from([(
            env!("CARGO_PKG_VERSION").to_owned(),
            ["this command".to_owned()].into(),
        )]);
        for (node, Response { status, during }) in &self.0 {
            let mut add = |finding: Finding| findings.push(finding.on_node(node));
            let status = match status {
                Ok(status) => status,
                Err(error) => {
                    add(Check::Health.error(
                        format!("no status: {error}"),
                        "Run `meridian doctor --config FILE` on that node.",
                    ));
                    continue;
                }
            };
            versions
                .entry(text(&status["version"]).to_owned())
                .or_default()
                .insert(node.clone());
            check_health(status)
                .into_iter()
                .chain(check_mtu(status))
                .for_each(&mut add);
            let Ok(mut host) = HostReport::deserialize(&status["host"]) else {
                add(Check::Versions.finding(
                    Level::Skipped,
                    "does not report its clock, certificates and disk",
                    "Upgrade it.",
                ));
                continue;
            };
            add(check_clock(host.time_ms, during));
            if local.as_ref().is_some_and(|(name, _)| name == node) {
                // `local` repeats these checks, but possibly as a more privileged user. Keep the node's
                // own errors, which this command may not be able to reproduce.
                host.findings
                    .retain(|finding| finding.level == Level::Error);
            }
            hosts.push((node.clone(), host));
        }
        let mut settings = BTreeMap::<String, NodesByValue>::new();
        for (node, host) in hosts.into_iter().chain(local) {
            findings.extend(
                host.findings
                    .into_iter()
                    .map(|finding| finding.on_node(&node)),
            );
            for (key, value) in host.shared_settings {
                settings
                    .entry(key)
                    .or_default()
                    .entry(value)
                    .or_default()
                    .insert(node.clone());
            }
        }
        findings.push(check_agreement(
            Check::Versions,
            "Meridian",
            &versions,
            "Finish the upgrade. See docs/upgrade.md.",
        ));
        let fix = "Use the same value at every site, and restart the hubs that you changed.";
        findings.extend(
            settings
                .iter()
                .map(|(key, values)| check_agreement(Check::Configuration, key, values, fix)),
        );
        findings
    }
}

/// The nodes that report each value.
type NodesByValue = BTreeMap<String, BTreeSet<String>>;

fn check_agreement(check: Check, name: &str, groups: &NodesByValue, fix: &str) -> Finding {
    let describe = |(value, nodes): (&String, &BTreeSet<String>)| {
        format!(
            "{value} ({})",
            Vec::from_iter(nodes.iter().map(String::as_str)).join(", ")
        )
    };
    let values = Vec::from_iter(groups.iter().map(describe)).join(" but ");
    check.finding(
        Level::warning_if(groups.len() > 1),
        format!("{name} is {values}"),
        fix,
    )
}

fn check_health(status: &Value) -> Vec<Finding> {
    let mut findings = vec![match status["ready"] == true {
        true => Check::Health.ok("ready"),
        false => Check::Health.error(
            format!("not ready: {}", text(&status["not_ready"])),
            RUNBOOK,
        ),
    }];
    findings.extend(
        items(&status["problems"]).map(|problem| Check::Health.error(text(problem), RUNBOOK)),
    );
    for member in items(&status["home"]["endpoints"]) {
        findings.extend(
            member["warning"]
                .as_str()
                .map(|bugs| etcd_bugs(text(&member["url"]), bugs)),
        );
    }
    findings
}

pub(super) fn etcd_bugs(url: &str, bugs: &str) -> Finding {
    Check::Versions.warning(
        format!("{url}: {bugs}"),
        "Upgrade etcd, one member at a time.",
    )
}

fn check_mtu(status: &Value) -> impl Iterator<Item = Finding> {
    items(&status["link"]["peers"]).filter_map(|link| {
        let bytes = link["mtu"].as_u64()?;
        let message = format!(
            "the link to {} carries UDP payloads of {bytes} bytes",
            text(&link["peer"])
        );
        Some(Check::Mtu.finding(Level::warning_if(bytes < UDP_PAYLOAD_LOW), message, MTU_FIX))
    })
}

/// Checks a node's clock for skew. The node sampled `time_ms` at an unknown moment during the request, so only
/// a value outside `during` proves a skew.
fn check_clock(time_ms: i64, during: &RangeInclusive<i64>) -> Finding {
    let (ahead, behind) = (
        time_ms.saturating_sub(*during.end()),
        during.start().saturating_sub(time_ms),
    );
    let (skew, direction) = (ahead, "ahead of").max((behind, "behind"));
    if skew <= CLOCK_SKEW_MAX_MS {
        let bound = ahead.unsigned_abs().max(behind.unsigned_abs());
        return Check::Clocks.ok(format!("the clock is within {bound} ms of this machine's"));
    }
    Check::Clocks.warning(
        format!(
            "the clock is {} {direction} this machine's",
            HumanDuration(Duration::from_millis(skew.unsigned_abs()))
        ),
        "Enable NTP on both machines. Certificate checks depend on the clock.",
    )
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("unknown")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_fault_of_a_peer_is_reported_under_its_check() {
        let healthy = json!({
            "version": env!("CARGO_PKG_VERSION"), "ready": true, "problems": [], "link": {"peers": [{"mtu": 1452}]},
            "host": {"time_ms": 12_000, "findings": [], "shared_settings": {"move.first": "us"}},
        });
        for (path, value, expected) in [
            ("/host/time_ms", json!(14_500), None),
            ("/host/time_ms", json!(16_000), Some(Check::Clocks)),
            ("/host/time_ms", json!(i64::MIN), Some(Check::Clocks)),
            (
                "/host/shared_settings/move.first",
                json!("eu"),
                Some(Check::Configuration),
            ),
            (
                "/host/findings",
                json!([Check::Disk.error("full", "")]),
                Some(Check::Disk),
            ),
            ("/host", Value::Null, Some(Check::Versions)),
            ("/version", json!("0.0.1"), Some(Check::Versions)),
            ("/link/peers/0/mtu", json!(1200), Some(Check::Mtu)),
            ("/problems", json!(["diverged"]), Some(Check::Health)),
        ] {
            let (mut peers, mut faulty) = (Peers::default(), healthy.clone());
            *faulty.pointer_mut(path).unwrap() = value;
            peers.add("us/a".into(), Ok(healthy.clone()), 10_000..=14_000);
            peers.add("eu/b".into(), Ok(faulty), 10_000..=14_000);
            let faults = peers
                .evaluate(None)
                .into_iter()
                .filter(|finding| finding.level != Level::Ok);
            assert_eq!(
                Vec::from_iter(faults.map(|finding| finding.check)),
                expected.as_slice(),
                "{path}"
            );
        }
    }
}

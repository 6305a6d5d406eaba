//! The status document of a node, and the problems that it lists.
//!
//! Readiness only shows whether the node can serve clients. A ready node may still have lost its home or its
//! standby, which appears as a problem.

use std::net::SocketAddr;

use meridian_admin::mirror::describe_state;
use meridian_delegate::{LinkRole, LinkStatus};
use meridian_engine::{Engine, EngineStatus};
use meridian_gateway_consul::FrontendStatus as ConsulStatus;
use meridian_gateway_etcd::FrontendStatus;
use meridian_home::HomeStatus;
use meridian_mirror::status::{MirrorStatus, State, VerifyVerdict};
use meridian_revlog::topology::{Phase, RejectedRecords};
use meridian_runtime::StopReport;
use meridian_site::{ElectionStatus, FailoverStatus, SiteHealth};
use serde::Serialize;

/// `/status.json`.
#[derive(Debug, Serialize)]
pub(super) struct NodeStatus {
    pub(super) version: &'static str,
    pub(super) role: &'static str,
    pub(super) uptime_seconds: u64,
    pub(super) ready: bool,
    /// Why it is not ready.
    pub(super) not_ready: Option<String>,
    /// What needs an operator's attention, whether or not the node is ready.
    pub(super) problems: Vec<String>,
    /// The checks of this machine, for `meridian doctor`.
    pub(super) host: crate::host::HostReport,
    /// The etcd frontend's address.
    pub(super) listen: Option<SocketAddr>,
    /// Open connections of etcd clients.
    pub(super) connections: u64,
    #[serde(flatten)]
    pub(super) engine: EngineStatus,
    /// The etcd frontend's counters.
    pub(super) etcd: Option<FrontendStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) consul: Option<ConsulReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) zookeeper: Option<serde_json::Value>,
    /// Sent only to other nodes, for the status page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) overview: Option<Box<serde_json::value::RawValue>>,
    /// Topology records that this node has ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rejected_topology_records: Option<RejectedRecords>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<LinkStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mirror: Option<MirrorStatus>,
    /// Whether this site's cluster could become the home. The home's hub reads this before a switchover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fitness: Option<SiteHealth>,
    /// Present on the hubs of a site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) election: Option<ElectionStatus>,
    /// Present on the hubs of a site while one of them is elected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) failover: Option<FailoverStatus>,
}

#[derive(Debug, Serialize)]
pub(super) struct ConsulReport {
    pub(super) http: SocketAddr,
    pub(super) dns: Option<SocketAddr>,
    #[serde(flatten)]
    pub(super) frontend: ConsulStatus,
}

impl NodeStatus {
    pub(super) fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("all map keys are strings")
    }
}

/// Adds advice to the reason for not being ready, if no hub is reachable.
pub(super) fn with_link_advice(why: String, link: Option<&LinkStatus>) -> String {
    match link {
        Some(LinkStatus {
            role: LinkRole::Delegate | LinkRole::Member,
            hub: None,
            ..
        }) => format!(
            "{why}; no hub is reachable: check link.hubs, and that their UDP ports can be reached from here"
        ),
        Some(_) | None => why,
    }
}

/// Logs the tasks that were aborted or are stuck. Returns whether all have ended.
pub fn all_ended(component: &str, report: &StopReport) -> bool {
    let StopReport { aborted, stuck } = report;
    if !aborted.is_empty() {
        tracing::warn!(
            component,
            count = aborted.len(),
            tasks = join_first_names(aborted),
            "tasks aborted at the deadline"
        );
    }
    if !stuck.is_empty() {
        tracing::error!(
            component,
            count = stuck.len(),
            tasks = join_first_names(stuck),
            "tasks did not stop"
        );
    }
    stuck.is_empty()
}

fn join_first_names(names: &[String]) -> String {
    names[..names.len().min(8)].join(",")
}

/// Problems of the home, as seen from this node.
pub(super) fn home_problems(engine: &Engine, lacks_hub: bool) -> Vec<String> {
    let status = engine.status();
    let Some(error) = &status.home_error else {
        return member_problems("home", &status.home);
    };
    let is_moving = engine
        .topology()
        .borrow()
        .as_ref()
        .is_some_and(|record| record.phase != Phase::Open);
    let advice = match lacks_hub {
        true => "No hub is reachable: check the home's hub and the network path to it",
        false if is_moving => "A switchover is in progress",
        false => "If its etcd has lost quorum for good, run `meridian move survey`",
    };
    vec![format!("the home is unavailable: {error}. {advice}")]
}

/// One problem for each unhealthy member of `cluster`. `role` names the cluster in the messages.
pub(super) fn member_problems(role: &str, cluster: &HomeStatus) -> Vec<String> {
    let unhealthy = cluster.endpoints.iter().filter(|member| !member.healthy);
    unhealthy
        .map(|member| {
            let error = member.last_error.as_deref().unwrap_or("not connected");
            format!("{role} member {} is unhealthy: {error}", member.url)
        })
        .collect()
}

pub(super) fn mirror_problems(mirror: &MirrorStatus) -> Vec<String> {
    let mut problems = Vec::new();
    if mirror.state != State::Following {
        problems.push(format!(
            "mirror {}",
            describe_state(mirror.state, &mirror.reason)
        ));
    }
    if let Some(verified) = &mirror.last_verify
        && verified.verdict == VerifyVerdict::Different
    {
        problems.push(format!("the last verification failed: {}", verified.result));
    }
    // The warning is refreshed twice a minute; the mirror may have caught up since.
    if mirror.eta_seconds != Some(0.0) {
        problems.extend(mirror.compaction.warning.clone());
    }
    problems
}

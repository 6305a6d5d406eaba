//! The status document of a node, and the problems that it lists.
//!
//! Readiness only says whether the node can serve clients. A ready node may still have lost its home or its
//! standby, which appears as a problem.

use std::net::SocketAddr;

use meridian_delegate::{LinkStatus, LinkRole};
use meridian_engine::EngineStatus;
use meridian_gateway_consul::FrontendStatus as ConsulStatus;
use meridian_gateway_etcd::FrontendStatus;
use meridian_mirror::{site::Fitness, status::MirrorStatus};
use meridian_revlog::topology::RejectedRecords;
use meridian_runtime::StopReport;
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
    /// The etcd frontend's address.
    pub(super) listen: Option<SocketAddr>,
    /// Open connections of etcd clients.
    pub(super) connections: u64,
    #[serde(flatten)]
    pub(super) engine: EngineStatus,
    /// The etcd frontend's counters.
    pub(super) door: Option<FrontendStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) consul: Option<ConsulReport>,
    /// Topology records that this node has ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rejected_topology_records: Option<RejectedRecords>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<LinkStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mirror: Option<MirrorStatus>,
    /// Whether this site's cluster could become the home. The home's hub reads this before a switchover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fitness: Option<Fitness>,
}

#[derive(Debug, Serialize)]
pub(super) struct ConsulReport {
    pub(super) http: SocketAddr,
    pub(super) dns: Option<SocketAddr>,
    #[serde(flatten)]
    pub(super) door: ConsulStatus,
}

impl NodeStatus {
    pub(super) fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("a status has text keys and plain values only")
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
            "{why}; linked to no hub: check link.hubs, and that their UDP ports can be reached from here"
        ),
        Some(_) | None => why,
    }
}

/// Logs the tasks that were aborted or are stuck. Returns whether all have ended.
pub(crate) fn all_ended(what: &str, report: &StopReport) -> bool {
    let StopReport { aborted, stuck } = report;
    if !aborted.is_empty() {
        tracing::warn!(component = what, count = aborted.len(), tasks = first(aborted), "tasks aborted at the deadline");
    }
    if !stuck.is_empty() {
        tracing::error!(component = what, count = stuck.len(), tasks = first(stuck), "tasks did not stop");
    }
    stuck.is_empty()
}

fn first(names: &[String]) -> String {
    names[..names.len().min(8)].join(",")
}

//! What a node tells of itself: `/status.json`, and how its rooms stopped.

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
    /// Where the etcd door listens, if there is one.
    pub(super) listen: Option<SocketAddr>,
    /// Client connections open.
    pub(super) connections: u64,
    /// Node, region, epoch, revision, staleness, home, watchers.
    #[serde(flatten)]
    pub(super) engine: EngineStatus,
    /// The etcd door's counters.
    pub(super) door: Option<FrontendStatus>,
    /// The Consul door, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) consul: Option<ConsulReport>,
    /// Topology records that this node has ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rejected_topology_records: Option<RejectedRecords>,
    /// What goes over links, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<LinkStatus>,
    /// The mirror, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mirror: Option<MirrorStatus>,
    /// Whether its cluster could be the home, if this is a site: the home's hub reads it here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fitness: Option<Fitness>,
}

/// What a node tells of its Consul door.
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

/// Why a node is not ready, with what is to be done about it where its links have a part in it.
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

/// Logs what a stop had to abort at its deadline, which is a stop in order still; whether everything
/// has ended.
pub(crate) fn all_ended(what: &str, report: &StopReport) -> bool {
    let StopReport { aborted, stuck } = report;
    if !aborted.is_empty() {
        tracing::warn!(what, count = aborted.len(), tasks = ?first(aborted), "aborted at the deadline");
    }
    if !stuck.is_empty() {
        tracing::error!(what, count = stuck.len(), tasks = ?first(stuck), "tasks did not stop");
    }
    stuck.is_empty()
}

/// Enough names to see what they are.
fn first(names: &[String]) -> &[String] {
    const SHOWN: usize = 8;
    &names[..names.len().min(SHOWN)]
}

//! The parts of other nodes' status documents that the overview uses. Those nodes may run an older release or
//! be compromised.

use std::{collections::BTreeMap, net::SocketAddr};

use meridian_delegate::NodeDocument;
use meridian_mirror::status::MirrorStatus;
use meridian_revlog::topology::Topology;
use meridian_site::{FailoverStatus, MoveStatus, SiteHealth, drill::Record};
use serde::{Deserialize, Serialize};

use super::history::History;
use crate::printable::{parse_printable, printable_truncated};

const DOCUMENT_BYTES_MAX: usize = 1 << 20;
const PROBLEMS_MAX: usize = 16;
const NODES_MAX: usize = 2048;
pub const MOVES_MAX: usize = 32;

/// How long a node that has disappeared is still listed.
const MISSING_SECONDS_MAX: u64 = 600;

/// The reports that one node, the observer, has collected.
#[derive(Default)]
pub struct Observation {
    pub now_unix: u64,
    pub observer: String,
    /// The observer's own verified topology record.
    pub topology: Option<Topology>,
    pub nodes: BTreeMap<String, ObservedNode>,
}

#[derive(Default)]
pub struct ObservedNode {
    pub(super) name: String,
    pub(super) region: String,
    /// Whether its certificate has the hub right.
    pub(super) has_hub_right: bool,
    /// The `host:port` at which a hub responded.
    pub address: Option<String>,
    /// Whether it responded to the last query. If not, `report` is empty or outdated.
    pub(super) responds: bool,
    pub(super) report: Report,
    /// When it last appeared in the result of a query, even as a node that did not respond.
    listed_unix: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) version: Option<String>,
    pub(super) role: String,
    pub(super) not_ready: Option<String>,
    pub(super) problems: Vec<String>,
    pub(super) connections: u64,
    pub(super) epoch: u64,
    pub(super) revision: i64,
    pub(super) staleness_ms: Option<u64>,
    pub(super) home_has_leader: bool,
    pub(super) link: LinkReport,
    pub(super) mirror: Option<MirrorStatus>,
    /// The health of the site's etcd cluster. Only the hubs of a site report it.
    pub(super) fitness: Option<SiteHealth>,
    pub(super) election: Option<ElectionReport>,
    pub(super) host: HostReport,
    pub(super) overview: OverviewData,
}

/// The node's checks of its own certificates, disks and configuration.
#[derive(Default, Deserialize)]
pub(super) struct HostReport {
    pub(super) findings: Vec<HostFinding>,
}

#[derive(Deserialize)]
pub(super) struct HostFinding {
    pub(super) level: String,
    pub(super) message: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LinkReport {
    pub(super) role: String,
    #[serde(alias = "posture")]
    pub(super) hub_role: String,
    pub(super) hub: Option<String>,
    pub(super) peers: Vec<PeerReport>,
}

#[derive(Deserialize)]
pub(super) struct PeerReport {
    pub(super) peer: String,
    pub(super) rtt_ms: f64,
}

#[derive(Deserialize)]
pub(super) struct ElectionReport {
    pub(super) role: String,
}

/// Extra fields in a node's status, which other nodes need to build their overview.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OverviewData {
    pub admin: Option<SocketAddr>,
    pub admin_tls: bool,
    /// Present on the elected hub of a site.
    pub failover: Option<FailoverStatus>,
    /// Time since the standby was last known to have every write.
    pub incomplete_seconds: Option<f64>,
    /// Whether this node can run a drill and store its result.
    pub can_drill: bool,
    pub drill: Option<Record>,
    pub journal: Journal,
    pub history: History,
}

/// A hub's details of past moves. The topology record has neither times nor failed moves.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Journal {
    /// The moves that this hub performed, without their steps.
    pub moves: Vec<MoveStatus>,
    /// When each epoch began, in Unix seconds.
    pub epochs: BTreeMap<u64, u64>,
}

impl Observation {
    /// Replaces all reports. A node may have several documents, one from each hub.
    pub fn update(&mut self, now_unix: u64, mut documents: Vec<NodeDocument>) {
        self.now_unix = now_unix;
        self.nodes.retain(|_, node| {
            node.responds = false;
            now_unix.abs_diff(node.listed_unix) < MISSING_SECONDS_MAX
        });
        // Hubs first, so that a gateway with the same name cannot replace one.
        documents.sort_by_key(|one| !one.is_hub);
        for NodeDocument {
            node,
            is_hub,
            document,
        } in documents
        {
            let name = printable_truncated(&node.to_string());
            if self
                .nodes
                .get(&name)
                .map_or(self.nodes.len() >= NODES_MAX, |node| node.responds)
            {
                continue;
            }
            let entry = self.nodes.entry(name.clone()).or_default();
            (entry.name, entry.region, entry.listed_unix) =
                (name, printable_truncated(&node.region), now_unix);
            let document = document
                .ok()
                .filter(|text| text.len() <= DOCUMENT_BYTES_MAX);
            if let Some(mut report) =
                document.and_then(|text| parse_printable::<Report>(&text).ok())
            {
                report.problems.truncate(PROBLEMS_MAX);
                report
                    .host
                    .findings
                    .retain(|one| matches!(&*one.level, "warning" | "error"));
                report.host.findings.truncate(PROBLEMS_MAX);
                (entry.report, entry.responds, entry.has_hub_right) = (report, true, is_hub);
            }
        }
    }

    pub(super) fn responding(&self) -> impl Iterator<Item = &ObservedNode> + Clone {
        self.nodes.values().filter(|node| node.responds)
    }

    /// The nodes whose reports about the home and the sites are trusted: hubs and the observer itself.
    pub(super) fn trusted(&self) -> impl Iterator<Item = &ObservedNode> + Clone {
        self.responding()
            .filter(|node| node.has_hub_right || node.name == self.observer)
    }
}

impl ObservedNode {
    pub(super) fn is_hub(&self) -> bool {
        let Report {
            link,
            fitness,
            election,
            ..
        } = &self.report;
        self.has_hub_right && (link.role == "hub" || fitness.is_some() || election.is_some())
    }

    pub(super) fn is_elected_hub(&self) -> bool {
        self.is_hub()
            && self
                .report
                .election
                .as_ref()
                .is_none_or(|election| election.role == "elected")
    }
}

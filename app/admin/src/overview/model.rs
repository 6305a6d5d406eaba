//! The contents of `/overview.json`. Nodes are named `region/name`. Text may quote commands in backticks.
#![allow(missing_docs, reason = "documented only where the name is not enough")]

use meridian_problems::duration;
use meridian_revlog::Epoch;
use serde::{Deserialize, Serialize};

use crate::{Level, ReportItem, history::Charts};

#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    pub generated_unix: u64,
    /// The node that collected the data.
    pub node: String,
    pub home: Option<String>,
    /// The hub that can start a switchover.
    pub home_hub: Option<String>,
    /// What a command on that hub needs at its end to select the node.
    #[serde(default)]
    pub home_hub_option: String,
    pub epoch: Epoch,
    pub revision: i64,
    pub verdict: Verdict,
    pub key_figures: Vec<KeyFigure>,
    /// The newest backup, or that there is none. `None` if the nodes that would know do not respond.
    pub backup: Option<KeyFigure>,
    /// The causes of other problems first, and then by severity.
    pub attention: Vec<ReportItem>,
    /// The home first.
    pub regions: Vec<Region>,
    /// The newest first.
    pub moves: Vec<Move>,
    pub history: Charts,
}

/// Whether the service would survive the loss of a region now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Survivability {
    Automatic,
    Manual,
    No,
    HomeDown,
    Unknown,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Verdict {
    pub answer: Survivability,
    /// The region that would take over.
    pub successor: Option<String>,
    /// Whether the takeover is certain to lose no acknowledged write.
    pub lossless: bool,
    /// Whether it describes a state that ends within a minute or the pause of a switchover, without an operator.
    #[serde(rename = "transient")]
    pub is_transient: bool,
    pub level: Level,
    pub title: String,
    pub detail: String,
}

/// A labeled value below the verdict, such as the home region.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyFigure {
    pub level: Level,
    pub label: String,
    pub value: String,
    pub detail: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Region {
    pub name: String,
    pub role: RegionRole,
    pub level: Level,
    pub state: String,
    /// What the loss of this region would mean for the others.
    pub if_lost: Option<String>,
    /// What its standby lacks.
    pub lag: Option<String>,
    /// The highest staleness among the region's replicas.
    pub staleness_ms: Option<u64>,
    /// The link to the home.
    pub link: Option<Link>,
    pub standby: Option<StandbyState>,
    /// The cluster of its site, if a hub there reports on it.
    pub etcd: Option<EtcdCluster>,
    pub nodes: Vec<Node>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RegionRole {
    Home,
    Standby,
    /// A site, while the home is unknown.
    Site,
    Gateways,
    Witness,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct EtcdCluster {
    pub members: Vec<EtcdMember>,
    /// The size of the largest member's database.
    pub database_bytes: Option<u64>,
    /// An external etcd reports it since 3.6.
    pub quota_bytes: Option<u64>,
    /// The least among the machines. `None` for an external cluster.
    pub free_disk_bytes: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct EtcdMember {
    /// The name of its machine without the region, or else its URL.
    pub name: String,
    pub is_healthy: bool,
    pub is_leader: bool,
    pub version: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Link {
    pub level: Level,
    pub rtt_ms: Option<f64>,
    pub bytes_per_second: Option<f64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StandbyState {
    /// The node that runs its mirror.
    pub node: String,
    /// False for a `[mirror]`, whose promotion requires reconfiguring the clients.
    pub is_site: bool,
    /// Why it cannot take over.
    pub obstacle: Option<String>,
    /// Whether the arbiter records it as the standby that may take over.
    pub in_sync: bool,
    pub revision: i64,
    pub lag_revisions: u64,
    /// The standby has every write that is older than this.
    pub loss_seconds: Option<f64>,
    pub last_verification: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    /// Its DNS name or IP address in the installation.
    pub host: Option<String>,
    pub responds: bool,
    pub is_hub: bool,
    pub is_gateway: bool,
    pub is_witness: bool,
    /// All that it runs, such as `elected hub, gateway, arbiter`.
    pub role: String,
    pub level: Level,
    pub state: String,
    pub version: Option<String>,
    /// That of the standby on a standby's machine, and else that of the replica.
    pub revision: Option<i64>,
    pub staleness_ms: Option<u64>,
    pub connections: Option<u64>,
    /// The URL of a hub's status page.
    pub page: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Move {
    pub level: Level,
    /// `switchover` or `failover`.
    pub kind: String,
    pub from: Option<String>,
    pub to: String,
    /// Counts from 1. `None` if the move failed, like `epoch`.
    pub number: Option<u64>,
    pub epoch: Option<Epoch>,
    pub at_unix: Option<u64>,
    pub result: String,
}

pub fn ago(then_unix: u64, now_unix: u64) -> String {
    match now_unix.saturating_sub(then_unix) {
        ..60 => "just now".to_owned(),
        seconds => format!("{} ago", duration(seconds as f64)),
    }
}

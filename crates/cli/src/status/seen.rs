//! What we read of a node's status document.
//!
//! Tolerantly: a node of another version, or one with fewer roles, tells less or more. Only who it
//! is must be there.

use meridian_mirror::status::MirrorStatus;
use meridian_revlog::topology::RejectedRecords;
use serde::Deserialize;
use serde_json::Value;

use super::link::LinkStatus;

/// `/status.json`, as far as we show it.
#[derive(Deserialize)]
pub(super) struct Seen {
    pub(super) node: String,
    pub(super) region: String,
    pub(super) role: String,
    pub(super) version: String,
    #[serde(default)]
    pub(super) uptime_seconds: u64,
    #[serde(default)]
    pub(super) not_ready: Option<String>,
    #[serde(default)]
    pub(super) problems: Vec<String>,
    #[serde(flatten)]
    pub(super) gateway: Option<SeenGateway>,
    #[serde(default)]
    pub(super) home: Option<SeenHome>,
    #[serde(default)]
    pub(super) home_has_leader: bool,
    #[serde(default)]
    pub(super) home_error: Option<String>,
    #[serde(default)]
    pub(super) rejected_topology_records: Option<RejectedRecords>,
    #[serde(default)]
    pub(super) link: Option<LinkStatus>,
    /// As it is: a mirror of another version may tell something else.
    #[serde(default)]
    mirror: Option<Value>,
}

impl Seen {
    /// Its mirror, if it has one that we can read.
    pub(super) fn mirror(&self) -> Option<MirrorStatus> {
        MirrorStatus::deserialize(self.mirror.as_ref()?).ok()
    }
}

/// What a node with a door tells besides.
#[derive(Deserialize)]
pub(super) struct SeenGateway {
    pub(super) mode: String,
    pub(super) epoch: u64,
    pub(super) revision: i64,
    pub(super) staleness_ms: Option<u64>,
    #[serde(default)]
    pub(super) keys: u64,
    #[serde(default)]
    pub(super) replica_bytes: u64,
    #[serde(default)]
    pub(super) history_from: i64,
    #[serde(default)]
    pub(super) watchers: u64,
    #[serde(default)]
    pub(super) watch_streams: u64,
    pub(super) connections: u64,
    #[serde(default)]
    pub(super) listen: String,
}

#[derive(Deserialize)]
pub(super) struct SeenHome {
    pub(super) kind: String,
    #[serde(default)]
    pub(super) replicated: bool,
    pub(super) version: Option<String>,
    #[serde(default)]
    pub(super) endpoints: Vec<SeenEndpoint>,
}

#[derive(Deserialize)]
pub(super) struct SeenEndpoint {
    pub(super) url: String,
    pub(super) version: Option<String>,
    pub(super) healthy: bool,
    pub(super) last_error: Option<String>,
    pub(super) warning: Option<String>,
}

//! A session: what holds locks.

use serde::{Deserialize, Serialize};

use super::Indexes;

/// What becomes of the keys a session holds when it ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Behavior {
    /// They are released.
    #[default]
    Release,
    /// They are deleted.
    Delete,
}

/// What is stored of a session; field names are those of Consul's answers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct SessionRecord {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// What the client calls it.
    pub name: String,
    /// The node it is of.
    pub node: String,
    /// Nanoseconds for which its keys cannot be acquired after it ended against its will.
    pub lock_delay: i64,
    /// What becomes of its keys.
    pub behavior: Behavior,
    /// As registered; empty for none.
    #[serde(rename = "TTL")]
    pub ttl: String,
    /// Node checks whose failure ends it.
    pub node_checks: Vec<String>,
    /// Service checks whose failure ends it.
    pub service_checks: Vec<String>,
    /// The etcd lease of its `alive` key; zero without a TTL.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lease: i64,
    /// Whether it has begun to end: it holds more keys than one Txn gives back. It takes no more, its
    /// clients find it gone, and whoever comes upon it ends it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ending: bool,
}

fn is_zero(lease: &i64) -> bool {
    *lease == 0
}

/// A session and where it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// Its region.
    pub region: String,
    /// What is stored.
    pub record: SessionRecord,
    /// Its revisions.
    pub indexes: Indexes,
}

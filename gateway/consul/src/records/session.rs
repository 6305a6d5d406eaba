//! A session as it is stored in etcd, as JSON.

use serde::{Deserialize, Serialize};

use crate::model::{Stored, is_default};

/// A session in the catalog.
pub(crate) type Session = Stored<SessionRecord>;

/// What happens to a session's locked keys when it ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Behavior {
    #[default]
    #[serde(rename = "release")]
    Release,
    #[serde(rename = "delete")]
    Delete,
}

/// A session, which can hold locks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SessionRecord {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    #[serde(rename = "Name")]
    pub(crate) name: String,
    #[serde(rename = "Node")]
    pub(crate) node: String,
    /// How long its keys cannot be acquired after it ends, in nanoseconds.
    #[serde(rename = "LockDelay")]
    pub(crate) lock_delay: i64,
    #[serde(rename = "Behavior")]
    pub(crate) behavior: Behavior,
    #[serde(rename = "TTL")]
    pub(crate) ttl: String,
    #[serde(rename = "NodeChecks")]
    pub(crate) node_checks: Vec<String>,
    #[serde(rename = "ServiceChecks")]
    pub(crate) service_checks: Vec<String>,
    /// The etcd lease of its `alive` key; zero without a TTL.
    #[serde(rename = "Lease", skip_serializing_if = "is_default")]
    pub(crate) lease: i64,
    /// Set when ending the session takes several transactions. Clients no longer see it, and any gateway may
    /// finish the job.
    #[serde(rename = "Ending", skip_serializing_if = "is_default")]
    pub(crate) ending: bool,
}

//! A service instance on a node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Indexes, StringMap};

/// What is stored of a service instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "NodeService", rename_all = "PascalCase")]
pub struct ServiceRecord {
    /// The node it runs on, as registered.
    pub node: String,
    /// `connect-proxy` and the like; empty for an ordinary service.
    pub kind: String,
    /// Its id, unique on the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The service's name.
    pub service: String,
    /// Its tags; none where none were registered.
    pub tags: Option<Vec<String>>,
    /// Its address; empty for the node's.
    pub address: String,
    /// Further addresses.
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    /// Its metadata.
    pub meta: StringMap,
    /// Its port.
    pub port: i64,
    /// How much of the load it takes.
    pub weights: Option<Weights>,
    /// Kept for the client.
    pub enable_tag_override: bool,
    /// Kept for the client.
    pub proxy: Option<Value>,
    /// Kept for the client.
    pub connect: Option<Value>,
    /// The socket it listens on, where that is no port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub socket_path: String,
    /// Its ports by name, where it has several. Kept for the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Value>,
    /// Kept for the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality: Option<Value>,
}

/// One of a service's further addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ServiceAddress {
    /// The address.
    pub address: String,
    /// The port.
    pub port: i64,
}

/// Weights by status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Weights {
    /// While passing.
    pub passing: i64,
    /// While warning.
    pub warning: i64,
}

impl Default for Weights {
    fn default() -> Self {
        Self {
            passing: 1,
            warning: 1,
        }
    }
}

/// A service instance and where it stands.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    /// Its region.
    pub region: String,
    /// What is stored.
    pub record: ServiceRecord,
    /// Its revisions.
    pub indexes: Indexes,
}

impl Service {
    /// Its weights, Consul's default where none were registered: Go's client then sends zeros.
    pub fn weights(&self) -> Weights {
        let given = self.record.weights.filter(|weights| weights.passing > 0);
        given.unwrap_or_default()
    }
}

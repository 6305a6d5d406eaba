//! A node of a region.

use serde::{Deserialize, Serialize};

use super::{Indexes, StringMap};

/// What is stored of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeRecord {
    /// A UUID, or empty.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its name as registered.
    pub node: String,
    /// Its address.
    pub address: String,
    /// Further addresses: `lan`, `wan`, ….
    pub tagged_addresses: StringMap,
    /// Its metadata.
    pub meta: StringMap,
}

/// A node and where it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its region.
    pub region: String,
    /// What is stored.
    pub record: NodeRecord,
    /// Its revisions.
    pub indexes: Indexes,
}

/// What a live gateway stores about itself. Nothing connects to an address from this record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct GatewayRecord {
    /// Its HTTP address, shown by `/v1/status/peers`.
    #[serde(rename = "HTTP")]
    pub http: String,
    /// The node of its machine, in lower case.
    pub node: String,
    /// The revision of its snapshot. It has no record of earlier deletions, so none of its indexes is
    /// lower. The other gateways raise their indexes to match.
    pub index_floor: u64,
}

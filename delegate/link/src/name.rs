//! [`NodeName`]: the region and name that identify a node in its certificate and in messages between nodes.

use std::fmt;

/// Identifies a node. Displayed as `region/name`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct NodeName {
    /// The node's region.
    #[prost(string, tag = "1")]
    pub region: String,
    /// A name that is unique in the region.
    #[prost(string, tag = "2")]
    pub name: String,
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.region, self.name)
    }
}

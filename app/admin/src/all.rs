//! `/status-all.json`: the status of every node, collected by one of them.

use serde::Serialize;
use serde_json::value::RawValue;

#[derive(Debug, Serialize)]
pub struct AllNodes {
    pub nodes: Vec<NodeResponse>,
}

#[derive(Debug, Serialize)]
pub struct NodeResponse {
    region: String,
    node: String,
    #[serde(flatten)]
    body: Body,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Body {
    Status(Box<RawValue>),
    /// Why the node's status is missing.
    Missing(String),
}

impl NodeResponse {
    pub fn new(region: String, node: String, response: Result<String, String>) -> Self {
        let status = response.and_then(|document| {
            RawValue::from_string(document).map_err(|error| format!("invalid JSON: {error}"))
        });
        let body = status.map_or_else(Body::Missing, Body::Status);
        Self { region, node, body }
    }
}

impl AllNodes {
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("serializing plain data cannot fail")
    }
}

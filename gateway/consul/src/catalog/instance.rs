//! One instance of a service with all that its health depends on.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::Serialize;

use crate::model::{
    Check, Node, Service, Status,
    wire::{CheckJson, NodeJson, ServiceJson},
};

/// An instance: its node, its service record, and every check that counts for it, the node's
/// first. Made anew whenever one of them changes.
#[derive(Debug)]
pub struct Instance {
    node: Arc<Node>,
    service: Arc<Service>,
    checks: Box<[Arc<Check>]>,
    worst: Status,
    json: OnceLock<Bytes>,
}

/// As `/health/service` and prepared queries show it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Entry<'a> {
    node: NodeJson<'a>,
    service: ServiceJson<'a>,
    checks: Vec<CheckJson<'a>>,
}

impl Instance {
    /// An instance of these parts.
    pub fn new(node: Arc<Node>, service: Arc<Service>, checks: Vec<Arc<Check>>) -> Self {
        let worst = checks.iter().map(|check| check.record.status).max();
        Self {
            node,
            service,
            checks: checks.into(),
            worst: worst.unwrap_or(Status::Passing),
            json: OnceLock::new(),
        }
    }

    /// The node it runs on.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// What was registered.
    pub fn service(&self) -> &Arc<Service> {
        &self.service
    }

    /// The node's checks, then its own.
    pub fn checks(&self) -> &[Arc<Check>] {
        &self.checks
    }

    /// The worst status among its checks; passing without any.
    pub fn worst(&self) -> Status {
        self.worst
    }

    /// Where it is reached: its own address, or else its node's.
    pub fn address(&self) -> &str {
        match self.service.record.address.as_str() {
            "" => &self.node.record.address,
            own => own,
        }
    }

    /// `{"Node":…,"Service":…,"Checks":[…]}`, written once.
    pub fn json(&self) -> &Bytes {
        self.json.get_or_init(|| {
            let entry = Entry {
                node: NodeJson::new(&self.node),
                service: ServiceJson::new(&self.service),
                checks: self
                    .checks
                    .iter()
                    .map(|check| CheckJson::new(check))
                    .collect(),
            };
            serde_json::to_vec(&entry).unwrap_or_default().into()
        })
    }
}

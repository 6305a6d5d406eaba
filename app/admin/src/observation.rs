//! The status documents of all nodes, as one node has collected them. Those nodes may be compromised.

use std::{collections::BTreeMap, ops::RangeInclusive};

use meridian_relay::NodeDocument;
use meridian_site::{RecordStatus, SiteStatus};
use serde::{Deserialize, Serialize};

use crate::{
    NodeStatus,
    printable::{parse_printable, printable_truncated},
};

const DOCUMENT_BYTES_MAX: usize = 1 << 20;
const NODES_MAX: usize = 2048;

/// How long a node that has disappeared is still listed.
const MISSING_SECONDS_MAX: u64 = 600;

/// `/status-all.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Observation {
    /// When the collection began.
    pub now_unix: u64,
    /// The node that has collected the documents.
    pub observer: String,
    /// The observer's own verified topology record.
    pub topology: Option<RecordStatus>,
    /// Why the home's hub did not list the nodes. Only hubs are present then.
    pub incomplete: Option<String>,
    /// The nodes, sorted by name.
    pub nodes: Vec<ObservedNode>,
    /// The machines in the observer's record of the installation.
    #[serde(default)]
    pub machines: Vec<ListedMachine>,
}

/// A machine of the installation, whether or not it runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ListedMachine {
    /// `region/name`.
    pub name: String,
    /// Its region.
    pub region: String,
    /// What it runs.
    pub role: MachineRole,
    /// The DNS name or IP address at which others reach it.
    pub host: String,
    /// Whether it runs a member of the arbiter.
    pub in_arbiter: bool,
    /// Whether it has ever run.
    pub has_started: bool,
    /// Whether it is a gateway that the home removes by itself after it has stopped.
    pub is_transient: bool,
    /// For a witness, whether its port has just responded to the observer, if that has tested it.
    pub is_reachable: Option<bool>,
}

/// What a machine of an installation runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineRole {
    /// A hub and a gateway.
    Site,
    /// Only a member of the arbiter.
    Witness,
    /// Only a gateway.
    #[default]
    Gateway,
}

/// A node and its last status.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ObservedNode {
    /// The name in its certificate, as `region/name`.
    pub name: String,
    /// The region in its certificate.
    pub region: String,
    /// Whether its certificate has the hub right.
    pub has_hub_right: bool,
    /// The `host:port` at which a hub responded.
    pub address: Option<String>,
    /// Why it did not respond to the last query. `status` is then empty or outdated.
    pub missing: Option<Absence>,
    /// By how much its clock is certainly ahead of the observer's, or behind if negative.
    pub clock_skew_ms: i64,
    /// Its status.
    pub status: NodeStatus,
    /// When it last appeared in the result of a query, even as a node that did not respond.
    listed_unix: u64,
}

/// Why the last query has brought no status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Absence {
    /// No hub has a link to the node.
    NotConnected,
    /// The node has a link, but sent no valid status in time, for this reason.
    NoStatus(String),
}

impl Observation {
    /// Starts a new collection. Every node counts as missing until it is added again.
    pub fn restart(&mut self, now_unix: u64) {
        self.now_unix = now_unix;
        self.nodes.retain_mut(|node| {
            node.missing = Some(Absence::NotConnected);
            now_unix.abs_diff(node.listed_unix) < MISSING_SECONDS_MAX
        });
    }

    /// Adds documents that were requested `during` these Unix milliseconds. A node's first valid one counts.
    pub fn add(&mut self, mut documents: Vec<NodeDocument>, during: RangeInclusive<i64>) {
        // Hubs first, so that a gateway with the same name cannot replace one.
        documents.sort_by_key(|document| !document.is_hub);
        for NodeDocument {
            node,
            is_hub,
            document,
        } in documents
        {
            let name = printable_truncated(&node.to_string());
            let index = match self.nodes.binary_search_by(|known| known.name.cmp(&name)) {
                Ok(index) if self.nodes[index].missing.is_some() => index,
                Err(index) if self.nodes.len() < NODES_MAX => {
                    let region = printable_truncated(&node.region);
                    self.nodes.insert(
                        index,
                        ObservedNode {
                            name,
                            region,
                            ..ObservedNode::default()
                        },
                    );
                    index
                }
                Ok(_) | Err(_) => continue,
            };
            let entry = &mut self.nodes[index];
            entry.listed_unix = self.now_unix;
            match document.and_then(|text| parse(&text)) {
                Ok(status) => {
                    let time = status.host.time_ms;
                    entry.clock_skew_ms =
                        time.saturating_sub(time.min(*during.end()).max(*during.start()));
                    (entry.status, entry.missing, entry.has_hub_right) = (status, None, is_hub);
                }
                Err(reason) => {
                    entry.missing = Some(Absence::NoStatus(printable_truncated(&reason)))
                }
            }
        }
    }

    /// Sets the machines of the installation, and drops the missing nodes that were removed from it.
    pub fn set_machines(&mut self, machines: Vec<ListedMachine>) {
        self.nodes.retain(|node| {
            node.missing.is_none() || machines.iter().any(|machine| machine.name == node.name)
        });
        self.machines = machines;
    }

    /// The machines without a status document, each with whether it runs, if that is known. A witness has no link,
    /// so the hubs report it.
    pub(crate) fn unobserved(&self) -> impl Iterator<Item = (&ListedMachine, Option<bool>)> {
        let is_absent = |machine: &&ListedMachine| self.node(&machine.name).is_none();
        self.machines.iter().filter(is_absent).map(|machine| {
            let runs = match machine.role {
                MachineRole::Witness => self.witness_runs(machine),
                MachineRole::Site => self
                    .trusted()
                    .any(|node| node.has_hub_right)
                    .then_some(false),
                MachineRole::Gateway => self.incomplete.is_none().then_some(false),
            };
            (machine, runs)
        })
    }

    /// Returns the machines that should send a status, and do not.
    pub(crate) fn silent_machines(&self) -> Vec<ListedMachine> {
        let missing = self
            .nodes
            .iter()
            .filter(|node| node.missing.is_some())
            .map(|node| {
                let listed = self
                    .machines
                    .iter()
                    .find(|machine| machine.name == node.name);
                listed.cloned().unwrap_or_else(|| ListedMachine {
                    name: node.name.clone(),
                    region: node.region.clone(),
                    role: if node.site().is_some() {
                        MachineRole::Site
                    } else {
                        MachineRole::Gateway
                    },
                    ..ListedMachine::default()
                })
            });
        let unobserved = self
            .unobserved()
            .filter(|(machine, runs)| machine.has_started && *runs == Some(false));
        let mut all: Vec<_> = missing
            .chain(unobserved.map(|(machine, _)| machine.clone()))
            .collect();
        // Gateways are queried through the home's hub, so nothing is known about them without it.
        all.retain(|machine| machine.role != MachineRole::Gateway || self.incomplete.is_none());
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// Whether the witness `name` has reported to a hub that its member of the arbiter does not vote.
    pub(crate) fn is_unready_witness(&self, name: &str) -> bool {
        let mut reported = self.trusted().flat_map(|hub| &hub.status.unready_witnesses);
        reported.any(|witness| witness == name)
    }

    /// Returns the name and the release of each witness that has reported to a hub.
    pub(crate) fn witness_versions(&self) -> BTreeMap<&str, &str> {
        let reported = self.trusted().flat_map(|hub| &hub.status.witness_versions);
        reported
            .map(|(name, version)| (name.as_str(), version.as_str()))
            .collect()
    }

    fn witness_runs(&self, witness: &ListedMachine) -> Option<bool> {
        let contacts = self
            .trusted()
            .filter_map(|hub| hub.status.contacts.get(&witness.name));
        match witness.is_reachable {
            Some(true) => Some(true),
            // The connections of a machine without power stay open for half a minute. The arbiter misses it sooner.
            Some(false) if witness.in_arbiter => {
                Some(*contacts.max()? && !self.arbiter_misses_witness())
            }
            Some(false) | None => contacts.max().copied(),
        }
    }

    /// Whether the arbiter is in a state that the loss of one hub does not explain.
    fn arbiter_misses_witness(&self) -> bool {
        let sites = self.responding().filter_map(ObservedNode::elected_site);
        let mut seats = self
            .machines
            .iter()
            .filter(|machine| machine.in_arbiter && machine.role == MachineRole::Site);
        let lacks_hub = seats.any(|machine| {
            self.node(&machine.name)
                .is_none_or(|hub| hub.missing.is_some())
        });
        let mut reports = sites
            .filter(|site| site.election.is_exclusive)
            .map(|site| &site.failover);
        reports.clone().all(|report| !report.arbiter_reachable)
            || (!lacks_hub && reports.any(|report| report.arbiter_lacks_member))
    }

    /// Finds a node by its `region/name`.
    pub(crate) fn node(&self, name: &str) -> Option<&ObservedNode> {
        let index = self
            .nodes
            .binary_search_by(|node| node.name.as_str().cmp(name));
        self.nodes.get(index.ok()?)
    }

    /// Finds the machine of a site whose host is that of a member's URL.
    pub(crate) fn machine_at(&self, region: &str, url: &str) -> Option<&ListedMachine> {
        let url: http::Uri = url.parse().ok()?;
        let host = url.host()?.trim_matches(['[', ']']);
        let mut all = self.machines.iter().filter(|machine| {
            machine.role == MachineRole::Site && machine.region == region && machine.host == host
        });
        // Nodes can share a host, and then the URL does not identify a machine.
        let first = all.next()?;
        if all.next().is_some() {
            return None;
        }
        Some(first)
    }

    /// The nodes that responded to the last query.
    pub fn responding(&self) -> impl Iterator<Item = &ObservedNode> + Clone {
        self.nodes.iter().filter(|node| node.missing.is_none())
    }

    /// The topology record with the highest epoch. A new home has it before the observer does.
    pub(crate) fn newest_record(&self) -> Option<&RecordStatus> {
        let of_hubs = self
            .responding()
            .filter_map(|node| node.site()?.record.as_ref());
        of_hubs
            .chain(&self.topology)
            .max_by_key(|record| record.epoch)
    }

    /// The nodes whose reports about the home and the sites are trusted: hubs and the observer itself.
    pub(crate) fn trusted(&self) -> impl Iterator<Item = &ObservedNode> + Clone {
        self.responding()
            .filter(|node| node.has_hub_right || node.name == self.observer)
    }
}

impl ObservedNode {
    /// The node's site, if it is a hub.
    pub fn site(&self) -> Option<&SiteStatus> {
        if self.has_hub_right {
            self.status.site.as_ref()
        } else {
            None
        }
    }

    /// The node's site, if it is the elected hub.
    pub(crate) fn elected_site(&self) -> Option<&SiteStatus> {
        if self.status.is_elected() {
            self.site()
        } else {
            None
        }
    }
}

fn parse(document: &str) -> Result<NodeStatus, String> {
    if document.is_empty() {
        return Err("it is starting".to_owned());
    } else if document.len() > DOCUMENT_BYTES_MAX {
        return Err("its status is too large".to_owned());
    }
    parse_printable(document).map_err(|error| {
        format!("its status is invalid, perhaps because it runs another release: {error}")
    })
}

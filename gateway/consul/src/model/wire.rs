//! Consul's answers: the same records under the field names clients read.
//!
//! Owns names, order and what an absent list is (`[]` in health answers, `null` in some others).

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};
use serde_json::Value;

use super::{
    Check, CheckDefinition, Node, Origin, Service, ServiceAddress, StringMap, Weights, duration,
};

/// A node in `/catalog/nodes`, `/health/service` and prepared queries.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
#[allow(missing_docs)]
pub struct NodeJson<'a> {
    #[serde(rename = "ID")]
    pub id: &'a str,
    pub node: &'a str,
    pub address: &'a str,
    pub datacenter: &'a str,
    pub tagged_addresses: Option<&'a StringMap>,
    pub meta: Option<&'a StringMap>,
    pub create_index: u64,
    pub modify_index: u64,
}

impl<'a> NodeJson<'a> {
    /// Of a node.
    pub fn new(node: &'a Node) -> Self {
        let record = &node.record;
        Self {
            id: &record.id,
            node: &record.node,
            address: &record.address,
            datacenter: &node.region,
            tagged_addresses: non_empty(&record.tagged_addresses),
            meta: non_empty(&record.meta),
            create_index: node.indexes.create,
            modify_index: node.indexes.modify,
        }
    }
}

fn non_empty(texts: &StringMap) -> Option<&StringMap> {
    (!texts.is_empty()).then_some(texts)
}

/// Something that is `{}` unless the client registered it.
pub fn or_empty<S: Serializer>(value: &Option<&Value>, serializer: S) -> Result<S::Ok, S::Error> {
    match value {
        Some(value) => value.serialize(serializer),
        None => serializer.collect_map(std::iter::empty::<(&str, &str)>()),
    }
}

/// The addresses of a service, left out when there are none.
type Addresses<'a> = Option<&'a BTreeMap<String, ServiceAddress>>;

/// A service instance in `/health/service`, `/catalog/node` and prepared queries.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
#[allow(missing_docs)]
pub struct ServiceJson<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    pub kind: &'a str,
    #[serde(rename = "ID")]
    pub id: &'a str,
    pub service: &'a str,
    pub tags: &'a [String],
    pub address: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tagged_addresses: Addresses<'a>,
    pub meta: Option<&'a StringMap>,
    pub port: i64,
    pub weights: Weights,
    pub enable_tag_override: bool,
    #[serde(serialize_with = "or_empty")]
    pub proxy: Option<&'a Value>,
    #[serde(serialize_with = "or_empty")]
    pub connect: Option<&'a Value>,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub socket_path: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<&'a Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality: Option<&'a Value>,
    pub create_index: u64,
    pub modify_index: u64,
}

impl<'a> ServiceJson<'a> {
    /// Of a service instance.
    pub fn new(service: &'a Service) -> Self {
        let record = &service.record;
        let addresses = &record.tagged_addresses;
        Self {
            kind: &record.kind,
            id: &record.id,
            service: &record.service,
            tags: record.tags.as_deref().unwrap_or_default(),
            address: &record.address,
            tagged_addresses: (!addresses.is_empty()).then_some(addresses),
            meta: non_empty(&record.meta),
            port: record.port,
            weights: service.weights(),
            enable_tag_override: record.enable_tag_override,
            proxy: record.proxy.as_ref(),
            connect: record.connect.as_ref(),
            socket_path: &record.socket_path,
            ports: record.ports.as_ref(),
            locality: record.locality.as_ref(),
            create_index: service.indexes.create,
            modify_index: service.indexes.modify,
        }
    }
}

/// A service instance with its node, in `/catalog/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
#[allow(missing_docs)]
pub struct CatalogServiceJson<'a> {
    #[serde(rename = "ID")]
    pub id: &'a str,
    pub node: &'a str,
    pub address: &'a str,
    pub datacenter: &'a str,
    pub tagged_addresses: Option<&'a StringMap>,
    pub node_meta: Option<&'a StringMap>,
    pub service_kind: &'a str,
    #[serde(rename = "ServiceID")]
    pub service_id: &'a str,
    pub service_name: &'a str,
    pub service_tags: &'a [String],
    pub service_address: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_tagged_addresses: Addresses<'a>,
    pub service_weights: Weights,
    pub service_meta: &'a StringMap,
    pub service_port: i64,
    pub service_enable_tag_override: bool,
    #[serde(serialize_with = "or_empty")]
    pub service_proxy: Option<&'a Value>,
    #[serde(serialize_with = "or_empty")]
    pub service_connect: Option<&'a Value>,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub service_socket_path: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_ports: Option<&'a Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_locality: Option<&'a Value>,
    pub create_index: u64,
    pub modify_index: u64,
}

impl<'a> CatalogServiceJson<'a> {
    /// Of an instance.
    pub fn new(node: &'a Node, service: &'a Service) -> Self {
        let record = &service.record;
        let addresses = &record.tagged_addresses;
        Self {
            id: &node.record.id,
            node: &node.record.node,
            address: &node.record.address,
            datacenter: &node.region,
            tagged_addresses: non_empty(&node.record.tagged_addresses),
            node_meta: non_empty(&node.record.meta),
            service_kind: &record.kind,
            service_id: &record.id,
            service_name: &record.service,
            service_tags: record.tags.as_deref().unwrap_or_default(),
            service_address: &record.address,
            service_tagged_addresses: (!addresses.is_empty()).then_some(addresses),
            service_weights: service.weights(),
            service_meta: &record.meta,
            service_port: record.port,
            service_enable_tag_override: record.enable_tag_override,
            service_proxy: record.proxy.as_ref(),
            service_connect: record.connect.as_ref(),
            service_socket_path: &record.socket_path,
            service_ports: record.ports.as_ref(),
            service_locality: record.locality.as_ref(),
            create_index: service.indexes.create,
            modify_index: service.indexes.modify,
        }
    }
}

/// A check in `/health/*` and prepared queries.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
#[allow(missing_docs)]
pub struct CheckJson<'a> {
    pub node: &'a str,
    #[serde(rename = "CheckID")]
    pub check_id: &'a str,
    pub name: &'a str,
    pub status: super::Status,
    pub notes: &'a str,
    pub output: &'a str,
    #[serde(rename = "ServiceID")]
    pub service_id: &'a str,
    pub service_name: &'a str,
    pub service_tags: &'a [String],
    #[serde(rename = "Type")]
    pub kind: &'a str,
    pub interval: String,
    pub timeout: String,
    pub exposed_port: u16,
    #[serde(serialize_with = "definition")]
    pub definition: Option<&'a CheckDefinition>,
    pub create_index: u64,
    pub modify_index: u64,
}

impl<'a> CheckJson<'a> {
    /// Of a check.
    pub fn new(check: &'a Check) -> Self {
        let record = &check.record;
        let format = |nanos| match nanos {
            0 => String::new(),
            nanos => duration::format(nanos),
        };
        Self {
            node: &record.node,
            check_id: &record.check_id,
            name: &record.name,
            status: record.status,
            notes: &record.notes,
            output: &record.output,
            service_id: &record.service_id,
            service_name: &record.service_name,
            service_tags: record.service_tags.as_deref().unwrap_or_default(),
            kind: &record.kind,
            interval: format(record.definition.interval),
            timeout: format(record.definition.timeout),
            exposed_port: 0,
            definition: match record.origin {
                Origin::Catalog => Some(&record.definition),
                Origin::Agent => None,
            },
            create_index: check.indexes.create,
            modify_index: check.indexes.modify,
        }
    }
}

/// A definition as Consul shows it: what an agent runs is not told, so `{}` for its checks; what
/// the catalog was given is.
fn definition<S: Serializer>(
    format: &Option<&CheckDefinition>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match format {
        Some(format) => format.serialize(serializer),
        None => serializer.collect_map(std::iter::empty::<(&str, &str)>()),
    }
}

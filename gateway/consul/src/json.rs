//! Catalog records as they appear in Consul's responses.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::{
    catalog::Instance,
    go,
    model::{
        Check, CheckDefinition, Indexes, Node, Origin, Service, ServiceAddress, Status, StringMap,
        Weights, is_default, to_json,
    },
};

/// Returns an instance as `/health/service` shows it.
pub(crate) fn instance_json(instance: &Instance) -> &[u8] {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Entry<'a> {
        node: NodeJson<'a>,
        service: ServiceJson<'a>,
        checks: Vec<CheckJson<'a>>,
    }
    instance.encoded::<Vec<u8>>(|instance| {
        to_json(&Entry {
            node: NodeJson::new(&instance.node),
            service: ServiceJson::new(&instance.service),
            checks: instance
                .checks
                .iter()
                .map(|check| CheckJson::new(check))
                .collect(),
        })
    })
}

/// A node in `/catalog/nodes`, `/health/service` and prepared queries.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NodeJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: Option<&'a StringMap>,
    meta: Option<&'a StringMap>,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> NodeJson<'a> {
    pub(crate) fn new(node: &'a Node) -> Self {
        let record = &node.record;
        Self {
            id: &record.id,
            node: &record.node,
            address: &record.address,
            datacenter: &node.region,
            tagged_addresses: non_empty(&record.tagged_addresses),
            meta: non_empty(&record.meta),
            indexes: node.indexes,
        }
    }
}

fn non_empty<M: Default + PartialEq>(map: &M) -> Option<&M> {
    (!is_default(map)).then_some(map)
}

/// Serializes `None` as `{}`.
fn or_empty<S: Serializer>(
    value: &Option<impl Serialize>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match value {
        Some(value) => value.serialize(serializer),
        None => serializer.collect_map(std::iter::empty::<(&str, &str)>()),
    }
}

type Addresses<'a> = Option<&'a BTreeMap<String, ServiceAddress>>;

/// A service instance in `/health/service`, `/catalog/node` and prepared queries.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceJson<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    kind: &'a str,
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: &'a [String],
    address: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tagged_addresses: Addresses<'a>,
    meta: Option<&'a StringMap>,
    port: i64,
    weights: Weights,
    enable_tag_override: bool,
    #[serde(serialize_with = "or_empty")]
    proxy: Option<&'a Value>,
    #[serde(serialize_with = "or_empty")]
    connect: Option<&'a Value>,
    #[serde(skip_serializing_if = "str::is_empty")]
    socket_path: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    ports: Option<&'a Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    locality: Option<&'a Value>,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> ServiceJson<'a> {
    pub(crate) fn new(service: &'a Service) -> Self {
        let record = &service.record;
        Self {
            kind: &record.kind,
            id: &record.id,
            service: &record.service,
            tags: service.tags(),
            address: &record.address,
            tagged_addresses: non_empty(&record.tagged_addresses),
            meta: non_empty(&record.meta),
            port: record.port,
            weights: service.weights(),
            enable_tag_override: record.enable_tag_override,
            proxy: record.proxy.as_deref(),
            connect: record.connect.as_deref(),
            socket_path: &record.socket_path,
            ports: record.ports.as_deref(),
            locality: record.locality.as_deref(),
            indexes: service.indexes,
        }
    }
}

/// A service instance with its node, in `/catalog/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CatalogServiceJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: Option<&'a StringMap>,
    node_meta: Option<&'a StringMap>,
    service_kind: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    service_address: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_tagged_addresses: Addresses<'a>,
    service_weights: Weights,
    service_meta: &'a StringMap,
    service_port: i64,
    service_enable_tag_override: bool,
    #[serde(serialize_with = "or_empty")]
    service_proxy: Option<&'a Value>,
    #[serde(serialize_with = "or_empty")]
    service_connect: Option<&'a Value>,
    #[serde(skip_serializing_if = "str::is_empty")]
    service_socket_path: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_ports: Option<&'a Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_locality: Option<&'a Value>,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> CatalogServiceJson<'a> {
    pub(crate) fn new(node: &'a Node, service: &'a Service) -> Self {
        let record = &service.record;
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
            service_tags: service.tags(),
            service_address: &record.address,
            service_tagged_addresses: non_empty(&record.tagged_addresses),
            service_weights: service.weights(),
            service_meta: &record.meta,
            service_port: record.port,
            service_enable_tag_override: record.enable_tag_override,
            service_proxy: record.proxy.as_deref(),
            service_connect: record.connect.as_deref(),
            service_socket_path: &record.socket_path,
            service_ports: record.ports.as_deref(),
            service_locality: record.locality.as_deref(),
            indexes: service.indexes,
        }
    }
}

/// A check in `/health/*` and prepared queries.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CheckJson<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    check_id: &'a str,
    name: &'a str,
    status: Status,
    notes: &'a str,
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    #[serde(rename = "Type")]
    kind: &'a str,
    interval: String,
    timeout: String,
    exposed_port: u16,
    #[serde(serialize_with = "or_empty")]
    definition: Option<&'a CheckDefinition>,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> CheckJson<'a> {
    pub(crate) fn new(check: &'a Check) -> Self {
        let record = &check.record;
        let format = |nanos| match nanos {
            0 => String::new(),
            nanos => go::format_duration(nanos),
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
            // Consul does not reveal the definitions of checks that an agent runs.
            definition: (record.origin == Origin::Catalog).then_some(&record.definition),
            indexes: check.indexes,
        }
    }
}

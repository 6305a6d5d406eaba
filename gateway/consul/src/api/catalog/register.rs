//! Registering and deregistering in the catalog, whoever asks: the endpoint, the agent, a Txn.

use serde::Deserialize;

use crate::{
    door::Store,
    http::{Response, Request, ApiError},
    keys,
    model::{CheckRecord, NodeRecord, Origin, ServiceRecord, StringMap},
    write::{Draft, write},
};

/// What `/v1/catalog/register` takes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename = "RegisterRequest", rename_all = "PascalCase")]
pub(crate) struct Registration {
    pub(crate) datacenter: String,
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) node: String,
    pub(crate) address: String,
    pub(crate) tagged_addresses: StringMap,
    pub(crate) node_meta: StringMap,
    pub(crate) service: Option<ServiceRecord>,
    pub(crate) check: Option<CheckRecord>,
    pub(crate) checks: Vec<CheckRecord>,
    pub(crate) skip_node_update: bool,
}

/// What `/v1/catalog/deregister` takes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Deregistration {
    pub(crate) datacenter: String,
    pub(crate) node: String,
    #[serde(rename = "ServiceID")]
    pub(crate) service_id: String,
    #[serde(rename = "CheckID")]
    pub(crate) check_id: String,
}

/// A region that a body names, or else the one of the request.
fn region_of(store: &Store, request: &Request, named: &str) -> Result<String, ApiError> {
    match named {
        "" => store.request_region(request),
        named
            if store
                .known_regions()
                .iter()
                .any(|known| known.eq_ignore_ascii_case(named)) =>
        {
            Ok(named.to_lowercase())
        }
        _ => Err(ApiError::internal("No path to datacenter")),
    }
}

pub(super) async fn answer_register(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let registration: Registration = request.decoded()?;
    if registration.node.is_empty() {
        return Err(ApiError::internal("Must provide node"));
    }
    if registration.address.is_empty() && !registration.skip_node_update {
        return Err(ApiError::internal(
            "Must provide address if SkipNodeUpdate is not set",
        ));
    }
    let region = region_of(store, request, &registration.datacenter)?;
    write(store, |draft| register(draft, &region, &registration)).await?;
    Ok(Response::json(&true))
}

/// Whether an address is that of all interfaces, where nobody is reached.
pub(crate) fn is_unspecified(address: &str) -> bool {
    let parsed = address.parse::<std::net::IpAddr>();
    parsed.is_ok_and(|address| address.is_unspecified())
}

/// Plans a registration.
pub(crate) fn register(
    draft: &mut Draft,
    region: &str,
    registration: &Registration,
) -> Result<(), ApiError> {
    let node = &registration.node;
    let key = keys::node(region, node);
    let exists = draft.get(&key).is_some();
    if !exists || !registration.skip_node_update {
        let record = NodeRecord {
            id: registration.id.to_lowercase(),
            node: node.clone(),
            address: registration.address.clone(),
            tagged_addresses: registration.tagged_addresses.clone(),
            meta: registration.node_meta.clone(),
        };
        draft.put(key, to_json(&record));
    }
    if let Some(service) = &registration.service {
        put_service(draft, region, node, service.clone())?;
    }
    for check in registration.check.iter().chain(&registration.checks) {
        let check = CheckRecord {
            origin: Origin::Catalog,
            ..check.clone()
        };
        put_check(draft, region, node, check)?;
    }
    Ok(())
}

/// A record as it is stored.
pub(crate) fn to_json(record: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(record).unwrap_or_default()
}

/// Plans a service instance on a node.
pub(crate) fn put_service(
    draft: &mut Draft,
    region: &str,
    node: &str,
    mut service: ServiceRecord,
) -> Result<(), ApiError> {
    node.clone_into(&mut service.node);
    if service.id.is_empty() {
        service.id.clone_from(&service.service);
    }
    if service.service.is_empty() {
        return Err(ApiError::internal("Must provide service name with ID"));
    }
    if is_unspecified(&service.address) {
        return Err(ApiError::internal("Invalid service address"));
    }
    if draft.get(&keys::node(region, node)).is_none() {
        return Err(ApiError::internal("Missing node registration"));
    }
    draft.put(keys::service(region, node, &service.id), to_json(&service));
    Ok(())
}

/// Plans a check on a node.
pub(crate) fn put_check(
    draft: &mut Draft,
    region: &str,
    node: &str,
    mut check: CheckRecord,
) -> Result<(), ApiError> {
    node.clone_into(&mut check.node);
    if check.check_id.is_empty() {
        check.check_id.clone_from(&check.name);
    }
    if check.kind.is_empty() {
        check.definition.kind().clone_into(&mut check.kind);
    }
    if check.check_id.is_empty() {
        return Err(ApiError::internal(
            "Must provide a CheckID or a Name for a check",
        ));
    }
    if draft.get(&keys::node(region, node)).is_none() {
        return Err(ApiError::internal("Missing node registration"));
    }
    if !check.service_id.is_empty() {
        let service = draft.get(&keys::service(region, node, &check.service_id));
        let service = service.ok_or_else(|| {
            let text =
                format!("failed inserting check: Missing service registration on node {node:?}");
            ApiError::internal(text)
        })?;
        if let Ok(service) = serde_json::from_slice::<ServiceRecord>(&service.value) {
            check.service_name = service.service;
            check.service_tags = service.tags;
        }
    }
    draft.put(keys::check(region, node, &check.check_id), to_json(&check));
    Ok(())
}

pub(super) async fn answer_deregister(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let registration: Deregistration = request.decoded()?;
    if registration.node.is_empty() {
        return Err(ApiError::internal("Must provide node"));
    }
    let region = region_of(store, request, &registration.datacenter)?;
    write(store, |draft| {
        deregister(draft, &region, &registration);
        Ok(())
    })
    .await?;
    Ok(Response::json(&true))
}

/// Plans a deregistration: of a service with its checks, of a check, or of a node with everything.
pub(crate) fn deregister(draft: &mut Draft, region: &str, registration: &Deregistration) {
    let node = &registration.node;
    if !registration.service_id.is_empty() {
        delete_service(draft, region, node, &registration.service_id);
    } else if !registration.check_id.is_empty() {
        draft.delete(&keys::check(region, node, &registration.check_id));
    } else {
        draft.delete(&keys::node(region, node));
        draft.delete(&keys::coordinate(region, node));
        draft.delete_all(&keys::service(region, node, ""));
        draft.delete_all(&keys::check(region, node, ""));
    }
}

/// Plans the end of a service instance and of its checks; whether it was there.
pub(crate) fn delete_service(draft: &mut Draft, region: &str, node: &str, id: &str) -> bool {
    for (key, found) in draft.list(&keys::check(region, node, "")) {
        let check = serde_json::from_slice::<CheckRecord>(&found.value);
        if check.is_ok_and(|check| check.service_id.eq_ignore_ascii_case(id)) {
            draft.delete(&key);
        }
    }
    draft.delete(&keys::service(region, node, id))
}

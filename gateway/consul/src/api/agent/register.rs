//! Registering with the agent, deregistering, maintenance, and what clients tell of their checks.

use std::net::IpAddr;

use serde::Deserialize;

use super::{
    NODE_MAINTENANCE, SERVICE_MAINTENANCE,
    definition::{CheckRegistration, ServiceRegistration},
};
use crate::{
    api::catalog::{is_unspecified, put_check, put_service},
    catalog::{Catalog, NodeEntry},
    decode::{Names, Unknown},
    door::Store,
    http::{Response, Request, ApiError, admitted},
    keys,
    model::{CheckRecord, Origin, ServiceAddress, ServiceRecord, Status},
    nodes::{Agent, SERF_HEALTH},
    write::{Draft, write},
};

pub(super) async fn service(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let form: ServiceRegistration = request.decoded_as(Unknown::Refused, Names::AnyStyle)?;
    if form.name.is_empty() {
        return Err(ApiError::bad_request("Missing service name"));
    }
    if is_unspecified(&form.address) {
        return Err(ApiError::bad_request("Invalid service address"));
    }
    if form.has_sidecar() {
        return Err(ApiError::bad_request(
            "Connect.SidecarService is not supported: Meridian has no service mesh. Remove the field, or register the proxy as its own service with Kind \"connect-proxy\".",
        ));
    }
    let client = Agent::for_client(store, request);
    let agent = &client.name;
    let mut record = form.record(agent);
    tag_addresses(&mut record);
    let mut checks = service_checks(&form, agent, &record.id)?;
    for check in &mut checks {
        assign(store, &client, check)?;
    }
    let replace = matches!(request.param("replace-existing-checks"), Some("" | "true"));
    write(store, |draft| {
        client.ensure_node(store, draft);
        put_service(draft, store.region(), agent, record.clone())?;
        if replace {
            forget_checks(store, draft, &record, &checks);
        }
        for check in &checks {
            put_check_keeping_status(store, draft, check.clone())?;
        }
        retag(store, draft, &record)
    })
    .await?;
    for check in &checks {
        store.checks.registered(store, check);
    }
    store.checks.wake();
    Ok(Response::ok())
}

/// As agents do: the address of a service that has one goes along under its family's names.
fn tag_addresses(record: &mut ServiceRecord) {
    let names = match record.address.parse::<IpAddr>() {
        Ok(IpAddr::V4(_)) => ["lan_ipv4", "wan_ipv4"],
        Ok(IpAddr::V6(_)) => ["lan_ipv6", "wan_ipv6"],
        Err(_) => return,
    };
    for name in names {
        let address = ServiceAddress {
            address: record.address.clone(),
            port: record.port,
        };
        let tagged = &mut record.tagged_addresses;
        tagged.entry(name.to_owned()).or_insert(address);
    }
}

/// The checks of a service, with Consul's ids and names for those that have none.
fn service_checks(form: &ServiceRegistration, agent: &str, id: &str) -> Result<Vec<CheckRecord>, ApiError> {
    let forms: Vec<&CheckRegistration> = form.check.iter().chain(&form.checks).collect();
    let several = forms.len() > 1;
    let records = forms.into_iter().enumerate().map(|(n, check)| {
        let given = [&check.check_id, &check.id]
            .into_iter()
            .find(|id| !id.is_empty());
        let check_id = given.cloned().unwrap_or_else(|| match several {
            true => format!("service:{id}:{}", n + 1),
            false => format!("service:{id}"),
        });
        let name = match check.name.as_str() {
            "" => format!("Service '{}' check", form.name),
            name => name.to_owned(),
        };
        let mut record = check.record(agent, check_id, name)?;
        id.clone_into(&mut record.service_id);
        Ok(record)
    });
    records.collect()
}

/// Binds a new check to the client's machine and to this gateway, if the check policy allows it.
fn assign(store: &Store, client: &Agent, check: &mut CheckRecord) -> Result<(), ApiError> {
    if check.check_id.eq_ignore_ascii_case(SERF_HEALTH) {
        return Err(ApiError::bad_request(
            "Invalid check: the ID serfHealth is reserved; choose another",
        ));
    }
    check.machine = client.machine;
    if !client.is_other_gateway() {
        check.runner = store.peers.me().to_owned();
    }
    let access = store
        .checks
        .policy
        .access(client.machine, client.machine.is_none());
    access
        .validate(check)
        .map_err(|problem| ApiError::bad_request(format!("Invalid check: {problem}")))
}

/// Plans a check. One that exists keeps its status until it has a new result.
fn put_check_keeping_status(store: &Store, draft: &mut Draft, mut check: CheckRecord) -> Result<(), ApiError> {
    let (region, node) = (store.region(), check.node.clone());
    if let Some(before) = draft.decoded::<CheckRecord>(&keys::check(region, &node, &check.check_id))
    {
        check.status = before.status;
        check.output = before.output;
    }
    put_check(draft, region, &node, check)
}

/// The checks of one service, and their keys. Other checks are not read, so that registrations of
/// different services on one node do not conflict.
fn checks_there(
    catalog: &Catalog,
    (region, node): (&str, &str),
    draft: &mut Draft,
    service: &str,
) -> Vec<(Vec<u8>, CheckRecord)> {
    let keys: Vec<_> = catalog.read(|index| {
        let entry = index.region(region).and_then(|of| of.node(node));
        let checks = entry.into_iter().flat_map(NodeEntry::checks);
        let of = checks.filter(|one| one.record.service_id.eq_ignore_ascii_case(service));
        of.map(|one| keys::check(region, node, &one.record.check_id))
            .collect()
    });
    let there = keys.into_iter().filter_map(|key| {
        let found = draft.get(&key)?;
        Some((key, serde_json::from_slice(&found.value).ok()?))
    });
    there.collect()
}

/// Plans the end of a service's checks that are not among these.
fn forget_checks(store: &Store, draft: &mut Draft, service: &ServiceRecord, kept: &[CheckRecord]) {
    let agent = (store.region(), service.node.as_str());
    for (key, check) in checks_there(&store.catalog, agent, draft, &service.id) {
        let is_kept = kept
            .iter()
            .any(|one| one.check_id.eq_ignore_ascii_case(&check.check_id));
        if !is_kept {
            draft.delete(&key);
        }
    }
}

/// Plans the service's name and tags into checks that were there before.
fn retag(store: &Store, draft: &mut Draft, service: &ServiceRecord) -> Result<(), ApiError> {
    let agent = (store.region(), service.node.as_str());
    for (_, check) in checks_there(&store.catalog, agent, draft, &service.id) {
        put_check(draft, agent.0, agent.1, check)?;
    }
    Ok(())
}

/// Plans the end of a service of the agent and of its checks; whether it was there.
pub(crate) fn delete_own(store: &Store, draft: &mut Draft, agent: &str, service: &str) -> bool {
    let region = store.region();
    // A check that is registered at this moment has such an id, as a rule: it must not be left over.
    draft.list(&keys::check(region, agent, &format!("service:{service}")));
    for (key, _) in checks_there(&store.catalog, (region, agent), draft, service) {
        draft.delete(&key);
    }
    draft.delete(&keys::service(region, agent, service))
}

pub(super) async fn check(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let form: CheckRegistration = request.decoded_as(Unknown::Refused, Names::AnyStyle)?;
    if form.name.is_empty() {
        return Err(ApiError::bad_request("Missing check name"));
    }
    let given = [&form.check_id, &form.id]
        .into_iter()
        .find(|id| !id.is_empty());
    let id = given.unwrap_or(&form.name).clone();
    let client = Agent::for_client(store, request);
    let mut record = form.record(&client.name, id, form.name.clone())?;
    assign(store, &client, &mut record)?;
    write(store, |draft| {
        client.ensure_node(store, draft);
        let service = &record.service_id;
        let key = keys::service(store.region(), &client.name, service);
        if !service.is_empty() && draft.get(&key).is_none() {
            return Err(ApiError::not_found(format!(
                "ServiceID {service:?} does not exist"
            )));
        }
        put_check_keeping_status(store, draft, record.clone())
    })
    .await?;
    store.checks.registered(store, &record);
    store.checks.wake();
    Ok(Response::ok())
}

pub(super) async fn deregister_service(
    store: &Store,
    request: &Request,
    id: &str,
) -> Result<Response, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing service ID"));
    }
    let client = Agent::for_client(store, request);
    write(store, |draft| match delete_own(store, draft, &client.name, id) {
        true => Ok(()),
        false => Err(ApiError::not_found(format!(
            "Unknown service ID {id:?}. Ensure that the service ID is passed, not the service name."
        ))),
    })
    .await?;
    Ok(Response::ok())
}

fn unknown_check(id: &str) -> ApiError {
    ApiError::not_found(format!(
        "Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name."
    ))
}

pub(super) async fn deregister_check(store: &Store, request: &Request, id: &str) -> Result<Response, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing check ID"));
    }
    let key = keys::check(store.region(), &Agent::for_client(store, request).name, id);
    write(store, |draft| {
        if !id.eq_ignore_ascii_case(SERF_HEALTH) && draft.delete(&key) {
            Ok(())
        } else {
            Err(unknown_check(id))
        }
    })
    .await?;
    Ok(Response::ok())
}

/// What `check/update` takes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Update {
    status: String,
    output: String,
}

pub(super) async fn update_body(store: &Store, request: &Request, id: &str) -> Result<Response, ApiError> {
    let update: Update = request.decoded()?;
    let status = Status::parse(&update.status);
    let status =
        status.ok_or_else(|| ApiError::bad_request(format!("Invalid check status: '{}'", update.status)))?;
    self::update(store, request, id, status, &update.output).await
}

/// Handles the heartbeat of a TTL check.
pub(super) async fn update(
    store: &Store,
    request: &Request,
    id: &str,
    status: Status,
    output: &str,
) -> Result<Response, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing check ID"));
    }
    let agent = &Agent::for_client(store, request).name;
    let look = || {
        store.catalog
            .read(|index| index.region(store.region())?.node(agent)?.stored(id).cloned())
    };
    let check = match look() {
        Some(check) => check,
        None => {
            // It may have been registered at another gateway a moment ago.
            admitted(store, meridian_engine::Level::Linearizable).await?;
            look().ok_or_else(|| unknown_check(id))?
        }
    };
    if check.record.definition.ttl == 0 || check.record.origin != Origin::Agent {
        return Err(ApiError::internal(format!(
            "CheckID {id:?} does not have associated TTL"
        )));
    }
    store.checks.heartbeat(store, &check, status, output).await;
    Ok(Response::ok())
}

fn wanted(request: &Request) -> Result<bool, ApiError> {
    match request.param("enable") {
        None => Err(ApiError::bad_request("Missing value for enable")),
        Some("true" | "1" | "t" | "T" | "TRUE" | "True") => Ok(true),
        Some("false" | "0" | "f" | "F" | "FALSE" | "False") => Ok(false),
        Some(other) => Err(ApiError::bad_request(format!("Invalid value for enable: {other:?}"))),
    }
}

fn maintenance(request: &Request, id: &str, name: &str, default: &str, service: &str) -> CheckRecord {
    CheckRecord {
        check_id: id.to_owned(),
        name: name.to_owned(),
        status: Status::Critical,
        notes: request.non_empty("reason").unwrap_or(default).to_owned(),
        service_id: service.to_owned(),
        kind: "maintenance".to_owned(),
        ..CheckRecord::default()
    }
}

pub(super) async fn service_maintenance(
    store: &Store,
    request: &Request,
    id: &str,
) -> Result<Response, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing service ID"));
    }
    let enable = wanted(request)?;
    let check_id = format!("{SERVICE_MAINTENANCE}{id}");
    let default = "Maintenance mode is enabled for this service, but no reason was provided. This is a default message.";
    let check = maintenance(request, &check_id, "Service Maintenance Mode", default, id);
    let (region, agent) = (store.region(), &Agent::for_client(store, request).name);
    write(store, |draft| {
        if draft.get(&keys::service(region, agent, id)).is_none() {
            let text = format!(
                "Unknown service ID {id:?}. Ensure that the service ID is passed, not the service name."
            );
            return Err(ApiError::not_found(text));
        }
        if enable {
            put_check(draft, region, agent, check.clone())
        } else {
            draft.delete(&keys::check(region, agent, &check_id));
            Ok(())
        }
    })
    .await?;
    Ok(Response::ok())
}

/// Puts the client's machine, and with it all its services, into maintenance.
pub(super) async fn node_maintenance(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let enable = wanted(request)?;
    let default = "Maintenance mode is enabled for this node, but no reason was provided. This is a default message.";
    let client = Agent::for_client(store, request);
    let check = maintenance(request, NODE_MAINTENANCE, "Node Maintenance Mode", default, "");
    write(store, |draft| {
        client.ensure_node(store, draft);
        if enable {
            return put_check(draft, store.region(), &client.name, check.clone());
        }
        draft.delete(&keys::check(store.region(), &client.name, NODE_MAINTENANCE));
        Ok(())
    })
    .await?;
    Ok(Response::ok())
}

#[cfg(test)]
mod tests;

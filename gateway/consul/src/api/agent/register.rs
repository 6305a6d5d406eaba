//! Registering with the agent, deregistering, maintenance, and what clients tell of their checks.

use std::net::IpAddr;

use serde::Deserialize;

use super::{
    NODE_MAINTENANCE, SERVICE_MAINTENANCE,
    definition::{CheckForm, ServiceForm},
};
use crate::{
    api::catalog::{is_everywhere, put_check, put_service},
    catalog::{Catalog, NodeEntry},
    decode::{Names, Unknown},
    door::Door,
    http::{Answer, Ask, Refusal, admitted},
    keys,
    model::{CheckRecord, Origin, ServiceAddress, ServiceRecord, Status},
    nodes::{Agent, SERF_HEALTH},
    write::{Draft, write},
};

pub(super) async fn service(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    let form: ServiceForm = ask.decoded_as(Unknown::Refused, Names::AnyStyle)?;
    if form.name.is_empty() {
        return Err(Refusal::bad("Missing service name"));
    }
    if is_everywhere(&form.address) {
        return Err(Refusal::bad("Invalid service address"));
    }
    if form.has_sidecar() {
        return Err(Refusal::bad(
            "Connect.SidecarService is not supported: Meridian has no service mesh. Remove the field, or register the proxy as its own service with Kind \"connect-proxy\".",
        ));
    }
    let client = Agent::of(door, ask);
    let agent = &client.name;
    let mut record = form.record(agent);
    tag_addresses(&mut record);
    let mut checks = checks_of(&form, agent, &record.id)?;
    for check in &mut checks {
        assign(door, &client, check)?;
    }
    let replace = matches!(ask.param("replace-existing-checks"), Some("" | "true"));
    write(door, |draft| {
        client.ensure_node(door, draft);
        put_service(draft, door.here(), agent, record.clone())?;
        if replace {
            forget_checks(door, draft, &record, &checks);
        }
        for check in &checks {
            put_keeping(door, draft, check.clone())?;
        }
        retag(door, draft, &record)
    })
    .await?;
    for check in &checks {
        door.checks.registered(door, check);
    }
    door.checks.wake();
    Ok(Answer::nothing())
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
fn checks_of(form: &ServiceForm, agent: &str, id: &str) -> Result<Vec<CheckRecord>, Refusal> {
    let forms: Vec<&CheckForm> = form.check.iter().chain(&form.checks).collect();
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
fn assign(door: &Door, client: &Agent, check: &mut CheckRecord) -> Result<(), Refusal> {
    if check.check_id.eq_ignore_ascii_case(SERF_HEALTH) {
        return Err(Refusal::bad(
            "Invalid check: the ID serfHealth is reserved; choose another",
        ));
    }
    check.machine = client.machine;
    if !client.is_other_gateway() {
        check.runner = door.peers.me().to_owned();
    }
    let access = door
        .checks
        .policy
        .access(client.machine, client.machine.is_none());
    access
        .validate(check)
        .map_err(|problem| Refusal::bad(format!("Invalid check: {problem}")))
}

/// Plans a check. One that exists keeps its status until it has a new result.
fn put_keeping(door: &Door, draft: &mut Draft, mut check: CheckRecord) -> Result<(), Refusal> {
    let (region, node) = (door.here(), check.node.clone());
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
fn forget_checks(door: &Door, draft: &mut Draft, service: &ServiceRecord, kept: &[CheckRecord]) {
    let agent = (door.here(), service.node.as_str());
    for (key, check) in checks_there(&door.catalog, agent, draft, &service.id) {
        let is_kept = kept
            .iter()
            .any(|one| one.check_id.eq_ignore_ascii_case(&check.check_id));
        if !is_kept {
            draft.delete(&key);
        }
    }
}

/// Plans the service's name and tags into checks that were there before.
fn retag(door: &Door, draft: &mut Draft, service: &ServiceRecord) -> Result<(), Refusal> {
    let agent = (door.here(), service.node.as_str());
    for (_, check) in checks_there(&door.catalog, agent, draft, &service.id) {
        put_check(draft, agent.0, agent.1, check)?;
    }
    Ok(())
}

/// Plans the end of a service of the agent and of its checks; whether it was there.
pub(crate) fn delete_own(door: &Door, draft: &mut Draft, agent: &str, service: &str) -> bool {
    let region = door.here();
    // A check that is registered at this moment has such an id, as a rule: it must not be left over.
    draft.list(&keys::check(region, agent, &format!("service:{service}")));
    for (key, _) in checks_there(&door.catalog, (region, agent), draft, service) {
        draft.delete(&key);
    }
    draft.delete(&keys::service(region, agent, service))
}

pub(super) async fn check(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    let form: CheckForm = ask.decoded_as(Unknown::Refused, Names::AnyStyle)?;
    if form.name.is_empty() {
        return Err(Refusal::bad("Missing check name"));
    }
    let given = [&form.check_id, &form.id]
        .into_iter()
        .find(|id| !id.is_empty());
    let id = given.unwrap_or(&form.name).clone();
    let client = Agent::of(door, ask);
    let mut record = form.record(&client.name, id, form.name.clone())?;
    assign(door, &client, &mut record)?;
    write(door, |draft| {
        client.ensure_node(door, draft);
        let service = &record.service_id;
        let key = keys::service(door.here(), &client.name, service);
        if !service.is_empty() && draft.get(&key).is_none() {
            return Err(Refusal::not_found(format!(
                "ServiceID {service:?} does not exist"
            )));
        }
        put_keeping(door, draft, record.clone())
    })
    .await?;
    door.checks.registered(door, &record);
    door.checks.wake();
    Ok(Answer::nothing())
}

pub(super) async fn deregister_service(
    door: &Door,
    ask: &Ask,
    id: &str,
) -> Result<Answer, Refusal> {
    if id.is_empty() {
        return Err(Refusal::bad("Missing service ID"));
    }
    let client = Agent::of(door, ask);
    write(door, |draft| match delete_own(door, draft, &client.name, id) {
        true => Ok(()),
        false => Err(Refusal::not_found(format!(
            "Unknown service ID {id:?}. Ensure that the service ID is passed, not the service name."
        ))),
    })
    .await?;
    Ok(Answer::nothing())
}

fn unknown_check(id: &str) -> Refusal {
    Refusal::not_found(format!(
        "Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name."
    ))
}

pub(super) async fn deregister_check(door: &Door, ask: &Ask, id: &str) -> Result<Answer, Refusal> {
    if id.is_empty() {
        return Err(Refusal::bad("Missing check ID"));
    }
    let key = keys::check(door.here(), &Agent::of(door, ask).name, id);
    write(door, |draft| {
        if !id.eq_ignore_ascii_case(SERF_HEALTH) && draft.delete(&key) {
            Ok(())
        } else {
            Err(unknown_check(id))
        }
    })
    .await?;
    Ok(Answer::nothing())
}

/// What `check/update` takes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Update {
    status: String,
    output: String,
}

pub(super) async fn update_body(door: &Door, ask: &Ask, id: &str) -> Result<Answer, Refusal> {
    let update: Update = ask.decoded()?;
    let status = Status::parse(&update.status);
    let status =
        status.ok_or_else(|| Refusal::bad(format!("Invalid check status: '{}'", update.status)))?;
    self::update(door, ask, id, status, &update.output).await
}

/// Handles the heartbeat of a TTL check.
pub(super) async fn update(
    door: &Door,
    ask: &Ask,
    id: &str,
    status: Status,
    output: &str,
) -> Result<Answer, Refusal> {
    if id.is_empty() {
        return Err(Refusal::bad("Missing check ID"));
    }
    let agent = &Agent::of(door, ask).name;
    let look = || {
        door.catalog
            .read(|index| index.region(door.here())?.node(agent)?.logged(id).cloned())
    };
    let check = match look() {
        Some(check) => check,
        None => {
            // It may have been registered at another gateway a moment ago.
            admitted(door, meridian_engine::Level::Linearizable).await?;
            look().ok_or_else(|| unknown_check(id))?
        }
    };
    if check.record.definition.ttl == 0 || check.record.origin != Origin::Agent {
        return Err(Refusal::internal(format!(
            "CheckID {id:?} does not have associated TTL"
        )));
    }
    door.checks.heartbeat(door, &check, status, output).await;
    Ok(Answer::nothing())
}

fn wanted(ask: &Ask) -> Result<bool, Refusal> {
    match ask.param("enable") {
        None => Err(Refusal::bad("Missing value for enable")),
        Some("true" | "1" | "t" | "T" | "TRUE" | "True") => Ok(true),
        Some("false" | "0" | "f" | "F" | "FALSE" | "False") => Ok(false),
        Some(other) => Err(Refusal::bad(format!("Invalid value for enable: {other:?}"))),
    }
}

fn maintenance(ask: &Ask, id: &str, name: &str, default: &str, service: &str) -> CheckRecord {
    CheckRecord {
        check_id: id.to_owned(),
        name: name.to_owned(),
        status: Status::Critical,
        notes: ask.filled("reason").unwrap_or(default).to_owned(),
        service_id: service.to_owned(),
        kind: "maintenance".to_owned(),
        ..CheckRecord::default()
    }
}

pub(super) async fn service_maintenance(
    door: &Door,
    ask: &Ask,
    id: &str,
) -> Result<Answer, Refusal> {
    if id.is_empty() {
        return Err(Refusal::bad("Missing service ID"));
    }
    let enable = wanted(ask)?;
    let check_id = format!("{SERVICE_MAINTENANCE}{id}");
    let default = "Maintenance mode is enabled for this service, but no reason was provided. This is a default message.";
    let check = maintenance(ask, &check_id, "Service Maintenance Mode", default, id);
    let (region, agent) = (door.here(), &Agent::of(door, ask).name);
    write(door, |draft| {
        if draft.get(&keys::service(region, agent, id)).is_none() {
            let text = format!(
                "Unknown service ID {id:?}. Ensure that the service ID is passed, not the service name."
            );
            return Err(Refusal::not_found(text));
        }
        if enable {
            put_check(draft, region, agent, check.clone())
        } else {
            draft.delete(&keys::check(region, agent, &check_id));
            Ok(())
        }
    })
    .await?;
    Ok(Answer::nothing())
}

/// Puts the client's machine, and with it all its services, into maintenance.
pub(super) async fn node_maintenance(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    let enable = wanted(ask)?;
    let default = "Maintenance mode is enabled for this node, but no reason was provided. This is a default message.";
    let client = Agent::of(door, ask);
    let check = maintenance(ask, NODE_MAINTENANCE, "Node Maintenance Mode", default, "");
    write(door, |draft| {
        client.ensure_node(door, draft);
        if enable {
            return put_check(draft, door.here(), &client.name, check.clone());
        }
        draft.delete(&keys::check(door.here(), &client.name, NODE_MAINTENANCE));
        Ok(())
    })
    .await?;
    Ok(Answer::nothing())
}

#[cfg(test)]
mod tests;

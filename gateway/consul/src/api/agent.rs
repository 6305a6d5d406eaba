//! `/v1/agent/*`: the services and checks of the client's machine.
//!
//! A registration is in the catalog, under that machine's node, before the client is answered.

mod definition;
mod health;
mod own;
mod register;

use std::{collections::BTreeMap, time::Instant};

use http::StatusCode;
use meridian_engine::Level;
use serde_json::{Value, json};

use super::pick::Keep;
use crate::{
    catalog::{NodeEntry, Topic},
    door::Door,
    filter,
    http::{Answer, Ask, Mode, Refusal, admitted},
    keys::Folded,
    model::{Service, Status, wire::CheckAnswer},
    nodes::{self, Agent, SERF_HEALTH},
};

pub(crate) use register::delete_own;

/// The checks by which maintenance is told.
const NODE_MAINTENANCE: &str = "_node_maintenance";
const SERVICE_MAINTENANCE: &str = "_service_maintenance:";

pub(crate) async fn answer(door: &Door, ask: &Ask, rest: &str) -> Result<Answer, Refusal> {
    // The catalog decides which node the client belongs to.
    if ask.method == http::Method::PUT {
        admitted(door, Level::Serializable).await?;
    }
    match rest {
        "self" => own::told(door, ask).await,
        "members" => own::members(door, ask).await,
        "services" => services(door, ask).await,
        "checks" => checks(door, ask).await,
        "host" => Ok(own::host()),
        "version" => Ok(own::version()),
        "metrics" if ask.param("format") != Some("prometheus") => Ok(own::metrics(door)),
        "metrics" => {
            let text = "metrics in Prometheus' format are on the admin port, at /metrics";
            Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, text))
        }
        "service/register" => register::service(door, ask).await,
        "check/register" => register::check(door, ask).await,
        "maintenance" => register::node_maintenance(door, ask).await,
        "reload" => Ok(Answer::nothing()),
        "leave" => {
            let text = "agent/leave is not supported: stop the gateway, or remove the node with /v1/catalog/deregister";
            Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, text))
        }
        rest => named(door, ask, rest).await,
    }
}

async fn named(door: &Door, ask: &Ask, rest: &str) -> Result<Answer, Refusal> {
    let after = |prefix: &str| rest.strip_prefix(prefix);
    if let Some(id) = after("service/deregister/") {
        register::deregister_service(door, ask, id).await
    } else if let Some(id) = after("service/maintenance/") {
        register::service_maintenance(door, ask, id).await
    } else if let Some(id) = after("check/deregister/") {
        register::deregister_check(door, ask, id).await
    } else if let Some(id) = after("check/pass/") {
        register::update(
            door,
            ask,
            id,
            Status::Passing,
            ask.param("note").unwrap_or_default(),
        )
        .await
    } else if let Some(id) = after("check/warn/") {
        register::update(
            door,
            ask,
            id,
            Status::Warning,
            ask.param("note").unwrap_or_default(),
        )
        .await
    } else if let Some(id) = after("check/fail/") {
        register::update(
            door,
            ask,
            id,
            Status::Critical,
            ask.param("note").unwrap_or_default(),
        )
        .await
    } else if let Some(id) = after("check/update/") {
        register::update_body(door, ask, id).await
    } else if let Some(name) = after("health/service/name/") {
        health::by_name(door, ask, name).await
    } else if let Some(id) = after("health/service/id/") {
        health::by_id(door, ask, id).await
    } else if let Some(id) = after("service/") {
        service(door, ask, id).await
    } else if after("join/").is_some()
        || after("force-leave/").is_some()
        || after("token/").is_some()
    {
        Ok(Answer::nothing())
    } else {
        Ok(Answer::empty(StatusCode::NOT_FOUND))
    }
}

/// What is registered on the agent's node.
async fn on_agent<T>(
    door: &Door,
    ask: &Ask,
    take: impl FnOnce(&NodeEntry) -> T,
) -> Result<Option<T>, Refusal> {
    admitted(door, Level::Serializable).await?;
    let agent = Agent::of(door, ask);
    Ok(door.catalog.read(|index| {
        let entry = index.region(door.here())?.node(&agent.name)?;
        Some(take(entry))
    }))
}

fn shown(door: &Door, service: &Service) -> Value {
    let record = &service.record;
    let mut shown = json!({
        "ID": record.id, "Service": record.service,
        "Tags": record.tags.as_deref().unwrap_or_default(),
        "Meta": record.meta, "Port": record.port, "Address": record.address,
        "Weights": service.weights(),
        "EnableTagOverride": record.enable_tag_override, "Datacenter": door.here(),
    });
    if let Some(fields) = shown.as_object_mut() {
        if !record.tagged_addresses.is_empty() {
            fields.insert("TaggedAddresses".into(), json!(record.tagged_addresses));
        }
        if !record.kind.is_empty() {
            fields.insert("Kind".into(), json!(record.kind));
        }
        if !record.socket_path.is_empty() {
            fields.insert("SocketPath".into(), json!(record.socket_path));
        }
        let kept = [
            ("Proxy", &record.proxy),
            ("Connect", &record.connect),
            ("Ports", &record.ports),
            ("Locality", &record.locality),
        ];
        for (name, value) in kept {
            if let Some(value) = value {
                fields.insert(name.into(), value.clone());
            }
        }
    }
    shown
}

async fn services(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    let keep = Keep::of(ask, &filter::NODE_SERVICE)?;
    let all = on_agent(door, ask, |entry| {
        nodes::services(entry).cloned().collect::<Vec<_>>()
    })
    .await?;
    let all = all.unwrap_or_default();
    let shown = all
        .iter()
        .map(|service| (service.record.id.as_str(), shown(door, service)));
    let kept: BTreeMap<_, _> = shown
        .filter(|(_, shown)| keep.item(shown).is_some())
        .collect();
    Ok(Answer::json(&kept))
}

async fn checks(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    let keep = Keep::of(ask, &filter::CHECK)?;
    let all = on_agent(door, ask, |entry| {
        entry.checks().cloned().collect::<Vec<_>>()
    })
    .await?;
    let all = door.checks.newest(all.unwrap_or_default());
    let own = all
        .iter()
        .filter(|check| check.record.check_id != SERF_HEALTH);
    let shown = own.map(|check| (check.record.check_id.as_str(), CheckAnswer::of(check)));
    let kept: BTreeMap<_, _> = shown
        .filter(|(_, shown)| keep.item(shown).is_some())
        .collect();
    Ok(Answer::json(&kept))
}

/// One service; with a `hash`, once it is no longer the one of that hash, or the time is up.
async fn service(door: &Door, ask: &Ask, id: &str) -> Result<Answer, Refusal> {
    let known = ask.filled("hash").unwrap_or_default();
    let until = Instant::now() + Mode::of(door, ask)?.wait;
    let topic = Topic::Node(
        Folded::new(door.here()),
        Folded::new(&Agent::of(door, ask).name),
    );
    loop {
        let waiter = door.catalog.waiter(topic.clone());
        let found = on_agent(door, ask, |entry| entry.service(id).cloned()).await?;
        let service = found
            .flatten()
            .ok_or_else(|| Refusal::not_found(format!("unknown service ID: {id}")))?;
        let mut shown = shown(door, &service);
        let hash = format!("{:016x}", crate::peers::hash(shown.to_string().as_bytes()));
        let over = hash != known || Instant::now() >= until || door.draining.is_cancelled();
        if over {
            shown["ContentHash"] = json!(hash);
            return Ok(Answer::json(&shown).with("X-Consul-ContentHash", hash));
        }
        drop(shown);
        tokio::select! {
            () = waiter.changed() => {}
            () = tokio::time::sleep_until(until.into()) => {}
            () = door.draining.cancelled() => {}
        }
    }
}

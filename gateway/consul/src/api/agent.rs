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
    door::Store,
    filter,
    http::{Response, Request, Mode, ApiError, admitted},
    keys::Lowercase,
    model::{Service, Status, wire::CheckJson},
    nodes::{self, Agent, SERF_HEALTH},
};

pub(crate) use register::delete_own;

/// The checks by which maintenance is told.
const NODE_MAINTENANCE: &str = "_node_maintenance";
const SERVICE_MAINTENANCE: &str = "_service_maintenance:";

pub(crate) async fn answer(store: &Store, request: &Request, rest: &str) -> Result<Response, ApiError> {
    // The catalog decides which node the client belongs to.
    if request.method == http::Method::PUT {
        admitted(store, Level::Serializable).await?;
    }
    match rest {
        "self" => own::told(store, request).await,
        "members" => own::members(store, request).await,
        "services" => services(store, request).await,
        "checks" => checks(store, request).await,
        "host" => Ok(own::host()),
        "version" => Ok(own::version()),
        "metrics" if request.param("format") != Some("prometheus") => Ok(own::metrics(store)),
        "metrics" => {
            let text = "metrics in Prometheus' format are on the admin port, at /metrics";
            Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, text))
        }
        "service/register" => register::service(store, request).await,
        "check/register" => register::check(store, request).await,
        "maintenance" => register::node_maintenance(store, request).await,
        "reload" => Ok(Response::ok()),
        "leave" => {
            let text = "agent/leave is not supported: stop the gateway, or remove the node with /v1/catalog/deregister";
            Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, text))
        }
        rest => named(store, request, rest).await,
    }
}

async fn named(store: &Store, request: &Request, rest: &str) -> Result<Response, ApiError> {
    let after = |prefix: &str| rest.strip_prefix(prefix);
    if let Some(id) = after("service/deregister/") {
        register::deregister_service(store, request, id).await
    } else if let Some(id) = after("service/maintenance/") {
        register::service_maintenance(store, request, id).await
    } else if let Some(id) = after("check/deregister/") {
        register::deregister_check(store, request, id).await
    } else if let Some(id) = after("check/pass/") {
        register::update(
            store,
            request,
            id,
            Status::Passing,
            request.param("note").unwrap_or_default(),
        )
        .await
    } else if let Some(id) = after("check/warn/") {
        register::update(
            store,
            request,
            id,
            Status::Warning,
            request.param("note").unwrap_or_default(),
        )
        .await
    } else if let Some(id) = after("check/fail/") {
        register::update(
            store,
            request,
            id,
            Status::Critical,
            request.param("note").unwrap_or_default(),
        )
        .await
    } else if let Some(id) = after("check/update/") {
        register::update_body(store, request, id).await
    } else if let Some(name) = after("health/service/name/") {
        health::by_name(store, request, name).await
    } else if let Some(id) = after("health/service/id/") {
        health::by_id(store, request, id).await
    } else if let Some(id) = after("service/") {
        service(store, request, id).await
    } else if after("join/").is_some()
        || after("force-leave/").is_some()
        || after("token/").is_some()
    {
        Ok(Response::ok())
    } else {
        Ok(Response::empty(StatusCode::NOT_FOUND))
    }
}

/// What is registered on the agent's node.
async fn on_agent<T>(
    store: &Store,
    request: &Request,
    take: impl FnOnce(&NodeEntry) -> T,
) -> Result<Option<T>, ApiError> {
    admitted(store, Level::Serializable).await?;
    let agent = Agent::for_client(store, request);
    Ok(store.catalog.read(|index| {
        let entry = index.region(store.region())?.node(&agent.name)?;
        Some(take(entry))
    }))
}

fn shown(store: &Store, service: &Service) -> Value {
    let record = &service.record;
    let mut shown = json!({
        "ID": record.id, "Service": record.service,
        "Tags": record.tags.as_deref().unwrap_or_default(),
        "Meta": record.meta, "Port": record.port, "Address": record.address,
        "Weights": service.weights(),
        "EnableTagOverride": record.enable_tag_override, "Datacenter": store.region(),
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

async fn services(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let keep = Keep::of(request, &filter::NODE_SERVICE)?;
    let all = on_agent(store, request, |entry| {
        nodes::services(entry).cloned().collect::<Vec<_>>()
    })
    .await?;
    let all = all.unwrap_or_default();
    let shown = all
        .iter()
        .map(|service| (service.record.id.as_str(), shown(store, service)));
    let kept: BTreeMap<_, _> = shown
        .filter(|(_, shown)| keep.item(shown).is_some())
        .collect();
    Ok(Response::json(&kept))
}

async fn checks(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let keep = Keep::of(request, &filter::CHECK)?;
    let all = on_agent(store, request, |entry| {
        entry.checks().cloned().collect::<Vec<_>>()
    })
    .await?;
    let all = store.checks.with_latest_output(all.unwrap_or_default());
    let own = all
        .iter()
        .filter(|check| check.record.check_id != SERF_HEALTH);
    let shown = own.map(|check| (check.record.check_id.as_str(), CheckJson::new(check)));
    let kept: BTreeMap<_, _> = shown
        .filter(|(_, shown)| keep.item(shown).is_some())
        .collect();
    Ok(Response::json(&kept))
}

/// One service; with a `hash`, once it is no longer the one of that hash, or the time is up.
async fn service(store: &Store, request: &Request, id: &str) -> Result<Response, ApiError> {
    let known = request.non_empty("hash").unwrap_or_default();
    let until = Instant::now() + Mode::of(store, request)?.wait;
    let topic = Topic::Node(
        Lowercase::new(store.region()),
        Lowercase::new(&Agent::for_client(store, request).name),
    );
    loop {
        let waiter = store.catalog.waiter(topic.clone());
        let found = on_agent(store, request, |entry| entry.service(id).cloned()).await?;
        let service = found
            .flatten()
            .ok_or_else(|| ApiError::not_found(format!("unknown service ID: {id}")))?;
        let mut shown = shown(store, &service);
        let hash = format!("{:016x}", crate::peers::hash(shown.to_string().as_bytes()));
        let over = hash != known || Instant::now() >= until || store.draining.is_cancelled();
        if over {
            shown["ContentHash"] = json!(hash);
            return Ok(Response::json(&shown).with_header("X-Consul-ContentHash", hash));
        }
        drop(shown);
        tokio::select! {
            () = waiter.changed() => {}
            () = tokio::time::sleep_until(until.into()) => {}
            () = store.draining.cancelled() => {}
        }
    }
}

//! `/v1/health/*`: what is registered, with how it is.

use std::sync::Arc;

use serde_json::json;

use super::{
    catalog::{connectable, service_index},
    pick::{self, Keep, NodeMeta},
};
use crate::{
    catalog::{HealthFilter, Index, Topic},
    door::Store,
    filter,
    http::{Response, Request, ApiError, Shown, read},
    keys::Lowercase,
    model::{Check, wire::CheckJson},
};

pub(crate) async fn answer(store: &Store, request: &Request, rest: &str) -> Result<Response, ApiError> {
    let (verb, name) = rest.split_once('/').unwrap_or((rest, ""));
    store.introduced().await;
    match verb {
        _ if request.non_empty("peer").is_some() => pick::nothing(store, request, json!([])).await,
        "ingress" => pick::nothing(store, request, json!([])).await,
        "node" => node(store, request, name).await,
        "checks" => checks(store, request, name).await,
        "service" => service(store, request, name).await,
        "connect" => connect(store, request, name).await,
        _ => state(store, request, name).await,
    }
}

fn listed(keep: &Keep, checks: &[Arc<Check>]) -> Result<Response, ApiError> {
    let items = checks
        .iter()
        .filter_map(|check| keep.item(&CheckJson::new(check)));
    Ok(Response::array(items))
}

async fn node(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing node name"));
    }
    let region = store.request_region(request)?;
    let keep = Keep::of(request, &filter::CHECK)?;
    let look = |index: &Index, _: &_| {
        let of = index.region(&region);
        let entry = of.and_then(|of| of.node(name));
        let checks = entry.map(|entry| entry.checks().cloned().collect::<Vec<_>>());
        let table = of.map_or(index.floor(), |of| of.nodes_index());
        let at = entry.map_or(table, |entry| entry.tick().get());
        Ok(Shown::at(at, checks.unwrap_or_default()))
    };
    let topic = Topic::Node(Lowercase::new(&region), Lowercase::new(name));
    read(store, request, topic, look, |checks| listed(&keep, &checks)).await
}

async fn checks(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing service name"));
    }
    let region = store.request_region(request)?;
    let keep = Keep::of(request, &filter::CHECK)?;
    let look = |index: &Index, _: &_| {
        let entry = index.region(&region).and_then(|of| of.service(name));
        let all = entry.map(|entry| Arc::clone(entry.instances()));
        Ok(Shown::at(service_index(index, &region, name), all))
    };
    let topic = Topic::Service(Lowercase::new(&region), Lowercase::new(name));
    read(store, request, topic, look, |all| {
        let picked = pick::instances(store, request, &region, all, HealthFilter::Any);
        let checks = picked.iter().flat_map(|one| one.checks().iter());
        let own: Vec<_> = checks
            .filter(|check| !check.is_node_check())
            .cloned()
            .collect();
        listed(&keep, &own)
    })
    .await
}

async fn service(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing service name"));
    }
    let region = store.request_region(request)?;
    let wanted = pick::healthy(request)?;
    let keep = Keep::of(request, &filter::HEALTH)?;
    let look = |index: &Index, _: &_| {
        let entry = index.region(&region).and_then(|of| of.service(name));
        let all = entry.map(|entry| Arc::clone(entry.instances()));
        Ok(Shown::at(service_index(index, &region, name), all))
    };
    let topic = Topic::Service(Lowercase::new(&region), Lowercase::new(name));
    read(store, request, topic, look, |all| {
        let picked = pick::instances(store, request, &region, all, wanted);
        let items = picked
            .iter()
            .map(|one| one.json())
            .filter(|item| keep.encoded(item));
        Ok(Response::array(items))
    })
    .await
}

async fn connect(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    let region = store.request_region(request)?;
    let wanted = pick::healthy(request)?;
    let keep = Keep::of(request, &filter::HEALTH)?;
    let look = |index: &Index, _: &_| {
        let of = index.region(&region);
        let at = of.map_or(index.floor(), |of| {
            of.services_index().max(of.checks_index())
        });
        Ok(Shown::at(at, connectable(index, &region, name)))
    };
    read(
        store,
        request,
        Topic::Checks(Lowercase::new(&region)),
        look,
        |all| {
            let picked = pick::instances(store, request, &region, Some(all), wanted);
            let items = picked
                .iter()
                .map(|one| one.json())
                .filter(|item| keep.encoded(item));
            Ok(Response::array(items))
        },
    )
    .await
}

async fn state(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing check state"));
    }
    let region = store.request_region(request)?;
    let keep = Keep::of(request, &filter::CHECK)?;
    let meta = NodeMeta::of(request);
    let look = |index: &Index, _: &_| {
        let of = index.region(&region);
        let nodes = of.into_iter().flat_map(|of| of.nodes());
        let nodes = nodes
            .filter(|entry| meta.is_any() || entry.node().is_some_and(|node| meta.admits(node)));
        let checks = nodes.flat_map(|entry| entry.checks());
        let wanted = |check: &&Arc<Check>| name == "any" || check.record.status.as_str() == name;
        let checks: Vec<_> = checks.filter(wanted).cloned().collect();
        Ok(Shown::at(
            of.map_or(index.floor(), |of| of.checks_index()),
            checks,
        ))
    };
    let topic = Topic::Checks(Lowercase::new(&region));
    read(store, request, topic, look, |mut checks| {
        if let Some(near) = pick::near(store, request, &region) {
            near.sort_by(&store.catalog, &mut checks, |check| &check.record.node);
        }
        listed(&keep, &checks)
    })
    .await
}

//! `/v1/catalog/*`: what is registered.

mod register;

use std::{collections::BTreeMap, sync::Arc};

use http::Method;
use meridian_engine::Level;
use serde::Serialize;
use serde_json::json;

use super::pick::{self, Keep, NodeMeta};
use crate::{
    catalog::{HealthFilter, Index, Instance, Instances, NodeEntry, Topic},
    door::Store,
    filter,
    http::{Response, Request, ApiError, Shown, admitted, read},
    keys::Lowercase,
    model::{
        Node, Service,
        wire::{CatalogServiceJson, NodeJson, ServiceJson},
    },
};

pub(crate) use register::{
    Deregistration, Registration, delete_service, deregister, to_json, is_unspecified, put_check,
    put_service, register,
};

pub(crate) async fn answer(store: &Store, request: &Request, rest: &str) -> Result<Response, ApiError> {
    let (verb, name) = rest.split_once('/').unwrap_or((rest, ""));
    store.introduced().await;
    if request.method != Method::PUT && request.non_empty("peer").is_some() {
        let shown = match verb {
            "services" => json!({}),
            "node" | "node-services" => json!(null),
            _ => json!([]),
        };
        return pick::nothing(store, request, shown).await;
    }
    match verb {
        "register" => register::answer_register(store, request).await,
        "deregister" => register::answer_deregister(store, request).await,
        "datacenters" => datacenters(store).await,
        "nodes" => nodes(store, request).await,
        "services" => services(store, request).await,
        "service" => service(store, request, name).await,
        "connect" => connect(store, request, name).await,
        "node" | "node-services" => node(store, request, name, verb == "node").await,
        _ => Ok(Response::empty(http::StatusCode::NOT_FOUND)),
    }
}

/// All regions: this one first, then the nearest.
async fn datacenters(store: &Store) -> Result<Response, ApiError> {
    admitted(store, Level::Serializable).await?;
    let mut order = vec![store.region().to_owned()];
    order.extend(
        store.regions
            .nearest_to(store.region())
            .iter()
            .map(|region| region.to_string()),
    );
    for region in store.known_regions() {
        if !order.contains(&region) {
            order.push(region);
        }
    }
    Ok(Response::json(&order))
}

async fn nodes(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let region = store.request_region(request)?;
    let keep = Keep::of(request, &filter::NODE)?;
    let meta = NodeMeta::of(request);
    let look = |index: &Index, _: &_| {
        let of = index.region(&region);
        let nodes = of
            .into_iter()
            .flat_map(|of| of.nodes().filter_map(NodeEntry::node));
        let nodes: Vec<Arc<Node>> = nodes.filter(|node| meta.admits(node)).cloned().collect();
        Ok(Shown::at(
            of.map_or(index.floor(), |of| of.nodes_index()),
            nodes,
        ))
    };
    let topic = Topic::Nodes(Lowercase::new(&region));
    read(store, request, topic, look, |mut nodes| {
        if let Some(near) = pick::near(store, request, &region) {
            near.sort_by(&store.catalog, &mut nodes, |node| &node.record.node);
        }
        let items = nodes
            .iter()
            .filter_map(|node| keep.item(&NodeJson::new(node)));
        Ok(Response::array(items))
    })
    .await
}

async fn services(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let region = store.request_region(request)?;
    let meta = NodeMeta::of(request);
    let keep = Keep::of(request, &filter::SERVICE_NODE)?;
    let filtered = request.non_empty("filter").is_some();
    let look = |index: &Index, _: &_| {
        let of = index.region(&region);
        let all = of.into_iter().flat_map(|of| of.services());
        let all: Vec<(String, Instances)> = all
            .map(|entry| (entry.name().to_owned(), Arc::clone(entry.instances())))
            .collect();
        Ok(Shown::at(
            of.map_or(index.floor(), |of| of.services_index()),
            all,
        ))
    };
    let topic = Topic::Services(Lowercase::new(&region));
    read(store, request, topic, look, |all| {
        let wanted = |one: &&Arc<Instance>| {
            let shown = CatalogServiceJson::new(one.node(), one.service());
            (meta.is_any() || meta.admits(one.node())) && (!filtered || keep.item(&shown).is_some())
        };
        let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, instances) in &all {
            let mut seen = std::collections::HashSet::new();
            for one in instances.iter().filter(wanted) {
                let tags = names.entry(name).or_default();
                for tag in one.service().record.tags.iter().flatten() {
                    if seen.insert(tag) {
                        tags.push(tag);
                    }
                }
            }
        }
        Ok(Response::json(&names))
    })
    .await
}

/// The index that reads of one service tell.
pub(super) fn service_index(index: &Index, region: &str, name: &str) -> u64 {
    index
        .region(region)
        .map_or(index.floor(), |of| of.service_index(name))
}

async fn service(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing service name"));
    }
    let region = store.request_region(request)?;
    let keep = Keep::of(request, &filter::SERVICE_NODE)?;
    let look = |index: &Index, _: &_| {
        let entry = index.region(&region).and_then(|of| of.service(name));
        let all = entry.map(|entry| Arc::clone(entry.instances()));
        Ok(Shown::at(service_index(index, &region, name), all))
    };
    let topic = Topic::Service(Lowercase::new(&region), Lowercase::new(name));
    read(store, request, topic, look, |all| {
        let picked = pick::instances(store, request, &region, all, HealthFilter::Any);
        let shown = picked
            .iter()
            .map(|one| CatalogServiceJson::new(one.node(), one.service()));
        Ok(Response::array(shown.filter_map(|one| keep.item(&one))))
    })
    .await
}

/// All instances of a region that a mesh client of `name` may connect to.
pub(super) fn connectable(index: &Index, region: &str, name: &str) -> Instances {
    let of = index.region(region);
    let all = of.into_iter().flat_map(|of| of.services());
    let all = all.flat_map(|entry| entry.instances().iter());
    Arc::new(
        all.filter(|one| pick::is_connect(one.service(), name))
            .cloned()
            .collect(),
    )
}

async fn connect(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    let region = store.request_region(request)?;
    let keep = Keep::of(request, &filter::SERVICE_NODE)?;
    let look = |index: &Index, _: &_| {
        let at = index
            .region(&region)
            .map_or(index.floor(), |of| of.services_index());
        Ok(Shown::at(at, connectable(index, &region, name)))
    };
    read(
        store,
        request,
        Topic::Services(Lowercase::new(&region)),
        look,
        |all| {
            let picked = pick::instances(store, request, &region, Some(all), HealthFilter::Any);
            let shown = picked
                .iter()
                .map(|one| CatalogServiceJson::new(one.node(), one.service()));
            Ok(Response::array(shown.filter_map(|one| keep.item(&one))))
        },
    )
    .await
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices<'a, S> {
    node: NodeJson<'a>,
    services: S,
}

async fn node(store: &Store, request: &Request, name: &str, as_map: bool) -> Result<Response, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing node name"));
    }
    let region = store.request_region(request)?;
    let keep = Keep::of(request, &filter::NODE_SERVICE)?;
    let look = |index: &Index, _: &_| {
        let of = index.region(&region);
        let entry = of.and_then(|of| of.node(name));
        let node = entry.and_then(|entry| Some((Arc::clone(entry.node()?), entry)));
        let taken = node.map(|(node, entry)| {
            (
                node,
                entry.services().cloned().collect::<Vec<Arc<Service>>>(),
            )
        });
        let table = of.map_or(index.floor(), |of| of.nodes_index());
        let at = entry.map_or(table, |entry| entry.tick().get());
        Ok(Shown {
            index: at,
            found: taken.is_some(),
            what: taken,
        })
    };
    let topic = Topic::Node(Lowercase::new(&region), Lowercase::new(name));
    read(store, request, topic, look, |taken| {
        let Some((node, services)) = taken else {
            return Ok(Response::json(&serde_json::Value::Null));
        };
        let shown = services.iter().map(|service| ServiceJson::new(service));
        let shown: Vec<_> = shown.filter(|one| keep.item(one).is_some()).collect();
        let node = NodeJson::new(&node);
        Ok(if as_map {
            let services: BTreeMap<_, _> = shown.into_iter().map(|one| (one.id, one)).collect();
            Response::json(&NodeServices { node, services })
        } else {
            Response::json(&NodeServices {
                node,
                services: shown,
            })
        })
    })
    .await
}

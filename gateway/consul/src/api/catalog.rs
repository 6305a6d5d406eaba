//! `/v1/catalog/*`: what is registered.

mod register;

use std::{collections::BTreeMap, sync::Arc};

use http::Method;
use meridian_engine::Level;
use serde::Serialize;
use serde_json::json;

use super::pick::{self, Keep, NodeMeta};
use crate::{
    catalog::{Healthy, Index, Instance, Instances, NodeEntry, Topic},
    door::Door,
    filter,
    http::{Answer, Ask, Refusal, Shown, admitted, read},
    keys::Folded,
    model::{
        Node, Service,
        wire::{CatalogService, NodeAnswer, ServiceAnswer},
    },
};

pub(crate) use register::{
    Deregistration, Registration, delete_service, deregister, encoded, is_everywhere, put_check,
    put_service, register,
};

pub(crate) async fn answer(door: &Door, ask: &Ask, rest: &str) -> Result<Answer, Refusal> {
    let (verb, name) = rest.split_once('/').unwrap_or((rest, ""));
    door.introduced().await;
    if ask.method != Method::PUT && ask.filled("peer").is_some() {
        let shown = match verb {
            "services" => json!({}),
            "node" | "node-services" => json!(null),
            _ => json!([]),
        };
        return pick::nothing(door, ask, shown).await;
    }
    match verb {
        "register" => register::answer_register(door, ask).await,
        "deregister" => register::answer_deregister(door, ask).await,
        "datacenters" => datacenters(door).await,
        "nodes" => nodes(door, ask).await,
        "services" => services(door, ask).await,
        "service" => service(door, ask, name).await,
        "connect" => connect(door, ask, name).await,
        "node" | "node-services" => node(door, ask, name, verb == "node").await,
        _ => Ok(Answer::empty(http::StatusCode::NOT_FOUND)),
    }
}

/// All regions: this one first, then the nearest.
async fn datacenters(door: &Door) -> Result<Answer, Refusal> {
    admitted(door, Level::Serializable).await?;
    let mut order = vec![door.here().to_owned()];
    order.extend(
        door.regions
            .from(door.here())
            .iter()
            .map(|region| region.to_string()),
    );
    for region in door.known() {
        if !order.contains(&region) {
            order.push(region);
        }
    }
    Ok(Answer::json(&order))
}

async fn nodes(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    let region = door.region(ask)?;
    let keep = Keep::of(ask, &filter::NODE)?;
    let meta = NodeMeta::of(ask);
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
    let topic = Topic::Nodes(Folded::new(&region));
    read(door, ask, topic, look, |mut nodes| {
        if let Some(near) = pick::near(door, ask, &region) {
            near.sort_by(&door.catalog, &mut nodes, |node| &node.record.node);
        }
        let items = nodes
            .iter()
            .filter_map(|node| keep.item(&NodeAnswer::of(node)));
        Ok(Answer::array(items))
    })
    .await
}

async fn services(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    let region = door.region(ask)?;
    let meta = NodeMeta::of(ask);
    let keep = Keep::of(ask, &filter::SERVICE_NODE)?;
    let filtered = ask.filled("filter").is_some();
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
    let topic = Topic::Services(Folded::new(&region));
    read(door, ask, topic, look, |all| {
        let wanted = |one: &&Arc<Instance>| {
            let shown = CatalogService::of(one.node(), one.service());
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
        Ok(Answer::json(&names))
    })
    .await
}

/// The index that reads of one service tell.
pub(super) fn service_index(index: &Index, region: &str, name: &str) -> u64 {
    index
        .region(region)
        .map_or(index.floor(), |of| of.service_index(name))
}

async fn service(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    if name.is_empty() {
        return Err(Refusal::bad("Missing service name"));
    }
    let region = door.region(ask)?;
    let keep = Keep::of(ask, &filter::SERVICE_NODE)?;
    let look = |index: &Index, _: &_| {
        let entry = index.region(&region).and_then(|of| of.service(name));
        let all = entry.map(|entry| Arc::clone(entry.instances()));
        Ok(Shown::at(service_index(index, &region, name), all))
    };
    let topic = Topic::Service(Folded::new(&region), Folded::new(name));
    read(door, ask, topic, look, |all| {
        let picked = pick::instances(door, ask, &region, all, Healthy::Any);
        let shown = picked
            .iter()
            .map(|one| CatalogService::of(one.node(), one.service()));
        Ok(Answer::array(shown.filter_map(|one| keep.item(&one))))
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

async fn connect(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    let region = door.region(ask)?;
    let keep = Keep::of(ask, &filter::SERVICE_NODE)?;
    let look = |index: &Index, _: &_| {
        let at = index
            .region(&region)
            .map_or(index.floor(), |of| of.services_index());
        Ok(Shown::at(at, connectable(index, &region, name)))
    };
    read(
        door,
        ask,
        Topic::Services(Folded::new(&region)),
        look,
        |all| {
            let picked = pick::instances(door, ask, &region, Some(all), Healthy::Any);
            let shown = picked
                .iter()
                .map(|one| CatalogService::of(one.node(), one.service()));
            Ok(Answer::array(shown.filter_map(|one| keep.item(&one))))
        },
    )
    .await
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices<'a, S> {
    node: NodeAnswer<'a>,
    services: S,
}

async fn node(door: &Door, ask: &Ask, name: &str, as_map: bool) -> Result<Answer, Refusal> {
    if name.is_empty() {
        return Err(Refusal::bad("Missing node name"));
    }
    let region = door.region(ask)?;
    let keep = Keep::of(ask, &filter::NODE_SERVICE)?;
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
    let topic = Topic::Node(Folded::new(&region), Folded::new(name));
    read(door, ask, topic, look, |taken| {
        let Some((node, services)) = taken else {
            return Ok(Answer::json(&serde_json::Value::Null));
        };
        let shown = services.iter().map(|service| ServiceAnswer::of(service));
        let shown: Vec<_> = shown.filter(|one| keep.item(one).is_some()).collect();
        let node = NodeAnswer::of(&node);
        Ok(if as_map {
            let services: BTreeMap<_, _> = shown.into_iter().map(|one| (one.id, one)).collect();
            Answer::json(&NodeServices { node, services })
        } else {
            Answer::json(&NodeServices {
                node,
                services: shown,
            })
        })
    })
    .await
}

//! `/v1/health/*`: what is registered, with how it is.

use std::sync::Arc;

use serde_json::json;

use super::{
    catalog::{connectable, service_index},
    pick::{self, Keep, NodeMeta},
};
use crate::{
    catalog::{Healthy, Index, Topic},
    door::Door,
    filter,
    http::{Answer, Ask, Refusal, Shown, read},
    keys::Folded,
    model::{Check, wire::CheckAnswer},
};

pub(crate) async fn answer(door: &Door, ask: &Ask, rest: &str) -> Result<Answer, Refusal> {
    let (verb, name) = rest.split_once('/').unwrap_or((rest, ""));
    door.introduced().await;
    match verb {
        _ if ask.filled("peer").is_some() => pick::nothing(door, ask, json!([])).await,
        "ingress" => pick::nothing(door, ask, json!([])).await,
        "node" => node(door, ask, name).await,
        "checks" => checks(door, ask, name).await,
        "service" => service(door, ask, name).await,
        "connect" => connect(door, ask, name).await,
        _ => state(door, ask, name).await,
    }
}

fn listed(keep: &Keep, checks: &[Arc<Check>]) -> Result<Answer, Refusal> {
    let items = checks
        .iter()
        .filter_map(|check| keep.item(&CheckAnswer::of(check)));
    Ok(Answer::array(items))
}

async fn node(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    if name.is_empty() {
        return Err(Refusal::bad("Missing node name"));
    }
    let region = door.region(ask)?;
    let keep = Keep::of(ask, &filter::CHECK)?;
    let look = |index: &Index, _: &_| {
        let of = index.region(&region);
        let entry = of.and_then(|of| of.node(name));
        let checks = entry.map(|entry| entry.checks().cloned().collect::<Vec<_>>());
        let table = of.map_or(index.floor(), |of| of.nodes_index());
        let at = entry.map_or(table, |entry| entry.tick().get());
        Ok(Shown::at(at, checks.unwrap_or_default()))
    };
    let topic = Topic::Node(Folded::new(&region), Folded::new(name));
    read(door, ask, topic, look, |checks| listed(&keep, &checks)).await
}

async fn checks(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    if name.is_empty() {
        return Err(Refusal::bad("Missing service name"));
    }
    let region = door.region(ask)?;
    let keep = Keep::of(ask, &filter::CHECK)?;
    let look = |index: &Index, _: &_| {
        let entry = index.region(&region).and_then(|of| of.service(name));
        let all = entry.map(|entry| Arc::clone(entry.instances()));
        Ok(Shown::at(service_index(index, &region, name), all))
    };
    let topic = Topic::Service(Folded::new(&region), Folded::new(name));
    read(door, ask, topic, look, |all| {
        let picked = pick::instances(door, ask, &region, all, Healthy::Any);
        let checks = picked.iter().flat_map(|one| one.checks().iter());
        let own: Vec<_> = checks
            .filter(|check| !check.is_of_node())
            .cloned()
            .collect();
        listed(&keep, &own)
    })
    .await
}

async fn service(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    if name.is_empty() {
        return Err(Refusal::bad("Missing service name"));
    }
    let region = door.region(ask)?;
    let wanted = pick::healthy(ask)?;
    let keep = Keep::of(ask, &filter::HEALTH)?;
    let look = |index: &Index, _: &_| {
        let entry = index.region(&region).and_then(|of| of.service(name));
        let all = entry.map(|entry| Arc::clone(entry.instances()));
        Ok(Shown::at(service_index(index, &region, name), all))
    };
    let topic = Topic::Service(Folded::new(&region), Folded::new(name));
    read(door, ask, topic, look, |all| {
        let picked = pick::instances(door, ask, &region, all, wanted);
        let items = picked
            .iter()
            .map(|one| one.json())
            .filter(|item| keep.encoded(item));
        Ok(Answer::array(items))
    })
    .await
}

async fn connect(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    let region = door.region(ask)?;
    let wanted = pick::healthy(ask)?;
    let keep = Keep::of(ask, &filter::HEALTH)?;
    let look = |index: &Index, _: &_| {
        let of = index.region(&region);
        let at = of.map_or(index.floor(), |of| {
            of.services_index().max(of.checks_index())
        });
        Ok(Shown::at(at, connectable(index, &region, name)))
    };
    read(
        door,
        ask,
        Topic::Checks(Folded::new(&region)),
        look,
        |all| {
            let picked = pick::instances(door, ask, &region, Some(all), wanted);
            let items = picked
                .iter()
                .map(|one| one.json())
                .filter(|item| keep.encoded(item));
            Ok(Answer::array(items))
        },
    )
    .await
}

async fn state(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    if name.is_empty() {
        return Err(Refusal::bad("Missing check state"));
    }
    let region = door.region(ask)?;
    let keep = Keep::of(ask, &filter::CHECK)?;
    let meta = NodeMeta::of(ask);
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
    let topic = Topic::Checks(Folded::new(&region));
    read(door, ask, topic, look, |mut checks| {
        if let Some(near) = pick::near(door, ask, &region) {
            near.sort_by(&door.catalog, &mut checks, |check| &check.record.node);
        }
        listed(&keep, &checks)
    })
    .await
}

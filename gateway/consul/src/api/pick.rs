//! What list endpoints have in common: `filter`, `node-meta`, `tag`, `near`, `passing`.

use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;

use crate::{
    catalog::{Healthy, Index, Instance, Instances, Topic},
    door::Door,
    filter::{Filter, Schema},
    http::{Answer, Ask, Refusal, Shown, read},
    model::{Node, Service},
    query::Near,
};

/// What is told where nothing can be: of cluster peers, and of ingress gateways, which are not here.
pub(super) async fn nothing(door: &Door, ask: &Ask, shown: Value) -> Result<Answer, Refusal> {
    let look = |index: &Index, _: &_| Ok(Shown::at(index.floor(), shown.clone()));
    read(door, ask, Topic::Regions, look, |shown| {
        Ok(Answer::json(&shown))
    })
    .await
}

/// A `filter=` expression; none lets everything pass.
pub(super) struct Keep(Option<Filter>);

impl Keep {
    pub(super) fn of(ask: &Ask, schema: &'static Schema) -> Result<Self, Refusal> {
        let Some(expression) = ask.filled("filter") else {
            return Ok(Self(None));
        };
        let filter = Filter::new(expression, schema).map_err(|error| {
            if error.is_syntax() {
                Refusal::bad(error.to_string())
            } else {
                Refusal::internal(error.to_string())
            }
        })?;
        Ok(Self(Some(filter)))
    }

    /// Whether an item that is written already passes.
    pub(super) fn encoded(&self, item: &[u8]) -> bool {
        let Some(filter) = &self.0 else { return true };
        serde_json::from_slice(item).is_ok_and(|value| filter.matches(&value))
    }

    /// The item as JSON, if it passes.
    pub(super) fn item(&self, item: &impl Serialize) -> Option<Vec<u8>> {
        let encoded = serde_json::to_vec(item).ok()?;
        self.encoded(&encoded).then_some(encoded)
    }
}

/// Which nodes are wanted, by their metadata.
pub(super) struct NodeMeta(Vec<(String, String)>);

impl NodeMeta {
    pub(super) fn of(ask: &Ask) -> Self {
        let pairs = ask.all("node-meta").map(|pair| {
            let (name, value) = pair.split_once(':').unwrap_or((pair, ""));
            (name.to_owned(), value.to_owned())
        });
        Self(pairs.collect())
    }

    pub(super) fn is_any(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn admits(&self, node: &Node) -> bool {
        let meta = &node.record.meta;
        self.0
            .iter()
            .all(|(name, value)| meta.get(name).is_some_and(|known| known == value))
    }
}

/// Whether a service has all these tags.
pub(super) fn has_tags(service: &Service, wanted: &[&str]) -> bool {
    let tags = service.record.tags.as_deref().unwrap_or_default();
    wanted
        .iter()
        .all(|wanted| tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted)))
}

/// `passing`, with or without a value.
pub(super) fn healthy(ask: &Ask) -> Result<Healthy, Refusal> {
    match ask.param("passing") {
        None | Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(Healthy::Any),
        Some("" | "1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(Healthy::Passing),
        Some(_) => Err(Refusal::bad("Invalid value for ?passing")),
    }
}

/// The instances that the request wants, in its order.
pub(super) fn instances(
    door: &Door,
    ask: &Ask,
    region: &str,
    all: Option<Instances>,
    wanted: Healthy,
) -> Vec<Arc<Instance>> {
    let tags: Vec<_> = ask.all("tag").filter(|tag| !tag.is_empty()).collect();
    let meta = NodeMeta::of(ask);
    let mut picked: Vec<_> = all
        .iter()
        .flat_map(|all| all.iter())
        .filter(|one| wanted.admits(one.worst()))
        .filter(|one| meta.admits(one.node()) && has_tags(one.service(), &tags))
        .cloned()
        .collect();
    if let Some(near) = near(door, ask, region) {
        near.sort(&door.catalog, &mut picked);
    }
    picked
}

/// The node that `near` names. `_agent` is the client's node, which exists only in this region.
pub(super) fn near(door: &Door, ask: &Ask, region: &str) -> Option<Near> {
    match ask.filled("near")? {
        "_agent" => (region == door.here())
            .then(|| Near::new(region, &crate::nodes::Agent::of(door, ask).name)),
        node => Some(Near::new(region, node)),
    }
}

/// Whether an instance is one that a mesh client of `name` may connect to.
pub(super) fn is_connect(service: &Service, name: &str) -> bool {
    let record = &service.record;
    let proxied = || {
        let proxy = record.proxy.as_ref()?;
        let of = ["DestinationServiceName", "destination_service_name"];
        of.iter().find_map(|field| proxy.get(field)?.as_str())
    };
    if record.kind == "connect-proxy" {
        return proxied().is_some_and(|of| of.eq_ignore_ascii_case(name));
    }
    let native = record
        .connect
        .as_ref()
        .and_then(|connect| connect.get("Native"));
    native
        .and_then(serde_json::Value::as_bool)
        .unwrap_or_default()
        && record.service.eq_ignore_ascii_case(name)
}

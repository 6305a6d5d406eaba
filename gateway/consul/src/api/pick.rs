//! What list endpoints have in common: `filter`, `node-meta`, `tag`, `near`, `passing`.

use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;

use crate::{
    catalog::{HealthFilter, Index, Instance, Instances, Topic},
    door::Store,
    filter::{Filter, Schema},
    http::{Response, Request, ApiError, Shown, read},
    model::{Node, Service},
    query::Near,
};

/// What is told where nothing can be: of cluster peers, and of ingress gateways, which are not here.
pub(super) async fn nothing(store: &Store, request: &Request, shown: Value) -> Result<Response, ApiError> {
    let look = |index: &Index, _: &_| Ok(Shown::at(index.floor(), shown.clone()));
    read(store, request, Topic::Regions, look, |shown| {
        Ok(Response::json(&shown))
    })
    .await
}

/// A `filter=` expression; none lets everything pass.
pub(super) struct Keep(Option<Filter>);

impl Keep {
    pub(super) fn of(request: &Request, schema: &'static Schema) -> Result<Self, ApiError> {
        let Some(expression) = request.non_empty("filter") else {
            return Ok(Self(None));
        };
        let filter = Filter::new(expression, schema).map_err(|error| {
            if error.is_syntax() {
                ApiError::bad_request(error.to_string())
            } else {
                ApiError::internal(error.to_string())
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
    pub(super) fn of(request: &Request) -> Self {
        let pairs = request.all("node-meta").map(|pair| {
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
pub(super) fn healthy(request: &Request) -> Result<HealthFilter, ApiError> {
    match request.param("passing") {
        None | Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(HealthFilter::Any),
        Some("" | "1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(HealthFilter::Passing),
        Some(_) => Err(ApiError::bad_request("Invalid value for ?passing")),
    }
}

/// The instances that the request wants, in its order.
pub(super) fn instances(
    store: &Store,
    request: &Request,
    region: &str,
    all: Option<Instances>,
    wanted: HealthFilter,
) -> Vec<Arc<Instance>> {
    let tags: Vec<_> = request.all("tag").filter(|tag| !tag.is_empty()).collect();
    let meta = NodeMeta::of(request);
    let mut picked: Vec<_> = all
        .iter()
        .flat_map(|all| all.iter())
        .filter(|one| wanted.accepts(one.worst()))
        .filter(|one| meta.admits(one.node()) && has_tags(one.service(), &tags))
        .cloned()
        .collect();
    if let Some(near) = near(store, request, region) {
        near.sort(&store.catalog, &mut picked);
    }
    picked
}

/// The node that `near` names. `_agent` is the client's node, which exists only in this region.
pub(super) fn near(store: &Store, request: &Request, region: &str) -> Option<Near> {
    match request.non_empty("near")? {
        "_agent" => (region == store.region())
            .then(|| Near::new(region, &crate::nodes::Agent::for_client(store, request).name)),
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

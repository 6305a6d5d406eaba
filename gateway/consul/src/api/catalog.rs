//! `/v1/catalog/*` and `/v1/health/*`.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use meridian_engine::Level;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    blocking::{read, read_optional},
    request::ApiRequest,
    response::{Response, append_array},
};
use crate::{
    acl::Resource,
    catalog::{CatalogIndex, Instance, Topic},
    decode::Mode,
    draft::Draft,
    error::{Result, api_error, ensure},
    filter::{Filter, schema},
    go,
    json::{CatalogServiceJson, CheckJson, NodeJson, ServiceJson, instance_json},
    keys::Lowercase,
    lookup::sort_by_distance,
    model::{
        Check, CheckRecord, Node, NodeRecord, Origin, ServiceRecord, Status, StringMap, or_default,
    },
    registration::NodeRef,
};

/// Which instances of a service to return.
#[derive(Clone, Copy)]
pub(super) enum Endpoints {
    All,
    Connect,
}

/// How to return the services of a node.
pub(super) enum ServicesFormat {
    Map,
    List,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename = "RegisterRequest", rename_all = "PascalCase")]
struct Registration {
    datacenter: String,
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    tagged_addresses: StringMap,
    node_meta: StringMap,
    service: Option<ServiceRecord>,
    check: Option<CheckRecord>,
    checks: Vec<CheckRecord>,
    skip_node_update: bool,
    locality: StringMap,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Deregistration {
    datacenter: String,
    node: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(rename = "CheckID")]
    check_id: String,
}

pub(super) async fn register(request: &ApiRequest) -> Result<Response> {
    let body: Registration = request.json(Mode::Strict)?;
    ensure!(!body.node.is_empty(), "Must provide node");
    ensure!(
        body.locality.iter().all(|(_, value)| value.is_empty()),
        BAD_REQUEST,
        "Locality is not supported for a node; set it on the service, or use NodeMeta"
    );
    ensure!(
        !body.address.is_empty() || body.skip_node_update,
        "Must provide address if SkipNodeUpdate is not set"
    );
    let region = request.region_from_body(&body.datacenter)?;
    request.store.require_contact(&region)?;
    let record = NodeRecord {
        id: body.id.to_lowercase(),
        node: body.node,
        address: body.address,
        tagged_addresses: body.tagged_addresses,
        meta: body.node_meta,
    };
    let node = NodeRef::new(&region, &record.node);
    let plan = |draft: &mut Draft| {
        let permissions = request.permissions().at(&region);
        let stored = draft.get_json::<NodeRecord>(&node.key());
        if stored.is_none_or(|stored| !body.skip_node_update && stored != record) {
            permissions.require_node(draft, node)?;
            draft.put_json(node.key(), &record);
        }
        if let Some(service) = &body.service {
            permissions.require_service(draft, node, service)?;
            node.put_service(draft, service.clone())?;
        }
        for mut check in body.check.iter().chain(&body.checks).cloned() {
            check.origin = Origin::Catalog;
            permissions.require_check(draft, node, &check)?;
            node.put_check(draft, check)?;
        }
        Ok(Response::json(&true))
    };
    request.store.write_catalog(request, &region, plan).await
}

pub(super) async fn deregister(request: &ApiRequest) -> Result<Response> {
    let body: Deregistration = request.json(Mode::Strict)?;
    ensure!(!body.node.is_empty(), "Must provide node");
    let region = request.region_from_body(&body.datacenter)?;
    let node = NodeRef::new(&region, &body.node);
    let plan = |draft: &mut Draft| {
        let permissions = request.permissions().at(&region);
        let ids = (body.service_id.as_str(), body.check_id.as_str());
        // The right to write a node includes removing anything from it.
        if let Err(denied) = permissions.require_node(draft, node) {
            match ids {
                ("", "") => return Err(denied),
                ("", check) => {
                    ensure!(
                        draft.exists(&node.check_key(check)),
                        "Unknown check ID '{check}'"
                    );
                    permissions.require_stored_check(draft, node, check)?;
                }
                (service, _) => {
                    ensure!(
                        draft.exists(&node.service_key(service)),
                        "Unknown service ID '{service}'"
                    );
                    permissions.require_stored_service(draft, node, service)?;
                }
            }
        }
        match ids {
            ("", "") => node.delete(draft),
            ("", check) => _ = draft.delete(&node.check_key(check)),
            (service, _) => node.delete_service(draft, service),
        }
        Ok(Response::json(&true))
    };
    request.store.write_catalog(request, &region, plan).await
}

/// Lists this region first, then the others by distance.
pub(super) async fn datacenters(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    store.admit(Level::Serializable).await?;
    let nearest = store.regions.nearest_to(&store.region);
    let rank = |region: &str| {
        nearest
            .iter()
            .position(|other| **other == *region)
            .unwrap_or(usize::MAX)
    };
    let mut regions = Vec::from_iter(store.known_regions());
    regions.sort_by_cached_key(|region| (*region != store.region, rank(region)));
    Ok(Response::json(&regions))
}

/// Returns an empty result for cluster peers, ingress gateways and auth methods, which Meridian does not have.
pub(super) async fn empty(request: &ApiRequest) -> Result<Response> {
    request.permissions_of(request.token())?;
    let body = match request
        .path
        .strip_prefix("/v1/catalog/")
        .and_then(|path| path.split('/').next())
    {
        Some("services") => json!({}),
        Some("node" | "node-services") => Value::Null,
        _ => json!([]),
    };
    read(
        request,
        Topic::Regions,
        |index| (&body, index.floor),
        Response::json,
    )
    .await
}

pub(super) async fn nodes(request: &ApiRequest) -> Result<Response> {
    let region = request.region()?;
    let filter = request.filter(&schema::NODE)?;
    let has_meta = meta_filter(request);
    let query = |index: &CatalogIndex| {
        let region = index.region(&region);
        let nodes = region.nodes.values().filter_map(|entry| entry.node.clone());
        (
            nodes.filter(|node| has_meta(node)).collect::<Vec<_>>(),
            region.nodes_index.get(),
        )
    };
    read(
        request,
        Topic::Nodes(Lowercase::new(&region)),
        query,
        |mut nodes| {
            let permissions = request.permissions();
            nodes.retain(|node| permissions.shows(Resource::Node, &node.record.node));
            sort_near(request, &region, &mut nodes, |node| &node.record.node);
            Response::list(
                nodes
                    .iter()
                    .map(|node| NodeJson::new(node))
                    .filter(|node| filter.matches(node)),
            )
        },
    )
    .await
}

pub(super) async fn node(request: &ApiRequest, shape: ServicesFormat) -> Result<Response> {
    let name = request.required_name("node name")?;
    let region = request.region()?;
    let filter = request.filter(&schema::NODE_SERVICE)?;
    let query = |index: &CatalogIndex, _: &_| {
        let region = index.region(&region);
        let entry = region.node(name);
        (
            entry
                .node
                .clone()
                .map(|node| (node, entry.services().cloned().collect::<Vec<_>>())),
            region.node_index(name),
        )
    };
    let topic = Topic::Node(Lowercase::new(&region), Lowercase::new(name));
    read_optional(request, topic, query, |found| {
        let permissions = request.permissions();
        let found = found.filter(|(node, _)| permissions.shows(Resource::Node, &node.record.node));
        Response::json(&found.map(|(node, services)| {
            let services = services
                .iter()
                .filter(|service| permissions.shows(Resource::Service, &service.record.service))
                .map(|service| (&service.record.id, ServiceJson::new(service)));
            let services = services.filter(|(_, service)| filter.matches(service));
            let services = match shape {
                ServicesFormat::Map => json!(services.collect::<BTreeMap<_, _>>()),
                ServicesFormat::List => {
                    json!(services.map(|(_, service)| service).collect::<Vec<_>>())
                }
            };
            json!({"Node": NodeJson::new(&node), "Services": services})
        }))
    })
    .await
}

/// Lists the service names with the union of their instances' tags.
pub(super) async fn services(request: &ApiRequest) -> Result<Response> {
    let region = request.region()?;
    let filter = request.filter(&schema::SERVICE_NODE)?;
    let has_meta = meta_filter(request);
    let query = |index: &CatalogIndex| {
        let region = index.region(&region);
        let services = region
            .services
            .values()
            .map(|entry| (entry.name.clone(), Arc::clone(&entry.instances)));
        (services.collect::<Vec<_>>(), region.services_index.get())
    };
    read(
        request,
        Topic::Services(Lowercase::new(&region)),
        query,
        |services| {
            let mut tags = BTreeMap::<_, Vec<_>>::new();
            let permissions = request.permissions();
            // A filter can test the fields of nodes.
            let tests_nodes = request.has("filter") || request.has("node-meta");
            for (name, instances) in &services {
                let mut seen = HashSet::new();
                for Instance { node, service, .. } in instances.iter().map(Arc::as_ref) {
                    if permissions.shows(Resource::Service, &service.record.service)
                        && (!tests_nodes || permissions.shows_instance(service))
                        && has_meta(node)
                        && filter.matches(&CatalogServiceJson::new(node, service))
                    {
                        let names: &mut Vec<&String> = tags.entry(name).or_default();
                        names.extend(service.tags().iter().filter(|tag| seen.insert(*tag)));
                    }
                }
            }
            Response::json(&tags)
        },
    )
    .await
}

pub(super) async fn service(request: &ApiRequest, endpoints: Endpoints) -> Result<Response> {
    let filter = request.filter(&schema::SERVICE_NODE)?;
    read_instances(request, endpoints, Status::Critical, |instances| {
        let items = instances
            .iter()
            .map(|instance| CatalogServiceJson::new(&instance.node, &instance.service));
        Response::list(items.filter(|item| filter.matches(item)))
    })
    .await
}

pub(super) async fn service_health(request: &ApiRequest, endpoints: Endpoints) -> Result<Response> {
    let worst = match go::parse_bool(or_default(
        request.param("passing").unwrap_or("false"),
        "true",
    )) {
        Some(true) => Status::Passing,
        Some(false) => Status::Critical,
        None => return Err(api_error!(BAD_REQUEST, "Invalid value for ?passing")),
    };
    let filter = request.filter(&schema::HEALTH)?;
    read_instances(request, endpoints, worst, |instances| {
        let mut body = Vec::new();
        append_array(
            &mut body,
            instances
                .iter()
                .map(|instance| instance_json(instance))
                .filter(|item| filter.matches_json(item)),
        );
        Response::raw_json(body)
    })
    .await
}

pub(super) async fn service_checks(request: &ApiRequest) -> Result<Response> {
    let filter = request.filter(&schema::CHECK)?;
    read_instances(request, Endpoints::All, Status::Critical, |instances| {
        let checks = instances.iter().flat_map(|instance| &instance.checks);
        check_list(
            request,
            checks.filter(|check| !check.is_node_check()),
            &filter,
        )
    })
    .await
}

pub(super) async fn node_checks(request: &ApiRequest) -> Result<Response> {
    let name = request.required_name("node name")?;
    let region = request.region()?;
    let filter = request.filter(&schema::CHECK)?;
    let query = |index: &CatalogIndex| {
        let region = index.region(&region);
        (
            region.node(name).checks().cloned().collect::<Vec<_>>(),
            region.node_index(name),
        )
    };
    let topic = Topic::Node(Lowercase::new(&region), Lowercase::new(name));
    read(request, topic, query, |checks| {
        check_list(request, checks.iter(), &filter)
    })
    .await
}

pub(super) async fn checks_in_state(request: &ApiRequest) -> Result<Response> {
    let state = request.required_name("check state")?;
    let region = request.region()?;
    let filter = request.filter(&schema::CHECK)?;
    let has_meta = meta_filter(request);
    let any_node = !request.has("node-meta");
    let query = |index: &CatalogIndex| {
        let region = index.region(&region);
        let nodes = region
            .nodes
            .values()
            .filter(|entry| any_node || entry.node.as_deref().is_some_and(&has_meta));
        let checks = nodes
            .flat_map(|entry| entry.checks())
            .filter(|check| state == "any" || check.record.status.as_str() == state);
        (
            checks.cloned().collect::<Vec<_>>(),
            region.checks_index.get(),
        )
    };
    read(
        request,
        Topic::Checks(Lowercase::new(&region)),
        query,
        |mut checks| {
            sort_near(request, &region, &mut checks, |check| &check.record.node);
            check_list(request, checks.iter(), &filter)
        },
    )
    .await
}

/// Reads a service's instances whose status is `worst` or better, and applies `tag`, `node-meta` and `near`.
async fn read_instances(
    request: &ApiRequest,
    endpoints: Endpoints,
    worst: Status,
    render: impl FnOnce(&[&Arc<Instance>]) -> Response,
) -> Result<Response> {
    let name = request.required_name("service name")?;
    let region = request.region()?;
    let topic = match endpoints {
        Endpoints::All => Topic::Service(Lowercase::new(&region), Lowercase::new(name)),
        Endpoints::Connect => Topic::Instances(Lowercase::new(&region)),
    };
    let query = |catalog: &CatalogIndex| match endpoints {
        Endpoints::All => catalog.region(&region).instances(name),
        Endpoints::Connect => catalog.region(&region).connect_instances(name),
    };
    read(request, topic, query, |instances| {
        let tags: Vec<_> = request
            .params("tag")
            .filter(|tag| !tag.is_empty())
            .collect();
        let has_meta = meta_filter(request);
        let permissions = request.permissions();
        let mut selected: Vec<_> = instances
            .iter()
            .filter(|instance| {
                permissions.shows_instance(&instance.service)
                    && (matches!(endpoints, Endpoints::All)
                        || permissions.shows(Resource::Service, name))
                    && instance.status <= worst
                    && has_meta(&instance.node)
                    && tags.iter().all(|tag| instance.service.has_tag(tag))
            })
            .collect();
        sort_near(request, &region, &mut selected, |instance| {
            &instance.node.record.node
        });
        render(&selected)
    })
    .await
}

fn check_list<'a>(
    request: &ApiRequest,
    checks: impl Iterator<Item = &'a Arc<Check>>,
    filter: &Filter,
) -> Response {
    let permissions = request.permissions();
    Response::list(
        checks
            .filter(|check| permissions.shows_check(&check.record))
            .map(|check| CheckJson::new(check))
            .filter(|check| filter.matches(check)),
    )
}

/// Returns a predicate for the `node-meta=KEY:VALUE` parameters.
fn meta_filter(request: &ApiRequest) -> impl Fn(&Node) -> bool {
    let pairs: Vec<_> = request
        .params("node-meta")
        .map(|pair| pair.split_once(':').unwrap_or((pair, "")))
        .collect();
    move |node| {
        pairs
            .iter()
            .all(|(key, value)| node.record.meta.get(key).is_some_and(|own| own == value))
    }
}

/// Applies the `near` parameter. `_agent` is the client's node, which exists only in this region.
fn sort_near<T>(request: &ApiRequest, region: &str, items: &mut Vec<T>, node: impl Fn(&T) -> &str) {
    let origin = match request.non_empty("near") {
        Some("_agent") if region == request.store.region => &request.agent().name,
        Some("_agent") | None => return,
        Some(node) => node,
    };
    sort_by_distance(&request.store.catalog, region, origin, items, node);
}

//! The reads under `/v1/agent/`: the services and checks of the client's machine, and the gateway's host.

use std::{collections::BTreeMap, sync::Arc, time::SystemTime};

use http::StatusCode;
use meridian_engine::Level;
use meridian_keyspace::fnv1a;
use meridian_runtime::{os, unix_time};
use serde_json::{Value, json};

use super::{blocking::ReadOptions, request::ApiRequest, response::Response};
use crate::{
    acl::{Access, Resource},
    catalog::{NodeEntry, Topic},
    error::{Result, api_error, ensure},
    filter::schema,
    json::CheckJson,
    keys::Lowercase,
    model::{Check, Service, Status, to_json},
    nodes::{self, SERF_HEALTH, VERSION},
    removal,
};

/// The health of a service, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Status(Status),
    Maintenance,
}

impl Health {
    fn of(check: &Check) -> Self {
        if check.is_maintenance() {
            Self::Maintenance
        } else {
            Self::Status(check.record.status)
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Status(status) => status.as_str(),
            Self::Maintenance => "maintenance",
        }
    }

    fn status(self) -> StatusCode {
        match self {
            Self::Status(Status::Passing) => StatusCode::OK,
            Self::Status(Status::Warning) => StatusCode::TOO_MANY_REQUESTS,
            Self::Status(Status::Critical) | Self::Maintenance => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

pub(super) async fn services(request: &ApiRequest) -> Result<Response> {
    let filter = request.filter(&schema::NODE_SERVICE)?;
    let services = visible_services(request).await?;
    let items = services
        .iter()
        .map(|service| (&service.record.id, service_json(service)));
    Ok(Response::json(
        &items
            .filter(|(_, item)| filter.matches(item))
            .collect::<BTreeMap<_, _>>(),
    ))
}

pub(super) async fn checks(request: &ApiRequest) -> Result<Response> {
    let filter = request.filter(&schema::CHECK)?;
    let checks = registered_checks(request).await?;
    let permissions = request.permissions();
    let items = checks
        .iter()
        .filter(|check| permissions.shows_own_check(&check.record))
        .map(|check| (&check.record.check_id, CheckJson::new(check)));
    Ok(Response::json(
        &items
            .filter(|(_, item)| filter.matches(item))
            .collect::<BTreeMap<_, _>>(),
    ))
}

/// Returns one service. Blocks while its content hash equals the `hash` parameter.
pub(super) async fn service(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let id = &request.name;
    let options = ReadOptions::new(request)?;
    let waiter = store.catalog.waiter([Topic::Node(
        Lowercase::new(&store.region),
        Lowercase::new(&request.agent().name),
    )]);
    loop {
        let service = find_service(request).await?;
        let mut body = service_json(
            &*service.ok_or_else(|| api_error!(NOT_FOUND, "unknown service ID: {id}"))?,
        );
        let hash = format!("{:016x}", fnv1a(&to_json(&body)));
        if request.param("hash") != Some(&hash) || options.must_return() {
            body["ContentHash"] = json!(hash);
            return Ok(Response::json(&body).with_header("x-consul-contenthash", hash));
        }
        drop(body);
        options.wait(&waiter).await;
    }
}

pub(super) async fn health_by_id(request: &ApiRequest) -> Result<Response> {
    let id = &request.name;
    let checks = registered_checks(request).await?;
    let service = find_service(request).await?;
    let (health, body) = service
        .map(|service| service_health(&service, &checks))
        .unzip();
    let body = body.unwrap_or_else(
        || json!({"AggregatedStatus": "critical", "Service": null, "Checks": null}),
    );
    Ok(health_response(
        request,
        health,
        &body,
        format!("ServiceId {id} not found"),
    ))
}

pub(super) async fn health_by_name(request: &ApiRequest) -> Result<Response> {
    let name = &request.name;
    let checks = registered_checks(request).await?;
    let mut services = visible_services(request).await?;
    services.retain(|service| service.record.service.eq_ignore_ascii_case(name));
    let (health, body): (Vec<_>, Vec<_>) = services
        .iter()
        .map(|service| service_health(service, &checks))
        .unzip();
    Ok(health_response(
        request,
        health.into_iter().max(),
        &body.into(),
        format!("ServiceName {name} Not Found"),
    ))
}

pub(super) async fn version(_: &ApiRequest) -> Result<Response> {
    Ok(Response::json(&json!({"HumanVersion": VERSION})))
}

pub(super) async fn host(_: &ApiRequest) -> Result<Response> {
    let memory = os::machine_memory();
    Ok(Response::json(&json!({
        "Host": {"hostname": os::host_name(), "os": std::env::consts::OS, "kernelArch": std::env::consts::ARCH},
        "Memory": {"total": memory.map(|memory| memory.total), "available": memory.map(|memory| memory.available)},
        "CollectionTime": unix_time().as_nanos() as u64,
        "CPU": null, "Disk": null, "Errors": null,
    })))
}

/// Returns the few gauges that Consul's clients look for.
pub(super) async fn metrics(request: &ApiRequest) -> Result<Response> {
    let is_json = request.param("format") != Some("prometheus");
    ensure!(
        is_json,
        NOT_IMPLEMENTED,
        "Prometheus metrics are on the admin port, at /metrics"
    );
    let prefix = format!("consul.{}", os::host_name());
    let gauge = |name: &str, value| json!({"Name": format!("{prefix}.{name}"), "Value": value, "Labels": {}});
    let memory = os::process_memory().unwrap_or_default();
    let (nodes, services) = request
        .store
        .read_local_region(|region| (region.nodes.len() as u64, region.services.len() as u64));
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    Ok(Response::json(&json!({
        "Timestamp": now.replace('T', " ").replace('Z', " +0000 UTC"),
        "Gauges": [
            gauge("runtime.alloc_bytes", memory.resident),
            gauge("runtime.sys_bytes", memory.mapped),
            gauge("state.nodes", nodes),
            gauge("state.services", services),
        ],
        "Points": [], "Counters": [], "Samples": [],
    })))
}

pub(super) async fn leave(_: &ApiRequest) -> Result<Response> {
    let fix = "stop the gateway, or remove the node with /v1/catalog/deregister";
    Err(api_error!(
        NOT_IMPLEMENTED,
        "agent/leave is not supported: {fix}"
    ))
}

pub(super) async fn force_leave(request: &ApiRequest) -> Result<Response> {
    removal::force_leave(&request.store, request, &request.name).await?;
    Ok(Response::default())
}

/// Refuses to set a token that would have an effect in Consul. The others authenticate agents, which gateways do not need.
pub(super) async fn set_token(request: &ApiRequest) -> Result<Response> {
    let has_effect = matches!(request.name.as_str(), "default" | "acl_token" | "dns");
    ensure!(
        !has_effect || request.acl_settings().is_none(),
        NOT_IMPLEMENTED,
        "this token cannot be set through the API: set default_token or dns_token in [gateway.acl]"
    );
    Ok(Response::default())
}

/// Accepts a request that has no meaning without gossip or an agent configuration.
pub(super) async fn ignore(_: &ApiRequest) -> Result<Response> {
    Ok(Response::default())
}

/// Reads the node of the client's machine.
async fn read_node<T>(request: &ApiRequest, read: impl FnOnce(&NodeEntry) -> T) -> Result<T> {
    request.store.admit(Level::Serializable).await?;
    let agent = request.agent();
    Ok(request
        .store
        .read_local_region(|region| read(region.node(&agent.name))))
}

async fn visible_services(request: &ApiRequest) -> Result<Vec<Arc<Service>>> {
    let mut services = read_node(request, |entry| {
        nodes::services(entry).cloned().collect::<Vec<_>>()
    })
    .await?;
    let permissions = request.permissions();
    services.retain(|service| permissions.shows(Resource::Service, &service.record.service));
    Ok(services)
}

/// Finds the service whose id is in the path. Fails if the token may not read it.
async fn find_service(request: &ApiRequest) -> Result<Option<Arc<Service>>> {
    let service = read_node(request, |entry| entry.service(&request.name).cloned()).await?;
    let permissions = request.permissions();
    if let Some(service) = &service {
        permissions.require(Resource::Service, &service.record.service, Access::Read)?;
    }
    Ok(service)
}

async fn registered_checks(request: &ApiRequest) -> Result<Vec<Arc<Check>>> {
    let mut checks =
        read_node(request, |entry| entry.checks().cloned().collect::<Vec<_>>()).await?;
    checks.retain(|check| check.record.check_id != SERF_HEALTH);
    Ok(request.checks.with_latest_output(checks))
}

/// The agent API shows the stored record, without the optional fields that are not set.
fn service_json(service: &Service) -> Value {
    let mut body = json!(service.record);
    body["Tags"] = json!(service.tags());
    body["Weights"] = json!(service.weights());
    body["EnableTagOverride"] = json!(service.record.enable_tag_override);
    body["Datacenter"] = json!(service.region);
    if let Some(fields) = body.as_object_mut() {
        fields.remove("Node");
        fields.remove("FileVersion");
    }
    body
}

fn service_health(service: &Service, checks: &[Arc<Check>]) -> (Health, Value) {
    let checks = checks
        .iter()
        .map(Arc::as_ref)
        .filter(|check| check.applies_to(&service.record.id));
    let health = checks
        .clone()
        .map(Health::of)
        .fold(Health::Status(Status::Passing), Health::max);
    let checks: Vec<_> = checks.map(CheckJson::new).collect();
    (
        health,
        json!({"AggregatedStatus": health.as_str(), "Service": service_json(service), "Checks": checks}),
    )
}

/// Builds a response whose HTTP status reflects `health`. `None` means that the service does not exist.
fn health_response(
    request: &ApiRequest,
    health: Option<Health>,
    body: &Value,
    not_found: String,
) -> Response {
    let status = health.map_or(StatusCode::NOT_FOUND, Health::status);
    let accept = request.header("accept").unwrap_or_default();
    let response = if request.param("format") == Some("text") || accept.starts_with("text/plain") {
        Response::text(
            status,
            health.map_or(not_found, |health| health.as_str().to_owned()),
        )
    } else {
        Response::json(body).with_status(status)
    };
    response.with_header("x-consul-reason", health.map_or("critical", Health::as_str))
}

//! The writes under `/v1/agent/`: registration, heartbeats and maintenance mode.
//!
//! They apply to the node of the client's machine. Unlike in Consul, a registration is in the catalog before
//! the response is sent.

use std::net::IpAddr;

use meridian_home::Durability;
use serde::Deserialize;

use super::{permissions::Permissions, request::ApiRequest, response::Response};
use crate::{
    decode::Mode,
    draft::Draft,
    error::{ApiError, Result, api_error, ensure},
    go,
    model::{
        CheckDefinition, CheckRecord, NODE_MAINTENANCE, Origin, SERVICE_MAINTENANCE,
        ServiceAddress, ServiceRecord, Status, is_unspecified, or_default,
    },
    nodes::{Agent, SERF_HEALTH},
    registration::NodeRef,
    store::Caller,
};

/// The minimum check interval in nanoseconds: one second, as in Consul.
const INTERVAL_MIN: i64 = 1_000_000_000;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceRegistration {
    name: String,
    check: Option<CheckRegistration>,
    checks: Vec<CheckRegistration>,
    // "*" receives all other fields: see `decode::EMBEDDED`.
    #[serde(rename = "*")]
    record: ServiceRecord,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CheckRegistration {
    check_id: String,
    id: String,
    name: String,
    status: String,
    notes: String,
    service_id: String,
    script: String,
    script_args: Vec<String>,
    args: Vec<String>,
    docker_container_id: String,
    os_service: String,
    file_version: String,
    // "*" receives all other fields: see `decode::EMBEDDED`.
    #[serde(rename = "*")]
    definition: CheckDefinition,
}

impl CheckRegistration {
    /// Validates the check, and binds it to the client's machine and to this gateway.
    fn into_record(
        self,
        request: &ApiRequest,
        agent: &Agent,
        default_id: &str,
    ) -> Result<CheckRecord> {
        ensure!(
            [&self.script, &self.docker_container_id, &self.os_service]
                .into_iter()
                .all(String::is_empty)
                && self.script_args.is_empty()
                && self.args.is_empty(),
            "Scripts are disabled on this agent from remote calls: a gateway cannot run script, Docker or OS \
             service checks on the client's machine. Use a TTL, HTTP, TCP, UDP, gRPC or H2PING check. A script \
             in gateway.consul.service_files needs args, an interval and enable_local_script_checks."
        );
        let invalid = |problem: &str| api_error!(BAD_REQUEST, "Invalid check: {problem}");
        let definition = normalize(self.definition).map_err(invalid)?;
        let status = Status::parse(or_default(&self.status, "critical"));
        let record = CheckRecord {
            node: agent.name.clone(),
            check_id: or_default(&self.check_id, or_default(&self.id, default_id)).to_owned(),
            name: self.name,
            status: status.ok_or_else(|| api_error!(BAD_REQUEST, "Bad check status"))?,
            notes: self.notes,
            file_version: if request.is_trusted {
                self.file_version
            } else {
                String::new()
            },
            service_id: self.service_id,
            kind: definition.kind().to_owned(),
            definition,
            origin: Origin::Agent,
            // If the client's machine has its own gateway, that gateway takes the check over.
            runner: if agent.is_other_gateway() {
                String::new()
            } else {
                request.store.name.clone()
            },
            machine: agent.machine,
            ..CheckRecord::default()
        };
        if record.check_id.eq_ignore_ascii_case(SERF_HEALTH) {
            return Err(invalid("the ID serfHealth is reserved; choose another"));
        }
        let access = request
            .checks
            .policy
            .access(agent.machine, agent.machine.is_none());
        access
            .validate(&record)
            .map_err(|problem| invalid(&problem))?;
        Ok(record)
    }
}

/// Applies Consul's rules for durations and thresholds, with Consul's error messages.
fn normalize(mut check: CheckDefinition) -> Result<CheckDefinition, &'static str> {
    match (check.kind(), check.interval, check.ttl) {
        (_, 1.., 1..) => return Err("Interval and TTL cannot both be specified"),
        ("alias", 0, 0) | ("ttl", _, _) => {}
        ("alias", _, 0) => return Err("Interval cannot be set for Alias checks"),
        ("alias", _, _) => return Err("TTL must be not be set for Alias checks"),
        ("", _, _) => return Err("TTL must be > 0 for TTL checks"),
        (_, 1.., _) => check.interval = check.interval.max(INTERVAL_MIN),
        _ => {
            return Err(
                "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks",
            );
        }
    }
    if check.failures_before_critical > 0
        && check.failures_before_warning > check.failures_before_critical
    {
        return Err("FailuresBeforeWarning can't be higher than FailuresBeforeCritical");
    }
    for nanos in [
        &mut check.interval,
        &mut check.timeout,
        &mut check.ttl,
        &mut check.deregister_critical_service_after,
    ] {
        *nanos = 0.max(*nanos);
    }
    Ok(check)
}

pub(super) async fn service(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let agent = request.agent();
    let body: ServiceRegistration = request.json(Mode::SnakeCase)?;
    let mut service = complete_service(body.record, body.name)?;
    if !request.is_trusted {
        service.file_version.clear();
    }
    let count = body.check.iter().len() + body.checks.len();
    let mut checks = Vec::new();
    for (mut check, number) in body.check.into_iter().chain(body.checks).zip(1..) {
        let suffix = if count > 1 { &format!(":{number}") } else { "" };
        check.name =
            or_default(&check.name, &format!("Service '{}' check", service.service)).to_owned();
        check.service_id = service.id.clone();
        check.file_version = service.file_version.clone();
        checks.push(check.into_record(
            request,
            &agent,
            &format!("service:{}{suffix}", service.id),
        )?);
    }
    let replace = matches!(request.param("replace-existing-checks"), Some("" | "true"));
    let node = store.node(&agent.name);
    let plan = |draft: &mut Draft| {
        let permissions = request.permissions();
        permissions.require_service(draft, node, &service)?;
        agent.ensure_node(store, draft);
        node.put_service(draft, service.clone())?;
        for old in node.service_checks(draft, &store.catalog, &service.id) {
            if replace
                && !checks
                    .iter()
                    .any(|new| new.check_id.eq_ignore_ascii_case(&old.check_id))
            {
                draft.delete(&node.check_key(&old.check_id));
            } else {
                // Updates the check's copy of the service's name and tags.
                node.put_check(draft, old)?;
            }
        }
        checks
            .iter()
            .try_for_each(|check| put_keeping_status(&permissions, draft, node, check.clone()))
    };
    store.write_catalog(request, &store.region, plan).await?;
    checks
        .iter()
        .for_each(|check| request.checks.handle_registration(check));
    Ok(Response::default())
}

/// Validates a service and fills in the defaults of a Consul agent.
fn complete_service(mut service: ServiceRecord, name: String) -> Result<ServiceRecord> {
    // Only the catalog API has these two fields.
    for (field, value) in [("Node", &service.node), ("Service", &service.service)] {
        ensure!(
            value.is_empty(),
            BAD_REQUEST,
            "Request decode failed: json: unknown field {field:?}"
        );
    }
    ensure!(!name.is_empty(), BAD_REQUEST, "Missing service name");
    ensure!(
        !is_unspecified(&service.address),
        BAD_REQUEST,
        "Invalid service address"
    );
    for (field, value) in service
        .connect
        .iter()
        .filter_map(|connect| connect.as_object())
        .flatten()
    {
        ensure!(
            value.is_null()
                || !field
                    .replace('_', "")
                    .eq_ignore_ascii_case("SidecarService"),
            BAD_REQUEST,
            "Connect.SidecarService is not supported: Meridian has no service mesh. Remove the field, or \
             register the proxy as its own service with Kind \"connect-proxy\"."
        );
    }
    service.id = or_default(&service.id, &name).to_owned();
    service.service = name;
    if let Ok(ip) = service.address.parse::<IpAddr>() {
        for tag in if ip.is_ipv4() {
            ["lan_ipv4", "wan_ipv4"]
        } else {
            ["lan_ipv6", "wan_ipv6"]
        } {
            let address = service.address.clone();
            let port = service.port;
            service
                .tagged_addresses
                .entry(tag.to_owned())
                .or_insert(ServiceAddress { address, port });
        }
    }
    Ok(service)
}

/// Writes a check. An existing one keeps its status until it has a new result.
fn put_keeping_status(
    permissions: &Permissions<'_>,
    draft: &mut Draft,
    node: NodeRef<'_>,
    mut check: CheckRecord,
) -> Result<()> {
    permissions.require_check(draft, node, &check)?;
    if let Some(old) = draft.get_json::<CheckRecord>(&node.check_key(&check.check_id)) {
        (check.status, check.output) = (old.status, old.output);
    }
    Ok(node.put_check(draft, check)?)
}

pub(super) async fn check(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let agent = request.agent();
    let body: CheckRegistration = request.json(Mode::SnakeCase)?;
    let name = body.name.clone();
    ensure!(!name.is_empty(), BAD_REQUEST, "Missing check name");
    let check = body.into_record(request, &agent, &name)?;
    let node = store.node(&agent.name);
    let service = &check.service_id;
    let plan = |draft: &mut Draft| {
        agent.ensure_node(store, draft);
        let exists = service.is_empty() || draft.exists(&node.service_key(service));
        ensure!(exists, NOT_FOUND, "ServiceID {service:?} does not exist");
        put_keeping_status(&request.permissions(), draft, node, check.clone())
    };
    store.write_catalog(request, &store.region, plan).await?;
    request.checks.handle_registration(&check);
    Ok(Response::default())
}

pub(super) async fn deregister_service(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let agent = request.agent();
    let id = request.required_name("service ID")?;
    let node = store.node(&agent.name);
    let plan = |draft: &mut Draft| {
        request
            .permissions()
            .require_stored_service(draft, node, id)?;
        if node.delete_agent_service(draft, &store.catalog, id) {
            Ok(Response::default())
        } else {
            Err(unknown("service", id))
        }
    };
    store.write_catalog(request, &store.region, plan).await
}

pub(super) async fn deregister_check(request: &ApiRequest) -> Result<Response> {
    let id = request.required_name("check ID")?;
    let agent = request.agent();
    let node = request.store.node(&agent.name);
    let plan = |draft: &mut Draft| {
        request
            .permissions()
            .require_stored_check(draft, node, id)?;
        if !id.eq_ignore_ascii_case(SERF_HEALTH) && draft.delete(&node.check_key(id)) {
            Ok(Response::default())
        } else {
            Err(unknown("check", id))
        }
    };
    request
        .store
        .write_catalog(request, &request.store.region, plan)
        .await
}

pub(super) async fn set_status(request: &ApiRequest, status: Status) -> Result<Response> {
    heartbeat(request, status, request.param("note").unwrap_or_default()).await
}

pub(super) async fn update_check(request: &ApiRequest) -> Result<Response> {
    #[derive(Clone, Debug, Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Update {
        status: String,
        output: String,
    }
    let Update { status, output } = request.json(Mode::Strict)?;
    let status = Status::parse(&status)
        .ok_or_else(|| api_error!(BAD_REQUEST, "Invalid check status: '{status}'"))?;
    heartbeat(request, status, &output).await
}

pub(super) async fn heartbeat(
    request: &ApiRequest,
    status: Status,
    output: &str,
) -> Result<Response> {
    let store = &request.store;
    let agent = request.agent();
    let id = request.required_name("check ID")?;
    let check = store
        .find_or_catch_up(|index| {
            index
                .region(&store.region)
                .node(&agent.name)
                .check(id)
                .cloned()
        })
        .await?;
    let check = check.ok_or_else(|| unknown("check", id))?;
    request.permissions().require_owner(&check.record)?;
    let has_ttl = check.record.definition.ttl != 0 && check.record.origin == Origin::Agent;
    ensure!(has_ttl, "CheckID {id:?} does not have associated TTL");
    ensure!(
        request.durability() != Durability::Standby,
        BAD_REQUEST,
        "meridian: header Meridian-Durability cannot be standby here, because check results are written in the background. Omit the header"
    );
    request.checks.heartbeat(&check, status, output).await;
    Ok(Response::default())
}

pub(super) async fn service_maintenance(request: &ApiRequest) -> Result<Response> {
    let id = request.required_name("service ID")?;
    maintenance(
        request,
        "Service",
        &format!("{SERVICE_MAINTENANCE}{id}"),
        id,
    )
    .await
}

pub(super) async fn node_maintenance(request: &ApiRequest) -> Result<Response> {
    maintenance(request, "Node", NODE_MAINTENANCE, "").await
}

async fn maintenance(
    request: &ApiRequest,
    kind: &str,
    check_id: &str,
    service_id: &str,
) -> Result<Response> {
    let enable = request
        .param("enable")
        .ok_or_else(|| api_error!(BAD_REQUEST, "Missing value for enable"))?;
    let enable = go::parse_bool(enable)
        .ok_or_else(|| api_error!(BAD_REQUEST, "Invalid value for enable: {enable:?}"))?;
    let default_reason = format!(
        "Maintenance mode is enabled for this {}, but no reason was provided. This is a default message.",
        kind.to_lowercase()
    );
    let check = CheckRecord {
        check_id: check_id.to_owned(),
        name: format!("{kind} Maintenance Mode"),
        status: Status::Critical,
        notes: request
            .non_empty("reason")
            .map_or(default_reason, str::to_owned),
        service_id: service_id.to_owned(),
        kind: "maintenance".to_owned(),
        ..CheckRecord::default()
    };
    let store = &request.store;
    let agent = request.agent();
    let node = store.node(&agent.name);
    let plan = |draft: &mut Draft| {
        if service_id.is_empty() {
            agent.ensure_node(store, draft);
        } else if !draft.exists(&node.service_key(service_id)) {
            return Err(unknown("service", service_id));
        } else {
            request
                .permissions()
                .require_stored_service(draft, node, service_id)?;
        }
        if enable {
            node.put_check(draft, check.clone())?
        } else {
            _ = draft.delete(&node.check_key(check_id));
        }
        Ok(Response::default())
    };
    store.write_catalog(request, &store.region, plan).await
}

fn unknown(kind: &str, id: &str) -> ApiError {
    api_error!(
        NOT_FOUND,
        "Unknown {kind} ID {id:?}. Ensure that the {kind} ID is passed, not the {kind} name."
    )
}

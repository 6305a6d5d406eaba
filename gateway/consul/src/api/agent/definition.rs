//! Definitions as agents take them: of services, and of checks in all their forms.
//!
//! Invariant: what comes out of [`CheckRegistration::record`] can be run by a gateway, or is refused with
//! the reason.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use crate::{
    decode::Nanos,
    http::ApiError,
    model::{
        CheckDefinition, CheckRecord, Origin, ServiceAddress, ServiceRecord, Status, StringMap, Weights,
    },
};

/// The least interval of an active check, as in Consul.
const INTERVAL_MIN: i64 = 1_000_000_000;

/// A service as `/v1/agent/service/register` takes it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ServiceRegistration {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) name: String,
    pub(super) kind: String,
    pub(super) tags: Option<Vec<String>>,
    pub(super) address: String,
    pub(super) tagged_addresses: BTreeMap<String, ServiceAddress>,
    pub(super) meta: StringMap,
    pub(super) port: i64,
    pub(super) check: Option<CheckRegistration>,
    pub(super) checks: Vec<CheckRegistration>,
    pub(super) weights: Option<Weights>,
    pub(super) enable_tag_override: bool,
    pub(super) proxy: Option<Value>,
    pub(super) connect: Option<Value>,
    pub(super) socket_path: String,
    pub(super) ports: Option<Value>,
    pub(super) locality: Option<Value>,
}

impl ServiceRegistration {
    /// Whether the registration asks for a sidecar proxy.
    pub(super) fn has_sidecar(&self) -> bool {
        let mut fields = self.connect.iter().filter_map(Value::as_object).flatten();
        fields.any(|(name, value)| {
            name.replace('_', "").eq_ignore_ascii_case("SidecarService") && !value.is_null()
        })
    }

    /// As it is stored.
    pub(super) fn record(&self, node: &str) -> ServiceRecord {
        let id = if self.id.is_empty() {
            &self.name
        } else {
            &self.id
        };
        ServiceRecord {
            node: node.to_owned(),
            kind: self.kind.clone(),
            id: id.clone(),
            service: self.name.clone(),
            tags: self.tags.clone(),
            address: self.address.clone(),
            tagged_addresses: self.tagged_addresses.clone(),
            meta: self.meta.clone(),
            port: self.port,
            weights: self.weights,
            enable_tag_override: self.enable_tag_override,
            proxy: self.proxy.clone(),
            connect: self.connect.clone(),
            socket_path: self.socket_path.clone(),
            ports: self.ports.clone(),
            locality: self.locality.clone(),
        }
    }
}

/// A check as agents take it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct CheckRegistration {
    #[serde(rename = "CheckID")]
    pub(super) check_id: String,
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) name: String,
    pub(super) status: String,
    pub(super) notes: String,
    #[serde(rename = "ServiceID")]
    pub(super) service_id: String,
    script: String,
    script_args: Vec<String>,
    args: Vec<String>,
    #[serde(rename = "DockerContainerID")]
    docker_container_id: String,
    #[serde(rename = "OSService")]
    os_service: String,
    #[serde(rename = "HTTP")]
    http: String,
    header: BTreeMap<String, Vec<String>>,
    method: String,
    body: String,
    disable_redirects: bool,
    #[serde(rename = "TLSServerName")]
    tls_server_name: String,
    #[serde(rename = "TLSSkipVerify")]
    tls_skip_verify: bool,
    #[serde(rename = "TCP")]
    tcp: String,
    #[serde(rename = "TCPUseTLS")]
    tcp_use_tls: bool,
    #[serde(rename = "UDP")]
    udp: String,
    #[serde(rename = "GRPC")]
    grpc: String,
    #[serde(rename = "GRPCUseTLS")]
    grpc_use_tls: bool,
    #[serde(rename = "H2PING")]
    h2ping: String,
    #[serde(rename = "H2PingUseTLS")]
    h2ping_use_tls: Option<bool>,
    alias_node: String,
    alias_service: String,
    interval: Nanos,
    timeout: Nanos,
    #[serde(rename = "TTL")]
    ttl: Nanos,
    deregister_critical_service_after: Nanos,
    success_before_passing: u32,
    failures_before_warning: u32,
    failures_before_critical: u32,
    output_max_size: u32,
}

impl CheckRegistration {
    /// What runs it; refused where a gateway cannot, or where nothing does.
    fn kind(&self) -> Result<&'static str, ApiError> {
        let unsupported = |what: &str| {
            let text = format!(
                "Scripts are disabled on this agent from remote calls: {what} run on the machine of a Consul agent, and a gateway is not on it; use a TTL, HTTP, TCP, UDP, gRPC or H2PING check"
            );
            Err(ApiError::internal(text))
        };
        if !self.docker_container_id.is_empty() {
            return unsupported("Docker checks");
        }
        if !self.script.is_empty() || !self.script_args.is_empty() || !self.args.is_empty() {
            return unsupported("script checks");
        }
        if !self.os_service.is_empty() {
            return unsupported("OS service checks");
        }
        let active = [
            (&self.http, "http"),
            (&self.tcp, "tcp"),
            (&self.udp, "udp"),
            (&self.grpc, "grpc"),
            (&self.h2ping, "h2ping"),
        ];
        let active = active.iter().find(|(target, _)| !target.is_empty());
        let (interval, ttl) = (self.interval.0, self.ttl.0);
        if interval > 0 && ttl > 0 {
            return Err(ApiError::bad_request(
                "Invalid check: Interval and TTL cannot both be specified",
            ));
        }
        if let Some((_, kind)) = active {
            return match interval {
                1.. => Ok(kind),
                _ => Err(ApiError::bad_request(
                    "Invalid check: Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks",
                )),
            };
        }
        if !self.alias_node.is_empty() || !self.alias_service.is_empty() {
            return match (interval, ttl) {
                (0, 0) => Ok("alias"),
                (_, 0) => Err(ApiError::bad_request(
                    "Invalid check: Interval cannot be set for Alias checks",
                )),
                _ => Err(ApiError::bad_request(
                    "Invalid check: TTL must be not be set for Alias checks",
                )),
            };
        }
        if ttl > 0 {
            return Ok("ttl");
        }
        Err(ApiError::bad_request(
            "Invalid check: TTL must be > 0 for TTL checks",
        ))
    }

    /// As it is stored, with this id and name.
    pub(super) fn record(
        &self,
        node: &str,
        id: String,
        name: String,
    ) -> Result<CheckRecord, ApiError> {
        let kind = self.kind()?;
        let status = match self.status.as_str() {
            "" => Status::Critical,
            word => Status::parse(word).ok_or_else(|| ApiError::bad_request("Bad check status"))?,
        };
        if self.failures_before_warning
            > self
                .failures_before_critical
                .max(self.failures_before_warning * u32::from(self.failures_before_critical == 0))
        {
            return Err(ApiError::bad_request(
                "Invalid check: FailuresBeforeWarning can't be higher than FailuresBeforeCritical",
            ));
        }
        let interval = match self.interval.0 {
            0 => 0,
            some => some.max(INTERVAL_MIN),
        };
        Ok(CheckRecord {
            node: node.to_owned(),
            check_id: id,
            name,
            status,
            notes: self.notes.clone(),
            output: String::new(),
            service_id: self.service_id.clone(),
            service_name: String::new(),
            service_tags: None,
            kind: kind.to_owned(),
            definition: self.definition(interval),
            origin: Origin::Agent,
            runner: String::new(),
            machine: None,
        })
    }

    fn definition(&self, interval: i64) -> CheckDefinition {
        CheckDefinition {
            http: self.http.clone(),
            header: self.header.clone(),
            method: self.method.clone(),
            body: self.body.clone(),
            disable_redirects: self.disable_redirects,
            tls_server_name: self.tls_server_name.clone(),
            tls_skip_verify: self.tls_skip_verify,
            tcp: self.tcp.clone(),
            tcp_use_tls: self.tcp_use_tls,
            udp: self.udp.clone(),
            grpc: self.grpc.clone(),
            grpc_use_tls: self.grpc_use_tls,
            h2ping: self.h2ping.clone(),
            h2ping_use_tls: self.h2ping_use_tls,
            alias_node: self.alias_node.clone(),
            alias_service: self.alias_service.clone(),
            interval,
            timeout: self.timeout.0.max(0),
            ttl: self.ttl.0.max(0),
            deregister_critical_service_after: self.deregister_critical_service_after.0.max(0),
            success_before_passing: self.success_before_passing,
            failures_before_warning: self.failures_before_warning,
            failures_before_critical: self.failures_before_critical,
            output_max_size: self.output_max_size,
        }
    }
}

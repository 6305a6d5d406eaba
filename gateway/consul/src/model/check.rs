//! A health check of a node or of a service instance.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use super::{Indexes, duration};

/// A check's status; the order is from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// `passing`
    Passing,
    /// `warning`
    Warning,
    /// `critical`
    #[default]
    Critical,
}

impl Status {
    /// Consul's word.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// From Consul's word.
    pub fn parse(word: &str) -> Option<Self> {
        [Self::Passing, Self::Warning, Self::Critical]
            .into_iter()
            .find(|status| status.as_str() == word)
    }
}

impl<'de> Deserialize<'de> for Status {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let word = String::deserialize(deserializer)?;
        match word.as_str() {
            "" => Ok(Self::default()),
            word => Self::parse(word)
                .ok_or_else(|| serde::de::Error::custom(format!("invalid check status {word:?}"))),
        }
    }
}

/// Who registered a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    /// The agent: the region's gateways run it.
    Agent,
    /// The catalog: whoever registered it also says how it is.
    #[default]
    Catalog,
}

/// What is stored of a check.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "HealthCheck", rename_all = "PascalCase")]
pub struct CheckRecord {
    /// The node, as registered.
    pub node: String,
    /// Its id, unique on the node.
    #[serde(rename = "CheckID")]
    pub check_id: String,
    /// Its name.
    pub name: String,
    /// Its status.
    pub status: Status,
    /// What an operator wrote.
    pub notes: String,
    /// What the check said last.
    pub output: String,
    /// The service instance it is of; empty for one of the node.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// That instance's service.
    pub service_name: String,
    /// That instance's tags.
    pub service_tags: Option<Vec<String>>,
    /// `ttl`, `http`, …; empty for one of the catalog.
    #[serde(rename = "Type")]
    pub kind: String,
    /// How it is run.
    pub definition: CheckDefinition,
    /// Who registered it.
    pub origin: Origin,
    /// The gateway that runs the check, or times its TTL.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub runner: String,
    /// The client machine that `localhost` means in the definition; none for a gateway's machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<std::net::IpAddr>,
}

/// How a check is run. Durations are nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
#[allow(missing_docs)]
pub struct CheckDefinition {
    #[serde(rename = "HTTP", skip_serializing_if = "String::is_empty")]
    pub http: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub header: BTreeMap<String, Vec<String>>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub method: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub body: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub disable_redirects: bool,
    #[serde(rename = "TLSServerName", skip_serializing_if = "String::is_empty")]
    pub tls_server_name: String,
    #[serde(rename = "TLSSkipVerify", skip_serializing_if = "std::ops::Not::not")]
    pub tls_skip_verify: bool,
    #[serde(rename = "TCP", skip_serializing_if = "String::is_empty")]
    pub tcp: String,
    #[serde(rename = "TCPUseTLS", skip_serializing_if = "std::ops::Not::not")]
    pub tcp_use_tls: bool,
    #[serde(rename = "UDP", skip_serializing_if = "String::is_empty")]
    pub udp: String,
    #[serde(rename = "GRPC", skip_serializing_if = "String::is_empty")]
    pub grpc: String,
    #[serde(rename = "GRPCUseTLS", skip_serializing_if = "std::ops::Not::not")]
    pub grpc_use_tls: bool,
    #[serde(rename = "H2PING", skip_serializing_if = "String::is_empty")]
    pub h2ping: String,
    #[serde(rename = "H2PingUseTLS", skip_serializing_if = "Option::is_none")]
    pub h2ping_use_tls: Option<bool>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub alias_node: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub alias_service: String,
    #[serde(with = "duration::text", skip_serializing_if = "duration::is_zero")]
    pub interval: i64,
    #[serde(with = "duration::text", skip_serializing_if = "duration::is_zero")]
    pub timeout: i64,
    #[serde(
        rename = "TTL",
        with = "duration::text",
        skip_serializing_if = "duration::is_zero"
    )]
    pub ttl: i64,
    #[serde(with = "duration::text", skip_serializing_if = "duration::is_zero")]
    pub deregister_critical_service_after: i64,
    #[serde(skip_serializing_if = "is_none")]
    pub success_before_passing: u32,
    #[serde(skip_serializing_if = "is_none")]
    pub failures_before_warning: u32,
    #[serde(skip_serializing_if = "is_none")]
    pub failures_before_critical: u32,
    #[serde(skip_serializing_if = "is_none")]
    pub output_max_size: u32,
}

impl CheckDefinition {
    /// What kind of check it defines; empty for one that is only told of.
    pub fn kind(&self) -> &'static str {
        let kinds = [
            ("http", !self.http.is_empty()),
            ("tcp", !self.tcp.is_empty()),
            ("udp", !self.udp.is_empty()),
            ("grpc", !self.grpc.is_empty()),
            ("h2ping", !self.h2ping.is_empty()),
            (
                "alias",
                !self.alias_node.is_empty() || !self.alias_service.is_empty(),
            ),
            ("ttl", self.ttl > 0),
        ];
        let found = kinds.into_iter().find(|(_, is)| *is);
        found.map_or("", |(kind, _)| kind)
    }
}

fn is_none(number: &u32) -> bool {
    *number == 0
}

/// A check and where it stands.
#[derive(Clone, Debug, PartialEq)]
pub struct Check {
    /// Its region.
    pub region: String,
    /// What is stored, with the status that counts here: the region's own where that is newer.
    pub record: CheckRecord,
    /// Its revisions.
    pub indexes: Indexes,
}

impl Check {
    /// Whether it is of the node itself.
    pub fn is_node_check(&self) -> bool {
        self.record.service_id.is_empty()
    }

    /// Whether it counts for this service instance of its node.
    pub fn applies_to(&self, service_id: &str) -> bool {
        self.is_node_check() || self.record.service_id.eq_ignore_ascii_case(service_id)
    }
}

//! Consul's records as they are stored in etcd, as JSON.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use meridian_keyspace::Record;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::go;

pub(crate) type StringMap = BTreeMap<String, String>;

pub(crate) type Node = Stored<NodeRecord>;
pub(crate) type Service = Stored<ServiceRecord>;
pub(crate) type Check = Stored<CheckRecord>;
pub(crate) type Session = Stored<SessionRecord>;

/// A record with its region and revisions.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Stored<T> {
    pub(crate) region: String,
    pub(crate) record: T,
    pub(crate) indexes: Indexes,
}

/// The etcd revisions of a record, which serve as Consul's Raft indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Indexes {
    #[serde(rename = "CreateIndex")]
    pub(crate) create: u64,
    #[serde(rename = "ModifyIndex")]
    pub(crate) modify: u64,
}

impl Indexes {
    pub(crate) fn of(record: &Record) -> Self {
        let fields = record.fields();
        Self {
            create: fields.create_revision.get() as u64,
            modify: fields.mod_revision.get() as u64,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NodeRecord {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) node: String,
    pub(crate) address: String,
    pub(crate) tagged_addresses: StringMap,
    pub(crate) meta: StringMap,
}

/// What a live gateway stores about itself. Meridian never connects to the address in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct GatewayRecord {
    /// Its HTTP address, shown by `/v1/status/peers`.
    #[serde(rename = "HTTP")]
    pub(crate) http: String,
    /// The node of its machine, in lower case.
    pub(crate) node: String,
    /// The lowest Consul index that the gateway reports: the revision of the snapshot that it loaded.
    /// A lower index could miss a deletion, because a snapshot does not record when keys were deleted.
    /// The other gateways raise their indexes to this floor too.
    pub(crate) index_floor: u64,
}

/// A node's network coordinate, in seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Coordinate {
    pub(crate) vec: Vec<f64>,
    pub(crate) error: f64,
    pub(crate) adjustment: f64,
    pub(crate) height: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "NodeService", rename_all = "PascalCase")]
pub(crate) struct ServiceRecord {
    pub(crate) node: String,
    /// `connect-proxy` and the like; empty for an ordinary service.
    pub(crate) kind: String,
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) service: String,
    pub(crate) tags: Option<Vec<String>>,
    /// Empty if the instance uses its node's address.
    pub(crate) address: String,
    pub(crate) tagged_addresses: BTreeMap<String, ServiceAddress>,
    pub(crate) meta: StringMap,
    pub(crate) port: i64,
    pub(crate) weights: Option<Weights>,
    pub(crate) enable_tag_override: bool,
    pub(crate) proxy: Option<Value>,
    pub(crate) connect: Option<Value>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) socket_path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ports: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) locality: Option<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ServiceAddress {
    pub(crate) address: String,
    pub(crate) port: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Weights {
    pub(crate) passing: i64,
    pub(crate) warning: i64,
}

impl Default for Weights {
    fn default() -> Self {
        Self {
            passing: 1,
            warning: 1,
        }
    }
}

impl Service {
    /// Returns the weights or Consul's default. The Go client sends zeros when they are not set.
    pub(crate) fn weights(&self) -> Weights {
        let given = self.record.weights.filter(|weights| weights.passing > 0);
        given.unwrap_or_default()
    }

    pub(crate) fn tags(&self) -> &[String] {
        self.record.tags.as_deref().unwrap_or_default()
    }

    pub(crate) fn has_tag(&self, tag: &str) -> bool {
        self.tags().iter().any(|own| own.eq_ignore_ascii_case(tag))
    }

    /// Returns whether this is a Connect proxy for the service `name`, or a Connect-native instance of it.
    pub(crate) fn is_connect_endpoint(&self, name: &str) -> bool {
        let record = &self.record;
        if record.kind == "connect-proxy" {
            let field = |field: &str| record.proxy.as_ref()?.get(field)?.as_str();
            let destination =
                field("DestinationServiceName").or_else(|| field("destination_service_name"));
            return destination.is_some_and(|destination| destination.eq_ignore_ascii_case(name));
        }
        let is_native = |connect: &Value| connect["Native"] == true;
        record.service.eq_ignore_ascii_case(name) && record.connect.as_ref().is_some_and(is_native)
    }
}

/// A check's status, ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Passing,
    Warning,
    #[default]
    Critical,
}

impl Status {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    pub(crate) fn parse(word: &str) -> Option<Self> {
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

/// The API through which a check was registered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Origin {
    /// A gateway runs the check.
    Agent,
    /// The client updates the status itself.
    #[default]
    Catalog,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "HealthCheck", rename_all = "PascalCase")]
pub(crate) struct CheckRecord {
    pub(crate) node: String,
    #[serde(rename = "CheckID")]
    pub(crate) check_id: String,
    pub(crate) name: String,
    pub(crate) status: Status,
    pub(crate) notes: String,
    pub(crate) output: String,
    /// Empty for a node check.
    #[serde(rename = "ServiceID")]
    pub(crate) service_id: String,
    pub(crate) service_name: String,
    pub(crate) service_tags: Option<Vec<String>>,
    /// See [`CheckDefinition::kind`].
    #[serde(rename = "Type")]
    pub(crate) kind: String,
    pub(crate) definition: CheckDefinition,
    pub(crate) origin: Origin,
    /// The gateway that runs the check, or expires its TTL.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) runner: String,
    /// The client machine that `localhost` in the definition refers to; none for a gateway's machine.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) machine: Option<std::net::IpAddr>,
    /// In the `serfHealth` check of a gateway's machine, the address that the gateway is configured with.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) gateway_address: String,
}

/// How a check is run. Durations are nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct CheckDefinition {
    #[serde(rename = "HTTP", skip_serializing_if = "is_default")]
    pub(crate) http: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) header: BTreeMap<String, Vec<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) method: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) body: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) disable_redirects: bool,
    #[serde(rename = "TLSServerName", skip_serializing_if = "is_default")]
    pub(crate) tls_server_name: String,
    #[serde(rename = "TLSSkipVerify", skip_serializing_if = "is_default")]
    pub(crate) tls_skip_verify: bool,
    #[serde(rename = "TCP", skip_serializing_if = "is_default")]
    pub(crate) tcp: String,
    #[serde(rename = "TCPUseTLS", skip_serializing_if = "is_default")]
    pub(crate) tcp_use_tls: bool,
    #[serde(rename = "UDP", skip_serializing_if = "is_default")]
    pub(crate) udp: String,
    #[serde(rename = "GRPC", skip_serializing_if = "is_default")]
    pub(crate) grpc: String,
    #[serde(rename = "GRPCUseTLS", skip_serializing_if = "is_default")]
    pub(crate) grpc_use_tls: bool,
    #[serde(rename = "H2PING", skip_serializing_if = "is_default")]
    pub(crate) h2ping: String,
    #[serde(rename = "H2PingUseTLS", skip_serializing_if = "is_default")]
    pub(crate) h2ping_use_tls: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) alias_node: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) alias_service: String,
    #[serde(with = "go::nanos", skip_serializing_if = "is_default")]
    pub(crate) interval: i64,
    #[serde(with = "go::nanos", skip_serializing_if = "is_default")]
    pub(crate) timeout: i64,
    #[serde(rename = "TTL", with = "go::nanos", skip_serializing_if = "is_default")]
    pub(crate) ttl: i64,
    #[serde(with = "go::nanos", skip_serializing_if = "is_default")]
    pub(crate) deregister_critical_service_after: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) success_before_passing: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) failures_before_warning: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) failures_before_critical: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) output_max_size: u32,
}

impl CheckDefinition {
    /// Returns the check's type, or an empty string if there is nothing to run.
    pub(crate) fn kind(&self) -> &'static str {
        let targets = [
            ("http", &self.http),
            ("tcp", &self.tcp),
            ("udp", &self.udp),
            ("grpc", &self.grpc),
            ("h2ping", &self.h2ping),
            ("alias", &self.alias_node),
            ("alias", &self.alias_service),
        ];
        let found = targets.iter().find(|(_, target)| !target.is_empty());
        found.map_or(if self.ttl > 0 { "ttl" } else { "" }, |(kind, _)| *kind)
    }
}

impl Check {
    pub(crate) fn is_node_check(&self) -> bool {
        self.record.service_id.is_empty()
    }

    /// Returns whether the check affects the health of an instance on its node.
    pub(crate) fn applies_to(&self, service_id: &str) -> bool {
        self.is_node_check() || self.record.service_id.eq_ignore_ascii_case(service_id)
    }
}

/// What happens to a session's locked keys when it ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Behavior {
    #[default]
    Release,
    Delete,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct SessionRecord {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) node: String,
    /// How long its keys cannot be acquired after it ends, in nanoseconds.
    pub(crate) lock_delay: i64,
    pub(crate) behavior: Behavior,
    #[serde(rename = "TTL")]
    pub(crate) ttl: String,
    pub(crate) node_checks: Vec<String>,
    pub(crate) service_checks: Vec<String>,
    /// The etcd lease of its `alive` key; zero without a TTL.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) lease: i64,
    /// Set when ending the session takes several transactions. Clients no longer see it, and any gateway may
    /// finish the job.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) ending: bool,
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all maps have string keys")
}

/// Returns `text`, or `default` if it is empty. Consul treats an empty string as not set.
pub(crate) fn or_default<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

pub(crate) fn is_localhost(address: IpAddr) -> bool {
    address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST
}

pub(crate) fn is_unspecified(address: &str) -> bool {
    address.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

pub(crate) fn random_uuid() -> String {
    uuid(u128::from_be_bytes(secure_random()))
}

/// Returns bytes that cannot be predicted from earlier ones, unlike those of `fastrand`.
pub(crate) fn secure_random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system provides random numbers");
    bytes
}

/// Formats `bits` as a version 4 UUID.
pub(crate) fn uuid(bits: u128) -> String {
    let bits = (bits & !(0xf << 76) & !(0xc << 60)) | (4 << 76) | (8 << 60);
    let mut text = format!("{bits:032x}");
    for position in [8, 13, 18, 23] {
        text.insert(position, '-');
    }
    text
}

pub(crate) fn is_uuid(text: &str) -> bool {
    text.len() == 36
        && text.bytes().enumerate().all(|(at, byte)| match at {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        })
}

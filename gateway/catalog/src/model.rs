//! The catalog's records as they are stored in etcd, as JSON.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use meridian_keyspace::Record;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

pub use crate::string_map::StringMap;
use crate::{duration, stamp::Stamp};

/// The name of the check that the index derives from an [`Announcement`].
pub const AVAILABILITY: &str = "availability";

/// The id of the check that puts a node into maintenance.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";

/// With an instance's id after it, the same for that instance.
pub const SERVICE_MAINTENANCE: &str = "_service_maintenance:";

/// A node in the catalog.
pub type Node = Stored<NodeRecord>;
/// A service instance in the catalog.
pub type Service = Stored<ServiceRecord>;
/// A check in the catalog.
pub type Check = Stored<CheckRecord>;

/// A record with its region and revisions.
#[derive(Clone, Debug, PartialEq)]
pub struct Stored<T> {
    /// The region, in lower case.
    pub region: String,
    /// The decoded value.
    pub record: T,
    /// Its revisions.
    pub indexes: Indexes,
    /// Its version within the region.
    pub stamp: Stamp,
}

/// The etcd revisions of a record, which serve as Consul's Raft indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Indexes {
    /// When it was created.
    #[serde(rename = "CreateIndex")]
    pub create: u64,
    /// When it was last changed.
    #[serde(rename = "ModifyIndex")]
    pub modify: u64,
}

impl Indexes {
    /// Returns the revisions of an etcd record.
    pub fn of(record: &Record) -> Self {
        let fields = record.fields();
        Self {
            create: fields.create_revision.get() as u64,
            modify: fields.mod_revision.get() as u64,
        }
    }
}

/// A machine.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeRecord {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "Node")]
    pub node: String,
    #[serde(rename = "Address")]
    pub address: String,
    #[serde(rename = "TaggedAddresses")]
    pub tagged_addresses: StringMap,
    #[serde(rename = "Meta")]
    pub meta: StringMap,
}

/// What a live gateway stores about itself. Meridian never connects to the address in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayRecord {
    /// Its HTTP address, shown by `/v1/status/peers`.
    #[serde(rename = "HTTP")]
    pub http: String,
    /// The node of its machine, in lower case.
    #[serde(rename = "Node")]
    pub node: String,
    /// The lowest Consul index that the gateway reports: the revision of the snapshot that it loaded.
    /// A lower index could miss a deletion, because a snapshot does not record when keys were deleted.
    /// The other gateways raise their indexes to this floor too.
    #[serde(rename = "IndexFloor")]
    pub index_floor: u64,
    /// Whether it has links to the region's other gateways.
    #[serde(rename = "IsLinked", skip_serializing_if = "is_default")]
    pub is_linked: bool,
}

/// A node's network coordinate, in seconds.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Coordinate {
    #[serde(rename = "Vec")]
    pub vec: Vec<f64>,
    #[serde(rename = "Error")]
    pub error: f64,
    #[serde(rename = "Adjustment")]
    pub adjustment: f64,
    #[serde(rename = "Height")]
    pub height: f64,
}

/// An instance of a service. A gateway keeps each one decoded and as JSON, so rare fields are boxed and omitted.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "NodeService")]
pub struct ServiceRecord {
    #[serde(rename = "Node")]
    pub node: String,
    /// `connect-proxy` and the like; empty for an ordinary service.
    #[serde(rename = "Kind", skip_serializing_if = "is_default")]
    pub kind: String,
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "Service")]
    pub service: String,
    #[serde(rename = "Tags")]
    pub tags: Option<Vec<String>>,
    /// Empty if the instance uses its node's address.
    #[serde(rename = "Address")]
    pub address: String,
    #[serde(rename = "TaggedAddresses", skip_serializing_if = "is_default")]
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    #[serde(rename = "Meta")]
    pub meta: StringMap,
    #[serde(rename = "Port")]
    pub port: i64,
    #[serde(rename = "Weights", skip_serializing_if = "is_default")]
    pub weights: Option<Weights>,
    #[serde(rename = "EnableTagOverride", skip_serializing_if = "is_default")]
    pub enable_tag_override: bool,
    #[serde(rename = "Proxy", skip_serializing_if = "is_default")]
    pub proxy: Option<Box<Value>>,
    #[serde(rename = "Connect", skip_serializing_if = "is_default")]
    pub connect: Option<Box<Value>>,
    #[serde(rename = "SocketPath", skip_serializing_if = "String::is_empty")]
    pub socket_path: String,
    #[serde(rename = "Ports", skip_serializing_if = "Option::is_none")]
    pub ports: Option<Box<Value>>,
    #[serde(rename = "Locality", skip_serializing_if = "Option::is_none")]
    pub locality: Option<Box<Value>>,
    /// Identifies the content of the service files that this was loaded from, if any.
    #[serde(rename = "FileVersion", skip_serializing_if = "String::is_empty")]
    pub file_version: String,
    /// Set if the instance has registered itself, without an agent.
    #[serde(rename = "Announcement", skip_serializing_if = "Option::is_none")]
    pub announcement: Option<Box<Announcement>>,
}

/// What an instance without an agent says about itself. It needs no record of a check.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// Its exact weight.
    #[serde(rename = "Weight")]
    pub weight: f64,
    /// Whether it wants no traffic.
    #[serde(rename = "IsDisabled", skip_serializing_if = "is_default")]
    pub is_disabled: bool,
    /// Whether it calls itself unhealthy, or its heartbeats are overdue.
    #[serde(rename = "IsUnhealthy", skip_serializing_if = "is_default")]
    pub is_unhealthy: bool,
    /// The id that it has chosen, if any.
    #[serde(rename = "Label", skip_serializing_if = "is_default")]
    pub label: String,
    /// The gateway that has its connection or its last heartbeat. Empty if it stays until it is removed.
    #[serde(rename = "Owner", skip_serializing_if = "is_default")]
    pub owner: String,
    /// Set if its connection has ended. Any gateway that has another one for it becomes the owner.
    #[serde(rename = "Vacancy", skip_serializing_if = "is_default")]
    pub vacancy: Option<Vacancy>,
    /// Set if it lives by heartbeats, and not by a connection.
    #[serde(rename = "Timeouts", skip_serializing_if = "is_default")]
    pub timeouts: Option<Timeouts>,
}

/// Why an instance may have no connection to its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vacancy {
    /// Its owner has none, as after a restart, and will remove it soon.
    #[serde(rename = "Open")]
    Open,
    /// A later owner has given it back. Without a connection, this owner removes it at once.
    #[serde(rename = "Returned")]
    Returned,
}

/// Milliseconds after an instance's last heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Timeouts {
    /// It becomes unhealthy.
    #[serde(rename = "UnhealthyMs")]
    pub unhealthy_ms: u32,
    /// It is removed.
    #[serde(rename = "RemovalMs")]
    pub removal_ms: u32,
}

/// What an operator has set in place of an [`Announcement`]'s values.
#[expect(missing_docs, reason = "the fields are those that it replaces")]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Overrides {
    #[serde(rename = "Weight")]
    pub weight: Option<f64>,
    #[serde(rename = "IsDisabled")]
    pub is_disabled: Option<bool>,
    /// It is added to the instance's own.
    #[serde(rename = "Meta")]
    pub meta: StringMap,
}

/// A tagged address of a service instance.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceAddress {
    #[serde(rename = "Address")]
    pub address: String,
    #[serde(rename = "Port")]
    pub port: i64,
}

/// The SRV weight of an instance, by its status.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Weights {
    #[serde(rename = "Passing")]
    pub passing: i64,
    #[serde(rename = "Warning")]
    pub warning: i64,
}

impl Default for Weights {
    fn default() -> Self {
        Self {
            passing: 1,
            warning: 1,
        }
    }
}

/// The tagged addresses for other regions, in the order of preference.
const WAN_TAGS: [&str; 3] = ["wan", "wan_ipv4", "wan_ipv6"];

impl NodeRecord {
    /// Replaces the address with the one for other regions.
    pub fn translate(&mut self) {
        let mut tagged = WAN_TAGS
            .iter()
            .filter_map(|tag| self.tagged_addresses.get(tag));
        if let Some(wan) = tagged.find(|wan| !wan.is_empty()) {
            self.address = wan.clone();
        }
    }
}

impl ServiceRecord {
    /// Returns a passing check of this instance, with the id `NAME:ID`.
    pub fn check(&self, name: &str) -> CheckRecord {
        CheckRecord {
            node: self.node.clone(),
            check_id: format!("{name}:{}", self.id),
            name: name.to_owned(),
            status: Status::Passing,
            service_id: self.id.clone(),
            service_name: self.service.clone(),
            service_tags: self.tags.clone(),
            ..CheckRecord::default()
        }
    }

    /// Returns the service that this is a Connect proxy for.
    pub fn proxy_destination(&self) -> Option<&str> {
        if self.kind != "connect-proxy" {
            return None;
        }
        let proxy = self.proxy.as_ref()?;
        let field = |field: &str| proxy.get(field)?.as_str();
        field("DestinationServiceName").or_else(|| field("destination_service_name"))
    }
    /// Replaces the address and port with those for other regions.
    pub fn translate(&mut self) {
        if let Some(wan) = WAN_TAGS
            .iter()
            .find_map(|tag| self.tagged_addresses.get(*tag))
        {
            self.address = or_default(&wan.address, &self.address).to_owned();
            self.port = if wan.port == 0 { self.port } else { wan.port };
        }
    }
}

impl Service {
    /// Returns it with an operator's values.
    pub(crate) fn overridden(&self, overrides: &Overrides) -> Self {
        let mut service = self.clone();
        service.record.meta.extend(overrides.meta.clone());
        if let Some(own) = &mut service.record.announcement {
            own.weight = overrides.weight.unwrap_or(own.weight);
            own.is_disabled = overrides.is_disabled.unwrap_or(own.is_disabled);
        }
        service
    }

    /// Returns a critical check if its announcement keeps traffic away.
    pub(crate) fn unavailability(&self) -> Option<Check> {
        let output = match self.record.announcement.as_deref()? {
            own if own.is_disabled => "The instance is disabled",
            own if own.is_unhealthy => "The instance is unhealthy",
            own if own.weight <= 0.0 => "The instance has the weight 0",
            _ => return None,
        };
        Some(Check {
            region: self.region.clone(),
            record: CheckRecord {
                status: Status::Critical,
                output: output.to_owned(),
                ..self.record.check(AVAILABILITY)
            },
            indexes: self.indexes,
            stamp: self.stamp,
        })
    }

    /// Returns the weights or Consul's default. The Go client sends zeros when they are not set.
    pub fn weights(&self) -> Weights {
        if let Some(announcement) = &self.record.announcement {
            let passing = (announcement.weight.round() as i64).max(1);
            return Weights {
                passing,
                warning: 1,
            };
        }
        let given = self.record.weights.filter(|weights| weights.passing > 0);
        given.unwrap_or_default()
    }

    /// Returns its tags.
    pub fn tags(&self) -> &[String] {
        self.record.tags.as_deref().unwrap_or_default()
    }

    /// Whether it has a tag, ignoring case.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags().iter().any(|own| own.eq_ignore_ascii_case(tag))
    }

    /// Returns whether this is a Connect proxy for the service `name`, or a Connect-native instance of it.
    pub fn is_connect_endpoint(&self, name: &str) -> bool {
        let record = &self.record;
        if record.kind == "connect-proxy" {
            return record
                .proxy_destination()
                .is_some_and(|destination| destination.eq_ignore_ascii_case(name));
        }
        let is_native = |connect: &Value| connect["Native"] == true;
        record.service.eq_ignore_ascii_case(name)
            && record.connect.as_deref().is_some_and(is_native)
    }
}

/// A check's status, ordered from best to worst.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Passing,
    Warning,
    #[default]
    Critical,
}

impl Status {
    /// Returns the word that Consul uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// The inverse of [`Self::as_str`].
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

/// The API through which a check was registered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A gateway runs the check.
    #[serde(rename = "agent")]
    Agent,
    /// The client updates the status itself.
    #[default]
    #[serde(rename = "catalog")]
    Catalog,
}

/// A health check and its last result.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "HealthCheck")]
pub struct CheckRecord {
    #[serde(rename = "Node")]
    pub node: String,
    #[serde(rename = "CheckID")]
    pub check_id: String,
    #[serde(rename = "Name")]
    pub name: String,
    #[serde(rename = "Status")]
    pub status: Status,
    #[serde(rename = "Notes")]
    pub notes: String,
    #[serde(rename = "Output")]
    pub output: String,
    /// Empty for a node check.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    #[serde(rename = "ServiceName")]
    pub service_name: String,
    #[serde(rename = "ServiceTags")]
    pub service_tags: Option<Vec<String>>,
    /// See [`CheckDefinition::kind`].
    #[serde(rename = "Type")]
    pub kind: String,
    #[serde(rename = "Definition")]
    pub definition: CheckDefinition,
    #[serde(rename = "Origin")]
    pub origin: Origin,
    /// See [`ServiceRecord::file_version`].
    #[serde(rename = "FileVersion", skip_serializing_if = "String::is_empty")]
    pub file_version: String,
    /// The gateway that runs the check, or expires its TTL.
    #[serde(rename = "Runner", skip_serializing_if = "is_default")]
    pub runner: String,
    /// The client machine that `localhost` in the definition refers to; none for a gateway's machine.
    #[serde(rename = "Machine", skip_serializing_if = "is_default")]
    pub machine: Option<std::net::IpAddr>,
    /// In the `serfHealth` check of a gateway's machine, the address that the gateway is configured with.
    #[serde(rename = "GatewayAddress", skip_serializing_if = "is_default")]
    pub gateway_address: String,
    /// Changes the check's service. As a record of its own, it survives that service's next registration.
    #[serde(rename = "Overrides", skip_serializing_if = "is_default")]
    pub overrides: Option<Box<Overrides>>,
}

/// How a check is run. Durations are nanoseconds.
#[expect(missing_docs, reason = "the other names are those of Consul's API")]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckDefinition {
    #[serde(rename = "HTTP", skip_serializing_if = "is_default")]
    pub http: String,
    #[serde(rename = "Header", skip_serializing_if = "is_default")]
    pub header: BTreeMap<String, Vec<String>>,
    #[serde(rename = "Method", skip_serializing_if = "is_default")]
    pub method: String,
    #[serde(rename = "Body", skip_serializing_if = "is_default")]
    pub body: String,
    #[serde(rename = "DisableRedirects", skip_serializing_if = "is_default")]
    pub disable_redirects: bool,
    #[serde(rename = "TLSServerName", skip_serializing_if = "is_default")]
    pub tls_server_name: String,
    #[serde(rename = "TLSSkipVerify", skip_serializing_if = "is_default")]
    pub tls_skip_verify: bool,
    #[serde(rename = "TCP", skip_serializing_if = "is_default")]
    pub tcp: String,
    #[serde(rename = "TCPUseTLS", skip_serializing_if = "is_default")]
    pub tcp_use_tls: bool,
    #[serde(rename = "UDP", skip_serializing_if = "is_default")]
    pub udp: String,
    #[serde(rename = "GRPC", skip_serializing_if = "is_default")]
    pub grpc: String,
    #[serde(rename = "GRPCUseTLS", skip_serializing_if = "is_default")]
    pub grpc_use_tls: bool,
    #[serde(rename = "H2PING", skip_serializing_if = "is_default")]
    pub h2ping: String,
    #[serde(rename = "H2PingUseTLS", skip_serializing_if = "is_default")]
    pub h2ping_use_tls: Option<bool>,
    #[serde(rename = "AliasNode", skip_serializing_if = "is_default")]
    pub alias_node: String,
    #[serde(rename = "AliasService", skip_serializing_if = "is_default")]
    pub alias_service: String,
    #[serde(
        rename = "Interval",
        with = "duration::nanos",
        skip_serializing_if = "is_default"
    )]
    pub interval: i64,
    #[serde(
        rename = "Timeout",
        with = "duration::nanos",
        skip_serializing_if = "is_default"
    )]
    pub timeout: i64,
    #[serde(
        rename = "TTL",
        with = "duration::nanos",
        skip_serializing_if = "is_default"
    )]
    pub ttl: i64,
    #[serde(
        rename = "DeregisterCriticalServiceAfter",
        with = "duration::nanos",
        skip_serializing_if = "is_default"
    )]
    pub deregister_critical_service_after: i64,
    #[serde(rename = "SuccessBeforePassing", skip_serializing_if = "is_default")]
    pub success_before_passing: u32,
    #[serde(rename = "FailuresBeforeWarning", skip_serializing_if = "is_default")]
    pub failures_before_warning: u32,
    #[serde(rename = "FailuresBeforeCritical", skip_serializing_if = "is_default")]
    pub failures_before_critical: u32,
    #[serde(rename = "OutputMaxSize", skip_serializing_if = "is_default")]
    pub output_max_size: u32,
}

impl CheckDefinition {
    /// Returns the check's type, or an empty string if there is nothing to run.
    pub fn kind(&self) -> &'static str {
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
    /// Whether it exists only to keep traffic away.
    pub fn is_maintenance(&self) -> bool {
        let id = &self.record.check_id;
        id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE)
    }

    /// Whether the check belongs to its node and not to a service.
    pub fn is_node_check(&self) -> bool {
        self.record.service_id.is_empty()
    }

    /// Returns whether the check affects the health of an instance on its node.
    pub fn applies_to(&self, service_id: &str) -> bool {
        self.is_node_check() || self.record.service_id.eq_ignore_ascii_case(service_id)
    }
}

/// For `skip_serializing_if`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Encodes a record or a response.
pub fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all maps have string keys")
}

/// Returns `text`, or `default` if it is empty. Consul treats an empty string as not set.
pub fn or_default<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

/// Whether an address is exactly `127.0.0.1` or `::1`.
pub fn is_localhost(address: IpAddr) -> bool {
    address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST
}

/// Whether an address is `0.0.0.0` or `::`.
pub fn is_unspecified(address: &str) -> bool {
    address.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

/// Returns an id that cannot be guessed.
pub fn random_uuid() -> String {
    uuid(u128::from_be_bytes(secure_random()))
}

/// Returns bytes that cannot be predicted from earlier ones, unlike those of `fastrand`.
pub fn secure_random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system provides random numbers");
    bytes
}

/// Formats `bits` as a version 4 UUID.
pub fn uuid(bits: u128) -> String {
    let bits = (bits & !(0xf << 76) & !(0xc << 60)) | (4 << 76) | (8 << 60);
    let mut text = format!("{bits:032x}");
    for position in [8, 13, 18, 23] {
        text.insert(position, '-');
    }
    text
}

/// Whether `text` has the form of a UUID.
pub fn is_uuid(text: &str) -> bool {
    text.len() == 36
        && text.bytes().enumerate().all(|(at, byte)| match at {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        })
}

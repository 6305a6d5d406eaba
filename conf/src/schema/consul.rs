//! The Consul door of a gateway.

mod answers;

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use serde::{Serialize, Serializer};

use super::{
    ServerTls, duration,
    listener::{Browsers, DnsTls},
    mirror::Login,
};

pub use answers::{ConsulQuery, ConsulZone, ServiceTtl, StaleRegions};

/// The Consul door.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Consul {
    /// Where it listens for HTTP; default 127.0.0.1:8500; port 0 takes a free one.
    pub http: SocketAddr,
    /// Where it listens for DNS, UDP and TCP; default: nowhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns: Option<SocketAddr>,
    /// TLS on the HTTP port; default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<ServerTls>,
    /// DNS over TLS; default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns_tls: Option<DnsTls>,
    /// Whether it may listen without TLS on a non-loopback address; default false.
    pub allow_plaintext: bool,
    /// The web pages and host names that it accepts.
    #[serde(flatten)]
    pub browsers: Browsers,
    /// The DNS domain it answers for; default consul.
    pub domain: String,
    /// DNS servers that are asked for names of other domains; default: none, they are refused.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recursors: Vec<SocketAddr>,
    /// What Consul's KV keys begin with in the keyspace; default meridian/v1/consul/kv/. The same in
    /// all gateways.
    pub kv_prefix: String,
    /// Up to which staleness catalog and health reads that name no mode are answered here; default
    /// 0s: they ask the home first, as Consul's do its leader.
    #[serde(serialize_with = "duration")]
    pub discovery_max_stale: Duration,
    /// The tokens that are accepted; default: none is asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<Secret>,
    /// Whether it may listen on other than loopback addresses without tokens; default false.
    pub allow_open: bool,
    /// The catalog node of this gateway's machine; default: `node.name`. Only gateways on the same
    /// machine may share it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// The agent's address in the catalog; default: where HTTP listens, or 127.0.0.1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The id of the agent's node, a UUID; default: one that follows from region and name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_id: Option<String>,
    /// What else the catalog has of the agent's node, for filters and prepared queries; default: nothing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_meta: Vec<NodeMeta>,
    /// Node names of client machines; default: `ip-` and the address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub client_nodes: Vec<ClientNode>,
    /// Load balancers whose `X-Forwarded-For` header identifies the client machine; default: none.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "networks")]
    pub trusted_proxies: Vec<IpNet>,
    /// Where other machines reach the HTTP port; default: where it listens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<SocketAddr>,
    /// Who the door itself is at a home that has authentication enabled: a user with the role root;
    /// default: the user of `[home]`, if there are tokens. Its clients need no user there,
    /// only one of `tokens`.
    #[serde(flatten)]
    pub login: Option<Login>,
    /// What health checks may do.
    pub checks: ConsulChecks,
    /// How prepared queries are answered.
    pub query: ConsulQuery,
    /// How DNS answers.
    pub zone: ConsulZone,
}

/// The targets, methods and headers that health checks may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ConsulChecks {
    /// Networks that checks may connect to; default: loopback and private networks.
    #[serde(serialize_with = "networks")]
    pub allow_networks: Vec<IpNet>,
    /// Exceptions from `allow_networks`.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "networks")]
    pub deny_networks: Vec<IpNet>,
    /// HTTP methods; `*` allows all.
    pub allow_methods: Vec<String>,
    /// HTTP header names; `*` allows all.
    pub allow_headers: Vec<String>,
}

impl Default for ConsulChecks {
    fn default() -> Self {
        let networks = [
            "127.0.0.0/8",
            "10.0.0.0/8",
            "172.16.0.0/12",
            "192.168.0.0/16",
            "100.64.0.0/10",
            "::1/128",
            "fc00::/7",
        ];
        let headers = [
            "Accept",
            "Authorization",
            "Content-Type",
            "Host",
            "User-Agent",
        ];
        Self {
            allow_networks: networks.into_iter().flat_map(str::parse).collect(),
            deny_networks: Vec::new(),
            allow_methods: ["GET", "HEAD", "OPTIONS"].map(String::from).into(),
            allow_headers: headers.map(String::from).into(),
        }
    }
}

fn networks<S: Serializer>(networks: &[IpNet], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(networks.iter().map(IpNet::to_string))
}

/// The node name of a client machine, written `NAME=ADDRESS`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientNode {
    /// The name in the catalog.
    pub name: String,
    /// The address that the machine connects from.
    pub address: IpAddr,
}

impl Serialize for ClientNode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{}={}", self.name, self.address))
    }
}

/// One piece of a node's metadata, written `NAME:VALUE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeMeta {
    /// Its name.
    pub name: String,
    /// Its value.
    pub value: String,
}

impl Serialize for NodeMeta {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{}:{}", self.name, self.value))
    }
}

/// A text that is shown nowhere.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Hides a text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// The text.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str("<hidden>")
    }
}

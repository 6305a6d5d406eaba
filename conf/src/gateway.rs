//! `[gateway]`: the frontends, the replica and the limits on clients.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use crate::{
    acl::Acl,
    address::Endpoint,
    listener::{Listener, Port, ServerTls, check_advertised},
    protocol::{Protocols, protocol_tables},
    section::{Read, Section, tables},
    values::{
        boolean, check_name, duration, endpoint, file, list, number, string, string_if, timeout,
    },
};

const MIB: u64 = 1 << 20;

tables! {
    /// The gateway role.
    pub struct Gateway checked by check {
        /// Enables the etcd frontend: gRPC and JSON on one port. It is on without this table too, unless the description of another protocol's table says otherwise.
        etcd: Option<Etcd> = table_unless(replacing_etcd(), Etcd::read),
        /// The other protocols.
        protocols: Protocols = flatten(Protocols::read),
        /// Turns logins and ACL tokens on, on this gateway and on all others, for the protocols that share the service catalog.
        acl: Option<Acl> = optional_table(Acl::read),
        /// The in-memory copy of the keyspace.
        replica: Replica = table(Replica::read),
        /// Local authorization, for a home with authentication enabled.
        auth: GatewayAuth = table(GatewayAuth::read),
        /// Limits on clients, shared by all frontends.
        limits: Box<Limits> = table(Limits::read),
        /// The password of the installation's built-in etcd user for those protocols.
        frontend_password_file: Option<PathBuf> = optional(file()),
    }

    /// The etcd frontend.
    pub struct Etcd checked by check {
        /// Listen address. Port 0 selects a free port.
        port: Port = port("listen", "127.0.0.1:2379"),
        /// This gateway's client URLs in the member list. Defaults to `listen`.
        advertise: Advertise = optional(list(endpoint())),
        /// Other gateways for the member list. Gateways linked to the same hub need no entry.
        peers: Vec<EtcdPeer> = or_empty(list(string("NAME=URL", peer))),
        /// The clients that count as `root` while etcd's authentication is off: common names of certificates, or IP addresses.
        operators: Vec<String> = or_empty(list(string_if("a common name or an IP address", |name| !name.is_empty()))),
        /// Largest write that the gateway forwards. etcd's own `--max-request-bytes` also applies.
        // The minimum is etcd's default. The maximum is half of the largest snapshot chunk on a link.
        max_request_bytes: u64 = or(10 * MIB, number(3 * MIB / 2..=32 * MIB)),
        /// Interval between progress notifications on idle watches that request them.
        progress_notify_interval: Duration = or("5s", duration("100ms", "1day")),
    }

    /// The in-memory copy of the keyspace.
    pub struct Replica {
        /// Maximum number of revisions in the history.
        history_revisions: u64 = or(1_000_000, number(1..=1_000_000_000)),
        /// `/serving` and `/readyz` fail if the replica is staler than this.
        ready_staleness: Duration = or("10s", timeout()),
    }

    /// Local authorization of etcd clients.
    pub struct GatewayAuth {
        /// Local reads stop when the home has not confirmed the permissions for this long.
        max_age: Duration = or("10s", duration("1s", "1day")),
        /// Uses the common name of a client certificate as the etcd user.
        client_cert_auth: bool = or(false, boolean()),
    }

    /// Limits on clients. By default they follow from `node.memory_bytes`.
    pub struct Limits {
        /// Maximum number of large DNS responses per second to one client network, over UDP. A response is large if it is
        /// over three times the size of its query. 0 disables the limit.
        dns_responses_per_second: u64 = or(1000, number(0..=1_000_000)),
        /// TCP connections on all client ports.
        connections: Limit = table(limit(1)),
        /// Requests in progress, including open gRPC streams.
        streams: Limit = table(limit(1)),
        /// Calls that stay open at the home: locks, elections and relayed streams.
        home_streams: Limit = table(limit(1)),
        /// Watches and blocking queries.
        watches: Limit = table(limit(1)),
        /// Bytes of requests that are partly received or in progress.
        request_bytes: Limit = table(limit(16 * MIB)),
        /// Bytes of responses that are being built or have not been read.
        response_bytes: Limit = table(limit(16 * MIB)),
        /// Bytes of events queued for streams.
        event_bytes: Limit = table(limit(16 * MIB)),
    }
}

/// The limit of one resource. The node derives a missing value from its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// For one IPv4 address or IPv6 /64 network.
    pub per_client: Option<u64>,
    /// For all clients together.
    pub total: Option<u64>,
}

fn limit(min: u64) -> impl Read<Limit> {
    move |section: &mut Section<'_>| {
        let mut read = |key, doc| section.key(key, doc).optional(number(min..=1 << 40));
        let per_client = read("per_client", "For one IPv4 address or IPv6 /64 network.");
        let total = read("total", "For all clients together.");
        Some(Limit {
            per_client: per_client?,
            total: total?,
        })
    }
}

/// Another gateway of the region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdPeer {
    /// Its `node.name`.
    pub name: String,
    /// Its client URL.
    pub url: Endpoint,
}

fn peer(text: &str) -> Option<EtcdPeer> {
    let (name, url) = text.split_once('=')?;
    check_name(name).ok()?;
    Some(EtcdPeer {
        name: name.to_owned(),
        url: url.parse().ok()?,
    })
}

/// The client URLs that a gateway advertises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Advertise {
    /// The listener's address.
    Listener,
    /// One or more configured URLs.
    Urls(Vec<Endpoint>),
}

impl From<Option<Vec<Endpoint>>> for Advertise {
    fn from(urls: Option<Vec<Endpoint>>) -> Self {
        urls.map_or(Self::Listener, Self::Urls)
    }
}

impl Advertise {
    /// Returns the URLs of a frontend that listens on `bound`.
    pub fn urls(&self, bound: SocketAddr, tls: Option<&ServerTls>) -> Vec<String> {
        match (self, tls) {
            (Self::Urls(urls), _) => urls.iter().map(Endpoint::to_string).collect(),
            (Self::Listener, None) => vec![format!("http://{bound}")],
            (Self::Listener, Some(_)) => vec![format!("https://{bound}")],
        }
    }
}

impl Etcd {
    fn check(&self, section: &mut Section<'_>) {
        check_advertised(
            section,
            self.port.listen,
            self.advertise != Advertise::Listener,
        );
    }
}

fn replacing_etcd() -> impl Iterator<Item = &'static str> {
    let tables = protocol_tables().iter().filter(|table| table.replaces_etcd);
    tables.map(|table| table.name())
}

impl Gateway {
    fn check(&self, section: &mut Section<'_>) {
        for protocol in self.protocols.iter() {
            let table = protocol.port().table.trim_start_matches("gateway.");
            for (key, problem) in protocol.access_problems(self.acl.as_ref()) {
                section.report(&format!("{table}.{key}"), problem);
            }
        }
        // The frontends share the engine's single etcd login.
        let mut all = self.protocols.iter();
        let Some(first) = all.next() else { return };
        for other in all.filter(|other| other.login() != first.login()) {
            let [first, other] = [first, other].map(|protocol| &protocol.port().table);
            section.report(
                &format!("{}.user", other.trim_start_matches("gateway.")),
                format!("differs from {first}.user; set the same user and password_file in both"),
            );
        }
    }

    /// Returns the main port of each protocol.
    pub fn main_ports(&self) -> impl Iterator<Item = &Port> {
        let etcd = self.etcd.iter().map(|etcd| &etcd.port);
        etcd.chain(self.protocols.iter().map(|protocol| protocol.port()))
    }

    /// Returns the TCP addresses of the frontends, each with its key.
    pub fn ports(&self) -> Vec<(String, SocketAddr)> {
        let all = self.listeners().into_iter();
        all.filter_map(|listener| Some((listener.key, listener.address?)))
            .collect()
    }

    pub(crate) fn listeners(&self) -> Vec<Listener> {
        let others = self
            .protocols
            .iter()
            .flat_map(|protocol| protocol.other_listeners());
        self.main_ports()
            .map(Port::listener)
            .chain(others)
            .collect()
    }
}

//! `[gateway.consul]`: the Consul frontend.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use meridian_conf::{
    Acl, DefaultPolicy, Listener, Login, Port, ProtocolSettings, ProtocolTable, Scope, Section,
    ServerTls, check_advertised, server_tls, tables,
    values::{
        Parser, Secret, address, boolean, check_name, duration, list, name, number, one_of, path,
        secret, string, string_if,
    },
};
use meridian_runtime::address::is_word;

use crate::{
    keys::{KV_PREFIX, OWN_PREFIX, PREFIX},
    regions::StalePolicy,
};

pub(crate) static TABLE: ProtocolTable = ProtocolTable {
    shared_prefix: Some(PREFIX),
    prefix_key: Some("kv_prefix"),
    listen_key: "http",
    advertise_key: Some("advertise"),
    scopes: &[
        ("address", Scope::Machine),
        ("advertise", Scope::Machine),
        ("agent", Scope::Machine),
        ("enable_local_script_checks", Scope::Machine),
        ("global_prefixes", Scope::Installation),
        ("kv_prefix", Scope::Installation),
        ("service_files", Scope::Machine),
        ("wan_address", Scope::Machine),
    ],
    protections: &["checks", "dns_tls", "tokens"],
    data_protections: &["tokens"],
    renamed: &[("acl", "gateway.acl")],
    ..ProtocolTable::new(
        "gateway.consul",
        "Enables the Consul frontend: HTTP and DNS.",
        OWN_PREFIX,
        |section| Some(Arc::new(ConsulSettings::read(section)?)),
    )
};

const PRIVATE_NETWORKS: &str =
    "127.0.0.0/8, 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10, ::1/128, fc00::/7";

tables! {
    /// The Consul frontend.
    pub(crate) struct ConsulSettings checked by check {
        /// Listen address of the HTTP API.
        port: Port = port("http", "127.0.0.1:8500"),
        /// Listen address for DNS over UDP and TCP. DNS is disabled without it.
        dns: Option<SocketAddr> = optional(address()),
        /// Enables DNS over TLS.
        dns_tls: Option<DnsTls> = optional_table(DnsTls::read),
        /// The DNS domain.
        domain: String = or("consul", domain_name()),
        /// DNS servers for other domains. Without them, such queries are refused.
        recursors: Vec<SocketAddr> = or_empty(list(address())),
        /// The etcd prefix of global KV entries. Use the same value on all gateways.
        kv_prefix: String = or(KV_PREFIX, string_if("a prefix outside Meridian's own keys", is_kv_prefix)),
        /// Prefixes of the KV entries and locks that all datacenters share; `[""]` shares all. The gateway that starts
        /// last sets them for all. At first there are none, unless `kv_prefix` is outside `meridian/`.
        global_prefixes: Option<Vec<String>> = optional(list(string_if("a key prefix", |text| text.len() <= 256))),
        /// Largest KV value and largest transaction, in bytes. Beyond 1 MiB, set etcd's `--max-request-bytes` to 1.5 times as much.
        kv_max_value_size: u64 = or(512 << 10, number(4096..=16 << 20)),
        /// Returns the `wan` tagged address of nodes and services in other datacenters.
        translate_wan_addrs: bool = or(false, boolean()),
        /// Catalog and health reads without a consistency mode are served locally if the replica is at
        /// most this stale. With "0s" they ask the home first.
        discovery_max_stale: Duration = or("0s", duration("0s", "1day")),
        /// Tokens that allow everything. Without `[gateway.acl]`, every request needs one of them, if there are any.
        tokens: Vec<Secret> = or_empty(list(secret())),
        /// Allows everything without a token even if `http` is not a loopback address or `user` is set.
        allow_open: bool = or(false, boolean()),
        /// The catalog node of this machine. Defaults to `node.name`. Only gateways on the same machine
        /// may share it.
        agent: Option<String> = optional(name()),
        /// The address of that catalog node. Defaults to the address of the HTTP API.
        address: Option<String> = optional(string_if("an IP address or host name", is_host)),
        /// Its `wan` tagged address. Defaults to `address`.
        wan_address: Option<String> = optional(string_if("an IP address or host name", is_host)),
        /// The metadata of that catalog node, for filters and prepared queries.
        node_meta: Vec<(String, String)> = or_empty(list(string("NAME:VALUE", meta_entry))),
        /// A Consul agent's configuration files or directories (JSON or HCL). Their services and checks are registered on
        /// that node, at the start, on SIGHUP and on `consul reload`.
        service_files: Vec<std::path::PathBuf> = or_empty(list(path())),
        /// Runs the script checks of those files, as the gateway's user. Clients can never register one.
        enable_local_script_checks: bool = or(false, boolean()),
        /// Node names of client machines. Other machines are named after their address.
        client_nodes: Vec<(IpAddr, String)> = or_empty(list(string("NAME=IP", client_node))),
        /// Load balancers whose `X-Forwarded-For` header identifies the client machine.
        trusted_proxies: Vec<IpNet> = or_empty(networks()),
        /// Address at which other machines reach the HTTP API. Defaults to `http`.
        advertise: Option<SocketAddr> = optional(address()),
        /// The etcd user for Consul requests. If clients need a token, it defaults to the user in `[home]`.
        login: Option<Login> = all_or_none(Login::read),
        /// What health checks may do.
        checks: ConsulChecks = table(ConsulChecks::read),
        /// Prepared queries.
        query: ConsulQuery = table(ConsulQuery::read),
        /// DNS responses, like Consul's `dns_config`.
        zone: ConsulZone = table(ConsulZone::read),
    }

    /// The port for DNS over TLS.
    pub(crate) struct DnsTls {
        /// Listen address.
        listen: SocketAddr = required(address()),
        /// Its certificates.
        tls: ServerTls = flatten(server_tls),
    }

    /// The targets, methods and headers that health checks may use.
    pub(crate) struct ConsulChecks {
        /// Networks that checks may connect to.
        allow_networks: Vec<IpNet> = or(PRIVATE_NETWORKS, networks()),
        /// Exceptions to `allow_networks`.
        deny_networks: Vec<IpNet> = or_empty(networks()),
        /// Allowed HTTP methods.
        allow_methods: Vec<String> = or("GET, HEAD, OPTIONS", http_names()),
        /// Allowed HTTP headers.
        allow_headers: Vec<String> = or("Accept, Authorization, Content-Type, Host, User-Agent", http_names()),
    }

    /// Settings of prepared queries.
    pub(crate) struct ConsulQuery {
        /// A region is stale after this long without contact.
        staleness_max: Duration = or("30s", duration("1s", "1day")),
        /// Whether a stale region is tried last, skipped, or served like any other.
        stale_regions: StalePolicy = or("last", one_of(STALE_REGIONS)),
    }

    /// Settings of DNS responses.
    pub(crate) struct ConsulZone {
        /// A second domain to serve.
        alt_domain: Option<String> = optional(domain_name()),
        /// Also omits instances whose status is "warning".
        only_passing: bool = or(false, boolean()),
        /// TTL of node records.
        node_ttl: Duration = or("0s", duration("0s", "7days")),
        /// TTLs of service records, up to 7 days. A name may end in `*`. Other services have TTL 0.
        service_ttl: Vec<(String, Duration)> = or_empty(list(string("NAME=DURATION", ttl_entry))),
        /// Maximum number of answers over UDP to a client without EDNS.
        udp_answer_limit: u64 = or(3, number(1..=8)),
        /// Maximum number of address records in a response. 0 disables the limit.
        a_record_limit: u64 = or(0, number(0..=4096)),
        /// Sets the TC flag on shortened responses, so that the client retries over TCP.
        truncate: bool = or(false, boolean()),
        /// Adds node metadata as TXT records.
        node_meta_txt: bool = or(true, boolean()),
    }
}

impl Default for ConsulSettings {
    fn default() -> Self {
        meridian_conf::defaults(Self::read)
    }
}

impl ConsulSettings {
    /// Whether a client without a token gets only what an ACL grants it.
    pub(crate) fn requires_token(&self, acl: Option<&Acl>) -> bool {
        match acl {
            Some(acl) => acl.default_policy == DefaultPolicy::Deny,
            None => !self.tokens.is_empty(),
        }
    }

    fn check(&self, section: &mut Section<'_>) {
        check_advertised(section, self.port.listen, self.advertise.is_some());
    }
}

impl ProtocolSettings for ConsulSettings {
    fn port(&self) -> &Port {
        &self.port
    }

    fn other_listeners(&self) -> Vec<Listener> {
        let fix =
            "use [gateway.consul.dns_tls] instead, or set gateway.consul.allow_plaintext = true";
        let restriction = (!self.port.allow_plaintext).then_some(fix);
        let dns_tls = self.dns_tls.as_ref().map(|dns| dns.listen);
        vec![
            Listener::new("gateway.consul.dns", self.dns, restriction),
            Listener::new("gateway.consul.dns_tls.listen", dns_tls, None),
        ]
    }

    fn login(&self) -> Option<&Login> {
        self.login.as_ref()
    }

    fn is_open(&self, acl: Option<&Acl>) -> bool {
        !self.requires_token(acl)
    }

    fn access_problems(&self, acl: Option<&Acl>) -> Vec<(&'static str, String)> {
        const FIX: &str = "set gateway.acl.default_policy = \"deny\", or tokens (without [gateway.acl]), or allow_open = true";
        let mut problems = Vec::new();
        if self.requires_token(acl) || self.allow_open {
            return problems;
        }
        let listen = self.port.listen;
        if !listen.ip().is_loopback() {
            let problem =
                format!("{listen} is reachable from other machines and requires no token; {FIX}");
            problems.push(("http", problem));
        }
        if self.login.is_some() {
            let problem = format!("would let anyone who reaches the port act as this user; {FIX}");
            problems.push(("user", problem));
        }
        problems
    }
}

const STALE_REGIONS: &[(&str, StalePolicy)] = &[
    ("last", StalePolicy::Last),
    ("skip", StalePolicy::Skip),
    ("serve", StalePolicy::Serve),
];

fn client_node(text: &str) -> Option<(IpAddr, String)> {
    let (name, address) = text.split_once('=')?;
    check_name(name).ok()?;
    let address: IpAddr = address.parse().ok()?;
    Some((address.to_canonical(), name.to_owned()))
}

fn meta_entry(text: &str) -> Option<(String, String)> {
    let (name, value) = text.split_once(':').filter(|(name, _)| !name.is_empty())?;
    Some((name.to_owned(), value.to_owned()))
}

fn ttl_entry(text: &str) -> Option<(String, Duration)> {
    let (service, ttl) = text.split_once('=')?;
    let service = service.trim().to_lowercase();
    let ttl = humantime::parse_duration(ttl.trim()).ok()?;
    if !service.is_empty() && ttl.as_secs() <= 7 * 86_400 {
        Some((service, ttl))
    } else {
        None
    }
}

fn domain_name() -> Parser<String> {
    string("a domain name", |text| {
        let text = text.trim_end_matches('.').to_lowercase();
        let is_label = |label: &str| label.len() <= 63 && is_word(label, "-_");
        if text.len() <= 200 && text.split('.').all(is_label) {
            Some(text)
        } else {
            None
        }
    })
}

fn is_kv_prefix(text: &str) -> bool {
    text.starts_with(KV_PREFIX) || !("meridian/".starts_with(text) || text.starts_with("meridian/"))
}

fn is_host(text: &str) -> bool {
    !text.is_empty() && !text.contains(['/', ' '])
}

fn networks() -> Parser<Vec<IpNet>> {
    list(string("an IP address or CIDR network", |text| {
        let single = text.parse::<IpAddr>().map(IpNet::from);
        text.parse().ok().or(single.ok())
    }))
}

fn http_names() -> Parser<Vec<String>> {
    list(string_if("a name or *", |text| {
        text == "*" || is_word(text, "-_.")
    }))
}

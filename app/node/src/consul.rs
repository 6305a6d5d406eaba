//! Builds the Consul frontend from its configuration.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use meridian_conf::{Consul, ConsulChecks, ConsulQuery, ConsulZone, Roles, Secret, StaleRegions};
use meridian_engine::{DerivedState, Engine, Reader};
use meridian_gateway_consul::{
    CheckRules, FrontendConfig, FrontendHandle, Regions, RegionsConfig, Settings, StalePolicy,
    catalog::Catalog,
    dns::{DnsPorts, DnsServer, Resolvers, TlsPort, Ttls, Zone, ZoneConfig},
    rtt::RttSource,
};
use meridian_runtime::{
    TaskGroup, accept,
    limits::Limiter,
    tls::{Protocol, ReloadableServer},
};
use tokio::net::TcpListener;

use super::{
    config::to_usize,
    listener::{self, label_bind_error},
};

/// Consul's default timeout for a DNS recursor.
const RECURSOR_TIMEOUT: Duration = Duration::from_secs(2);

/// The frontend's bound listeners.
pub struct ConsulPorts {
    http: TcpListener,
    tls: Option<Arc<ReloadableServer>>,
    dns: Option<DnsPorts>,
    dns_tls: Option<TlsPort>,
}

impl ConsulPorts {
    /// Binds the ports. `keys` are the configuration keys or flags of `http` and `dns`, for error messages.
    pub fn open(
        http: SocketAddr,
        dns: Option<SocketAddr>,
        keys: [&str; 2],
    ) -> Result<Self, String> {
        let http = label_bind_error(keys[0], accept::bind(http))?;
        let dns = dns
            .map(|dns| DnsPorts::open(dns).map_err(|error| format!("{}: {dns}: {error}", keys[1])));
        Ok(Self {
            http,
            tls: None,
            dns: dns.transpose()?,
            dns_tls: None,
        })
    }

    /// Loads the configured certificates and opens the port for DNS over TLS.
    pub(super) fn with_tls(mut self, consul: &Consul) -> Result<Self, String> {
        let load =
            |files, protocol| listener::tls(files, protocol).map_err(|error| error.to_string());
        self.tls = load(consul.tls.as_ref(), Protocol::Http1)?;
        if let Some(dns) = &consul.dns_tls {
            let listener =
                label_bind_error("gateway.consul.dns_tls.listen", accept::bind(dns.listen))?;
            self.dns_tls =
                load(Some(&dns.tls), Protocol::Dns)?.map(|tls| TlsPort { listener, tls });
        }
        Ok(self)
    }
}

pub struct ConsulPlan {
    ports: ConsulPorts,
    settings: Settings,
    recursors: Vec<SocketAddr>,
    query: ConsulQuery,
    zone: ConsulZone,
}

impl ConsulPlan {
    /// Returns `None` if the listener has no local address.
    pub fn new(consul: &Consul, node: &str, ports: ConsulPorts) -> Option<Self> {
        let Consul {
            tls,
            browsers,
            domain,
            recursors,
            kv_prefix,
            discovery_max_stale,
            tokens,
            agent,
            address,
            node_meta,
            client_nodes,
            trusted_proxies,
            checks,
            advertise,
            query,
            zone,
            ..
        } = consul;
        let listen = ports.http.local_addr().ok()?;
        let usable = match listen.ip() {
            ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            ip => ip,
        };
        let advertise = advertise.unwrap_or(SocketAddr::new(usable, listen.port()));
        let mut browsers = listener::browsers(browsers, tls.as_ref());
        // The name under which Consul clients usually find the API.
        browsers.hosts.push(format!("consul.service.{domain}"));
        let settings = Settings {
            tls: ports.tls.clone(),
            browsers,
            domain: domain.clone(),
            kv_prefix: kv_prefix.clone().into_bytes(),
            discovery_max_stale: *discovery_max_stale,
            tokens: tokens
                .iter()
                .map(Secret::reveal)
                .map(str::to_owned)
                .collect(),
            agent: agent.clone().unwrap_or_else(|| node.to_owned()),
            address: address
                .clone()
                .unwrap_or_else(|| advertise.ip().to_string()),
            node_meta: node_meta
                .iter()
                .map(|meta| (meta.name.clone(), meta.value.clone()))
                .collect(),
            advertise: advertise.to_string(),
            client_nodes: client_nodes
                .iter()
                .map(|node| (node.address.to_canonical(), node.name.clone()))
                .collect(),
            trusted_proxies: trusted_proxies.clone(),
            checks: CheckRules {
                allow_networks: checks.allow_networks.clone(),
                deny_networks: checks.deny_networks.clone(),
                allow_methods: checks.allow_methods.clone(),
                allow_headers: checks.allow_headers.clone(),
                protected: Vec::new(),
            },
        };
        Some(Self {
            ports,
            settings,
            recursors: recursors.clone(),
            query: query.clone(),
            zone: zone.clone(),
        })
    }

    /// Forbids health checks against the configured etcd clusters and link ports.
    pub fn with_protected_addresses(mut self, roles: &Roles) -> Self {
        self.settings.checks.protected = protected_addresses(roles);
        self
    }

    /// The defaults, for `meridian dev`.
    pub fn for_dev(region: &str, ports: ConsulPorts) -> Option<Self> {
        let kv_prefix = meridian_gateway_consul::keys::KV_PREFIX.to_owned();
        let http = ports.http.local_addr().ok()?;
        let consul = Consul {
            http,
            dns: None,
            tls: None,
            dns_tls: None,
            allow_plaintext: true,
            browsers: Default::default(),
            domain: "consul".to_owned(),
            recursors: Vec::new(),
            kv_prefix,
            discovery_max_stale: Duration::from_secs(10),
            tokens: Vec::new(),
            // Require no token even on a public address, because the user chose that address explicitly.
            allow_open: !http.ip().is_loopback(),
            agent: None,
            address: None,
            node_meta: Vec::new(),
            client_nodes: Vec::new(),
            trusted_proxies: Vec::new(),
            checks: ConsulChecks::default(),
            advertise: None,
            login: None,
            query: ConsulQuery::default(),
            zone: ConsulZone::default(),
        };
        Self::new(&consul, &format!("meridian-{region}"), ports)
    }

    /// Creates the catalog index. The engine must maintain it from its start.
    pub fn catalog(&self) -> Arc<Catalog> {
        Catalog::new(&self.settings.kv_prefix)
    }
}

pub(crate) struct ConsulFrontend {
    pub http: FrontendHandle,
    pub dns: Option<SocketAddr>,
}

/// Returns the derived state that the engine must maintain: the catalog, if there is one.
pub(crate) fn derived_states(catalog: Option<&Arc<Catalog>>) -> Vec<Arc<dyn DerivedState>> {
    catalog
        .map(|catalog| Arc::clone(catalog) as Arc<dyn DerivedState>)
        .into_iter()
        .collect()
}

impl ConsulFrontend {
    /// Starts the frontend. `engine` must maintain `catalog`.
    pub(crate) fn open(
        plan: ConsulPlan,
        catalog: Arc<Catalog>,
        engine: &Arc<Engine>,
        limiter: &Arc<Limiter>,
        rtt: Arc<dyn RttSource>,
        tasks: &TaskGroup,
    ) -> Result<Self> {
        let ConsulPlan {
            ports,
            mut settings,
            recursors,
            query,
            zone,
        } = plan;
        let weak_engine = Arc::downgrade(engine);
        // Keys contain the region in lowercase.
        let region = engine.region().to_lowercase();
        let regions = Regions::new(regions_config(&query), &region, move || {
            weak_engine.upgrade().and_then(|engine| engine.staleness())
        });
        let zone = ZoneConfig {
            domains: [settings.domain.clone()]
                .into_iter()
                .chain(zone.alt_domain.clone())
                .collect(),
            name_servers: settings.address.parse().into_iter().collect(),
            recursion: !recursors.is_empty(),
            ..zone_config(&zone, &region, &settings.agent)
        };
        let readiness: Weak<Engine> = Arc::downgrade(engine);
        let ready = move || {
            readiness
                .upgrade()
                .is_some_and(|engine| engine.is_readable_by(Reader::Node))
        };
        let zone = Zone::new(zone, Arc::clone(&catalog), Arc::clone(&regions), ready);
        let zone = zone.map_err(|error| anyhow!("gateway.consul.domain: {error}"))?;
        let resolvers = Resolvers::new(&recursors, RECURSOR_TIMEOUT);
        let ConsulPorts {
            http, dns, dns_tls, ..
        } = ports;
        let dns = DnsServer::start(dns, dns_tls, zone, resolvers, limiter, tasks);
        let dns = dns.context("cannot start DNS")?.address();
        settings
            .checks
            .protected
            .extend(dns.map(|dns| dns.to_string()));
        let config = FrontendConfig {
            limiter: Arc::clone(limiter),
            listener: http,
            settings,
            rtt,
        };
        let http =
            meridian_gateway_consul::serve(config, Arc::clone(engine), catalog, regions, tasks);
        Ok(Self {
            http: http.context("cannot get the listener's address")?,
            dns,
        })
    }
}

fn protected_addresses(roles: &Roles) -> Vec<String> {
    let clusters = [
        roles.home(),
        roles.mirror().map(|mirror| &mirror.standby),
        roles.moving().and_then(|moving| moving.arbiter.as_ref()),
    ];
    let endpoints = clusters.into_iter().flatten().flat_map(|cluster| {
        let peers = cluster.peers.iter().flat_map(|peers| &peers.endpoints);
        cluster.endpoints.iter().chain(peers)
    });
    let links = [
        roles.hub().map(|hub| hub.listen),
        roles.uplink().map(|uplink| uplink.listen),
        roles.moving().map(|moving| moving.listen),
    ];
    endpoints
        .map(ToString::to_string)
        .chain(links.iter().flatten().map(ToString::to_string))
        .collect()
}

fn regions_config(query: &ConsulQuery) -> RegionsConfig {
    let ConsulQuery {
        staleness_max,
        stale_regions,
    } = query;
    RegionsConfig {
        staleness_max: *staleness_max,
        policy: match stale_regions {
            StaleRegions::Last => StalePolicy::Last,
            StaleRegions::Skip => StalePolicy::Skip,
            StaleRegions::Serve => StalePolicy::Serve,
        },
    }
}

fn zone_config(zone: &ConsulZone, region: &str, agent: &str) -> ZoneConfig {
    let ConsulZone {
        only_passing,
        node_ttl,
        service_ttl,
        udp_answer_limit,
        a_record_limit,
        truncate,
        node_meta_txt,
        ..
    } = zone;
    let services = service_ttl.iter().map(|ttl| (ttl.service.clone(), ttl.ttl));
    ZoneConfig {
        only_passing: *only_passing,
        ttls: Ttls {
            node: *node_ttl,
            services: services.collect(),
        },
        udp_answer_limit: to_usize(*udp_answer_limit),
        a_record_limit: to_usize(*a_record_limit),
        truncate: *truncate,
        node_meta_txt: *node_meta_txt,
        ..ZoneConfig::new(region, agent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_cannot_reach_any_etcd_in_the_configuration() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path();
        let common = "node = { name = 'hub', region = 'us' }
            home = { endpoints = ['http://10.0.0.1:2379'] }";
        let site = format!(
            "hub = {{ listen = '127.0.0.1:7379' }}
            link = {{ ca = {path:?}, cert = {path:?}, key = {path:?} }}
            [move]
            first = 'us'
            state_dir = '/tmp/site'
            sites = {{ us = ['10.0.0.1:7379'], eu = ['10.0.1.1:7379'] }}
            arbiter = {{ endpoints = ['http://10.0.2.1:2379', 'http://10.0.2.2:2379'] }}"
        );
        let mirror = "[mirror]
            name = 'standby'
            [mirror.standby]
            endpoints = ['http://10.0.3.1:2379']
            peers = { endpoints = ['http://10.0.3.1:2380'] }";
        for tables in [&site, mirror] {
            let text = format!("{common}\n{tables}");
            let conf = meridian_conf::parse(&text, path, Default::default()).unwrap();
            let protected = protected_addresses(&conf.roles);
            for url in text.split('\'').filter(|part| part.starts_with("http://")) {
                assert!(protected.contains(&url.to_owned()), "{url}: {protected:?}");
            }
        }
    }
}

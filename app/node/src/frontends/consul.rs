//! Builds the Consul frontend from its configuration.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use futures_util::stream::{self, BoxStream, StreamExt};
use meridian_catalog::{
    CatalogConfig, CatalogParts, CheckRules, Neighbour,
    acl::{AclConfig, AclSettings},
    catalog::Catalog,
    keys,
    regions::{Regions, RegionsConfig, StalePolicy},
    rtt::{NoRttSource, RttSource, RttTarget},
};
use meridian_conf::{Conf, Consul, ConsulQuery, ConsulZone, DefaultPolicy, Secret, StaleRegions};
use meridian_delegate::{NeighbourChannel, NodeName};
use meridian_engine::{Engine, Reader};
use meridian_gateway_consul::{
    FrontendConfig, METRICS, Settings,
    dns::{DnsPorts, DnsServer, Resolvers, TlsPort, Ttls, Zone, ZoneConfig},
    serve,
};
use meridian_keyspace::KeyScope;
use meridian_runtime::tls;
use tokio::sync::mpsc;

use super::{Opened, Protocol, scope_problem};
use crate::{
    NodeSpec,
    config::{self, to_usize},
    listener,
    upstream::Links,
};

pub(super) const PROTOCOL: Protocol = Protocol {
    name: "Consul",
    metrics: METRICS,
    check,
    open,
};

/// Consul's default timeout for a DNS recursor.
const RECURSOR_TIMEOUT: Duration = Duration::from_secs(2);

fn configured(conf: &Conf) -> Option<&Consul> {
    conf.gateway.as_ref()?.consul.as_deref()
}

fn check(conf: &Conf, scope: &KeyScope) -> Vec<String> {
    let Some(consul) = configured(conf) else {
        return Vec::new();
    };
    let node_user = config::operators_login(conf).map(|login| &login.user);
    let is_open = consul.allow_open && !consul.requires_token();
    let exposed = node_user
        .filter(|user| is_open && consul.login.as_ref().is_none_or(|own| own.user == **user));
    let problems = [
        listener::tls_problem("gateway.consul.tls", consul.tls.as_ref()),
        listener::tls_problem("gateway.consul.dns_tls", consul.dns_tls.as_ref().map(|dns| &dns.tls)),
        config::login_problem("gateway.consul", consul.login.as_ref()),
        exposed.map(|user| {
            format!(
                "gateway.consul.allow_open: refused, because Consul clients without a token would act \
                 as this node's etcd user {user:?}; set gateway.consul.tokens, or set \
                 gateway.consul.user to a separate user"
            )
        }),
        scope_problem(scope, "gateway.consul", [keys::PREFIX.as_bytes(), consul.kv_prefix.as_bytes()]),
    ];
    problems.into_iter().flatten().collect()
}

fn open(spec: &NodeSpec) -> Result<Option<Opened>> {
    let conf = &spec.conf;
    let Some(consul) = configured(conf) else {
        return Ok(None);
    };
    let listener = listener::bind("gateway.consul.http", consul.http)?;
    let dns = consul.dns.map(|dns| {
        DnsPorts::open(dns).map_err(|error| anyhow!("gateway.consul.dns: {dns}: {error}"))
    });
    let dns = dns.transpose()?;
    let mut dns_tls = None;
    if let Some(port) = &consul.dns_tls {
        let listener = listener::bind("gateway.consul.dns_tls.listen", port.listen)?;
        dns_tls = listener::tls(Some(&port.tls), tls::Protocol::Dns)?
            .map(|tls| TlsPort { listener, tls });
    }
    let (settings, catalog_config) = settings(spec, consul, listener.local_addr()?)?;
    // Keys contain the region in lowercase.
    let region = conf.node.region.to_lowercase();
    let zone = ZoneConfig {
        domains: [consul.domain.clone()]
            .into_iter()
            .chain(consul.zone.alt_domain.clone())
            .collect(),
        name_servers: catalog_config.address.parse().into_iter().collect(),
        recursion: !consul.recursors.is_empty(),
        acl: Arc::clone(&settings.acl),
        ..zone_config(&consul.zone, &region, &catalog_config.agent)
    };
    let catalog = Catalog::new(
        &catalog_config.kv_prefix,
        consul.translate_wan_addrs.then(|| region.clone()),
    );
    let regions = regions_config(&consul.query);
    let resolvers = Resolvers::new(&consul.recursors, RECURSOR_TIMEOUT);
    // The frontend may use the node's login only if its clients must present a token.
    let node_login = config::operators_login(conf);
    let builtin = config::default_frontend_login(conf);
    let login = consul
        .login
        .as_ref()
        .or(builtin.as_ref())
        .or(node_login.filter(|_| consul.requires_token()));
    Ok(Some(Opened {
        derived: Some(catalog.clone()),
        login: config::read_login(login, config::THE_HOME)
            .context("cannot read the Consul frontend's login")?,
        advertise: None,
        start: Box::new(move |shared| {
            let engine = Arc::downgrade(shared.engine);
            let readiness = engine.clone();
            let regions = Regions::new(regions, &region, move || engine.upgrade()?.staleness());
            let is_ready = move || {
                readiness
                    .upgrade()
                    .is_some_and(|engine: Arc<Engine>| engine.is_readable_by(Reader::Node))
            };
            let zone = Zone::new(zone, catalog.clone(), regions.clone(), is_ready);
            let zone = zone.map_err(|error| anyhow!("gateway.consul.domain: {error}"))?;
            let dns = DnsServer::start(dns, dns_tls, zone, resolvers, shared.limiter, shared.tasks);
            let config = FrontendConfig {
                limiter: shared.limiter.clone(),
                listener,
                dns: dns.context("cannot start DNS")?.address(),
                settings,
            };
            let parts = CatalogParts {
                engine: shared.engine.clone(),
                catalog,
                regions,
                config: catalog_config,
                neighbours: shared.upstream.take_neighbour_channels().map(neighbours),
                rtt: match shared.upstream.links.clone() {
                    Some(links) => Arc::new(LinkRtt(links)),
                    None => Arc::new(NoRttSource),
                },
            };
            Ok(Arc::new(serve(config, parts, shared.tasks)))
        }),
    }))
}

fn settings(
    spec: &NodeSpec,
    consul: &Consul,
    listen: SocketAddr,
) -> Result<(Settings, CatalogConfig)> {
    let usable = match listen.ip() {
        ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    let advertise = consul
        .advertise
        .unwrap_or(SocketAddr::new(usable, listen.port()));
    let checks = &consul.checks;
    let mut browsers = listener::browsers(&consul.browsers, consul.tls.as_ref());
    // The name under which Consul clients usually find the API.
    browsers
        .hosts
        .push(format!("consul.service.{}", consul.domain));
    let node_meta = consul
        .node_meta
        .iter()
        .map(|meta| (meta.name.clone(), meta.value.clone()));
    let client_nodes = consul
        .client_nodes
        .iter()
        .map(|node| (node.address.to_canonical(), node.name.clone()));
    let service_files = consul.service_files.clone();
    meridian_gateway_consul::read_service_files(&service_files)
        .map_err(|error| anyhow::anyhow!("cannot use gateway.consul.service_files: {error}"))?;
    let settings = Settings {
        listen,
        service_files,
        runs_scripts: consul.enable_local_script_checks,
        value_bytes_max: to_usize(consul.kv_max_value_size),
        tls: listener::tls(consul.tls.as_ref(), tls::Protocol::Http1)?,
        browsers,
        domain: consul.domain.clone(),

        discovery_max_stale: consul.discovery_max_stale,
        acl: Arc::new(acl_config(consul)),
        trusted_proxies: consul.trusted_proxies.clone(),
    };
    let catalog = CatalogConfig {
        kv_prefix: consul.kv_prefix.clone().into_bytes(),
        global_prefixes: consul.global_prefixes.as_deref().map(Arc::from),
        wan_address: consul.wan_address.clone(),
        agent: consul
            .agent
            .as_ref()
            .unwrap_or(&spec.conf.node.name)
            .clone(),
        address: consul
            .address
            .clone()
            .unwrap_or_else(|| advertise.ip().to_string()),
        node_meta: node_meta.collect(),
        advertise: advertise.to_string(),
        client_nodes: client_nodes.collect(),
        checks: CheckRules {
            allow_networks: checks.allow_networks.clone(),
            deny_networks: checks.deny_networks.clone(),
            allow_methods: checks.allow_methods.clone(),
            allow_headers: checks.allow_headers.clone(),
            protected: protected_addresses(spec),
        },
    };
    Ok((settings, catalog))
}

fn acl_config(consul: &Consul) -> AclConfig {
    let acl = consul.acl.as_ref();
    let reveal = |secret: &Secret| secret.reveal().to_owned();
    AclConfig {
        tokens: consul.tokens.iter().map(reveal).collect(),
        settings: acl.map(|acl| AclSettings {
            allows_by_default: acl.default_policy == DefaultPolicy::Allow,
            checks_key_lists: acl.enable_key_list_policy,
        }),
        default_token: acl.and_then(|acl| acl.default_token.as_ref()).map(reveal),
        dns_token: acl.and_then(|acl| acl.dns_token.as_ref()).map(reveal),
    }
}

fn neighbours(mut channels: mpsc::Receiver<NeighbourChannel>) -> BoxStream<'static, Neighbour> {
    let convert = |NeighbourChannel {
                       name,
                       outgoing,
                       incoming,
                   }| Neighbour {
        name,
        outgoing,
        incoming,
    };
    stream::poll_fn(move |cx| channels.poll_recv(cx))
        .map(convert)
        .boxed()
}

/// The configured etcd clusters and link ports, which health checks may not connect to.
fn protected_addresses(spec: &NodeSpec) -> Vec<String> {
    let clusters = [
        spec.conf.home.as_ref(),
        spec.conf.mirror.as_ref().map(|mirror| &mirror.standby),
        spec.layout.site().and_then(|site| site.arbiter.as_ref()),
    ];
    let endpoints = clusters.into_iter().flatten().flat_map(|cluster| {
        let peers = cluster.peers.iter().flat_map(|peers| &peers.endpoints);
        cluster.endpoints.iter().chain(peers)
    });
    let links = [spec.hub_address(), spec.relay_address()];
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

/// Gives the Consul frontend the round-trip times that the links measure.
struct LinkRtt(Links);

impl RttSource for LinkRtt {
    fn address(&self) -> Option<String> {
        Some(self.0.node().rtt_address().to_owned())
    }

    fn set_targets(&self, targets: &[RttTarget]) {
        let targets = targets.iter().map(|target| {
            let name = NodeName {
                region: target.region.clone(),
                name: target.name.clone(),
            };
            (name, target.address.clone())
        });
        self.0.node().rtt_monitor().set_targets(targets.collect());
    }

    fn measured(&self) -> BTreeMap<Arc<str>, Duration> {
        let mut measured = BTreeMap::new();
        let mut add = |region: &str, rtt: Duration| {
            let least: &mut Duration = measured.entry(Arc::from(region)).or_insert(rtt);
            *least = rtt.min(*least);
        };
        for peer in self.0.status().wan_peers() {
            let region = peer.peer.split('/').next().unwrap_or_default();
            if let Ok(rtt) = Duration::try_from_secs_f64(peer.rtt_ms / 1e3) {
                add(region, rtt);
            }
        }
        for (name, rtt) in self.0.node().rtt_monitor().measured() {
            add(&name.region, rtt);
        }
        measured
    }
}

#[cfg(test)]
mod tests {
    use meridian_installation::{Layout, LinkLayout, SiteLayout};

    use super::*;

    #[test]
    fn checks_cannot_reach_any_etcd_in_the_configuration() {
        let parse = |tables: &str| {
            let text = format!("node = {{ name = 'hub', region = 'us' }}\n{tables}\n[gateway]");
            meridian_conf::parse(&text, "test".as_ref(), Default::default()).unwrap()
        };
        let arbiter = "home.endpoints = ['http://10.0.2.1:2379', 'http://10.0.2.2:2379']";
        let others = "home.endpoints = ['http://10.0.0.1:2379']
            mirror.name = 'standby'
            mirror.standby.endpoints = ['http://10.0.3.1:2379']
            mirror.standby.peers.endpoints = ['http://10.0.3.1:2380']";
        let listen = "127.0.0.1:7379".parse().unwrap();
        let site = SiteLayout {
            links: LinkLayout {
                router: Default::default(),
                ca: "ca".into(),
                identity: tls::Identity {
                    cert: "cert".into(),
                    key: "key".into(),
                },
                members: None,
                listen,
                advertise: String::new(),
                hubs: BTreeMap::new(),
            },
            listen,
            first_home: "us".into(),
            state_dir: "site".into(),
            member: None,
            arbiter: parse(arbiter).home,
            recovery: None,
        };
        let protected = protected_addresses(&NodeSpec {
            conf: parse(others),
            layout: Layout::Site(Box::new(site)),
        });
        let parts = arbiter.split('\'').chain(others.split('\''));
        for url in parts.filter(|part| part.starts_with("http://")) {
            assert!(protected.contains(&url.to_owned()), "{url}: {protected:?}");
        }
    }
}

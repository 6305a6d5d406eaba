//! What this protocol supplies to a node and to the binary.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use meridian_catalog::{CatalogConfig, CatalogSetup, CheckRules, access};
use meridian_conf::{Conf, DefaultPolicy, ProtocolTable, Secret};
use meridian_engine::{Engine, quota::Content};
use meridian_frontend::{
    CatalogUse, Opened, Protocol, Shared,
    command::Command,
    example::{Example, ExamplePort},
    login::{default_frontend_login, operators_login},
    port::{self, BoundPort},
    scope_problem,
};
use meridian_history::{
    Claim,
    protocol::{FileFormat, Presentation},
};
use meridian_keyspace::{KeyRange, KeyScope, Record, SharedKeyspace};
use meridian_runtime::{telemetry::Metric, tls};

use crate::{
    acl::{AclConfig, AclSettings},
    catalog::Catalog,
    config::Settings,
    dns::{self, DnsPorts, Resolvers, TlsPort, Ttls, Zone, ZoneConfig},
    frontend::serve,
    import,
    keys::{ACL_PREFIX, KV_PREFIX, OWN_PREFIX, PREFIX, SERVICES, private_prefixes},
    metrics::METRICS,
    records::Records,
    regions::RegionsConfig,
    service_files::read_service_files,
    settings::{ConsulSettings, ConsulZone, TABLE},
};

/// Consul's default timeout for a DNS recursor.
const RECURSOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Consul's HTTP API and DNS.
pub struct Consul;

impl Protocol for Consul {
    fn name(&self) -> &'static str {
        "Consul"
    }

    fn table(&self) -> Option<&'static ProtocolTable> {
        Some(&TABLE)
    }

    fn open(&self, conf: &Conf) -> Result<Option<Opened>> {
        conf.protocol().map(|consul| open(conf, consul)).transpose()
    }

    fn check(&self, conf: &Conf, scope: &KeyScope) -> Vec<String> {
        let Some(consul) = conf.protocol::<ConsulSettings>() else {
            return Vec::new();
        };
        let node_user = operators_login(conf).map(|login| &login.user);
        let is_open = consul.allow_open && !consul.requires_token(conf.acl());
        let exposed = node_user
            .filter(|user| is_open && consul.login.as_ref().is_none_or(|own| own.user == **user));
        let needed = [OWN_PREFIX, PREFIX, consul.kv_prefix.as_str()].map(str::as_bytes);
        let problems = [
            port::tls_problem("gateway.consul.dns_tls", consul.dns_tls.as_ref().map(|dns| &dns.tls)),
            exposed.map(|user| {
                format!(
                    "gateway.consul.allow_open: refused, because Consul clients without a token would act \
                     as this node's etcd user {user:?}; set gateway.consul.tokens, or set \
                     gateway.consul.user to a separate user"
                )
            }),
            scope_problem(scope, TABLE.path, needed),
        ];
        problems.into_iter().flatten().collect()
    }

    fn metrics(&self) -> &'static [Metric] {
        METRICS
    }

    /// The catalog adds the entries of each datacenter when it learns of one.
    fn quota_ranges(&self, conf: &Conf, name: &str) -> Vec<(KeyRange, Content)> {
        let settings = conf.protocol::<ConsulSettings>();
        let prefix = [
            settings.map_or(KV_PREFIX, |settings| &settings.kv_prefix),
            name,
        ]
        .concat();
        vec![(KeyRange::prefix(prefix.as_bytes()), Content::Keys)]
    }

    /// Reads are local only if the ACLs are covered too, so that a revocation applies at once.
    fn local_reads_need(&self, prefix: &str) -> Option<String> {
        (prefix.starts_with(OWN_PREFIX) || prefix.starts_with(PREFIX))
            .then(|| ACL_PREFIX.to_owned())
    }

    fn presentation(&self) -> Presentation {
        Presentation {
            label: "Consul keys",
            help: "Use the names of Consul's KV store",
            has_datacenters: true,
            login: Some("Consul token"),
            is_login_shared: true,
            file_format: Some(FileFormat {
                extension: "json",
                module: include_str!("../page/files.mjs"),
            }),
            ..Presentation::default()
        }
    }

    fn claim(&self, _: &Conf, _: &Engine, key: &[u8]) -> Option<Claim> {
        if access::contains(key) {
            Some(Claim::Access)
        } else if key.starts_with(OWN_PREFIX.as_bytes()) || key.starts_with(PREFIX.as_bytes()) {
            Some(Claim::Writable)
        } else {
            None
        }
    }

    fn has_protected_data(&self, conf: &Conf, keys: &Arc<SharedKeyspace>) -> bool {
        let settings = conf.protocol::<ConsulSettings>();
        let needs_token = access::is_enforced(keys)
            || settings.is_some_and(|settings| settings.requires_token(conf.acl()));
        let global = settings.map_or(KV_PREFIX, |settings| &settings.kv_prefix);
        let is_used = |prefix: &str| access::is_or_was_used(keys, prefix.as_bytes());
        let mut prefixes = private_prefixes(global).into_iter().chain([SERVICES]);
        access::has_tokens(keys)
            || access::was_protected(keys)
            || needs_token && prefixes.any(is_used)
    }

    fn access_prefixes(&self, _restored: &[Record]) -> Vec<String> {
        access::prefixes()
    }

    fn keep_access(&self, restored: &mut Vec<Record>, newest: &[Record]) -> bool {
        access::keep_newest(restored, newest)
    }

    fn import(&self) -> Option<Command> {
        Some(import::command())
    }

    fn example(&self) -> Option<Example> {
        Some(Example {
            ports: &[
                ExamplePort {
                    key: "http",
                    title: "Consul HTTP",
                    number: 8500,
                },
                ExamplePort {
                    key: "dns",
                    title: "Consul DNS",
                    number: 8600,
                },
            ],
            has_address_flag: true,
            settings: "agent = 'meridian-{region}'\nallow_open = true",
            flags: &[],
            command: Some("curl -s -X PUT http://{address}/v1/kv/greeting -d hello"),
        })
    }
}

impl Consul {
    /// Sets the catalog up for a node that needs it without serving Consul's clients. The ACLs still apply.
    pub fn default_catalog(conf: &Conf) -> CatalogSetup {
        let consul = ConsulSettings::default();
        let config = catalog_config(conf, &consul, consul.port.listen, None);
        catalog_setup(conf, &consul, config)
    }
}

fn open(conf: &Conf, consul: &ConsulSettings) -> Result<Opened> {
    let http = port::open(&consul.port, tls::Protocol::Http1)?;
    let dns = consul.dns.map(|dns| {
        DnsPorts::open(dns).map_err(|error| anyhow!("gateway.consul.dns: {dns}: {error}"))
    });
    let dns = dns.transpose()?;
    let dns_address = dns.as_ref().map(DnsPorts::address).transpose()?;
    let mut dns_tls = None;
    if let Some(table) = &consul.dns_tls {
        let listener = port::bind("gateway.consul.dns_tls.listen", table.listen)?;
        dns_tls =
            port::tls(Some(&table.tls), tls::Protocol::Dns)?.map(|tls| TlsPort { listener, tls });
    }
    let settings = api_settings(conf, consul, &http)?;
    let config = catalog_config(conf, consul, settings.listen, dns_address);
    // Keys contain the region in lowercase.
    let region = conf.node.region.to_lowercase();
    let zone = ZoneConfig {
        domains: [consul.domain.clone()]
            .into_iter()
            .chain(consul.zone.alt_domain.clone())
            .collect(),
        name_servers: config.address.parse().into_iter().collect(),
        recursion: !consul.recursors.is_empty(),
        acl: Arc::clone(&settings.acl),
        ..zone_config(&consul.zone, &region, &config.agent)
    };
    let catalog = catalog_setup(conf, consul, config);
    let resolvers = Resolvers::new(&consul.recursors, RECURSOR_TIMEOUT);
    let start = move |shared: &Shared<'_>| {
        let catalog = shared.catalog.context("the catalog has not started")?;
        let store = &catalog.store;
        let weak = Arc::downgrade(store);
        let is_ready = move || weak.upgrade().is_some_and(|store| store.is_readable());
        let zone = Zone::new(zone, store.catalog.clone(), store.regions.clone(), is_ready);
        let zone = zone.map_err(|error| anyhow!("gateway.consul.domain: {error}"))?;
        dns::serve(dns, dns_tls, zone, resolvers, shared.limiter, shared.tasks)
            .context("cannot start DNS")?;
        Ok(serve(settings, http.listener, dns_address, catalog, shared))
    };
    // The frontend may use the node's login only if its clients must present a token.
    let node_login = if consul.requires_token(conf.acl()) {
        operators_login(conf)
    } else {
        None
    };
    let login = consul.login.clone().or(default_frontend_login(conf));
    Ok(Opened {
        catalog: CatalogUse::Configures(Box::new(catalog)),
        login: login.or(node_login.cloned()),
        ..Opened::new(start)
    })
}

fn api_settings(conf: &Conf, consul: &ConsulSettings, http: &BoundPort) -> Result<Settings> {
    let mut browsers = http.browsers.clone();
    // The name under which Consul clients usually find the API.
    browsers
        .hosts
        .push(format!("consul.service.{}", consul.domain));
    read_service_files(&consul.service_files)
        .map_err(|error| anyhow!("cannot use gateway.consul.service_files: {error}"))?;
    Ok(Settings {
        listen: http.listener.local_addr()?,
        tls: http.tls.clone(),
        browsers,
        acl: Arc::new(acl_config(conf, consul)),
        table: consul.clone(),
    })
}

fn catalog_setup(conf: &Conf, consul: &ConsulSettings, config: CatalogConfig) -> CatalogSetup {
    let records = Records::new(
        consul.kv_prefix.as_bytes(),
        consul.global_prefixes.as_deref().map(Arc::from),
        acl_config(conf, consul),
    );
    let region = conf.node.region.to_lowercase();
    CatalogSetup {
        catalog: Catalog::new(
            Some(Box::new(records)),
            consul.translate_wan_addrs.then_some(region),
        ),
        regions: RegionsConfig {
            staleness_max: consul.query.staleness_max,
            policy: consul.query.stale_regions,
        },
        config,
    }
}

fn catalog_config(
    conf: &Conf,
    consul: &ConsulSettings,
    http: SocketAddr,
    dns: Option<SocketAddr>,
) -> CatalogConfig {
    let usable = match http.ip() {
        ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    let consul = consul.clone();
    let advertise = consul.advertise.unwrap_or((usable, http.port()).into());
    CatalogConfig {
        wan_address: consul.wan_address,
        agent: consul.agent.unwrap_or_else(|| conf.node.name.clone()),
        address: consul.address.unwrap_or_else(|| advertise.ip().to_string()),
        node_meta: consul.node_meta.into_iter().collect(),
        advertise: advertise.to_string(),
        client_nodes: consul.client_nodes.into_iter().collect(),
        checks: CheckRules {
            allow_networks: consul.checks.allow_networks,
            deny_networks: consul.checks.deny_networks,
            allow_methods: consul.checks.allow_methods,
            allow_headers: consul.checks.allow_headers,
            protected: dns.iter().map(ToString::to_string).collect(),
        },
    }
}

fn acl_config(conf: &Conf, consul: &ConsulSettings) -> AclConfig {
    let acl = conf.acl();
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

fn zone_config(zone: &ConsulZone, region: &str, agent: &str) -> ZoneConfig {
    ZoneConfig {
        only_passing: zone.only_passing,
        ttls: Ttls {
            node: zone.node_ttl,
            services: zone.service_ttl.iter().cloned().collect(),
        },
        udp_answer_limit: zone.udp_answer_limit as usize,
        a_record_limit: zone.a_record_limit as usize,
        truncate: zone.truncate,
        node_meta_txt: zone.node_meta_txt,
        ..ZoneConfig::new(region, agent)
    }
}

//! The catalog nodes of gateway machines and client machines.
//!
//! Consul runs an agent on every machine. Here a gateway acts as the agent of its own machine, and of
//! every machine that connects to it.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    api::catalog::{Deregistration, deregister, to_json},
    catalog::{Index, NodeEntry},
    door::Store,
    http::{Request, ApiError},
    keys,
    model::{Check, CheckRecord, Node, NodeRecord, Origin, Service, ServiceRecord, Status, StringMap},
    peers, sessions,
    write::{Draft, write},
};

/// The check that reports whether a node's machine is alive, and its two outputs.
pub(crate) const SERF_HEALTH: &str = "serfHealth";
pub(crate) const ALIVE: &str = "Agent alive and reachable";
pub(crate) const UNREACHABLE: &str = "Agent not live or unreachable";

/// Consul's gossip port. Meridian does not listen on it.
pub(crate) const GOSSIP_PORT: u16 = 8301;

/// How long a node may be without its gateway, for a restart, before it becomes critical.
const RESTART_GRACE: Duration = Duration::from_secs(10);

/// How long a dead node stays in the catalog, as in Consul.
const REAP_DELAY: Duration = Duration::from_secs(72 * 3600);

/// The service of Consul's servers. The catalog lists it; the agent API does not.
const CONSUL: &str = "consul";

/// The Consul version whose API this is closest to.
pub(crate) const VERSION: &str = "1.21.4";

/// Consul's server RPC port. Meridian reports it but does not listen on it.
const SERVER_PORT: u16 = 8300;

/// Formats `host:port`, with brackets around an IPv6 address.
pub(crate) fn host_port(address: &str, port: u16) -> String {
    if address.contains(':') {
        format!("[{address}]:{port}")
    } else {
        format!("{address}:{port}")
    }
}

/// The RPC address of a server.
pub(crate) fn server_address(address: &str) -> String {
    host_port(address, SERVER_PORT)
}

/// Whether a service is Consul itself, which no client has registered.
fn is_consul(service: &Service) -> bool {
    let record = &service.record;
    record.id == CONSUL && record.port == i64::from(SERVER_PORT)
}

/// The services that clients have registered with the agent.
pub(crate) fn services(entry: &NodeEntry) -> impl Iterator<Item = &Arc<Service>> {
    entry.services().filter(|service| !is_consul(service))
}

/// The catalog nodes of the gateway machines in all regions.
pub(crate) fn agents(index: &Index) -> Vec<Arc<Node>> {
    let regions = index.regions().filter_map(|region| index.region(region));
    let instances = regions
        .filter_map(|region| region.service(CONSUL))
        .flat_map(|consul| consul.instances().iter());
    let agents = instances.filter(|instance| is_consul(instance.service()));
    agents.map(|agent| Arc::clone(agent.node())).collect()
}

/// Whether an address is the one that `localhost` resolves to.
pub(crate) fn is_localhost(address: IpAddr) -> bool {
    address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST
}

/// The stored `serfHealth` check of a node that a gateway created.
pub(crate) fn serf_health(entry: &NodeEntry) -> Option<&Arc<Check>> {
    entry
        .stored(SERF_HEALTH)
        .filter(|check| check.record.origin == Origin::Agent)
}

/// The machine on whose behalf the gateway answers a request to `/v1/agent/`.
pub(crate) struct Agent {
    /// Its node in the catalog.
    pub(crate) name: String,
    pub(crate) address: String,
    /// The address of a client machine; none for a machine that runs a gateway.
    pub(crate) machine: Option<IpAddr>,
    /// Whether it is this gateway's machine.
    pub(crate) is_own: bool,
}

impl Agent {
    /// This gateway's machine.
    pub(crate) fn own(store: &Store) -> Self {
        Self {
            name: store.config.agent.clone(),
            address: store.config.address.clone(),
            machine: None,
            is_own: true,
        }
    }

    /// The machine that sent a request.
    pub(crate) fn for_client(store: &Store, ask: &Request) -> Self {
        let ip = ask.machine(&store.config.trusted_proxies);
        let address = ip.to_string();
        let configured = store.config.client_nodes.get(&ip);
        let is_own = match configured {
            Some(name) => name.eq_ignore_ascii_case(&store.config.agent),
            None => is_localhost(ip) || address == store.config.address,
        };
        if is_own {
            return Self::own(store);
        }
        let gateway_node = store.catalog.read(|index| {
            let mut checks = index
                .region(store.region())?
                .nodes_at(&address)
                .filter_map(serf_health);
            // The address of a dead gateway may now belong to an ordinary client.
            let check = checks.find(|check| {
                check.record.machine.is_none() && check.record.status != Status::Critical
            })?;
            Some(check.record.node.clone())
        });
        let (name, machine) = match (configured, gateway_node) {
            (Some(name), _) => (name.clone(), Some(ip)),
            (None, Some(name)) => (name, None),
            (None, None) => (format!("ip-{}", address.replace(['.', ':'], "-")), Some(ip)),
        };
        Self {
            name,
            address,
            machine,
            is_own,
        }
    }

    /// The node's id: as configured, or derived from region and name.
    pub(crate) fn id(&self, store: &Store) -> String {
        if let Some(id) = store.config.node_id.as_ref().filter(|_| self.is_own) {
            return id.clone();
        }
        let name = [store.region(), "\0", &self.name].concat();
        let half = |salt: &str| u128::from(peers::hash([salt, &name].concat().as_bytes()));
        sessions::uuid((half("node") << 64) | half("id"))
    }

    /// Whether the machine runs another gateway, which maintains the node and runs its checks.
    pub(crate) fn is_other_gateway(&self) -> bool {
        !self.is_own && self.machine.is_none()
    }

    /// Creates the node if it is missing, and marks it alive: its machine has just sent a request.
    pub(crate) fn ensure_node(&self, store: &Store, draft: &mut Draft) {
        if self.is_other_gateway() {
            return;
        }
        let (region, name) = (store.region(), &self.name);
        let key = keys::node(region, name);
        let stored = draft
            .decoded::<NodeRecord>(&key)
            .filter(|node| node.node.eq_ignore_ascii_case(name));
        if stored.is_none_or(|node| !self.is_own && node.address != self.address) {
            draft.put(key, to_json(&self.record(store)));
        }
        let key = keys::check(region, name, SERF_HEALTH);
        let runner = match draft.decoded::<CheckRecord>(&key) {
            Some(stored) => stored.runner,
            None => store.peers.me().to_owned(),
        };
        let check = CheckRecord {
            node: name.clone(),
            check_id: SERF_HEALTH.to_owned(),
            name: "Serf Health Status".to_owned(),
            status: Status::Passing,
            output: ALIVE.to_owned(),
            origin: Origin::Agent,
            runner,
            machine: self.machine,
            ..CheckRecord::default()
        };
        draft.put(key, to_json(&check));
        let key = keys::service(region, name, CONSUL);
        if self.is_own && draft.decoded::<ServiceRecord>(&key).is_none() {
            let service = ServiceRecord {
                node: name.clone(),
                id: CONSUL.to_owned(),
                service: CONSUL.to_owned(),
                tags: Some(Vec::new()),
                meta: StringMap::from([("version".to_owned(), VERSION.to_owned())]),
                port: i64::from(SERVER_PORT),
                ..ServiceRecord::default()
            };
            draft.put(key, to_json(&service));
        }
    }

    pub(crate) fn record(&self, store: &Store) -> NodeRecord {
        let tagged = match self.address.contains(':') {
            true => ["lan", "lan_ipv6", "wan", "wan_ipv6"],
            false => ["lan", "lan_ipv4", "wan", "wan_ipv4"],
        };
        let meta = [("consul-network-segment", ""), ("consul-version", VERSION)]
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let configured = self.is_own.then(|| store.config.node_meta.clone());
        NodeRecord {
            id: self.id(store),
            node: self.name.clone(),
            address: self.address.clone(),
            tagged_addresses: tagged
                .map(|tag| (tag.to_owned(), self.address.clone()))
                .into(),
            meta: configured.into_iter().flatten().chain(meta).collect(),
        }
    }
}

/// Whether this gateway's node is complete and passing in the catalog.
pub(crate) fn is_registered(store: &Store, index: &Index) -> bool {
    let entry = index
        .region(store.region())
        .and_then(|of| of.node(&store.config.agent));
    entry.is_some_and(|entry| {
        let passing = serf_health(entry).is_some_and(|check| check.record.status == Status::Passing);
        passing && entry.node().is_some() && entry.service(CONSUL).is_some()
    })
}

/// Marks nodes whose gateway is gone as critical, and removes nodes that stay dead.
pub(crate) async fn monitor(store: Arc<Store>) {
    let mut down_since = HashMap::new();
    let work = async {
        store.wait_until_active().await;
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let before = std::mem::take(&mut down_since);
            for check in down(&store) {
                let node = &check.record.node;
                let since = before.get(node).copied().unwrap_or_else(Instant::now);
                down_since.insert(node.clone(), since);
                if let Err(error) = retire(&store, &check, since.elapsed()).await {
                    tracing::debug!(node, error = error.text, "cannot update a dead node");
                }
            }
        }
    };
    store.draining.run_until_cancelled(work).await;
}

/// The `serfHealth` checks of dead client machines and of nodes without their gateway.
fn down(store: &Store) -> Vec<Arc<Check>> {
    let gateways = store.peers.view(store);
    let is_down = |check: &&Arc<Check>| match check.record.machine {
        Some(_) => check.record.status == Status::Critical,
        None => gateways.settled && gateways.on_node(&check.record.node) == 0,
    };
    store.catalog.read(|index| {
        let nodes = index
            .region(store.region())
            .into_iter()
            .flat_map(|of| of.nodes());
        nodes
            .filter_map(|entry| serf_health(entry).or_else(|| abandoned(entry)))
            .filter(is_down)
            .cloned()
            .collect()
    })
}

/// The `serfHealth` of an earlier release's region-wide node, once no check shows life on it.
fn abandoned(entry: &NodeEntry) -> Option<&Arc<Check>> {
    // A real Consul server that was copied into the catalog has more metadata.
    entry
        .service(CONSUL)
        .filter(|service| is_consul(service) && service.record.meta.len() == 1)?;
    let alive = entry.checks().any(|check| {
        check.record.origin == Origin::Agent && check.record.status != Status::Critical
    });
    entry.stored(SERF_HEALTH).filter(|_| !alive)
}

async fn retire(store: &Store, check: &Check, down_for: Duration) -> Result<(), ApiError> {
    // An earlier release's node gets the longer time, because sessions may still depend on it.
    let remove = check.record.status == Status::Critical || check.record.origin != Origin::Agent;
    let limit = if remove { REAP_DELAY } else { RESTART_GRACE };
    if down_for < limit {
        return Ok(());
    }
    let node = &check.record.node;
    let key = keys::check(store.region(), node, SERF_HEALTH);
    write(store, |draft| {
        if draft
            .get(&key)
            .is_none_or(|found| found.modify != check.indexes.modify)
        {
            return Ok(());
        }
        if remove {
            let whole = Deregistration {
                node: node.clone(),
                ..Deregistration::default()
            };
            deregister(draft, store.region(), &whole);
        } else {
            let critical = CheckRecord {
                status: Status::Critical,
                output: UNREACHABLE.to_owned(),
                ..check.record.clone()
            };
            draft.put(key.clone(), to_json(&critical));
        }
        Ok(())
    })
    .await?;
    tracing::info!(node, removed = remove, "Consul node is down");
    Ok(())
}

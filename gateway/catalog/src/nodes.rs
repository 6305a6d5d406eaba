//! The catalog nodes of gateway machines and client machines.
//!
//! Consul runs an agent on every machine. Here a gateway acts as the agent of its own machine, and of
//! every machine that connects to it.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_keyspace::{LeaseId, fnv1a};

use crate::{
    catalog::{CatalogIndex, NodeEntry},
    draft::Draft,
    error::Result,
    keys,
    model::{
        Check, CheckRecord, GatewayRecord, Node, NodeRecord, Origin, Service, ServiceRecord,
        Status, is_localhost, to_json, uuid,
    },
    stamp::WriteKind,
    store::{Caller, Internal, Store},
};

/// The lease on a gateway's key. Other gateways take over its checks when it expires.
/// A shorter lease would expire during a hub restart or a switchover, and move every check.
const LEASE_TTL: Duration = Duration::from_secs(6);
const RENEW_INTERVAL: Duration = Duration::from_millis(1500);

/// How long a stopping gateway tries to remove itself from the region's members.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(700);

/// The check that reports whether a node's machine is alive, and its two outputs.
pub const SERF_HEALTH: &str = "serfHealth";
pub(crate) const ALIVE: &str = "Agent alive and reachable";
pub(crate) const UNREACHABLE: &str = "Agent not live or unreachable";

/// Consul's gossip port. Meridian does not listen on it.
pub const GOSSIP_PORT: u16 = 8301;

/// How long a node stays healthy after its gateway is gone. This leaves time for a restart.
const RESTART_GRACE: Duration = Duration::from_secs(10);

/// How long a dead node stays in the catalog, as in Consul.
const REAP_DELAY: Duration = Duration::from_secs(72 * 3600);

/// The service name under which Consul registers its own servers. The catalog lists it; the agent API does not.
const CONSUL: &str = "consul";

/// The Consul version whose API this is closest to.
pub const VERSION: &str = "1.21.4";

/// Consul's server RPC port. Meridian reports it but does not listen on it.
const SERVER_PORT: u16 = 8300;

/// Formats `host:port`, with brackets around an IPv6 address.
pub fn host_port(address: &str, port: u16) -> String {
    if address.contains(':') {
        format!("[{address}]:{port}")
    } else {
        format!("{address}:{port}")
    }
}

/// The RPC address of a server.
pub fn server_address(address: &str) -> String {
    host_port(address, SERVER_PORT)
}

/// Whether a service is Consul itself, which no client has registered.
fn is_consul(service: &Service) -> bool {
    let record = &service.record;
    record.id == CONSUL && record.port == i64::from(SERVER_PORT)
}

/// The services that clients have registered with the agent.
pub fn services(entry: &NodeEntry) -> impl Iterator<Item = &Arc<Service>> {
    entry.services().filter(|service| !is_consul(service))
}

/// The regions in which gateways have run.
pub(crate) fn gateway_regions(index: &CatalogIndex) -> impl Iterator<Item = &str> {
    index.regions.iter().filter_map(|(name, region)| {
        let mut agents = region.services.get(CONSUL)?.instances.iter();
        agents
            .any(|agent| is_consul(&agent.service))
            .then(|| name.as_str())
    })
}

/// The catalog nodes of the gateway machines in all regions.
pub fn gateway_nodes(index: &CatalogIndex) -> Vec<Arc<Node>> {
    let services = index
        .regions
        .values()
        .filter_map(|region| region.services.get(CONSUL));
    let agents = services
        .flat_map(|consul| consul.instances.iter())
        .filter(|agent| is_consul(&agent.service));
    agents.map(|agent| Arc::clone(&agent.node)).collect()
}

/// The `serfHealth` check of a node that a gateway created.
pub fn serf_health(entry: &NodeEntry) -> Option<&Arc<Check>> {
    entry
        .check(SERF_HEALTH)
        .filter(|check| check.record.origin == Origin::Agent)
}

/// The machine on whose behalf the gateway answers a request to `/v1/agent/`.
pub struct Agent {
    /// Its node in the catalog.
    pub name: String,
    /// The address of that node.
    pub address: String,
    /// The address of a client machine; none for a machine that runs a gateway.
    pub machine: Option<IpAddr>,
    /// Whether it is this gateway's machine.
    pub(crate) is_own: bool,
}

impl Agent {
    /// This gateway's machine.
    pub fn own(store: &Store) -> Self {
        Self {
            name: store.config.agent.clone(),
            address: store.config.address.clone(),
            machine: None,
            is_own: true,
        }
    }

    /// The machine of the client at `ip`.
    pub fn for_client(store: &Store, ip: IpAddr) -> Self {
        let address = ip.to_string();
        let configured = store.config.client_nodes.get(&ip);
        let is_own = match configured {
            Some(name) => name.eq_ignore_ascii_case(&store.config.agent),
            None => is_localhost(ip) || address == store.config.address,
        };
        if is_own {
            return Self::own(store);
        }
        let gateway_node = store.read_local_region(|region| {
            let mut checks = region.nodes_at(&address).filter_map(serf_health);
            // Any client can change a node's address, but only its gateway writes this check. The address of a
            // dead gateway may now belong to an ordinary client.
            let check = checks.find(|check| {
                check.record.gateway_address == address && check.record.status != Status::Critical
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

    /// The node's id, which is derived from region and name.
    pub fn id(&self, store: &Store) -> String {
        let name = [&store.region, "\0", &self.name].concat();
        let half = |salt: &str| u128::from(fnv1a([salt, &name].concat().as_bytes()));
        uuid((half("node") << 64) | half("id"))
    }

    /// Whether the machine runs another gateway, which maintains the node and runs its checks.
    pub fn is_other_gateway(&self) -> bool {
        !self.is_own && self.machine.is_none()
    }

    /// Creates the node if it is missing, and marks it alive: its machine has just sent a request.
    pub fn ensure_node(&self, store: &Store, draft: &mut Draft) {
        if self.is_other_gateway() {
            return;
        }
        let region = &store.region;
        let name = &self.name;
        let key = keys::node(region, name);
        let stored = draft
            .get_json::<NodeRecord>(&key)
            .filter(|node| node.node.eq_ignore_ascii_case(name));
        if stored.is_none_or(|node| !self.is_own && node.address != self.address) {
            draft.put_json(key, &self.record(store));
        }
        let key = keys::check(region, name, SERF_HEALTH);
        let runner = match draft.get_json::<CheckRecord>(&key) {
            Some(stored) => stored.runner,
            None => store.name.clone(),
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
            gateway_address: if self.is_own {
                self.address.clone()
            } else {
                String::new()
            },
            ..CheckRecord::default()
        };
        draft.put_json(key, &check);
        let key = keys::service(region, name, CONSUL);
        if self.is_own && draft.get_json::<ServiceRecord>(&key).is_none() {
            let service = ServiceRecord {
                node: name.clone(),
                id: CONSUL.to_owned(),
                service: CONSUL.to_owned(),
                tags: Some(Vec::new()),
                meta: [("version".to_owned(), VERSION.to_owned())]
                    .into_iter()
                    .collect(),
                port: i64::from(SERVER_PORT),
                ..ServiceRecord::default()
            };
            draft.put_json(key, &service);
        }
    }

    /// Returns the record of a new node for this machine.
    pub fn record(&self, store: &Store) -> NodeRecord {
        let wan = if self.is_own {
            store.config.wan_address.as_ref()
        } else {
            None
        };
        let tagged = [
            ("lan", &self.address),
            ("wan", wan.unwrap_or(&self.address)),
        ]
        .map(|(tag, address)| {
            let family = if address.contains(':') {
                "ipv6"
            } else {
                "ipv4"
            };
            [tag.to_owned(), format!("{tag}_{family}")].map(|tag| (tag, address.clone()))
        });
        let meta = [("consul-network-segment", ""), ("consul-version", VERSION)]
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let configured = self.is_own.then(|| store.config.node_meta.clone());
        NodeRecord {
            id: self.id(store),
            node: self.name.clone(),
            address: self.address.clone(),
            tagged_addresses: tagged.into_iter().flatten().collect(),
            meta: configured.into_iter().flatten().chain(meta).collect(),
        }
    }
}

/// Keeps this gateway's key and node in the catalog until shutdown.
pub(crate) async fn announce(store: Arc<Store>) {
    let mut lease = LeaseId::NONE;
    // The configuration is written once per start, so that two gateways that disagree do not keep overwriting each other.
    let mut is_node_written = false;
    let work = async {
        loop {
            let at_home = async {
                renew_key(&store, &mut lease).await?;
                update_members(&store).await
            };
            // Without a timeout, a call on a dead connection could still hang after the outage has ended.
            if let Some(Ok(Err(error))) = store
                .unless_cut_off(tokio::time::timeout(LEASE_TTL, at_home))
                .await
            {
                tracing::debug!(%error, "gateway registration failed");
            }
            is_node_written |= register_node(&store, is_node_written).await.is_ok();
            let _ = store.registration_attempted.set(());
            tokio::time::sleep(RENEW_INTERVAL).await;
        }
    };
    store.run_while_active(work).await;
    let leave = async {
        if store
            .catalog
            .read(|index| index.members(&store.region).contains(&store.name))
        {
            let edit = edit_members(&store, &Internal, &store.region, |members| {
                members.retain(|name| *name != store.name)
            });
            let _ = tokio::time::timeout(LEAVE_TIMEOUT, edit).await;
        }
    };
    tokio::join!(leave, store.revoke_lease(lease));
}

async fn renew_key(store: &Store, lease: &mut LeaseId) -> Result<()> {
    let alive = store.renew_lease(*lease).await?;
    if !alive {
        *lease = store.grant_lease(LEASE_TTL).await?;
    }
    let record = GatewayRecord {
        http: store.config.advertise.clone(),
        node: store.config.agent.to_lowercase(),
        index_floor: store.catalog.read(|index| index.snapshot_revision),
        is_linked: store.is_linked,
    };
    let is_stored = |index: &CatalogIndex| {
        index
            .gateways(&store.region)
            .any(|found| found == (&store.name, &record))
    };
    if alive && store.catalog.read(is_stored) {
        return Ok(());
    }
    let plan = |draft: &mut Draft| {
        draft.put_leased(
            keys::gateway(&store.region, &store.name),
            to_json(&record),
            *lease,
        );
        Ok(())
    };
    store.write(&Internal, plan).await?;
    if !store.is_linked && store.gateways().live.len() > 1 {
        tracing::warn!(
            "this gateway is connected directly to etcd, so it cannot share services and health with the region's \
             other gateways while the home is unreachable; connect the gateways through a hub"
        );
    }
    Ok(())
}

/// Makes the region's live gateways its members. Only a member may do that: it proves that the old members are not
/// all cut off together, and renewing sessions on their own.
async fn update_members(store: &Store) -> Result<()> {
    let is_settled = store.gateways().settled;
    let wanted = store.catalog.read(|index| {
        let members = index.members(&store.region);
        let mut wanted = BTreeSet::new();
        let mut is_linked = false;
        for (name, gateway) in index.gateways(&store.region) {
            wanted.insert(name.to_owned());
            is_linked |= gateway.is_linked;
        }
        let is_first = members.iter().find(|name| wanted.contains(*name)) == Some(&store.name);
        if !is_linked {
            wanted.clear();
        }
        if !is_settled {
            wanted.extend(members.iter().cloned());
        }
        let must_write = (members.is_empty() || is_first) && !wanted.iter().eq(members);
        must_write.then_some(wanted)
    });
    let Some(wanted) = wanted else {
        return Ok(());
    };
    let edit = |members: &mut Vec<String>| {
        if members.is_empty() || members.contains(&store.name) {
            *members = wanted.iter().cloned().collect();
        }
    };
    edit_members(store, &Internal, &store.region, edit).await
}

/// Changes the gateways that may end a region's locks.
pub async fn edit_members<C: Caller>(
    store: &Store,
    caller: &C,
    region: &str,
    edit: impl Fn(&mut Vec<String>),
) -> Result<(), C::Error> {
    let plan = |draft: &mut Draft| {
        let mut members = draft.get_json(&keys::members(region)).unwrap_or_default();
        edit(&mut members);
        if members.is_empty() {
            _ = draft.delete(&keys::members(region));
        } else {
            draft.put_json(keys::members(region), &members)
        }
        Ok(())
    };
    store.write(caller, plan).await
}

async fn register_node(store: &Store, is_written: bool) -> Result<()> {
    let agent = Agent::own(store);
    let is_complete = store.read_local_region(|region| {
        let entry = region.node(&agent.name);
        entry.node.is_some()
            && entry.service(CONSUL).is_some()
            && serf_health(entry).is_some_and(|check| check.record.status == Status::Passing)
    });
    if is_written && is_complete {
        return Ok(());
    }
    let plan = |draft: &mut Draft| {
        if !is_written {
            draft.put_json(store.node(&agent.name).key(), &agent.record(store));
        }
        agent.ensure_node(store, draft);
        Ok(())
    };
    store.write_catalog(&Internal, &store.region, plan).await
}

/// Marks nodes whose gateway is gone as critical, and removes nodes that stay dead.
pub(crate) async fn monitor(store: Arc<Store>) {
    let mut down_since = HashMap::new();
    let work = async {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let before = std::mem::take(&mut down_since);
            for check in failed_node_checks(&store) {
                let node = &check.record.node;
                let since = before.get(node).copied().unwrap_or_else(Instant::now);
                down_since.insert(node.clone(), since);
                if let Err(error) = fail_or_remove_node(&store, &check, since.elapsed()).await {
                    tracing::debug!(node, %error, "update of a dead node failed");
                }
            }
        }
    };
    store.run_while_active(work).await;
}

/// The `serfHealth` checks of dead client machines, and of gateway machines with no live gateway.
fn failed_node_checks(store: &Store) -> Vec<Arc<Check>> {
    let gateways = store.gateways();
    let is_down = |check: &&Arc<Check>| match check.record.machine {
        Some(_) => check.record.status == Status::Critical,
        None => gateways.settled && gateways.count_on_node(&check.record.node) == 0,
    };
    store.read_local_region(|region| {
        let checks = region.nodes.values().filter_map(|entry| serf_health(entry));
        checks.filter(is_down).cloned().collect()
    })
}

async fn fail_or_remove_node(store: &Store, check: &Check, down_for: Duration) -> Result<()> {
    let remove = check.record.status == Status::Critical;
    let limit = if remove { REAP_DELAY } else { RESTART_GRACE };
    if down_for < limit {
        return Ok(());
    }
    let node = &check.record.node;
    let key = keys::check(&store.region, node, SERF_HEALTH);
    let plan = |draft: &mut Draft| {
        if draft
            .get(&key)
            .is_none_or(|stored| stored.stamp != check.stamp)
        {
            return Ok(());
        }
        if remove {
            store.node(node).delete(draft);
        } else {
            let critical = CheckRecord {
                status: Status::Critical,
                output: UNREACHABLE.to_owned(),
                ..check.record.clone()
            };
            draft.put_json(key.clone(), &critical);
        }
        Ok(())
    };
    let kind = if remove {
        WriteKind::Registration
    } else {
        WriteKind::Result
    };
    store.commit_pending(&Internal, kind, plan).await?;
    tracing::info!(node, removed = remove, "Consul node is down");
    Ok(())
}

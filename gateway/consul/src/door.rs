//! The door as the composition root holds it: open, count, drain.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use meridian_engine::{Engine, Reader};
use meridian_home::cluster::Cluster;
use meridian_runtime::{
    StopReport, TaskGroup,
    accept::{Acceptor, Counters},
    browser::BrowserPolicy,
    limits::Limiter,
    tls::ReloadableServer,
};
use serde::Serialize;
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;

use crate::{
    catalog::{Catalog, Index},
    checks::{self, Checks},
    http::{self, Ask, Refusal},
    peers::{self, Peers},
    rtt::{self, Ranging, Regions},
    sessions,
};

/// How often it is looked whether somebody uses Consul, while nobody does.
const USE_LOOKED_FOR: Duration = Duration::from_millis(250);

/// How long a first reader of the catalog waits for the agent's node to be in it.
const INTRODUCED_PATIENCE: Duration = Duration::from_secs(1);

/// What a door is told by configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    /// TLS on the HTTP port.
    pub tls: Option<Arc<ReloadableServer>>,
    /// The origins and host names that the HTTP port accepts.
    pub browsers: BrowserPolicy,
    /// The DNS domain.
    pub domain: String,
    /// Where KV lies in the keyspace.
    pub kv_prefix: Vec<u8>,
    /// Up to which staleness catalog and health reads without a mode are answered locally; zero
    /// for none: they ask the home.
    pub discovery_max_stale: Duration,
    /// The tokens that are accepted; none for no check.
    pub tokens: Vec<String>,
    /// The catalog node of this gateway's machine.
    pub agent: String,
    /// The address that agent has in the catalog: where services without an address are.
    pub address: String,
    /// The id of that agent's node; none for one that follows from region and name.
    pub node_id: Option<String>,
    /// What else the catalog has of that node.
    pub node_meta: BTreeMap<String, String>,
    /// Where other machines reach the HTTP port.
    pub advertise: String,
    /// Configured node names of client machines.
    pub client_nodes: BTreeMap<std::net::IpAddr, String>,
    /// Load balancers whose `X-Forwarded-For` header identifies the client machine.
    pub trusted_proxies: Vec<ipnet::IpNet>,
    /// What health checks may do.
    pub checks: checks::CheckRules,
}

/// What a door is made from.
pub struct DoorConfig {
    /// The limits on clients, shared with the other frontends.
    pub limiter: Arc<Limiter>,
    /// The HTTP port, bound already.
    pub listener: TcpListener,
    /// The rest.
    pub settings: Settings,
    /// What measures the way to other regions.
    pub ranging: Arc<dyn Ranging>,
}

/// The door's parts.
pub(crate) struct Door {
    pub(crate) engine: Arc<Engine>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) cluster: Cluster,
    pub(crate) config: Settings,
    pub(crate) regions: Arc<Regions>,
    pub(crate) draining: CancellationToken,
    /// Whether a client has asked anything here.
    asked: watch::Sender<bool>,
    /// Whether it has been seen to that the agent's node is in the catalog.
    introduced: watch::Sender<bool>,
    pub(crate) listen: SocketAddr,
    here: String,
    pub(crate) peers: Peers,
    pub(crate) checks: Checks,
}

/// A door that is open.
pub struct DoorHandle {
    door: Arc<Door>,
    acceptor: Acceptor,
    connections: Arc<Counters>,
    tasks: TaskGroup,
}

/// Reads a door's counters; outlives its drain.
#[derive(Clone)]
pub struct DoorReader {
    door: Arc<Door>,
    connections: Arc<Counters>,
}

/// What `status` shows of a door.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DoorStatus {
    /// Client connections open.
    pub connections: u64,
    /// Nodes of this region.
    pub nodes: u64,
    /// Services of this region.
    pub services: u64,
    /// Records that could not be read.
    pub undecodable: u64,
}

/// Opens the door. `catalog` is derived by `engine`.
///
/// # Errors
/// If the port is closed already.
pub fn serve(
    config: DoorConfig,
    engine: Arc<Engine>,
    catalog: Arc<Catalog>,
    regions: Arc<Regions>,
    tasks: &TaskGroup,
) -> std::io::Result<DoorHandle> {
    let DoorConfig {
        limiter,
        listener,
        settings,
        ranging,
    } = config;
    let tasks = tasks.child("consul-door");
    let node = engine.node().to_owned();
    let region = engine.region().to_lowercase();
    let door = Arc::new(Door {
        cluster: engine.cluster().clone(),
        engine,
        catalog,
        checks: Checks::new(settings.checks.clone()),
        config: settings,
        regions,
        draining: CancellationToken::new(),
        asked: watch::Sender::new(false),
        introduced: watch::Sender::new(false),
        listen: listener.local_addr()?,
        here: region,
        peers: Peers::new(&node),
    });
    tasks.spawn("regions", rtt::follow(Arc::clone(&door)));
    tasks.spawn("distances", rtt::tell(Arc::clone(&door), ranging));
    tasks.spawn("announce", peers::announce(Arc::clone(&door)));
    tasks.spawn("nodes", crate::nodes::monitor(Arc::clone(&door)));
    tasks.spawn(
        "checks",
        checks::run(Arc::clone(&door), tasks.child("probes")),
    );
    tasks.spawn("carry", checks::carry(Arc::clone(&door)));
    tasks.spawn("sessions", sessions::reap(Arc::clone(&door)));
    let acceptor = http::serve(listener, &limiter, &door, &tasks);
    let connections = Arc::clone(acceptor.counters());
    Ok(DoorHandle {
        door,
        acceptor,
        connections,
        tasks,
    })
}

impl DoorHandle {
    /// A handle that reads the counters.
    pub fn reader(&self) -> DoorReader {
        DoorReader {
            door: Arc::clone(&self.door),
            connections: Arc::clone(&self.connections),
        }
    }

    /// Where HTTP is.
    pub fn listen(&self) -> SocketAddr {
        self.door.listen
    }

    /// Closes the port, answers who waits, lets requests finish until `deadline` from now, and
    /// aborts the rest.
    pub async fn drain(self, deadline: Duration) -> StopReport {
        self.door.draining.cancel();
        let report = self.acceptor.drain(deadline).await;
        let mut rest = self.tasks.stop(deadline).await;
        rest.aborted.extend(report.aborted);
        rest.stuck.extend(report.stuck);
        rest
    }
}

impl DoorReader {
    pub(crate) fn door(&self) -> &Door {
        &self.door
    }

    /// The counters now.
    pub fn status(&self) -> DoorStatus {
        let region = self.door.here();
        self.door.catalog.read(|index| DoorStatus {
            connections: self.connections.open(),
            nodes: index.region(region).map_or(0, |r| r.nodes().count() as u64),
            services: index
                .region(region)
                .map_or(0, |r| r.services().count() as u64),
            undecodable: index.undecodable(),
        })
    }
}

impl Door {
    /// The gateway's own region, folded as in keys.
    pub(crate) fn here(&self) -> &str {
        &self.here
    }

    /// A client has asked something here.
    pub(crate) fn note_client(&self) {
        if !*self.asked.borrow() {
            self.asked.send_replace(true);
        }
    }

    /// It has been seen to that the agent's node is in the catalog, or that could not be done.
    pub(crate) fn note_introduced(&self) {
        if !*self.introduced.borrow() {
            self.introduced.send_replace(true);
        }
    }

    /// Lets the agent's node come into the catalog, for a short while, before that is first read: a
    /// Consul has it from the start.
    pub(crate) async fn introduced(&self) {
        if *self.introduced.borrow() || !self.engine.shows(Reader::OfDoor) {
            return;
        }
        let mut introduced = self.introduced.subscribe();
        let done = introduced.wait_for(|introduced| *introduced);
        let _ = tokio::time::timeout(INTRODUCED_PATIENCE, done).await;
        self.note_introduced();
    }

    /// Returns once somebody uses Consul: a client has asked here, or there are records. Until then a
    /// gateway writes nothing of its own: a home that is an etcd to all its clients stays as they
    /// left it.
    pub(crate) async fn used(&self) {
        let mut asked = self.asked.subscribe();
        while !*asked.borrow_and_update() && !self.catalog.read(Index::is_used) {
            tokio::select! {
                // The door holds the sender.
                _ = asked.changed() => {}
                () = tokio::time::sleep(USE_LOOKED_FOR) => {}
            }
        }
    }

    /// Waits until Consul is in use and the replica is complete.
    pub(crate) async fn active(&self) {
        self.used().await;
        while !self.engine.shows(Reader::OfDoor) {
            tokio::time::sleep(USE_LOOKED_FOR / 5).await;
        }
    }

    /// Where a KV key lies.
    pub(crate) fn kv_key(&self, key: &str) -> Vec<u8> {
        self.kv_key_of(key.as_bytes())
    }

    /// Where a KV key lies.
    pub(crate) fn kv_key_of(&self, key: &[u8]) -> Vec<u8> {
        [&self.config.kv_prefix, key].concat()
    }

    /// The policy for who shows no token.
    pub(crate) fn acl_policy(&self) -> &'static str {
        if self.config.tokens.is_empty() {
            "allow"
        } else {
            "deny"
        }
    }

    /// Whether the request's token is one of those accepted.
    pub(crate) fn authorise(&self, ask: &Ask) -> Result<(), Refusal> {
        let tokens = &self.config.tokens;
        if tokens.is_empty() {
            return Ok(());
        }
        match ask.token() {
            Some(shown) if tokens.iter().any(|token| same(token, shown)) => Ok(()),
            Some(_) => Err(Refusal::new(::http::StatusCode::FORBIDDEN, "ACL not found")),
            None => Err(Refusal::new(
                ::http::StatusCode::FORBIDDEN,
                "Permission denied",
            )),
        }
    }

    /// The regions that there are: those with records, those that have gateways, those that the
    /// links know.
    pub(crate) fn known(&self) -> Vec<String> {
        let mut known = self.catalog.read(|index| {
            let with_doors = index.gateway_regions().map(str::to_owned);
            index
                .regions()
                .map(str::to_owned)
                .chain(with_doors)
                .collect::<Vec<_>>()
        });
        known.push(self.here().to_owned());
        known.extend(
            self.regions
                .from(self.here())
                .iter()
                .map(|region| region.to_string()),
        );
        known.sort();
        known.dedup();
        known
    }

    /// The round trip to another region, as measured on the links.
    pub(crate) fn round_trip(&self, region: &str) -> Option<Duration> {
        self.regions.rtt(self.here(), region)
    }

    /// The region that a request is about.
    pub(crate) fn region(&self, ask: &Ask) -> Result<String, Refusal> {
        let Some(asked) = ask.region() else {
            return Ok(self.here().to_owned());
        };
        let asked = asked.to_lowercase();
        if asked == self.here() || self.known().contains(&asked) {
            return Ok(asked);
        }
        Err(Refusal::internal("No path to datacenter"))
    }
}

/// Whether two secrets are the same, in a time that does not tell where they differ.
fn same(one: &str, other: &str) -> bool {
    let differing = one
        .bytes()
        .zip(other.bytes())
        .fold(0, |sum, (a, b)| sum | (a ^ b));
    one.len() == other.len() && differing == 0
}

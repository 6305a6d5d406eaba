//! The door as the composition root holds it: open, count, drain.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use meridian_engine::{Engine, Reader};
use meridian_home::cluster::Cluster;
use meridian_runtime::{
    StopReport, TaskGroup,
    accept::Server,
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
    http::{self, Request, ApiError},
    peers::{self, Peers},
    rtt::{self, RttSource, Regions},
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
pub struct FrontendConfig {
    /// The limits on clients, shared with the other frontends.
    pub limiter: Arc<Limiter>,
    /// The HTTP port, bound already.
    pub listener: TcpListener,
    /// The rest.
    pub settings: Settings,
    /// What measures the way to other regions.
    pub rtt: Arc<dyn RttSource>,
}

/// The door's parts.
pub(crate) struct Store {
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
    region: String,
    pub(crate) peers: Peers,
    pub(crate) checks: Checks,
}

/// A door that is open.
pub struct FrontendHandle {
    store: Arc<Store>,
    server: Server,
}

/// Reads a door's counters; outlives its drain.
#[derive(Clone)]
pub struct FrontendReader {
    store: Arc<Store>,
    server: Server,
}

/// What `status` shows of a door.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FrontendStatus {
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
    config: FrontendConfig,
    engine: Arc<Engine>,
    catalog: Arc<Catalog>,
    regions: Arc<Regions>,
    tasks: &TaskGroup,
) -> std::io::Result<FrontendHandle> {
    let FrontendConfig {
        limiter,
        listener,
        settings,
        rtt,
    } = config;
    let server = Server::new("consul", tasks);
    let tasks = server.tasks();
    let node = engine.node().to_owned();
    let region = engine.region().to_lowercase();
    let store = Arc::new(Store {
        cluster: engine.cluster().clone(),
        engine,
        catalog,
        checks: Checks::new(settings.checks.clone()),
        config: settings,
        regions,
        draining: server.draining(),
        asked: watch::Sender::new(false),
        introduced: watch::Sender::new(false),
        listen: listener.local_addr()?,
        region,
        peers: Peers::new(&node),
    });
    tasks.spawn("regions", rtt::follow(Arc::clone(&store)));
    tasks.spawn("distances", rtt::report(Arc::clone(&store), rtt));
    tasks.spawn("announce", peers::announce(Arc::clone(&store)));
    tasks.spawn("nodes", crate::nodes::monitor(Arc::clone(&store)));
    tasks.spawn(
        "checks",
        checks::run(Arc::clone(&store), tasks.child("probes")),
    );
    tasks.spawn("carry", checks::write_results(Arc::clone(&store)));
    tasks.spawn("sessions", sessions::reap(Arc::clone(&store)));
    http::serve(listener, &limiter, &store, &server);
    Ok(FrontendHandle { store, server })
}

impl FrontendHandle {
    /// A handle that reads the counters.
    pub fn reader(&self) -> FrontendReader {
        FrontendReader {
            store: Arc::clone(&self.store),
            server: self.server.clone(),
        }
    }

    /// Where HTTP is.
    pub fn listen(&self) -> SocketAddr {
        self.store.listen
    }

    /// Closes the port, answers who waits, lets requests finish until `deadline` from now, and
    /// aborts the rest.
    pub async fn drain(self, deadline: Duration) -> StopReport {
        self.server.drain(deadline).await
    }
}

impl FrontendReader {
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// The counters now.
    pub fn status(&self) -> FrontendStatus {
        let region = self.store.region();
        self.store.catalog.read(|index| FrontendStatus {
            connections: self.server.open_connections(),
            nodes: index.region(region).map_or(0, |r| r.nodes().count() as u64),
            services: index
                .region(region)
                .map_or(0, |r| r.services().count() as u64),
            undecodable: index.invalid_records(),
        })
    }
}

impl Store {
    /// The gateway's own region, folded as in keys.
    pub(crate) fn region(&self) -> &str {
        &self.region
    }

    /// A client has asked something here.
    pub(crate) fn note_client(&self) {
        if !*self.asked.borrow() {
            self.asked.send_replace(true);
        }
    }

    /// It has been seen to that the agent's node is in the catalog, or that could not be done.
    pub(crate) fn note_registered(&self) {
        if !*self.introduced.borrow() {
            self.introduced.send_replace(true);
        }
    }

    /// Lets the agent's node come into the catalog, for a short while, before that is first read: a
    /// Consul has it from the start.
    pub(crate) async fn introduced(&self) {
        if *self.introduced.borrow() || !self.engine.is_readable_by(Reader::Node) {
            return;
        }
        let mut introduced = self.introduced.subscribe();
        let done = introduced.wait_for(|introduced| *introduced);
        let _ = tokio::time::timeout(INTRODUCED_PATIENCE, done).await;
        self.note_registered();
    }

    /// Returns once somebody uses Consul: a client has asked here, or there are records. Until then a
    /// gateway writes nothing of its own: a home that is an etcd to all its clients stays as they
    /// left it.
    pub(crate) async fn wait_until_used(&self) {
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
    pub(crate) async fn wait_until_active(&self) {
        self.wait_until_used().await;
        while !self.engine.is_readable_by(Reader::Node) {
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
    pub(crate) fn authorise(&self, ask: &Request) -> Result<(), ApiError> {
        let tokens = &self.config.tokens;
        if tokens.is_empty() {
            return Ok(());
        }
        match ask.token() {
            Some(shown) if tokens.iter().any(|token| same(token, shown)) => Ok(()),
            Some(_) => Err(ApiError::new(::http::StatusCode::FORBIDDEN, "ACL not found")),
            None => Err(ApiError::new(
                ::http::StatusCode::FORBIDDEN,
                "Permission denied",
            )),
        }
    }

    /// The regions that there are: those with records, those that have gateways, those that the
    /// links know.
    pub(crate) fn known_regions(&self) -> Vec<String> {
        let mut known_regions = self.catalog.read(|index| {
            let with_doors = index.gateway_regions().map(str::to_owned);
            index
                .regions()
                .map(str::to_owned)
                .chain(with_doors)
                .collect::<Vec<_>>()
        });
        known_regions.push(self.region().to_owned());
        known_regions.extend(
            self.regions
                .nearest_to(self.region())
                .iter()
                .map(|region| region.to_string()),
        );
        known_regions.sort();
        known_regions.dedup();
        known_regions
    }

    /// The round trip to another region, as measured on the links.
    pub(crate) fn round_trip(&self, region: &str) -> Option<Duration> {
        self.regions.rtt(self.region(), region)
    }

    /// The region that a request is about.
    pub(crate) fn request_region(&self, ask: &Request) -> Result<String, ApiError> {
        let Some(asked) = ask.region() else {
            return Ok(self.region().to_owned());
        };
        let asked = asked.to_lowercase();
        if asked == self.region() || self.known_regions().contains(&asked) {
            return Ok(asked);
        }
        Err(ApiError::internal("No path to datacenter"))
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

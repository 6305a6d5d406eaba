//! The live gateways of this region.
//!
//! Each gateway keeps a key on a lease. Gateways never connect to one another's client ports: all
//! that they share is in the log.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_keyspace::LeaseId;
use parking_lot::Mutex;

use crate::{
    api::{catalog::to_json, session::granted},
    door::Store,
    http::ApiError,
    keys,
    model::GatewayRecord,
    nodes::{self, Agent},
    write::{home_error, write},
};

/// The lease on a gateway's key. Other gateways take over its checks when it expires.
/// A shorter lease would expire during a hub restart or a switchover, and move every check.
const LEASE_TTL: Duration = Duration::from_secs(6);
const RENEW_INTERVAL: Duration = Duration::from_millis(1500);
const REVOKE_TIMEOUT: Duration = Duration::from_millis(700);

/// A gateway whose replica is this far behind counts as cut off from the home.
const CUT_OFF_STALENESS: Duration = Duration::from_secs(3);

/// The time that other gateways get to restore their keys and write their results after an outage.
const SETTLE_DELAY: Duration = Duration::from_secs(5);

/// This gateway's membership in its region.
pub(crate) struct Peers {
    me: String,
    last_cut_off: Mutex<Option<Instant>>,
}

/// The region's gateways at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gateways {
    pub(crate) me: String,
    /// The node of this gateway's machine.
    pub(crate) node: String,
    pub(crate) live: HashSet<String>,
    /// The live gateways on this machine.
    pub(crate) local: HashSet<String>,
    /// The number of live gateways on each node.
    pub(crate) nodes: HashMap<String, usize>,
    /// How far the replica may be behind the home.
    pub(crate) staleness: Duration,
    pub(crate) cut_off: bool,
    /// Whether the home has been reachable for so long that a missing key means a dead gateway.
    pub(crate) settled: bool,
}

impl Gateways {
    pub(crate) fn on_node(&self, node: &str) -> usize {
        self.nodes.get(&node.to_lowercase()).copied().unwrap_or(0)
    }

    /// Whether this gateway should be the first to try a task. The preferred gateway may not exist,
    /// so the others must follow after a delay.
    pub(crate) fn is_preferred(&self, task: &str) -> bool {
        let own = weight(&self.me, task);
        self.live.iter().all(|other| weight(other, task) <= own)
    }
}

/// FNV-1a.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// The rendezvous hash of a gateway and a task.
fn weight(gateway: &str, task: &str) -> u64 {
    // FNV's last bytes hardly reach its high bits: mixed once more.
    let mixed = hash([gateway, "\0", task].concat().as_bytes());
    let mixed = (mixed ^ (mixed >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 29)
}

impl Peers {
    pub(crate) fn new(me: &str) -> Self {
        Self {
            me: me.to_lowercase(),
            last_cut_off: Mutex::default(),
        }
    }

    /// This gateway's name, as it appears in keys.
    pub(crate) fn me(&self) -> &str {
        &self.me
    }

    /// Whether this gateway is cut off from the home.
    pub(crate) fn is_cut_off(&self, store: &Store) -> bool {
        let limit = CUT_OFF_STALENESS + store.engine.probe_interval();
        store.engine.staleness().is_some_and(|age| age > limit)
    }

    pub(crate) fn view(&self, store: &Store) -> Gateways {
        let mut view = Gateways {
            me: self.me.clone(),
            node: store.config.agent.clone(),
            staleness: store.engine.staleness().unwrap_or_default(),
            cut_off: self.is_cut_off(store),
            ..Gateways::default()
        };
        let node = view.node.to_lowercase();
        store.catalog.read(|index| {
            for (name, gateway) in index.gateways(store.region()) {
                view.live.insert(name.to_owned());
                if gateway.node == node {
                    view.local.insert(name.to_owned());
                }
                *view.nodes.entry(gateway.node.clone()).or_default() += 1;
            }
        });
        let mut last = self.last_cut_off.lock();
        if view.cut_off {
            *last = Some(Instant::now());
        }
        view.settled = view.live.contains(&self.me) && last.is_none_or(|at| at.elapsed() >= SETTLE_DELAY);
        view
    }
}

/// Keeps this gateway's key and node in the catalog until shutdown.
pub(crate) async fn announce(store: Arc<Store>) {
    let mut presence = Presence {
        lease: LeaseId::NONE,
        configured: false,
    };
    let work = async {
        store.wait_until_active().await;
        loop {
            // A call on a dead connection must not outlast the outage.
            let renewed = tokio::time::timeout(LEASE_TTL, presence.renew(&store)).await;
            if let Ok(Err(error)) = renewed {
                tracing::debug!(error = error.text, "cannot announce this gateway");
            }
            store.note_registered();
            tokio::time::sleep(RENEW_INTERVAL).await;
        }
    };
    store.draining.run_until_cancelled(work).await;
    if !presence.lease.is_none() {
        let revoke = store.cluster.lease_revoke(presence.lease);
        let _ = tokio::time::timeout(REVOKE_TIMEOUT, revoke).await;
    }
}

struct Presence {
    lease: LeaseId,
    /// Whether the configured address and metadata are written. That happens once per start, so that
    /// two gateways that share a node and disagree do not write in turns for ever.
    configured: bool,
}

impl Presence {
    async fn renew(&mut self, store: &Store) -> Result<(), ApiError> {
        let alive = !self.lease.is_none()
            && store
                .engine
                .renew_as_node(self.lease)
                .await
                .map_err(home_error)?
                .ttl
                > 0;
        if !alive {
            self.lease = granted(store, LEASE_TTL.as_nanos() as i64).await?;
        }
        let me = store.peers.me();
        let (record, stored) = store.catalog.read(|index| {
            let record = GatewayRecord {
                http: store.config.advertise.clone(),
                node: store.config.agent.to_lowercase(),
                index_floor: index.built_at(),
            };
            let stored = index
                .gateways(store.region())
                .any(|found| found == (me, &record));
            (record, stored && nodes::is_registered(store, index))
        });
        if alive && stored && self.configured {
            return Ok(());
        }
        let agent = Agent::own(store);
        write(store, |draft| {
            if !self.configured {
                draft.put(
                    keys::node(store.region(), &agent.name),
                    to_json(&agent.record(store)),
                );
            }
            agent.ensure_node(store, draft);
            draft.put_leased(keys::gateway(store.region(), me), to_json(&record), self.lease);
            Ok(())
        })
        .await?;
        self.configured = true;
        Ok(())
    }
}

//! Access to the replica and the home, for all handlers and background tasks.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_engine::{Admission, AdmitError, Engine, Level, Reader, View};
use meridian_home::Durability;
use meridian_keyspace::{LeaseId, Revision, fnv1a};
use meridian_runtime::Backoff;
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio_util::sync::CancellationToken;

use crate::{
    catalog::{Catalog, CatalogIndex, RegionIndex},
    config::Settings,
    draft::Draft,
    error::{Result, api_error},
    metrics,
    regions::Regions,
    registration::NodeRef,
};

const WRITE_ATTEMPTS_MAX: u32 = 24;

/// Maximum time for all attempts of a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum time to wait for the replica to catch up, if the request can proceed anyway.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

const REVOKE_TIMEOUT: Duration = Duration::from_millis(700);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A gateway whose replica is this far behind counts as cut off from the home.
const CUT_OFF_STALENESS: Duration = Duration::from_secs(3);

/// How long to wait after an outage, so that other gateways can register again and write their check results.
const SETTLE_DELAY: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// The durability of the current HTTP request. Applies to every [`Store::write`] that it makes.
    pub(crate) static DURABILITY: Durability;
}

pub(crate) struct Store {
    pub(crate) engine: Arc<Engine>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) regions: Arc<Regions>,
    pub(crate) config: Settings,
    pub(crate) listen: SocketAddr,
    /// This gateway's region and name, in lower case as in keys.
    pub(crate) region: String,
    pub(crate) name: String,
    pub(crate) draining: CancellationToken,
    /// Set by the first HTTP request.
    pub(crate) has_clients: SetOnce<()>,
    /// Set after the first attempt to register this gateway's node.
    pub(crate) registration_attempted: SetOnce<()>,
    pub(crate) last_cut_off: Mutex<Option<Instant>>,
}

impl Store {
    /// Waits until the replica satisfies a read level. An incomplete replica is an error, never an empty result.
    pub(crate) async fn admit(&self, level: Level) -> Result<View> {
        if let Some(view) = self
            .engine
            .admit_now_for(Reader::Node, &level, Revision::ZERO)
        {
            return Ok(view);
        }
        match self
            .engine
            .admit_for(Reader::Node, level, Revision::ZERO, None)
            .await
        {
            Ok(Admission::Local(view)) => Ok(view),
            Ok(Admission::Forward) | Err(AdmitError::Incomplete) => Err(api_error!(
                SERVICE_UNAVAILABLE,
                "meridian: this gateway's replica is loading or lagging, or it has no valid etcd login; retry"
            )),
            Err(AdmitError::Home(error)) => {
                Err(api_error!("No cluster leader ({})", error.message))
            }
            Err(error) => Err(api_error!("No cluster leader ({error})")),
        }
    }

    /// Gives the replica a short time to satisfy a read level.
    pub(crate) async fn try_catch_up(&self, level: Level) {
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.admit(level)).await;
    }

    /// Reads the records of this gateway's region.
    pub(crate) fn read_local_region<T>(&self, read: impl FnOnce(&RegionIndex) -> T) -> T {
        self.catalog.read(|index| read(index.region(&self.region)))
    }

    /// Looks up a record that another gateway may have just created. If it is missing, waits for the
    /// replica to catch up with the home and looks again.
    pub(crate) async fn find_or_catch_up<T>(
        &self,
        find: impl Fn(&CatalogIndex) -> Option<T>,
    ) -> Result<Option<T>> {
        if let Some(found) = self.catalog.read(&find) {
            return Ok(Some(found));
        }
        self.admit(Level::Linearizable).await?;
        Ok(self.catalog.read(find))
    }

    /// Runs `plan` on a draft and commits the draft at the home. Retries after a conflict, but never after an
    /// unknown outcome. Then waits briefly for the replica, so that clients read their own writes.
    pub(crate) async fn write<T>(&self, plan: impl FnMut(&mut Draft) -> Result<T>) -> Result<T> {
        Ok(self.write_with_revision(plan).await?.0)
    }

    pub(crate) async fn write_with_revision<T>(
        &self,
        mut plan: impl FnMut(&mut Draft) -> Result<T>,
    ) -> Result<(T, u64)> {
        let deadline = tokio::time::Instant::now() + WRITE_TIMEOUT;
        let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
        let mut level = Level::Serializable;
        let cluster = self
            .engine
            .cluster()
            .with_durability(DURABILITY.try_with(|value| *value).unwrap_or_default());
        for attempt in 0..WRITE_ATTEMPTS_MAX {
            if attempt > 0 {
                metrics::count(metrics::WRITE_RETRIES);
                backoff.pause().await;
            }
            let mut draft = Draft::new(self.admit(level).await?.keyspace);
            let output = match plan(&mut draft) {
                // The plan may have failed only because the replica is behind.
                Err(_) if attempt == 0 => {
                    level = Level::Linearizable;
                    continue;
                }
                result => result?,
            };
            let (guards, ops) = draft.into_transaction(&self.config.kv_prefix)?;
            let timed_out = |_| {
                api_error!(
                    "leadership lost while committing log (timed out; the outcome is unknown)"
                )
            };
            let commit = cluster.transact(&guards, &ops);
            let response = tokio::time::timeout_at(deadline, commit)
                .await
                .map_err(timed_out)??;
            level = Level::Session(response.header.revision);
            if response.succeeded {
                if !ops.is_empty() {
                    self.try_catch_up(level).await;
                }
                return Ok((output, response.header.revision.get() as u64));
            }
        }
        Err(api_error!(
            "too many concurrent writes to the same keys; retry"
        ))
    }

    /// Grants a lease, with the TTL rounded up to whole seconds.
    pub(crate) async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId> {
        let lease = LeaseId::new(fastrand::i64(1..i64::MAX));
        self.engine
            .cluster()
            .lease_grant(lease, ttl.as_secs_f64().ceil() as i64)
            .await?;
        Ok(lease)
    }

    /// Renews a lease. Returns whether it still exists.
    pub(crate) async fn renew_lease(&self, lease: LeaseId) -> Result<bool> {
        Ok(!lease.is_none() && self.engine.renew_as_node(lease).await?.ttl > 0)
    }

    /// Tries to revoke a lease. If that fails, the lease expires later.
    pub(crate) async fn revoke_lease(&self, lease: LeaseId) {
        if !lease.is_none() {
            let _ = tokio::time::timeout(REVOKE_TIMEOUT, self.engine.cluster().lease_revoke(lease))
                .await;
        }
    }

    pub(crate) fn kv_key(&self, key: impl AsRef<[u8]>) -> Vec<u8> {
        [&self.config.kv_prefix, key.as_ref()].concat()
    }

    /// Refers to a node in this gateway's region.
    pub(crate) fn node<'a>(&'a self, name: &'a str) -> NodeRef<'a> {
        NodeRef::new(&self.region, name)
    }

    pub(crate) fn known_regions(&self) -> BTreeSet<String> {
        self.catalog.read(|index| {
            index
                .region_names()
                .chain([&*self.region])
                .map(str::to_owned)
                .collect()
        })
    }

    /// Runs background work until shutdown. It starts once the replica is complete and Consul is in use, so a
    /// gateway writes no Consul keys to an etcd that has no Consul clients.
    pub(crate) async fn run_while_active(&self, work: impl Future<Output = ()>) {
        let run = async {
            while !self.has_clients.initialized() && !self.catalog.read(CatalogIndex::is_used) {
                let _ = tokio::time::timeout(IDLE_POLL_INTERVAL, self.has_clients.wait()).await;
            }
            while !self.engine.is_readable_by(Reader::Node) {
                tokio::time::sleep(IDLE_POLL_INTERVAL / 5).await;
            }
            work.await;
        };
        self.draining.run_until_cancelled(run).await;
    }

    /// Delays the first catalog read until this gateway's node is registered. A real Consul always has a node.
    pub(crate) async fn wait_until_registered(&self) {
        if !self.registration_attempted.initialized() && self.engine.is_readable_by(Reader::Node) {
            let _ =
                tokio::time::timeout(CATCH_UP_TIMEOUT, self.registration_attempted.wait()).await;
            let _ = self.registration_attempted.set(());
        }
    }

    /// Returns whether this gateway is cut off from the home.
    pub(crate) fn is_cut_off(&self) -> bool {
        let limit = CUT_OFF_STALENESS + self.engine.probe_interval();
        self.engine.staleness().is_some_and(|age| age > limit)
    }

    /// Returns the region's live gateways. Each one announces itself with a key on a lease.
    pub(crate) fn gateways(&self) -> Gateways {
        let mut view = Gateways {
            own_name: self.name.clone(),
            own_node: self.config.agent.clone(),
            staleness: self.engine.staleness().unwrap_or_default(),
            cut_off: self.is_cut_off(),
            ..Gateways::default()
        };
        let node = view.own_node.to_lowercase();
        self.catalog.read(|index| {
            for (name, gateway) in index.gateways(&self.region) {
                view.live.insert(name.to_owned());
                if gateway.node == node {
                    view.local.insert(name.to_owned());
                }
                *view.count_by_node.entry(gateway.node.clone()).or_default() += 1;
            }
        });
        let mut last = self.last_cut_off.lock();
        if view.cut_off {
            *last = Some(Instant::now());
        }
        view.settled =
            view.live.contains(&self.name) && last.is_none_or(|at| at.elapsed() >= SETTLE_DELAY);
        view
    }
}

/// The region's gateways at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gateways {
    pub(crate) own_name: String,
    /// The node of this gateway's machine.
    pub(crate) own_node: String,
    pub(crate) live: HashSet<String>,
    /// The live gateways on this machine.
    pub(crate) local: HashSet<String>,
    /// The number of live gateways on each node.
    pub(crate) count_by_node: HashMap<String, usize>,
    /// How far the replica may be behind the home.
    pub(crate) staleness: Duration,
    pub(crate) cut_off: bool,
    /// Whether this gateway is registered, and the home has been reachable long enough to treat a gateway
    /// without a key as dead.
    pub(crate) settled: bool,
}

impl Gateways {
    pub(crate) fn count_on_node(&self, node: &str) -> usize {
        self.count_by_node
            .get(&node.to_lowercase())
            .copied()
            .unwrap_or(0)
    }

    /// Whether this gateway should be the first to try a task. The preferred gateway may be dead,
    /// so the others must follow after a delay.
    pub(crate) fn is_preferred(&self, task: &str) -> bool {
        let own = rendezvous_hash(&self.own_name, task);
        self.live
            .iter()
            .all(|other| rendezvous_hash(other, task) <= own)
    }
}

/// The rendezvous hash of a gateway and a task.
fn rendezvous_hash(gateway: &str, task: &str) -> u64 {
    // The last bytes barely affect FNV's high bits, so mix them again.
    let mixed = fnv1a([gateway, "\0", task].concat().as_bytes());
    let mixed = (mixed ^ (mixed >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 29)
}

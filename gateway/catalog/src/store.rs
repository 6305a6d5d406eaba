//! Access to the replica and the home, for all handlers and background tasks.

mod claims;
mod groups;
mod queues;
mod staging;
mod write;

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use meridian_advice::Advice;
use meridian_engine::{Admission, AdmitError, Engine, Level, Reader, View};
use meridian_home::Durability;
use meridian_keyspace::{LeaseId, Revision};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, SetOnce},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    catalog::{Catalog, CatalogIndex, RegionIndex, Topic},
    config::CatalogConfig,
    error::{Error, Result, ensure},
    keys,
    presence::{Gateways, Heartbeat, Presence},
    regions::Regions,
    registration::NodeRef,
};
pub(crate) use staging::{PENDING_BYTES_MAX, Staged};

/// Maximum time for all attempts of a write, from the start of its turn.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum time to wait for the replica to catch up, if the request can proceed anyway.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(900);

/// How long a consistent read without the home waits for every gateway that seems alive, and for a majority.
const ALL_GATEWAYS_TIMEOUT: Duration = Duration::from_millis(250);
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(5);

const REVOKE_TIMEOUT: Duration = Duration::from_millis(700);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A gateway whose replica is this far behind counts as cut off from the home.
const CUT_OFF_STALENESS: Duration = Duration::from_secs(3);

/// How long to wait after an outage, so that other gateways can register again and write their check results.
const SETTLE_DELAY: Duration = Duration::from_secs(5);

/// An outage of this length is not a failover. It is shorter than the 16 s after which others treat a gateway as dead.
const LONG_OUTAGE: Duration = Duration::from_secs(10);

/// What a gateway can promise to the holders of locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The home is reachable, or was a moment ago.
    None,
    /// The whole region is cut off, so nobody ends its sessions, unless they hold a global lock.
    Region,
    /// Other gateways may still reach the home, and end any session.
    Gateway,
}

/// On whose behalf a write is made.
pub trait Caller: Sync {
    /// What its plans and its writes fail with.
    type Error: From<Error>;

    /// Whether its permissions have been checked. A write asks after its plan has run, because the plan may check them.
    fn is_authorized(&self) -> bool;

    /// Where its writes must be stored before they are acknowledged.
    fn durability(&self) -> Durability {
        Durability::default()
    }

    /// Whether its protocol gives the value of an etcd key only to clients with a token.
    fn protects(&self, _key: &[u8]) -> bool {
        false
    }
}

/// The catalog's own background tasks.
pub(crate) struct Internal;

impl Caller for Internal {
    type Error = Error;

    fn is_authorized(&self) -> bool {
        true
    }
}

/// A gateway's access to the catalog.
pub struct Store {
    /// The replica and the connection to the home.
    pub engine: Arc<Engine>,
    /// The index of all regions' records.
    pub catalog: Arc<Catalog>,
    /// The order and age of the regions.
    pub regions: Arc<Regions>,
    /// The gateway's settings.
    pub config: CatalogConfig,
    /// This gateway's region, in lower case as in keys.
    pub region: String,
    /// This gateway's name, in lower case.
    pub name: String,
    /// Cancelled at shutdown.
    pub draining: CancellationToken,
    /// Whether the gateway can have channels to its neighbours.
    pub(crate) is_linked: bool,
    /// Set by a frontend's first request.
    pub has_clients: SetOnce<()>,
    /// Set after the first attempt to register this gateway's node.
    pub(crate) registration_attempted: SetOnce<()>,
    /// Set once a neighbour has sent the pending changes from before this gateway's start, or none did in time.
    pub(crate) has_region_changes: SetOnce<()>,
    pub(crate) presence: Mutex<Presence>,
    /// Notified when the next heartbeat must not wait.
    pub(crate) heartbeat_wanted: Notify,
    /// The revision of the last lock that this gateway has granted.
    last_grant: AtomicU64,
    /// When it sent each grant of a global lock whose outcome it does not know.
    unknown_grants: Mutex<Vec<Instant>>,
    /// When the whole region was last found to be cut off.
    last_region_cut: Mutex<Option<Instant>>,
    started: Instant,
    last_cut_off: Mutex<Option<Instant>>,
    /// When the last attempt to catch up began that timed out.
    last_timeout: Mutex<Option<Instant>>,
    /// Held while a regional write reads and changes the catalog.
    planning: Mutex<()>,
    queues: queues::Queues,
    groups: Arc<groups::Groups>,
    /// Why the keys of an older format cannot be moved.
    pub(crate) migration_problem: Mutex<Option<String>>,
}

impl Store {
    /// Creates a store. `engine` must have been started with `catalog` as derived state.
    pub fn new(
        engine: Arc<Engine>,
        catalog: Arc<Catalog>,
        regions: Arc<Regions>,
        config: CatalogConfig,
        is_linked: bool,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        Arc::new(Self {
            region: engine.region().to_lowercase(),
            name: engine.node().to_lowercase(),
            groups: groups::Groups::new(engine.cluster().clone(), tasks.clone()),
            engine,
            catalog,
            regions,
            config,
            draining: tasks.token().child_token(),
            is_linked,
            has_clients: SetOnce::new(),
            registration_attempted: SetOnce::new(),
            has_region_changes: SetOnce::new(),
            presence: Mutex::default(),
            heartbeat_wanted: Notify::new(),
            last_grant: AtomicU64::new(0),
            unknown_grants: Mutex::default(),
            last_region_cut: Mutex::default(),
            started: Instant::now(),
            last_cut_off: Mutex::default(),
            last_timeout: Mutex::default(),
            planning: Mutex::default(),
            queues: queues::Queues::default(),
            migration_problem: Mutex::default(),
        })
    }

    /// Returns what an operator must know about the format of the stored keys.
    pub fn format_problem(&self) -> Option<String> {
        let suspended = || {
            let count = keys::count(&*self.engine.replica()?, keys::UNCONFIRMED.as_bytes());
            (count > 0).then(|| {
                format!(
                    "{count} ACL tokens do not work until you confirm them, because two releases have kept separate \
                     ACLs. List them with `{}`",
                    Advice::LoginsReview
                )
            })
        };
        let migration = self.migration_problem.lock().clone();
        let format = || Some(self.catalog.check_format().err()?.to_string());
        migration.or_else(format).or_else(suspended)
    }

    /// Whether the catalog may be read now.
    pub fn is_readable(&self) -> bool {
        self.engine.is_readable_by(Reader::Node) && self.catalog.check_format().is_ok()
    }

    /// Waits until the replica satisfies a read level. An incomplete replica is an error, never an empty result.
    pub async fn admit(&self, level: Level) -> Result<View> {
        let view = self.admit_replica(level).await?;
        self.catalog.wait_for_backlog().await;
        self.catalog.check_format()?;
        Ok(view)
    }

    /// Like [`Self::admit`], whichever format the keys have.
    pub(crate) async fn admit_replica(&self, level: Level) -> Result<View> {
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
            Ok(Admission::Forward) | Err(AdmitError::Incomplete) => Err(Error::ReplicaLoading),
            Err(AdmitError::Home(error)) => Err(Error::Unconfirmed(error.message.clone())),
            Err(error) => Err(Error::Unconfirmed(error.to_string())),
        }
    }

    /// Gives the replica a short time to satisfy a read level, unless the home is silent. Returns whether it does.
    pub async fn try_catch_up(&self, level: Level) -> bool {
        let started = Instant::now();
        if self.is_home_silent() {
            return false;
        }
        let admitted = timeout(CATCH_UP_TIMEOUT, self.admit(level)).await;
        if admitted.is_err() {
            *self.last_timeout.lock() = Some(started);
        }
        matches!(admitted, Ok(Ok(_)))
    }

    /// Waits until this gateway shows every change of its region's catalog that a majority of the region's gateways
    /// had before this call. That needs no home.
    pub async fn catch_up_with_region(&self) -> Result<()> {
        if self.is_linked {
            self.wait_for_region_changes().await?;
        }
        let waiter = self.catalog.waiter([Topic::Pending]);
        let started = Instant::now();
        let after = self.presence.lock().ask(&self.name);
        self.heartbeat_wanted.notify_one();
        loop {
            let mut all = self.catalog.read(|index| {
                index
                    .gateways(&self.region)
                    .map(|(name, _)| name.to_owned())
                    .collect::<BTreeSet<_>>()
            });
            all.insert(self.name.clone());
            let (answered, is_anyone_late) = {
                let presence = self.presence.lock();
                all.extend(presence.alive().map(|other| other.name.clone()));
                let has_answered = |other: &str| presence.has_answered(other, &self.name, after);
                let answered = all.iter().filter(|other| has_answered(other)).count();
                (
                    answered,
                    presence.alive().any(|other| !has_answered(&other.name)),
                )
            };
            let waited = started.elapsed();
            if 2 * answered > all.len() && (!is_anyone_late || waited >= ALL_GATEWAYS_TIMEOUT) {
                break;
            }
            ensure!(
                waited < MAJORITY_TIMEOUT,
                Error::NoMajority {
                    answered,
                    all: all.len()
                }
            );
            let _ = timeout(ALL_GATEWAYS_TIMEOUT, waiter.changed()).await;
        }
        if self
            .catalog
            .read(|index| index.pending.hidden().next().is_some())
        {
            self.catalog.update(|index| index.show_pending());
        }
        Ok(())
    }

    /// Awaits `work`, or returns `None` as soon as this gateway is cut off from the home.
    pub async fn unless_cut_off<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let cut_off = async {
            while !self.is_cut_off() {
                sleep(IDLE_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = cut_off => None,
            output = work => Some(output),
        }
    }

    /// Reads the records of this gateway's region.
    pub fn read_local_region<T>(&self, read: impl FnOnce(&RegionIndex) -> T) -> T {
        self.catalog.read(|index| read(index.region(&self.region)))
    }

    /// Looks up a record that another gateway may have just created. If it is missing, waits for the
    /// replica to catch up with the home and looks again.
    pub async fn find_or_catch_up<T>(
        &self,
        find: impl Fn(&CatalogIndex) -> Option<T>,
    ) -> Result<Option<T>> {
        if let Some(found) = self.catalog.read(&find) {
            return Ok(Some(found));
        }
        self.admit(Level::Linearizable).await?;
        Ok(self.catalog.read(find))
    }

    /// Grants a lease, with the TTL rounded up to whole seconds.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId> {
        let lease = LeaseId::new(fastrand::i64(1..i64::MAX));
        self.engine
            .cluster()
            .lease_grant(lease, ttl.as_secs_f64().ceil() as i64)
            .await?;
        Ok(lease)
    }

    /// Renews a lease. Returns whether it still exists.
    pub async fn renew_lease(&self, lease: LeaseId) -> Result<bool> {
        Ok(!lease.is_none() && self.engine.renew_as_node(lease).await?.ttl > 0)
    }

    /// Tries to revoke a lease. If that fails, the lease expires later.
    pub async fn revoke_lease(&self, lease: LeaseId) {
        if !lease.is_none() {
            let _ = tokio::time::timeout(REVOKE_TIMEOUT, self.engine.cluster().lease_revoke(lease))
                .await;
        }
    }

    /// Fails if a region's gateways have lost the home.
    pub fn require_contact(&self, region: &str) -> Result<()> {
        self.regions.silence(region).map_or(Ok(()), |silence| {
            Err(Error::RegionSilent {
                region: region.to_owned(),
                seconds: silence.as_secs(),
            })
        })
    }

    /// Refers to a node in this gateway's region.
    pub fn node<'a>(&'a self, name: &'a str) -> NodeRef<'a> {
        NodeRef::new(&self.region, name)
    }

    /// Whether the home is an etcd outside an installation, and lets anyone read. Gateways cannot guard its own ports.
    pub fn are_tokens_exposed(&self) -> bool {
        !self.engine.has_hub() && self.engine.is_readable_by(Reader::Anonymous)
    }

    /// Returns this region and those with a gateway or records.
    pub fn known_regions(&self) -> BTreeSet<String> {
        self.catalog.read(|index| {
            index
                .region_names()
                .chain([&*self.region])
                .map(str::to_owned)
                .collect()
        })
    }

    /// Runs background work until shutdown. It starts once the replica is complete and the catalog is in use, so a
    /// gateway writes no keys for a catalog without clients.
    pub async fn run_while_active(&self, work: impl Future<Output = ()>) {
        let run = async {
            while !self.has_clients.initialized() && !self.catalog.read(CatalogIndex::is_used) {
                let _ = tokio::time::timeout(IDLE_POLL_INTERVAL, self.has_clients.wait()).await;
            }
            while !self.is_readable() {
                tokio::time::sleep(IDLE_POLL_INTERVAL / 5).await;
            }
            work.await;
        };
        self.draining.run_until_cancelled(run).await;
    }

    /// Delays the first catalog read until this gateway's node is registered, so that the region is never empty.
    pub async fn wait_until_registered(&self) {
        if !self.registration_attempted.initialized() && self.is_readable() {
            let _ =
                tokio::time::timeout(CATCH_UP_TIMEOUT, self.registration_attempted.wait()).await;
            let _ = self.registration_attempted.set(());
        }
    }

    /// The time since the last contact with the home.
    fn staleness(&self) -> Duration {
        self.engine
            .staleness()
            .unwrap_or_else(|| self.started.elapsed())
    }

    /// Returns whether this gateway is cut off from the home.
    pub fn is_cut_off(&self) -> bool {
        let is_cut_off = self.staleness() > CUT_OFF_STALENESS + self.engine.probe_interval();
        if is_cut_off {
            *self.last_cut_off.lock() = Some(Instant::now());
        }
        is_cut_off
    }

    /// Whether the home has not answered since a request found it slow. Nothing optional waits for it then.
    fn is_home_silent(&self) -> bool {
        self.is_cut_off()
            || self
                .last_timeout
                .lock()
                .is_some_and(|at| at.elapsed() < self.staleness())
    }

    /// The time since this gateway started or was last cut off.
    pub fn connected_for(&self) -> Duration {
        self.is_cut_off();
        self.last_cut_off.lock().unwrap_or(self.started).elapsed()
    }

    /// Whether every gateway that could end this region's sessions is cut off, and `is_fine`.
    fn are_all_cut_off(&self, is_fine: impl Fn(&Heartbeat) -> bool) -> bool {
        let presence = self.presence.lock();
        self.catalog.read(|index| {
            let members = index.members(&self.region);
            let live = index.gateways(&self.region);
            let mut all = live
                .map(|(name, _)| name)
                .chain(members.iter().map(String::as_str));
            !members.is_empty()
                && all.all(|name| {
                    presence
                        .of(name)
                        .is_some_and(|other| other.is_cut_off && is_fine(other))
                })
        })
    }

    /// See [`Heartbeat::last_grant`].
    fn last_grant(&self) -> u64 {
        if !self.unknown_grants.lock().is_empty() {
            return u64::MAX;
        }
        self.last_grant
            .load(SeqCst)
            .max(self.catalog.read(CatalogIndex::last_grant))
    }

    /// Whether the whole region is cut off, and this replica has all locks that its gateways have granted or seen.
    pub fn is_region_cut_off(&self) -> bool {
        let revision = self.engine.revision().get() as u64;
        self.is_cut_off()
            && self.last_grant() <= revision
            && self.are_all_cut_off(|other| other.is_with_all && other.last_grant <= revision)
    }

    /// Classifies the current outage, if there is one.
    pub fn outage(&self) -> Outage {
        if self.staleness() < LONG_OUTAGE || !self.is_cut_off() {
            return Outage::None;
        } else if self.is_region_cut_off() {
            *self.last_region_cut.lock() = Some(Instant::now());
        }
        // The gateways do not get the home back at the same moment, and the first one ends no session for a while.
        if self
            .last_region_cut
            .lock()
            .is_some_and(|at| at.elapsed() < LONG_OUTAGE)
        {
            Outage::Region
        } else {
            Outage::Gateway
        }
    }

    /// Returns whether there is a new heartbeat for the neighbours.
    pub(crate) fn send_heartbeat_if_due(&self) -> bool {
        let is_cut_off = self.is_cut_off();
        // By then the replica shows whether they took effect.
        let staleness = self.staleness();
        self.unknown_grants
            .lock()
            .retain(|sent| sent.elapsed() < staleness + WRITE_TIMEOUT);
        let is_due = self.presence.lock().is_due(&self.name, is_cut_off);
        if is_due {
            let heartbeat = Heartbeat {
                name: self.name.clone(),
                node: self.config.agent.to_lowercase(),
                is_cut_off,
                is_with_all: self.are_all_cut_off(|_| true),
                last_grant: self.last_grant(),
                ..Heartbeat::default()
            };
            self.presence.lock().send(heartbeat);
        }
        is_due
    }

    /// Returns the region's live gateways.
    pub fn gateways(&self) -> Gateways {
        let is_cut_off = self.is_cut_off();
        let staleness = self.staleness();
        let presence = self.presence.lock();
        let mut nodes = self.catalog.read(|index| {
            let gateways = index.gateways(&self.region);
            gateways
                .map(|(name, gateway)| (name.to_owned(), gateway.node.clone()))
                .collect::<HashMap<_, _>>()
        });
        let heard = nodes
            .keys()
            .filter(|name| presence.of(name).is_some())
            .count();
        let settled = if is_cut_off {
            staleness >= LONG_OUTAGE && 2 * heard > nodes.len()
        } else {
            nodes.contains_key(&self.name)
                && self
                    .last_cut_off
                    .lock()
                    .is_none_or(|at| at.elapsed() >= SETTLE_DELAY)
        };
        let delay = if heard == nodes.len() || (is_cut_off && settled) {
            Some(Duration::ZERO)
        } else {
            settled.then_some(staleness)
        };
        let is_isolated = self.is_linked && is_cut_off && staleness >= LONG_OUTAGE && !settled;
        let unheard = nodes
            .keys()
            .filter(|name| is_isolated && **name != self.name && presence.of(name).is_none())
            .cloned()
            .collect();
        if is_cut_off && settled {
            nodes.clear();
        }
        nodes.extend(
            presence
                .alive()
                .map(|other| (other.name.clone(), other.node.clone())),
        );
        let own_node = self.config.agent.to_lowercase();
        let mut view = Gateways {
            own_name: self.name.clone(),
            own_node,
            delay,
            settled,
            unheard,
            ..Gateways::default()
        };
        for (name, node) in nodes {
            if node == view.own_node {
                view.local.insert(name.clone());
            }
            view.live.insert(name);
            *view.count_by_node.entry(node).or_default() += 1;
        }
        view
    }
}

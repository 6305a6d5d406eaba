//! [`Engine`], the handle through which the frontends use the replica and the home, and its settings.
//!
//! This file connects the engine's parts, and holds the state that several of them share. Other files add methods to
//! [`Engine`]: `monitor` starts it, `admission` admits reads, and `status` reports on it.
//!
//! Three rules that involve several parts are implemented here:
//!
//! - The response to a write waits briefly until the replica has the write ([`Engine::acknowledge`]).
//! - A probe that shows another cluster id, or a revision that has decreased, discards the replica (`record_probe`).
//! - A new epoch, which a move of the home starts, cancels the wait for writes that the move has lost
//!   ([`Engine::observe_epochs`]).

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicI64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use meridian_home::{
    CallError, Home, ResponseHeader,
    cluster::{Cluster, Credentials},
    is_after_epoch,
    keepalive::Renewal,
    load::{Destination, Load},
};
use meridian_keyspace::{Fingerprint, HistoryLimits, KeyScope, LeaseId, Revision, SharedKeyspace};
use meridian_revlog::{
    Epoch, Log, Position, Provenance,
    topology::{Topology, Trust},
};
use meridian_runtime::{
    TaskGroup,
    limits::{self, Account},
    trace::{Span, SpanKind},
};
use tokio::{sync::watch, time::Instant};

use crate::{
    auth::{AuthConfig, Authorizer},
    epoch::{EpochBase, LostPosition},
    floors::FloorProbes,
    forward::Forwarder,
    health::HomeHealth,
    keepalive::KeepAlives,
    mode::{Mode, ModeState},
    probe::{BoundedReads, ProbeResult, Probes},
    quota::{QuotaConfig, Quotas},
    replica::Replica,
    watch::{WatchStream, Watches},
};

/// How long a write's response waits for the replica. The log normally arrives with the response.
const APPLY_TIMEOUT: Duration = Duration::from_millis(250);

/// The home counts as reachable until its last response is older than the probe interval plus this grace period.
const PROBE_GRACE: Duration = Duration::from_secs(1);

/// How often a stream that requires a leader checks whether a failover is still possible.
const FAILOVER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Settings of an engine.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The node's name, from which its member id is derived.
    pub node: String,
    /// The node's region.
    pub region: String,
    /// How much history the replica keeps.
    pub history: HistoryLimits,
    /// How often an idle gateway fetches the home's revision to measure its staleness.
    pub probe_interval: Duration,
    /// How long probes must fail before clients are told that the home has no leader. While an automatic failover can
    /// still replace the home, the engine waits longer.
    pub no_leader_after: Duration,
    /// The interval of progress notifications on idle watches.
    pub progress_interval: Duration,
    /// The node's etcd login, for frontends that have their own access control.
    pub credentials: Option<Credentials>,
    /// Settings of local authorization.
    pub auth: AuthConfig,
    /// Verifies the topology records in the log and in snapshots.
    pub trust: Trust,
    /// The keys that this node's certificate allows. The replica holds no others.
    pub scope: KeyScope,
    /// Whether calls go directly to etcd, or through a hub at the home site.
    pub destination: Destination,
    /// Limits on what tenants may store and write.
    pub quotas: Vec<QuotaConfig>,
}

impl EngineConfig {
    /// Returns the default settings for a node.
    pub fn new(node: impl Into<String>, region: impl Into<String>) -> Self {
        Self {
            node: node.into(),
            region: region.into(),
            history: HistoryLimits {
                bytes: 256 << 20,
                revisions: 1_000_000,
            },
            probe_interval: Duration::from_millis(250),
            no_leader_after: Duration::from_secs(3),
            progress_interval: Duration::from_secs(5),
            credentials: None,
            auth: AuthConfig::default(),
            trust: Trust::without_ca(),
            scope: KeyScope::default(),
            destination: Destination::Etcd,
            quotas: Vec::new(),
        }
    }
}

/// The engine of one gateway.
pub struct Engine {
    pub(crate) config: EngineConfig,
    pub(crate) tasks: TaskGroup,
    member_id: u64,
    home: Arc<dyn Home>,
    cluster: Cluster,
    pub(crate) health: Arc<HomeHealth>,
    pub(crate) probes: ProbesByReader,
    pub(crate) mode: Arc<ModeState>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) watches: Arc<Watches>,
    auth: Arc<Authorizer>,
    keepalives: KeepAlives,
    quotas: Arc<Quotas>,
    writes: WriteRevisions,
}

/// The queues of probes. Each kind of [`Reader`](crate::Reader) has its own queue, because with authentication enabled
/// a probe must carry a login that the home accepts.
#[derive(Default)]
pub(crate) struct ProbesByReader {
    /// Probes without a login.
    pub(crate) anonymous: Probes,
    /// Probes with [`EngineConfig::credentials`].
    pub(crate) node: Probes,
    /// Probes with the login that reads the log, which is this node's login or that of its hub.
    pub(crate) authorized: Probes,
    /// Probes for the prefixes that have local reads (see `local_reads`).
    pub(crate) floors: FloorProbes,
    pub(crate) bounded_reads: BoundedReads,
}

/// Revisions of writes that passed through this gateway.
#[derive(Default)]
struct WriteRevisions {
    /// The newest write whose response was returned to a client.
    acknowledged: AtomicI64,
    /// The last write whose wait for the replica timed out.
    timed_out: AtomicI64,
}

/// Returns the member id of the gateway with this name. It is never zero.
pub fn member_id_of(node: &str) -> u64 {
    meridian_keyspace::fnv1a(node.as_bytes()).max(1)
}

// Configuration and components.
impl Engine {
    pub(crate) fn new(
        config: EngineConfig,
        home: Arc<dyn Home>,
        log: Arc<dyn Log>,
        tasks: TaskGroup,
    ) -> Self {
        let mode = Arc::<ModeState>::default();
        let replica = Arc::<Replica>::default();
        let auth = Authorizer::new(config.auth, mode.clone(), home.clone(), tasks.clone());
        let quotas = Quotas::new(&config.quotas, replica.clone(), auth.clone());
        let health = Arc::new(HomeHealth::new());
        let load = Load::new(config.destination, home.clone(), tasks.clone());
        let home: Arc<dyn Home> = Arc::new(Forwarder {
            health: health.clone(),
            home,
            load: Some((load, config.destination)),
            quotas: quotas.clone(),
            replica: replica.clone(),
            mode: mode.clone(),
            auth: auth.clone(),
        });
        Self {
            member_id: member_id_of(&config.node),
            cluster: Cluster::new(home.clone(), config.credentials.clone()),
            keepalives: KeepAlives::shared(&home, &health, &tasks),
            health,
            probes: ProbesByReader::default(),
            watches: Arc::new(Watches::new(
                replica.clone(),
                home.clone(),
                log,
                &config.scope,
                config.history.bytes / 2,
                tasks.clone(),
            )),
            auth,

            writes: WriteRevisions::default(),
            quotas,
            config,
            tasks,
            home,
            mode,
            replica,
        }
    }

    /// The node's name.
    pub fn node(&self) -> &str {
        &self.config.node
    }

    /// The node's region.
    pub fn region(&self) -> &str {
        &self.config.region
    }

    /// The keys that clients of this node may access.
    pub fn scope(&self) -> &KeyScope {
        &self.config.scope
    }

    /// Whether calls pass through a hub.
    pub fn has_hub(&self) -> bool {
        self.config.destination == Destination::Hub
    }

    /// The verifier of topology records.
    pub fn trust(&self) -> &Trust {
        &self.config.trust
    }

    /// How often an idle replica confirms that it is current.
    pub fn probe_interval(&self) -> Duration {
        self.config.probe_interval
    }

    /// The home, for calls on behalf of clients.
    pub fn home(&self) -> &Arc<dyn Home> {
        &self.home
    }

    /// The home, for calls with this node's login.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The local copy of the home's users and permissions.
    pub fn auth(&self) -> &Arc<Authorizer> {
        &self.auth
    }

    /// The quotas, which [`Engine::home`] applies.
    pub fn quotas(&self) -> &Arc<Quotas> {
        &self.quotas
    }

    /// Wraps `home` so that its calls count towards this node's quotas, and their authors are recorded. A hub uses
    /// this for the calls that it serves for other nodes.
    pub fn with_quotas(&self, home: Arc<dyn Home>) -> Arc<dyn Home> {
        let quotas = self.quotas.clone();
        let replica = self.replica.clone();
        Arc::new(Forwarder {
            home,
            load: None,
            quotas,
            replica,
            mode: self.mode.clone(),
            auth: self.auth.clone(),
            health: self.health.clone(),
        })
    }

    /// The keepalive streams to the home.
    pub fn keepalives(&self) -> &KeepAlives {
        &self.keepalives
    }

    /// Like [`KeepAlives::renew`], but uses this node's login if the home may require one.
    pub async fn renew_as_node(&self, lease: LeaseId) -> Result<Renewal, CallError> {
        if self.mode() == Mode::Local {
            return self.keepalives.renew(lease, limits::current_origin()).await;
        }
        let leases = [lease];
        let renewals = self
            .keepalives
            .repeat(|| self.cluster.lease_keep_alive(&leases))
            .await;
        renewals?.pop().ok_or_else(CallError::connection_lost)
    }

    /// Opens a watch stream whose watchers and queued events count towards the limits of `account`.
    pub fn open_watch_stream(&self, account: Option<&Arc<Account>>) -> WatchStream {
        WatchStream::new(self.watches.clone(), account, self.config.progress_interval)
    }
}

// The mode and the state of the home.
impl Engine {
    /// Returns the current mode.
    #[inline]
    pub fn mode(&self) -> Mode {
        self.mode.get()
    }

    /// Waits until the mode is `mode`.
    pub async fn wait_for_mode(&self, mode: Mode) {
        self.mode.wait_for(|current| *current == mode).await;
    }

    /// Waits until the mode differs from `mode`, and returns it.
    pub async fn wait_for_mode_change(&self, mode: Mode) -> Mode {
        self.mode.wait_for(|current| *current != mode).await
    }

    /// Whether the home has authentication enabled, as far as this gateway has detected.
    #[inline]
    pub fn requires_auth(&self) -> bool {
        self.mode() == Mode::Authorizing
    }

    /// Whether the home requires a login, and this node has no login with enough permissions. The frontends that
    /// depend on the node's login then serve no client.
    pub fn lacks_login(&self) -> bool {
        self.requires_auth()
            && (self.cluster().user().is_none() || self.mode.login_lacks_permission.load(SeqCst))
    }

    /// Stops anonymous reads at once, because a client has enabled authentication.
    pub fn note_auth_enabled(&self) {
        self.mode.require_auth();
    }

    /// Whether the home's leader has responded within [`EngineConfig::no_leader_after`].
    pub fn home_responds(&self) -> bool {
        self.health.leader_seen().elapsed() < self.config.no_leader_after
    }

    /// Returns how long an automatic failover may take. See [`Home::failover_timeout`].
    pub fn failover_timeout(&self) -> Duration {
        self.home.failover_timeout()
    }

    /// Whether clients should see a leader: the home responds, or an automatic failover can still replace it.
    pub fn has_leader(&self) -> bool {
        let silence = self.health.leader_seen().elapsed();
        silence < self.config.no_leader_after || silence < self.failover_timeout()
    }

    /// Waits until [`Engine::has_leader`] is false.
    pub async fn leader_lost(&self) {
        // Many streams wait here, so they poll instead of being woken by every probe.
        while self.has_leader() {
            let expiry = self.health.leader_seen() + self.config.no_leader_after;
            let now = Instant::now();
            tokio::time::sleep_until(if expiry > now {
                expiry
            } else {
                now + FAILOVER_POLL_INTERVAL
            })
            .await;
        }
    }

    /// Returns the header for a local response at the replica's current revision.
    pub fn header(&self) -> ResponseHeader {
        self.header_at(self.revision())
    }

    #[inline]
    pub(crate) fn header_at(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.health.cluster_id.load(Relaxed),
            member_id: self.member_id,
            raft_term: self.health.raft_term.load(Relaxed),
            revision,
        }
    }

    /// Records a raft term from a response of the home. Returns the term to present to clients, which
    /// never decreases, although the home's members can lag behind each other.
    pub fn observe_term(&self, term: u64) -> u64 {
        match self.health.raft_term.load(Relaxed) {
            known if known >= term => known,
            _ => self.health.raft_term.fetch_max(term, Relaxed).max(term),
        }
    }

    /// Updates the staleness, and invalidates the replica if the home was replaced or restored.
    pub(crate) fn record_probe(&self, result: &ProbeResult) {
        let Ok(probe) = result else { return };
        let cluster = probe.header.cluster_id;
        let revision = probe.header.revision;
        self.observe_term(probe.header.raft_term);
        let previous = self.health.cluster_id.swap(cluster, Relaxed);
        let has_regressed = self.replica().is_some_and(|keyspace| {
            let mut detector = self.health.regression.lock();
            detector.observe(Instant::now(), probe, keyspace.revision())
        });
        if has_regressed || (previous != 0 && previous != cluster) {
            tracing::error!(
                replica = %self.revision(), home = %revision,
                cluster = format!("{cluster:x}"), previous_cluster = format!("{previous:x}"),
                "the home's cluster id changed or its revision decreased; check whether it was restored from a backup"
            );
            self.invalidate_replica();
        }
        // A probe from an epoch that this node has not seen yet cannot confirm that the replica is current, because the new home
        // may have used the replica's revision numbers for other changes. A probe that is ahead of the replica is recorded in any
        // case: it confirms nothing until the replica has reached its revision.
        if revision > self.revision() || !is_after_epoch(&probe.header, self.epoch()) {
            self.replica.freshness.record_probe(probe.sent, revision);
        }
    }
}

// The replica.
impl Engine {
    /// Returns the replica, if it is loaded. This bypasses read levels and authorization.
    pub fn replica(&self) -> Option<Arc<SharedKeyspace>> {
        self.replica.keyspace()
    }

    /// Returns the replica's revision; zero until it is loaded.
    pub fn revision(&self) -> Revision {
        self.replica.revision()
    }

    /// Returns how long ago the replica was last confirmed current; `None` before the first probe.
    pub fn staleness(&self) -> Option<Duration> {
        Some(self.replica.freshness.as_of()?.elapsed())
    }

    /// Returns what this gateway has learned about the home. A node that copies this replica receives that too.
    pub fn provenance(&self) -> Provenance {
        let header = self.header();
        let mode = self.mode();
        let is_accepted = self.mode.login_accepted.load(SeqCst);
        Provenance {
            cluster_id: header.cluster_id,
            raft_term: header.raft_term,
            staleness: self.staleness(),
            auth_enabled: match mode {
                Mode::Starting => None,
                Mode::Local => Some(false),
                Mode::Authorizing => Some(true),
            },
            accepted_user: if is_accepted { self.user() } else { None },
        }
    }

    /// Takes over what a neighbour had learned about the home, after this gateway has copied that neighbour's replica.
    ///
    /// A gateway that starts while the home is unreachable can then serve the same readers as its neighbour. The
    /// home's first response overrules the copied state. Permissions are not copied, so etcd users must wait.
    pub(crate) fn adopt(&self, source: &Provenance) {
        let Some(auth_enabled) = source.auth_enabled else {
            return;
        };
        if source.cluster_id == 0 {
            return;
        }
        let cluster_id = &self.health.cluster_id;
        let known = cluster_id.compare_exchange(0, source.cluster_id, SeqCst, SeqCst);
        // The neighbour's state may describe a cluster that is no longer the home.
        if self.replacements() > 0 || known.is_err_and(|known| known != source.cluster_id) {
            return;
        }
        if known.is_ok() {
            self.observe_term(source.raft_term);
        }
        if !auth_enabled {
            self.mode.transition(Mode::Starting, Mode::Local);
        } else if self.mode.transition(Mode::Starting, Mode::Authorizing)
            && source.accepted_user.is_some()
            && source.accepted_user == self.user()
        {
            self.mode.login_accepted.store(true, SeqCst);
        }
    }

    fn user(&self) -> Option<String> {
        Some(self.config.credentials.as_ref()?.user().to_owned())
    }

    /// Returns the oldest revision that is served from memory; `None` until the replica is loaded.
    pub fn oldest_revision(&self) -> Option<Revision> {
        let backfilled = self.watches.oldest_backfilled();
        Some(self.replica()?.read(|keyspace| {
            let floor = keyspace.floor();
            backfilled.map_or(floor, |first| first.clamp(keyspace.compacted(), floor))
        }))
    }

    /// Compacts the replica, because the home was compacted up to `revision`.
    pub fn note_compaction(&self, revision: Revision) {
        self.replica.compact(revision);
    }

    /// How many times the home was restored or replaced. Revisions from before and after a replacement are not comparable.
    #[inline]
    pub fn replacements(&self) -> u64 {
        self.replica.replacements.load(SeqCst)
    }

    /// Subscribes to [`Engine::replacements`].
    pub fn home_replaced(&self) -> watch::Receiver<u64> {
        self.replica.home_replaced.subscribe()
    }

    /// Returns the fingerprint of a recent put in the replica, or `None` if no recent put is suitable.
    pub fn last_write(&self) -> Option<Fingerprint> {
        self.replica.last_write()
    }

    /// Discards the replica because it has a different history from the home. The engine rebuilds it
    /// from a snapshot and cancels its watches.
    pub fn discard_replica(&self) {
        if self.replica().is_some() {
            tracing::error!(replica = %self.revision(),
                "the home no longer has writes that this node received; check whether it was restored from a backup");
            self.invalidate_replica();
        }
    }

    fn invalidate_replica(&self) {
        self.replica.invalidate();
        *self.health.regression.lock() = Default::default();
        self.mode.transition(Mode::Local, Mode::Starting);
    }

    /// Waits until the replica has applied a write, so that every connection sees it, as on an etcd member.
    ///
    /// The wait is short, and ends well before `deadline`. If it times out, readers can detect the
    /// missing write with [`Engine::misses_acknowledged_write`].
    pub async fn acknowledge(&self, revision: Revision, deadline: Option<Instant>) {
        // A missing or lagging replica must not delay every write. After a timeout, writes skip the wait. Waiting resumes once the
        // replica has applied the write that timed out. It does not require the newest write, because under constant load the
        // replica might never catch up with the newest write.
        //
        // The home may have lost the write that timed out. `discard_writes_after` then lowers `acknowledged`, so take the minimum.
        let timed_out = Revision::new(self.writes.timed_out.load(Relaxed));
        if self.replica.is_loaded() && timed_out.min(self.acknowledged()) <= self.revision() {
            let now = Instant::now();
            let _span = Span::child("wait for replica", SpanKind::Internal)
                .with("meridian.revision", revision);
            let wait = deadline.map_or(APPLY_TIMEOUT, |at| APPLY_TIMEOUT.min((at - now) / 2));
            if !self.replica.wait_for(revision, now + wait).await {
                self.writes.timed_out.store(revision.get(), Relaxed);
            }
        }
        self.writes.acknowledged.fetch_max(revision.get(), SeqCst);
    }

    /// The highest revision passed to [`Engine::acknowledge`].
    #[inline]
    pub fn acknowledged(&self) -> Revision {
        Revision::new(self.writes.acknowledged.load(SeqCst))
    }

    /// Whether the replica lacks an acknowledged write. Returns false if the replica is not loaded.
    /// Also returns false if the home is unreachable, so that local reads continue during an outage.
    #[inline]
    pub fn misses_acknowledged_write(&self) -> bool {
        self.acknowledged() > self.revision()
            && self.replica.is_loaded()
            && self.health.leader_seen().elapsed() < self.config.probe_interval + PROBE_GRACE
    }

    /// Stops expecting acknowledged writes after `revision`, because the home has lost them.
    pub(crate) fn discard_writes_after(&self, revision: Revision) {
        self.writes.acknowledged.fetch_min(revision.get(), SeqCst);
    }
}

// Epochs.
impl Engine {
    /// Returns the newest known epoch; zero if the home has no topology record.
    #[inline]
    pub fn epoch(&self) -> Epoch {
        self.replica.epochs.newest()
    }

    /// The epoch of the last topology record that the replica has applied.
    /// [`Engine::epoch`] is later if a link has announced a move that the log has not delivered yet.
    pub fn replica_epoch(&self) -> Epoch {
        let record = self.replica.topology.borrow();
        record.as_ref().map_or(Epoch::ZERO, Topology::epoch)
    }

    /// An epoch whose log contains the replica's current state.
    ///
    /// When the home moves, this value changes after any rollback, and before the first revision of the new epoch becomes visible.
    /// [`Engine::replica_epoch`] does not guarantee that order.
    ///
    /// If this method returns the same epoch before and after a read, that epoch and the revision of the read
    /// together identify the state that was read, also across failovers.
    #[inline]
    pub fn state_epoch(&self) -> Epoch {
        Epoch::new(self.replica.state_epoch.load(SeqCst))
    }

    /// Subscribes to the last topology record that the replica has applied.
    pub fn topology(&self) -> watch::Receiver<Option<Topology>> {
        self.replica.topology.subscribe()
    }

    /// Records the epochs of a verified topology record, which need not be in the log yet.
    pub fn observe_topology(&self, record: &Topology) {
        self.observe_epochs(self.replica.epochs.record_lineage(record));
    }

    /// Records epochs in any order. The replica then rolls back any revisions that a failover has lost.
    pub fn observe_epochs(&self, starts: impl IntoIterator<Item = EpochBase>) {
        if let Some(epoch) = self.replica.epochs.insert(starts) {
            let revision = self.acknowledged();
            if let Some(start) = self.replica.epochs.divergence(Position { epoch, revision }) {
                self.discard_writes_after(start.base.previous());
            }
        }
    }

    /// If a failover has lost `position`, returns where the logs diverged.
    pub fn find_lost(&self, position: Position) -> Option<LostPosition> {
        let diverged_at = self.replica.epochs.divergence(position)?;
        Some(LostPosition {
            position,
            diverged_at,
        })
    }

    /// Returns the last revision up to `position` that no failover has lost.
    #[inline]
    pub fn surviving_revision(&self, position: Position) -> Revision {
        if position.epoch == self.epoch() {
            position.revision
        } else {
            self.replica.epochs.surviving_revision(position)
        }
    }
}

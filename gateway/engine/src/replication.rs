//! Keeps the replica, the gateway's in-memory copy of the home's keys, current.
//!
//! One task, the `Replicator`, is the only writer of the replica. It repeats these steps:
//!
//! 1. It downloads a snapshot, builds a keyspace and the frontends' [`DerivedState`] from it, and then installs the
//!    keyspace. The previous replica keeps serving until then, unless it contains lost revisions.
//! 2. It follows the log from the next revision on. Each revision goes to the keyspace, the derived state and the
//!    watchers. Only then are the reads that wait for that revision woken.
//! 3. If the log fails or stalls, it opens the log again. Before that, it checks that the home still has the
//!    replica's last write, because the home may have been restored from a backup.
//! 4. If a failover has lost revisions that the replica contains, it undoes those revisions from the replica's own
//!    history, and continues with step 2.
//!
//! It returns to step 1 only if the home has compacted revisions that the replica lacks, if the home was replaced, or
//! if the history does not reach back far enough for step 4.
//!
//! Readers must never see a partial snapshot, a replica that is ahead of the derived state, or a mixture of two
//! homes' histories.

use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use futures_util::StreamExt;
use meridian_home::{Anomaly, Follower, Watchdog};
use meridian_keyspace::{
    Change, Commit, Fingerprint, Keyspace, Record, Revision, RewindError, SharedKeyspace,
};
use meridian_revlog::{
    Epoch, Log, LogError, Position, Provenance,
    topology::{
        Topology, {self},
    },
};
use meridian_runtime::{Backoff, spawn_blocking};
use metrics::{counter, gauge};
use tokio::{sync::Notify, time::Instant};

use crate::{
    engine::Engine,
    epoch::EpochBase,
    health::Outage,
    metrics::{
        HANDLES, {self as names},
    },
    mode::Mode,
    replica::BootstrapProgress,
    stamps::LAG_MIN,
    watch::LostTail,
};

const MIN_BACKOFF: Duration = Duration::from_millis(25);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for opening the log or a snapshot, and for each page of a snapshot. It is twice the `Home`'s own page timeout.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(50);

/// The log is reopened if it delivers nothing for two such intervals while the home is ahead. Two intervals
/// leave time for etcd's largest default request (1.5 MiB), which takes 12 s at 1 Mbit/s.
const STALL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 100 } else { 8000 });

/// The stall interval grows up to this limit, because a revision can be much larger than the request that created it.
const STALL_INTERVAL_MAX: Duration = Duration::from_secs(512);

const REVISIONS_PER_YIELD: usize = 256;

/// How long open scans may delay a rollback before the replica is rebuilt instead.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(1);
const ROLLBACK_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// State that a frontend derives from the replica, such as an index.
///
/// It is updated before waiting reads are admitted at a revision. The calls are never concurrent.
pub trait DerivedState: Send + Sync + 'static {
    /// Rebuilds the state from a new or rolled-back replica. May block.
    fn rebuild(&self, keyspace: &Arc<SharedKeyspace>);

    /// Runs after `rebuild`, once new reads no longer see the previous replica.
    fn on_installed(&self) {}

    /// Applies the next revision. Must be fast, because reads wait for it.
    fn apply(&self, change: &Arc<Change>);
}

pub(crate) struct Replicator {
    engine: Arc<Engine>,
    log: Arc<dyn Log>,
    derived: Vec<Arc<dyn DerivedState>>,
    /// The value of [`Engine::replacements`] when the installed snapshot was requested.
    replacements: u64,
    /// Notified whenever a snapshot has been installed.
    pub(crate) installed: Arc<Notify>,
}

/// The keyspace that is being served, and its replication state.
struct InstalledReplica {
    keyspace: Arc<SharedKeyspace>,
    epoch: Epoch,
    last_rollback: Option<EpochBase>,
    /// The revision at which an error was last logged. A failure that repeats there is not logged again.
    error_logged_at: Option<Revision>,
    watchdog: Watchdog,
}

/// When to open the log again.
enum Retry {
    Now,
    Later,
}

/// Why the replica needs a new snapshot.
#[derive(Debug, thiserror::Error)]
enum RebuildReason {
    #[error("the home has compacted revisions that the replica lacks")]
    Compacted,
    #[error("the home was restored or replaced")]
    HomeReplaced,
    #[error("cannot roll back to revision {}, where epoch {} began", .0.base, .0.epoch)]
    Diverged(EpochBase),
}

impl Replicator {
    pub(crate) fn new(
        engine: Arc<Engine>,
        log: Arc<dyn Log>,
        derived: Vec<Arc<dyn DerivedState>>,
    ) -> Self {
        Self {
            engine,
            log,
            derived,
            replacements: 0,
            installed: Arc::default(),
        }
    }

    /// Loads a snapshot and follows the log, and starts over when the replica needs a new snapshot.
    ///
    /// Snapshots and the log have separate backoffs, so that failures of snapshots do not delay the log, or the reverse.
    pub(crate) async fn run(mut self) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut outage = Outage::default();
        loop {
            let result = self.bootstrap().await;
            *self.engine.replica.bootstrap.lock() = None;
            match result {
                Ok(mut replica) => {
                    let loaded = replica.keyspace.revision();
                    let reason = self.follow_until_rebuild(&mut replica).await;
                    tracing::warn!(%reason, "rebuilding the replica from a snapshot");
                    counter!(names::REBUILDS).increment(1);
                    outage = Outage::default();
                    // A snapshot that was followed by no revision made no progress, so the backoff keeps growing.
                    if replica.keyspace.revision() > loaded {
                        backoff.reset();
                    }
                }
                Err(error) => {
                    if outage.should_warn() {
                        tracing::warn!(%error, "snapshot failed; retrying");
                    }
                    self.require_auth_if_denied(&error);
                }
            }
            backoff.pause().await;
        }
    }

    async fn follow_until_rebuild(&self, state: &mut InstalledReplica) -> RebuildReason {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            match self.resume(state, &mut backoff).await {
                Ok(Retry::Now) => {}
                Ok(Retry::Later) => {
                    let has_diverged = || {
                        self.divergence(state.epoch, state.keyspace.revision())
                            .is_some()
                    };
                    tokio::select! {
                        () = backoff.pause() => {}
                        () = self.engine.replica.epochs.wait_until(has_diverged) => {}
                    }
                }
                Err(reason) => return reason,
            }
        }
    }

    fn require_auth_if_denied(&self, error: &LogError) {
        if matches!(error, LogError::Denied(_)) {
            self.engine.mode.require_auth();
        }
    }

    /// Downloads a snapshot and installs it as the replica.
    async fn bootstrap(&mut self) -> Result<InstalledReplica, LogError> {
        let started = Instant::now();
        let replacements = self.engine.replacements();
        let (revision, records, provenance) = self.download().await?;
        let writes = records.iter().filter(|record| Fingerprint::accepts(record));
        let newest = writes.max_by_key(|record| record.mod_revision());
        *self.engine.replica.snapshot_write.lock() = newest.map(|r| Fingerprint::new(revision, r));
        let keys = records.len();
        let limits = self.engine.config.history;
        let restored = spawn_blocking(move || Keyspace::restore(limits, revision, records));
        let keyspace = Arc::new(SharedKeyspace::new(restored.await.map_err(unavailable)?));
        // The derived state is rebuilt first, so that readers never see a replica that is ahead of it.
        self.rebuild_derived(&keyspace).await?;
        let epoch = self.epoch_of(&keyspace);
        self.discard_if_diverged();
        self.engine.replica.state_epoch.store(epoch.get(), SeqCst);
        // A snapshot of a neighbour's replica is as stale as that replica was. A snapshot of the home is current.
        let as_of = match &provenance {
            Some(source) => source.staleness.and_then(|age| started.checked_sub(age)),
            None => Some(started),
        };
        self.install(&keyspace, as_of, replacements)?;
        provenance.inspect(|source| self.engine.adopt(source));
        let took_ms = started.elapsed().as_millis() as u64;
        tracing::info!(%revision, keys, took_ms, "replica loaded");
        gauge!(names::BOOTSTRAP_SECONDS).set(started.elapsed());
        Ok(InstalledReplica {
            keyspace,
            epoch,
            last_rollback: None,
            error_logged_at: None,
            watchdog: Watchdog::new(STALL_INTERVAL, STALL_INTERVAL_MAX),
        })
    }

    async fn download(&self) -> Result<(Revision, Vec<Record>, Option<Provenance>), LogError> {
        let started = Instant::now();
        let mut snapshot = with_source_timeout(self.log.snapshot()).await??;
        let revision = snapshot.revision;
        let keys_total = snapshot.keys_total;
        let mut records = Vec::new();
        let mut keys_done = 0;
        let mut logged = started;
        while keys_done <= keys_total
            && let Some(page) = with_source_timeout(snapshot.pages.next()).await?
        {
            records.extend(page?);
            keys_done = records.len() as u64;
            *self.engine.replica.bootstrap.lock() = Some(BootstrapProgress {
                keys_done,
                keys_total,
            });
            if logged.elapsed() >= PROGRESS_LOG_INTERVAL {
                logged = Instant::now();
                let keys_per_second = (keys_done as f64 / started.elapsed().as_secs_f64()) as u64;
                tracing::info!(keys_done, keys_total, keys_per_second, "loading snapshot");
            }
        }
        if keys_done != keys_total {
            let text = format!("snapshot {revision} has {keys_done} of {keys_total} keys");
            return Err(unavailable(text));
        }
        Ok((revision, records, snapshot.provenance))
    }

    async fn rebuild_derived(&self, keyspace: &Arc<SharedKeyspace>) -> Result<(), LogError> {
        let derived = self.derived.clone();
        let keyspace = Arc::clone(keyspace);
        let rebuild = move || derived.iter().for_each(|state| state.rebuild(&keyspace));
        spawn_blocking(rebuild).await.map_err(unavailable)
    }

    /// Installs a snapshot as the replica.
    ///
    /// The snapshot has all writes that were acknowledged before `as_of`, so it also counts as a probe.
    /// `replacements` is the value of [`Engine::replacements`] from before the download.
    fn install(
        &mut self,
        keyspace: &Arc<SharedKeyspace>,
        as_of: Option<Instant>,
        replacements: u64,
    ) -> Result<(), LogError> {
        let replica = &self.engine.replica;
        let revision = keyspace.revision();
        let is_same_history = replacements == self.replacements && revision >= replica.revision();
        if !is_same_history {
            replica.reset_to(Revision::ZERO);
            self.engine.discard_writes_after(Revision::ZERO);
        }
        if let Some(as_of) = as_of {
            replica.freshness.record_probe(as_of, revision);
        }
        if !replica.install(keyspace, replacements) {
            return Err(unavailable("the home was replaced during the snapshot"));
        }
        self.replacements = replacements;
        if is_same_history {
            self.engine.watches.dispatcher.lock().skip_to(revision)
        } else {
            self.engine.watches.dispatcher.lock().reset(revision)
        }
        let now_ms = self.engine.replica.stamps.lock().now_ms();
        self.engine.replica.stamps.lock().restart(revision, now_ms);
        self.publish(keyspace);
        self.installed.notify_one();
        self.derived.iter().for_each(|state| state.on_installed());
        Ok(())
    }

    fn publish(&self, keyspace: &SharedKeyspace) {
        self.engine.replica.publish(keyspace);
        HANDLES.applied.increment(1);
    }

    /// Rolls back lost revisions, then applies the log until it fails.
    async fn resume(
        &self,
        state: &mut InstalledReplica,
        backoff: &mut Backoff,
    ) -> Result<Retry, RebuildReason> {
        let engine = &self.engine;
        let keyspace = &state.keyspace;
        if let Some(start) = self.divergence(state.epoch, keyspace.revision()) {
            self.roll_back(keyspace, start).await?;
            // If the same rollback repeats, the source of the log has not seen the move yet, and has sent the lost
            // revisions again. Retrying at once would be a busy loop.
            if state.last_rollback.replace(start) == Some(start) {
                return Ok(Retry::Later);
            }
            backoff.reset();
        }
        if let Some(record) = self.topology_in(keyspace) {
            self.adopt_topology(record);
        }
        let has_diverged = || {
            self.divergence(engine.replica_epoch(), keyspace.revision())
                .is_some()
        };
        let mut replaced = engine.home_replaced();
        let error = tokio::select! {
            result = self.follow(keyspace, &mut state.watchdog, backoff) => result.err(),
            () = engine.replica.epochs.wait_until(has_diverged) => None,
            _ = replaced.wait_for(|count| *count != self.replacements) => return Err(RebuildReason::HomeReplaced),
        };
        state.epoch = engine.replica_epoch();
        match error {
            _ if engine.replacements() != self.replacements => Err(RebuildReason::HomeReplaced),
            None => Ok(Retry::Now),
            Some(LogError::Compacted { .. }) => Err(RebuildReason::Compacted),
            Some(LogError::Diverged { epoch, base }) => {
                let start = EpochBase { epoch, base };
                engine.observe_epochs([start]);
                if has_diverged() {
                    Ok(Retry::Now)
                } else {
                    Err(RebuildReason::Diverged(start))
                }
            }
            Some(error @ (LogError::Denied(_) | LogError::Unavailable(_))) => {
                let from = keyspace.revision().next();
                if state.error_logged_at.replace(from) != Some(from) {
                    tracing::info!(%error, %from, "log stream ended; resuming");
                }
                self.require_auth_if_denied(&error);
                Ok(Retry::Later)
            }
        }
    }

    async fn follow(
        &self,
        keyspace: &SharedKeyspace,
        watchdog: &mut Watchdog,
        backoff: &mut Backoff,
    ) -> Result<Infallible, LogError> {
        if let Some(write) = self.engine.last_write()
            && with_source_timeout(self.log.has_lost(&write)).await??
        {
            self.engine.discard_replica();
            return Err(unavailable("the home has lost the replica's last write"));
        }
        let from = keyspace.revision().next();
        let epoch = self.engine.replica_epoch();
        let follower = Follower::open(&*self.log, from, Some(epoch), SOURCE_TIMEOUT).await?;
        let mut follower = follower.on_anomaly(|anomaly| match anomaly {
            Anomaly::Duplicate => counter!(names::DUPLICATES).increment(1),
            Anomaly::Gap => counter!(names::GAPS).increment(1),
        });
        counter!(names::LOGS_OPENED).increment(1);
        let missing = || async { self.engine.replica.freshness.missing_revision() };
        loop {
            let commits = watchdog.next(&mut follower, missing).await?;
            backoff.reset();
            for (count, commit) in (1..).zip(commits) {
                self.apply(keyspace, commit)?;
                if count % REVISIONS_PER_YIELD == 0 {
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    fn apply(&self, keyspace: &SharedKeyspace, commit: Commit) -> Result<(), LogError> {
        let engine = &self.engine;
        let revision = commit.revision;
        let current = engine.replica_epoch();
        // The first revision of an epoch carries the topology record, the key that names the home and the epoch.
        // Deleting that key does not end an epoch.
        let is_topology = |put: &&Record| put.key() == topology::KEY && !put.is_tombstone();
        let record = commit.records.iter().find(is_topology);
        let record = record.and_then(|put| engine.trust().read_key(put));
        let epoch = record.as_ref().map_or(current, Topology::epoch);
        if current < engine.epoch() && self.divergence(epoch, revision).is_some() {
            counter!(names::GAPS).increment(1);
            let text = format!("the source sent revision {revision}, which was lost in a failover");
            return Err(unavailable(text));
        }
        // Epochs never decrease within one log, so a record of an earlier epoch is ignored.
        let record = if epoch >= current { record } else { None };
        if let Some(record) = &record {
            engine.observe_topology(record);
            engine.replica.state_epoch.store(epoch.get(), SeqCst);
        }
        let change = keyspace.apply(commit).expect("revisions are consecutive");
        if let Some(record) = record {
            if record.base == revision.get() {
                engine.watches.dispatcher.lock().begin_epoch(revision);
                engine.replica.stamps.lock().discard_from(revision);
            }
            self.adopt_topology(record);
        }
        let staleness = engine.staleness();
        let mut stamps = engine.replica.stamps.lock();
        let now_ms = stamps.now_ms();
        stamps.note_applied(revision, now_ms);
        if let Some(lag) = staleness.filter(|lag| *lag > LAG_MIN + engine.probe_interval()) {
            stamps.note_lag(now_ms.saturating_sub(lag.as_millis() as u64)..now_ms);
        }
        drop(stamps);
        self.derived.iter().for_each(|state| state.apply(&change));
        engine.watches.dispatcher.lock().dispatch(&change);
        self.publish(keyspace);
        Ok(())
    }

    fn topology_in(&self, keyspace: &SharedKeyspace) -> Option<Topology> {
        let record = keyspace.read(|keyspace| keyspace.get(topology::KEY).cloned())?;
        self.engine.trust().read_key(&record)
    }

    fn adopt_topology(&self, record: Topology) {
        self.engine.observe_topology(&record);
        let topology = &self.engine.replica.topology;
        topology.send_if_modified(|current| current.replace(record) != *current);
    }

    /// Returns the epoch of the topology record in `keyspace`. Without that record, returns the last epoch in the log.
    fn epoch_of(&self, keyspace: &SharedKeyspace) -> Epoch {
        let record = self.topology_in(keyspace);
        let record = record.inspect(|record| self.engine.observe_topology(record));
        record.map_or(self.engine.replica_epoch(), |record| record.epoch())
    }

    fn divergence(&self, epoch: Epoch, revision: Revision) -> Option<EpochBase> {
        let epochs = &self.engine.replica.epochs;
        epochs.divergence(Position { epoch, revision })
    }

    /// Removes the revisions from `start.base` on. If that fails, the whole keyspace is discarded.
    async fn roll_back(
        &self,
        keyspace: &Arc<SharedKeyspace>,
        start: EpochBase,
    ) -> Result<(), RebuildReason> {
        let mode = &self.engine.mode;
        let replica = &self.engine.replica;
        // This flag is set before the mode changes, so that `track_mode` cannot return to local mode during the rollback.
        replica.is_rolling_back.store(true, SeqCst);
        let was_local = mode.transition(Mode::Local, Mode::Starting);
        let tail = lost_tail(keyspace, start);
        let rewound = rewind(keyspace, start.base.previous()).await;
        if let Err(error) = &rewound {
            tracing::warn!(%error, "replica rollback failed");
            replica.keyspace.store(None);
        }
        self.record_loss(start, &tail);
        replica.stamps.lock().discard_from(start.base);
        let is_usable = rewound.is_ok() && self.rebuild_derived(keyspace).await.is_ok();
        replica.is_rolling_back.store(false, SeqCst);
        if is_usable && was_local {
            mode.transition(Mode::Starting, Mode::Local);
        }
        if !is_usable {
            return Err(RebuildReason::Diverged(start));
        }
        self.derived.iter().for_each(|state| state.on_installed());
        Ok(())
    }

    /// Discards the old replica if the new snapshot reveals a failover that lost some of its revisions.
    fn discard_if_diverged(&self) {
        if let Some(old) = self.engine.replica()
            && let Some(start) = self.divergence(self.epoch_of(&old), old.revision())
        {
            self.engine.mode.transition(Mode::Local, Mode::Starting);
            self.engine.replica.keyspace.store(None);
            self.record_loss(start, &lost_tail(&old, start));
        }
    }

    /// Moves the replica's position and the watchers back to the last revision that survived a failover.
    fn record_loss(&self, start: EpochBase, tail: &LostTail) {
        let engine = &self.engine;
        let from = self.engine.revision();
        let to = start.base.previous();
        engine.replica.reset_to(to);
        *engine.health.regression.lock() = Default::default();
        let watches_canceled = engine.watches.dispatcher.lock().roll_back(start, tail);
        counter!(names::ROLLBACKS).increment(1);
        counter!(names::WATCHES_LOST).increment(watches_canceled);
        tracing::warn!(epoch = %start.epoch, %from, %to, watches_canceled, "revisions lost in a failover");
    }
}

fn lost_tail(keyspace: &SharedKeyspace, start: EpochBase) -> LostTail {
    keyspace.read(|keyspace| LostTail {
        changes: keyspace.changes(start.base).cloned().collect(),
        complete_from: keyspace.first_change(),
    })
}

/// Undoes the revisions after `to`. Waits briefly for range scans that are still reading those revisions.
async fn rewind(keyspace: &SharedKeyspace, to: Revision) -> Result<(), RewindError> {
    let started = Instant::now();
    loop {
        match keyspace.rewind(to) {
            Err(RewindError::Pinned { .. }) if started.elapsed() < ROLLBACK_TIMEOUT => {}
            result => return result,
        }
        tokio::time::sleep(ROLLBACK_RETRY_INTERVAL).await;
    }
}

async fn with_source_timeout<T>(work: impl Future<Output = T>) -> Result<T, LogError> {
    let result = tokio::time::timeout(SOURCE_TIMEOUT, work).await;
    result.map_err(|_| unavailable("the log source timed out"))
}

fn unavailable(reason: impl ToString) -> LogError {
    LogError::Unavailable(reason.to_string())
}

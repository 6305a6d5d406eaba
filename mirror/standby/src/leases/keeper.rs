//! [`LeaseKeeper`]: grants, renews and revokes the standby's copies of the home's etcd leases.
//!
//! The home's log shows which lease a key has, but contains neither grants nor revocations. The keeper fills that gap:
//!
//! 1. Before the mirror writes a key with a lease, it calls [`LeaseKeeper::ensure`]. The keeper reads the TTL at the home, and
//!    grants the lease with that TTL plus the *hold*, extra time that covers an outage of the mirror.
//! 2. One background loop renews the leases.
//! 3. Another loop compares them with the home's list, to find new leases without keys, and leases that have ended.
//! 4. Between its writes, the mirror calls [`LeaseKeeper::sweep`], which revokes the ended leases.
//!
//! None of this may create a revision on the standby. So the keeper never revokes a lease that has keys: the deletion of those keys
//! must arrive through the log.
//!
//! The *marker*, a reserved lease, records the hold. A promotion of the standby revokes the marker, and the keeper then stops.

use std::{
    collections::BTreeSet,
    mem,
    sync::{
        Arc, Once,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_advice::Advice;
use meridian_home::{
    CallError, Outcome, ResponseHeader,
    cluster::{Cluster, is_lease_id_taken},
    durability::LeaseChange,
    keepalive::Renewal,
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_runtime::{TaskGroup, tick};
use parking_lot::Mutex;
use tokio::{
    sync::{OnceCell, RwLock, watch},
    time::{
        Instant, sleep, {self},
    },
};
use tonic::Code;

use super::{
    extension,
    hold::{
        Hold, LOGICAL_MARKER, MARKER, OVERRIDE_BASE_S, OVERRIDE_MAX_S, hold_of_marker, is_promoted,
        marker_ttl, original_ttl, override_id, override_ttl, read_marker, standby_ttl,
    },
    renew::{RENEW_BATCH, renew_batch},
    table::{LeaseTable, renew_interval},
};
use crate::retry::{Retry, unavailable};

const RENEW_INTERVAL: Duration = Duration::from_millis(250);
const RENEWALS_PER_ROUND: usize = 4 * RENEW_BATCH;

/// Minimum time between two comparisons with the home's list of leases.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a comparison is at least this many times as long as reading the lists took. The work on
/// leases that have changed does not count: it must keep up with the home.
const SYNC_IDLE_FACTOR: u32 = 20;

/// The standby's leases are listed only once in this many comparisons, to detect grants and
/// revocations by a second mirror.
const SYNCS_PER_STANDBY_LIST: u32 = 4;
const SYNC_FAILURES_BEFORE_WARNING: u32 = 8;

/// A new or ended lease is first looked up at the home, which takes a WAN round trip.
const CONCURRENT_LOOKUPS: usize = 128;
const CONCURRENT_CALLS: usize = 32;

/// The replay waits for its leases, and the home gives up a standby that stalls. This limit is high enough that a whole batch of
/// revisions needs only one round trip.
const CONCURRENT_REPLAY_GRANTS: usize = 512;
const CONFIRMATIONS_PER_SYNC: usize = 4096;

/// Maximum revocations per sweep. A sweep blocks the replay, so it must take only milliseconds.
const SWEEP_MAX: usize = 64;

/// After calls to the home have failed for this long, leases are granted with the fallback TTL.
const HOME_LOST_TIMEOUT: Duration = Duration::from_secs(30);

/// The TTL assumed if the home is lost or no longer has the lease.
const FALLBACK_TTL_S: i64 = 60;

/// At a site, a lease without the hold gets a warning only if its TTL is shorter than this.
const SHORT_TTL_S: i64 = 3600;

/// The standby counts as promoted after this many consecutive renewals find no marker lease. A new
/// leader can briefly report it as missing.
const MARKER_MISSES_MAX: u32 = 3;

/// What the keeper may do on the standby.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// The standby has not been checked yet, and may be the wrong cluster. Leases are renewed only if it has the marker of a parity
    /// standby.
    Unchecked,
    /// The standby has passed the mirror's checks.
    Checked,
    /// Other clients use the cluster. Only known leases that have the hold are renewed.
    Diverged,
}

/// Where the keeper has found a lease that the standby lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FoundIn {
    /// In the log. A key needs the lease, so it is granted even if it has ended at the home since.
    Log,
    /// In the home's list of leases. The lease is not granted if it has ended since.
    List,
}

/// Maintains the leases of one mirror.
pub struct LeaseKeeper {
    home: Cluster,
    standby: Cluster,
    /// `None` in parity mode, where all leases of the standby belong to the mirror.
    logical_name: Option<String>,
    /// The prefixes that a logical mirror writes to, ASCII-escaped.
    targets: Mutex<Vec<String>>,
    configured_hold: Hold,
    /// The hold that the marker records, which takes precedence over `configured_hold`. A new bootstrap of the standby can change
    /// it.
    hold: OnceCell<Mutex<Hold>>,
    table: Mutex<LeaseTable>,
    access: Mutex<Access>,
    /// Makes grants wait while [`Self::sweep`] revokes ended leases. Otherwise a grant could find that a lease exists just before
    /// the sweep revokes it. The replay waits for the sweep, so no task may hold this lock while it works through a whole list of
    /// leases.
    sweep_lock: RwLock<()>,
    /// The replay locks this exclusively while it writes, so that [`Self::apply_change`] never
    /// revokes a lease to which a key is being attached.
    pub(crate) replay_lock: RwLock<()>,
    home_health: HomeHealth,
    promoted: AtomicBool,
    no_hold_warning: Once,
}

impl LeaseKeeper {
    /// Starts the background tasks. Nothing is granted before [`Self::mark_checked`].
    pub fn start(
        logical_name: Option<&str>,
        home: &Cluster,
        standby: &Cluster,
        hold: Duration,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let keeper = Arc::new(Self {
            home: home.clone(),
            standby: standby.clone(),
            logical_name: logical_name.map(str::to_owned),
            targets: Mutex::default(),
            configured_hold: Hold::of(hold),
            hold: OnceCell::new(),
            table: Mutex::default(),
            access: Mutex::new(Access::Unchecked),
            sweep_lock: RwLock::new(()),
            replay_lock: RwLock::new(()),
            home_health: HomeHealth::default(),
            promoted: false.into(),
            no_hold_warning: Once::new(),
        });
        let this = keeper.clone();
        let token = tasks.token();
        tasks.spawn("leases", async move {
            let loops = futures_util::future::join(this.renew_loop(), this.sync_loop());
            token.run_until_cancelled(loops).await;
        });
        keeper
    }

    /// Tells the keeper that the standby is a valid copy of the home, which allows it to grant leases.
    pub fn mark_checked(&self) {
        *self.access.lock() = Access::Checked;
    }

    /// Like [`Self::mark_checked`], for a logical mirror. It owns the leases with keys under `targets`.
    pub fn mark_checked_with_targets(&self, targets: &[String]) {
        let previous = mem::replace(&mut *self.targets.lock(), targets.to_vec());
        if previous != targets {
            self.recheck_foreign_leases();
        }
        self.mark_checked();
    }

    /// Clears the set of leases that do not belong to this mirror. Their owners are checked again the
    /// next time the standby's leases are listed.
    pub(crate) fn recheck_foreign_leases(&self) {
        self.table.lock().clear_foreign();
    }

    /// Tells the keeper that other clients write to the standby, so that it does not adopt their leases.
    pub fn mark_diverged(&self) {
        *self.access.lock() = Access::Diverged;
    }

    /// Stops renewing all leases, for example because the standby is the home itself.
    pub fn release_all(&self) {
        self.mark_diverged();
        *self.table.lock() = LeaseTable::default();
    }

    /// Marks the standby as checked, and grants those of `ids` that it lacks. Safe to retry.
    pub async fn ensure(&self, ids: &[LeaseId]) -> Result<(), CallError> {
        self.mark_checked();
        self.grant_missing(ids, FoundIn::Log).await
    }

    /// Grants all of the home's leases, and revokes the leases that have ended. `position` follows the standby's revision.
    pub(crate) async fn copy_all(
        &self,
        mut position: watch::Receiver<Revision>,
    ) -> Result<(), CallError> {
        if self.access() != Access::Checked {
            return Err(unavailable("the standby has not been checked yet"));
        }
        // Adopt the standby's existing leases first. A new mirror would otherwise read the TTL of every lease from the home.
        for id in self.list_standby().await? {
            self.adopt(id);
        }
        let revision = self.standby.read_index().await?.revision;
        let is_stale = |(header, _): &(ResponseHeader, _)| header.revision < revision;
        let list = Retry::POLL.run(
            || self.home.leases(),
            |list| list.as_ref().is_ok_and(is_stale),
        );
        let (header, ids) = self.home_health.record(list.await)?;
        self.grant_missing(&ids, FoundIn::List).await?;

        let applied = position.wait_for(|applied| *applied >= header.revision);
        let applied = applied.await.map(drop);
        applied.map_err(|_| unavailable("the mirror has stopped"))?;
        let unlisted = self.table.lock().unlisted(&BTreeSet::from_iter(ids));
        let revoke_if_ended = |id| async move {
            match self.home_ttl(id).await? {
                Some(_) => Ok(()),
                None => self.apply_change(LeaseChange { id, ttl: None }).await,
            }
        };
        for_each_lease(unlisted, revoke_if_ended).await.map(drop)
    }

    /// Applies one of the home's grants or revocations now, instead of after the next comparison. For
    /// a revocation, the standby must have applied the deletion of the lease's keys. Safe to retry.
    pub(crate) async fn apply_change(
        &self,
        LeaseChange { id, ttl }: LeaseChange,
    ) -> Result<(), CallError> {
        if self.access() != Access::Checked {
            return Err(unavailable("the standby has not been checked yet"));
        }
        let hold = self.effective_hold().await?;
        if id.is_none() || id.is_hub_election() || self.is_marker(id) {
            return Ok(());
        }
        let _shared = self.sweep_lock.read().await;
        if let Some(ttl) = ttl {
            // The client may have reused the id of an ended lease. The next sweep must not revoke it.
            self.table.lock().confirm(id, false);
            let may_be_reused = self.table.lock().contains(id);
            self.grant_with_ttl(id, ttl, hold, false).await?;
            if may_be_reused {
                self.update_override(id).await?;
            }
            return Ok(());
        }
        let _not_writing = self.replay_lock.read().await;
        self.revoke_if_empty(id).await.map(drop)
    }

    /// Revokes some of the leases that have ended at the home, and returns how many. The standby
    /// must be at revision `applied`, with no writes in flight. Safe to retry.
    pub async fn sweep(&self, applied: Revision) -> Result<usize, CallError> {
        if self.table.lock().sweepable(applied, 1).is_empty() {
            return Ok(0);
        }
        let _exclusive = self.sweep_lock.write().await;
        if self.was_promoted() {
            return Ok(0);
        }
        let ids = self.table.lock().sweepable(applied, SWEEP_MAX);
        let revoked = for_each_lease(ids, |id| self.revoke_if_empty(id)).await?;
        Ok(revoked.iter().filter(|(_, revoked)| *revoked).count())
    }

    /// Reports that a lease is missing on the standby. The next [`Self::ensure`] grants it again.
    pub fn invalidate(&self, id: LeaseId) {
        self.table.lock().remove(id);
    }

    /// Returns the number of leases that are kept alive.
    pub fn lease_count(&self) -> usize {
        self.table.lock().len()
    }

    /// Returns the effective hold, once it has been read from the standby.
    pub fn hold(&self) -> Option<Duration> {
        self.hold.get().map(|hold| hold.lock().duration())
    }

    /// Returns whether the standby was promoted. The keeper has then stopped, and so must the
    /// mirror.
    pub fn was_promoted(&self) -> bool {
        self.promoted.load(Ordering::Acquire)
    }

    fn access(&self) -> Access {
        *self.access.lock()
    }

    fn marker(&self) -> LeaseId {
        match self.logical_name {
            None => MARKER,
            Some(_) => LOGICAL_MARKER,
        }
    }

    /// Whether `id` is a marker that must not be copied. A parity mirror copies the home's [`LOGICAL_MARKER`] like any other lease.
    fn is_marker(&self, id: LeaseId) -> bool {
        id == MARKER || id == self.marker()
    }

    /// Returns the hold that the standby's marker records. Grants the marker if there is none, and fails if the standby was
    /// promoted.
    async fn effective_hold(&self) -> Result<Hold, CallError> {
        if self.was_promoted() {
            return Err(self.stop_for_promotion());
        }
        let load = || async { self.load_hold().await.map(Mutex::new) };
        let hold = self.hold.get_or_try_init(load).await?;
        Ok(*hold.lock())
    }

    async fn load_hold(&self) -> Result<Hold, CallError> {
        let existing = read_marker(&self.standby, self.marker()).await?;
        // A promotion revokes the marker first. So if the marker exists, any promotion key was
        // mirrored from the home.
        if existing.is_none() || self.logical_name.is_some() {
            self.check_not_promoted(None).await?;
        }
        if let Some(name) = &self.logical_name {
            self.check_not_promoted(Some(name)).await?;
        }
        let hold = match existing {
            Some(hold) => hold,
            None => self.grant_marker().await?,
        };
        if hold != self.configured_hold {
            tracing::warn!(
                configured_s = self.configured_hold.seconds(),
                effective_s = hold.seconds(),
                "lease_hold ignored: the standby's leases already use another value. \
                 Configure that value, or bootstrap a parity standby again"
            );
        }
        Ok(hold)
    }

    async fn grant_marker(&self) -> Result<Hold, CallError> {
        if self.access() != Access::Checked {
            return Err(unavailable("the standby has not been checked yet"));
        }
        let marker = self.marker();
        let hold = self.configured_hold;
        match self.standby.lease_grant(marker, marker_ttl(hold)).await {
            // Another mirror was first, or an earlier response was lost.
            Err(error) if is_lease_id_taken(&error) => {
                Ok(read_marker(&self.standby, marker).await?.unwrap_or(hold))
            }
            result => result.map(|_| hold),
        }
    }

    /// Renews the marker. If it is missing several times in a row, concludes that the standby was promoted.
    async fn check_marker(&self, misses: &mut u32) -> Result<(), CallError> {
        // Logical mirrors share their marker, so it can outlive this mirror's promotion.
        if let Some(name) = &self.logical_name {
            self.check_not_promoted(Some(name)).await?;
        }
        let renewals = renew_batch(&self.standby, &[self.marker()]).await?;
        let marker = renewals.iter().find(|renewal| renewal.ttl > 0);
        if let Some((marker, hold)) = marker.zip(self.hold.get()) {
            *hold.lock() = hold_of_marker(marker.ttl);
        }
        *misses = if marker.is_some() { 0 } else { *misses + 1 };
        match *misses {
            0 => Ok(()),
            1..MARKER_MISSES_MAX => Err(unavailable("the standby has no marker lease")),
            _ => Err(self.stop_for_promotion()),
        }
    }

    async fn check_not_promoted(&self, logical_name: Option<&str>) -> Result<(), CallError> {
        if is_promoted(&self.standby, logical_name).await? {
            return Err(self.stop_for_promotion());
        }
        Ok(())
    }

    fn stop_for_promotion(&self) -> CallError {
        if !self.promoted.swap(true, Ordering::AcqRel) {
            tracing::error!("standby promoted: the mirror no longer renews its leases");
        }
        let fix = match &self.logical_name {
            None => "bootstrap it".to_owned(),
            Some(name) => format!(
                "delete the keys logical/{name}, promoted/{name} and promotion under \
                 meridian/v1/mirror/"
            ),
        };
        let message = format!(
            "the standby has been promoted. Stop the mirror. To mirror into that cluster \
             again, {fix}"
        );
        CallError::new(Code::FailedPrecondition, message, Outcome::Rejected)
    }

    async fn grant_missing(&self, ids: &[LeaseId], found_in: FoundIn) -> Result<(), CallError> {
        let missing: BTreeSet<LeaseId> = {
            let table = self.table.lock();
            let is_missing =
                |id: &LeaseId| !id.is_none() && !self.is_marker(*id) && !table.contains(*id);
            ids.iter().copied().filter(is_missing).collect()
        };
        if missing.is_empty() {
            return Ok(());
        }
        let hold = self.effective_hold().await?;
        let grants = stream::iter(missing).map(|id| self.grant(id, hold, found_in));
        let width = match found_in {
            FoundIn::Log => CONCURRENT_REPLAY_GRANTS,
            FoundIn::List => CONCURRENT_LOOKUPS,
        };
        grants.buffer_unordered(width).try_collect().await
    }

    async fn grant(&self, id: LeaseId, hold: Hold, found_in: FoundIn) -> Result<(), CallError> {
        let (ttl, is_guess) = match self.home_ttl(id).await {
            Ok(None) if found_in == FoundIn::List => return Ok(()),
            Ok(ttl) => (ttl.unwrap_or(FALLBACK_TTL_S), false),
            Err(error) if self.home_health.is_lost() => {
                tracing::warn!(lease = %id, %error, "lease TTL unknown; using {FALLBACK_TTL_S} s");
                (FALLBACK_TTL_S, true)
            }
            Err(error) => return Err(error),
        };
        let _shared = self.sweep_lock.read().await;
        self.grant_with_ttl(id, ttl, hold, is_guess).await
    }

    async fn grant_with_ttl(
        &self,
        id: LeaseId,
        ttl: i64,
        hold: Hold,
        is_guess: bool,
    ) -> Result<(), CallError> {
        let granted = self.standby.lease_grant(id, standby_ttl(ttl, hold)).await;
        let (due, is_unverified) = match granted {
            Ok(granted) => (next_renewal(granted, hold), is_guess),
            // The lease is from the snapshot or an earlier run. Its first renewal reveals its TTL.
            Err(error) if is_lease_id_taken(&error) => (Instant::now(), true),
            Err(error) => return Err(error),
        };
        let mut table = self.table.lock();
        table.insert(id, due);
        if is_unverified {
            table.mark_unverified(id);
        }
        Ok(())
    }

    async fn home_ttl(&self, id: LeaseId) -> Result<Option<i64>, CallError> {
        let ttl = self.home_health.record(granted_ttl(&self.home, id).await)?;
        // A standalone mirror can read a site's etcd directly.
        Ok(ttl.map(|ttl| extension::original(ttl).unwrap_or(ttl)))
    }

    async fn revoke_if_empty(&self, id: LeaseId) -> Result<bool, CallError> {
        let lease = self.standby.lease_time_to_live(id, true).await?;
        if lease.as_ref().is_some_and(|lease| !lease.keys.is_empty()) {
            // The log has yet to deliver the deletions of the lease's keys.
            self.table.lock().confirm(id, false);
            return Ok(false);
        }
        // Remove the lease from the table first, because the revocation may succeed without a response.
        self.invalidate(id);
        Ok(lease.is_some() && self.standby.lease_revoke(id).await?)
    }

    async fn renew_loop(&self) {
        let mut backoff = Retry::with_delays(100, 2000).backoff();
        while !self.was_promoted() {
            match self.renew_due().await {
                Ok(RENEWALS_PER_ROUND) => backoff.reset(),
                Ok(_) => {
                    backoff.reset();
                    tick(RENEW_INTERVAL).await;
                }
                Err(error) => {
                    tracing::debug!(%error, "lease renewal failed");
                    backoff.pause().await;
                }
            }
        }
    }

    async fn renew_due(&self) -> Result<usize, CallError> {
        let Some(hold) = self.hold.get().map(|hold| *hold.lock()) else {
            return Ok(0);
        };
        let now = Instant::now();
        let due = self.table.lock().take_due(now, RENEWALS_PER_ROUND);
        let batches = due.chunks(RENEW_BATCH).map(|ids| self.renew(ids, hold));
        let results = futures_util::future::join_all(batches).await;
        results.into_iter().sum()
    }

    async fn renew(&self, ids: &[LeaseId], hold: Hold) -> Result<usize, CallError> {
        let renewals = renew_batch(&self.standby, ids).await;
        let mut table = self.table.lock();
        let now = Instant::now();
        if renewals.is_err() {
            ids.iter().for_each(|id| table.renew_at(*id, now));
        }
        for Renewal { lease, ttl, .. } in renewals? {
            let has_hold = original_ttl(ttl, hold).is_some();
            // A client's lease may have been adopted before the divergence was detected.
            if ttl <= 0 || (!has_hold && self.access() == Access::Diverged) {
                table.remove(lease);
                continue;
            }
            if !has_hold && (hold != Hold::EXTENDED || ttl < SHORT_TTL_S) {
                self.no_hold_warning.call_once(|| {
                    tracing::warn!(
                        %lease,
                        "standby lease has no hold and expires soon if the mirror stops. This is \
                    normal on an adopted cluster after a move. Otherwise, create the standby with `{}`", Advice::MirrorBootstrap
                    );
                });
            }
            table.renew_at(lease, next_renewal(ttl, hold));
        }
        Ok(ids.len())
    }

    async fn sync_loop(&self) {
        let mut backoff = Retry::with_delays(200, 5000).backoff();
        let mut round = 0;
        let mut failures = 0;
        let mut marker_misses = 0;
        let mut previous = Duration::ZERO;
        while !self.was_promoted() {
            // Until a logical mirror has checked its standby, that cluster could be the home itself.
            if self.logical_name.is_some() && self.access() != Access::Checked {
                sleep(SYNC_INTERVAL).await;
                continue;
            }
            let listing = match self.sync(round == 0, &mut marker_misses).await {
                Ok(listing) => listing,
                Err(error) => {
                    failures += 1;
                    match failures {
                        SYNC_FAILURES_BEFORE_WARNING => tracing::warn!(%error, "lease sync failed"),
                        _ => tracing::debug!(%error, "lease sync failed"),
                    }
                    backoff.pause().await;
                    continue;
                }
            };
            (round, failures) = ((round + 1) % SYNCS_PER_STANDBY_LIST, 0);
            backoff.reset();
            // Use the shorter of the last two durations, because a single slow comparison may only have waited for a connection.
            let took = listing.min(mem::replace(&mut previous, listing));
            let delay = SYNC_INTERVAL.max(took * SYNC_IDLE_FACTOR);
            self.check_ttls().await;
            sleep(delay).await;
        }
    }

    /// Finds the leases that were granted or have ended at the home. The log contains neither event.
    /// Returns how long it took to read the lists.
    async fn sync(
        &self,
        list_standby: bool,
        marker_misses: &mut u32,
    ) -> Result<Duration, CallError> {
        let started = Instant::now();
        let hold = self.effective_hold().await?;
        self.check_marker(marker_misses).await?;
        if self.access() == Access::Diverged {
            return Ok(started.elapsed());
        }
        // Existing leases must be adopted, and so renewed, even if the home is down.
        let mut on_standby = BTreeSet::new();
        if list_standby {
            on_standby = self.list_standby().await?;
            self.table
                .lock()
                .renew_unlisted(&on_standby, Instant::now());
        }
        let is_parity = self.logical_name.is_none();
        if is_parity {
            on_standby.iter().for_each(|id| self.adopt(*id));
        }
        let list = self.home_health.record(self.home.leases().await);
        let ids = list.iter().flat_map(|(_, ids)| ids).copied();
        let at_home: BTreeSet<LeaseId> = ids.filter(|id| !self.is_marker(*id)).collect();
        if !is_parity && list_standby {
            let unclaimed = self.table.lock().unclaimed(&on_standby);
            let claim = |id| self.adopt_if_mirrored(id, at_home.contains(&id), hold);
            for_each_lease(unclaimed, claim).await?;
        }
        let listing = started.elapsed();
        let missing = self.find_ended(list?.0.revision, &at_home).await?;
        if is_parity && self.access() == Access::Checked {
            self.grant_missing(&missing, FoundIn::List).await?;
        }
        Ok(listing)
    }

    /// Records which leases have ended, given the home's list at `revision`. Returns the leases that only the home has.
    async fn find_ended(
        &self,
        revision: Revision,
        at_home: &BTreeSet<LeaseId>,
    ) -> Result<Vec<LeaseId>, CallError> {
        let mut diff = self.table.lock().compare(revision, at_home);
        diff.unconfirmed.truncate(CONFIRMATIONS_PER_SYNC);
        let confirm = |id| async move {
            let ttl = granted_ttl(&self.home, id).await?;
            self.table.lock().confirm(id, ttl.is_none());
            Ok::<_, CallError>(())
        };
        let ids = stream::iter(diff.unconfirmed).map(Ok);
        ids.try_for_each_concurrent(CONCURRENT_LOOKUPS, confirm)
            .await?;
        Ok(diff.missing)
    }

    /// Lists the standby's leases. Omits an override lease (see [`override_id`]) as long as the
    /// lease that it belongs to exists.
    async fn list_standby(&self) -> Result<BTreeSet<LeaseId>, CallError> {
        let (_, mut paired) = self.standby.leases().await?;
        let mut ids: BTreeSet<LeaseId> = paired.iter().copied().collect();
        paired.retain(|id| ids.contains(&override_id(*id)));
        for (id, ttl) in for_each_lease(paired, |id| granted_ttl(&self.standby, id)).await? {
            if ttl.and_then(override_ttl).is_some() {
                ids.remove(&id);
            }
        }
        Ok(ids)
    }

    /// Starts renewing a lease that already exists on the standby.
    fn adopt(&self, id: LeaseId) {
        let mut table = self.table.lock();
        // The standby may have diverged since the list was read.
        if self.access() != Access::Diverged && !self.is_marker(id) && !table.contains(id) {
            table.insert(id, Instant::now());
            table.mark_unverified(id);
        }
    }

    /// Adopts a lease if an earlier run of this logical mirror granted it.
    async fn adopt_if_mirrored(
        &self,
        id: LeaseId,
        is_at_home: bool,
        hold: Hold,
    ) -> Result<(), CallError> {
        let Some(lease) = self.standby.lease_time_to_live(id, true).await? else {
            return Ok(());
        };
        let is_target = |key: String| self.targets.lock().iter().any(|t| key.starts_with(t));
        let mut keys = lease.keys.iter().map(|key| key.escape_ascii().to_string());
        if !keys.any(is_target) {
            self.table.lock().mark_foreign(id);
        } else if is_at_home || original_ttl(lease.granted_ttl, hold).is_some() {
            self.adopt(id);
        }
        Ok(())
    }

    async fn check_ttls(&self) {
        if self.access() != Access::Checked {
            return;
        }
        let ids = stream::iter(self.table.lock().take_ttl_checks());
        let check = |id| async move {
            if let Err(error) = self.update_override(id).await {
                tracing::debug!(lease = %id, %error, "lease TTL check failed");
                self.table.lock().mark_unverified(id);
            }
        };
        ids.for_each_concurrent(CONCURRENT_CALLS, check).await;
    }

    /// Stores the lease's correct TTL in an override (see [`override_id`]), if a promotion would otherwise give it a wrong TTL.
    async fn update_override(&self, id: LeaseId) -> Result<(), CallError> {
        let standby = &self.standby;
        let hold = self.effective_hold().await?;
        let original = self.home_ttl(id).await?;
        let Some((original, granted)) = original.zip(granted_ttl(standby, id).await?) else {
            return Ok(());
        };
        let is_wrong = granted != original && granted != standby_ttl(original, hold);
        let needed = is_wrong.then_some(original.min(OVERRIDE_MAX_S));
        let id = override_id(id);
        let stored = granted_ttl(standby, id).await?.and_then(override_ttl);
        if stored == needed {
            return Ok(());
        }
        if stored.is_some() {
            standby.lease_revoke(id).await?;
        }
        if let Some(ttl) = needed {
            standby.lease_grant(id, OVERRIDE_BASE_S + ttl).await?;
        }
        Ok(())
    }
}

/// The time since which all calls to the home have failed.
#[derive(Default)]
struct HomeHealth(Mutex<Option<time::Instant>>);

impl HomeHealth {
    fn record<T>(&self, result: Result<T, CallError>) -> Result<T, CallError> {
        let mut since = self.0.lock();
        *since = if result.is_err() {
            Some(since.unwrap_or_else(time::Instant::now))
        } else {
            None
        };
        result
    }

    fn is_lost(&self) -> bool {
        let since = *self.0.lock();
        since.is_some_and(|since| since.elapsed() > HOME_LOST_TIMEOUT)
    }
}

/// Makes one call per lease, concurrently.
async fn for_each_lease<T, F>(
    ids: Vec<LeaseId>,
    call: impl Fn(LeaseId) -> F,
) -> Result<Vec<(LeaseId, T)>, CallError>
where
    F: Future<Output = Result<T, CallError>>,
{
    let call = &call;
    let calls = stream::iter(ids).map(|id| async move { Ok((id, call(id).await?)) });
    calls.buffer_unordered(CONCURRENT_CALLS).try_collect().await
}

async fn granted_ttl(cluster: &Cluster, id: LeaseId) -> Result<Option<i64>, CallError> {
    let lease = cluster.lease_time_to_live(id, false).await?;
    Ok(lease.map(|lease| lease.granted_ttl))
}

/// Returns when to renew a lease next. Jitter spreads out the renewals of leases that were granted together.
fn next_renewal(ttl: i64, hold: Hold) -> Instant {
    Instant::now() + renew_interval(ttl, hold).mul_f64(1.0 - fastrand::f64() / 4.0)
}

#[cfg(test)]
mod tests {
    use meridian_embedded::EmbeddedHome;

    use super::*;

    #[tokio::test]
    async fn keeper_uses_the_hold_of_a_replaced_marker() {
        let tasks = TaskGroup::root("test");
        let cluster = Cluster::new(EmbeddedHome::start(&tasks), None);
        // The standby stays unchecked, so the keeper does not sync in the background.
        let configured = Duration::from_secs(100);
        let keeper = LeaseKeeper::start(Some("one"), &cluster, &cluster, configured, &tasks);
        for hold in [100, 900].map(Hold::of_seconds) {
            cluster.lease_revoke(LOGICAL_MARKER).await.unwrap();
            let ttl = marker_ttl(hold);
            cluster.lease_grant(LOGICAL_MARKER, ttl).await.unwrap();
            keeper.sync(false, &mut 0).await.unwrap();
            assert_eq!(keeper.effective_hold().await.unwrap(), hold);
        }
        let _ = tasks.stop(Duration::from_secs(10)).await;
    }

    #[tokio::test]
    async fn foreign_lease_is_not_queried_again() {
        let tasks = TaskGroup::root("test");
        let cluster = Cluster::new(EmbeddedHome::start(&tasks), None);
        let foreign = LeaseId::new(7);
        let hold = Duration::from_secs(100);
        for (id, ttl) in [(foreign, 600), (LOGICAL_MARKER, marker_ttl(Hold::of(hold)))] {
            cluster.lease_grant(id, ttl).await.unwrap();
        }
        // The standby stays unchecked, so the keeper does not sync in the background.
        let keeper = LeaseKeeper::start(Some("one"), &cluster, &cluster, hold, &tasks);
        for list_standby in [true, false] {
            keeper.sync(list_standby, &mut 0).await.unwrap();
        }
        let listed = BTreeSet::from([foreign]);
        assert!(keeper.table.lock().unclaimed(&listed).is_empty());
        let _ = tasks.stop(Duration::from_secs(10)).await;
    }

    #[tokio::test]
    async fn one_comparison_finds_all_leases_that_etcd_can_expire_between_two() {
        const EXPIRIES_PER_SECOND: usize = 1000;
        let tasks = TaskGroup::root("test");
        let cluster = Cluster::new(EmbeddedHome::start(&tasks), None);
        let hold = Duration::from_secs(100);
        let keeper = LeaseKeeper::start(Some("one"), &cluster, &cluster, hold, &tasks);
        let ended = EXPIRIES_PER_SECOND * SYNC_INTERVAL.as_secs() as usize;
        for id in (1..).take(ended) {
            keeper.adopt(LeaseId::new(id));
        }
        keeper
            .find_ended(Revision::ZERO, &BTreeSet::new())
            .await
            .unwrap();
        assert_eq!(
            keeper.table.lock().sweepable(Revision::ZERO, ended).len(),
            ended
        );
        let _ = tasks.stop(Duration::from_secs(10)).await;
    }

    #[test]
    fn home_is_lost_only_while_calls_keep_failing() {
        let health = HomeHealth::default();
        let fail = || health.record::<()>(Err(unavailable("down"))).unwrap_err();
        fail();
        assert!(!health.is_lost());
        *health.0.lock() = Some(time::Instant::now() - HOME_LOST_TIMEOUT - SYNC_INTERVAL);
        fail();
        assert!(health.is_lost());
        health.record(Ok(())).unwrap();
        assert!(!health.is_lost());
    }
}

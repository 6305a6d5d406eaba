//! Expires clients' etcd leases at the home's hub, in place of etcd (decision 0019).
//!
//! A lease must expire on time at the home, but must never expire by itself on a standby, where the deletion of its keys would
//! create a revision. etcd cannot change a TTL when a standby becomes the home. So every site's etcd, including the home's, holds
//! each lease with a TTL that is [extended](extension) by decades, and a move need not touch any lease.
//!
//! 1. The gate extends the TTL in each grant, and shows clients the original TTL in all responses.
//! 2. A table records when each lease is due for a check. A periodic scan adds the leases that the hub has not seen.
//! 3. When a lease is due, [`Gate::expire_leases`] asks etcd how long ago it was renewed. So renewals that bypassed this hub count.
//! 4. If the original TTL has run out, the hub revokes the lease. From that decision on, renewals fail with "not found".
//!
//! A lease must never end early. All TTLs therefore restart when a hub begins to serve, and clients get time to renew after any
//! period in which the hub could not serve.
//!
//! A mirror sometimes has to grant a lease without knowing its TTL. It later stores the correct TTL in an *override*: a second
//! lease, without keys, whose id is derived from the first. The hub applies these overrides after a move.
//!
//! An operator's own cluster is exempt until the home first moves. Its clients may still use it directly, and its operator may
//! delete Meridian, so that cluster gets the original TTLs and expires the leases itself.

mod backup;
mod overdue;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use meridian_etcd_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseTimeToLiveResponse,
};
use meridian_home::{
    Call, CallClass, CallError, EtcdError, Method, Outcome, Reply,
    authority::{Authority, Deadline, Writes},
    cluster::{Cluster, LeaseState},
    keepalive::Renewal,
};
use meridian_keyspace::LeaseId;
use meridian_problems::Problem;
use meridian_runtime::{limits::Origin, ticker};
use meridian_standby::leases::{TTL_MAX_S, extension, override_id, override_ttl, renew_leases};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use self::overdue::Overdue;
use super::{AdmissionRequest, Checks, Condition, Gate, Route};
use crate::{role::record::with_timeout, serve::changed_leases::ChangedLeases};

/// etcd's minimum TTL with its default election timeout.
const TTL_MIN_S: i64 = 2;

const TICK: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const CONCURRENT_CHECKS: usize = 32;

/// Every lease is looked up at least this often, so that a lease that was revoked without this hub leaves the table.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// The least time between two scans for leases whose grant the hub has not seen.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a scan is this many times as long as the scan took, within limits, so that a long list adds little load.
const SCAN_IDLE_FACTOR: u32 = 100;

/// A longer gap between two ticks means that the process was frozen.
const FROZEN_AFTER: Duration = Duration::from_secs(1);

/// The time that clients get to renew their leases after the hub could not serve them.
const RESUME_GRACE: Duration = Duration::from_secs(2);

/// How long a renewal waits for the revocation of its lease, so that the keys are deleted before the response.
const REVOCATION_WAIT: Duration = Duration::from_secs(1);

/// How long after the start of an epoch responses wait for the overrides to be loaded. The wait is limited because loading
/// thousands of overrides takes longer than a renewal can wait.
const OVERRIDE_WAIT: Duration = Duration::from_secs(2);

/// The leases of the home's cluster.
#[derive(Default)]
pub(crate) struct Leases {
    table: Mutex<Table>,
    revoked: Notify,
    /// Whether the table has this epoch's overrides, or [`OVERRIDE_WAIT`] has passed.
    is_loaded: watch::Sender<bool>,
    trackers: Mutex<Vec<Weak<Mutex<BTreeSet<LeaseId>>>>>,
}

#[derive(Default)]
struct Table {
    /// When this hub began to serve its epoch. Earlier renewals went to another hub or site, so every TTL restarts at this time.
    since: Option<Instant>,
    entries: HashMap<LeaseId, Entry>,
    checks: BTreeSet<(Instant, LeaseId)>,
    overdue: Overdue,
    /// The leases that this hub has revoked. etcd may have renewed such a lease just before, and that response must not reach the
    /// client as a success. Each entry is kept for one TTL, after which the renewal would have run out anyway.
    revoked: HashMap<LeaseId, Instant>,
    /// The correct TTLs of the leases that a mirror has granted with a wrong TTL. See [`override_id`].
    overrides: BTreeMap<LeaseId, i64>,
    /// The error with which etcd last rejected a scan or a check, and when.
    problem: Option<(String, Instant)>,
}

struct Entry {
    /// The latest expiry that this hub has reported to a client. The lease must not end before it.
    promised: Instant,
    /// The lease's time in [`Table::checks`]. The lease is not in that set while it is overdue or being checked.
    check_at: Instant,
    /// The client that granted the lease through this hub.
    owner: Origin,
    /// Whether etcd expires the lease itself, because its TTL is not extended.
    expires_in_etcd: bool,
    /// Whether the hub has decided that the lease has expired. No renewal succeeds after that.
    is_revoking: bool,
    /// The lease's original TTL, as of its last check.
    ttl: Duration,
}

impl Table {
    /// Returns the client's TTL for a lease whose TTL in etcd is `granted`. Returns `None` if `granted` is the client's TTL.
    fn original_ttl(&self, id: LeaseId, granted: i64) -> Option<i64> {
        let overridden = self.overrides.get(&id).copied();
        overridden.or(extension::original(granted))
    }

    /// Returns the entry of a lease. If there is none, creates an entry that is checked at `check_at`.
    fn entry(&mut self, id: LeaseId, check_at: Instant) -> &mut Entry {
        self.entries.entry(id).or_insert_with(|| {
            self.checks.insert((check_at, id));
            Entry {
                promised: Instant::now(),
                check_at,
                owner: Origin::default(),
                expires_in_etcd: false,
                is_revoking: false,
                ttl: Duration::ZERO,
            }
        })
    }

    fn schedule(&mut self, id: LeaseId, at: Instant) {
        if let Some(entry) = self.entries.get_mut(&id) {
            self.checks.remove(&(entry.check_at, id));
            entry.check_at = at.min(Instant::now() + CHECK_INTERVAL_MAX);
            self.checks.insert((entry.check_at, id));
        }
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(entry) = self.entries.remove(&id) {
            self.checks.remove(&(entry.check_at, id));
        }
    }

    fn note_revoked(&mut self, id: LeaseId) {
        if let Some(entry) = self.entries.get(&id) {
            self.revoked.insert(id, Instant::now() + entry.ttl);
        }
        self.remove(id);
    }

    fn is_revoking(&self, id: LeaseId) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.is_revoking)
    }

    /// Records that etcd has granted or renewed a lease with the TTL `granted`. Returns the TTL to report to the client, which is
    /// zero if the hub has already ended the lease.
    fn promise(&mut self, id: LeaseId, granted: i64) -> i64 {
        if self.revoked.contains_key(&id) {
            return 0;
        }
        let original = self.original_ttl(id, granted);
        let ttl = original.unwrap_or(granted);
        let now = Instant::now();
        let end = now + seconds(ttl);
        let entry = self.entry(id, end.min(now + CHECK_INTERVAL_MAX));
        if entry.is_revoking {
            return 0;
        }
        entry.promised = entry.promised.max(end);
        entry.expires_in_etcd = original.is_none() && granted <= extension::EXTENDED_MAX_S;
        ttl
    }

    /// Returns how long a lease with the original `ttl` has left, if etcd has not renewed it for `idle` seconds.
    fn remaining(&self, id: LeaseId, ttl: i64, idle: i64) -> Duration {
        let now = Instant::now();
        let restarted = self.since.unwrap_or(now) + seconds(ttl);
        let promised = self.entries.get(&id).map_or(now, |entry| entry.promised);
        (restarted.max(promised) - now).max(seconds(ttl.saturating_sub(idle)))
    }

    /// Takes the next lease that is due for a check.
    fn pop_due(&mut self, now: Instant) -> Option<LeaseId> {
        while let Some(&(at, id)) = self.checks.first()
            && at <= now
        {
            self.checks.pop_first();
            let entry = &self.entries[&id];
            match entry.promised {
                // A renewed lease needs no lookup yet. A lease with a very long TTL is looked up anyway, in case it was revoked.
                end if end > now && end - now < CHECK_INTERVAL_MAX => self.schedule(id, end),
                _ => self.overdue.push(entry.owner, id),
            }
        }
        std::iter::from_fn(|| self.overdue.pop()).find(|id| self.entries.contains_key(id))
    }

    /// Schedules the next check of a lease, or marks it as expired and returns true.
    fn has_expired(&mut self, id: LeaseId, lease: &LeaseState) -> bool {
        // The lease exists, so it may have been granted again without this hub.
        self.revoked.remove(&id);
        let original = self.original_ttl(id, lease.granted_ttl);
        // etcd rounds the remaining time down, so the lease has been idle for at least this long.
        let idle = lease.granted_ttl - lease.remaining_ttl - 1;
        let remaining = match original {
            Some(ttl) => self.remaining(id, ttl, idle),
            None => seconds(lease.remaining_ttl + 2).max(RETRY_DELAY),
        };
        let Some(entry) = self.entries.get_mut(&id) else {
            return false;
        };
        entry.expires_in_etcd =
            original.is_none() && lease.granted_ttl <= extension::EXTENDED_MAX_S;
        entry.is_revoking = remaining.is_zero();
        entry.ttl = seconds(original.unwrap_or_default());
        if !remaining.is_zero() {
            self.schedule(id, Instant::now() + remaining);
        }
        remaining.is_zero()
    }
}

impl Leases {
    /// Collects the ids of the leases that are granted or revoked, until the result is dropped.
    pub(crate) fn track_changes(&self) -> ChangedLeases {
        let changed = Arc::default();
        self.trackers.lock().push(Arc::downgrade(&changed));
        ChangedLeases(changed)
    }

    /// Records which lease a call may have changed. A failed call counts too, because its outcome can be unknown.
    pub(super) fn note_result(&self, call: &Call, result: &Result<Reply, CallError>) {
        let id = match (call.method, result) {
            (Method::LeaseGrant, Ok(reply)) => {
                LeaseGrantResponse::decode(&reply.message[..]).map(|granted| granted.id)
            }
            (Method::LeaseGrant, Err(_)) => {
                LeaseGrantRequest::decode(&call.message[..]).map(|grant| grant.id)
            }
            (Method::LeaseRevoke, _) => {
                LeaseRevokeRequest::decode(&call.message[..]).map(|revocation| revocation.id)
            }
            _ => return,
        };
        if let Ok(id) = id {
            self.note_change(LeaseId::new(id));
        }
    }

    fn note_change(&self, id: LeaseId) {
        let note = |changed: Arc<Mutex<BTreeSet<LeaseId>>>| changed.lock().insert(id);
        let mut trackers = self.trackers.lock();
        trackers.retain(|tracker| tracker.upgrade().map(note).is_some());
    }

    /// If `call` is a lease grant, replaces its TTL with the TTL that etcd must hold.
    pub(super) fn rewrite_grant(
        &self,
        call: &mut Call,
        is_on_trial: bool,
    ) -> Result<(), CallError> {
        // A request that is malformed or above etcd's limit stays unchanged, so that etcd rejects it.
        if call.method == Method::LeaseGrant
            && let Ok(LeaseGrantRequest { id, ttl }) = Message::decode(&call.message[..])
            && ttl <= TTL_MAX_S
        {
            // The hub is revoking an earlier lease with this id. It repeats that revocation until etcd confirms it, which would end
            // the new lease.
            if self.table.lock().is_revoking(LeaseId::new(id)) {
                return Err(EtcdError::LEASE_EXISTS.into());
            }
            let ttl = if is_on_trial {
                extension::unextended(ttl)
            } else {
                extension::extend(ttl.max(TTL_MIN_S))
            };
            call.message = LeaseGrantRequest { ttl, id }.encode_to_vec().into();
        }
        Ok(())
    }

    /// Waits briefly until this epoch's overrides are loaded. Without them a client would get a wrong TTL, and the next standby
    /// would copy that TTL.
    async fn wait_until_loaded(&self) {
        if !*self.is_loaded.borrow() {
            let mut changes = self.is_loaded.subscribe();
            let _ = timeout(OVERRIDE_WAIT, changes.wait_for(|is_loaded| *is_loaded)).await;
        }
    }

    /// Records the effect of a successful call, and puts the original TTLs into its response.
    pub(super) async fn rewrite_response(&self, call: &Call, response: &mut Bytes) {
        if matches!(call.method, Method::LeaseTimeToLive | Method::LeaseLeases) {
            self.wait_until_loaded().await;
        }
        match call.method {
            Method::LeaseGrant => rewrite(response, |granted: &mut LeaseGrantResponse| {
                let id = LeaseId::new(granted.id);
                let mut table = self.table.lock();
                table.remove(id);
                table.revoked.remove(&id);
                // The next hub must not apply the override of an earlier lease with this id.
                if table.overrides.remove(&id).is_some() {
                    table.entry(override_id(id), Instant::now()).is_revoking = true;
                }
                granted.ttl = table.promise(id, granted.ttl);
                table.entry(id, Instant::now()).owner = call.origin;
            }),
            Method::LeaseRevoke => {
                if let Ok(LeaseRevokeRequest { id }) = Message::decode(&call.message[..]) {
                    let id = LeaseId::new(id);
                    let mut table = self.table.lock();
                    if !table.is_revoking(id) {
                        table.remove(id);
                    }
                }
            }
            Method::LeaseTimeToLive => rewrite(response, |lease: &mut LeaseTimeToLiveResponse| {
                let id = LeaseId::new(lease.id);
                let table = self.table.lock();
                if lease.granted_ttl > 0
                    && let Some(ttl) = table.original_ttl(id, lease.granted_ttl)
                {
                    let remaining = table.remaining(id, ttl, lease.granted_ttl - lease.ttl);
                    let remaining = remaining.as_secs().cast_signed().min(ttl);
                    lease.ttl = if table.is_revoking(id) { 0 } else { remaining };
                    lease.granted_ttl = ttl;
                }
            }),
            Method::LeaseLeases if self.table.lock().overrides.is_empty() => {}
            Method::LeaseLeases => rewrite(response, |list: &mut LeaseLeasesResponse| {
                let overrides = &self.table.lock().overrides;
                let is_override = |id| overrides.contains_key(&override_id(LeaseId::new(id)));
                list.leases.retain(|lease| !is_override(lease.id));
            }),
            _ => {}
        }
    }

    /// Records a renewal, and puts the original TTL into it. If the lease has expired, waits briefly until its keys are deleted.
    pub(super) async fn rewrite_renewal(&self, renewal: &mut Renewal) {
        if renewal.ttl <= 0 || renewal.lease.is_hub_election() {
            return;
        }
        self.wait_until_loaded().await;
        renewal.ttl = self.table.lock().promise(renewal.lease, renewal.ttl);
        if renewal.ttl == 0 {
            let revoked = async {
                loop {
                    let changed = self.revoked.notified();
                    if !self.table.lock().is_revoking(renewal.lease) {
                        return;
                    }
                    changed.await;
                }
            };
            let _ = timeout(REVOCATION_WAIT, revoked).await;
        }
    }

    /// Returns the leases that etcd itself will expire, in the order of their ids.
    pub(crate) fn expiring_in_etcd(&self) -> Vec<LeaseId> {
        let table = self.table.lock();
        let plain = table.entries.iter();
        let plain = plain.filter(|(_, entry)| entry.expires_in_etcd);
        Vec::from_iter(plain.map(|(id, _)| *id).collect::<BTreeSet<_>>())
    }

    /// Returns a problem if etcd has recently rejected the calls that expire leases.
    pub(crate) fn problem(&self) -> Option<Problem> {
        let (error, at) = self.table.lock().problem.clone()?;
        let is_recent = at.elapsed() < SCAN_INTERVAL * 3;
        is_recent.then_some(Problem::LeasesDoNotExpire { error })
    }

    fn report<T>(&self, result: &Result<T, CallError>) {
        if let Err(error) = result
            && error.outcome == Outcome::Rejected
            && !error.is_transient()
        {
            if self.problem().is_none() {
                tracing::warn!(%error, "cannot expire leases");
            }
            self.table.lock().problem = Some((error.to_string(), Instant::now()));
        }
    }

    /// Periodically lists etcd's leases, and adds those that are missing from the table. Never returns.
    async fn scan(&self, cluster: &Cluster) {
        let mut is_first = true;
        loop {
            let started = Instant::now();
            self.table.lock().revoked.retain(|_, end| *end > started);
            let listed = with_timeout(cluster.leases()).await;
            let pause = SCAN_INTERVAL.max(started.elapsed() * SCAN_IDLE_FACTOR);
            self.report(&listed);
            let Ok((_, ids)) = listed else {
                sleep(SCAN_INTERVAL).await;
                continue;
            };
            let added = self.add_missing(cluster, ids, is_first).await;
            self.report(&added);
            is_first &= added.is_err();
            sleep(pause.min(SCAN_INTERVAL * 15)).await;
        }
    }

    /// Handles the `ids` of one scan: loads the overrides, revokes those whose lease has ended, and adds the unknown leases to the
    /// table.
    async fn add_missing(
        &self,
        cluster: &Cluster,
        mut ids: Vec<LeaseId>,
        is_first: bool,
    ) -> Result<(), CallError> {
        let overridden: Vec<_> = self.table.lock().overrides.keys().copied().collect();
        let mut listed: BTreeSet<LeaseId> = ids.iter().copied().collect();
        // Only a mirror grants overrides, so no new override appears while this cluster is the home. The first scan finds them all.
        let mut paired: Vec<LeaseId> = Vec::new();
        if is_first {
            paired.extend(
                ids.iter()
                    .copied()
                    .filter(|id| listed.contains(&override_id(*id))),
            );
        }
        for id in paired {
            let lease = with_timeout(cluster.lease_time_to_live(id, false)).await?;
            if let Some(ttl) = lease.and_then(|lease| override_ttl(lease.granted_ttl)) {
                self.table.lock().overrides.insert(override_id(id), ttl);
            }
        }
        self.is_loaded.send_replace(true);
        for id in overridden {
            if !listed.contains(&id)
                && with_timeout(cluster.lease_time_to_live(id, false))
                    .await?
                    .is_none()
            {
                with_timeout(cluster.lease_revoke(override_id(id))).await?;
                self.table.lock().overrides.remove(&id);
                listed.remove(&override_id(id));
            }
        }
        // Take the lock for one chunk at a time, because renewals wait for it.
        let mut missing = Vec::new();
        ids.retain(|id| listed.contains(id));
        for ids in ids.chunks(1024) {
            let table = self.table.lock();
            missing.extend(ids.iter().filter(|id| {
                !table.entries.contains_key(id) && !table.overrides.contains_key(&override_id(**id))
            }));
        }
        // A renewal is the cheapest way to read many TTLs. It is harmless in the first scan, because all TTLs restart then anyway.
        if is_first {
            for (id, granted) in renew_leases(cluster, missing).await? {
                self.table.lock().promise(id, granted);
            }
        } else {
            for id in missing {
                self.note_change(id);
                self.table.lock().entry(id, Instant::now());
            }
        }
        Ok(())
    }
}

impl Gate {
    /// Revokes expired leases in every epoch that this hub serves. `cluster` is the site's own. Never returns.
    pub(crate) async fn expire_leases(&self, cluster: &Cluster) {
        let leases = &self.leases;
        let gate = self.this();
        // Unlike a client's write, a revocation gets no `send_grace` after the election ends. The next hub may already be renewing
        // that lease.
        let cluster = cluster.with_send_by(Arc::new(move || {
            let validity = gate.authority.state().authority.validity();
            validity.send_deadline(Duration::ZERO)
        }));
        let mut states = self.authority.subscribe();
        loop {
            let epoch = states.borrow_and_update().authority.epoch();
            // A grant or renewal may have passed since the epoch began. Dropping its entry is safe, because every TTL restarts now.
            *leases.table.lock() = Table {
                since: Some(Instant::now()),
                ..Table::default()
            };
            leases.is_loaded.send_replace(false);
            let end_wait = async {
                sleep(OVERRIDE_WAIT).await;
                leases.is_loaded.send_replace(true);
            };
            let work = async {
                match epoch {
                    Some(_) => {
                        tokio::join!(
                            leases.scan(&cluster),
                            self.check_due(leases, &cluster),
                            end_wait
                        )
                        .0
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = work => {}
                _ = states.wait_for(|state| state.authority.epoch() != epoch).map(drop) => {}
            }
        }
    }

    /// Checks the leases that are due. Waits for [`RESUME_GRACE`] after any time in which clients could not renew. Never returns.
    async fn check_due(&self, leases: &Leases, cluster: &Cluster) {
        let mut ticks = ticker(TICK);
        let mut checks = FuturesUnordered::new();
        let mut last = Instant::now();
        let mut resumed = Instant::now();
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                Some(()) = checks.next() => {}
            }
            let now = Instant::now();
            let validity = self.authority.state().authority.validity();
            let renewal = Checks::of(Method::LeaseKeepAlive);
            // Clients cannot renew while a switchover has drained the home, because new keepalive streams wait until it ends.
            let is_drained = matches!(
                self.authority.state().authority,
                Authority::Serve {
                    writes: Writes::Drained,
                    ..
                }
            );
            if now - std::mem::replace(&mut last, now) > FROZEN_AFTER
                || is_drained
                || renewal
                    .first_failure(validity, &self.authority, now)
                    .is_some()
            {
                resumed = now;
            }
            while now >= resumed + RESUME_GRACE
                && checks.len() < CONCURRENT_CHECKS
                && let Some(id) = { leases.table.lock().pop_due(now) }
            {
                checks.push(async move {
                    let result = self.check(leases, cluster, id).await;
                    leases.report(&result);
                    if result.is_err() {
                        sleep(RETRY_DELAY).await;
                        leases.table.lock().schedule(id, Instant::now());
                    }
                });
            }
        }
    }

    /// Revokes a lease if it has expired. The revocation is admitted like any other write, so a switchover waits for it.
    async fn check(
        &self,
        leases: &Leases,
        cluster: &Cluster,
        id: LeaseId,
    ) -> Result<(), CallError> {
        let request = AdmissionRequest {
            checks: Checks::ALL,
            standbys: Some(Condition::Writable),
            ..AdmissionRequest::query(CallClass::Writes, None)
        };
        let Ok(Route::Local(_, _write)) = self.try_admit(request) else {
            return Err(CallError::no_connection());
        };
        if !leases.table.lock().is_revoking(id) {
            let lease = with_timeout(cluster.lease_time_to_live(id, false)).await?;
            let mut table = leases.table.lock();
            match lease {
                Some(lease) if table.has_expired(id, &lease) => {}
                Some(_) => return Ok(()),
                // The lease is gone. If its id is granted again meanwhile, the next scan finds it.
                None => {
                    table.remove(id);
                    return Ok(());
                }
            }
        }
        let revoked = with_timeout(cluster.lease_revoke(id)).await;
        leases.note_change(id);
        revoked?;
        leases.table.lock().note_revoked(id);
        leases.revoked.notify_waiters();
        Ok(())
    }

    /// Returns the time after which no write may be sent to this hub's own cluster.
    pub(super) fn send_deadline(&self) -> Deadline {
        let validity = self.authority.state().authority.validity();
        validity.send_deadline(self.send_grace)
    }
}

fn rewrite<M: Message + Default>(message: &mut Bytes, change: impl FnOnce(&mut M)) {
    if let Ok(mut decoded) = M::decode(message.clone()) {
        change(&mut decoded);
        *message = decoded.encode_to_vec().into();
    }
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(seconds.clamp(0, TTL_MAX_S).unsigned_abs())
}

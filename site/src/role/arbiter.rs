//! Performs the I/O of the arbiter protocol, which makes automatic failover safe.
//!
//! The *arbiter* is a small etcd cluster, or an object in a bucket. It stores one record that names the home and the standby that
//! is in sync. The home may acknowledge requests only while it holds the *home's lease*. It renews the lease by writing the record,
//! or by collecting from every other site a *promise* not to take over for some time. `machine` makes all decisions, and explains
//! why they are safe.
//!
//! A site's elected hub has one [`ArbiterClient`]. `moves::automatic` runs its loops:
//!
//! - `run_requests` reads and writes the arbiter's record.
//! - `run_heartbeats` asks the other sites for promises, at the home.
//! - `run_probes` checks that the home's etcd can commit, and measures the standbys' lag.
//! - `watch_home` checks, at a standby, whether the hubs of a silent home still run.
//! - `watch_members` measures the round trips to the arbiter.
//!
//! Whenever the lease or the required standbys change, the client publishes them as a [`Policy`], which the gate enforces on calls.

mod machine;
mod round_trip;
pub(crate) mod store;

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use meridian_advice::Advice;
use meridian_problems::Problem;
use meridian_revlog::Epoch;
use meridian_runtime::{ClockJumps, next_tick, tick, ticker, unix_ms};

pub(crate) use self::machine::{Claim, Heartbeat, Progress};
use self::{
    machine::{ArbiterRequest, Machine, Record, Response},
    round_trip::RoundTrips,
    store::{Arbiter, CLOSED, Contents, Endpoint, Entry, FORMAT},
};
use crate::{
    config::{
        ARBITER_PREFIX, ArbiterKind, CurrentConfig, FailoverConfig, SiteConfig, Timeouts,
        with_drift,
    },
    load::ClusterLoad,
    role::{
        authority::{Policy, TenureHandle},
        hedge::first_response,
    },
};
use meridian_home::{
    Durability,
    authority::{Deadline, RequiredStandbys},
    cluster::{Cluster, ExpectedKey, Step, WriteOp},
};
use meridian_keyspace::Revision;
use meridian_revlog::topology::{Topology, clock_epoch};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

/// A request to the arbiter may take this many round trips. A request through an etcd follower needs two, a read can wait one more
/// for another client's read, and a lost packet costs another two.
const REQUEST_ROUND_TRIPS: u32 = 5;

/// The maximum of `move.home_lease`.
const LEASE_MS_MAX: u32 = 60_000;
const RECORD_BYTES_MAX: usize = 1024;

/// How far the epoch in the arbiter's record may be ahead of the site's epoch, or of the epoch that a recovery would choose now:
/// about 100 failovers.
///
/// The record is not signed, and hubs adopt its epoch. Without this limit, someone who has stolen a machine of the arbiter could
/// write an epoch so high that no higher epoch is left for a recovery.
const EPOCH_STEP_MAX: u64 = 1_000_000;

/// The state of automatic failover and synchronous mode at one site.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FailoverStatus {
    /// Whether an arbiter is configured.
    pub automatic: bool,
    /// The configured durability.
    pub durability: Durability,
    /// The URL of the bucket, if that is the arbiter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arbiter_bucket: Option<String>,
    /// Whether the arbiter has answered the last request, and can grant a lease.
    pub arbiter_reachable: bool,
    /// Whether an installation's arbiter has fewer than three working members. The loss of one region could then stop it.
    #[serde(default)]
    pub arbiter_lacks_member: bool,
    /// The round trip to the arbiter's farthest member. Zero until it has been measured.
    #[serde(default)]
    pub arbiter_round_trip_seconds: f64,
    /// The standby that may take over automatically, as last read from the arbiter.
    pub in_sync: Option<String>,
    /// How long ago that read was sent. A machine that was frozen still has its earlier result.
    #[serde(default)]
    pub record_age_seconds: f64,
    /// On a standby, whether the home has renewed its lease at the arbiter within the last lease period. The home is then running,
    /// even if this site cannot reach it.
    pub home_renews: bool,
    /// The configured length of the home's lease.
    pub home_lease_seconds: f64,
    /// The longest time until a standby takes over. It depends on how many hubs of the home's site are running.
    pub takeover_seconds: f64,
    /// Time left on this site's lease. `None` on a standby, and without an arbiter.
    pub lease_seconds: Option<f64>,
    /// Whether this site is the home and acknowledges synchronous writes without a standby.
    pub without_standby: bool,
    /// Whether synchronous writes wait while no standby is in sync.
    pub waits_for_standby: bool,
}

/// Why the home has not closed the arbiter.
#[derive(Debug, thiserror::Error)]
pub enum CloseError {
    /// The hub is not elected, is not the home's, or does not use that arbiter yet.
    #[error("the home's hub is not ready for that yet")]
    NotReady,
    /// These sites do not promise to refrain from a takeover. Without the arbiter, the home would then have no lease.
    #[error(
        "the change waits for {}, because it needs all sites. Start that site, or remove its machines",
        .0.join(" and ")
    )]
    SitesSilent(Vec<String>),
    /// A request to the arbiter has failed with this error.
    #[error(
        "the arbiter in use has to confirm the change, but does not work ({0}). Repair it. If it is lost for good, \
         run `{recover}` at the home", recover = Advice::Recover
    )]
    Unavailable(String),
}

struct State {
    machine: Machine,
    /// The installation's cluster id, once the site has a topology record.
    cluster_id: Option<u64>,
    error: Option<String>,
    last_heartbeat: Option<Instant>,
    /// When the last request was sent to which the arbiter has responded.
    last_request: Instant,
}

/// A site's side of the arbiter protocol. Without an arbiter it only detects the loss of all standbys.
pub(crate) struct ArbiterClient {
    config: FailoverConfig,
    has_standbys: bool,
    /// The connections to the arbiter. They change when a member of the arbiter moves to another machine.
    arbiter: Arc<Mutex<Arbiter>>,
    generation: i64,
    /// Whether the next read must not be delayed.
    is_read_wanted: AtomicBool,
    lacks_member: AtomicBool,
    round_trips: Mutex<RoundTrips>,
    state: Mutex<State>,
    timeouts: Timeouts,
    tenure: TenureHandle,
    /// Wakes the request and heartbeat loops when the site's role changes or it starts a takeover.
    wake: watch::Sender<()>,
}

impl ArbiterClient {
    /// Creates the client for one tenure. `kept_lease` is the home's lease that this hub had before it restarted its driver.
    pub(crate) fn new(
        site: &SiteConfig,
        arbiter: Arc<Mutex<Arbiter>>,
        kept_lease: Option<(Epoch, Deadline)>,
        tenure: TenureHandle,
    ) -> Self {
        let config = site.failover;
        let timeouts = site.timeouts.for_arbiter(config.arbiter);
        let others = site.others().cloned().collect();
        let mut machine = Machine::new(
            (config, timeouts),
            site.region.clone(),
            others,
            fastrand::u64(..),
            Instant::now(),
        );
        machine.kept_lease = match kept_lease {
            None | Some((_, Deadline::Expired)) => None,
            Some((epoch, Deadline::At { end, .. })) => Some((epoch, end)),
            Some((epoch, Deadline::Never)) => Some((epoch, Instant::now() + timeouts.home_lease)),
        };
        let generation = arbiter.lock().generation;
        Self {
            config,
            has_standbys: site.others().next().is_some(),
            round_trips: Mutex::default(),
            arbiter,
            generation,
            is_read_wanted: AtomicBool::new(false),
            lacks_member: AtomicBool::new(false),
            timeouts,
            tenure,
            state: Mutex::new(State {
                machine,
                cluster_id: None,
                error: None,
                last_heartbeat: None,
                last_request: Instant::now(),
            }),

            wake: watch::Sender::new(()),
        }
    }

    pub(crate) fn lease(&self) -> Duration {
        self.timeouts.home_lease
    }

    fn request_timeout(&self) -> Duration {
        let measured = self.round_trips.lock().longest() * REQUEST_ROUND_TRIPS;
        (self.timeouts.arbiter_timeout.max(self.lease() / 4)).max(measured)
    }

    /// Applies `change` to the state machine, and publishes the resulting policy. Both happen under one lock, so that policies are
    /// published in the order of the changes.
    fn update<T>(&self, change: impl FnOnce(&mut Machine, Instant) -> T) -> T {
        let machine = &mut self.state.lock().machine;
        let policy_of = |machine: &Machine| Some((machine.home_epoch()?, machine.policy()));
        let before = policy_of(machine);
        machine.jumps = ClockJumps::now();
        let result = change(machine, Instant::now());
        let policy = policy_of(machine);
        if policy != before {
            let [was_suspended, is_suspended] = [&before, &policy].map(|policy| {
                policy
                    .as_ref()
                    .is_some_and(|(_, policy)| needs_no_standby(policy))
            });
            if self.config.is_synchronous() && self.has_standbys && is_suspended && !was_suspended {
                tracing::warn!("synchronous mode suspended: no standby is in sync");
            }
            self.tenure.update(|tenure| tenure.policy = policy);
        }
        result
    }

    /// Copies the site's role from the role machine, and wakes the loops if the site has become the home or ceased to be.
    pub(crate) fn set_role(&self, site: &crate::role::machine::Machine) {
        let cluster_id = site.installation_id();
        let home = site.own_epoch_record();
        if cluster_id.is_some() {
            self.state.lock().cluster_id = cluster_id;
        }
        let before = self.state.lock().machine.home_epoch();
        self.update(|machine, now| machine.set_role(now, site));
        if before != home.map(|home| home.epoch) {
            self.wake.send_replace(());
        }
    }

    pub(crate) fn set_auth(&self, auth: Option<bool>) {
        self.state.lock().machine.auth = auth;
    }

    /// Records the standbys that cannot take over, or are slow. The home chooses them as in sync only if no other standby
    /// qualifies.
    pub(crate) fn set_unable(&self, regions: BTreeSet<String>) {
        self.state.lock().machine.unable = regions;
    }

    /// Whether this site's claim of `epoch` keeps every revision that a client has seen.
    pub(crate) fn is_synchronous_claim(&self, epoch: Epoch) -> bool {
        let state = self.state.lock();
        state
            .machine
            .record()
            .is_some_and(|record| record.epoch == epoch && record.synchronous)
    }

    /// Whether the arbiter's record can no longer name a removed site as in sync. That is so once this hub has written the record.
    pub(crate) fn names_only_own_sites(&self) -> bool {
        !self.config.has_arbiter() || self.state.lock().machine.has_written()
    }

    /// Reads and writes the arbiter's record. Never returns.
    pub(crate) async fn run_requests(&self, is_elected: impl Fn() -> bool) {
        let mut wake = self.wake.subscribe();
        let mut member = None;
        let mut next_read = Instant::now();
        let mut next_write = next_read;
        loop {
            let sent = Instant::now();
            let request = self.update(|machine, _| machine.request(sent));
            let cluster_id = self.state.lock().cluster_id;
            // The election is checked after `sent` was taken, so a replaced hub cannot get a lease that starts after its replacement.
            let cluster_id = match cluster_id {
                Some(cluster_id) if is_elected() => cluster_id,
                Some(_) | None => {
                    let _ = timeout(self.timeouts.arbiter_retry, wake.changed()).await;
                    continue;
                }
            };
            let was_read = matches!(request, ArbiterRequest::Read);
            if was_read && sent < next_read && self.can_delay_read() {
                let _ = timeout_at(next_tick(self.timeouts.arbiter_interval), wake.changed()).await;
                continue;
            }
            if !was_read && sent < next_write {
                let _ = timeout_at(next_write, wake.changed()).await;
                continue;
            }
            let sending = self.send(cluster_id, &request, member);
            let result = timeout(self.request_timeout(), sending).await;
            let result = result.unwrap_or_else(|_| {
                let error = "the request timed out".to_owned();
                if !was_read && let Some(bucket) = self.arbiter.lock().bucket() {
                    bucket.note_write(Some(error.clone()));
                }
                Err(error)
            });
            member = result.as_ref().ok().map(|(member, _)| *member);
            self.log_changes(result.as_ref().map(|(_, response)| response));
            let response = result.map_or(Response::Failed, |(_, response)| response);
            let has_failed = matches!(response, Response::Failed);
            match &response {
                Response::Read(..) if self.config.arbiter == ArbiterKind::Bucket => {
                    self.round_trips.lock().record(0, sent.elapsed());
                }
                // Do not delay the write after a claim, although a bucket may throttle it. That write is the new home's first
                // renewal, and clients are waiting for it.
                Response::Written(record, _) if record.claimed => {}
                Response::Written(..) => {
                    next_write = Instant::now() + self.timeouts.arbiter_write_interval;
                }
                Response::Failed if !was_read => {
                    next_write = sent + self.timeouts.arbiter_write_interval;
                }
                Response::Read(..) | Response::Lost(_) | Response::Closed | Response::Failed => {}
            }
            let pause = if has_failed {
                next_read = sent;
                self.timeouts.arbiter_backoff
            } else {
                next_read = next_tick(self.timeouts.arbiter_read_interval);
                self.timeouts.arbiter_interval
            };
            let next = self.update(|machine, now| {
                machine.handle_response(now, sent, response);
                machine.request(now)
            });
            if !has_failed {
                self.state.lock().last_request = sent;
            }
            if !was_read || matches!(next, ArbiterRequest::Read) {
                let _ = timeout_at(next_tick(pause), wake.changed()).await;
            }
        }
    }

    fn can_delay_read(&self) -> bool {
        !self.is_read_wanted.swap(false, Ordering::Relaxed)
            && self.state.lock().machine.can_delay_reads(Instant::now())
    }

    /// Closes the arbiter of this `generation`, so that it never grants a lease again and another arbiter can replace it. Takes up
    /// to three lease periods.
    pub(crate) async fn close(&self, generation: i64) -> Result<(), CloseError> {
        if generation != self.generation || !self.config.has_arbiter() {
            return Err(CloseError::NotReady);
        }
        planted!(ChangesArbiterWithoutClosing, return Ok(()));
        let deadline = Instant::now() + self.lease() * 3;
        self.state.lock().machine.closes_until = Some(deadline);
        self.wake.send_replace(());
        while self.closed_generation().is_none() {
            if Instant::now() > deadline {
                let silent = self.state.lock().machine.silent_sites(Instant::now());
                return Err(match self.error() {
                    Some(error) => CloseError::Unavailable(error),
                    None if silent.is_empty() => CloseError::NotReady,
                    None => CloseError::SitesSilent(silent),
                });
            }
            sleep(self.timeouts.arbiter_retry).await;
        }
        Ok(())
    }

    /// Returns the arbiter's generation, if this hub has found it closed.
    pub(crate) fn closed_generation(&self) -> Option<i64> {
        let is_closed = self.state.lock().machine.is_closed;
        is_closed.then_some(self.generation)
    }

    /// Measures the round trips to the arbiter's members, and counts the members that work. Never returns.
    pub(crate) async fn watch_members(&self) {
        if self.config.arbiter == ArbiterKind::Bucket {
            // A bucket has no members, and the reads measure its round trip.
            return std::future::pending().await;
        }
        let check = async |(index, endpoint): (usize, &Endpoint)| {
            let Endpoint::Member(member) = endpoint else {
                return None;
            };
            let sent = Instant::now();
            let status = timeout(self.lease(), member.status()).await.ok()?.ok()?;
            self.round_trips.lock().record(index, sent.elapsed());
            Some(status)
        };
        let mut was_complete = false;
        loop {
            let members = self.arbiter.lock().endpoints.clone();
            self.round_trips.lock().resize(members.len());
            let statuses = join_all(members.iter().enumerate().map(&check)).await;
            let working = (statuses.iter().flatten())
                .filter(|status| status.leader.is_some() && !status.is_learner);
            // Only the arbiter of an installation is known to need three members, one per region.
            let is_complete = working.count() >= 3 || !self.config.sites_can_change;
            // Report a missing member only after two failed checks. A single failure may be a leader election.
            self.lacks_member
                .store(!is_complete && !was_complete, Ordering::Relaxed);
            was_complete = is_complete;
            if is_complete {
                tick(self.lease()).await
            } else {
                sleep(self.lease() / 2).await
            }
        }
    }

    /// Sends a request to the `member` that responded last, and to the other members if that member is slow or unknown. A write is
    /// conditional, so at most one of its copies is applied.
    async fn send(
        &self,
        cluster_id: u64,
        request: &ArbiterRequest,
        member: Option<usize>,
    ) -> Result<(usize, Response), String> {
        let known = self.state.lock().machine.site_epoch();
        let members = self.arbiter.lock().endpoints.clone();
        let members = members.as_slice();
        let member = member.filter(|index| *index < members.len());
        let call = |index: usize| async move {
            match call(&members[index], cluster_id, request, known).await? {
                // This copy may have conflicted with the first copy, whose response is still to come. Keep waiting for that
                // response.
                Response::Failed if member.is_some_and(|first| first != index) => {
                    Err("the record has changed".to_owned())
                }
                response => Ok(response),
            }
        };
        first_response(members.len(), member, call).await
    }

    fn log_changes(&self, result: Result<&Response, &String>) {
        let mut state = self.state.lock();
        match (
            std::mem::replace(&mut state.error, result.err().cloned()),
            result,
        ) {
            (None, Err(error)) => tracing::warn!(error, "arbiter unavailable"),
            (Some(_), Ok(_)) => tracing::info!("arbiter available"),
            _ => {}
        }
        match result {
            Ok(Response::Closed) if !state.machine.is_closed => tracing::info!("arbiter closed"),
            Ok(Response::Lost(_)) if !state.machine.is_object_lost => {
                tracing::warn!("the arbiter's object was deleted or replaced");
            }
            Ok(_) | Err(_) => {}
        }
        if let Ok(Response::Read(Some(new), _) | Response::Written(new, _)) = result
            && state
                .machine
                .record()
                .is_none_or(|old| (old.epoch, &old.in_sync) != (new.epoch, &new.in_sync))
        {
            let in_sync = new.in_sync.as_deref().unwrap_or("none");
            tracing::info!(
                home = new.home,
                epoch = %new.epoch,
                in_sync,
                "arbiter record changed"
            );
        }
    }

    /// Sends heartbeats to `region` and records its promises while this site is the home. Never returns.
    ///
    /// A promise is the response to a heartbeat: a length of time during which `region` will not take over. A heartbeat does not
    /// wait for the response to the previous heartbeat. Otherwise one lost packet on a long path could end the lease.
    pub(crate) async fn run_heartbeats<F: Future<Output = Option<Duration>>>(
        &self,
        region: &str,
        send: impl Fn(Heartbeat) -> F,
    ) {
        let mut wake = self.wake.subscribe();
        let mut in_flight = FuturesUnordered::new();
        let mut next = Instant::now();
        loop {
            tokio::select! {
                biased;
                Some(response) = in_flight.next() => match response {
                    (Heartbeat { epoch, .. }, sent, Ok(Some(length))) => self.update(|machine, _| {
                        machine.handle_promise(region, epoch, sent, length)
                    }),
                    _ if in_flight.is_empty() => next = next_tick(self.timeouts.arbiter_retry),
                    _ => {}
                },
                _ = timeout_at(next, wake.changed()) => {
                    let sent = Instant::now();
                    next = next_tick(self.timeouts.arbiter_interval);
                    let heartbeat = self.state.lock().machine.heartbeat(sent);
                    in_flight.extend(heartbeat.map(|heartbeat| {
                        // A promise counts from `sent`, so a promise that arrives later than this has already expired.
                        let response = timeout(self.lease(), send(heartbeat));
                        async move { (heartbeat, sent, response.await) }
                    }));
                }
            }
        }
    }

    /// On the standby in sync, checks which hubs of a silent home are still running. Running hubs delay a failover, because their
    /// site may only be holding an election. Never returns.
    pub(crate) async fn watch_home<'a, F: Future<Output = bool>>(
        &self,
        config: &'a CurrentConfig,
        is_running: impl Fn(&'a str, &'a str) -> F,
    ) {
        let mut attempts = FuturesUnordered::new();
        let mut ticks = ticker(self.timeouts.arbiter_interval);
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    let home = self.state.lock().machine.quiet_home(Instant::now()).map(str::to_owned);
                    if let Some((home, hubs)) = home.and_then(|home| config.sites.get_key_value(&home)) {
                        attempts.push(self.call_hubs(hubs.iter().map(|hub| is_running(home, hub))));
                    }
                }
                Some(()) = attempts.next() => {}
            }
        }
    }

    /// Awaits one call to each hub of the home's site, and passes each success to the state machine as it arrives.
    async fn call_hubs(&self, calls: impl Iterator<Item = impl Future<Output = bool>>) {
        let limit = self.timeouts.silent_after;
        let mut answers: FuturesUnordered<_> = calls.map(|call| timeout(limit, call)).collect();
        let hubs = answers.len();
        let mut running = 0;
        while let Some(answer) = answers.next().await {
            if answer == Ok(true) {
                running += 1;
                self.update(|machine, now| machine.handle_hubs_running(now, running, hubs));
            }
        }
    }

    /// Whether the arbiter records `region` as the home or as the standby in sync. Returns false while the arbiter does not
    /// respond. The caller is waiting for the record to change, so this function also requests an early read.
    pub(crate) fn may_depend_on(&self, region: &str) -> bool {
        self.is_read_wanted.store(true, Ordering::Relaxed);
        let State { machine, error, .. } = &*self.state.lock();
        error.is_none()
            && machine.record().is_some_and(|record| {
                record.home == region || record.in_sync.as_deref() == Some(region)
            })
    }

    /// Handles a heartbeat of the home. Returns for how long this site promises not to take over, or `None` if it gives no promise.
    pub(crate) fn answer_heartbeat(&self, heartbeat: Heartbeat) -> Option<Duration> {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.last_heartbeat = Some(now);
        state.machine.promise(now, heartbeat)
    }

    /// Whether the standby in `region` may have stored revisions that clients were told are durable.
    pub(crate) fn may_have_confirmed(&self, region: &str) -> bool {
        let machine = &self.state.lock().machine;
        match machine.policy().standbys {
            RequiredStandbys::Any => self.config.is_synchronous(),
            // A new hub requires all standbys, so consult the arbiter's record too. If that names no standby as in sync, the
            // previous hub may have accepted the confirmation of any standby.
            RequiredStandbys::All(required) => {
                required.contains(region)
                    && machine.record().is_none_or(|record| match &record.in_sync {
                        Some(in_sync) => in_sync == region,
                        None => machine.waits_for_standby(),
                    })
            }
        }
    }

    /// Returns the standby that the arbiter records as in sync in `epoch`, and a revision that it has stored.
    pub(crate) fn recorded_standby(&self, epoch: Epoch) -> Option<(String, Revision)> {
        let state = self.state.lock();
        let record = state
            .machine
            .record()
            .filter(|record| record.epoch == epoch)?;
        Some((record.in_sync.clone()?, Revision::new(record.revision)))
    }

    /// Probes the site's etcd and measures the standbys' lag while this site is the home and `is_intact`. Never
    /// returns.
    ///
    /// A probe is a write whose condition is false. It creates no revision but, unlike a read, it needs
    /// a working disk.
    pub(crate) async fn run_probes(
        &self,
        members: &[Cluster],
        load: &ClusterLoad,
        progress: impl Fn(&str) -> Progress,
        stopping: impl Fn() -> BTreeSet<String>,
        is_intact: impl Fn() -> bool,
    ) {
        let key = Bytes::from_static(ARBITER_PREFIX.as_bytes());
        let probe = Step {
            expect: vec![ExpectedKey {
                key: key.clone(),
                mod_revision: Revision::new(i64::MAX),
                version: None,
                value: None,
            }],
            ops: vec![WriteOp::Delete { key }],
        };
        let probe = &probe;
        let mut member = None::<usize>;
        let mut shedding = None;
        let is_busy = || self.note_busy();
        loop {
            tick(self.timeouts.arbiter_interval).await;
            if self.state.lock().machine.home_epoch().is_none() || !is_intact() {
                shedding = None;
                continue;
            }
            let call = |index: usize| async move { members[index].commit_step(&[probe]).await };
            let probing = first_response(members.len(), member.take(), call);
            let result = tokio::select! {
                result = timeout(self.timeouts.probe_timeout, probing) => result,
                never = shedding.get_or_insert_with(|| Box::pin(load.shed_until_dropped(is_busy))) => match never {},
            };
            if result.is_ok() {
                shedding = None;
            }
            if let Ok(Ok((index, result))) = result {
                member = Some(index);
                let stopping = stopping();
                self.update(|machine, now| {
                    machine.stopping = stopping;
                    machine.handle_probe(now, result.header.revision, &progress)
                });
            }
        }
    }

    /// Counts the site's etcd as healthy, although a large call or a defragmentation blocks it for now.
    pub(crate) fn note_busy(&self) {
        self.update(Machine::handle_busy);
    }

    pub(crate) fn should_take_over(&self) -> bool {
        self.state.lock().machine.should_take_over(Instant::now())
    }

    pub(crate) fn is_claiming(&self) -> bool {
        self.state.lock().machine.is_claiming()
    }

    /// Returns the highest epoch that the site or the arbiter has recorded.
    pub(crate) fn highest_epoch(&self) -> Epoch {
        self.state.lock().machine.highest_epoch()
    }

    pub(crate) fn superseded_by(&self) -> Option<Epoch> {
        self.state.lock().machine.superseded_by()
    }

    /// Whether a home has sent a heartbeat within the last lease period.
    pub(crate) fn receives_heartbeats(&self) -> bool {
        self.state
            .lock()
            .last_heartbeat
            .is_some_and(|at| at.elapsed() < self.lease())
    }

    /// Returns the revision that a successor must have, and whether it must have authentication enabled.
    pub(crate) fn successor_requirements(&self) -> (Revision, bool) {
        let state = self.state.lock();
        state
            .machine
            .record()
            .map_or((Revision::ZERO, false), |record| {
                (Revision::new(record.revision), record.auth)
            })
    }

    /// Claims the next epoch in the arbiter's record, and waits for the home's lease to expire. Returns the new epoch, or `None` if
    /// the claim was not granted in time.
    pub(crate) async fn claim(&self, claim: Claim, topology: Topology) -> Option<Epoch> {
        self.update(|machine, _| machine.set_claim(Some((claim, topology))));
        self.wake.send_replace(());
        let granted = async {
            loop {
                let epoch = self.update(|machine, now| machine.granted_epoch(now));
                if epoch.is_some()
                    || (matches!(claim, Claim::Automatic(_)) && !self.should_take_over())
                {
                    return epoch;
                }
                sleep(self.timeouts.arbiter_retry).await;
            }
        };
        let epoch = timeout(self.lease() * 3, granted).await.ok().flatten();
        self.update(|machine, _| machine.set_claim(None));
        epoch
    }

    /// Returns why the arbiter cannot be used.
    pub(crate) fn error(&self) -> Option<String> {
        if self.closed_generation().is_some() {
            return Some("it was closed, because another arbiter replaces it".to_owned());
        }
        let last = self.state.lock().error.clone();
        // A bucket can allow reads and refuse writes.
        last.or_else(|| self.arbiter.lock().bucket()?.write_error())
    }

    pub(crate) fn status(&self) -> FailoverStatus {
        let error = self.error();
        let arbiter_bucket = self
            .arbiter
            .lock()
            .bucket()
            .map(|bucket| bucket.url.clone());
        let State {
            machine,
            last_request,
            ..
        } = &*self.state.lock();
        let automatic = self.config.has_arbiter();
        let rest = machine
            .lease_end()
            .map_or(Duration::ZERO, |end| end - Instant::now());
        FailoverStatus {
            automatic,
            durability: self.config.durability,
            arbiter_bucket,
            arbiter_reachable: automatic && error.is_none() && !machine.is_object_lost,
            arbiter_lacks_member: self.lacks_member.load(Ordering::Relaxed),
            arbiter_round_trip_seconds: self.round_trips.lock().longest().as_secs_f64(),
            in_sync: machine.record().and_then(|record| record.in_sync.clone()),
            record_age_seconds: if automatic {
                last_request.elapsed().as_secs_f64()
            } else {
                0.0
            },
            home_renews: automatic && machine.home_renews(Instant::now()),
            lease_seconds: if automatic && machine.home_epoch().is_some() {
                Some(rest.as_secs_f64())
            } else {
                None
            },
            home_lease_seconds: self.lease().as_secs_f64(),
            takeover_seconds: (with_drift(self.lease()) + machine.wait_for_home(Instant::now()))
                .as_secs_f64(),
            waits_for_standby: !self.config.continue_without_standby,
            without_standby: needs_no_standby(&machine.policy()),
        }
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let status = self.status();
        let is_object_lost = self.state.lock().machine.is_object_lost;
        let arbiter = match (self.error(), status.arbiter_bucket.clone()) {
            _ if self.closed_generation().is_some() => Some(Problem::ArbiterClosed),
            (Some(error), Some(url)) => Some(Problem::ArbiterBucketUnavailable { url, error }),
            (Some(error), None) => Some(Problem::ArbiterUnavailable { error }),
            (None, Some(url)) if is_object_lost => Some(Problem::ArbiterObjectLost { url }),
            (None, _) if status.arbiter_lacks_member => Some(Problem::ArbiterLacksMember),
            (None, _) => None,
        };
        let has_record = self.state.lock().machine.record().is_some();
        let home = match status.lease_seconds {
            Some(0.0) => Some(Problem::LeaseExpired),
            _ if !self.has_standbys => None,
            _ if status.without_standby && status.durability == Durability::Standby => {
                Some(Problem::SynchronousModeSuspended)
            }
            Some(_) if status.in_sync.is_none() => Some(Problem::NoStandbyInSync),
            None if status.arbiter_reachable && !has_record && self.receives_heartbeats() => {
                Some(Problem::ArbiterLacksRecord)
            }
            Some(_) | None => None,
        };
        arbiter.into_iter().chain(home).collect()
    }
}

fn needs_no_standby(policy: &Policy) -> bool {
    matches!(&policy.standbys, RequiredStandbys::All(regions) if regions.is_empty())
}

/// Sends `request` to one endpoint of the arbiter. `known` is the site's epoch, which limits the epoch that a read accepts.
async fn call(
    endpoint: &Endpoint,
    cluster_id: u64,
    request: &ArbiterRequest,
    known: Epoch,
) -> Result<Response, String> {
    let write = |value, expected| endpoint.write(cluster_id, Entry::Record, value, expected);
    match request {
        ArbiterRequest::Read => read_record(endpoint, cluster_id, known).await,
        ArbiterRequest::Write(record, expected) => {
            let value = serde_json::to_value(record).expect("plain structs serialize");
            Ok(match write(value, expected).await? {
                Some(version) => Response::Written(record.clone(), version),
                None => Response::Failed,
            })
        }
        ArbiterRequest::Close(expected) => Ok(match write(CLOSED.into(), expected).await? {
            Some(_) => Response::Closed,
            None => Response::Failed,
        }),
    }
}

async fn read_record(
    endpoint: &Endpoint,
    cluster_id: u64,
    known: Epoch,
) -> Result<Response, String> {
    let (contents, version) = endpoint.read(cluster_id, Entry::Record).await?;
    let text = match contents {
        Contents::Unused => return Ok(Response::Read(None, version)),
        Contents::Lost => return Ok(Response::Lost(version)),
        Contents::Written(text) => text,
    };
    if serde_json::from_slice::<&str>(&text).is_ok_and(|word| word == CLOSED) {
        return Ok(Response::Closed);
    }
    let stolen = match endpoint {
        Endpoint::Member(_) => "one of its machines",
        Endpoint::Bucket(_) => "its credentials",
    };
    FORMAT.check_marker(&text).map_err(|error| {
        format!("its record {error}. Upgrade this machine. If no machine has run a later release, {stolen} may be stolen")
    })?;
    let record = parse(&text, known)
        .ok_or_else(|| format!("no hub can have written its record, so {stolen} may be stolen"))?;
    Ok(Response::Read(Some(record), version))
}

/// Parses the arbiter's record. Returns `None` if it is malformed, or has values that no hub would write.
fn parse(value: &[u8], known: Epoch) -> Option<Record> {
    let record: Record = serde_json::from_slice(value).ok()?;
    let epoch_max = known.max(clock_epoch(unix_ms())).get() + EPOCH_STEP_MAX;
    let is_plausible = value.len() <= RECORD_BYTES_MAX
        && record.epoch.get() <= epoch_max
        && record.lease_ms <= LEASE_MS_MAX;
    is_plausible.then_some(record)
}

#[cfg(test)]
mod tests {
    use meridian_revlog::topology::{CLOCK_EPOCH_MAX, EPOCH_MAX};

    use super::*;

    #[test]
    fn witness_cannot_raise_the_epoch_far() {
        let recovered = clock_epoch(unix_ms()).get() + 100_000;
        for (known, written, is_accepted) in [
            (1, 10_100, true),
            (1, recovered, true),
            (CLOCK_EPOCH_MAX, CLOCK_EPOCH_MAX + 10_000, true),
            (recovered, CLOCK_EPOCH_MAX, false),
            (1, EPOCH_MAX - 1, false),
        ] {
            let value = serde_json::json!({
                "home": "eu", "epoch": written, "lease_ms": 3_000, "in_sync": null, "revision": 0,
                "claimed": true, "auth": false, "writer": 0,
            });
            let parsed = parse(value.to_string().as_bytes(), Epoch::new(known));
            assert_eq!(parsed.is_some(), is_accepted, "{written} after {known}");
        }
    }

    #[tokio::test]
    async fn newer_entries_at_the_arbiter_are_refused_and_left_alone() {
        let tasks = meridian_runtime::TaskGroup::root("arbiter");
        let home = meridian_embedded::EmbeddedHome::start(&tasks);
        let endpoint = Endpoint::Member(Cluster::new(home, None));
        // Both entries would also parse as the present format.
        let newer = serde_json::json!({
            "format": 3, "home": "eu", "epoch": 1, "lease_ms": 3_000, "in_sync": null, "revision": 0,
            "claimed": false, "auth": false, "writer": 0, "serial": 0,
        });
        let mut versions = Vec::new();
        for entry in [Entry::Record, Entry::Pause] {
            let absent = store::Version::Absent;
            versions.extend(
                endpoint
                    .write(7, entry, newer.clone(), &absent)
                    .await
                    .unwrap(),
            );
        }
        let pause = crate::role::pause::Pause::open(std::path::Path::new("absent"));
        pause.set(true);
        let errors = [
            read_record(&endpoint, 7, Epoch::FIRST).await.err(),
            pause.exchange(&endpoint, 7).await.err(),
        ];
        for error in errors {
            assert!(error.unwrap().contains("has format 3"));
        }
        assert_eq!(endpoint.read(7, Entry::Pause).await.unwrap().1, versions[1]);
        tasks.stop(Duration::from_secs(10)).await;
    }
}

//! Runs the arbiter protocol of `machine`: requests to the arbiter, heartbeats, and probes of the local etcd.

mod machine;
mod round_trip;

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
use meridian_problems::Problem;
use meridian_revlog::Epoch;
use meridian_runtime::{next_tick, tick, ticker, unix_ms};

pub(crate) use self::machine::{Claim, Heartbeat, Progress};
use self::{
    machine::{ArbiterRequest, Machine, Record, Response},
    round_trip::RoundTrips,
};
use crate::{
    config::{ARBITER_PREFIX, CurrentConfig, FailoverConfig, SiteConfig, Timeouts, with_drift},
    load::ClusterLoad,
    role::{
        authority::{Policy, TenureHandle},
        hedge::first_response,
    },
};
use meridian_home::{
    Durability,
    authority::RequiredStandbys,
    cluster::{Cluster, ExpectedKey, Step, WriteOp},
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::topology::{Topology, clock_epoch};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

/// How often the home reads the record while it has a fresh lease and nothing to write. Its safety depends on no read.
const HOME_READ_INTERVAL: Duration = Duration::from_secs(1);

/// A request to the arbiter may take this many round trips. A follower needs two, its read can wait for another client's,
/// and a lost packet costs two more.
const REQUEST_ROUND_TRIPS: u32 = 5;

/// The maximum of `move.home_lease`.
const LEASE_MS_MAX: u32 = 60_000;
const RECORD_BYTES_MAX: usize = 1024;

/// How far the record's epoch may be ahead of the site's, or of a recovery's now: about 100 failovers. The record is not
/// signed, and hubs adopt its epoch. Without this limit, a stolen witness could leave no epoch for a recovery.
const EPOCH_STEP_MAX: u64 = 1_000_000;

/// The state of automatic failover and synchronous mode at one site.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FailoverStatus {
    /// Whether an arbiter is configured.
    pub automatic: bool,
    /// The configured durability.
    pub durability: Durability,
    /// Whether the arbiter answered the last request.
    pub arbiter_reachable: bool,
    /// Whether an installation's arbiter has fewer than three working members. It would then fail with a region.
    #[serde(default)]
    pub arbiter_lacks_member: bool,
    /// The round trip to the arbiter's farthest member. Zero until it has been measured.
    #[serde(default)]
    pub arbiter_round_trip_seconds: f64,
    /// The standby that may take over automatically, as last read from the arbiter.
    pub in_sync: Option<String>,
    /// On a standby, whether the home has renewed its lease at the arbiter within one lease. It is then running,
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

struct State {
    machine: Machine,
    /// The installation's cluster id, once the site has a topology record.
    cluster_id: Option<u64>,
    error: Option<String>,
    last_heartbeat: Option<Instant>,
}

/// A site's side of the arbiter protocol. Without an arbiter it only detects the loss of all standbys.
pub(crate) struct ArbiterClient {
    config: FailoverConfig,
    has_standbys: bool,
    /// They change when a seat moves to another machine.
    members: Arc<Mutex<Vec<Cluster>>>,
    lacks_member: AtomicBool,
    round_trips: Mutex<RoundTrips>,
    state: Mutex<State>,
    timeouts: Timeouts,
    tenure: TenureHandle,
    /// Wakes the request and heartbeat loops when the site's role changes or it starts a takeover.
    wake: watch::Sender<()>,
}

impl ArbiterClient {
    pub(crate) fn new(
        site: &SiteConfig,
        members: Arc<Mutex<Vec<Cluster>>>,
        tenure: TenureHandle,
    ) -> Self {
        let config = site.failover;
        let timeouts = site.timeouts;
        let others = site.others().cloned().collect();
        let machine = Machine::new(
            (config, timeouts),
            site.region.clone(),
            others,
            fastrand::u64(..),
            Instant::now(),
        );
        Self {
            config,
            has_standbys: site.others().next().is_some(),
            round_trips: Mutex::default(),
            members,
            lacks_member: AtomicBool::new(false),
            timeouts,
            tenure,
            state: Mutex::new(State {
                machine,
                cluster_id: None,
                error: None,
                last_heartbeat: None,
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

    /// Changes the machine, and publishes its policy under the same lock.
    fn update<T>(&self, change: impl FnOnce(&mut Machine, Instant) -> T) -> T {
        let machine = &mut self.state.lock().machine;
        let policy_of = |machine: &Machine| Some((machine.home_epoch()?, machine.policy()));
        let before = policy_of(machine);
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

    /// Applies the site's role.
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

    /// Notes the standbys that cannot take over, or are slow. They are recorded as in sync only if no other one can be.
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

    /// Whether the arbiter can record no site as in sync that this hub's configuration lacks.
    pub(crate) fn names_only_own_sites(&self) -> bool {
        !self.config.has_arbiter || self.state.lock().machine.has_written()
    }

    /// Reads and writes the arbiter's record. Never returns.
    pub(crate) async fn run_requests(&self, is_elected: impl Fn() -> bool) {
        let mut wake = self.wake.subscribe();
        let mut member = None;
        let mut next_read = Instant::now();
        loop {
            let sent = Instant::now();
            let request = self.state.lock().machine.request(sent);
            let cluster_id = self.state.lock().cluster_id;
            let Some(cluster_id) = cluster_id.filter(|_| is_elected()) else {
                let _ = timeout(self.timeouts.arbiter_retry, wake.changed()).await;
                continue;
            };
            let was_read = matches!(request, ArbiterRequest::Read);
            if was_read && sent < next_read && self.has_fresh_lease() {
                let _ = timeout_at(next_tick(self.timeouts.arbiter_interval), wake.changed()).await;
                continue;
            }
            let key = format!("{ARBITER_PREFIX}{cluster_id:x}");
            let result = timeout(self.request_timeout(), self.send(&key, &request, member)).await;
            let result = result.unwrap_or_else(|_| Err("the request timed out".to_owned()));
            member = result.as_ref().ok().map(|(member, _)| *member);
            self.log_changes(result.as_ref().map(|(_, response)| response));
            let response = result.map_or(Response::Failed, |(_, response)| response);
            let pause = if matches!(response, Response::Failed) {
                next_read = sent;
                self.timeouts.arbiter_retry
            } else {
                next_read = next_tick(HOME_READ_INTERVAL);
                self.timeouts.arbiter_interval
            };
            let next = self.update(|machine, now| {
                machine.handle_response(now, sent, response);
                machine.request(now)
            });
            if !(was_read && matches!(next, ArbiterRequest::Write(..))) {
                let _ = timeout_at(next_tick(pause), wake.changed()).await;
            }
        }
    }

    /// Whether this site is the home, and has more than half of its lease left.
    fn has_fresh_lease(&self) -> bool {
        self.state.lock().machine.lease_end() > Some(Instant::now() + self.lease() / 2)
    }

    /// Measures the round trips to the arbiter's members, and counts those that work. Never returns.
    pub(crate) async fn watch_members(&self) {
        let check = async |(index, member): (usize, &Cluster)| {
            let sent = Instant::now();
            let status = timeout(self.lease(), member.status()).await.ok()?.ok()?;
            self.round_trips.lock().record(index, sent.elapsed());
            Some(status)
        };
        let mut was_complete = false;
        loop {
            let members = self.members.lock().clone();
            self.round_trips.lock().resize(members.len());
            let statuses = join_all(members.iter().enumerate().map(&check)).await;
            let working = (statuses.iter().flatten())
                .filter(|status| status.leader.is_some() && !status.is_learner);
            // Only the members of an installation's arbiter are known to be in three regions.
            let is_complete = working.count() >= 3 || !self.config.sites_can_change;
            // One failed check may be an election.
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

    /// Sends a request to the member that responded last, or to all. A write is conditional, so at most one copy applies.
    async fn send(
        &self,
        key: &str,
        request: &ArbiterRequest,
        member: Option<usize>,
    ) -> Result<(usize, Response), String> {
        let known = self.state.lock().machine.site_epoch();
        let members = self.members.lock().clone();
        let members = members.as_slice();
        let member = member.filter(|index| *index < members.len());
        let call = |index: usize| async move {
            match call(&members[index], key, request, known).await? {
                // The conflict may be with the first copy, whose response is still to come.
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
    /// A promise is the response to a heartbeat: a length of time during which `region` will not take over. A heartbeat does
    /// not wait for the previous response. Otherwise one lost packet on a long path could end the lease.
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
                        // A later promise would have expired already.
                        let response = timeout(self.lease(), send(heartbeat));
                        async move { (heartbeat, sent, response.await) }
                    }));
                }
            }
        }
    }

    /// While the home sends no heartbeats, finds out which of its hubs are running. Never returns.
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

    /// Makes one call to each hub of the home's site, and notes each answer as it arrives.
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

    /// Whether the arbiter, if it responds, records `region` as the home or as in sync.
    pub(crate) fn may_depend_on(&self, region: &str) -> bool {
        let State { machine, error, .. } = &*self.state.lock();
        let record = machine.record().filter(|_| error.is_none());
        record.is_some_and(|it| it.home == region || it.in_sync.as_deref() == Some(region))
    }

    pub(crate) fn answer_heartbeat(&self, heartbeat: Heartbeat) -> Option<Duration> {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.last_heartbeat = Some(now);
        state.machine.promise(now, heartbeat)
    }

    /// Whether the standby in `region` can have revisions that clients were promised to keep.
    pub(crate) fn may_have_confirmed(&self, region: &str) -> bool {
        let machine = &self.state.lock().machine;
        match machine.policy().standbys {
            RequiredStandbys::Any => self.config.is_synchronous(),
            // A new hub requires all standbys. While none is in sync, its predecessor may have accepted any.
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
        let probe = guarded_step(
            key.clone(),
            Revision::new(i64::MAX),
            WriteOp::Delete { key },
        );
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

    /// Counts the site's etcd as healthy, although work that is expected to end blocks it.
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

    /// Whether a home has sent a heartbeat within one lease.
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

    /// Claims the record and waits for the home's lease to expire. Returns the new epoch, or `None` if
    /// the claim was not granted in time.
    pub(crate) async fn claim(&self, claim: Claim, topology: Topology) -> Option<Epoch> {
        self.update(|machine, _| machine.set_claim(Some((claim, topology))));
        self.wake.send_replace(());
        let granted = async {
            loop {
                let epoch = self.state.lock().machine.granted_epoch(Instant::now());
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

    /// Returns why the last request to the arbiter failed.
    pub(crate) fn error(&self) -> Option<String> {
        self.state.lock().error.clone()
    }

    pub(crate) fn status(&self) -> FailoverStatus {
        let State { machine, error, .. } = &*self.state.lock();
        let automatic = self.config.has_arbiter;
        let rest = machine
            .lease_end()
            .map_or(Duration::ZERO, |end| end - Instant::now());
        FailoverStatus {
            automatic,
            durability: self.config.durability,
            arbiter_reachable: automatic && error.is_none(),
            arbiter_lacks_member: self.lacks_member.load(Ordering::Relaxed),
            arbiter_round_trip_seconds: self.round_trips.lock().longest().as_secs_f64(),
            in_sync: machine.record().and_then(|record| record.in_sync.clone()),
            home_renews: automatic && machine.home_renews(Instant::now()),
            lease_seconds: (automatic && machine.home_epoch().is_some())
                .then_some(rest.as_secs_f64()),
            home_lease_seconds: self.lease().as_secs_f64(),
            takeover_seconds: (with_drift(self.lease()) + machine.wait_for_home(Instant::now()))
                .as_secs_f64(),
            waits_for_standby: !self.config.continue_without_standby,
            without_standby: needs_no_standby(&machine.policy()),
        }
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let status = self.status();
        let arbiter = match self.error() {
            Some(error) => Some(Problem::ArbiterUnavailable {
                error: error.to_string(),
            }),
            None if status.arbiter_lacks_member => Some(Problem::ArbiterLacksMember),
            None => None,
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

fn guarded_step(key: Bytes, mod_revision: Revision, op: WriteOp) -> Step {
    Step {
        expect: vec![ExpectedKey {
            key,
            mod_revision,
            version: None,
            value: None,
        }],
        ops: vec![op],
    }
}

/// `known` is the site's epoch.
async fn call(
    member: &Cluster,
    key: &str,
    request: &ArbiterRequest,
    known: Epoch,
) -> Result<Response, String> {
    let ArbiterRequest::Write(record, expect) = request else {
        let (_, stored) = member
            .get(key.as_bytes())
            .await
            .map_err(|error| error.to_string())?;
        let Some(stored) = stored else {
            return Ok(Response::Read(None, Revision::ZERO));
        };
        let record = parse(stored.fields().value, known).ok_or_else(|| {
            format!("no hub can have written its key {key}, so one of its machines may be stolen")
        })?;
        return Ok(Response::Read(Some(record), stored.mod_revision()));
    };
    let key = Bytes::from(key.to_owned());
    let put = WriteOp::Put {
        key: key.clone(),
        value: serde_json::to_vec(record)
            .expect("plain structs serialize")
            .into(),
        lease: LeaseId::NONE,
    };
    let result = member
        .commit_step(&[&guarded_step(key, *expect, put)])
        .await
        .map_err(|error| error.to_string())?;
    Ok(match result.committed_step {
        Some(_) => Response::Written(record.clone(), result.header.revision),
        None => Response::Failed,
    })
}

fn parse(value: &[u8], known: Epoch) -> Option<Record> {
    let record: Record = serde_json::from_slice(value).ok()?;
    let epoch_max = known.max(clock_epoch(unix_ms())).get() + EPOCH_STEP_MAX;
    (value.len() <= RECORD_BYTES_MAX
        && record.epoch.get() <= epoch_max
        && record.lease_ms <= LEASE_MS_MAX)
        .then_some(record)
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
}

//! Tracks the standbys' positions at the home's hub, and decides from them which revisions clients may see (decision 0016).
//!
//! A revision that clients may see is *released*. In synchronous mode, a revision must not be released before the required standbys
//! have stored it, because a failover would otherwise lose something that a client has seen.
//!
//! 1. Each standby reports its *position*: its epoch, its revision and the checksums of its last commits.
//! 2. The position counts only if this cluster has the same commits. A revision number alone is not enough, because a cluster that
//!    has lost revisions uses their numbers again. Usually the checksums of the hub's own log (the `trail`) show that at once.
//!    Otherwise `tenure::continuity` reads the commits from etcd.
//! 3. The released revision advances to what the required standbys have stored. The authority says which standbys are required.
//! 4. The hub sends the log up to that revision to gateways, and wakes the calls that wait for it.
//!
//! Local reads delay the release too, also in asynchronous mode: a *hold* hides each change of their prefixes for a short time (see
//! `holds`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_home::{
    Floors,
    authority::{Authority, RequiredStandbys, Writes},
    durability::LeaseChange,
};
use meridian_keyspace::{Commit, Revision};
use meridian_relay::{Hub, StandbyPosition};
use meridian_revlog::{Epoch, Position};
use meridian_runtime::next_tick;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    config::{CurrentConfig, Timeouts},
    role::{arbiter::Progress, authority::Publisher, peers},
    serve::{
        holds::{Holds, LocalReads},
        large_revisions::LargeRevisions,
        trail::{Tail, Trail, checksum},
    },
};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The number of revisions of the hub's own log whose checksums are kept, which takes about 1 MB. A standby that lags by more
/// confirms no write.
const TRAIL_COMMITS: usize = 1 << 15;

/// Every standby has this revision, so waiting for it means waiting until a standby is connected.
const FIRST_REVISION: Revision = Revision::new(1);

const ANY_REVISION: Revision = Revision::new(i64::MAX);

/// What a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// Clients may see this revision.
    Released(Revision),
    /// A standby has stored this revision. This needs a standby even if the authority requires none.
    Durable(Revision),
    /// In synchronous mode, the required standbys are connected.
    Writable,
}

impl Condition {
    /// A standby that can satisfy [`Condition::Durable`] is connected.
    pub(crate) const STANDBY: Self = Self::Durable(FIRST_REVISION);
}

/// How a standby's last position compares with this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The standby has not read its cluster yet.
    Unknown,
    /// The hub has no checksums for the position, so it must read etcd's history.
    Pending,
    /// The standby has nothing of this epoch that this cluster lacks.
    Consistent,
    /// The standby has stored revisions of this epoch that this cluster has lost.
    Ahead,
}

/// The standbys of the home, as its hub sees them.
pub(crate) struct Standbys {
    config: CurrentConfig,
    is_synchronous: bool,
    timeouts: Timeouts,
    authority: Arc<Publisher>,
    /// Set once the hub has started. The hub cannot be passed to `new`, because its log reports to this type.
    hub: OnceLock<Arc<Hub>>,
    state: Mutex<State>,
    /// Signals a new position.
    changes: watch::Sender<()>,
    /// Signals that the holds have examined more revisions.
    examined: watch::Sender<()>,
    /// Whether revisions wait for a release: in synchronous mode, and while there are holds.
    is_gated: AtomicBool,
    /// Whether clients write to etcd directly. No hold can hide those writes.
    is_bypassed: AtomicBool,
    /// A random id of the cluster's history. It changes whenever a revision number may come to mean a different commit.
    history: AtomicU64,
}

#[derive(Default)]
struct State {
    /// The epoch in which this hub's cluster is the home.
    epoch: Option<Epoch>,
    trail: Trail,
    /// The number of connections to etcd when `trail` was last known to match the cluster. A new connection may mean that etcd has
    /// restarted and lost revisions.
    trail_connections: u64,
    large_revisions: LargeRevisions,
    reports: BTreeMap<String, PositionReport>,
    /// When this hub last added sites, and which of those sites have not reported a usable copy since.
    added: Option<(Instant, BTreeSet<String>)>,
    /// The end of the released log.
    released: Revision,
    stalled_since: Option<Instant>,
    /// Dropping a sender wakes the calls that wait for its revision.
    waiters: BTreeMap<Revision, watch::Sender<()>>,
    holds: Option<Holds>,
}

impl State {
    /// The last revision that no hold hides.
    fn limit(&self) -> Revision {
        self.holds.as_ref().map_or(ANY_REVISION, Holds::limit)
    }
}

struct PositionReport {
    epoch: Epoch,
    tail: Tail,
    is_usable: bool,
    cannot_take_over: bool,
    is_stopping: bool,
    is_slow: bool,
    lacks_memory: bool,
    has_mismatch: bool,
    /// Whether the standby still follows the log of an earlier history. It may then release revisions beyond this position to its
    /// own region.
    has_other_history: bool,
    received: Instant,
    comparison: Comparison,
    /// The last position that was found in this cluster's history.
    verified: Option<Tail>,
}

impl PositionReport {
    /// The revision up to which the standby is a usable copy, or zero.
    fn revision(&self) -> Revision {
        match &self.verified {
            Some(tail) if self.is_usable => tail.revision,
            Some(_) | None => Revision::ZERO,
        }
    }

    /// Records whether the reported position is in this cluster's history.
    fn settle(&mut self, is_consistent: bool) {
        self.comparison = if is_consistent {
            Comparison::Consistent
        } else {
            Comparison::Ahead
        };
        self.verified = is_consistent.then(|| self.tail.clone());
    }
}

impl Standbys {
    pub(crate) fn new(config: CurrentConfig, authority: Arc<Publisher>) -> Arc<Self> {
        Arc::new(Self {
            is_synchronous: config.failover.is_synchronous(),
            is_gated: config.failover.is_synchronous().into(),
            is_bypassed: false.into(),
            history: 0.into(),
            examined: watch::Sender::new(()),
            timeouts: config.timeouts,
            config,
            authority,
            hub: OnceLock::new(),
            state: Mutex::default(),
            changes: watch::Sender::new(()),
        })
    }

    pub(crate) fn attach(&self, hub: Arc<Hub>) {
        let _ = self.hub.set(hub);
    }

    /// Releases the hub's log as it grows and as the authority changes. Never returns.
    pub(crate) async fn run(self: Arc<Self>, hub: Arc<Hub>) {
        let mut log = hub.log_changes();
        let mut states = self.authority.subscribe();
        loop {
            let changed = async {
                tokio::select! {
                    _ = log.changed(), if self.is_synchronous => {}
                    _ = states.changed() => {}
                }
            };
            let _ = timeout_at(next_tick(CHECK_INTERVAL), changed).await;
            self.advance(&mut self.state.lock());
        }
    }

    pub(crate) fn exist(&self) -> bool {
        self.config.others().next().is_some()
    }

    pub(crate) fn is_synchronous(&self) -> bool {
        self.is_synchronous
    }

    pub(crate) fn is_gated(&self) -> bool {
        self.is_gated.load(SeqCst)
    }

    pub(crate) fn history(&self) -> u64 {
        self.history.load(SeqCst)
    }

    pub(crate) fn released(&self) -> Revision {
        self.state.lock().released
    }

    /// Notes commits of this hub's own cluster, before they enter the log.
    pub(crate) fn observe(&self, commits: &[Commit]) {
        let checksums: Vec<_> = commits
            .iter()
            .map(|commit| (commit.revision, checksum(commit)))
            .collect();
        let state = &mut *self.state.lock();
        if state.epoch.is_none() {
            self.clear_outdated_trail(state);
        }
        state.large_revisions.observe(commits);
        state.trail.extend(checksums);
        state.trail.trim(state.trail.last(), TRAIL_COMMITS);
    }

    /// Discards the checksums if there is a new connection to etcd. A cluster that is not the home can have been rebuilt at any
    /// time.
    fn clear_outdated_trail(&self, state: &mut State) {
        let connections = self.authority.connections();
        if std::mem::replace(&mut state.trail_connections, connections) != connections {
            state.trail = Trail::default();
        }
    }

    /// Discards all positions and starts a new history, for the `epoch` that this hub now serves. `None` means that the hub does
    /// not serve.
    pub(crate) fn restart(&self, epoch: Option<Epoch>) {
        let state = &mut *self.state.lock();
        self.clear_outdated_trail(state);
        (state.epoch, state.released) = (epoch, Revision::ZERO);
        state.reports.clear();
        // `is_gated` keeps its value until the holds are loaded again.
        state.holds = None;
        self.history.store(fastrand::u64(1..), SeqCst);
        self.hub
            .get()
            .inspect(|hub| hub.withhold_log(self.history()));
        self.changes.send_replace(());
    }

    /// Returns the last commits that this hub has read from its cluster, and the number of connections to etcd when they were last
    /// confirmed.
    pub(crate) fn own_tail(&self) -> (Tail, u64) {
        let state = self.state.lock();
        (
            state.trail.tail(state.trail.last()),
            state.trail_connections,
        )
    }

    /// Notes that etcd still had [`Standbys::own_tail`] after this number of connections.
    pub(crate) fn confirm_own_tail(&self, connections: u64) {
        self.state.lock().trail_connections = connections;
    }

    /// Records the position that the elected hub of `region` has reported.
    pub(crate) fn report(&self, region: &str, position: StandbyPosition) {
        let state = &mut *self.state.lock();
        let (Some(epoch), Some(hub), true) = (
            state.epoch,
            self.hub.get(),
            self.config.others().any(|site| site == region),
        ) else {
            return;
        };
        if position.is_usable
            && let Some((_, added)) = &mut state.added
        {
            added.remove(region);
        }
        let at = Position::from(position.at);
        let previous = state
            .reports
            .remove(region)
            .filter(|old| old.epoch == at.epoch);
        let before = previous.as_ref().map(|old| old.comparison);
        let mut report = PositionReport {
            epoch: at.epoch,
            tail: Tail {
                revision: at.revision,
                checksums: position.checksums,
            },
            is_usable: position.is_usable,
            cannot_take_over: position.cannot_take_over,
            is_stopping: position.is_stopping,
            is_slow: position.is_slow,
            lacks_memory: position.lacks_memory,
            has_mismatch: position.has_mismatch,
            has_other_history: ![0, self.history()].contains(&position.history),
            received: Instant::now(),
            comparison: Comparison::Pending,
            verified: None,
        };
        match previous {
            _ if at.revision <= Revision::ZERO => report.comparison = Comparison::Unknown,
            // The standby is in another epoch, so the epochs alone show whether it has diverged. It confirms no write until it has
            // entered this hub's epoch.
            _ if at.epoch != epoch => {
                report.settle(true);
                report.is_usable &= at.epoch < epoch && !hub.has_diverged(at, epoch);
            }
            Some(old) if old.tail == report.tail => {
                (report.comparison, report.verified) = (old.comparison, old.verified)
            }
            previous => {
                report.verified = previous.and_then(|old| old.verified);
                // A standby that is catching up from a verified position may be behind the kept checksums. Accept its position, and
                // compare it again when it reaches them.
                let is_old = report.verified.is_some()
                    && at.revision < state.trail.last()
                    && !state.trail.contains(at.revision);
                if let Some(is_consistent) = state.trail.has(&report.tail) {
                    report.settle(is_consistent);
                } else if is_old {
                    report.settle(true);
                }
            }
        }
        if before != Some(report.comparison) {
            self.authority.history_in_doubt.notify_one();
        }
        state.reports.insert(region.to_owned(), report);
        self.advance(state);
        self.changes.send_replace(());
    }

    /// Returns how each standby that has reported compares with this cluster, and its position.
    pub(crate) fn comparisons(&self) -> Vec<(String, Comparison, Tail)> {
        let state = self.state.lock();
        let reports = state.reports.iter();
        let comparison = |report: &PositionReport| match report.comparison {
            Comparison::Consistent if report.has_other_history => Comparison::Unknown,
            comparison => comparison,
        };
        reports
            .map(|(region, report)| (region.clone(), comparison(report), report.tail.clone()))
            .collect()
    }

    /// Records whether etcd has `tail`, a position that `region` has reported. The standby may have reported a later position
    /// since.
    pub(crate) fn settle(&self, region: &str, tail: Tail, is_consistent: bool) {
        let state = &mut *self.state.lock();
        let Some(report) = state
            .reports
            .get_mut(region)
            .filter(|report| Some(report.epoch) == state.epoch)
        else {
            return;
        };
        if is_consistent {
            state.trail.add_tail(&tail);
        }
        if report.tail == tail || !is_consistent {
            report.settle(is_consistent);
        } else if let Some(is_consistent) = state.trail.has(&report.tail) {
            report.settle(is_consistent);
        } else {
            (report.comparison, report.verified) = (Comparison::Consistent, Some(tail));
        }
        self.advance(state);
        self.changes.send_replace(());
    }

    /// Subscribes to new positions.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// The revision that the standby in `region` has reached: zero if it has no usable copy, and `None` if it is
    /// not connected.
    pub(crate) fn position(&self, region: &str) -> Option<Revision> {
        let state = self.state.lock();
        state
            .reports
            .get(region)
            .filter(|report| self.is_fresh(report))
            .map(PositionReport::revision)
    }

    /// Like [`Self::position`], but also returns the extra time that the standby gets for large revisions.
    ///
    /// A standby gets no extra time in asynchronous mode, where its lag limits what a failover loses. It also gets none after it
    /// has stopped reporting, because it is then not working on those revisions.
    pub(crate) fn progress(&self, region: &str) -> Option<Progress> {
        let state = self.state.lock();
        let report = state
            .reports
            .get(region)
            .filter(|report| self.is_fresh(report))?;
        let position = report.revision();
        let is_working = self.is_synchronous
            && position > Revision::ZERO
            && report.received.elapsed() < self.timeouts.standby_timeout / 2;
        let allowance = match self.hub.get() {
            Some(hub) if is_working => state.large_revisions.allowance(position, hub.log_end()),
            Some(_) | None => Duration::ZERO,
        };
        Some(Progress {
            position,
            allowance,
        })
    }

    /// Returns the standbys that should be recorded as in sync only if no other standby can be. These are the standbys that would
    /// refuse an automatic failover, and the slow standbys if a healthy standby exists.
    pub(crate) fn unsuitable(&self) -> BTreeSet<String> {
        let has_choice = !self.healthy().is_empty();
        self.regions(|report| report.cannot_take_over || (report.is_slow && has_choice))
    }

    /// The connected standbys that could serve as the home, and at full speed.
    pub(crate) fn healthy(&self) -> BTreeSet<String> {
        self.regions(|report| {
            self.is_fresh(report)
                && report.revision() > Revision::ZERO
                && !(report.cannot_take_over || report.is_stopping || report.is_slow)
        })
    }

    /// The connected standbys that have a machine whose memory the keys nearly fill.
    pub(crate) fn short_of_memory(&self) -> BTreeSet<String> {
        self.regions(|report| report.lacks_memory && self.is_fresh(report))
    }

    /// The standbys whose mirror has found that they are not a copy of this cluster.
    pub(crate) fn mismatched(&self) -> BTreeSet<String> {
        self.regions(|report| report.has_mismatch)
    }

    /// The standbys that are about to stop, or have shut down cleanly.
    pub(crate) fn stopping(&self) -> BTreeSet<String> {
        self.regions(|report| report.is_stopping)
    }

    /// Notes that these sites have just been added. They have no copy yet, so waiting for them would protect no write.
    pub(crate) fn note_added(&self, regions: BTreeSet<String>) {
        self.state.lock().added = Some((Instant::now(), regions));
    }

    /// Returns the standbys that the home stops waiting for at once, without waiting for `standby_timeout`: those that are
    /// stopping, and new sites that have no copy yet.
    pub(crate) fn dispensable(&self) -> BTreeSet<String> {
        let mut regions = self.stopping();
        // By the end of this time, a site that still has no copy counts as lagging.
        if let Some((at, added)) = &self.state.lock().added
            && at.elapsed() < self.timeouts.standby_timeout * 2
        {
            regions.extend(added.iter().cloned());
        }
        regions
    }

    fn regions(&self, selects: impl Fn(&PositionReport) -> bool) -> BTreeSet<String> {
        let state = self.state.lock();
        let selected = state.reports.iter().filter(|(_, report)| selects(report));
        selected.map(|(region, _)| region.clone()).collect()
    }

    fn is_fresh(&self, report: &PositionReport) -> bool {
        report.received.elapsed() < self.timeouts.position_validity
    }

    /// Returns the highest revision that the `required` standbys have stored.
    fn stored(&self, state: &State, required: &RequiredStandbys) -> Revision {
        let reports = state
            .reports
            .iter()
            .filter(|(_, report)| Some(report.epoch) == state.epoch && self.is_fresh(report));
        required.releasable_revision(
            reports.map(|(region, report)| (region.as_str(), report.revision())),
        )
    }

    /// Returns the highest revision that clients may see, if the hub's authority covers it.
    fn releasable(&self, state: &State, required: &RequiredStandbys) -> Revision {
        if self.is_synchronous {
            self.stored(state, required).min(state.limit())
        } else {
            state.limit()
        }
    }

    /// Whether a revision can be released as soon as the standby in `region` alone has stored it.
    pub(crate) fn relies_on(&self, region: &str) -> bool {
        planted!(VouchesForEveryStandby, return true);
        let hub = self.authority.state();
        let Authority::Serve { required, .. } = &hub.authority else {
            return false;
        };
        self.is_synchronous
            && self.config.others().any(|site| site == region)
            && required.releasable_revision([(region, ANY_REVISION)].into_iter()) == ANY_REVISION
    }

    /// Returns the position up to which the standby in `region` may release revisions to its own region, as soon as it has stored
    /// them.
    ///
    /// This saves a round trip for that region's writes. It is allowed only while this hub could release those revisions itself,
    /// and needs no other standby for that. `received` is the end of what the standby got from earlier subscriptions to the log.
    /// See [`SiteService::vouch`](meridian_relay::SiteService::vouch) and decision 0032.
    pub(crate) fn vouch(&self, region: &str, received: Position) -> Option<Position> {
        let state = self.state.lock();
        // Read the log's end before the authority. A standby that becomes required later must then get these revisions before it is
        // in sync.
        let epoch = state.epoch?;
        let end = self.hub.get()?.log_end();
        let report = state
            .reports
            .get(region)
            .filter(|report| report.epoch == epoch)?;
        let (serving, validity) = {
            let authority = &self.authority.state().authority;
            (authority.epoch(), authority.validity())
        };

        let at = |revision| Position { epoch, revision };
        let may_vouch = serving == Some(epoch)
            && validity.lease.covers(Instant::now())
            && validity.history.holds(self.authority.connections())
            && self.relies_on(region)
            // The standby must be past everything that it got from earlier subscriptions, which could belong to a history that the
            // home has lost.
            && report.revision() > Revision::ZERO
            && at(report.revision()) >= received;
        planted!(VouchIgnoresHolds, return may_vouch.then(|| at(end)));
        may_vouch.then(|| at(end.min(state.limit())))
    }

    /// Moves the end of the released log, and wakes the calls that may now proceed.
    fn advance(&self, state: &mut State) {
        let (Some(epoch), Some(hub)) = (state.epoch, self.hub.get()) else {
            return;
        };
        // Read the log's end before the authority. A standby that becomes required later then has to confirm only later revisions.
        let end = hub.log_end();
        let now = Instant::now();
        let Authority::Serve {
            cluster,
            validity,
            writes,
            required,
        } = self.authority.state().authority.clone()
        else {
            return;
        };
        let releasable = if self.is_gated() {
            self.releasable(state, &required)
        } else {
            self.stored(state, &required)
        };
        if self.is_gated() {
            let before = state.released;
            if cluster.epoch == epoch
                && validity.lease.covers(now)
                && validity.history.holds(self.authority.connections())
            {
                state.released = end.min(releasable.max(before));
            }
            planted!(ReleasesLogAtOnce, state.released = end);
            let is_waiting = state.released < end && state.released == before;
            state.stalled_since = if is_waiting {
                state.stalled_since.or(Some(now))
            } else {
                None
            };
            let is_stalled = state
                .stalled_since
                .is_some_and(|since| now - since > self.timeouts.release_stall);
            // Normally only the required standbys get unreleased revisions, so that the others cannot diverge if a required standby
            // takes over. All standbys get them during a switchover, and when the required standby has stalled.
            let is_needed = |region: &&String| {
                writes != Writes::Open || is_stalled || at_least_one(&required).includes(region)
            };
            let release = |revision| {
                hub.release(
                    Position { epoch, revision },
                    self.config.others().filter(is_needed),
                )
            };
            release(state.released);
            planted!(HoldsOnlyResponses, release(end));
        }
        while let Some(first) = state.waiters.first_entry()
            && *first.key() <= releasable.max(state.released)
        {
            first.remove();
        }
    }

    /// Whether `condition` is met right now.
    pub(crate) fn allows(&self, condition: Condition) -> bool {
        match condition {
            Condition::Released(Revision::ZERO) => true,
            Condition::Released(_) if !self.is_gated() => true,
            Condition::Writable if !self.is_synchronous => true,
            _ => self.is_met(&self.state.lock(), condition),
        }
    }

    fn is_met(&self, state: &State, condition: Condition) -> bool {
        let hub = self.authority.state();
        let Authority::Serve {
            cluster, required, ..
        } = &hub.authority
        else {
            return false;
        };
        state.epoch == Some(cluster.epoch)
            && match condition {
                Condition::Released(revision) => {
                    revision <= state.released || revision <= self.releasable(state, required)
                }
                Condition::Durable(revision) => {
                    revision
                        <= self
                            .stored(state, at_least_one(required))
                            .min(state.limit())
                }
                Condition::Writable => FIRST_REVISION <= self.stored(state, required),
            }
    }

    /// Waits until `condition` is met. The caller sets the timeout.
    pub(crate) async fn wait(&self, condition: Condition) {
        while !self.allows(condition)
            && let Some(mut waiter) = self.enqueue(condition)
        {
            let _ = waiter.changed().await;
        }
    }

    fn enqueue(&self, condition: Condition) -> Option<watch::Receiver<()>> {
        let mut state = self.state.lock();
        if self.is_met(&state, condition) {
            return None;
        }
        // Remove the entries of calls that have timed out. Those are usually the lowest revisions.
        while let Some((&oldest, waiters)) = state.waiters.range(FIRST_REVISION.next()..).next()
            && waiters.is_closed()
        {
            state.waiters.remove(&oldest);
        }
        let revision = match condition {
            Condition::Released(revision) | Condition::Durable(revision) => revision,
            Condition::Writable => FIRST_REVISION,
        };
        Some(state.waiters.entry(revision).or_default().subscribe())
    }

    /// Sends the grant or revocation of an etcd lease to all standbys, and waits until the required standbys have stored it. The
    /// home made the change at or before `revision`. The caller sets the timeout.
    pub(crate) async fn store_lease(
        &self,
        change: LeaseChange,
        epoch: Epoch,
        revision: Revision,
        needs_standby: bool,
    ) {
        let store = async |region: &String| loop {
            if let Some(hub) = self.hub.get()
                && peers::store_lease(hub, region, change, Position { epoch, revision }).await
            {
                return region.clone();
            }
            sleep(CHECK_INTERVAL).await;
        };
        let mut requests = FuturesUnordered::new();
        let mut stored = Vec::<String>::new();
        for region in self.config.others() {
            requests.push(store(region));
        }
        while !self.include_required(&stored, needs_standby) {
            tokio::select! {
                Some(region) = requests.next() => stored.push(region),
                // Check again periodically, because the set of required standbys may change.
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Whether `regions` include all required standbys. With `needs_standby`, at least one standby is required.
    pub(crate) fn include_required(&self, regions: &[String], needs_standby: bool) -> bool {
        let hub = self.authority.state();
        let Authority::Serve { required, .. } = &hub.authority else {
            return false;
        };
        let required = if needs_standby {
            at_least_one(required)
        } else {
            required
        };
        required.releasable_revision(
            regions
                .iter()
                .map(|region| (region.as_str(), FIRST_REVISION)),
        ) >= FIRST_REVISION
    }
}

// The holds of local reads.
impl Standbys {
    pub(crate) fn holds<T>(&self, read: impl FnOnce(&Holds) -> T) -> Option<T> {
        self.state.lock().holds.as_ref().map(read)
    }

    pub(crate) fn set_bypassed(&self, is_bypassed: bool) {
        planted!(OffersFloorsToBypassedHome, return);
        self.is_bypassed.store(is_bypassed, SeqCst);
    }

    /// Applies the `setting` that etcd had at `revision`. `is_first` marks the first load in an epoch, before which another hub may
    /// have served.
    pub(crate) fn load_holds(&self, setting: LocalReads, revision: Revision, is_first: bool) {
        self.change_holds(|state| match &mut state.holds {
            Some(holds) => holds.set(setting, revision),
            None if is_first && setting != LocalReads::default() => {
                (state.holds.insert(Holds::new(setting, revision))).wait_for_predecessor()
            }
            None if setting.prefixes.is_empty() => {}
            None => state.holds = Some(Holds::new(setting, revision)),
        });
    }

    pub(crate) fn end_holds(&self) {
        self.change_holds(|state| {
            state.holds = None;
            state.waiters.clear();
        });
    }

    /// Examines the next commits for changes that must be held, and releases what is no longer held.
    ///
    /// The inner value is the time when the next hold ends, if there is a hold. Returns `None` if the commits do not continue the
    /// examined log, or if local reads have ended.
    pub(crate) fn examine(&self, commits: &[Commit]) -> Option<Option<Instant>> {
        let result = self.change_holds(|state| {
            let holds = state.holds.as_mut()?;
            for commit in commits {
                if commit.revision != holds.examined.next() {
                    return None;
                }
                holds.examine(commit);
            }
            Some(holds.first().map(|(_, until)| until))
        });
        if self.is_synchronous
            && let Some(hub) = self.hub.get()
        {
            hub.vouch_changed();
        }
        result
    }

    fn change_holds<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *self.state.lock();
        let result = change(state);
        let is_gated = self.is_synchronous || state.holds.is_some();
        if self.is_gated.swap(is_gated, SeqCst) != is_gated {
            self.hub.get().inspect(|hub| hub.gate_log(is_gated));
        }
        self.advance(state);
        self.examined.send_replace(());
        result
    }

    /// Records a change of users with [`Holds::change_users`]. Returns when the change may be acknowledged, if that is not at once.
    pub(crate) fn change_users(&self, policy_version: u64) -> Option<Instant> {
        let holds = &mut self.state.lock().holds;
        Some(holds.as_mut()?.change_users(policy_version))
    }

    /// Whether gateways may read locally. Every write that is acknowledged after this call is held as they expect.
    pub(crate) fn offers_floors(&self) -> bool {
        !self.is_bypassed.load(SeqCst) && self.holds(|holds| !holds.is_off()) == Some(true)
    }

    /// Returns the last change of each prefix, for a gateway's probe that began at `started` and found etcd at the position `at`.
    /// Waits until the log is examined that far. The caller sets the timeout.
    pub(crate) async fn floors(&self, started: Instant, at: Position) -> Floors {
        let mut examined = self.examined.subscribe();
        loop {
            let floors = {
                let state = self.state.lock();
                let is_same =
                    |holds: &&Holds| state.epoch == Some(at.epoch) && holds.since <= started;
                match state.holds.as_ref().filter(is_same) {
                    Some(holds) if !holds.is_off() => {
                        let is_examined = holds.examined >= at.revision;
                        is_examined.then(|| holds.floors(at.epoch))
                    }
                    _ => Some(Floors::default()),
                }
            };
            match floors {
                Some(floors) => return floors,
                None => _ = examined.changed().await,
            }
        }
    }
}

fn at_least_one(required: &RequiredStandbys) -> &RequiredStandbys {
    match required {
        RequiredStandbys::All(regions) if regions.is_empty() => &RequiredStandbys::Any,
        required => required,
    }
}

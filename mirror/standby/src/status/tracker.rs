//! Collects the state of a mirror, which replicates the home into a standby, and computes its lag and rate.
//!
//! The mirror's tasks write to one shared [`StatusTracker`]. Besides the status and the metrics, two decisions depend on it:
//!
//! - [`StatusTracker::position`] is the revision that a standby reports to the home, which may acknowledge writes because of it.
//! - [`StatusTracker::incomplete_for`] limits what a failover would lose. It comes from *probes*, periodic reads of the home's
//!   revision: once the standby has a probe's revision, it has everything that was committed before the probe was sent.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, Position};
use meridian_runtime::unix_secs;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};

/// How often a mirror checks whether an operator has fixed the problem that stopped it.
pub(crate) const OPERATOR_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// After this time without a response from the home, the state is reported as `waiting`.
const HOME_TIMEOUT: Duration = Duration::from_secs(3);

/// A mirror counts as keeping up with the home if its lag is below this.
const NORMAL_DELAY: Duration = Duration::from_secs(2);

const RATE_WINDOW: Duration = Duration::from_secs(5);
const RATE_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const PENDING_MAX: usize = 512;
const PROBES_MAX: usize = 64;

/// The replication mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The standby has the home's revisions.
    #[default]
    Parity,
    /// The standby has the home's keys and values, but its own revisions.
    Logical,
}

/// What a mirror is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// Connecting to both clusters and checking the standby.
    #[default]
    Starting,
    /// Copying a snapshot, in logical mode.
    Copying,
    /// Replaying the log.
    Following,
    /// The home or the standby is unavailable. The mirror keeps retrying.
    Waiting,
    /// Stopped until an operator fixes the cause, such as a limit of the standby.
    Blocked,
    /// Another client wrote to the standby, which must be rebuilt.
    Diverged,
    /// The standby is not a copy of this home or is too far behind, and must be rebuilt.
    NeedsBootstrap,
}

impl State {
    /// Returns whether an operator has to act.
    pub fn needs_operator(self) -> bool {
        self == Self::Blocked || self.needs_bootstrap()
    }

    pub(crate) fn needs_bootstrap(self) -> bool {
        matches!(self, Self::Diverged | Self::NeedsBootstrap)
    }

    /// Returns the name used in JSON, metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Copying => "copying",
            Self::Following => "following",
            Self::Waiting => "waiting",
            Self::Blocked => "blocked",
            Self::Diverged => "diverged",
            Self::NeedsBootstrap => "needs-bootstrap",
        }
    }
}

/// The conclusion of a verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VerifyVerdict {
    /// All requested comparisons found the clusters equal.
    #[serde(rename = "equal")]
    Equal,
    /// The clusters differ.
    #[serde(rename = "different")]
    Different,
    /// The verification did not finish, or the hashes were not comparable.
    #[default]
    #[serde(rename = "unproven")]
    Unproven,
}

/// A summary of a verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifySummary {
    /// When the verification ended, in Unix seconds.
    #[serde(rename = "at_unix")]
    pub at_unix: u64,
    /// The revision compared, or zero.
    #[serde(rename = "revision")]
    pub revision: i64,
    /// The number of keys that differ.
    #[serde(rename = "differences")]
    pub differences: u64,
    /// The conclusion.
    #[serde(rename = "verdict")]
    pub verdict: VerifyVerdict,
    /// A one-line description.
    #[serde(rename = "result")]
    pub result: String,
}

impl VerifySummary {
    /// Whether the verification found differences.
    pub fn is_different(&self) -> bool {
        self.differences > 0 || self.verdict == VerifyVerdict::Different
    }
}

/// The compacted revisions of both clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionStatus {
    /// The home's compacted revision.
    pub home_compacted: i64,
    /// The revision to which this mirror has compacted the standby.
    pub standby_compacted: i64,
    /// Set if a compaction of the home may remove revisions that the mirror still needs.
    pub warning: Option<String>,
}

/// The status of a mirror, as served at `/mirror.json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MirrorStatus {
    /// The configured name.
    pub name: String,
    /// The configured mode.
    pub mode: Mode,
    /// The current state.
    pub state: State,
    /// The reason for the state and how to fix it. Empty while following.
    pub reason: String,
    /// The last known revision of the home.
    pub home_revision: i64,
    /// The last revision of the home that the standby has applied.
    pub mirrored_revision: i64,
    /// The standby's own revision. Equal to `mirrored_revision` in parity mode.
    pub standby_revision: i64,
    /// The number of revisions not yet applied.
    pub lag_revisions: i64,
    /// The age of the oldest revision that is not yet applied. `None` until the standby has caught up for the first time.
    pub lag_seconds: Option<f64>,
    /// Revisions applied per second.
    pub rate: f64,
    /// Estimated time to catch up. Zero while the mirror keeps up, `None` while it falls behind.
    pub eta_seconds: Option<f64>,
    /// The number of leases kept alive on the standby.
    pub leases_held: u64,
    /// Pipelined transactions that arrived out of order and changed nothing. Normal under load.
    pub refused: u64,
    /// Revisions sent as raft proposals to the standby's peer ports.
    pub proposals: u64,
    /// The last verification.
    pub last_verify: Option<VerifySummary>,
    /// The home's compactions.
    pub compaction: CompactionStatus,
    /// Why the standby lacks the home's users, if `mirror.users` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users_problem: Option<String>,
}

/// The status shared by a mirror's tasks. Clones refer to the same status.
#[derive(Clone)]
pub struct StatusTracker(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    status: MirrorStatus,
    /// Whether the standby needs a bootstrap only because the home has compacted its next revision.
    is_too_far_behind: bool,
    /// The id of the standby cluster that the last verification applies to.
    standby_id: Option<u64>,
    position: watch::Sender<Revision>,
    /// The epoch of the last topology record up to `position`.
    epoch: Epoch,
    /// The revision that each probe returned, and when it was sent. Removed once the standby has that revision.
    probes: VecDeque<(i64, Instant)>,
    last_probe: Option<Instant>,
    /// The standby has all writes that the home had committed at this time.
    complete_at: Option<Instant>,
    /// When the home last responded. If it has never responded, when the first probe failed.
    silent_since: Option<Instant>,
    /// Revisions not yet applied, and when each became known.
    pending: VecDeque<(i64, Instant)>,
    standby_rate: Rate,
    home_rate: Rate,
}

impl StatusTracker {
    /// Creates the status of a mirror that is starting.
    pub fn new(name: impl Into<String>, mode: Mode) -> Self {
        let mut inner = Inner::default();
        (inner.status.name, inner.status.mode) = (name.into(), mode);
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Returns the current status.
    pub fn status(&self) -> MirrorStatus {
        self.0.lock().status_at(Instant::now())
    }

    /// Watches the revision up to which the standby matches the home. Zero if unknown or diverged.
    pub fn position(&self) -> watch::Receiver<Revision> {
        self.0.lock().position.subscribe()
    }

    /// Returns the current value of [`Self::position`], with the epoch of the standby's topology record.
    pub fn standby_position(&self) -> Position {
        let inner = self.0.lock();
        Position {
            epoch: inner.epoch,
            revision: *inner.position.borrow(),
        }
    }

    /// Returns how long ago the standby was last known to be up to date, or `None` if it never was.
    pub fn incomplete_for(&self) -> Option<Duration> {
        self.0.lock().complete_at.map(|at| at.elapsed())
    }

    /// Returns the age of the oldest revision that is known but not applied.
    pub(crate) fn behind_for(&self) -> Duration {
        self.0.lock().behind_for(Instant::now())
    }

    /// Returns the time since the last successful probe of the home's revision was sent.
    pub fn since_last_contact(&self) -> Option<Duration> {
        self.0.lock().last_probe.map(|at| at.elapsed())
    }

    /// Returns why the standby is not a copy of the home, if the mirror has found that.
    pub fn mismatch_reason(&self) -> Option<String> {
        let inner = self.0.lock();
        let is_mismatch = inner.status.state.needs_bootstrap() && !inner.is_too_far_behind;
        is_mismatch.then(|| inner.status.reason.clone())
    }

    /// Sets the state and logs the change.
    pub fn set_state(&self, state: State, reason: impl Into<String>) {
        self.0.lock().set_state(state, reason.into());
    }

    /// Reports that the standby is a valid copy, but the home has compacted its next revision.
    pub(crate) fn set_too_far_behind(&self, reason: String) {
        let mut inner = self.0.lock();
        inner.set_state(State::NeedsBootstrap, reason);
        inner.is_too_far_behind = true;
    }

    pub(crate) fn set_home_reachable(&self, is_reachable: bool) {
        let mut inner = self.0.lock();
        if is_reachable || inner.silent_since.is_none() {
            inner.silent_since = Some(Instant::now());
        }
    }

    pub(crate) fn record_home_probe(&self, revision: Revision, sent: Instant) {
        self.set_home_revision(revision);
        let mut inner = self.0.lock();
        inner.last_probe = Some(sent);
        inner.probes.truncate(PROBES_MAX - 1);
        inner.probes.push_back((revision.get(), sent));
        inner.complete_probes();
    }

    pub(crate) fn set_home_revision(&self, revision: Revision) {
        let mut inner = self.0.lock();
        let revision = revision.get();
        let now = Instant::now();
        if revision <= inner.status.home_revision {
            return;
        }
        inner.status.home_revision = revision;
        match inner.pending.get_mut(PENDING_MAX - 1) {
            // The list is full, so extend its last entry. Keeping that entry's older time overestimates the lag, which is the safe
            // direction.
            Some(last) => last.0 = revision,
            None => inner.pending.push_back((revision, now)),
        }
        inner.home_rate.record(now, revision);
    }

    /// Records the last home revision that the standby has applied, and the standby's own revision.
    pub(crate) fn set_standby_revision(&self, mirrored: Revision, own: Revision) {
        self.set_standby_position(None, mirrored, own);
    }

    /// Like [`Self::set_standby_revision`]. `epoch` is set if the applied revisions include a
    /// topology record.
    pub(crate) fn set_standby_position(
        &self,
        epoch: Option<Epoch>,
        mirrored: Revision,
        own: Revision,
    ) {
        let mut inner = self.0.lock();
        inner.epoch = epoch.unwrap_or(inner.epoch);
        inner.status.mirrored_revision = mirrored.get();
        inner.status.standby_revision = own.get();
        let applied = inner.pending.partition_point(|(r, _)| *r <= mirrored.get());
        inner.pending.drain(..applied);
        inner.standby_rate.record(Instant::now(), mirrored.get());
        inner.complete_probes();
        inner.position.send_replace(mirrored);
    }

    pub(crate) fn set_users_problem(&self, problem: Option<String>) {
        self.0.lock().status.users_problem = problem;
    }

    pub(crate) fn set_leases_held(&self, count: usize) {
        self.0.lock().status.leases_held = count as u64;
    }

    pub(crate) fn set_compaction(&self, compaction: CompactionStatus) {
        self.0.lock().status.compaction = compaction;
    }

    pub(crate) fn add_refused(&self, count: usize) {
        self.0.lock().status.refused += count as u64;
        metrics::counter!(crate::metrics::REORDERED).increment(count as u64);
    }

    pub(crate) fn add_proposals(&self, count: usize) {
        self.0.lock().status.proposals += count as u64;
        metrics::counter!(crate::metrics::PROPOSALS).increment(count as u64);
    }

    /// Records a verification that could not finish. Differences found earlier are still reported.
    pub fn record_failed_verification(&self, reason: &str) {
        let last = self.0.lock().status.last_verify.clone();
        let Some(last) = last.filter(VerifySummary::is_different) else {
            let message = format!("verification failed: {reason}");
            return self.record_verification(Revision::ZERO, 0, VerifyVerdict::Unproven, message);
        };
        let at = last.revision;
        self.set_last_verification(VerifySummary {
            result: format!("DIFFERENT at revision {at}; a later verification failed: {reason}"),
            ..last
        });
    }

    /// Records the standby's cluster id. A new id means a rebuild, and clears the last verification.
    pub fn set_standby_id(&self, id: u64) {
        let mut inner = self.0.lock();
        if inner.standby_id.replace(id).is_some_and(|old| old != id) {
            inner.status.last_verify = None;
        }
    }

    /// The standby's cluster id, if it is known.
    pub fn standby_id(&self) -> Option<u64> {
        self.0.lock().standby_id
    }

    /// Discards the last verification, unless it found differences.
    pub fn discard_verification(&self) {
        self.0.lock().discard_verification();
    }

    /// Restores a result that was saved earlier.
    pub fn set_last_verification(&self, summary: VerifySummary) {
        self.0.lock().status.last_verify = Some(summary);
    }

    /// Records a verification that has just finished.
    pub fn record_verification(
        &self,
        revision: Revision,
        differences: u64,
        verdict: VerifyVerdict,
        result: impl Into<String>,
    ) {
        self.set_last_verification(VerifySummary {
            at_unix: unix_secs(),
            revision: revision.get(),
            differences,
            verdict,
            result: result.into(),
        });
    }
}

impl Inner {
    fn set_state(&mut self, state: State, reason: String) {
        self.is_too_far_behind = false;
        if self.status.state == state && self.status.reason == reason {
            return;
        }
        let mirror = &self.status.name;
        if state.needs_operator() {
            tracing::error!(%mirror, state = %state.name(), %reason, "mirror stopped");
        } else if self.status.state != state {
            tracing::info!(%mirror, state = %state.name(), reason, "mirror state changed");
        }
        (self.status.state, self.status.reason) = (state, reason);
        if state.needs_bootstrap() {
            self.position.send_replace(Revision::ZERO);
            self.discard_verification();
        }
    }

    fn discard_verification(&mut self) {
        self.status.last_verify.take_if(|last| !last.is_different());
    }

    fn complete_probes(&mut self) {
        let mirrored = self.status.mirrored_revision;
        while let Some((_, sent)) = self.probes.pop_front_if(|(r, _)| *r <= mirrored) {
            self.complete_at = Some(sent);
        }
    }

    fn behind_for(&self, now: Instant) -> Duration {
        let mirrored = self.status.mirrored_revision;
        let oldest = self.pending.iter().find(|(r, _)| *r > mirrored);
        oldest.map_or(Duration::ZERO, |(_, since)| now - *since)
    }

    fn status_at(&mut self, now: Instant) -> MirrorStatus {
        let mut status = self.status.clone();
        let delay = self.complete_at.map(|_| self.behind_for(now));
        let is_following = status.state == State::Following;
        status.lag_revisions = (status.home_revision - status.mirrored_revision).max(0);
        status.lag_seconds = delay.map(|delay| delay.as_secs_f64());
        status.rate = self.standby_rate.per_second(now);
        // Under a steady load some revisions are always in flight, and both rates are equal.
        let keeps_up = is_following && delay.is_some_and(|delay| delay < NORMAL_DELAY);
        let gain = status.rate - self.home_rate.per_second(now);
        status.eta_seconds = if keeps_up || status.lag_revisions == 0 {
            Some(0.0)
        } else if gain > 0.0 {
            Some(status.lag_revisions as f64 / gain)
        } else {
            None
        };
        // The log alone cannot distinguish an idle home from an unreachable home, so use the time of the last probe's response.
        let silence = now - self.silent_since.unwrap_or(now);
        if is_following && silence > HOME_TIMEOUT {
            status.state = State::Waiting;
            status.reason = format!(
                "the home has not responded for {} s; the lag does not include its writes \
                 since then",
                silence.as_secs()
            );
        }
        status
    }
}

/// Measures how fast a revision number grows.
#[derive(Default)]
struct Rate {
    samples: VecDeque<(Instant, i64)>,
}

impl Rate {
    fn record(&mut self, now: Instant, revision: i64) {
        let count = self.samples.len();
        if count == 0 || now - self.samples[count - 1].0 >= RATE_SAMPLE_INTERVAL {
            self.samples.push_back((now, revision));
            self.expire(now);
        } else if count > 1 {
            self.samples[count - 1].1 = revision;
        }
    }

    fn expire(&mut self, now: Instant) {
        while self.samples.len() > 1 && now - self.samples[0].0 > RATE_WINDOW {
            self.samples.pop_front();
        }
    }

    fn per_second(&mut self, now: Instant) -> f64 {
        self.expire(now);
        match (self.samples.front(), self.samples.back()) {
            (Some((start, first)), Some((_, last))) if last > first => {
                (last - first) as f64 / (now - *start).max(RATE_SAMPLE_INTERVAL).as_secs_f64()
            }
            _ => 0.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::rev;

    #[test]
    fn lag_in_seconds_is_unknown_until_the_standby_has_caught_up() {
        let tracker = StatusTracker::new("m", Mode::Parity);
        assert_eq!(tracker.status().lag_seconds, None);
        tracker.set_standby_revision(rev(100), rev(100));
        tracker.record_home_probe(rev(900), Instant::now());
        assert_eq!(tracker.status().lag_revisions, 800);
        assert_eq!(tracker.status().lag_seconds, None);
        tracker.set_standby_revision(rev(900), rev(900));
        assert_eq!(tracker.status().lag_seconds, Some(0.0));
        tracker.set_home_revision(rev(901));
        assert!(tracker.status().lag_seconds.is_some());
    }

    #[test]
    fn revisions_in_flight_are_not_a_backlog_until_they_are_old() {
        let tracker = StatusTracker::new("m", Mode::Parity);
        tracker.set_state(State::Following, "");
        tracker.set_standby_revision(rev(100), rev(100));
        let now = Instant::now();
        tracker.record_home_probe(rev(100), now);
        tracker.set_home_revision(rev(105));
        let eta = |at| tracker.0.lock().status_at(at).eta_seconds;
        assert_eq!(eta(now), Some(0.0));
        assert_eq!(eta(now + Duration::from_secs(600)), None);
    }
}

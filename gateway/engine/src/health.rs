//! Derives the state of the home from the results of probes, the periodic requests for its current revision.
//!
//! - `HomeHealth` records when the home last responded. That time decides whether clients see a leader, and
//!   whether a failed call waits for an automatic failover.
//! - `RegressionDetector` notices that the home was restored from a backup, because its revision has decreased.
//! - `Outage` keeps a long series of failures from flooding the log.

use std::{sync::atomic::AtomicU64, time::Duration};

use meridian_home::{CallError, Home};
use meridian_keyspace::Revision;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::probe::Probe;

/// How long retries must fail before a warning is logged. Start-up and leader elections take less.
const WARNING_DELAY: Duration = Duration::from_secs(6);
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// How many consecutive probes must be behind the replica to indicate a restore, and for how long.
/// A paused member can return old revisions for up to an election timeout (etcd issue 20418).
const REGRESSION_PROBES: u32 = 8;
const REGRESSION_DELAY: Duration = Duration::from_secs(2);

/// The pause between two attempts of a call that waits for a failover.
const FAILOVER_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A probe's response that arrives this soon after the start of a call may have left the home before the home failed.
/// Such a response does not prove that the home was available during the call.
const PROBE_IN_FLIGHT_MAX: Duration = Duration::from_millis(500);

pub(crate) struct HomeHealth {
    /// The home's cluster id. It is zero until the first probe succeeds.
    pub(crate) cluster_id: AtomicU64,
    pub(crate) raft_term: AtomicU64,
    pub(crate) regression: Mutex<RegressionDetector>,
    availability: Mutex<Availability>,
    started: Instant,
}

#[derive(Default)]
struct Availability {
    leader_seen: Option<Instant>,
    last_error: Option<CallError>,
    last_failure: Option<Instant>,
    outage: Outage,
}

impl HomeHealth {
    pub(crate) fn new() -> Self {
        Self {
            cluster_id: AtomicU64::new(0),
            raft_term: AtomicU64::new(0),
            regression: Mutex::default(),
            availability: Mutex::default(),
            started: Instant::now(),
        }
    }

    /// Records the error of an anonymous probe, or its success.
    pub(crate) fn record(&self, error: Option<&CallError>) {
        let mut state = self.availability.lock();
        state.last_error = error.cloned();
        // An authentication error shows that the home has a leader: etcd gets the read index from its
        // leader before it checks credentials.
        if let Some(error) = error.filter(|error| !error.is_auth_required()) {
            state.last_failure = Some(Instant::now());
            if state.outage.should_warn() {
                tracing::warn!(%error, "the home is unavailable");
            }
            return;
        }
        state.leader_seen = Some(Instant::now());
        if std::mem::take(&mut state.outage).has_warned {
            tracing::info!("the home is available again");
        }
    }

    /// Returns when a leader last responded, or else when the engine started.
    pub(crate) fn leader_seen(&self) -> Instant {
        self.availability.lock().leader_seen.unwrap_or(self.started)
    }

    /// Decides whether to repeat a call that began at `started` and has failed, and pauses if so.
    ///
    /// A call is repeated only if the home was unavailable during the call. The repetitions end at the call's
    /// `deadline`, or when an automatic failover should have completed.
    pub(crate) async fn pause_for_failover(
        &self,
        home: &dyn Home,
        started: Instant,
        deadline: Option<Instant>,
    ) -> bool {
        let seen = self.leader_seen();
        let next = Instant::now() + FAILOVER_RETRY_DELAY;
        let was_unavailable = seen <= started + PROBE_IN_FLIGHT_MAX
            || self.availability.lock().last_failure >= Some(started);
        let repeats = was_unavailable
            && next < seen.min(started) + home.failover_timeout()
            && deadline.is_none_or(|deadline| next < deadline);
        if repeats {
            tokio::time::sleep_until(next).await;
        }
        repeats
    }

    pub(crate) fn last_error(&self) -> Option<CallError> {
        self.availability.lock().last_error.clone()
    }

    pub(crate) fn rejects_anonymous_probes(&self) -> bool {
        self.last_error().is_some_and(|e| e.is_auth_required())
    }

    /// Returns why the home is unavailable; `None` if it responded to a probe within `limit`.
    pub(crate) fn problem(&self, limit: Duration) -> Option<String> {
        let problem = match self.availability.lock().leader_seen.map(|at| at.elapsed()) {
            Some(silence) if silence <= limit => return None,
            Some(silence) => format!("no response for {} s", silence.as_secs()),
            None => "no response yet".to_owned(),
        };
        Some(match self.last_error() {
            Some(error) if !error.is_auth_required() => format!("{problem} ({})", error.message),
            _ => problem,
        })
    }
}

/// Limits how often a series of failed retries is logged.
#[derive(Default)]
pub(crate) struct Outage {
    next_warning: Option<Instant>,
    has_warned: bool,
}

impl Outage {
    /// Records a failure and returns whether to log it.
    pub(crate) fn should_warn(&mut self) -> bool {
        let now = Instant::now();
        let is_due = now >= *self.next_warning.get_or_insert(now + WARNING_DELAY);
        if is_due {
            self.next_warning = Some(now + WARNING_INTERVAL);
            self.has_warned = true;
        }
        is_due
    }
}

/// Detects a home whose revision stays below the replica's, as after a restore from a backup.
#[derive(Default)]
pub(crate) struct RegressionDetector {
    /// A time, and the replica's revision at that time. Only probes sent later are compared with that revision,
    /// because the replica can legitimately be ahead of an earlier probe.
    baseline: Option<(Instant, Revision)>,
    /// The start and length of the current run of probes whose revision was below the baseline.
    behind: Option<(Instant, u32)>,
}

impl RegressionDetector {
    /// Records a successful probe. Returns true if the home's revision has stayed below the replica's for long enough.
    pub(crate) fn observe(&mut self, now: Instant, probe: &Probe, replica: Revision) -> bool {
        let (at, baseline) = *self.baseline.get_or_insert((now, replica));
        if at >= probe.sent {
            return false;
        }
        self.baseline = Some((now, replica));
        if probe.header.revision >= baseline {
            self.behind = None;
            return false;
        }
        let (since, count) = self.behind.get_or_insert((now, 0));
        *count += 1;
        *count >= REGRESSION_PROBES && now - *since >= REGRESSION_DELAY
    }
}

#[cfg(test)]
mod tests {
    use meridian_home::EtcdError;

    use super::*;

    fn probes_until_regression(interval: Duration) -> Option<u32> {
        let start = Instant::now();
        let mut detector = RegressionDetector::default();
        (0..1000).find(|n| {
            let sent = start + interval * *n;
            let header = Default::default();
            detector.observe(
                sent + interval / 2,
                &Probe { sent, header },
                Revision::new(9),
            )
        })
    }

    #[test]
    fn old_revisions_are_a_regression_only_after_seconds() {
        assert_eq!(probes_until_regression(Duration::from_micros(500)), None);
        assert_eq!(probes_until_regression(Duration::from_millis(250)), Some(9));
    }

    #[test]
    fn one_failed_probe_is_not_a_leader_loss_with_auth_enabled() {
        let health = HomeHealth::new();
        health.record(Some(&CallError::rejected(EtcdError::USER_EMPTY.into())));
        health.record(Some(&CallError::no_connection()));
        assert_eq!(health.problem(Duration::MAX), None);
    }
}

//! What the site's own cluster is used for: mirrored into, left alone, or made a home.
//!
//! Owns the mirror. Invariants: one thing at a time, so a promotion never begins while a mirror runs,
//! nor a mirror while a promotion does; nothing is mirrored into a cluster that has parted from the
//! home. What it is to be is the driver's to say, and what was said last counts.

mod judged;
mod told;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::site::machine::Event;
use futures_util::FutureExt;
use meridian_home::cluster::Cluster;
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::topology::Topology;
use meridian_runtime::{Backoff, TaskGroup};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{Context, driver::Input, lost, status::Divergence};
use crate::{
    Mirror, MirrorConfig, MirrorMode,
    leases::{self, Hold},
    promote::{self, PromoteError, PromoteOptions, Promoted},
    status::{StatusTracker, MirrorStatus, State},
};

/// Between tries.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(3));

/// All leases of a cluster are renewed within this time, or it is tried again: ten seconds of a
/// hundred thousand.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);

/// Between two renewals of leases that no mirror holds yet: a third of the shortest, within these.
const RENEW_INTERVAL_RANGE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

/// So often they are renewed once the mirror holds them: it looks at them every two seconds.
const OVERLAPPING_RENEWALS: u32 = 3;

/// The hub is told of a new position at once, and then not again for this long.
const POSITION_REPORT_INTERVAL: Duration = Duration::from_millis(2);

/// How often a cluster that has parted is looked at again.
const DIVERGED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What the cluster is to be.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Job {
    /// As it is.
    Idle,
    /// Mirrored into, from the home of the newest record.
    Mirror(Option<Box<Topology>>),
    /// Left alone; the number tells one time from another. The home may have been handed over to it.
    StopMirror { attempt: u64, is_successor: bool },
    /// A home. The number distinguishes attempts; the revision is [`PromoteOptions::resume_from`].
    Promote(u64, Revision),
}

impl Context {
    /// Why the site's own cluster is no copy of the home, as its mirror finds now or found before there was
    /// nothing to compare with.
    pub(super) fn mismatch(&self) -> Option<String> {
        let tracker = self.mirror.tracker();
        let found = tracker.as_ref().and_then(StatusTracker::mismatch_reason);
        match tracker {
            Some(_) if found.is_some() => found,
            Some(_) if self.mirror.position() > Revision::ZERO => None,
            Some(_) | None => self.state.mismatch(),
        }
    }
}

/// The mirror as the rest of the site sees it.
#[derive(Default)]
pub(super) struct MirrorView(Mutex<MirrorState>);

#[derive(Default)]
struct MirrorState {
    tracker: Option<StatusTracker>,
    divergence: Option<Divergence>,
    problem: Option<String>,
}

impl MirrorView {
    pub(super) fn status(&self) -> Option<MirrorStatus> {
        self.tracker().map(|tracker| tracker.status())
    }

    fn tracker(&self) -> Option<StatusTracker> {
        self.0.lock().tracker.clone()
    }

    pub(super) fn position(&self) -> Revision {
        self.tracker()
            .map_or(Revision::ZERO, |tracker| *tracker.position().borrow())
    }

    /// Revisions that the cluster lacks, while the home answers.
    pub(super) fn lag(&self) -> Option<u64> {
        let status = self.status()?;
        let is_known = status.state == State::Following && status.home_revision > 0;
        is_known.then(|| status.lag_revisions.unsigned_abs())
    }

    /// Revisions that the cluster lacks of those that were heard of, whether the home answers or not.
    pub(super) fn last_known_lag(&self) -> Option<u64> {
        let status = self.status()?;
        (status.home_revision > 0).then(|| status.lag_revisions.unsigned_abs())
    }

    /// For how long the home has told nobody here where it is.
    pub(super) fn no_contact_for(&self) -> Option<Duration> {
        self.tracker()?.since_last_contact()
    }

    pub(super) fn incomplete_for(&self) -> Option<Duration> {
        self.tracker()?.incomplete_for()
    }

    pub(super) fn divergence(&self) -> Option<Divergence> {
        self.0.lock().divergence.clone()
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.0.lock().problem.clone()
    }

    fn set_problem(&self, problem: impl Into<Option<String>>) {
        let problem = problem.into();
        let mut view = self.0.lock();
        if let Some(message) = problem
            .as_ref()
            .filter(|message| view.problem.as_ref() != Some(message))
        {
            tracing::warn!("{message}");
        }
        view.problem = problem;
    }

    fn set_divergence(&self, divergence: Option<Divergence>) {
        let mut view = self.0.lock();
        if let Some(now) = divergence
            .as_ref()
            .filter(|now| view.divergence.as_ref().is_none_or(|old| old.base != now.base))
        {
            tracing::error!("{}", told::parted(now));
            view.tracker = None;
        }
        view.divergence = divergence;
    }
}

/// Gives the cluster its role until it is stopped.
pub(super) struct Worker {
    pub(super) cx: Arc<Context>,
    pub(super) job: watch::Receiver<Job>,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) tasks: TaskGroup,
    pub(super) mirror: Option<(Mirror, CancellationToken)>,
    /// The newest record for which it was found not to have parted.
    pub(super) checked_against: Option<Option<Box<Topology>>>,
    /// The end of the lost tail file.
    pub(super) saved_tail: Option<lost::Cursor>,
}

impl Worker {
    pub(super) async fn run(mut self) {
        let mut changes = self.job.clone();
        loop {
            let job = changes.borrow_and_update().clone();
            // Not left half done, whatever else is said meanwhile.
            self.stop_mirror_for(&job).await;
            let is_done = tokio::select! {
                () = self.perform(job.clone()) => true,
                _ = changes.changed() => false,
            };
            self.stop_mirror_for(&job).await;
            if is_done {
                self.wait_for_next_job(&mut changes).await;
            }
        }
    }

    /// Until something else is said; a cluster that has parted may be begun anew meanwhile.
    async fn wait_for_next_job(&self, changes: &mut watch::Receiver<Job>) {
        if self.cx.mirror.divergence().is_some() {
            let _ = timeout(DIVERGED_POLL_INTERVAL, changes.changed()).await;
        } else if changes.changed().await.is_err() {
            // The driver is gone only when all ends.
            std::future::pending().await
        }
    }

    async fn stop_mirror_for(&mut self, job: &Job) {
        let has_diverged = self.cx.mirror.divergence().is_some();
        let may_run = match job {
            Job::Idle => !has_diverged,
            Job::Mirror(newest) => {
                let checked_against = self.checked_against.as_ref().map(Option::as_deref);
                !has_diverged && !checked_against.is_some_and(|since| has_failed_over(since, newest.as_deref()))
            }
            Job::StopMirror { .. } | Job::Promote(..) => false,
        };
        if may_run {
            return;
        }
        self.checked_against = None;
        if let Some((mirror, helpers)) = self.mirror.take() {
            match job {
                Job::StopMirror { is_successor: true, .. } => mirror.stop_as_successor().await,
                _ => mirror.stop().await,
            }
            helpers.cancel();
        }
    }

    async fn perform(&mut self, job: Job) {
        match job {
            Job::Idle => {}
            Job::Mirror(newest) => self.ensure_mirror(newest).await,
            Job::StopMirror { .. } => self.tell(Event::MirrorStopped).await,
            Job::Promote(_, resume_from) => {
                let promoted = self.promote(resume_from).await;
                let _ = self.inputs.send(Input::Promoted(promoted)).await;
            }
        }
    }

    async fn tell(&self, event: Event) {
        // The driver is gone only when all ends.
        let _ = self.inputs.send(Input::Event(event)).await;
    }

    async fn ensure_mirror(&mut self, newest: Option<Box<Topology>>) {
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        while self.checked_against.as_ref() != Some(&newest) {
            match self.find_divergence(newest.as_deref()).await {
                Ok(None) => {
                    self.cx.mirror.set_divergence(None);
                    if self.mirror.is_none() {
                        let unheld = match self.save_unheld().await {
                            Ok(unheld) => unheld,
                            Err(reason) => {
                                self.cx.mirror.set_problem(reason);
                                backoff.pause().await;
                                continue;
                            }
                        };
                        self.cx.lockout.settle().await;
                        let helpers = self.start_mirror();
                        if let Some(interval) = unheld {
                            let keeping = renew_unheld(self.cx.local.cluster.clone(), interval);
                            self.tasks.spawn("unheld", async move {
                                helpers.run_until_cancelled(keeping).await;
                            });
                        }
                    }
                    self.cx.mirror.set_problem(None);
                    self.checked_against = Some(newest);
                    return;
                }
                Ok(Some(divergence)) => {
                    self.cx.mirror.set_divergence(Some(divergence.clone()));
                    let saved = lost::save(&self.cx, &divergence, &mut self.saved_tail).await;
                    let problem = saved.map_err(|error| format!("{error}; {}", error.fix()));
                    self.cx.mirror.set_problem(problem.err());
                    return;
                }
                Err(reason) => self.cx.mirror.set_problem(reason),
            }
            backoff.pause().await;
        }
    }

    async fn find_divergence(&self, newest: Option<&Topology>) -> Result<Option<Divergence>, String> {
        let local = self.cx.read_for_lost_writes(newest).await;
        let local = local.map_err(|error| error.to_string())?;
        let record = local.record.as_ref().map(|(record, _)| record);
        Ok(newest.and_then(|newest| Divergence::of(record, local.revision, newest)))
    }

    /// Renews the leases of a cluster that was the home, and notes which of them would be taken for
    /// ones with a hold. How often they are to be renewed; none where a mirror holds them.
    async fn save_unheld(&self) -> Result<Option<Duration>, String> {
        let cluster = &self.cx.local.cluster;
        let message = |error| format!("the leases of the site's own cluster: {error}");
        if leases::current_hold(cluster)
            .await
            .map_err(message)?
            .is_some()
        {
            return Ok(None);
        }
        let renewed = timeout(RENEW_TIMEOUT, leases::renew_all(cluster)).await;
        let renewed = renewed
            .map_err(|_| "the leases of the site's own cluster are not renewed in time".to_owned())?
            .map_err(message)?;
        let hold = Hold::of(self.cx.config.lease_hold);
        let shortest = renewed.iter().map(|(_, ttl)| ttl.unsigned_abs()).min();
        let long = renewed.into_iter().filter(|(_, ttl)| *ttl > hold.seconds());
        let unheld: BTreeMap<LeaseId, i64> = long.collect();
        let saved = self.cx.state.save_unheld(unheld).await;
        saved.map_err(|error| error.to_string())?;
        let interval = |ttl| (Duration::from_secs(ttl) / 3).clamp(RENEW_INTERVAL_RANGE.0, RENEW_INTERVAL_RANGE.1);
        Ok(shortest.map(interval))
    }

    /// Starts the mirror; what is returned ends with it.
    fn start_mirror(&mut self) -> CancellationToken {
        let config = MirrorConfig {
            name: self.cx.config.name.clone(),
            mode: MirrorMode::Parity,
            lease_hold: self.cx.config.lease_hold,
        };
        let source = self.cx.hub.source();
        let mirror = Mirror::start(config, source, self.cx.local.clone(), &self.tasks);
        let helpers = self.tasks.token().child_token();
        let tracker = mirror.tracker().clone();
        let tell = report_position(tracker.position(), self.cx.clone());
        let token = helpers.clone();
        self.tasks.spawn("position", async move {
            token.run_until_cancelled(tell).await;
        });
        let (cx, token) = (self.cx.clone(), helpers.clone());
        self.tasks.spawn("judged", async move {
            let keeping = judged::keep(&cx.state, || cx.mismatch());
            token.run_until_cancelled(keeping).await;
        });
        self.cx.mirror.0.lock().tracker = Some(tracker);
        self.mirror = Some((mirror, helpers.clone()));
        helpers
    }

    /// Until the leases have their own time, all of it.
    async fn promote(&self, resume_from: Revision) -> Promoted {
        // A full database, say, may fail every try for longer than a lease has.
        let cluster = &self.cx.local.cluster;
        let promoted = promote::while_renewing(cluster, self.promote_leases(resume_from)).await;
        self.cx.lockout.unlock().await;
        let mut view = self.cx.mirror.0.lock();
        *view = MirrorState::default();
        promoted
    }

    /// A promotion that is given up is gone on with when it is begun again. What it did, of all its runs.
    async fn promote_leases(&self, resume_from: Revision) -> Promoted {
        let mut all = Promoted::default();
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        let cluster = &self.cx.local.cluster;
        let options = PromoteOptions {
            without_hold: self.cx.state.unheld(),
            is_fenced: true,
            resume_from,
            ..PromoteOptions::default()
        };
        loop {
            let promoted = match promote::attempt(cluster, &options).boxed().await {
                Ok(promoted) => {
                    all.leases += promoted.leases;
                    all.keys += promoted.keys;
                    promote::clear_completed(cluster).await
                }
                // No mirror has left its leases here.
                Err(PromoteError::NoMarker | PromoteError::AlreadyPromoted) => {
                    promote::clear_completed(cluster).await
                }
                Err(error) => Err(error),
            };
            match promoted {
                Ok(()) => return all,
                Err(error) => {
                    self.cx.mirror.set_problem(told::unpromoted(&error));
                    backoff.pause().await;
                }
            }
        }
    }
}

/// Whether what a mirror that was begun by the record `since` has on its way may be lost by the newest.
fn has_failed_over(since: Option<&Topology>, newest: Option<&Topology>) -> bool {
    let since = since.map_or(0, |since| since.epoch);
    let mut epochs = newest.iter().flat_map(|newest| &newest.succession);
    epochs.any(|of| of.epoch > since && of.lossy)
}

/// Renews the leases of a cluster that was the home until its mirror does, which begins when the next
/// home answers. One that ran out before would delete its keys here alone, and part the two.
async fn renew_unheld(cluster: Cluster, interval: Duration) {
    let mut left = OVERLAPPING_RENEWALS;
    while left > 0 {
        sleep(interval).await;
        let held = leases::current_hold(&cluster).await;
        left -= u32::from(matches!(held, Ok(Some(_))));
        if !matches!(
            timeout(RENEW_TIMEOUT, leases::renew_all(&cluster)).await,
            Ok(Ok(_))
        ) {
            tracing::warn!(
                "the leases of the site's own cluster could not be renewed; trying again"
            );
        }
    }
}

async fn report_position(mut position: watch::Receiver<Revision>, cx: Arc<Context>) {
    while position.changed().await.is_ok() {
        cx.hub.report_position();
        sleep(POSITION_REPORT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests;

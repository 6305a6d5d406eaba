//! Runs the mirror into the site's cluster, or promotes that cluster.
//!
//! One task does both, so they never overlap. It never mirrors into a cluster that has diverged.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use meridian_home::cluster::Cluster;
use meridian_keyspace::Revision;
use meridian_mirror::{
    Mirror, MirrorConfig, MirrorMode,
    leases::{
        Hold, {self},
    },
    promote::{
        PromoteError, PromoteOptions, PromotionReport, {self},
    },
};
use meridian_revlog::{Epoch, topology::Topology};
use meridian_runtime::Backoff;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    context::{Context, Divergence, Input, MirrorState},
    history::ChecksumLog,
    lost::history::Cursor,
    machine::Event,
    record::{backoff, etcd_problem},
    state::StateFile,
};

/// Enough to renew 100,000 leases.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);
const RENEW_INTERVAL_MIN: Duration = Duration::from_millis(500);
const RENEW_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// How many more times the worker renews the leases after the mirror has taken them over. The overlap is
/// needed because the mirror checks leases only every two seconds.
const OVERLAPPING_RENEWALS: u32 = 3;
const DIVERGED_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MISMATCH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What the worker should do. A new job replaces the current one.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Job {
    Idle,
    /// Mirror from the home that this record names.
    Mirror(Option<Box<Topology>>),
    StopMirror {
        /// Whether the home has handed over to this site.
        is_successor: bool,
    },
    /// Promote the cluster. The revision is passed as [`PromoteOptions::resume_from`].
    Promote(Revision),
}

struct Worker {
    cx: Arc<Context>,
    /// The token stops the tasks that accompany the mirror.
    mirror: Option<(Mirror, CancellationToken)>,
    /// The topology record used in the last check that found no divergence. `Some(None)` if that check
    /// ran before any record was known.
    checked_against: Option<Option<Box<Topology>>>,
    /// The end of the lost tail file.
    saved_tail: Option<Cursor>,
}

pub(crate) async fn run(cx: Arc<Context>, mut jobs: watch::Receiver<Job>) {
    let mut worker = Worker {
        cx,
        mirror: None,
        checked_against: None,
        saved_tail: None,
    };
    loop {
        let job = jobs.borrow_and_update().clone();
        // Outside the select: stopping the mirror must not be interrupted.
        worker.stop_mirror_for(&job).await;
        let is_done = tokio::select! {
            () = worker.perform(job.clone()) => true,
            _ = jobs.changed() => false,
        };
        worker.stop_mirror_for(&job).await;
        if is_done && worker.cx.divergence().is_some() {
            // The operator may rebuild the cluster at any time.
            let _ = timeout(DIVERGED_POLL_INTERVAL, jobs.changed()).await;
        } else if is_done && jobs.changed().await.is_err() {
            return;
        }
    }
}

impl Worker {
    async fn stop_mirror_for(&mut self, job: &Job) {
        let has_diverged = self.cx.divergence().is_some();
        let may_run = match job {
            Job::Idle => !has_diverged,
            Job::Mirror(newest) => {
                let checked_against = self.checked_against.as_ref().map(Option::as_deref);
                !has_diverged
                    && !checked_against
                        .is_some_and(|since| has_failed_over(since, newest.as_deref()))
            }
            Job::StopMirror { .. } | Job::Promote(..) => false,
        };
        if may_run {
            return;
        }
        self.checked_against = None;
        if let Some((mirror, helpers)) = self.mirror.take() {
            match job {
                Job::StopMirror {
                    is_successor: true, ..
                } => mirror.stop_as_successor().await,
                _ => mirror.stop().await,
            }
            helpers.cancel();
        }
    }

    async fn perform(&mut self, job: Job) {
        match job {
            Job::Idle => {}
            Job::Mirror(newest) => {
                let mut backoff = backoff();
                while let Err(problem) = self.ensure_mirror(&newest).await {
                    self.set_problem(Some(problem));
                    backoff.pause().await;
                }
            }
            Job::StopMirror { .. } => self.cx.send(Event::MirrorStopped).await,
            Job::Promote(resume_from) => {
                // A full database, for example, can block the promotion for longer than a lease's TTL.
                let promotion = self.promote_leases(resume_from);
                let promoted = promote::while_renewing(&self.cx.copy.cluster, promotion).await;
                self.cx.lockout.unlock().await;
                *self.cx.mirror.lock() = MirrorState::default();
                self.cx.send(Input::Promoted(promoted)).await;
            }
        }
    }

    fn set_problem(&self, problem: Option<String>) {
        let mut state = self.cx.mirror.lock();
        if let Some(text) = problem.as_ref().filter(|_| state.problem != problem) {
            tracing::warn!("{text}");
        }
        state.problem = problem;
    }

    fn set_divergence(&self, divergence: Option<Divergence>) {
        let mut state = self.cx.mirror.lock();
        if let Some(new) = divergence
            && state.divergence.is_none_or(|old| old.base != new.base)
        {
            tracing::error!(epoch = %new.epoch, "site diverged from the home: {new}");
            state.tracker = None;
        }
        state.divergence = divergence;
    }

    /// Starts the mirror or, if the cluster has diverged, saves its lost tail.
    async fn ensure_mirror(&mut self, newest: &Option<Box<Topology>>) -> Result<(), String> {
        if self.checked_against.as_ref() == Some(newest) {
            return Ok(());
        }
        let found = self.cx.find_divergence(newest.as_deref()).await;
        let (_, divergence) = found.map_err(etcd_problem)?;
        self.set_divergence(divergence);
        if let Some(divergence) = divergence {
            let saved = crate::lost::save(&self.cx, &divergence, &mut self.saved_tail).await;
            self.set_problem(saved.err().map(|error| format!("{error}. {}", error.fix())));
            return Ok(());
        }
        if self.mirror.is_none() {
            let renew_interval = self.save_leases_without_hold().await?;
            self.cx.lockout.wait_until_applied().await;
            self.start_mirror(renew_interval);
        }
        self.set_problem(None);
        self.checked_against = Some(newest.clone());
        Ok(())
    }

    /// Renews a former home's leases, which were granted without the hold. Records those whose TTL is longer
    /// than the hold, so that a later promotion does not subtract the hold from them.
    ///
    /// Returns how often to renew the leases until the mirror takes over, or `None` if that is not needed.
    async fn save_leases_without_hold(&self) -> Result<Option<Duration>, String> {
        let cluster = &self.cx.copy.cluster;
        let hold = leases::current_hold(cluster).await.map_err(etcd_problem)?;
        if hold.is_some() {
            return Ok(None);
        }
        let renewed = timeout(RENEW_TIMEOUT, leases::renew_all(cluster)).await;
        let renewed = renewed
            .map_err(|_| "renewing the leases in this site's etcd timed out")?
            .map_err(etcd_problem)?;
        let hold = Hold::of(self.cx.parts.config.lease_hold);
        let shortest = renewed.iter().map(|(_, ttl)| ttl.unsigned_abs()).min();
        let long = renewed.into_iter().filter(|(_, ttl)| *ttl > hold.seconds());
        let leases_without_hold = long.map(|(id, ttl)| (id.get(), ttl)).collect();
        let saved = self
            .cx
            .state
            .update(|state| state.leases_without_hold = leases_without_hold)
            .await;
        saved.map_err(|error| error.to_string())?;
        let interval = shortest.map(|ttl| Duration::from_secs(ttl) / 3);
        Ok(interval.map(|interval| interval.clamp(RENEW_INTERVAL_MIN, RENEW_INTERVAL_MAX)))
    }

    fn start_mirror(&mut self, renew_interval: Option<Duration>) {
        let config = MirrorConfig {
            name: self.cx.parts.config.name.clone(),
            mode: MirrorMode::Parity,
            lease_hold: self.cx.parts.config.lease_hold,
        };
        let cx = self.cx.clone();
        let mut source = cx.parts.source();
        source.log = Arc::new(ChecksumLog {
            log: source.log,
            cx: Arc::downgrade(&cx),
        });
        let mirror = Mirror::start(config, source, cx.copy.clone(), &cx.copy_tasks);
        cx.mirror.lock().tracker = Some(mirror.tracker().clone());
        cx.mirror.lock().leases = Some(mirror.lease_writer());
        let position = mirror.tracker().position();
        let helpers = self.cx.spawn("mirror-helpers", async move {
            tokio::join!(
                report_position(position, &cx),
                save_mismatch(&cx.state, || cx.mismatch()),
                renew_until_mirrored(&cx.copy.cluster, renew_interval),
            );
        });
        self.mirror = Some((mirror, helpers));
    }

    /// Retries until the promotion is complete. Each attempt resumes the previous one.
    async fn promote_leases(&self, resume_from: Revision) -> PromotionReport {
        let mut all = PromotionReport::default();
        let mut backoff = backoff();
        let cluster = &self.cx.copy.cluster;
        let options = PromoteOptions {
            without_hold: self.cx.state.leases_without_hold(),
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
                // No lease has an extended TTL.
                Err(PromoteError::NoMarker | PromoteError::AlreadyPromoted) => {
                    promote::clear_completed(cluster).await
                }
                Err(error) => Err(error),
            };
            match promoted {
                Ok(()) => return all,
                Err(error) => {
                    self.set_problem(Some(promotion_problem(&error)));
                    backoff.pause().await;
                }
            }
        }
    }
}

/// Describes a failed promotion. Replaces the error's own message, whose advice to rerun `mirror promote`
/// does not apply at a site.
fn promotion_problem(error: &PromoteError) -> String {
    let reason = match error {
        PromoteError::Call(error) => error.to_string(),
        PromoteError::Limits(error) => format!(
            "{error}. Start etcd with at least --max-txn-ops=128 and --max-request-bytes=10485760"
        ),
        PromoteError::Contested(lease) | PromoteError::Busy(lease) => {
            format!("a client that bypasses the hub is using lease {lease}. Stop that client")
        }
        PromoteError::Removed => "a client deleted meridian/v1/mirror/promotion".to_owned(),
        PromoteError::NoMarker | PromoteError::AlreadyPromoted => error.to_string(),
    };
    format!("promotion failed and will be retried: {reason}")
}

/// Returns whether a failover happened after the epoch of `since`. If so, the mirror may have queued revisions
/// that the new home does not have.
fn has_failed_over(since: Option<&Topology>, newest: Option<&Topology>) -> bool {
    let since = since.map_or(Epoch::ZERO, |since| since.epoch);
    let mut epochs = newest.iter().flat_map(|newest| &newest.succession);
    epochs.any(|entry| entry.epoch > since && entry.lossy)
}

/// Renews a former home's leases until the mirror takes over, which it can do only after the new home has
/// responded. An expired lease would delete its keys only here, and the cluster would diverge.
async fn renew_until_mirrored(cluster: &Cluster, interval: Option<Duration>) {
    let Some(interval) = interval else { return };
    let mut left = OVERLAPPING_RENEWALS;
    while left > 0 {
        sleep(interval).await;
        left -= u32::from(matches!(leases::current_hold(cluster).await, Ok(Some(_))));
        let renewed = timeout(RENEW_TIMEOUT, leases::renew_all(cluster)).await;
        if !matches!(renewed, Ok(Ok(_))) {
            tracing::warn!("lease renewal failed in this site's etcd; retrying");
        }
    }
}

/// Updates the state file when a mismatch appears or disappears, but not when only its text changes.
async fn save_mismatch(state: &StateFile, mismatch: impl Fn() -> Option<String>) {
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
    loop {
        sleep(MISMATCH_POLL_INTERVAL).await;
        let found = mismatch();
        if found.is_some() == state.mismatch().is_some() {
            continue;
        }
        match state.update(|state| state.mismatch = found).await {
            Ok(()) => backoff.reset(),
            Err(error) => {
                tracing::warn!(%error, "cannot update the state file");
                backoff.pause().await;
            }
        }
    }
}

async fn report_position(mut position: watch::Receiver<Revision>, cx: &Context) {
    while position.changed().await.is_ok() {
        cx.parts.node.mirror_advanced();
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, collections::BTreeMap};

    use tempfile::TempDir;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn mismatch_is_saved_once_even_if_its_text_changes() {
        let dir = TempDir::new().unwrap();
        let state = StateFile::open(Some(dir.path())).unwrap();
        let polls = watch::Sender::new(0);
        let found = || {
            polls.send_modify(|polls| *polls += 1);
            Some(format!("somebody wrote at revision {}", *polls.borrow()))
        };
        let mut seen = polls.subscribe();
        tokio::select! {
            () = save_mismatch(&state, found) => {}
            polled = timeout(LIMIT, seen.wait_for(|polls| *polls >= 4)) => { polled.unwrap().unwrap(); }
        }
        let first = "somebody wrote at revision 1";
        assert_eq!(state.mismatch().as_deref(), Some(first));
        let again = StateFile::open(Some(dir.path())).unwrap();
        assert_eq!(again.mismatch().as_deref(), Some(first));
    }

    #[tokio::test]
    async fn saving_a_mismatch_backs_off_after_disk_errors() {
        let dir = TempDir::new().unwrap();
        let state = StateFile::open(Some(&dir.path().join("gone"))).unwrap();
        std::fs::remove_dir(dir.path().join("gone")).unwrap();
        let tries = Cell::new(0);
        let found = || {
            tries.set(tries.get() + 1);
            Some("diverged".to_owned())
        };
        let ended = timeout(Duration::from_secs(1), save_mismatch(&state, found)).await;
        assert!(ended.is_err());
        assert!((1..=3).contains(&tries.get()), "{}", tries.get());
    }

    #[test]
    fn mirror_restarts_only_after_a_failover() {
        let first = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
        let handed = first.successor("eu", Revision::new(10), false);
        let taken = handed.successor("ap", Revision::new(20), true);
        let back = taken.successor("us", Revision::new(30), false);
        assert!(!has_failed_over(None, None));
        assert!(!has_failed_over(None, Some(&first)));
        assert!(!has_failed_over(Some(&first), Some(&handed)));
        assert!(has_failed_over(Some(&handed), Some(&taken)));
        // The failover was not the last move.
        assert!(has_failed_over(Some(&first), Some(&back)));
        assert!(!has_failed_over(Some(&taken), Some(&back)));
    }
}

//! The task that runs the mirror on a standby, and promotes the cluster when the site becomes the home.
//!
//! The mirror replays the home's revisions into this site's etcd. A promotion removes what marks the cluster as a standby: the
//! *marker* (a reserved etcd lease without keys) and the lockout of clients that use etcd directly. The driver, which decides the
//! site's role, chooses the work by sending a [`Job`]. One task performs all jobs, so a mirror and a promotion never overlap.
//!
//! The worker never mirrors into a cluster that has *diverged*, which means that it has revisions that the home lacks. The worker
//! saves those revisions, the *lost tail*, to a file instead.

use std::{sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::{Epoch, topology::Topology};
use meridian_runtime::{Backoff, tick};
use meridian_standby::{
    Mirror, MirrorConfig, MirrorMode,
    leases::{self, Hold, MARKER, extension},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    moves::lost::history::Cursor,
    role::{
        machine::Event,
        record::{backoff, etcd_problem, with_timeout},
        state::StateFile,
    },
    tenure::{
        context::{Context, Divergence, Input, MirrorState},
        continuity::ChecksumLog,
    },
};

/// The timeout for one round of renewals. Enough for 100,000 leases.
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
    StopMirror,
    /// Removes the cluster's standby marker, and gives write access back to clients that use etcd directly. See
    /// [`Command::Promote`](crate::role::machine::Command::Promote).
    Promote,
}

struct Worker {
    cx: Arc<Context>,
    /// The running mirror, and a token that stops the tasks that accompany it.
    mirror: Option<(Mirror, CancellationToken)>,
    /// The topology record used in the last check that found no divergence. `Some(None)` if that check
    /// ran before any record was known.
    checked_against: Option<Option<Box<Topology>>>,
    /// The position after the last revision that was saved to the lost tail's file.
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
            // Repeat the check periodically, because the operator may rebuild the cluster at any time.
            let _ = timeout(DIVERGED_POLL_INTERVAL, jobs.changed()).await;
        } else if is_done && jobs.changed().await.is_err() {
            return;
        }
    }
}

impl Worker {
    /// Stops the mirror if `job` requires that, if the cluster has diverged, or if a failover has happened since the last check.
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
            Job::StopMirror | Job::Promote => false,
        };
        if may_run {
            return;
        }
        self.checked_against = None;
        if let Some((mirror, helpers)) = self.mirror.take() {
            mirror.stop().await;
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
            Job::StopMirror => self.cx.send(Event::MirrorStopped).await,
            Job::Promote => {
                let mut backoff = backoff();
                while let Err(error) = with_timeout(remove_marker(&self.cx.copy.cluster)).await {
                    self.set_problem(Some(etcd_problem(error)));
                    backoff.pause().await;
                }
                self.cx.lockout.unlock().await;
                *self.cx.mirror.lock() = MirrorState::default();
                self.cx.send(Input::Promoted).await;
            }
        }
    }

    fn set_problem(&self, problem: Option<String>) {
        let mut state = self.cx.mirror.lock();
        if let Some(text) = &problem
            && state.problem != problem
        {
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
            let saved = crate::moves::lost::save(&self.cx, &divergence, &mut self.saved_tail).await;
            self.set_problem(saved.err().map(|error| format!("{error}. {}", error.fix())));
            return Ok(());
        }
        if self.mirror.is_none() {
            let has_marker = with_timeout(update_marker(&self.cx.copy.cluster))
                .await
                .map_err(etcd_problem)?;
            self.cx.lockout.wait_until_applied().await;
            self.start_mirror(has_marker);
        }
        self.set_problem(None);
        self.checked_against = Some(newest.clone());
        Ok(())
    }

    fn start_mirror(&mut self, has_marker: bool) {
        let config = MirrorConfig {
            name: self.cx.parts.config.name.clone(),
            mode: MirrorMode::Parity,
            lease_hold: Hold::EXTENDED.duration(),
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
            // A cluster without a marker was the home until now, and no mirror renews its leases yet.
            let renewals = if has_marker {
                None
            } else {
                Some(renew_until_mirrored(&cx.copy.cluster))
            };
            tokio::join!(
                report_position(position, &cx),
                save_mismatch(&cx.state, || cx.mismatch()),
                OptionFuture::from(renewals),
            );
        });
        self.mirror = Some((mirror, helpers));
    }
}

async fn remove_marker(cluster: &Cluster) -> Result<(), CallError> {
    if leases::current_hold(cluster).await?.is_some() {
        cluster.lease_revoke(MARKER).await?;
    }
    Ok(())
}

/// Returns whether the cluster has a marker lease, and makes an existing marker record the hold that sites use.
///
/// The hold is the extra TTL of each lease on a standby. A standalone mirror uses a shorter hold than a site. After the marker is
/// replaced, the mirror records the original TTL of each older lease in a separate override lease.
async fn update_marker(cluster: &Cluster) -> Result<bool, CallError> {
    let hold = leases::current_hold(cluster).await?;
    if hold.is_some_and(|hold| hold != Hold::EXTENDED) {
        cluster.lease_revoke(MARKER).await?;
        cluster
            .lease_grant(MARKER, leases::marker_ttl(Hold::EXTENDED))
            .await?;
    }
    Ok(hold.is_some())
}

/// Returns whether a failover happened after the epoch of `since`. If so, the mirror may have queued revisions
/// that the new home does not have.
fn has_failed_over(since: Option<&Topology>, newest: Option<&Topology>) -> bool {
    let since = since.map_or(Epoch::ZERO, |since| since.epoch);
    let mut epochs = newest.iter().flat_map(|newest| &newest.succession);
    epochs.any(|entry| entry.epoch > since && entry.lossy)
}

/// At a former home, renews the leases that etcd would expire, until the mirror takes that work over.
///
/// The mirror can take over only after the new home has responded. A lease that expired meanwhile would delete its keys only in
/// this cluster, which would then diverge.
async fn renew_until_mirrored(cluster: &Cluster) {
    let mut left = OVERLAPPING_RENEWALS;
    let mut known = None::<Vec<(LeaseId, i64)>>;
    while left > 0 {
        let renewal = async {
            match &known {
                Some(known) => {
                    leases::renew_leases(cluster, known.iter().map(|(id, _)| *id).collect()).await
                }
                None => leases::renew_all(cluster).await,
            }
        };
        match timeout(RENEW_TIMEOUT, renewal).await {
            Ok(Ok(mut renewed)) => {
                renewed.retain(|(_, ttl)| extension::original(*ttl).is_none());
                known = Some(renewed);
            }
            _ => tracing::warn!("lease renewal failed in this site's etcd; retrying"),
        }
        let shortest = match &known {
            Some(known) if known.is_empty() => return,
            known => known
                .iter()
                .flatten()
                .map(|(_, ttl)| ttl.unsigned_abs())
                .min(),
        };
        let interval = Duration::from_secs(shortest.unwrap_or(0)) / 3;
        sleep(interval.clamp(RENEW_INTERVAL_MIN, RENEW_INTERVAL_MAX)).await;
        left -= u32::from(matches!(leases::current_hold(cluster).await, Ok(Some(_))));
    }
}

/// Records in the state file whether the mirror has found that the cluster is not a copy of the home. A change of only the reason's
/// text causes no write.
async fn save_mismatch(state: &StateFile, mismatch: impl Fn() -> Option<String>) {
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
    loop {
        tick(MISMATCH_POLL_INTERVAL).await;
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

/// Wakes the link to the home whenever the mirror advances, so that the new position is reported at once.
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
        let state = StateFile::open(dir.path()).unwrap();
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
        let again = StateFile::open(dir.path()).unwrap();
        assert_eq!(again.mismatch().as_deref(), Some(first));
    }

    #[tokio::test]
    async fn saving_a_mismatch_backs_off_after_disk_errors() {
        let dir = TempDir::new().unwrap();
        let state = StateFile::open(&dir.path().join("gone")).unwrap();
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

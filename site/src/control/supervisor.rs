//! Takes part in the election among a site's hubs, and runs the site's tasks while this hub is elected.
//!
//! Every hub runs one supervisor. Each round of its loop performs one step of `role::election`, and acts on the result:
//!
//! - If this hub is elected, the supervisor extends its *tenure*, the period in which the hub may act for the site. At the start of
//!   a tenure it starts the *driver*: the tasks that serve the cluster or mirror into it (`control::handle`).
//! - If this hub has lost the election, the supervisor stops the driver.
//! - If another hub is elected, this hub forwards its calls to that hub.
//!
//! A hub must stop serving before it resigns, because a successor then starts without waiting. The supervisor also restarts the
//! driver when a site or the arbiter is added or removed.

use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use meridian_home::authority::Deadline;
use meridian_revlog::Epoch;
use meridian_runtime::TaskGroup;
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    config::Timeouts,
    control::{handle::SiteHandle, siblings::Siblings},
    parts::Parts,
    role::{
        authority::{Election as Elected, TenureHandle},
        election::{Candidacy, Election, ElectionRole},
        machine::Stage,
        state::StateError,
    },
    serve::gate::pause::WritePause,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

const ETCD_FULL_PROBLEM: &str = "this site's etcd is full and cannot elect a hub, so this hub serves without an election. Compact and defragment etcd, then run `etcdctl alarm disarm`";

pub(crate) struct Supervisor {
    parts: Arc<Parts>,
    siblings: Arc<Siblings>,
    tasks: TaskGroup,
    timeouts: Timeouts,
    election: Election,
    started: Instant,
    /// The tenure, the driver's tasks, and its lock on the state directory.
    driver: Option<(TenureHandle, TaskGroup, OwnedMutexGuard<()>)>,
    /// The last epoch that this hub has applied while it was not elected.
    epoch: Epoch,
    /// When this hub last replaced an elected hub that nodes could not reach.
    deposed: Option<Instant>,
    /// Pauses new writes while a change of the sites waits for the writes in flight, and the time when that wait ends.
    pause: Option<(WritePause, Instant)>,
}

impl Supervisor {
    pub(crate) fn new(parts: Arc<Parts>, siblings: Arc<Siblings>, tasks: TaskGroup) -> Self {
        let timeouts = parts.config.timeouts;
        Self {
            election: Election::new(&parts.config.region, &parts.clusters.authority, timeouts),
            parts,
            siblings,
            tasks,
            timeouts,
            started: Instant::now(),
            driver: None,
            epoch: Epoch::ZERO,
            deposed: None,
            pause: None,
        }
    }

    /// Runs until its tasks stop, then resigns.
    pub(crate) async fn run(mut self) {
        if let Err(error) = self.take_part().await {
            tracing::error!("cannot start the site: {error}");
        }
        self.resign().await;
    }

    async fn take_part(&mut self) -> Result<(), StateError> {
        let stop = self.tasks.token();
        let mut last_read = Instant::now();
        loop {
            self.apply_next_config().await;
            if self.siblings.must_resign.swap(false, Relaxed) {
                self.resign().await;
            }
            let others = self.siblings.instances();
            let goes_last = self.siblings.is_stopping()
                || self.siblings.prefers_others.load(Relaxed)
                || self.siblings.is_member_restarting.load(Relaxed);
            let candidacy = Candidacy {
                delay: if goes_last {
                    // Let other hubs claim the election first. This hub is stopping, has a slow disk, or restarts its etcd member.
                    self.timeouts.election_interval * 2
                } else {
                    Duration::ZERO
                },
                // If etcd is too full to hold an election, the hub with the lowest instance id serves.
                is_fallback: others
                    .iter()
                    .all(|sibling| *sibling > self.parts.hub.instance()),
                deposes: self.should_depose(),
                ..Candidacy::default()
            };
            let cut_off = wait_until_cut_off(
                self.siblings.clone(),
                self.timeouts,
                self.driver.as_ref().map(|_| last_read),
            );
            let siblings = self.siblings.clone();
            let was_waiting = self.election.role() == ElectionRole::Waiting;
            let result = tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                () = cut_off => {
                    tracing::warn!("hub resigning: it cannot confirm its election in the site's etcd");
                    self.resign().await;
                    continue;
                }
                never = forward_once_another_is_elected(&self.parts, &self.siblings) => match never {},
                result = self.election.step(candidacy, || siblings.gone_hub()) => result,
            };
            if result.is_ok() {
                last_read = Instant::now();
            }
            let role = self.election.role();
            if role != ElectionRole::Elected {
                // Another hub may now acknowledge writes that this hub has not read, so the results that were kept for a restart of
                // the driver are no longer valid.
                *self.parts.kept_history.lock() = None;
                *self.parts.kept_lease.lock() = None;
            }
            let is_replacing = was_waiting && role == ElectionRole::Candidate;
            if candidacy.deposes && is_replacing && self.siblings.elected().is_some() {
                tracing::warn!(
                    "replacing the elected hub: more nodes reach this hub. Check the other hub's port"
                );
            }
            self.set_problem(match &result {
                Err(error) if self.driver.is_none() => {
                    Some(format!("a request to this site's etcd failed: {error}"))
                }
                _ if role == ElectionRole::Fallback => Some(ETCD_FULL_PROBLEM.to_owned()),
                _ => None,
            });
            if let Some(valid_until) = self.election.valid_until() {
                if candidacy.deposes {
                    self.deposed = Some(Instant::now());
                }
                self.lead(Deadline::at(valid_until, self.timeouts.hub_lease))
                    .await?;
            } else if self.driver.is_some() {
                tracing::warn!(
                    "hub lost its election: its lease in the site's etcd was revoked. If this repeats, check the hub and etcd for overload"
                );
                self.stop_driver().await;
            } else if role == ElectionRole::Waiting || result.is_err() {
                self.follow_other_hub().await;
            }
        }
    }

    /// Stops the driver if a site or the arbiter has changed. This hub stays elected, and the next step starts a new driver.
    async fn apply_next_config(&mut self) {
        if self.parts.next_config.lock().is_none() {
            return;
        }
        // Writes in flight may be waiting for a standby that restarts its own driver. Return instead of waiting here, so that this
        // hub keeps renewing its election.
        let limit = Instant::now() + self.timeouts.standby_timeout * 2;
        let (pause, limit) = self
            .pause
            .take()
            .unwrap_or_else(|| (self.parts.gate.pause_writes(), limit));
        if pause.in_flight() > 0 && Instant::now() < limit {
            self.pause = Some((pause, limit));
            return;
        }
        let tenure = self.driver.as_ref().map(|(tenure, ..)| tenure);
        let history = tenure.and_then(|handle| handle.read(|tenure| tenure.history));
        let policy = tenure.and_then(|handle| handle.read(|tenure| tenure.policy.clone()));
        let was_elected = self.drain_driver().await;
        *self.parts.kept_history.lock() = history;
        *self.parts.kept_lease.lock() = policy.map(|(epoch, policy)| (epoch, policy.lease));
        // Hold the lock to the end of the function. Otherwise this configuration could overwrite a later change of addresses.
        let mut next = self.parts.next_config.lock();
        let Some((config, arbiter)) = next.take() else {
            return;
        };
        tracing::info!(
            sites = config.sites.len(),
            arbiter = ?arbiter.kind(),
            "sites changed"
        );
        if was_elected {
            let known = &self.parts.config.sites;
            let added = config.others().filter(|site| !known.contains_key(*site));
            self.parts.standbys.note_added(added.cloned().collect());
        }
        self.parts.config.replace(config);
        *self.parts.arbiter.lock() = arbiter;
        self.siblings.connect_new();
    }

    /// Whether this hub should replace the home's elected hub, because more nodes reach only this hub than reach the elected hub.
    fn should_depose(&self) -> bool {
        planted!(KeepsUnreachableHub, return false);
        let is_home = self
            .parts
            .host
            .topology()
            .as_ref()
            .is_some_and(|record| record.next_home() == self.parts.config.region);
        is_home
            && self.driver.is_none()
            && self
                .deposed
                .is_none_or(|at| at.elapsed() >= self.timeouts.depose_interval)
            && self.parts.hub.stranded(self.timeouts.stranded_after) > self.siblings.elected_reach()
    }

    fn set_problem(&self, problem: Option<String>) {
        let mut current = self.siblings.election_problem.lock();
        if let (None, Some(problem)) = (&*current, &problem) {
            tracing::warn!("{problem}");
        }
        *current = problem;
    }

    /// Extends this hub's tenure until `valid_until`. If the hub has only just been elected, begins a tenure and starts the driver.
    async fn lead(&mut self, valid_until: Deadline) -> Result<(), StateError> {
        let parts = &self.parts;
        let siblings = &self.siblings;
        // The driver waits `peer_wait` for the other sites before it leads. This process has been contacting
        // them since it started, so that time counts towards the wait.
        let mut peer_wait = self
            .timeouts
            .peer_wait
            .saturating_sub(self.started.elapsed());
        if siblings.note_queried(
            peer_wait.is_zero()
                || siblings
                    .driver()
                    .is_some_and(|driver| driver.stage() == Stage::Leading),
        ) {
            peer_wait = Duration::ZERO;
        }
        let is_fallback = self.election.role() == ElectionRole::Fallback;
        let extend = |tenure: &TenureHandle| {
            tenure.update(|tenure| {
                (tenure.valid_until, tenure.is_fallback) = (valid_until, is_fallback)
            })
        };
        if let Some((tenure, ..)) = &self.driver {
            extend(tenure);
            return Ok(());
        }
        let lock = siblings.state_lock.clone().lock_owned().await;
        tracing::info!("hub elected");
        // Earlier hubs wrote the revisions up to here, so the audit must not count them as writes that bypassed the hub.
        parts.audit.restart(self.election.revision());
        let tenure = parts.authority.elect();
        let tasks = self.tasks.child("driver");
        extend(&tenure);
        self.driver = Some((tenure.clone(), tasks.clone(), lock));
        siblings.set_driver(Some(SiteHandle::start(
            parts.clone(),
            tenure,
            peer_wait,
            &tasks,
        )?));
        Ok(())
    }

    /// Makes this hub forward its calls to the elected hub. Also labels this hub's log with the newest epoch, and saves that epoch
    /// in the state file.
    async fn follow_other_hub(&mut self) {
        self.parts
            .authority
            .update(|facts| facts.election = Elected::Waiting);
        let newest = self.parts.host.topology().clone();
        if let Some(record) = newest.filter(|record| record.epoch() > self.epoch) {
            self.epoch = record.epoch();
            self.parts.hub.label_log(&record);
            let _lock = self.siblings.state_lock.lock().await;
            if let Err(error) = self.siblings.state.save_record(record).await {
                tracing::warn!(%error, "cannot update the state file");
            }
        }
    }

    async fn resign(&mut self) {
        if self.drain_driver().await {
            tracing::info!("hub resigned");
        }
        self.election.resign().await;
    }

    /// Waits briefly for the writes in flight, and stops the driver. Returns whether a driver was running.
    async fn drain_driver(&mut self) -> bool {
        let is_running = self.driver.is_some();
        if is_running {
            let pause = self.parts.gate.pause_writes();
            pause
                .drained(Instant::now() + self.timeouts.step_down)
                .await;
            self.stop_driver().await;
        }
        is_running
    }

    /// Ends the tenure first, so that the hub no longer serves while the driver's tasks stop.
    async fn stop_driver(&mut self) {
        self.parts
            .authority
            .update(|facts| facts.election = Elected::Waiting);
        self.siblings.set_driver(None);
        if let Some((_, tasks, _lock)) = self.driver.take() {
            tasks.stop(self.timeouts.step_down).await;
        }
        self.parts.standbys.restart(None);
    }
}

/// Lets a hub that has just started forward calls before its own etcd responds, which takes seconds on a new machine.
async fn forward_once_another_is_elected(parts: &Parts, siblings: &Siblings) -> Infallible {
    let authority = &parts.authority;
    while authority.read(|facts| matches!(facts.election, Elected::Undecided)) {
        if siblings.elected().is_some() {
            authority.update(|facts| facts.election = Elected::Waiting);
        } else {
            sleep(CHECK_INTERVAL).await;
        }
    }
    std::future::pending().await
}

/// Completes when this hub cannot reach etcd and another hub may have replaced it.
///
/// This hub must then resign, so that its nodes connect to the successor. If etcd is down for all hubs, this hub keeps its role and
/// still serves snapshots and maintenance calls.
async fn wait_until_cut_off(
    siblings: Arc<Siblings>,
    timeouts: Timeouts,
    last_read: Option<Instant>,
) {
    let Some(last_read) = last_read else {
        return std::future::pending().await;
    };
    sleep_until(last_read + timeouts.replaced_after).await;
    let is_isolated =
        || last_read.elapsed() > timeouts.isolated_after && siblings.unresponsive().is_some();
    while siblings.elected().is_none() && !is_isolated() {
        sleep(CHECK_INTERVAL).await;
    }
}

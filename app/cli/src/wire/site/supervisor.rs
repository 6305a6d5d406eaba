//! Runs the site's driver while this hub is elected. Otherwise the hub reaches the home through another hub,
//! as a gateway does.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_home::cluster::Cluster;
use meridian_mirror::{
    Standby,
    site::{Candidacy, Election, ElectionRole, SiteConfig, SiteHandle, SiteHub, Stage, StateError},
};
use meridian_revlog::topology::Role;
use meridian_runtime::TaskGroup;
use tokio::{sync::OwnedMutexGuard, time::sleep_until};

use super::{Site, log::HomeLocation, siblings::Siblings};

/// How long a hub that is not listed in `[move.sites]` delays its candidacy, so that a listed hub can restart.
const UNLISTED_DELAY: Duration = Duration::from_secs(30);

/// How long a hub that steps down waits for writes in flight, and then again for its driver to stop.
/// Clients wait meanwhile.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_millis(300);

/// After this long without a response from etcd, the elected hub resigns if another hub claims to be elected.
const REPLACED_AFTER: Duration = Duration::from_millis(1500);

/// After this long without a response from etcd, the elected hub resigns if a sibling is unreachable too.
/// Longer than a leader election in etcd.
const ISOLATED_AFTER: Duration = Duration::from_secs(5);

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

const ETCD_FULL_PROBLEM: &str = "this site's etcd is full and cannot elect a hub, so this hub serves without an election. Compact and defragment etcd, then run `etcdctl alarm disarm`";

pub(super) struct Supervisor {
    site: Arc<Site>,
    config: SiteConfig,
    /// The site's cluster, guarded by the hub's tenure.
    local: Standby,
    arbiter: Vec<Cluster>,
    election: Election,
    started: Instant,
    /// The driver's tasks, and its lock on the state directory.
    driver: Option<(TaskGroup, OwnedMutexGuard<()>)>,
    /// The last epoch that this hub has applied while it was not elected.
    epoch: u64,
}

impl Supervisor {
    pub(super) fn new(
        site: Arc<Site>,
        config: SiteConfig,
        local: &Standby,
        arbiter: Vec<Cluster>,
    ) -> Self {
        let guard = |cluster: &Cluster| cluster.guarded_by(&site.tenure);
        Self {
            election: Election::new(&config.region, local),
            local: Standby {
                cluster: guard(&local.cluster),
                members: local.members.iter().map(guard).collect(),
            },
            site,
            config,
            arbiter,
            started: Instant::now(),
            driver: None,
            epoch: 0,
        }
    }

    /// Takes part in the election until the site's election tasks stop, then resigns.
    pub(super) async fn run(mut self) {
        let stop = self.site.election_tasks.token();
        let mut last_read = Instant::now();
        loop {
            let (siblings, instance) = (&self.site.siblings, self.site.hub.instance());
            let (listed, is_unlisted) =
                (siblings.listed_instances(), siblings.own.lock().is_unlisted);
            if is_unlisted && !listed.is_empty() && self.driver.is_some() {
                self.resign().await;
            }
            let delay = if is_unlisted {
                UNLISTED_DELAY
            } else {
                Duration::ZERO
            };
            // If etcd is too full to hold an election, the hub with the lowest instance id serves.
            let is_fallback = listed.iter().all(|other| *other > instance);
            let cut_off = wait_until_cut_off(
                self.site.siblings.clone(),
                self.driver.as_ref().map(|_| last_read),
            );
            let result = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = cut_off => {
                    tracing::warn!("hub resigning: it cannot confirm its election in the site's etcd");
                    self.resign().await;
                    continue;
                }
                result = self.election.step(Candidacy { delay, is_fallback }) => result,
            };
            if result.is_ok() {
                last_read = Instant::now();
            }
            let role = self.election.role();
            self.set_problem(match &result {
                Err(error) if self.driver.is_none() => {
                    Some(format!("a request to this site's etcd failed: {error}"))
                }
                _ => (role == ElectionRole::Fallback).then(|| ETCD_FULL_PROBLEM.to_owned()),
            });
            let valid_until = self.election.valid_until();
            *self.site.elected_until.lock() = valid_until.filter(|_| role == ElectionRole::Elected);
            if let Some(valid_until) = valid_until {
                if let Err(error) = self.lead(valid_until).await {
                    tracing::error!("cannot start [move]: {error}");
                    break;
                }
            } else if self.driver.is_some() {
                tracing::warn!(
                    "hub lost its election: its lease in the site's etcd was revoked. If this repeats, check the hub and etcd for overload"
                );
                self.stop_driver().await;
            } else if role == ElectionRole::Waiting || result.is_err() {
                self.follow_other_hub().await;
            }
        }
        self.resign().await;
    }

    fn set_problem(&self, problem: Option<String>) {
        let mut current = self.site.election_problem.lock();
        if let (None, Some(problem)) = (&*current, &problem) {
            tracing::warn!("{problem}");
        }
        *current = problem;
    }

    async fn lead(&mut self, valid_until: Instant) -> Result<(), StateError> {
        let (site, siblings) = (&self.site, &self.site.siblings);
        site.tenure.extend(valid_until);
        // The driver waits `peer_wait` for the other sites before it leads. This process has been contacting
        // them since it started, so that time counts towards the wait.
        let peer_wait = self.config.peer_wait.saturating_sub(self.started.elapsed());
        let is_leading = || {
            site.driver()
                .is_some_and(|driver| driver.status().stage == Stage::Leading)
        };
        let was_queried = siblings.own.lock().has_queried_sites;
        let has_queried = was_queried || peer_wait.is_zero() || is_leading();
        siblings.own.lock().has_queried_sites |= has_queried;
        if self.driver.is_some() {
            return Ok(());
        }
        tracing::info!("hub elected");
        let tasks = site.election_tasks.child("driver");
        self.driver = Some((
            tasks.clone(),
            siblings.state_lock.clone().lock_owned().await,
        ));
        site.hub.ignore_writes_up_to(self.election.revision());
        site.set_elected(true);
        let peer_wait = if has_queried {
            Duration::ZERO
        } else {
            peer_wait
        };
        let config = SiteConfig {
            peer_wait,
            ..self.config.clone()
        };
        let driver = SiteHandle::start(
            config,
            site.clone(),
            self.local.clone(),
            self.arbiter.clone(),
            &tasks,
        )?;
        *site.driver.lock() = Some(driver);
        siblings.own.lock().is_elected = true;
        Ok(())
    }

    /// Reads the log from another hub, and keeps this hub's log window and state file in the newest epoch.
    async fn follow_other_hub(&mut self) {
        let site = &self.site;
        site.set_location(HomeLocation::Elsewhere);
        let newest = site.newest_record.borrow().clone();
        if let Some(record) = newest.filter(|record| record.epoch > self.epoch) {
            self.epoch = record.epoch;
            site.set_role(&Role::Standby(record.clone()));
            let _lock = site.siblings.state_lock.lock().await;
            if let Err(error) = site.siblings.state.save_record(record).await {
                tracing::warn!(%error, "cannot update the state file");
            }
        }
    }

    async fn resign(&mut self) {
        if self.driver.is_some() {
            let pause = self.site.hub.pause_writes();
            pause.drained(Instant::now() + STEP_DOWN_TIMEOUT).await;
            self.stop_driver().await;
            tracing::info!("hub resigned");
        }
        self.election.resign().await;
    }

    async fn stop_driver(&mut self) {
        let (site, Some((tasks, _lock))) = (&self.site, self.driver.take()) else {
            return;
        };
        *site.elected_until.lock() = None;
        *site.driver.lock() = None;
        site.siblings.own.lock().is_elected = false;
        site.set_elected(false);
        tasks.stop(STEP_DOWN_TIMEOUT).await;
        // The driver may have set a role before it stopped.
        site.set_role(&Role::Unknown);
        site.set_location(HomeLocation::Elsewhere);
        // End the tenure last: afterwards, new calls reach etcd without a check that this hub is elected.
        site.tenure.end();
    }
}

/// Completes when this hub cannot reach etcd and another hub may have replaced it.
///
/// The hub must then resign, so that its nodes connect to the successor. If etcd is down for all hubs,
/// it keeps its role and still serves snapshots and maintenance calls.
async fn wait_until_cut_off(siblings: Arc<Siblings>, last_read: Option<Instant>) {
    let Some(last_read) = last_read else {
        return std::future::pending().await;
    };
    sleep_until((last_read + REPLACED_AFTER).into()).await;
    let is_isolated = || last_read.elapsed() > ISOLATED_AFTER && siblings.unresponsive().is_some();
    while siblings.elected().is_none() && !is_isolated() {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

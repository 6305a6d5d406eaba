//! Reacts to a machine of the site that has a slow disk or is short of memory (decision 0050).
//!
//! Each hub measures its own machine, and shares the result with the site's other hubs.
//!
//! - If the site can work without a slow machine, that machine gives up etcd's leadership and the hub election.
//! - Otherwise the whole site is slow. If it is the home, it switches over to a healthy standby, at most once an hour.
//! - While the keys nearly fill the memory of any site's machine, the hub raises its NOSPACE alarm, so clients can only read and
//!   delete.

use std::{
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
    time::Duration,
};

use meridian_keyspace::Keyspace;
use meridian_runtime::{Backoff, tick};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Site;
use crate::{control::siblings::Limits, role::machine::Stage};

/// The share of a node's memory that its replica may take. The rest is for clients, the log and the allocator.
pub const MEMORY_FULL_PERCENT: u64 = 60;

/// Writes resume below this share.
const MEMORY_FREE_PERCENT: u64 = 55;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long the home's disks must have been slow before the home moves. A backup or a defragmentation often ends sooner.
const SLOW_HOME_DELAY: Duration = Duration::from_secs(15);

/// A site that has given up the home reports itself as slow for this long, and does not give the home up again meanwhile. Its disks
/// may be fast only because the clients are elsewhere, and an operator may have moved the home back on purpose.
const SLOW_HOME_MEMORY: Duration = Duration::from_secs(3600);

/// The switchover itself has to wait for the slow disk, so it may pause writes for this many times `max_pause`.
const PAUSE_FACTOR: u32 = 3;

/// The first delay after a failed switchover. Each attempt pauses writes, so the delay grows.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(30);

/// Returns whether the disk of this machine's member of the site's etcd is slow.
pub type DiskCheck = Box<dyn Fn() -> bool + Send + Sync>;

#[derive(Default)]
pub(super) struct State {
    disk_check: OnceLock<DiskCheck>,
    of_site: Mutex<Limits>,
    /// When this hub has last moved the home away, because the site was slow.
    gave_up_home: Mutex<Option<Instant>>,
}

impl State {
    /// Returns the limits that the site reports to the home.
    pub(super) fn to_report(&self) -> Limits {
        let mut limits = *self.of_site.lock();
        limits.is_slow |= self.has_given_up_home();
        limits
    }

    fn has_given_up_home(&self) -> bool {
        (self.gave_up_home.lock()).is_some_and(|at| at.elapsed() < SLOW_HOME_MEMORY)
    }
}

impl Site {
    /// Lets this hub move its work elsewhere while `check` returns true. Later calls are ignored.
    pub fn check_disk_with(&self, check: DiskCheck) {
        let _ = self.limits.disk_check.set(check);
    }

    /// Measures this machine, and moves work away from it when necessary. Never returns.
    pub(super) async fn watch_limits(self: Arc<Self>) {
        tokio::join!(
            self.measure(),
            self.leave_work_to_siblings(),
            self.move_slow_home()
        );
    }

    async fn measure(&self) {
        let mut own = Limits::default();
        loop {
            tick(CHECK_INTERVAL).await;
            let percent = if own.lacks_memory {
                MEMORY_FREE_PERCENT
            } else {
                MEMORY_FULL_PERCENT
            };
            let replica = self.parts.host.replica();
            let used = replica.map_or(0, |replica| replica.read(Keyspace::bytes)) as u64;
            own = Limits {
                is_slow: self.limits.disk_check.get().is_some_and(|check| check()),
                lacks_memory: used >= self.config().memory_bytes / 100 * percent,
            };
            let site = self.siblings.share_limits(own);
            *self.limits.of_site.lock() = site;
            (self.siblings.prefers_others).store(own.is_slow && !site.is_slow, Relaxed);
            let mut short = self.parts.standbys.short_of_memory();
            if site.lacks_memory {
                short.insert(self.config().region.clone());
            }
            self.parts.gate.space_alarm.set_short_of_memory(short);
        }
    }

    /// Gives up etcd's leadership and the election while this machine is slow. The site's other machines then commit and
    /// serve without waiting for it.
    async fn leave_work_to_siblings(&self) {
        let timeouts = self.config().timeouts;
        loop {
            tick(CHECK_INTERVAL).await;
            if !self.siblings.prefers_others.load(Relaxed) {
                continue;
            }
            if self.driver().is_some() {
                tracing::warn!("hub resigning: this machine's disk is slow");
                let pause = self.parts.gate.pause_writes();
                pause.drained(Instant::now() + timeouts.max_pause).await;
                self.transfer_leadership().await;
                self.resign().await;
            } else {
                self.transfer_leadership().await;
            }
            sleep(timeouts.depose_interval).await;
        }
    }

    async fn move_slow_home(&self) {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, SLOW_HOME_MEMORY);
        let mut last_fast = Instant::now();
        loop {
            tick(CHECK_INTERVAL).await;
            if !self.limits.of_site.lock().is_slow {
                last_fast = Instant::now();
                backoff.reset();
            }
            let is_due = last_fast.elapsed() >= SLOW_HOME_DELAY
                && !self.limits.has_given_up_home()
                && !self.is_paused();
            let Some(driver) = self
                .driver()
                .filter(|driver| is_due && driver.stage() == Stage::Leading)
            else {
                continue;
            };
            let in_sync = driver.cx.arbiter.status().in_sync;
            let healthy = self.parts.standbys.healthy().into_iter();
            let Some(to) = healthy.max_by_key(|region| Some(region) == in_sync.as_ref()) else {
                continue;
            };
            tracing::warn!(
                to,
                "handing the home over, because this site's disks are slow"
            );
            let max_pause = self.config().timeouts.max_pause * PAUSE_FACTOR;
            match driver.switch_over_within(&to, Some(max_pause)).await {
                Ok(()) => *self.limits.gave_up_home.lock() = Some(Instant::now()),
                Err(reason) => {
                    tracing::warn!(to, reason, "cannot hand the home over");
                    backoff.pause().await;
                }
            }
        }
    }
}

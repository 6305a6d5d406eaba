//! Lets the hubs of a site stop one at a time, and only while the other hubs have a majority (decision 0051).
//!
//! Kubernetes deletes a pod for an upgrade even if another pod is dead, and does not coordinate with restarts for new settings. So
//! a hub that is asked to stop waits for its *turn*, and keeps serving meanwhile:
//!
//! 1. The hub asks its siblings (the site's other hubs) whether they stay, until enough of them do.
//! 2. The hub records a claim for the turn, and asks again. A sibling with a claim does not count as staying.
//! 3. The hub stops if enough siblings still stay. Otherwise it drops the claim, and starts again after a random delay.
//!
//! If two hubs claim at once, at least one of them sees the other's claim, so they never both count on each other.
//!
//! A hub does not wait where waiting cannot help: in a site that has no machine to spare, while the site has no majority anyway,
//! and while the whole site is being stopped.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{Site, handover::Intention};
use crate::config::SiteConfig;

/// After this long without a quorum, the site has no majority left to protect. Longer than several elections in etcd.
const OUTAGE_AFTER: Duration = Duration::from_secs(10);

const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);

/// Why a hub wants to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopPurpose {
    /// The hub restarts itself for new settings.
    Restart,
    /// The hub has received a signal, and is expected to be started again.
    Replacement,
    /// The hub has received a signal, and is about to leave its site. Several hubs can leave at once.
    Departure,
}

/// This hub's part in the turns.
#[derive(Default)]
pub(super) struct State {
    has_signal: AtomicBool,
    /// The number of claims for the turn. A signal and a restart for new settings can each have a claim.
    claims: AtomicUsize,
    without_quorum_since: Mutex<Option<Instant>>,
}

impl State {
    /// Returns the intention of this hub, given that its etcd works and it has not begun to stop.
    pub(super) fn intention(&self) -> Intention {
        if self.claims.load(SeqCst) > 0 {
            Intention::ClaimsTurn
        } else if self.has_signal.load(SeqCst) {
            Intention::WaitsForTurn
        } else {
            Intention::Stays
        }
    }

    /// Records whether this hub's etcd has a quorum. Returns whether it has been without a quorum for [`OUTAGE_AFTER`].
    fn note_quorum(&self, has_quorum: bool) -> bool {
        let mut since = self.without_quorum_since.lock();
        if has_quorum {
            *since = None;
            return false;
        }
        since.get_or_insert_with(Instant::now).elapsed() >= OUTAGE_AFTER
    }
}

impl Site {
    /// Makes one attempt to get the turn to stop, which takes a few seconds at most. After `true` the hub must stop,
    /// because its siblings no longer count on it. After `false` it can try again at once.
    pub async fn try_turn_to_stop(&self, purpose: StopPurpose) -> bool {
        if !self.config().can_spare_a_hub() {
            return true;
        }
        let turn = &self.turn;
        if purpose != StopPurpose::Restart {
            turn.has_signal.store(true, SeqCst);
        }
        let (own, siblings) = tokio::join!(self.intention(), self.intentions());
        let is_outage = turn.note_quorum(own.has_quorum());
        let must_stop = is_outage || need_not_wait(self.config(), purpose, &siblings);
        if must_stop || keep_majority(self.config(), &siblings) {
            turn.claims.fetch_add(1, SeqCst);
            if must_stop || keep_majority(self.config(), &self.intentions().await) {
                return true;
            }
            turn.claims.fetch_sub(1, SeqCst);
        }
        sleep(RETRY_DELAY_MIN.mul_f64(1.0 + fastrand::f64())).await;
        false
    }
}

impl Intention {
    fn has_quorum(self) -> bool {
        matches!(self, Self::Stays | Self::WaitsForTurn | Self::ClaimsTurn)
    }

    fn wants_to_stop(self) -> bool {
        matches!(self, Self::WaitsForTurn | Self::ClaimsTurn | Self::Stops)
    }
}

/// Whether the `siblings` that work, and that cannot stop without asking first, are enough for the site.
fn keep_majority(config: &SiteConfig, siblings: &[Intention]) -> bool {
    let stays =
        |sibling: &&Intention| matches!(sibling, Intention::Stays | Intention::WaitsForTurn);
    config.can_work_with(siblings.iter().filter(stays).count())
}

/// Whether this hub may stop without a turn, because it stops together with its `siblings`.
fn need_not_wait(config: &SiteConfig, purpose: StopPurpose, siblings: &[Intention]) -> bool {
    match purpose {
        StopPurpose::Restart => false,
        // If all hubs want to stop, an operator is stopping the site, for example to uninstall. An upgrade never does that. If a
        // sibling does not respond, it may only be slow. Then require that a responding sibling has received a signal too.
        StopPurpose::Replacement => {
            siblings.iter().all(|sibling| sibling.wants_to_stop())
                && (siblings.len() + 1 >= config.hub_count()
                    || siblings.contains(&Intention::WaitsForTurn))
        }
        // Leaving removes the hub's etcd member, which needs a quorum. So stop now if enough siblings still run. Siblings that are
        // about to leave count too, because their members still vote.
        StopPurpose::Departure => {
            let runs = |sibling: &&Intention| sibling.has_quorum() || sibling.wants_to_stop();
            config.can_work_with(siblings.iter().filter(runs).count())
        }
    }
}

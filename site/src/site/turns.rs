//! Lets the hubs of a site stop one at a time, and only while the others have a majority (decision 0051).
//!
//! Kubernetes deletes a pod for an upgrade even if another pod is dead, and knows nothing of restarts for new settings.
//! So the hub itself waits, and keeps serving meanwhile:
//!
//! 1. It asks its siblings whether they stay, until enough of them do.
//! 2. It notes a claim, and asks again. A sibling with a claim does not count as staying.
//! 3. It stops if enough siblings still stay. Otherwise it drops the claim, and starts again after a random delay.
//!
//! Of two hubs that claim at once, at least one sees the other's claim, so they never both get the turn.
//!
//! A hub does not wait where that cannot help: in a site that has no machine to spare, while the site has no majority
//! anyway, and while the whole site is being stopped.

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
    /// It restarts itself for new settings.
    Restart,
    /// It has received a signal, and is expected to be started again.
    Replacement,
    /// It has received a signal, and is about to leave its site. Several hubs can leave at once.
    Departure,
}

/// This hub's part in the turns.
#[derive(Default)]
pub(super) struct State {
    has_signal: AtomicBool,
    /// A signal and new settings can each have a claim.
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

    /// Notes whether this hub's etcd has a quorum, and returns whether it has lacked one for [`OUTAGE_AFTER`].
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

/// Whether a hub stops together with its `siblings`.
fn need_not_wait(config: &SiteConfig, purpose: StopPurpose, siblings: &[Intention]) -> bool {
    match purpose {
        StopPurpose::Restart => false,
        // No upgrade stops all machines at once. An operator does, for example to uninstall. A silent sibling may only be
        // slow, so then another sibling must have received a signal too.
        StopPurpose::Replacement => {
            siblings.iter().all(|sibling| sibling.wants_to_stop())
                && (siblings.len() + 1 >= config.hub_count()
                    || siblings.contains(&Intention::WaitsForTurn))
        }
        // A hub can leave only while a majority of the others runs, whether or not these leave too.
        StopPurpose::Departure => {
            let runs = |sibling: &&Intention| sibling.has_quorum() || sibling.wants_to_stop();
            config.can_work_with(siblings.iter().filter(runs).count())
        }
    }
}

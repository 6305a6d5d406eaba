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

use super::{Parts, driver::Input, lost, status::Parted};
use crate::{
    Mirror, MirrorConfig, MirrorMode,
    leases::{self, Hold},
    promote::{self, PromoteError, PromoteOptions, Promoted},
    status::{Board, MirrorStatus, State},
};

/// Between tries.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(3));

/// All leases of a cluster are renewed within this time, or it is tried again: ten seconds of a
/// hundred thousand.
const RENEWED: Duration = Duration::from_secs(10);

/// Between two renewals of leases that no mirror holds yet: a third of the shortest, within these.
const KEPT: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

/// So often they are renewed once the mirror holds them: it looks at them every two seconds.
const KEPT_BESIDE: u32 = 3;

/// The hub is told of a new position at once, and then not again for this long.
const TOLD: Duration = Duration::from_millis(2);

/// How often a cluster that has parted is looked at again.
const LOOKED_AT: Duration = Duration::from_secs(1);

/// What the cluster is to be.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Role {
    /// As it is.
    Nothing,
    /// Mirrored into, from the home of the newest record.
    Copy(Option<Box<Topology>>),
    /// Left alone; the number tells one time from another. The home may have been handed over to it.
    Stopped { turn: u64, is_heir: bool },
    /// A home. The number distinguishes attempts; the revision is [`PromoteOptions::resume_from`].
    Home(u64, Revision),
}

impl Parts {
    /// Why the site's own cluster is no copy of the home, as its mirror finds now or found before there was
    /// nothing to compare with.
    pub(super) fn no_copy(&self) -> Option<String> {
        let board = self.mirror.board();
        let found = board.as_ref().and_then(Board::no_copy);
        match board {
            Some(_) if found.is_some() => found,
            Some(_) if self.mirror.position() > Revision::ZERO => None,
            Some(_) | None => self.state.no_copy(),
        }
    }
}

/// The mirror as the rest of the site sees it.
#[derive(Default)]
pub(super) struct Running(Mutex<View>);

#[derive(Default)]
struct View {
    board: Option<Board>,
    parted: Option<Parted>,
    problem: Option<String>,
}

impl Running {
    pub(super) fn status(&self) -> Option<MirrorStatus> {
        self.board().map(|board| board.status())
    }

    fn board(&self) -> Option<Board> {
        self.0.lock().board.clone()
    }

    pub(super) fn position(&self) -> Revision {
        self.board()
            .map_or(Revision::ZERO, |board| *board.position().borrow())
    }

    /// Revisions that the cluster lacks, while the home answers.
    pub(super) fn lag(&self) -> Option<u64> {
        let status = self.status()?;
        let is_known = status.state == State::Following && status.home_revision > 0;
        is_known.then(|| status.lag_revisions.unsigned_abs())
    }

    /// Revisions that the cluster lacks of those that were heard of, whether the home answers or not.
    pub(super) fn lag_heard(&self) -> Option<u64> {
        let status = self.status()?;
        (status.home_revision > 0).then(|| status.lag_revisions.unsigned_abs())
    }

    /// For how long the home has told nobody here where it is.
    pub(super) fn unheard_for(&self) -> Option<Duration> {
        self.board()?.unheard_for()
    }

    pub(super) fn incomplete_for(&self) -> Option<Duration> {
        self.board()?.incomplete_for()
    }

    pub(super) fn parted(&self) -> Option<Parted> {
        self.0.lock().parted.clone()
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.0.lock().problem.clone()
    }

    fn is_problem(&self, what: impl Into<Option<String>>) {
        let what = what.into();
        let mut view = self.0.lock();
        if let Some(told) = what
            .as_ref()
            .filter(|told| view.problem.as_ref() != Some(told))
        {
            tracing::warn!("{told}");
        }
        view.problem = what;
    }

    fn has_parted(&self, parted: Option<Parted>) {
        let mut view = self.0.lock();
        if let Some(now) = parted
            .as_ref()
            .filter(|now| view.parted.as_ref().is_none_or(|old| old.base != now.base))
        {
            tracing::error!("{}", told::parted(now));
            view.board = None;
        }
        view.parted = parted;
    }
}

/// Gives the cluster its role until it is stopped.
pub(super) struct Worker {
    pub(super) parts: Arc<Parts>,
    pub(super) role: watch::Receiver<Role>,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) tasks: TaskGroup,
    pub(super) mirror: Option<(Mirror, CancellationToken)>,
    /// The newest record for which it was found not to have parted.
    pub(super) admitted: Option<Option<Box<Topology>>>,
    /// The end of the lost tail file.
    pub(super) saved_tail: Option<lost::Cursor>,
}

impl Worker {
    pub(super) async fn run(mut self) {
        let mut changes = self.role.clone();
        loop {
            let role = changes.borrow_and_update().clone();
            // Not left half done, whatever else is said meanwhile.
            self.stop_for(&role).await;
            let is_done = tokio::select! {
                () = self.take_on(role.clone()) => true,
                _ = changes.changed() => false,
            };
            self.stop_for(&role).await;
            if is_done {
                self.rest(&mut changes).await;
            }
        }
    }

    /// Until something else is said; a cluster that has parted may be begun anew meanwhile.
    async fn rest(&self, changes: &mut watch::Receiver<Role>) {
        if self.parts.mirror.parted().is_some() {
            let _ = timeout(LOOKED_AT, changes.changed()).await;
        } else if changes.changed().await.is_err() {
            // The driver is gone only when all ends.
            std::future::pending().await
        }
    }

    async fn stop_for(&mut self, role: &Role) {
        let has_parted = self.parts.mirror.parted().is_some();
        let may_run = match role {
            Role::Nothing => !has_parted,
            Role::Copy(newest) => {
                let admitted = self.admitted.as_ref().map(Option::as_deref);
                !has_parted && !admitted.is_some_and(|since| has_lost(since, newest.as_deref()))
            }
            Role::Stopped { .. } | Role::Home(..) => false,
        };
        if may_run {
            return;
        }
        self.admitted = None;
        if let Some((mirror, telling)) = self.mirror.take() {
            match role {
                Role::Stopped { is_heir: true, .. } => mirror.stop_as_heir().await,
                _ => mirror.stop().await,
            }
            telling.cancel();
        }
    }

    async fn take_on(&mut self, role: Role) {
        match role {
            Role::Nothing => {}
            Role::Copy(newest) => self.copy(newest).await,
            Role::Stopped { .. } => self.tell(Event::MirrorStopped).await,
            Role::Home(_, resume_from) => {
                let promoted = self.promote(resume_from).await;
                let _ = self.inputs.send(Input::Promoted(promoted)).await;
            }
        }
    }

    async fn tell(&self, event: Event) {
        // The driver is gone only when all ends.
        let _ = self.inputs.send(Input::Event(event)).await;
    }

    async fn copy(&mut self, newest: Option<Box<Topology>>) {
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        while self.admitted.as_ref() != Some(&newest) {
            match self.has_parted(newest.as_deref()).await {
                Ok(None) => {
                    self.parts.mirror.has_parted(None);
                    if self.mirror.is_none() {
                        let unheld = match self.note_unheld().await {
                            Ok(unheld) => unheld,
                            Err(why) => {
                                self.parts.mirror.is_problem(why);
                                backoff.pause().await;
                                continue;
                            }
                        };
                        self.parts.lockout.shut_soon().await;
                        let telling = self.start();
                        if let Some(pace) = unheld {
                            let keeping = keep_unheld(self.parts.own.cluster.clone(), pace);
                            self.tasks.spawn("unheld", async move {
                                telling.run_until_cancelled(keeping).await;
                            });
                        }
                    }
                    self.parts.mirror.is_problem(None);
                    self.admitted = Some(newest);
                    return;
                }
                Ok(Some(parted)) => {
                    self.parts.mirror.has_parted(Some(parted.clone()));
                    let kept = lost::keep(&self.parts, &parted, &mut self.saved_tail).await;
                    let problem = kept.map_err(|error| format!("{error}; {}", error.what_to_do()));
                    self.parts.mirror.is_problem(problem.err());
                    return;
                }
                Err(why) => self.parts.mirror.is_problem(why),
            }
            backoff.pause().await;
        }
    }

    async fn has_parted(&self, newest: Option<&Topology>) -> Result<Option<Parted>, String> {
        let own = self.parts.read_for_lost_writes(newest).await;
        let own = own.map_err(|error| error.to_string())?;
        let record = own.record.as_ref().map(|(record, _)| record);
        Ok(newest.and_then(|newest| Parted::of(record, own.revision, newest)))
    }

    /// Renews the leases of a cluster that was the home, and notes which of them would be taken for
    /// ones with a hold. How often they are to be renewed; none where a mirror holds them.
    async fn note_unheld(&self) -> Result<Option<Duration>, String> {
        let cluster = &self.parts.own.cluster;
        let told = |error| format!("the leases of the site's own cluster: {error}");
        if leases::hold_in_force(cluster)
            .await
            .map_err(told)?
            .is_some()
        {
            return Ok(None);
        }
        let renewed = timeout(RENEWED, leases::renew_all(cluster)).await;
        let renewed = renewed
            .map_err(|_| "the leases of the site's own cluster are not renewed in time".to_owned())?
            .map_err(told)?;
        let hold = Hold::of(self.parts.config.lease_hold);
        let shortest = renewed.iter().map(|(_, ttl)| ttl.unsigned_abs()).min();
        let long = renewed.into_iter().filter(|(_, ttl)| *ttl > hold.seconds());
        let unheld: BTreeMap<LeaseId, i64> = long.collect();
        let kept = self.parts.state.keep_unheld(unheld).await;
        kept.map_err(|error| error.to_string())?;
        let pace = |ttl| (Duration::from_secs(ttl) / 3).clamp(KEPT.0, KEPT.1);
        Ok(shortest.map(pace))
    }

    /// Starts the mirror; what is returned ends with it.
    fn start(&mut self) -> CancellationToken {
        let config = MirrorConfig {
            name: self.parts.config.name.clone(),
            mode: MirrorMode::Parity,
            lease_hold: self.parts.config.lease_hold,
        };
        let source = self.parts.hub.source();
        let mirror = Mirror::start(config, source, self.parts.own.clone(), &self.tasks);
        let telling = self.tasks.token().child_token();
        let board = mirror.board().clone();
        let tell = tell_position(board.position(), self.parts.clone());
        let token = telling.clone();
        self.tasks.spawn("position", async move {
            token.run_until_cancelled(tell).await;
        });
        let (parts, token) = (self.parts.clone(), telling.clone());
        self.tasks.spawn("judged", async move {
            let keeping = judged::keep(&parts.state, || parts.no_copy());
            token.run_until_cancelled(keeping).await;
        });
        self.parts.mirror.0.lock().board = Some(board);
        self.mirror = Some((mirror, telling.clone()));
        telling
    }

    /// Until the leases have their own time, all of it.
    async fn promote(&self, resume_from: Revision) -> Promoted {
        // A full database, say, may fail every try for longer than a lease has.
        let cluster = &self.parts.own.cluster;
        let promoted = promote::renewing(cluster, self.promote_leases(resume_from)).await;
        self.parts.lockout.open().await;
        let mut view = self.parts.mirror.0.lock();
        *view = View::default();
        promoted
    }

    /// A promotion that is given up is gone on with when it is begun again. What it did, of all its runs.
    async fn promote_leases(&self, resume_from: Revision) -> Promoted {
        let mut all = Promoted::default();
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        let cluster = &self.parts.own.cluster;
        let options = PromoteOptions {
            unheld: self.parts.state.unheld(),
            is_shut: true,
            resume_from,
            ..PromoteOptions::default()
        };
        loop {
            let promoted = match promote::attempt(cluster, &options).boxed().await {
                Ok(promoted) => {
                    all.leases += promoted.leases;
                    all.keys += promoted.keys;
                    promote::forget(cluster).await
                }
                // No mirror has left its leases here.
                Err(PromoteError::NoMarker | PromoteError::Already) => {
                    promote::forget(cluster).await
                }
                Err(error) => Err(error),
            };
            match promoted {
                Ok(()) => return all,
                Err(error) => {
                    self.parts.mirror.is_problem(told::unpromoted(&error));
                    backoff.pause().await;
                }
            }
        }
    }
}

/// Whether what a mirror that was begun by the record `since` has on its way may be lost by the newest.
fn has_lost(since: Option<&Topology>, newest: Option<&Topology>) -> bool {
    let since = since.map_or(0, |since| since.epoch);
    let mut epochs = newest.iter().flat_map(|newest| &newest.succession);
    epochs.any(|of| of.epoch > since && of.lossy)
}

/// Renews the leases of a cluster that was the home until its mirror does, which begins when the next
/// home answers. One that ran out before would delete its keys here alone, and part the two.
async fn keep_unheld(cluster: Cluster, pace: Duration) {
    let mut left = KEPT_BESIDE;
    while left > 0 {
        sleep(pace).await;
        let held = leases::hold_in_force(&cluster).await;
        left -= u32::from(matches!(held, Ok(Some(_))));
        if !matches!(
            timeout(RENEWED, leases::renew_all(&cluster)).await,
            Ok(Ok(_))
        ) {
            tracing::warn!(
                "the leases of the site's own cluster could not be renewed; trying again"
            );
        }
    }
}

async fn tell_position(mut position: watch::Receiver<Revision>, parts: Arc<Parts>) {
    while position.changed().await.is_ok() {
        parts.hub.mirror_moved();
        sleep(TOLD).await;
    }
}

#[cfg(test)]
mod tests;

//! Reading the standby when an answer leaves a doubt, and what can come of it.
//!
//! Invariant: a session goes on only from a state that is the home's; anything else ends it.

use std::time::Duration;

use meridian_keyspace::Revision;
use meridian_runtime::Backoff;
use tokio::time::{Instant, timeout};

use super::{ANSWERED, IDLE, PAUSE, Replay, Stop, silent};
use crate::{
    parity::{
        foreign,
        plan::PlannedRevision,
        settle::{self, StandbyState},
    },
    status::State,
};

/// For how long a standby may be away before its session ends. Leases usually outlive a mirror by as
/// much; a standby that was away for longer has to be looked at as one that begins.
const AWAY: Duration = Duration::from_secs(3600);

/// A step that was taken, and given another revision than the home's.
pub(super) struct Displaced {
    pub(super) due: Revision,
    pub(super) given: Revision,
}

/// The revision of the step taken, which must be the one the standby gave it.
pub(super) fn matching(
    chain: &[&PlannedRevision],
    place: usize,
    given: Revision,
) -> Result<Revision, Displaced> {
    let due = chain.get(place).map_or(Revision::ZERO, |p| p.revision);
    if due == given {
        return Ok(given);
    }
    Err(Displaced { due, given })
}

impl Replay<'_> {
    /// Reads what the standby is at, and takes it from there.
    pub(super) async fn settle(&mut self) -> Result<(), Stop> {
        let (settled, was_away) = self.read().await?;
        if settled.revision < self.at {
            return Err(Stop::Again(format!(
                "the standby went back from revision {} to {}; whether it is still the home's is being checked",
                self.at, settled.revision
            )));
        }
        while self.queue.back().map_or(self.at, |last| last.revision) < settled.revision {
            // Another mirror is ahead, or someone else wrote: the home's log will tell which. All
            // that is queued is behind either, so it need not be kept.
            self.queue.clear();
            self.queued = 0;
            let commits = match timeout(IDLE, self.intake.next()).await {
                Ok(commits) => commits.map_err(Stop::feed)?,
                Err(_) => return Err(self.ahead(settled.revision).await),
            };
            self.enqueue(&commits);
            if let Some(stop) = self.ended.take() {
                return Err(stop);
            }
        }
        let due = self.queue.iter().find(|p| p.revision == settled.revision);
        if *due.map_or(&self.guard, |planned| &planned.after) != settled.guard {
            return Err(match was_away {
                // It may have been begun anew: the check at the start of a session tells.
                true => Stop::Again("the standby is not as it was left".to_owned()),
                false => self.diverged(settled.revision).await,
            });
        }
        self.reach(settled.revision);
        Ok(())
    }

    /// What the standby is at, and whether it was away before it told. What is queued is kept meanwhile: a
    /// home that is lost tells it only once.
    async fn read(&mut self) -> Result<(StandbyState, bool), Stop> {
        let until = Instant::now() + AWAY;
        let mut pauses = Backoff::new(PAUSE.0, PAUSE.1);
        let mut was_away = false;
        loop {
            let read = timeout(ANSWERED, settle::read(&self.parts.standby.cluster)).await;
            let error = match read.unwrap_or_else(|_| Err(silent())) {
                Ok(settled) => return Ok((settled, was_away)),
                Err(error) => error,
            };
            match Stop::standby(error) {
                Stop::Again(why) if Instant::now() < until => {
                    was_away = true;
                    self.parts.board.set_state(State::Waiting, why);
                }
                stop => return Err(stop),
            }
            if self.parts.unless_quiet(pauses.pause()).await.is_none() {
                return Err(Stop::Quiet);
            }
        }
    }

    /// The standby is at a revision that the log has not told of.
    async fn ahead(&self, standby: Revision) -> Stop {
        let home = timeout(ANSWERED, self.parts.source.home.read_index()).await;
        match home {
            Ok(Ok(facts)) if facts.revision < standby => self.diverged(standby).await,
            Ok(_) | Err(_) => Stop::Again(format!(
                "the standby is at revision {standby} already, which the home's log has not told of yet"
            )),
        }
    }

    async fn diverged(&self, standby: Revision) -> Stop {
        self.parts.board.set_standby_revision(self.at, standby);
        let first = foreign::first(&self.parts.standby, self.at.next()).await;
        Stop::Operator(
            State::Diverged,
            format!(
                "someone else wrote on the standby: it was at revision {} as the home, and at {standby} it is not what the home was there; {first}; nothing more is written; begin the standby again with `meridian mirror bootstrap`",
                self.at
            ),
        )
    }

    pub(super) async fn displaced(&self, Displaced { due, given }: Displaced) -> Stop {
        self.parts.board.set_standby_revision(self.at, given);
        let first = foreign::first(&self.parts.standby, self.at.next()).await;
        Stop::Operator(
            State::Diverged,
            format!(
                "someone else wrote on the standby: the home's revision {due} became the standby's revision {given}; {first}; nothing more is written; begin the standby again with `meridian mirror bootstrap`"
            ),
        )
    }
}

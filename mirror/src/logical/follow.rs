//! Follows the log: whatever has arrived while a fold was in flight is the next one.
//!
//! Invariant: an idle mirror sends at once, a busy one gathers; one fold is in flight and one is
//! being gathered, so memory is bounded by two folds and a batch of the log.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use meridian_keyspace::Commit;
use meridian_revlog::{Epoch, LogError};

use super::{Checkpoint, Context, Gather, Stop, start, writer::Seat};
use crate::status::State;

/// How often a checkpoint that nothing was folded into is written, when the log has moved on: what
/// is not mirrored costs the standby a write each so many seconds.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(5);

/// And when it has not: so that its age tells for how long the mirror was away.
const SIGN_OF_LIFE_EVERY: Duration = Duration::from_secs(600);

/// Looked at so often.
const TICK: Duration = Duration::from_secs(1);

/// Returns when the log does not reach back to the checkpoint, or the standby was away for so long
/// that leases may have ended there.
pub(super) async fn run(
    context: &Arc<Context>,
    seat: &mut Seat,
    stale_after: Duration,
) -> Result<(), Stop> {
    let place = seat.checkpoint.position();
    let epoch = Epoch::new(seat.checkpoint.epoch.unwrap_or_default());
    let from = place.revision.next();
    let mut log = match context.source.log.follow(from, Some(epoch)).await {
        Ok(log) => log,
        Err(error) => return ended(context, error),
    };
    context.board.set_standby_revision(place.revision, seat.at);
    context.board.set_state(State::Following, "");
    let mut follower = Follower {
        gather: Gather::new(
            context.config.rules.clone(),
            context.limits(),
            place,
            context.source.trust.clone(),
        ),
        context,
        seat,
        stale_after,
    };
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        follower.send();
        tokio::select! {
            done = follower.seat.done() => {
                done?;
                // The checkpoint tells when its fold was begun, and folds are begun more often than that.
                if let Some(why) = start::must_compare(&follower.seat.checkpoint, stale_after) {
                    tracing::warn!(mirror = %context.config.name, "{why}: comparing");
                    return Ok(());
                }
                follower.show();
            }
            batch = log.next(), if follower.gather.has_room() => match batch {
                Some(Ok(batch)) => follower.take(batch)?,
                Some(Err(error)) => {
                    follower.seat.settle().await?;
                    return ended(context, error);
                }
                None => return Err(Stop::Later("the log has ended".into())),
            },
            _ = tick.tick() => follower.idle().await?,
        }
    }
}

fn ended(context: &Context, error: LogError) -> Result<(), Stop> {
    match error {
        LogError::Compacted { compacted } => {
            let told = format!("the home's history is compacted up to revision {compacted}");
            tracing::warn!(mirror = %context.config.name, "{told}: comparing");
            context.board.set_state(State::Copying, told);
            Ok(())
        }
        LogError::Diverged { .. } => {
            tracing::warn!(mirror = %context.config.name, "{error}: comparing");
            context.board.set_state(State::Copying, error.to_string());
            Ok(())
        }
        LogError::Denied(told) => Err(Stop::Later(format!("the home refuses the log: {told}"))),
        LogError::Unavailable(told) => Err(Stop::Later(format!("the log broke off: {told}"))),
    }
}

struct Follower<'a> {
    context: &'a Context,
    seat: &'a mut Seat,
    gather: Gather,
    /// How old a checkpoint may become.
    stale_after: Duration,
}

impl Follower<'_> {
    fn take(&mut self, batch: Vec<Commit>) -> Result<(), Stop> {
        if let Some(last) = batch.last() {
            self.context.board.set_home_revision(last.revision);
        }
        let taken = self.gather.take(batch);
        taken.map_err(|gap| Stop::Later(format!("the log has a gap: {gap}")))?;
        self.show();
        Ok(())
    }

    /// Starts a fold, if there is one and none is in flight.
    fn send(&mut self) {
        if self.seat.is_idle() && (!self.gather.is_empty() || self.is_due()) {
            let gathered = self.gather.seal();
            let next = Checkpoint {
                home_revision: gathered.place.revision.get(),
                part: gathered.place.part,
                keys: self.seat.checkpoint.keys + gathered.keys,
                commit: gathered.commit.or(self.seat.checkpoint.commit.clone()),
                epoch: gathered.epoch.or(self.seat.checkpoint.epoch),
                ..self.seat.checkpoint.clone()
            };
            self.seat.start(gathered.ops, next);
        }
    }

    /// Whether a checkpoint should be written though nothing is folded.
    fn is_due(&self) -> bool {
        let age = self.seat.since.elapsed();
        let has_moved = self.gather.place() != self.seat.checkpoint.position();
        let sign_of_life = (self.stale_after / 4).clamp(CHECKPOINT_EVERY, SIGN_OF_LIFE_EVERY);
        (has_moved && age >= CHECKPOINT_EVERY) || age >= sign_of_life
    }

    /// Whether the standby has everything that was taken from the log.
    fn is_drained(&self) -> bool {
        self.seat.is_idle() && self.gather.is_empty() && self.gather.has_room()
    }

    /// Revisions of which nothing is mirrored are had without a checkpoint.
    fn show(&self) {
        if self.is_drained() {
            let place = self.gather.place();
            self.context.board.set_standby_revision(place.revision, self.seat.at);
        }
    }

    /// Limits that have grown again, a promotion, and the end of leases, of which the log has no word.
    async fn idle(&mut self) -> Result<(), Stop> {
        if self.context.leases.was_promoted() {
            start::not_promoted(self.context).await?;
        }
        self.gather.limit(self.context.limits());
        let Some(needed) = self.context.leases.sweep_candidates() else {
            return Ok(());
        };
        let applied = self.gather.place().revision;
        if self.is_drained() && applied >= needed {
            // It comes again with the next tick.
            if let Err(error) = self.context.leases.sweep(applied).await {
                tracing::debug!("leases are not swept: {error}");
            }
        }
        Ok(())
    }
}

//! Takes the seat: reads the checkpoint, checks that it is this mirror's to go on from, and writes
//! it once with this writer's name, after which every earlier writer's folds are refused.
//!
//! Invariant: nothing but the checkpoint is written here. A mirror that was started later wins; one
//! that lost its seat does not take it back.

use std::{sync::Arc, time::Duration};

use meridian_home::ResponseHeader;
use meridian_keyspace::{KeyRange, Record, Revision};

use super::{
    Checkpoint, Context, Ground, LogicalError, Phase, Stop,
    checkpoint::FORMAT,
    rules,
    writer::{self, Outcome, Seat, unix_now},
};
use crate::{leases, reserved};

/// Attempts, each lost to another writer (a predecessor's last fold, arriving late): more than one
/// such fold is not in flight.
const ATTEMPTS: usize = 8;

/// Named mirrors into one standby, as far as they are looked at.
const MIRRORS_MAX: i64 = 1000;

/// Takes the seat.
pub(super) async fn claim(context: &Arc<Context>) -> Result<Seat, Stop> {
    for _ in 0..ATTEMPTS {
        let home = home(context).await;
        let own = look(context, home.as_ref().ok()).await;
        keep_leases(context, &own);
        let own = own?;
        home?;
        beside_others(context).await?;
        // Asked after the checkpoint was read: another mirror may have moved both meanwhile.
        let home = self::home(context).await?;
        let after = own.as_ref().map_or(Revision::ZERO, Record::mod_revision);
        let mut next = match own.filter(|record| !Checkpoint::is_malformed(record)) {
            Some(record) => go_on(context, &home, &record).await?,
            None => context.first(),
        };
        next.home_cluster = id_text(home.cluster_id);
        next.writer.clone_from(&context.writer);
        next.at_unix = unix_now();
        match writer::write(context, &next, after, Vec::new()).await {
            Outcome::Written(at) => {
                context.leases.admit_under(&next.targets);
                return Ok(Seat::new(context.clone(), next, at));
            }
            Outcome::Lost(_) => {}
            Outcome::TooLarge(told) => return Err(Stop::Later(told)),
        }
    }
    let told = "other mirrors of this name keep writing its checkpoint";
    Err(Stop::Later(told.into()))
}

/// The copy's leases last for as long as the mirror runs, though the home be away or the mirror be refused for
/// what an operator has to mend: what is to be decided about would be gone.
fn keep_leases(context: &Context, own: &Result<Option<Record>, Stop>) {
    match own {
        Ok(Some(record)) => {
            let targets = Checkpoint::read(record).map(|checkpoint| checkpoint.targets);
            let targets = targets.unwrap_or_else(|_| context.config.rules.targets());
            context.leases.admit_under(&targets);
        }
        // The standby is the home, or the copy was promoted.
        Err(Stop::Refused(_)) => context.leases.release_all(),
        Ok(None) | Err(Stop::Gone | Stop::TooLarge(_) | Stop::Later(_)) => {}
    }
}

/// This mirror's checkpoint, after it is sure that the standby is another cluster than the home, if that
/// answers, and that what was copied there is the mirror's still.
pub(super) async fn look(ground: &Ground, home: Option<&ResponseHeader>) -> Result<Option<Record>, Stop> {
    let ask = || ground.standby.cluster.get(&ground.key);
    let (standby, own) = ground.persist(Phase::Copying, ask).await;
    let id = home.map_or(0, |home| home.cluster_id);
    if is_known(id) && standby.cluster_id == id {
        return Err(LogicalError::SameCluster { id }.into());
    }
    not_promoted(ground).await?;
    Ok(own)
}

/// Refuses what was promoted: its clients write there now, and the home knows nothing of that.
pub(super) async fn not_promoted(ground: &Ground) -> Result<(), Stop> {
    let name = &ground.config.name;
    let ask = || leases::is_promoted(&ground.standby.cluster, Some(name));
    match ground.persist(Phase::Copying, ask).await {
        false => Ok(()),
        true => Err(LogicalError::Promoted { name: name.clone() }.into()),
    }
}

/// Makes sure that no other mirror writes where this one does.
pub(super) async fn beside_others(ground: &Ground) -> Result<(), LogicalError> {
    let prefix = reserved::checkpoint("");
    let end = rules::end_of(&prefix).expect("the reserved prefix is text");
    let all = KeyRange::from_wire(&prefix, &end);
    for other in ground.page(all, MIRRORS_MAX).await.records {
        if other.key() != &ground.key[..] {
            check_other(ground, &other, prefix.len())?;
        }
    }
    Ok(())
}

fn check_other(ground: &Ground, other: &Record, prefix_len: usize) -> Result<(), LogicalError> {
    // One that cannot be read says nothing about its targets.
    let Ok(checkpoint) = Checkpoint::read(other) else {
        return Ok(());
    };
    for target in ground.config.rules.targets() {
        let shared = |theirs: &&String| target.starts_with(*theirs) || theirs.starts_with(&target);
        if let Some(theirs) = checkpoint.targets.iter().find(shared) {
            return Err(LogicalError::Overlap {
                name: ground.config.name.clone(),
                other: other.key()[prefix_len..].escape_ascii().to_string(),
                ours: target,
                theirs: theirs.clone(),
            });
        }
    }
    Ok(())
}

/// The checkpoint of this very mirror.
pub(super) fn readable(ground: &Ground, record: &Record) -> Result<Checkpoint, LogicalError> {
    let config = &ground.config;
    let name = config.name.clone();
    let checkpoint = match Checkpoint::read(record) {
        Ok(checkpoint) => checkpoint,
        Err(error) => return Err(LogicalError::Checkpoint { name, error }),
    };
    let rules = config.rules.described();
    if checkpoint.rules != rules {
        return Err(LogicalError::RulesChanged {
            name,
            was: checkpoint.rules.join(", "),
            now: rules.join(", "),
        });
    }
    match checkpoint.lost {
        Some(how) => Err(LogicalError::HomeChanged { name, how }),
        None => Ok(checkpoint),
    }
}

/// The checkpoint to go on from: by following where that is possible, else by comparing. Whether the
/// home's log goes on from it is for whoever has the seat to find out.
async fn go_on(ground: &Ground, home: &ResponseHeader, record: &Record) -> Result<Checkpoint, LogicalError> {
    let mut checkpoint = readable(ground, record)?;
    same_home(ground, &checkpoint, home)?;
    if let Some(reason) = must_compare(&checkpoint, stale_after(ground).await) {
        let name = &ground.config.name;
        tracing::info!(mirror = %name, "{reason}: the standby is compared with the home");
        checkpoint.phase = Phase::Copying;
    }
    checkpoint.format = FORMAT;
    checkpoint.fold = 0;
    Ok(checkpoint)
}

/// Refuses a home that is not the one copied: comparing with it would delete from the standby what may
/// be left there alone.
pub(super) fn same_home(
    ground: &Ground,
    checkpoint: &Checkpoint,
    home: &ResponseHeader,
) -> Result<(), LogicalError> {
    let (was, is) = (&checkpoint.home_cluster, id_text(home.cluster_id));
    if !is_known(home.cluster_id) || *was == is {
        return Ok(());
    }
    Err(LogicalError::HomeChanged {
        name: ground.config.name.clone(),
        how: format!("is cluster {is}, and cluster {was} was copied"),
    })
}

/// A mirror that was away for longer compares first: what is configured, or the hold that the standby's leases
/// have been granted with, if that is shorter.
pub(super) async fn stale_after(ground: &Ground) -> Duration {
    let ask = || leases::hold_of_copies(&ground.standby.cluster);
    let held = ground.persist(Phase::Copying, ask).await;
    let configured = ground.config.stale_after;
    held.map_or(configured, |hold| hold.duration().min(configured))
}

/// Why the standby may not be what the checkpoint says.
pub(super) fn must_compare(checkpoint: &Checkpoint, stale_after: Duration) -> Option<&'static str> {
    let age = unix_now().saturating_sub(checkpoint.at_unix);
    if checkpoint.phase == Phase::Copying {
        Some("the copy was not finished")
    } else if checkpoint.epoch.is_none() {
        Some("the checkpoint does not tell whether the home has lost revisions since")
    } else if age > stale_after.as_secs() {
        Some("the mirror was away for longer than leases are held")
    } else {
        None
    }
}

/// The home's identity and revision.
pub(super) async fn home(ground: &Ground) -> Result<ResponseHeader, Stop> {
    let home = &ground.source.home;
    home.read_index()
        .await
        .map_err(|error| Stop::Later(format!("the home does not answer: {error}")))
}

fn is_known(cluster_id: u64) -> bool {
    cluster_id != 0
}

fn id_text(cluster_id: u64) -> String {
    format!("{cluster_id:x}")
}

#[cfg(test)]
mod tests;

//! What a start would do, without doing it.
//!
//! Invariant: nothing is written, on either side. What it tells is of the moment: both clusters go
//! on meanwhile.

use std::sync::Arc;

use futures_util::StreamExt;
use meridian_home::cluster::WriteOp;
use serde::{Deserialize, Serialize};

use super::{
    Checkpoint, Ground, LogicalConfig, LogicalError, Stop,
    compare::Planned,
    history::{self, Log},
    start,
    walk::walk,
};
use crate::{
    Source, Standby,
    status::{StatusTracker, Mode},
};

/// Keys that are named, of each kind.
const NAMED_MAX: usize = 20;

/// Keys to which something would be done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffectedKeys {
    /// How many.
    pub count: u64,
    /// The first of them, by their names on the standby.
    pub first: Vec<String>,
}

/// What a start would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DryRun {
    /// The home's revision looked at.
    pub home_revision: i64,
    /// From where the mirror would follow without a copy; none when it would copy first. What
    /// differs all the same is in the log from there on, or was written by somebody else.
    pub follows_from: Option<i64>,
    /// Why a start would be refused.
    pub refused: Option<String>,
    /// Keys that are equal already.
    pub equal: u64,
    /// Keys that the standby lacks.
    pub created: AffectedKeys,
    /// Keys of another value or lease.
    pub changed: AffectedKeys,
    /// Keys that the home does not have.
    pub deleted: AffectedKeys,
    /// Bytes of what would be written.
    pub bytes: u64,
}

/// Compares the clusters as a copy would.
///
/// # Errors
/// When the home cannot be read, in words. A standby that is away is waited for.
pub async fn dry_run(
    config: LogicalConfig,
    source: Source,
    standby: Standby,
) -> Result<DryRun, String> {
    let board = StatusTracker::new(config.name.clone(), Mode::Logical);
    let ground = Arc::new(Ground::new(config, source, standby, board));
    let mut seen = DryRun::default();
    match place(&ground).await {
        Ok(follows_from) => seen.follows_from = follows_from,
        Err(Stop::Refused(error)) => seen.refused = Some(error.to_string()),
        Err(Stop::Later(told) | Stop::TooLarge(told)) => return Err(told),
        Err(Stop::Gone) => {}
    }
    let snapshot = ground.source.log.snapshot().await;
    let snapshot = snapshot.map_err(|error| format!("no snapshot: {error}"))?;
    seen.home_revision = snapshot.revision.get();
    let mut steps = walk(ground, snapshot);
    while let Some(step) = steps.next().await {
        match step {
            Ok(plan) => plan.into_iter().for_each(|planned| seen.add(planned)),
            Err(Stop::Refused(error)) => return Err(error.to_string()),
            Err(Stop::Later(told) | Stop::TooLarge(told)) => return Err(told),
            Err(Stop::Gone) => {}
        }
    }
    Ok(seen)
}

/// Where the log would be followed from.
async fn place(ground: &Ground) -> Result<Option<i64>, Stop> {
    let home = start::home(ground).await?;
    let found = start::look(ground, Some(&home)).await?;
    start::beside_others(ground).await?;
    let Some(found) = found.filter(|record| !Checkpoint::is_malformed(record)) else {
        return Ok(None);
    };
    let checkpoint: Checkpoint = start::readable(ground, &found)?;
    // Asked after the checkpoint was read: a mirror at work moves both.
    let home = start::home(ground).await?;
    start::same_home(ground, &checkpoint, &home)?;
    let is_same = match history::judge(ground, &checkpoint, &home).await {
        Ok(Log::Lost(how)) => {
            let name = ground.config.name.clone();
            return Err(LogicalError::HomeChanged { name, how }.into());
        }
        Ok(Log::Gone(_)) => false,
        // Who has no log here finds out when it starts.
        Ok(Log::Same) | Err(_) => true,
    };
    let stale_after = start::stale_after(ground).await;
    let follows = is_same && start::must_compare(&checkpoint, stale_after).is_none();
    Ok(follows.then_some(checkpoint.home_revision + 1))
}

impl DryRun {
    fn add(&mut self, planned: Planned) {
        let (touched, op) = match planned {
            Planned::Equal => {
                self.equal += 1;
                return;
            }
            Planned::Create(op) => (&mut self.created, op),
            Planned::Change(op) => (&mut self.changed, op),
            Planned::Delete(op) => (&mut self.deleted, op),
        };
        self.bytes += WriteOp::bytes(&op) as u64;
        touched.count += 1;
        if touched.first.len() < NAMED_MAX {
            touched.first.push(op.key().escape_ascii().to_string());
        }
    }
}

//! Whether the home's log is still the one that was copied.
//!
//! A home that is restored from a backup in place keeps its cluster id and counts on from an older
//! revision: once it has passed the checkpoint's, its number alone tells nothing. Invariant: a log is
//! followed from a checkpoint only if the home has the very revision there that was copied, and is of
//! the same epoch. Reads only.

use std::time::Duration;

use aws_lc_rs::digest::{Context as Digest, SHA256};
use futures_util::StreamExt;
use meridian_home::ResponseHeader;
use meridian_keyspace::{Commit, Record, Revision};
use meridian_revlog::topology::{KEY, Trust};
use meridian_revlog::{Epoch, LogError};
use tokio::time::timeout;

use super::{Checkpoint, Ground, Phase, Stop};
use crate::reserved;

/// What a cluster is at to which nothing was written: no revision made it.
const EMPTY: Revision = Revision::new(1);

/// No home writes so many revisions while a mirror is away: ten thousand a second for three hours. One that
/// is restored may be moved on by as many and more, so that its clients see none twice (`etcdutl snapshot
/// restore --bump-revision`).
const LEAP: i64 = 100_000_000;

/// How long the log may take to tell a revision that it has; one whose keys were all compacted away
/// does not come.
const TOLD: Duration = Duration::from_secs(10);

/// Bytes of a revision's digest that are kept.
const DIGEST_BYTES: usize = 8;

/// How the home's log stands to a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Log {
    /// It goes on from there.
    Same,
    /// It does not, or cannot tell any more; whoever moved the home has decided what is lost.
    Gone(&'static str),
    /// The home has lost what was copied, and nobody has said that it may go from the standby, too.
    Lost(String),
}

/// Compares what the checkpoint says with what the home has now.
pub(super) async fn judge(
    ground: &Ground,
    checkpoint: &Checkpoint,
    home: &ResponseHeader,
) -> Result<Log, Stop> {
    let at = Revision::new(checkpoint.home_revision);
    let how = if let Some(how) = not_counted_on(at, home.revision) {
        how
    } else {
        let Some(copied) = &checkpoint.commit else {
            return Ok(Log::Same);
        };
        match commit_at(ground, at, checkpoint.epoch).await? {
            Some(found) if found == *copied => return Ok(Log::Same),
            Some(_) if !is_compacted_at(ground, at).await? => {
                format!("has another revision {at} than the one that was copied")
            }
            Some(_) | None => {
                return Ok(Log::Gone(
                    "the home does not tell any more what was copied last",
                ));
            }
        }
    };
    Ok(match has_moved(ground, checkpoint).await? {
        true => Log::Gone("the home has moved, and revisions that were copied are lost"),
        false => Log::Lost(how),
    })
}

/// Why the home cannot have come from the revision copied to the one it has by being written to.
fn not_counted_on(copied: Revision, now: Revision) -> Option<String> {
    let has_leapt = copied > EMPTY && now.get() - copied.get() >= LEAP;
    let is_off = now < copied || has_leapt;
    is_off.then(|| format!("is at revision {now}, and {copied} was copied"))
}

/// The digest of the home's revision `at`, of the log of this epoch if one is given; none if the log does not
/// tell it.
pub(super) async fn commit_at(
    ground: &Ground,
    at: Revision,
    epoch: Option<u64>,
) -> Result<Option<String>, Stop> {
    if at <= EMPTY {
        return Ok(None);
    }
    let reading = async {
        let feed = &ground.source.log;
        let mut log = match epoch {
            Some(epoch) => feed.follow(at, Some(Epoch::new(epoch))).await?,
            None => feed.follow(at, None).await?,
        };
        log.next().await.transpose()
    };
    match timeout(TOLD, reading).await {
        Ok(Ok(batch)) => {
            let first = batch.and_then(|batch| batch.into_iter().next());
            Ok(first.filter(|c| c.revision == at).map(|c| digest(&c)))
        }
        Ok(Err(LogError::Compacted { .. } | LogError::Diverged { .. })) | Err(_) => Ok(None),
        Ok(Err(error @ (LogError::Denied(_) | LogError::Unavailable(_)))) => {
            Err(Stop::Later(format!("the log cannot be read: {error}")))
        }
    }
}

/// What tells a revision from another of its number. The mirrors' own keys are left out: a standby that
/// became the home has one more in each.
pub(super) fn digest(commit: &Commit) -> String {
    let mut digest = Digest::new(&SHA256);
    let users = |record: &&Record| !record.key().starts_with(reserved::PREFIX);
    for record in commit.records.iter().filter(users) {
        digest.update(&(record.encoded().len() as u64).to_le_bytes());
        digest.update(record.encoded());
    }
    let bytes = digest.finish();
    let kept = bytes.as_ref().iter().take(DIGEST_BYTES);
    kept.map(|byte| format!("{byte:02x}")).collect()
}

/// The epoch that begins with these records, if one does.
pub(super) fn epoch_in(records: &[Record], trust: &Trust) -> Option<u64> {
    let puts = |record: &&Record| record.key() == KEY && !record.is_tombstone();
    Some(trust.read_key(records.iter().find(puts)?)?.epoch)
}

/// Whether a later epoch of the home began at or below the checkpoint's revision. The first one begins in the log
/// of a home that has never moved.
async fn has_moved(ground: &Ground, checkpoint: &Checkpoint) -> Result<bool, Stop> {
    let epoch = match (checkpoint.epoch, checkpoint.phase) {
        (Some(epoch), _) => epoch,
        // The first copy was under way: there is nothing whole yet that could be lost.
        (None, Phase::Copying) => 0,
        (None, Phase::Following) => return Ok(false),
    };
    let (_, found) = ground.source.home.get(KEY).await.map_err(silent)?;
    let record = found.and_then(|found| ground.source.trust.read_key(&found));
    let before = Epoch::new(epoch).max(Epoch::FIRST);
    let is_below = |base: Revision| base.get() <= checkpoint.home_revision;
    Ok(record.is_some_and(|record| {
        let mut bases = record.bases();
        bases.any(|(begun, base)| begun > before && is_below(base))
    }))
}

/// Whether the home may tell a part only of a revision.
async fn is_compacted_at(ground: &Ground, at: Revision) -> Result<bool, Stop> {
    let compacted = ground.source.home.compacted_revision().await;
    Ok(compacted.map_err(silent)? >= at)
}

fn silent(error: meridian_home::CallError) -> Stop {
    Stop::Later(format!("the home does not answer: {error}"))
}

#[cfg(test)]
mod tests;

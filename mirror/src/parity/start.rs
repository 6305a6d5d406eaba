//! Whether, and from where, a standby can be mirrored to.
//!
//! Invariant: it is begun only from a standby that is a restore of this home, or that a mirror of
//! this home wrote last. Reads only.

use std::time::Duration;

use futures_util::StreamExt;
use meridian_home::{
    CallError,
    cluster::{Cluster, RangeRead, is_compacted, is_future},
};
use meridian_keyspace::{Commit, KeyRange, Record, Revision};
use meridian_revlog::{Log, topology::Phase};
use tokio::time::timeout;

use super::{
    foreign,
    session::Stop,
    settle::{self, StandbyState},
};
use crate::{
    Source, Standby,
    bootstrap::{self, CheckError},
    reserved::{self, GUARD},
    status::State,
};

/// The revision of a cluster that nothing was written to.
const EMPTY: Revision = Revision::new(1);

/// How long either side may take to tell its last commit.
const COMMIT_TOLD: Duration = Duration::from_secs(5);

/// How long a home that is being moved may take for the check; one that holds calls takes longer.
const HELD: Duration = Duration::from_secs(2);

/// The state to go on from. What a mirror has written is looked at first: the check can only tell
/// that a standby is no restore.
pub(super) async fn begin(source: &Source, standby: &Standby) -> Result<StandbyState, Stop> {
    let read = settle::read_with_record(&standby.cluster).await;
    let (seen, record) = read.map_err(Stop::standby)?;
    let record = record.and_then(|stored| source.trust.read_key(&stored));
    let is_fenced = record.is_some_and(|record| matches!(record.phase, Phase::Fenced { .. }));
    if is_fenced && is_mirrors(&seen) {
        return within_a_move(source, standby, seen).await;
    }
    // Without a guard no mirror has written it, or the home itself has deleted the guard.
    if seen.guard.mod_revision != seen.revision && seen.guard.mod_revision != Revision::ZERO {
        restored(source, standby, &seen).await?;
    } else if let Some(since) = seen.miscounted {
        counted_at_home(source, standby, (&seen, since)).await?;
    }
    match bootstrap::check(source, standby).await {
        Ok(_) => {
            same_commit(source, standby, seen.revision).await?;
        }
        Err(refusal) => unless_told(source, standby, &seen, refusal).await?,
    }
    Ok(seen)
}

/// Why it cannot be begun; none if the home has but compacted what the standby is at, and its log, which
/// a hub keeps for longer, has the same revision there.
async fn unless_told(
    source: &Source,
    standby: &Standby,
    seen: &StandbyState,
    refusal: CheckError,
) -> Result<(), Stop> {
    let is_compacted = matches!(refusal, CheckError::Compacted { .. });
    if is_compacted && !may_be_written_to(seen) {
        match same_commit(source, standby, seen.revision).await? {
            Compared::Equal => return Ok(()),
            Compared::Unknown => {}
        }
    }
    // Mirrors alone have written it, so it is what the home was.
    if is_compacted && is_mirrors(seen) {
        return Err(Stop::Outrun(refusal.to_string()));
    }
    Err(refused(source, standby, refusal).await)
}

/// Whether others than mirrors may have written the standby since it was restored, as far as it tells.
fn may_be_written_to(seen: &StandbyState) -> bool {
    !is_mirrors(seen) && seen.guard.mod_revision != Revision::ZERO
}

/// The same while the home is being moved, as far as the standby knows: once it is handed over it
/// answers no call, and goes on only when a standby has its last revisions. Then it is enough that a
/// mirror made the standby's last revision, and that the home's log has the same.
async fn within_a_move(source: &Source, standby: &Standby, seen: StandbyState) -> Result<StandbyState, Stop> {
    match timeout(HELD, bootstrap::check(source, standby)).await {
        Ok(Err(refusal)) if refusal.needs_operator() => {
            unless_told(source, standby, &seen, refusal).await?;
            return Ok(seen);
        }
        Ok(Ok(_)) => {
            same_commit(source, standby, seen.revision).await?;
            return Ok(seen);
        }
        Ok(Err(_)) | Err(_) => {}
    }
    match same_commit(source, standby, seen.revision).await? {
        Compared::Equal => Ok(seen),
        Compared::Unknown => Err(Stop::Again(format!(
            "a move of the home is under way, and neither the home nor its log tells revision {}",
            seen.revision
        ))),
    }
}

/// Whether a mirror made the last revision, and all since its guard began to count.
fn is_mirrors(seen: &StandbyState) -> bool {
    let StandbyState {
        revision,
        guard,
        told,
        miscounted,
        cluster_id: _,
    } = seen;
    let is_counted = guard.mod_revision == *revision && miscounted.is_none();
    is_counted || told.is_some()
}

/// Why it cannot be begun: what a mirror has written before and is not the home's any more has
/// diverged, whatever the check found first.
async fn refused(source: &Source, standby: &Standby, refusal: CheckError) -> Stop {
    if !refusal.needs_operator() {
        return Stop::Again(told(&refusal));
    }
    let needs_bootstrap = Stop::Operator(State::NeedsBootstrap, refusal.to_string());
    match refusal {
        CheckError::SameCluster { .. } => Stop::Home(refusal.to_string()),
        CheckError::Call { .. } | CheckError::Compacted { .. } => needs_bootstrap,
        CheckError::Ahead { .. } | CheckError::Count { .. } | CheckError::Differs { .. } => {
            match mirrored_since(source, standby).await {
                Ok(Some(since)) => diverged(standby, since, &refusal).await,
                Ok(None) => needs_bootstrap,
                Err(stop) => stop,
            }
        }
    }
}

/// From which revision on a mirror has written the standby; none if none did since it was restored.
async fn mirrored_since(source: &Source, standby: &Standby) -> Result<Option<Revision>, Stop> {
    let (_, home) = source.home.get(GUARD).await.map_err(Stop::home)?;
    let (_, guard) = standby.cluster.get(GUARD).await.map_err(Stop::standby)?;
    let came_with_it = home.map_or(Revision::ZERO, |home| home.mod_revision());
    Ok(guard
        .filter(|guard| guard.mod_revision() > came_with_it)
        .map(|guard| guard.fields().create_revision))
}

async fn diverged(standby: &Standby, since: Revision, refusal: &CheckError) -> Stop {
    let first = foreign::first(standby, since).await;
    Stop::Operator(
        State::Diverged,
        format!(
            "someone else wrote on the standby, or the home is not what it was (restored from a backup?): {first}; nothing more is written; {refusal}"
        ),
    )
}

/// An error with what caused it.
fn told(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

/// Whether the last revision is one that came with a restore: then the guard is what the home's
/// was there.
async fn restored(source: &Source, standby: &Standby, seen: &StandbyState) -> Result<(), Stop> {
    let at = seen.revision;
    match record(&source.home, at).await {
        Ok(home) if seen.guard.is(home.as_ref()) => return Ok(()),
        // The check that follows says that, and what to do.
        Err(error) if is_compacted(&error) => return Ok(()),
        Err(error) if !is_future(&error) => return Err(Stop::home(error)),
        Ok(_) | Err(_) => {}
    }
    let mirrored = seen.guard.mod_revision;
    let first = foreign::first(standby, mirrored.next()).await;
    Err(Stop::Operator(
        State::Diverged,
        format!(
            "someone else wrote on the standby: a mirror brought it to revision {mirrored}, and it is at {at}; {first}; nothing more is written; begin the standby again with `meridian mirror bootstrap`"
        ),
    ))
}

/// Whether a guard that does not count its revisions came with a restore: then the home has it, made
/// at the same revision. Otherwise a foreign revision lies among those that mirrors have made, though
/// the last be a mirror's.
async fn counted_at_home(
    source: &Source,
    standby: &Standby,
    (seen, since): (&StandbyState, Revision),
) -> Result<(), Stop> {
    match record(&source.home, seen.revision).await {
        Ok(Some(home)) if home.fields().create_revision == since => return Ok(()),
        // The check that follows says that, and what to do.
        Err(error) if is_compacted(&error) || is_future(&error) => return Ok(()),
        Err(error) => return Err(Stop::home(error)),
        Ok(_) => {}
    }
    let first = foreign::first(standby, since).await;
    Err(Stop::Operator(
        State::Diverged,
        format!(
            "someone else wrote on the standby between revisions {since} and {}, which mirrors made; {first}; nothing more is written; begin the standby again with `meridian mirror bootstrap`",
            seen.revision
        ),
    ))
}

async fn record(cluster: &Cluster, at: Revision) -> Result<Option<Record>, CallError> {
    let read = RangeRead {
        at: Some(at),
        ..RangeRead::of(KeyRange::from_wire(GUARD, b""))
    };
    Ok(cluster.range(read).await?.records.into_iter().next())
}

/// What became of a comparison.
enum Compared {
    Equal,
    /// One of them does not know any more, or may not tell.
    Unknown,
}

/// Whether both sides wrote the same at the standby's revision, where both still know.
async fn same_commit(source: &Source, standby: &Standby, at: Revision) -> Result<Compared, Stop> {
    if at <= EMPTY {
        return Ok(Compared::Unknown);
    }
    let (home, copy) = tokio::join!(
        timeout(COMMIT_TOLD, of_feed(source, at)),
        timeout(COMMIT_TOLD, of_standby(standby, at))
    );
    let silent = |_| {
        Stop::Again(format!(
            "revision {at} could not be read in time on both sides"
        ))
    };
    let (Some(home), Some(copy)) = (home.map_err(silent)?, copy.map_err(silent)?) else {
        // Compacted, or not ours to read: the sample has to do.
        return Ok(Compared::Unknown);
    };
    if users(&home) == users(&copy) {
        return Ok(Compared::Equal);
    }
    Err(Stop::Operator(
        State::Diverged,
        format!(
            "revision {at} is not the same on both sides ({} keys at the home, {} on the standby): someone else wrote on the standby; begin it again with `meridian mirror bootstrap`",
            home.records.len(),
            users(&copy).len(),
        ),
    ))
}

async fn of_feed(source: &Source, at: Revision) -> Option<Commit> {
    let mut stream = source.log.follow(at, None).await.ok()?;
    let first = stream.next().await?.ok()?.into_iter().next()?;
    Some(first).filter(|commit| commit.revision == at)
}

async fn of_standby(standby: &Standby, at: Revision) -> Option<Commit> {
    let mut stream = standby.cluster.follow(at, None).await.ok()?;
    let first = stream.next().await?.ok()?.into_iter().next()?;
    Some(first).filter(|commit| commit.revision == at)
}

/// A commit without what is the mirror's own.
fn users(commit: &Commit) -> Vec<&Record> {
    let ours = |record: &&Record| !record.key().starts_with(reserved::PREFIX);
    commit.records.iter().filter(ours).collect()
}

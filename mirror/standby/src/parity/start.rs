//! Decides whether a parity mirror may start to replay the home's log into a standby, and describes why a replay has stopped.
//!
//! The standby must be a restore of this home, to which only mirrors have written since. [`check_standby`] tests that in three
//! ways:
//!
//! 1. The *guard*, the key that the mirror updates with every revision, must account for all revisions since its creation. Any
//!    other revision is a *foreign* write.
//! 2. The number of keys and a sample of the keys must equal the home's.
//! 3. The standby's last commit must equal the home's commit with that number.
//!
//! The tests are shortened where clients are waiting for the standby: during and after a switchover, and when a mirror restarts.

use std::time::Duration;

use futures_util::TryStreamExt;
use meridian_advice::Advice;
use meridian_home::{
    CallError,
    cluster::{Cluster, is_compacted, is_future_revision},
};
use meridian_keyspace::{Commit, Record, Revision};
use meridian_revlog::{
    Log, LogError,
    topology::{self, Phase},
};
use tokio::time::timeout;

use super::guard::StandbyState;
use crate::{
    bootstrap::check::{CheckError, Sample, check, check_with},
    clusters::{
        EMPTY_REVISION, Source, Standby, commit_at, get_at, rebuild_advice, save_advice,
        user_records,
    },
    compaction::RETENTION_ADVICE,
    reserved::GUARD,
    retry::{Failure, NO_SPACE_MESSAGE},
};

/// The timeout for reading one past commit. etcd sends it together with up to 999 later revisions, which can take long. If this
/// timeout is too short, a mirror with a large backlog never starts.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of the key comparison during a switchover. A home that has paused for a switchover does not respond to it at all.
const PAUSED_HOME_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a replay stopped or did not start, with a message for the operator.
pub(super) enum Stop {
    Unavailable(String),
    Blocked(String),
    Diverged(String),
    NeedsBootstrap(String),
    /// The standby is a valid copy, but the home has compacted its next revision.
    TooFarBehind(String),
    /// The standby's endpoints lead to the home.
    SameCluster(String),
    Drained,
}

impl Stop {
    pub(super) fn standby(error: CallError) -> Self {
        match Failure::of(&error) {
            Failure::Denied => Self::Blocked(format!(
                "the standby rejected the mirror's user: {}. Set user and password_file in \
                 [mirror.standby], or in a site's [home], to a user with the root role",
                error.message
            )),
            Failure::NoSpace => Self::Blocked(NO_SPACE_MESSAGE.to_owned()),
            _ => Self::Unavailable(format!("the standby is unavailable: {error}")),
        }
    }

    fn home(error: CallError) -> Self {
        Self::Unavailable(format!("the home is unavailable: {error}"))
    }

    pub(super) fn promoted() -> Self {
        Self::NeedsBootstrap(format!(
            "the standby has been promoted. Stop this mirror. To mirror into that \
             cluster again, run `{}` first",
            Advice::MirrorBootstrap
        ))
    }

    /// Reports a divergence, with the first foreign write at or after revision `from`.
    pub(super) async fn diverged(standby: &Cluster, from: Revision, symptom: String) -> Self {
        let cause = describe_foreign_write(standby, from).await;
        Self::Diverged(format!(
            "another client wrote to the standby: {symptom}; {cause}. {rebuild_advice}",
            rebuild_advice = rebuild_advice()
        ))
    }
}

impl From<LogError> for Stop {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Compacted {
                compacted: Revision::ZERO,
            } => {
                Self::Unavailable("the home was replaced or restored; checking the standby".into())
            }
            LogError::Compacted { compacted } => Self::TooFarBehind(format!(
                "the home has compacted its history up to revision {compacted}, past the \
                 standby. {rebuild_advice}. {RETENTION_ADVICE}",
                rebuild_advice = rebuild_advice()
            )),
            error => Self::Unavailable(format!("cannot read the home's log: {error}")),
        }
    }
}

/// Returns the state from which the replay can continue. Writes nothing.
pub(super) async fn check_standby(
    source: &Source,
    standby: &Standby,
) -> Result<StandbyState, Stop> {
    let cluster = &standby.cluster;
    let state = StandbyState::read(cluster).await.map_err(Stop::standby)?;
    let topology = state
        .topology
        .as_ref()
        .and_then(|record| source.trust.read_key(record));
    // If the last revision is a handover, the new home started from exactly this state. Skip the
    // comparison of the keys, because in synchronous mode clients would have to wait for it.
    let ends_with_handover = state.new_topology().is_some()
        && topology
            .as_ref()
            .is_some_and(|topology| matches!(topology.phase, Phase::HandedOver { .. }));
    if ends_with_handover && has_same_commit(source, cluster, state.revision).await? {
        return Ok(state);
    }
    let is_moving = state.is_mirrored()
        && topology.is_some_and(|topology| matches!(topology.phase, Phase::Fenced { .. }));
    let checked = if is_moving {
        let checked = timeout(PAUSED_HOME_TIMEOUT, check(source, standby)).await;
        checked
            .ok()
            .filter(|result| !matches!(result, Err(CheckError::Call { .. })))
    } else {
        check_guard(&source.home, cluster, &state).await?;
        if state.is_mirrored() && continues_the_home(source, standby, state.revision).await? {
            return Ok(state);
        }
        Some(check(source, standby).await)
    };
    let same_commit = has_same_commit(source, cluster, state.revision);
    match checked {
        Some(Ok(_)) => _ = same_commit.await?,
        // The home is paused until this standby catches up, so only its log can be compared.
        None => {
            if !same_commit.await? {
                return Err(Stop::Unavailable(format!(
                    "a switchover is in progress, and revision {} cannot be read from the home \
                 or its log",
                    state.revision
                )));
            }
        }
        // A hub can keep the log for longer than etcd keeps its history.
        Some(Err(error @ CheckError::Compacted { .. })) => {
            let is_untouched = state.is_mirrored() || !state.has_guard();
            if !(is_untouched && same_commit.await?) {
                let stop = if state.is_mirrored() {
                    Stop::TooFarBehind
                } else {
                    Stop::NeedsBootstrap
                };
                return Err(stop(error.to_string()));
            }
        }
        Some(Err(CheckError::Call { side, source })) => {
            return Err(Stop::Unavailable(format!(
                "the {side} is unavailable: {source}"
            )));
        }
        Some(Err(error @ CheckError::SameCluster { .. })) => {
            return Err(Stop::SameCluster(error.to_string()));
        }
        Some(Err(error)) => return Err(explain_mismatch(&source.home, cluster, error).await?),
    }
    Ok(state)
}

/// Whether a standby that a mirror has already written to has the home's commit at `at`, and passes a brief check.
///
/// A brief check is enough, because that earlier mirror has compared a full sample. Since then only the home can have changed its
/// history, which the last commit shows best. Speed matters because in synchronous mode clients wait for this check whenever a
/// mirror restarts.
async fn continues_the_home(
    source: &Source,
    standby: &Standby,
    at: Revision,
) -> Result<bool, Stop> {
    let passes_check = async {
        check_with(source, standby, Sample::Brief)
            .await
            .map_err(drop)
    };
    let same_commit = async { Ok(has_same_commit(source, &standby.cluster, at).await) };
    match tokio::try_join!(passes_check, same_commit) {
        Ok((_, is_same)) => is_same,
        // The full check then reports the reason.
        Err(()) => Ok(false),
    }
}

/// Detects foreign writes, which advance the standby's revision without writing the guard.
///
/// A guard that is older than the standby's revision is accepted if the home has the same guard, because the standby then got it
/// from the home's snapshot.
async fn check_guard(home: &Cluster, standby: &Cluster, state: &StandbyState) -> Result<(), Stop> {
    let at = state.revision;
    let mirrored = state.guard.mod_revision;
    let is_stale = state.has_guard() && mirrored != at;
    // The mirror itself has created this revision, by revoking a lease.
    if state.is_revocation {
        return Ok(());
    }
    let first_unaccounted = if is_stale {
        Some(mirrored.next())
    } else {
        state.miscounted_since
    };
    let Some(from) = first_unaccounted else {
        return Ok(());
    };
    let is_acceptable = match get_at(home, GUARD, at).await {
        Ok(guard) if is_stale => state.guard.matches(guard.as_ref()),
        Ok(guard) => guard.is_some_and(|guard| guard.fields().create_revision == from),
        // The comparison of the keys reports these cases.
        Err(error) if is_compacted(&error) => true,
        Err(error) if is_future_revision(&error) => !is_stale,
        Err(error) => return Err(Stop::home(error)),
    };
    if is_acceptable {
        return Ok(());
    }
    let symptom = format!("the mirror did not write all revisions from {from} to {at}");
    Err(Stop::diverged(standby, from, symptom).await)
}

/// Classifies a standby that differs from the home. It has diverged if a mirror has ever written to it, and otherwise it was never
/// a copy of this home.
async fn explain_mismatch(
    home: &Cluster,
    standby: &Cluster,
    error: CheckError,
) -> Result<Stop, Stop> {
    let (_, inherited) = home.get(GUARD).await.map_err(Stop::home)?;
    let (_, guard) = standby.get(GUARD).await.map_err(Stop::standby)?;
    let inherited = inherited.map_or(Revision::ZERO, |guard| guard.mod_revision());
    let Some(guard) = guard.filter(|guard| guard.mod_revision() > inherited) else {
        return Ok(Stop::NeedsBootstrap(error.to_string()));
    };
    let cause = describe_foreign_write(standby, guard.fields().create_revision).await;
    Ok(Stop::Diverged(format!(
        "another client wrote to the standby, or the home was restored from a \
         backup: {cause}; {error}"
    )))
}

/// Compares revision `at` on both sides. Fails if it differs, and returns `false` if either side
/// cannot provide it.
async fn has_same_commit(source: &Source, standby: &Cluster, at: Revision) -> Result<bool, Stop> {
    if at <= EMPTY_REVISION {
        return Ok(false);
    }
    let both = futures_util::future::join(
        commit_at(&*source.log, at, None),
        commit_at(standby, at, None),
    );
    let timed_out = |_| Stop::Unavailable(format!("reading revision {at} timed out"));
    let both = timeout(COMMIT_TIMEOUT, both).await.map_err(timed_out)?;
    let (Ok(Some(home)), Ok(Some(copy))) = both else {
        return Ok(false);
    };
    if user_records(&home).eq(user_records(&copy)) {
        return Ok(true);
    }
    let [home, copy] = [home, copy].map(|commit| user_records(&commit).count());
    Err(Stop::Diverged(format!(
        "another client wrote to the standby: revision {at} differs ({home} keys on \
         the home, {copy} on the standby). {save_advice}",
        save_advice = save_advice()
    )))
}

/// Names no key, because the status and the log show the text to people who may not read it.
async fn describe_foreign_write(standby: &Cluster, from: Revision) -> String {
    let search = async {
        let mut log = standby.follow(from, None).await?;
        while let Some(batch) = log.try_next().await? {
            if let Some(commit) = batch.into_iter().find(is_foreign) {
                return Ok(Some(commit));
            }
        }
        Ok::<_, LogError>(None)
    };
    let Commit { revision, records } = match timeout(SEARCH_TIMEOUT, search).await {
        Ok(Ok(Some(commit))) => commit,
        Ok(Err(error)) => return format!("cannot read its history from revision {from}: {error}"),
        Ok(Ok(None)) | Err(_) => return format!("no foreign write found since revision {from}"),
    };
    let deletes = records.iter().filter(|r| r.is_tombstone()).count();
    let puts = records.len() - deletes;
    format!(
        "the first foreign revision is {revision} ({puts} put, {deletes} deleted; \
         `etcdctl watch --prefix '' --rev {revision}` at the standby shows the keys)"
    )
}

fn is_foreign(commit: &Commit) -> bool {
    let mut keys = commit.records.iter().map(Record::key);
    keys.all(|key| key != GUARD && key != topology::KEY)
}

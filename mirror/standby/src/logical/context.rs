//! The configuration of a logical mirror, and the read-only checks that decide whether it may write.
//!
//! A logical mirror copies selected prefixes of the home into another cluster, and stores its position there in a *checkpoint*. It
//! deletes any key under its targets that the home lacks, so a wrong source could destroy data. It therefore stops with a
//! [`LogicalError`] if:
//!
//! - the home is another cluster than before, or has lost revisions without a failover,
//! - the rules have changed, or the targets overlap those of another mirror,
//! - the standby is the home itself, or the copy was promoted for use by clients.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_advice::Advice;
use meridian_home::{
    CallError, ResponseHeader,
    cluster::{Cluster, RangePage, RangeRead},
};
use meridian_keyspace::{KeyRange, Record, Revision};
use meridian_revlog::{Epoch, LogError, topology};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{
    batch::Limits,
    checkpoint::{Checkpoint, Phase, commit_digest},
    rules::{Rules, overlap},
};
use crate::{
    clusters::{EMPTY_REVISION, Source, Standby, commit_at},
    leases::hold::{Hold, current_logical_hold, is_promoted},
    reserved,
    retry::{Failure, NO_SPACE_MESSAGE, Retry},
    status::tracker::{State, StatusTracker},
};

/// How long batches stay small after the standby has rejected a batch as too large.
const BATCH_GROWTH_INTERVAL: Duration = Duration::from_secs(300);

/// How long to wait for one revision from the log. A revision never arrives if a compaction has
/// removed all its keys.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// If the home is this far ahead of the checkpoint, it was probably restored with `etcdutl snapshot
/// restore --bump-revision`. Ordinary writes would need three hours at 10,000 per second.
const REVISION_JUMP_MAX: i64 = 100_000_000;
pub(super) const MIRRORS_MAX: i64 = 1000;

/// The configuration of a logical mirror.
#[derive(Clone, Debug)]
pub struct LogicalConfig {
    /// Names the checkpoint. Must be unique among the mirrors into one cluster.
    pub name: String,
    /// The keys to mirror.
    pub rules: Arc<Rules>,
    /// The size of transactions.
    pub limits: Limits,
    /// If an outage lasts longer than this, keys may have expired on the standby, so the mirror
    /// copies a snapshot again.
    pub stale_after: Duration,
}

impl LogicalConfig {
    /// Creates a configuration with the default limits.
    pub fn new(name: impl Into<String>, rules: Rules, lease_hold: Duration) -> Self {
        Self {
            name: name.into(),
            rules: Arc::new(rules),
            limits: Limits::default(),
            stale_after: lease_hold,
        }
    }
}

/// A logical mirror has stopped and needs an operator.
#[derive(Clone, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum LogicalError {
    #[error(
        "the rules of mirror `{name}` have changed from [{was}] to [{now}]. Rename \
             the mirror, or delete its checkpoint on the standby (etcdctl del \
             meridian/v1/mirror/logical/{name}). Keys under the old targets remain until \
             you delete them"
    )]
    RulesChanged {
        name: String,
        was: String,
        now: String,
    },
    #[error(
        "the target `{ours}` of mirror `{name}` overlaps the target `{theirs}` of \
             mirror `{other}`. Change one of them. If `{other}` is no longer used, delete \
             its checkpoint on the standby (etcdctl del \
             meridian/v1/mirror/logical/{other})"
    )]
    Overlap {
        name: String,
        other: String,
        ours: String,
        theirs: String,
    },
    #[error(
        "mirror `{name}` would form a loop with mirror `{others}`: they would copy each \
             other's writes for ever. Mirror each prefix in one direction only. If `{last}` \
             is no longer used, stop it and delete its checkpoint on the home of `{name}` \
             (etcdctl del meridian/v1/mirror/logical/{last})"
    )]
    Loop {
        name: String,
        others: String,
        last: String,
    },
    #[error(
        "mirror `{name}` would form a loop: a parity mirror copies its standby to its home. \
             Stop one of them, or choose targets outside the mirrored prefixes"
    )]
    ParityLoop { name: String },
    #[error(
        "mirror `{name}` may not read meridian/v1/mirror/ on its home, so it cannot rule out a \
             loop with other mirrors. Add that prefix to its role or its join token. A gateway hides it: set \
             home.endpoints to etcd's own"
    )]
    HiddenMirrors { name: String },
    #[error(
        "another mirror named `{name}` has taken over (writer {writer}, standby \
             revision {revision}). Stop this one, or give it a different name and target"
    )]
    TakenOver {
        name: String,
        writer: String,
        revision: Revision,
    },
    #[error(
        "mirror `{name}` stopped because the home {change}. If the home was restored or \
             replaced, continuing would delete keys that only the standby still has. List \
             them with `{run_dry_run}`. To continue, delete the checkpoint on \
             the standby (etcdctl del meridian/v1/mirror/logical/{name})", run_dry_run = Advice::RunDryRun
    )]
    HomeChanged { name: String, change: String },
    #[error(
        "the copy of mirror `{name}` has been promoted. Stop the mirror. Mirroring \
             again would delete keys that the home does not have; list them with \
             `{run_dry_run}`. To mirror again, delete two keys on the standby (etcdctl \
             del meridian/v1/mirror/logical/{name}, then etcdctl del \
             meridian/v1/mirror/promoted/{name}) and restart the mirror", run_dry_run = Advice::RunDryRun
    )]
    Promoted { name: String },
    #[error(
        "cannot use the checkpoint of mirror `{name}`: it {error}. Use the release that \
             wrote it, or delete it on the standby to start a new copy (etcdctl del \
             meridian/v1/mirror/logical/{name})"
    )]
    Checkpoint {
        name: String,
        error: meridian_format::FormatError,
    },
    #[error(
        "the standby is the home itself (cluster {id:x}). Check the standby's \
             endpoints. If it is a different cluster with the same id, recreate it with \
             its own --initial-cluster-token"
    )]
    SameCluster { id: u64 },
}

impl LogicalError {
    /// Returns whether the mirror must stay stopped, instead of checking for a fix periodically.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::TakenOver { .. } | Self::Promoted { .. })
    }
}

/// Why a session, one attempt to copy and follow the home, has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    #[error(transparent)]
    Fatal(#[from] LogicalError),
    #[error("the checkpoint was deleted from the standby; starting a new copy")]
    CheckpointDeleted,
    #[error("{0}")]
    TooLarge(String),
    #[error("{0}")]
    Unavailable(String),
}

impl Stop {
    pub(super) fn home(error: CallError) -> Self {
        Self::Unavailable(format!("the home is unavailable: {error}"))
    }
}

impl From<LogError> for Stop {
    fn from(error: LogError) -> Self {
        Self::Unavailable(format!("cannot read the home's log: {error}"))
    }
}

/// Whether the home's history still contains the checkpoint's revision.
pub(super) enum History {
    Intact,
    /// The home's log no longer has that revision to compare, or a failover has lost it.
    NeedsCopy(&'static str),
    /// The home has lost mirrored revisions without a failover. A copy would remove their changes
    /// from the standby too, so the mirror stops until an operator decides.
    Lost(String),
}

/// What all parts of one logical mirror share.
pub(super) struct Context {
    pub(super) config: LogicalConfig,
    pub(super) source: Source,
    pub(super) standby: Cluster,
    pub(super) tracker: StatusTracker,
    pub(super) checkpoint_key: Bytes,
    /// The current limits, and when they last changed.
    limits: Mutex<(Limits, Instant)>,
}

impl Context {
    pub(super) fn new(
        config: LogicalConfig,
        source: Source,
        standby: Standby,
        tracker: StatusTracker,
    ) -> Self {
        Self {
            checkpoint_key: reserved::checkpoint(&config.name).into(),
            limits: Mutex::new((config.limits, Instant::now())),
            config,
            source,
            standby: standby.cluster,
            tracker,
        }
    }

    pub(super) fn limits(&self) -> Limits {
        let (limits, changed) = &mut *self.limits.lock();
        if changed.elapsed() >= BATCH_GROWTH_INTERVAL {
            (*limits, *changed) = (limits.doubled(self.config.limits), Instant::now());
        }
        *limits
    }

    pub(super) fn shrink_batches(&self, reason: &str) {
        let (limits, changed) = &mut *self.limits.lock();
        (*limits, *changed) = (limits.halved(), Instant::now());
        let mirror = &self.config.name;
        let bytes = limits.bytes;
        tracing::warn!(%mirror, bytes, reason, "batch size reduced");
    }

    /// Repeats a call to the standby until it succeeds. The status shows the failures.
    pub(super) async fn retry<T, F>(
        &self,
        phase: Phase,
        request_bytes: usize,
        call: impl FnMut() -> F,
    ) -> T
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let mut has_failed = false;
        let retry = Retry::OUTAGE.run(call, |result| {
            match (result, phase) {
                (Err(error), _) => {
                    let (state, reason) = describe_failure(error, request_bytes);
                    self.tracker.set_state(state, reason);
                }
                (Ok(_), _) if !has_failed => {}
                (Ok(_), Phase::Copying) => self.tracker.set_state(State::Copying, ""),
                (Ok(_), Phase::Following) => self.tracker.set_state(State::Following, ""),
            }
            has_failed = result.is_err();
            has_failed
        });
        retry.await.expect("errors are retried without limit")
    }

    pub(super) async fn read_page(&self, range: KeyRange, limit: i64) -> RangePage {
        let mut read = RangeRead::of(range);
        read.limit = limit;
        let call = || self.standby.range(read.clone());
        self.retry(Phase::Copying, 0, call).await
    }

    pub(super) async fn home_header(&self) -> Result<ResponseHeader, Stop> {
        self.source.home.read_index().await.map_err(Stop::home)
    }

    /// Reads the checkpoint's key. Fails if the standby is the home or was promoted.
    pub(super) async fn read_checkpoint(
        &self,
        home: Option<&ResponseHeader>,
    ) -> Result<Option<Record>, LogicalError> {
        let call = || self.standby.get(&self.checkpoint_key);
        let (standby, record) = self.retry(Phase::Copying, 0, call).await;
        let id = standby.cluster_id;
        if id != 0 && home.is_some_and(|home| home.cluster_id == id) {
            return Err(LogicalError::SameCluster { id });
        }
        self.check_not_promoted().await?;
        Ok(record)
    }

    pub(super) async fn check_not_promoted(&self) -> Result<(), LogicalError> {
        let name = self.config.name.clone();
        let call = || is_promoted(&self.standby, Some(&name));
        if self.retry(Phase::Copying, 0, call).await {
            return Err(LogicalError::Promoted { name });
        }
        Ok(())
    }

    /// Checks that this mirror may continue from the `stored` checkpoint. Also returns a fresh header from the home, because a
    /// running mirror may have advanced the checkpoint past the revision in an older header.
    pub(super) async fn validate(
        &self,
        stored: Option<Record>,
    ) -> Result<(Option<Checkpoint>, ResponseHeader), Stop> {
        self.check_no_overlap().await?;
        let home = self.home_header().await?;
        let name = self.config.name.clone();
        let Some(checkpoint) = self.parse_checkpoint(stored.as_ref())? else {
            return Ok((None, home));
        };
        let rules = self.config.rules.describe();
        if checkpoint.rules != rules {
            let was = checkpoint.rules.join(", ");
            let now = rules.join(", ");
            return Err(LogicalError::RulesChanged { name, was, now }.into());
        }
        if let Some(change) = checkpoint.lost {
            return Err(self.home_changed(change).into());
        }
        self.check_same_home(&checkpoint, &home)?;
        Ok((Some(checkpoint), home))
    }

    pub(super) fn parse_checkpoint(
        &self,
        stored: Option<&Record>,
    ) -> Result<Option<Checkpoint>, LogicalError> {
        let name = self.config.name.clone();
        let stored = stored.filter(|record| !Checkpoint::is_malformed(record));
        let parsed = stored.map(Checkpoint::read).transpose();
        parsed.map_err(|error| LogicalError::Checkpoint { name, error })
    }

    async fn check_no_overlap(&self) -> Result<(), LogicalError> {
        let prefix = reserved::checkpoint("");
        let targets = self.config.rules.targets();
        let mut page = self.read_page(KeyRange::prefix(&prefix), MIRRORS_MAX).await;
        page.records.retain(|r| r.key() != self.checkpoint_key);
        for record in page.records {
            for theirs in Checkpoint::read(&record).unwrap_or_default().targets {
                let overlaps = |ours: &&String| overlap(ours.as_bytes(), theirs.as_bytes());
                if let Some(ours) = targets.iter().find(overlaps).cloned() {
                    return Err(LogicalError::Overlap {
                        name: self.config.name.clone(),
                        other: record.key()[prefix.len()..].escape_ascii().to_string(),
                        ours,
                        theirs,
                    });
                }
            }
        }
        Ok(())
    }

    pub(super) fn check_same_home(
        &self,
        checkpoint: &Checkpoint,
        home: &ResponseHeader,
    ) -> Result<(), LogicalError> {
        let old = &checkpoint.home_cluster;
        let new = format!("{:x}", home.cluster_id);
        if home.cluster_id == 0 || *old == new {
            return Ok(());
        }
        Err(self.home_changed(format!("is cluster {new}, but cluster {old} was copied")))
    }

    pub(super) fn home_changed(&self, change: String) -> LogicalError {
        let name = self.config.name.clone();
        LogicalError::HomeChanged { name, change }
    }

    /// Returns the age from which a checkpoint needs a new copy, because leases may have expired on the standby.
    ///
    /// That is the hold, the extra TTL of the copied leases: the configured hold, or the standby's actual hold if that is shorter.
    pub(super) async fn max_checkpoint_age(&self) -> Duration {
        let call = || current_logical_hold(&self.standby);
        let hold = self.retry(Phase::Copying, 0, call).await;
        let hold = hold.map_or(Duration::MAX, Hold::duration);
        hold.min(self.config.stale_after)
    }

    /// Checks that the home's history still contains the checkpoint's revision, by comparing its
    /// contents. A restored etcd keeps its cluster id and reuses revision numbers for other changes.
    pub(super) async fn check_history(
        &self,
        checkpoint: &Checkpoint,
        home: &ResponseHeader,
    ) -> Result<History, Stop> {
        let copied = Revision::new(checkpoint.home_revision);
        let current = home.revision;
        let change = if is_implausible(copied, current) {
            format!("is at revision {current}, but revision {copied} was copied")
        } else {
            if checkpoint.commit.is_none() {
                return Ok(History::Intact);
            }
            let actual = self.digest_at(copied, checkpoint.epoch).await?;
            if actual == checkpoint.commit {
                return Ok(History::Intact);
            }
            // etcd keeps only part of the revision at which it was compacted.
            let compacted = self.source.home.compacted_revision();
            if actual.is_none() || compacted.await.map_err(Stop::home)? >= copied {
                let reason = "the home has compacted the checkpoint's revision";
                return Ok(History::NeedsCopy(reason));
            }
            format!("has a different revision {copied} than the one that was copied")
        };
        if self.had_failover(checkpoint).await? {
            return Ok(History::NeedsCopy("a failover lost mirrored revisions"));
        }
        Ok(History::Lost(change))
    }

    /// Returns the digest of a revision of the home, if the log still has it.
    pub(super) async fn digest_at(
        &self,
        at: Revision,
        epoch: Option<Epoch>,
    ) -> Result<Option<String>, Stop> {
        if at <= EMPTY_REVISION {
            return Ok(None);
        }
        let read = commit_at(&*self.source.log, at, epoch);
        match timeout(COMMIT_TIMEOUT, read).await {
            Ok(Err(LogError::Compacted { .. } | LogError::Diverged { .. })) | Err(_) => Ok(None),
            Ok(commit) => Ok(commit?.as_ref().map(commit_digest)),
        }
    }

    /// Returns whether a later epoch starts at or below the checkpoint's revision. The first epoch does
    /// not count, because it starts without a move.
    async fn had_failover(&self, checkpoint: &Checkpoint) -> Result<bool, Stop> {
        let epoch = checkpoint.epoch.unwrap_or_default();
        let (_, found) = self
            .source
            .home
            .get(topology::KEY)
            .await
            .map_err(Stop::home)?;
        let record = found.and_then(|found| self.source.trust.read_key(&found));
        let before = epoch.max(Epoch::FIRST);
        let is_below = |base: Revision| base.get() <= checkpoint.home_revision;
        Ok(record.is_some_and(|record| {
            let mut bases = record.bases();
            bases.any(|(epoch, base)| epoch > before && is_below(base))
        }))
    }
}

/// Returns whether ordinary writes cannot have taken the home from `copied` to `current`.
fn is_implausible(copied: Revision, current: Revision) -> bool {
    let jump = current.get() - copied.get();
    jump < 0 || (copied > EMPTY_REVISION && jump >= REVISION_JUMP_MAX)
}

/// Returns the mirror's state after a failed call to the standby, and the message for the operator.
pub(super) fn describe_failure(error: &CallError, request_bytes: usize) -> (State, String) {
    let message = &error.message;
    let reason = match Failure::of(error) {
        Failure::TooLarge => {
            let needed = (request_bytes + (64 << 10)).next_multiple_of(64 << 10);
            format!(
                "the standby rejected a request of {request_bytes} bytes. Restart its \
                 members with --max-request-bytes={needed} or more"
            )
        }
        Failure::TooManyOps => {
            format!("{message}. Restart the standby's members with --max-txn-ops=128 or more")
        }
        Failure::NoSpace => NO_SPACE_MESSAGE.to_owned(),
        Failure::Denied => format!(
            "the standby rejected the mirror's user: {message}. Grant it read and write \
             access to the target prefixes and to meridian/v1/mirror/"
        ),
        Failure::LeaseMissing | Failure::DuplicateKey | Failure::Unavailable => {
            return (
                State::Waiting,
                format!("retrying after an error: {message}"),
            );
        }
    };
    (State::Blocked, reason)
}

#[cfg(test)]
mod tests {
    use meridian_home::{EtcdError, Outcome};
    use tonic::Code;

    use super::*;
    use crate::testing::rev;

    fn rejected(code: Code, message: &str) -> CallError {
        CallError::new(code, message, Outcome::Rejected)
    }

    #[test]
    fn failures_that_need_an_operator_name_the_fix() {
        let cases = [
            (EtcdError::REQUEST_TOO_LARGE, "--max-request-bytes=2162688"),
            (EtcdError::TOO_MANY_OPS, "--max-txn-ops=128"),
            (EtcdError::NO_SPACE, "--quota-backend-bytes"),
            (EtcdError::PERMISSION_DENIED, "meridian/v1/mirror/"),
            (EtcdError::USER_EMPTY, "meridian/v1/mirror/"),
        ];
        for (error, fix) in cases {
            let (state, reason) =
                describe_failure(&rejected(error.code(), error.message()), 2 << 20);
            assert!(state == State::Blocked && reason.contains(fix), "{reason}");
        }
        let grpc = "grpc: received message larger than max (3000000 vs. 2097152)";
        assert_eq!(
            Failure::of(&rejected(Code::ResourceExhausted, grpc)),
            Failure::TooLarge
        );
    }

    #[test]
    fn lower_or_bumped_revision_indicates_a_restore() {
        let differs = |copied, current| is_implausible(rev(copied), rev(current));
        assert!(differs(1000, 900));
        assert!(differs(1000, 1_000_000_900));
        assert!(!differs(1000, 1000));
        assert!(!differs(1000, 9_000_000));
        // Nothing was copied yet.
        assert!(!differs(0, 1_000_000_900));
    }
}

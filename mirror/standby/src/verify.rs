//! Compares all keys of a standby with those of its home, while writes continue. It writes nothing.
//!
//! 1. Choose the revisions at which both clusters must be equal. In parity mode, that is the standby's current revision on both. In
//!    logical mode, the mirror's checkpoint names both revisions.
//! 2. Read both clusters in key order, each at its fixed revision, and compare the keys in pairs.
//! 3. If either cluster compacts its revision meanwhile, start again at newer revisions.
//! 4. Compare the users and roles.
//!
//! etcd's own hash cannot be used instead, because the guard, the key that the mirror writes with every revision, exists only on
//! the standby.

mod auth;
mod progress;
mod report;

use std::{ops::ControlFlow, sync::Arc, time::Duration};

pub use auth::AuthComparison;
use futures_util::{StreamExt, stream};
use meridian_home::{
    CallError,
    cluster::{Cluster, KeyScan, is_future_revision},
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_runtime::Backoff;
pub use progress::{OnProgress, VerifyError, VerifyProgress};
pub use report::{Counts, Difference, Fault, VerifyReport};
use tokio::time::Instant;
use tonic::Code;

use self::{auth::compare_auth, progress::current_revision, report::ReportBuilder};
pub use crate::clusters::Side;
use crate::{
    logical::{Checkpoint, Phase, Rules},
    merge::{Merge, Pages},
    reserved::{
        GUARD, PROMOTION, {self},
    },
    retry::{Retry, call_within, is_retryable},
    status::tracker::Mode,
};

/// The most attempts. A verification starts over when its revision is compacted.
const ATTEMPTS_MAX: u32 = 8;

/// The timeout for one page of keys. Long enough for an election or the restart of a member.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum time to wait for a logical mirror to finish a revision that it had to split.
const SPLIT_REVISION_TIMEOUT: Duration = Duration::from_secs(10);

/// What to compare.
#[derive(Clone)]
pub enum Subject {
    /// All fields of all keys, at the same revision.
    Parity,
    /// The value of each mirrored key, and whether it has a lease, as of the mirror's checkpoint.
    Logical {
        /// The mirror's name.
        name: String,
        /// The mirror's rules.
        rules: Arc<Rules>,
    },
}

/// Options for a verification.
#[derive(Clone)]
pub struct Options {
    /// What to compare.
    pub subject: Subject,
    /// Maximum number of differences to list. All are counted.
    pub listed_max: usize,
    /// Maximum time to wait for the standby to reach a revision.
    pub timeout: Duration,
    /// Whether users are mirrored. Then passwords are compared too, and any difference fails the verification.
    pub mirrors_users: bool,
}

impl Options {
    /// Returns the default options.
    pub fn of(subject: Subject) -> Self {
        Self {
            subject,
            listed_max: 100,
            timeout: Duration::from_secs(60),
            mirrors_users: false,
        }
    }
}

/// Compares the standby with the home. An error means that the comparison did not finish.
pub async fn run(
    home: &Cluster,
    standby: &Cluster,
    options: &Options,
    progress: OnProgress<'_>,
) -> Result<VerifyReport, VerifyError> {
    let started = Instant::now();
    let mut report = compare_keys(home, standby, options, progress).await?;
    report.auth = compare_auth(home, standby, options.mirrors_users).await;
    report.mirrors_users = options.mirrors_users;
    report.seconds = started.elapsed().as_secs_f64();
    Ok(report)
}

/// Verifies repeatedly until `on_result` breaks. Cancel safe.
pub async fn continuous<F>(
    home: &Cluster,
    standby: &Cluster,
    options: &Options,
    pause: Duration,
    progress: OnProgress<'_>,
    mut on_result: F,
) where
    F: FnMut(&Result<VerifyReport, VerifyError>) -> ControlFlow<()> + Send,
{
    let mut backoff = Backoff::new(pause.min(Duration::from_secs(1)), pause);
    loop {
        let result = run(home, standby, options, progress).await;
        if on_result(&result).is_break() {
            return;
        }
        match result {
            Ok(_) => {
                backoff.reset();
                tokio::time::sleep(pause).await;
            }
            Err(_) => backoff.pause().await,
        }
    }
}

async fn compare_keys(
    home: &Cluster,
    standby: &Cluster,
    options: &Options,
    progress: OnProgress<'_>,
) -> Result<VerifyReport, VerifyError> {
    let current = || Revisions::read(home, standby, &options.subject);
    let mut revisions = current().await?;
    let mut restarts = 0;
    loop {
        match compare_at(home, standby, options, revisions, progress).await {
            Err(VerifyError::Compacted { side, revision }) if restarts + 1 < ATTEMPTS_MAX => {
                let revision = revision.get();
                progress(VerifyProgress::Restarted { side, revision });
            }
            result => return result.map(|report| VerifyReport { restarts, ..report }),
        }
        let is_old =
            |new: &Revisions| new.home <= revisions.home || new.standby <= revisions.standby;
        let retry = Retry::POLL.timeout(options.timeout);
        let new = retry
            .run(current, |new| new.as_ref().is_ok_and(is_old))
            .await?;
        if is_old(&new) {
            return Err(VerifyError::StandbyBehind {
                standby: new.standby,
                needed: revisions.standby.next(),
                waited_s: options.timeout.as_secs(),
            });
        }
        (revisions, restarts) = (new, restarts + 1);
    }
}

async fn compare_at(
    home: &Cluster,
    standby: &Cluster,
    options: &Options,
    at: Revisions,
    progress: OnProgress<'_>,
) -> Result<VerifyReport, VerifyError> {
    // The count is only for the progress bar.
    let (mode, rules, keys) = match &options.subject {
        Subject::Parity => (
            Mode::Parity,
            None,
            home.count(&KeyRange::all(), None).await.ok(),
        ),
        Subject::Logical { rules, .. } => (Mode::Logical, Some(&**rules), None),
    };
    progress(VerifyProgress::Started {
        home: at.home.get(),
        standby: at.standby.get(),
        keys: keys.map(i64::unsigned_abs),
    });
    let mut merge = Merge::new(
        scan(Side::Home, home, rules, at.home),
        scan(Side::Standby, standby, rules, at.standby),
        move |side, key| match rules {
            Some(rules) => rules.home_key(side, key),
            None if key == GUARD || key == PROMOTION => None,
            None => Some(key.to_vec()),
        },
    );
    let mut builder = ReportBuilder::new(mode, options.listed_max);
    while let Some(pairs) = merge.next().await? {
        for pair in &pairs {
            builder.add(pair, || rules?.target(&pair.key));
        }
        progress(builder.progress());
    }
    Ok(VerifyReport {
        home_revision: at.home.get(),
        standby_revision: at.standby.get(),
        home_newest: at.home_newest.get(),
        ..builder.finish()
    })
}

fn scan<'a>(
    side: Side,
    cluster: &'a Cluster,
    rules: Option<&Rules>,
    at: Revision,
) -> Pages<'a, VerifyError> {
    let ranges = rules.map_or(vec![KeyRange::all()], |rules| rules.ranges(side));
    // Also wait for a member that is overloaded or has not reached the revision.
    let should_retry = |e: &CallError| {
        is_retryable(e) || e.code == Code::ResourceExhausted || is_future_revision(e)
    };
    let next_page = move |scan: tokio::sync::Mutex<KeyScan>| async move {
        let read = || async { call_within(PAGE_TIMEOUT, scan.lock().await.next_page()).await };
        let page = Retry::OUTAGE
            .timeout(PAGE_TIMEOUT)
            .run(read, |page| page.as_ref().is_err_and(should_retry))
            .await
            .map_err(VerifyError::read_at(side, "read the keys", at))?;
        Ok(page.map(|page| (page, scan)))
    };
    let scan_range = move |range| stream::try_unfold(cluster.scan(&range, at).into(), next_page);
    stream::iter(ranges).flat_map(scan_range).boxed()
}

/// The revisions at which the clusters should be equal.
#[derive(Clone, Copy)]
struct Revisions {
    home: Revision,
    standby: Revision,
    home_newest: Revision,
}

impl Revisions {
    /// Determines the revisions. It reads the standby first, so that a healthy standby never appears to be ahead of the home.
    async fn read(
        home: &Cluster,
        standby: &Cluster,
        subject: &Subject,
    ) -> Result<Self, VerifyError> {
        let (mirrored, standby) = match subject {
            Subject::Parity => {
                let revision = current_revision(Side::Standby, standby).await?;
                (revision, revision)
            }
            Subject::Logical { name, .. } => checkpoint_revisions(standby, name).await?,
        };
        let home_newest = current_revision(Side::Home, home).await?;
        if mirrored > home_newest {
            return Err(VerifyError::StandbyAhead {
                standby: mirrored,
                home: home_newest,
            });
        }
        Ok(Self {
            home: mirrored,
            standby,
            home_newest,
        })
    }
}

/// Returns the home's and the standby's revision according to a logical mirror's checkpoint.
async fn checkpoint_revisions(
    standby: &Cluster,
    name: &str,
) -> Result<(Revision, Revision), VerifyError> {
    let unusable = |reason: &str| VerifyError::NoCheckpoint {
        name: name.to_owned(),
        reason: reason.to_owned(),
    };
    let read = || async {
        let stored = standby.get(&reserved::checkpoint(name)).await;
        let (_, stored) =
            stored.map_err(VerifyError::call(Side::Standby, "read the checkpoint"))?;
        let stored = stored.ok_or_else(|| unusable("the standby has no checkpoint for it"))?;
        let state = Checkpoint::read(&stored).map_err(|error| unusable(&error.to_string()))?;
        let revisions = (Revision::new(state.home_revision), stored.mod_revision());
        match state.phase {
            Phase::Copying => Err(unusable("it is still copying. Try again later")),
            Phase::Following if state.part == 0 => Ok(Some(revisions)),
            Phase::Following => Ok(None),
        }
    };
    let retry = Retry::POLL.timeout(SPLIT_REVISION_TIMEOUT);
    let revisions = retry.run(read, |read| matches!(read, Ok(None))).await?;
    revisions.ok_or_else(|| {
        unusable("it has applied only part of a large revision. Check that it is running")
    })
}

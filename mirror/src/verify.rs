//! The proof that a standby equals its home, made while writes go on.
//!
//! Owns the comparison: both clusters are read in key order, each at one revision, chunk by chunk;
//! chunks are compared by digest and narrowed to keys where they differ. Invariant: what is called
//! equal was read on both sides at the revisions that the report names. It writes nothing, but for
//! [`hashkv`], which says what it writes. It mends nothing.

mod compare;
mod drift;
pub mod hashkv;
mod keys;
mod report;
mod revisions;
mod walk;

use std::{
    fmt,
    ops::ControlFlow,
    time::{Duration, Instant},
};

use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::Revision;
use meridian_runtime::Backoff;
use serde::{Deserialize, Serialize};

pub use drift::AuthComparison;
pub use hashkv::{HashMembers, HashReport, HashComparison, HashVerdict, MemberHash};
pub use keys::{Rules, Section, Subject};
pub use report::{Counts, Difference, Fault, Report};

use compare::Tally;
use revisions::Revisions;
use walk::Walk;

/// How often one verification begins again because its revision was compacted away.
const ATTEMPTS_MAX: u32 = 8;

/// Which of the two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// The one copied from.
    Home,
    /// The one copied to.
    Standby,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Home => "home",
            Self::Standby => "standby",
        })
    }
}

/// What is verified, and how far it goes.
#[derive(Clone)]
pub struct Options {
    /// How the clusters should be alike.
    pub subject: Subject,
    /// How many differing keys are listed; all are counted.
    pub listed_max: usize,
    /// How long to wait for the standby to come to a revision that it needs to have.
    pub timeout: Duration,
    /// For the proof by etcd's own hash, in parity mode: whom to ask. See [`hashkv`] for what it
    /// writes and compacts.
    pub hashkv: Option<HashMembers>,
}

impl Options {
    /// The keys alone, 100 differences listed, a minute's patience.
    pub fn of(subject: Subject) -> Self {
        Self {
            subject,
            listed_max: 100,
            timeout: Duration::from_secs(60),
            hashkv: None,
        }
    }
}

/// How a verification goes on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It begins (again), at these revisions.
    Begun {
        /// The home's.
        home: Revision,
        /// The standby's.
        standby: Revision,
        /// Keys of the whole home now; none where that is not what is compared.
        keys: Option<u64>,
    },
    /// One more chunk was compared.
    Compared {
        /// Keys of the home so far.
        keys: u64,
        /// Keys that differ so far.
        differences: u64,
    },
    /// History was compacted under it; it begins again at a newer revision.
    BeginsAgain {
        /// Where that was.
        place: Side,
        /// The revision that is gone.
        revision: Revision,
    },
    /// A step of the proof by etcd's hash.
    Hash(String),
}

/// Takes progress; called often, must not wait.
pub type OnProgress<'a> = &'a (dyn Fn(Progress) + Send + Sync);

/// Why nothing could be proven.
#[derive(Clone, Debug, thiserror::Error)]
pub enum VerifyError {
    /// A standby can never have more revisions than its home.
    #[error(
        "the standby is at revision {standby}, the home at {home}: the standby has revisions of \
         its own; begin it again with `meridian mirror bootstrap`"
    )]
    StandbyAhead {
        /// The standby's revision, read first.
        standby: Revision,
        /// The home's, read after it.
        home: Revision,
    },
    /// The revision was compacted away, again and again.
    #[error(
        "revision {revision} was compacted away on the {place} while it was read; compact less \
         often or later, or let the mirror come nearer to the home, and verify again"
    )]
    Compacted {
        /// Where.
        place: Side,
        /// The revision wanted.
        revision: Revision,
    },
    /// The standby did not come to a revision in time.
    #[error(
        "the standby stayed at revision {standby} for {waited_s} s and does not have {wanted}: see \
         `meridian mirror status` for what keeps it"
    )]
    StandbyBehind {
        /// Where it is.
        standby: Revision,
        /// What was waited for.
        wanted: Revision,
        /// For how long.
        waited_s: u64,
    },
    /// A logical mirror that has not begun or is copying.
    #[error("the logical mirror {name} has no state to compare: {reason}")]
    NoCheckpoint {
        /// The mirror's name.
        name: String,
        /// What is wrong with its checkpoint.
        reason: String,
    },
    /// The proof by hash cannot be made.
    #[error("{0}")]
    Hash(String),
    /// A cluster did not answer.
    #[error("cannot {what} on the {place}")]
    Call {
        /// Which one.
        place: Side,
        /// What was asked.
        what: &'static str,
        /// What it said.
        source: CallError,
    },
}

impl VerifyError {
    fn call(place: Side, what: &'static str, source: CallError) -> Self {
        Self::Call {
            place,
            what,
            source,
        }
    }

    fn compacted(place: Side, revision: Revision) -> Self {
        Self::Compacted { place, revision }
    }
}

/// Compares the standby with its home. Reads only, unless `options.hashkv` is set.
///
/// # Errors
/// [`VerifyError`]: nothing is proven, neither equal nor different.
pub async fn run(
    home: &Cluster,
    standby: &Cluster,
    options: &Options,
    progress: OnProgress<'_>,
) -> Result<Report, VerifyError> {
    let begun = Instant::now();
    let mut report = compare_keys(home, standby, options, progress).await?;
    report.auth = drift::compare(home, standby).await;
    if let Some(members) = &options.hashkv {
        report.hashkv = prove_by_hash(home, standby, members, options, &report, progress).await;
    }
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

/// Verifies again and again, with a pause of `pause` between two runs, until `each` breaks. Drop it
/// to end it at once: it only reads (`options.hashkv` is left out).
pub async fn continuous<F>(
    home: &Cluster,
    standby: &Cluster,
    options: &Options,
    pause: Duration,
    progress: OnProgress<'_>,
    mut each: F,
) where
    F: FnMut(&Result<Report, VerifyError>) -> ControlFlow<()> + Send,
{
    let options = Options {
        hashkv: None,
        ..options.clone()
    };
    let mut backoff = Backoff::new(pause.min(Duration::from_secs(1)), pause);
    loop {
        let result = run(home, standby, &options, progress).await;
        if each(&result).is_break() {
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
) -> Result<Report, VerifyError> {
    let mut revisions = Revisions::of_now(home, standby, &options.subject).await?;
    let mut began_again = 0;
    loop {
        let attempt = compare_at(home, standby, options, &revisions, progress).await;
        let gone = match attempt {
            Ok(tally) => return Ok(report(&tally, &revisions, began_again)),
            Err(error) => error,
        };
        let VerifyError::Compacted { place, revision } = gone else {
            return Err(gone);
        };
        began_again += 1;
        if began_again >= ATTEMPTS_MAX {
            return Err(gone);
        }
        progress(Progress::BeginsAgain { place, revision });
        revisions = revisions.newer(home, standby, options).await?;
    }
}

async fn compare_at(
    home: &Cluster,
    standby: &Cluster,
    options: &Options,
    revisions: &Revisions,
    progress: OnProgress<'_>,
) -> Result<Tally, VerifyError> {
    let subject = &options.subject;
    progress(Progress::Begun {
        home: revisions.home,
        standby: revisions.standby,
        keys: revisions.keys,
    });
    let mut tally = Tally::new(subject.aspects(), options.listed_max);
    let at = (revisions.home, revisions.standby);
    for section in subject.sections() {
        let mut walk = Walk::begin((home, standby), at, subject, &section);
        while let Some(chunk) = walk.next_chunk().await? {
            tally.add(&section, &chunk);
            progress(Progress::Compared {
                keys: tally.home_keys(),
                differences: tally.counts.keys,
            });
        }
    }
    Ok(tally)
}

fn report(tally: &Tally, revisions: &Revisions, began_again: u32) -> Report {
    let (home_digest, standby_digest) = tally.digests();
    Report {
        home_revision: revisions.home.get(),
        standby_revision: revisions.standby.get(),
        home_newest: revisions.home_newest.get(),
        home_keys: tally.home_keys(),
        standby_keys: tally.standby_keys(),
        home_digest,
        standby_digest,
        counts: tally.counts,
        differences: tally.differences.clone(),
        auth: AuthComparison::NotCompared,
        hashkv: HashComparison::NotAsked,
        began_again,
        seconds: 0.0,
    }
}

async fn prove_by_hash(
    home: &Cluster,
    standby: &Cluster,
    members: &HashMembers,
    options: &Options,
    report: &Report,
    progress: OnProgress<'_>,
) -> HashComparison {
    let reason = match &options.subject {
        Subject::Logical { .. } => "a logical mirror has revisions of its own, so hashes differ",
        Subject::Parity if report.counts.keys > 0 => "keys differ, so the hashes do",
        Subject::Parity => {
            let proof = hashkv::prove(home, standby, members, options.timeout, progress).await;
            return match proof {
                Ok(hashes) => HashComparison::Compared(hashes),
                Err(error) => HashComparison::failed(&error),
            };
        }
    };
    HashComparison::Failed {
        reason: reason.to_owned(),
    }
}

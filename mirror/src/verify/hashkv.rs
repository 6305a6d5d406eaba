//! The proof of equality by etcd's own hash, `HashKV`: of the whole history, on every member.
//!
//! A standby's guard key is written in every revision there and never on the home, so the histories
//! differ in it. Here the home writes the guard itself: it deletes it in one revision, C, and puts
//! it in the next, R. Through the log the standby does just the same, and both are then compacted
//! at C: of what was before only the keys that lived at C are left, the guard not among them, and
//! after C there is the one put of R, the same on both. So they are asked for the hash of R. (One
//! revision will not do: before 3.5.6 etcd has no hash of the compacted revision itself.)
//!
//! It writes the guard and the mark on the home a few times, and it **compacts both clusters at
//! C**: whoever wanted older history (a watch, another mirror that is behind C) does not get it any
//! more. Invariant: equal is said only of hashes of R from members compacted at C. It is not for
//! logical mirrors.

mod guard;
mod verdict;

use std::time::Duration;

use meridian_home::{
    CallError, Outcome,
    cluster::{Cluster, is_compacted},
};
use meridian_keyspace::Revision;
use meridian_runtime::Backoff;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Side, Progress, VerifyError, OnProgress, revisions};
use guard::Pin;

pub use verdict::HashVerdict;

/// How often the whole is begun again: writes of an unknown outcome, another verification at the
/// same time, a compaction past R.
const ATTEMPTS_MAX: u32 = 4;

/// Pauses between two questions to a member that has not compacted yet.
const LOOK_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Who is asked for hashes: one connection for each member.
#[derive(Clone)]
pub struct HashMembers {
    /// The home's members; through a link it is one connection to whichever member answers.
    pub home: Vec<Cluster>,
    /// The standby's.
    pub standby: Vec<Cluster>,
}

/// How the proof went.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "hashkv")]
pub enum HashComparison {
    /// It was not asked for.
    NotAsked,
    /// It could not be made.
    Failed {
        /// Why.
        reason: String,
    },
    /// It was made.
    Compared(HashReport),
}

/// The hashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashReport {
    /// R: hashed there.
    pub revision: i64,
    /// C: compacted there.
    pub compacted: i64,
    /// Each member's, the home's first.
    pub members: Vec<MemberHash>,
    /// Members that could not be asked, and why.
    pub silent: Vec<String>,
    /// Members that the home has; through a link only some of them can be asked.
    pub home_members: u64,
    /// Members that the standby has.
    pub standby_members: u64,
    /// What the hashes say.
    pub verdict: HashVerdict,
    /// How to see the same with etcd's own tool, as long as neither is compacted further.
    pub commands: Vec<String>,
}

/// One member's hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHash {
    /// Whose member.
    pub place: Side,
    /// Its id, hexadecimal.
    pub member: String,
    /// The etcd that it runs.
    pub version: String,
    /// The hash.
    pub hash: u32,
    /// Where its history begins.
    pub compact_revision: i64,
}

impl HashComparison {
    pub(super) fn failed(error: &VerifyError) -> Self {
        let source = std::error::Error::source(error).map(|source| format!(": {source}"));
        Self::Failed {
            reason: format!("{error}{}", source.unwrap_or_default()),
        }
    }

    /// Whether nothing that was asked for is missing.
    pub(super) fn is_fine(&self) -> bool {
        match self {
            Self::NotAsked => true,
            Self::Failed { .. } => false,
            Self::Compared(report) => report.verdict == HashVerdict::Equal && report.is_whole(),
        }
    }

    pub(super) fn is_different(&self) -> bool {
        match self {
            Self::NotAsked | Self::Failed { .. } => false,
            Self::Compared(report) => report.verdict == HashVerdict::Different,
        }
    }

    /// In one line; none when it was not asked for.
    pub(super) fn result(&self) -> Option<String> {
        match self {
            Self::NotAsked => None,
            Self::Failed { reason } => Some(format!("HashKV could not be compared: {reason}")),
            Self::Compared(report) => Some(report.result()),
        }
    }
}

impl HashReport {
    /// Whether every member that can be named has answered: through a link, the home's cannot be
    /// named one by one.
    fn is_whole(&self) -> bool {
        let standby = self.members.iter().filter(|m| m.place == Side::Standby);
        self.silent.is_empty() && standby.count() as u64 >= self.standby_members
    }

    fn result(&self) -> String {
        let asked = |place| self.members.iter().filter(|m| m.place == place).count();
        let of = format!(
            "{} of {} members of the home, {} of {} of the standby",
            asked(Side::Home),
            self.home_members,
            asked(Side::Standby),
            self.standby_members,
        );
        let verdict = self.verdict.told(&self.members);
        let short = match self.is_whole() {
            true => "",
            false => {
                "; not proven: name every member of the standby in mirror.standby.endpoints, and see that each answers"
            }
        };
        format!(
            "HashKV at revision {}: {verdict} ({of}){short}",
            self.revision
        )
    }
}

/// Makes the proof. The mirror has to be running: it carries the guard to the standby.
///
/// # Errors
/// [`VerifyError`]: nothing is proven.
pub async fn prove(
    home: &Cluster,
    standby: &Cluster,
    members: &HashMembers,
    patience: Duration,
    progress: OnProgress<'_>,
) -> Result<HashReport, VerifyError> {
    let mut attempt = 1;
    loop {
        let error = match prove_once(home, standby, members, patience, progress).await {
            Ok(report) => return Ok(report),
            Err(error) => error,
        };
        if attempt >= ATTEMPTS_MAX || !is_worth_another(&error) {
            return Err(error);
        }
        attempt += 1;
        progress(Progress::Hash(format!("begins again: {error}")));
    }
}

/// An unknown outcome is: every write here is conditional and harmless to repeat as a whole.
fn is_worth_another(error: &VerifyError) -> bool {
    match error {
        VerifyError::Compacted { .. } => true,
        VerifyError::Call { source, .. } => source.outcome != Outcome::Rejected,
        VerifyError::StandbyAhead { .. }
        | VerifyError::StandbyBehind { .. }
        | VerifyError::NoCheckpoint { .. }
        | VerifyError::Hash(_) => false,
    }
}

async fn prove_once(
    home: &Cluster,
    standby: &Cluster,
    members: &HashMembers,
    patience: Duration,
    progress: OnProgress<'_>,
) -> Result<HashReport, VerifyError> {
    let tell = |step: String| progress(Progress::Hash(step));
    let Pin { compact, hash: at } = guard::write(home).await?;
    tell(format!(
        "the home has put the guard at revision {at}; the standby follows"
    ));
    revisions::reach(standby, at, patience).await?;
    guard::check(home, standby, at).await?;
    tell(format!("both are compacted at revision {compact}"));
    tokio::try_join!(
        compact_at(Side::Home, home, compact),
        compact_at(Side::Standby, standby, compact)
    )?;
    let pin = Pin { compact, hash: at };
    let mut hashes = Vec::new();
    let mut silent = Vec::new();
    for (place, clusters) in [
        (Side::Home, &members.home),
        (Side::Standby, &members.standby),
    ] {
        for cluster in clusters {
            match ask(place, cluster, pin, patience).await {
                Ok(hash) if hashes.contains(&hash) => {}
                Ok(hash) => {
                    tell(format!("{} {}: {}", hash.place, hash.member, hash.hash));
                    hashes.push(hash);
                }
                Err(gone @ VerifyError::Compacted { .. }) => return Err(gone),
                Err(error) => silent.push(silence(cluster, &error)),
            }
        }
    }
    report(home, standby, pin, hashes, silent).await
}

async fn report(
    home: &Cluster,
    standby: &Cluster,
    pin: Pin,
    members: Vec<MemberHash>,
    silent: Vec<String>,
) -> Result<HashReport, VerifyError> {
    let at = pin.hash;
    let (home_members, home_command) = command(Side::Home, home, at).await?;
    let (standby_members, standby_command) = command(Side::Standby, standby, at).await?;
    Ok(HashReport {
        revision: at.get(),
        compacted: pin.compact.get(),
        verdict: HashVerdict::of(&members),
        members,
        silent,
        home_members,
        standby_members,
        commands: [home_command, standby_command]
            .into_iter()
            .flatten()
            .collect(),
    })
}

async fn compact_at(place: Side, cluster: &Cluster, at: Revision) -> Result<(), VerifyError> {
    match cluster.compact(at, true).await {
        Ok(_) => Ok(()),
        // At this revision already, or later: the members' answers will tell.
        Err(error) if is_compacted(&error) => Ok(()),
        Err(error) => Err(VerifyError::call(place, "compact it", error)),
    }
}

/// A member's hash, as soon as it has compacted.
async fn ask(
    place: Side,
    member: &Cluster,
    pin: Pin,
    patience: Duration,
) -> Result<MemberHash, VerifyError> {
    let (at, compacted) = (pin.hash, pin.compact);
    let until = Instant::now() + patience;
    let mut backoff = Backoff::new(LOOK_PAUSE.0, LOOK_PAUSE.1);
    loop {
        match member.hash_kv(at).await {
            Ok(told) if told.compact_revision == compacted => {
                let status = member.status().await;
                let status = status.map_err(|e| VerifyError::call(place, "ask its version", e))?;
                return Ok(MemberHash {
                    place,
                    member: format!("{:x}", told.header.member_id),
                    version: status.version,
                    hash: told.hash,
                    compact_revision: told.compact_revision.get(),
                });
            }
            Ok(told) if told.compact_revision > compacted => {
                return Err(VerifyError::compacted(place, at));
            }
            Ok(_) if Instant::now() >= until => {
                let told =
                    format!("a member of the {place} does not compact to revision {compacted}");
                return Err(VerifyError::Hash(told));
            }
            Err(error) if Instant::now() >= until || is_compacted(&error) => {
                return Err(gone_or_failed(place, at, "ask for its HashKV", error));
            }
            Ok(_) | Err(_) => {}
        }
        backoff.pause().await;
    }
}

fn gone_or_failed(place: Side, at: Revision, what: &'static str, error: CallError) -> VerifyError {
    if is_compacted(&error) {
        VerifyError::compacted(place, at)
    } else {
        VerifyError::call(place, what, error)
    }
}

fn silence(cluster: &Cluster, error: &VerifyError) -> String {
    let endpoints = cluster.home().describe().endpoints;
    let urls: Vec<String> = endpoints.into_iter().map(|e| e.url).collect();
    match HashComparison::failed(error) {
        HashComparison::Failed { reason } => format!("{}: {reason}", urls.join(",")),
        HashComparison::NotAsked | HashComparison::Compared(_) => unreachable!("an error is a failure"),
    }
}

/// How many members there are, and what to type, where they can be reached.
async fn command(
    place: Side,
    cluster: &Cluster,
    at: Revision,
) -> Result<(u64, Option<String>), VerifyError> {
    let members = cluster
        .members()
        .await
        .map_err(|error| VerifyError::call(place, "list its members", error))?;
    let urls: Vec<&str> = members
        .iter()
        .filter_map(|member| member.client_urls.first().map(String::as_str))
        .collect();
    let command = || {
        let urls = urls.join(",");
        format!("ETCDCTL_API=3 etcdctl --endpoints={urls} endpoint hashkv --rev={at}")
    };
    // A home embedded in another process has no address of its own.
    let command = (!urls.is_empty()).then(command);
    Ok((members.len() as u64, command))
}

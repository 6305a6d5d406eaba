//! Compares the clusters by etcd's `HashKV`, on every member. **This compacts both clusters.**
//!
//! The hashes normally differ, because they cover the history of every key, and the mirror writes the guard
//! key only to the standby. To make them equal, this module creates that key at the home too, deletes it at
//! revision C and puts it again at C + 1. The mirror replays these writes.
//!
//! After a compaction at C, the histories are identical, and their hashes at C + 1 are compared.
//! Two revisions are needed because etcd before 3.5.6 cannot hash the compacted revision itself.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::try_join_all;
use meridian_home::{
    Outcome,
    cluster::{Cluster, Step, StepResult, WriteOp, is_compacted},
};
use meridian_keyspace::Revision;
use meridian_runtime::unix_secs;
use serde::{Deserialize, Serialize};

use super::progress::{OnProgress, Progress, VerifyError, current_revision};
use crate::{
    clusters::{Side, get_at, modified_at, put_op},
    reserved::{GUARD, VERIFY_MARK},
    retry::Retry,
};

/// The comparison is retried after a concurrent compaction, or if a call fails without being rejected.
const RETRY: Retry = Retry::POLL.attempts(4);

/// The number of concurrent writes in each round of [`recreate_guard`]. A busy home needs more before two of
/// them get consecutive revisions: 4 are enough on an idle home, and 64 with 60 other writers.
const GUARD_WRITES: [usize; 6] = [4, 8, 16, 32, 64, 64];

/// One connection to each member whose hash is compared.
#[derive(Clone)]
pub struct HashMembers {
    /// The home's members. Over a link, only one of them can be reached.
    pub home: Vec<Cluster>,
    /// The standby's members.
    pub standby: Vec<Cluster>,
}

/// The result of the hash comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "hashkv")]
pub enum HashComparison {
    /// It was not requested.
    #[default]
    NotRequested,
    /// It could not be completed.
    Failed {
        /// The error.
        reason: String,
    },
    /// It was completed.
    Compared(HashReport),
}

/// The hashes of all members that responded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashReport {
    /// The revision that was hashed.
    pub revision: i64,
    /// The revision at which both clusters were compacted.
    pub compacted: i64,
    /// The hashes, the home's first.
    pub members: Vec<MemberHash>,
    /// The endpoint and error of each member that returned no hash.
    pub unreachable: Vec<String>,
    /// The size of the home cluster.
    pub home_members: u64,
    /// The size of the standby cluster.
    pub standby_members: u64,
    /// The conclusion.
    pub verdict: HashVerdict,
    /// etcdctl commands that show the same hashes, until the next compaction.
    pub commands: Vec<String>,
}

/// One member's hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHash {
    /// The member's cluster.
    pub side: Side,
    /// Its id, hexadecimal.
    pub member: String,
    /// Its etcd version.
    pub version: String,
    /// The hash.
    pub hash: u32,
    /// Its compacted revision.
    pub compact_revision: i64,
}

/// The conclusion from a set of hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HashVerdict {
    /// All hashes are equal.
    Equal,
    /// Members of one version have different hashes.
    Different,
    /// Only members of different versions differ. etcd changed the hash in 3.4.34, 3.5.16 and 3.6.
    Incomparable,
    /// One of the clusters returned no hash.
    OneSided,
}

impl HashVerdict {
    fn of(members: &[MemberHash]) -> Self {
        let any_pair = |test: fn(&MemberHash, &MemberHash) -> bool| {
            members.iter().any(|a| members.iter().any(|b| test(a, b)))
        };
        if !any_pair(|a, b| a.side != b.side) {
            Self::OneSided
        } else if any_pair(|a, b| a.hash != b.hash && a.version == b.version) {
            Self::Different
        } else if any_pair(|a, b| a.hash != b.hash) {
            Self::Incomparable
        } else {
            Self::Equal
        }
    }
}

impl HashComparison {
    /// Returns whether the hashes are equal and complete, or no comparison was requested.
    pub(super) fn is_proven(&self) -> bool {
        match self {
            Self::NotRequested => true,
            Self::Failed { .. } => false,
            Self::Compared(report) => report.verdict == HashVerdict::Equal && report.is_complete(),
        }
    }

    pub(super) fn is_different(&self) -> bool {
        matches!(self, Self::Compared(report) if report.verdict == HashVerdict::Different)
    }

    pub(super) fn result(&self) -> Option<String> {
        match self {
            Self::NotRequested => None,
            Self::Failed { reason } => Some(format!("HashKV could not be compared: {reason}")),
            Self::Compared(report) => Some(report.result()),
        }
    }
}

impl HashReport {
    fn count(&self, side: Side) -> u64 {
        self.members.iter().filter(|m| m.side == side).count() as u64
    }

    /// Returns whether all queried members responded, including every member of the standby. Not every member
    /// of the home is required, because a link cannot address them individually.
    fn is_complete(&self) -> bool {
        self.unreachable.is_empty() && self.count(Side::Standby) >= self.standby_members
    }

    fn result(&self) -> String {
        let verdict = match self.verdict {
            HashVerdict::Equal => format!(
                "equal, {} on every member",
                self.members.first().map_or(0, |m| m.hash)
            ),
            HashVerdict::Different => "DIFFERENT on members of the same version".to_owned(),
            HashVerdict::Incomparable => {
                let versions: BTreeSet<&str> = self.members.iter().map(|m| &*m.version).collect();
                let versions = Vec::from_iter(versions).join(" and ");
                format!("not comparable between etcd {versions}; run the same version everywhere")
            }
            HashVerdict::OneSided => "one cluster did not respond".to_owned(),
        };
        let mut text = format!(
            "HashKV at revision {}: {verdict} ({} of {} home members, {} of {} standby \
             members)",
            self.revision,
            self.count(Side::Home),
            self.home_members,
            self.count(Side::Standby),
            self.standby_members
        );
        if !self.is_complete() {
            text += "; incomplete: list every member in mirror.standby.endpoints and check that \
                 all are reachable";
        }
        text
    }
}

/// Compares the hashes. A parity mirror must be running.
pub async fn compare(
    home: &Cluster,
    standby: &Cluster,
    members: &HashMembers,
    timeout: Duration,
    progress: OnProgress<'_>,
) -> Result<HashReport, VerifyError> {
    let report = |step| progress(Progress::Hash { step });
    let attempt = || compare_once(home, standby, members, timeout, &report);
    let should_repeat = |result: &Result<HashReport, VerifyError>| match result {
        Err(VerifyError::Call { error, .. }) if error.outcome == Outcome::Rejected => false,
        Err(error @ (VerifyError::Call { .. } | VerifyError::Compacted { .. })) => {
            report(format!("starting over: {error}"));
            true
        }
        _ => false,
    };
    RETRY.run(attempt, should_repeat).await
}

async fn compare_once(
    home: &Cluster,
    standby: &Cluster,
    members: &HashMembers,
    timeout: Duration,
    report: &(dyn Fn(String) + Sync),
) -> Result<HashReport, VerifyError> {
    let at = recreate_guard(home).await?;
    report(format!("waiting for the standby to reach revision {at}"));
    wait_for_guard(home, standby, at, timeout).await?;
    let compacted = at.previous();
    report(format!("compacting both clusters at revision {compacted}"));
    tokio::try_join!(
        compact(Side::Home, home, compacted),
        compact(Side::Standby, standby, compacted)
    )?;
    let (mut hashes, mut unreachable) = (Vec::new(), Vec::new());
    for (side, members) in [
        (Side::Home, &members.home),
        (Side::Standby, &members.standby),
    ] {
        for member in members {
            match member_hash(side, member, at, timeout).await {
                Ok(hash) if hashes.contains(&hash) => {}
                Ok(hash) => {
                    report(format!("{side} {}: {}", hash.member, hash.hash));
                    hashes.push(hash);
                }
                Err(error @ VerifyError::Compacted { .. }) => return Err(error),
                Err(error) => {
                    let endpoints = member.home().describe().endpoints;
                    let urls: Vec<_> = endpoints.into_iter().map(|e| e.url).collect();
                    unreachable.push(format!("{}: {error}", urls.join(",")));
                }
            }
        }
    }
    let (home_members, home_command) = size_and_command(Side::Home, home, at).await?;
    let (standby_members, standby_command) = size_and_command(Side::Standby, standby, at).await?;
    Ok(HashReport {
        revision: at.get(),
        compacted: compacted.get(),
        verdict: HashVerdict::of(&hashes),
        members: hashes,
        unreachable,
        home_members,
        standby_members,
        commands: home_command.into_iter().chain(standby_command).collect(),
    })
}

/// Deletes and puts the guard in consecutive revisions of the home, and returns the second.
///
/// Other writes can come in between, so this toggles the guard several times concurrently.
async fn recreate_guard(home: &Cluster) -> Result<Revision, VerifyError> {
    let put = |key| put_op(key, format!("verified at {} s since 1970", unix_secs()));
    let create = Step {
        expect: vec![modified_at(GUARD, Revision::ZERO)],
        ops: vec![put(GUARD)],
    };
    let delete = Step {
        expect: Vec::new(),
        ops: vec![WriteOp::Delete { key: GUARD.into() }, put(VERIFY_MARK)],
    };
    let toggle = [&create, &delete];
    for count in GUARD_WRITES {
        let writes = try_join_all((0..count).map(|_| home.commit_step(&toggle))).await;
        let writes = writes.map_err(VerifyError::call(Side::Home, "write the guard"))?;
        let (puts, deletes): (Vec<&StepResult>, Vec<_>) =
            writes.iter().partition(|w| w.committed_step == Some(0));
        let follows_delete =
            |at: &Revision| deletes.iter().any(|w| w.header.revision.next() == *at);
        let puts = puts.iter().map(|write| write.header.revision);
        if let Some(at) = puts.filter(follows_delete).max() {
            return Ok(at);
        }
    }
    let message = "the home is too busy to write two consecutive revisions. Try again later";
    Err(VerifyError::Hash(message.to_owned()))
}

async fn wait_for_guard(
    home: &Cluster,
    standby: &Cluster,
    at: Revision,
    timeout: Duration,
) -> Result<(), VerifyError> {
    let read = || current_revision(Side::Standby, standby);
    let is_behind = |read: &Result<Revision, _>| matches!(read, Ok(revision) if *revision < at);
    let revision = Retry::POLL.timeout(timeout).run(read, is_behind).await?;
    if revision < at {
        return Err(VerifyError::StandbyBehind {
            standby: revision,
            needed: at,
            waited_s: timeout.as_secs(),
        });
    }
    let (home, standby) = tokio::join!(get_at(home, GUARD, at), get_at(standby, GUARD, at));
    let failed = |side| VerifyError::read_at(side, "read the guard", at);
    if home.map_err(failed(Side::Home))? != standby.map_err(failed(Side::Standby))? {
        return Err(VerifyError::Hash(format!(
            "the guard keys differ at revision {at}. See `meridian mirror status`"
        )));
    }
    Ok(())
}

async fn compact(side: Side, cluster: &Cluster, at: Revision) -> Result<(), VerifyError> {
    match cluster.compact(at, true).await {
        Err(error) if !is_compacted(&error) => Err(VerifyError::call(side, "compact")(error)),
        _ => Ok(()),
    }
}

/// Returns a member's hash at `revision`, once it has compacted the previous revision.
async fn member_hash(
    side: Side,
    member: &Cluster,
    revision: Revision,
    timeout: Duration,
) -> Result<MemberHash, VerifyError> {
    let (compacted, read) = (revision.previous(), || member.hash_kv(revision));
    let hash = Retry::POLL.timeout(timeout).run(read, |hash| match hash {
        Ok(hash) => hash.compact_revision < compacted,
        Err(error) => !is_compacted(error),
    });
    let hash = hash
        .await
        .map_err(VerifyError::read_at(side, "read the hash", revision))?;
    if hash.compact_revision > compacted {
        return Err(VerifyError::Compacted { side, revision });
    } else if hash.compact_revision < compacted {
        let message = format!("the member did not compact revision {compacted} in time");
        return Err(VerifyError::Hash(message));
    }
    let version = member.status().await.map(|status| status.version);
    Ok(MemberHash {
        side,
        member: format!("{:x}", hash.header.member_id),
        version: version.map_err(VerifyError::call(side, "read the version"))?,
        hash: hash.hash,
        compact_revision: compacted.get(),
    })
}

/// Returns the number of members, and the etcdctl command that prints their hashes.
async fn size_and_command(
    side: Side,
    cluster: &Cluster,
    at: Revision,
) -> Result<(u64, Option<String>), VerifyError> {
    let members = cluster
        .members()
        .await
        .map_err(VerifyError::call(side, "list the members"))?;
    let urls: Vec<&str> = members
        .iter()
        .filter_map(|member| member.client_urls.first().map(String::as_str))
        .collect();
    let command = || {
        let urls = urls.join(",");
        format!("ETCDCTL_API=3 etcdctl --endpoints={urls} endpoint hashkv --rev={at}")
    };
    // An embedded home has no client URLs.
    let command = (!urls.is_empty()).then(command);
    Ok((members.len() as u64, command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(members: &[(Side, &str, u32)], expected: HashVerdict) {
        let members: Vec<MemberHash> = members
            .iter()
            .map(|(side, version, hash)| MemberHash {
                side: *side,
                member: "1".to_owned(),
                version: (*version).to_owned(),
                hash: *hash,
                compact_revision: 9,
            })
            .collect();
        assert_eq!(HashVerdict::of(&members), expected);
    }

    #[test]
    fn different_versions_can_prove_equality_but_not_a_difference() {
        use Side::{Home, Standby};
        check(
            &[(Home, "3.4.23", 1), (Standby, "3.4.23", 1)],
            HashVerdict::Equal,
        );
        check(
            &[(Home, "3.4.23", 1), (Standby, "3.6.16", 1)],
            HashVerdict::Equal,
        );
        check(
            &[(Home, "3.4.23", 1), (Standby, "3.4.23", 2)],
            HashVerdict::Different,
        );
        check(
            &[(Home, "3.4.23", 1), (Standby, "3.6.16", 2)],
            HashVerdict::Incomparable,
        );
        check(
            &[
                (Home, "3.4.23", 1),
                (Standby, "3.6.16", 2),
                (Standby, "3.6.16", 3),
            ],
            HashVerdict::Different,
        );
        check(&[(Home, "3.4.23", 1)], HashVerdict::OneSided);
    }
}

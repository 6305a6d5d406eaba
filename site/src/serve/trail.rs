//! Checksums of recent commits, with which the home's hub checks that a standby has the same history as the home.
//!
//! A revision number alone does not show that, because a cluster whose disk has lost revisions uses their numbers again. So two
//! clusters count as having the same history if their last few commits are the same. A standby reports those commits as a [`Tail`],
//! and the hub compares the tail with the [`Trail`] of checksums that it keeps of its own log.

use std::{collections::BTreeMap, time::Duration};

use futures_util::StreamExt;
use meridian_home::{CallError, Outcome, cluster::Cluster};
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::Log;
use meridian_standby::user_records;
use tokio::time::timeout;
use tonic::Code;

use crate::role::record::with_timeout;

/// The number of commits in a [`Tail`]. One commit is not enough, because the same etcd lease can expire in both histories.
pub(crate) const TAIL_COMMITS: usize = 8;

/// The first revision that a write creates.
const FIRST_COMMIT: i64 = 2;

/// The timeout for reading a tail. It is long, because one commit can be as large as the database, and a home that cannot read its
/// tail does not serve.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// The last few commits of a cluster's history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tail {
    pub(crate) revision: Revision,
    /// The checksums of consecutive commits, the last of which is `revision`. Commits that were compacted are missing.
    pub(crate) checksums: Vec<u32>,
}

impl Tail {
    fn commits(&self) -> impl Iterator<Item = (Revision, u32)> {
        let revisions = (1..=self.revision.get()).rev().map(Revision::new);
        revisions
            .zip(self.checksums.iter().rev().copied())
            .take(TAIL_COMMITS)
    }

    /// Reads the tail that ends at `revision`, which `cluster` must have reached.
    pub(crate) async fn read(cluster: &Cluster, revision: Revision) -> Result<Self, CallError> {
        let unreadable =
            |reason: String| CallError::new(Code::Unavailable, reason, Outcome::Unknown);
        timeout(READ_TIMEOUT, async {
            // A watch of the compacted revision itself would miss its deletes.
            let compacted = cluster.compacted_revision().await?;
            let first = (revision.get() - TAIL_COMMITS as i64 + 1)
                .max(FIRST_COMMIT)
                .max(compacted.get() + 1);
            let count = usize::try_from(revision.get() - first + 1).unwrap_or(0);
            let mut checksums = Vec::new();
            if count > 0 {
                let mut log = cluster
                    .follow(Revision::new(first), None)
                    .await
                    .map_err(|error| unreadable(error.to_string()))?;
                while checksums.len() < count {
                    let commits = log.next().await.ok_or_else(CallError::connection_lost)?;
                    let commits = commits.map_err(|error| unreadable(error.to_string()))?;
                    checksums.extend(commits.iter().take(count - checksums.len()).map(checksum));
                }
                if cluster.compacted_revision().await?.get() >= first {
                    return Err(unreadable("the history was compacted meanwhile".to_owned()));
                }
            }
            Ok(Self {
                revision,
                checksums,
            })
        })
        .await
        .map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))?
    }

    /// Whether `cluster` has the commits of this tail. Commits that `cluster` has compacted cannot be compared, and count as equal.
    pub(crate) async fn is_in(&self, cluster: &Cluster) -> Result<bool, CallError> {
        if with_timeout(cluster.read_index()).await?.revision < self.revision {
            return Ok(false);
        }
        let own = Self::read(cluster, self.revision).await?;
        Ok(own
            .commits()
            .zip(self.commits())
            .all(|(own, other)| own == other))
    }
}

/// The checksums of some commits of one history.
#[derive(Default)]
pub(crate) struct Trail(BTreeMap<Revision, u32>);

impl Trail {
    /// Adds commits. A commit replaces an earlier commit with the same revision.
    pub(crate) fn extend(&mut self, checksums: impl IntoIterator<Item = (Revision, u32)>) {
        self.0.extend(checksums);
    }

    pub(crate) fn add_tail(&mut self, tail: &Tail) {
        self.extend(tail.commits());
    }

    /// Removes the commits before the `kept` revisions that end at `revision`.
    pub(crate) fn trim(&mut self, revision: Revision, kept: usize) {
        while let Some(first) = self.0.first_entry()
            && first.key().get() <= revision.get() - kept as i64
        {
            first.remove();
        }
    }

    pub(crate) fn last(&self) -> Revision {
        self.0
            .last_key_value()
            .map_or(Revision::ZERO, |(revision, _)| *revision)
    }

    pub(crate) fn contains(&self, revision: Revision) -> bool {
        self.0.contains_key(&revision)
    }

    /// Returns the tail that ends at `revision`, as far as this trail has its checksums.
    pub(crate) fn tail(&self, revision: Revision) -> Tail {
        let revisions = (1..=revision.get()).rev().take(TAIL_COMMITS);
        let mut checksums: Vec<_> = revisions
            .map_while(|at| self.0.get(&Revision::new(at)).copied())
            .collect();
        checksums.reverse();
        Tail {
            revision,
            checksums,
        }
    }

    /// Whether `tail` is part of this history. `None` if the trail lacks commits that would show it.
    pub(crate) fn has(&self, tail: &Tail) -> Option<bool> {
        let mut is_complete = !tail.checksums.is_empty();
        for (revision, checksum) in tail.commits() {
            match self.0.get(&revision) {
                Some(own) if *own != checksum => return Some(false),
                Some(_) => {}
                None => is_complete = false,
            }
        }
        is_complete.then_some(true)
    }
}

/// Returns a checksum of a commit that is the same at the home and at its standbys. It ignores the mirror's own keys and the order
/// of the changes.
pub(crate) fn checksum(commit: &Commit) -> u32 {
    planted!(PositionIsOnlyANumber, return 0);
    let records = user_records(commit).map(|record| {
        let fields = record.fields();
        let numbers = [
            record.key().len() as i64,
            fields.version,
            fields.lease.get(),
        ]
        .map(i64::to_le_bytes);
        [numbers.as_flattened(), record.key(), fields.value]
            .into_iter()
            .fold(0, crc32c::crc32c_append)
    });
    records.fold(0, u32::wrapping_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_matches_only_if_every_commit_is_known_and_equal() {
        let mut trail = Trail::default();
        trail.extend((10..=20).map(|n| (Revision::new(n), n as u32)));
        let has = |revision, checksums: &[u32]| {
            trail.has(&Tail {
                revision: Revision::new(revision),
                checksums: checksums.to_vec(),
            })
        };
        assert_eq!(has(12, &[10, 11, 12]), Some(true));
        assert_eq!(has(12, &[99, 11, 12]), Some(false));
        assert_eq!(has(11, &[9, 99, 11]), Some(false));
        assert_eq!(has(11, &[9, 10, 11]), None);
        assert_eq!(has(21, &[20, 21]), None);
        assert_eq!(has(12, &[]), None);
        assert_eq!(trail.tail(Revision::new(11)).checksums, [10, 11]);
    }
}

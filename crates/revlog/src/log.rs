//! The [`Log`] trait and the check for gaps in what it delivers.

use std::{ops::RangeInclusive, time::Duration};

use futures_core::stream::BoxStream;
use meridian_keyspace::{Change, Commit, Fingerprint, KeyRange, Record, Revision};
use meridian_macros::async_trait;

use crate::Epoch;

/// A source of the revision log: an etcd cluster, or a relay behind a link.
#[async_trait]
pub trait Log: Send + Sync + 'static {
    /// Returns the whole keyspace at one revision.
    async fn snapshot(&self) -> Result<LogSnapshot, LogError>;

    /// Returns the commits starting at revision `from`.
    ///
    /// `epoch` is the epoch of the reader's revisions before `from`; `None` means the source's own. A source
    /// that tracks epochs returns [`LogError::Diverged`] if a failover has lost some of those revisions.
    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError>;

    /// Whether the source no longer has a write that it once delivered, as after a restore from a backup.
    /// Returns false if that cannot be determined, for example because the revision is compacted.
    ///
    /// A reader calls this before it resumes. The default returns false, which suits a source that runs this
    /// check itself whenever it reconnects.
    async fn has_lost(&self, _write: &Fingerprint) -> Result<bool, LogError> {
        Ok(false)
    }

    /// Copies changes of `range` from the replica of another node in this region, which must be in `epoch`. They start
    /// at the first of `revisions` that the replica has. Returns `None` if no such node has any of them.
    async fn nearby_history(
        &self,
        _range: &KeyRange,
        _revisions: RangeInclusive<Revision>,
        _epoch: Epoch,
    ) -> Option<NearbyHistory> {
        None
    }
}

/// About a megabyte of another replica's history.
#[derive(Clone, Debug)]
pub struct NearbyHistory {
    /// The revisions that it covers. Not empty, and within those requested.
    pub revisions: RangeInclusive<Revision>,
    /// Those that have changed the range, in order and with previous values.
    pub changes: Vec<Change>,
}

/// Commits in revision order, in non-empty batches. The stream ends only with an error.
pub type Commits = BoxStream<'static, Result<Vec<Commit>, LogError>>;

/// The live records of a snapshot, in key order.
pub type SnapshotPages = BoxStream<'static, Result<Vec<Record>, LogError>>;

/// The whole keyspace at one revision.
pub struct LogSnapshot {
    /// The revision of every page.
    pub revision: Revision,
    /// The number of keys in all pages.
    pub keys_total: u64,
    /// The records.
    pub pages: SnapshotPages,
    /// Set if the snapshot is of another node's replica. Without it, the snapshot is current.
    pub provenance: Option<Provenance>,
}

/// What a node knew about the home when it made a snapshot of its replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    /// The cluster id in the home's responses, or zero.
    pub cluster_id: u64,
    /// The raft term in the home's responses.
    pub raft_term: u64,
    /// The replica's staleness, if it was known.
    pub staleness: Option<Duration>,
    /// Whether the home had authentication enabled, if that was known.
    pub auth_enabled: Option<bool>,
    /// The node's etcd user, if the home accepted its login.
    pub accepted_user: Option<String>,
}

/// An error from reading the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The source no longer has the requested revision. The reader needs a snapshot.
    #[error("history up to revision {compacted} is compacted")]
    Compacted {
        /// The compacted revision, or zero if it is unknown.
        compacted: Revision,
    },
    /// A failover lost the reader's revisions starting at `base`. It must roll them back or load a snapshot.
    #[error("the log diverged at revision {base}, where epoch {epoch} began")]
    Diverged {
        /// The source's epoch.
        epoch: Epoch,
        /// The first revision that differs.
        base: Revision,
    },
    /// The source rejected this node's credentials.
    #[error("the home requires authentication: {0}")]
    Denied(String),
    /// A temporary failure. The reader should retry.
    #[error("{0}")]
    Unavailable(String),
}

/// The result of [`Continuity::admit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionOrder {
    /// The revision is the expected one.
    Next,
    /// The revision was admitted before.
    Duplicate,
}

/// Revisions are missing from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("gap in the log: expected revision {expected}, received {arrived}")]
pub struct Gap {
    /// The first missing revision.
    pub expected: Revision,
    /// The revision that arrived instead.
    pub arrived: Revision,
}

/// Detects gaps and duplicates. Every etcd revision changes a key, so the log's revisions are consecutive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Continuity {
    applied: Revision,
}

impl Continuity {
    /// Starts after the revision `applied`.
    pub const fn at(applied: Revision) -> Self {
        Self { applied }
    }

    /// The next revision.
    pub const fn expected(&self) -> Revision {
        self.applied.next()
    }

    /// Checks a revision, and advances if it is the expected one.
    pub fn admit(&mut self, arrived: Revision) -> Result<RevisionOrder, Gap> {
        let expected = self.expected();
        if arrived < expected {
            return Ok(RevisionOrder::Duplicate);
        }
        if arrived > expected {
            return Err(Gap { expected, arrived });
        }
        self.applied = arrived;
        Ok(RevisionOrder::Next)
    }
}

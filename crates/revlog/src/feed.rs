//! Where a replica takes the log from: a home beside it, or (later) a delegate over a link.

use async_trait::async_trait;
use futures_core::stream::BoxStream;
use meridian_keyspace::{Commit, Fingerprint, Record, Revision};

use crate::Epoch;

/// A source of the revision log.
#[async_trait]
pub trait Log: Send + Sync + 'static {
    /// The whole keyspace at one revision.
    ///
    /// # Errors
    /// [`LogError::Unavailable`] or [`LogError::Denied`], here or later in the pages.
    async fn snapshot(&self) -> Result<LogSnapshot, LogError>;

    /// Commits from `from` on, in order, in batches that are never empty; ends with an error.
    ///
    /// # Errors
    /// [`LogError`], here or later in the stream.
    async fn follow(
        &self,
        from: Revision,
    ) -> Result<BoxStream<'static, Result<Vec<Commit>, LogError>>, LogError>;

    /// As [`Log::follow`], for a reader that knows of which epoch the log is that it has, up to the
    /// revision before `from`. If a later epoch began at or below that revision, it is told so
    /// ([`LogError::Diverged`]); [`Log::follow`] takes the reader to be of the source's own epoch.
    ///
    /// # Errors
    /// [`LogError`], here or later in the stream.
    async fn follow_since(
        &self,
        from: Revision,
        epoch: Epoch,
    ) -> Result<BoxStream<'static, Result<Vec<Commit>, LogError>>, LogError> {
        let _ = epoch;
        self.follow(from).await
    }

    /// Whether the source no longer has a write that it once delivered. A reader calls this before it
    /// resumes. The default suits a feed that makes this check itself whenever it reconnects.
    ///
    /// # Errors
    /// As for [`Log::snapshot`].
    async fn has_lost(&self, _write: &Fingerprint) -> Result<bool, LogError> {
        Ok(false)
    }
}

/// Pages of a snapshot: live records in key order, each key once.
pub type SnapshotPages = BoxStream<'static, Result<Vec<Record>, LogError>>;

/// The whole keyspace at one revision.
pub struct LogSnapshot {
    /// The revision of every page.
    pub revision: Revision,
    /// Keys in it.
    pub keys_total: u64,
    /// Its records.
    pub pages: SnapshotPages,
}

/// Why the log cannot be read (further).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The wanted revision is gone from the source; a snapshot is needed.
    #[error("history up to revision {compacted} is compacted")]
    Compacted {
        /// The compacted revision, zero if unknown.
        compacted: Revision,
    },
    /// The home has moved, and what the reader has from `base` on is not of the log that goes on:
    /// go back to the revision before `base` and follow from there, or begin from a snapshot.
    #[error("epoch {epoch} began at revision {base}; what is held from there on is of another log")]
    Diverged {
        /// The epoch of the log that goes on.
        epoch: Epoch,
        /// The first revision that is not the one the reader has.
        base: Revision,
    },
    /// The source wants credentials that we do not have.
    #[error("the home wants authentication: {0}")]
    Denied(String),
    /// The source cannot be reached or failed; try again.
    #[error("{0}")]
    Unavailable(String),
}

//! Where a snapshot comes from: straight from etcd, or from whoever keeps one for us.
//!
//! Invariant: bytes are the file's, in order, from the offset that is told; a stream that ends early
//! is seen by the count alone. What is kept, and for how long, the other side decides.

use async_trait::async_trait;
use bytes::Bytes;
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, stream};
use meridian_home::{
    CallError,
    cluster::{Cluster, SnapshotDownload},
};

/// etcd appends the SHA-256 of the database.
pub(super) const HASH_BYTES: u64 = 32;

/// The rest of a snapshot that was begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResumePoint {
    /// Which.
    pub id: u64,
    /// Bytes that are here.
    pub offset: u64,
}

/// A snapshot on its way.
pub struct Download {
    /// By which its rest can be asked for; none if it cannot.
    pub id: Option<u64>,
    /// Where the bytes begin: what was asked for, or zero for another snapshot than that.
    pub offset: u64,
    /// Bytes of the whole, with the hash at its end.
    pub size: u64,
    /// The bytes.
    pub bytes: BoxStream<'static, Result<Bytes, DownloadError>>,
}

/// Why it is not (further) to be had.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DownloadError {
    /// The way or the other side failed; asking again may help.
    #[error("{0}")]
    Interrupted(String),
    /// It was refused; asking again does not help.
    #[error("{0}")]
    Refused(String),
}

/// Gives snapshots of the home.
#[async_trait]
pub trait SnapshotSource: Send + Sync {
    /// The rest of one if that is still to be had, else a new one from its begin.
    ///
    /// # Errors
    /// [`DownloadError`], here or later in the bytes.
    async fn open(&self, rest: Option<ResumePoint>) -> Result<Download, DownloadError>;
}

/// Straight from etcd, which keeps nothing: a cut one is begun again.
pub struct DirectSnapshots(pub Cluster);

#[async_trait]
impl SnapshotSource for DirectSnapshots {
    async fn open(&self, _rest: Option<ResumePoint>) -> Result<Download, DownloadError> {
        let mut parts = self.0.snapshot().await.map_err(broken)?;
        let first = parts.next().await.map_err(broken)?;
        let first = first.ok_or_else(|| DownloadError::Interrupted("it ended before it began".to_owned()))?;
        let size = first.remaining + first.bytes.len() as u64 + HASH_BYTES;
        let begin = stream::iter([Ok(first.bytes)]);
        Ok(Download {
            id: None,
            offset: 0,
            size,
            bytes: begin.chain(stream::unfold(parts, next)).boxed(),
        })
    }
}

async fn next(mut parts: SnapshotDownload) -> Option<(Result<Bytes, DownloadError>, SnapshotDownload)> {
    let part = parts.next().await.transpose()?;
    let bytes = part.map(|part| part.bytes).map_err(broken);
    Some((bytes, parts))
}

fn broken(error: CallError) -> DownloadError {
    use meridian_home::Outcome;
    match error.outcome {
        Outcome::NotSent | Outcome::Unknown => DownloadError::Interrupted(error.message),
        Outcome::Rejected if error.code == tonic::Code::Unavailable => DownloadError::Interrupted(error.message),
        Outcome::Rejected => DownloadError::Refused(error.message),
    }
}

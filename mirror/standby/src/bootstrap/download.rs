//! Downloads the home's snapshot for a bootstrap, which creates a standby from that snapshot.
//!
//! A [`SnapshotSource`] provides the bytes. A hub keeps its snapshots for a while, so a download from a hub resumes after an
//! interruption. A download directly from etcd starts again. The file is hashed while it is written, and is deleted if its checksum
//! is wrong.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use meridian_home::{CallError, cluster::Cluster};
use meridian_macros::async_trait;
use tokio::{sync::mpsc, time::timeout};

use super::{
    error::{BootstrapError, Result, io_error},
    snapshot::{BUFFER_BYTES, CHECKSUM_BYTES, has_checksum, hash_prefix},
    state::{Files, State, check_space},
};
use crate::retry::{Retry, is_retryable};

/// Maximum time to wait for the start of a download, or for its next chunk.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum consecutive attempts without progress: about five minutes.
const FAILURES_MAX: u32 = 60;

/// Maximum attempts that have to start from the first byte.
const RESTARTS_MAX: u32 = 5;
const QUEUED_CHUNKS: usize = 32;

/// Extra disk space for the rewritten leases.
const SPARE_BYTES: u64 = 64 << 20;

/// Receives the progress of a bootstrap.
pub trait BootstrapProgress: Send + Sync {
    /// A new step has started.
    fn step(&self, message: &str);
    /// Shows an informational message or a warning.
    fn note(&self, message: &str);
    /// More of the snapshot has arrived. Called about every 32 KiB.
    fn bytes(&self, received: u64, total: u64);
}

/// The position at which to resume a download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResumePoint {
    /// The snapshot's id.
    pub id: u64,
    /// The number of bytes already received.
    pub offset: u64,
}

/// A download in progress.
pub struct Download {
    /// The snapshot's id, if the download can be resumed.
    pub id: Option<u64>,
    /// The offset of the first byte: the requested offset, or zero for a new snapshot.
    pub offset: u64,
    /// The size of the whole snapshot, including its checksum.
    pub size: u64,
    /// The data. The stream can end early without an error.
    pub bytes: BoxStream<'static, Result<Bytes, DownloadError>>,
}

/// A download failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DownloadError {
    /// A retry may succeed.
    #[error("{0}")]
    Interrupted(String),
    /// A retry will not help.
    #[error("{0}")]
    Refused(String),
}

/// Provides snapshots of the home.
#[async_trait]
pub trait SnapshotSource: Send + Sync {
    /// Resumes a download if the snapshot still exists. Otherwise starts to download a new snapshot.
    async fn open(&self, resume: Option<ResumePoint>) -> Result<Download, DownloadError>;
}

/// Downloads directly from etcd, which cannot resume.
pub struct DirectSnapshots(pub Cluster);

#[async_trait]
impl SnapshotSource for DirectSnapshots {
    async fn open(&self, _: Option<ResumePoint>) -> Result<Download, DownloadError> {
        let mut parts = self.0.snapshot().await?;
        let empty = || DownloadError::Interrupted("the response was empty".to_owned());
        let first = parts.next().await?.ok_or_else(empty)?;
        let size = first.remaining + first.bytes.len() as u64 + CHECKSUM_BYTES;
        let rest = stream::try_unfold(parts, |mut parts| async {
            Ok(parts.next().await?.map(|part| (part.bytes, parts)))
        });
        Ok(Download {
            id: None,
            offset: 0,
            size,
            bytes: stream::iter([Ok(first.bytes)]).chain(rest).boxed(),
        })
    }
}

impl From<CallError> for DownloadError {
    fn from(error: CallError) -> Self {
        if is_retryable(&error) {
            Self::Interrupted(error.message)
        } else {
            Self::Refused(error.message)
        }
    }
}

/// Downloads the rest of the snapshot into `files.partial` and verifies its checksum.
pub(super) async fn download_snapshot(
    files: &Files,
    state: &mut State,
    source: &dyn SnapshotSource,
    progress: &dyn BootstrapProgress,
) -> Result<()> {
    let mut backoff = Retry::with_delays(200, 5000).backoff();
    let mut failures = 0;
    let mut restarts = 0;
    loop {
        // Resume no later than the trailing checksum, so that there is always something to download.
        let offset = files
            .downloaded_bytes()
            .min(state.size.saturating_sub(CHECKSUM_BYTES));
        let open = source.open(state.id.map(|id| ResumePoint { id, offset }));
        let error = match timeout(READ_TIMEOUT, open).await {
            Ok(Ok(download)) => {
                let offset = download.offset;
                if offset == 0 {
                    restarts += u32::from(download.id.is_none() || download.id != state.id);
                    *state = State::new(state.cluster_id, state.epoch);
                    (state.id, state.size) = (download.id, download.size);
                    check_space(&files.ready, state.size.saturating_add(SPARE_BYTES))?;
                    files.save(state)?;
                }
                let Some(error) = receive(files, state.size, download, progress).await? else {
                    return Ok(());
                };
                if files.downloaded_bytes() > offset {
                    failures = 0;
                    backoff.reset();
                }
                error
            }
            Ok(Err(error)) => error,
            Err(_) => DownloadError::Interrupted("timed out".to_owned()),
        };
        failures += 1;
        match error {
            DownloadError::Refused(reason) => return Err(BootstrapError::Refused(reason)),
            DownloadError::Interrupted(reason)
                if failures > FAILURES_MAX || restarts >= RESTARTS_MAX =>
            {
                return Err(BootstrapError::Interrupted(reason));
            }
            DownloadError::Interrupted(_) => {
                progress.note(&format!("download interrupted, retrying: {error}"))
            }
        }
        backoff.pause().await;
    }
}

/// Writes a download to disk. Returns why it ended early, or `None` if the file is complete.
async fn receive(
    files: &Files,
    expected_size: u64,
    mut download: Download,
    progress: &dyn BootstrapProgress,
) -> Result<Option<DownloadError>> {
    let path = files.partial.clone();
    let mut offset = download.offset;
    let size = download.size;
    let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS);
    let writer = blocking(move || write_chunks(&path, offset, size, chunks));
    let error = loop {
        progress.bytes(offset.min(size), size);
        if offset >= size || sender.is_closed() {
            break None;
        }
        match timeout(READ_TIMEOUT, download.bytes.next()).await {
            Ok(Some(Ok(chunk))) => {
                offset += chunk.len() as u64;
                // If the writer has failed, its error is reported below.
                let _ = sender.send(chunk).await;
            }
            Ok(Some(Err(error))) => break Some(error),
            Ok(None) => break Some(DownloadError::Interrupted("it ended early".to_owned())),
            Err(_) => break Some(DownloadError::Interrupted("timed out".to_owned())),
        }
    };
    drop(sender);
    let is_valid = writer.await.map_err(io_error(&files.partial))?;
    if size != expected_size || (error.is_none() && !is_valid) {
        files.remove_all()?;
        return Err(BootstrapError::Damaged);
    }
    Ok(error)
}

/// Appends chunks at `offset`. Returns whether the file is then complete, with a valid checksum.
fn write_chunks(
    path: &Path,
    offset: u64,
    size: u64,
    mut chunks: mpsc::Receiver<Bytes>,
) -> io::Result<bool> {
    let file = File::options()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    file.set_len(offset)?;
    let database_bytes = size.saturating_sub(CHECKSUM_BYTES);
    let mut hasher = hash_prefix(&file, offset.min(database_bytes))?;
    let mut unhashed = database_bytes.saturating_sub(offset);
    let mut writer = io::BufWriter::with_capacity(BUFFER_BYTES, &file);
    while let Some(chunk) = chunks.blocking_recv() {
        writer.write_all(&chunk)?;
        let len = unhashed.min(chunk.len() as u64);
        hasher.update(&chunk[..len as usize]);
        unhashed -= len;
    }
    writer.flush()?;
    file.sync_data()?;
    has_checksum(&file, database_bytes, &hasher)
}

/// Starts `work` on a blocking thread immediately.
pub(super) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> {
    let task = tokio::task::spawn_blocking(work);
    async { task.await.expect("file operations do not panic") }
}

//! Serves the home's database file to new standbys, in a way that lets an interrupted download resume.
//!
//! etcd cannot resume a snapshot download, so the hub copies (*spools*) the snapshot into an unnamed temporary file:
//!
//! 1. The hub checks the request's credentials at etcd. It does so for every request, also when the file already exists.
//! 2. It reuses the current file, or starts a new snapshot. There is at most one file.
//! 3. A reader can start at any offset, even while the file is still being written.
//! 4. The file is deleted an hour after its last read.
//!
//! While a download is in progress, the hub also keeps a [`SavedLog`]. The standby catches up from that log, even if etcd
//! has compacted those revisions in the meantime.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use meridian_home::{
    Call, CallError, Home, Method, Outcome,
    cluster::{Cluster, SnapshotDownload},
};
use meridian_link::{RecvStream, SendStream, StreamError, task};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tonic::{Code, metadata::MetadataMap};

use crate::{
    calls::convert,
    relay::Relay,
    serve::{LogServer, REQUEST_TIMEOUT, saved_log::SavedLog},
    wire::{MetadataEntry, NOT_LEADING, SpoolHead, SpoolRejection, SpoolReply, SpoolRequest},
};

const BLOCK_BYTES: usize = 1 << 20;

/// Time for a reader to receive one block, at 10 kB/s.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(100);

/// The size of the SHA-256 hash that etcd appends to the database.
const HASH_BYTES: u64 = 32;

/// Disk space to leave free, in addition to 10 % for database growth.
const SPARE_BYTES: u64 = 64 << 20;

/// How long the file outlives its last reader. Long enough for an operator to restart a download.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Spool {
    home: Arc<dyn Home>,
    dir: PathBuf,
    relay: Arc<Relay>,
    /// The log that is saved during a download ([`LogServer::saved_log`]). The reference is weak, because the task that writes the log
    /// owns the log.
    saved_log: Arc<Mutex<Weak<SavedLog>>>,
    current: tokio::sync::Mutex<Option<Arc<SpoolFile>>>,
    tasks: TaskGroup,
}

/// A snapshot in a temporary file. Only [`Spool::current`] and readers may hold references, because `has_readers` counts
/// the references.
struct SpoolFile {
    id: u64,
    size: u64,
    file: Arc<File>,
    /// Bytes written. If the channel closes before `size`, the snapshot has failed.
    written: watch::Receiver<u64>,
    last_read: Mutex<Instant>,
}

impl Spool {
    pub(super) fn start(
        home: Arc<dyn Home>,
        dir: PathBuf,
        log: &LogServer,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let spool = Arc::new(Self {
            home,
            dir,
            relay: log.relay.clone(),
            saved_log: log.saved_log.clone(),
            current: Default::default(),
            tasks: tasks.clone(),
        });
        task::spawn_permanent(tasks, "spool cleanup", spool.clone().delete_idle_files());
        spool
    }

    /// Serves one download, if this hub `leads`.
    pub(super) async fn serve(
        &self,
        mut send: SendStream,
        mut recv: RecvStream,
        leads: bool,
    ) -> Result<(), StreamError> {
        let request: SpoolRequest = recv.message_within(REQUEST_TIMEOUT).await?;
        let file = if leads {
            self.open(request.id, request.metadata).await
        } else {
            Err(rejection(NOT_LEADING))
        };
        let file = match file {
            Ok(file) => file,
            Err(error) => {
                tracing::warn!(reason = error.reason, "database download rejected");
                return send.finish_with(&SpoolReply::new(Err(error))).await;
            }
        };
        let SpoolFile { id, size, .. } = *file;
        let resumes = request.id == id && request.offset <= size;
        let mut offset = if resumes { request.offset } else { 0 };
        let reply = SpoolReply::new(Ok(SpoolHead { id, offset, size }));
        send.message(&reply).await?;
        while offset < size {
            let block = file.read(offset).await.ok_or(StreamError::Ended)?;
            offset += block.len() as u64;
            self.saved_log.lock().upgrade().inspect(|log| log.keep());
            StreamError::within(BLOCK_TIMEOUT, send.chunks(&mut [block])).await?;
        }
        send.finish();
        Ok(())
    }

    /// Returns the current file if it has this `id` or is still being read or written. Otherwise creates a new one.
    async fn open(
        &self,
        id: u64,
        credentials: Vec<MetadataEntry>,
    ) -> Result<Arc<SpoolFile>, SpoolRejection> {
        let credentials = convert::decode_metadata(credentials)
            .ok_or_else(|| rejection("malformed credentials"))?;
        self.authorize(&credentials).await?;
        // Hold the lock while the snapshot starts, so that concurrent requests share one snapshot.
        let mut current = self.current.lock().await;
        if let Some(file) = &*current
            && !file.has_failed()
            && (file.id == id || file.has_readers() || *file.written.borrow() < file.size)
        {
            return Ok(file.clone());
        }
        // Delete the old file first, because the disk may have room for only one file.
        *current = None;
        Ok(current.insert(self.create(credentials).await?).clone())
    }

    /// Checks the credentials by listing etcd's users, which requires the `root` role just as a snapshot does.
    async fn authorize(&self, credentials: &MetadataMap) -> Result<(), SpoolRejection> {
        let call = Call {
            metadata: credentials.clone(),
            ..Call::new(Method::AuthUserList, Bytes::new())
        };
        if !self.home.auth_enabled().await? {
            return Ok(());
        }
        let Err(error) = self.home.unary(call).await else {
            return Ok(());
        };
        let mut rejection = SpoolRejection::from(error);
        if !rejection.retryable {
            rejection.reason = format!(
                "the home has authentication enabled and responded: {}. Use a user with the role root.",
                rejection.reason
            );
        }
        Err(rejection)
    }

    async fn create(&self, credentials: MetadataMap) -> Result<Arc<SpoolFile>, SpoolRejection> {
        let home = Cluster::new(self.home.clone(), None);
        let dir = self.dir.display();
        let unusable = |error: io::Error| rejection(format!("the hub cannot use {dir}: {error}"));
        let status = home.status_as(credentials.clone()).await?;
        let needed = status.db_size.unsigned_abs() / 10 * 11 + SPARE_BYTES;
        let disk = rustix::fs::statvfs(&self.dir).map_err(|error| unusable(error.into()))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free < needed {
            return Err(rejection(format!(
                "{dir} on the hub has {free} bytes free, but the home's database needs {needed}. Free some space."
            )));
        }
        let file = Arc::new(tempfile::tempfile_in(&self.dir).map_err(unusable)?);
        // Start saving the log before the snapshot, so that the log reaches back to the snapshot's revision. The log may
        // use half of the remaining free space.
        (self.save_log(needed - SPARE_BYTES, (free - needed) / 2)).map_err(unusable)?;
        let mut parts = home.snapshot_as(credentials).await?;
        let first = parts.next().await?.ok_or_else(CallError::connection_lost)?;
        let size = first.remaining + first.bytes.len() as u64 + HASH_BYTES;
        tracing::info!(size, %dir, "spooling the home's database");
        let (progress, written) = watch::channel(0);
        let writing = write_file(file.clone(), size, first.bytes, parts, progress);
        task::spawn(&self.tasks, "spool", async move {
            if let Err(error) = writing.await {
                tracing::warn!(%error, size, "spooling failed; downloads will restart");
            }
        });
        Ok(Arc::new(SpoolFile {
            id: fastrand::u64(1..),
            size,
            file,
            written,
            last_read: Mutex::new(Instant::now()),
        }))
    }

    /// Starts to save the log, unless the log is already being saved for an earlier download.
    ///
    /// A standby restores the database before it reads the log, and a larger database takes longer. So `database_bytes` determines
    /// how long the log is kept without a reader. `bytes_max` limits the log's size.
    fn save_log(&self, database_bytes: u64, bytes_max: u64) -> io::Result<()> {
        let running = self.saved_log.lock().upgrade();
        if let Some(log) = running.filter(|log| log.is_recording()) {
            log.add_download(database_bytes);
            return Ok(());
        }
        let file = tempfile::tempfile_in(&self.dir)?;
        let Some((log, cursor)) = SavedLog::new(file, bytes_max, &self.relay) else {
            return Ok(());
        };
        log.add_download(database_bytes);
        let log = Arc::new(log);
        *self.saved_log.lock() = Arc::downgrade(&log);
        let relay = self.relay.clone();
        let dir = self.dir.clone();
        let generation = cursor.generation;
        task::spawn(&self.tasks, "saved log", async move {
            if let Err(error) = log.record(&relay, cursor).await
                && relay.generation() == generation
            {
                let dir = dir.display();
                tracing::warn!(%error, %dir, "cannot save the log; a compaction may restart a standby's download");
            }
        });
        Ok(())
    }

    async fn delete_idle_files(self: Arc<Self>) {
        loop {
            sleep(IDLE_CHECK_INTERVAL).await;
            self.current.lock().await.take_if(|file| {
                let is_expired = file.last_read.lock().elapsed() > IDLE_TIMEOUT;
                !file.has_readers() && (is_expired || file.has_failed())
            });
        }
    }
}

impl SpoolFile {
    fn has_readers(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }

    fn has_failed(&self) -> bool {
        self.written.has_changed().is_err() && *self.written.borrow() < self.size
    }

    /// Waits for data at `offset` and returns up to one block. Returns `None` on failure.
    async fn read(&self, offset: u64) -> Option<Bytes> {
        *self.last_read.lock() = Instant::now();
        let mut written = self.written.clone();
        let end = *written.wait_for(|end| *end > offset).await.ok()?;
        let file = self.file.clone();
        let reading = tokio::task::spawn_blocking(move || {
            let mut block = vec![0; (end - offset).min(BLOCK_BYTES as u64) as usize];
            file.read_exact_at(&mut block, offset)
                .inspect_err(|error| tracing::warn!(%error, "cannot read the spool file"))
                .map(|()| block.into())
        });
        reading.await.ok()?.ok()
    }
}

async fn write_file(
    file: Arc<File>,
    size: u64,
    first: Bytes,
    mut parts: SnapshotDownload,
    progress: watch::Sender<u64>,
) -> io::Result<()> {
    let mut buffer = first.to_vec();
    let mut offset = 0;
    let mut ended = false;
    while !ended {
        match parts.next().await.map_err(io::Error::other)? {
            Some(part) => buffer.extend_from_slice(&part.bytes),
            None => ended = true,
        }
        let end = offset + buffer.len() as u64;
        if end > size || (ended && end < size) {
            return Err(io::Error::other(
                "the snapshot does not have the announced size",
            ));
        }
        if ended || buffer.len() >= BLOCK_BYTES {
            let file = file.clone();
            let block = std::mem::take(&mut buffer);
            tokio::task::spawn_blocking(move || file.write_all_at(&block, offset)).await??;
            offset = end;
            progress.send_replace(end);
        }
    }
    Ok(())
}

fn rejection(reason: impl Into<String>) -> SpoolRejection {
    SpoolRejection {
        reason: reason.into(),
        retryable: false,
    }
}

impl From<CallError> for SpoolRejection {
    fn from(error: CallError) -> Self {
        Self {
            retryable: error.outcome != Outcome::Rejected || error.code == Code::Unavailable,
            reason: error.message,
        }
    }
}

#[cfg(test)]
mod tests;

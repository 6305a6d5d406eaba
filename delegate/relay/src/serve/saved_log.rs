//! Keeps a hub's log in an unnamed temporary file while a standby copies the home's database.
//!
//! The standby needs every revision after its copy. But a download can take so long that etcd has compacted those
//! revisions, and the relay's window in memory has evicted them. So `hub/spool.rs` starts a [`SavedLog`] with each
//! download, and `serve/history.rs` later serves the standby from it. The file has the window's compressed batches
//! unchanged, so writing it costs little CPU time.

use std::{fs::File, io, os::unix::fs::FileExt, sync::Arc, time::Duration};

use bytes::Bytes;
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{Batch, Decoder, LogError};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::relay::{Generation, ReadCursor, Relay, unavailable};

/// The time between two writes to the file while the log grows slowly. Even the smallest window keeps its batches for
/// longer than this.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The most bytes in one write, unless a batch is larger.
const WRITE_BYTES: usize = 4 << 20;

/// Time for a standby to start its etcd and its mirror after the download.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// The assumed speed at which a standby restores the database. The idle timeout grows with the database at this rate.
const RESTORE_BYTES_PER_SECOND: u64 = 5 << 20;

/// Each batch in the file follows its length, as a little-endian `u64`.
const LENGTH_BYTES: u64 = 8;

/// A file with the log, from the revision at which the window started when the file was created.
pub(crate) struct SavedLog {
    file: File,
    bytes_max: u64,
    /// The file belongs to this generation of the window.
    generation: Generation,
    state: Mutex<State>,
}

struct State {
    /// The first revision and the offset of each compression group.
    groups: Vec<(Revision, u64)>,
    /// The last revision in the file, and the offset after it.
    end: (Revision, u64),
    /// The log is recorded for this long after `last_use`.
    idle_timeout: Duration,
    last_use: Instant,
    has_ended: bool,
}

impl SavedLog {
    /// Returns an empty log in `file`, and the cursor for [`Self::record`]. `None` if the window has no position.
    pub(crate) fn new(file: File, bytes_max: u64, relay: &Relay) -> Option<(Self, ReadCursor)> {
        let cursor = relay.seek(relay.stats().first?, None).ok()?;
        let log = Self {
            file,
            bytes_max,
            generation: cursor.generation,
            state: Mutex::new(State {
                groups: Vec::new(),
                end: (Revision::ZERO, 0),
                idle_timeout: IDLE_TIMEOUT_MIN,
                last_use: Instant::now(),
                has_ended: false,
            }),
        };
        Some((log, cursor))
    }

    /// Notes the start of a download of `database_bytes`.
    pub(crate) fn add_download(&self, database_bytes: u64) {
        let restore_time = Duration::from_secs(database_bytes / RESTORE_BYTES_PER_SECOND);
        self.state.lock().idle_timeout = IDLE_TIMEOUT_MIN + restore_time;
        self.keep();
    }

    fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.last_use.elapsed() >= state.idle_timeout
    }

    /// Records that a standby is still copying, which postpones the idle timeout.
    pub(crate) fn keep(&self) {
        self.state.lock().last_use = Instant::now();
    }

    /// Whether batches are still appended. A reader can keep the file open after the recording has ended.
    pub(crate) fn is_recording(&self) -> bool {
        !self.state.lock().has_ended
    }

    /// Appends the window's batches until no copy has used the log for a while.
    ///
    /// # Errors
    /// The file cannot grow, or the window has lost the next batch.
    pub(crate) async fn record(
        self: &Arc<Self>,
        relay: &Relay,
        cursor: ReadCursor,
    ) -> io::Result<()> {
        let result = self.copy(relay, cursor).await;
        self.state.lock().has_ended = true;
        result
    }

    async fn copy(self: &Arc<Self>, relay: &Relay, mut cursor: ReadCursor) -> io::Result<()> {
        while !self.is_idle() {
            let mut batches = Vec::new();
            relay
                .read(&mut cursor, WRITE_BYTES, &mut batches)
                .map_err(|_| io::Error::other("the disk is slower than the log"))?;
            let bytes: usize = batches.iter().map(|batch| batch.frame().len()).sum();
            if bytes > 0 {
                let this = self.clone();
                tokio::task::spawn_blocking(move || this.append(&batches)).await??;
            }
            if bytes < WRITE_BYTES / 2 {
                sleep(WRITE_INTERVAL).await;
            }
        }
        Ok(())
    }

    fn append(&self, batches: &[Batch]) -> io::Result<()> {
        let (mut last, start) = self.state.lock().end;
        let mut groups = Vec::new();
        let mut buffer = Vec::new();
        for batch in batches {
            let offset = start + buffer.len() as u64;
            groups.extend(batch.start().map(|_| (batch.first(), offset)));
            buffer.extend((batch.frame().len() as u64).to_le_bytes());
            buffer.extend_from_slice(batch.frame());
            last = last.max(batch.last());
        }
        let end = start + buffer.len() as u64;
        if end > self.bytes_max {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write_all_at(&buffer, start)?;
        let state = &mut *self.state.lock();
        state.groups.append(&mut groups);
        state.end = (last, end);
        Ok(())
    }

    /// Returns a reader that starts at or before `from`, if the file has that revision of the relay's log.
    pub(crate) fn open(self: &Arc<Self>, from: Revision, relay: &Relay) -> Option<SavedLogReader> {
        let state = self.state.lock();
        let (_, offset) = state.groups.iter().rfind(|(first, _)| *first <= from)?;
        if from > state.end.0 || self.generation != relay.generation() {
            return None;
        }
        Some(SavedLogReader {
            log: self.clone(),
            offset: *offset,
            decoder: Decoder::new(),
        })
    }

    fn read(&self, offset: u64) -> io::Result<Bytes> {
        let mut length = [0; LENGTH_BYTES as usize];
        self.file.read_exact_at(&mut length, offset)?;
        let mut frame = vec![0; u64::from_le_bytes(length) as usize];
        self.file.read_exact_at(&mut frame, offset + LENGTH_BYTES)?;
        Ok(frame.into())
    }
}

/// Reads a [`SavedLog`] in order.
pub(crate) struct SavedLogReader {
    log: Arc<SavedLog>,
    offset: u64,
    decoder: Decoder,
}

impl SavedLogReader {
    /// Returns the commits of the next batch, or `None` at the end of the file. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Commit>>, LogError> {
        self.log.keep();
        let offset = self.offset;
        if offset >= self.log.state.lock().end.1 {
            return Ok(None);
        }
        let log = self.log.clone();
        let frame = tokio::task::spawn_blocking(move || log.read(offset)).await;
        let frame = frame.map_err(unavailable)?.map_err(unavailable)?;
        self.offset += LENGTH_BYTES + frame.len() as u64;
        let batch = Batch::parse(frame).map_err(unavailable)?;
        self.decoder.decode(&batch).map(Some).map_err(unavailable)
    }
}

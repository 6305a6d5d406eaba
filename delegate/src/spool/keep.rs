//! One database that is kept: the file, what fills it, who reads it.
//!
//! Invariant: a reader is given only bytes that are written.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use meridian_home::cluster::SnapshotDownload;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Read and written at once, for each reader and for the writer.
const BLOCK_BYTES: usize = 1 << 20;

/// For how long it stays after its last reader: one that was cut off has found its way back, or been
/// started again by a person.
const IDLE: Duration = Duration::from_secs(3600);

/// How far the file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Filled {
    /// Bytes that are written.
    To(u64),
    /// No more will come.
    Failed,
}

pub(super) struct Kept {
    pub(super) id: u64,
    pub(super) size: u64,
    file: Arc<File>,
    filled: watch::Receiver<Filled>,
    readers: Arc<Mutex<Readers>>,
}

struct Readers {
    now: usize,
    last: Instant,
}

/// A reader, counted while this lives.
pub(super) struct Reading(Arc<Mutex<Readers>>);

impl Drop for Reading {
    fn drop(&mut self) {
        let mut readers = self.0.lock();
        readers.now -= 1;
        readers.last = Instant::now();
    }
}

impl Kept {
    pub(super) fn new(file: File, size: u64) -> (Arc<Self>, Filling) {
        let (tell, filled) = watch::channel(Filled::To(0));
        let file = Arc::new(file);
        let now = Instant::now();
        let kept = Self {
            // Zero says that nothing was begun.
            id: fastrand::u64(1..),
            size,
            file: Arc::clone(&file),
            filled,
            readers: Arc::new(Mutex::new(Readers { now: 0, last: now })),
        };
        let generation = Filling {
            file,
            size,
            at: 0,
            tell,
        };
        (Arc::new(kept), generation)
    }

    pub(super) fn reading(&self) -> Reading {
        self.readers.lock().now += 1;
        Reading(Arc::clone(&self.readers))
    }

    pub(super) fn has_failed(&self) -> bool {
        // What has stopped filling without an end has failed too.
        match *self.filled.borrow() {
            Filled::To(at) => at < self.size && self.filled.has_changed().is_err(),
            Filled::Failed => true,
        }
    }

    /// Whether a request for a new snapshot gets this one: only while it is being written or read.
    pub(super) fn is_shared(&self) -> bool {
        let comes = *self.filled.borrow() != Filled::To(self.size);
        comes || self.readers.lock().now > 0
    }

    pub(super) fn is_idle(&self) -> bool {
        let readers = self.readers.lock();
        readers.now == 0 && (self.has_failed() || readers.last.elapsed() > IDLE)
    }

    /// The bytes from `at` on that are there, waited for; none if no more will come.
    pub(super) async fn read(&self, at: u64) -> Option<Bytes> {
        let mut filled = self.filled.clone();
        let there = filled.wait_for(|filled| match filled {
            Filled::To(to) => *to > at,
            Filled::Failed => true,
        });
        let there: Option<Filled> = there.await.ok().map(|filled| *filled);
        let Some(Filled::To(to)) = there else {
            return None;
        };
        let bytes = usize::try_from(to - at).map_or(BLOCK_BYTES, |bytes| bytes.min(BLOCK_BYTES));
        let file = Arc::clone(&self.file);
        let reading = tokio::task::spawn_blocking(move || {
            let mut block = BytesMut::zeroed(bytes);
            file.read_exact_at(&mut block, at)?;
            io::Result::Ok(block.freeze())
        });
        match reading.await {
            Ok(Ok(block)) => Some(block),
            Ok(Err(error)) => {
                tracing::warn!(%error, "the kept database cannot be read");
                None
            }
            Err(_) => None,
        }
    }
}

/// What fills the file.
pub(super) struct Filling {
    file: Arc<File>,
    size: u64,
    at: u64,
    tell: watch::Sender<Filled>,
}

impl Filling {
    /// Writes what comes, to its end.
    pub(super) async fn run(mut self, first: Bytes, parts: SnapshotDownload) {
        if let Err(reason) = self.fill(first, parts).await {
            tracing::warn!(%reason, at = self.at, size = self.size,
                "the home's database did not come whole; readers begin again");
            self.tell.send_replace(Filled::Failed);
        }
    }

    async fn fill(&mut self, first: Bytes, mut parts: SnapshotDownload) -> Result<(), String> {
        let mut block = BytesMut::from(&first[..]);
        loop {
            let part = parts.next().await.map_err(|error| error.to_string())?;
            if let Some(part) = &part {
                block.extend_from_slice(&part.bytes);
            }
            if block.len() >= BLOCK_BYTES || part.is_none() {
                self.write(block.split().freeze()).await?;
            }
            if part.is_none() {
                break;
            }
        }
        match self.at == self.size {
            true => Ok(()),
            false => Err("it ended early".to_owned()),
        }
    }

    async fn write(&mut self, block: Bytes) -> Result<(), String> {
        let (file, at, bytes) = (Arc::clone(&self.file), self.at, block.len() as u64);
        if at + bytes > self.size {
            return Err("it is larger than it said".to_owned());
        }
        let writing = tokio::task::spawn_blocking(move || file.write_all_at(&block, at));
        let written = writing.await.map_err(|error| error.to_string())?;
        written.map_err(|error| error.to_string())?;
        self.at += bytes;
        self.tell.send_replace(Filled::To(self.at));
        Ok(())
    }
}

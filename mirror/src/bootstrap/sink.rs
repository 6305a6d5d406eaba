//! Writing a download to its file, and hashing it, beside its arrival.
//!
//! Invariant: memory is a few blocks whatever the size; the hash covers the file from its begin, also
//! the part that was there before.

use std::{
    fs::File,
    io::{Read, Seek, SeekFrom, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use tokio::{sync::mpsc, task::JoinHandle};

use super::{BootstrapError, source::HASH_BYTES};

/// Written at once; two more wait: 3 MiB in all.
const BLOCK_BYTES: usize = 1 << 20;
const BLOCKS_WAITING_MAX: usize = 2;

/// The end of a download.
pub(super) struct Written {
    /// Of the database, computed here.
    pub(super) sha256: [u8; 32],
    /// The last bytes of the file: the same, computed by etcd.
    pub(super) told: [u8; 32],
}

/// Takes bytes, in order.
pub(super) struct Sink {
    blocks: mpsc::Sender<Bytes>,
    block: BytesMut,
    writer: JoinHandle<Result<Writer, BootstrapError>>,
}

impl Sink {
    /// Goes on at `offset` of a file that will have `size` bytes.
    pub(super) fn open(path: &Path, offset: u64, size: u64) -> Self {
        let (blocks, mut arriving) = mpsc::channel::<Bytes>(BLOCKS_WAITING_MAX);
        let path = path.to_owned();
        let writer = tokio::task::spawn_blocking(move || {
            let mut writer = Writer::open(path, offset, size)?;
            while let Some(block) = arriving.blocking_recv() {
                writer.write(&block)?;
            }
            writer.settle()?;
            Ok(writer)
        });
        Self {
            blocks,
            block: BytesMut::new(),
            writer,
        }
    }

    /// Takes what has arrived; waits while the disk is slower.
    pub(super) async fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            self.block.reserve(BLOCK_BYTES - self.block.len());
            let (now, later) = bytes.split_at(bytes.len().min(BLOCK_BYTES - self.block.len()));
            self.block.extend_from_slice(now);
            bytes = later;
            if self.block.len() == BLOCK_BYTES {
                self.flush().await;
            }
        }
    }

    async fn flush(&mut self) {
        let block = self.block.split().freeze();
        // A writer that has failed says why when it is settled.
        let _ = self.blocks.send(block).await;
    }

    /// Everything that was pushed is on disk; the bytes that are there now.
    pub(super) async fn settle(mut self) -> Result<Writer, BootstrapError> {
        if !self.block.is_empty() {
            self.flush().await;
        }
        let Self { blocks, writer, .. } = self;
        drop(blocks);
        writer.await.expect("the writer does not panic")
    }
}

/// A file with a hash under way.
pub(super) struct Writer {
    path: PathBuf,
    file: File,
    digest: Context,
    at: u64,
    /// The database without its hash.
    database_bytes: u64,
    tail: Vec<u8>,
}

impl Writer {
    fn open(path: PathBuf, offset: u64, size: u64) -> Result<Self, BootstrapError> {
        let open = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path);
        let file = open.map_err(|error| BootstrapError::io(&path, error))?;
        let mut writer = Self {
            path,
            file,
            digest: Context::new(&SHA256),
            at: 0,
            database_bytes: size.saturating_sub(HASH_BYTES),
            tail: Vec::new(),
        };
        writer
            .reread(offset)
            .map_err(|error| BootstrapError::io(&writer.path, error))?;
        Ok(writer)
    }

    /// Hashes what is there.
    fn reread(&mut self, offset: u64) -> std::io::Result<()> {
        self.file.set_len(offset)?;
        let mut block = vec![0; BLOCK_BYTES];
        while self.at < offset {
            let read = self.file.read(&mut block)?;
            if read == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            self.note(&block[..read]);
        }
        self.file.seek(SeekFrom::Start(offset))?;
        Ok(())
    }

    fn note(&mut self, bytes: &[u8]) {
        let missing = self.database_bytes.saturating_sub(self.at);
        let of_database = usize::try_from(missing).map_or(bytes.len(), |n| n.min(bytes.len()));
        self.digest.update(&bytes[..of_database]);
        // What is not of the database is the hash: as many bytes, or the download is refused.
        let room = (HASH_BYTES as usize).saturating_sub(self.tail.len());
        let rest = &bytes[of_database..];
        self.tail.extend(&rest[..rest.len().min(room)]);
        self.at += bytes.len() as u64;
    }

    fn write(&mut self, block: &[u8]) -> Result<(), BootstrapError> {
        self.file
            .write_all(block)
            .map_err(|error| BootstrapError::io(&self.path, error))?;
        self.note(block);
        Ok(())
    }

    fn settle(&mut self) -> Result<(), BootstrapError> {
        let synced = self.file.sync_data();
        synced.map_err(|error| BootstrapError::io(&self.path, error))
    }

    /// Bytes that are there.
    pub(super) fn at(&self) -> u64 {
        self.at
    }

    /// The hashes, if the file is whole.
    pub(super) fn finish(self) -> Option<Written> {
        let told = self.tail.try_into().ok()?;
        let whole = self.at == self.database_bytes + HASH_BYTES;
        let sha256 = bytes_of(self.digest);
        whole.then_some(Written { sha256, told })
    }
}

/// Hashes of a snapshot's file.
pub(super) struct Hashes {
    /// Of the database: what stands behind it in the file.
    pub(super) database: [u8; 32],
    /// Of the file with that: what `sha256sum` tells.
    pub(super) file: [u8; 32],
}

/// Those of a file whose database has so many bytes, read in blocks.
pub(super) fn sha256(file: &mut File, bytes: u64) -> std::io::Result<Hashes> {
    let mut digest = Context::new(&SHA256);
    file.seek(SeekFrom::Start(0))?;
    let mut rest = file.take(bytes);
    let mut block = vec![0; BLOCK_BYTES];
    let mut hashed = 0;
    loop {
        match rest.read(&mut block)? {
            0 if hashed == bytes => break,
            0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
            read => {
                digest.update(&block[..read]);
                hashed += read as u64;
            }
        }
    }
    let database = bytes_of(digest.clone());
    digest.update(&database);
    let file = bytes_of(digest);
    Ok(Hashes { database, file })
}

fn bytes_of(digest: Context) -> [u8; 32] {
    let digest = digest.finish();
    digest.as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

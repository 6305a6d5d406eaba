//! Saves the lost tail in the state directory, because etcd drops it at its next compaction.
//!
//! There is one file per divergence, named after the first lost revision, with one revision per line. It is
//! appended to for as long as clients write to the former home. It can be incomplete; readers count.

use std::{
    io,
    path::{Path, PathBuf},
};

use meridian_home::cluster::Cluster;
use meridian_keyspace::Revision;
use tokio::{
    fs::File,
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, BufWriter},
};

use super::{LostRevision, LostTailError, PAGE_REVISIONS, history::History};

/// A million lost revisions of a kilobyte each.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 30;

/// A position in the file.
#[derive(Clone, Debug)]
pub(in crate::site) struct Cursor {
    pub(super) path: PathBuf,
    bytes: u64,
    /// The revision after the last one before this position.
    pub(super) next: Revision,
}

impl Cursor {
    /// The start of the file for the tail from `base` on.
    pub(super) fn start(dir: &Path, base: Revision) -> Self {
        Self {
            path: dir.join(format!("lost-tail-{base}.jsonl")),
            bytes: 0,
            next: base,
        }
    }

    /// Moves from the start of the file to the end of its last complete line.
    pub(super) async fn seek_end(self) -> Result<Self, LostTailError> {
        let Some(mut reader) = FileReader::open(self.clone()).await? else {
            return Ok(self);
        };
        while reader.next().await?.is_some() {}
        Ok(reader.cursor)
    }

    /// Appends the revisions up to `last`. The cursor moves only once they are on disk.
    pub(super) async fn append(
        &mut self,
        cluster: &Cluster,
        last: Revision,
        bytes_max: u64,
    ) -> Result<(), LostTailError> {
        if self.next > last {
            return Ok(());
        }
        if self.bytes >= bytes_max {
            return Err(LostTailError::TooLarge(self.path.clone()));
        }
        let mut history = History::open_remaining(cluster, (self.next, last)).await?;
        let failed = |error| self.failed(&error);
        let file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&self.path)
            .await
            .map_err(failed)?;
        // Removes what an interrupted append has left.
        file.set_len(self.bytes).await.map_err(failed)?;
        let (mut file, mut end) = (BufWriter::new(file), self.clone());
        'pages: while let Some(page) = history.next().await? {
            for lost in page {
                let mut line =
                    serde_json::to_vec(&lost).expect("numbers and texts have a JSON form");
                line.push(b'\n');
                file.write_all(&line).await.map_err(failed)?;
                end.advance(&line, &lost);
                if end.bytes >= bytes_max {
                    break 'pages;
                }
            }
        }
        file.flush().await.map_err(failed)?;
        file.get_ref().sync_all().await.map_err(failed)?;
        *self = end;
        Ok(())
    }

    fn advance(&mut self, line: &[u8], lost: &LostRevision) {
        self.bytes += line.len() as u64;
        self.next = Revision::new(lost.revision).next();
    }

    fn failed(&self, error: &io::Error) -> LostTailError {
        LostTailError::Disk {
            path: self.path.clone(),
            reason: error.to_string(),
        }
    }
}

/// Reads the file.
pub(super) struct FileReader {
    pub(super) cursor: Cursor,
    file: BufReader<File>,
}

impl FileReader {
    /// Opens the file at whose start `cursor` is; none if it does not exist.
    pub(super) async fn open(cursor: Cursor) -> Result<Option<Self>, LostTailError> {
        match File::open(&cursor.path).await {
            Ok(file) => Ok(Some(Self {
                cursor,
                file: BufReader::new(file),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(cursor.failed(&error)),
        }
    }

    /// Returns the next page, or none at the end. Damaged lines are skipped.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<LostRevision>>, LostTailError> {
        let mut page = Vec::new();
        while page.len() < PAGE_REVISIONS {
            let mut line = Vec::new();
            let read = self.file.read_until(b'\n', &mut line).await;
            read.map_err(|error| self.cursor.failed(&error))?;
            if !line.ends_with(b"\n") {
                break;
            }
            match serde_json::from_slice(&line) {
                Ok(lost) => {
                    self.cursor.advance(&line, &lost);
                    page.push(lost);
                }
                Err(_) => self.cursor.bytes += line.len() as u64,
            }
        }
        Ok((!page.is_empty()).then_some(page))
    }
}

#[cfg(test)]
mod tests;

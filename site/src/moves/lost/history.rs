//! Reads lost revisions from etcd's history, and stores them in a file that outlasts a compaction.
//!
//! Lost revisions exist only in a former home's cluster after a failover. There is one file per divergence, named after the first
//! lost revision, with one revision per line of JSON. The hub appends to the file for as long as clients write to the former home.
//! The file lacks any revision that etcd compacted before it was saved, so a reader must compare the number of revisions that it
//! has read with the number that was lost.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, BufRead, BufReader, Seek, SeekFrom, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use futures_util::StreamExt;
use meridian_advice::Advice;
use meridian_format::{Format, FormatError};
use meridian_home::{RangeChanges, WatchError, cluster::Cluster};
use meridian_keyspace::{Change, Event, KeyRange, Record, Revision};
use meridian_runtime::spawn_blocking;
use serde::{Deserialize, Serialize};

use crate::role::record::with_timeout;

/// The format of each line.
const FORMAT: Format = Format::UNMARKED;

const PAGE_REVISIONS: usize = 256;

/// The size limit of a file: a million lost revisions of a kilobyte each.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 30;

/// A revision that the new home does not have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRevision {
    /// The revision number, which the new home uses for a different change.
    #[serde(rename = "revision")]
    pub revision: i64,
    /// Always `None`, because etcd stores no times. Part of the export format.
    #[serde(rename = "time_unix")]
    pub time_unix: Option<u64>,
    /// The changed keys, in order.
    #[serde(rename = "keys")]
    pub keys: Vec<LostKey>,
}

/// One change in a lost revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostKey {
    /// The key.
    #[serde(rename = "key")]
    pub key: Blob,
    /// The previous value. `None` if the key did not exist or its history is compacted.
    #[serde(rename = "old")]
    pub old: Option<Blob>,
    /// The new value. `None` for a delete.
    #[serde(rename = "new")]
    pub new: Option<Blob>,
    /// Whether the key has changed at the new home since. `None` if the lookup failed.
    #[serde(rename = "overwritten")]
    pub overwritten: Option<bool>,
}

/// A key or value. In JSON it is a string if it is UTF-8, and `{"base64": "…"}` otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "JsonBlob", try_from = "JsonBlob")]
pub struct Blob(pub Vec<u8>);

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum JsonBlob {
    Text(String),
    Base64 {
        #[serde(rename = "base64")]
        base64: String,
    },
}

impl From<Blob> for JsonBlob {
    fn from(blob: Blob) -> Self {
        match String::from_utf8(blob.0) {
            Ok(text) => Self::Text(text),
            Err(error) => Self::Base64 {
                base64: BASE64_STANDARD.encode(error.as_bytes()),
            },
        }
    }
}

impl TryFrom<JsonBlob> for Blob {
    type Error = base64::DecodeError;

    fn try_from(json: JsonBlob) -> Result<Self, Self::Error> {
        match json {
            JsonBlob::Text(text) => Ok(Self(text.into_bytes())),
            JsonBlob::Base64 { base64 } => BASE64_STANDARD.decode(base64).map(Self),
        }
    }
}

/// Why the lost tail cannot be listed or saved.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum LostTailError {
    #[error("this site's etcd has not diverged from the home")]
    NotDiverged,
    #[error("this site's etcd has revisions that did not come from a home: {0}")]
    Foreign(String),
    #[error("this site's etcd compacted the lost revisions up to {0} before they were saved")]
    Compacted(Revision),
    #[error("cannot read this site's etcd: {0}")]
    Cluster(String),
    #[error("what only this site has is not known, because its etcd cannot be read: {0}")]
    Unknown(String),
    #[error("cannot access {0}: {1}")]
    Disk(PathBuf, io::Error),
    #[error("line {} of {} {}", .1, .0.display(), line_problem(.2))]
    BadLine(PathBuf, u64, FormatError),
    #[error("{0} has reached its size limit; further lost writes are not saved")]
    TooLarge(PathBuf),
    #[error("{0} revisions are lost, but etcd compacted {1} of them before they were saved")]
    Incomplete(i64, i64),
    #[error("lost revision {0} is not saved")]
    NotSaved(i64),
    #[error("this site has not determined yet which region is the home")]
    NoTopology,
    #[error("the home has compacted this cluster's revision, so the two cannot be compared")]
    NotComparable,
}

/// The parser sees one line at a time, so the position in its error would mislead.
fn line_problem(error: &FormatError) -> String {
    match error {
        FormatError::Newer { .. } => error.to_string(),
        FormatError::Damaged { .. } => "is damaged".to_owned(),
    }
}

impl LostTailError {
    /// Returns advice for the operator.
    pub fn fix(&self) -> String {
        let fix = match self {
            Self::NotDiverged => "Run this against the hub of the former home",
            Self::Foreign(_) | Self::Compacted(_) | Self::Incomplete(..) | Self::NotSaved(_) => {
                "Read the current values with etcdctl, or take a snapshot, before you rebuild this site"
            }
            Self::TooLarge(_) => {
                &format!("Run `{}` before etcd compacts", Advice::LostWritesExport)
            }
            Self::NotComparable => {
                "If the home was restored from a backup, this cluster may have newer writes: keep its data directory"
            }
            Self::NoTopology => "Check the links to the other sites, then retry",
            Self::Cluster(_) | Self::Unknown(_) => {
                "Start this site's etcd with its old data directory, then retry"
            }
            Self::BadLine(.., FormatError::Newer { .. }) => "Run the release that has written it",
            Self::BadLine(.., FormatError::Damaged { .. }) => {
                "Move the file away and keep it: each of its other lines is one lost revision. The hub saves again what its etcd still has"
            }
            Self::Disk(..) => "Free space in the node's directory or fix its permissions",
        };
        fix.to_owned()
    }
}

impl From<WatchError> for LostTailError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Compacted { compacted } => Self::Compacted(compacted),
            WatchError::Call(error) => Self::Cluster(error.to_string()),
        }
    }
}

/// Reads a range of revisions from etcd's history, through a watch.
pub(super) struct History {
    changes: RangeChanges,
    buffer: VecDeque<Change>,
    complete_to: Revision,
    last: Revision,
}

impl History {
    /// Opens the revisions from `base` to `last`. It reads the first batch at once, because etcd reports a compaction only in the
    /// first response of a watch.
    pub(super) async fn open(
        cluster: &Cluster,
        (base, last): (Revision, Revision),
    ) -> Result<Self, LostTailError> {
        let everything = KeyRange::from_wire(&[0], &[0]);
        let changes = with_timeout(cluster.home().watch_range(everything, base)).await?;
        let mut history = Self {
            changes,
            buffer: VecDeque::new(),
            complete_to: base.previous(),
            last,
        };
        history.fill().await?;
        Ok(history)
    }

    /// Like [`History::open`], but skips revisions that have been compacted.
    pub(super) async fn open_remaining(
        cluster: &Cluster,
        (base, last): (Revision, Revision),
    ) -> Result<Self, LostTailError> {
        match Self::open(cluster, (base, last)).await {
            Err(LostTailError::Compacted(compacted)) => {
                Self::open(cluster, (compacted.next(), last)).await
            }
            opened => opened,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Vec<LostRevision>>, LostTailError> {
        self.fill().await?;
        if self.buffer.is_empty() {
            return Ok(None);
        }
        let page = self.buffer.len().min(PAGE_REVISIONS);
        Ok(Some(self.buffer.drain(..page).map(lost_revision).collect()))
    }

    async fn fill(&mut self) -> Result<(), LostTailError> {
        let ended = || LostTailError::Cluster("the watch ended early".to_owned());
        while self.buffer.is_empty() && self.complete_to < self.last {
            let next = with_timeout(async { self.changes.next().await.transpose() });
            let progress = next.await?.ok_or_else(ended)?;
            self.complete_to = progress.complete_to;
            let changes = progress.changes.into_iter();
            self.buffer
                .extend(changes.filter(|change| change.revision <= self.last));
        }
        Ok(())
    }
}

fn lost_revision(change: Change) -> LostRevision {
    LostRevision {
        revision: change.revision.get(),
        time_unix: None,
        keys: change.events.iter().map(lost_key).collect(),
    }
}

fn lost_key(event: &Event) -> LostKey {
    let value = |record: &Record| Blob(record.fields().value.to_vec());
    let is_delete = event.record.is_tombstone();
    LostKey {
        key: Blob(event.record.key().to_vec()),
        old: event.previous.as_ref().map(value),
        new: if is_delete {
            None
        } else {
            Some(value(&event.record))
        },
        overwritten: None,
    }
}

/// A position in a file of lost revisions.
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    pub(super) path: PathBuf,
    bytes: u64,
    lines: u64,
    /// The next revision to read or append.
    pub(super) next: Revision,
}

impl Cursor {
    /// Returns the start of the file in `dir` for the lost revisions from `base` on.
    pub(super) fn start(dir: &Path, base: Revision) -> Self {
        Self::start_of(dir.join(format!("lost-tail-{base}.jsonl")), base)
    }

    pub(super) fn start_of(path: PathBuf, base: Revision) -> Self {
        Self {
            path,
            bytes: 0,
            lines: 0,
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
        let file = self.on_disk(|cursor| {
            let file = File::options()
                .create(true)
                .append(true)
                .mode(0o600)
                .open(&cursor.path)?;
            // Cut off whatever an interrupted append has left after the cursor.
            file.set_len(cursor.bytes)?;
            Ok(Arc::new(file))
        });
        let file = file.await?;
        let mut end = self.clone();
        while end.bytes < bytes_max
            && let Some(page) = history.next().await?
        {
            let mut lines = Vec::new();
            for lost in page {
                let mut line =
                    serde_json::to_vec(&lost).expect("serializing plain data cannot fail");
                line.push(b'\n');
                lines.extend_from_slice(&line);
                end.advance(&line, &lost);
                if end.bytes >= bytes_max {
                    break;
                }
            }
            let mut file = file.clone();
            self.on_disk(move |_| file.write_all(&lines)).await?;
        }
        self.on_disk(move |_| file.sync_all()).await?;
        *self = end;
        Ok(())
    }

    fn advance(&mut self, line: &[u8], lost: &LostRevision) {
        self.bytes += line.len() as u64;
        self.lines += 1;
        self.next = Revision::new(lost.revision).next();
    }

    /// Runs `work` on a blocking thread, with a copy of this cursor.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, LostTailError> {
        let cursor = self.clone();
        let result = spawn_blocking(move || work(cursor)).await;
        let result = result.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| LostTailError::Disk(self.path.clone(), error))
    }

    /// Reads a page and moves past it. A page ends before a line that cannot be read, and the next call fails. Blocks.
    fn read_page(&mut self, file: &File) -> Result<Vec<LostRevision>, LostTailError> {
        let path = self.path.clone();
        let failed = |error| LostTailError::Disk(path.clone(), error);
        let mut file = BufReader::new(file);
        file.seek(SeekFrom::Start(self.bytes)).map_err(failed)?;
        let mut page = Vec::new();
        while page.len() < PAGE_REVISIONS {
            let mut line = Vec::new();
            file.read_until(b'\n', &mut line).map_err(failed)?;
            // An interrupted append leaves a line without an end. The next append writes that revision again.
            if !line.ends_with(b"\n") {
                break;
            }
            match FORMAT.decode(&line) {
                Ok(lost) => {
                    self.advance(&line, &lost);
                    page.push(lost);
                }
                Err(_) if !page.is_empty() => break,
                Err(error) => return Err(LostTailError::BadLine(path, self.lines + 1, error)),
            }
        }
        Ok(page)
    }
}

/// Reads a file of lost revisions in pages.
pub(super) struct FileReader {
    pub(super) cursor: Cursor,
    file: Arc<File>,
}

impl FileReader {
    /// Opens the file, if it exists.
    pub(super) async fn open(cursor: Cursor) -> Result<Option<Self>, LostTailError> {
        let opened = cursor.on_disk(|cursor| match File::open(&cursor.path) {
            Ok(file) => Ok(Some(Self {
                cursor,
                file: file.into(),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        });
        opened.await
    }

    /// Returns the next page, or `None` at the end. Not cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<LostRevision>>, LostTailError> {
        let file = self.file.clone();
        let read = self
            .cursor
            .on_disk(move |mut cursor| Ok((cursor.read_page(&file), cursor)));
        let (page, cursor) = read.await?;
        let page = page?;
        self.cursor = cursor;
        Ok(if page.is_empty() { None } else { Some(page) })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_embedded::EmbeddedHome;
    use meridian_home::cluster::{Cluster, WriteOp};
    use meridian_keyspace::LeaseId;
    use meridian_runtime::TaskGroup;
    use tempfile::TempDir;

    use super::*;

    /// The number of lost revisions: more than a page.
    const WRITES: usize = PAGE_REVISIONS + 20;

    async fn cluster(tasks: &TaskGroup) -> (Cluster, Revision, Revision) {
        let home = EmbeddedHome::start(tasks);
        let cluster = Cluster::new(home, None);
        let mut revisions = Vec::new();
        for n in 0..WRITES {
            let put = WriteOp::Put {
                key: Bytes::from_static(b"key\xff"),
                value: format!("{n}").into(),
                lease: LeaseId::NONE,
            };
            let header = cluster.transact(&[], &[put]).await.unwrap().header;
            revisions.push(header.revision);
        }
        (cluster, revisions[0], revisions[WRITES - 1])
    }

    async fn read(start: &Cursor) -> Vec<LostRevision> {
        let mut reader = FileReader::open(start.clone()).await.unwrap().unwrap();
        let mut all = Vec::new();
        while let Some(page) = reader.next().await.unwrap() {
            all.extend(page);
        }
        all
    }

    #[tokio::test]
    async fn the_file_is_bounded_and_is_continued_after_a_torn_write() {
        let dir = TempDir::new().unwrap();
        let tasks = TaskGroup::root("reader");
        let (cluster, base, last) = cluster(&tasks).await;
        let start = Cursor::start(dir.path(), base);
        let mut end = start.clone().seek_end().await.unwrap();
        end.append(&cluster, last, 1).await.unwrap();
        let full = end.append(&cluster, last, 1).await;
        std::assert_matches!(full, Err(LostTailError::TooLarge(_)));
        let torn = std::fs::read_to_string(&start.path).unwrap() + "{\"revis";
        std::fs::write(&start.path, torn).unwrap();
        assert_eq!(read(&start).await.len(), 1);

        let mut end = start.clone().seek_end().await.unwrap();
        end.append(&cluster, last, FILE_BYTES_MAX).await.unwrap();
        let all = read(&start).await;
        assert_eq!(all.len(), WRITES);
        assert_eq!(all[WRITES - 1].revision, last.get());
        let second = &all[1].keys[0];
        assert_eq!(second.key.0, b"key\xff");
        assert_eq!(second.old, Some(Blob("0".into())));
        assert_eq!(second.new, Some(Blob("1".into())));
        drop(cluster);
        tasks.stop(std::time::Duration::from_secs(10)).await;
    }

    #[tokio::test]
    async fn bad_line_is_reported_after_the_lines_before_it_and_is_never_cut_off() {
        let dir = TempDir::new().unwrap();
        let start = Cursor::start(dir.path(), Revision::new(5));
        let line =
            |revision| format!("{{\"revision\":{revision},\"time_unix\":null,\"keys\":[]}}\n");
        for (bad, problem) in [
            ("\0\0\n", "is damaged"),
            (
                "{\"format\":3}\n",
                "has format 3, but this release reads only formats up to 2",
            ),
        ] {
            std::fs::write(&start.path, line(5) + bad + &line(7)).unwrap();
            let mut reader = FileReader::open(start.clone()).await.unwrap().unwrap();
            assert_eq!(reader.next().await.unwrap().unwrap().len(), 1);
            let error = reader.next().await.unwrap_err().to_string();
            let expected = format!("line 2 of {} {problem}", start.path.display());
            assert_eq!(error, expected);
            assert!(start.clone().seek_end().await.is_err());
        }
    }
}

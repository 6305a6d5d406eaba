//! The files of a bootstrap, which creates a standby from a snapshot, and the state that lets an interrupted run resume.
//!
//! For a snapshot `FILE`, the download goes to `FILE.part`, the state to `FILE.part.json`, and `FILE.lock` keeps other runs out. A
//! step is recorded after it has completed. A temporary directory is recorded before it is created, so that the next run can remove
//! it.

use std::{
    collections::BTreeMap,
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use meridian_format::Format;
use meridian_revlog::Epoch;
use meridian_runtime::{replace_file, unix_secs};
use serde::{Deserialize, Serialize};

use super::error::{BootstrapError, Result, io_error};
use crate::retry::Retry;

const FORMAT: Format = Format::new("format", 3);

/// How long to wait for the lock. The restore process of a killed run may still hold it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Phase {
    #[default]
    #[serde(rename = "downloading")]
    Downloading,
    /// The checksum is verified, but the leases' TTLs may not have been extended yet.
    #[serde(rename = "downloaded")]
    Downloaded,
    #[serde(rename = "ready")]
    Ready,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct State {
    #[serde(rename = "format")]
    pub(super) format: u32,
    #[serde(rename = "phase")]
    pub(super) phase: Phase,
    /// The hub's id for the snapshot. `None` if it comes directly from etcd.
    #[serde(rename = "id")]
    pub(super) id: Option<u64>,
    #[serde(rename = "size")]
    pub(super) size: u64,
    /// The hash of the file, once it is ready.
    #[serde(rename = "sha256")]
    pub(super) sha256: Option<String>,
    #[serde(rename = "cluster_id")]
    pub(super) cluster_id: u64,
    /// The home's epoch when the snapshot was taken. The cluster id does not change when the home
    /// moves.
    #[serde(rename = "epoch")]
    pub(super) epoch: Option<Epoch>,
    /// Whether the run that fetched the snapshot completed.
    #[serde(rename = "is_complete")]
    pub(super) is_complete: bool,
    #[serde(rename = "started_unix")]
    pub(super) started_unix: u64,
    /// Temporary directories to remove.
    #[serde(rename = "temporary_dirs")]
    pub(super) temporary_dirs: Vec<PathBuf>,
    /// The data directories created so far.
    #[serde(rename = "restored")]
    pub(super) restored: BTreeMap<PathBuf, RestoredDir>,
}

impl State {
    pub(super) fn new(cluster_id: u64, epoch: Option<Epoch>) -> Self {
        Self {
            format: FORMAT.newest(),
            cluster_id,
            epoch,
            started_unix: unix_secs(),
            ..Self::default()
        }
    }
}

/// A data directory's files right after the restore. If they have changed, etcd has used it.
#[derive(Serialize, Deserialize)]
pub(super) struct RestoredDir {
    /// Identifies the snapshot, the member and the cluster.
    #[serde(rename = "origin")]
    pub(super) origin: String,
    #[serde(rename = "files")]
    files: BTreeMap<PathBuf, FileStamp>,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct FileStamp {
    #[serde(rename = "bytes")]
    bytes: u64,
    #[serde(rename = "changed_unix_ns")]
    changed_unix_ns: u64,
}

impl RestoredDir {
    pub(super) fn new(origin: String, dir: &Path) -> Result<Self> {
        let files = list_files(dir, Path::new("")).map_err(io_error(dir))?;
        Ok(Self { origin, files })
    }

    pub(super) fn is_unused(&self, dir: &Path) -> Result<bool> {
        Ok(Self::new(String::new(), dir)?.files == self.files)
    }
}

fn list_files(root: &Path, relative: &Path) -> io::Result<BTreeMap<PathBuf, FileStamp>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(root.join(relative))? {
        let entry = entry?;
        let path = relative.join(entry.file_name());
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            files.extend(list_files(root, &path)?);
        }
        let changed = metadata.modified()?.duration_since(SystemTime::UNIX_EPOCH);
        let stamp = FileStamp {
            bytes: metadata.len(),
            changed_unix_ns: changed.unwrap_or_default().as_nanos() as u64,
        };
        files.insert(path, stamp);
    }
    Ok(files)
}

/// The files of one bootstrap, locked against other processes.
pub(super) struct Files {
    /// The snapshot, once it is ready to restore.
    pub(super) ready: PathBuf,
    /// The snapshot while it is being downloaded and edited.
    pub(super) partial: PathBuf,
    state: PathBuf,
    lock: File,
}

impl Files {
    pub(super) async fn lock(snapshot: &Path) -> Result<Self> {
        let path = with_suffix(snapshot, ".lock");
        let lock = File::create(&path).map_err(io_error(&path))?;
        let try_lock = || async { lock.try_lock() };
        let retry = Retry::POLL.timeout(LOCK_TIMEOUT);
        match retry.run(try_lock, Result::is_err).await {
            Ok(()) => Ok(Self {
                ready: snapshot.to_owned(),
                partial: with_suffix(snapshot, ".part"),
                state: with_suffix(snapshot, ".part.json"),
                lock,
            }),
            Err(TryLockError::WouldBlock) => Err(BootstrapError::Busy(snapshot.to_owned())),
            Err(TryLockError::Error(error)) => Err(io_error(&path)(error)),
        }
    }

    /// Duplicates the lock for a child process. The lock is released when both processes have ended.
    pub(super) fn share_lock(&self) -> Result<File> {
        self.lock.try_clone().map_err(io_error(&self.ready))
    }

    /// Returns the saved state, unless its snapshot is gone.
    pub(super) fn load(&self) -> Result<Option<State>> {
        let Some(bytes) = ignore_missing(&self.state, |path| fs::read(path).map(Some))? else {
            return Ok(None);
        };
        let state: State = FORMAT.decode(&bytes).map_err(|error| {
            BootstrapError::State(error.explain(
                self.state.display(),
                "Delete it, and run this again to start over",
            ))
        })?;
        let is_ready = state.phase == Phase::Ready && self.ready.is_file();
        Ok((is_ready || self.partial.is_file()).then_some(state))
    }

    pub(super) fn save(&self, state: &State) -> Result<()> {
        let write = || replace_file(&self.state, &serde_json::to_vec_pretty(state)?);
        write().map_err(io_error(&self.state))
    }

    pub(super) fn downloaded_bytes(&self) -> u64 {
        fs::metadata(&self.partial).map_or(0, |metadata| metadata.len())
    }

    pub(super) fn idle_for(&self) -> Duration {
        let paths = [&self.state, &self.partial, &self.ready].into_iter();
        let last = paths.flat_map(|path| fs::metadata(path)?.modified()).max();
        last.map_or(Duration::ZERO, |at| at.elapsed().unwrap_or_default())
    }

    pub(super) fn remove_all(&self) -> Result<()> {
        let mut paths = [&self.state, &self.partial, &self.ready].into_iter();
        paths.try_for_each(|path| ignore_missing(path, fs::remove_file))
    }
}

pub(super) fn ignore_missing<'a, T: Default>(
    path: &'a Path,
    action: fn(&'a Path) -> io::Result<T>,
) -> Result<T> {
    match action(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result.map_err(io_error(path)),
    }
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.to_owned();
    path.as_mut_os_string().push(suffix);
    path
}

/// Checks the free space of the file system on which `path` will be created.
pub(super) fn check_space(path: &Path, needed: u64) -> Result<()> {
    let dir = path.ancestors().find(|dir| dir.is_dir());
    let dir = dir.unwrap_or(Path::new(".")).to_owned();
    let stats = rustix::fs::statvfs(&dir).map_err(|error| io_error(&dir)(error.into()))?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    if free < needed {
        return Err(BootstrapError::NoSpace { dir, needed, free });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn newer_or_damaged_state_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::lock(&dir.path().join("db")).await.unwrap();
        assert!(files.load().unwrap().is_none());
        for (contents, problem) in [(r#"{"format": 4}"#, "has format 4"), ("", "is damaged")] {
            fs::write(&files.state, contents).unwrap();
            let error = files.load().err().unwrap().to_string();
            assert!(
                error.contains(&format!("db.part.json {problem}")),
                "{error}"
            );
        }
    }
}

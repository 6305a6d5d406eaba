//! What a bootstrap has done so far, kept beside its file, so that it can simply be run again.
//!
//! Invariant: what is noted was done before it was noted; what is about to be left half done, a
//! directory under a name of its own, is noted before. One process at a time works on a file, and a
//! restore that outlived its process counts as that.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File, TryLockError},
    io::{self, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use serde::{Deserialize, Serialize};

use super::{BootstrapError, restored::Restored};

/// The format of the note.
const FORMAT: u32 = 2;

/// How far the file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Phase {
    /// Bytes are missing.
    Downloading,
    /// All there, as the hash says; leases are as they were at the home.
    Whole,
    /// Leases have their hold; ready to be restored.
    Ready,
}

/// The note.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) format: u32,
    pub(super) phase: Phase,
    /// By which the hub knows it; none for one straight from etcd.
    pub(super) id: Option<u64>,
    /// With the hash.
    pub(super) size: u64,
    /// Of the file, in hex; none before it is ready.
    pub(super) sha256: Option<String>,
    /// The cluster that it is of.
    pub(super) cluster_id: u64,
    /// The home's epoch when the snapshot was taken. The cluster id does not change when the home moves.
    #[serde(default)]
    pub(super) epoch: Option<u64>,
    /// Whether the run that fetched the snapshot completed.
    #[serde(default)]
    pub(super) is_complete: bool,
    /// When it was begun, seconds since 1970.
    pub(super) begun_unix: u64,
    /// Half restored directories, which are removed.
    pub(super) restoring: Vec<PathBuf>,
    /// Data directories that were made.
    pub(super) restored: BTreeMap<PathBuf, Restored>,
}

impl State {
    pub(super) fn new(id: Option<u64>, size: u64, cluster_id: u64) -> Self {
        Self {
            format: FORMAT,
            phase: Phase::Downloading,
            id,
            size,
            sha256: None,
            cluster_id,
            epoch: None,
            is_complete: false,
            begun_unix: now_unix(),
            restoring: Vec::new(),
            restored: BTreeMap::new(),
        }
    }

    /// Of a file that is ready.
    pub(super) fn ready(size: u64, sha256: String, cluster_id: u64) -> Self {
        Self {
            phase: Phase::Ready,
            sha256: Some(sha256),
            ..Self::new(None, size, cluster_id)
        }
    }

    /// The same, with the directories that an earlier run has noted.
    pub(super) fn after(self, earlier: Option<Self>) -> Self {
        let noted = earlier.map(|earlier| (earlier.restoring, earlier.restored));
        let (restoring, restored) = noted.unwrap_or_default();
        Self {
            restoring,
            restored,
            ..self
        }
    }

    pub(super) fn age(&self) -> Duration {
        Duration::from_secs(now_unix().saturating_sub(self.begun_unix))
    }
}

fn now_unix() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}

/// The files of one bootstrap, held for this process alone.
pub(super) struct Files {
    file: PathBuf,
    lock: File,
}

/// How long a run waits for the one before: killed, it may have left a restore that ends soon.
const LOCK_PATIENCE: Duration = Duration::from_secs(5);

/// Between two looks at the lock.
const LOCK_PAUSE: Duration = Duration::from_millis(50);

impl Files {
    /// Takes the files; refused while another process has them for longer than a moment.
    pub(super) async fn take(file: &Path) -> Result<Self, BootstrapError> {
        let lock = beside(file, ".lock");
        let held = File::create(&lock).map_err(|e| BootstrapError::io(&lock, e))?;
        let until = Instant::now() + LOCK_PATIENCE;
        loop {
            match held.try_lock() {
                Ok(()) => break,
                Err(TryLockError::WouldBlock) if Instant::now() < until => {
                    tokio::time::sleep(LOCK_PAUSE).await;
                }
                Err(TryLockError::WouldBlock) => return Err(BootstrapError::Busy(file.to_owned())),
                Err(TryLockError::Error(error)) => return Err(BootstrapError::io(&lock, error)),
            }
        }
        Ok(Self {
            file: file.to_owned(),
            lock: held,
        })
    }

    /// The lock, to be shared with a process that works for this one: it is free when both have
    /// ended.
    pub(super) fn lock(&self) -> Result<File, BootstrapError> {
        let shared = self.lock.try_clone();
        shared.map_err(|error| BootstrapError::io(&beside(&self.file, ".lock"), error))
    }

    /// The snapshot when it is ready.
    pub(super) fn ready(&self) -> &Path {
        &self.file
    }

    /// The snapshot until then.
    pub(super) fn part(&self) -> PathBuf {
        beside(&self.file, ".part")
    }

    fn note(&self) -> PathBuf {
        beside(&self.file, ".part.json")
    }

    /// What was done before, if its file is still there.
    pub(super) fn load(&self) -> Result<Option<State>, BootstrapError> {
        let note = self.note();
        let bytes = match fs::read(&note) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(BootstrapError::io(&note, error)),
        };
        // A note that cannot be read is of another release: begun anew.
        let state: Option<State> = serde_json::from_slice(&bytes).ok();
        Ok(state.filter(|state| {
            state.format == FORMAT
                && match state.phase {
                    Phase::Downloading | Phase::Whole => self.part().is_file(),
                    Phase::Ready => self.part().is_file() || self.file.is_file(),
                }
        }))
    }

    /// For how long nothing has been done about it.
    pub(super) fn idle(&self) -> Duration {
        let paths = [self.note(), self.part(), self.file.clone()];
        let changed = |path| fs::metadata(path).and_then(|seen| seen.modified()).ok();
        let last = paths.iter().filter_map(changed).max();
        last.map_or(Duration::ZERO, |at| at.elapsed().unwrap_or_default())
    }

    /// Notes what is so.
    pub(super) fn save(&self, state: &State) -> Result<(), BootstrapError> {
        let (note, new) = (self.note(), beside(&self.file, ".part.json.new"));
        let bytes = serde_json::to_vec_pretty(state).expect("a note is plain JSON");
        let write = || {
            let mut file = File::create(&new)?;
            file.write_all(&bytes)?;
            file.sync_data()?;
            fs::rename(&new, &note)
        };
        write().map_err(|error| BootstrapError::io(&note, error))
    }

    /// Removes everything; the lock stays.
    pub(super) fn forget(&self) -> Result<(), BootstrapError> {
        [self.note(), self.part(), self.file.clone()]
            .iter()
            .try_for_each(|path| remove(path))
    }

    /// Removes what an earlier run has downloaded: a file that was copied here takes its place.
    pub(super) fn forget_part(&self) -> Result<(), BootstrapError> {
        remove(&self.part())
    }
}

fn remove(path: &Path) -> Result<(), BootstrapError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(BootstrapError::io(path, error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// The path with something appended to its last name.
pub(super) fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

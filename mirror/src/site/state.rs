//! What a site keeps on disk: the highest epoch it has seen with the record it was known by, which
//! leases of its cluster have no hold on them, and whether a mirror found that cluster to be no copy.
//!
//! Invariant: the file is whole, the old one or the new one, whenever the machine stops; the epoch in
//! it never falls. A file that cannot be read is an error, never an empty one: a site that forgets an
//! epoch may serve a lower one.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use meridian_keyspace::LeaseId;
use meridian_revlog::topology::{EPOCH_MAX, Phase, Topology, Trust};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Its name.
const FILE: &str = "site.json";

/// Written, and renamed when it is whole.
const NEW: &str = "site.json.new";

/// The previous file, kept by a repair.
const BACKUP: &str = "site.json.bak";

/// The version that this release writes and reads.
const VERSION: u32 = 1;

/// What is in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    v: u32,
    /// The highest epoch.
    epoch: u64,
    /// The record that told of it: who is home, should the cluster have lost its own.
    #[serde(default)]
    record: Option<Topology>,
    /// Why its cluster is no copy of the home, since a mirror found that.
    #[serde(default)]
    no_copy: Option<String>,
    /// Leases with neither hold nor a TTL short enough to see it, and their TTL in seconds.
    #[serde(default)]
    unheld: BTreeMap<i64, i64>,
    /// The last epoch in which this site finished a promotion.
    #[serde(default)]
    promoted: u64,
}

impl Contents {
    /// Within an epoch, a later open record replaces this one: it may have a newer certificate. So does
    /// a hand-over: a former home must not lead again if the record in its cluster becomes unusable.
    fn is_older_than(&self, record: &Topology) -> bool {
        let is_later = self
            .record
            .as_ref()
            .is_none_or(|contents| record.supersedes(contents));
        record.epoch > self.epoch
            || (record.epoch == self.epoch
                && !matches!(record.phase, Phase::Fenced { .. })
                && is_later)
    }
}

/// Why the state cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The file cannot be opened or read, or a new one not written.
    #[error("the site's state in {path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// It is not what a site writes.
    #[error(
        "the state file {path} cannot be read: {reason}. Restore it, or run `meridian move repair`"
    )]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
}

/// The file. Cloning shares it.
#[derive(Clone, Debug)]
pub(super) struct StateFile {
    dir: PathBuf,
    contents: Arc<Mutex<Contents>>,
}

impl StateFile {
    /// Reads it; none yet is a site that has seen nothing.
    pub(super) fn open(dir: &Path) -> Result<Self, StateError> {
        let path = dir.join(FILE);
        let io = |source| StateError::Io {
            path: path.clone(),
            source,
        };
        fs::create_dir_all(dir).map_err(io)?;
        let contents = match fs::read(&path) {
            Ok(bytes) => parse(&path, &bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Contents {
                v: VERSION,
                ..Contents::default()
            },
            Err(error) => return Err(io(error)),
        };
        Ok(Self {
            dir: dir.to_owned(),
            contents: Arc::new(Mutex::new(contents)),
        })
    }

    /// Like [`StateFile::open`], but treats an unparsable file as empty.
    pub(super) fn open_for_repair(dir: &Path) -> Result<Self, StateError> {
        match Self::open(dir) {
            Err(StateError::Unreadable { .. }) => Ok(Self {
                dir: dir.to_owned(),
                contents: Arc::default(),
            }),
            opened => opened,
        }
    }

    /// Replaces the epoch and the record, after making a backup. The epoch is at least 1, so that
    /// the site does not start a new installation.
    pub(super) async fn reset(&self, record: Option<Topology>) -> Result<(), StateError> {
        if let Ok(bytes) = tokio::fs::read(self.dir.join(FILE)).await {
            let path = self.dir.join(BACKUP);
            let written = tokio::fs::write(&path, bytes).await;
            written.map_err(|source| StateError::Io { path, source })?;
        }
        self.update(move |contents| {
            contents.v = VERSION;
            contents.promoted = 0;
            contents.epoch = record.as_ref().map_or(1, |record| record.epoch);
            contents.record = record;
        })
        .await
    }

    /// Drops a record that is not authentic. A plausible epoch stays as a lower bound: it cannot
    /// make the site lead, and without it a former home could lead again.
    pub(super) fn verify(&self, trust: &Trust) {
        let mut contents = self.contents.lock();
        contents.record = contents
            .record
            .take()
            .and_then(|record| trust.read_state(record));
        match &contents.record {
            Some(record) => contents.epoch = record.epoch,
            None if contents.epoch > EPOCH_MAX => contents.epoch = 1,
            None => {}
        }
    }

    /// Whether [`StateFile::save_record`] would store `record`.
    pub(super) fn is_older_than(&self, record: &Topology) -> bool {
        self.contents.lock().is_older_than(record)
    }

    /// The highest epoch.
    pub(super) fn epoch(&self) -> u64 {
        self.contents.lock().epoch
    }

    /// The record that told of it.
    pub(super) fn record(&self) -> Option<Topology> {
        self.contents.lock().record.clone()
    }

    /// Why the site's cluster is no copy of the home; none if no mirror has found that, or one has begun
    /// anew since.
    pub(super) fn mismatch(&self) -> Option<String> {
        self.contents.lock().no_copy.clone()
    }

    /// Leases without a hold, and their TTL in seconds.
    pub(super) fn unheld(&self) -> BTreeMap<LeaseId, i64> {
        let contents = self.contents.lock();
        let unheld = contents.unheld.iter();
        unheld.map(|(id, ttl)| (LeaseId::new(*id), *ttl)).collect()
    }

    /// Keeps an epoch and its record; a lower one than it has changes nothing. When this returns it is
    /// on the disk.
    pub(super) async fn save_record(&self, record: Topology) -> Result<(), StateError> {
        self.update(move |contents| {
            if contents.is_older_than(&record) {
                contents.epoch = record.epoch;
                contents.record = Some(record);
            }
        })
        .await
    }

    /// Keeps whether the cluster is a copy: when there is no home to compare with, nobody can tell anew.
    pub(super) async fn save_mismatch(&self, reason: Option<String>) -> Result<(), StateError> {
        self.update(move |contents| contents.no_copy = reason).await
    }

    /// The last epoch in which this site finished a promotion.
    pub(super) fn promoted(&self) -> u64 {
        self.contents.lock().promoted
    }

    /// Stores that the promotion of `epoch` is finished.
    pub(super) async fn save_promoted(&self, epoch: u64) -> Result<(), StateError> {
        self.update(move |contents| contents.promoted = epoch).await
    }

    /// Keeps which leases have no hold.
    pub(super) async fn save_unheld(
        &self,
        unheld: BTreeMap<LeaseId, i64>,
    ) -> Result<(), StateError> {
        let unheld = unheld.iter().map(|(id, ttl)| (id.get(), *ttl)).collect();
        self.update(move |contents| contents.unheld = unheld).await
    }

    async fn update(
        &self,
        change: impl FnOnce(&mut Contents) + Send + 'static,
    ) -> Result<(), StateError> {
        let file = self.clone();
        let changing = tokio::task::spawn_blocking(move || {
            // For as long as it is written: what is written last is what was changed last.
            let mut contents = file.contents.lock();
            let mut next = contents.clone();
            change(&mut next);
            if next == *contents && file.dir.join(FILE).exists() {
                return Ok(());
            }
            let source = write(&file.dir, &next);
            let path = file.dir.join(FILE);
            source.map_err(|source| StateError::Io { path, source })?;
            *contents = next;
            Ok(())
        });
        changing.await.unwrap_or_else(|_| {
            let source = io::Error::other("the write was given up");
            let path = self.dir.join(FILE);
            Err(StateError::Io { path, source })
        })
    }
}

fn parse(path: &Path, bytes: &[u8]) -> Result<Contents, StateError> {
    let unreadable = |reason: String| StateError::Unreadable {
        path: path.to_owned(),
        reason,
    };
    let contents: Contents = serde_json::from_slice(bytes).map_err(|e| unreadable(e.to_string()))?;
    match contents.v {
        VERSION => Ok(contents),
        other => Err(unreadable(format!("version {other}, of a later release"))),
    }
}

fn write(dir: &Path, contents: &Contents) -> io::Result<()> {
    let bytes = serde_json::to_vec(contents)?;
    let new = dir.join(NEW);
    let mut file = File::create(&new)?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&new, dir.join(FILE))?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests;

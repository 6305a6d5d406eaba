//! The site's state file, `site.json`, in which a hub stores the highest epoch that it has seen.
//!
//! The topology record in etcd is not enough: a client can delete it, and etcd can be down or restored from a backup. With the
//! file, a former home still knows after a restart that its epoch has ended.
//!
//! The file is replaced atomically, and its epoch never decreases. A site whose file is damaged could serve an epoch that has
//! ended, so it needs the arbiter, the other sites or an operator before it serves as the home.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use meridian_format::{Format, FormatError};
use meridian_revlog::{
    Epoch,
    topology::{EPOCH_MAX, Phase, Topology, Trust},
};
use meridian_runtime::replace_file;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(crate) const FILE: &str = "site.json";
const FORMAT: Format = Format::new("v", 2);
const VERSION: u32 = FORMAT.newest();

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Contents {
    #[serde(rename = "v")]
    v: u32,
    /// The highest epoch seen.
    #[serde(rename = "epoch")]
    pub(crate) epoch: Epoch,
    /// The topology record of `epoch`, in case the record is deleted from etcd.
    #[serde(rename = "record")]
    pub(crate) record: Option<Topology>,
    /// Why the cluster is not a copy of the home. This cannot be checked again while the home is down.
    #[serde(rename = "mismatch")]
    pub(crate) mismatch: Option<String>,
    /// The last epoch in which this site finished a promotion.
    #[serde(rename = "promoted_epoch")]
    pub(crate) promoted_epoch: Epoch,
    /// The file was damaged, and may have had a later epoch than `epoch`.
    #[serde(
        rename = "was_damaged",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub(crate) was_damaged: bool,
}

impl Contents {
    /// Returns the contents that replace a damaged file. The epoch is not zero, so that the site does not start a new installation.
    fn damaged() -> Self {
        Self {
            v: VERSION,
            epoch: Epoch::FIRST,
            was_damaged: true,
            ..Self::default()
        }
    }

    /// Whether `record` should replace the saved record.
    ///
    /// Within an epoch, every later record is saved except a fence, which only pauses writes for a switchover. A [`Phase::Open`]
    /// record is saved because it may be signed with a newer certificate. A hand-over is saved so that a former home cannot lead
    /// again if the record in its cluster becomes unusable.
    pub(crate) fn is_older_than(&self, record: &Topology) -> bool {
        let is_later = self
            .record
            .as_ref()
            .is_none_or(|saved| record.supersedes(saved));
        record.epoch > self.epoch
            || (record.epoch == self.epoch
                && !matches!(record.phase, Phase::Fenced { .. })
                && is_later)
    }
}

/// An error from the state file.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The file cannot be read or written.
    #[error("cannot access the state file {0}: {1}")]
    Io(PathBuf, io::Error),
    /// A later release has written a file of the state directory.
    #[error("{0} {1}. Run the release that has written it")]
    Newer(PathBuf, FormatError),
}

/// A shared handle to the file.
#[derive(Clone, Debug)]
pub(crate) struct StateFile {
    dir: PathBuf,
    contents: Arc<Mutex<Contents>>,
    /// Held during a write, so that changes reach the disk in order. Readers never wait for it.
    write_lock: Arc<Mutex<()>>,
}

impl StateFile {
    /// Reads the file in `dir`. A missing file means that the site is new.
    pub(crate) fn open(dir: &Path) -> Result<Self, StateError> {
        let path = dir.join(FILE);
        let io = |error| StateError::Io(path.clone(), error);
        fs::create_dir_all(dir).map_err(io)?;
        let contents = match fs::read(&path) {
            Ok(bytes) => match FORMAT.decode::<Contents>(&bytes) {
                Ok(contents) if contents.v == VERSION => Contents {
                    mismatch: contents.mismatch.map(without_key),
                    ..contents
                },
                Ok(_) | Err(FormatError::Damaged { .. }) => Contents::damaged(),
                Err(error @ FormatError::Newer { .. }) => {
                    return Err(StateError::Newer(path, error));
                }
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Contents {
                v: VERSION,
                ..Contents::default()
            },
            Err(error) => return Err(io(error)),
        };
        Ok(Self {
            dir: dir.to_owned(),
            contents: Arc::new(Mutex::new(contents)),
            write_lock: Arc::default(),
        })
    }

    /// Drops the saved record if it is not authentic.
    ///
    /// The epoch is kept unless it exceeds [`EPOCH_MAX`]. Keeping the epoch is safe, because an epoch alone cannot make the site
    /// lead. It also stops a former home from leading again.
    pub(crate) fn verify(&self, trust: &Trust) {
        let mut contents = self.contents.lock();
        contents.record = contents
            .record
            .take()
            .and_then(|record| trust.read_state(record));
        match &contents.record {
            Some(record) => contents.epoch = record.epoch,
            None if contents.epoch.get() > EPOCH_MAX => {
                contents.epoch = Epoch::FIRST;
                contents.was_damaged = true;
            }
            None => {}
        }
    }

    pub(crate) fn get(&self) -> Contents {
        self.contents.lock().clone()
    }

    pub(crate) fn mismatch(&self) -> Option<String> {
        self.contents.lock().mismatch.clone()
    }

    /// Saves `record`, unless the file has a newer record.
    pub(crate) async fn save_record(&self, record: Topology) -> Result<(), StateError> {
        self.update(move |contents| {
            if contents.is_older_than(&record) {
                contents.epoch = record.epoch;
                contents.record = Some(record);
            }
        })
        .await
    }

    /// Applies `change` and returns once it is on disk.
    pub(crate) async fn update(
        &self,
        change: impl FnOnce(&mut Contents) + Send + 'static,
    ) -> Result<(), StateError> {
        let dir = self.dir.clone();
        let file = self.clone();
        let path = dir.join(FILE);
        let changing = meridian_runtime::spawn_blocking(move || {
            let _writing = file.write_lock.lock();
            let mut next = file.get();
            change(&mut next);
            if next == file.get() && dir.join(FILE).exists() {
                return Ok(());
            }
            write(&dir, &next)?;
            *file.contents.lock() = next;
            Ok(())
        });
        let result = changing.await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| StateError::Io(path, error))
    }
}

/// Limits disk operations to one blocking thread. A caller that times out cannot stop its thread, so without a limit each retry on
/// a hung disk would occupy another thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskSlot(Arc<tokio::sync::Mutex<()>>);

impl DiskSlot {
    /// Runs `work` on a blocking thread, after the previous operation has finished.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, tokio::task::JoinError> {
        let slot = self.0.clone().lock_owned().await;
        meridian_runtime::spawn_blocking(move || {
            let _slot = slot;
            work()
        })
        .await
    }
}

/// Takes a key and its values out of a reason that release 0.5.0 has stored, because the status shows the reason to everyone.
fn without_key(reason: String) -> String {
    match reason.split_once(", key \"") {
        Some((start, _)) => format!("{start}, a key differs"),
        None => reason,
    }
}

fn write(dir: &Path, contents: &Contents) -> io::Result<()> {
    replace_file(&dir.join(FILE), &serde_json::to_vec(contents)?)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use meridian_keyspace::Revision;

    use super::*;

    fn record(epoch: Epoch) -> Topology {
        Topology {
            epoch,
            ..Topology::first("us", Revision::new(1), 7, Default::default())
        }
    }

    #[tokio::test]
    async fn state_is_readable_during_an_update() {
        let dir = TempDir::new().unwrap();
        let state = StateFile::open(dir.path()).unwrap();
        let contents = state.contents.clone();
        let update = state.update(move |_| assert!(!contents.is_locked()));
        update.await.unwrap();
    }

    #[tokio::test]
    async fn abandoned_disk_operation_keeps_its_slot_until_it_ends() {
        let slot = DiskSlot::default();
        let (release, hung) = std::sync::mpsc::channel::<()>();
        tokio::select! {
            biased;
            _ = slot.run(move || hung.recv()) => panic!("the operation must hang"),
            () = std::future::ready(()) => {}
        }
        assert!(slot.0.try_lock().is_err());
        drop(release);
        assert_eq!(slot.run(|| 7).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn saved_epoch_survives_a_restart_and_never_decreases() {
        let dir = TempDir::new().unwrap();
        let state = StateFile::open(&dir.path().join("deep/er")).unwrap();
        assert_eq!(state.get().epoch, Epoch::ZERO);
        state.save_record(record(Epoch::new(4))).await.unwrap();
        state.save_record(record(Epoch::new(3))).await.unwrap();
        let again = StateFile::open(&dir.path().join("deep/er")).unwrap();
        assert_eq!(again.get().epoch, Epoch::new(4));
        assert_eq!(again.get().record, Some(record(Epoch::new(4))));
        // An interrupted write is ignored.
        fs::write(dir.path().join("deep/er/site.json.new"), b"{").unwrap();
        let again = StateFile::open(&dir.path().join("deep/er")).unwrap();
        assert_eq!(again.get().epoch, Epoch::new(4));
        again.save_record(record(Epoch::new(5))).await.unwrap();
        assert!(!dir.path().join("deep/er/site.json.new").exists());
    }

    #[tokio::test]
    async fn damage_is_remembered_when_the_file_is_replaced() {
        let dir = TempDir::new().unwrap();
        for bytes in [
            b"".as_slice(),
            b"{",
            b"null",
            b"{\"v\":2,\"epoch\":1}",
            b"{\"v\":1}",
            b"{\"v\":1,\"epoch\":-1}",
            b"{\"v\":1,\"epoch\":1,\"other\":1}",
        ] {
            fs::write(dir.path().join(FILE), bytes).unwrap();
            let state = StateFile::open(dir.path()).unwrap();
            assert_eq!(state.get().epoch, Epoch::FIRST);
            state.save_record(record(Epoch::new(4))).await.unwrap();
            let again = StateFile::open(dir.path()).unwrap().get();
            assert_eq!(again.epoch, Epoch::new(4));
            assert!(again.was_damaged);
        }
        fs::remove_file(dir.path().join(FILE)).unwrap();
        fs::create_dir(dir.path().join(FILE)).unwrap();
        std::assert_matches!(StateFile::open(dir.path()), Err(StateError::Io(..)));
    }

    #[tokio::test]
    async fn a_hand_over_survives_a_restart() {
        let dir = TempDir::new().unwrap();
        let state = StateFile::open(dir.path()).unwrap();
        let to = "eu".to_owned();
        let id = "1".to_owned();
        let handed = record(Epoch::FIRST).with_phase(Phase::HandedOver { to, id });
        for seen in [record(Epoch::FIRST), handed.clone(), record(Epoch::FIRST)] {
            state.save_record(seen).await.unwrap();
        }
        assert_eq!(
            StateFile::open(dir.path()).unwrap().get().record,
            Some(handed)
        );
    }

    #[tokio::test]
    async fn stored_mismatch_shows_no_key() {
        let dir = TempDir::new().unwrap();
        let reason = r#"at revision 9, key "name" is "value" on the home"#;
        let state = StateFile::open(dir.path()).unwrap();
        let update = state.update(|state| state.mismatch = Some(reason.to_owned()));
        update.await.unwrap();
        let shown = StateFile::open(dir.path()).unwrap().mismatch();
        assert_eq!(shown.as_deref(), Some("at revision 9, a key differs"));
    }
}

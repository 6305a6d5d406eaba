//! Copies the elected hub's state directory to the site's other hubs, so that any of them can replace it.
//!
//! The directory holds the state file, with the highest epoch that the site has seen, and the result of the last verification. The
//! elected hub exports both as a [`StateCopy`], `control::siblings` sends the copy, and the other hubs import it. An import never
//! lowers the epoch, because a successor with an older epoch could serve as a home that has been replaced.

use std::{fs, path::PathBuf};

use meridian_keyspace::fnv1a;
use meridian_revlog::topology::{Topology, Trust};
use meridian_runtime::replace_file;
use serde::{Deserialize, Serialize};

use crate::{
    config::SiteConfig,
    role::{
        pause,
        state::{self, Contents, StateError, StateFile},
        verification,
    },
};

/// The contents of a state directory, for transfer to another hub.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StateCopy {
    site: Contents,
    verification: Option<String>,
}

/// A hub's state directory.
///
/// While this hub is elected, the files must not be changed through this type. They then belong to the *driver* (`control::driver`), the
/// task that decides the site's role.
#[derive(Clone, Debug)]
pub(crate) struct StateDir {
    path: PathBuf,
    trust: Trust,
    /// Limits reads to one blocking thread, so that retries on a hung disk do not occupy more threads.
    reads: state::DiskSlot,
    /// Separate from `reads`, so that a hung read does not stop the reports to the other hubs.
    polls: state::DiskSlot,
}

impl StateDir {
    /// Refers to the directory in `config`.
    pub(crate) fn new(config: &SiteConfig) -> Self {
        Self {
            path: config.state_dir.clone(),
            trust: config.trust.clone(),
            reads: state::DiskSlot::default(),
            polls: state::DiskSlot::default(),
        }
    }

    /// Fails if a later release has written one of the files that a hub would otherwise replace. Blocks.
    pub(crate) fn check_formats(&self) -> Result<(), StateError> {
        for (name, format) in [
            (pause::FILE, pause::FORMAT),
            (verification::FILE, verification::FORMAT),
        ] {
            let path = self.path.join(name);
            // Each file's module handles a file that is damaged or cannot be read.
            let json = fs::read(&path).unwrap_or_default();
            format
                .check_marker(&json)
                .map_err(|error| StateError::Newer(path, error))?;
        }
        Ok(())
    }

    /// Reads the stored topology record. Creates the directory if it is missing.
    pub(crate) async fn record(&self) -> Result<Option<Topology>, StateError> {
        Ok(self.open().await?.get().record)
    }

    /// Stores `record` unless the directory has a newer one.
    pub(crate) async fn save_record(&self, record: Topology) -> Result<(), StateError> {
        self.open().await?.save_record(record).await
    }

    /// Returns a value that changes whenever a file of a [`StateCopy`] changes.
    pub(crate) async fn fingerprint(&self) -> Option<[u64; 2]> {
        let dir = self.path.clone();
        let digest = move |name| fnv1a(&fs::read(dir.join(name)).unwrap_or_default());
        let files = [state::FILE, verification::FILE];
        self.polls.run(move || files.map(digest)).await.ok()
    }

    /// Reads the directory.
    pub(crate) async fn export(&self) -> Result<StateCopy, StateError> {
        let dir = self.path.clone();
        let read = move || fs::read_to_string(dir.join(verification::FILE)).ok();
        let verification = self.reads.run(read).await.ok().flatten();
        Ok(StateCopy {
            site: self.open().await?.get(),
            verification,
        })
    }

    /// Stores the elected hub's state. The epoch changes only with an authentic record, and never decreases.
    pub(crate) async fn import(&self, copy: StateCopy) -> Result<(), StateError> {
        let file = self.open().await?;
        let site = copy.site;
        if let Some(record) = site.record.and_then(|record| self.trust.read_state(record)) {
            file.save_record(record).await?;
        }
        file.update(move |own| {
            // The copy's promoted epoch counts only up to the epoch that this hub has accepted from an authentic record.
            own.promoted_epoch = own.promoted_epoch.max(site.promoted_epoch.min(own.epoch));
            own.mismatch = site.mismatch;
            // A damaged file may have lost a later epoch. It counts as repaired only if the elected hub's file is undamaged, and this
            // file has reached that file's epoch.
            own.was_damaged &= site.was_damaged || own.epoch < site.epoch;
        })
        .await?;
        // A copy in a newer format would keep this hub from starting again.
        let is_known = |text: &String| verification::FORMAT.check_marker(text.as_bytes()).is_ok();
        let Some(text) = copy.verification.filter(is_known) else {
            return Ok(());
        };
        let path = self.path.join(verification::FILE);
        let file = path.clone();
        let written =
            meridian_runtime::spawn_blocking(move || replace_file(&file, text.as_bytes())).await;
        written
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| StateError::Io(path, error))
    }

    async fn open(&self) -> Result<StateFile, StateError> {
        let path = self.path.clone();
        let opened = self.reads.run(move || StateFile::open(&path)).await;
        let file = opened.map_err(|error| StateError::Io(self.path.clone(), error.into()))??;
        file.verify(&self.trust);
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::Revision;
    use meridian_revlog::Epoch;
    use tempfile::TempDir;

    use super::*;

    #[tokio::test]
    async fn import_copies_the_state_but_never_lowers_the_epoch() {
        let root = TempDir::new().unwrap();
        let [elected, waiting] = ["a", "b"].map(|name| StateDir {
            path: root.path().join(name),
            reads: state::DiskSlot::default(),
            polls: state::DiskSlot::default(),
            trust: Trust::insecure(),
        });
        let first = Topology::first("us", Revision::new(1), 7, Default::default());
        elected.save_record(first.clone()).await.unwrap();
        let old = elected.export().await.unwrap();
        elected
            .save_record(first.successor("eu", Revision::new(9), false))
            .await
            .unwrap();
        let file = elected.open().await.unwrap();
        let change = |state: &mut Contents| {
            (state.promoted_epoch, state.mismatch) = (Epoch::FIRST, Some("differs".into()))
        };
        file.update(change).await.unwrap();
        waiting
            .import(elected.export().await.unwrap())
            .await
            .unwrap();
        assert_eq!(waiting.open().await.unwrap().get(), file.get());
        waiting.import(old).await.unwrap();
        let state = waiting.open().await.unwrap().get();
        assert_eq!((state.epoch.get(), state.promoted_epoch.get()), (2, 1));
    }

    #[tokio::test]
    async fn hub_does_not_start_with_a_file_of_a_later_release() {
        for name in [state::FILE, pause::FILE, verification::FILE] {
            let root = TempDir::new().unwrap();
            let dir = StateDir {
                path: root.path().to_owned(),
                reads: state::DiskSlot::default(),
                polls: state::DiskSlot::default(),
                trust: Trust::insecure(),
            };
            fs::write(dir.path.join(name), r#"{"v": 3, "format": 3}"#).unwrap();
            let error = dir
                .check_formats()
                .and(dir.record().await)
                .unwrap_err()
                .to_string();
            assert!(error.contains(&format!("{name} has format 3")), "{error}");
        }
    }
}

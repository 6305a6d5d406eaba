//! The operator's pause of automatic failover and repair, set by `meridian move pause` (decision 0023).
//!
//! An operator pauses before stopping the home's etcd on purpose, for example to restore a backup. The setting therefore cannot
//! live in a site's etcd. Instead, every hub stores it in its state directory, whether or not the hub is elected. Hubs exchange the
//! setting with the arbiter, with the other hubs of their site and with the home, and the later setting wins.

use std::{
    io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use meridian_format::{Format, FormatError};
use meridian_runtime::{replace_file, unix_ms, unix_secs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::timeout};

use crate::role::arbiter::store::{Contents, Endpoint, Entry};

pub(super) const FILE: &str = "pause.json";

/// The format of the file, and of the arbiter's entry.
pub(super) const FORMAT: Format = Format::UNMARKED;

/// How far a setting's `serial` may be ahead of the clock. Without a limit, a forged serial could outrank every later command.
const AHEAD_MAX_MS: i64 = 86_400_000;

/// How long [`Pause::refresh`] waits. The home sends its setting every second, and a hub reads the arbiter's within a second when a
/// task is waiting.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of one `move pause` or `move resume`. Settings are ordered, and the greater setting is the later one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Setting {
    /// The Unix time of the command in milliseconds. It is raised above the previous setting's serial if necessary.
    #[serde(rename = "serial")]
    serial: i64,
    /// The start of the pause in Unix seconds, or `None` after `move resume`.
    #[serde(rename = "paused_since")]
    paused_since: Option<u64>,
}

impl Setting {
    fn is_plausible(&self) -> bool {
        self.serial <= unix_ms() + AHEAD_MAX_MS
    }
}

/// One hub's copy of the setting.
pub(crate) struct Pause {
    file: PathBuf,
    setting: Mutex<Setting>,
    /// What the file contains. Locked during a write.
    saved: tokio::sync::Mutex<Setting>,
    /// Wakes its waiters when the home or the arbiter has sent its setting.
    pub(crate) confirmed: Notify,
    /// Whether a task has waited for a confirmation since the last exchange with the arbiter.
    pub(crate) is_awaited: AtomicBool,
}

impl Pause {
    /// Reads the setting from its file in `dir`. A damaged file counts as a pause, until another hub or the arbiter provides the
    /// setting.
    pub(crate) fn open(dir: &Path) -> Self {
        let file = dir.join(FILE);
        let setting = match std::fs::read(&file).map(|bytes| FORMAT.decode(&bytes)) {
            Ok(Ok(setting)) => setting,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Setting::default(),
            Ok(Err(_)) | Err(_) => {
                tracing::warn!(file = %file.display(), "the file is damaged or cannot be read, so automatic failover counts as paused");
                Setting {
                    serial: 0,
                    paused_since: Some(unix_secs()),
                }
            }
        };
        Self {
            file,
            setting: Mutex::new(setting),
            saved: setting.into(),
            confirmed: Notify::new(),
            is_awaited: AtomicBool::new(false),
        }
    }

    pub(crate) fn get(&self) -> Setting {
        *self.setting.lock()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.get().paused_since.is_some()
    }

    /// Waits briefly until the home or the arbiter next sends its setting. A hub that was down or cut off may have missed a pause.
    pub(crate) async fn refresh(&self) {
        self.is_awaited.store(true, Ordering::Relaxed);
        let _ = timeout(CONFIRMATION_TIMEOUT, self.confirmed.notified()).await;
    }

    /// How long the pause has lasted, if there is one.
    pub(crate) fn seconds(&self) -> Option<u64> {
        Some(unix_secs().saturating_sub(self.get().paused_since?))
    }

    /// Applies an operator's command.
    pub(crate) fn set(&self, is_paused: bool) {
        let own = &mut *self.setting.lock();
        let next = if own.is_plausible() {
            own.serial + 1
        } else {
            0
        };
        tracing::info!(paused = is_paused, "pause changed");
        *own = Setting {
            serial: next.max(unix_ms()),
            paused_since: is_paused.then(|| own.paused_since.unwrap_or_else(unix_secs)),
        };
    }

    /// Keeps the later of the two settings, and returns it.
    pub(crate) fn merge(&self, other: Setting) -> Setting {
        let own = &mut *self.setting.lock();
        if other.is_plausible() && (other > *own || !own.is_plausible()) {
            tracing::info!(paused = other.paused_since.is_some(), "pause changed");
            *own = other;
        }
        *own
    }

    /// Writes the file if the setting has changed.
    pub(crate) async fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock().await;
        let setting = self.get();
        if setting != *saved {
            let file = self.file.clone();
            let json = serde_json::to_vec(&setting)?;
            meridian_runtime::spawn_blocking(move || replace_file(&file, &json)).await??;
            *saved = setting;
        }
        Ok(())
    }

    /// Exchanges the setting with the arbiter. After a success, this hub and the arbiter both have the later setting.
    pub(crate) async fn exchange(
        &self,
        endpoint: &Endpoint,
        cluster_id: u64,
    ) -> Result<(), String> {
        loop {
            let (contents, version) = endpoint.read(cluster_id, Entry::Pause).await?;
            let theirs = match contents {
                Contents::Written(text) => match FORMAT.decode(&text) {
                    Ok(setting) => setting,
                    // Every hub has the setting too, and a witness must not be able to block it with a malformed entry.
                    Err(FormatError::Damaged { .. }) => Setting::default(),
                    Err(error @ FormatError::Newer { .. }) => {
                        return Err(format!(
                            "the arbiter's entry for the pause {error}. Upgrade this machine"
                        ));
                    }
                },
                Contents::Unused | Contents::Lost => Setting::default(),
            };
            let own = self.merge(theirs);
            self.confirmed.notify_waiters();
            if own == theirs {
                return Ok(());
            }
            let value = serde_json::to_value(own).expect("plain structs serialize");
            let written = endpoint.write(cluster_id, Entry::Pause, value, &version);
            if written.await?.is_some() {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_serial_outranks_a_later_command() {
        for serial in [unix_ms() + 60_000, i64::MAX] {
            let pause = Pause::open(Path::new("absent"));
            let paused_since = Some(1);
            let forged = Setting {
                serial,
                paused_since,
            };
            pause.merge(forged);
            assert_eq!(pause.is_paused(), serial < i64::MAX);
            pause.set(false);
            pause.merge(forged);
            assert!(!pause.is_paused());
        }
    }

    #[test]
    fn file_that_cannot_be_read_counts_as_a_pause() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!Pause::open(dir.path()).is_paused());
        std::fs::create_dir(dir.path().join(FILE)).unwrap();
        assert!(Pause::open(dir.path()).is_paused());
    }
}

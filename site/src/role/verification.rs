//! Stores the result of the last verification, which compares a standby's keys with the home's, in the hub's state directory.
//!
//! The checks before a move use the result, so it must survive restarts and moves. It is saved with the id of the verified cluster,
//! and does not apply to a rebuilt cluster. An I/O error is only logged, because it loses nothing but that result.

use std::path::{Path, PathBuf};

use meridian_advice::Advice;
use meridian_format::Format;
use meridian_runtime::{replace_file, spawn_blocking};
use meridian_standby::status::{Mode, StatusTracker, VerifySummary};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(crate) const FILE: &str = "verified.json";
pub(super) const FORMAT: Format = Format::new("v", 1);

#[derive(Serialize, Deserialize)]
struct SavedVerification {
    #[serde(rename = "v")]
    version: u32,
    #[serde(rename = "cluster_id")]
    cluster_id: Option<u64>,
    #[serde(flatten)]
    verification: Option<VerifySummary>,
}

pub(crate) struct LastVerification {
    path: PathBuf,
    on_disk: Mutex<Option<VerifySummary>>,
    /// Verifications record their result here.
    pub(crate) tracker: StatusTracker,
}

impl LastVerification {
    pub(crate) fn open(dir: &Path) -> Self {
        let path = dir.join(FILE);
        let tracker = StatusTracker::new("verification", Mode::Parity);
        let saved =
            match std::fs::read(&path).map(|bytes| FORMAT.decode::<SavedVerification>(&bytes)) {
                Ok(Ok(saved)) => Some(saved),
                // The file may have recorded a difference, so its loss must not look as if no verification had run.
                Ok(Err(error)) => {
                    let repair = format!("Run `{}`", Advice::MirrorVerify);
                    tracker.record_failed_verification(&error.explain(path.display(), repair));
                    None
                }
                Err(_) => None,
            };
        if let Some(id) = saved.as_ref().and_then(|saved| saved.cluster_id) {
            tracker.set_standby_id(id);
        }
        let on_disk = saved.and_then(|saved| saved.verification);
        if let Some(summary) = &on_disk {
            tracker.set_last_verification(summary.clone());
        }
        Self {
            path,
            on_disk: Mutex::new(on_disk),
            tracker,
        }
    }

    pub(crate) fn last(&self) -> Option<VerifySummary> {
        self.tracker.status().last_verify
    }

    /// Writes the last result to disk if it has changed.
    pub(crate) async fn save(&self) {
        let last = self.last();
        if last == *self.on_disk.lock() {
            return;
        }
        let path = self.path.clone();
        let saved = SavedVerification {
            version: FORMAT.newest(),
            cluster_id: self.tracker.standby_id(),
            verification: last.clone(),
        };
        let bytes = format!("{:#}\n", serde_json::json!(saved));
        let shown = path.display().to_string();
        if let Ok(Err(error)) = spawn_blocking(move || replace_file(&path, bytes.as_bytes())).await
        {
            tracing::warn!(path = shown, %error, "cannot save the verification result");
        }
        *self.on_disk.lock() = last;
    }
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::Revision;
    use meridian_standby::status::VerifyVerdict;
    use tempfile::TempDir;

    use super::*;

    #[tokio::test]
    async fn latest_result_survives_a_restart() {
        let dir = TempDir::new().unwrap();
        let store = LastVerification::open(dir.path());
        assert_eq!(store.last(), None);
        store.save().await;
        store
            .tracker
            .record_verification(Revision::new(7), 0, VerifyVerdict::Equal, "equal");
        let first = store.last().unwrap();
        assert_eq!(first.revision, 7);
        store.save().await;
        let again = LastVerification::open(dir.path());
        assert_eq!(again.last(), Some(first));
        let differs = VerifyVerdict::Different;
        again
            .tracker
            .record_verification(Revision::new(9), 1, differs, "1 key differs");
        again.save().await;
        let newest = LastVerification::open(dir.path()).last().unwrap();
        assert_eq!((newest.revision, newest.differences), (9, 1));
        std::fs::write(dir.path().join(FILE), b"{").unwrap();
        let damaged = LastVerification::open(dir.path()).last().unwrap();
        assert_eq!(damaged.verdict, VerifyVerdict::Unproven);
        assert!(damaged.result.contains("verified.json is damaged"));
    }

    #[tokio::test]
    async fn failed_verification_does_not_hide_an_earlier_difference() {
        let dir = TempDir::new().unwrap();
        let store = LastVerification::open(dir.path());
        let differs = VerifyVerdict::Different;
        store
            .tracker
            .record_verification(Revision::new(9), 12, differs, "12 keys differ");
        store.save().await;
        let again = LastVerification::open(dir.path());
        for reason in ["connection refused", "timed out"] {
            again.tracker.record_failed_verification(reason);
            let last = again.last().unwrap();
            assert_eq!((last.revision, last.differences), (9, 12));
            assert_eq!(last.verdict, differs);
            assert!(last.result.ends_with(reason), "{}", last.result);
        }
        let equal = VerifyVerdict::Equal;
        again
            .tracker
            .record_verification(Revision::new(10), 0, equal, "equal");
        assert_eq!(again.last().unwrap().verdict, equal);
    }

    #[tokio::test]
    async fn a_verification_does_not_apply_to_a_rebuilt_cluster() {
        for verdict in [VerifyVerdict::Equal, VerifyVerdict::Different] {
            let dir = TempDir::new().unwrap();
            let store = LastVerification::open(dir.path());
            store.tracker.set_standby_id(u64::MAX);
            store
                .tracker
                .record_verification(Revision::new(7), 0, verdict, "");
            store.save().await;
            for (id, applies) in [(u64::MAX, true), (2, false), (2, false)] {
                let restarted = LastVerification::open(dir.path());
                restarted.tracker.set_standby_id(id);
                assert_eq!(restarted.last().is_some(), applies);
                restarted.save().await;
            }
        }
    }
}

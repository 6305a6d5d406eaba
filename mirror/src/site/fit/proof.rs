//! The last proof that the site's cluster equals the home, over restarts and moves.
//!
//! Invariant: the newest that this process or an earlier one has made is told. A file that cannot be read
//! or written costs that proof, and nothing else.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::fs;

use crate::status::{StatusTracker, Mode, VerifySummary};

/// Its name in the site's folder.
const FILE: &str = "verified.json";

/// The contents of the file.
#[derive(Serialize, Deserialize)]
struct Saved {
    cluster_id: Option<u64>,
    #[serde(flatten)]
    verification: Option<VerifySummary>,
}

/// The proof.
pub(in crate::site) struct Proof {
    path: PathBuf,
    kept: Mutex<Option<VerifySummary>>,
    /// Where verifications write how they ended.
    board: StatusTracker,
}

impl Proof {
    /// Of the site whose folder this is.
    pub(in crate::site) fn open(dir: &Path) -> Self {
        let path = dir.join(FILE);
        let read = std::fs::read(&path).ok();
        let saved: Option<Saved> = read.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let board = StatusTracker::new("proof", Mode::Parity);
        if let Some(id) = saved.as_ref().and_then(|saved| saved.cluster_id) {
            board.set_standby_id(id);
        }
        let kept = saved.and_then(|saved| saved.verification);
        kept.iter()
            .cloned()
            .for_each(|kept| board.set_last_verification(kept));
        Self {
            path,
            kept: Mutex::new(kept),
            board,
        }
    }

    /// The newest.
    pub(in crate::site) fn last(&self) -> Option<VerifySummary> {
        self.board.status().last_verify
    }

    /// Where a verification writes how it ended.
    pub(in crate::site) fn board(&self) -> &StatusTracker {
        &self.board
    }

    /// Keeps the newest, if it is not kept.
    pub(super) async fn keep(&self) {
        let last = self.last();
        if last == *self.kept.lock() {
            return;
        }
        let saved = Saved {
            cluster_id: self.board.standby_id(),
            verification: last.clone(),
        };
        let bytes = serde_json::to_vec(&saved).expect("numbers and texts have a JSON form");
        let new = self.path.with_extension("new");
        let written = async {
            fs::write(&new, bytes).await?;
            fs::rename(&new, &self.path).await
        };
        if let Err(error) = written.await {
            tracing::warn!(path = %self.path.display(), %error, "the last verification is not kept");
        }
        *self.kept.lock() = last;
    }
}

#[cfg(test)]
mod tests;

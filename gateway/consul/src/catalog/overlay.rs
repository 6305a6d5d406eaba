//! Check results that this gateway could not write to the home.
//!
//! Such a result replaces the stored status on this gateway until the log has a newer record.

use std::collections::HashMap;

use crate::{keys::Lowercase, model::Status};

/// A check of this region: its node and its id, folded.
pub type OverlayKey = (Lowercase, Lowercase);

/// A check result that is not in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalResult {
    /// The status.
    pub status: Status,
    /// What the check said.
    pub output: String,
    /// The check's revision when it was seen.
    pub revision: u64,
}

/// All states seen and not yet in the log.
#[derive(Clone, Debug, Default)]
pub struct Overlay {
    /// By check.
    pub seen: HashMap<OverlayKey, LocalResult>,
}

impl Overlay {
    /// What was seen of a check that the log has at `modify`; forgotten once that is newer.
    pub fn of(&self, key: &OverlayKey, modify: u64) -> Option<&LocalResult> {
        self.seen.get(key).filter(|seen| modify <= seen.revision)
    }
}

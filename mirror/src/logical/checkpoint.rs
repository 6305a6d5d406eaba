//! The checkpoint: what the standby has, written in the Txn that made it so.
//!
//! Invariant: with phase `following`, the standby's keys under the rules' targets are the home's
//! at `home_revision` (and the first `part` operations of the next). Plain JSON, so that `etcdctl
//! get` shows it to an operator. Pure.

use meridian_keyspace::{Record, Revision};
use serde::{Deserialize, Serialize};

/// The form of the value; a higher one is another release's.
pub const FORMAT: u32 = 1;

/// What the standby's keys are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Between two states: the first copy, or one by comparing, is under way.
    Copying,
    /// The home's at a revision.
    Following,
}

/// The value of the checkpoint's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// [`FORMAT`].
    pub format: u32,
    /// The home's revision that the standby has, or is being brought to.
    pub home_revision: i64,
    /// Mirrored operations of the next home revision that it has too: not zero only while a
    /// revision that does not fit into one request is under way.
    pub part: u64,
    /// The standby's revision when the fold before this one was committed.
    pub standby_revision: i64,
    /// Keys that this mirror keeps on the standby.
    pub keys: i64,
    /// What they are.
    pub phase: Phase,
    /// The rules, as text.
    pub rules: Vec<String>,
    /// The prefixes written to, as text.
    pub targets: Vec<String>,
    /// The home's cluster id, hexadecimal.
    pub home_cluster: String,
    /// The epoch of the home that its revision is of, zero where the home has never moved; none in a
    /// checkpoint from before this was kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// What tells the home's revision from another of its number, where the home has told it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// How the home was found to have lost revisions that the standby has: nobody goes on from here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<String>,
    /// Who wrote this: new for each start of a mirror.
    pub writer: String,
    /// Counts the writer's folds.
    pub fold: u64,
    /// When, seconds since 1970 on the writer's clock.
    pub at_unix: u64,
}

/// Why a value is no checkpoint that this release can go on from.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// No JSON of this form.
    #[error("it cannot be read: {0}")]
    Unreadable(String),
    /// Of another release.
    #[error("it has format {0}; this release knows up to {FORMAT}: use the release that wrote it")]
    Format(u32),
}

impl Checkpoint {
    /// Reads one.
    ///
    /// # Errors
    /// [`CheckpointError`].
    pub fn read(record: &Record) -> Result<Self, CheckpointError> {
        #[derive(Deserialize)]
        struct Form {
            format: u32,
        }
        let unreadable = |error: serde_json::Error| CheckpointError::Unreadable(error.to_string());
        let value = record.fields().value;
        let Form { format } = serde_json::from_slice(value).map_err(unreadable)?;
        if format > FORMAT {
            return Err(CheckpointError::Format(format));
        }
        serde_json::from_slice(value).map_err(unreadable)
    }

    /// Reports a value that no release wrote. The mirror treats it like a deleted checkpoint.
    pub(super) fn is_malformed(record: &Record) -> bool {
        let is_malformed = matches!(Self::read(record), Err(CheckpointError::Unreadable(_)));
        if is_malformed {
            crate::reserved::report_ignored(record.key(), "it is not a checkpoint");
        }
        is_malformed
    }

    /// As it is kept.
    pub fn value(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and texts are JSON")
    }

    /// Where it says the mirror is.
    pub fn position(&self) -> Position {
        Position {
            revision: Revision::new(self.home_revision),
            part: self.part,
        }
    }
}

/// Where a mirror is in the home's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Everything up to this revision.
    pub revision: Revision,
    /// And so many mirrored operations of the next.
    pub part: u64,
}

#[cfg(test)]
mod tests;

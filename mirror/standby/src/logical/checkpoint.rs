//! The checkpoint: the position of a logical mirror, which copies selected prefixes into a cluster with its own revisions.
//!
//! That cluster's revision does not show how far the copy is. So the mirror stores the home's revision as JSON in a reserved key,
//! and updates it in the same transaction as the keys. After a restart, the mirror continues exactly there.

use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256};
use meridian_format::{Format, FormatError};
use meridian_keyspace::{Commit, Record, Revision};
use meridian_revlog::Epoch;
use meridian_runtime::unix_secs;
use serde::{Deserialize, Serialize};

use super::flow::Flow;
use crate::{clusters::user_records, hex_id};

pub(super) const FORMAT: Format = Format::new("format", 1);

/// Whether the mirrored keys are consistent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// A copy is in progress, so the keys are a mix of old and new.
    #[default]
    #[serde(rename = "copying")]
    Copying,
    /// The keys equal the home's at the checkpoint's position.
    #[serde(rename = "following")]
    Following,
}

/// The state of a logical mirror, written in the same transaction as the keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The version of this format.
    #[serde(rename = "format")]
    pub format: u32,
    /// The home's revision that the standby has, or that is being copied.
    #[serde(rename = "home_revision")]
    pub home_revision: i64,
    /// The number of operations of the next revision that are also applied. Zero unless that
    /// revision had to be split over several transactions.
    #[serde(rename = "part")]
    pub part: u64,
    /// The standby's revision after the previous checkpoint.
    #[serde(rename = "standby_revision")]
    pub standby_revision: i64,
    /// The number of mirrored keys.
    #[serde(rename = "keys")]
    pub keys: i64,
    /// Whether the keys are consistent.
    #[serde(rename = "phase")]
    pub phase: Phase,
    /// The rules, as text.
    #[serde(rename = "rules")]
    pub rules: Vec<String>,
    /// The prefixes written to, as text.
    #[serde(rename = "targets")]
    pub targets: Vec<String>,
    /// The chains of other mirrors that write to the keys that this mirror reads. The next mirror in a chain uses them to detect a
    /// loop.
    #[serde(rename = "upstream", default, skip_serializing_if = "Vec::is_empty")]
    pub upstream: Vec<Flow>,
    /// The home's cluster id, hexadecimal.
    #[serde(rename = "home_cluster")]
    pub home_cluster: String,
    /// The epoch of `home_revision`, or zero if the home has never moved. `None` during the first copy.
    #[serde(rename = "epoch", default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<Epoch>,
    /// A digest of the changes in `home_revision`, to detect that the home was restored from a backup.
    #[serde(rename = "commit", default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// Set if the home has lost revisions that were already mirrored. The text describes the
    /// symptom, for the error message. No mirror continues from such a checkpoint.
    #[serde(rename = "lost", default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<String>,
    /// A random id of the mirror process that wrote this checkpoint.
    #[serde(rename = "writer")]
    pub writer: String,
    /// Counts that writer's transactions.
    #[serde(rename = "sequence", default)]
    pub sequence: u64,
    /// When the write started, in Unix seconds.
    #[serde(rename = "at_unix")]
    pub at_unix: u64,
}

impl Checkpoint {
    /// Parses a checkpoint.
    pub fn read(record: &Record) -> Result<Self, FormatError> {
        FORMAT.decode(record.fields().value)
    }

    /// Returns whether the value is not a checkpoint of any release, and logs it if so. The mirror
    /// treats such a value like a deleted checkpoint.
    pub(super) fn is_malformed(record: &Record) -> bool {
        let is_malformed = matches!(Self::read(record), Err(FormatError::Damaged { .. }));
        if is_malformed {
            crate::reserved::report_ignored(record.key(), "it is not a checkpoint");
        }
        is_malformed
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain structs serialize")
    }

    /// Returns why the mirror must copy a snapshot before it can follow the log, if it must.
    pub(super) fn copy_reason(&self, max_age: Duration) -> Option<&'static str> {
        if self.phase == Phase::Copying {
            Some("no copy has completed")
        } else if unix_secs().saturating_sub(self.at_unix) > max_age.as_secs() {
            Some("the outage was longer than lease_hold, so keys may have expired")
        } else {
            None
        }
    }

    pub(super) fn position(&self) -> Position {
        Position {
            revision: Revision::new(self.home_revision),
            part: self.part,
        }
    }
}

/// How much of the log is applied: all revisions up to `revision`, and the first `part` mirrored operations of the next revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) revision: Revision,
    pub(super) part: u64,
}

/// Computes [`Checkpoint::commit`]. It is the same on the home and on a parity standby.
pub(super) fn commit_digest(commit: &Commit) -> String {
    let mut hasher = digest::Context::new(&SHA256);
    for record in user_records(commit) {
        hasher.update(&(record.encoded().len() as u64).to_le_bytes());
        hasher.update(record.encoded());
    }
    hex_id::encode(&hasher.finish().as_ref()[..8])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{parse_commit, put_record};

    const CURRENT: &str = r#"{"format":1,"home_revision":41,"part":3,"standby_revision":17,"keys":9,"phase":"following","rules":["a/ -> b/","not a/x/"],"targets":["b/"],"home_cluster":"cdf818194e3a8c32","epoch":2,"commit":"0123456789abcdef","lost":"is at revision 7, and 41 was copied","writer":"w1","sequence":5,"at_unix":1700000000}"#;

    fn parse(json: &str) -> Result<Checkpoint, FormatError> {
        Checkpoint::read(&put_record("k", json.as_bytes(), 2))
    }

    #[test]
    fn format_round_trips() {
        assert_eq!(parse(CURRENT).unwrap().encode(), CURRENT.as_bytes());
    }

    #[test]
    fn newer_format_is_distinguished_from_garbage() {
        assert_eq!(
            parse("{\"format\":2}"),
            Err(FormatError::Newer {
                found: 2,
                newest: 1
            })
        );
        for json in ["", "{}", "[1]", "{\"format\":1}"] {
            std::assert_matches!(parse(json), Err(FormatError::Damaged { .. }));
        }
    }

    #[test]
    fn old_checkpoint_needs_a_copy() {
        let needs_copy = |json, max_age| parse(json).unwrap().copy_reason(max_age).is_some();
        assert!(!needs_copy(CURRENT, Duration::MAX));
        assert!(needs_copy(CURRENT, Duration::from_secs(3600)));
    }

    #[test]
    fn digest_ignores_only_the_mirrors_own_keys() {
        let of = |ops| commit_digest(&parse_commit(7, ops));
        assert_eq!(of("+a +b"), of("+a +b +meridian/v1/mirror/guard"));
        assert_ne!(of("+a +b"), of("+a"));
        assert_ne!(of("+a +b"), of("+a -b"));
    }
}

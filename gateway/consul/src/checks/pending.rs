//! Updates of check records that wait to be written to the home; at most one per check.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use super::CheckKey;
use crate::model::{CheckRecord, Status};

/// How long a change of the output alone waits, as in Consul.
pub(super) const OUTPUT_DELAY: Duration = Duration::from_secs(300);

/// A change to a check's record.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Update {
    /// The check's create revision. The update does not apply to a later check with the same id.
    pub(super) created: u64,
    /// The gateway that must still be the runner; none for a heartbeat, which always applies.
    pub(super) if_runner: Option<String>,
    /// The new status and output; none if the check is only taken over.
    pub(super) result: Option<(Status, String)>,
    /// When it is to be written.
    pub(super) due: Instant,
    /// Whether the home must get it. A result for another gateway's check is only shown locally.
    pub(super) write: bool,
}

impl Update {
    /// Applies the update and makes `me` the runner. Returns false if the update is obsolete.
    pub(super) fn apply(&self, record: &mut CheckRecord, created: u64, me: &str) -> bool {
        if created != self.created
            || self
                .if_runner
                .as_ref()
                .is_some_and(|runner| *runner != record.runner)
        {
            return false;
        }
        me.clone_into(&mut record.runner);
        if let Some(result) = &self.result {
            (record.status, record.output) = result.clone();
        }
        true
    }
}

pub(super) type Pending = HashMap<CheckKey, Update>;

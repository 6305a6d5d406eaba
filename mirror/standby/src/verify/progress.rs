//! The progress events and the errors of a verification, which compares all keys of a standby with the home's.

use meridian_advice::Advice;
use meridian_home::{
    CallError,
    cluster::{Cluster, is_compacted},
};
use meridian_keyspace::Revision;
use serde::{Deserialize, Serialize};

use crate::{
    clusters::{Side, save_advice},
    reserved::GUARD,
};

/// A progress event. The admin API sends these as lines of JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "snake_case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum VerifyProgress {
    /// The comparison started at these revisions. `keys` is the expected total, if known.
    Started {
        home: i64,
        standby: i64,
        keys: Option<u64>,
    },
    /// The totals so far.
    Compared { keys: u64, differences: u64 },
    /// A cluster compacted the revision being read, so the comparison starts over.
    Restarted { side: Side, revision: i64 },
}

/// Receives progress events. It must not block.
pub type OnProgress<'a> = &'a (dyn Fn(VerifyProgress) + Send + Sync);

/// A verification could not be completed.
#[derive(Clone, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum VerifyError {
    #[error("the standby is at revision {standby}, ahead of the home at {home}. {save_advice}", save_advice = save_advice())]
    StandbyAhead { standby: Revision, home: Revision },
    #[error(
        "the {side} compacted revision {revision} while it was being read. Keep more \
             history or let the mirror catch up, then verify again"
    )]
    Compacted { side: Side, revision: Revision },
    #[error(
        "the standby is at revision {standby} and did not reach {needed} within \
             {waited_s} s. See `{status_details}`", status_details = Advice::StatusDetails
    )]
    StandbyBehind {
        standby: Revision,
        needed: Revision,
        waited_s: u64,
    },
    #[error("cannot verify the logical mirror {name}: {reason}")]
    NoCheckpoint { name: String, reason: String },
    #[error("cannot {action} on the {side}: {error}")]
    Call {
        side: Side,
        action: &'static str,
        error: CallError,
    },
}

impl VerifyError {
    pub(super) fn call(side: Side, action: &'static str) -> impl Fn(CallError) -> Self {
        move |error| Self::Call {
            side,
            action,
            error,
        }
    }

    pub(super) fn read_at(
        side: Side,
        action: &'static str,
        revision: Revision,
    ) -> impl Fn(CallError) -> Self {
        move |error| {
            if is_compacted(&error) {
                Self::Compacted { side, revision }
            } else {
                Self::call(side, action)(error)
            }
        }
    }
}

pub(super) async fn current_revision(
    side: Side,
    cluster: &Cluster,
) -> Result<Revision, VerifyError> {
    let revision = cluster.get(GUARD).await.map(|(header, _)| header.revision);
    revision.map_err(VerifyError::call(side, "read the revision"))
}

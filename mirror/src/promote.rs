//! A standby's promotion: what the mirror did to its leases is taken back.
//!
//! Each lease gets the TTL that the home had granted, its keys the lease they had; the marker lease
//! goes; the guard key and a note that the cluster was promoted stay as plain keys. Invariant: no key is without the lease it should
//! have but in the time that a record of it is on the standby ([`crate::reserved::PROMOTION`]), so an
//! interrupted promotion is run again and goes on; a key that someone writes meanwhile keeps what was
//! written. It does not know the home.

mod attach;
mod detach;
mod guard;
mod intent;
mod keep;
mod moved;
mod record;
mod retry;

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use futures_util::FutureExt;
use meridian_home::{CallError, EtcdError, Outcome, cluster::Cluster};
use meridian_keyspace::{KeyRange, LeaseId, Revision};
use parking_lot::Mutex;
use tonic::Code;

use intent::{Intent, Stage};
use keep::Kept;

pub(crate) use intent::is_promoted;

/// What is promoted.
#[derive(Clone, Debug, Default)]
pub struct PromoteOptions {
    /// The hold, for a standby whose marker lease is missing.
    pub hold: Option<Duration>,
    /// Leases that were granted without a hold, and for how many seconds: they keep that.
    pub without_hold: BTreeMap<LeaseId, i64>,
    /// What a logical mirror copied; none for a standby at parity, whose leases are all the mirror's.
    pub logical: Option<LogicalScope>,
    /// Nothing that the mirror has sent is taken any more: its site has taken the home by a record that sees to
    /// that.
    pub is_fenced: bool,
    /// A promotion key that was written before this revision is not resumed.
    pub resume_from: Revision,
}

/// What a logical mirror copied into a cluster that others use, too.
#[derive(Clone, Debug)]
pub struct LogicalScope {
    /// The mirror's name.
    pub mirror: String,
    /// Only leases all of whose keys are in these ranges are its.
    pub within: Vec<KeyRange>,
}

/// What a promotion is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Keys are taken off their leases.
    Detaching,
    /// Leases are granted anew, and their keys attached.
    Granting,
    /// The last traces of the mirror go.
    Finishing,
}

/// How far a step is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Which step.
    pub step: Step,
    /// Done: leases while detaching, records of a few thousand keys while granting.
    pub done: u64,
    /// Of so many.
    pub total: u64,
}

/// What a promotion did; of this run alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Promoted {
    /// Leases that have their original TTL now.
    pub leases: u64,
    /// Keys attached to them.
    pub keys: u64,
    /// Keys left as they are, because someone wrote them meanwhile.
    pub keys_skipped: u64,
    /// Leases left as they are: they have no hold, or are not the mirror's.
    pub leases_skipped: u64,
    /// Whether the record of where the home was, which came with the copy, was removed: by it, hubs beside
    /// the cluster serve nobody.
    pub topology_removed: bool,
}

/// Why a promotion did not come to its end. It may always be run again.
#[derive(Debug, thiserror::Error)]
pub enum PromoteError {
    /// No marker lease, and no promotion under way.
    #[error(
        "this cluster has no marker lease, so it is no standby of a mirror; if it is one, say with \
         which hold its leases were granted"
    )]
    NoMarker,
    /// A promotion is complete.
    #[error("this has been promoted already; its leases have their original time")]
    AlreadyPromoted,
    /// The record of the promotion under way went.
    #[error(
        "someone removed the promotion's own key, under meridian/v1/mirror/, while it went on; see \
         that nobody else does, then run this again"
    )]
    Removed,
    /// A lease comes back while it is being granted anew.
    #[error("lease {0} is granted again by someone: stop the mirror, then run this again")]
    Contested(LeaseId),
    /// A lease got keys after its own were taken off.
    #[error("lease {0} gets keys while it is promoted: stop its clients, then run this again")]
    Busy(LeaseId),
    /// The standby's flags are below etcd's defaults, or a key is huge.
    #[error(
        "the standby: {0}; start its members with --max-txn-ops=128 and \
         --max-request-bytes=10485760 or more, then run this again to go on"
    )]
    Limits(CallError),
    /// The standby did not answer, or refused.
    #[error("the standby: {0}; run this again to go on")]
    Call(CallError),
}

impl From<CallError> for PromoteError {
    fn from(error: CallError) -> Self {
        let limits = [EtcdError::TOO_MANY_OPS, EtcdError::REQUEST_TOO_LARGE];
        match limits.iter().any(|limit| error.message == limit.message()) {
            true => Self::Limits(error),
            false => Self::Call(error),
        }
    }
}

/// Promotes the leases of a standby whose mirror has been stopped; runs again where an earlier run
/// was cut off. Meanwhile it renews them, and once more at the end: clients have all of their time to come.
///
/// # Errors
/// [`PromoteError`]; what has been done stays done and recorded.
pub async fn run(
    standby: &Cluster,
    options: &PromoteOptions,
    progress: &(dyn Fn(Progress) + Sync),
) -> Result<Promoted, PromoteError> {
    let kept = match options.logical {
        None => Kept::All,
        Some(_) => Kept::Promoted(Mutex::default()),
    };
    let promotion = promote((standby, &kept), options, progress);
    kept.during(standby, promotion).await
}

/// One try of a promotion that is made again until it is done, all of them within [`while_renewing`]: renews nothing
/// itself.
///
/// # Errors
/// As [`run`].
pub(crate) async fn attempt(
    standby: &Cluster,
    options: &PromoteOptions,
) -> Result<Promoted, PromoteError> {
    promote((standby, &Kept::All), options, &|_| {}).await
}

/// Renews all leases of a standby at parity until `promotion` is done, however often that fails on the way and
/// pauses.
pub(crate) async fn while_renewing<T>(standby: &Cluster, promotion: impl Future<Output = T>) -> T {
    let promotion = promotion.map(Ok::<T, Infallible>);
    let Ok(promoted) = Kept::All.during(standby, promotion).await;
    promoted
}

async fn promote(
    (standby, kept): (&Cluster, &Kept),
    options: &PromoteOptions,
    progress: &(dyn Fn(Progress) + Sync),
) -> Result<Promoted, PromoteError> {
    let mut promoted = Promoted::default();
    let mut intent = Intent::begin(standby, options).await?;
    let is_alone = options.logical.is_none() && !options.is_fenced;
    if is_alone {
        guard::shut(standby).await?;
    }
    if intent.stage() == Stage::Detaching {
        detach::run(standby, (&intent, options), progress, &mut promoted).await?;
        intent = intent.go_on(standby, Stage::Granting).await?;
    }
    attach::run((standby, kept), &intent, progress, &mut promoted).await?;
    progress(Progress {
        step: Step::Finishing,
        done: 0,
        total: 1,
    });
    if is_alone {
        promoted.topology_removed = moved::forget(standby).await?;
    }
    intent.go_on(standby, Stage::Done).await?;
    Ok(promoted)
}

/// Forgets that a cluster was promoted, if that is complete: it may be a standby again.
///
/// # Errors
/// [`PromoteError::Call`]; it may be called again.
pub async fn clear_completed(cluster: &Cluster) -> Result<(), PromoteError> {
    intent::forget(cluster).await
}

/// What a mirror is told that would keep the leases of a promoted standby; a logical one by its name.
pub(crate) fn refusal(mirror: Option<&str>) -> CallError {
    let told = match mirror {
        None => "the standby has been promoted: it is no standby any more. Stop the mirror; to \
                 mirror into this cluster again, bootstrap it"
            .to_owned(),
        Some(name) => format!(
            "what mirror `{name}` copied has been promoted. Stop the mirror; to mirror there again, \
             delete the keys meridian/v1/mirror/logical/{name}, meridian/v1/mirror/promoted/{name} and \
             meridian/v1/mirror/promotion"
        ),
    };
    CallError::new(Code::FailedPrecondition, told, Outcome::Rejected)
}

/// Decodes a promotion record, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz_record(value: &[u8]) {
    let _ = record::decode(value);
}

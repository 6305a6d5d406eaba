//! The reasons for which the engine refuses a read, and the timeout error for calls to the home.

use std::time::Duration;

use meridian_home::{CallError, EtcdError, Outcome};
use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, Position};

use crate::epoch::LostPosition;

/// etcd's request timeout with default flags: 5 s plus two election timeouts.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// Why a read cannot be served.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AdmitError {
    /// A serializable read arrived before the replica was loaded.
    #[error("meridian: this gateway's replica is not complete yet; retry, or read linearizably")]
    Incomplete,
    /// The replica is too stale, and the home is unavailable.
    #[error(
        "meridian: the replica is {staleness_ms} ms stale (limit {allowed_ms} ms) and the home is unavailable ({cause}); retry, or allow more staleness"
    )]
    TooStale {
        /// The replica's staleness.
        staleness_ms: u128,
        /// The client's limit.
        allowed_ms: u128,
        /// Why the probe failed.
        cause: String,
    },
    /// The replica did not reach the revision in time.
    #[error(
        "meridian: the replica is at revision {at}, but this read needs {required}; retry when the home is reachable"
    )]
    NotReached {
        /// The replica's revision.
        at: Revision,
        /// The revision that the read needs.
        required: Revision,
    },
    /// The gateway did not reach the client's epoch in time.
    #[error(
        "meridian: this gateway is in epoch {at}, but this read needs {position}; retry when the home is reachable"
    )]
    EpochUnknown {
        /// The newest known epoch.
        at: Epoch,
        /// The position that the read needs.
        position: Position,
    },
    /// The read needs a revision that was lost in a failover.
    #[error(transparent)]
    Lost(#[from] LostPosition),
    /// The probe of the home failed.
    #[error(transparent)]
    Home(#[from] CallError),
}

/// Returns the error for a call that got no response, and that the home may therefore have executed.
pub(crate) fn no_response(error: EtcdError) -> CallError {
    CallError::etcd(error, Outcome::Unknown)
}

/// Runs a call, and fails with etcd's timeout error after `limit`.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    let result = tokio::time::timeout(limit, call).await;
    result.map_err(|_| no_response(EtcdError::TIMEOUT))?
}

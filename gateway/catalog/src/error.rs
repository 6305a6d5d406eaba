//! Why an operation on the catalog fails. Each frontend gives these its own codes and words.

use meridian_home::{CallError, EtcdError};
use meridian_keyspace::txn::TXN_OPS_MAX;

use crate::format::FormatError;

/// The result of an operation on the catalog.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of the catalog. Nothing was written, unless the variant says otherwise.
#[expect(missing_docs, reason = "the messages describe the other variants")]
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("this gateway's replica is loading or lagging, or it has no valid etcd login; retry")]
    ReplicaLoading,
    #[error("this gateway is loading its region's catalog; retry")]
    RegionLoading,
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error("the transaction's revision was compacted during the read; retry")]
    Compacted,
    /// The home has not confirmed a read, for this reason.
    #[error("{0}")]
    Unconfirmed(String),
    #[error("this gateway is cut off from the home")]
    CutOff,
    #[error(
        "this gateway reaches neither the home nor a majority of its region's gateways: {answered} of {all}"
    )]
    NoMajority { answered: usize, all: usize },
    #[error("{region} has been silent for {seconds} s")]
    RegionSilent { region: String, seconds: u64 },
    /// A call to the home has failed. Its outcome says whether it may have been executed.
    #[error("{}", .0.message)]
    Call(CallError),
    #[error("timed out; the outcome is unknown")]
    TimedOut,
    #[error("too many concurrent writes to the same keys; retry")]
    Conflicts,
    #[error("too many catalog changes are waiting for the home. Retry when it is reachable.")]
    TooManyPending,
    #[error(transparent)]
    TooLarge(#[from] SizeError),
    #[error("the frontend did not check the caller's permissions, which is a bug in Meridian")]
    Unauthorized,
    #[error("the node is not registered")]
    MissingNode,
    #[error("the check's service is not registered on the node {node:?}")]
    MissingService { node: String },
    #[error("the service has no name")]
    UnnamedService,
    #[error("the check has neither an id nor a name")]
    UnnamedCheck,
    #[error("the service's address is a wildcard")]
    WildcardAddress,
    /// The text names the field of a prepared query, and its problem.
    #[error("{0}")]
    InvalidQuery(String),
}

/// A write that would fail again if it were repeated.
#[derive(Debug, thiserror::Error)]
pub enum SizeError {
    /// The home has refused it, with this message.
    #[error("{0}")]
    Request(String),
    /// A key and its value exceed this many bytes.
    #[error("a record may have at most {0} bytes")]
    Record(usize),
    /// It reads or writes this many keys.
    #[error(
        "{0} > {TXN_OPS_MAX}: etcd's --max-txn-ops limits the keys that one transaction reads or writes"
    )]
    Operations(usize),
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        if error.is_too_large() || error.is(EtcdError::TOO_MANY_OPS) {
            SizeError::Request(error.message).into()
        } else {
            Self::Call(error)
        }
    }
}

/// Returns an error unless the condition is true.
macro_rules! ensure {
    ($condition:expr, $error:expr) => {
        if !$condition {
            return Err($error.into());
        }
    };
}
pub(crate) use ensure;

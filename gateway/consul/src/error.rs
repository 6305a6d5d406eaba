//! Errors, with the status codes and messages that Consul's clients expect.

pub(crate) use http::StatusCode;
use meridian_catalog::{
    error::{Error, SizeError},
    store::Caller,
};
use meridian_home::Outcome;
use meridian_runtime::limits::LimitExceeded;

/// The result of a request.
pub(crate) type Result<T, E = ApiError> = std::result::Result<T, E>;

/// An error that is sent to the client as plain text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ApiError {
    /// The kind of error.
    pub(crate) status: StatusCode,
    /// The message.
    pub(crate) text: String,
}

impl ApiError {
    /// Creates an error.
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { status, text }
    }
}

/// Creates an [`ApiError`] from the name of a status code and a format string.
macro_rules! api_error {
    ($status:ident, $($text:tt)+) => {
        $crate::error::ApiError::new($crate::error::StatusCode::$status, format!($($text)+))
    };
    // Consul returns 500 for everything that its servers reject, even for a client's mistake.
    ($($text:tt)+) => {
        $crate::error::api_error!(INTERNAL_SERVER_ERROR, $($text)+)
    };
}

/// Returns an [`api_error!`] unless the condition is true.
macro_rules! ensure {
    ($condition:expr, $($error:tt)+) => {
        if !$condition {
            return Err($crate::error::api_error!($($error)+));
        }
    };
}

pub(crate) use {api_error, ensure};

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match &error {
            Error::ReplicaLoading | Error::RegionLoading | Error::Format(_) | Error::Compacted => {
                api_error!(SERVICE_UNAVAILABLE, "meridian: {error}")
            }
            Error::Unconfirmed(_) | Error::NoMajority { .. } => {
                api_error!("No cluster leader ({error})")
            }
            Error::CutOff => api_error!("No cluster leader"),
            Error::RegionSilent { .. } => api_error!("No path to datacenter ({error})"),
            Error::Call(call) if !call.is_over_limit() => match call.outcome {
                Outcome::NotSent => api_error!("No cluster leader ({error})"),
                Outcome::Rejected => api_error!("rpc error making call: {error}"),
                Outcome::Unknown => api_error!("leadership lost while committing log ({error})"),
            },
            Error::Call(_) | Error::TooManyPending => {
                api_error!(TOO_MANY_REQUESTS, "Too many requests: {error}")
            }
            Error::TimedOut => api_error!("leadership lost while committing log ({error})"),
            // Clients would retry a 500 in vain.
            Error::TooLarge(SizeError::Request(_)) => api_error!(PAYLOAD_TOO_LARGE, "{error}"),
            Error::TooLarge(SizeError::Record(limit)) => api_error!(
                PAYLOAD_TOO_LARGE,
                "Request body too large, max size: {limit} bytes."
            ),
            Error::TooLarge(SizeError::Operations(_)) => api_error!(
                PAYLOAD_TOO_LARGE,
                "Transaction contains too many operations ({error})"
            ),
            Error::Unauthorized => api_error!(
                "meridian: this endpoint did not check its ACLs, which is a bug in Meridian"
            ),
            Error::MissingNode => api_error!("Missing node registration"),
            Error::MissingService { node } => {
                api_error!("failed inserting check: Missing service registration on node {node:?}")
            }
            Error::UnnamedService => api_error!("Must provide service name with ID"),
            Error::UnnamedCheck => api_error!("Must provide a CheckID or a Name for a check"),
            Error::WildcardAddress => api_error!("Invalid service address"),
            Error::Conflicts | Error::InvalidQuery(_) => api_error!("{error}"),
        }
    }
}

/// A background task of this frontend, whose writes fail with an [`ApiError`].
pub(crate) struct Background;

impl Caller for Background {
    type Error = ApiError;

    fn is_authorized(&self) -> bool {
        true
    }
}

impl From<LimitExceeded> for ApiError {
    fn from(exceeded: LimitExceeded) -> Self {
        api_error!(
            TOO_MANY_REQUESTS,
            "Too many requests: {exceeded}. Retry later or raise it in [gateway.limits]."
        )
    }
}

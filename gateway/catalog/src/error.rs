//! Errors, with the status codes and messages that Consul's clients expect.

pub use http::StatusCode;
use meridian_home::{CallError, Outcome};
use meridian_runtime::limits::LimitExceeded;

/// The result of an operation on the catalog.
pub type Result<T, E = ApiError> = std::result::Result<T, E>;

/// An error that is sent to the client as plain text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct ApiError {
    /// The kind of error.
    pub status: StatusCode,
    /// The message.
    pub text: String,
}

impl ApiError {
    /// Creates an error.
    pub fn new(status: StatusCode, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { status, text }
    }
}

/// Creates an [`ApiError`] from the name of a status code and a format string.
#[macro_export]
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
#[macro_export]
macro_rules! ensure {
    ($condition:expr, $($error:tt)+) => {
        if !$condition {
            return Err($crate::error::api_error!($($error)+));
        }
    };
}

pub use crate::{api_error, ensure};

impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        let message = &error.message;
        if message.contains("request is too large") || message.contains("larger than max") {
            // Clients would retry a 500 in vain.
            return api_error!(PAYLOAD_TOO_LARGE, "{message}");
        }
        if error.is_over_limit() {
            return api_error!(TOO_MANY_REQUESTS, "Too many requests: {message}");
        }
        match error.outcome {
            Outcome::NotSent => api_error!("No cluster leader ({message})"),
            Outcome::Rejected => api_error!("rpc error making call: {message}"),
            Outcome::Unknown => api_error!("leadership lost while committing log ({message})"),
        }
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

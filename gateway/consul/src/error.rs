//! Errors, with the status codes and messages that Consul's clients expect.

use http::StatusCode;
use meridian_home::{CallError, Outcome};
use meridian_runtime::limits::LimitExceeded;

pub(crate) type Result<T, E = ApiError> = std::result::Result<T, E>;

/// An error that is sent to the client as plain text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { status, text }
    }
}

/// Creates an [`ApiError`] from the name of a status code and a format string.
macro_rules! api_error {
    ($status:ident, $($text:tt)+) => {
        $crate::error::ApiError::new(::http::StatusCode::$status, format!($($text)+))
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

//! Errors, with the codes that Nacos' clients expect.

use http::StatusCode;
use meridian_catalog::error::Error as CatalogError;
use meridian_runtime::{limits::LimitExceeded, telemetry::requests::RequestOutcome};

/// A message can quote a request.
const MESSAGE_BYTES_MAX: usize = 1024;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) kind: Kind,
    pub(crate) message: String,
    /// Whether a write was refused for its size, so that a smaller one may succeed.
    pub(crate) lacks_room: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A parameter is absent or empty.
    Missing,
    Invalid,
    /// The parameters are valid, but the operation is not possible.
    Refused,
    Denied,
    NotFound,
    /// A request to create a service has found that service.
    ServiceExists,
    /// A compare-and-swap has failed.
    Conflict,
    /// The home has not done it, or the outcome is unknown.
    Failed,
    /// Another gateway may be able to serve the client.
    Loading,
    Throttled,
    NotSetUp,
    UnknownType,
    Unreadable,
}

impl Kind {
    pub(crate) fn because(self, message: impl ToString) -> Error {
        let mut message = message.to_string();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Error {
            kind: self,
            message,
            lacks_room: false,
        }
    }

    /// The `errorCode` of gRPC.
    pub(crate) fn code(self) -> u16 {
        match self {
            Self::NotFound | Self::Loading => 300,
            Self::NotSetUp => 301,
            Self::UnknownType => 302,
            Self::Missing | Self::Invalid | Self::Refused | Self::ServiceExists => 400,
            Self::Denied => 403,
            Self::Conflict | Self::Failed => 500,
            Self::Unreadable => 502,
            Self::Throttled => 503,
        }
    }

    /// The status of HTTP, and the `code` in a body of v2 or v3.
    pub(crate) fn http(self) -> (StatusCode, u32) {
        match self {
            Self::Missing => (StatusCode::BAD_REQUEST, 10000),
            Self::Invalid | Self::Refused | Self::Unreadable | Self::NotSetUp => {
                (StatusCode::BAD_REQUEST, 20002)
            }
            Self::ServiceExists => (StatusCode::BAD_REQUEST, 21007),
            Self::Denied => (StatusCode::FORBIDDEN, 10001),
            Self::NotFound => (StatusCode::NOT_FOUND, 20004),
            Self::UnknownType => (StatusCode::NOT_FOUND, 30000),
            Self::Conflict => (StatusCode::INTERNAL_SERVER_ERROR, 20005),
            Self::Failed => (StatusCode::INTERNAL_SERVER_ERROR, 30000),
            Self::Loading => (StatusCode::SERVICE_UNAVAILABLE, 30000),
            Self::Throttled => (StatusCode::TOO_MANY_REQUESTS, 30000),
        }
    }

    pub(crate) fn outcome(self) -> RequestOutcome {
        match self {
            Self::Failed | Self::Loading | Self::Throttled => RequestOutcome::ServerError,
            _ => RequestOutcome::ClientError,
        }
    }
}

/// Returns an error of a [`Kind`] unless the condition is true.
macro_rules! ensure {
    ($condition:expr, $kind:ident, $($text:tt)+) => {
        if !$condition {
            return Err($crate::error::Kind::$kind.because(format_args!($($text)+)));
        }
    };
}
pub(crate) use ensure;

impl From<CatalogError> for Error {
    fn from(error: CatalogError) -> Self {
        let lacks_room = match &error {
            CatalogError::Call(call) => call.lacks_room(),
            other => matches!(other, CatalogError::TooLarge(_)),
        };
        let mut converted = match &error {
            CatalogError::ReplicaLoading
            | CatalogError::RegionLoading
            | CatalogError::Format(_) => Kind::Loading.because(error),
            CatalogError::Call(call) if call.is_over_limit() => Kind::Throttled.because(error),
            CatalogError::TooManyPending => Kind::Throttled.because(error),
            CatalogError::TooLarge(_) => Kind::Invalid.because(format!(
                "content is too large ({error}). Split it; etcd stores up to 1.5 MiB by default"
            )),
            _ => Kind::Failed.because(error),
        };
        converted.lacks_room = lacks_room;
        converted
    }
}

impl From<LimitExceeded> for Error {
    fn from(exceeded: LimitExceeded) -> Self {
        Kind::Throttled.because(format!(
            "{exceeded}. Retry later, or raise it in [gateway.limits]"
        ))
    }
}

//! Refusals: our errors as etcd's, and those that an unreplicated node adds.
//!
//! Invariant: a text that etcd has is etcd's to the letter; a text of ours says what this home is
//! and what to use instead.

use meridian_etcd_api::EtcdError;
use tonic::Code;

use crate::{CallError, Outcome};

/// etcd's own error as a call's outcome.
pub(super) fn with(error: EtcdError) -> CallError {
    CallError::new(error.code(), error.message(), Outcome::Rejected)
}

/// An etcd error as the Lock and Election services pass it on: the text, and no code.
pub(super) fn without_code(error: EtcdError) -> CallError {
    unknown(error.message())
}

/// A refusal as those services pass it on; a fault on the way keeps its code.
pub(super) fn hide_code(error: CallError) -> CallError {
    match error.outcome {
        Outcome::Rejected => unknown(&error.message),
        Outcome::NotSent | Outcome::Unknown => error,
    }
}

/// A text that etcd answers without a code.
pub(super) fn unknown(text: &str) -> CallError {
    CallError::new(Code::Unknown, text, Outcome::Rejected)
}

/// What this home cannot do.
pub(super) fn unsupported(what: &str) -> CallError {
    let text = format!(
        "meridian: {what}: the embedded home is one unreplicated node for development; \
         use an etcd cluster as the home for this"
    );
    CallError::new(Code::Unimplemented, text, Outcome::Rejected)
}

/// The writer ended before it answered.
pub(super) fn stopped() -> CallError {
    let stopped = EtcdError::STOPPED;
    CallError::new(stopped.code(), stopped.message(), Outcome::Unknown)
}

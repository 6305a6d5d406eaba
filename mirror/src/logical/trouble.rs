//! What a standby's refusal means for the mirror.
//!
//! Invariant: whatever an operator must change is named with its flag. Pure.

use meridian_home::{CallError, EtcdError, Outcome};

use crate::status::State;

/// Why a fold or a read was not done, as far as the mirror goes on by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// A lease that was taken for granted is not there.
    LeaseGone,
    /// The request was larger than the standby takes; nothing came of it.
    TooLarge(String),
    /// An operator has to change something; then it goes on.
    Blocked(String),
    /// The standby is away; it goes on when that is over.
    Away(String),
}

/// gRPC's own refusal of a message, in Go's words.
const LARGER_THAN_MAX: &str = "received message larger than max";

impl Trouble {
    /// Of a request of about so many bytes.
    pub(super) fn of(error: &CallError, request_bytes: usize) -> Self {
        let told = error.message.as_str();
        let is = |known: EtcdError| told == known.message();
        if is(EtcdError::LEASE_NOT_FOUND) {
            Self::LeaseGone
        } else if is(EtcdError::REQUEST_TOO_LARGE) || told.contains(LARGER_THAN_MAX) {
            // etcd counts what raft adds too.
            let wanted = (request_bytes + 64 * 1024).next_multiple_of(64 * 1024);
            Self::TooLarge(format!(
                "the standby takes no request of {request_bytes} bytes: start its members with \
                 --max-request-bytes={wanted} or more"
            ))
        } else if is(EtcdError::TOO_MANY_OPS) {
            Self::Blocked(
                "the standby refuses Txns of etcd's usual width: start its members with \
                 --max-txn-ops=128 or more"
                    .into(),
            )
        } else if is(EtcdError::NO_SPACE) {
            Self::Blocked(
                "the standby's space is used up: compact and defragment it or start its members \
                 with a higher --quota-backend-bytes, then disarm the alarm (etcdctl alarm disarm)"
                    .into(),
            )
        } else if error.is_auth_required() || is(EtcdError::PERMISSION_DENIED) {
            Self::Blocked(format!(
                "the standby refuses the mirror's user ({told}): give it read and write on the \
                 rules' targets and on meridian/v1/mirror/"
            ))
        } else {
            Self::Away(format!("not done yet, trying again: {told}"))
        }
    }

    /// How the board shows it.
    pub(super) fn state(&self) -> (State, &str) {
        match self {
            Self::LeaseGone => (State::Waiting, "a lease on the standby is granted again"),
            Self::TooLarge(reason) | Self::Blocked(reason) => (State::Blocked, reason),
            Self::Away(reason) => (State::Waiting, reason),
        }
    }
}

/// Whether a failed fold may be committed all the same, now or later. etcd tells its own
/// time-outs as refusals, so only what never left is sure.
pub(super) fn is_open(error: &CallError) -> bool {
    match error.outcome {
        Outcome::NotSent => false,
        Outcome::Rejected | Outcome::Unknown => true,
    }
}

#[cfg(test)]
mod tests;

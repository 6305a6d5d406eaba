//! What a standby's refusal of a step means.
//!
//! Owns the reading of etcd's error texts. Whatever it is, what the standby is at is read before
//! the next step is sent, so nothing here decides over correctness.

use meridian_home::{CallError, Outcome, cluster};

/// Why a step was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// It takes more bytes than `--max-request-bytes` allows.
    TooLarge,
    /// It has more operations than `--max-txn-ops` allows.
    TooManyOps,
    /// A lease that it attaches is not there.
    LeaseMissing,
    /// The alternatives cannot stand together.
    Clash,
    /// The database is full.
    NoSpace,
    /// The mirror's user may not do this.
    Denied,
    /// The member or the way to it failed; another may do better.
    Member,
}

impl Refusal {
    pub(super) fn of(error: &CallError) -> Self {
        let text = error.message.as_str();
        if error.is_auth_required() || text.contains("permission denied") {
            return Self::Denied;
        }
        if cluster::is_lease_missing(error) {
            return Self::LeaseMissing;
        }
        if error.outcome != Outcome::Rejected {
            return Self::Member;
        }
        // The second text is gRPC's own limit, which etcd sets 512 KiB above the flag.
        if text.contains("request is too large") || text.contains("received message larger than") {
            Self::TooLarge
        } else if text.contains("too many operations in txn") {
            Self::TooManyOps
        } else if text.contains("duplicate key given in txn") {
            Self::Clash
        } else if text.contains("database space exceeded") {
            Self::NoSpace
        } else {
            Self::Member
        }
    }
}

#[cfg(test)]
mod tests;

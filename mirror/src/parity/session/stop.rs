//! Why a session ends, in words for an operator.
//!
//! Invariant: what needs an operator says what to do.

use meridian_home::CallError;
use meridian_keyspace::Revision;
use meridian_revlog::LogError;

use crate::{hold, parity::refusal::Refusal, status::State};

/// That the standby takes no writes any more.
pub(super) const FULL: &str = "the standby's database is full: raise its --quota-backend-bytes, or compact and defragment it, then disarm the alarm (`etcdctl alarm disarm`); the mirror goes on then";

/// Why a session ended.
#[derive(Debug)]
pub(in crate::parity) enum Stop {
    /// It may go on by itself.
    Again(String),
    /// An operator has to act.
    Operator(State, String),
    /// The same, since the home has compacted what the standby lacks; what it has is the home's.
    Outrun(String),
    /// The standby is the home itself: an operator has to name another.
    Home(String),
    /// Nothing more is to be sent.
    Quiet,
}

impl Stop {
    /// The standby could not be asked.
    pub(in crate::parity) fn standby(error: CallError) -> Self {
        match Refusal::of(&error) {
            Refusal::Denied => Self::denied(&error),
            Refusal::NoSpace => Self::Operator(State::Blocked, FULL.to_owned()),
            Refusal::TooLarge
            | Refusal::TooManyOps
            | Refusal::LeaseMissing
            | Refusal::Clash
            | Refusal::Member => Self::Again(format!("the standby: {error}")),
        }
    }

    pub(in crate::parity) fn denied(error: &CallError) -> Self {
        Self::Operator(
            State::Blocked,
            format!(
                "the standby refuses the mirror's user ({}): set the user of [mirror.standby], or of a site's [home], and its password file to one with the root role",
                error.message
            ),
        )
    }

    /// The home could not be asked.
    pub(in crate::parity) fn home(error: CallError) -> Self {
        Self::Again(format!("the home: {error}"))
    }

    pub(in crate::parity) fn feed(error: LogError) -> Self {
        match error {
            // What the log says when its home is another, or an older state of itself.
            LogError::Compacted { compacted } if compacted == Revision::ZERO => Self::Again(
                "the home has been replaced, by another or by an older state of its own; whether the standby is still like it is being checked".to_owned(),
            ),
            LogError::Compacted { compacted } => Self::Outrun(format!(
                "the home has compacted its history up to revision {compacted}, past the standby; begin the standby again with `meridian mirror bootstrap`; before that, {}",
                hold::KEEP
            )),
            LogError::Diverged { .. } | LogError::Denied(_) | LogError::Unavailable(_) => {
                Self::Again(format!("the home's log: {error}"))
            }
        }
    }
}

pub(super) fn promoted() -> Stop {
    Stop::Operator(
        State::NeedsBootstrap,
        "the standby has been promoted: stop this mirror; to mirror into that cluster again, begin it anew with `meridian mirror bootstrap` and start the mirror after it".to_owned(),
    )
}

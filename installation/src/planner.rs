//! The state machine that decides what this machine does next. It does no I/O and reads no clock.
//!
//! A machine has several *duties*, which must not wait for each other: a download of gigabytes must not keep the
//! arbiter's member from restarting. For each duty, the driver repeats:
//!
//! 1. It collects the duty's `Facts`.
//! 2. It passes them to the duty's `next`.
//! 3. It performs the step that it gets, or waits.
//! 4. It reports an outcome that the next facts will not show.
//!
//! Nothing here is stored. After a crash, the facts alone decide whether an operation continues or starts again.

pub(crate) mod arbiter;
pub(crate) mod member;
pub(crate) mod readiness;
pub(crate) mod recovery;
pub(crate) mod repair;
pub(crate) mod rollout;
pub(crate) mod upkeep;

/// What a duty does next.
#[derive(Debug)]
pub(crate) enum Next<Step> {
    Do(Step),
    /// Something is wrong that no step can change now. The text says what, and how an operator can end the wait.
    Wait(String),
    /// All is well.
    Idle,
}

impl<Step> Next<Step> {
    fn wait(reason: impl Into<String>) -> Self {
        Self::Wait(reason.into())
    }
}

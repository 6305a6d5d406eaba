//! The error that the checks before a switchover, a failover or a recovery return, and advice that several of them share.

use meridian_advice::Advice;

/// A failed check: why the move is refused, and what the operator can do about it.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) reason: String,
    pub(crate) fix: String,
}

pub(crate) fn retry_later() -> String {
    format!("Check `{}`, then retry", Advice::Status)
}

/// Returns the text that names the commands which replace a site's data with the home's.
pub(crate) fn rebuild_commands() -> String {
    format!(
        "`{}` if `init` or `join` has set up the site's etcd, and otherwise `{}`",
        Advice::Recover,
        Advice::MirrorBootstrap
    )
}

impl From<meridian_home::CallError> for Refusal {
    fn from(error: meridian_home::CallError) -> Self {
        Self {
            reason: crate::role::record::etcd_problem(error),
            fix: retry_later(),
        }
    }
}

pub(crate) fn refuse<T>(reason: impl Into<String>, fix: impl Into<String>) -> Result<T, Refusal> {
    let reason = reason.into();
    let fix = fix.into();
    Err(Refusal { reason, fix })
}

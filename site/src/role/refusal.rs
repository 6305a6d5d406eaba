//! Why a site's role may not change.

use meridian_advice::Advice;

/// A failed check.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) reason: String,
    pub(crate) fix: String,
}

pub(crate) fn retry_later() -> String {
    format!("Check `{}`, then retry", Advice::Status)
}

/// The commands that replace a site's data with the home's, for messages.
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

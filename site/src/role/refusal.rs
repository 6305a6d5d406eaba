//! Why a site's role may not change.

/// A failed check.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) reason: String,
    pub(crate) fix: String,
}

pub(crate) const RETRY_LATER: &str = "Check `meridian status`, then retry";

/// The commands that replace a site's data with the home's, for messages.
pub(crate) const REBUILD_COMMANDS: &str = "`meridian recover` if `init` or `join` has set up the site's etcd, and otherwise `meridian mirror bootstrap`";

impl From<meridian_home::CallError> for Refusal {
    fn from(error: meridian_home::CallError) -> Self {
        Self {
            reason: crate::role::record::etcd_problem(error),
            fix: RETRY_LATER.to_owned(),
        }
    }
}

pub(crate) fn refuse<T>(reason: impl Into<String>, fix: impl Into<String>) -> Result<T, Refusal> {
    let reason = reason.into();
    let fix = fix.into();
    Err(Refusal { reason, fix })
}

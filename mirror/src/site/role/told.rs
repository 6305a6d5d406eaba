//! What is said of a cluster that cannot have its role yet, and what an operator does about it.
//!
//! Invariant: nobody is told to run what nobody has run: the site tries again by itself. Pure.

use crate::{promote::PromoteError, site::status::Divergence};

/// That a cluster has parted.
pub(super) fn parted(parted: &Divergence) -> String {
    let Divergence { epoch, base, last } = parted;
    format!(
        "this site's cluster has revisions {base} to {last} for itself: the home of epoch {epoch}, which is \
         another site's, has others. Nothing is mirrored into it; look at them with `meridian move \
         lost-tail`, then begin it anew with `meridian move rebuild`"
    )
}

/// That the leases of a new home have not got their own time.
pub(super) fn unpromoted(error: &PromoteError) -> String {
    let reason = match error {
        PromoteError::Call(error) => format!("its own cluster: {error}"),
        PromoteError::Limits(error) => format!(
            "its own cluster: {error}; start its members with --max-txn-ops=128 and \
             --max-request-bytes=10485760 or more"
        ),
        PromoteError::Contested(lease) => {
            format!(
                "lease {lease} is granted again by someone who writes to this cluster beside its hub: stop them"
            )
        }
        PromoteError::Busy(lease) => {
            format!(
                "lease {lease} gets keys from someone who writes to this cluster beside its hub: stop them"
            )
        }
        PromoteError::Removed => {
            "someone removed the key meridian/v1/mirror/promotion meanwhile: see that nobody does"
                .to_owned()
        }
        PromoteError::NoMarker | PromoteError::AlreadyPromoted => error.to_string(),
    };
    format!(
        "this site is home, and its leases have not got their own time yet: {reason}. It is tried again by itself"
    )
}

#[cfg(test)]
mod tests;

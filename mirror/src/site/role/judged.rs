//! What the mirror finds of the site's cluster, kept on disk: after a restart without a home nobody can find it
//! anew.
//!
//! Invariant: the file is written when what is found becomes something else, not when it is told in other words
//! or with newer numbers; and a disk that takes nothing is tried ever less often.

use std::time::Duration;

use meridian_runtime::Backoff;
use tokio::time::sleep;

use crate::site::state::StateFile;

/// How often it is looked whether the mirror finds the cluster to be no copy.
const JUDGED: Duration = Duration::from_millis(100);

/// Between two writes that fail.
const UNKEPT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Keeps why the cluster is `no_copy` of the home, until it is dropped.
pub(super) async fn keep(state: &StateFile, no_copy: impl Fn() -> Option<String>) {
    let mut backoff = Backoff::new(UNKEPT.0, UNKEPT.1);
    loop {
        sleep(JUDGED).await;
        let found = no_copy();
        if found.is_some() == state.mismatch().is_some() {
            continue;
        }
        match state.save_mismatch(found).await {
            Ok(()) => backoff.reset(),
            Err(error) => {
                tracing::warn!(%error, "what the mirror found of the site's cluster cannot be kept");
                backoff.pause().await;
            }
        }
    }
}

#[cfg(test)]
mod tests;

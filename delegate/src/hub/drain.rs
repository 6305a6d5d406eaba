//! Lets open calls finish before a hub shuts down.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::time::{sleep, timeout};

use super::Hub;

/// The hub is drained when no call was open for this many round trips plus [`QUIET_MIN`]. That covers
/// requests and responses on the wire, with a retransmission.
const QUIET_ROUND_TRIPS: u32 = 4;
const QUIET_MIN: Duration = Duration::from_millis(200);

/// Counts the unary calls that arrive over links.
#[derive(Default)]
pub(super) struct OpenCalls {
    started: AtomicU64,
    finished: AtomicU64,
}

/// Counts a call as open until dropped.
pub(super) struct OpenCall<'a>(&'a OpenCalls);

impl OpenCalls {
    pub(super) fn track(&self) -> OpenCall<'_> {
        self.started.fetch_add(1, Relaxed);
        OpenCall(self)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, Relaxed);
    }
}

impl Hub {
    /// Directs all nodes to another hub, rejects new calls as not sent, and waits up to `limit` for the open
    /// calls to finish. The hub does not serve calls again.
    pub async fn drain(&self, limit: Duration) {
        let rtt = self
            .nodes
            .links
            .iter()
            .map(|entry| entry.value().1.rtt().smoothed)
            .max();
        let quiet = QUIET_MIN + rtt.unwrap_or_default() * QUIET_ROUND_TRIPS;
        self.nodes.admission.stop();
        let OpenCalls { started, finished } = &self.nodes.open_calls;
        let drained = async {
            loop {
                let before = finished.load(Relaxed);
                sleep(quiet).await;
                if started.load(Relaxed) == before {
                    return;
                }
            }
        };
        let _ = timeout(limit, drained).await;
        let calls = started.load(Relaxed).saturating_sub(finished.load(Relaxed));
        if calls > 0 {
            tracing::warn!(calls, "node.drain_timeout expired; aborting open calls");
        }
    }
}

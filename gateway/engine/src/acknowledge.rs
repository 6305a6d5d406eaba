//! Makes a write visible on every connection of a gateway before the gateway acknowledges it, as an etcd
//! member does. The writer waits, so that serializable reads do not have to.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use meridian_keyspace::Revision;

use crate::{Engine, Epoch, Position};

/// How long a write's response waits for the replica. The log normally arrives with the response.
const APPLY_TIMEOUT: Duration = Duration::from_millis(250);

/// The home counts as reachable for this long after a probe was due.
const PROBE_GRACE: Duration = Duration::from_secs(1);

impl Engine {
    /// Waits until the replica has applied a committed write. It gives up after a short timeout, and
    /// well before the client's `deadline`; [`Engine::misses_acknowledged_write`] then reports the gap.
    pub async fn acknowledge(&self, revision: Revision, deadline: Option<Instant>) {
        // A replica that is absent or already late must not slow down every write. Writes wait
        // again once it has the overdue one: under load it would never have the newest.
        let overdue = Revision::new(self.overdue.load(Ordering::Relaxed));
        if self.replica.load().is_some() && overdue.min(self.acknowledged()) <= self.revision() {
            let now = Instant::now();
            let spare = deadline.map_or(APPLY_TIMEOUT, |at| at.saturating_duration_since(now) / 2);
            let until = now + spare.min(APPLY_TIMEOUT);
            let applied = self.reached.load_full();
            if applied.reached(revision.get(), until).await.is_err() {
                self.overdue.store(revision.get(), Ordering::Relaxed);
            }
        }
        self.acknowledged
            .fetch_max(revision.get(), Ordering::SeqCst);
    }

    /// The highest revision passed to [`Engine::acknowledge`].
    #[inline]
    pub fn acknowledged(&self) -> Revision {
        Revision::new(self.acknowledged.load(Ordering::SeqCst))
    }

    /// Whether the replica lacks an acknowledged write, and the home can be asked instead.
    #[inline]
    pub fn misses_acknowledged_write(&self) -> bool {
        self.acknowledged() > self.revision()
            && self.replica.load().is_some()
            && self
                .leadership
                .present(self.config.probe_interval + PROBE_GRACE)
    }

    /// Stops expecting writes of `epoch` that a failover has lost.
    pub(crate) fn discard_lost_acknowledgements(&self, epoch: Epoch) {
        let revision = self.acknowledged();
        if let Some(lost) = self.find_lost(Position { epoch, revision }) {
            self.acknowledged
                .fetch_min(lost.diverged_at.base.previous().get(), Ordering::SeqCst);
        }
    }
}

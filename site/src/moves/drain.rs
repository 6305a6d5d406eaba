//! The drain: the step of a switchover that waits, while new writes are paused, until the target has everything.
//!
//! The home's driver (the task that changes the site's role) starts a drain after it has recorded the pause in etcd. The drain:
//!
//! 1. waits for the writes in flight, and renews the leases that etcd could expire meanwhile,
//! 2. locks out clients that use etcd directly, and reads the final revision,
//! 3. waits until the target has the home's users, leases and compacted revision,
//! 4. reports the final revision, and then each position of the target, to the driver.
//!
//! The driver hands the home over when the target reaches the final revision. If a step fails or the pause runs out, the driver
//! rolls the switchover back. The driver cancels the drain when the site leads again or becomes a standby.
//!
//! A home that is demoted without a switchover also drains, but only waits for its writes in flight.

use std::sync::Arc;

use meridian_keyspace::Revision;
use meridian_standby::leases;
use tokio::time::{Instant, timeout_at};

use crate::{
    moves::{compaction, leases::finish},
    role::record,
    serve::{changed_leases::ChangedLeases, gate::pause::WritePause},
    tenure::context::{Context, DrainEvent, Input},
};

pub(crate) struct Drain {
    pub(crate) cx: Arc<Context>,
    pub(crate) pause: Arc<WritePause>,
    /// The sequence number of this drain. It lets the driver ignore the events of earlier drains.
    pub(crate) number: u64,
}

impl Drain {
    /// Drains for a switchover to the region `to`. Runs until the driver cancels it, or reports a failure by `deadline`.
    pub(crate) async fn run_switchover(
        self,
        deadline: Instant,
        to: String,
        changed: Option<ChangedLeases>,
        compacted: Revision,
    ) {
        let drain = async {
            let at = self.drain_writes(deadline).await?;
            let users = &self.cx.parts.users;
            let stored = users.wait_until_stored(|regions| regions.contains(&to), false);
            let stored = timeout_at(deadline, stored).await;
            stored.map_err(|_| format!("{to} did not store the home's users within the pause"))?;
            if let Some(changed) = changed {
                let stored = timeout_at(deadline, finish(&self.cx, &to, changed, at)).await;
                stored.map_err(|_| {
                    format!("{to} did not store the newest leases within the pause")
                })?;
            }
            let copied = timeout_at(deadline, compaction::copy(&self.cx, &to, compacted)).await;
            copied
                .map_err(|_| format!("{to} did not repeat the last compaction within the pause"))?;
            self.send(DrainEvent::Drained(at)).await;
            Err::<std::convert::Infallible, _>(self.track_standby(deadline, &to, at).await)
        };
        let Err(reason) = drain.await;
        self.send(DrainEvent::Failed(reason)).await;
    }

    /// Waits for the writes in flight at a demoted home. There is no deadline, because each write has its
    /// own timeout.
    pub(crate) async fn run_demotion(self) {
        let interval = self.cx.parts.config.timeouts.max_pause;
        while !self.pause.drained(Instant::now() + interval).await {}
        self.send(DrainEvent::Drained(Revision::ZERO)).await;
    }

    async fn send(&self, event: DrainEvent) {
        self.cx.send(Input::Drain(self.number, event)).await;
    }

    /// Waits until no write can change the cluster any more, and returns the cluster's final revision.
    async fn drain_writes(&self, deadline: Instant) -> Result<Revision, String> {
        let cluster = &self.cx.copy.cluster;
        // The hub expires most etcd leases in place of etcd, but etcd still expires those whose TTL the hub has not extended. Renew
        // those leases now. An expiry after the hand-over would create a revision that the new home lacks.
        let expiring = self.cx.parts.gate.leases.expiring_in_etcd();
        let renewing = timeout_at(deadline, leases::renew_leases(cluster, expiring));
        let (is_drained, renewed) = tokio::join!(self.pause.drained(deadline), renewing);
        if !is_drained {
            return Err(format!(
                "{} writes were still in flight at the end of the pause",
                self.pause.in_flight()
            ));
        }
        match renewed {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return Err(format!("the leases could not be renewed: {error}")),
            Err(_) => return Err("the leases could not be renewed within the pause".to_owned()),
        }
        // Lock out etcd's direct clients before reading the revision, so that it includes all their writes.
        let locked = self.cx.lockout.lock(deadline).await;
        locked.map_err(|reason| format!("direct clients could not be locked out: {reason}"))?;
        match timeout_at(deadline, record::revision(cluster)).await {
            Ok(Ok(at)) => Ok(at),
            Ok(Err(error)) => Err(format!("the cluster's revision could not be read: {error}")),
            Err(_) => Err("the cluster's revision could not be read within the pause".to_owned()),
        }
    }

    /// Reports the target's positions to the driver until the deadline. If the drain has not been cancelled by then, returns the
    /// reason for the rollback.
    async fn track_standby(&self, deadline: Instant, to: &str, drained_at: Revision) -> String {
        let mut mirrored = self.cx.parts.standbys.changes();
        let mut last = None;
        let forwarding = async {
            loop {
                let at = self.cx.parts.standbys.position(to);
                last = at.or(last);
                if let Some(at) = at {
                    self.send(DrainEvent::Mirrored(at)).await;
                }
                if mirrored.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let _: Result<(), _> = timeout_at(deadline, forwarding).await;
        match last {
            Some(at) => format!("{to} reached only revision {at} of {drained_at} within the pause"),
            None => format!("{to} did not report its position within the pause"),
        }
    }
}

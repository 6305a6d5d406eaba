//! Drains the home during a switchover: waits for writes in flight, renews the leases, and waits for the
//! target to catch up. It reports each step to the driver, which cancels it when the site leads again or
//! becomes a standby.

use std::sync::Arc;

use meridian_keyspace::Revision;
use meridian_mirror::leases;
use tokio::time::{Instant, timeout_at};

use crate::{
    context::{Context, DrainEvent, Input},
    gate::WritePause,
    promotion_cost::PromotionCost,
    record,
};

/// The latest time for the hand-over that lets the target restore its leases before `deadline`.
fn hand_over_deadline(
    leases: usize,
    cost: PromotionCost,
    deadline: Instant,
) -> Result<Instant, String> {
    let by = deadline.checked_sub(cost.total(leases));
    by.filter(|by| Instant::now() < *by)
        .ok_or_else(|| format!("too little of the write pause is left to restore {leases} leases"))
}

pub(crate) struct Drain {
    pub(crate) cx: Arc<Context>,
    pub(crate) pause: Arc<WritePause>,
    /// Lets the driver ignore the events of earlier drains.
    pub(crate) number: u64,
}

impl Drain {
    pub(crate) async fn run_switchover(self, deadline: Instant, to: String, cost: PromotionCost) {
        let drain = async {
            let (at, leases) = self.drain_writes(deadline).await?;
            self.send(DrainEvent::Drained { at, leases }).await;
            let deadline = hand_over_deadline(leases, cost, deadline)?;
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
        let (at, leases) = (Revision::ZERO, 0);
        self.send(DrainEvent::Drained { at, leases }).await;
    }

    async fn send(&self, event: DrainEvent) {
        self.cx.send(Input::Drain(self.number, event)).await;
    }

    async fn drain_writes(&self, deadline: Instant) -> Result<(Revision, usize), String> {
        let cluster = &self.cx.copy.cluster;
        let renewing = timeout_at(deadline, leases::renew_all(cluster));
        let (is_drained, renewed) = tokio::join!(self.pause.drained(deadline), renewing);
        if !is_drained {
            return Err(format!(
                "{} writes were still in flight at the end of the pause",
                self.pause.in_flight()
            ));
        }
        let renewed = match renewed {
            Ok(Ok(renewed)) => renewed,
            Ok(Err(error)) => return Err(format!("the leases could not be renewed: {error}")),
            Err(_) => return Err("the leases could not be renewed within the pause".to_owned()),
        };
        // Lock out etcd's direct clients before reading the revision, so that it includes all their writes.
        let locked = self.cx.lockout.lock(deadline).await;
        locked.map_err(|reason| format!("direct clients could not be locked out: {reason}"))?;
        match timeout_at(deadline, record::revision(cluster)).await {
            Ok(Ok(at)) => Ok((at, renewed.len())),
            Ok(Err(error)) => Err(format!("the cluster's revision could not be read: {error}")),
            Err(_) => Err("the cluster's revision could not be read within the pause".to_owned()),
        }
    }

    /// Reports the target's position until the deadline. Returns the reason for the rollback.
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn hand_over_deadline_reserves_time_to_restore_leases_and_keys() {
        let deadline = Instant::now() + Duration::from_secs(5);
        let by = |leases, millis, keys| {
            let per_lease = Some(Duration::from_millis(millis));
            hand_over_deadline(leases, PromotionCost { per_lease, keys }, deadline)
        };
        assert_eq!(by(0, 8, 0), Ok(deadline));
        assert_eq!(by(500, 1, 0), Ok(deadline - Duration::from_secs(1)));
        assert!(by(1500, 8, 0).unwrap_err().contains("1500 leases"));
        assert!(by(1, 1, 1_000_000).is_err());
    }
}

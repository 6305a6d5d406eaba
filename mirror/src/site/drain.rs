//! The pause of a switchover: what is under way is answered, leases are renewed, the other site's
//! mirror comes to the last revision.
//!
//! Invariant: it ends, by its deadline at the latest. It decides nothing: what it finds it tells the
//! driver, until that has no more use for it.

use std::{sync::Arc, time::Instant};

use meridian_keyspace::Revision;
use tokio::{sync::mpsc, time::timeout_at};

use super::{WritePause, Context, driver::Input, own, promotion_cost::PromotionCost};
use crate::leases;

/// The latest time for the hand-over that lets the target restore its leases before `deadline`.
fn hand_over_deadline(leases: usize, cost: PromotionCost, deadline: Instant) -> Result<Instant, String> {
    let by = deadline.checked_sub(cost.total(leases));
    by.filter(|by| Instant::now() < *by)
        .ok_or_else(|| format!("the rest of the pause is too short to restore {leases} leases"))
}

/// What a drain tells.
#[derive(Clone, Debug)]
pub(super) enum DrainEvent {
    /// No write is under way any more; the cluster's revision, so many leases were renewed.
    Drained { at: Revision, leases: usize },
    /// The other site's mirror is at a revision.
    Mirrored(Revision),
    /// It cannot be brought to its end, and why.
    Failed(String),
}

/// A drain.
pub(super) struct Drain {
    pub(super) cx: Arc<Context>,
    pub(super) pause: Arc<dyn WritePause>,
    pub(super) inputs: mpsc::Sender<Input>,
    /// Which of the driver's drains it is.
    pub(super) number: u64,
}

impl Drain {
    /// For a switchover to `to`.
    pub(super) async fn run_switchover(self, deadline: Instant, to: String, cost: PromotionCost) {
        let event = match self.drain_writes(deadline).await {
            Ok((at, leases)) => {
                self.send(DrainEvent::Drained { at, leases }).await;
                match hand_over_deadline(leases, cost, deadline) {
                    Ok(by) => self.mirrored(by, (&to, at)).await,
                    Err(reason) => reason,
                }
            }
            Err(reason) => reason,
        };
        self.send(DrainEvent::Failed(event)).await;
    }

    /// For a home that is no more: however long it takes.
    pub(super) async fn run_demotion(self) {
        loop {
            // Each call has its own end, so this does not go on for ever.
            let soon = Instant::now() + self.cx.config.max_pause;
            if self.pause.drained(soon).await {
                break;
            }
        }
        let (at, leases) = (Revision::ZERO, 0);
        self.send(DrainEvent::Drained { at, leases }).await;
    }

    async fn send(&self, event: DrainEvent) {
        // The driver is gone only when all ends.
        let _ = self.inputs.send(Input::Drain(self.number, event)).await;
    }

    async fn drain_writes(&self, deadline: Instant) -> Result<(Revision, usize), String> {
        let cluster = &self.cx.local.cluster;
        let renewing = timeout_at(deadline.into(), leases::renew_all(cluster));
        // Beside it: what is under way goes on meanwhile.
        let (is_drained, renewed) = tokio::join!(self.pause.drained(deadline), renewing);
        if !is_drained {
            return Err(format!(
                "{} writes were still under way at the end of the pause",
                self.pause.in_flight()
            ));
        }
        let renewed = match renewed {
            Ok(Ok(renewed)) => renewed,
            Ok(Err(error)) => return Err(format!("the leases could not be renewed: {error}")),
            Err(_) => return Err("the leases could not be renewed within the pause".to_owned()),
        };
        // The revision is read after it: nothing of theirs is behind the revision.
        let locked = self.cx.lockout.lock(deadline).await;
        locked.map_err(|reason| format!("direct clients could not be locked out: {reason}"))?;
        match timeout_at(deadline.into(), own::revision(cluster)).await {
            Ok(Ok(at)) => Ok((at, renewed.len())),
            Ok(Err(error)) => Err(format!("the cluster's revision could not be read: {error}")),
            Err(_) => Err("the cluster's revision could not be read within the pause".to_owned()),
        }
    }

    /// Tells how far the other mirror is, until nobody needs to know any more; why that was too late.
    async fn mirrored(&self, deadline: Instant, (to, due): (&str, Revision)) -> String {
        let mut mirrored = self.cx.hub.standby_position(to);
        let mut last = None;
        let forwarding = async {
            loop {
                let at = *mirrored.borrow_and_update();
                last = at.or(last);
                if let Some(at) = at {
                    self.send(DrainEvent::Mirrored(at)).await;
                }
                if mirrored.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let _: Result<(), _> = timeout_at(deadline.into(), forwarding).await;
        match last {
            Some(at) => {
                format!("the mirror of {to} was at revision {at} of {due} at the end of the pause")
            }
            None => format!("no mirror of {to} told anything within the pause"),
        }
    }
}

#[cfg(test)]
mod tests;

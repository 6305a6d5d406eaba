//! The pause of a switchover: what is under way is answered, leases are renewed, the other site's
//! mirror comes to the last revision.
//!
//! Invariant: it ends, by its deadline at the latest. It decides nothing: what it finds it tells the
//! driver, until that has no more use for it.

use std::{sync::Arc, time::Instant};

use meridian_keyspace::Revision;
use tokio::{sync::mpsc, time::timeout_at};

use super::{Holding, Parts, driver::Input, own, promotion_cost::PromotionCost};
use crate::leases;

/// The latest time for the hand-over that lets the target restore its leases before `deadline`.
fn handed_by(leases: usize, cost: PromotionCost, deadline: Instant) -> Result<Instant, String> {
    let by = deadline.checked_sub(cost.total(leases));
    by.filter(|by| Instant::now() < *by)
        .ok_or_else(|| format!("the rest of the pause is too short to restore {leases} leases"))
}

/// What a drain tells.
#[derive(Clone, Debug)]
pub(super) enum Told {
    /// No write is under way any more; the cluster's revision, so many leases were renewed.
    Drained { at: Revision, leases: usize },
    /// The other site's mirror is at a revision.
    Mirrored(Revision),
    /// It cannot be brought to its end, and why.
    Over(String),
}

/// A drain.
pub(super) struct Drain {
    pub(super) parts: Arc<Parts>,
    pub(super) holding: Arc<dyn Holding>,
    pub(super) inputs: mpsc::Sender<Input>,
    /// Which of the driver's drains it is.
    pub(super) number: u64,
}

impl Drain {
    /// For a switchover to `to`.
    pub(super) async fn until(self, deadline: Instant, to: String, cost: PromotionCost) {
        let told = match self.drained(deadline).await {
            Ok((at, leases)) => {
                self.tell(Told::Drained { at, leases }).await;
                match handed_by(leases, cost, deadline) {
                    Ok(by) => self.mirrored(by, (&to, at)).await,
                    Err(why) => why,
                }
            }
            Err(why) => why,
        };
        self.tell(Told::Over(told)).await;
    }

    /// For a home that is no more: however long it takes.
    pub(super) async fn run_out(self) {
        loop {
            // Each call has its own end, so this does not go on for ever.
            let soon = Instant::now() + self.parts.config.max_pause;
            if self.holding.drained(soon).await {
                break;
            }
        }
        let (at, leases) = (Revision::ZERO, 0);
        self.tell(Told::Drained { at, leases }).await;
    }

    async fn tell(&self, told: Told) {
        // The driver is gone only when all ends.
        let _ = self.inputs.send(Input::Drain(self.number, told)).await;
    }

    async fn drained(&self, deadline: Instant) -> Result<(Revision, usize), String> {
        let cluster = &self.parts.own.cluster;
        let renewing = timeout_at(deadline.into(), leases::renew_all(cluster));
        // Beside it: what is under way goes on meanwhile.
        let (is_drained, renewed) = tokio::join!(self.holding.drained(deadline), renewing);
        if !is_drained {
            return Err(format!(
                "{} writes were still under way at the end of the pause",
                self.holding.under_way()
            ));
        }
        let renewed = match renewed {
            Ok(Ok(renewed)) => renewed,
            Ok(Err(error)) => return Err(format!("the leases could not be renewed: {error}")),
            Err(_) => return Err("the leases could not be renewed within the pause".to_owned()),
        };
        // The revision is read after it: nothing of theirs is behind the revision.
        let shut = self.parts.lockout.shut(deadline).await;
        shut.map_err(|why| format!("direct clients could not be locked out: {why}"))?;
        match timeout_at(deadline.into(), own::revision(cluster)).await {
            Ok(Ok(at)) => Ok((at, renewed.len())),
            Ok(Err(error)) => Err(format!("the cluster's revision could not be read: {error}")),
            Err(_) => Err("the cluster's revision could not be read within the pause".to_owned()),
        }
    }

    /// Tells how far the other mirror is, until nobody needs to know any more; why that was too late.
    async fn mirrored(&self, deadline: Instant, (to, due): (&str, Revision)) -> String {
        let mut mirrored = self.parts.hub.mirrored(to);
        let mut last = None;
        let telling = async {
            loop {
                let at = *mirrored.borrow_and_update();
                last = at.or(last);
                if let Some(at) = at {
                    self.tell(Told::Mirrored(at)).await;
                }
                if mirrored.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let _: Result<(), _> = timeout_at(deadline.into(), telling).await;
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

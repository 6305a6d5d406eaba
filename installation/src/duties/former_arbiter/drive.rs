//! The I/O of the duty (control loop) that closes an abandoned bucket: the request to the bucket, and the change of the record (the
//! installation's list of machines).

use std::time::Duration;

use anyhow::{Context, Result};
use meridian_macros::async_trait;
use meridian_problems::Problem;
use tokio::time::Instant;

use super::plan::{ATTEMPT_INTERVAL, Planner, Step};
use crate::{
    duties::{Duty, HubMachine, Next, StandingDuty},
    local::Commit,
    record::{Record, bucket::ArbiterBucket},
};

pub(crate) struct FormerArbiter {
    machine: HubMachine,
    planner: Planner,
}

impl FormerArbiter {
    pub(crate) fn new(machine: HubMachine) -> Self {
        Self {
            machine,
            planner: Planner::default(),
        }
    }
}

#[async_trait]
impl Duty for FormerArbiter {
    type Facts = Option<ArbiterBucket>;
    type Step = Step;

    const INTERVAL: Duration = ATTEMPT_INTERVAL;

    fn subject(&self) -> &'static str {
        "the former arbiter"
    }

    async fn observe(&mut self) -> Result<Self::Facts> {
        if !self.machine.hub.is_home() {
            return Ok(None);
        }
        Ok(self.machine.local.get().abandoned_bucket.clone())
    }

    fn next(&mut self, facts: &Self::Facts, now: Instant) -> Next<Step> {
        self.planner.next(facts.as_ref(), now)
    }

    async fn perform(&mut self, step: Step, facts: &Self::Facts) -> Result<()> {
        let HubMachine { local, hub, .. } = &self.machine;
        let bucket = facts.as_ref().context("no bucket is abandoned")?;
        let url = &bucket.address.url;
        match step {
            Step::Close { is_first } => {
                // A failure is not a problem for the status, because the operator may have recovered from a bucket that is
                // gone for good.
                if let Err(error) = hub.open_bucket(bucket).close().await {
                    if is_first {
                        tracing::info!(url, error, "cannot close the former arbiter; retrying");
                    }
                    return Ok(());
                }
                tracing::info!(url, "former arbiter closed");
            }
            Step::GiveUp => tracing::warn!(url, "gave up closing the former arbiter"),
        }
        let change = |record: &mut Record| {
            // Another recovery may have abandoned another bucket meanwhile.
            record
                .abandoned_bucket
                .take_if(|abandoned| abandoned.object == bucket.object);
            Ok(())
        };
        local.change(&**hub, Commit::Normal, change).await?;
        Ok(())
    }
}

impl StandingDuty for FormerArbiter {
    fn problem(&self, reason: String) -> Problem {
        Problem::ArbiterNotChanged { reason }
    }
}

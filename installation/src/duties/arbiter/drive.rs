//! The duty of looking after the arbiter.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use futures_util::future::join_all;
use meridian_macros::async_trait;
use meridian_problems::Problem;
use tokio::time::Instant;

use super::plan::{Facts, Planner, Step, has_work};
use crate::{
    duties::{Duty, HubMachine, Next, StandingDuty},
    etcd::{Kind, api::Client},
    keys::PublicKey,
    local::Commit,
    record::Record,
};

pub(crate) struct Arbiter {
    machine: HubMachine,
    planner: Planner,
    seats: Option<Seats>,
}

/// Connections to the arbiter's members in one record.
struct Seats {
    record: Arc<Record>,
    members: Vec<(PublicKey, Box<dyn Client>)>,
}

impl Seats {
    fn connect(machine: &HubMachine, record: Arc<Record>) -> Result<Self> {
        let access = machine.local.dir.access();
        let mut members = Vec::new();
        for holder in record.arbiter() {
            let address = holder.client_address(Kind::Arbiter);
            members.push((
                holder.key.clone(),
                machine.driver.etcd.connect(&access, &address)?,
            ));
        }
        Ok(Self { record, members })
    }

    /// Returns the holders whose member is not a voter in a quorum of the record's generation.
    async fn silent(&self) -> Vec<PublicKey> {
        let probes = self.members.iter().map(|(holder, member)| async move {
            let votes = member.view().await.is_ok_and(|view| {
                view.is_of(self.record.arbiter_generation)
                    && view.voters().any(|one| one.id == view.member_id)
            });
            (!votes).then(|| holder.clone())
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}

impl HubMachine {
    /// Returns the holders of seats whose member is not a voter in a quorum.
    pub(crate) async fn silent_seats(&self, record: &Arc<Record>) -> Result<Vec<PublicKey>> {
        Ok(Seats::connect(self, record.clone())?.silent().await)
    }

    /// Whether the arbiter has a member at an address of no present or former machine. A thief has added it, and it can keep others out.
    pub(crate) async fn has_foreign_member(&self, record: &Arc<Record>) -> Result<bool> {
        let machines = record.machines.iter().chain(&record.removed);
        let known: Vec<_> = machines
            .map(|one| format!("https://{}", one.peer_address(Kind::Arbiter)))
            .collect();
        let seats = Seats::connect(self, record.clone())?;
        let views = join_all(seats.members.iter().map(|(_, member)| member.view())).await;
        let mut members = views.iter().flatten().flat_map(|view| &view.members);
        Ok(members.any(|member| member.peer_urls.iter().any(|url| !known.contains(url))))
    }
}

impl Arbiter {
    pub(crate) fn new(machine: HubMachine) -> Self {
        Self {
            machine,
            planner: Planner::default(),
            seats: None,
        }
    }
}

#[async_trait]
impl Duty for Arbiter {
    type Facts = Option<Facts>;
    type Step = Step;

    const INTERVAL: Duration = Duration::from_secs(1);
    const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);

    fn subject(&self) -> &'static str {
        "the arbiter's members"
    }

    async fn observe(&mut self) -> Result<Option<Facts>> {
        let local = &self.machine.local;
        let record = local.get();
        let seats = match self.seats.take() {
            _ if !self.machine.hub.is_home() || !has_work(&record) => return Ok(None),
            Some(seats) if Arc::ptr_eq(&seats.record, &record) => seats,
            Some(_) | None => Seats::connect(&self.machine, record.clone())?,
        };
        let silent = self.seats.insert(seats).silent().await;
        let mut probes = Vec::new();
        for holder in record.arbiter().filter(|one| silent.contains(&one.key)) {
            for one in record.spares(holder).chain([holder]) {
                probes.push(async move { local.responds(one).await.then(|| one.key.clone()) });
            }
        }
        let responding = join_all(probes).await.into_iter().flatten().collect();
        Ok(Some(Facts {
            record,
            silent,
            responding,
        }))
    }

    fn next(&mut self, facts: &Option<Facts>, now: Instant) -> Next<Step> {
        self.planner.next(facts.as_ref(), now)
    }

    async fn perform(&mut self, step: Step, facts: &Option<Facts>) -> Result<()> {
        let HubMachine { local, hub, .. } = &self.machine;
        let facts = facts.as_ref().context("this hub does not serve the home")?;
        let change = |record: &mut Record| {
            match &step {
                _ if record.arbiter_generation != facts.record.arbiter_generation => {}
                Step::Enable => record.has_arbiter = true,
                Step::MoveSeat { from, to } => record.move_seat(from, to),
                Step::StartOver if record.has_arbiter => {}
                Step::StartOver => record.replace_arbiter(&local.me.key, &facts.responding),
            }
            Ok(())
        };
        let record = local.change(&**hub, Commit::Normal, change).await?;
        let seats = record
            .arbiter()
            .map(|holder| holder.id().to_string())
            .collect::<Vec<_>>()
            .join(", ");
        tracing::info!(
            seats,
            in_use = record.has_arbiter,
            "the arbiter has changed"
        );
        Ok(())
    }
}

impl StandingDuty for Arbiter {
    fn problem(&self, reason: String) -> Problem {
        Problem::ArbiterNotChanged { reason }
    }
}

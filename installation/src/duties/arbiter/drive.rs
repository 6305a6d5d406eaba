//! The I/O of the duty (control loop) that maintains the arbiter (the etcd cluster or bucket that grants the home its lease).
//!
//! On the home's elected hub, this module probes the arbiter's members, passes the results to `plan.rs`, and writes each
//! step to the installation's record. A machine that is assigned to run a member of the arbiter is the *holder* of a
//! *seat*.
//!
//! Two arbiters must never both grant a lease. So the arbiter in use is closed before the record names another arbiter.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Error, Result};
use futures_util::future::join_all;
use meridian_macros::async_trait;
use meridian_problems::Problem;
use meridian_site::BucketAddress;
use tokio::time::Instant;

use super::plan::{Facts, Planner, Step, needs_probes};
use crate::{
    duties::{Duty, HubMachine, Next, StandingDuty},
    etcd::{Kind, api::Client},
    keys::PublicKey,
    local::Commit,
    record::{Record, bucket::ArbiterBucket},
    settings::{arbiter::wanted_bucket, progress::RolloutProgress},
};

/// How long a successful probe of a bucket counts. After that, the bucket is probed again before the arbiter in use is
/// closed in its favour.
const PROBE_VALIDITY: Duration = Duration::from_secs(60);

pub(crate) struct Arbiter {
    machine: HubMachine,
    planner: Planner,
    seats: Option<Seats>,
    /// The object that is to become the arbiter, and when its bucket has last passed a probe.
    prepared: Option<(ArbiterBucket, Instant)>,
}

/// Connections to the arbiter's members, as one version of the record lists them.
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
                    && view.voters().any(|voter| voter.id == view.member_id)
            });
            if votes { None } else { Some(holder.clone()) }
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}

impl HubMachine {
    /// Returns the holders of seats whose member is not a voter in a quorum.
    pub(crate) async fn silent_seats(&self, record: &Arc<Record>) -> Result<Vec<PublicKey>> {
        Ok(Seats::connect(self, record.clone())?.silent().await)
    }

    /// Whether the arbiter has a member whose address belongs to no present or former machine. Only the thief of a machine can have
    /// added such a member, and it can keep other members from joining.
    pub(crate) async fn has_foreign_member(&self, record: &Arc<Record>) -> Result<bool> {
        let machines = record.machines.iter().chain(&record.removed);
        let known: Vec<_> = machines
            .map(|owner| format!("https://{}", owner.peer_address(Kind::Arbiter)))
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
            prepared: None,
        }
    }

    /// Probes the arbiter's members. Returns two lists:
    ///
    /// 1. the holders of seats whose member is silent;
    /// 2. the machines among those holders and their spares whose node responds.
    async fn probe_seats(
        &mut self,
        record: &Arc<Record>,
    ) -> Result<(Vec<PublicKey>, Vec<PublicKey>)> {
        let local = &self.machine.local;
        let seats = match self.seats.take() {
            _ if !needs_probes(record) => return Ok(Default::default()),
            Some(seats) if Arc::ptr_eq(&seats.record, record) => seats,
            Some(_) | None => Seats::connect(&self.machine, record.clone())?,
        };
        let silent = self.seats.insert(seats).silent().await;
        let mut probes = Vec::new();
        for holder in record.arbiter().filter(|seat| silent.contains(&seat.key)) {
            for machine in record.spares(holder).chain([holder]) {
                probes.push(async move {
                    let responds = local.responds(machine).await;
                    responds.then(|| machine.key.clone())
                });
            }
        }
        let responding = join_all(probes).await.into_iter().flatten().collect();
        Ok((silent, responding))
    }

    /// Returns the object that is to become the arbiter, if the bucket at `address` has passed a probe recently.
    fn recently_prepared(&self, address: &BucketAddress) -> Option<ArbiterBucket> {
        let (bucket, probed) = self.prepared.as_ref()?;
        let is_valid = bucket.address == *address && probed.elapsed() < PROBE_VALIDITY;
        is_valid.then(|| bucket.clone())
    }

    /// Probes the bucket at `address`, and creates a new object in it. A repeated attempt of a change uses the same object.
    async fn prepare(&mut self, address: &BucketAddress) -> Result<()> {
        let bucket = match &self.prepared {
            Some((bucket, _)) if bucket.address == *address => bucket.clone(),
            Some(_) | None => ArbiterBucket::new(address.clone()),
        };
        let client = self.machine.hub.open_bucket(&bucket);
        let prepared = client.prepare().await.map_err(Error::msg);
        prepared.with_context(|| format!("cannot use {} (arbiter.url)", address.url))?;
        self.prepared = Some((bucket, Instant::now()));
        Ok(())
    }
}

#[async_trait]
impl Duty for Arbiter {
    type Facts = Option<Facts>;
    type Step = Step;

    const INTERVAL: Duration = Duration::from_secs(1);
    const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);

    fn subject(&self) -> &'static str {
        "the arbiter"
    }

    async fn observe(&mut self) -> Result<Option<Facts>> {
        let HubMachine { driver, local, hub } = self.machine.clone();
        if !hub.is_home() {
            self.seats = None;
            self.prepared = None;
            return Ok(None);
        }
        let record = local.get();
        // Discard the prepared object once it is in use. An object can be the arbiter only once, because a closed object
        // never opens again.
        if let Some(in_use) = &record.bucket {
            self.prepared
                .take_if(|(bucket, _)| bucket.object == in_use.object);
        }
        let (silent, responding) = self.probe_seats(&record).await?;
        let wanted = wanted_bucket(&driver.exchange.current().values_for(&local.me))?;
        let closed = hub.closed_arbiter();
        let mut facts = Facts {
            is_closed: closed.is_some() && closed == record.arbiter_in_use(),
            record,
            silent,
            responding,
            wanted,
            is_checking: false,
            failed_hub: None,
        };
        if facts.wanted.is_some() {
            driver.with_reports(|reports, at| {
                for machine in at.record.hubs() {
                    match reports.progress(machine, at) {
                        RolloutProgress::Checking => facts.is_checking = true,
                        RolloutProgress::Failed(_) => {
                            facts.failed_hub = Some(machine.id().to_string())
                        }
                        _ => {}
                    }
                }
            });
        }
        Ok(Some(facts))
    }

    fn next(&mut self, facts: &Option<Facts>, now: Instant) -> Next<Step> {
        self.planner.next(facts.as_ref(), now)
    }

    async fn perform(&mut self, step: Step, facts: &Option<Facts>) -> Result<()> {
        let HubMachine { local, hub, .. } = self.machine.clone();
        let facts = facts.as_ref().context("this hub does not serve the home")?;
        let seen = &facts.record;
        let mut new_bucket = None;
        if let Step::UseBucket(address) = &step {
            new_bucket = self.recently_prepared(address);
            // The probe takes seconds, in which the operator may take the change back. So the step ends after the probe,
            // and the plan decides again before the arbiter in use is closed.
            if new_bucket.is_none() {
                return self.prepare(address).await;
            }
        }
        let mut commit = Commit::Normal;
        if matches!(step, Step::UseBucket(_) | Step::UseCluster | Step::Drop)
            && let Some(generation) = seen.arbiter_in_use()
        {
            hub.close_arbiter(generation).await?;
            // The change must not wait for a standby. With the arbiter closed, the home's lease depends on the standbys,
            // so a standby that fails now would block the very change that restores the lease.
            commit = Commit::WithoutStandby;
        }
        let change = |record: &mut Record| {
            let generations =
                |record: &Record| (record.arbiter_generation, record.arbiter_in_use());
            // The step was planned for the arbiter in the facts. Do nothing if that arbiter has been replaced meanwhile.
            if generations(record) != generations(seen) {
                return Ok(());
            }
            match &step {
                Step::UseCluster => record.use_arbiter_cluster(),
                Step::UseBucket(_) => {
                    record.use_bucket(new_bucket.clone().context("no bucket is prepared")?)
                }
                Step::Drop => record.drop_arbiter(&local.me.key, &facts.responding),
                Step::SetAddress(address) => {
                    if let Some(bucket) = &mut record.bucket {
                        bucket.address = address.clone();
                    }
                }
                Step::MoveSeat { from, to } => record.move_seat(from, to),
                Step::FoundCluster => record.replace_arbiter(&local.me.key, &facts.responding),
                Step::DissolveCluster => record.dissolve_arbiter_cluster(),
            }
            Ok(())
        };
        let record = local.change(&*hub, commit, change).await?;
        let seats = record
            .arbiter()
            .map(|holder| holder.id().to_string())
            .collect::<Vec<_>>()
            .join(", ");
        tracing::info!(
            seats,
            bucket = record.bucket.as_ref().map(|bucket| &bucket.address.url),
            in_use = record.has_arbiter(),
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

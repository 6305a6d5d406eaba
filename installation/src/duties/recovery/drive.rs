//! Performs an operator's [`Order`], and reports its progress.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use meridian_revlog::Epoch;
use meridian_site::{Comparison, MoveProgress, MoveStep, StepRecord};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use super::{
    order::{Order, OrderProgress, Proposal},
    plan::{Check, Facts, Goal, Observation, Step, Takeover, Wait, WaitStep, found_again, plan},
};
use crate::{
    disk::blocking,
    duties::{Driver, HubMachine},
    etcd::{
        Kind, Launch,
        files::{OFFERED, Origin},
    },
    local::Commit,
    record::Record,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Driver {
    /// Performs `order`, and sends its progress to `output`. Once the order is stored, it finishes even if this future is
    /// dropped.
    pub async fn execute(self: &Arc<Self>, order: Order, output: mpsc::Sender<OrderProgress>) {
        let report = ProgressSender {
            output,
            started: Instant::now(),
        };
        let result = async { self.as_hub()?.execute(&order, &report).await }.await;
        let region = &self.local.me.region;
        match result {
            Ok(End::Proposed(proposal)) => {
                report
                    .done(proposal.summary(region), None, Some(proposal))
                    .await
            }
            Ok(End::Reached(Goal::Home(_), epoch)) => {
                let text = format!("{region} is the home");
                report.done(text, Some(epoch), None).await
            }
            Ok(End::Reached(Goal::Standby, epoch)) => {
                let text = format!("{region} is a standby again");
                report.done(text, Some(epoch), None).await
            }
            Err(error) => {
                let failure = MoveProgress::Failed {
                    why: format!("{error:#}"),
                    what_to_do: "`meridian status` shows more".to_owned(),
                    elapsed_ms: report.elapsed_ms(),
                };
                report.send(failure, None).await
            }
        }
    }
}

enum End {
    Proposed(Proposal),
    /// With the newest epoch.
    Reached(Goal, Epoch),
}

struct ProgressSender {
    output: mpsc::Sender<OrderProgress>,
    started: Instant,
}

impl ProgressSender {
    async fn note(&self, step: MoveStep, text: impl Into<String>) {
        let step = MoveProgress::Step(StepRecord {
            step,
            text: text.into(),
            elapsed_ms: self.elapsed_ms(),
        });
        self.send(step, None).await;
    }

    async fn done(&self, text: String, epoch: Option<Epoch>, proposal: Option<Proposal>) {
        let done = MoveProgress::Done {
            text,
            epoch,
            base: None,
            pause_ms: None,
            elapsed_ms: self.elapsed_ms(),
        };
        self.send(done, proposal).await;
    }

    async fn send(&self, progress: MoveProgress, proposal: Option<Proposal>) {
        let _ = self.output.send(OrderProgress { progress, proposal }).await;
    }

    fn elapsed_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

impl HubMachine {
    /// Lets this machine found its site's next cluster from the home's data, unless the site has changed since `seen`.
    pub(crate) async fn rebuild(&self, seen: &Record) -> Result<()> {
        let Self { local, hub, .. } = self;
        let change =
            |record: &mut Record| Ok(found_again(record, seen, &local.me, hub.newest_home())?);
        local.change(&**hub, Commit::WithoutStandby, change).await?;
        tracing::warn!("this site gets a new cluster with the home's data");
        Ok(())
    }

    async fn execute(&self, order: &Order, report: &ProgressSender) -> Result<End> {
        let ordering = self.driver.ordering.lock().await;
        let facts = tokio::select! {
            facts = self.settled_facts(order, report) => facts?,
            () = report.output.closed() => bail!("the command was interrupted"),
        };
        for line in facts.describe() {
            report.note(MoveStep::Check, line).await;
        }
        let plan = plan(order, &facts)?;
        for note in &plan.notes {
            report.note(MoveStep::Check, note).await;
        }
        if let Some(launch) = self.driver.site_launch() {
            for check in plan.checks() {
                self.check(*check, &launch, report).await?;
            }
        }
        let step = plan.step(order, &facts)?;
        let takes_over = matches!(step, Step::TakeOver(_) | Step::Await(Goal::Home(_)));
        let _shown = takes_over.then(|| self.driver.takeovers.subscribe());
        let goal = match step {
            Step::Propose(proposal) => return Ok(End::Proposed(proposal)),
            Step::TakeOver(origin) => Goal::Home(self.take_over(&facts, origin).await?),
            Step::Rebuild => self.rebuild(&facts.record).await.map(|()| Goal::Standby)?,
            Step::Await(goal) => goal,
        };
        drop(ordering);
        self.reach(goal, report).await?;
        let outlook = self.hub.outlook().await;
        if outlook.requires_standby && outlook.working_home.is_none() {
            let warning = "warning: writes wait for a standby. If none will return, run \
                `meridian config set move.on_standby_loss=continue`";
            report.note(MoveStep::TakeOver, warning).await;
        }
        Ok(End::Reached(goal, self.epoch()))
    }

    async fn check(&self, check: Check, launch: &Launch, report: &ProgressSender) -> Result<()> {
        match check {
            Check::RestoreTool => self.driver.etcd.check_restore_tool(launch).await,
            Check::Room => blocking(|| self.driver.files(launch).check_room()),
            Check::RestoredData => {
                report
                    .note(MoveStep::Check, "checking the restored data")
                    .await;
                let tried = self.try_restore(launch).await;
                tried.context("etcd cannot use the restored data; nothing was changed")?;
                ensure!(!report.output.is_closed(), "the command was interrupted");
                Ok(())
            }
        }
    }

    /// Fails if the disk or etcd's tool would fail later, when the home has already stopped.
    async fn try_restore(&self, launch: &Launch) -> Result<()> {
        const TRIAL: &str = "trial";
        let files = self.driver.files(launch);
        let [offered, trial] = [OFFERED, TRIAL].map(|name| files.path(name));
        blocking(|| files.remove(TRIAL))?;
        let result = self.driver.etcd.restore(launch, &offered, &trial).await;
        result.and(blocking(|| files.remove(TRIAL)))
    }

    async fn settled_facts(&self, order: &Order, report: &ProgressSender) -> Result<Facts> {
        report
            .note(MoveStep::Check, "asking the machines of all sites")
            .await;
        let facts = self.facts().await?;
        let Some(wait) = facts.failover_wait(order) else {
            return Ok(facts);
        };
        report
            .note(MoveStep::Check, "waiting for an automatic failover")
            .await;
        sleep(wait).await;
        self.facts().await
    }

    async fn facts(&self) -> Result<Facts> {
        let Self { driver, local, hub } = self;
        let record = local.get();
        let missed = local.missed_removals();
        let hubs = record
            .hubs()
            .into_iter()
            .filter(|hub| !hub.is_among(&missed));
        let answers =
            hubs.map(|machine| async move { (machine.clone(), self.outlook_of(machine).await) });
        let (answers, is_paused, has_foreign_member) = tokio::join!(
            join_all(answers),
            hub.is_paused(),
            self.has_foreign_member(&record)
        );
        let has_quorum = answers.iter().any(|(one, outlook)| {
            one.key == local.me.key && outlook.as_ref().is_some_and(|own| own.has_quorum)
        });
        let generation = record.generation(Kind::Site, &local.me.region);
        let permit = blocking(|| driver.site_files()?.permit(generation));
        let mut facts = Facts {
            is_restored: has_quorum && hub.is_restored().await?,
            has_only_set_aside_data: !has_quorum
                && blocking(|| driver.site_files()?.best_database(&*driver.etcd))
                    .is_some_and(|best| best.generation.is_none()),
            me: local.me.clone(),
            answers,
            epoch: self.epoch(),
            has_foreign_member: has_foreign_member?,
            is_paused,
            permit: permit.filter(|_| !driver.site_member.borrow().has_failed_to_found),
            record,
        };
        facts.ignore_homes_of(&missed);
        Ok(facts)
    }

    /// Stores the record that makes this site the home. Returns its epoch.
    async fn take_over(&self, facts: &Facts, origin: Option<Origin>) -> Result<Epoch> {
        let Self { local, hub, .. } = self;
        let record = local.get().next_version(local.now());
        let keys = record.machines.iter().map(|one| one.key.clone());
        let takeover = Takeover {
            refused: keys.filter(|key| local.has_refused(key)).collect(),
            record,
            claimed: hub.claimable_epoch(facts.unused_epoch(local.now())),
            started: self.epoch(),
            missed: local.missed_removals(),
            key: &local.key,
        };
        let record = facts.recovered(origin, takeover)?;
        let epoch = record.recovery_epoch();
        if let Some(origin) = origin {
            // A permit has no effect until the record names its generation.
            blocking(|| self.grant(origin, record.generation(Kind::Site, &local.me.region)))?;
        }
        if facts.shares_first(origin) {
            local.propose(&record).await;
        }
        local.adopt(record)?;
        tracing::warn!(%epoch, "recovery started by an operator");
        Ok(epoch)
    }

    fn grant(&self, origin: Origin, generation: i64) -> Result<()> {
        let files = self
            .driver
            .site_files()
            .context("this machine runs no member")?;
        if origin == Origin::Restored {
            let offered = files.path(OFFERED);
            let is_readable = self.driver.etcd.revision(&offered).is_some();
            ensure!(
                is_readable,
                "{} is not a database. Run the command on the node's machine",
                offered.display()
            );
            files.begin_restore(&offered, generation)?;
        }
        files.drop_permit(generation)?;
        files.grant(origin, generation)
    }

    async fn reach(&self, goal: Goal, report: &ProgressSender) -> Result<()> {
        let mut wait = Wait::new(goal, &self.local.me.region, Instant::now());
        loop {
            let seen = self.observe(goal, report).await;
            match wait.next(&seen, Instant::now())? {
                WaitStep::Finish => return Ok(()),
                WaitStep::Announce(activity) => report.note(MoveStep::TakeOver, activity).await,
                WaitStep::Remind(activity) => {
                    // A thief may have changed the hubs' password.
                    let _ = self.restore_login().await;
                    let mut parts = vec![format!("still {activity}")];
                    parts.extend(
                        self.driver
                            .problems
                            .lock()
                            .values()
                            .map(|it| it.text.clone()),
                    );
                    report.note(MoveStep::TakeOver, parts.join("; ")).await;
                }
                WaitStep::Poll => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn observe(&self, goal: Goal, report: &ProgressSender) -> Observation {
        let Self { driver, local, hub } = self;
        let generation = local.get().generation(Kind::Site, &local.me.region);
        let member = *driver.site_member.borrow();
        let started = self.epoch();
        let mut outlook = None;
        if member.generation.is_none_or(|active| active == generation) {
            outlook = Some(hub.outlook().await);
        }
        let has_failed = member.has_failed_to_found && member.generation == Some(generation);
        Observation {
            started,
            follows_home: matches!(goal, Goal::Standby)
                && outlook.as_ref().is_some_and(|it| it.has_quorum)
                && matches!(hub.compare_with_home().await, Ok(Comparison::Following)),
            outlook,
            failed_restore: driver.restore_progress().filter(|_| has_failed),
            is_interrupted: report.output.is_closed(),
        }
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.hub
            .newest_home()
            .map_or(Epoch::ZERO, |(epoch, _)| epoch)
    }
}

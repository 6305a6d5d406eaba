//! Performs an operator's [`Order`], and reports its progress.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use meridian_revlog::Epoch;
use meridian_site::{Comparison, MoveProgress, MoveStep, Recovery, StepRecord};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use super::plan::{Action, Facts, Order, plan};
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

/// Longer than an automatic failover. A recovery that overtook one would lose the writes after it.
const FAILOVER_WAIT: Duration = Duration::from_secs(16);

/// Enough to copy and open a database of 8 GiB.
const FINISH_TIMEOUT: Duration = Duration::from_secs(600);

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

impl Driver {
    /// Performs `order`, and sends its progress to `output`. The last message has an epoch unless the order was a dry
    /// run that has found something to do. Once the order is stored, it finishes even if this future is dropped.
    pub async fn execute(self: &Arc<Self>, order: Order, output: mpsc::Sender<MoveProgress>) {
        let report = ProgressSender {
            output,
            started: Instant::now(),
        };
        let result = async { self.as_hub()?.execute(&order, &report).await }.await;
        let elapsed_ms = report.elapsed_ms();
        let outcome = match result {
            Ok((text, epoch)) => MoveProgress::Done {
                text,
                epoch,
                base: None,
                pause_ms: None,
                elapsed_ms,
            },
            Err(error) => MoveProgress::Failed {
                why: format!("{error:#}"),
                what_to_do: "`meridian status` shows more".to_owned(),
                elapsed_ms,
            },
        };
        let _ = report.output.send(outcome).await;
    }
}

struct ProgressSender {
    output: mpsc::Sender<MoveProgress>,
    started: Instant,
}

impl ProgressSender {
    async fn note(&self, step: MoveStep, text: impl Into<String>) {
        let step = MoveProgress::Step(StepRecord {
            step,
            text: text.into(),
            elapsed_ms: self.elapsed_ms(),
        });
        let _ = self.output.send(step).await;
    }

    fn elapsed_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

/// The state in which an order is complete.
#[derive(Clone, Copy)]
enum Goal {
    Home(Epoch),
    Standby,
}

impl HubMachine {
    /// Lets this machine found its site's next cluster from the home's data, unless the site has changed since `seen`.
    pub(crate) async fn rebuild(&self, seen: &Record) -> Result<()> {
        let me = &self.local.me;
        let rebuild = |record: &mut Record| {
            ensure!(
                self.last_recovery(record) == self.last_recovery(seen)
                    && self.home().as_ref() != Some(&me.region),
                "another recovery or a move has come first"
            );
            record.replace_cluster(me, self.epoch());
            Ok(())
        };
        self.local
            .change(&*self.hub, Commit::WithoutStandby, rebuild)
            .await?;
        tracing::warn!("this site gets a new cluster with the home's data");
        Ok(())
    }

    /// Returns a summary, and the epoch if nothing is left to do.
    async fn execute(
        &self,
        order: &Order,
        report: &ProgressSender,
    ) -> Result<(String, Option<Epoch>)> {
        let region = &self.local.me.region;
        let ordering = self.driver.ordering.lock().await;
        let facts = tokio::select! {
            facts = self.settled_facts(order, report) => facts?,
            () = report.output.closed() => bail!("the command was interrupted"),
        };
        for line in facts.describe() {
            report.note(MoveStep::Check, line).await;
        }
        let plan = plan(order, &facts)?;
        for note in plan.notes {
            report.note(MoveStep::Check, note).await;
        }
        if matches!(plan.action, Action::TakeOver(_))
            && facts.responding().count() < facts.answers.len()
        {
            let warning = "warning: if a machine that is left out has recovered too, the recovery that is later by its \
                machine's clock replaces the other when they meet. Check this machine's clock";
            report.note(MoveStep::Check, warning).await;
        }
        if matches!(plan.action, Action::TakeOver(Some(_)) | Action::Rebuild)
            && let Some(launch) = self.driver.site_launch()
        {
            self.driver.etcd.check_restore_tool(&launch).await?;
            if plan.action != Action::TakeOver(Some(Origin::OwnData)) {
                blocking(|| self.driver.files(&launch).check_room())?;
            }
            if *order == Order::Restore {
                report
                    .note(MoveStep::Check, "checking the restored data")
                    .await;
                let tried = self.try_restore(&launch).await;
                tried.context("etcd cannot use the restored data; nothing was changed")?;
                ensure!(!report.output.is_closed(), "the command was interrupted");
            }
        }
        let summary = format!("{}; nothing was changed", plan.action.summary(&facts));
        let goal = match (plan.action, order) {
            (Action::Nothing, _) => Goal::Home(facts.epoch),
            (_, Order::DryRun) => return Ok((summary, None)),
            (_, Order::Confirmed(confirmed)) if *confirmed != summary => {
                bail!("the situation has changed since you were asked. Now {summary}")
            }
            (Action::ReplaceArbiter, _) => Goal::Home(self.take_over(&facts, None).await?),
            (Action::TakeOver(origin), _) => Goal::Home(self.take_over(&facts, origin).await?),
            (Action::Rebuild, _) => {
                self.rebuild(&facts.record).await?;
                Goal::Standby
            }
            (Action::AwaitTakeOver(epoch), _) => Goal::Home(epoch),
            (Action::AwaitRebuild, _) => Goal::Standby,
        };
        drop(ordering);
        self.reach(goal, report).await?;
        let outlook = self.hub.outlook().await;
        if outlook.requires_standby && outlook.working_home.is_none() {
            let warning = "warning: writes wait for a standby. If none will return, run \
                `meridian config set move.on_standby_loss=continue`";
            report.note(MoveStep::TakeOver, warning).await;
        }
        let epoch = self.epoch();
        let text = match goal {
            Goal::Home(_) => format!("{region} is the home (epoch {epoch})"),
            Goal::Standby => format!("{region} is a standby again"),
        };
        Ok((text, Some(epoch)))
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
        if *order == Order::Restore || !facts.may_fail_over() {
            return Ok(facts);
        }
        report
            .note(MoveStep::Check, "waiting for an automatic failover")
            .await;
        sleep(FAILOVER_WAIT).await;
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
        let (mut answers, is_paused, has_foreign_member) = tokio::join!(
            join_all(answers),
            hub.is_paused(),
            self.has_foreign_member(&record)
        );
        // A hub that is locked out can still renew the home's lease, which other sites take for a working home.
        let is_suspect = |region: &str| record.site(region).any(|hub| hub.is_among(&missed));
        for (machine, outlook) in &mut answers {
            planted!(TakesALockedOutHomeForWorking, break);
            if let Some(outlook) = outlook {
                outlook
                    .working_home
                    .take_if(|home| *home != machine.region && is_suspect(home));
            }
        }
        let has_quorum = answers.iter().any(|(one, outlook)| {
            one.key == local.me.key && outlook.as_ref().is_some_and(|own| own.has_quorum)
        });
        let generation = record.generation(Kind::Site, &local.me.region);
        let permit = blocking(|| driver.site_files()?.permit(generation));
        Ok(Facts {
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
        })
    }

    /// Stores the record that makes this site the home. Returns its epoch.
    async fn take_over(&self, facts: &Facts, origin: Option<Origin>) -> Result<Epoch> {
        let me = &self.local.me;
        let epoch = self
            .hub
            .claimable_epoch(facts.unused_epoch(self.local.now()));
        let epoch = Epoch::new(epoch.get() + facts.epoch_offset());
        let known = self.local.get();
        ensure!(
            self.last_recovery(&known) == self.last_recovery(&facts.record),
            "another recovery has come first"
        );
        let mut record = known.next_version(self.local.now());
        let home = me.region.clone();
        let running: Vec<_> = facts.responding().map(|(one, _)| one.key.clone()).collect();
        // A stolen machine may have prevented its removal by stopping the home.
        let missed = self.local.missed_removals();
        record.remove(&missed, Some((epoch, &home)), &running)?;
        record.note_unattended_rotation();
        record.suspend(epoch, |key| self.local.has_refused(key));
        record.recover(&self.local.key, Recovery { home, epoch }, &running)?;
        if let Some(origin) = origin {
            record.replace_cluster(me, self.epoch());
            // A permit has no effect until the record names its generation.
            blocking(|| self.grant(origin, record.generation(Kind::Site, &me.region)))?;
        }
        // If this machine crashed with the only copy of the record, the other sites would continue, and the restore would
        // undo their writes whenever it returned.
        if origin == Some(Origin::Restored)
            && facts.responding().any(|(one, _)| one.region != me.region)
        {
            self.local.propose(&record).await;
        }
        self.local.adopt(record)?;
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
        let deadline = Instant::now() + FINISH_TIMEOUT;
        let mut last_note = None;
        while let Some(activity) = self.remaining(goal).await? {
            ensure!(
                Instant::now() < deadline && !report.output.is_closed(),
                "the node is still {activity}, and continues by itself"
            );
            // Another order cannot start while this one waits.
            let member = *self.driver.site_member.borrow();
            let generation = self
                .local
                .get()
                .generation(Kind::Site, &self.local.me.region);
            if member.has_failed_to_found
                && member.generation == Some(generation)
                && let Some(advice) = self.driver.restore_progress()
            {
                bail!(advice);
            }
            match last_note {
                Some((last, at)) if last == activity && Instant::now() - at < NOTE_INTERVAL => {}
                Some((last, _)) if last == activity => {
                    let _ = self.restore_login().await;
                    let mut parts = vec![format!("still {activity}")];
                    parts.extend(self.driver.problems.lock().values().cloned());
                    report.note(MoveStep::TakeOver, parts.join("; ")).await;
                    last_note = Some((activity, Instant::now()));
                }
                Some(_) | None => {
                    report.note(MoveStep::TakeOver, activity).await;
                    last_note = Some((activity, Instant::now()));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns what the node is still doing for `goal`.
    async fn remaining(&self, goal: Goal) -> Result<Option<&'static str>> {
        let region = &self.local.me.region;
        let generation = self.local.get().generation(Kind::Site, region);
        if self
            .driver
            .site_member
            .borrow()
            .generation
            .is_some_and(|active| active != generation)
        {
            return Ok(Some("stopping etcd"));
        }
        let started = self.epoch();
        let outlook = self.hub.outlook().await;
        Ok(match (goal, outlook.working_home) {
            (Goal::Home(epoch), Some(home)) if started >= epoch => {
                ensure!(home == *region, "{home} has become the home instead");
                None
            }
            (Goal::Home(epoch), None) if started >= epoch && outlook.requires_standby => None,
            (Goal::Home(_), _) if outlook.has_quorum => Some("starting the new epoch"),
            (Goal::Home(_), _) => Some("starting etcd as a new cluster"),
            (Goal::Standby, _) if outlook.has_quorum => {
                let follows = matches!(
                    self.hub.compare_with_home().await,
                    Ok(Comparison::Following)
                );
                (!follows).then_some("catching up with the home")
            }
            (Goal::Standby, _) => Some("copying the home's data"),
        })
    }

    /// Changes with every recovery that concerns this site.
    fn last_recovery(&self, record: &Record) -> (Epoch, i64) {
        (
            record.recovery_epoch(),
            record.generation(Kind::Site, &self.local.me.region),
        )
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.hub
            .newest_home()
            .map_or(Epoch::ZERO, |(epoch, _)| epoch)
    }
}

//! The I/O of `meridian recover` and `meridian restore`: performs an operator's [`Order`] on a hub, and reports its progress.
//!
//! `plan.rs` decides what the order does. This module asks the hubs of all sites for their data, runs the checks, and stores the
//! new record (the installation's list of machines). Storing the record commits the order: the machine's other *duties* (the
//! control loops that make a machine match the record) then finish it, even if the command is interrupted.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use meridian_advice::Advice;
use meridian_macros::async_trait;
use meridian_revlog::Epoch;
use meridian_site::{Comparison, MoveProgress, MoveStep, StepRecord};
use tokio::{
    sync::{Mutex, OwnedMutexGuard, mpsc, watch},
    time::{Instant, sleep},
};

use super::{
    order::{Order, OrderProgress, Proposal},
    plan::{
        Answer, Check, End, Facts, Goal, Observation, Planner, Question, Step, Success, Takeover,
        found_again, warning_of_blocked_writes,
    },
};
use crate::{
    disk::blocking,
    duties::{Driver, Duty, HubMachine, Next, complete},
    etcd::{
        Kind, Launch,
        files::{OFFERED, Origin},
    },
    local::Commit,
    record::Record,
};

const INTERRUPTED: &str = "the command was interrupted";

/// What the orders on one machine share.
#[derive(Default)]
pub(crate) struct Orders {
    /// An order holds this lock until its record is stored, so that only one order decides at a time.
    deciding: Arc<Mutex<()>>,
    /// Counts the orders that are making this site the home. Each such order holds a receiver while the operator waits for it.
    takeovers: watch::Sender<()>,
}

impl Orders {
    /// Whether an order is making this site the home.
    pub(crate) fn is_taking_over(&self) -> bool {
        self.takeovers.receiver_count() > 0
    }
}

/// The duty of performing one order.
struct Recovery {
    machine: HubMachine,
    planner: Planner,
    report: ProgressSender,
    /// Held until the order's record is stored, so that only one order decides at a time. See [`Orders::deciding`].
    deciding: Option<OwnedMutexGuard<()>>,
    /// Held while the operator waits for this site to become the home. See [`Orders::takeovers`].
    takeover: Option<watch::Receiver<()>>,
}

/// Performs `order`, and reports its progress. See [`Driver::execute`].
pub(crate) async fn execute(
    driver: &Arc<Driver>,
    order: Order,
    output: mpsc::Sender<OrderProgress>,
) {
    let report = ProgressSender {
        output,
        started: Instant::now(),
    };
    let region = &driver.local.me.region;
    match run(driver, order, report.clone()).await {
        Ok((Success::Proposed(proposal), _)) => {
            report
                .done(proposal.summary(region), None, Some(proposal))
                .await
        }
        Ok((Success::Reached(Goal::Home(_)), epoch)) => {
            let text = format!("{region} is the home");
            report.done(text, Some(epoch), None).await
        }
        Ok((Success::Reached(Goal::Standby), epoch)) => {
            let text = format!("{region} is a standby again");
            report.done(text, Some(epoch), None).await
        }
        Err(error) => {
            let failure = MoveProgress::Failed {
                why: format!("{error:#}"),
                what_to_do: format!("`{}` shows more", Advice::Status),
                elapsed_ms: report.elapsed_ms(),
            };
            report.send(failure, None).await
        }
    }
}

/// Records that `machine` will create a new cluster for its site from the home's data. `seen` is the record on which that decision
/// was based. Fails if the site has had another recovery since then, or has become the home.
pub(crate) async fn rebuild(machine: &HubMachine, seen: &Record) -> Result<()> {
    let HubMachine { local, hub, .. } = machine;
    let change = |record: &mut Record| Ok(found_again(record, seen, &local.me, hub.newest_home())?);
    local.change(&**hub, Commit::WithoutStandby, change).await?;
    tracing::warn!("this site gets a new cluster with the home's data");
    Ok(())
}

/// Returns how `order` has succeeded, and the newest epoch.
async fn run(
    driver: &Arc<Driver>,
    order: Order,
    report: ProgressSender,
) -> Result<(Success, Epoch)> {
    let machine = driver.as_hub()?;
    let deciding = driver.orders.deciding.clone().lock_owned().await;
    let mut duty = Recovery {
        machine,
        planner: Planner::new(order),
        report,
        deciding: Some(deciding),
        takeover: None,
    };
    let success = complete(&mut duty).await??;
    Ok((success, duty.machine.epoch()))
}

#[derive(Clone)]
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

#[async_trait]
impl Duty<End> for Recovery {
    type Facts = Option<Answer>;
    type Step = Step;

    const INTERVAL: Duration = Duration::from_millis(250);

    fn subject(&self) -> &'static str {
        "an operator's order"
    }

    async fn observe(&mut self) -> Result<Option<Answer>> {
        let answer = match self.planner.question() {
            None => return Ok(None),
            Some(Question::Sites) => tokio::select! {
                facts = self.facts() => Answer::Sites(Arc::new(facts?)),
                () = self.report.output.closed() => bail!(INTERRUPTED),
            },
            Some(Question::Progress(goal)) => Answer::Progress(self.progress(goal).await),
        };
        Ok(Some(answer))
    }

    fn next(&mut self, answer: &Option<Answer>, now: Instant) -> Next<Step, End> {
        self.planner.next(answer.as_ref(), now)
    }

    async fn perform(&mut self, step: Step, _: &Option<Answer>) -> Result<()> {
        match step {
            Step::Note(step, text) => self.report.note(step, text).await,
            Step::AwaitFailover(delay) => tokio::select! {
                () = sleep(delay) => {}
                () = self.report.output.closed() => bail!(INTERRUPTED),
            },
            Step::Check(check) => self.check(check).await?,
            Step::ShowTakeover => {
                self.takeover = Some(self.machine.driver.orders.takeovers.subscribe());
            }
            Step::TakeOver(facts, origin) => {
                let epoch = self.take_over(&facts, origin).await?;
                self.stored(Goal::Home(epoch));
            }
            Step::Rebuild(seen) => {
                rebuild(&self.machine, &seen).await?;
                self.stored(Goal::Standby);
            }
            Step::Await(goal) => self.stored(goal),
            Step::Remind(activity) => self.remind(activity).await,
            Step::CheckWrites => {
                let outlook = self.machine.hub.outlook().await;
                if let Some(warning) = warning_of_blocked_writes(&outlook) {
                    self.report.note(MoveStep::TakeOver, warning).await;
                }
            }
        }
        Ok(())
    }
}

impl Recovery {
    fn stored(&mut self, goal: Goal) {
        self.deciding = None;
        let region = &self.machine.local.me.region;
        self.planner.stored(goal, region, Instant::now());
    }

    async fn check(&self, check: Check) -> Result<()> {
        let driver = &self.machine.driver;
        // All checks concern the files of a managed member.
        let Some(launch) = driver.site_launch() else {
            return Ok(());
        };
        match check {
            Check::RestoreTool => driver.etcd.check_restore_tool(&launch).await,
            Check::Room => blocking(|| driver.files(&launch).check_room()),
            Check::RestoredData => {
                self.report
                    .note(MoveStep::Check, "checking the restored data")
                    .await;
                let tried = self.try_restore(&launch).await;
                tried.context("etcd cannot use the restored data; nothing was changed")?;
                ensure!(!self.report.output.is_closed(), INTERRUPTED);
                Ok(())
            }
        }
    }

    /// Restores the database into a temporary directory as a trial. A failure of the disk or of etcd's tool then shows now,
    /// and not after the home has stopped.
    async fn try_restore(&self, launch: &Launch) -> Result<()> {
        const TRIAL: &str = "trial";
        let driver = &self.machine.driver;
        let files = driver.files(launch);
        let [offered, trial] = [OFFERED, TRIAL].map(|name| files.path(name));
        blocking(|| files.remove(TRIAL))?;
        let result = driver.etcd.restore(launch, &offered, &trial).await;
        result.and(blocking(|| files.remove(TRIAL)))
    }

    /// Collects the facts from which the plan chooses an action: each hub's *outlook* (its report of its site's data and of the
    /// home), and the state of this machine's etcd member.
    async fn facts(&self) -> Result<Facts> {
        let HubMachine { driver, local, hub } = &self.machine;
        let record = local.get();
        // These are the machines that this node has locked out although the record still lists them. They may be stolen, so do not
        // ask them.
        let missed = local.missed_removals();
        let mut probes = Vec::new();
        for site_hub in record.hubs() {
            if !site_hub.is_among(&missed) {
                probes.push(
                    async move { (site_hub.clone(), self.machine.outlook_of(site_hub).await) },
                );
            }
        }
        let (answers, is_paused, has_foreign_member) = tokio::join!(
            join_all(probes),
            hub.is_paused(),
            self.machine.has_foreign_member(&record)
        );
        let has_quorum = answers.iter().any(|(machine, outlook)| {
            machine.key == local.me.key && outlook.as_ref().is_some_and(|own| own.has_quorum)
        });
        let generation = record.generation(Kind::Site, &local.me.region);
        // The *permit* is a file that allows the member to create the cluster of this generation once.
        let permit = blocking(|| driver.site_files()?.permit(generation));
        let mut facts = Facts {
            is_restored: has_quorum && hub.is_restored().await?,
            // A member sets its data aside before it joins a cluster. Such a database has no generation, and may be old.
            has_only_set_aside_data: !has_quorum
                && blocking(|| driver.site_files()?.best_database(&*driver.etcd))
                    .is_some_and(|best| best.generation.is_none()),
            me: local.me.clone(),
            answers,
            epoch: self.machine.epoch(),
            has_foreign_member: has_foreign_member?,
            is_paused,
            permit: if driver.members.site.borrow().has_failed_to_found {
                None
            } else {
                permit
            },
            record,
        };
        // A locked-out hub can still renew the home's lease, so that other sites report a working home. That must not prevent the
        // recovery.
        facts.ignore_homes_of(&missed);
        Ok(facts)
    }

    /// Stores the record that makes this site the home. Returns its epoch.
    ///
    /// With an `origin`, this machine also creates a new cluster for the site, from the data that `origin` names. Without an
    /// `origin`, the site keeps its cluster.
    async fn take_over(&self, facts: &Facts, origin: Option<Origin>) -> Result<Epoch> {
        let HubMachine { local, hub, .. } = &self.machine;
        let record = local.get().next_version(local.now());
        let keys = record.machines.iter().map(|machine| machine.key.clone());
        let takeover = Takeover {
            refused: keys.filter(|key| local.has_refused(key)).collect(),
            record,
            claimed: hub.claimable_epoch(facts.unused_epoch(local.now())),
            started: self.machine.epoch(),
            missed: local.missed_removals(),
            key: &local.key,
        };
        let record = facts.recovered(origin, takeover)?;
        let epoch = record.recovery_epoch();
        if let Some(origin) = origin {
            // Write the permit to create the new cluster first. Storing the record commits the order, so a crash after that must
            // not leave the member without a permit. A crash in between is harmless: the permit has no effect until the record
            // names its generation.
            blocking(|| self.grant(origin, record.generation(Kind::Site, &local.me.region)))?;
        }
        // Before a restore, give the record to another site. If this machine crashed with the only copy, the other sites would
        // continue, and the restore would undo their writes when this machine returned.
        if facts.shares_first(origin) {
            local.propose(&record).await;
        }
        local.adopt(record)?;
        tracing::warn!(%epoch, "recovery started by an operator");
        Ok(epoch)
    }

    /// Writes the permit that allows this machine's member to create the cluster of `generation` from `origin`.
    fn grant(&self, origin: Origin, generation: i64) -> Result<()> {
        let driver = &self.machine.driver;
        let files = driver.site_files().context("this machine runs no member")?;
        if origin == Origin::Restored {
            let offered = files.path(OFFERED);
            let is_readable = driver.etcd.revision(&offered).is_some();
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

    /// Reports to the operator that the order is still busy with `activity`, and lists the machine's problems.
    async fn remind(&self, activity: &str) {
        // Restore the hubs' etcd login if necessary. The order may be stuck because someone with a stolen machine's credentials has
        // changed the password.
        let _ = self.machine.restore_login().await;
        let mut parts = vec![format!("still {activity}")];
        let problems = &self.machine.driver.problems;
        parts.extend(problems.lock().values().map(ToString::to_string));
        self.report.note(MoveStep::TakeOver, parts.join("; ")).await;
    }

    async fn progress(&self, goal: Goal) -> Observation {
        let HubMachine { driver, local, hub } = &self.machine;
        let generation = local.get().generation(Kind::Site, &local.me.region);
        let member = *driver.members.site.borrow();
        let started = self.machine.epoch();
        let mut outlook = None;
        if member.generation.is_none_or(|active| active == generation) {
            outlook = Some(hub.outlook().await);
        }
        let has_failed = member.has_failed_to_found && member.generation == Some(generation);
        Observation {
            started,
            follows_home: matches!(goal, Goal::Standby)
                && outlook.as_ref().is_some_and(|outlook| outlook.has_quorum)
                && matches!(hub.compare_with_home().await, Ok(Comparison::Following)),
            outlook,
            failed_restore: if has_failed {
                driver.restore_progress().as_ref().map(ToString::to_string)
            } else {
                None
            },
            is_interrupted: self.report.output.is_closed(),
        }
    }
}

//! The I/O of the duty (control loop) that repairs a site whose data has diverged from the home's, is outdated, or is missing.
//!
//! [`Repair`] compares the site with the home, and passes the result to `plan.rs`. It then saves the lost writes, prepares
//! new data in a working directory, and replaces the data. For managed etcd, the member's own duty performs the
//! replacement. For an external cluster, the operator's `move.repair_command` does.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use meridian_macros::async_trait;
use meridian_problems::Problem;
use meridian_relay::SPOOL_DIR;
use meridian_site::Comparison;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::plan::{Facts, Need, Outcome, Planner, Source, Step};
use crate::{
    disk::blocking,
    duties::{
        Driver, Duty, Next, StandingDuty,
        member::{
            plan::Replacement,
            state::{MemberState, ReplacementRequest},
        },
    },
    etcd::{Launch, external::RepairCommand, files::DATA},
    hub::{Hub, SNAPSHOT},
};

/// What the repairs have left for an operator to do.
#[derive(Default)]
pub(crate) struct RepairStatus {
    /// Whether the site differs from the home in a way that no repair removes.
    pub(crate) needs_operator: bool,
    /// The files with lost writes and the kept data directories that no operator has acknowledged.
    pub(crate) unacknowledged: Vec<PathBuf>,
}

pub(crate) struct Repair {
    driver: Arc<Driver>,
    hub: Arc<dyn Hub>,
    planner: Planner,
    member: watch::Receiver<MemberState>,
    /// The member for which new data was prepared last.
    prepared_for: Option<Launch>,
}

#[async_trait]
impl Duty for Repair {
    /// `None` for an external cluster without a repair command.
    type Facts = Option<Facts>;
    type Step = Step;

    const INTERVAL: Duration = Duration::from_millis(500);
    const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

    fn subject(&self) -> &'static str {
        "the repair of this site"
    }

    async fn observe(&mut self) -> Result<Option<Facts>> {
        let needs_snapshot = self.member.borrow_and_update().needs_snapshot;
        let Some(work) = self.work_dir() else {
            return Ok(None);
        };
        let has_leftovers = blocking(|| {
            self.driver.find_unacknowledged();
            self.driver.disk.exists(&work).unwrap_or(false)
        });
        let mut facts = Facts {
            needs_snapshot,
            comparison: if needs_snapshot {
                Comparison::Unknown
            } else {
                self.hub.compare_with_home().await?
            },
            is_managed: self.hub.repair_command().is_none(),
            is_recovering: self.is_recovering(),
            has_leftovers,
            is_paused: false,
            home: None,
        };
        if facts.need().is_some() {
            facts.home = Some(self.hub.examine_home(facts.comparison).await?);
            facts.is_paused = self.hub.is_paused().await;
        }
        Ok(Some(facts))
    }

    fn next(&mut self, facts: &Option<Facts>, now: Instant) -> Next<Step> {
        let next = facts
            .as_ref()
            .map_or(Next::Idle, |facts| self.planner.next(facts, now));
        self.driver.repair.lock().needs_operator = self.planner.needs_operator();
        next
    }

    async fn perform(&mut self, step: Step, _: &Option<Facts>) -> Result<()> {
        let result = self.run(step).await;
        if let Err(error) = &result {
            self.planner.handle(Outcome::Failed(format!("{error:#}")));
        }
        result
    }

    async fn changed(&mut self) {
        let _ = self.member.changed().await;
    }
}

impl StandingDuty for Repair {
    fn problem(&self, reason: String) -> Problem {
        Problem::RepairWaits { reason }
    }
}

impl Repair {
    pub(crate) fn new(driver: Arc<Driver>, hub: Arc<dyn Hub>) -> Self {
        Self {
            member: driver.members.site.subscribe(),
            driver,
            hub,
            planner: Planner::default(),
            prepared_for: None,
        }
    }

    async fn run(&mut self, step: Step) -> Result<()> {
        let work = self
            .work_dir()
            .context("this machine no longer runs a member")?;
        let dir = |source| match source {
            Source::Rewind => work.join("rewind"),
            Source::Download => work.join("download"),
        };
        self.hub
            .repair_command()
            .map(RepairCommand::lock)
            .transpose()?;
        let outcome = match step {
            Step::Save(lost) if self.hub.save(lost).await? => Outcome::Saved,
            Step::Save(_) => Outcome::NotSaved,
            Step::Rewind(lost) => {
                self.report("rewinding its data");
                let dir = dir(Source::Rewind);
                self.remove(&dir)?;
                self.prepared_for = self.driver.site_launch();
                match self
                    .hub
                    .rewind(lost, &dir, self.prepared_for.as_ref())
                    .await
                {
                    Ok(()) => Outcome::Prepared(Source::Rewind),
                    Err(reason) => {
                        tracing::info!("cannot rewind this site's data: {reason:#}");
                        self.remove(&dir)?;
                        Outcome::CannotRewind
                    }
                }
            }
            Step::Download => {
                if self.planner.keeps_data()
                    && let Some(files) = self.driver.site_files()
                {
                    blocking(|| files.check_room())?;
                }
                self.report("downloading the home's data");
                let dir = dir(Source::Download);
                self.remove(&dir.join(DATA))?;
                self.prepared_for = self.driver.site_launch();
                self.hub.download(&dir, self.prepared_for.as_ref()).await?;
                Outcome::Prepared(Source::Download)
            }
            Step::Replace { need, source, keep } => {
                self.report("replacing its data");
                self.replace(need, &dir(source), keep).await?;
                tracing::info!("the site's data was replaced");
                if let Need::Diverged(lost) = need {
                    self.hub.close(lost).await;
                }
                self.remove(&work)?;
                Outcome::Replaced(Instant::now())
            }
            Step::RemoveLeftovers => return self.remove(&work),
        };
        self.planner.handle(outcome);
        Ok(())
    }

    async fn replace(&self, need: Need, dir: &Path, keep: bool) -> Result<()> {
        if let Some(command) = self.hub.repair_command() {
            return command.run(&dir.join(SNAPSHOT)).await;
        }
        let launch = self
            .prepared_for
            .clone()
            .context("this machine runs no member")?;
        if keep {
            blocking(|| self.driver.files(&launch).check_room())?;
        }
        let replacement = Replacement {
            data: dir.join(DATA),
            launch,
            last: need.last_revision(),
            keep,
            requested: Instant::now(),
        };
        let (reply, result) = oneshot::channel();
        self.driver
            .members
            .replacement
            .send_replace(Some(ReplacementRequest { replacement, reply }));
        result.await?
    }

    fn is_recovering(&self) -> bool {
        let started = self.hub.newest_home().map(|(epoch, _)| epoch);
        let local = &self.driver.local;
        let record = local.get();
        (record.recovery.as_ref())
            .is_some_and(|last| last.home == local.me.region && started < Some(last.epoch))
    }

    /// Returns the directory in which new data is prepared. For a managed member it is beside the member's data, so that a
    /// rename can move the result into place.
    fn work_dir(&self) -> Option<PathBuf> {
        match self.hub.repair_command() {
            Some(command) => Some(command.work.clone()),
            None => Some(self.driver.site_files()?.path("work")),
        }
    }

    fn remove(&self, dir: &Path) -> Result<()> {
        let removed = blocking(|| self.driver.disk.remove(dir));
        removed.with_context(|| format!("cannot remove {}", dir.display()))
    }

    fn report(&self, activity: &str) {
        let activity = activity.to_owned();
        // Report a different problem if downloads keep being outdated when they end, because such a repair does not finish
        // by itself.
        let problem = match self.planner.outdated_downloads() {
            0 | 1 => Problem::Repairing { activity },
            count => Problem::RepairRepeats {
                activity,
                count,
                spool_dir: SPOOL_DIR.to_owned(),
            },
        };
        self.driver.report(self.subject(), problem);
    }
}

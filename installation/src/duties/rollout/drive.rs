//! The I/O of the duty (control loop) that applies the installation's shared settings on this machine.
//!
//! [`Rollout`] compares the wanted settings with the settings in use, and passes them to `plan.rs` with the node's health.
//! It then reloads the settings, or asks every hub for a *turn* to restart and makes the node restart. In each round it
//! also publishes this machine's report, from which the hubs decide whose turn it is.

use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use anyhow::{Result, bail};
use futures_util::future::join_all;
use meridian_advice::Advice;
use meridian_macros::async_trait;
use meridian_problems::{Origin, Problem};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use super::{
    editor::{Editor, LocalNode},
    plan::{Facts, Health, Outcome, Planner, Step, stand_ins, uses_secrets},
};
use crate::{
    disk::blocking,
    duties::{Driver, Duty, Next, StandingDuty},
    protocol::{HubRequest, Refusal, Reply, SettingsRequest},
    settings::{
        Digest, SharedSettings, Values,
        applied::Applied,
        progress::{MachineReport, RolloutProgress, TurnRefusal},
    },
};

/// How often settings that are not applied yet are checked again. A port may have been taken or released meanwhile.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Rollout {
    driver: Arc<Driver>,
    editor: Arc<Editor>,
    settings: watch::Receiver<Arc<SharedSettings>>,
    /// Identifies all of this machine's settings at the last observation. The digest in `Facts` covers only the settings that can need a
    /// restart.
    digest: Digest,
    /// The last `access_version` of the record that this machine's ports, certificate and etcd members enforce. It is reported as
    /// [`MachineReport::enforced`].
    enforced: i64,
    applied: Applied,
    overrides: BTreeMap<String, String>,
    planner: Planner,
    last_check: Option<Check>,
    /// Whether the machine waits for its turn.
    is_waiting: bool,
    /// Whether the settings do not work on this machine.
    has_failed: bool,
    must_restart: Arc<Notify>,
}

struct Check {
    digest: Digest,
    time: Instant,
    objection: Option<String>,
}

#[async_trait]
impl Duty for Rollout {
    type Facts = Facts;
    type Step = Step;

    const INTERVAL: Duration = Duration::from_secs(1);

    fn subject(&self) -> &'static str {
        "settings"
    }

    async fn observe(&mut self) -> Result<Facts> {
        let driver = self.driver.clone();
        let me = &driver.local.me;
        let settings = self.settings.borrow_and_update().clone();
        let wanted = settings.values_for(me);
        self.digest = settings.digest_for(me);
        let objection = self.objection(&wanted).await;
        self.check_passwords().await;
        let record = driver.local.get();
        if self.enforced != record.access_version
            && uses_secrets(me, &record, &settings, &self.applied.values)
            && driver.enforces(&record)
        {
            self.enforced = record.access_version;
        }
        let hub = driver.hub.get();
        let mut facts = Facts {
            role: me.role,
            applied: self.applied.clone(),
            wanted,
            digest: settings.restart_digest_for(me),
            is_tried_elsewhere: driver
                .with_reports(|reports, at| reports.is_tried_elsewhere(me, at)),
            objection,
            health: self.health(),
            stand_ins: stand_ins(&record, me, driver.home().as_deref()),
            is_paused: false,
            stands_in_for_bucket: hub.is_some_and(|hub| hub.stands_in_for_bucket()),
            shared_problem: hub
                .filter(|hub| hub.is_home())
                .and_then(|_| driver.with_reports(|reports, at| reports.find_problem(at))),
        };
        if let Some(hub) = hub
            && self.planner.may_ask_for_turn(&facts)
        {
            facts.is_paused = hub.is_paused().await;
        }
        Ok(facts)
    }

    fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step> {
        let (progress, next) = self.planner.next(facts, now);
        self.is_waiting = matches!(progress, RolloutProgress::Waiting(_));
        self.has_failed = matches!(progress, RolloutProgress::Failed(_));
        self.driver.exchange.publish(self.report(progress, facts));
        next
    }

    async fn perform(&mut self, step: Step, facts: &Facts) -> Result<()> {
        match step {
            Step::Reload => self.reload(facts.applied.reloadable(&facts.wanted)).await?,
            Step::AskForTurn => {
                let replies = self.call_all(SettingsRequest::Turn).await;
                let answers = replies.into_iter().filter_map(|reply| reply.ok()?.turn);
                self.planner.handle(Outcome::Turn(answers.collect()));
            }
            Step::BeginRestart(restart) => {
                let report = self.report(RolloutProgress::Restarting, facts);
                self.driver.exchange.deliver(report).await;
                self.store(|applied| applied.restart = Some(restart))?;
            }
            Step::MoveHome(region) => {
                let moved = self.move_home(&region).await;
                self.planner.handle(Outcome::Moved(moved));
            }
            Step::CancelRestart(reason) => {
                self.store(|applied| applied.restart = None)?;
                bail!(reason);
            }
            Step::Restart(unmoved) => {
                if let Some(error) = unmoved {
                    tracing::warn!("writes wait during this restart: {error}");
                }
                tracing::info!("restarting with new settings");
                self.restart().await;
            }
            Step::Revert(reason) => {
                tracing::error!(
                    reason,
                    "new settings failed; going back to the previous ones"
                );
                self.store(|applied| _ = applied.revert(reason))?;
                self.restart().await;
            }
            Step::ReturnHome => {
                let moved = self.move_home(&self.driver.local.me.region).await;
                moved.map_err(anyhow::Error::msg)?;
                self.store(|applied| applied.restart.get_or_insert_default().returns_home = false)?;
            }
            Step::Confirm => self.store(|applied| {
                applied.trial = None;
                applied.restart = None;
            })?,
        }
        Ok(())
    }

    async fn changed(&mut self) {
        let _ = self.settings.changed().await;
    }
}

impl StandingDuty for Rollout {
    fn problem(&self, reason: String) -> Problem {
        let origin = match self.planner.refusal() {
            _ if self.has_failed => Some(Origin::SettingsOf(self.driver.local.me.id().to_string())),
            _ if !self.is_waiting => None,
            TurnRefusal::Unreachable(id) => Some(Origin::Machine(id.clone())),
            TurnRefusal::FailedOn(id) => Some(Origin::SettingsOf(id.clone())),
            _ => None,
        };
        Problem::SettingsNotApplied { reason, origin }
    }
}

impl Rollout {
    /// Creates the duty. The duty notifies `must_restart` when `node` has to restart for new settings.
    pub(crate) fn new(
        driver: Arc<Driver>,
        node: Arc<dyn LocalNode>,
        must_restart: Arc<Notify>,
    ) -> Result<Self> {
        Ok(Self {
            applied: driver.local.dir.applied()?,
            settings: driver.exchange.settings.subscribe(),
            overrides: node.overrides(),
            editor: driver.open_editor(node),
            driver,
            planner: Planner::new(Instant::now()),
            last_check: None,
            is_waiting: false,
            has_failed: false,
            digest: 0,
            enforced: 0,
            must_restart,
        })
    }

    /// Returns why `wanted` would not work, according to a recent check.
    async fn objection(&mut self, wanted: &Values) -> Option<String> {
        let digest = self.digest;
        self.last_check
            .take_if(|last| last.digest != digest || last.time.elapsed() > RECHECK_INTERVAL);
        if self.last_check.is_none() && *wanted != self.applied.values {
            self.last_check = Some(Check {
                digest,
                objection: self.editor.objection(wanted, true).await,
                time: Instant::now(),
            });
        }
        self.last_check.as_ref()?.objection.clone()
    }

    /// Reports to the planner when etcd accepts the password in the hubs' password file, and when the hubs' built-in user can log in
    /// again after a change of its password. The second check resets that user if etcd rejects its login.
    async fn check_passwords(&mut self) {
        if self.planner.is_password_unconfirmed()
            && timeout(RECHECK_INTERVAL, self.editor.node.has_valid_password()).await
                == Ok(Some(true))
        {
            self.planner.handle(Outcome::PasswordConfirmed);
        }
        if self.planner.is_login_unconfirmed()
            && let Ok(hub) = self.driver.as_hub()
            && hub.restore_login().await.is_ok()
        {
            self.planner.handle(Outcome::LoginConfirmed);
        }
    }

    fn report(&self, progress: RolloutProgress, facts: &Facts) -> MachineReport {
        MachineReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            digest: self.digest,
            progress,
            is_healthy: facts.health == Health::Good,
            slow_sync_ms: (self.driver.disk_speed().filter(|speed| speed.is_slow))
                .map(|speed| u32::try_from(speed.sync_time.as_millis()).unwrap_or(u32::MAX)),
            overrides: self.overrides.clone(),
            enforced: self.enforced,
            missed_removal: self
                .driver
                .local
                .missed_removals()
                .pop()
                .map(|removal| removal.key),
        }
    }

    fn health(&self) -> Health {
        const FLAGS: &str = "etcd.flags";
        if self.applied.is_trying(FLAGS) && self.driver.members.site.borrow().has_ended {
            let problems = Problem::join(&self.driver.problems());
            return Health::Broken(format!("etcd ends with these {FLAGS}: {problems}"));
        }
        self.driver.readiness.health(self.editor.node.health())
    }

    fn store(&mut self, change: impl FnOnce(&mut Applied)) -> Result<()> {
        let mut applied = self.applied.clone();
        change(&mut applied);
        blocking(|| self.driver.local.dir.store_applied(&applied))?;
        self.applied = applied;
        Ok(())
    }

    async fn reload(&mut self, values: Values) -> Result<()> {
        if let Some(problem) = self.editor.objection(&values, false).await {
            bail!("{problem}. See `{}`", Advice::ConfigShow);
        }
        let mut applied = self.applied.clone();
        applied.values = values;
        let local = &self.driver.local;
        local.while_unchanged(|record| {
            local.dir.store_applied(&applied)?;
            local.dir.store(record)?;
            self.editor.node.reload()
        })?;
        self.planner
            .handle(Outcome::Reloaded(&self.applied.values, &applied.values));
        self.applied = applied;
        tracing::info!("settings reloaded");
        Ok(())
    }

    /// Asks the node to restart. Never returns.
    async fn restart(&self) {
        self.must_restart.notify_one();
        pending().await
    }

    /// Asks all hubs to move the home to the region `to`. Only the home's hub accepts or rejects the request.
    async fn move_home(&self, to: &str) -> Result<(), String> {
        let mut reason = "the home does not respond".to_owned();
        for reply in self
            .call_all(SettingsRequest::Switchover(to.to_owned()))
            .await
        {
            match reply {
                Ok(_) => return Ok(()),
                Err(Refusal::Rejected(why)) => reason = why,
                Err(_) => {}
            }
        }
        Err(format!("cannot move the home to {to}: {reason}"))
    }

    async fn call_all(&self, request: SettingsRequest) -> Vec<Result<Reply, Refusal>> {
        let local = &self.driver.local;
        let record = local.get();
        let mut calls = Vec::new();
        for hub in local.trusted_hubs(&record) {
            let request = request.clone();
            calls.push(async move {
                // Call this machine's own hub directly, because behind NAT a hub may not reach its own address.
                if hub.key == local.me.key {
                    let own = self.driver.as_hub().map_err(Refusal::unavailable)?;
                    own.serve_settings(hub, &request, false).await
                } else {
                    local.call(hub, &HubRequest::Settings(request)).await
                }
            });
        }
        join_all(calls).await
    }
}

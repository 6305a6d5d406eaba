//! The duty of keeping this machine's settings those of the installation.

use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use anyhow::Result;
use async_trait::async_trait;
use meridian_runtime::TaskGroup;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    editor::{Editor, LocalNode},
    plan::{Facts, Health, Planner, Step},
    turn::{IN_ORDER, OUTAGE_AFTER},
};
use crate::{
    disk::blocking,
    duties::{Driver, Duty, Next, exchange::drive::Exchange},
    local::LocalRecord,
    protocol::{Refusal, SettingsRequest},
    record::Role,
    settings::{
        ARCHIVE_KEY, Digest, FRONTEND_PASSWORD, HUB_PASSWORD, SharedSettings,
        applied::{Applied, Restart},
        progress::{MachineReport, RolloutProgress},
    },
};

/// How often settings that wait are checked again. A port may have been taken or released.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

const PASSWORD: &str = "home.password_file";

const UNCONFIRMED_PASSWORD: &str = "etcd does not have the new password of home.user, so this hub could not log in after a restart. \
                                    Change it in etcd, or run `meridian config set home.password_file=FILE` with the previous one";

impl Driver {
    /// Applies the installation's settings to `node`. Returns when the node has to restart for them.
    pub async fn follow_settings(
        self: &Arc<Self>,
        node: Arc<dyn LocalNode>,
        tasks: &TaskGroup,
    ) -> Result<()> {
        let local = self.local.clone();
        let applied = local.dir.applied()?;
        let exchange = self.open_exchange(local.clone(), node.clone())?;
        let outage = self.clone().watch_outage(local, node.clone());
        let must_restart = Arc::new(Notify::new());
        let rollout = Rollout {
            driver: self.clone(),
            settings: exchange.settings.subscribe(),
            exchange: exchange.clone(),
            overrides: node.overrides(),
            node,
            applied,
            planner: Planner::new(Instant::now()),
            last_check: None,
            is_password_unconfirmed: false,
            must_check_login: false,
            digest: 0,
            enforced: 0,
            must_restart: must_restart.clone(),
        };
        let own = tasks.child("settings");
        let _stop = own.token().drop_guard();
        self.spawn("rollout", rollout, &own);
        own.spawn_until_stopped("outage", outage);
        own.spawn_until_stopped("exchange", exchange.follow());
        must_restart.notified().await;
        Ok(())
    }

    pub(crate) fn open_exchange(
        &self,
        local: Arc<LocalRecord>,
        node: Arc<dyn LocalNode>,
    ) -> Result<Arc<Exchange>> {
        let editor = Editor::new(local.dir.clone(), node);
        let exchange = Arc::new(Exchange::new(local, self.hub.get().cloned(), editor)?);
        let _ = self.exchange.set(exchange.clone());
        Ok(exchange)
    }
}

struct Rollout {
    driver: Arc<Driver>,
    exchange: Arc<Exchange>,
    node: Arc<dyn LocalNode>,
    settings: watch::Receiver<Arc<SharedSettings>>,
    /// Identifies the settings in the last facts.
    digest: Digest,
    /// See [`MachineReport::enforced`].
    enforced: i64,
    applied: Applied,
    overrides: BTreeMap<String, String>,
    planner: Planner,
    last_check: Option<Check>,
    /// Whether the hub may depend on a previous password, which is only in its memory.
    is_password_unconfirmed: bool,
    /// Whether the built-in password has changed, and etcd has not accepted a login since.
    must_check_login: bool,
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
    const RETRY_DELAY_MAX: Duration = Self::INTERVAL;

    fn subject(&self) -> &'static str {
        "settings"
    }

    async fn observe(&mut self) -> Result<Facts> {
        let settings = self.settings.borrow_and_update().clone();
        let me = &self.exchange.local.me;
        let wanted = settings.values_for(me);
        let digest = settings.digest_for(me);
        self.digest = digest;
        self.last_check
            .take_if(|last| last.digest != digest || last.time.elapsed() > RECHECK_INTERVAL);
        if self.last_check.is_none() && wanted != self.applied.values {
            let objection = self.exchange.editor.objection(&wanted, true).await;
            self.last_check = Some(Check {
                digest,
                time: Instant::now(),
                objection,
            });
        }
        if self.is_password_unconfirmed {
            let checked = tokio::time::timeout(RECHECK_INTERVAL, self.node.has_valid_password());
            self.is_password_unconfirmed = checked.await != Ok(Some(true));
        }
        if self.must_check_login
            && let Ok(hub) = self.driver.as_hub()
        {
            self.must_check_login = hub.restore_login().await.is_err();
        }
        let record = self.exchange.local.get();
        let is_in_use = |secret| wanted.get(secret) == self.applied.values.get(secret);
        let has_secrets = me.role != Role::Site
            || !settings.lacks_secrets(record.rotations)
                && [HUB_PASSWORD, FRONTEND_PASSWORD, ARCHIVE_KEY]
                    .into_iter()
                    .all(is_in_use);
        if self.enforced != record.access_version && has_secrets && self.driver.enforces(&record) {
            self.enforced = record.access_version;
        }
        Ok(Facts {
            role: me.role,
            applied: self.applied.clone(),
            wanted,
            digest: settings.restart_digest_for(me),
            is_tried_elsewhere: self
                .exchange
                .with_reports(|reports, at| reports.is_tried_elsewhere(me, at)),
            objection: self
                .last_check
                .as_ref()
                .and_then(|last| last.objection.clone()),
            health: self.health(),
        })
    }

    fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step> {
        let (progress, step) = self.planner.next(facts, now);
        self.exchange.publish(self.report(progress.clone(), facts));
        match (step, progress) {
            (Some(step), _) => Next::Do(step),
            (None, RolloutProgress::Failed(reason)) => Next::Wait(format!(
                "the last change does not work on this machine: {}. See `meridian config show`",
                reason.trim_end_matches('.')
            )),
            (None, _) if self.is_password_unconfirmed => {
                Next::Wait(UNCONFIRMED_PASSWORD.to_owned())
            }
            (None, _) => self.exchange.find_problem().map_or(Next::Idle, Next::Wait),
        }
    }

    async fn perform(&mut self, step: Step, facts: &Facts) -> Result<()> {
        match step {
            Step::Reload => self.reload(facts).await,
            Step::AskForTurn => match self.ask_for_turn(facts).await {
                Ok(()) => self.restart(facts).await,
                Err(reason) => {
                    self.planner.refusal.clone_from(&reason);
                    anyhow::ensure!(
                        reason == IN_ORDER,
                        "this node needs a restart, and waits because {reason}"
                    );
                    self.driver.problems.lock().remove(self.subject());
                    let _ = tokio::time::timeout(Self::INTERVAL, self.changed()).await;
                    Ok(())
                }
            },
            Step::Restart => self.restart(facts).await,
            Step::Revert(reason) => {
                tracing::error!(
                    reason,
                    "new settings failed; going back to the previous ones"
                );
                self.store(|applied| _ = applied.revert(reason))?;
                self.must_restart.notify_one();
                pending().await
            }
            Step::ReturnHome => {
                let region = self.exchange.local.me.region.clone();
                self.move_home(&region).await?;
                self.store(|applied| applied.restart.get_or_insert_default().returns_home = false)
            }
            Step::Confirm => self.store(|applied| {
                applied.trial = None;
                applied.restart = None;
            }),
        }
    }

    async fn changed(&mut self) {
        let _ = self.settings.changed().await;
    }
}

impl Rollout {
    fn report(&self, progress: RolloutProgress, facts: &Facts) -> MachineReport {
        MachineReport {
            digest: self.digest,
            progress,
            is_healthy: facts.health == Health::Good,
            overrides: self.overrides.clone(),
            enforced: self.enforced,
            missed_removal: self.exchange.local.missed_removals().pop().map(|it| it.key),
        }
    }

    fn health(&self) -> Health {
        const FLAGS: &str = "etcd.flags";
        let Applied { values, trial, .. } = &self.applied;
        let has_new_flags = trial
            .as_ref()
            .is_some_and(|trial| trial.previous.get(FLAGS) != values.get(FLAGS));
        if has_new_flags && self.driver.site_member.borrow().has_ended {
            return Health::Broken(format!(
                "etcd ends with these {FLAGS}: {}",
                self.driver.problems().join("; ")
            ));
        }
        self.driver.health(self.node.health())
    }

    fn store(&mut self, change: impl FnOnce(&mut Applied)) -> Result<()> {
        let mut applied = self.applied.clone();
        change(&mut applied);
        blocking(|| self.exchange.local.dir.store_applied(&applied))?;
        self.applied = applied;
        Ok(())
    }

    async fn reload(&mut self, facts: &Facts) -> Result<()> {
        let mut applied = self.applied.clone();
        applied.values = applied.reloadable(&facts.wanted);
        if let Some(problem) = self.exchange.editor.objection(&applied.values, false).await {
            anyhow::bail!("{problem}. See `meridian config show`");
        }
        let local = &self.exchange.local;
        local.while_unchanged(|record| {
            local.dir.store_applied(&applied)?;
            local.dir.store(record)?;
            self.node.reload()
        })?;
        self.is_password_unconfirmed |=
            applied.values.get(PASSWORD) != self.applied.values.get(PASSWORD);
        self.must_check_login |=
            applied.values.get(HUB_PASSWORD) != self.applied.values.get(HUB_PASSWORD);
        self.applied = applied;
        tracing::info!("settings reloaded");
        Ok(())
    }

    /// Returns why this machine must not restart now.
    async fn ask_for_turn(&self, facts: &Facts) -> Result<(), String> {
        let stays = |key: &str| facts.wanted.get(key) == self.applied.values.get(key);
        if self.is_password_unconfirmed && stays(PASSWORD) && stays("home.user") {
            return Err(UNCONFIRMED_PASSWORD.to_owned());
        }
        if let Some(hub) = self.driver.hub.get()
            && hub.is_paused().await
        {
            return Err("automatic failover is paused. Run `meridian move resume`".to_owned());
        }
        let mut result = Err("no hub responds".to_owned());
        for reply in self.exchange.call_all(SettingsRequest::Turn).await {
            match reply {
                Ok(()) => result = Ok(()),
                Err(Refusal::Rejected(reason)) => return Err(reason),
                Err(_) => {}
            }
        }
        result
    }

    /// Returns only if it fails.
    async fn restart(&mut self, facts: &Facts) -> Result<()> {
        let report = self.report(RolloutProgress::Restarting, facts);
        self.exchange.publish(report.clone());
        self.exchange
            .call_all(SettingsRequest::Sync {
                known: None,
                report,
            })
            .await;
        let was_serving = facts.health.is_serving();
        let stand_ins = if was_serving {
            self.stand_ins()
        } else {
            Vec::new()
        };
        let restart = Restart {
            was_serving,
            returns_home: !stand_ins.is_empty(),
        };
        self.store(|applied| _ = applied.restart.get_or_insert(restart))?;
        // A refusal that lasts may be due to this very change, such as a standby with lower limits.
        let deadline = Instant::now() + OUTAGE_AFTER;
        for region in stand_ins.iter().cycle() {
            match self.move_home(region).await {
                Ok(()) => break,
                Err(_) if Instant::now() < deadline => tokio::time::sleep(Self::INTERVAL).await,
                // The other site has the home and cannot serve it, perhaps because of these settings.
                Err(error) if self.stand_ins().is_empty() => {
                    self.store(|applied| applied.restart = None)?;
                    return Err(error.context("the rollout waits. If the last change is the cause, take it back: see `meridian config show`"));
                }
                Err(error) => {
                    tracing::warn!("writes wait during this restart: {error:#}");
                    break;
                }
            }
        }
        tracing::info!("restarting with new settings");
        self.must_restart.notify_one();
        pending().await
    }

    /// Returns the other sites, if this one is the home and cannot serve without this machine.
    fn stand_ins(&self) -> Vec<String> {
        let record = self.exchange.local.get();
        let me = &self.exchange.local.me;
        let needed = if me.is_external { 2 } else { 3 };
        let is_home = me.role == Role::Site && self.exchange.home().as_ref() == Some(&me.region);
        if !is_home || record.site(&me.region).count() >= needed {
            return Vec::new();
        }
        let others = record
            .hubs()
            .into_iter()
            .filter(|hub| hub.region != me.region);
        others
            .map(|hub| hub.region.clone())
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    async fn move_home(&self, to: &str) -> Result<()> {
        let mut reason = "the home does not respond".to_owned();
        for reply in self
            .exchange
            .call_all(SettingsRequest::Switchover(to.to_owned()))
            .await
        {
            match reply {
                Ok(()) => return Ok(()),
                Err(Refusal::Rejected(why)) => reason = why,
                Err(_) => {}
            }
        }
        anyhow::bail!("cannot move the home to {to}: {reason}")
    }
}

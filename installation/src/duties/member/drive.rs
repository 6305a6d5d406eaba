//! The I/O of the duty (control loop) that keeps one managed etcd member running and in its cluster.
//!
//! [`Member`] examines the etcd process, the member's files and the cluster's other members, and passes those facts to
//! `plan.rs`. It then performs the step: it starts or stops etcd, changes the cluster's member list, or replaces the data
//! directory. It also publishes the member's state for the other duties.
//!
//! This duty runs on the thread that is reserved for the members, so it may block on the disk.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::future::{OptionFuture, join_all};
use meridian_home::cluster::MemberInfo;
use meridian_macros::async_trait;
use meridian_problems::{Origin as ProblemOrigin, Problem};
use meridian_runtime::address::HostPort;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::DropGuard;

use super::{
    plan::{
        ELECTION_TIME, Facts, Planner, ProcessState, Program, RESTART_TIMEOUT, Replacement, Step,
        Upgrade, known_others,
    },
    state::{MemberState, ReplacementRequest},
};
use crate::{
    duties::{Driver, Duty, Next, StandingDuty},
    etcd::{
        Kind, Launch, MemberConfig, Members,
        api::{Client, Etcd, Process, STOP_TIMEOUT, Start, View, client_address},
        files::{Aside, Contents, DATA, Origin, RESTORED},
    },
    record::Machine,
};

pub(crate) struct Member {
    driver: Arc<Driver>,
    kind: Kind,
    planner: Planner,
    running: Option<Running>,
    /// When a step of the plan has last stopped the process.
    stopped: Option<Instant>,
    /// Keeps the writes of clients away from the member during a restart, until the member votes again.
    restart: Option<DropGuard>,
    configs: watch::Receiver<Members>,
    requests: watch::Receiver<Option<ReplacementRequest>>,
}

struct Running {
    config: MemberConfig,
    process: Box<dyn Process>,
    client: Box<dyn Client>,
}

#[async_trait]
impl Duty for Member {
    type Facts = Facts;
    type Step = Step;

    const INTERVAL: Duration = Duration::from_secs(2);
    const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);

    fn subject(&self) -> &'static str {
        match self.kind {
            Kind::Site => "this node's site etcd member",
            Kind::Arbiter => "this node's arbiter etcd member",
        }
    }

    async fn observe(&mut self) -> Result<Facts> {
        let config = self.configs.borrow_and_update().get(self.kind).cloned();
        let replacement = match &*self.requests.borrow_and_update() {
            Some(request) if self.kind == Kind::Site => Some(request.replacement.clone()),
            Some(_) | None => None,
        };
        let etcd = self.driver.etcd.clone();
        let process = match (&mut self.running, &config) {
            (None, _) => ProcessState::Stopped,
            (Some(running), Some(config)) if running.config.launch != config.launch => {
                ProcessState::Outdated
            }
            // The member must restart, which closes the connections of a removed machine. Ignore errors here: the thief of that
            // machine must not be able to prevent the restart by making etcd reject this node's calls.
            (Some(running), Some(config))
                if running.config.restart_version != config.restart_version =>
            {
                running
                    .examine(&*etcd)
                    .await
                    .unwrap_or(ProcessState::Waiting)
            }
            (Some(running), _) => running.examine(&*etcd).await?,
        };
        match process {
            ProcessState::Ended(_) => self.running = None,
            ProcessState::Voting(..) => self.restart = None,
            _ => {}
        }
        self.publish_process(config.as_ref(), &process);
        let mut files = Contents::default();
        let mut quorum = Vec::new();
        let mut must_restart = false;
        if let Some(config) = &config {
            must_restart = self
                .running
                .iter()
                .any(|running| running.config.restart_version != config.restart_version);
            if self.running.is_none() {
                etcd.prepare(&config.launch).await?;
            }
            let directory = self.driver.files(&config.launch);
            directory.check(config.launch.generation)?;
            files = directory.contents(config.launch.generation);
            if must_restart || !matches!(process, ProcessState::Voting(..) | ProcessState::Outdated)
            {
                quorum = survey(&*etcd, config, known_others(config, &files)).await;
            }
        }
        let mut is_removed = false;
        if let (None, Some(Running { config, .. })) = (&config, &self.running)
            && matches!(process, ProcessState::Silent | ProcessState::Waiting)
        {
            let files = self
                .driver
                .files(&config.launch)
                .contents(config.launch.generation);
            let others = survey(&*etcd, config, known_others(config, &files)).await;
            is_removed = others
                .iter()
                .any(|(_, view)| view.find(&config.launch).is_none());
        }
        Ok(Facts {
            is_removed,
            config,
            files,
            process,
            quorum,
            must_restart,
            replacement,
            all_machines_run: self.all_machines_run(),
            has_slow_disk: self.driver.has_slow_disk(),
        })
    }

    fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step> {
        let next = self.planner.next(facts, now);
        self.publish(|state| {
            state.is_restoring = facts.files.permit == Some(Origin::Restored);
            state.needs_snapshot = self.planner.needs_snapshot();
            state.lacks_peers_since = if facts.lacks_peers() {
                state.lacks_peers_since.or(Some(now))
            } else {
                None
            };
        });
        next
    }

    async fn perform(&mut self, step: Step, facts: &Facts) -> Result<()> {
        // A member that leaves its cluster is no longer configured, so use the settings with which it was started.
        let config =
            (facts.config.as_ref()).or(self.running.as_ref().map(|running| &running.config));
        let config = &config.context("it is not configured")?.clone();
        let launch = &config.launch;
        let files = self.driver.files(launch);
        let etcd = self.driver.etcd.clone();
        match step {
            Step::FinishReplacement => files.finish_replacement(),
            Step::FoundFromOwnData => {
                // Delete the database of an unfinished restore, which this step cancels. That restore may have failed for
                // lack of disk space.
                files.remove(RESTORED)?;
                self.found(launch, &files.database(DATA), Aside::BeforeRecovery)
                    .await
            }
            Step::FoundFromSetAside => {
                let best = files
                    .best_database(&*etcd)
                    .context("it has no readable data")?;
                // Keep the replaced data for an operator. It cannot be read now, but may contain later writes.
                self.found(launch, &best.path, Aside::Kept).await
            }
            Step::FoundFromRestored => {
                self.found(launch, &files.path(RESTORED), Aside::Kept)
                    .await?;
                files.finish_restore(launch.generation)
            }
            Step::StartEmpty => {
                // An interrupted first start can leave files behind.
                files.clear(launch.generation, false)?;
                self.spawn(config, Start::Empty).await
            }
            Step::Resume => self.spawn(config, Start::Resume).await,
            Step::Join {
                via,
                old_entry,
                others,
                keep,
            } => {
                files.clear(launch.generation, keep)?;
                files.drop_permit(launch.generation)?;
                files.save_others(&others)?;
                self.data_replaced();
                let client = etcd.connect(&config.access(), &via)?;
                if let Some(id) = old_entry {
                    client.remove(id).await?;
                }
                let added = client.add_learner(launch.peer_url()).await;
                let members = added.context(self.planner.describe(
                    "it waits to join",
                    &facts.join_advice(),
                    Instant::now(),
                ))?;
                self.spawn(config, Start::Join(members)).await
            }
            Step::Promote { id, via } => {
                for address in &via {
                    if etcd
                        .connect(&config.access(), address)?
                        .promote(id)
                        .await
                        .is_ok()
                    {
                        tracing::info!(cluster = self.kind.name(), "etcd member promoted");
                        return Ok(());
                    }
                }
                bail!("it is catching up")
            }
            Step::DropPermit => files.drop_permit(launch.generation),
            Step::SaveOthers(others) => files.save_others(&others),
            Step::SetPeerUrl(id) => self.client()?.set_peer_url(id, launch.peer_url()).await,
            Step::RemoveAny(members) => remove_any(self.client()?, &members).await,
            Step::HandOverLeadership(id) => {
                if self.client()?.hand_over_leadership(id).await? {
                    tracing::warn!(
                        "the arbiter's leadership was handed over, because this machine's disk is slow"
                    );
                    self.planner.handed_over(Instant::now());
                }
                Ok(())
            }
            Step::Stop(limit) => {
                self.prepare_restart(facts).await;
                self.stop(limit).await;
                self.stopped = Some(Instant::now());
                Ok(())
            }
            Step::Restart => {
                self.prepare_restart(facts).await;
                self.stop(RESTART_TIMEOUT).await;
                self.stopped = Some(Instant::now());
                self.spawn(config, Start::Resume).await
            }
            Step::Replace(replacement) => {
                let result = self.replace(&replacement).await;
                self.reply(result);
                Ok(())
            }
            Step::RejectReplacement(reason) => {
                self.reply(Err(anyhow!(reason)));
                Ok(())
            }
        }
    }

    async fn changed(&mut self) {
        let exit = OptionFuture::from(self.running.as_mut().map(|running| running.process.wait()));
        tokio::select! {
            Some(()) = exit => {}
            _ = self.configs.changed() => {}
            _ = self.requests.changed() => {}
        }
    }
}

impl Member {
    /// Returns the likely cause of the member's current problem.
    fn origin(&self) -> Option<ProblemOrigin> {
        let state = *self.driver.members.state(self.kind).borrow();
        let config = self.configs.borrow().get(self.kind)?.clone();
        let waits_for_others = state.is_running
            && !state.has_ended
            && state.lacks_peers_since.is_some()
            && !config.others.is_empty();
        match self.kind {
            // The member votes, so the problem concerns only maintenance and has no separate cause, unless the disk is slow.
            _ if state.is_voting && !self.driver.has_slow_disk() => None,
            Kind::Arbiter => Some(ProblemOrigin::Arbiter),
            Kind::Site if waits_for_others => {
                Some(ProblemOrigin::Site(self.driver.local.me.region.clone()))
            }
            Kind::Site => Some(ProblemOrigin::Member(format!(
                "https://{}",
                config.launch.client
            ))),
        }
    }
}

impl StandingDuty for Member {
    fn problem(&self, reason: String) -> Problem {
        Problem::MemberFailed {
            is_of_arbiter: self.kind == Kind::Arbiter,
            reason,
            origin: self.origin(),
        }
    }
}

impl Member {
    pub(crate) fn new(driver: Arc<Driver>, kind: Kind) -> Self {
        Self {
            configs: driver.members.configs.subscribe(),
            requests: driver.members.replacement.subscribe(),
            driver,
            kind,
            planner: Planner::default(),
            running: None,
            stopped: None,
            restart: None,
        }
    }

    /// Stops the process. Returns whether etcd was running, and has shut down cleanly.
    pub(crate) async fn stop(&mut self, limit: Duration) -> bool {
        match self.running.take().map(|running| running.process) {
            Some(mut process) => process.stop(limit).await,
            None => false,
        }
    }

    /// Before a working member of the site stops, lets the hub finish the writes in flight. The member would otherwise drop them.
    async fn prepare_restart(&mut self, facts: &Facts) {
        let is_serving =
            matches!(facts.process, ProcessState::Voting(..)) && facts.config.is_some();
        if self.kind == Kind::Site
            && is_serving
            && let Some(hub) = self.driver.hub.get()
        {
            self.restart = Some(hub.prepare_member_restart().await);
        }
    }

    fn all_machines_run(&self) -> bool {
        let me = &self.driver.local.me;
        let record = self.driver.record();
        let machines: Vec<_> = match self.kind {
            Kind::Site => record.site(&me.region).collect(),
            Kind::Arbiter => record.arbiter().collect(),
        };
        self.driver.with_reports(|reports, at| {
            let runs =
                |machine: &Machine| reports.is_running(machine, at.now) || machine.key == me.key;
            machines.into_iter().all(runs)
        })
    }

    async fn spawn(&mut self, config: &MemberConfig, start: Start) -> Result<()> {
        let etcd = &self.driver.etcd;
        self.running = Some(Running {
            client: etcd.connect(&config.access(), &config.launch.client)?,
            process: etcd.spawn(&config.launch, start).await?,
            config: config.clone(),
        });
        Ok(())
    }

    async fn found(&mut self, launch: &Launch, database: &Path, aside: Aside) -> Result<()> {
        const NEW: &str = "founded";
        let files = self.driver.files(launch);
        files.remove(NEW)?;
        let restored = self
            .driver
            .etcd
            .restore(launch, database, &files.path(NEW))
            .await;
        self.publish(|state| state.has_failed_to_found = restored.is_err());
        restored
            .with_context(|| format!("it cannot found a cluster from {}", database.display()))?;
        self.data_replaced();
        files.replace(&files.path(NEW), launch.generation, aside)
    }

    async fn replace(&mut self, replacement: &Replacement) -> Result<()> {
        let files = self.driver.files(&replacement.launch);
        let is_orderly = self.stop(STOP_TIMEOUT).await;
        if let Some(saved) = replacement.last {
            files.save_others(&[])?;
            // Check the database after the stop. Only the stopped member's file proves that nothing was written after the
            // lost revisions were saved.
            ensure!(
                is_orderly && self.driver.etcd.revision(&files.database(DATA)) == Some(saved),
                "etcd did not stop at revision {saved}"
            );
        }
        self.data_replaced();
        files.replace(
            &replacement.data,
            replacement.launch.generation,
            Aside::kept_if(replacement.keep),
        )
    }

    fn data_replaced(&mut self) {
        self.planner.data_replaced();
        self.publish(|state| state.needs_snapshot = false);
    }

    fn reply(&self, result: Result<()>) {
        if let Some(request) = self.driver.members.replacement.send_replace(None) {
            let _ = request.reply.send(result);
        }
    }

    fn client(&self) -> Result<&dyn Client> {
        Ok(&*self.running.as_ref().context("etcd has ended")?.client)
    }

    fn publish_process(&self, configured: Option<&MemberConfig>, process: &ProcessState) {
        let running = self.running.as_ref().map(|running| &running.config);
        let generation = running
            .or(configured)
            .map(|config| config.launch.generation);
        self.publish(|state| {
            if state.generation != generation {
                *state = MemberState {
                    generation,
                    ..MemberState::default()
                };
            }
            state.is_running = running.is_some();
            state.is_voting = matches!(process, ProcessState::Voting(..));
            // Report a restart as done only when the member votes again, or after the time for an election. A command that
            // waits for the restart then returns when the cluster works again.
            let is_starting =
                !state.is_voting && self.stopped.is_some_and(|at| at.elapsed() < ELECTION_TIME);
            if !is_starting && let Some(config) = running.or(configured) {
                state.restart_version = config.restart_version;
            }
            state.has_ended =
                matches!(process, ProcessState::Ended(_)) || state.has_ended && !state.is_voting;
        });
        if self.kind == Kind::Site
            && let Some(hub) = self.driver.hub.get()
        {
            match (running, process) {
                (Some(config), ProcessState::Voting(view, _)) => {
                    hub.observe_members(Some((&config.access(), view)))
                }
                (Some(_), _) => {}
                (None, _) => hub.observe_members(None),
            }
        }
    }

    fn publish(&self, change: impl FnOnce(&mut MemberState)) {
        self.driver
            .members
            .state(self.kind)
            .send_if_modified(|state| {
                let before = *state;
                change(state);
                *state != before
            });
    }
}

impl Running {
    async fn examine(&mut self, etcd: &dyn Etcd) -> Result<ProcessState> {
        let status = tokio::select! {
            biased;
            () = self.process.wait() => None,
            status = self.client.status() => status.ok(),
        };
        if let Some(exit) = self.process.exit() {
            return Ok(ProcessState::Ended(exit));
        }
        let Some(status) = status else {
            return Ok(ProcessState::Silent);
        };
        if status.is_learner || !status.has_leader {
            return Ok(ProcessState::Waiting);
        }
        let view = self.client.view().await?;
        let to = match self.process.new_version().await {
            Ok(Some(to)) => to,
            Ok(None) => return Ok(ProcessState::Voting(view, Program::Unchanged)),
            Err(error) => {
                return Ok(ProcessState::Voting(
                    view,
                    Program::Unusable(error.to_string()),
                ));
            }
        };
        let access = &self.config.access();
        let statuses = view.members.iter().map(|member| async move {
            let client = etcd.connect(access, &client_address(member)?).ok()?;
            Some((member.id, client.status().await.ok()?))
        });
        let upgrade = Upgrade {
            from: status.version,
            to,
            members: join_all(statuses).await.into_iter().flatten().collect(),
        };
        Ok(ProcessState::Voting(view, Program::Replaced(upgrade)))
    }
}

/// Asks the members at `addresses`, and returns the members that are part of a quorum of the configured generation.
async fn survey(
    etcd: &dyn Etcd,
    config: &MemberConfig,
    addresses: Vec<HostPort>,
) -> Vec<(HostPort, View)> {
    let probes = addresses.into_iter().map(|address| async move {
        let view = etcd
            .connect(&config.access(), &address)
            .ok()?
            .view()
            .await
            .ok()?;
        let is_current = view.is_of(config.launch.generation);
        is_current.then_some((address, view))
    });
    join_all(probes).await.into_iter().flatten().collect()
}

async fn remove_any(client: &dyn Client, members: &[MemberInfo]) -> Result<()> {
    let mut result = Ok(());
    for member in members {
        result = client.remove(member.id).await;
        if result.is_ok() {
            tracing::info!(member = member.name, "etcd member removed");
            break;
        }
    }
    result.context("it cannot remove a member yet")
}
